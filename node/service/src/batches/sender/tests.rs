//! Sends batches with one operation in each of 64 slices to scripted shards.

use std::cell::RefCell;

use krita_proto::ring::HashRange;
use krita_proto::v1::operation::Operation as Kind;
use krita_runtime::sim::{Simulation, SimulationOptions};

use super::*;
use crate::batches::plan::{Identity, Plan};

const SLICES: u32 = 64;
const LATENCY: Duration = Duration::from_millis(10);

/// How long a shard takes, and its response.
type Response = (Duration, Result<v1::BatchReply, Failure>);

/// What sending a batch did.
struct Sent {
    messages: Vec<v1::Batch>,
    /// The error of each part, in the order of the responses.
    errors: Vec<Option<ErrorCode>>,
    took: Duration,
}

fn two_shards() -> ShardRing {
    ShardRing::new(
        SLICES,
        vec![(0, ShardNumber(1)), (HashRange::of_slice(33, SLICES).first(), ShardNumber(2))],
    )
    .unwrap()
}

fn get(key: Bytes) -> Kind {
    Kind::Get(v1::OperationGet { key, shared: false })
}

fn put(key: Bytes) -> Kind {
    Kind::Put(v1::OperationPut { key, ..Default::default() })
}

/// Returns a batch whose operation on the key in slice n is `kind(n, key)`.
fn batch(kind: impl Fn(u32, Bytes) -> Kind) -> v1::KeyBatch {
    let ring = ShardRing::plain(SLICES);
    let operation = |slice| {
        let mut keys = (0..10_000).map(|number| Bytes::from(format!("k{number}")));
        let key = keys.find(|key| ring.slice_of(key).0 == slice).unwrap();
        v1::Operation { operation: Some(kind(slice, key)) }
    };
    v1::KeyBatch { operations: (1..=SLICES).map(operation).collect(), ..Default::default() }
}

fn success(message: &v1::Batch) -> Response {
    let results = vec![v1::OperationResult::default(); message.operations.len()];
    (LATENCY, Ok(v1::BatchReply { results, ..Default::default() }))
}

/// Sends a batch with a deadline of one second. `respond` gets each message and its time limit.
fn send(
    ring: ShardRing,
    batch: v1::KeyBatch,
    respond: impl Fn(&v1::Batch, Duration) -> Response + 'static,
) -> Sent {
    let simulation = Simulation::new(1, SimulationOptions::default());
    let host = simulation.add_host("node");
    simulation.block_on(host, async move |runtime| {
        let (messages, mut errors, began) = (RefCell::new(Vec::new()), Vec::new(), runtime.now());
        let send = |_: Caller, message: v1::Batch, left: Duration| {
            let (takes, response) = respond(&message, left);
            messages.borrow_mut().push(message);
            let waited = runtime.sleep(takes);
            async move {
                waited.await;
                response
            }
        };
        let identity = if batch.request_id.is_some() { Identity::RequestId } else { Identity::None };
        let parts = Plan::new(&batch.operations, identity).parts(&ring);
        let deadline = Deadline::within(&runtime, Duration::from_secs(1));
        let sender = Sender {
            clock: &runtime,
            deadline,
            batch: &batch,
            request_id: batch.request_id,
            caller: &Caller::Node,
            falls_back: false,
            send,
        };
        sender
            .send_all(&ring, parts, |_, result| errors.push(result.err().map(|failure| failure.code)))
            .await;
        assert_eq!(errors.len(), SLICES as usize, "each part finishes once");
        Sent { messages: messages.take(), errors, took: runtime.now().since(began) }
    })
}

impl Sent {
    fn count(&self, error: Option<ErrorCode>) -> usize {
        self.errors.iter().filter(|found| **found == error).count()
    }
}

#[test]
fn each_shard_gets_one_request_in_which_every_slice_has_the_request_id() {
    let request_id = Some(v1::RequestId { session: 7, sequence: 1, ..Default::default() });
    let puts = || v1::KeyBatch { request_id, ..batch(|_, key| put(key)) };
    let sent = send(two_shards(), puts(), |message, _| success(message));
    assert_eq!((sent.messages.len(), sent.count(None)), (2, 64));
    for message in &sent.messages {
        assert_eq!((message.shard, message.request_id, message.parts.len()), (ANY_SLICE, None, 32));
        assert!(message.parts.iter().all(|part| part.request_id == request_id));
    }
}

#[test]
fn gets_for_many_shards_run_at_once_with_a_share_of_the_memory() {
    let gets = || batch(|_, key| get(key));
    let sent = send(ShardRing::plain(SLICES), gets(), |message, _| success(message));
    assert!(sent.took < 2 * LATENCY, "{:?}", sent.took);
    let limits: usize = sent.messages.iter().map(|message| message.value_bytes_max as usize).sum();
    assert_eq!((sent.messages.len(), limits), (64, VALUE_BYTES_AT_ONCE));
    let sent = send(two_shards(), gets(), |message, _| success(message));
    assert!(sent.messages.iter().all(|message| message.value_bytes_max == 0));
}

