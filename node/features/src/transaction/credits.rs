//! Measures what a transaction frees, on its coordinator. Only a transaction that an exceeded quota would otherwise
//! reject pays for these reads. [`krita_node_request::storage_quotas`] has the rule.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_request::storage_quotas::Credit;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;

use crate::transaction::gets::get_all;
use crate::transaction::host::{RequestSender, timeout_ms};
use crate::transaction::prepare::{AttemptError, Request};
use crate::transaction::wire::STEP_TIMEOUT;

/// Reads the jobs that the transaction acknowledges, and the values that it replaces.
pub(super) async fn read_credits(
    host: &impl RequestSender,
    request: &Request,
    ring: &ShardRing,
) -> Result<Vec<Credit>, AttemptError> {
    let removals = request.transaction.removals();
    let keys: Vec<&Bytes> = removals.iter().map(|(_, key, _)| *key).collect();
    let timeout_ms = timeout_ms(STEP_TIMEOUT.min(request.deadline.since(host.now())));
    let template = v1::Batch { timeout_ms, ..v1::Batch::default() };
    let results = match get_all(ring, &keys, template, |batch| async move { host.get(&batch).await }).await {
        Ok(reply) => reply.results,
        // The values do not fit into one response, so the quota's rejection stands.
        Err(failure) if failure.code == ErrorCode::InvalidArgument => Vec::new(),
        Err(failure) => {
            let message = format!("cannot read the values that the transaction frees: {}", failure.message);
            return Err(AttemptError::Retry(Failure::unavailable(message)));
        }
    };
    let mut credits = Vec::with_capacity(results.len());
    for ((position, key, version), stored) in removals.into_iter().zip(results) {
        if stored.version != version {
            // The client must see a conflict or a lost job, which it handles differently from a quota.
            return Err(AttemptError::Stale { position });
        }
        credits.push(Credit::new(key, &stored.value));
    }
    Ok(credits)
}
