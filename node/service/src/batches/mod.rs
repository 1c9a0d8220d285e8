//! Executes a gRPC or REST batch over any keys, on the core that received it.
//!
//! | Batch | Modules |
//! |---|---|
//! | Any | `operations` validates it, `outcomes` collects its reply, and `audit` records a plain one |
//! | Atomic | `atomic` sends one transaction to the shard that `coordinator` chooses, or to one of the `anchors` |
//! | With `lock` | `locking` reads for update |
//! | Plain | `plan` divides it, `sender` sends the parts of each shard in one request, and `rounds` repeats both |
//! | Plain, of only gets | `gets` makes it show one point in time |
//! | Plain, below feature version 24 | `divided` applies writes under one request ID to several shards |

pub mod anchors;
mod atomic;
mod audit;
pub(crate) mod coordinator;
pub(crate) mod divided;
mod gets;
mod locking;
mod operations;
mod outcomes;
mod plan;
pub(crate) mod rounds;
mod sender;

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_request::metrics::{RequestMeter, is_served};
use krita_node_request::validated::lock::take_filters;
use krita_proto::counter;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;
use krita_proto::v1::operation::Operation as Kind;

use self::anchors::Anchor;
use self::atomic::transact;
use self::audit::AuditedBatch;
use self::operations::{is_get, validate};
use self::rounds::{Answers, send_parts};
use crate::chain::Scope;
use crate::gateway::Gateway;
use crate::idempotency;

/// Executes a batch. `limit` is the transport's timeout for the whole batch; the request's `timeout_ms` also applies.
///
/// # Errors
/// Nothing was applied, unless the error is an unknown outcome. If the batch is split by shard, the errors of the
/// shards are outcomes in the response instead.
pub async fn batch(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::KeyBatch,
    limit: Option<Duration>,
) -> Result<v1::KeyBatchReply, Failure> {
    anchored_batch(gateway, caller, request, None, limit).await
}

/// Like [`batch`]. An atomic batch is coordinated at `anchor`, if there is one.
pub async fn anchored_batch(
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
    let reply = meter.observe(execute_batch(gateway, caller, request, anchor, limit, &meter).await)?;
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
    meter: &RequestMeter,
) -> Result<v1::KeyBatchReply, Failure> {
    let ring = gateway.ring()?;
    let filters = if request.lock.is_some() { take_filters(&mut request.operations)? } else { Vec::new() };
    gateway.chain().admit_batch(caller, &request.operations, request.lock.as_ref(), &ring).await?;
    validate(&request)?;
    // A release needs no authorization here, because its keys only select shards. For a lock, each shard checks the
    // additional permissions.
    if !request.lock.as_ref().is_some_and(|lock| lock.release) {
        gateway.chain().authorize_batch(caller, &request.operations)?;
    }
    match request.lock.take() {
        Some(lock) if lock.release => locking::release(gateway, caller, request, lock, limit).await,
        Some(lock) => {
            locking::read_for_update(gateway, caller, request, lock, filters, limit, Scope::PartOf(meter))
                .await
        }
        None if request.atomic => {
            transact(gateway, caller, request, anchor, limit, Scope::Whole(meter)).await
        }
        None => execute_plain(gateway, caller, request, limit).await,
    }
}

/// Executes a single add. Returns the sum, if `return_value` is set, and the key's new version.
pub async fn add(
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
pub async fn write(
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

/// Executes a batch that is not atomic.
async fn execute_plain(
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
    let mut audited = AuditedBatch::new(gateway.chain(), caller, &*gateway.ring()?, operations);
    let outcomes = &mut audited.outcomes;
    let bound = gateway.bind_batch(caller, operations, request_id, deadline).await;
    let caller =
        &bound.inspect_err(|failure| outcomes.insert_error(&Vec::from_iter(0..operations.len()), failure))?;
    match needs_one_instant {
        true => Box::pin(gets::read(gateway, caller, &request, deadline, outcomes)).await?,
        false => send_parts(gateway, caller, &request, deadline, outcomes, &Answers::default()).await?,
    }
    Ok(audited.into_reply())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batches::coordinator::{atomic_id, session_slice};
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
    fn repeated_or_empty_key_is_rejected_before_a_batch_is_split() {
        let empty = operation(Kind::Put(v1::OperationPut::default()));
        for (second, start) in [(put_on(1), "a batch must not contain"), (empty, "operation 1: a key must")] {
            let request = v1::KeyBatch { operations: vec![put_on(1), second], ..Default::default() };
            assert!(validate(&request).unwrap_err().message.starts_with(start), "{start}");
        }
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
