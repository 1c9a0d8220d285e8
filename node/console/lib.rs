//! The files of the admin console, as they are in `src`. Only the programs depend on this crate and pass the files to
//! the node, so a change to the console does not recompile the server.

/// Each file's path below `src`, with its content. Sorted by path.
pub static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
