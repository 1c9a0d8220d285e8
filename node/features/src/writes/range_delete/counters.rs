//! Deletes the spread counters that a page of a range delete meets, each as one value. Since feature version 24.
//!
//! A batch would delete the cells below the bound, and keep one that an add has changed since, with its earlier amount.
//! So a counter survives whole if any cell is above the bound. Otherwise one transaction deletes all of its cells, also
//! those beyond the page. That transaction checks the cells' range, so it fails after any add, and if it arrives late.
//!
//! A counter with a hash tag has one cell, which is deleted like any key. So are keys that only look like cells: those
//! that share the cells' prefix with other keys, or are too many for one transaction.

use futures_util::stream::{self, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_proto::cells::Cells;
use krita_proto::error::ErrorCode;
use krita_proto::routing::{BATCH_OPERATIONS_MAX, RangeDigest, TRANSACTION_BYTES_MAX};
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use krita_runtime::Instant;

use super::{RangeDeleter, Requests, stale_listing};

/// One request deletes this many counters at a time. Each transaction involves every shard.
const COUNTERS_AT_ONCE: usize = 16;

/// An attempt is repeated only if cells have expired or were deleted since its listing.
const ATTEMPTS_MAX: usize = 3;

/// An upper bound on the bytes of a delete in a log entry, without its key.
const DELETE_BYTES_MAX: usize = 64;

/// A counter that lies wholly in the range.
pub(super) struct Counter {
    cells: Cells,
    /// The cells that the page has listed, ascending.
    listed: Vec<v1::ScanItem>,
}

/// Removes the cells from a page's ascending keys, and returns their counters.
///
/// # Errors
/// The range can omit cells of one of the counters.
pub(super) fn take(keys: &mut Vec<v1::ScanItem>, range: &KeyRange) -> Result<Vec<Counter>, Failure> {
    let mut counters: Vec<Counter> = Vec::new();
    for item in keys.extract_if(.., |item| is_spread(&item.key)) {
        let cells = Cells::of_cell(&item.key).expect("only cells are extracted");
        match counters.last_mut() {
            Some(last) if last.cells == cells => last.listed.push(item),
            _ => counters.push(Counter { cells, listed: vec![item] }),
        }
    }
    let is_whole =
        |cells: &Cells| range.contains(cells.prefix()) && (range.end.is_empty() || cells.end() <= range.end);
    match counters.iter().find(|counter| !is_whole(&counter.cells)) {
        None => Ok(counters),
        Some(divided) => Err(Failure::invalid(format!(
            "cannot delete only some cells of a spread counter: the range must include all keys with the prefix \
             \"{}\", or none",
            divided.cells.prefix().escape_ascii()
        ))),
    }
}

impl RangeDeleter {
    /// Deletes the counters that have no cell above `bound`. Returns the result of each write: its number of keys.
    pub(super) async fn delete_counters(
        &self,
        requests: &impl Requests,
        mut counters: Vec<Counter>,
        bound: u64,
        deadline: Instant,
    ) -> Vec<Result<u64, Failure>> {
        // These cost no request, so a page makes progress however many of them it has.
        counters.retain(|counter| counter.listed.iter().all(|cell| cell.version <= bound));
        let start_by = self.start_by(deadline);
        let deletes = counters.into_iter().map(|counter| async move {
            if self.runtime.now() > start_by {
                return vec![Err(Failure::deadline())];
            }
            match self.delete_counter(requests, &counter.cells, bound, deadline).await.transpose() {
                Some(result) => vec![result],
                None => Box::pin(self.delete_keys(requests, counter.listed, deadline)).await,
            }
        });
        let results: Vec<Vec<_>> = stream::iter(deletes).buffer_unordered(COUNTERS_AT_ONCE).collect().await;
        results.into_iter().flatten().collect()
    }

    /// Deletes all cells or none, and returns their number. Returns `None` if the keys only look like cells.
    async fn delete_counter(
        &self,
        requests: &impl Requests,
        cells: &Cells,
        bound: u64,
        deadline: Instant,
    ) -> Result<Option<u64>, Failure> {
        for _ in 0..ATTEMPTS_MAX {
            let Some(items) = self.list_cells(requests, cells, deadline).await? else { return Ok(None) };
            if items.is_empty() || items.iter().any(|cell| cell.version > bound) {
                return Ok(Some(0));
            }
            let transaction = deletion(cells, &items, &requests.ring(), self.timeout_ms(deadline)?);
            match requests.ask(&transaction).await {
                Ok(_) => return Ok(Some(items.len() as u64)),
                Err(failure) if failure.code == ErrorCode::ConditionFailed => {}
                Err(failure) => return Err(failure),
            }
        }
        Err(Failure::conflict("cannot delete a spread counter: its cells keep changing; retry later"))
    }

    /// Lists all cells of a counter. Returns `None` if the keys only look like cells.
    async fn list_cells(
        &self,
        requests: &impl Requests,
        cells: &Cells,
        deadline: Instant,
    ) -> Result<Option<Vec<v1::ScanItem>>, Failure> {
        let mut items: Vec<v1::ScanItem> = Vec::new();
        let mut cursor = String::new();
        loop {
            let query = v1::Query {
                start: cells.prefix().clone(),
                end: cells.end(),
                output: v1::QueryOutput::Keys.into(),
                items_max: BATCH_OPERATIONS_MAX as u32,
                cursor,
                // The delete checks that the range still has exactly these cells.
                consistency: v1::Consistency::PerKey.into(),
                timeout_ms: self.timeout_ms(deadline)?,
                ..Default::default()
            };
            let page = requests.ask(&query).await?;
            if page.stale {
                return Err(stale_listing());
            }
            items.extend(page.items);
            if !can_be_cells(&items) {
                return Ok(None);
            }
            if page.cursor.is_empty() {
                return Ok(Some(items));
            }
            cursor = page.cursor;
        }
    }
}

/// Whether the key is named like a cell of a counter without a hash tag.
fn is_spread(key: &[u8]) -> bool {
    Cells::of_cell(key).is_some_and(|cells| !cells.is_pinned())
}

/// Whether all keys are named like cells, none is a held lock, and one transaction can check and delete them.
fn can_be_cells(items: &[v1::ScanItem]) -> bool {
    let is_cell =
        |item: &v1::ScanItem| is_spread(&item.key) && item.deadline.is_none_or(|deadline| !deadline.lease);
    let bytes: usize = items.iter().map(|item| DELETE_BYTES_MAX + item.key.len()).sum();
    items.len() < BATCH_OPERATIONS_MAX && bytes <= TRANSACTION_BYTES_MAX && items.iter().all(is_cell)
}

/// The transaction that deletes `items`, if the counter has exactly these cells and versions. There must be one.
fn deletion(cells: &Cells, items: &[v1::ScanItem], ring: &ShardRing, timeout_ms: u32) -> v1::Transact {
    let mut seen = RangeDigest::default();
    items.iter().for_each(|cell| seen.add(&cell.key, cell.version));
    let check = Kind::CheckRange(v1::OperationCheckRange {
        start: cells.prefix().clone(),
        end: cells.end(),
        keys: seen.keys,
        digest: seen.digest,
        ..Default::default()
    });
    let deletes =
        items.iter().map(|cell| Kind::Delete(v1::OperationDelete { key: cell.key.clone(), condition: None }));
    let anchor = &items[0].key;
    v1::Transact {
        shard: ring.slice_of(anchor).0,
        position: Some(ring.position(anchor)),
        operations: deletes.chain([check]).map(|kind| v1::Operation { operation: Some(kind) }).collect(),
        timeout_ms,
        ..Default::default()
    }
}
