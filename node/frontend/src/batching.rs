//! Executes a gRPC or REST batch over any keys. An atomic batch is one transaction, and a batch with `lock` is a read
//! for update (`locking`). Any other batch is split by slice (`batch_plan`), and each part succeeds or fails alone.
//! Slices never change, so a retry groups the same writes under the same request id, even if shards have split or
//! merged since. `batch_sender` sends the parts of each shard in one request, and `batch_gets` makes a batch of only
//! gets show one point in time.

use std::time::Duration;

use bytes::Bytes;
use krita_node_api::access::Caller;
use krita_node_api::access::events::of_batch;
use krita_node_api::metrics::{RequestMeter, is_served};
use krita_node_api::queue;
use krita_node_api::request::lock::take_filters;
use krita_node_api::request::long_poll::to_milliseconds;
use krita_node_base::failure::Failure;
use krita_proto::batch::Part;
use krita_proto::counter;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::frame::FrameKind;
use krita_proto::placement::{KeyPlacement, hash_tag};
use krita_proto::queue::{for_coordinator, for_routing};
use krita_proto::ring::HashRange;
use krita_proto::routing::{BATCH_OPERATIONS_MAX, choose_coordinator, coordinator_key};
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;
use krita_proto::v1::operation::Operation as Kind;

use crate::anchors::Anchor;
use crate::batch_audit::AuditedBatch;
use crate::batch_gets::Answers;
use crate::batch_outcomes::Outcomes;
use crate::batch_plan::{Failures, Identity, Next, Plan, Record};
use crate::batch_sender::{PartReply, Sender};
use crate::deadline::Deadline;
use crate::executor::Scope;
use crate::gateway::Gateway;
use crate::settling::{atomic_id, session_slice};
use crate::{batch_gets, batch_plan, counters, divided_writes, idempotency, locking, queues};

/// The maximum number of requests that one batch has in flight.
pub(super) const PARTS_AT_ONCE: usize = 64;

/// Executes a batch. `limit` is the transport's timeout for the whole batch; the request's `timeout_ms` also applies.
///
/// # Errors
/// Nothing was applied, unless the error is an unknown outcome. If the batch is split by shard, the errors of the
/// shards are outcomes in the response instead.
pub(super) async fn batch(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::KeyBatch,
    limit: Option<Duration>,
) -> Result<v1::KeyBatchReply, Failure> {
    anchored_batch(gateway, caller, request, None, limit).await
}

/// Like [`batch`]. An atomic batch is coordinated at `anchor`, if there is one.
pub(super) async fn anchored_batch(
    gateway: &Gateway,
    caller: &Caller,
    mut request: v1::KeyBatch,
    anchor: Option<&Anchor>,
    limit: Option<Duration>,
) -> Result<v1::KeyBatchReply, Failure> {
    if let Some(once) = &request.once {
        if !request.atomic {
            return Err(Failure::invalid("once is only allowed in an atomic batch; set atomic to true"));
        }
        // Until `transact` removes it again, this operation limits, authorizes and routes the marker like any key.
        *once.place_in(&mut request.operations).map_err(Failure::invalid)? =
            once.to_operation(once.result.clone());
    }
    let kind = if request.atomic { FrameKind::Transact } else { FrameKind::Batch };
    let mut meter = gateway.meter(caller, kind, request.operations.iter().filter_map(v1::Operation::key));
    meter.set_only_reads(!idempotency::has_writes(&request.operations) && request.spread_adds.is_empty());
    let reply = meter.observe(execute_batch(gateway, caller, request, anchor, limit, Some(&meter)).await)?;
    meter.set_error(worst_error(&reply));
    Ok(reply)
}

/// Returns the error under which a batch is counted in the metrics. A failure of the cluster takes precedence over
/// other errors.
fn worst_error(reply: &v1::KeyBatchReply) -> Option<ErrorCode> {
    let errors = reply.outcomes.iter().filter_map(|outcome| match outcome.outcome.as_ref()? {
        Outcome::Error(error) => Some(ErrorCode::from_number(error.code)),
        Outcome::Result(_) => None,
    });
    errors.min_by_key(|code| is_served(*code))
}

