//! The kinds of cluster events, and the filter that `kritactl` and the REST API apply to a list of them.
//!
//! An event stores its kind and category as text, so that a program can show the events of a newer release.

use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

use crate::v1;

/// The most events that a cluster retains.
pub const EVENTS_MAX: usize = 2_000;

macro_rules! kinds {
    ($($category:literal: $($kind:ident $name:literal $(= $number:literal)?),*;)*) => {
        /// What an event reports. The names are stable.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum EventKind {
            $($(#[doc = concat!("`", $name, "`, in the category `", $category, "`.")] $kind $(= $number)?,)*)*
        }

        impl EventKind {
            /// All kinds, by category.
            pub const ALL: &[Self] = &[$($(Self::$kind,)*)*];

            /// The names of all categories.
            pub const CATEGORIES: &[&str] = &[$($category),*];

            /// A regular expression for a comma-separated list of kinds and categories. Items may be empty.
            pub const LIST_PATTERN: &str = concat!(
                "^(?:", $($category, "|", $($name, "|",)*)* ")(?:,(?:", $($category, "|", $($name, "|",)*)* "))*$"
            );

            /// The kind's name.
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Self::$kind => $name,)*)*
                }
            }

            /// The name of the kind's category.
            pub const fn category(self) -> &'static str {
                match self {
                    $($(Self::$kind)|* => $category,)*
                }
            }
        }
    };
}

// Programs can cast a kind to a number, so a kind that is inserted must not renumber the later ones.
kinds! {
    "health": NodeLost "node_lost", NodeBack "node_back", NodeRestarted "node_restarted";
    "membership": NodeJoined "node_joined", NodeActivated "node_activated", NodeChanged "node_changed",
        DrainStarted "drain_started", DrainFinished "drain_finished", DecommissionStarted "decommission_started",
        NodeRecommissioned "node_recommissioned", NodeRetired "node_retired", NodeRemoved "node_removed",
        ShardRecovered "shard_recovered";
    "sharding": SplitStarted "split_started", SplitFinished "split_finished", MergeStarted "merge_started",
        MergeFinished "merge_finished", ShiftStarted "shift_started", ShiftFinished "shift_finished",
        TransferCancelled "transfer_cancelled", TransferFailed "transfer_failed";
    "move": MoveFinished "move_finished", MoveCancelled "move_cancelled", MoveFailed "move_failed";
    "setting": SettingChanged "setting_changed", QuotaChanged "quota_changed";
    "schema": IndexCreated "index_created", IndexDropped "index_dropped", FeedChanged "feed_changed",
        FeedDeleted "feed_deleted";
    "backup": BackupFinished "backup_finished", RestoreStarted "restore_started", RestoreFinished "restore_finished",
        RestoreAbandoned "restore_abandoned" = 100, StandbyChanged "standby_changed",
        ContinuousBackupChanged "continuous_backup_changed" = 33,
        ContinuousBackupGap "continuous_backup_gap";
    "upgrade": NodeUpgraded "node_upgraded", FeatureRaised "feature_raised";
    "leadership": LeaderPinned "leader_pinned";
    "data": RangeDeleted "range_deleted";
}

/// Selects events. An event must meet every condition that is set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EventFilter {
    /// Only events with a higher id.
    pub after: Option<u64>,
    /// Only events with a lower id.
    pub before: Option<u64>,
    /// Only events at or after this time, in milliseconds since 1970.
    pub since_ms: Option<u64>,
    /// Only events at or before this time.
    pub until_ms: Option<u64>,
    /// Only events of any of these kinds or categories; empty = all.
    pub kinds: Vec<String>,
    /// Only events that concern the node with this `node_id`.
    pub node: Option<String>,
    /// Only events that concern this shard.
    pub shard: Option<u32>,
    /// Only events of this job.
    pub job: Option<u64>,
    /// Only warnings.
    pub warnings: bool,
}

