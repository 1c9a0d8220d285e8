//! Tests of patches on one simulated core, with a real store and the only replica of its group.

#![expect(clippy::result_large_err, reason = "tests inspect the error as it arrives")]

use bytes::Bytes;
use krita_node_machine::command::Expiry;
use krita_node_machine::command::patch::PatchOptions;
use krita_node_request::metrics::table::Id;
use krita_node_request::validated::{Action, KeyOperation, ShardOperation};
use krita_node_shard::handles::testing::ADMITTED;
use krita_node_shard::replica::patch::Retry;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::IdempotencyClaim;

use super::*;
use crate::expiry::testing::{HOUR_MS, Pending, SHARD, TIMEOUT, at_version, decode, operation};
use crate::writes::testing::{Leader, batch_of, run};

type Response = Result<Vec<v1::OperationResult>, v1::Error>;

fn patch(key: impl Into<Bytes>, patch: impl Into<Bytes>) -> KeyOperation {
    operation(key, Action::Patch(patch.into(), None))
}

fn increment(increments: &str, ttl_ms: Option<u64>) -> KeyOperation {
    let options = PatchOptions { ttl_ms, increments: krita_json::Increments::parse(increments).unwrap() };
    operation("k", Action::Patch("{}".into(), Some(Box::new(options))))
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> KeyOperation {
    operation(key, Action::Put(value.into()))
}

fn put_for(key: &'static str, value: &'static str, ttl_ms: u64) -> KeyOperation {
    operation(key, Action::PutExpiring(value.into(), Expiry::After { ttl_ms }))
}

/// An object of exactly this size.
fn object_of(bytes: usize) -> Bytes {
    format!(r#"{{"a":"{}"}}"#, "x".repeat(bytes - 8)).into()
}

fn failure(response: Response) -> (ErrorCode, u32) {
    let error = response.expect_err("the batch fails");
    (ErrorCode::from_number(error.code), error.operation)
}

async fn response(pending: Pending) -> Response {
    Ok(pending.result::<v1::BatchReply>().await?.results)
}

impl Leader {
    fn send(&self, sequence: u64, operations: Vec<KeyOperation>) -> Pending {
        self.submit(
            Write { request_id: self.id(sequence), ..batch_of(operations) },
            IdempotencyClaim::Claimed,
        )
    }

    async fn execute(&self, sequence: u64, operations: Vec<KeyOperation>) -> Response {
        response(self.send(sequence, operations)).await
    }

    /// Executes a batch while `write` is proposed, but not yet applied.
    async fn race(&self, sequence: u64, operations: Vec<KeyOperation>, write: KeyOperation) -> Response {
        drop(self.shard.send_write(Default::default(), vec![write]));
        self.execute(sequence, operations).await
    }

    /// Resolves a batch without deduplication or locks, and proposes it after a delay.
    async fn attempt(&self, operations: Vec<KeyOperation>, delay_ms: u64) -> (Option<Retry>, Pending) {
        let (write, deadline) =
            (Write { request_id: self.id(1), ..batch_of(operations) }, self.shard.stamp().now + TIMEOUT);
        let attempt = self.stages.patcher.resolve(SHARD, &write, deadline).await.unwrap();
        self.shard.pass(delay_ms).await;
        let (stamp, (responder, pending)) = (self.shard.stamp(), self.shard.responder());
        let retry = self.shard.replica(|it| {
            it.proposer().propose_attempt(ADMITTED, stamp, &write, attempt, deadline, responder)
        });
        (retry.await.ok(), pending)
    }

    async fn value(&self, key: &'static str) -> Bytes {
        self.shard.get(key).await.value
    }

    fn retries(&self) -> u64 {
        self.shard.context.metrics.cell(Id::PatchRetries).get()
    }
}

#[test]
fn a_patch_merges_into_the_value_and_keeps_its_deadline() {
    run(async |leader| {
        leader.shard.write(put_for("k", r#"{"price": 1.10, "old": 1}"#, HOUR_MS)).await;
        let deadline = leader.shard.deadline("k").await;
        leader.shard.checkpoint().await;
        leader.shard.pass(1_000).await;
        let results = leader.execute(1, vec![patch("k", r#"{"old": null, "new": 2}"#)]).await.unwrap();
        let stored = leader.shard.get("k").await;
        assert_eq!((stored.value, stored.version), (r#"{"price":1.10,"new":2}"#.into(), results[0].version));
        assert!(deadline.is_some() && leader.shard.deadline("k").await == deadline);
    });
}

#[test]
fn a_retry_returns_the_first_outcome_whatever_the_value_is_now() {
    run(async |leader| {
        let request = || vec![patch("k", r#"{"a":1}"#)];
        let first = leader.execute(1, request()).await.unwrap();
        leader.shard.write(put("k", "text")).await;
        assert_eq!(leader.execute(1, request()).await.unwrap(), first);
        assert_eq!(leader.value("k").await, "text");
    });
}

/// Simulates a leader change: a second copy of the request arrives before the first is applied, and resolves to a
/// different result.
#[test]
fn patch_proposed_twice_is_applied_once() {
    run(async |leader| {
        let request = || vec![patch("k", r#"{"a":1}"#)];
        let first = leader.execute(1, request()).await.unwrap();
        leader.shard.write(put("k", r#"{"a":2,"b":2}"#)).await;
        assert_eq!(response(leader.attempt(request(), 0).await.1).await.unwrap(), first);
        assert_eq!(leader.value("k").await, r#"{"a":2,"b":2}"#);
    });
}

#[test]
fn a_request_id_cannot_be_reused_for_another_write() {
    run(async |leader| {
        leader.execute(1, vec![patch("k", r#"{"a":1}"#)]).await.unwrap();
        let other = leader.execute(1, vec![patch("k", r#"{"a":2}"#)]).await;
        assert_eq!(failure(other).0, ErrorCode::InvalidArgument);
        let same_bytes = leader.shard.send_write(leader.id(1), vec![put("k", r#"{"a":1}"#)]);
        assert_eq!(failure(response(same_bytes).await).0, ErrorCode::InvalidArgument);
    });
}

#[test]
fn patch_that_loses_a_race_is_retried_with_the_same_request_id() {
    run(async |leader| {
        leader.shard.write(put("k", r#"{"a":0}"#)).await;
        drop(leader.shard.send_write(Default::default(), vec![put("k", r#"{"a":1}"#)]));
        let first = leader.send(1, vec![patch("k", r#"{"b":2}"#)]);
        leader.execute(2, vec![patch("k", r#"{"c":3}"#)]).await.unwrap();
        response(first).await.unwrap();
        assert_eq!(leader.value("k").await, r#"{"a":1,"b":2,"c":3}"#, "it keeps its place in the queue");
        assert_eq!(leader.retries(), 1);
    });
}

#[test]
fn rejected_patch_is_retried_if_the_value_changed_concurrently() {
    run(async |leader| {
        leader.shard.write(put("k", "text")).await;
        leader.race(1, vec![patch("k", r#"{"b":2}"#)], put("k", "{}")).await.unwrap();
        assert_eq!(leader.value("k").await, r#"{"b":2}"#);
    });
}

#[test]
fn concurrent_patches_of_one_key_all_apply() {
    run(async |leader| {
        let send = |n| leader.send(n, vec![patch("k", format!(r#"{{"{n}":0}}"#))]);
        for pending in (1..=64).map(send).collect::<Vec<_>>() {
            response(pending).await.unwrap();
        }
        let value: serde_json::Value = serde_json::from_slice(&leader.value("k").await).unwrap();
        assert_eq!((value.as_object().unwrap().len(), leader.retries()), (64, 0));
    });
}

#[test]
fn rejections_are_final_for_their_request_id() {
    run(async |leader| {
        let cases = [
            (put("k", "text"), patch("k", "{}"), ErrorCode::NotJson),
            (put("k", object_of(PATCH_BYTES_MAX + 1)), patch("k", "1"), ErrorCode::InvalidArgument),
            (put("k", object_of(PATCH_BYTES_MAX - 5)), patch("k", r#"{"b":1}"#), ErrorCode::InvalidArgument),
            (put("k", "text"), at_version(0, patch("k", "{}")), ErrorCode::ConditionFailed),
        ];
        for (sequence, (before, rejected, code)) in (1..).zip(cases) {
            leader.shard.write(before).await;
            let batch = vec![operation("get", Action::Get), put("other", "1"), rejected];
            assert_eq!(failure(leader.execute(sequence, batch.clone()).await), (code, 2));
            leader.shard.write(operation("k", Action::Delete)).await;
            assert_eq!(failure(leader.execute(sequence, batch).await), (code, 2));
            assert!(!leader.shard.get("other").await.found && !leader.shard.get("k").await.found);
        }
    });
}

#[test]
fn patch_results_must_fit_the_value_and_entry_size_limits() {
    run(async |leader| {
        let keys: Vec<String> = (0..17).map(|number| format!("k{number}")).collect();
        for key in &keys {
            leader.shard.write(put(key.clone(), object_of(PATCH_BYTES_MAX - 6))).await;
        }
        let patches: Vec<_> = keys.into_iter().map(|key| patch(key, r#"{"b":1}"#)).collect();
        assert_eq!(failure(leader.execute(1, patches.clone()).await), (ErrorCode::InvalidArgument, 16));
        leader.execute(2, patches[..1].to_vec()).await.unwrap();
        assert_eq!(leader.value("k0").await.len(), PATCH_BYTES_MAX);
    });
}

#[test]
fn a_condition_is_checked_against_the_version_that_is_patched() {
    run(async |leader| {
        let version = leader.execute(1, vec![at_version(0, patch("k", "{}"))]).await.unwrap()[0].version;
        let version =
            leader.execute(2, vec![at_version(version, patch("k", "{}"))]).await.unwrap()[0].version;
        let error =
            leader.race(3, vec![at_version(version, patch("k", "1"))], put("k", "2")).await.unwrap_err();
        let stored = leader.shard.get("k").await;
        assert_eq!(ErrorCode::from_number(error.code), ErrorCode::ConditionFailed);
        assert_eq!((error.current_version, stored.value), (stored.version, "2".into()));
    });
}

#[test]
fn batch_with_patches_is_atomic_and_reports_the_position_of_a_failed_operation() {
    run(async |leader| {
        let version = leader.shard.write(put("read", "1")).await.version;
        let batch = |expected| {
            vec![operation("read", Action::Get), patch("k", "{}"), at_version(expected, put("p", "1"))]
        };
        assert_eq!(failure(leader.execute(1, batch(version)).await), (ErrorCode::ConditionFailed, 2));
        assert!(!leader.shard.get("k").await.found && leader.retries() == 0);
        let results = leader.execute(2, batch(0)).await.unwrap();
        assert_eq!((&results[0].value[..], results[1].version), (&b"1"[..], results[2].version));
        let invalid = vec![patch("k", "1"), patch("p", "{a}")];
        assert_eq!(failure(leader.execute(3, invalid).await), (ErrorCode::InvalidArgument, 1));
    });
}

#[test]
fn patch_treats_an_expired_but_unswept_key_as_absent() {
    run(async |leader| {
        leader
            .shard
            .write_all(vec![put_for("a", r#"{"old":1}"#, 100), put_for("b", "text", 100)])
            .await
            .unwrap();
        leader.shard.pass(200).await;
        leader.execute(1, vec![at_version(0, patch("a", "{}")), patch("b", "{}")]).await.unwrap();
        assert_eq!((leader.value("a").await, leader.shard.deadline("a").await), ("{}".into(), None));
        assert_eq!(leader.retries(), 0);
    });
}

#[test]
fn a_key_that_expires_after_it_was_read_does_not_come_back() {
    run(async |leader| {
        leader.shard.write(put_for("k", r#"{"old":1}"#, 1_000)).await;
        let request = || vec![patch("k", r#"{"new":1}"#)];
        assert!(matches!(leader.attempt(request(), 1_100).await.0, Some(Retry::LostRace(_))));
        leader.execute(1, request()).await.unwrap();
        assert_eq!(
            (leader.value("k").await, leader.shard.deadline("k").await),
            (r#"{"new":1}"#.into(), None)
        );
    });
}

#[test]
fn patch_blocked_by_a_transaction_waits_and_then_sees_its_write() {
    run(async |leader| {
        // The prepare is in flight, so the first attempt reaches the state machine.
        let pending = leader.send(1, vec![patch("k", r#"{"b":2}"#)]);
        let transaction = leader.shard.prepare(1, put("k", r#"{"a":1}"#)).await;
        leader.shard.pass(500).await;
        leader.shard.commit(transaction).await;
        response(pending).await.unwrap();
        assert_eq!(leader.retries(), 1);
        assert_eq!(leader.value("k").await, r#"{"a":1,"b":2}"#);
    });
}

#[test]
fn timeout_leaves_the_request_id_unused() {
    run(async |leader| {
        let transaction = leader.shard.prepare(1, put("k", "{}")).await;
        assert_eq!(failure(leader.execute(1, vec![patch("k", "1")]).await).0, ErrorCode::DeadlineExceeded);
        leader.shard.commit(transaction).await;
        leader.execute(1, vec![patch("k", "1")]).await.unwrap();
    });
}

#[test]
fn patch_is_accepted_within_the_size_limit() {
    let operations = |bytes| {
        let patch = v1::OperationPatch { key: "k".into(), patch: object_of(bytes), condition: None };
        vec![v1::Operation { operation: Some(v1::operation::Operation::Patch(patch)) }]
    };
    let batch =
        |bytes| decode(&v1::Batch { shard: SHARD.0, operations: operations(bytes), ..Default::default() });
    let Ok(ShardOperation::Write(write)) = batch(PATCH_BYTES_MAX) else { panic!("a valid batch") };
    assert!(write.operations[0].action.stores_value(), "a full disk rejects it");
    assert_eq!(batch(PATCH_BYTES_MAX + 1).unwrap_err().code, ErrorCode::InvalidArgument);
    let transaction = v1::Transact { shard: SHARD.0, operations: operations(8), ..Default::default() };
    assert!(matches!(decode(&transaction), Ok(ShardOperation::Transact(decoded)) if decoded.has_patches()));
}

#[test]
fn increments_apply_once() {
    run(async |leader| {
        let take = || vec![increment("n=1.5,at_most=3", Some(HOUR_MS))];
        let first = leader.execute(1, take()).await;
        assert_eq!(leader.execute(1, take()).await, first);
        leader.execute(2, take()).await.unwrap();
        assert_eq!(failure(leader.execute(3, take()).await).0, ErrorCode::OutOfBounds);
        let stored = leader.shard.get("k").await;
        assert!(stored.value == r#"{"n":3.0}"# && stored.deadline.is_some(), "{stored:?}");
        leader.shard.write(put("k", r#"{"n":"0"}"#)).await;
        assert_eq!(
            failure(leader.execute(3, take()).await).0,
            ErrorCode::OutOfBounds,
            "the failure is final"
        );
        assert_eq!(failure(leader.execute(4, take()).await).0, ErrorCode::NotANumber);
    });
}
