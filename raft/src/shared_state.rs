//! The state that all roles share: log, term, vote, promises, and the outbox for the next Ready.

use std::collections::{BTreeMap, VecDeque};

use crate::config::Config;
use crate::configuration::Configuration;
use crate::failover::Failover;
use crate::log::Log;
use crate::membership::{Membership, Memberships};
use crate::message::{Body, Message};
use crate::random::Random;
use crate::ready::{Change, LogLoad, ReadOutcome, Ready, SnapshotNeeded};
use crate::survey::Survey;
use crate::suspect::{Heal, Suspect};
use crate::types::{
    Entry, EntryKind, HardState, Index, Payload, Position, ReadyNumber, ReplicaId, Term, Time,
};

/// Records that were passed to the driver in a Ready, and may not be durable yet.
struct Outstanding {
    number: ReadyNumber,
    /// The log's durable index once these records are durable. A truncation lowers it.
    through: Index,
    term: Term,
    vote: Option<ReplicaId>,
    handed_at: Time,
}

/// What the next Ready will contain besides records.
struct Outbox<P> {
    messages: Vec<Message<P>>,
    messages_after: Vec<Message<P>>,
    reads: Vec<ReadOutcome>,
    log_loads: Vec<LogLoad>,
    snapshots: Vec<SnapshotNeeded>,
    changes: Vec<Change>,
}

impl<P> Default for Outbox<P> {
    fn default() -> Self {
        Outbox {
            messages: Vec::new(),
            messages_after: Vec::new(),
            reads: Vec::new(),
            log_loads: Vec::new(),
            snapshots: Vec::new(),
            changes: Vec::new(),
        }
    }
}

impl<P> Outbox<P> {
    fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.messages_after.is_empty()
            && self.reads.is_empty()
            && self.log_loads.is_empty()
            && self.snapshots.is_empty()
            && self.changes.is_empty()
    }
}

/// The part of a replica that all roles share.
pub(crate) struct Core<P> {
    pub(crate) config: Config,
    /// The configurations in the log. They change only when the log does.
    memberships: Memberships,
    pub(crate) log: Log<P>,
    /// The latest time that the driver has passed in.
    pub(crate) now: Time,
    /// When the last message from a leader arrived. It is kept across term changes, because it marks the start of this
    /// replica's promise to that leader.
    pub(crate) last_seen_at: Option<Time>,
    /// Set while that leader seems to have crashed, which shortens the promise.
    pub(crate) failover: Option<Failover>,
    /// This replica grants no vote before this time, to honor promises made before a restart or a timing change.
    pub(crate) votes_refused_until: Time,
    /// Set while a snapshot is being installed: nothing may be appended to the log.
    pub(crate) installing: Option<Position>,
    /// Set while this replica ignores appends; see `catch_up_by_snapshot.rs`.
    pub(crate) awaits_snapshot: bool,
    /// Set while this replica may have lost acknowledged data.
    pub(crate) suspect: Option<Suspect>,
    /// Set from [`Raft::begin_survey`](crate::Raft::begin_survey) until this replica is healed.
    pub(crate) survey: Option<Survey>,
    /// How many times this replica has become suspect since it started.
    pub(crate) suspicions: u64,
    /// The greatest [`Marks::suspicion_epoch`] received from the leader of this term.
    pub(crate) suspicion_epoch_received: u64,
    /// The [`Marks::suspicion_epoch`] and [`Marks::heal`] to send to each member that this leader suspects or has
    /// suspected.
    pub(crate) suspect_marks: BTreeMap<ReplicaId, (u64, Option<Heal>)>,
    random: Random,
    term: Term,
    vote: Option<ReplicaId>,
    /// The newest (term, vote) known to be durable.
    durable_vote: (Term, Option<ReplicaId>),
    outbox: Outbox<P>,
    outstanding: VecDeque<Outstanding>,
    number: ReadyNumber,
    handed_hard_state: HardState,
    handed_apply_through: Index,
}

impl<P: Payload> Core<P> {
    pub(crate) fn new(
        config: Config,
        memberships: Memberships,
        log: Log<P>,
        hard_state: HardState,
        now: Time,
    ) -> Self {
        Core {
            random: Random::new(config.jitter_seed, config.id.0),
            term: hard_state.term,
            vote: hard_state.vote,
            durable_vote: (hard_state.term, hard_state.vote),
            handed_hard_state: hard_state,
            // Entries that are committed but not applied are reported in the first Ready.
            handed_apply_through: log.applied(),
            config,
            memberships,
            log,
            now,
            last_seen_at: None,
            failover: None,
            votes_refused_until: Time(0),
            installing: None,
            awaits_snapshot: false,
            suspect: None,
            survey: None,
            suspicions: 0,
            suspicion_epoch_received: 0,
            suspect_marks: BTreeMap::new(),
            outbox: Outbox::default(),
            outstanding: VecDeque::new(),
            number: ReadyNumber(0),
        }
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.config.id
    }

    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// The configuration in effect: the newest in the log.
    pub(crate) fn configuration(&self) -> &Configuration {
        &self.memberships.current().configuration
    }

