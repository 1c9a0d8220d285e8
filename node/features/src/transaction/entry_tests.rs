//! The log entries of transaction steps, on one real replica: what they contain, and which steps share one.

use bytes::Bytes;
use krita_engine::INLINE_DATA_BYTES_MAX;
use krita_node_machine::Outcome;
use krita_node_machine::command::fingerprint::{Fingerprint, FingerprintId, TokenTag};
use krita_node_machine::command::step::{Decision, Step, TransactionId};
use krita_node_machine::command::{Action, Condition, Operation};
use krita_node_machine::versions::version_at;
use krita_node_request::validated::ClientRequest;
use krita_proto::counter::Addition;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_runtime::join_all;

use crate::expiry::testing::{Fixture, TIMEOUT, run};

type Proposed = (ClientRequest, Vec<Operation>, Step);

fn id(shard: &Fixture, number: u64) -> TransactionId {
    let deadline_ms = shard.now_ms() + 5_000;
    TransactionId { number, deadline_ms, coordinator: ShardNumber(2), ..TransactionId::default() }
}

fn put(key: &'static str, value: impl Into<Bytes>) -> Operation {
    Operation::put(key.into(), value.into(), Condition::None)
}

fn add(delta: i64) -> Operation {
    let action =
        Action::Add { addition: Addition::new(delta, Some(0), None), return_value: false, ttl_ms: None };
    Operation { action, ..put("k", "") }
}

fn decide(shard: &Fixture, number: u64, operation: Operation) -> Proposed {
    let step = Step::Decide { transaction: id(shard, number), others: Vec::new(), above: 0 };
    (ClientRequest::default(), vec![operation], step)
}

/// Proposes the steps in one round. Returns their outcomes, and the length of each entry that they took.
async fn in_one_round(shard: &Fixture, steps: Vec<Proposed>) -> (Vec<Outcome>, Vec<usize>) {
    let stamp = shard.stamp();
    let (outcomes, lengths) = shard.replica(|replica| {
        let first = replica.raft().last_index().next();
        let propose = |(request, operations, step)| {
            replica.proposer().propose_step(stamp, request, operations, step, stamp.now + TIMEOUT)
        };
        let outcomes: Vec<_> = steps.into_iter().map(propose).collect();
        let entries = replica.raft().entries(first, replica.raft().last_index());
        (outcomes, entries.map(|entry| entry.payload.0.len()).collect())
    });
    (join_all(outcomes).await.into_iter().map(|outcome| outcome.unwrap().unwrap()).collect(), lengths)
}

fn sum_of(outcome: &Outcome) -> Option<i64> {
    let Outcome::Applied(results) = outcome else { return None };
    results[0].sum
}

#[test]
fn steps_of_a_round_share_an_entry_and_each_sees_the_changes_before_it() {
    run(async |shard| {
        let absent = Operation::put("k".into(), "9".into(), Condition::IfVersion(0));
        let delete = Operation::delete("k".into(), Condition::None);
        let operations = [put("k", "5"), add(-3), add(-3), absent, delete, add(1)];
        let steps = (1..).zip(operations).map(|(number, it)| decide(&shard, number, it)).collect();
        let (outcomes, entries) = in_one_round(&shard, steps).await;
        assert_eq!(entries.len(), 1);
        assert_eq!(
            outcomes.iter().map(sum_of).collect::<Vec<_>>(),
            [None, Some(2), None, None, None, Some(1)]
        );
        let (
            Outcome::Applied(first_add),
            Outcome::AddFailed { .. },
            Outcome::ConditionFailed { current_version, .. },
        ) = (&outcomes[1], &outcomes[2], &outcomes[3])
        else {
            panic!("{outcomes:?}")
        };
        assert_eq!(*current_version, first_add[0].version);
        assert_eq!(shard.get("k").await.value, "1");
    });
}

#[test]
fn prepare_sees_the_sum_that_a_finish_of_its_entry_has_released() {
    run(async |shard| {
        let [first, second] = [1, 2].map(|number| TransactionId { escrow: true, ..id(&shard, number) });
        let prepare = |transaction| (ClientRequest::default(), vec![add(-3)], Step::Prepare(transaction));
        in_one_round(&shard, vec![decide(&shard, 3, put("k", "5")), prepare(first)]).await;
        let decision = Decision::Commit { version: version_at(shard.now_ms() + 10) };
        let finish = (ClientRequest::default(), Vec::new(), Step::Finish { transaction: first, decision });
        let (outcomes, entries) = in_one_round(&shard, vec![finish, prepare(second)]).await;
        assert!(matches!(outcomes[..], [Outcome::Finished, Outcome::AddFailed { .. }]), "{outcomes:?}");
        assert_eq!((entries.len(), &shard.get("k").await.value[..]), (1, &b"2"[..]));
    });
}

#[test]
fn copies_of_a_request_with_an_idempotency_key_take_separate_entries() {
    run(async |shard| {
        let fingerprint =
            Fingerprint { id: FingerprintId([1; 16]), digest: 7, retain_ms: 60_000, token: TokenTag(1) };
        let request = ClientRequest {
            fingerprint: Some(fingerprint),
            ..ClientRequest::default().within(HashRange::at(0))
        };
        let copies =
            [1, 2].map(|number| decide(&shard, number, add(1))).map(|(_, add, step)| (request, add, step));
        let (_, entries) = in_one_round(&shard, copies.into()).await;
        assert_eq!((entries.len(), &shard.get("k").await.value[..]), (2, &b"1"[..]));
    });
}

#[test]
fn step_that_must_follow_an_advance_of_the_clock_joins_no_earlier_entry() {
    run(async |shard| {
        let (stamp, floor) = (shard.stamp(), version_at(shard.now_ms() + 1_000));
        let [(request, first, step), (_, second, next)] = [1, 2].map(|number| decide(&shard, number, add(1)));
        let outcome = shard.replica(|replica| {
            let mut proposer = replica.proposer();
            drop(proposer.propose_step(stamp, request, first, step, stamp.now + TIMEOUT));
            proposer.commit_above(floor);
            proposer.propose_step(stamp, request, second, next, stamp.now + TIMEOUT)
        });
        assert_eq!(sum_of(&outcome.await.unwrap().unwrap()), Some(2));
        assert!(shard.get("k").await.version > floor);
    });
}

#[test]
fn finish_repeats_only_a_value_that_stays_in_the_log() {
    run(async |shard| {
        let (transaction, inline) = (id(&shard, 1), vec![1; INLINE_DATA_BYTES_MAX]);
        let large = vec![2; INLINE_DATA_BYTES_MAX + 1];
        let writes = vec![put("inline", inline.clone()), put("large", large.clone())];
        shard.step(writes.clone(), Step::Prepare(transaction)).await;
        let finish = Step::Finish { transaction, decision: Decision::Commit { version: 0 } };
        let (_, entries) = in_one_round(&shard, vec![(ClientRequest::default(), writes, finish)]).await;
        assert!((large.len()..large.len() + 200).contains(&entries[0]), "{entries:?}");
        shard.checkpoint().await;
        assert!(shard.get("inline").await.value == inline && shard.get("large").await.value == large);
    });
}
