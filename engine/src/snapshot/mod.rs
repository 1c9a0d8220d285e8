//! Raft snapshots: [`SnapshotSource`] reads them from the last durable checkpoint, and [`Installer`] writes them.
//!
//! A key space travels as a copy of its runs. It travels as items instead if a run points into the log or has an older
//! format, if the space is trimmed, or if the receiver has little disk space.

mod install;
mod source;

pub use install::Installer;
pub use source::{RunPart, SnapshotSource};
