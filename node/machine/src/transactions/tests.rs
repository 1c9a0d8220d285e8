//! Transactions over two shards, step by step. Each machine is restarted after every step.

use std::collections::BTreeMap;

use krita_engine::Change;

use super::*;
use crate::command::Condition;
use crate::command::step::KeyRange;
use crate::{FailedOperation, KeyVersions, Machine, Outcome};

const NOW: u64 = 1_800_000_000_000;

const COORDINATOR: ShardNumber = ShardNumber(1);
const OTHER: ShardNumber = ShardNumber(2);

#[derive(Default)]
struct Index(BTreeMap<Bytes, u64>);

impl KeyVersions for Index {
    fn version(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key).copied()
    }

    fn counter(&self, _: &[u8]) -> Option<i64> {
        None
    }
}

#[derive(Default)]
struct Shard {
    machine: Machine,
    index: Index,
}

impl Shard {
    fn apply(&mut self, command: &WriteCommand) -> Outcome {
        let decoded = WriteCommand::decode(&command.encode()).expect("the encoding decodes");
        assert_eq!(&decoded, command);
        let at = self.machine.applied_index() + 1;
        let applied = self.machine.apply(at, &decoded, &self.index);
        for change in applied.changes {
            match change {
                Change::Put { key, .. } | Change::Computed { key, .. } => drop(self.index.0.insert(key, at)),
                Change::Delete { key } => drop(self.index.0.remove(&key)),
                Change::Touch { .. }
                | Change::Renew { .. }
                | Change::Insert { .. }
                | Change::Remove { .. }
                | Change::Trim { .. }
                | Change::DeleteRange { .. }
                | Change::DeleteWhere { .. } => {}
            }
        }
        let bytes = self.machine.encode();
        let restarted = Machine::decode(&bytes).expect("the encoding decodes");
        assert_eq!((&restarted, restarted.encode()), (&self.machine, bytes));
        self.machine = restarted;
        applied.outcome
    }

    fn step_at(&mut self, now_ms: u64, operations: Vec<Operation>, step: Step) -> Outcome {
        let command = WriteCommand::of_step(now_ms, RequestId::default(), operations, step);
        self.apply(&command.expect("within the limits"))
    }

    fn step(&mut self, operations: Vec<Operation>, step: Step) -> Outcome {
        self.step_at(NOW, operations, step)
    }

    fn put(&mut self, key: &'static str) -> Outcome {
        let put = put(key, Condition::None);
        self.apply(&WriteCommand::new(NOW, RequestId::default(), vec![put]).expect("within the limits"))
    }

    fn finish(&mut self, transaction: TransactionId, commits: bool) -> Outcome {
        let prepared = self.machine.transactions().prepared_writes(&transaction).unwrap_or_default();
        let decision = if commits { Decision::Commit { version: 0 } } else { Decision::Abort };
        self.step(prepared, Step::Finish { transaction, decision })
    }

    fn version(&self, key: &'static str) -> u64 {
        self.index.version(key.as_bytes()).unwrap_or(0)
    }
}

fn is_prepared(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Prepared { .. })
}

fn transaction(number: u64) -> TransactionId {
    TransactionId {
        deadline_ms: NOW + ATTEMPT_TTL_MS,
        number,
        coordinator: COORDINATOR,
        began_ms: NOW,
        read_only: false,
        escrow: false,
        lane_doublings: 0,
    }
}

fn put(key: &'static str, condition: Condition) -> Operation {
    Operation::put(key.into(), "value".into(), condition)
}

fn decide(transaction: TransactionId) -> Step {
    Step::Decide { transaction, others: vec![OTHER], above: 0 }
}

fn is_applied(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Applied(_))
}

