//! Every command, flag, flag value and environment variable of the previous release is still accepted.
//!
//! Removing one from `released.txt` or `released_options.txt` needs an upgrade step in the changelog.

use clap::{Command, CommandFactory};

pub(crate) fn program(name: &str) -> Command {
    match name {
        "kritad" => krita_server::arguments::Arguments::command(),
        "init" => krita_server::arguments::InitCommand::command(),
        "kritaclient" => krita_cli::data::Arguments::command(),
        "kritactl" => krita_cli::control::Arguments::command(),
        _ => panic!("unknown program {name}"),
    }
}

fn lines(file: &str) -> impl Iterator<Item = &str> {
    file.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

#[test]
fn commands_of_the_previous_release_keep_their_options() {
    for line in lines(include_str!("released_options.txt")) {
        let (options, path): (Vec<&str>, Vec<&str>) = line.split(' ').partition(|word| word.starts_with('-'));
        let root = program(path[0]);
        let command =
            path[1..].iter().fold(&root, |command, name| command.find_subcommand(name).expect(line));
        let mut names = Vec::new();
        for argument in command.get_arguments() {
            let long =
                argument.get_long().into_iter().chain(argument.get_all_aliases().into_iter().flatten());
            names.extend(long.map(|name| format!("--{name}")));
            names.extend(argument.get_short().map(|short| format!("-{short}")));
        }
        for option in options {
            assert!(names.iter().any(|name| name == option), "{} lacks {option}", path.join(" "));
        }
    }
}

#[test]
fn command_lines_of_the_previous_release_still_parse() {
    for line in lines(include_str!("released.txt")) {
        let words: Vec<&str> = line.split(' ').collect();
        if let Err(error) = program(words[0]).try_get_matches_from(words) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn environment_variables_of_the_previous_release_are_still_read() {
    for name in ["kritaclient", "kritactl"] {
        let program = program(name);
        for flag in ["profile", "host", "port", "cluster-name", "token", "tls-cert-path"] {
            let variable = format!("KRITA_{}", flag.to_uppercase().replace('-', "_"));
            let argument = program.get_arguments().find(|argument| argument.get_long() == Some(flag));
            assert_eq!(argument.and_then(|argument| argument.get_env()), Some(variable.as_ref()), "{name}");
        }
    }
    let control = program("kritactl");
    let mut doctor = control.find_subcommand("doctor").expect("a released command").get_arguments();
    assert!(doctor.any(|argument| argument.get_env() == Some("KRITA_DATA_DIRECTORY".as_ref())));
}
