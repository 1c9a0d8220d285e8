//! A batch over any keys: cut into one batch for each shard, as native clients do, each answered by itself. What one
//! shard did says nothing about another.

use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _};
use krita_proto::batch::{Part, split_by_shard};
use krita_proto::routing::{BATCH_OPERATIONS_MAX, ENTRY_BYTES_MAX, shard_of};
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;
use krita_proto::v1::operation::Operation as Kind;
use krita_runtime::{Clock, Runtime};
use prost::Message as _;

use crate::access::Caller;
use crate::access::events::of_batch;
use crate::base::failure::Failure;
use crate::server::deadline::Deadline;
use crate::server::gateway::Gateway;
use crate::server::settling::{atomic_id, home_of};

/// Parts that are on their way at once; the gets of each may answer with an entry's worth of bytes.
const PARTS_AT_ONCE: usize = 64;
const PARTS_WITH_GETS_AT_ONCE: usize = 8;

/// Runs the batch. `limit` is how long the caller waits, beside what the request says: for all shards together.
///
/// # Errors
/// A request that no shard has seen: malformed, or on a node that does not serve. What shards answer is in the reply;
/// but where the batch is atomic over all shards, an error says that nothing was applied.
pub(crate) async fn batch<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    caller: &Caller,
    request: v1::KeyBatch,
    limit: Option<Duration>,
) -> Result<v1::KeyBatchReply, Failure> {
    let shard_count = gateway.shard_count()?;
    check(&request.operations, request.atomic)?;
    let allowed = gateway.authorizer().authorize_batch(caller, &request.operations);
    gateway.auditor().record_if_denied(caller, || of_batch(&request.operations), allowed)?;
    match request.atomic {
        true => together(gateway, caller, request, limit, shard_count).await,
        false => one_by_one(gateway, caller, request, limit, shard_count).await,
    }
}

/// One transaction over all shards.
async fn together<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    caller: &Caller,
    request: v1::KeyBatch,
    limit: Option<Duration>,
    shard_count: u32,
) -> Result<v1::KeyBatchReply, Failure> {
    let v1::KeyBatch { operations, request_id, timeout_ms, .. } = request;
    // Ranges are on all shards: 0 stands for them.
    let of_key = |operation: &v1::Operation| operation.key().map_or(0, |key| shard_of(key, shard_count));
    let shards: Vec<u32> = operations.iter().map(of_key).collect();
    // Those that have scanned the same range are best decided by the same shard: there they take turns. But what
    // may come again, or have to be settled, has a shard of its own.
    let scanned = operations.iter().find_map(|operation| match &operation.operation {
        Some(Kind::CheckRange(range)) => Some(shard_of(&range.start, shard_count)),
        _ => None,
    });
    let of_first = || shards.iter().copied().find(|shard| *shard != 0);
    let request_id = request_id.filter(|id| id.session != 0).map(atomic_id);
    let of_id = request_id.as_ref().map(|id| home_of(id, shard_count));
    let shard = of_id.or(scanned).or_else(of_first).unwrap_or(1);
    let request = v1::Transact { shard, operations, request_id, timeout_ms, ..Default::default() };
    let results = gateway.execute_within(caller, &request, limit).await?.results;
    // Only gets have more to tell than that they were done.
    let mut results = results.into_iter().chain(std::iter::repeat_with(v1::OperationResult::default));
    let outcomes = shards.into_iter().map(|shard| {
        let outcome = results.next().map(Outcome::Result);
        v1::KeyOutcome { shard, outcome, stale_at: 0 }
    });
    Ok(v1::KeyBatchReply { outcomes: outcomes.collect(), lock_owner: None })
}

