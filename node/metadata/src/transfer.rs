//! Transfers: the jobs that move a hash range from one shard to another, and their wire forms.
//!
//! Shard 0 records only what is transferred, and whether the map has changed yet. The logs of the two shards decide
//! who owns the range.

use std::fmt;

use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_proto::v1::meta_start_transfer::Plan as WirePlan;

use crate::types::{NodeNumber, ShardNumber, Version};

/// How many completed transfers the metadata retains.
pub const RECENT_TRANSFERS_MAX: usize = 256;

/// A split, a merge or a shift.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    /// Whether it is a split, a merge or a shift.
    pub kind: TransferKind,
    /// The shard that loses the range.
    pub source: ShardNumber,
    /// The shard that receives it.
    pub target: ShardNumber,
    /// The range that moves.
    pub range: HashRange,
    /// Why it was started.
    pub reason: TransferReason,
    /// Whether the map has changed yet.
    pub phase: TransferPhase,
}

/// The kind of a transfer. The numbers are stable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferKind {
    /// The upper part of the source's range moves to a new shard.
    Split = 1,
    /// All of the source's range moves to an adjacent shard.
    Merge = 2,
    /// One end of the source's range moves to the adjacent shard.
    Shift = 3,
}

/// The phase of a transfer. The numbers are stable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferPhase {
    /// The map assigns the range to the source, which may already have sealed it.
    Copying = 1,
    /// The map assigns the range to the target. The job can no longer be cancelled.
    Switched = 2,
}

/// Why a transfer was started, with the measurements at that time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransferReason {
    /// The rule that applied.
    pub cause: TransferCause,
    /// The source's size; 0 = not known.
    pub bytes: u64,
    /// The source's requests per second; 0 = not known.
    pub load: u64,
}

/// What caused a transfer. The numbers are stable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TransferCause {
    /// An operator requested it.
    Operator = 1,
    /// The shard is larger than `shard_bytes_max`.
    Size = 2,
    /// The shard's load is above `shard_load_max`.
    Load = 3,
    /// The cluster has fewer shards than cores.
    Cores = 4,
    /// Both shards are small and idle.
    Idle = 5,
    /// Some nodes store more, or have more load, than others.
    Balance = 6,
}

/// A transfer that has changed the ring.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PastTransfer {
    /// What moved.
    pub transfer: Transfer,
    /// When the map changed, in log time.
    pub at_ms: u64,
}

/// The command that starts a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StartTransfer {
    /// The shard that loses a range.
    pub source: ShardNumber,
    /// Its version.
    pub expected: Version,
    /// Where the range goes.
    pub plan: TransferPlan,
    /// Why the transfer is started.
    pub reason: TransferReason,
}

/// Where the range of a transfer goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferPlan {
    /// The range goes to a new shard, which starts with one voter. The planner adds the others.
    Split {
        /// The first position of the new shard.
        position: u64,
        /// The node of its first replica.
        node: NodeNumber,
    },
    /// The source's whole range goes to an adjacent shard.
    Merge {
        /// The adjacent shard.
        target: ShardNumber,
        /// Its version.
        expected: Version,
    },
    /// The part of the source's range between `position` and the adjacent target shard goes to that shard.
    Shift {
        /// The new boundary: the first position of the upper of the two shards.
        position: u64,
        /// The adjacent shard.
        target: ShardNumber,
        /// Its version.
        expected: Version,
    },
}

impl Transfer {
    /// The wire form.
    pub fn to_wire(self) -> v1::MetaTransfer {
        v1::MetaTransfer {
            kind: self.kind as u32,
            source: self.source.0,
            target: self.target.0,
            first: self.range.first(),
            last: self.range.last(),
            reason: Some(self.reason.to_wire()),
            phase: self.phase as u32,
        }
    }