#[test]
fn commit_applies_on_both_shards_and_releases_locks() {
    let (mut coordinator, mut other) = (Shard::default(), Shard::default());
    other.put("b");
    let moved = transaction(7);
    let prepared = vec![put("b", Condition::IfVersion(1)), Operation::check("read".into(), 0)];
    assert!(is_prepared(&other.step(prepared.clone(), Step::Prepare(moved))));
    assert!(is_prepared(&other.step(prepared, Step::Prepare(moved))), "a copy changes nothing");
    let locks = other.machine.transactions().locks();
    assert_eq!((locks.writer(b"b"), locks.writer(b"read")), (Some(moved), None));
    assert_eq!((locks.writer_within(b"a", b"b"), locks.writer_within(b"a", b"")), (None, Some(moved)));
    // No other writer can change the keys that the transaction writes or has read. Other transactions may still read
    // the keys that it has only read.
    assert_eq!(other.put("b"), Outcome::Locked(moved));
    assert_eq!(other.put("read"), Outcome::Locked(moved));
    let reader = transaction(8);
    let reads = |key: &'static str| vec![Operation::check(key.into(), 0)];
    assert!(is_prepared(&other.step(reads("read"), Step::Prepare(reader))));
    assert_eq!(other.step(reads("b"), Step::Prepare(transaction(9))), Outcome::Locked(moved));

    assert!(is_applied(&coordinator.step(vec![put("a", Condition::IfVersion(0))], decide(moved))));
    assert_eq!((coordinator.version("a"), other.version("b")), (1, 1));
    assert_eq!(
        coordinator.step(vec![], Step::Settle(moved)),
        Outcome::Settled(Decision::Commit { version: 0 })
    );
    assert_eq!(other.finish(moved, true), Outcome::Finished);
    let at = other.machine.applied_index();
    assert_eq!(other.version("b"), at);
    assert_eq!(other.finish(moved, true), Outcome::Finished, "a copy changes nothing");
    assert_eq!(other.version("b"), at);
    assert!(is_applied(&other.put("b")));
    assert_eq!(other.put("read"), Outcome::Locked(reader), "one of two readers has ended");
    other.finish(reader, false);
    assert!(is_applied(&other.put("read")));
    assert!(coordinator.machine.transactions().is_decided(&moved));
    coordinator.step(vec![], Step::Forget(vec![moved]));
    assert!(coordinator.machine.transactions().is_empty());
}

#[test]
fn aborted_transaction_cannot_commit() {
    let mut coordinator = Shard::default();
    let late = transaction(7);
    assert_eq!(coordinator.step(vec![], Step::Settle(late)), Outcome::Settled(Decision::Abort));
    assert_eq!(coordinator.step(vec![put("a", Condition::None)], decide(late)), Outcome::Over);
    // The decision is also rejected after the deadline, when the abort is no longer recorded.
    let after = late.deadline_ms + 1;
    assert_eq!(coordinator.step_at(after, vec![put("a", Condition::None)], decide(late)), Outcome::Over);
    assert_eq!(coordinator.version("a"), 0);
    assert!(coordinator.machine.transactions().is_empty());
}

#[test]
fn ended_transaction_cannot_prepare() {
    let mut other = Shard::default();
    let (aborted, late) = (transaction(7), transaction(8));
    // The abort arrives before the prepare.
    assert_eq!(other.finish(aborted, false), Outcome::Finished);
    assert_eq!(other.step(vec![put("b", Condition::None)], Step::Prepare(aborted)), Outcome::Over);
    let after = late.deadline_ms + 1;
    assert_eq!(other.step_at(after, vec![put("b", Condition::None)], Step::Prepare(late)), Outcome::Over);
    assert!(is_applied(&other.put("b")));
}

#[test]
fn failed_prepare_takes_no_locks() {
    let mut other = Shard::default();
    let failed = other.step(vec![put("b", Condition::IfVersion(3))], Step::Prepare(transaction(7)));
    assert_eq!(failed, Outcome::ConditionFailed { operation: FailedOperation::Index(0), current_version: 0 });
    assert!(is_applied(&other.put("b")));
}

