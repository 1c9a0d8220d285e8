//! Executes the parts of a plain REST or gRPC batch in rounds, on the core that received it. A part whose hash range
//! has moved is planned again, and the writes of a part that has failed are sent again alone.

use std::cell::RefCell;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::command::fingerprint::{Fingerprint, FingerprintId};
use krita_node_request::access::{Caller, Idempotency};
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::v1;

use crate::batches::divided;
use crate::batches::outcomes::Outcomes;
use crate::batches::plan::{Failures, Identity, Next, Plan, PlannedPart, Record};
use crate::batches::sender::{PartReply, Sender};
use crate::chain::Scope;
use crate::deadline::Deadline;
use crate::gateway::Gateway;
use crate::idempotency;

/// How long a shard stores the outcome of a write that was separated from a batch with a request ID. It far exceeds the
/// 10 minutes for which that ID may be retried.
const SEPARATED_RETAIN_MS: u32 = 24 * 60 * 60 * 1_000;

/// The shards' answers to one attempt to read.
#[derive(Default)]
pub(super) struct Answers {
    /// Whether the requests ask for proofs.
    pub(super) prove: bool,
    pub(super) proofs: RefCell<Vec<Option<v1::ReadProof>>>,
}

/// Executes the operations that have no outcome yet.
pub(super) async fn send_parts(
    gateway: &Gateway,
    caller: &Caller,
    request: &v1::KeyBatch,
    deadline: Deadline,
    outcomes: &mut Outcomes,
    answers: &Answers,
) -> Result<(), Failure> {
    let (mut ring, consistency) = (gateway.ring()?, request.consistency);
    let request_id = request.request_id.filter(|id| id.session != 0);
    let identity = match (caller.idempotency(), request_id) {
        (Some(_), _) => Identity::IdempotencyKey,
        (None, Some(_)) => Identity::RequestId,
        (None, None) => Identity::None,
    };
    let plan = Plan::new(&request.operations, identity);
    let mut parts = match idempotency::restored_slices(gateway.meta(), caller) {
        Some(slices) => plan.parts_by(&ring, |key| slices.of_key(key)),
        None => plan.parts(&ring),
    };
    parts.retain_mut(|part| {
        part.positions.retain(|position| !outcomes.has_outcome(*position));
        !part.positions.is_empty()
    });
    // A slice's record decides how its writes fail, because this node may know another feature version than the node of
    // the first attempt. A shard rejects a fingerprint of the other mode as a reused key, and applies nothing. A
    // session stores no mode, so the fingerprint of each write decides: this node cancels the writes that it may not
    // separate.
    let modes = match gateway.meta().feature() >= Feature::SeparateFailures.version() {
        true => [Failures::Separate, Failures::Together],
        false => [Failures::Together, Failures::Separate],
    };
    for failures in modes {
        let (separable, mut of_other_mode) = (failures == Failures::Separate, Vec::new());
        let caller = if separable { idempotency::for_separable_parts(caller) } else { caller.clone() };
        while !parts.is_empty() {
            // A request's fingerprint applies to all of its parts, so separated writes wait until no part has the ID.
            let has_id = request_id.is_some() && parts.iter().any(|part| part.record == Record::OfBatch);
            let round: Vec<PlannedPart> =
                parts.extract_if(.., |part| !has_id || part.record != Record::OfWrite).collect();
            let separated = request_id.filter(|_| round.iter().any(|part| part.record == Record::OfWrite));
            let cancels = separated.is_some() && !separable;
            let caller = match separated {
                Some(id) => caller.with_key(fingerprint_of_id(gateway, &caller, id), cancels),
                None => caller.clone(),
            };
            let sender = Sender {
                clock: gateway.runtime(),
                deadline,
                batch: request,
                request_id: request_id.map(|id| v1::RequestId { separable, ..id }),
                caller: &caller,
                falls_back: gateway.reads_fall_back(),
                send: |caller: Caller, mut batch: v1::Batch, left: Duration| async move {
                    if batch.consistency != consistency {
                        gateway.count_fallback_read();
                    }
                    batch.prove = answers.prove && batch.consistency == consistency;
                    let reply = gateway.execute_part(&caller, &batch, Some(left), Scope::Part).await;
                    reply.inspect(|reply| answers.proofs.borrow_mut().push(reply.proof))
                },
            };
            let (mut moved, mut divided) = (Vec::new(), Vec::new());
            let finish = |part: PlannedPart, result: Result<PartReply, Failure>| match result {
                Ok(reply) => outcomes.insert_part(&part, reply),
                Err(failure) if failure.code == ErrorCode::RangeMoved => {
                    match plan.after_move(&part, &failure, failures) {
                        Next::Send(replacements) => parts.extend(replacements),
                        Next::Refit => moved.push((part, failure)),
                        Next::Divide => divided.push(part),
                    }
                }
                // A canceled write keeps the error of its batch.
                Err(failure) if cancels && failure.settled => {}
                Err(failure) => {
                    // The new parts overwrite the outcomes of their operations.
                    parts.extend(plan.after_failure(&part, &failure, failures));
                    let is_reused = failure.idempotency_key_reused;
                    outcomes.fail_part(&part, failure);
                    of_other_mode.extend((is_reused && part.record == Record::OfBatch).then_some(part));
                }
            };
            sender.send_all(&ring, round, finish).await;
            for part in divided {
                let writes: Vec<_> =
                    part.positions.iter().map(|at| request.operations[*at].clone()).collect();
                let id = request_id.expect("only a part with a request ID is divided");
                match Box::pin(divided::apply(gateway, &caller, &writes, id, deadline)).await {
                    Ok(results) => outcomes.insert_results(&part.positions, results, 0),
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

/// Returns the fingerprint from which each write that was separated from a batch with a request ID derives its own. A
/// session has only one outcome per ID, and new sessions could not register after the client's limit. The batch's
/// outcome has already rejected a reused ID, so the digest is constant. Fingerprints are stored, so this must never
/// change.
pub(crate) fn fingerprint_of_id(gateway: &Gateway, caller: &Caller, id: v1::RequestId) -> Idempotency {
    Idempotency::Bound(Fingerprint {
        id: FingerprintId(((u128::from(id.session) << 64) | u128::from(id.sequence)).to_le_bytes()),
        digest: 1,
        retain_ms: SEPARATED_RETAIN_MS,
        token: gateway.chain().tag_of(caller),
    })
}
