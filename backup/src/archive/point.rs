//! The points and windows of a timeline, and how their versions relate to time.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::clock::format_time;

/// A version is a time in microseconds, unless its shard's clock is ahead.
pub(crate) const VERSIONS_PER_MS: u64 = 1_000;

/// While continuous backup is on, a write's version is less than this far ahead of its time.
pub(super) const AHEAD_MS_MAX: u64 = 1_000;

/// Versions normally track time within a second. If a chunk's version is this far ahead of its time, as after a forced
/// recovery, only the times of the chunks relate the two.
pub(super) const FAR_AHEAD_MS: u64 = 3_000;

/// A state of the cluster: all changes up to a version, at a time.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Point {
    /// The last version that the state contains.
    pub version: u64,
    /// The cluster's time, in milliseconds since 1970.
    pub time_ms: u64,
}

/// The points of one timeline that can be restored, including both ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Window {
    /// The timeline's name.
    pub timeline: String,
    /// The cluster that it follows.
    pub cluster_name: String,
    /// The earliest point.
    pub from: Point,
    /// The latest point.
    pub to: Point,
    /// Whether a restore needs a private key.
    pub is_encrypted: bool,
}

impl fmt::Display for Point {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        format_time(self.time_ms).fmt(out)
    }
}

/// Whether a point's version says nothing about its time.
pub(super) fn is_far_ahead(point: Point) -> bool {
    point.version / VERSIONS_PER_MS > point.time_ms.saturating_add(FAR_AHEAD_MS)
}