#[test]
fn all_attempts_of_a_request_get_one_outcome() {
    let mut coordinator = Shard::default();
    let request = |sequence| RequestId {
        session: 5,
        sequence,
        lowest_unacknowledged: 1,
        register_until_ms: NOW + 20_000,
    };
    let mut tried = |sequence, operations, step| {
        coordinator.apply(
            &WriteCommand::of_step(NOW, request(sequence), operations, step).expect("within the limits"),
        )
    };
    let first = tried(1, vec![put("a", Condition::IfVersion(0))], decide(transaction(7)));
    assert!(is_applied(&first));
    let again = tried(1, vec![put("a", Condition::IfVersion(0))], decide(transaction(8)));
    assert_eq!(again, first);
    let refusal = Step::Refuse { operation: FailedOperation::Index(3), current_version: 9 };
    assert_eq!(tried(1, vec![], refusal.clone()), first, "it was applied before");
    let refused = Outcome::ConditionFailed { operation: FailedOperation::Index(3), current_version: 9 };
    assert_eq!(tried(2, vec![], refusal), refused);
    assert_eq!(tried(2, vec![put("b", Condition::None)], decide(transaction(9))), refused);
    let known = coordinator.machine.transactions();
    let decided = [7, 8, 9].map(|number| known.is_decided(&transaction(number)));
    assert_eq!((decided, coordinator.version("b")), ([true, false, false], 0));
}

#[test]
fn different_transaction_with_a_used_request_id_is_rejected() {
    let mut coordinator = Shard::default();
    let request = RequestId { session: 5, sequence: 1, lowest_unacknowledged: 1, register_until_ms: NOW };
    let mut tried = |digest, number| {
        let operations = vec![put("a", Condition::None)];
        let decision = WriteCommand::of_step(NOW, request, operations, decide(transaction(number)));
        coordinator.apply(&decision.expect("within the limits").with_request_digest(digest))
    };
    let first = tried(17, 7);
    assert!(is_applied(&first));
    // The two transactions may have the same operations on this shard, and differ on another.
    assert_eq!(tried(18, 8), Outcome::OtherRequest);
    assert_eq!(tried(17, 9), first);
    assert_eq!(coordinator.version("a"), 1);
    assert!(!coordinator.machine.transactions().is_decided(&transaction(8)));
}

#[test]
fn decision_with_too_many_shards_is_rejected() {
    let decide = |count: usize| {
        let step = Step::Decide {
            transaction: transaction(7),
            others: (1..).map(ShardNumber).take(count).collect(),
            above: 0,
        };
        WriteCommand::of_step(NOW, RequestId::default(), vec![], step)
    };
    let largest = decide(SHARDS_MAX).expect("within the limits");
    assert_eq!(WriteCommand::decode(&largest.encode()), Ok(largest));
    assert!(decide(SHARDS_MAX + 1).is_err(), "no replica could apply it");
}

#[test]
fn total_size_of_prepared_transactions_is_limited() {
    let mut other = Shard::default();
    let large = |number: u64| {
        let key = Bytes::from(number.to_string());
        vec![Operation::put(key, vec![0u8; 1 << 20].into(), Condition::None)]
    };
    let mut outcomes = (1..=5).map(|number| other.step(large(number), Step::Prepare(transaction(number))));
    assert!(outcomes.by_ref().take(3).all(|outcome| is_prepared(&outcome)));
    assert_eq!(outcomes.next(), Some(Outcome::NoRoom));
    drop(outcomes);
    other.finish(transaction(1), false);
    assert!(is_prepared(&other.step(large(9), Step::Prepare(transaction(9)))));
}