async fn execute_batch(
    gateway: &Gateway,
    caller: &Caller,
    mut request: v1::KeyBatch,
    anchor: Option<&Anchor>,
    limit: Option<Duration>,
    meter: Option<&RequestMeter>,
) -> Result<v1::KeyBatchReply, Failure> {
    let ring = gateway.ring()?;
    let filters = if request.lock.is_some() { take_filters(&mut request.operations)? } else { Vec::new() };
    if let Err(rejection) =
        gateway.throttle().admit_batch(caller, &request.operations, request.lock.as_ref(), &ring)
    {
        return Err(Box::pin(gateway.throttle().reject(rejection)).await);
    }
    validate(&request)?;
    // A release needs no authorization here, because its keys only select shards. For a lock, each shard checks the
    // additional permissions.
    if !request.lock.as_ref().is_some_and(|lock| lock.release) {
        let allowed = gateway.authorizer().authorize_batch(caller, &request.operations);
        gateway.auditor().record_if_denied(caller, || of_batch(&request.operations), allowed)?;
    }
    match request.lock.take() {
        Some(lock) if lock.release => locking::release(gateway, caller, request, lock, limit).await,
        Some(lock) => {
            let scope = meter.map_or(Scope::Part, Scope::PartOf);
            locking::read_for_update(gateway, caller, request, lock, filters, limit, scope).await
        }
        None if request.atomic => {
            let scope = meter.map_or(Scope::MainPart, Scope::Whole);
            transact(gateway, caller, request, anchor, limit, &ring, scope).await
        }
        None => execute_by_slice(gateway, caller, request, limit).await,
    }
}

/// Executes a native batch of gets on any shards, atomically unless it may be stale. Locks are advisory, so a
/// read for update is a plain read, which the reply reports by its missing owner.
pub(super) async fn get_together(
    gateway: &Gateway,
    caller: &Caller,
    batch: v1::Batch,
) -> Result<v1::BatchReply, Failure> {
    let v1::Batch { operations, timeout_ms, consistency, lock, .. } = batch;
    let mut reply = v1::BatchReply::default();
    if operations.is_empty() || lock.is_some_and(|lock| lock.release) {
        return Ok(reply);
    }
    let atomic = operations.len() > 1 && consistency == v1::Consistency::Linearizable as i32;
    let request = v1::KeyBatch { operations, timeout_ms, consistency, atomic, ..Default::default() };
    for v1::KeyOutcome { outcome, stale_at, .. } in
        Box::pin(execute_batch(gateway, caller, request, None, None, None)).await?.outcomes
    {
        match outcome {
            Some(Outcome::Result(result)) => reply.results.push(result),
            Some(Outcome::Error(error)) => return Err(Failure { hint: None, ..Failure::from_wire(error) }),
            None => return Err(Failure::unavailable("a shard did not return a key; retry")),
        }
        (reply.stale, reply.applied_index) =
            (reply.stale || stale_at != 0, reply.applied_index.max(stale_at));
    }
    Ok(reply)
}

/// Executes a single add. Returns the sum, if `return_value` is set, and the key's new version.
pub(super) async fn add(
    gateway: &Gateway,
    caller: &Caller,
    add: v1::OperationAdd,
    request_id: Option<v1::RequestId>,
    timeout_ms: u32,
    limit: Option<Duration>,
) -> Result<(Option<i64>, u64), Failure> {
    let wants_sum = add.return_value;
    let (result, _) = execute_one(gateway, caller, Kind::Add(add), request_id, timeout_ms, limit).await?;
    let sum = counter::parse(&result.value);
    if sum.is_some() == wants_sum { Ok((sum, result.version)) } else { Err(missing_result()) }
}

