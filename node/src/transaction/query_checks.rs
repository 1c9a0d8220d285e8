//! Checks the queries of a transaction on its coordinator, by running them again once every shard has locked their
//! ranges.
//!
//! No match in a locked range changes, so the shards together show one state, however many rounds a query takes. If a
//! lock ends early, the transaction has been aborted and cannot commit, whatever the check finds.

use bytes::Bytes;
use krita_node_api::rejection::condition_failed;
use krita_node_api::request::malformed;
use krita_node_api::request::transaction::ScannedRange;
use krita_node_base::failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::routing::RangeDigest;
use krita_proto::v1::{self, QueryOutput};
use krita_runtime::Instant;
use prost::Message as _;

use crate::transaction::host::{Host, HostExt as _, timeout_ms};
use crate::transaction::prepare::{AttemptError, Request};
use crate::transaction::wire::STEP_TIMEOUT;

/// Fails unless every query of the request still has its result. `transaction` is the number that holds the locks,
/// or 0.
pub(super) async fn check_queries(
    host: &impl Host,
    request: &Request,
    transaction: u64,
) -> Result<(), AttemptError> {
    check(host, request, transaction, None).await
}

/// Fails unless every query and every scan of the request has its result in the snapshot. A scan has the digest of a
/// query without options.
pub(super) async fn check_in_snapshot(
    host: &impl Host,
    request: &Request,
    snapshot: &v1::MomentReply,
) -> Result<(), AttemptError> {
    check(host, request, 0, Some(snapshot)).await
}

async fn check(
    host: &impl Host,
    request: &Request,
    transaction: u64,
    snapshot: Option<&v1::MomentReply>,
) -> Result<(), AttemptError> {
    let deadline = request.deadline.min(host.now() + STEP_TIMEOUT);
    let ranges = request.transaction.ranges.iter();
    for (position, checked) in ranges.filter(|(_, range)| range.is_query() || snapshot.is_some()) {
        match run_again(host, checked, transaction, snapshot, deadline).await {
            Ok(found) if found == checked.seen => {}
            Ok(_) => return Err(AttemptError::Rejected(condition_failed(*position, 0))),
            Err(failure) if failure.code == ErrorCode::InvalidArgument => return Err(failure.into()),
            Err(failure) => {
                let message = format!("cannot check a query of the transaction: {}", failure.message);
                return Err(AttemptError::Retry(Failure::unavailable(message)));
            }
        }
    }
    Ok(())
}

/// Summarizes the query's current result. It stops after one more item than the client saw.
async fn run_again(
    host: &impl Host,
    checked: &ScannedRange,
    transaction: u64,
    snapshot: Option<&v1::MomentReply>,
    deadline: Instant,
) -> Result<RangeDigest, Failure> {
    let asked = v1::Query::decode(checked.query.clone()).map_err(malformed)?;
    let output = if asked.output() == QueryOutput::Count { QueryOutput::Count } else { QueryOutput::Keys };
    let compared = if asked.items_max == 0 { u64::MAX } else { asked.items_max.into() };
    let compared = compared.min(checked.seen.keys.saturating_add(1));
    // Only the check's own range has been authorized and locked.
    let mut query = v1::Query {
        start: checked.range.start.clone(),
        end: checked.range.end.clone(),
        prefix: Bytes::new(),
        output: output.into(),
        consistency: v1::Consistency::Linearizable.into(),
        snapshot: snapshot.cloned(),
        check_types: false,
        for_check: true,
        transaction,
        ..asked
    };
    let mut found = RangeDigest::default();
    loop {
        if host.now() >= deadline {
            return Err(Failure::deadline());
        }
        query.items_max = u32::try_from(compared - found.keys).unwrap_or(u32::MAX);
        query.timeout_ms = timeout_ms(deadline.since(host.now()));
        let page = host.query(&query).await?;
        let check = page.check.filter(|_| !page.stale);
        let check = check.ok_or_else(|| Failure::unavailable("no quorum confirmed the read of a shard"))?;
        found += RangeDigest { keys: check.keys, digest: check.digest };
        if page.cursor.is_empty() || found.keys >= compared {
            return Ok(found);
        }
        query.cursor = page.cursor;
    }
}