#[test]
fn frozen_shard_applies_only_previously_prepared_writes() {
    let mut shard = Shard::default();
    let (earlier, frozen, later) = (transaction(7), transaction(8), transaction(9));
    assert!(is_prepared(&shard.step(vec![put("a", Condition::None)], Step::Prepare(earlier))));
    assert!(is_prepared(&shard.step(vec![], Step::Freeze(frozen))));
    assert!(shard.machine.transactions().locks().is_frozen_by(&frozen));
    assert_eq!(shard.put("b"), Outcome::Locked(frozen));
    assert_eq!(shard.step(vec![put("b", Condition::None)], Step::Prepare(later)), Outcome::Locked(frozen));
    assert_eq!(shard.step(vec![put("b", Condition::None)], decide(later)), Outcome::Locked(frozen));
    // Reads and other freezes do not conflict with a freeze.
    let reads = vec![Operation::check("b".into(), 0)];
    assert!(is_prepared(&shard.step(reads, Step::Prepare(later))));
    assert!(is_prepared(&shard.step(vec![], Step::Freeze(transaction(10)))));
    assert_eq!(shard.finish(earlier, true), Outcome::Finished);
    assert!(shard.version("a") > 0, "the earlier transaction commits");
    let snapshot = Step::Decide { transaction: frozen, others: vec![], above: 0 };
    assert!(is_applied(&shard.step(vec![], snapshot)));
    for ended in [frozen, transaction(10), later] {
        assert_eq!(shard.finish(ended, false), Outcome::Finished);
    }
    assert!(is_applied(&shard.put("b")));
    assert!(!shard.machine.transactions().locks().has_key_locks());
}

fn scanned(transaction: TransactionId, start: &'static str, end: &'static str) -> Step {
    let ranges = vec![KeyRange { start: start.into(), end: end.into() }];
    Step::PrepareRanges { transaction, ranges, predicates: Vec::new() }
}

#[test]
fn range_lock_blocks_other_writers() {
    let mut shard = Shard::default();
    let (scanner, reader, writer) = (transaction(7), transaction(8), transaction(9));
    let own = vec![put("c", Condition::None), Operation::check("d".into(), 0)];
    assert!(is_prepared(&shard.step(own.clone(), scanned(scanner, "b", "e"))));
    assert!(is_prepared(&shard.step(own, scanned(scanner, "b", "e"))), "a copy changes nothing");
    // The range lock also covers absent keys.
    assert_eq!(shard.put("b"), Outcome::Locked(scanner));
    assert_eq!(shard.step(vec![put("bb", Condition::None)], Step::Prepare(writer)), Outcome::Locked(scanner));
    assert_eq!(shard.step(vec![put("dd", Condition::None)], decide(writer)), Outcome::Locked(scanner));
    assert!(is_applied(&shard.put("a")) && is_applied(&shard.put("e")), "they are outside the range");
    // Other transactions may lock ranges that contain no pending write.
    assert!(is_prepared(&shard.step(vec![], scanned(reader, "d", ""))));
    assert_eq!(shard.step(vec![], scanned(writer, "a", "d")), Outcome::Locked(scanner));
    assert_eq!(shard.finish(scanner, true), Outcome::Finished);
    assert!(shard.version("c") > 0);
    assert_eq!(shard.put("z"), Outcome::Locked(reader), "to the last key");
    assert!(is_applied(&shard.put("b")));
    shard.finish(reader, false);
    assert!(is_applied(&shard.put("z")));
}

#[test]
fn decision_releases_the_range_locks_of_the_coordinator() {
    let mut coordinator = Shard::default();
    let (scanner, frozen) = (transaction(7), transaction(8));
    let own = vec![put("b", Condition::IfVersion(0))];
    assert!(is_prepared(&coordinator.step(own, scanned(scanner, "", ""))));
    assert_eq!(coordinator.put("a"), Outcome::Locked(scanner));
    // The transaction prepared before the freeze, so it can still commit.
    assert!(is_prepared(&coordinator.step(vec![], Step::Freeze(frozen))));
    assert!(is_applied(&coordinator.step(vec![put("b", Condition::None)], decide(scanner))));
    assert!(
        coordinator.version("b") > 0 && !coordinator.machine.transactions().locks().holds_ranges(&scanner)
    );
    assert_eq!(
        coordinator.step(vec![], scanned(scanner, "", "")),
        Outcome::Over,
        "a late copy locks nothing"
    );
    coordinator.finish(frozen, false);
    assert!(is_applied(&coordinator.put("a")));
}