/// Executes a single write that has no native frame kind of its own: a put with a TTL, a touch, a renewal or a patch.
pub(super) async fn write(
    gateway: &Gateway,
    caller: &Caller,
    operation: Kind,
    request_id: Option<v1::RequestId>,
    timeout_ms: u32,
    limit: Option<Duration>,
) -> Result<v1::WriteReply, Failure> {
    let (result, served_by) = execute_one(gateway, caller, operation, request_id, timeout_ms, limit).await?;
    Ok(v1::WriteReply { version: result.version, existed: result.existed, served_by, trace: Vec::new() })
}

/// Executes a batch of one operation on a key.
async fn execute_one(
    gateway: &Gateway,
    caller: &Caller,
    operation: Kind,
    request_id: Option<v1::RequestId>,
    timeout_ms: u32,
    limit: Option<Duration>,
) -> Result<(v1::OperationResult, Option<v1::ServedBy>), Failure> {
    let operation = v1::Operation { operation: Some(operation) };
    let slice = gateway.ring()?.slice_of(operation.key().expect("the operation has a key"));
    let batch = v1::Batch {
        shard: slice.0,
        operations: vec![operation],
        request_id,
        timeout_ms,
        ..Default::default()
    };
    let mut reply = gateway.execute_within(caller, &batch, limit).await?;
    Ok((reply.results.pop().ok_or_else(missing_result)?, reply.served_by))
}

fn missing_result() -> Failure {
    Failure::unknown_outcome("the shard's response does not contain the result of the operation")
}

/// Executes an atomic batch as one transaction.
async fn transact(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::KeyBatch,
    named_anchor: Option<&Anchor>,
    limit: Option<Duration>,
    ring: &ShardRing,
    scope: Scope<'_>,
) -> Result<v1::KeyBatchReply, Failure> {
    let salt = queues::id_salt(caller, &request, named_anchor);
    let v1::KeyBatch {
        mut operations,
        request_id,
        timeout_ms,
        lock_owner,
        coordinator_key,
        spread_adds,
        once,
        ..
    } = request;
    let request_id = request_id.filter(|id| id.session != 0).map(atomic_id);
    if !coordinator_key.is_empty() && request_id.is_some_and(|id| !id.coordinate_by_key) {
        return Err(Failure::invalid(
            "the request id of a batch with a coordinator_key must have coordinate_by_key set",
        ));
    }
    queues::assign_ids(gateway, caller, request_id.as_ref(), named_anchor, &salt, &mut operations);
    let committed: Vec<v1::OperationResult> = operations.iter().map(queues::committed_result).collect();
    let routed = for_routing(&operations).map_err(queue::invalid)?;
    // A range check has keys in all slices, so its outcome reports slice 0.
    let of_key =
        |operation: &v1::Operation| operation.key().map_or(SliceNumber::NONE, |key| ring.slice_of(key));
    let slices: Vec<SliceNumber> = routed.iter().map(of_key).collect();
    // No retry must find a request that is not recorded, so its coordinator may depend on the ring and the release.
    let is_free = coordinator_key.is_empty() && request_id.is_none() && caller.idempotency().is_none();
    let routed = if is_free { for_coordinator(&operations).map_err(queue::invalid)? } else { routed };
    let anchor = counters::anchor(gateway, caller, request_id.as_ref(), &operations, &spread_adds);
    let routed = anchor.map_or(routed, |anchor| vec![anchor].into());
    let restored = idempotency::restored_slices(gateway, caller).map(|slices| slices.count);
    let slice_count = restored.unwrap_or(ring.slice_count());
    let chosen = is_free.then(|| choose_coordinator(&routed, |key| ring.shard_of(key))).flatten();
    let named_key = chosen.unwrap_or(&coordinator_key);
    let slice = coordinator_slice(&routed, named_key, request_id.as_ref(), ring.placement(), slice_count);
    // A settle finds the position of a tag by a key that the client names, and a client does not know the keys of jobs
    // or of a counter's cells.
    let knows_keys = spread_adds.is_empty() && !operations.iter().any(v1::Operation::is_on_job);
    let is_by_key = request_id.is_none_or(|id| id.coordinate_by_key && knows_keys);
    let position = position_of_tag(&routed, ring).filter(|_| is_by_key);
    let position = position.or(restored.map(|count| slice.range(count).first()));
    let position = named_anchor.map(Anchor::position).or(position);
    drop(routed);
    if let Some(once) = &once {
        operations[once.position as usize].operation = None;
    }
    let request = v1::Transact {
        shard: position.map_or(slice, |position| SliceNumber::at(position, ring.slice_count())).0,
        operations,
        request_id,
        timeout_ms,
        lock_owner,
        trace: false,
        position,
        standby_epoch: 0,
        copies_leases: false,
        spread_adds,
        total: None,
        once,
        from_snapshot: false,
    };
    let results = gateway.execute_part(caller, &request, limit, scope).await?.results;
    // Only a transaction of gets has results.
    let mut results = results.into_iter().chain(committed);
    let outcomes = slices.into_iter().map(|slice| {
        let outcome = results.next().map(Outcome::Result);
        v1::KeyOutcome { shard: slice.0, outcome, stale_at: 0 }
    });
    Ok(v1::KeyBatchReply { outcomes: outcomes.collect(), lock_owner: None })
}

