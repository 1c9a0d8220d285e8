//! What the rest of a core may see of a replica. The fields themselves are private to this module tree.

use std::rc::Rc;

use krita_engine::Store;
use krita_node_base::wire::Payload;
use krita_proto::v1;
use krita_raft::{Index, Raft, ReplicaId};
use krita_runtime::Runtime;

use crate::replica::Replica;
use crate::replica::hashes::Hashes;
use crate::replica::lifecycle::ReplicaLifecycle;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::Source;
use crate::replica::subscriptions::Subscriptions;

impl<R: Runtime> Replica<R> {
    pub(crate) fn shard(&self) -> u32 {
        self.shard
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.id
    }

    /// The position of the replica's log among the logs of this core.
    pub(crate) fn log(&self) -> usize {
        self.log
    }

    pub(crate) fn raft(&self) -> &Raft<Payload> {
        &self.raft
    }

    /// For input to Raft. The caller must mark the replica dirty; output is taken only through [`Self::ready`].
    pub(crate) fn raft_mut(&mut self) -> &mut Raft<Payload> {
        &mut self.raft
    }

    pub(crate) fn machine(&self) -> &ShardMachine {
        &self.machine
    }

    pub(crate) fn store(&self) -> &Store<R> {
        &self.store
    }

    pub(crate) fn source(&self) -> &Rc<Source<R>> {
        &self.source
    }

    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        self.leader
    }

    /// When the replica last lost its leader. `None`: not since it was opened.
    pub(crate) fn led_until(&self) -> Option<krita_runtime::Instant> {
        self.led_until
    }

    /// The index of the last applied entry.
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    /// The generation of the shard's assignment to its log, which checkpoints record.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn lifecycle(&self) -> &ReplicaLifecycle {
        &self.lifecycle
    }

    /// Whether this is the only replica of its group.
    pub(crate) fn is_alone(&self) -> bool {
        self.raft.configuration().is_sole_voter(self.id)
    }

    /// Recent hashes of the applied state.
    pub(crate) fn hashes(&self) -> &Hashes {
        &self.hashes
    }

    /// Lets a test simulate a diverged state.
    #[cfg(test)]
    pub(crate) fn hashes_mut(&mut self) -> &mut Hashes {
        &mut self.hashes
    }

    /// This node and core, as replies report them.
    pub(crate) fn served_by(&self) -> v1::ServedBy {
        self.served_by
    }

    /// Returns true if the replica was not dirty yet, so that the core must add it to its list of dirty replicas.
    pub(crate) fn set_dirty(&mut self) -> bool {
        !std::mem::replace(&mut self.is_dirty, true)
    }

    /// Records that the core has taken the replica off its list of dirty replicas.
    pub(crate) fn clear_dirty(&mut self) {
        self.is_dirty = false;
    }
}