#[test]
fn transaction_without_writes_on_the_coordinator_is_deduplicated() {
    let mut coordinator = Shard::default();
    let request = RequestId { session: 5, sequence: 1, lowest_unacknowledged: 1, register_until_ms: NOW };
    let mut tried = |number| {
        let scanner = transaction(number);
        assert!(is_prepared(&coordinator.step(vec![], scanned(scanner, "", ""))));
        let command = WriteCommand::of_step(NOW, request, vec![], decide(scanner));
        let outcome = coordinator.apply(&command.expect("within the limits"));
        (outcome, coordinator.machine.transactions().is_decided(&scanner))
    };
    assert_eq!(tried(7), (Outcome::Applied(vec![]), true));
    assert_eq!(tried(8), (Outcome::Applied(vec![]), false), "it was applied before");
}

#[test]
fn range_locks_are_bounded() {
    let mut shard = Shard::default();
    let ranges = vec![KeyRange { start: "a".into(), end: "b".into() }; TRANSACTION_RANGES_MAX];
    let mut prepare = |number| {
        let (transaction, ranges) = (transaction(number), ranges.clone());
        shard.step(vec![], Step::PrepareRanges { transaction, ranges, predicates: Vec::new() })
    };
    let fitting = (RANGES_MAX / TRANSACTION_RANGES_MAX) as u64;
    assert!((0..fitting).all(|number| is_prepared(&prepare(number))));
    assert_eq!(prepare(fitting), Outcome::NoRoom);
}

#[test]
fn number_of_remembered_aborts_is_limited() {
    let mut transactions = Transactions::default();
    for number in 0..ENDED_MAX as u64 + 10 {
        let transaction = TransactionId {
            deadline_ms: NOW + 1,
            number,
            coordinator: COORDINATOR,
            began_ms: NOW,
            read_only: false,
            escrow: false,
            lane_doublings: 0,
        };
        assert!(!transactions.finish(transaction, NOW));
    }
    let mut bytes = BytesMut::new();
    transactions.encode(&mut bytes, CommitVersions::Omitted);
    assert_eq!(
        Transactions::decode(&bytes, CommitVersions::Omitted).expect("the checkpoint decodes"),
        transactions
    );
}

#[test]
fn transactions_with_distant_deadlines_may_fill_only_half_of_the_ended_list() {
    let far = |number| TransactionId { deadline_ms: NOW + 3_600_000, ..transaction(number) };
    let mut transactions = Transactions::default();
    let mut number = 0;
    while transactions.admits(&far(number), NOW) {
        transactions.finish(far(number), NOW);
        number += 1;
    }
    assert_eq!(number as usize, ENDED_MAX / 2);
    assert!(transactions.admits(&transaction(number), NOW), "it is soon forgotten");
    assert!(transactions.admits(&far(number), NOW + 3_600_000), "the log has caught up");
}

/// The leader waits for locks before it proposes a decision, but a new leader does not know all locks yet.
#[test]
fn decision_is_rejected_while_another_transaction_holds_its_key() {
    let mut shard = Shard::default();
    assert!(is_prepared(&shard.step(vec![put("a", Condition::None)], Step::Prepare(transaction(7)))));
    let outcome = shard.step(vec![put("a", Condition::None)], decide(transaction(8)));
    assert_eq!((outcome, shard.version("a")), (Outcome::Locked(transaction(7)), 0));
}

#[test]
fn read_only_flag_of_a_transaction_survives_a_restart() {
    let mut shard = Shard::default();
    let reader = TransactionId { read_only: true, ..transaction(7) };
    assert!(is_prepared(&shard.step(vec![Operation::check("a".into(), 0)], Step::Prepare(reader))));
    assert_eq!(shard.machine.transactions().prepared().collect::<Vec<_>>(), [reader]);
}

