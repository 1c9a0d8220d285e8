//! The state machine of any shard: a data shard's [`Machine`], or the meta group's [`MetaMachine`]. Owned by the
//! replica.

use std::sync::Arc;

use bytes::Bytes;
use krita_node_machine::command::RequestId;
use krita_node_machine::command::step::TransactionId;
use krita_node_machine::transactions::Transactions;
use krita_node_machine::{MACHINE_BYTES_MAX, Machine, Outcome};
use krita_node_metadata::replicated::{META_MACHINE_BYTES_MAX, MetaMachine};
use krita_node_metadata::{META_SHARD, MetaState};
use krita_node_request::topology::cluster::Cluster;
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::ShardNumber;

/// The state machine to which a shard's committed entries are applied.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(clippy::large_enum_variant, reason = "all shards but one have the large variant")]
pub enum ShardMachine {
    /// The state machine of a data shard.
    Keys(Machine),
    /// The state machine of shard 0.
    Meta(MetaMachine),
}

/// Why an encoded state machine cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ShardMachineError(String);

impl ShardMachine {
    /// The initial state of a shard's replicas. It depends only on how the cluster was formed: a shard that was created
    /// later owns nothing, and learns through its log that hash tags have been turned on since.
    pub fn first(cluster: &Cluster, shard: ShardNumber) -> Self {
        if shard == META_SHARD {
            return Self::Meta(MetaMachine::new(cluster.genesis.clone()));
        }
        let ring = cluster.genesis.map().ring();
        let machine = match ring.range_of(shard) {
            Some(_) if ring.is_plain() => Machine::new(),
            range => Machine::owning(ring.slice_count(), range),
        };
        Self::Keys(machine.with_placement(ring.placement()))
    }

    /// Decodes the output of [`ShardMachine::encode`] for this shard.
    ///
    /// # Errors
    /// The bytes are corrupt, or from a newer version.
    pub fn decode(shard: ShardNumber, bytes: &[u8]) -> Result<Self, ShardMachineError> {
        match shard == META_SHARD {
            true => MetaMachine::decode(bytes).map(Self::Meta).map_err(|error| error.to_string()),
            false => Machine::decode(bytes).map(Self::Keys).map_err(|error| error.to_string()),
        }
        .map_err(ShardMachineError)
    }

    /// The machine's part of a checkpoint or snapshot, at most [`machine_bytes_max`].
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Keys(machine) => machine.encode(),
            Self::Meta(machine) => machine.encode(),
        }
    }

    /// A hash that is equal on all replicas at the same applied index, unless one has diverged.
    pub fn state_hash(&self) -> u64 {
        match self {
            Self::Keys(machine) => machine.state_hash(),
            Self::Meta(machine) => machine.state_hash(),
        }
    }

    /// The highest log time of all applied commands; 0 for shard 0, whose commands have none.
    pub fn log_time_ms(&self) -> u64 {
        match self {
            Self::Keys(machine) => machine.log_time_ms(),
            Self::Meta(_) => 0,
        }
    }

    /// The version of the last command applied to a data shard; 0 for shard 0.
    pub fn version(&self) -> u64 {
        match self {
            Self::Keys(machine) => machine.version(),
            Self::Meta(_) => 0,
        }
    }

    /// The outcome that a write had when it was applied, if that is still remembered.
    pub fn remembered(&self, anchor: u64, request: RequestId, digest: u32) -> Option<Outcome> {
        match self {
            Self::Keys(machine) => machine.remembered(anchor, request, digest),
            Self::Meta(_) => None,
        }
    }

    /// How a data shard derives positions from keys. Shard 0 has no keys.
    #[inline]
    pub fn placement(&self) -> KeyPlacement {
        self.data().map_or(KeyPlacement::WholeKey, Machine::placement)
    }

    /// The machine of a data shard.
    pub fn data(&self) -> Option<&Machine> {
        match self {
            Self::Keys(machine) => Some(machine),
            Self::Meta(_) => None,
        }
    }

    /// The transactions that a data shard takes part in.
    pub fn transactions(&self) -> Option<&Transactions> {
        self.data().map(Machine::transactions)
    }

    /// Whether the shard takes part in any transaction.
    pub fn has_transactions(&self) -> bool {
        self.transactions().is_some_and(|transactions| !transactions.is_empty())
    }

    /// Whether any key of the shard has ever had a deadline.
    pub(crate) fn has_deadlines(&self) -> bool {
        self.data().is_some_and(Machine::has_deadlines)
    }

    /// Whether a transaction has locked any key.
    pub fn has_locks(&self) -> bool {
        self.transactions().is_some_and(|transactions| transactions.locks().has_key_locks())
    }

    /// Whether a snapshot has frozen the shard.
    pub fn is_frozen(&self) -> bool {
        self.transactions().is_some_and(|transactions| transactions.locks().freezers().next().is_some())
    }

    /// Whether this transaction is prepared on the shard, and so holds its locks.
    pub fn is_prepared(&self, transaction: &TransactionId) -> bool {
        self.transactions().is_some_and(|transactions| transactions.is_prepared(transaction))
    }

    /// Whether a prepared transaction has a write lock on this key. It may already have committed on another shard.
    pub fn is_written(&self, key: &[u8]) -> bool {
        self.transactions().is_some_and(|transactions| transactions.locks().writer(key).is_some())
    }

    /// Like [`Self::is_written`], for any key of a range.
    pub(crate) fn is_written_within(&self, start: &[u8], end: &[u8]) -> bool {
        self.transactions()
            .is_some_and(|transactions| transactions.locks().writer_within(start, end).is_some())
    }

    /// Shard 0's state as of the last entry applied.
    pub fn meta_state(&self) -> Option<&Arc<MetaState>> {
        match self {
            Self::Keys(_) => None,
            Self::Meta(machine) => Some(machine.state()),
        }
    }
}

/// The maximum size of a shard's encoded state machine.
pub(crate) fn machine_bytes_max(shard: ShardNumber) -> usize {
    if shard == META_SHARD { META_MACHINE_BYTES_MAX } else { MACHINE_BYTES_MAX }
}
