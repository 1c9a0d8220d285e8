//! Decides whether the answers of several requests show one point in time, without I/O and without a clock. Nodes and
//! native clients share this rule.
//!
//! A **mark** is a leader's term and applied index. A leader returns it with each answer, in a [`v1::ReadProof`],
//! together with the last entry that changed anything that the read touched. The reader remembers the latest mark of
//! each shard in [`Marks`], and copies those that it needs into an [`Attempt`] before it sends anything. It makes
//! [`ATTEMPTS_MAX`] attempts, and then reads a snapshot.
//!
//! # Correctness
//!
//! Let t be the instant of the copy. A leader issued its mark before t, and read after t. If it has changed nothing
//! that the read touched in between, the same read at t would have had the same answer. A transaction that was decided
//! before t was prepared on all its shards by then. Each of them has therefore applied it before the mark, or reports
//! it as a change or as unsettled. So all answers show the state at t.
//!
//! The answers of a single shard need no earlier mark. There, t is the instant of the earliest answer.
//!
//! A mark is not a version, because a finish applies an old version late. It must come from the leader of the same
//! term, because other replicas apply the entries that the leader holds back for a cut.

use std::collections::BTreeMap;

use crate::ordering::CollectTree as _;
use crate::sharding::ShardNumber;
use crate::v1;

/// How often a reader tries to prove its read. The first attempt may only refresh its marks.
pub const ATTEMPTS_MAX: usize = 2;

/// The [`v1::ReadProof::changed_at`] of an answer that is valid only at its own instant.
pub const ALWAYS_CHANGED: u64 = u64::MAX;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mark {
    term: u64,
    applied_index: u64,
}

impl Mark {
    fn of(proof: &v1::ReadProof) -> Self {
        Self { term: proof.term, applied_index: proof.applied_index }
    }

    fn covers(self, proof: &v1::ReadProof) -> bool {
        self.term == proof.term && proof.changed_at <= self.applied_index
    }
}

/// The latest mark that a reader has received from each shard of one cluster.
#[derive(Default, Debug)]
pub struct Marks(BTreeMap<ShardNumber, Mark>);

impl Marks {
    /// Begins an attempt to read these shards. Call it before sending the attempt's first request.
    pub fn begin(&self, shards: impl IntoIterator<Item = ShardNumber>) -> Attempt {
        let since = shards.into_iter().filter_map(|shard| Some((shard, *self.0.get(&shard)?))).collect_tree();
        Attempt { since, proofs: Vec::new(), lacks_proof: false }
    }

    /// Remembers the marks of an attempt's answers, whether or not it has succeeded.
    pub fn remember(&mut self, attempt: &Attempt) {
        self.0.extend(attempt.proofs.iter().map(|proof| (ShardNumber(proof.shard), Mark::of(proof))));
    }
}

/// One attempt to read at one point in time. It may take any number of requests and rounds.
#[derive(Debug)]
pub struct Attempt {
    since: BTreeMap<ShardNumber, Mark>,
    proofs: Vec<v1::ReadProof>,
    lacks_proof: bool,
}

impl Attempt {
    /// Adds the proof of an answer that the result depends on. A node of 0.4.0 sends none, which fails the attempt.
    pub fn observe(&mut self, proof: Option<v1::ReadProof>) {
        self.lacks_proof |= proof.is_none();
        self.proofs.extend(proof);
    }

    /// Whether the answers so far show one point in time. Further answers cannot make it true again.
    pub fn is_consistent(&self) -> bool {
        if self.lacks_proof || self.proofs.iter().any(|proof| proof.unsettled) {
            return false;
        }
        let is_unchanged = |proof: &v1::ReadProof| {
            self.since.get(&ShardNumber(proof.shard)).is_some_and(|mark| mark.covers(proof))
        };
        match self.proofs.iter().min_by_key(|proof| proof.applied_index) {
            Some(first) if self.proofs.iter().all(|proof| proof.shard == first.shard) => {
                self.proofs.len() == 1 || self.proofs.iter().all(|proof| Mark::of(first).covers(proof))
            }
            Some(_) | None => self.proofs.iter().all(is_unchanged),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proof(shard: u32, applied_index: u64, changed_at: u64) -> v1::ReadProof {
        v1::ReadProof { shard, term: 1, applied_index, changed_at, unsettled: false }
    }

    fn begin(marks: &Marks) -> Attempt {
        marks.begin([1, 2].map(ShardNumber))
    }

    /// Marks at index 10 of shards 1 and 2.
    fn marks() -> Marks {
        let mut marks = Marks::default();
        let mut attempt = begin(&marks);
        attempt.observe(Some(proof(1, 10, 0)));
        attempt.observe(Some(proof(2, 10, 0)));
        assert!(!attempt.is_consistent(), "a first attempt has no marks");
        marks.remember(&attempt);
        marks
    }

    fn is_consistent(marks: &Marks, proofs: &[v1::ReadProof]) -> bool {
        let mut attempt = begin(marks);
        proofs.iter().for_each(|proof| attempt.observe(Some(*proof)));
        attempt.is_consistent()
    }

    #[test]
    fn every_shard_must_be_unchanged_since_its_mark() {
        let with = |second| is_consistent(&marks(), &[proof(1, 30, 10), second]);
        assert!(with(proof(2, 30, 9)));
        assert!(!with(proof(2, 30, 11)));
        assert!(!with(proof(2, 10, ALWAYS_CHANGED)));
        assert!(!with(proof(3, 5, 0)));
        assert!(!with(v1::ReadProof { term: 2, ..proof(2, 30, 9) }));
        assert!(!with(v1::ReadProof { unsettled: true, ..proof(2, 30, 9) }));
    }

    #[test]
    fn one_shard_must_be_unchanged_since_its_earliest_answer() {
        let none = Marks::default();
        assert!(is_consistent(&none, &[proof(1, 30, ALWAYS_CHANGED)]));
        assert!(!is_consistent(&none, &[v1::ReadProof { unsettled: true, ..proof(1, 30, 0) }]));
        assert!(is_consistent(&none, &[proof(1, 40, 30), proof(1, 30, 30)]));
        assert!(!is_consistent(&none, &[proof(1, 40, 31), proof(1, 30, 30)]));
        assert!(!is_consistent(&none, &[proof(1, 30, 0), v1::ReadProof { term: 2, ..proof(1, 40, 0) }]));
    }

    #[test]
    fn marks_that_arrive_during_an_attempt_do_not_count() {
        let mut marks = marks();
        let (mut attempt, mut other) = (begin(&marks), begin(&marks));
        other.observe(Some(proof(2, 20, 20)));
        marks.remember(&other);
        attempt.observe(Some(proof(1, 10, 10)));
        attempt.observe(Some(proof(2, 20, 20)));
        assert!(!attempt.is_consistent());
    }

    #[test]
    fn answer_without_a_proof_fails_the_attempt() {
        let mut attempt = begin(&marks());
        attempt.observe(None);
        assert!(!attempt.is_consistent());
    }
}
