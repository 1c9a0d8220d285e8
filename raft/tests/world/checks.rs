//! The invariants that every run checks.

use std::collections::BTreeMap;

use krita_raft::*;

use crate::common::{Machine, Replica, membership_of};

/// The history observed so far, against which later events are checked.
#[derive(Default)]
pub(crate) struct Checks {
    /// The newest configuration that any replica has applied.
    current: Configuration,
    /// The configurations under which the last committed entry may have been committed.
    counted_by: Vec<Configuration>,
    leaders: BTreeMap<Term, ReplicaId>,
    /// The terms of all entries that any replica has regarded as committed, by index from 1.
    committed: Vec<Term>,
    /// For each entry, the term in which it was first seen as committed. That is no earlier than the term in which it
    /// was actually committed. The terms ascend.
    committed_in: Vec<Term>,
    /// For each replica, the index up to which its committed entries have been checked.
    commit_checked: BTreeMap<ReplicaId, Index>,
    /// How many committed entries have been checked to be on a quorum of disks.
    durable_checked: usize,
    /// The payload of every applied command, by index.
    applied: BTreeMap<Index, Entry<Vec<u8>>>,
    /// The completion time of each operation, and the highest index observed by then; both ascend.
    shown: Vec<(u64, Index)>,
    healed_at: u64,
    last_write: u64,
}

impl Checks {
    pub(crate) fn new(initial: &Configuration) -> Self {
        Checks { current: initial.clone(), counted_by: vec![initial.clone()], ..Checks::default() }
    }

    /// Checks election safety and leader completeness: a leader has every entry committed in earlier terms. A paused
    /// replica may learn late that it won an election, so `term` may be older than the current term.
    pub(crate) fn elected(&mut self, term: Term, id: ReplicaId, raft: &Raft<Vec<u8>>) {
        let earlier = self.leaders.insert(term, id);
        assert!(earlier.is_none_or(|earlier| earlier == id), "{earlier:?} and {id} both lead term {term}");
        let status = raft.status();
        let committed_before = self.committed_in.partition_point(|known_in| *known_in < term) as u64;
        assert!(status.last.0 >= committed_before, "leader {id} of term {term} lacks committed entries");
        for index in status.first.0..=committed_before {
            let found = raft.term_of(Index(index));
            assert_eq!(
                found,
                Some(self.committed[index as usize - 1]),
                "leader {id} of term {term} differs at {index}"
            );
        }
    }

    /// Checks that no two replicas regard different entries as committed.
    pub(crate) fn committed(&mut self, raft: &Raft<Vec<u8>>) {
        let status = raft.status();
        assert!(status.applied <= status.commit && status.commit <= status.last);
        let checked = self.commit_checked.insert(status.id, status.commit).unwrap_or(Index(0));
        for index in status.first.max(checked.next()).0..=status.commit.0 {
            let term = raft.term_of(Index(index)).expect("committed entries are in the log");
            match self.committed.get(index as usize - 1) {
                Some(known) => assert_eq!(*known, term, "{} commits another entry at {index}", status.id),
                None => {
                    assert_eq!(self.committed.len() as u64 + 1, index, "commits are seen in order");
                    self.committed.push(term);
                    let known_in =
                        self.committed_in.last().map_or(status.term, |last| status.term.max(*last));
                    self.committed_in.push(known_in);
                    // The entry was committed under the configuration as of the commit index, or under a later one.
                    let as_of = raft.membership_as_of(status.commit).expect("applied <= commit");
                    self.counted_by = vec![as_of.configuration.clone(), raft.configuration().clone()];
                }
            }
        }
    }

    /// Checks that a stored commit index covers only committed entries, if a restart would trust it.
    pub(crate) fn stored_commit(&self, replica: &Replica) {
        let (id, disk) = (replica.id, &replica.disk);
        if disk.suspect.is_some() {
            return;
        }
        assert!(disk.hard_state.commit <= disk.last(), "{id} has stored a commit index beyond its log");
        for entry in disk.entries.iter().take_while(|entry| entry.index <= disk.hard_state.commit) {
            let committed = self.committed.get(entry.index.0 as usize - 1);
            assert_eq!(committed, Some(&entry.term), "{id} would commit another entry at {}", entry.index);
        }
    }

    /// Checks that committed entries are on the disks of a quorum, so that no crash loses them.
    pub(crate) fn durability(&mut self, holds: impl Fn(ReplicaId, Index, Term) -> bool) {
        if self.durable_checked == self.committed.len() {
            return;
        }
        for position in self.durable_checked..self.committed.len() {
            let (index, term) = (Index(position as u64 + 1), self.committed[position]);
            let held = |counted: &Configuration| counted.is_quorum(|id| holds(id, index, term));
            let held = self.counted_by.iter().any(held);
            assert!(held, "entry {index} of term {term} is committed, but is not durable on a quorum");
        }
        self.durable_checked = self.committed.len();
    }

    /// Makes the next durability check cover all committed entries again, after a data loss.
    pub(crate) fn durability_again(&mut self) {
        self.durable_checked = 0;
    }

