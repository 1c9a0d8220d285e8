//! Prints notes and warnings to stderr.

use std::fmt::Display;
use std::io::{self, Write};

/// Writes a line to stderr. A write error is ignored, whereas `eprintln!` would panic in the middle of a command.
pub fn say(line: impl Display) {
    let _ignored = writeln!(io::stderr(), "{line}");
}
