//! Adds in writes, sessions and transactions.

use krita_proto::counter::Addition;
use krita_proto::sharding::ShardNumber;

use super::*;
use crate::command::step::{Decision, Step, TransactionId};

const TRANSACTION: TransactionId = TransactionId {
    deadline_ms: NOW + 5_000,
    number: 1,
    coordinator: ShardNumber(1),
    began_ms: NOW,
    read_only: false,
    escrow: false,
    lane_doublings: 0,
};

fn add(key: &'static str, delta: i64, at_least: Option<i64>) -> Operation {
    Operation::add(key.into(), Addition::new(delta, at_least, None))
}

fn set(key: &'static str, value: &'static str) -> Operation {
    Operation::put(key.into(), value.into(), Condition::None)
}

impl Shard {
    /// Applies the command as a follower receives it, and then restarts from a checkpoint.
    pub(super) fn replicate(&mut self, command: WriteCommand) -> Outcome {
        let decoded = WriteCommand::decode(&command.encode()).unwrap();
        assert_eq!(decoded, command);
        let outcome = self.apply(&decoded).outcome;
        self.restart();
        outcome
    }

    fn write(&mut self, request: RequestId, operations: Vec<Operation>) -> Outcome {
        self.replicate(WriteCommand::new(NOW, request, operations).unwrap().clocked())
    }

    fn step(&mut self, request: RequestId, operations: Vec<Operation>, step: Step) -> Outcome {
        self.replicate(WriteCommand::of_step(NOW, request, operations, step).unwrap())
    }

    fn value(&self, key: &str) -> Option<&str> {
        self.index.0.get(key.as_bytes()).map(|(_, value)| str::from_utf8(value).unwrap())
    }
}

fn sums(outcome: &Outcome) -> Vec<Option<i64>> {
    let Outcome::Applied(results) = outcome else { panic!("not applied: {outcome:?}") };
    results.iter().map(|result| result.sum).collect()
}

#[test]
fn a_retried_add_returns_its_first_sum_and_adds_nothing() {
    let mut shard = Shard::default();
    let operations = vec![add("a", 5, None), set("b", "x"), add("c", -2, None)];
    let first = shard.write(request(7, 1), operations.clone());
    assert_eq!(sums(&first), [Some(5), None, Some(-2)]);
    assert_eq!(sums(&shard.write(request(8, 1), vec![add("a", 10, None)])), [Some(15)]);
    assert_eq!(shard.write(request(7, 1), operations), first);
    assert_eq!(shard.value("a"), Some("15"));
}

#[test]
fn a_retried_add_returns_its_first_error_although_it_would_now_succeed() {
    let mut shard = Shard::default();
    let failed = Outcome::AddFailed { operation: FailedOperation::Index(0), error: AddError::OutOfBounds };
    assert_eq!(shard.write(request(7, 1), vec![add("a", -1, Some(0))]), failed);
    shard.write(request(8, 1), vec![set("a", "10")]);
    assert_eq!(shard.write(request(7, 1), vec![add("a", -1, Some(0))]), failed);
    assert_eq!(shard.value("a"), Some("10"));
}

#[test]
fn failed_add_prevents_all_operations_of_its_command() {
    let cases = [
        ("-5", AddError::OutOfBounds),
        ("9223372036854775807", AddError::Overflow),
        ("five", AddError::NotAnInteger),
    ];
    for (value, error) in cases {
        let mut shard = Shard::default();
        shard.write(RequestId::default(), vec![set("a", value)]);
        let outcome = shard.write(request(7, 1), vec![set("b", "x"), add("a", 1, Some(0))]);
        assert_eq!(outcome, Outcome::AddFailed { operation: FailedOperation::Index(1), error });
        assert_eq!((shard.value("a"), shard.value("b")), (Some(value), None));
    }
}

