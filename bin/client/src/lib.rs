//! What the commands for anywhere share: `kritaclient`, for data, and `kritactl`, for those who run a cluster.
//!
//! - [`start`]: how a command begins and ends. [`connection`], [`profile`]: how to reach a cluster, the same flags for
//!   both. [`failure`]: how a command ends that does not end well, with its exit code.
//! - [`output`]: results as text, tables, JSON, YAML and raw bytes. [`print`]: how each result looks. [`health`]: how
//!   members are. [`note`]: what is said beside a result. [`progress`], [`confirm`]: what is said to people on
//!   terminals alone.
//! - `certificates`, `save`: what stands in certificates, and how they and their keys are written; `kritad init` uses
//!   them too.
//! - [`paths`]: rejects URLs in path arguments. `suggestions`: the tips for an unknown command.
//! - [`parsers`]: the readers of files, on any bytes.
//! - [`data`]: what `kritaclient` does. [`control`]: what `kritactl` does: how the cluster is, and looking into the
//!   files of a stopped node. [`documents`]: completions and man pages of both.
//!
//! Nothing here needs Linux or the server's executor; files are read with the engine's codecs. What `kritactl doctor`
//! asks the machine it asks Linux alone.
#![allow(clippy::disallowed_methods, reason = "commands for people read files and stdin")]
#![warn(clippy::print_stderr, reason = "it ends the command where stderr cannot be written: use note::say")]

#[cfg(feature = "control")]
pub mod certificates;
pub mod confirm;
pub mod connection;
#[cfg(feature = "control")]
pub mod control;
pub mod data;
pub mod documents;
pub mod failure;
mod hangup;
pub mod health;
pub mod note;
pub mod output;
pub mod parsers;
pub mod paths;
mod pieces;
pub mod print;
pub mod profile;
pub mod progress;
pub mod save;
pub mod start;
mod suggestions;
