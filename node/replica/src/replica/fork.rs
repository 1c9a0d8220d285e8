//! Lets a leader serve every kind of request while its log is stalled at an entry that needs a lost block. Owned by the
//! replica; `repair::ranges` starts and discards it.
//!
//! The leader *forks* its state: it continues to apply the log as usual, but only in memory. An entry that needs lost
//! data gets no outcome, and reads of what it may write fail. [`krita_node_machine::fork`] shows why all else is exact.
//!
//! Raft, checkpoints, repairs and the comparison of replicas see only the state before the fork. After a drop, or once
//! the block is readable, every replica applies the whole log from there, with the outcomes that clients have seen.
//!
//! Discarding a fork takes the applied state back, so it also ends the leader's term. As after any election, nothing is
//! then served until the log is applied again, and no entry whose outcome a client knows can be skipped.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_engine::{Change, Deadline, Space};
use krita_node_base::failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::{KeyRange, Step};
use krita_node_machine::fork::{read_keys, written_keys};
use krita_node_machine::spaces::RECEIPTS;
use krita_raft::{Index, Position, Term};
use krita_runtime::Instant;

use crate::replica::damage::Stall;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::ReadSource;
use crate::replica::unapplied::key_range;
use crate::replica::{Replica, raft_time};

/// New writes are refused once a fork retains this many bytes of memory, or of the log.
pub(crate) const ADMITTED_BYTES_MAX: u64 = 112 << 20;
/// A fork halts here. The difference is for the writes in flight.
const BYTES_MAX: u64 = 128 << 20;

/// What is needed to return from a fork, and what its history lacks.
pub(crate) struct Fork {
    /// The last entry before the fork, and the machine at that entry.
    base: Position,
    machine: Machine,
    /// Why the entry after `base` cannot be applied, and since when.
    pub(super) stall: (Stall, Instant),
    pub(crate) term: Term,
    /// Whether the fork applies no further entry.
    pub(crate) is_halted: bool,
    /// All that entries in doubt may have written, even if it has been replaced since.
    keys: BTreeSet<Bytes>,
    spans: Vec<KeyRange>,
}

/// What a fork has done with a command.
pub(super) enum Verdict {
    /// Nothing: the caller applies it as usual.
    Exact,
    /// It has applied the command without an outcome. These changes name the keys that have become unknown.
    InDoubt(Vec<Change>),
    Halted,
}

impl Fork {
    /// Examines the next command. `stall` is why an earlier attempt to apply it has failed.
    #[cold]
    pub(super) fn examine(
        &mut self,
        machine: &mut Machine,
        source: &ReadSource,
        index: Index,
        command: &WriteCommand,
        stall: Option<Stall>,
    ) -> Verdict {
        let ReadSource { store, shard, .. } = source;
        let is_in_doubt = matches!(stall, Some(Stall::Corrupt | Stall::Unreadable))
            || read_keys(command).any(|key| store.is_lost(*shard, key))
            || machine.doubts_command(command);
        self.is_halted = machine.halts_fork(command, is_in_doubt)
            || matches!(command.step(), Some(Step::Skip(skipped)) if *skipped > self.base.index.0)
            || store.fork_bytes(*shard).is_none_or(|bytes| bytes > BYTES_MAX);
        if self.is_halted {
            return Verdict::Halted;
        }
        if !is_in_doubt {
            return Verdict::Exact;
        }
        let mut keys = machine.released_counters(command);
        keys.extend(written_keys(command).cloned());
        store.apply(*shard, krita_engine::Index(index.0), machine.apply_in_doubt(index.0, command));
        source.machine_version.set(machine.version());
        for key in &keys {
            store.set_unknown(*shard, Space::DATA, key);
            self.keys.insert(Bytes::copy_from_slice(key));
        }
        for record in command.record_keys() {
            store.set_unknown(*shard, RECEIPTS, &record.first_item());
        }
        if let Some(span) = command.span() {
            store.set_range_unknown(*shard, key_range(&span.range().start, &span.range().end));
            self.spans.push(span.range().clone());
        }
        Verdict::InDoubt(
            keys.into_iter().map(|key| Change::Touch { key, deadline: Deadline::NONE }).collect(),
        )
    }
}

/// Makes the keys readable again that an exact command replaces.
#[cold]
pub(super) fn record_replaced(source: &ReadSource, changes: &[Change]) {
    for change in changes {
        if let Change::Put { key, .. } | Change::Computed { key, .. } = change {
            source.store.set_known(source.shard, key);
        }
    }
}

impl Replica {
    /// The last entry that is applied outside a fork.
    pub fn exact_applied(&self) -> Index {
        self.damage.fork.as_ref().map_or(self.state.applied, |fork| fork.base.index)
    }

    /// Whether the applied state is older than that of a discarded fork. A task that has waited for an entry or a
    /// barrier must not conclude anything from such a state.
    #[inline]
    pub fn is_rewound(&self) -> bool {
        self.state.applied < self.damage.forked_through
    }

    /// Fails if [`Self::is_rewound`].
    pub fn check_not_rewound(&self) -> Result<(), Failure> {
        if self.is_rewound() { Err(rewound()) } else { Ok(()) }
    }

    /// The state hash at [`Self::exact_applied`].
    pub fn exact_state_hash(&self) -> u64 {
        self.damage
            .fork
            .as_ref()
            .map_or_else(|| self.state.machine.state_hash(), |fork| fork.machine.state_hash())
    }

    /// Whether the history of a range may lack a change. That of all keys also includes the idempotency records.
    pub fn has_history_in_doubt(&self, range: &KeyRange) -> bool {
        self.damage.fork.as_ref().is_some_and(|fork| {
            (range.start.is_empty() && range.end.is_empty())
                || fork.keys.range::<Bytes, _>(&range.start..).next().is_some_and(|key| range.contains(key))
                || fork.spans.iter().any(|span| span.intersection(range).is_some())
        })
    }

    /// Starts a fork if one is due, and the shard has a checkpoint at the applied index.
    pub(crate) fn begin_fork(&mut self) {
        let Some(stall) = self.stall_to_fork() else { return };
        let ShardMachine::Keys(machine) = &mut self.state.machine else { return };
        let source = &self.state.source;
        if !self.damage.lost.first().is_some_and(|lost| source.store.fork(source.shard, lost.cause.clone())) {
            return;
        }
        tracing::warn!(shard = source.shard.0, "the log needs a lost block; applying it in memory only");
        self.damage.fork = Some(Box::new(Fork {
            base: Position { index: self.state.applied, term: self.state.applied_term },
            machine: machine.clone(),
            stall,
            term: self.group.raft().term(),
            is_halted: false,
            keys: BTreeSet::new(),
            spans: Vec::new(),
        }));
        machine.begin_fork();
        self.applier.skip_to(self.state.applied);
    }

    /// Returns to the state before the fork, if there is one.
    pub(crate) fn discard_fork(&mut self) {
        let Some(fork) = self.damage.take_fork(self.state.applied) else { return };
        let Fork { base, machine, .. } = *fork;
        self.fail_all(&rewound());
        self.store().discard_fork(self.engine_shard());
        self.state.replace(ShardMachine::Keys(machine), base);
        self.applier.skip_to(base.index);
        let now = raft_time(self.state.source.runtime.now());
        self.raft_mut().step_down(now);
        if self.is_leader() {
            // If Raft refuses, the next election timeout has the same effect.
            let _ = self.raft_mut().campaign(now);
        }
    }
}

fn rewound() -> Failure {
    Failure::unavailable("the shard is applying its log again: retry")
}
