//! Whether a load balancer should send requests to this node. The node decides, and the front ends report it.

use std::fmt;

/// The result of a readiness check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Readiness {
    Ready,
    /// The node is starting, stopping or removed from its cluster, or one of its cores did not respond.
    NotRunning,
    /// A replica makes no progress, and either another replica of its shard does, or most shards are unavailable.
    Stalled {
        shard: u32,
        wait: Wait,
    },
    /// Replicas are still applying the log that they found on disk.
    Replaying {
        shards: u32,
    },
    /// At most half of the shards are available through this node.
    Unavailable {
        available: u32,
        total: u32,
    },
    /// The node has just started, and some shards have a quorum but have not elected a leader yet.
    Electing {
        shards: u32,
    },
    /// The cluster is below the feature version of the previous release, so the node does no data work.
    Held,
    /// The node has not applied any of the cluster's metadata yet.
    Initializing,
    /// The node has not caught up since it started. Only a probe that asks for this gets it.
    CatchingUp,
    /// The node is much slower than the others.
    Impaired,
    /// The cluster is a standby whose data is incomplete, so it rejects applications.
    StandbyLoading,
}

/// What a stalled replica waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    Read,
    Checkpoint,
    Repair,
    LogWrite,
    /// Anything else that its next entry needs.
    Entry,
}

impl Wait {
    /// In the order of their discriminants.
    pub const ALL: [Self; 5] = [Self::Read, Self::Checkpoint, Self::Repair, Self::LogWrite, Self::Entry];

    /// The label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Checkpoint => "checkpoint",
            Self::Repair => "repair",
            Self::LogWrite => "log_write",
            Self::Entry => "entry",
        }
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "a disk read",
            Self::Checkpoint => "a checkpoint",
            Self::Repair => "the repair of its data",
            Self::LogWrite => "a write to its log",
            Self::Entry => "the data of its next log entry",
        })
    }
}

impl fmt::Display for Readiness {
    /// The text includes no node name or address, because probes need no token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => write!(f, "ready"),
            Self::NotRunning => write!(f, "the node is starting, stopping, removed or unresponsive"),
            Self::Stalled { shard, wait } => {
                write!(f, "shard {shard} is stalled on this node, and waits for {wait}")
            }
            Self::Replaying { shards } => write!(f, "replaying the log of {shards} shards"),
            Self::Unavailable { available, total } => {
                write!(f, "only {available} of {total} shards are available")
            }
            Self::Electing { shards } => write!(f, "electing the leaders of {shards} shards"),
            Self::CatchingUp => write!(f, "catching up with the other replicas"),
            Self::Impaired => write!(f, "the node is much slower than the others"),
            Self::StandbyLoading => write!(f, "the standby is loading its data"),
            Self::Held => write!(f, "waiting until every member runs this release, or has been retired"),
            Self::Initializing => write!(f, "waiting for the cluster's metadata"),
        }
    }
}
