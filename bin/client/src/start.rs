//! How the commands begin and end: the same for all of them.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufWriter, Write};

use clap::builder::Resettable;
use clap::{ArgMatches, Command, Parser};
use kritaclient::profile::meant;
use tracing_subscriber::EnvFilter;

use crate::failure::{Failure, finish};
use crate::output::{Output, Printer, Style};
use crate::{paths, suggestions};

/// Bytes of output that are held before they are written.
const OUT_BYTES: usize = 64 * 1024;

/// Parses the command line, does it, and ends the process with what came of it. `version` answers `--version`.
///
/// Results go to stdout, messages to stderr. A wrong usage ends here, with exit code 2.
pub fn main<A: Parser>(
    name: &str,
    version: &'static str,
    output: fn(&A) -> Output,
    run: fn(&A, &mut Printer<'_>) -> Result<(), Failure>,
) -> ! {
    finish(name, do_it(&parse(version), output, run))
}

/// The same with a command line from elsewhere, its name first: the Python package brings `kritaclient` so.
pub fn main_from<A: Parser>(
    words: impl IntoIterator<Item = OsString>,
    name: &str,
    output: fn(&A) -> Output,
    run: fn(&A, &mut Printer<'_>) -> Result<(), Failure>,
) -> ! {
    finish(name, do_it(&parse_from(A::command(), words), output, run))
}

fn do_it<A: Parser>(
    arguments: &A,
    output: fn(&A) -> Output,
    run: fn(&A, &mut Printer<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    log_to_stderr();
    let stdout = io::stdout();
    let style = Style::of(&stdout);
    let mut out = BufWriter::with_capacity(OUT_BYTES, stdout);
    let mut print = Printer::new(&mut out, output(arguments), style);
    let result = run(arguments, &mut print);
    // What was printed before a failure is still true.
    let result = result.and(print.flush().map_err(Failure::from));
    result.and(out.flush().map_err(Failure::from))
}

/// Parses the command line of a program; `version` answers `--version`. Variables that are set and say nothing count as
/// not set, but for an empty token.
pub fn parse<A: Parser>(version: &'static str) -> A {
    parse_from(A::command().version(version), std::env::args_os())
}

fn parse_from<A: Parser>(command: Command, words: impl IntoIterator<Item = OsString>) -> A {
    let mut matches =
        try_matches(&mut without_idle_variables(command), words).unwrap_or_else(|error| error.exit());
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

fn without_idle_variables(command: Command) -> Command {
    let is_idle = |name: &OsStr| {
        let text = std::env::var_os(name);
        text.is_some_and(|text| says_nothing(&name.to_string_lossy(), &text.to_string_lossy()))
    };
    let command = command.mut_args(|argument| match argument.get_env().is_some_and(is_idle) {
        true => argument.env(Resettable::Reset),
        false => argument,
    });
    command.mut_subcommands(without_idle_variables)
}

/// Whether a variable counts as not set. An empty token is known to be none: else the profile's own would be sent, with
/// `--insecure` for everybody to read.
fn says_nothing(name: &str, text: &str) -> bool {
    name != "KRITA_TOKEN" && meant(name, text).is_none()
}

/// What `RUST_LOG` asks for goes to stderr, coloured only on a terminal.
fn log_to_stderr() {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_ansi(Style::of(&io::stderr()).has_colour())
        .with_writer(io::stderr)
        // It would say on stderr, too, that stderr cannot be written, and end the command by that.
        .log_internal_errors(false)
        .init();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_variable_says_nothing_unless_it_is_the_token() {
        for (name, text, expected) in [
            ("KRITA_HOST", " ", true),
            ("KRITA_HOST", "node1", false),
            ("KRITA_PORT", "tcp://10.0.0.7:8080", true),
            ("KRITA_TOKEN", "", false),
        ] {
            assert_eq!(says_nothing(name, text), expected, "{name}={text}");
        }
    }
}