#[test]
fn the_request_digest_covers_the_key_the_delta_and_the_bounds() {
    let mut shard = Shard::default();
    shard.write(request(7, 1), vec![add("a", 1, None)]);
    let at_most = Operation::add("a".into(), Addition::new(1, None, Some(9)));
    for other in [add("b", 1, None), add("a", 2, None), add("a", 1, Some(0)), at_most, set("a", "1")] {
        assert_eq!(shard.write(request(7, 1), vec![other]), Outcome::OtherRequest);
    }
}

#[test]
fn the_state_hash_covers_the_sum() {
    let hash = |operation| {
        let mut shard = Shard::default();
        shard.write(RequestId::default(), vec![operation]);
        shard.machine.state_hash()
    };
    assert_eq!(hash(add("a", 5, None)), hash(set("a", "5")));
    assert_ne!(hash(add("a", 5, None)), hash(add("a", 6, None)));
}

#[test]
fn sums_of_adds_count_towards_the_size_limit_of_session_results() {
    let adds = (0..10_000).map(|key| Operation::add(key.to_string().into(), Addition::new(1, None, None)));
    let (mut shard, adds) = (Shard::default(), adds.collect::<Vec<_>>());
    let mut write =
        |sequence| shard.apply(&WriteCommand::new(NOW, request(7, sequence), adds.clone()).unwrap()).outcome;
    let rejected = (1..100).find(|sequence| write(*sequence) == Outcome::SessionsFull);
    assert_eq!(rejected, Some((RESULT_BYTES_MAX / 90_000 + 1) as u64));
}

#[test]
fn a_participant_locks_the_key_and_prepares_a_put_of_the_sum() {
    let (mut shard, none) = (Shard::default(), RequestId::default());
    shard.write(none, vec![set("a", "10")]);
    let prepared = shard.step(none, vec![add("a", -3, Some(0))], Step::Prepare(TRANSACTION));
    assert!(matches!(prepared, Outcome::Prepared { .. }));
    assert_eq!(shard.write(none, vec![add("a", 1, None)]), Outcome::Locked(TRANSACTION));
    let writes = shard.machine.transactions().prepared_writes(&TRANSACTION).unwrap();
    assert_eq!(writes[0].action.value().unwrap().value, "7");
    let decision = Decision::Commit { version: 0 };
    shard.step(none, writes, Step::Finish { transaction: TRANSACTION, decision });
    assert_eq!(shard.value("a"), Some("7"));
}

#[test]
fn a_participant_whose_add_fails_locks_nothing() {
    let mut shard = Shard::default();
    let outcome = shard.step(RequestId::default(), vec![add("a", -1, Some(0))], Step::Prepare(TRANSACTION));
    assert_eq!(
        outcome,
        Outcome::AddFailed { operation: FailedOperation::Index(0), error: AddError::OutOfBounds }
    );
    assert!(shard.machine.transactions().is_empty());
}

#[test]
fn a_coordinator_whose_add_fails_does_not_commit() {
    let mut shard = Shard::default();
    let decide = Step::Decide { transaction: TRANSACTION, others: vec![ShardNumber(2)], above: 0 };
    let outcome = shard.step(request(7, 1), vec![add("a", -1, Some(0))], decide);
    assert_eq!(
        outcome,
        Outcome::AddFailed { operation: FailedOperation::Index(0), error: AddError::OutOfBounds }
    );
    assert_eq!(shard.machine.transactions().commit_of(&TRANSACTION), None);
}

#[test]
fn recorded_add_failure_prevents_a_delayed_copy_of_the_transaction_from_committing() {
    let (mut shard, error) = (Shard::default(), AddError::NotAnInteger);
    let failed = Outcome::AddFailed { operation: FailedOperation::Index(3), error };
    assert_eq!(
        shard.step(request(7, 1), vec![], Step::RefuseAdd { operation: FailedOperation::Index(3), error }),
        failed
    );
    let decide = Step::Decide { transaction: TRANSACTION, others: vec![ShardNumber(2)], above: 0 };
    assert_eq!(shard.step(request(7, 1), vec![add("a", 1, None)], decide), failed);
    assert_eq!(shard.value("a"), None);
}
