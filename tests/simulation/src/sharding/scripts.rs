//! Single requests before and after a split or a merge, on one node with two cores and two slices. Each function is a
//! test, and panics if it fails.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use krita_proto::error::ErrorCode;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::operation::Operation;
use krita_runtime::sim::Random;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use crate::idempotency::{send_http, without_shards};
use crate::plan::Plan;
use crate::single_node::{LIMIT, NodeClient, with_capped_node};

const PAUSE: Duration = Duration::from_millis(100);
const ATTEMPTS_MAX: usize = 200;

/// Sends a request until it has a final response, which must be of the expected kind.
macro_rules! call {
    ($node:expr, $request:ident -> $response:ident, $message:expr) => {
        match call($node, Request::$request($message)).await {
            Ok(Response::$response(reply)) => reply,
            other => panic!("unexpected response: {other:?}"),
        }
    };
}

/// A put is applied, and its slice is merged into another shard. A retry and `Settle` return the first outcome.
pub fn retry_and_settle_follow_a_merge() {
    run(async |node| {
        let request_id = new_id(node, 1).await;
        let put = v1::Put { key: key_in(4), value: "1".into(), request_id, ..Default::default() };
        let first = call!(node, Put -> Write, put.clone());
        merge(node, 2, 1, 1).await;
        let retry = call!(node, Put -> Write, put);
        let served_by = retry.served_by.expect("a reply names its server");
        assert_eq!((retry.version, served_by.shard, served_by.shard_number), (first.version, 1, 1));
        let settled =
            call!(node, Settle -> Settle, v1::Settle { shard: 2, request_id, ..Default::default() });
        assert_eq!((settled.applied, settled.version), (true, first.version));
    });
}

/// After a merge, reads of a slice from an earlier snapshot still go to the slice's former owner, which is on another
/// core. A running scan continues at the new owner.
pub fn snapshot_and_scan_survive_a_merge() {
    run(async |node| {
        let mut keys = [key_in(3), key_in(4)];
        keys.sort();
        put_all(node, &keys, "old").await;
        let snapshot = call!(node, Moment -> Moment, v1::Moment { shard: 1, ..Default::default() });
        let start = Bytes::from_static(b"k");
        let scan = v1::Scan { shard: 2, start, scan_id: 5, items_max: 1, ..Default::default() };
        let applied_index = call!(node, Scan -> Scan, scan.clone()).applied_index;
        merge(node, 2, 1, 1).await;
        put_all(node, &keys, "new").await;

        let page =
            call!(node, Scan -> Scan, v1::Scan { start: keys[1].clone(), applied_index, ..scan.clone() });
        assert_eq!((page.held, values(&page)), (false, vec![&b"new"[..]]));
        let of_snapshot = v1::Scan {
            scan_id: snapshot.scan_id,
            applied_index: snapshot.applied_index[1],
            held_by: snapshot.held_by[1],
            of_moment: true,
            keep: true,
            items_max: 10,
            ..scan
        };
        assert_eq!(values(&call!(node, Scan -> Scan, of_snapshot.clone())), [b"old", b"old"]);
        call!(node, Scan -> Scan, v1::Scan { release: true, ..of_snapshot.clone() });
        assert_eq!(call(node, Request::Scan(of_snapshot)).await.err(), Some(ErrorCode::SnapshotEnded));
    });
}

/// A batch is applied once, whether a shard boundary divides its keys at its first attempt or at a retry.
pub fn batch_is_applied_once_in_a_divided_slice() {
    run(async |node| {
        let puts = [3, 4]
            .map(|quarter| Operation::Put(v1::OperationPut { key: key_in(quarter), ..Default::default() }));
        let (before, after) = (new_id(node, 1).await, new_id(node, 2).await);
        let first = call!(node, Batch -> Batch, batch(&puts, before)).results;
        divide_second_slice(node).await;

        assert_eq!(call!(node, Batch -> Batch, batch(&puts, before)).results, first);
        let second = call!(node, Batch -> Batch, batch(&puts, after)).results;
        for (quarter, result) in [3, 4].into_iter().zip(&second) {
            let stored = call!(node, Get -> Get, v1::Get { key: key_in(quarter), ..Default::default() });
            assert!(stored.version == result.version && result.version > first[0].version);
        }
        assert_eq!(call(node, Request::Batch(batch(&puts, None))).await.err(), Some(ErrorCode::RangeMoved));

        merge(node, 3, 2, 0).await;
        assert_eq!(call!(node, Batch -> Batch, batch(&puts, after)).results, second);
    });
}

