//! Every argument of every program that names a file or a directory rejects a URL.

use clap::{Arg, Command};
use krita_cli::paths::is_path;
use krita_cli::start::try_matches;

use crate::released::program;

/// Whether the argument's name or placeholder says that it is a path.
fn is_named_like_a_path(argument: &Arg) -> bool {
    let placeholders = argument.get_value_names().unwrap_or_default().iter().map(|name| name.as_str());
    let names = placeholders.chain([argument.get_id().as_str()]).collect::<Vec<_>>().join(" ").to_lowercase();
    let mut words = names.split(|c: char| !c.is_ascii_alphabetic());
    argument.get_action().takes_values()
        && words.any(|word| ["file", "files", "dir", "directory", "folder", "path", "paths"].contains(&word))
}

/// Returns, for each path argument of `command` and its subcommands, the command-line words that precede the argument's
/// value.
fn lines_to_paths(command: &Command, words: &[String]) -> Vec<Vec<String>> {
    let mut lines = Vec::new();
    for argument in command.get_arguments().filter(|it| is_path(it) || is_named_like_a_path(it)) {
        let earlier = command.get_positionals().take_while(|other| other.get_id() != argument.get_id());
        let before = match argument.get_long() {
            Some(flag) => vec![format!("--{flag}")],
            None => earlier.map(|_| "x".to_owned()).collect(),
        };
        lines.push([words, &before].concat());
    }
    for below in command.get_subcommands() {
        lines.extend(lines_to_paths(below, &[words, &[below.get_name().to_owned()]].concat()));
    }
    lines
}

#[test]
fn every_path_argument_rejects_a_url() {
    let mut checked = 0;
    for name in ["kritad", "init", "kritaclient", "kritactl"] {
        for line in lines_to_paths(&program(name), &[name.to_owned()]) {
            let parse = |path: &str| {
                // Ignore parse errors, because the line lacks the other required arguments.
                let mut program = program(name).ignore_errors(true);
                try_matches(&mut program, line.iter().map(String::as_str).chain([path])).map(drop)
            };
            let Err(error) = parse("s3://bucket/x") else {
                panic!(
                    "{line:?} accepts a URL: make the argument a PathBuf, or give it the value_hint of a path"
                )
            };
            assert!(error.exit_code() == 2 && error.to_string().contains("./s3:/"), "{line:?}: {error}");
            assert!(parse("./s3:/bucket/x").is_ok(), "{line:?}");
            checked += 1;
        }
    }
    assert!(checked >= 40, "only {checked} path arguments were found");
}
