//! Atomic adds as a client sees them, on a single node that is killed and restarted.

#![expect(clippy::result_large_err, reason = "tests inspect the error as it arrives")]

use std::time::Duration;

use krita_proto::counter::{self, Addition};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::ErrorCode;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use super::single_node::{LIMIT, NodeClient};
use super::wrong_clock::{SingleNode, first_request_id, key, put, settle};

/// A pause that is long enough for the node to apply requests whose responses the client does not read.
pub(super) const PAUSE: Duration = Duration::from_secs(1);

/// Builds an add to the shard's key, with a lower bound of zero.
fn add(shard: u32, delta: i64) -> Wire {
    Wire::Add(Addition::new(delta, Some(0), None).to_wire(key(shard)))
}

pub(super) fn operations(operations: impl IntoIterator<Item = Wire>) -> Vec<v1::Operation> {
    operations.into_iter().map(|operation| v1::Operation { operation: Some(operation) }).collect()
}

/// Builds a request with a single add, whose response includes the new sum.
fn single(shard: u32, delta: i64, request_id: Option<v1::RequestId>) -> Request {
    let add =
        v1::OperationAdd { return_value: true, ..Addition::new(delta, Some(0), None).to_wire(key(shard)) };
    Request::Batch(v1::Batch {
        shard,
        operations: operations([Wire::Add(add)]),
        request_id,
        ..Default::default()
    })
}

/// A transaction that shard 1 coordinates.
pub(super) fn transaction(
    request_id: Option<v1::RequestId>,
    parts: impl IntoIterator<Item = Wire>,
) -> Request {
    Request::Transact(v1::Transact {
        shard: 1,
        operations: operations(parts),
        request_id,
        ..Default::default()
    })
}

pub(super) async fn call(node: &mut NodeClient, request: &Request) -> Result<Response, v1::Error> {
    node.link.call(&node.runtime, request, LIMIT).await.map_err(|attempt| match attempt {
        Attempt::Refused(error) => *error.message,
        other => panic!("{request:?} got no response: {other:?}"),
    })
}

async fn sum(node: &mut NodeClient, request: &Request) -> Option<i64> {
    match call(node, request).await {
        Ok(Response::Batch(reply)) => counter::parse(&reply.results[0].value),
        other => panic!("unexpected response {other:?}"),
    }
}

async fn counter_of(node: &mut NodeClient, shard: u32) -> Option<i64> {
    match call(node, &Request::Get(v1::Get { key: key(shard), ..Default::default() })).await {
        Ok(Response::Get(reply)) => counter::parse(&reply.value),
        other => panic!("unexpected response {other:?}"),
    }
}

/// Asserts that the request fails because of the add at `position`, which is on `shard`.
async fn assert_fails(
    node: &mut NodeClient,
    request: &Request,
    code: ErrorCode,
    (position, shard): (u32, u32),
) {
    let error = call(node, request).await.expect_err("the add fails");
    assert_eq!((ErrorCode::from_number(error.code), error.operation), (code, position), "{error:?}");
    assert!(error.message.contains(str::from_utf8(&key(shard)).expect("a text key")), "{error:?}");
}

/// Starts a node and waits until its cluster supports adds. The counters of shards 1 and 2 start at `initial`.
pub(super) fn begin(seed: u64, initial: i64) -> SingleNode {
    let cluster = SingleNode::begin(seed, 0);
    cluster.run_script(move |mut node, _| async move {
        call(&mut node, &transaction(None, [add(1, initial), add(2, initial)])).await.expect("it commits");
    });
    cluster
}

/// An add commits, its response is lost, and the node restarts.
///
/// # Panics
/// If the retry does not return the first sum, or adds again.
pub fn a_retry_returns_the_first_sum(seed: u64) {
    let cluster = begin(seed, 10);
    let id = cluster.run_script(|mut node, runtime| async move {
        let id = first_request_id(7, &mut node).await;
        node.link.send_without_reading(&[single(1, 5, Some(id))]).await;
        runtime.sleep(PAUSE).await;
        id
    });
    cluster.set_clock(0);
    cluster.run_script(move |mut node, _| async move {
        assert_eq!(sum(&mut node, &single(1, 100, None)).await, Some(115));
        assert_eq!(sum(&mut node, &single(1, 5, Some(id))).await, Some(15));
        assert!(matches!(settle(&mut node, id, PAUSE).await, Ok(true)));
        assert_eq!(counter_of(&mut node, 1).await, Some(115));
    });
}

/// Sends 64 pipelined decrements of 3 to a counter that starts at 121.
///
/// # Panics
/// If the counter does not stop at its bound, or differs after the log is replayed.
pub fn pipelined_adds_stop_at_the_bound(seed: u64) {
    let cluster = begin(seed, 121);
    cluster.run_script(|mut node, runtime| async move {
        node.link.send_without_reading(&vec![single(1, -3, None); 64]).await;
        runtime.sleep(PAUSE).await;
        assert_eq!(counter_of(&mut node, 1).await, Some(1));
    });
    cluster.set_clock(0);
    cluster.run_script(|mut node, _| async move {
        assert_fails(&mut node, &single(1, -3, None), ErrorCode::OutOfBounds, (0, 1)).await;
        assert_eq!(counter_of(&mut node, 1).await, Some(1));
    });
}

