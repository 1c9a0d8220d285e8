//! Every command, flag, flag value and environment variable of a release is still accepted.
//!
//! `released.txt` only grows. To rename something, keep the old name as an alias.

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

#[test]
fn command_lines_of_earlier_releases_still_parse() {
    let lines =
        include_str!("released.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    for line in lines {
        let words: Vec<&str> = line.split(' ').collect();
        if let Err(error) = program(words[0]).try_get_matches_from(words) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn environment_variables_of_earlier_releases_are_still_read() {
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