    /// Decodes the wire form; `None` if it is invalid.
    pub fn from_wire(wire: &v1::MetaTransfer) -> Option<Self> {
        let kinds = [TransferKind::Split, TransferKind::Merge, TransferKind::Shift];
        let phases = [TransferPhase::Copying, TransferPhase::Switched];
        Some(Self {
            kind: kinds.into_iter().find(|kind| *kind as u32 == wire.kind)?,
            source: ShardNumber(wire.source),
            target: ShardNumber(wire.target),
            range: HashRange::new(wire.first, wire.last)?,
            reason: TransferReason::from_wire(wire.reason.as_ref()?)?,
            phase: phases.into_iter().find(|phase| *phase as u32 == wire.phase)?,
        })
    }
}

impl fmt::Display for Transfer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { source, target, .. } = self;
        match self.kind {
            TransferKind::Split => write!(out, "split of shard {target} from shard {source}"),
            TransferKind::Merge => write!(out, "merge of shard {source} into shard {target}"),
            TransferKind::Shift => write!(out, "shift of a hash range from shard {source} to shard {target}"),
        }
    }
}

impl TransferReason {
    /// An operator's request, without measurements.
    pub const OPERATOR: Self = Self { cause: TransferCause::Operator, bytes: 0, load: 0 };

    fn to_wire(self) -> v1::MetaTransferReason {
        v1::MetaTransferReason { cause: self.cause as u32, bytes: self.bytes, load: self.load }
    }

    fn from_wire(wire: &v1::MetaTransferReason) -> Option<Self> {
        use TransferCause::{Balance, Cores, Idle, Load, Operator, Size};
        let cause = [Operator, Size, Load, Cores, Idle, Balance]
            .into_iter()
            .find(|cause| *cause as u32 == wire.cause)?;
        Some(Self { cause, bytes: wire.bytes, load: wire.load })
    }
}

impl PastTransfer {
    /// The wire form.
    pub fn to_wire(self) -> v1::MetaPastTransfer {
        v1::MetaPastTransfer { transfer: Some(self.transfer.to_wire()), at_ms: self.at_ms }
    }

    /// Decodes the wire form; `None` if it is invalid.
    pub fn from_wire(wire: &v1::MetaPastTransfer) -> Option<Self> {
        Some(Self { transfer: Transfer::from_wire(wire.transfer.as_ref()?)?, at_ms: wire.at_ms })
    }
}

impl StartTransfer {
    /// The wire form.
    pub fn to_wire(self) -> v1::MetaStartTransfer {
        let plan = match self.plan {
            TransferPlan::Split { position, node } => {
                WirePlan::Split(v1::MetaSplit { position, node: node.0 })
            }
            TransferPlan::Merge { target, expected } => {
                WirePlan::Merge(v1::MetaMerge { target: target.0, expected: expected.0 })
            }
            TransferPlan::Shift { position, target, expected } => {
                WirePlan::Shift(v1::MetaShift { position, target: target.0, expected: expected.0 })
            }
        };
        v1::MetaStartTransfer {
            source: self.source.0,
            expected: self.expected.0,
            plan: Some(plan),
            reason: Some(self.reason.to_wire()),
        }
    }

    /// Decodes the wire form; `None` if it is invalid.
    pub fn from_wire(wire: &v1::MetaStartTransfer) -> Option<Self> {
        let plan = match wire.plan.as_ref()? {
            WirePlan::Split(split) => {
                TransferPlan::Split { position: split.position, node: NodeNumber(split.node) }
            }
            WirePlan::Merge(merge) => {
                TransferPlan::Merge { target: ShardNumber(merge.target), expected: Version(merge.expected) }
            }
            WirePlan::Shift(shift) => TransferPlan::Shift {
                position: shift.position,
                target: ShardNumber(shift.target),
                expected: Version(shift.expected),
            },
        };
        let reason = TransferReason::from_wire(wire.reason.as_ref()?)?;
        Some(Self { source: ShardNumber(wire.source), expected: Version(wire.expected), plan, reason })
    }
}