/// A batch for each shard.
async fn one_by_one<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    caller: &Caller,
    request: v1::KeyBatch,
    limit: Option<Duration>,
    shard_count: u32,
) -> Result<v1::KeyBatchReply, Failure> {
    let v1::KeyBatch { operations, request_id, timeout_ms, consistency, .. } = request;
    let has_gets = operations.iter().any(|operation| matches!(operation.operation, Some(Kind::Get(_))));
    let at_once = if has_gets { PARTS_WITH_GETS_AT_ONCE } else { PARTS_AT_ONCE };
    let mut outcomes: Vec<v1::KeyOutcome> = vec![v1::KeyOutcome::default(); operations.len()];
    let parts = split_by_shard(operations, shard_count, |operation| {
        operation.key().expect("only an atomic batch passes validation with an operation that has no key")
    });
    let batches = parts.into_iter().map(|(shard, part)| {
        let Part { positions, operations } = part;
        let batch =
            v1::Batch { shard, operations, request_id, timeout_ms, consistency, ..Default::default() };
        (positions, batch)
    });
    let deadline = gateway.deadline(timeout_ms, limit);
    let falls_back = gateway.backend().reads_fall_back();
    let ask = |batch: v1::Batch, left| async move {
        if batch.consistency != consistency {
            gateway.count_fallback_read();
        }
        gateway.execute_within(caller, &batch, Some(left)).await
    };
    let parts = Parts { batches, at_once, falls_back };
    let mut answers = Box::pin(ask_all(gateway.runtime(), deadline, parts, &ask));
    let mut bytes = OUTCOME_BYTES * outcomes.len();
    while let Some((shard, positions, answer)) = answers.next().await {
        let stale_at =
            answer.as_ref().map_or(0, |answer| if answer.stale { answer.applied_index } else { 0 });
        place(&mut outcomes, (shard, stale_at), &positions, answer.map(|answer| bounded(answer, &mut bytes)));
    }
    Ok(v1::KeyBatchReply { outcomes, lock_owner: None })
}

/// What is asked of the shards.
struct Parts<I> {
    /// Each with the places of its operations in the request.
    batches: I,
    /// How many are on their way together.
    at_once: usize,
    /// The cluster's setting `read_fallback`.
    falls_back: bool,
}

/// Gives the answers as they come, each with its shard and the places of its operations. What has not begun when the
/// time is over fails without being asked for.
fn ask_all<C: Clock, F: Future<Output = Result<v1::BatchReply, Failure>>>(
    clock: &C,
    deadline: Deadline,
    parts: Parts<impl Iterator<Item = (Vec<usize>, v1::Batch)>>,
    ask: &impl Fn(v1::Batch, Duration) -> F,
) -> impl Stream<Item = (u32, Vec<usize>, Result<v1::BatchReply, Failure>)> {
    let Parts { batches, at_once, falls_back } = parts;
    let answers = batches.map(move |(positions, mut batch)| async move {
        let shard = batch.shard;
        if !deadline.has_time_to_search(clock) && may_fall_back(&batch, falls_back) {
            // The request has looked for leaders as long as it may: the shards behind have their turn as well.
            batch.consistency = v1::Consistency::Any as i32;
        }
        let answer = match deadline.left(clock) {
            Ok(left) => ask(batch, left).await,
            Err(failure) => Err(failure),
        };
        (shard, positions, answer)
    });
    stream::iter(answers).buffer_unordered(at_once)
}

/// Whether these are reads that any replica may answer when no leader is found.
fn may_fall_back(batch: &v1::Batch, by_default: bool) -> bool {
    let may = match v1::Consistency::try_from(batch.consistency) {
        Ok(v1::Consistency::Available) => true,
        Ok(v1::Consistency::Linearizable) => by_default,
        Ok(v1::Consistency::Any) | Err(_) => false,
    };
    may && batch.operations.iter().all(|operation| matches!(operation.operation, Some(Kind::Get(_))))
}

/// What would have the shards disagree about the request, found before any of them is asked.
fn check(operations: &[v1::Operation], atomic: bool) -> Result<(), Failure> {
    if operations.is_empty() || operations.len() > BATCH_OPERATIONS_MAX {
        let count = operations.len();
        return Err(Failure::invalid(format!(
            "a batch must have 1 to {BATCH_OPERATIONS_MAX} operations, but has {count}"
        )));
    }
    if operations.iter().any(|operation| operation.operation.is_none()) {
        return Err(Failure::invalid("an operation in the batch is empty or not supported by this node"));
    }
    let is_check = |operation: &v1::Operation| matches!(operation.operation, Some(Kind::Check(_)));
    if !atomic && operations.iter().any(is_check) {
        return Err(Failure::invalid("a check is only allowed in an atomic batch; set atomic to true"));
    }
    let mut keys: Vec<&Bytes> = operations.iter().filter_map(v1::Operation::key).collect();
    if keys.len() < operations.len() && !atomic {
        return Err(Failure::invalid("a range check is only allowed in an atomic batch; set atomic to true"));
    }
    keys.sort_unstable();
    match keys.windows(2).any(|pair| pair[0] == pair[1]) {
        true => Err(Failure::invalid("a batch must not contain the same key twice")),
        false => Ok(()),
    }
}