impl EventFilter {
    /// Whether the filter selects an event.
    pub fn matches(&self, event: &v1::ClusterEvent) -> bool {
        self.after.is_none_or(|id| event.id > id)
            && self.before.is_none_or(|id| event.id < id)
            && self.since_ms.is_none_or(|ms| event.at_ms >= ms)
            && self.until_ms.is_none_or(|ms| event.at_ms <= ms)
            && (self.kinds.is_empty()
                || self.kinds.contains(&event.kind)
                || self.kinds.contains(&event.category))
            && self.node.as_ref().is_none_or(|node| event.nodes.contains(node))
            && self.shard.is_none_or(|shard| event.shards.contains(&shard))
            && self.job.is_none_or(|job| event.job == job)
            && (event.warning || !self.warnings)
    }
}

/// Validates the name of a kind or a category.
///
/// # Errors
/// A message that lists the valid names.
pub fn parse_kind(name: &str) -> Result<String, String> {
    let kinds: Vec<&str> = EventKind::ALL.iter().map(|kind| kind.name()).collect();
    if kinds.contains(&name) || EventKind::CATEGORIES.contains(&name) {
        return Ok(name.to_owned());
    }
    let (categories, kinds) = (EventKind::CATEGORIES.join(", "), kinds.join(", "));
    Err(format!("kind must be a category ({categories}) or one of {kinds}"))
}

impl v1::ClusterEvent {
    /// `warning` or `info`.
    pub fn severity(&self) -> &'static str {
        if self.warning { "warning" } else { "info" }
    }
}

/// Formats milliseconds since 1970 as an RFC 3339 time in UTC, in whole seconds.
pub fn format_time(ms: u64) -> impl Display {
    // The formatter fails for years above 9999.
    const SECONDS_MAX: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs((ms / 1000).min(SECONDS_MAX)))
}

/// Like [`format_time`], with milliseconds.
pub fn format_time_ms(ms: u64) -> impl Display {
    const MS_MAX: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms.min(MS_MAX)))
}

/// Formats milliseconds as `350ms` or `2m 5s`. From 10 s on, it omits the milliseconds.
pub fn format_duration(ms: u64) -> impl Display {
    humantime::format_duration(Duration::from_millis(if ms < 10_000 { ms } else { ms - ms % 1000 }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_must_meet_every_condition() {
        let event = v1::ClusterEvent {
            id: 7,
            at_ms: 100,
            category: "move".to_owned(),
            kind: "move_finished".to_owned(),
            nodes: vec!["a".to_owned(), "b".to_owned()],
            shards: vec![3],
            job: 5,
            ..Default::default()
        };
        let all = EventFilter {
            after: Some(6),
            before: Some(8),
            since_ms: Some(100),
            until_ms: Some(100),
            kinds: vec!["health".to_owned(), "move".to_owned()],
            node: Some("b".to_owned()),
            shard: Some(3),
            job: Some(5),
            warnings: false,
        };
        assert!(all.matches(&event) && EventFilter::default().matches(&event));
        assert!(EventFilter { kinds: vec![event.kind.clone()], ..all.clone() }.matches(&event));
        for filter in [
            EventFilter { after: Some(7), ..all.clone() },
            EventFilter { before: Some(7), ..all.clone() },
            EventFilter { since_ms: Some(101), ..all.clone() },
            EventFilter { until_ms: Some(99), ..all.clone() },
            EventFilter { kinds: vec!["move_failed".to_owned()], ..all.clone() },
            EventFilter { node: Some("c".to_owned()), ..all.clone() },
            EventFilter { shard: Some(0), ..all.clone() },
            EventFilter { job: Some(6), ..all.clone() },
            EventFilter { warnings: true, ..all.clone() },
        ] {
            assert!(!filter.matches(&event), "{filter:?}");
        }
    }

    #[test]
    fn unknown_kind_is_rejected() {
        assert!(parse_kind("health").is_ok() && parse_kind("node_lost").is_ok());
        assert!(parse_kind("split").unwrap_err().contains("split_started"));
    }

    #[test]
    fn any_time_can_be_formatted() {
        assert_eq!(format_time(1_798_290_180_999).to_string(), "2026-12-26T13:03:00Z");
        assert_eq!(format_time(u64::MAX).to_string(), "9999-12-31T23:59:59Z");
        assert_eq!([1_500, 125_400].map(|ms| format_duration(ms).to_string()), ["1s 500ms", "2m 5s"]);
    }
}
