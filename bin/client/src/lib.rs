//! The library behind `kritaclient`, which reads and writes data, and `kritactl`, which administers a cluster.
//!
//! - [`data`] implements `kritaclient`, and [`control`] implements `kritactl`.
//! - [`start`] parses the command line and runs the command. [`failure`] defines the errors and exit codes.
//! - [`connection`] and [`profile`] resolve the connection options of both programs.
//! - [`output`] prints text, tables, JSON, YAML and raw bytes. [`print`] and [`health`] format specific results.
//! - [`note`] writes messages to stderr. [`progress`] and [`confirm`] interact with a terminal.
//! - [`paths`] rejects URLs in path arguments, and `suggestions` corrects the tips for an unknown command.
//! - [`documents`] generates completions and man pages. [`parsers`] exposes the file parsers for fuzzing.
//!
//! The crate builds without the server's executor, and on systems other than Linux. Only `kritactl ui` and the machine
//! checks of `kritactl doctor` need Linux.
#![allow(clippy::disallowed_methods, reason = "command-line tools read files and stdin")]
#![warn(clippy::print_stderr, reason = "eprintln! panics if stderr is closed: use note::say")]

pub mod confirm;
pub mod connection;
#[cfg(feature = "control")]
pub mod control;
#[cfg(unix)]
mod core_dumps;
pub mod data;
pub mod documents;
pub mod failure;
mod hangup;
pub mod health;
mod limit_marker;
pub mod note;
pub mod output;
pub mod parsers;
pub mod paths;
pub mod print;
pub mod profile;
pub mod progress;
pub mod start;
mod suggestions;

#[cfg(feature = "control")]
pub use krita_toolkit::certificates;
pub use krita_toolkit::{pinning, save};