/// As much as an outcome may take without its value, or with an error instead.
const OUTCOME_BYTES: usize = 120;

/// The outcomes of a part; a value that does not fit what is left of the reply is told to come by itself.
fn bounded(answer: v1::BatchReply, bytes: &mut usize) -> Vec<Outcome> {
    let results = answer.results.into_iter();
    let fitting = results.map(|result| {
        *bytes += result.encoded_len();
        match *bytes > ENTRY_BYTES_MAX && !result.value.is_empty() {
            true => {
                *bytes -= result.encoded_len();
                let message = "the batch's values exceed the response size limit; get this key separately";
                Outcome::Error(Failure::invalid(message).to_wire())
            }
            false => Outcome::Result(result),
        }
    });
    fitting.collect()
}

fn place(
    outcomes: &mut [v1::KeyOutcome],
    (shard, stale_at): (u32, u64),
    positions: &[usize],
    answer: Result<Vec<Outcome>, Failure>,
) {
    match answer {
        Ok(results) => {
            for (position, outcome) in positions.iter().zip(results) {
                outcomes[*position] = v1::KeyOutcome { shard, outcome: Some(outcome), stale_at };
            }
        }
        Err(failure) => {
            let mut error = failure.to_wire();
            // From the place in the shard's part to the place in the request.
            let place = positions.get(error.operation as usize).copied().unwrap_or(0);
            error.operation = u32::try_from(place).unwrap_or(u32::MAX);
            for position in positions {
                let outcome = Some(Outcome::Error(error.clone()));
                outcomes[*position] = v1::KeyOutcome { shard, outcome, stale_at };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;

    #[test]
    fn only_reads_do_without_a_leader() {
        let get = Kind::Get(v1::OperationGet { key: "a".into(), shared: false });
        let delete = Kind::Delete(v1::OperationDelete { key: "b".into(), condition: None });
        let may = |kinds: &[&Kind], consistency: v1::Consistency, by_default| {
            let operations = kinds.iter().map(|&kind| v1::Operation { operation: Some(kind.clone()) });
            let (operations, consistency) = (operations.collect(), consistency as i32);
            may_fall_back(&v1::Batch { operations, consistency, ..Default::default() }, by_default)
        };
        assert!(may(&[&get], v1::Consistency::Available, false));
        assert!(may(&[&get], v1::Consistency::Linearizable, true));
        assert!(!may(&[&get], v1::Consistency::Linearizable, false));
        assert!(!may(&[&get, &delete], v1::Consistency::Linearizable, true));
    }

    /// Asks 64 shards, eight at a time, within a second. None has a leader: a read that may do without one is answered
    /// after three quarters of its time, and whatever wants one fails when its time is over. How many were asked, and
    /// how many were answered.
    fn ask_without_leaders(consistency: v1::Consistency) -> (usize, usize) {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("node");
        simulation.block_on(host, async move |runtime| {
            let asked = Cell::new(0);
            let ask = |batch: v1::Batch, left: Duration| {
                asked.set(asked.get() + 1);
                let (waits, answer) = match v1::Consistency::try_from(batch.consistency) {
                    Ok(v1::Consistency::Any) => (Duration::ZERO, Ok(v1::BatchReply::default())),
                    Ok(v1::Consistency::Available) => (left * 3 / 4, Ok(v1::BatchReply::default())),
                    Ok(v1::Consistency::Linearizable) | Err(_) => {
                        (left, Err(Failure::unavailable("no leader")))
                    }
                };
                let waited = runtime.sleep(waits);
                async move {
                    waited.await;
                    answer
                }
            };
            let consistency = consistency as i32;
            let batches =
                (1..=64).map(|shard| (vec![], v1::Batch { shard, consistency, ..Default::default() }));
            let began = runtime.now();
            let deadline = Deadline::within(&runtime, Duration::from_secs(1));
            let parts = Parts { batches, at_once: 8, falls_back: false };
            let answers: Vec<_> = ask_all(&runtime, deadline, parts, &ask).collect().await;
            let took = runtime.now().since(began);
            assert!(answers.len() == 64 && took < Duration::from_millis(1_100), "{took:?}");
            (asked.get(), answers.iter().filter(|(_, _, answer)| answer.is_ok()).count())
        })
    }

    #[test]
    fn all_shards_together_have_the_time_of_the_request() {
        assert_eq!(ask_without_leaders(v1::Consistency::Linearizable), (8, 0));
        assert_eq!(ask_without_leaders(v1::Consistency::Available), (64, 64));
    }
}