/// The position of an atomic batch that is inside one hash tag. Another shard may own the start of its slice.
fn position_of_tag(operations: &[v1::Operation], ring: &ShardRing) -> Option<u64> {
    let keys = operations.iter().filter_map(v1::Operation::key).map(|key| &key[..]);
    let ranges = operations.iter().filter_map(|operation| {
        let Some(Kind::CheckRange(range)) = &operation.operation else { return None };
        Some((&range.start[..], &range.end[..]))
    });
    ring.placement().position_of_tag(keys, ranges)
}

/// Returns the slice whose shard coordinates an atomic batch. That shard records the request id, so the slice depends
/// only on the request, and a retry through any node reaches the same shard. By default the request id determines the
/// slice, so that a settle request can find it.
fn coordinator_slice(
    operations: &[v1::Operation],
    named_key: &Bytes,
    request_id: Option<&v1::RequestId>,
    placement: KeyPlacement,
    slice_count: u32,
) -> SliceNumber {
    if let Some(id) = request_id.filter(|id| !id.coordinate_by_key) {
        return session_slice(id, slice_count);
    }
    let key = Some(named_key).filter(|key| !key.is_empty()).or_else(|| coordinator_key(operations));
    let key = key.expect("a validated batch has a key or a range");
    // Hash tags are turned on only while no write names a tagged key. Any other write may be retried across that
    // change, so its coordinator must not depend on the placement.
    let has_tagged_key = operations.iter().filter_map(v1::Operation::key).any(|key| hash_tag(key).is_some());
    let placement = if has_tagged_key || !idempotency::has_writes(operations) {
        placement
    } else {
        KeyPlacement::WholeKey
    };
    SliceNumber(placement.slice_of(key, slice_count))
}

/// Executes a batch that is not atomic.
async fn execute_by_slice(
    gateway: &Gateway,
    caller: &Caller,
    mut request: v1::KeyBatch,
    limit: Option<Duration>,
) -> Result<v1::KeyBatchReply, Failure> {
    let consistency = v1::Consistency::try_from(request.consistency);
    let needs_one_instant =
        matches!(consistency, Ok(v1::Consistency::Linearizable | v1::Consistency::Available))
            && request.operations.len() > 1
            && request.operations.iter().all(is_get);
    if matches!(consistency, Ok(v1::Consistency::PerKey)) {
        request.set_consistency(v1::Consistency::Linearizable);
    }
    let v1::KeyBatch { ref operations, request_id, timeout_ms, .. } = request;
    let deadline = gateway.deadline(timeout_ms, limit);
    let mut audited = AuditedBatch::new(gateway.auditor(), caller, operations);
    let outcomes = &mut audited.outcomes;
    let claimed = idempotency::claim_batch(gateway, caller, operations, request_id, deadline).await;
    let caller = &claimed.inspect_err(|failure| {
        outcomes.insert_error(SliceNumber::NONE, &Vec::from_iter(0..operations.len()), failure)
    })?;
    match needs_one_instant {
        true => Box::pin(batch_gets::read(gateway, caller, &request, deadline, outcomes)).await?,
        false => send_parts(gateway, caller, &request, deadline, outcomes, &Answers::default()).await?,
    }
    Ok(audited.into_reply())
}

