//! The code that at least two of `krita-server`, `krita-cli` and `krita-backup` need. It prints nothing.
//!
//! Unlike a node's crates, it calls the operating system directly. The modules with large dependencies are features,
//! so that backups need no argument parser, and the Python package needs no server code.
#![allow(clippy::disallowed_methods, reason = "commands use real files and clocks")]

#[cfg(feature = "certificates")]
pub mod certificates;
pub mod chunks;
pub mod counters;
#[cfg(feature = "documents")]
pub mod documents;
pub mod key_source;
pub mod memory;
pub mod pinning;
pub mod queues;
pub mod save;
pub mod scan;

use std::borrow::Cow;
use std::fmt::Write;
use std::time::{Duration, UNIX_EPOCH};

/// The variable with which `kritactl config check` tells `kritad --check` that it lacks the node's environment.
pub const CHECKS_FILE_ONLY: &str = "KRITAD_CHECKS_FILE_ONLY";

/// The time since 1970 on this machine's clock; zero if the clock is set before that.
pub fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Makes bytes safe for a terminal: invalid UTF-8 and control characters become escapes such as `\x1b`.
pub fn shown(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes)
        && !text.chars().any(char::is_control)
    {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(bytes.len() + 16);
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\n' => shown.push_str("\\n"),
                '\t' => shown.push_str("\\t"),
                '\r' => shown.push_str("\\r"),
                letter if letter.is_control() => escape(&mut shown, u32::from(letter)),
                letter => shown.push(letter),
            }
        }
        chunk.invalid().iter().for_each(|byte| escape(&mut shown, u32::from(*byte)));
    }
    Cow::Owned(shown)
}

fn escape(shown: &mut String, code: u32) {
    write!(shown, "\\x{code:02x}").expect("writing to a string cannot fail");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        for (bytes, expected) in [
            (&b"plain"[..], "plain"),
            ("gr\u{fc}n".as_bytes(), "gr\u{fc}n"),
            (b"a\x1b[31m\n", "a\\x1b[31m\\n"),
            (b"\xff\x00", "\\xff\\x00"),
            ("\u{9b}".as_bytes(), "\\x9b"),
        ] {
            assert_eq!(shown(bytes), expected);
        }
    }
}
