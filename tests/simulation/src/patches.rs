//! Merge patches as a client sees them, on a single node that is killed and restarted.

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::ErrorCode;
use kritaclient::protocol::message::{Request, Response};

use super::adds::{PAUSE, begin, call, operations, transaction};
use super::single_node::NodeClient;
use super::wrong_clock::{SingleNode, first_request_id, key, put, settle};

/// Builds a patch of the key on shard 1.
fn patch(
    patch: impl Into<Bytes>,
    if_value: Option<&'static str>,
    request_id: Option<v1::RequestId>,
) -> Request {
    let condition = if_value
        .map(|value| v1::Condition { condition: Some(v1::condition::Condition::IfValue(value.into())) });
    let operations =
        operations([Wire::Patch(v1::OperationPatch { key: key(1), patch: patch.into(), condition })]);
    Request::Batch(v1::Batch { shard: 1, operations, request_id, ..Default::default() })
}

fn set(value: &'static str) -> Wire {
    Wire::Put(v1::OperationPut { key: key(1), value: value.into(), condition: None })
}

async fn value(node: &mut NodeClient) -> Bytes {
    match call(node, &Request::Get(v1::Get { key: key(1), ..Default::default() })).await {
        Ok(Response::Get(reply)) => reply.value,
        other => panic!("unexpected response {other:?}"),
    }
}

async fn error_of(node: &mut NodeClient, request: &Request) -> ErrorCode {
    ErrorCode::from_number(call(node, request).await.expect_err("the patch fails").code)
}