/// Executes the operations that have no outcome yet, in rounds: a part whose hash range has moved is planned again.
pub(super) async fn send_parts(
    gateway: &Gateway,
    caller: &Caller,
    request: &v1::KeyBatch,
    deadline: Deadline,
    outcomes: &mut Outcomes,
    answers: &Answers,
) -> Result<(), Failure> {
    let v1::KeyBatch { ref operations, request_id, consistency, .. } = *request;
    let mut ring = gateway.ring()?;
    let identity = match caller.idempotency() {
        Some(_) => Identity::IdempotencyKey,
        None if request_id.is_some_and(|id| id.session != 0) => Identity::RequestId,
        None => Identity::None,
    };
    let plan = Plan::new(operations, identity);
    let mut parts = match idempotency::restored_slices(gateway, caller) {
        Some(slices) => plan.parts_by(&ring, |key| slices.of_key(key)),
        None => plan.parts(&ring),
    };
    parts.retain_mut(|part| {
        part.positions.retain(|position| !outcomes.has_outcome(*position));
        !part.positions.is_empty()
    });
    // A slice's record decides how its writes fail, because this node may know another feature version than the node of
    // the first attempt. A shard rejects a receipt of the other mode as a reused key, and applies nothing.
    let modes = match gateway.meta().feature() >= Feature::SeparateFailures.version() {
        true => [Failures::Separate, Failures::Together],
        false => [Failures::Together, Failures::Separate],
    };
    for failures in modes {
        let (caller, mut of_other_mode) = (&idempotency::for_parts(caller, failures), Vec::new());
        let sender = Sender {
            clock: gateway.runtime(),
            deadline,
            batch: request,
            caller,
            falls_back: gateway.backend().reads_fall_back(),
            send: |caller: Caller, mut batch: v1::Batch, left: Duration| async move {
                if batch.consistency != consistency {
                    gateway.count_fallback_read();
                }
                batch.prove = answers.prove && batch.consistency == consistency;
                let reply = gateway.execute_part(&caller, &batch, Some(left), Scope::Part).await;
                reply.inspect(|reply| answers.proofs.borrow_mut().push(reply.proof))
            },
        };
        while !parts.is_empty() {
            let (round, mut moved, mut divided) = (std::mem::take(&mut parts), Vec::new(), Vec::new());
            let finish = |part: batch_plan::Part, result: Result<PartReply, Failure>| match result {
                Ok(reply) => outcomes.insert_part(&part, reply),
                Err(failure) if failure.code == ErrorCode::RangeMoved => {
                    match plan.after_move(&part, &failure) {
                        Next::Send(replacements) => parts.extend(replacements),
                        Next::Refit => moved.push((part, failure)),
                        Next::Divide => divided.push(part),
                    }
                }
                Err(failure) => {
                    // The new parts overwrite the outcomes of their operations.
                    parts.extend(plan.after_failure(&part, &failure, failures));
                    let may_have_other_mode =
                        failure.idempotency_key_reused && part.record == Record::OfBatch;
                    outcomes.fail_part(&part, failure);
                    of_other_mode.extend(may_have_other_mode.then_some(part));
                }
            };
            sender.send_all(&ring, round, finish).await;
            for part in divided {
                match Box::pin(apply_divided(gateway, caller, request, &part, deadline)).await {
                    Ok(reply) => outcomes.insert_reply(part.slice, &part.positions, reply),
                    Err(failure) => outcomes.fail_part(&part, failure),
                }
            }
            let Some((_, failure)) = moved.first() else { continue };
            let newer = gateway.ring_after(failure.clone(), deadline).await;
            for (part, _) in moved {
                match &newer {
                    Ok(newer) => parts.extend(plan.fit(newer, part)),
                    Err(failure) => outcomes.fail_part(&part, failure.clone()),
                }
            }
            ring = newer.unwrap_or(ring);
        }
        parts = of_other_mode;
    }
    Ok(())
}

