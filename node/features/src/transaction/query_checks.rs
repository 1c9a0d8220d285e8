//! Checks the queries of a transaction on its coordinator, by running them again once every shard has locked their
//! ranges.
//!
//! No match in a locked range changes, so the shards together show one state, however many rounds a query takes. If a
//! lock ends early, the transaction has been aborted and cannot commit, whatever the check finds.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use krita_node_failure::Failure;
use krita_node_request::rejection::condition_failed;
use krita_node_request::validated::malformed;
use krita_node_request::validated::transaction::ScannedRange;
use krita_proto::error::ErrorCode;
use krita_proto::routing::RangeDigest;
use krita_proto::v1::{self, QueryOutput};
use krita_runtime::Instant;
use prost::Message as _;

use crate::transaction::host::{CoordinatorHost, timeout_ms};
use crate::transaction::prepare::{AttemptError, Request};
use crate::transaction::read_only::Source;
use crate::transaction::wire::STEP_TIMEOUT;

/// The most ranges of a read-only transaction that are checked at a time.
const RANGES_AT_ONCE: usize = 8;

/// Fails unless every query of the request still has its result. `transaction` is the number that holds the locks,
/// or 0.
pub(super) async fn check_queries<H: CoordinatorHost>(
    host: &H,
    request: &Request,
    transaction: u64,
) -> Result<(), AttemptError> {
    let queries = request.transaction.ranges.iter().filter(|(_, range)| range.is_query());
    check(host, queries, transaction, &Source::Current, request.deadline.min(host.now() + STEP_TIMEOUT)).await
}

/// Fails unless every query and every scan of the request has its result in `source`. A scan has the digest of a query
/// without options.
pub(super) async fn check_ranges<H: CoordinatorHost>(
    host: &H,
    request: &Request,
    source: &Source<H>,
) -> Result<(), AttemptError> {
    let ranges = request.transaction.ranges.chunks(1);
    let checks = ranges.map(|range| check(host, range.iter(), 0, source, request.deadline));
    stream::iter(checks).buffered(RANGES_AT_ONCE).try_collect().await
}

async fn check<'a, H: CoordinatorHost>(
    host: &H,
    ranges: impl Iterator<Item = &'a (usize, ScannedRange)>,
    transaction: u64,
    source: &Source<H>,
    deadline: Instant,
) -> Result<(), AttemptError> {
    for (position, checked) in ranges {
        match run_again(host, checked, transaction, source, deadline).await {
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
async fn run_again<H: CoordinatorHost>(
    host: &H,
    checked: &ScannedRange,
    transaction: u64,
    source: &Source<H>,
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
        query.timeout_ms = timeout_ms(STEP_TIMEOUT.min(deadline.since(host.now())));
        let page = source.query(host, query.clone()).await?;
        let check = page.check.ok_or_else(|| Failure::unavailable("the page has no check"))?;
        found += RangeDigest { keys: check.keys, digest: check.digest };
        if page.cursor.is_empty() || found.keys >= compared {
            return Ok(found);
        }
        query.cursor = page.cursor;
    }
}