/// A REST batch with a request id or an idempotency key is applied once, and a retry returns the same outcomes, whether
/// its two slices are sent in one request or in two. A failed condition fails only its own write.
pub fn batch_is_applied_once_however_its_slices_are_bundled() {
    run(async |node| {
        call!(node, Moment -> Moment, v1::Moment { shard: 1, ..Default::default() });
        let add = |quarter| json_operation("add", quarter, r#","delta":1,"return_value":true"#);
        let batches = [
            (format!("{},{}", add(1), add(4)), 200),
            (
                format!(
                    "{},{},{}",
                    add(1),
                    json_operation("patch", 3, r#","json":{"a":1},"create":true"#),
                    add(4)
                ),
                200,
            ),
            (
                format!(
                    "{},{},{}",
                    add(1),
                    json_operation("put", 3, r#","value":"0","if_value":"x""#),
                    add(4)
                ),
                424,
            ),
        ];
        let (mut sent, mut session) = (Vec::new(), 0);
        for round in 0..3 {
            match round {
                1 => merge(node, 2, 1, 1).await,
                2 => {
                    change(node, Change::Split(v1::ClusterSplit { shard: 1, position: None })).await;
                    await_shards(node, 2).await;
                }
                _ => {}
            }
            for (operations, status) in &batches {
                session += 1;
                for header in [id_header(node, session).await, format!("idempotency-key: {session}")] {
                    let response = post_batch(node, &header, operations).await;
                    assert_eq!(response.0, *status, "round {round}: {operations}: {response:?}");
                    sent.push((header, operations, response));
                }
            }
            for (header, operations, first) in &sent {
                let retry = post_batch(node, header, operations).await;
                assert_eq!(outcomes(&retry), outcomes(first), "round {round}: {header}");
            }
            if round == 1 {
                // A node of an earlier release retries the first batch of this round with one request per slice.
                let add =
                    v1::OperationAdd { key: key_in(4), delta: 1, return_value: true, ..Default::default() };
                let retry = batch(&[Operation::Add(add)], new_id(node, 4).await);
                assert_eq!(call!(node, Batch -> Batch, retry).results[0].value, "7");
            }
        }
        for (quarter, sum) in [(1, "18"), (4, "18")] {
            assert_eq!(
                call!(node, Get -> Get, v1::Get { key: key_in(quarter), ..Default::default() }).value,
                sum
            );
        }
    });
}

/// Every kind of REST batch with an idempotency key is applied once, and a retry returns the same outcomes. That holds
/// whether its slice is divided at the first attempt or at a retry.
pub fn keyed_batch_is_applied_once_in_a_divided_slice() {
    run(async |node| {
        // Once snapshots work, the feature version allows idempotency keys too.
        call!(node, Moment -> Moment, v1::Moment { shard: 1, ..Default::default() });
        let add = json_operation("add", 3, r#","delta":1"#);
        let batches = [
            (json_operation("add", 4, r#","delta":1"#), 200),
            (json_operation("add", 4, r#","delta":1,"return_value":true"#), 200),
            (json_operation("touch", 4, r#","ttl":"15m""#), 200),
            (json_operation("delete", 4, ""), 200),
            (json_operation("patch", 4, r#","json":{"a":1},"create":true"#), 200),
            (json_operation("put", 4, r#","value":"0""#), 200),
            // Only the second operation of this batch fails.
            (json_operation("put", 4, r#","value":"0","if_version":1"#), 424),
        ]
        .map(|(other, status)| (format!("{add},{other}"), status));
        let mut sent = Vec::new();
        for round in 0..3 {
            match round {
                1 => divide_second_slice(node).await,
                2 => merge(node, 3, 2, 0).await,
                _ => {}
            }
            for (operations, status) in &batches {
                let header = format!("idempotency-key: {}", sent.len());
                let response = post_batch(node, &header, operations).await;
                assert_eq!(response.0, *status, "round {round}: {operations}: {response:?}");
                sent.push((header, operations, response));
            }
            for (header, operations, first) in &sent {
                let retry = post_batch(node, header, operations).await;
                assert_eq!(outcomes(&retry), outcomes(first), "round {round}: {operations}");
            }
        }
        let counter = call!(node, Get -> Get, v1::Get { key: key_in(3), ..Default::default() });
        assert_eq!(counter.value, (3 * batches.len()).to_string());
    });
}

/// The gets of a REST batch are read from their own shard, at the first attempt and at a retry. A batch with a
/// request id and a delete is applied in parts, once.
pub fn batch_with_gets_works_in_a_divided_slice() {
    run(async |node| {
        call!(node, Moment -> Moment, v1::Moment { shard: 1, ..Default::default() });
        let add = json_operation("add", 3, r#","delta":1"#);
        let [get, delete] = ["get", "delete"].map(|kind| format!("{add},{}", json_operation(kind, 4, "")));
        let early = [
            (id_header(node, 1).await, &get),
            (id_header(node, 2).await, &delete),
            ("idempotency-key: early".to_owned(), &get),
        ];
        for (header, operations) in &early {
            assert_eq!(post_batch(node, header, operations).await.0, 200);
        }
        divide_second_slice(node).await;
        let late = [(id_header(node, 3).await, &get), ("idempotency-key: late".to_owned(), &get)];
        for (header, operations) in early.iter().chain(&late).chain(&late) {
            let (status, body) = post_batch(node, header, operations).await;
            assert_eq!(status, 200, "{header}: {body}");
        }
        let header = id_header(node, 4).await;
        let applied = post_batch(node, &header, &delete).await;
        assert_eq!((applied.0, &post_batch(node, &header, &delete).await), (200, &applied));
        assert_eq!(call!(node, Get -> Get, v1::Get { key: key_in(3), ..Default::default() }).value, "6");
    });
}

/// A `Wait` that is pending on the source shard of a merge reports a later write to the target shard.
pub fn wait_continues_across_a_merge() {
    run(async |node| {
        let (mut link, runtime) = (node.another_link().await, node.runtime.clone());
        let put = v1::Put { key: key_in(4), value: "1".into(), ..Default::default() };
        // Once snapshots work, the feature version allows waits too.
        call!(node, Moment -> Moment, v1::Moment { shard: 1, ..Default::default() });
        let wait = Request::Wait(v1::Wait { key: key_in(4), wait_ms: 30_000, ..Default::default() });
        let write = async {
            merge(node, 2, 1, 1).await;
            call!(node, Put -> Write, put).version
        };
        let (woken, version) = join(link.call(&runtime, &wait, 4 * LIMIT), write).await;
        assert!(matches!(&woken, Ok(Response::Get(reply)) if reply.version == version), "{woken:?}");
    });
}

pub(crate) fn run(script: impl AsyncFnOnce(&mut NodeClient) + 'static) {
    run_capped(None, script);
}

pub(crate) fn run_capped(
    feature_version_max: Option<u32>,
    script: impl AsyncFnOnce(&mut NodeClient) + 'static,
) {
    let mut plan = Plan::draw(&Random::new(7));
    (plan.nodes, plan.shards, plan.cores_max, plan.segment_bytes) = (1, 2, 2, 64 << 20);
    with_capped_node(7, &plan, feature_version_max, |mut node| async move { script(&mut node).await });
}

pub(crate) async fn call(node: &mut NodeClient, request: Request) -> Result<Response, ErrorCode> {
    for _ in 0..ATTEMPTS_MAX {
        match node.link.call(&node.runtime, &request, LIMIT).await {
            Ok(response) => return Ok(response),
            Err(Attempt::Refused(error)) => match error.code {
                ErrorCode::NotLeader | ErrorCode::NotReady | ErrorCode::Unavailable => {
                    node.runtime.sleep(PAUSE).await
                }
                code => return Err(code),
            },
            Err(other) => panic!("no response: {other:?}"),
        }
    }
    panic!("{request:?} is never served");
}

/// Repeats a change until the cluster accepts it. The cluster rejects it while the previous transfer is running.
pub(crate) async fn change(node: &mut NodeClient, change: Change) {
    let request = Request::ClusterChange(v1::ClusterChange { change: Some(change), ..Default::default() });
    for _ in 0..ATTEMPTS_MAX {
        if call(node, request.clone()).await.is_ok() {
            return;
        }
        node.runtime.sleep(PAUSE).await;
    }
    panic!("{request:?} is never accepted");
}

/// Splits shard 2 between the third and the fourth quarter of the ring.
pub(crate) async fn divide_second_slice(node: &mut NodeClient) {
    let position = Some(HashRange::of_slice(4, 4).first());
    change(node, Change::Split(v1::ClusterSplit { shard: 2, position })).await;
    await_shards(node, 3).await;
}

async fn merge(node: &mut NodeClient, shard: u32, neighbour: u32, ranges: usize) {
    change(node, Change::Merge(v1::ClusterMerge { shard, neighbour })).await;
    await_shards(node, ranges).await;
}

/// Waits until the cluster status lists this many hash ranges. The list is empty while each shard n owns exactly slice
/// n.
pub(crate) async fn await_shards(node: &mut NodeClient, ranges: usize) {
    for _ in 0..ATTEMPTS_MAX {
        let status = call!(node, ClusterStatus -> ClusterStatus, v1::ClusterStatus::default());
        assert_eq!(status.shards.len(), 2, "there is always one row for each slice");
        if status.ranges.len() == ranges {
            return;
        }
        node.runtime.sleep(PAUSE).await;
    }
    panic!("the transfer does not end");
}

/// The first request id of a session.
pub(crate) async fn new_id(node: &mut NodeClient, session: u64) -> Option<v1::RequestId> {
    let now_ms = call!(node, ClusterStatus -> ClusterStatus, v1::ClusterStatus::default()).log_time_ms;
    let register_until_ms = now_ms + 25_000;
    Some(v1::RequestId {
        session,
        sequence: 1,
        lowest_unacknowledged: 1,
        register_until_ms,
        ..Default::default()
    })
}

pub(crate) async fn id_header(node: &mut NodeClient, session: u64) -> String {
    let until_ms = new_id(node, session).await.map_or(0, |id| id.register_until_ms);
    format!("krita-request-id: session={session}, sequence=1, register_until_ms={until_ms}")
}

/// Builds a JSON operation on the key that [`key_in`] returns for `quarter`. `fields` are its further fields, each
/// after a comma.
pub(crate) fn json_operation(kind: &str, quarter: u32, fields: &str) -> String {
    format!(r#"{{"{kind}":{{"key":"{}"{fields}}}}}"#, String::from_utf8_lossy(&key_in(quarter)))
}

pub(crate) async fn post_batch(node: &NodeClient, header: &str, operations: &str) -> (u16, String) {
    let head = format!("POST /v1/batch HTTP/1.1\r\n{header}\r\ncontent-type: application/json");
    let body = format!(r#"{{"operations":[{operations}]}}"#);
    send_http(&node.runtime, &node.address, &head, &body).await.expect("the node responds")
}

/// The part of a batch's response that no split or merge may change.
fn outcomes((status, body): &(u16, String)) -> (u16, String) {
    (*status, without_shards(body))
}

/// Returns a key in one quarter of the ring. The quarters are numbered from 1.
pub(crate) fn key_in(quarter: u32) -> Bytes {
    let mut keys = (0..1000).map(|number| Bytes::from(format!("k{number}")));
    keys.find(|key| HashRange::of_slice(quarter, 4).contains(KeyPlacement::HashTag.position(key)))
        .expect("one of so many is")
}

async fn put_all(node: &mut NodeClient, keys: &[Bytes], value: &'static str) {
    for key in keys {
        call!(node, Put -> Write, v1::Put { key: key.clone(), value: value.into(), ..Default::default() });
    }
}

fn batch(operations: &[Operation], request_id: Option<v1::RequestId>) -> v1::Batch {
    let operations = operations.iter().map(|operation| v1::Operation { operation: Some(operation.clone()) });
    v1::Batch { shard: 2, operations: operations.collect(), request_id, ..Default::default() }
}

fn values(page: &v1::ScanReply) -> Vec<&[u8]> {
    page.items.iter().map(|item| &item.value[..]).collect()
}