    /// State-machine safety: all replicas apply the same entry at each index.
    pub(crate) fn applied(&mut self, entry: &Entry<Vec<u8>>) {
        if let Some(known) = self.applied.get(&entry.index) {
            return assert_eq!(known, entry, "different entries are applied at {}", entry.index);
        }
        self.applied.insert(entry.index, entry.clone());
        if entry.kind == EntryKind::Configuration {
            self.reconfigured(membership_of(entry).configuration);
        }
    }

    /// Checks that the quorums of the new configuration overlap with those of the old one.
    fn reconfigured(&mut self, next: Configuration) {
        let current = &self.current;
        let follows = match current.is_joint() {
            true => next == current.left(),
            false if next.is_joint() => next.voters_outgoing == current.voters,
            false => next.voters == current.voters,
        };
        assert!(follows, "{next:?} follows {current:?}");
        self.current = next;
    }

    /// Returns the configurations under which the last committed entry may have been committed.
    pub(crate) fn counted_by(&self) -> &[Configuration] {
        &self.counted_by
    }

    /// The group's newest configuration that any replica has applied.
    pub(crate) fn current(&self) -> &Configuration {
        &self.current
    }

    /// The highest index observed by any operation that completed before `time`.
    fn shown_before(&self, time: u64) -> Index {
        let after = self.shown.partition_point(|(answered, _)| *answered < time);
        after.checked_sub(1).map_or(Index(0), |position| self.shown[position].1)
    }

    fn show(&mut self, index: Index, now: u64) {
        let before = self.shown.last().map_or(Index(0), |(_, index)| *index);
        self.shown.push((now, index.max(before)));
    }

    /// Checks that a write is ordered after every operation that completed before the write began.
    pub(crate) fn write_acknowledged(&mut self, index: Index, begun: u64, now: u64) {
        let seen = self.shown_before(begun);
        assert!(
            index > seen,
            "a write at {index} was ordered before {seen}, which completed before it began"
        );
        self.show(index, now);
        self.last_write = self.last_write.max(begun);
    }

    /// Checks that a read of the register reflects every operation that completed before the read began. Every write
    /// has its own index, so together with [`Checks::write_acknowledged`] this proves that the register is
    /// linearizable.
    pub(crate) fn read_done(&mut self, register: Index, begun: u64, now: u64) {
        let seen = self.shown_before(begun);
        assert!(
            register >= seen,
            "a read returned the value of {register}, but {seen} was visible when it began"
        );
        self.show(register, now);
    }

    pub(crate) fn healed_at(&mut self, now: u64) {
        self.healed_at = now;
    }

    /// Checks log matching, and that the group has converged and accepts writes after the faults.
    pub(crate) fn finished<'a>(&self, replicas: impl Iterator<Item = &'a Replica>, now: u64) {
        let replicas: Vec<&Replica> = replicas.collect();
        for (position, one) in replicas.iter().enumerate() {
            for other in &replicas[position + 1..] {
                if one.disk.suspect.is_none() && other.disk.suspect.is_none() {
                    log_matching(one, other);
                }
                let (left, right) = (&one.machine, &other.machine);
                // A removed replica may stay suspect.
                let is_suspect = |replica: &Replica| replica.disk.suspect.is_some();
                if left.applied == right.applied && !is_suspect(one) && !is_suspect(other) {
                    let state = |machine: &Machine| (machine.digest, machine.register, machine.applied_term);
                    assert_eq!(state(left), state(right), "{} and {} differ in state", one.id, other.id);
                    // A replica that has just joined does not know the initial configuration.
                    let is_known = |machine: &Machine| !machine.membership.configuration.voters.is_empty();
                    assert!(
                        !is_known(left) || !is_known(right) || left.membership == right.membership,
                        "{} and {} differ in members",
                        one.id,
                        other.id
                    );
                }
            }
        }
        let half = (self.healed_at + now) / 2;
        assert!(self.last_write > half, "the healed group takes no writes");
        assert!(!self.current.is_joint(), "the group is stuck in a joint configuration: {:?}", self.current);
        let is_member = |replica: &&Replica| self.current.is_member(replica.id);
        let replicas: Vec<&Replica> = replicas.into_iter().filter(is_member).collect();
        let greatest = replicas.iter().map(|replica| replica.machine.applied).max();
        for replica in &replicas {
            let behind = greatest.map_or(0, |greatest| greatest.0) - replica.machine.applied.0;
            assert!(replica.raft.status().suspect.is_none(), "{} stays suspect", replica.id);
            assert!(behind < 20, "{} stays {behind} entries behind: {:?}", replica.id, replica.raft.status());
        }
    }
}

/// If two logs have an entry with the same index and term, they must be equal up to there.
fn log_matching(one: &Replica, other: &Replica) {
    let first = one.disk.start.index.max(other.disk.start.index).next();
    let last = one.disk.last().min(other.disk.last());
    let mut must_match = false;
    for index in (first.0..=last.0).rev() {
        let (Some(left), Some(right)) = (one.disk.entry(Index(index)), other.disk.entry(Index(index))) else {
            continue;
        };
        must_match |= left.term == right.term;
        if must_match {
            assert_eq!(left, right, "the logs of {} and {} do not match at {index}", one.id, other.id);
        }
    }
}
