//! Reads or moves the total of a spread counter, on a coordinator. Any shard can have a cell, so both need every shard,
//! unless the counter's name has a hash tag.
//!
//! A **read** adds up the cells [at one instant](super::read_only), and locks nothing.
//!
//! A **move** is an ordinary transaction: it checks the cells' range, deletes the cells, and adds their sum to the
//! account. The check alone makes it strictly serializable, but would always fail beside a stream of adds. So each
//! attempt first takes an advisory lock on the range, with the priority that all attempts share. Younger adds wait for
//! it, and the older ones come to an end. The decision records the amount, so that a retry returns the same one.
//!
//! All cells have [one deadline](super::cells), but each shard reaches it by its own log time, and is read at its own
//! instant. So cells that are about to expire count only if a later snapshot shows that no shard has reached their
//! deadline. Otherwise the attempt is repeated until they are all gone. This includes a client's scan of exactly the
//! cells, if its transaction is validated. An absent root does not excuse that scan: the root may have expired first.
//! A transaction that reads a snapshot is not validated, so the [views](crate::snapshots) refuse such a scan instead.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::OperationOutcome;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::versions::version_at;
use krita_node_request::validated::counters::Total;
use krita_node_request::validated::transaction::{ScannedRange, Transaction};
use krita_node_request::validated::{Action, KeyOperation, KeyOperationExt as _};
use krita_node_shard::write_rules::Origin;
use krita_node_time::clock::AGREEMENT_MS;
use krita_proto::cells::{self, CELLS_MAX, Cells};
use krita_proto::counter::{self, AddError, Addition};
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::routing::{BATCH_OPERATIONS_MAX, RangeDigest, TRANSACTION_BYTES_MAX};
use krita_proto::sharding::{ShardNumber, SliceNumber};
use krita_proto::v1;
use krita_runtime::join_all;
use prost::Message as _;

use crate::transaction::attempt::{Attempt, AttemptResult};
use crate::transaction::host::{CoordinatorHost, timeout_ms};
use crate::transaction::lock_manager::conflict;
use crate::transaction::prepare::{AttemptError, Request};
use crate::transaction::read_only::{Source, at_one_instant};
use crate::transaction::wire::{STEP_TIMEOUT, fan_out, range_to_wire};

/// The lease of a move's first locks, in milliseconds. Adds wait this long if the coordinator crashes.
const LEASE_MS_MIN: u32 = 1_000;

/// The cells as one read has found them.
pub(super) struct Found {
    pub(super) items: Vec<v1::ScanItem>,
    total: i64,
    pub(super) range: ScannedRange,
}

/// Runs one attempt of a request for a total.
pub(super) async fn run_with_total<H: CoordinatorHost>(attempt: Attempt<'_, H>) -> AttemptResult {
    let request = attempt.request;
    let Total { cells, move_to } = request.transaction.counters.total().expect("the caller has checked");
    match move_to {
        None => read_total(&attempt, cells).await,
        Some(to) => move_total(attempt, cells, to).await,
    }
}

/// The results of a committed transaction: the recorded amount of a move, and otherwise none.
pub(super) fn moved_amount(request: &Request, recorded: &[OperationOutcome]) -> Vec<v1::OperationResult> {
    let amount = request.transaction.counters.total().and_then(|_| recorded.first()?.sum);
    amount.map(|amount| result_with(counter::format(amount))).into_iter().collect()
}

/// The counters whose total the transaction has read: it checks exactly their cells, and has found some.
pub(super) fn scanned_counters(transaction: &Transaction) -> impl Iterator<Item = Cells> {
    let ranges = transaction.ranges.iter().filter(|(_, it)| it.seen.keys > 0 && !it.is_query());
    ranges.filter_map(|(_, ScannedRange { range, .. })| {
        let cells = Cells::of(range.start.strip_suffix(b"{~")?).ok()?;
        (!cells.is_pinned() && cells.end() == range.end).then_some(cells)
    })
}

