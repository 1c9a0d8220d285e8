//! Adapts the operations on jobs to one attempt, on the coordinator: it stores the jobs that are sent on its own shard.
//! [`krita_node_api::queue::placement`] has the rules. The request id, digest and receipt remain those of the request.

use krita_node_api::queue::placement::Placed;
use krita_node_api::request::transaction::Transaction;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;

use crate::transaction::attempt::{Attempt, AttemptResult};
use crate::transaction::host::Host;
use crate::transaction::lock_manager::conflict;
use crate::transaction::patches::run_with_patches;
use crate::transaction::prepare::{AttemptError, Request};

/// Runs one attempt of a transaction that has operations on jobs.
pub(super) async fn run_with_jobs<H: Host>(attempt: Attempt<'_, H>) -> AttemptResult {
    let Attempt { host, request, ring, .. } = attempt;
    let Request { shard, ref transaction, .. } = *request;
    let placed = (host.feature() >= Feature::PlacedJobs.version()).then(|| {
        transaction.place_sends(|fixed| {
            host.job_destination(shard, fixed).filter(|it| ring.shard_of(it.layout.prefix()) == shard)
        })
    });
    let Some(Placed { operations, moved }) = placed.flatten() else { return run(attempt).await };
    let adapted = Request {
        transaction: Transaction { operations, ranges: transaction.ranges.clone(), ..*transaction },
        contended: request.contended.clone(),
        lost_races: request.lost_races.clone(),
        has_met_violation: request.has_met_violation.clone(),
        stages: request.stages.clone(),
        interest: request.interest.clone(),
        ..*request
    };
    let result = run(Attempt { request: &adapted, ..attempt }).await;
    request.contended.swap(&adapted.contended);
    request.lost_races.swap(&adapted.lost_races);
    request.has_met_violation.swap(&adapted.has_met_violation);
    // A prepare reports a changed key like a failed condition of the client.
    result.map_err(|error| match &error {
        AttemptError::Stale { position } if moved.contains(position) => AttemptError::Retry(conflict()),
        AttemptError::Rejected(failure)
            if failure.code == ErrorCode::ConditionFailed
                && moved.contains(&(failure.operation as usize)) =>
        {
            AttemptError::Retry(conflict())
        }
        _ => error,
    })
}

async fn run<H: Host>(attempt: Attempt<'_, H>) -> AttemptResult {
    match attempt.request.transaction.has_patches() {
        true => Box::pin(run_with_patches(attempt)).await,
        false => Box::pin(attempt.run()).await,
    }
}