#[test]
fn gets_that_exceed_their_share_are_sent_again_eight_at_a_time() {
    let respond = |message: &v1::Batch, _: Duration| match message.value_bytes_max {
        0 => success(message),
        _ => (LATENCY, Err(Failure::invalid("too large"))),
    };
    let sent = send(ShardRing::plain(SLICES), batch(|_, key| get(key)), respond);
    assert_eq!((sent.messages.len(), sent.count(None)), (128, 64));
    assert!(sent.took >= 8 * LATENCY, "{:?}", sent.took);
}

#[test]
fn only_parts_that_were_not_executed_are_sent_again() {
    let respond = |message: &v1::Batch, _: Duration| {
        if message.parts.is_empty() {
            return success(message);
        }
        let done = v1::BatchPartReply { results: vec![v1::OperationResult::default()], ..Default::default() };
        let failed =
            |failure: Failure| v1::BatchPartReply { error: Some(failure.to_wire()), ..Default::default() };
        let mut parts = vec![done.clone(); message.parts.len()];
        parts[0] = v1::BatchPartReply { omitted: vec![0], ..done };
        parts[1] = failed(Failure::not_owner());
        parts[2] = failed(Failure::new(ErrorCode::ConditionFailed, ""));
        parts[3] = failed(Failure::unknown_outcome(""));
        (LATENCY, Ok(v1::BatchReply { parts, ..Default::default() }))
    };
    let operations = batch(|slice, key| if slice == 1 { get(key) } else { put(key) });
    let sent = send(two_shards(), operations, respond);
    let mut alone: Vec<u32> = sent.messages[2..].iter().map(|message| message.shard).collect();
    alone.sort_unstable();
    assert_eq!(alone, [1, 2, 34]);
    let failed = [ErrorCode::ConditionFailed, ErrorCode::UnknownOutcome].map(|code| sent.count(Some(code)));
    assert_eq!((sent.count(None), failed), (60, [2, 2]));
}

#[test]
fn writes_of_a_bundle_with_an_unknown_outcome_are_not_sent_again() {
    let respond = |message: &v1::Batch, _: Duration| match message.parts.is_empty() {
        true => success(message),
        false => (LATENCY, Err(Failure::unknown_outcome("lost"))),
    };
    let operations = batch(|slice, key| if slice == 1 { get(key) } else { put(key) });
    let sent = send(two_shards(), operations, respond);
    assert_eq!(
        (sent.messages.len(), sent.count(None), sent.count(Some(ErrorCode::UnknownOutcome))),
        (3, 1, 63)
    );
}

#[test]
fn all_requests_of_a_batch_share_one_deadline() {
    // No shard has a leader. A read that may fall back succeeds after three quarters of its time.
    let respond = |message: &v1::Batch, left: Duration| match v1::Consistency::try_from(message.consistency) {
        // The gets exceed their share, so they are sent again eight at a time.
        _ if message.value_bytes_max != 0 => (Duration::ZERO, Err(Failure::invalid("too large"))),
        Ok(v1::Consistency::Any) => (Duration::ZERO, success(message).1),
        Ok(v1::Consistency::Available) => (left * 3 / 4, success(message).1),
        Ok(v1::Consistency::Linearizable | v1::Consistency::PerKey) | Err(_) => {
            (left, Err(Failure::unavailable("no leader")))
        }
    };
    for (consistency, expected) in
        [(v1::Consistency::Linearizable, (64 + 8, 0)), (v1::Consistency::Available, (64 + 64, 64))]
    {
        let gets = v1::KeyBatch { consistency: consistency as i32, ..batch(|_, key| get(key)) };
        let sent = send(ShardRing::plain(SLICES), gets, respond);
        assert_eq!((sent.messages.len(), sent.count(None)), expected);
        assert!(sent.took < Duration::from_millis(1_100), "{:?}", sent.took);
    }
}

#[test]
fn only_read_only_batches_may_fall_back_to_any_replica() {
    let may = |kinds: Vec<Kind>, consistency: v1::Consistency, by_default| {
        let operations = kinds.into_iter().map(|kind| v1::Operation { operation: Some(kind) });
        let (operations, consistency) = (operations.collect(), consistency as i32);
        may_fall_back(&v1::Batch { operations, consistency, ..Default::default() }, by_default)
    };
    assert!(may(vec![get("a".into())], v1::Consistency::Available, false));
    assert!(may(vec![get("a".into())], v1::Consistency::Linearizable, true));
    assert!(!may(vec![get("a".into())], v1::Consistency::Linearizable, false));
    assert!(!may(vec![get("a".into()), put("b".into())], v1::Consistency::Linearizable, true));
}