/// Fails while one of the [`scanned_counters`] may have partly expired. Once it is gone, the check of its range fails.
pub(super) async fn confirm_scans_are_whole<H: CoordinatorHost>(
    attempt: &Attempt<'_, H>,
) -> Result<(), AttemptError> {
    if attempt.deduplicate()?.is_some() {
        return Ok(());
    }
    for cells in scanned_counters(&attempt.request.transaction) {
        match read_cells(attempt.host, attempt.request, &cells, &Source::Current).await {
            Ok(found) => confirm_whole(attempt, &cells, &found).await?,
            // Keys without a total are no counter.
            Err(AttemptError::Rejected(_) | AttemptError::Fatal(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Fails if other cells may have expired before `found` was read. The clocks of the shards are assumed to agree.
async fn confirm_whole<H: CoordinatorHost>(
    attempt: &Attempt<'_, H>,
    cells: &Cells,
    found: &Found,
) -> Result<(), AttemptError> {
    let deadlines = found.items.iter().filter_map(|item| item.deadline);
    let soon_ms = deadlines.filter(|it| it.remaining_ms <= AGREEMENT_MS).map(|it| it.at_ms).min();
    let Some(at_ms) = soon_ms.filter(|_| !cells.is_pinned()) else { return Ok(()) };
    // A shard that has reported a key as expired has applied that log time. A later snapshot is above its version.
    match attempt.snapshots.share(&[HashRange::ALL], attempt.request.deadline).await {
        Ok(later) if later.reply().version < version_at(at_ms) => Ok(()),
        Ok(_) | Err(_) => {
            Err(AttemptError::Retry(Failure::unavailable("cannot read the total: the counter is expiring")))
        }
    }
}

async fn read_total<H: CoordinatorHost>(attempt: &Attempt<'_, H>, cells: &Cells) -> AttemptResult {
    let Attempt { host, request, .. } = *attempt;
    request.stages.enter("read");
    let read = async |source: &Source<H>| read_cells(host, request, cells, source).await;
    let positions = attempt.ring.placement().positions(cells.prefix(), &cells.end());
    let found = at_one_instant(attempt, &[positions], read).await?;
    confirm_whole(attempt, cells, &found).await?;
    let check = range_to_wire(&found.range).encode_to_vec();
    Ok(vec![result_with(counter::format(found.total)), result_with(check.into())])
}

async fn move_total<H: CoordinatorHost>(attempt: Attempt<'_, H>, cells: &Cells, to: &Bytes) -> AttemptResult {
    let Attempt { host, outages, request, id, ring, .. } = attempt;
    let Request { shard, ref transaction, .. } = *request;
    let (session, anchor) = (transaction.request, transaction.position);
    if host.with_shard(shard, |it| it.machine().remembered(anchor, session.id, session.digest))?.is_some() {
        // The attempt returns the outcome of the earlier copy, before it looks at any operation.
        return attempt.run().await;
    }
    host.check_owns(shard, HashRange::at(anchor))?;
    host.check(shard, Origin::Coordinator(transaction, &[]), [].iter())?;
    let parts: Vec<_> = ring.parts(ring.placement().positions(cells.prefix(), &cells.end())).collect();
    let shards = || parts.iter().map(|(shard, _)| *shard).chain([ring.shard_of(to)]);
    outages.check(&attempt, shards()).await?;
    // While a shard is down, the locks would stop the adds on all others in vain. This read finds that out first.
    request.stages.enter("read");
    match read_cells(host, request, cells, &Source::Current).await {
        // A sum of cells from different instants proves nothing.
        Ok(_) | Err(AttemptError::Rejected(_)) => {}
        Err(error) => return Err(error),
    }

    let owner = v1::LockOwner { began_ms: id.began_ms, id: id.number.max(1) };
    let result = async {
        request.stages.enter("lock");
        lock_cells(&attempt, cells, &parts, owner).await?;
        let found = read_cells(host, request, cells, &Source::Current).await?;
        confirm_whole(&attempt, cells, &found).await?;
        let resolved =
            request.adapted(Transaction { lock_owner: Some(owner), ..with_cells(transaction, to, found)? });
        let result = Attempt { request: &resolved, ..attempt }.run().await;
        // The client's request has no operations that could be reported as contended.
        resolved.contended.take();
        request.absorb(&resolved);
        result.map_err(|error| match error {
            // The only condition is the check of the range, which is not the client's.
            AttemptError::Rejected(failure) if failure.code == ErrorCode::ConditionFailed => {
                AttemptError::Retry(conflict())
            }
            error => error,
        })
    }
    .await;

    // A participant releases its advisory locks when it prepares, but a failed attempt may not have got that far.
    attempt.release_advisory_locks(owner, shards().filter(|_| result.is_err()));
    result
}

/// Takes advisory locks on the range of the cells, on all of its shards at once.
async fn lock_cells<H: CoordinatorHost>(
    attempt: &Attempt<'_, H>,
    cells: &Cells,
    parts: &[(ShardNumber, HashRange)],
    owner: v1::LockOwner,
) -> Result<(), AttemptError> {
    let Attempt { host, request, ring, .. } = *attempt;
    let lock = v1::LockRequest {
        owner: Some(owner),
        // The lease grows with the retries, so that it outlasts an attempt on a slow network too.
        lease_ms: LEASE_MS_MIN.max(timeout_ms(host.now().since(request.began))),
        ranges: vec![v1::LockRange { start: cells.prefix().clone(), end: cells.end() }],
        release: false,
    };
    let requests = parts.iter().map(|(_, part)| {
        let batch = v1::Batch {
            shard: SliceNumber::at(part.first(), ring.slice_count()).0,
            hash_range: Some(part.to_wire()),
            lock: Some(lock.clone()),
            timeout_ms: timeout_ms(STEP_TIMEOUT.min(request.deadline.since(host.now()))),
            ..v1::Batch::default()
        };
        fan_out(host, batch, Tenant::default())
    });
    match join_all(requests).await.into_iter().find_map(Result::err) {
        None => Ok(()),
        Some(failure) => {
            let message = format!("cannot lock the cells of the counter: {}", failure.message);
            Err(AttemptError::Retry(failure.retryable(message)))
        }
    }
}

/// Reads all cells.
pub(super) async fn read_cells<H: CoordinatorHost>(
    host: &H,
    request: &Request,
    cells: &Cells,
    source: &Source<H>,
) -> Result<Found, AttemptError> {
    let range = KeyRange { start: cells.prefix().clone(), end: cells.end() };
    let mut query = v1::Query { start: range.start.clone(), end: range.end.clone(), ..v1::Query::default() };
    let failed =
        |error: AddError| AttemptError::Rejected(Failure::new(error.code(), cells.total_message(error)));
    let unread = |reason: &str| {
        AttemptError::Retry(Failure::unavailable(format!("cannot read the cells of the counter: {reason}")))
    };
    let deadline = request.deadline.min(host.now() + STEP_TIMEOUT);
    let (mut items, mut seen) = (Vec::new(), RangeDigest::default());
    loop {
        if host.now() >= deadline {
            return Err(unread("a shard is slow"));
        }
        query.timeout_ms = timeout_ms(deadline.since(host.now()));
        let page = source.query(host, query.clone()).await.map_err(|failure| unread(&failure.message))?;
        // Check each page, so that long values do not accumulate.
        if page.items.iter().any(|item| counter::parse(&item.value).is_none()) {
            return Err(failed(AddError::NotAnInteger));
        }
        page.items.iter().for_each(|item| seen.add(&item.key, item.version));
        items.extend(page.items);
        if items.len() > CELLS_MAX {
            return Err(too_many_cells());
        }
        if page.cursor.is_empty() {
            break;
        }
        query.cursor = page.cursor;
    }
    let total = cells::total(items.iter().map(|item| &item.value[..])).map_err(failed)?;
    Ok(Found { items, total, range: ScannedRange { range, seen, query: Bytes::new() } })
}

/// Builds the transaction that moves what was found. Its request id, digest and fingerprint remain those of the client.
fn with_cells(request: &Transaction, to: &Bytes, found: Found) -> Result<Transaction, AttemptError> {
    let add =
        Action::Add { addition: Addition::new(found.total, None, None), return_value: false, ttl_ms: None };
    let deletes = found.items.into_iter().map(|item| (item.key, Action::Delete));
    // The add comes first, where `Transaction::counter_note` finds the amount.
    let writes = [(to.clone(), add)].into_iter().chain(deletes);
    let operations: Vec<_> =
        writes.map(|(key, action)| KeyOperation { key, action, condition: None }).enumerate().collect();
    let bytes: usize = operations.iter().map(|(_, operation)| operation.entry_bytes()).sum();
    if operations.len() > BATCH_OPERATIONS_MAX || bytes > TRANSACTION_BYTES_MAX {
        return Err(too_many_cells());
    }
    let ranges = vec![(operations.len(), found.range)];
    Ok(Transaction { operations, ranges, ..request.clone() })
}

fn too_many_cells() -> AttemptError {
    Failure::invalid("the counter's cells are too many or too long for one request: use a shorter name")
        .into()
}

fn result_with(value: Bytes) -> v1::OperationResult {
    v1::OperationResult { value, ..v1::OperationResult::default() }
}
