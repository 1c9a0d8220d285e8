//! Rejects a URL in any argument that is a path, for the command lines of all programs.
//!
//! An argument is a path if its type is `PathBuf`, or if it has the `value_hint` of a path.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, Error, ValueHint};
use krita_proto::paths::check_local;

/// Whether the argument names a file or a directory.
pub fn is_path(argument: &Arg) -> bool {
    matches!(argument.get_value_hint(), ValueHint::AnyPath | ValueHint::FilePath | ValueHint::DirPath)
}

/// Checks the paths of a parsed command line. Unlike a value parser, it skips an environment variable that a flag
/// overrides.
pub(crate) fn check(command: &Command, matches: &ArgMatches) -> Result<(), Error> {
    for argument in command.get_arguments().filter(|argument| is_path(argument)) {
        let id = argument.get_id().as_str();
        for path in matches.get_raw(id).into_iter().flatten() {
            check_local(path).map_err(|expected| {
                let name = match (matches.value_source(id), argument.get_env(), argument.get_long()) {
                    (Some(ValueSource::EnvVariable), Some(variable), _) => variable.display().to_string(),
                    (_, _, Some(flag)) => format!("--{flag}"),
                    (_, _, None) => "the argument".to_owned(),
                };
                let message = format!("cannot use {}: {name} must be {expected}\n", path.display());
                Error::raw(ErrorKind::ValueValidation, message)
            })?;
        }
    }
    let below =
        matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    below.map_or(Ok(()), |(command, matches)| check(command, matches))
}
