//! Command formats 1 to 4, in which a key's version is the index of its log entry.
//!
//! No leader proposes them, but old logs have them. A shard also stores each prepared transaction in format 2, so a
//! command has one of these formats until [`WriteCommand::clocked`] is called.

use super::WriteCommand;

/// The first format.
pub const FORMAT_VERSION: u8 = 1;

/// A format with the same layout as format 1, in which the shard evicts idle sessions if its session table is full.
pub const FORMAT_EVICTS_SESSIONS: u8 = 2;

/// A format with the same layout as format 1, in which the session stores a digest of the write with its outcome.
pub const FORMAT_HAS_DIGEST: u8 = 3;

/// A format only for steps, in which a four-byte digest of the client's whole request follows the step.
pub const FORMAT_STEP_HAS_DIGEST: u8 = 4;

impl WriteCommand {
    /// Gives a plain write one of the formats 1 to 3, for tests and fuzzers.
    #[must_use]
    pub fn in_old_format(self, format: u8) -> Self {
        assert!(self.step.is_none() && self.scope.is_none(), "only a plain write has a choice");
        assert!((FORMAT_VERSION..=FORMAT_HAS_DIGEST).contains(&format));
        Self { format, ..self }
    }
}