/// One patch is applied and another is rejected, their responses are lost, and the node restarts.
///
/// # Panics
/// If a retry does not return the first outcome, or changes the value.
pub fn a_retry_returns_the_first_outcome(seed: u64) {
    let cluster = begin(seed, 10);
    let (applied, rejected) = cluster.run_script(|mut node, runtime| async move {
        let ids = (first_request_id(7, &mut node).await, first_request_id(8, &mut node).await);
        let requests = [
            patch(r#"{"n":1}"#, Some("10"), Some(ids.0)),
            transaction(None, [set("text")]),
            patch(r#"{"n":2}"#, None, Some(ids.1)),
        ];
        for request in requests {
            node.link.send_without_reading(&[request]).await;
            runtime.sleep(PAUSE).await;
        }
        ids
    });
    cluster.set_clock(0);
    cluster.run_script(move |mut node, _| async move {
        call(&mut node, &transaction(None, [set("{}")])).await.expect("it commits");
        call(&mut node, &patch(r#"{"n":1}"#, Some("10"), Some(applied))).await.expect("it was applied");
        assert_eq!(error_of(&mut node, &patch(r#"{"n":2}"#, None, Some(rejected))).await, ErrorCode::NotJson);
        assert!(matches!(settle(&mut node, applied, PAUSE).await, Ok(true)));
        assert!(matches!(settle(&mut node, rejected, PAUSE).await, Ok(false)));
        assert_eq!(
            error_of(&mut node, &patch(r#"{"n":3}"#, Some("10"), None)).await,
            ErrorCode::ConditionFailed
        );
        assert_eq!(value(&mut node).await, "{}");
    });
}

/// Sixty-four pipelined patches of one key alternate with transactions that lock it and give it a new version.
///
/// # Panics
/// If a patch is lost.
pub fn pipelined_patches_all_apply(seed: u64) {
    begin(seed, 10).run_script(|mut node, runtime| async move {
        let touch = Wire::Touch(v1::OperationTouch { key: key(1), persist: true, ..Default::default() });
        let locking =
            v1::Transact { shard: 2, operations: operations([put(2), touch]), ..Default::default() };
        let requests = (0..64)
            .flat_map(|n| [patch(format!(r#"{{"{n}":0}}"#), None, None), Request::Transact(locking.clone())]);
        node.link.send_without_reading(&requests.collect::<Vec<_>>()).await;
        runtime.sleep(5 * PAUSE).await;
        assert_eq!(value(&mut node).await.iter().filter(|byte| **byte == b':').count(), 64);
    });
}

/// Starts a node, and waits until its new cluster has raised its feature version.
fn begin_with_all_features(seed: u64) -> SingleNode {
    let cluster = begin(seed, 10);
    cluster.run_script(|_, runtime| async move { runtime.sleep(PAUSE).await });
    cluster
}

/// Builds an increment of the key on shard 1.
fn increment(text: &str) -> Wire {
    let increments = kritaclient::json::Increments::parse(text).expect("the increment is valid").to_wire();
    Wire::PatchExtended(v1::OperationPatchExtended { key: key(1), increments, ..Default::default() })
}

/// Builds a transaction that increments the key on shard 1, and puts the key on shard 2.
fn incrementing(coordinator: u32, text: &str, request_id: Option<v1::RequestId>) -> Request {
    let operations = operations([put(2), increment(text)]);
    Request::Transact(v1::Transact { shard: coordinator, operations, request_id, ..Default::default() })
}

/// Transactions of two coordinators and plain patches increment one field concurrently.
///
/// # Panics
/// If an increment is lost, is applied twice, or starves.
pub fn transactions_that_patch_one_key_all_commit(seed: u64) {
    begin_with_all_features(seed).run_script(|mut node, runtime| async move {
        call(&mut node, &transaction(None, [set("{}")])).await.expect("it commits");
        let plain = v1::Batch { shard: 1, operations: operations([increment("n=1")]), ..Default::default() };
        let requests = (0..16).flat_map(|_| {
            [incrementing(1, "n=1", None), incrementing(2, "n=1", None), Request::Batch(plain.clone())]
        });
        node.link.send_without_reading(&requests.collect::<Vec<_>>()).await;
        runtime.sleep(5 * PAUSE).await;
        assert_eq!(value(&mut node).await, r#"{"n":48}"#);
    });
}

/// A transaction's increment is applied and another violates its bound. Both are retried after the value has changed.
///
/// # Panics
/// If a retry does not return the first outcome, or changes the value.
pub fn a_retried_transaction_patches_once(seed: u64) {
    begin_with_all_features(seed).run_script(|mut node, _| async move {
        call(&mut node, &transaction(None, [set("{}")])).await.expect("it commits");
        let applied = incrementing(1, "n=1,at_most=1", Some(first_request_id(7, &mut node).await));
        let rejected = incrementing(1, "n=1,at_most=1", Some(first_request_id(8, &mut node).await));
        for _ in 0..2 {
            call(&mut node, &applied).await.expect("it is applied once");
            let error = call(&mut node, &rejected).await.expect_err("the bound is violated");
            assert_eq!((ErrorCode::from_number(error.code), error.operation), (ErrorCode::OutOfBounds, 1));
            call(&mut node, &transaction(None, [set(r#"{"n":0}"#)])).await.expect("it commits");
        }
        call(&mut node, &applied).await.expect("it was applied");
        assert_eq!(value(&mut node).await, r#"{"n":0}"#);
    });
}

/// The disk fills up, and then has space again.
///
/// # Panics
/// If a patch is accepted on the full disk, or its request id cannot be used afterwards.
pub fn patches_are_rejected_on_a_full_disk(seed: u64) {
    let cluster = begin(seed, 10);
    let disk = cluster.disk();
    cluster.run_script(move |mut node, runtime| async move {
        let request = patch("{}", None, Some(first_request_id(7, &mut node).await));
        disk.set_capacity(Some(disk.used_bytes() + (1 << 20)));
        runtime.sleep(2 * PAUSE).await;
        assert_eq!(error_of(&mut node, &request).await, ErrorCode::ResourceExhausted);
        disk.set_capacity(None);
        runtime.sleep(2 * PAUSE).await;
        call(&mut node, &request).await.expect("the disk has space");
        assert_eq!(value(&mut node).await, "{}");
    });
}