/// Applies a part that has a request id, and whose writes no shard can execute together.
async fn apply_divided(
    gateway: &Gateway,
    caller: &Caller,
    request: &v1::KeyBatch,
    part: &batch_plan::Part,
    deadline: Deadline,
) -> Result<v1::BatchReply, Failure> {
    let batch = v1::Batch {
        operations: part.positions.iter().map(|position| request.operations[*position].clone()).collect(),
        request_id: request.request_id,
        timeout_ms: to_milliseconds(deadline.left(gateway.runtime())?).max(1),
        ..Default::default()
    };
    divided_writes::apply(gateway, caller, batch).await
}

/// Divides a hash range by shard, in ring order, and assigns each operation at `positions` to the part that contains
/// its key. A part may have no operations.
pub(super) fn divide(
    ring: &ShardRing,
    range: HashRange,
    positions: &[usize],
    operations: &[v1::Operation],
) -> Vec<(HashRange, Part<v1::Operation>)> {
    let empty = |(_, range): (ShardNumber, HashRange)| {
        (range, Part { positions: Vec::new(), operations: Vec::new() })
    };
    let mut parts: Vec<_> = ring.parts(range).map(empty).collect();
    for position in positions {
        let operation = &operations[*position];
        let at = ring.position(key_of(operation));
        let index = parts.partition_point(|(range, _)| range.last() < at);
        parts[index].1.positions.push(*position);
        parts[index].1.operations.push(operation.clone());
    }
    parts
}

/// The key of an operation in a validated batch that is not atomic.
pub(super) fn key_of(operation: &v1::Operation) -> &[u8] {
    operation.key().expect("only an atomic batch passes validation with an operation that has no key")
}

pub(super) fn is_get(operation: &v1::Operation) -> bool {
    matches!(operation.operation, Some(Kind::Get(_)))
}

