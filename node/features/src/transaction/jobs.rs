//! Adapts the operations on jobs to one attempt, on the coordinator. It stores the jobs that are sent on its own shard
//! ([`krita_node_request::queue::placement`]), and finds out how the receipts of leased jobs are valid
//! ([`krita_node_request::queue::leased`]). The request id, digest and fingerprint remain the client's.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_request::queue::leased::LeasedUpdate;
use krita_node_request::queue::placement::Placed;
use krita_node_request::rejection::condition_failed;
use krita_node_request::validated::KeyOperation;
use krita_node_request::validated::transaction::Transaction;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;

use crate::transaction::attempt::{Attempt, AttemptResult};
use crate::transaction::gets::get_all;
use crate::transaction::host::{CoordinatorHost, timeout_ms};
use crate::transaction::lock_manager::conflict;
use crate::transaction::patches::run_with_patches;
use crate::transaction::prepare::{AttemptError, Request};
use crate::transaction::wire::STEP_TIMEOUT;

/// The most leased jobs that one request reads. Their bodies always fit in its response.
const JOBS_PER_READ: usize = 48;

/// Runs one attempt of a transaction that has operations on jobs, after `failures` earlier ones.
pub(super) async fn run_with_jobs<H: CoordinatorHost>(
    attempt: Attempt<'_, H>,
    failures: u32,
) -> AttemptResult {
    let Attempt { host, request, ring, id, .. } = attempt;
    let Request { shard, ref transaction, .. } = *request;
    let leased = transaction.leased_updates();
    let resolved = match failures > 0 && !leased.is_empty() {
        true => Some(Box::pin(resolve(&attempt, &leased)).await?),
        false => None,
    };
    let placed =
        transaction.place_sends(resolved.as_ref().unwrap_or(&transaction.operations), |fixed, jobs| {
            host.job_destination(&id, fixed, jobs).filter(|it| ring.shard_of(it.layout.prefix()) == shard)
        });
    let (operations, moved) = match placed {
        Some(Placed { operations, moved }) => (Some(operations), moved),
        None => (resolved, BTreeSet::new()),
    };
    let result = match operations {
        Some(operations) => run_adapted(attempt, operations).await,
        None => run_without_jobs(attempt).await,
    };
    // A prepare does not tell which operation of a job has failed, nor whether its condition was the client's.
    let is_ambiguous =
        |position| moved.contains(&position) || leased.iter().any(|it| it.position == position);
    result.map_err(|error| match &error {
        AttemptError::Stale { position } if is_ambiguous(*position) => AttemptError::Retry(conflict()),
        AttemptError::Rejected(failure)
            if failure.code == ErrorCode::ConditionFailed && is_ambiguous(failure.operation as usize) =>
        {
            AttemptError::Retry(conflict())
        }
        _ => error,
    })
}

/// Returns the operations with the conditions under which the receipts are valid, or rejects the first that is not.
/// A receipt never becomes valid again, so that needs no lock.
async fn resolve<H: CoordinatorHost>(
    attempt: &Attempt<'_, H>,
    leased: &[LeasedUpdate],
) -> Result<Vec<(usize, KeyOperation)>, AttemptError> {
    let Attempt { host, request, ring, .. } = *attempt;
    let mut operations = request.transaction.operations.clone();
    for updates in leased.chunks(JOBS_PER_READ) {
        let keys: BTreeSet<&Bytes> = updates.iter().flat_map(|update| &update.keys).collect_tree();
        let keys: Vec<&Bytes> = keys.into_iter().collect();
        let timeout_ms = timeout_ms(STEP_TIMEOUT.min(request.deadline.since(host.now())));
        // The keys of a job share a hash tag, so one batch reads them atomically.
        let read = get_all(ring, &keys, v1::Batch { timeout_ms, ..Default::default() }, |batch| async move {
            host.get(&batch).await
        });
        let results = match read.await {
            Ok(reply) if !reply.stale && reply.results.len() == keys.len() => reply.results,
            Ok(_) => {
                return Err(AttemptError::Retry(Failure::unavailable(
                    "no quorum confirmed the read of a job",
                )));
            }
            Err(failure) if failure.code == ErrorCode::InvalidArgument => return Err(failure.into()),
            Err(failure) => {
                return Err(AttemptError::Retry(Failure::unavailable(format!(
                    "cannot read a job: {}",
                    failure.message
                ))));
            }
        };
        for update in updates {
            let found =
                update.keys.each_ref().map(|key| &results[keys.binary_search(&key).expect("it was read")]);
            if !update.resolve(&mut operations, found.map(|it| it.version), &found[0].value) {
                return Err(AttemptError::Rejected(condition_failed(update.position, 0)));
            }
        }
    }
    Ok(operations)
}

async fn run_adapted<H: CoordinatorHost>(
    attempt: Attempt<'_, H>,
    operations: Vec<(usize, KeyOperation)>,
) -> AttemptResult {
    let (request, transaction) = (attempt.request, &attempt.request.transaction);
    let (ranges, counters) = (transaction.ranges.clone(), transaction.counters.clone());
    let adapted = request.adapted(Transaction { operations, ranges, counters, ..*transaction });
    let result = run_without_jobs(Attempt { request: &adapted, ..attempt }).await;
    request.absorb(&adapted);
    result
}

/// Runs one attempt whose operations on jobs, if it has any, are final.
pub(super) async fn run_without_jobs<H: CoordinatorHost>(attempt: Attempt<'_, H>) -> AttemptResult {
    match attempt.request.transaction.has_patches() {
        true => Box::pin(run_with_patches(attempt)).await,
        false => Box::pin(attempt.run()).await,
    }
}
