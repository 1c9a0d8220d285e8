//! What `kritad` and `init` do; they are thin mains over these modules.
//!
//! - [`arguments`]: what can be typed. [`files`]: configuration, certificates and tokens on disk.
//! - [`node`]: runs a node in this process. [`log`]: where its log lines go. `audit`: its audit log. `memory`: what
//!   budgets are shares of. `certificates`: which certificate sets it accepts. `systemd`: start and reload results.
//! - [`demo`] and [`init`] lay out folders (`layout`), run nodes as child processes (`children`) and load example
//!   data (`examples`). `temporary` runs a demo cluster for the duration of a test.
//!
//! Only here, above all parts, may code touch files, processes and threads. The server process never uses tokio; the
//! commands that act as clients use the client library.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "commands read files, start processes and have threads; nodes inside them have only the runtime"
)]

pub mod arguments;
mod audit;
mod certificates;
mod children;
pub mod demo;
mod examples;
pub mod files;
mod in_place;
pub mod init;
mod layout;
pub mod log;
mod machines;
mod memory;
pub mod node;
mod readable;
mod reload;
mod say;
mod streams;
mod systemd;
mod temporary;
mod wait;

use std::process::ExitCode;

use arguments::{Arguments, Command};
use clap::CommandFactory;
use krita_cli::documents;
use krita_cli::output::{Output, Printer, Style};
pub use krita_node::Build;

/// Why a command ends without success, for people: what is wrong, and what to do.
#[derive(Debug)]
pub struct Failure(pub String);

impl Failure {
    /// A failure with this text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Failure {}

/// Does what `kritad` was told.
pub fn kritad(arguments: &Arguments, build: Build) -> ExitCode {
    let result = match &arguments.command {
        None if arguments.node.check => files::check(&arguments.node),
        None => node::run(&arguments.node, build),
        Some(Command::Node(node)) => node::run(node, build),
        Some(Command::Demo(demo)) if demo.temporary => {
            return temporary::run(demo).unwrap_or_else(|failure| finish("kritad", Err(failure)));
        }
        Some(Command::Demo(demo)) => demo::run(demo),
        Some(Command::Init(init)) => init::run(init),
        Some(Command::Reload { pid }) => systemd::reload(*pid),
        Some(Command::Completions { shell }) => {
            document(|command, print| documents::completions(command, *shell, print))
        }
        Some(Command::Manual { directory }) => {
            document(|command, print| documents::manual(command, directory, print))
        }
    };
    finish("kritad", result)
}

/// Prints something that is made from the command line of `kritad`.
fn document(
    make: impl FnOnce(clap::Command, &mut Printer<'_>) -> Result<(), krita_cli::failure::Failure>,
) -> Result<(), Failure> {
    let mut out = std::io::stdout();
    let style = Style::of(&out);
    let mut print = Printer::new(&mut out, Output::Text, style);
    let made = make(Arguments::command(), &mut print).and(print.flush().map_err(Into::into));
    // Without a message it is no failure: whoever read the output has read enough.
    made.or_else(|failure| failure.message().map_or(Ok(()), |message| Err(Failure::new(message))))
}

/// The exit code of a command; the reason of a failure goes to stderr.
pub fn finish(command: &str, result: Result<(), Failure>) -> ExitCode {
    audit::flush();
    log::flush();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{command}: {failure}");
            ExitCode::FAILURE
        }
    }
}
