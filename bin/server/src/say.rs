//! Prints messages for the user to stdout.

use std::fmt::Display;
use std::io::{self, Write};

/// Prints a line. If stdout is closed, as after `| head`, the command continues, whereas `println!` would panic.
pub(crate) fn say(text: impl Display) {
    let _unread = writeln!(io::stdout(), "{text}");
}