/// A shard that has prepared a check, a put, a put of 9 bytes and a delete. Returns the writes too.
fn prepared_for_commit() -> (Shard, Vec<Operation>) {
    let mut shard = Shard::default();
    shard.put("gone");
    let long = Operation::put("long".into(), "too large".into(), Condition::None);
    let writes = vec![put("short", Condition::None), long, Operation::delete("gone".into(), Condition::None)];
    let operations = [&[Operation::check("read".into(), 0)], &writes[..]].concat();
    let ranges = vec![KeyRange { start: "x".into(), end: "y".into() }];
    let step = Step::PrepareRanges { transaction: transaction(1), ranges, predicates: Vec::new() };
    assert!(is_prepared(&shard.step(operations, step)));
    (shard, writes)
}

fn commits() -> [Step; 2] {
    let transaction = transaction(1);
    [Step::Finish { transaction, decision: Decision::Commit { version: 0 } }, decide(transaction)]
}

#[test]
fn decision_needs_no_check_of_leases_only_if_all_its_writes_are_prepared() {
    let (shard, writes) = prepared_for_commit();
    let more = [&writes[..], &[put("read", Condition::None)]].concat();
    for (number, operations, expected) in
        [(1, &writes[..], true), (1, &writes[2..], true), (1, &more[..], false), (2, &writes[..], false)]
    {
        let step = decide(transaction(number));
        let command = WriteCommand::of_step(NOW, RequestId::default(), operations.to_vec(), step).unwrap();
        assert_eq!(command.commits_only_prepared_writes(shard.machine.transactions()), expected);
    }
}

#[test]
fn commit_that_omits_prepared_writes_has_the_effect_of_one_that_carries_them() {
    for (step, (bytes_max, carried)) in
        commits().into_iter().flat_map(|it| [(it.clone(), (8, 1)), (it, (9, 0))])
    {
        let ((mut omitting, writes), (mut carrying, _)) = (prepared_for_commit(), prepared_for_commit());
        let whole = WriteCommand::of_step(NOW, RequestId::default(), writes, step).unwrap();
        let short = whole.clone().without_prepared_writes(omitting.machine.transactions(), bytes_max);
        assert_eq!(short.operations().len(), carried);
        let restored = short.clone().with_prepared_writes(omitting.machine.transactions());
        let is_in_entry = |it: &Operation| it.action.value().is_some_and(|put| put.payload_offset() != 0);
        assert_eq!(restored.operations().iter().filter(|it| is_in_entry(it)).count(), carried);
        assert_eq!(omitting.apply(&short), carrying.apply(&whole));
        assert_eq!((&omitting.machine, &omitting.index.0), (&carrying.machine, &carrying.index.0));
        assert_eq!(["short", "long", "gone"].map(|key| omitting.version(key)), [3, 3, 0]);
    }
}

#[test]
fn commit_carries_a_write_that_differs_from_the_prepared_one() {
    let (shard, mut writes) = prepared_for_commit();
    writes[0] = Operation::put("short".into(), "other".into(), Condition::None);
    let shorten = |writes: &[Operation]| {
        let whole = WriteCommand::of_step(NOW, RequestId::default(), writes.to_vec(), decide(transaction(1)));
        whole.unwrap().without_prepared_writes(shard.machine.transactions(), 100).operations().len()
    };
    assert_eq!((shorten(&writes), shorten(&writes[1..])), (1, 2));
}

#[test]
fn commit_that_omits_writes_changes_no_key_once_its_prepare_is_gone() {
    for step in commits() {
        let (shard, writes) = prepared_for_commit();
        let whole = WriteCommand::of_step(NOW, RequestId::default(), writes, step).unwrap();
        let mut unprepared = Shard::default();
        let outcome = unprepared.apply(&whole.without_prepared_writes(shard.machine.transactions(), 8));
        assert!(!is_applied(&outcome) && unprepared.index.0.is_empty(), "{outcome:?}");
    }
}
