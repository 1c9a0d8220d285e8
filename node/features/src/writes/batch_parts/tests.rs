//! Batches with parts on a real replica of shard 1, a plain shard that owns the first of two slices.

use bytes::Bytes;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_request::access::Caller;
use krita_node_request::header::Request;
use krita_node_request::validated::Action;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use super::*;
use crate::expiry::testing::{TIMEOUT, operation};
use crate::writes::idempotency::tests::fingerprint;
use crate::writes::testing::{Leader, key_in, run};

const TIMED_OUT: Option<ErrorCode> = Some(ErrorCode::DeadlineExceeded);

fn key(number: usize) -> Bytes {
    key_in(1, number)
}

fn put(key: Bytes) -> Kind {
    Kind::Put(v1::OperationPut { key, value: "1".into(), condition: None })
}

fn get(key: Bytes) -> Kind {
    Kind::Get(v1::OperationGet { key, shared: false })
}

fn add(key: Bytes) -> Kind {
    Kind::Add(v1::OperationAdd { key, delta: 1, return_value: true, ..Default::default() })
}

fn delete_at(key: Bytes, version: u64) -> Kind {
    let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) });
    Kind::Delete(v1::OperationDelete { key, condition })
}

/// Executes a batch whose first key is on the shard. Returns its reply, and the number of log entries that it took.
async fn execute(
    leader: &Rc<Leader>,
    parts: Vec<Vec<Kind>>,
    fingerprint: Option<Fingerprint>,
    timeout: std::time::Duration,
) -> (v1::BatchReply, u64) {
    let mut batch = v1::Batch::default();
    for kinds in parts {
        batch.push_part(kinds.into_iter().map(|kind| v1::Operation { operation: Some(kind) }));
    }
    let request = Request::new(Caller::Node, batch).with_fingerprint(fingerprint);
    let applied = || leader.shard.replica(|replica| replica.applied().0);
    let (before, pending) = (applied(), leader.request(&request, timeout));
    let reply = pending.result().await.expect("a batch with parts does not fail as a whole");
    (reply, applied() - before)
}

fn errors(reply: &v1::BatchReply) -> Vec<Option<ErrorCode>> {
    reply
        .parts
        .iter()
        .map(|part| part.error.as_ref().map(|error| ErrorCode::from_number(error.code)))
        .collect()
}

#[test]
fn parts_share_one_entry_and_fail_independently() {
    run(async |leader| {
        leader.shard.write(operation(key(0), Action::Put("old".into()))).await;
        let patch = Kind::Patch(v1::OperationPatch { key: key(5), patch: "{}".into(), condition: None });
        let parts = vec![
            // The machine does not read the key of the add, because the delete fails first.
            vec![put(key(1)), delete_at(key(2), 9), add(key(3))],
            vec![get(key(0)), add(key(4))],
            vec![patch],
            vec![put(key_in(2, 0))],
        ];
        let (reply, entries) = execute(&leader, parts, None, TIMEOUT).await;
        let expected = vec![Some(ErrorCode::ConditionFailed), None, None, Some(ErrorCode::NotLeader)];
        assert_eq!((errors(&reply), entries), (expected, 1));
        assert_eq!(reply.parts[0].error.as_ref().unwrap().operation, 1);
        let values: Vec<&[u8]> = reply.parts[1].results.iter().map(|result| &result.value[..]).collect();
        assert_eq!(values, [&b"old"[..], b"1"]);
        assert!(!leader.shard.write(operation(key(1), Action::Delete)).await.existed);
    });
}

#[test]
fn contended_and_locked_parts_are_executed_alone() {
    run(async |leader| {
        let _held = leader.hold(operation(key(0), Action::Delete)).await;
        // The prepare is still in flight when the parts are proposed, so only the state machine finds its lock.
        let prepare = leader.shard.prepare(1, operation(key(1), Action::Put("2".into())));
        let parts = (0..3).map(|number| vec![put(key(number))]).collect();
        let (_, (reply, entries)) = futures_util::join!(prepare, execute(&leader, parts, None, TIMEOUT));
        assert_eq!((errors(&reply), entries), (vec![TIMED_OUT, TIMED_OUT, None], 2));
    });
}

#[test]
fn retry_with_a_fingerprint_applies_only_the_parts_that_have_no_record() {
    run(async |leader| {
        let (held, fingerprint) =
            (leader.hold(operation(key(1), Action::Delete)).await, Some(fingerprint(1, 1, 60_000)));
        let parts = || vec![vec![add(key(0))], vec![add(key(1))]];
        assert_eq!(errors(&execute(&leader, parts(), fingerprint, TIMEOUT).await.0), [None, TIMED_OUT]);
        drop(held);
        for expected_entries in [1, 0] {
            let (reply, entries) = execute(&leader, parts(), fingerprint, TIMEOUT).await;
            assert!(reply.parts.iter().all(|part| part.results[0].value == "1"), "{reply:?}");
            assert_eq!(entries, expected_entries);
        }
    });
}

#[test]
fn gets_are_read_together_unless_a_key_is_locked() {
    run(async |leader| {
        let timeout = std::time::Duration::from_millis(500);
        let parts = || vec![vec![get(key(0))], vec![get(key(1)), get(key(2))]];
        let (reply, entries) = execute(&leader, parts(), None, timeout).await;
        assert_eq!((reply.results.len(), reply.parts.len(), entries), (3, 0, 0));
        leader.shard.prepare(1, operation(key(2), Action::Put("2".into()))).await;
        let (reply, _) = execute(&leader, parts(), None, timeout).await;
        assert_eq!(errors(&reply), [None, Some(ErrorCode::DeadlineExceeded)]);
    });
}
