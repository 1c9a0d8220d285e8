//! The hybrid logical clock from which a shard's state machine takes versions.
//!
//! Each command gets `max(previous + 1, log time in milliseconds × 1000)`, as in Kulkarni et al., "Logical Physical
//! Clocks" (OPODIS 2014), with the counter folded into the low digits. A log index would start again after a restore,
//! a recovery or a rolled-back disk, so that a stale `if_version` could match another value. Time does not.
//!
//! A transaction over several shards commits at one version, above the version of each participant's prepare. Every
//! participant advances its clock to that version, so a key's version grows whatever the wall clocks do.
//!
//! In the [old formats](crate::command::old_formats), a version is the index of the log entry. The first command that
//! requires the clock starts it, permanently.

/// The highest version that a command may carry. JSON numbers can represent all versions up to it exactly.
pub const VERSION_MAX: u64 = (1 << 53) - 1;

/// The highest value to which log time or a restore can advance a clock (the year 2223). The versions above it are
/// reserved for the increment with each command.
pub const CLOCK_MAX: u64 = 8_000_000_000_000_000;

/// How many versions correspond to one millisecond of log time.
pub const VERSIONS_PER_MS: u64 = 1_000;

/// The lowest version that a command with this log time can get.
#[inline]
pub fn version_at(log_time_ms: u64) -> u64 {
    log_time_ms.saturating_mul(VERSIONS_PER_MS).min(CLOCK_MAX)
}

/// Whether a version is more than a day ahead of a log time. Advancing a clock that far cannot be undone, and versions
/// then stop tracking time until time has caught up.
pub fn is_far_ahead(version: u64, log_time_ms: u64) -> bool {
    const DAY_MS: u64 = 24 * 3_600_000;
    version / VERSIONS_PER_MS > log_time_ms.saturating_add(DAY_MS)
}

/// The version clock of one shard. Part of its replicated state.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct VersionClock {
    /// The highest version issued or observed; 0 = the clock has not started.
    last: u64,
}

impl VersionClock {
    /// Restores a clock from the value of [`VersionClock::last`].
    pub(super) fn at(last: u64) -> Self {
        Self { last }
    }

    /// The highest version issued or observed; 0 before the clock has started.
    pub(super) fn last(self) -> u64 {
        self.last
    }

    pub(super) fn has_started(self) -> bool {
        self.last != 0
    }

    /// Starts the clock if necessary, and issues the version of the command at `index`.
    pub(super) fn tick(&mut self, index: u64, log_time_ms: u64) -> u64 {
        let time = version_at(log_time_ms);
        // Keys written before the clock started have log indexes as versions.
        self.last = self.last.saturating_add(1).max(time).max(index);
        self.last
    }

    /// Makes every later version greater than this one.
    pub(super) fn advance_to(&mut self, version: u64) {
        self.last = self.last.max(version);
    }
}

#[cfg(test)]
mod tests;
