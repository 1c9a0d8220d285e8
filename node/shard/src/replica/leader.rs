//! The leader's role: the state that a replica has only while it leads. It is created when the replica wins an
//! election and dropped when the replica is deposed, so nothing in it carries over to another term.
//!
//! Some state that only a leader creates must outlive the term, and is therefore not here:
//!
//! | State | Why it outlives the term |
//! |---|---|
//! | `proposals`, `blocked` | A deposed leader applies its successor's entries, and still replies to its clients. |
//! | `linearizable` | A confirmed read stays valid, and Raft itself fails the unconfirmed ones. |
//! | `transfer` | The transfer's task clears it when that task ends; a drain lasts until its own deadline. |

use krita_node_failure::Failure;
use krita_node_machine::Machine;
use krita_node_telemetry::events;
use krita_raft::{Index, Term};
use krita_runtime::Instant;

use crate::replica::Replica;
use crate::replica::cuts::Cuts;
use crate::replica::history::{HistoryLeader, LedHistory};
use crate::replica::queues::QueueChanges;
use crate::replica::read_sets::Observers;
use crate::replica::tags::TagFindings;
use crate::replica::usage::Usage;

/// The state of one term of leadership.
pub struct LeaderRole {
    pub(super) history: HistoryLeader,
    pub tags: TagFindings,
    pub cuts: Cuts,
    pub observers: Observers,
    pub queues: QueueChanges,
    pub(super) usage: Usage,
    /// A sweep with at least this log time has been proposed for postponed reads.
    pub(super) sweep_proposed_ms: u64,
    is_newly_elected: bool,
}

impl LeaderRole {
    pub(super) fn new() -> Self {
        Self {
            history: HistoryLeader::default(),
            tags: TagFindings::default(),
            cuts: Cuts::new(),
            observers: Observers::default(),
            queues: QueueChanges::default(),
            usage: Usage::new(),
            sweep_proposed_ms: 0,
            is_newly_elected: true,
        }
    }

    /// Returns true on the first call of the term.
    pub(crate) fn take_newly_elected(&mut self) -> bool {
        std::mem::take(&mut self.is_newly_elected)
    }

    /// Unregisters a read of the history that has completed.
    pub fn forget_history_read(&mut self, read: u64) {
        self.history.forget_read(read);
    }
}

impl Replica {
    /// Whether the replica has applied an entry of its current term, and so everything that earlier leaders committed.
    pub fn is_current(&self) -> bool {
        self.state.applied_term == self.group.raft().term()
    }

    /// The state machine for a read that `confirm_reads` has confirmed. Unlike [`Self::led_machine`], it also
    /// exists on a new leader whose log is stalled.
    pub fn readable_machine(&self) -> Option<&Machine> {
        self.led_machine().or_else(|| {
            self.machine().data().filter(|_| self.is_leader() && self.health().needs_lost_block())
        })
    }

    /// The state machine, if this replica leads a data shard, is current, and may serve.
    pub fn led_machine(&self) -> Option<&Machine> {
        let is_led = self.is_leader() && self.lifecycle.may_serve() && self.is_current();
        self.state.machine.data().filter(|_| is_led)
    }

    /// The shard's change history, under the conditions of [`Self::led_machine`].
    ///
    /// # Errors
    /// One of those conditions does not hold; the error says which.
    pub fn led_history(&mut self) -> Result<LedHistory<'_>, Failure> {
        let is_ready = self.is_current() && self.lifecycle.may_serve();
        let Self { group, state, lifecycle, role, .. } = self;
        let machine = state.machine.data().ok_or_else(|| Failure::invalid("shard 0 has no history"))?;
        if let Some(failure) = lifecycle.stopped_failure() {
            return Err(failure);
        }
        let LeaderRole { history: leader, cuts, .. } = role.as_mut().ok_or_else(|| group.not_leader())?;
        if !is_ready {
            return Err(Failure::unavailable(format!(
                "the leader of shard {} is not ready yet",
                group.shard()
            )));
        }
        let (applied, owned, log_time) = (state.applied, &state.source.owned, &mut state.log_time);
        let (cut_version, clock) = (cuts.completed_version(), state.source.clock.get());
        Ok(LedHistory { leader, group, machine, applied, cut_version, owned, log_time, clock })
    }

    pub(super) fn become_leader(&mut self, term: Term, now: Instant) {
        tracing::debug!(name: events::BECAME_LEADER, shard = self.shard().0, term = term.0, "became leader");
        self.group.set_leader(Some(self.id()), now);
        self.state.log_time.leads(now);
        self.role = Some(LeaderRole::new());
    }

    /// Ends this replica's leadership of `term`.
    pub(super) fn step_down(&mut self, term: Term, now: Instant) {
        tracing::debug!(shard = self.shard().0, term = term.0, "lost leadership");
        // Dropping the role wakes the reads of the history, and fails the cuts.
        self.role = None;
        // The next leader may discard the entries up to a cut's position.
        self.reads.set_floor(Index(0));
        self.subscriptions.notify_all();
        self.group.set_leader(None, now);
        // The entry that postponed reads wait for may be lost.
        self.blocked.fail_postponed(&self.group.not_leader());
        if self.group.raft().term() > term {
            self.proposals.shorten_deadlines(now);
        } else {
            // The replica cannot reach a quorum, so it would not learn what the next leader commits either.
            self.proposals.abandon("leadership was lost before the write was applied");
        }
    }
}
