//! Raft snapshots: [`SnapshotSource`] reads them from the last durable checkpoint, and [`Installer`] writes them.
//!
//! A key space travels as a copy of its runs, followed by the live large values, which are in the log. It travels as
//! items instead if a run has an older format or points to shorter values in the log, if the space is trimmed, or if
//! the receiver has little disk space.

mod install;
mod source;

pub use install::Installer;
pub use source::{RunPart, SnapshotSource};