    /// Returns the configuration in effect, with the position of the entry that set it.
    pub(crate) fn membership(&self) -> &Membership {
        self.memberships.current()
    }

    /// The membership as of `index`, which must not be below the applied index.
    pub(crate) fn membership_as_of(&self, index: Index) -> &Membership {
        self.memberships.as_of(index)
    }

    /// Whether this replica may become leader: it is a voter, or would be if uncommitted entries were truncated.
    pub(crate) fn may_lead(&self) -> bool {
        self.memberships.may_lead(self.id(), self.log.commit())
    }

    /// Whether `id` belongs to the group, as far as this replica knows.
    pub(crate) fn may_belong(&self, id: ReplicaId) -> bool {
        self.memberships.may_belong(id, self.log.commit())
    }

    pub(crate) fn vote(&self) -> Option<ReplicaId> {
        self.vote
    }

    /// Advances the time. An earlier `now` is ignored.
    pub(crate) fn set_now(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// Enters a new term and clears the vote.
    pub(crate) fn set_term(&mut self, term: Term) {
        assert!(term > self.term, "the term must increase, but went from {} to {term}", self.term);
        self.term = term;
        self.vote = None;
        self.suspicion_epoch_received = 0;
        if let Some(suspect) = &mut self.suspect {
            suspect.enter_term();
        }
    }

    /// Votes for `candidate`. A replica votes at most once per term.
    pub(crate) fn set_vote(&mut self, candidate: ReplicaId) {
        assert!(self.vote.is_none_or(|vote| vote == candidate), "a replica votes at most once per term");
        self.vote = Some(candidate);
    }

    /// Whether this replica's vote for itself in the current term is durable, and so counts.
    pub(crate) fn own_vote_is_durable(&self) -> bool {
        self.vote_is_durable() && self.vote == Some(self.id())
    }

    /// Whether the current term, and the vote in it if there is one, are durable.
    pub(crate) fn vote_is_durable(&self) -> bool {
        self.durable_vote == (self.term, self.vote)
    }

    pub(crate) fn last_position(&self) -> Position {
        Position { index: self.log.last(), term: self.log.last_term() }
    }

    /// A random time between one and two election timeouts from now.
    pub(crate) fn next_election(&mut self) -> Time {
        let timeout = self.config.election_timeout;
        self.now.after(timeout).after(self.random.below(timeout))
    }

    /// Returns when a candidate retries after a split vote: after a quarter to three quarters of an election timeout.
    /// Each candidate has voted for itself, and the first to retry wins the next term. A candidate whose log is behind
    /// must not retry early: it cannot win, and its new terms would disrupt the other candidate's election.
    pub(crate) fn next_attempt(&mut self) -> Time {
        let timeout = self.config.election_timeout;
        self.now.after(timeout / 4).after(self.random.below(timeout / 2))
    }

    /// A random time within one election timeout after `start`.
    pub(crate) fn soon_after(&mut self, start: Time) -> Time {
        start.after(self.random.below(self.config.election_timeout))
    }

    /// Whether this replica is still bound by a promise to support no other candidate. A leader's lease may rely on
    /// that promise.
    pub(crate) fn is_promised(&self) -> bool {
        let promise = self.failover.map_or(self.config.election_timeout, |failover| failover.promise);
        self.now < self.votes_refused_until
            || self.last_seen_at.is_some_and(|last_seen_at| self.now < last_seen_at.after(promise))
    }

    /// Whether this replica's oldest write has been in flight for `write_stall_max`.
    pub(crate) fn write_stalled(&self) -> bool {
        let stalled = |write: &Outstanding| self.now >= write.handed_at.after(self.config.write_stall_max);
        self.outstanding.front().is_some_and(stalled)
    }

    /// Appends to the log. A configuration entry takes effect immediately; the caller must have validated it.
    pub(crate) fn append(&mut self, entry: Entry<P>) {
        if entry.kind == EntryKind::Configuration {
            let configuration = Configuration::decode(entry.payload.as_bytes());
            let configuration = configuration.expect("an entry is checked before it is appended");
            self.memberships.append(Membership { configuration, set_by: entry.position() });
            self.membership_changed();
        }
        self.log.append(entry);
    }

    /// Removes the entries after `after`, and reverts their configurations. If a write of those entries is still in
    /// flight, its completion no longer marks their indexes as durable.
    pub(crate) fn truncate(&mut self, after: Index) {
        self.log.truncate(after);
        self.clip_outstanding(after);
        if self.memberships.truncate(after) {
            self.membership_changed();
        }
    }

    fn membership_changed(&mut self) {
        let set_by = self.membership().set_by;
        self.change(Change::Membership { set_by });
    }

    pub(crate) fn set_applied(&mut self, index: Index) {
        self.log.set_applied(index);
        self.memberships.applied(index);
    }

    /// Replaces the log with a snapshot.
    pub(crate) fn reset(&mut self, position: Position, membership: Membership) {
        self.log.reset(position);
        if self.memberships.reset(membership) {
            self.membership_changed();
        }
        // These indexes can decrease here, but only when a snapshot replaces a suspect's corrupt state.
        self.handed_apply_through = position.index;
        self.handed_hard_state.commit = self.handed_hard_state.commit.min(position.index);
        if let Some(suspect) = &mut self.suspect {
            suspect.replaced(position.index);
        }
        self.awaits_snapshot = false;
        self.clip_outstanding(Index(0));
    }

    fn clip_outstanding(&mut self, after: Index) {
        for write in &mut self.outstanding {
            write.through = write.through.min(after);
        }
    }

    fn message(&self, to: ReplicaId, term: Term, body: Body<P>) -> Message<P> {
        assert_ne!(to, self.id(), "a replica sends nothing to itself");
        let marks = self.marks(to, &body);
        Message { from: self.id(), to, term, body, marks }
    }

    /// Sends in the current term, without waiting for durability.
    pub(crate) fn send(&mut self, to: ReplicaId, body: Body<P>) {
        self.send_in_term(to, self.term, body);
    }

    /// Sends a message with a term other than the current one. Only pre-votes need this.
    pub(crate) fn send_in_term(&mut self, to: ReplicaId, term: Term, body: Body<P>) {
        let message = self.message(to, term, body);
        self.outbox.messages.push(message);
    }

    /// Sends a message in the current term, but only after all records passed to the driver so far are durable.
    pub(crate) fn send_after(&mut self, to: ReplicaId, body: Body<P>) {
        let message = self.message(to, self.term, body);
        self.outbox.messages_after.push(message);
    }

    /// Responds to a vote request, echoing the candidate's boot ID.
    pub(crate) fn send_vote_reply(&mut self, to: ReplicaId, granted: bool, boot: u64) {
        let mut message = self.message(to, self.term, Body::VoteReply { granted });
        message.marks.boot_id = boot;
        if granted {
            self.outbox.messages_after.push(message);
        } else {
            self.outbox.messages.push(message);
        }
    }

    pub(crate) fn complete_read(&mut self, outcome: ReadOutcome) {
        self.outbox.reads.push(outcome);
    }

    pub(crate) fn load_log(&mut self, load: LogLoad) {
        self.outbox.log_loads.push(load);
    }

    pub(crate) fn need_snapshot(&mut self, to: ReplicaId) {
        self.outbox.snapshots.push(SnapshotNeeded { to });
    }

    /// Cancels the pending snapshot requests, because this replica's state cannot be trusted.
    pub(crate) fn cancel_snapshots(&mut self) {
        self.outbox.snapshots.clear();
    }

    pub(crate) fn change(&mut self, change: Change) {
        self.outbox.changes.push(change);
    }

    /// Returns the hard state to write now, if any. It is written when the term or vote changes. It is also written
    /// along with entries, if the commit index has advanced enough since the last write.
    fn take_hard_state(&mut self, has_entries: bool) -> Option<HardState> {
        let handed = self.handed_hard_state;
        let current = HardState { term: self.term, vote: self.vote, commit: self.log.commit() };
        assert!(current.term >= handed.term && current.commit >= handed.commit, "the hard state regressed");
        let voted = (current.term, current.vote) != (handed.term, handed.vote);
        let moved = current.commit.0 - handed.commit.0 >= self.config.commit_record_interval;
        if voted || (has_entries && moved) {
            self.handed_hard_state = current;
            Some(current)
        } else {
            None
        }
    }

    pub(crate) fn take_ready(&mut self) -> Option<Ready<P>> {
        let has_entries = self.log.has_unhanded();
        let hard_state = self.take_hard_state(has_entries);
        // Apply nothing more to a corrupt state.
        let apply_through =
            if self.needs_snapshot() { self.handed_apply_through } else { self.log.apply_through() };
        let applies = apply_through > self.handed_apply_through;
        if !has_entries && hard_state.is_none() && !applies && self.outbox.is_empty() {
            return None;
        }
        self.log.check();
        self.handed_apply_through = self.handed_apply_through.max(apply_through);
        let (truncate_after, entries) = self.log.take_unhanded();
        let outbox = std::mem::take(&mut self.outbox);
        self.number = self.number.next();
        let ready = Ready {
            number: self.number,
            hard_state,
            truncate_after,
            entries,
            messages: outbox.messages,
            messages_after: outbox.messages_after,
            commit: self.log.commit(),
            apply_through: self.handed_apply_through,
            reads: outbox.reads,
            log_loads: outbox.log_loads,
            snapshots: outbox.snapshots,
            changes: outbox.changes,
        };
        if ready.has_records() {
            self.outstanding.push_back(Outstanding {
                number: self.number,
                through: self.log.last(),
                term: self.term,
                vote: self.vote,
                handed_at: self.now,
            });
        }
        Some(ready)
    }

    /// Records that Ready `number` and all earlier ones are durable.
    pub(crate) fn set_durable(&mut self, number: ReadyNumber) {
        assert!(number <= self.number, "only a Ready that was handed out can be durable");
        while self.outstanding.front().is_some_and(|write| write.number <= number) {
            if let Some(write) = self.outstanding.pop_front() {
                self.durable_vote = (write.term, write.vote);
                self.log.set_durable(write.through);
            }
        }
    }
}
