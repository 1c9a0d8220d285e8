//! How a request is described to the governor.

use krita_proto::sharding::ShardNumber;

use crate::tenant::Tenant;

/// The bytes of a request that cost one unit.
const UNIT_BYTES: usize = 4 << 10;

/// No request costs more, so that one large request leaves space in the windows for small ones.
const COST_MAX: usize = 128;

/// A request that wants to start.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    /// The token that has sent it.
    pub tenant: Tenant,
    /// What it will wait for once it has started.
    pub lane: Lane,
    /// Its size relative to a get or a put. The windows adapt, so a rough estimate suffices.
    pub units: usize,
    /// The size of its message.
    pub bytes: usize,
    /// True if a rejection would waste earlier work, such as a transaction's reads or a scan's earlier pages.
    pub has_begun: bool,
}

impl Work {
    #[inline]
    pub(super) fn cost(&self) -> u64 {
        (self.units + self.bytes / UNIT_BYTES).clamp(1, COST_MAX) as u64
    }
}

/// Requests that depend on the same resources, and therefore complete roughly in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Lane {
    /// The shard that they wait for; 0 for work on all shards.
    pub shard: ShardNumber,
    /// What they do there.
    pub kind: Kind,
}

/// A kind of request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// Renews a lease, or settles a write.
    Essential,
    /// A commit that frees locks or a job's claim, for which others may be waiting.
    Commit,
    /// A read that needs the leader.
    Read,
    /// A read that any replica may serve.
    StaleRead,
    /// A read for update.
    Lock,
    /// A write or a transaction on one shard.
    Write,
    /// A write that is large enough to delay others in the log.
    LargeWrite,
    /// A transaction in which the lane's shard is a participant.
    Transaction,
    /// A page of a query that is likely to be short.
    Query,
    /// A page of a query that is likely to be long. It costs one unit, because it soon leaves the foreground.
    Report,
    /// A receive of jobs, until it has some or begins to wait for some.
    Receive,
    /// A large write that only collects the outcome of an earlier attempt. Its quick response must not count as
    /// progress of the writes that still wait in the log.
    Retry,
    /// A snapshot, a range delete or a transaction that writes to the log of every shard.
    Wide,
}

impl Kind {
    pub(super) const COUNT: usize = Self::Wide as usize + 1;

    /// Whether the work frees resources, or prevents the loss of work that is already done.
    #[inline]
    pub(super) fn is_urgent(self) -> bool {
        matches!(self, Self::Essential | Self::Commit)
    }
}

/// What a core can run out of.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Resource {
    /// The core's own CPU.
    Cpu,
    /// The node's memory.
    Memory,
    /// The throughput of the node's disk.
    Disk,
    /// Checkpoints, merges and garbage collection have fallen behind.
    Maintenance,
    /// Other nodes: a shard's leader or followers, or a transaction's participants.
    Replication,
    /// A busy key.
    Locks,
    /// The requests that one HTTP/2 connection may execute at a time.
    Connection,
}

impl Resource {
    /// All resources, in the order of their numbers.
    pub const ALL: [Self; 7] = [
        Self::Cpu,
        Self::Memory,
        Self::Disk,
        Self::Maintenance,
        Self::Replication,
        Self::Locks,
        Self::Connection,
    ];

    /// The name in errors, the status and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Maintenance => "maintenance",
            Self::Replication => "replication",
            Self::Locks => "locks",
            Self::Connection => "connection",
        }
    }
}
