//! Accessors through which the rest of a core reaches a replica's components. Each component decides which of its
//! methods are visible outside `replica`.

use std::rc::Rc;

use krita_engine::{ShardId, Store};
use krita_node_request::raft_wire::Payload;
use krita_proto::sharding::ShardNumber;
use krita_raft::{Index, Raft, ReplicaId};
use krita_runtime::Instant;

use crate::replica::Replica;
use crate::replica::blocked::BlockedRequests;
use crate::replica::expiry::Deadlines;
use crate::replica::group::Group;
use crate::replica::leader::LeaderRole;
use crate::replica::lifecycle::ReplicaLifecycle;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::ReadSource;
use crate::replica::state::ShardState;
use crate::replica::subscriptions::Subscriptions;

impl Replica {
    pub fn shard(&self) -> ShardNumber {
        self.group.shard()
    }

    pub fn engine_shard(&self) -> ShardId {
        self.state.engine_shard()
    }

    pub fn id(&self) -> ReplicaId {
        self.group.id()
    }

    pub fn is_leader(&self) -> bool {
        self.role.is_some()
    }

    pub fn raft(&self) -> &Raft<Payload> {
        self.group.raft()
    }

    /// Gives access to Raft, for passing it input. The caller must mark the replica dirty, and take output only through
    /// [`Self::ready`].
    pub fn raft_mut(&mut self) -> &mut Raft<Payload> {
        self.group.raft_mut()
    }

    pub fn group(&self) -> &Group {
        &self.group
    }

    pub fn group_mut(&mut self) -> &mut Group {
        &mut self.group
    }

    pub fn state(&self) -> &ShardState {
        &self.state
    }

    pub fn machine(&self) -> &ShardMachine {
        &self.state.machine
    }

    pub fn store(&self) -> &Store {
        self.state.store()
    }

    pub fn source(&self) -> &Rc<ReadSource> {
        &self.state.source
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> Index {
        self.state.applied
    }

    pub fn deadlines_mut(&mut self) -> &mut Deadlines {
        &mut self.state.deadlines
    }

    pub fn lifecycle(&self) -> &ReplicaLifecycle {
        &self.lifecycle
    }

    pub fn lifecycle_mut(&mut self) -> &mut ReplicaLifecycle {
        &mut self.lifecycle
    }

    /// `None` unless this replica leads.
    pub fn role_mut(&mut self) -> Option<&mut LeaderRole> {
        self.role.as_mut()
    }

    /// Whether a proposal is waiting for its outcome.
    pub fn has_proposals(&self) -> bool {
        !self.proposals.is_empty()
    }

    pub fn blocked(&self) -> &BlockedRequests {
        &self.blocked
    }

    /// Fails the writes that are blocked, and those that would be proposed again before `until`.
    pub fn refuse_blocked_writes(&mut self, until: Instant) {
        self.blocked.refuse_writes(until);
    }

    pub fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    /// Records that the core has taken the replica off its list of dirty replicas.
    pub fn clear_dirty(&mut self) {
        self.is_dirty = false;
    }

    /// Lets a test simulate a diverged state.
    #[cfg(test)]
    pub(crate) fn hashes_mut(&mut self) -> &mut crate::replica::hashes::Hashes {
        &mut self.state.hashes
    }
}
