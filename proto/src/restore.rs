//! The requests with which `kritactl` reads and changes the restore record of shard 0.
//!
//! The Rust client's messages cannot gain fields, so a request is packed into a [`v1::ClusterRestore`]. Send one only
//! from [`Feature::RestoreRecord`](crate::feature::Feature) on: an older node would record it as an event.
//!
//! | field | contents |
//! |---|---|
//! | `as_of_ms`, bits 0 to 47 | the time of the restored state |
//! | `as_of_ms`, bits 48 and 49 | `keys_only` and `needs_archiver` |
//! | `as_of_ms`, bits 56 to 63 | the [`Phase`] to enter, or 255 for a query |
//! | `keys` | the source |

use crate::v1;

/// As the recovery point of a [`v1::MetaArchiveProgress`]: the reported point can no longer be restored. A cluster
/// below feature version 21 takes this for a late report.
pub const WITHDRAWN_POINT_MS: u64 = 1;

const TIME_MS_MAX: u64 = (1 << 48) - 1;
const KEYS_ONLY: u64 = 1 << 48;
const NEEDS_ARCHIVER: u64 = 1 << 49;
const PHASE_SHIFT: u32 = 56;
const QUERY: u32 = 255;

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

/// A request about the restore of one state. [`v1::MetaRestore`] describes the fields.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Request {
    /// The phase to enter; `None` only queries the [`Progress`].
    pub phase: Option<Phase>,
    /// The time of the state, in milliseconds since 1970.
    pub as_of_ms: u64,
    /// Identifies the source cluster and the backup.
    pub source: u64,
    /// Whether the token lacks the admin permission.
    pub keys_only: bool,
    /// Whether the source had a continuous backup.
    pub needs_archiver: bool,
}

impl Request {
    /// Packs the request.
    pub fn to_wire(self) -> v1::ClusterRestore {
        let phase = u64::from(self.phase.map_or(QUERY, |phase| phase as u32)) << PHASE_SHIFT;
        let flags =
            (u64::from(self.keys_only) * KEYS_ONLY) | (u64::from(self.needs_archiver) * NEEDS_ARCHIVER);
        let as_of_ms = phase | flags | self.as_of_ms.min(TIME_MS_MAX);
        v1::ClusterRestore { as_of_ms, of_prefix: false, keys: Some(self.source) }
    }

    /// Unpacks a request. Returns `None` if the message only reports an event.
    ///
    /// # Errors
    /// The phase or a flag is unknown.
    pub fn from_wire(wire: v1::ClusterRestore) -> Result<Option<Self>, &'static str> {
        let number @ 1.. = (wire.as_of_ms >> PHASE_SHIFT) as u32 else { return Ok(None) };
        let request = Self {
            phase: Phase::from_number(number),
            as_of_ms: wire.as_of_ms & TIME_MS_MAX,
            source: wire.keys.unwrap_or(0),
            keys_only: wire.as_of_ms & KEYS_ONLY != 0,
            needs_archiver: wire.as_of_ms & NEEDS_ARCHIVER != 0,
        };
        (request.to_wire() == wire)
            .then_some(Some(request))
            .ok_or("the restore request is not known to this node")
    }
}

/// How far a cluster has restored the state that a query names.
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
    const NAMES: [(Self, &str); 7] = [
        (Self::Unrecorded, "unrecorded"),
        (Self::Keys, "keys"),
        (Self::Indexes, "indexes"),
        (Self::KeysOnly, "keys_only"),
        (Self::Finished, "finished"),
        (Self::OtherUnfinished, "other_unfinished"),
        (Self::OtherEnded, "other_ended"),
    ];

    /// The reply to a query: `steps` has the stable name of the progress, and `findings` describes the recorded state.
    pub fn to_wire(self, recorded: String) -> v1::ClusterChangeReply {
        let steps = Self::NAMES.iter().filter(|(it, _)| *it == self).map(|(_, name)| (*name).to_owned());
        v1::ClusterChangeReply { steps: steps.collect(), findings: vec![recorded], ..Default::default() }
    }

    /// Reads what [`Self::to_wire`] wrote; `None` if the name is unknown.
    pub fn from_wire(reply: &v1::ClusterChangeReply) -> Option<(Self, String)> {
        let (progress, _) = Self::NAMES.into_iter().find(|(_, name)| reply.steps == [*name])?;
        Some((progress, reply.findings.concat()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_distinct_from_the_reports_of_released_clients() {
        let report = v1::ClusterRestore { as_of_ms: 1_800_000_000_000, of_prefix: false, keys: Some(3) };
        assert_eq!(Request::from_wire(report), Ok(None));
        for (phase, keys_only) in [(None, true), (Some(Phase::Finished), false)] {
            let request = Request {
                phase,
                as_of_ms: report.as_of_ms,
                source: u64::MAX,
                keys_only,
                needs_archiver: !keys_only,
            };
            assert_eq!(Request::from_wire(request.to_wire()), Ok(Some(request)));
        }
        for as_of_ms in [9 << PHASE_SHIFT, (1 << PHASE_SHIFT) | (1 << 50)] {
            assert!(Request::from_wire(v1::ClusterRestore { as_of_ms, ..report }).is_err());
        }
    }
}
