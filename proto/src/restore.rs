//! What the nodes and `kritactl` share about restores: the meaning of the restore record of shard 0, and the limits of
//! idempotency records in a [`v1::BackupStep`].

use serde::{Deserialize, Serialize};

use crate::events::format_time_ms;
use crate::v1;

/// As the recovery point of a [`v1::MetaArchiveProgress`]: the reported point can no longer be restored. A cluster
/// below feature version 21 takes this for a late report.
pub const WITHDRAWN_POINT_MS: u64 = 1;

/// The source of a [`v1::MetaRestore`] that a promotion has left.
pub const PROMOTION_SOURCE: u64 = 0;

/// The length of the key of an idempotency record.
pub const RECORD_KEY_BYTES: usize = 24;

/// The most idempotency records that one step writes.
pub const STEP_RECORDS_MAX: usize = 1024;

/// The most bytes of their values.
pub const STEP_RECORD_BYTES_MAX: usize = 1 << 20;

/// The settings that a standby takes from its primary, because applications depend on them. The others, such as the
/// replication factor, belong to each site.
pub const MIRRORED_SETTINGS: &[&str] =
    &["history_retain_ms", "idempotency_records_max", "idempotency_retain_ms", "read_fallback"];

/// Whether a role, or a token with these roles, belongs to one site. A follower neither copies nor deletes it.
pub fn is_site_local(name: &str, roles: &[String]) -> bool {
    roles.iter().map(String::as_str).chain([name]).any(|name| name.starts_with("standby-"))
}

/// A state of a cluster: all its changes up to a version. A promoted standby stores that of its former primary as
/// `promoted_from`, in the JSON of [`v1::MetaStandby::progress`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Lineage {
    /// The cluster's ID, in hexadecimal.
    pub cluster_id: String,
    /// The version of the last change.
    pub version: u64,
    /// Whether some of those changes may be missing, because the standby was promoted with `--allow-incomplete`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
}

/// The phase of a restore of all keys. The numbers are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The keys are being written.
    Keys = 1,
    /// All keys are written. The metadata is being added, and the indexes are being built.
    Indexes = 2,
    /// The restore is complete.
    Finished = 3,
    /// An operator has ended the restore before it was complete.
    Abandoned = 4,
}

impl Phase {
    /// `None` if the number is unknown.
    pub fn from_number(number: u32) -> Option<Self> {
        [Self::Keys, Self::Indexes, Self::Finished, Self::Abandoned]
            .into_iter()
            .find(|it| *it as u32 == number)
    }
}

/// How far a cluster has restored one state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The cluster has recorded no restore.
    Unrecorded,
    /// Some keys may be missing.
    Keys,
    /// All keys are written, but the restore is unfinished.
    Indexes,
    /// The restore has finished without the metadata.
    KeysOnly,
    /// The restore has finished.
    Finished,
    /// The restore of another state is unfinished.
    OtherUnfinished,
    /// The last restore was abandoned, or has finished with another state.
    OtherEnded,
}

impl Progress {
    /// The progress of the state that `wanted` names, given the cluster's record.
    pub fn of(record: Option<v1::MetaRestore>, wanted: v1::MetaRestore) -> Self {
        let Some(record) = record else { return Self::Unrecorded };
        let is_same = (record.as_of_ms, record.source) == (wanted.as_of_ms, wanted.source);
        match (Phase::from_number(record.phase), is_same) {
            (Some(Phase::Keys), true) => Self::Keys,
            (Some(Phase::Indexes), true) => Self::Indexes,
            (Some(Phase::Finished), true) if record.keys_only => Self::KeysOnly,
            (Some(Phase::Finished), true) => Self::Finished,
            (Some(Phase::Keys | Phase::Indexes), false) | (None, _) => Self::OtherUnfinished,
            (Some(Phase::Finished), false) | (Some(Phase::Abandoned), _) => Self::OtherEnded,
        }
    }
}

/// Describes the state that a record names.
pub fn state_of(record: v1::MetaRestore) -> String {
    format!("cluster {:08x} as of {}", record.source >> 32, format_time_ms(record.as_of_ms))
}
