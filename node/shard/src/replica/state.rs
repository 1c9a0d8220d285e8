//! A shard's state at the last applied log entry: the state machine, the store, and what the replica derives from them
//! in memory. Owned by the replica.
//!
//! Only `applying` and `install` change the applied state. [`ReadSource`] is the part that reads take with
//! them into their own tasks.

use std::rc::Rc;

use krita_engine::{ShardId, Store};
use krita_node_machine::history::History;
use krita_node_machine::spaces::INDEXES;
use krita_node_machine::{Machine, Outcome};
use krita_node_request::validated::ClientRequest;
use krita_node_time::clock::LogTime;
use krita_raft::{Index, Position, Term};
use krita_runtime::Instant;

use crate::replica::expiry::{Deadlines, LeaseTracker};
use crate::replica::hashes::Hashes;
use crate::replica::idempotency_records::record_bytes;
use crate::replica::key_count::KeyCount;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::ReadSource;

/// The applied state of one replica.
pub struct ShardState {
    pub(super) machine: ShardMachine,
    pub(super) source: Rc<ReadSource>,
    /// The index and the term of the last applied entry.
    pub(super) applied: Index,
    pub(super) applied_term: Term,
    pub(super) hashes: Hashes,
    pub(super) deadlines: Deadlines,
    pub(super) key_count: KeyCount,
    /// Advances log time from the state machine's value. A follower maintains it too, in case it is elected.
    pub(super) log_time: LogTime,
    pub(super) slice_count: u32,
}

impl ShardState {
    pub(super) fn new(
        machine: ShardMachine,
        source: ReadSource,
        applied: Position,
        slice_count: u32,
    ) -> Self {
        let mut hashes = Hashes::default();
        hashes.reset(applied.index.0, machine.state_hash());
        Self {
            machine,
            source: Rc::new(source),
            applied: applied.index,
            applied_term: applied.term,
            hashes,
            deadlines: Deadlines::new(),
            key_count: KeyCount::default(),
            log_time: LogTime::default(),
            slice_count,
        }
    }

    /// Switches to the state machine of a Raft snapshot, which the store has already installed.
    pub(super) fn replace(&mut self, machine: ShardMachine, applied: Position) {
        self.source.machine_version.set(machine.version());
        self.source.set_ownership(machine.data().map(Machine::ownership));
        self.source.leases.replace(LeaseTracker::new(machine.data(), self.source.runtime.now()));
        self.deadlines = Deadlines::new();
        self.key_count = KeyCount::default();
        self.hashes.reset(applied.index.0, machine.state_hash());
        self.machine = machine;
        self.applied = applied.index;
        self.applied_term = applied.term;
    }

    pub(super) fn store(&self) -> &Store {
        &self.source.store
    }

    pub(super) fn engine_shard(&self) -> ShardId {
        self.source.shard
    }

    /// Recent hashes of the state.
    pub fn hashes(&self) -> &Hashes {
        &self.hashes
    }

    pub fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }

    /// The replicated state of the change history; `None` on shard 0.
    pub fn history(&self) -> Option<&History> {
        self.machine.data().map(Machine::history)
    }

    /// The outcome of an earlier request with the same ID, if the session table still has it.
    pub fn remembered(&self, anchor: u64, request: ClientRequest) -> Option<Outcome> {
        self.machine.remembered(anchor, request.id, request.digest)
    }

    /// The log time that the next command would get if this replica were the leader.
    pub fn log_time_at(&self, now: Instant, clock_ms: u64) -> u64 {
        let mut log_time = self.log_time;
        log_time.next(now, self.machine.log_time_ms(), self.source.clock.get().for_log_ms(clock_ms))
    }

    /// Calls [`Self::log_time_at`] with the time of the core's clock.
    pub fn log_time_now(&self, now: Instant) -> u64 {
        self.log_time_at(now, self.source.clock.get().now_ms(now))
    }

    /// Whether log time has advanced without a jump since `then`; see [`LogTime::is_steady_since`].
    pub fn has_even_time_since(&self, then: Instant) -> bool {
        self.log_time.is_steady_since(then)
    }

    /// Approximately how many keys the shard owns. Does no I/O.
    pub fn owned_keys_estimate(&self) -> u64 {
        let stored = self.store().keys_estimate(self.engine_shard());
        let counts_purged = self.store().has_predicate_tombstones(self.engine_shard());
        self.machine
            .data()
            .map_or(stored, |machine| self.key_count.estimate(machine.ownership(), stored, counts_purged))
    }

    /// The approximate size of the index entries, in bytes.
    pub fn index_bytes(&self) -> u64 {
        self.store().space_bytes(self.engine_shard(), INDEXES)
    }

    /// The approximate size of the keys, values, history, indexes and idempotency records.
    pub fn stored_bytes(&self) -> u64 {
        let history_bytes = self.history().map_or(0, |history| history.buckets().bytes());
        self.store().data_bytes(self.engine_shard()) + history_bytes + self.index_bytes() + record_bytes(self)
    }
}
