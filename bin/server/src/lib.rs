//! The library behind `kritad` and `init`.
//!
//! - [`arguments`] defines the command lines, and [`files`] loads the configuration and the token.
//! - [`node`] runs a node in this process. [`log`], `log_limit` and `audit` write its logs, and `memory` finds its
//!   memory limit.
//! - `certificates` verifies a node's certificates, `reload` watches its files, and `systemd` reports the results.
//! - [`demo`] and [`init`] write files (`layout`), start nodes (`children`) and load example data (`examples`).
//! - `grant` records whether a node may still form a cluster.
//! - `traces` exports the spans of traced requests, and `jwt` verifies JWTs with their issuers' keys.
//! - `temporary` runs a demo cluster for the duration of a test.
//!
//! Unlike the crates below it, this one may use files, processes and threads directly. A server process uses tokio
//! only on the threads of `traces` and `jwt`; commands that act as clients use the client library.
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
mod erase;
mod examples;
pub mod files;
mod grant;
#[cfg(target_os = "linux")]
mod in_place;
pub mod init;
mod jwt;
mod layout;
pub mod log;
mod log_limit;
mod machines;
mod master_key;
pub mod node;
mod readable;
mod recent_log;
mod reload;
mod say;
mod streams;
mod systemd;
mod temporary;
mod traces;
mod wait;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use arguments::{Arguments, Command};
use clap::CommandFactory;
pub use krita_node::Build;
use krita_toolkit::documents;

/// Why a command failed: a message for the user, with the problem and its remedy.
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

/// Runs the parsed `kritad` command.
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
        Some(Command::Completions { shell }) => print(&documents::completions(Arguments::command(), *shell)),
        Some(Command::Manual { directory }) => {
            let print_path = |path: PathBuf| print(format!("{}\n", path.display()).as_bytes());
            let pages = documents::manual(Arguments::command(), directory).map_err(Failure);
            pages.and_then(|pages| pages.into_iter().try_for_each(print_path))
        }
    };
    finish("kritad", result)
}

/// Writes a result to stdout. The reader may have closed it, as `head` does.
fn print(result: &[u8]) -> Result<(), Failure> {
    match io::stdout().write_all(result).and_then(|()| io::stdout().flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure(error.to_string())),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Flushes the logs, prints any failure to stderr, and returns the exit code.
pub fn finish(command: &str, result: Result<(), Failure>) -> ExitCode {
    traces::flush();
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
