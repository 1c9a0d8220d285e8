//! What a seed selects: the fault, the data that it hits, and what else happens to the cluster.

use std::time::Duration;

use krita_engine::{INLINE_DATA_BYTES_MAX, Space};
use krita_runtime::sim::Random;

use crate::plan::Plan;

/// The number of slices, and of shards at the start.
pub(super) const SLICES: u32 = 2;

pub(super) const CHECKPOINT_AFTER_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// All reads of the subject's files fail for this long.
    ReadErrors(Duration),
    FlippedBit,
    BadSector,
}

/// What is corrupted. Everything but `Metadata` belongs to shard 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Subject {
    Data,
    Deadlines,
    History,
    Locks,
    Indexes,
    IdempotencyRecords,
    Claims,
    Sessions,
    /// The state of shard 0.
    Metadata,
}

impl Subject {
    pub(super) fn shard(self) -> u32 {
        u32::from(self != Self::Metadata)
    }

    /// The key space, as it is numbered on disk; `None` if the subject is in the shard's checkpoint file.
    pub(super) fn space(self) -> Option<Space> {
        match self {
            Self::Data => Some(Space::DATA),
            Self::Deadlines => Some(Space(1)),
            Self::History => Some(Space(2)),
            Self::Locks => Some(Space(3)),
            Self::Indexes => Some(Space(4)),
            Self::IdempotencyRecords => Some(Space(6)),
            Self::Claims => Some(Space(7)),
            Self::Sessions | Self::Metadata => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Circumstance {
    Calm,
    /// One node stays down until the others are repaired.
    DeadNode,
    /// One node starts with an empty disk.
    Rebuild,
    Split,
    Merge,
    /// The cluster has the previous feature version, and the nodes restart without that limit.
    Upgrade,
    /// A snapshot of the cluster is read, as by a backup.
    Backup,
    /// The fault begins while all nodes are down.
    Restart,
    /// The only intact replica lacks the newest entries.
    IntactReplicaLags,
    /// Likewise, and one of the two nodes with those entries stays down.
    IntactReplicaLagsBesideDeadNode,
    /// One key is corrupt on all three replicas.
    KeyLostEverywhere,
    KeyLostOnSingleNode,
}

impl Circumstance {
    pub(super) const ALL: [Self; 12] = [
        Self::Calm,
        Self::DeadNode,
        Self::Rebuild,
        Self::Split,
        Self::Merge,
        Self::Upgrade,
        Self::Backup,
        Self::Restart,
        Self::IntactReplicaLags,
        Self::IntactReplicaLagsBesideDeadNode,
        Self::KeyLostEverywhere,
        Self::KeyLostOnSingleNode,
    ];

    pub(super) fn loses_keys(self) -> bool {
        matches!(self, Self::KeyLostEverywhere | Self::KeyLostOnSingleNode)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    pub(super) circumstance: Circumstance,
    pub(super) subject: Subject,
    pub(super) fault: Fault,
    /// Whether a scrub precedes the first request.
    pub(super) scrubs_first: bool,
    /// Whether the first request is a write, which every replica applies, instead of a read on the leader.
    pub(super) writes_first: bool,
    /// Whether the checks are repeated after a power cut.
    pub(super) cuts_power: bool,
    run_file_bytes: Option<u64>,
}

impl Scenario {
    pub(super) fn draw(seed: u64, random: &Random) -> Self {
        use Subject::{
            Claims, Data, Deadlines, History, IdempotencyRecords, Indexes, Locks, Metadata, Sessions,
        };
        // The lengths of the two lists are coprime, so consecutive seeds go through all pairs.
        let subjects = [
            Metadata,
            Claims,
            Data,
            Indexes,
            History,
            Deadlines,
            Data,
            Sessions,
            Locks,
            IdempotencyRecords,
            Data,
        ];
        let circumstance = Circumstance::ALL[seed as usize % Circumstance::ALL.len()];
        let mut subject = subjects[seed as usize % subjects.len()];
        if circumstance.loses_keys() {
            subject = Data;
        }
        let fault = match random.below(5) {
            0 | 1 if circumstance == Circumstance::KeyLostOnSingleNode => Fault::BadSector,
            _ if circumstance.loses_keys() => Fault::FlippedBit,
            0 => Fault::ReadErrors(Duration::from_millis(random.between(300, 5_000))),
            1 | 2 => Fault::BadSector,
            _ => Fault::FlippedBit,
        };
        // Without a scrub, the errors could pass or the next checkpoint could replace the file before any read.
        let may_vanish = matches!(fault, Fault::ReadErrors(_)) || subject.space().is_none();
        Self {
            circumstance,
            subject,
            fault,
            scrubs_first: may_vanish || random.chance(0.25),
            writes_first: random.chance(0.5),
            cuts_power: random.chance(0.3),
            run_file_bytes: random.chance(0.3).then_some(16 << 10),
        }
    }

    pub(super) fn plan(&self, random: &Random) -> Plan {
        Plan {
            nodes: if self.circumstance == Circumstance::KeyLostOnSingleNode { 1 } else { 3 },
            shards: SLICES,
            cores_max: 1,
            has_uneven_timeouts: false,
            checkpoint_after_bytes: CHECKPOINT_AFTER_BYTES as u64,
            inline_value_bytes: INLINE_DATA_BYTES_MAX as u64,
            run_file_bytes: self.run_file_bytes,
            attempt_timeout: Duration::from_millis(800),
            call_timeout: Duration::from_secs(3),
            wall_clock_error_max: Duration::from_millis(2),
            ..Plan::draw(random)
        }
    }
}
