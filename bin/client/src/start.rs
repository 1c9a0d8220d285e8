//! The `main` function that the programs share: parses the command line, runs the command, and exits.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufWriter, Write};

use clap::builder::Resettable;
use clap::{ArgMatches, Command, Parser};
use kritaclient::profile::meant;
use tracing_subscriber::EnvFilter;

use crate::failure::{Failure, Result, finish};
use crate::output::{Output, Printer, Style};
use crate::{paths, suggestions};

/// The size of the buffer for stdout.
const OUT_BYTES: usize = 64 * 1024;

/// Parses the command line, runs the command, and exits with its exit code. `version` is the output of `--version`.
///
/// Results go to stdout, and messages to stderr. A usage error exits with code 2.
pub fn main<A: Parser>(
    name: &str,
    version: &'static str,
    output: fn(&A) -> Output,
    run: fn(&A, &mut Printer<'_>) -> Result,
) -> ! {
    finish(name, execute(&parse(version), output, run))
}

/// Like [`main`], with an explicit command line that starts with the program's name. The Python package uses this.
pub fn main_from<A: Parser>(
    words: impl IntoIterator<Item = OsString>,
    name: &str,
    output: fn(&A) -> Output,
    run: fn(&A, &mut Printer<'_>) -> Result,
) -> ! {
    finish(name, execute(&parse_from(A::command(), words), output, run))
}

fn execute<A: Parser>(
    arguments: &A,
    output: fn(&A) -> Output,
    run: fn(&A, &mut Printer<'_>) -> Result,
) -> Result {
    log_to_stderr();
    let stdout = io::stdout();
    let style = Style::of(&stdout);
    let mut out = BufWriter::with_capacity(OUT_BYTES, stdout);
    let mut print = Printer::new(&mut out, output(arguments), style);
    let result = run(arguments, &mut print);
    // Flush after a failure too: the results printed before it are valid.
    let result = result.and(print.flush().map_err(Failure::from));
    result.and(out.flush().map_err(Failure::from))
}

/// Parses a program's command line. `version` is the output of `--version`. Blank environment variables count as unset
/// here; a command that connects rejects them later. It also disables core dumps.
pub fn parse<A: Parser>(version: &'static str) -> A {
    parse_from(A::command().version(version), std::env::args_os())
}

fn parse_from<A: Parser>(command: Command, words: impl IntoIterator<Item = OsString>) -> A {
    // Every program starts here, before it has read a secret.
    #[cfg(unix)]
    crate::core_dumps::disable();
    let mut matches =
        try_matches(&mut without_unset_variables(command), words).unwrap_or_else(|error| error.exit());
    A::from_arg_matches_mut(&mut matches).unwrap_or_else(|error| error.format(&mut A::command()).exit())
}

/// Parses a command line with the checks that all programs share.
///
/// # Errors
/// The usage is wrong, a path is a URL, or the line asks for help.
pub fn try_matches(
    command: &mut Command,
    words: impl IntoIterator<Item: Into<OsString>>,
) -> Result<ArgMatches, clap::Error> {
    let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    let matches = command
        .try_get_matches_from_mut(&words)
        .map_err(|error| suggestions::correct(error, command, &words))?;
    paths::check(command, &matches)?;
    Ok(matches)
}

fn without_unset_variables(command: Command) -> Command {
    let is_unset = |name: &OsStr| {
        let text = std::env::var_os(name);
        text.is_some_and(|text| meant(&name.to_string_lossy(), &text.to_string_lossy()).is_none())
    };
    let command = command.mut_args(|argument| match argument.get_env().is_some_and(is_unset) {
        true => argument.env(Resettable::Reset),
        false => argument,
    });
    command.mut_subcommands(without_unset_variables)
}

/// Logs to stderr as `RUST_LOG` specifies, in colour only on a terminal.
fn log_to_stderr() {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_ansi(Style::of(&io::stderr()).has_colour())
        .with_writer(io::stderr)
        // Do not log internal errors: a failed write to stderr would be reported on stderr, which panics.
        .log_internal_errors(false)
        .init();
}