/// Transfers an amount between the coordinator's shard and another shard, with and without a range check.
///
/// # Panics
/// If a transfer is not atomic, or its error does not name the add that failed.
pub fn transfers_are_atomic(seed: u64) {
    begin(seed, 10).run_script(|mut node, _| async move {
        let empty =
            v1::OperationCheckRange { start: "none".into(), end: "none0".into(), ..Default::default() };
        for range in [None, Some(Wire::CheckRange(empty))] {
            for (from, to) in [(1, 2), (2, 1)] {
                let transfer = |amount: i64| {
                    transaction(None, [add(to, amount), add(from, -amount)].into_iter().chain(range.clone()))
                };
                assert_fails(&mut node, &transfer(21), ErrorCode::OutOfBounds, (1, from)).await;
                call(&mut node, &transfer(4)).await.expect("it commits");
                let expected = if from == 1 { [Some(6), Some(14)] } else { [Some(10), Some(10)] };
                assert_eq!([counter_of(&mut node, 1).await, counter_of(&mut node, 2).await], expected);
            }
        }
    });
}

/// A participant's add fails. The transaction is retried when the add would succeed.
///
/// # Panics
/// If the retry does not return the first error.
pub fn the_session_records_the_error_of_a_participant(seed: u64) {
    let cluster = begin(seed, 10);
    let request = |id| transaction(Some(id), [add(1, 1), add(3, 1)]);
    let id = cluster.run_script(move |mut node, _| async move {
        call(&mut node, &transaction(None, [put(3)])).await.expect("it commits");
        let id = first_request_id(7, &mut node).await;
        assert_fails(&mut node, &request(id), ErrorCode::NotAnInteger, (1, 3)).await;
        let delete = v1::Delete { key: key(3), ..Default::default() };
        call(&mut node, &Request::Delete(delete)).await.expect("the key is not locked");
        id
    });
    cluster.set_clock(0);
    cluster.run_script(move |mut node, _| async move {
        assert_fails(&mut node, &request(id), ErrorCode::NotAnInteger, (1, 3)).await;
        assert!(matches!(settle(&mut node, id, PAUSE).await, Ok(false)));
        assert_eq!(counter_of(&mut node, 1).await, Some(10));
    });
}

/// The disk fills up, and then has space again.
///
/// # Panics
/// If an add is accepted or applied on the full disk, or the sum is wrong afterwards.
pub fn adds_are_refused_on_a_full_disk(seed: u64) {
    let cluster = begin(seed, 10);
    let disk = cluster.disk();
    cluster.run_script(move |mut node, runtime| async move {
        let single = single(1, 5, Some(first_request_id(7, &mut node).await));
        let transfer = transaction(None, [add(1, -3), add(2, 3)]);
        disk.set_capacity(Some(disk.used_bytes() + (1 << 20)));
        runtime.sleep(2 * PAUSE).await;
        for request in [&single, &transfer, &transaction(None, [add(1, 1)])] {
            let error = call(&mut node, request).await.expect_err("the disk is full");
            assert_eq!(ErrorCode::from_number(error.code), ErrorCode::ResourceExhausted, "{error:?}");
        }
        assert_eq!([counter_of(&mut node, 1).await, counter_of(&mut node, 2).await], [Some(10), Some(10)]);
        disk.set_capacity(None);
        runtime.sleep(2 * PAUSE).await;
        // The session has not recorded the refusal, so the same request id is applied now.
        assert_eq!(sum(&mut node, &single).await, Some(15));
        call(&mut node, &transfer).await.expect("it commits");
    });
    cluster.set_clock(0);
    cluster.run_script(|mut node, _| async move {
        assert_eq!([counter_of(&mut node, 1).await, counter_of(&mut node, 2).await], [Some(12), Some(13)]);
    });
}

/// Sends a batch in which a get precedes the adds.
///
/// # Panics
/// If results or errors have the wrong position, or a sum is returned that was not requested.
pub fn batch_results_and_errors_have_the_right_position(seed: u64) {
    begin(seed, 10).run_script(|mut node, _| async move {
        let other = |number| krita_tests::data::key_on("other", 1, super::wrong_clock::SHARDS, number);
        let batch = |last: v1::OperationAdd| {
            let get = Wire::Get(v1::OperationGet { key: other(0), shared: false });
            let silent = Wire::Add(Addition::new(1, None, None).to_wire(other(1)));
            let operations = operations([get, silent, Wire::Add(last)]);
            Request::Batch(v1::Batch { shard: 1, operations, ..Default::default() })
        };
        let last = |delta| v1::OperationAdd { key: key(1), delta, return_value: true, ..Default::default() };
        assert_fails(&mut node, &batch(last(i64::MAX)), ErrorCode::IntegerOverflow, (2, 1)).await;
        let Ok(Response::Batch(reply)) = call(&mut node, &batch(last(-12))).await else {
            panic!("it applies")
        };
        assert_eq!(
            reply.results.iter().map(|result| result.value.clone()).collect::<Vec<_>>(),
            ["", "", "-2"]
        );
        let crossed = v1::OperationAdd { at_least: Some(1), at_most: Some(0), ..last(1) };
        for invalid in [batch(crossed), transaction(None, [Wire::Add(last(1))])] {
            let error = call(&mut node, &invalid).await.expect_err("it is rejected");
            assert_eq!(ErrorCode::from_number(error.code), ErrorCode::InvalidArgument);
        }
    });
}
