//! The periods of a timeline whose times cannot be trusted. Their changes are archived like any others.
//!
//! The archiver opens a **doubt** before it stores a point at which its own clock disagrees with the cluster's, and
//! closes it once they agree. It also records an outage during which versions were ahead of the time, because nothing
//! then shows when a change was made.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::point::{Point, is_far_ahead};
use crate::clock::{format_time, skew};

/// A running archiver stores points more often than this.
const OUTAGE_MS_MIN: u64 = 8_000;

/// What a restore does about a time that a wrong clock has made ambiguous.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnDoubt {
    /// Fails.
    Refuse,
    /// Goes by the cluster's clock, as the newest timeline with that time has recorded it.
    TrustCluster,
}

/// The times between two points, by the cluster's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Doubt {
    /// Inclusive, because a chunk whose time is unknown takes that of its predecessor.
    pub(super) from_ms: u64,
    /// Exclusive; `None` while the clocks disagree.
    pub(super) until_ms: Option<u64>,
}

impl Doubt {
    /// The doubt to store before a timeline is extended from `end` to `goal`, given its last one.
    pub(super) fn before(last: Option<Self>, end: Point, goal: Point, local_ms: u64) -> Option<Self> {
        let is_skewed = skew(goal.time_ms, local_ms).is_some();
        let is_undated =
            goal.time_ms > end.time_ms + OUTAGE_MS_MIN && (is_far_ahead(end) || is_far_ahead(goal));
        let until_ms = (!is_skewed).then_some(goal.time_ms);
        match last.filter(|last| last.until_ms.is_none()) {
            Some(open) => (!is_skewed).then_some(Self { until_ms, ..open }),
            None => (is_skewed || is_undated).then_some(Self { from_ms: end.time_ms, until_ms }),
        }
    }

    pub(super) fn covers(self, time_ms: u64) -> bool {
        (self.from_ms..self.until_ms.unwrap_or(u64::MAX)).contains(&time_ms)
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let until = self.until_ms.map_or("the end of the timeline".to_owned(), format_time);
        write!(
            out,
            "a clock was wrong, so the times from {} until {until} are unreliable",
            format_time(self.from_ms)
        )
    }
}