/// Validates a batch before it is split. After the split, some shards could apply their parts of an invalid batch, and
/// some mistakes would not be visible to any shard.
fn validate(request: &v1::KeyBatch) -> Result<(), Failure> {
    let v1::KeyBatch { operations, atomic, lock, lock_owner, coordinator_key, .. } = request;
    let invalid = |message: &str| Err(Failure::invalid(message));
    let locks_ranges = lock.as_ref().is_some_and(|lock| !lock.ranges.is_empty());
    if (operations.is_empty() && !locks_ranges) || operations.len() > BATCH_OPERATIONS_MAX {
        let count = operations.len();
        return invalid(&format!(
            "a batch must have 1 to {BATCH_OPERATIONS_MAX} operations, but has {count}"
        ));
    }
    match (operations.iter().filter(|it| it.operation.is_none()).count(), request.spread_adds.len()) {
        (0, 0) => {}
        (_, 0) => return invalid("an operation in the batch is empty or not supported by this node"),
        _ if !atomic => {
            return invalid("a spread add is only allowed in an atomic batch; set atomic to true");
        }
        (empty, adds) if empty != adds => {
            return invalid("a batch must have one empty operation for each spread add");
        }
        _ => {}
    }
    if let Some(lock) = lock {
        if *atomic || !operations.iter().all(is_get) {
            return invalid("a batch with lock must contain only gets, and must not be atomic");
        }
        if request.consistency != v1::Consistency::Linearizable as i32 {
            return invalid("a batch with lock must use linearizable consistency");
        }
        if lock.release && lock.owner.is_none_or(|owner| owner.id == 0) {
            return invalid("a release must name the owner of the locks");
        }
    }
    if !atomic && (lock_owner.is_some() || !coordinator_key.is_empty()) {
        return invalid(
            "a lock owner or a coordinator key is only allowed in an atomic batch; set atomic to true",
        );
    }
    if !atomic && operations.iter().any(v1::Operation::is_on_job) {
        return invalid("an operation on a job is only allowed in an atomic batch; set atomic to true");
    }
    let is_check = |operation: &v1::Operation| matches!(operation.operation, Some(Kind::Check(_)));
    if !atomic && operations.iter().any(is_check) {
        return invalid("a check is only allowed in an atomic batch; set atomic to true");
    }
    let mut keys: Vec<&Bytes> = operations.iter().filter_map(v1::Operation::key).collect();
    if keys.len() < operations.len() && !atomic {
        return invalid("a range check is only allowed in an atomic batch; set atomic to true");
    }
    if !coordinator_key.is_empty() && !keys.contains(&coordinator_key) {
        return invalid("coordinator_key must be one of the batch's keys");
    }
    keys.sort_unstable();
    match keys.windows(2).any(|pair| pair[0] == pair[1]) {
        true => invalid("a batch must not contain the same key twice"),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;
    use krita_proto::ring::slice_of;

    use super::*;
    use crate::testing::{READER_TOKEN, SHARD_COUNT, key_on, run};

    fn operation(kind: Kind) -> v1::Operation {
        v1::Operation { operation: Some(kind) }
    }

    fn put_on(slice: u32) -> v1::Operation {
        operation(Kind::Put(v1::OperationPut { key: key_on(slice), ..Default::default() }))
    }

    fn add_on(slice: u32, delta: i64) -> v1::Operation {
        operation(Kind::Add(v1::OperationAdd { key: key_on(slice), delta, ..Default::default() }))
    }

    fn id(session: u64) -> v1::RequestId {
        v1::RequestId { session, sequence: 1, ..Default::default() }
    }

    fn id_by_key(session: u64) -> v1::RequestId {
        v1::RequestId { coordinate_by_key: true, ..id(session) }
    }

    #[test]
    fn coordinator_key_or_else_a_positive_add_selects_the_coordinator() {
        let payment = [put_on(1), add_on(2, -5), add_on(3, 5)];
        for id in (1..20).map(|session| Some(id_by_key(session))).chain([None]) {
            assert_eq!(
                coordinator_slice(&payment, &Bytes::new(), id.as_ref(), KeyPlacement::WholeKey, SHARD_COUNT)
                    .0,
                3
            );
            assert_eq!(
                coordinator_slice(&payment, &key_on(1), id.as_ref(), KeyPlacement::WholeKey, SHARD_COUNT).0,
                1
            );
        }
    }

    #[test]
    fn session_id_determines_the_coordinator_by_default() {
        let operations = [put_on(2), add_on(1, 5)];
        for session in 1..20_u64 {
            let expected = slice_of(&session.to_be_bytes(), SHARD_COUNT);
            assert_eq!(
                coordinator_slice(
                    &operations,
                    &Bytes::new(),
                    Some(&id(session)),
                    KeyPlacement::WholeKey,
                    SHARD_COUNT
                )
                .0,
                expected
            );
        }
    }

    #[test]
    fn atomic_batch_with_adds_is_one_transaction() {
        run("", async |server| {
            server.backend.respond(&v1::TransactReply::default());
            let (operations, lock_owner) =
                (vec![put_on(1), add_on(3, 5)], Some(v1::LockOwner { began_ms: 1, id: 2 }));
            let request = v1::KeyBatch {
                operations,
                atomic: true,
                lock_owner,
                request_id: Some(id(7)),
                ..Default::default()
            };
            assert_eq!(
                batch(&server.gateway(), &server.admin(), request, None).await.unwrap().outcomes.len(),
                2
            );
            let [sent] = &server.backend.messages::<v1::Transact>()[..] else { panic!("not one request") };
            let id = atomic_id(id(7));
            assert_eq!((sent.shard, sent.request_id), (session_slice(&id, SHARD_COUNT).0, Some(id)));
            assert_eq!(sent.lock_owner, lock_owner);
        });
    }

    #[test]
    fn shard_with_the_most_data_coordinates_a_batch_that_is_not_recorded() {
        run("", async |server| {
            server.backend.respond(&v1::TransactReply::default());
            let put = v1::OperationPut { key: key_on(1), value: "order".into(), condition: None };
            let operations = vec![add_on(3, 5), v1::Operation { operation: Some(Kind::Put(put)) }];
            let request = v1::KeyBatch { operations, atomic: true, ..Default::default() };
            batch(&server.gateway(), &server.admin(), request, None).await.unwrap();
            assert_eq!(server.backend.messages::<v1::Transact>()[0].shard, 1);
        });
    }

    #[test]
    fn coordinator_key_with_a_request_id_requires_coordinate_by_key() {
        run("", async |server| {
            let request = v1::KeyBatch {
                operations: vec![put_on(1)],
                atomic: true,
                request_id: Some(id(7)),
                coordinator_key: key_on(1),
                ..Default::default()
            };
            let failure = batch(&server.gateway(), &server.admin(), request, None).await.unwrap_err();
            assert_eq!(failure.code, ErrorCode::InvalidArgument);
        });
    }

    #[test]
    fn single_add_returns_the_sum_and_the_version() {
        run("", async |server| {
            let results = vec![v1::OperationResult { value: "-3".into(), version: 9, ..Default::default() }];
            server.backend.respond(&v1::BatchReply { results, ..Default::default() });
            let request = v1::OperationAdd { key: key_on(2), return_value: true, ..Default::default() };
            assert_eq!(
                add(&server.gateway(), &server.admin(), request, None, 0, None).await.unwrap(),
                (Some(-3), 9)
            );
        });
    }

    #[test]
    fn batch_with_a_denied_add_reaches_no_shard() {
        run("", async |server| {
            let reader = server.authorizer.authenticate(READER_TOKEN).unwrap();
            let request = v1::KeyBatch { operations: vec![add_on(1, 1)], ..Default::default() };
            let failure = batch(&server.gateway(), &reader, request, None).await.unwrap_err();
            assert_eq!((failure.code, server.backend.executed()), (ErrorCode::PermissionDenied, vec![]));
        });
    }

    #[test]
    fn contradictory_options_are_rejected() {
        let get = operation(Kind::Get(v1::OperationGet { key: "a".into(), shared: false }));
        let gets = v1::KeyBatch { operations: vec![get], ..Default::default() };
        let lock = v1::KeyBatch { lock: Some(v1::LockRequest::default()), ..gets.clone() };
        assert!(validate(&gets).is_ok() && validate(&lock).is_ok());
        for request in [
            v1::KeyBatch { atomic: true, ..lock.clone() },
            v1::KeyBatch { operations: vec![put_on(1)], ..lock.clone() },
            v1::KeyBatch { operations: Vec::new(), ..lock.clone() },
            v1::KeyBatch { consistency: v1::Consistency::Any as i32, ..lock.clone() },
            v1::KeyBatch { lock: Some(v1::LockRequest { release: true, ..Default::default() }), ..lock },
            v1::KeyBatch { lock_owner: Some(v1::LockOwner::default()), ..gets.clone() },
            v1::KeyBatch { coordinator_key: "a".into(), ..gets.clone() },
            v1::KeyBatch { coordinator_key: "b".into(), atomic: true, ..gets },
        ] {
            assert!(validate(&request).is_err(), "{request:?}");
        }
    }
}
