//! Removes the stale index entries that no checkpoint will find, because their writes came before checkpoints began to
//! clean the shard. A shard needs this once.
//!
//! The leader walks all entries, and checks each against its key's value. The state machine keeps any entry that a put
//! has inserted again since that check.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::index::{CLEANED_BY_CHECKPOINTS, IndexStep};
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::LiveIndexes;
use krita_node_request::metrics::table::Id;
use krita_node_telemetry::events;
use krita_proto::error::ErrorCode;

use crate::indexing::view::{IndexedView, PAGE_ITEMS_MAX};
use crate::indexing::worker::Worker;

/// The most entries in one page of a sweep.
const SWEEP_ENTRIES: usize = 256;

/// How often entries are checked whose removal a concurrent put has prevented, before the page is read again.
const CHECKS_MAX: usize = 8;

/// Checks one page of entries of the live indexes, and removes the stale ones. After the last, it ends the sweep.
pub(super) async fn next_page(worker: &Worker) -> Result<(), Failure> {
    let start = || {
        worker.indexer.metrics.add(Id::IndexSweeps, 1);
        Bytes::new()
    };
    let from = worker.sweep_from.borrow_mut().get_or_insert_with(start).clone();
    let (view, rest) = (worker.view()?, KeyRange { start: from, end: Bytes::new() });
    let (shard, term) = (worker.leader.shard().0, worker.leader.term().0);
    let next = view.definitions().find_map(|it| Some((it.id.0, it.id.entries().intersection(&rest)?)));
    let Some((index, range)) = next else {
        tracing::debug!(name: events::INDEXES_SWEPT, shard, term, "swept the indexes");
        drop(view);
        return worker.commit(IndexStep::Cleaned(CLEANED_BY_CHECKPOINTS)).await.map(drop);
    };
    let page = view.page_of_entries(&range, SWEEP_ENTRIES).await?;
    drop(view);
    let count = page.items.len();
    let removal = remove_all_stale(worker, page.items).await;
    // A corrupt value must not stop the sweep. After any other failure, it repeats the page.
    let is_corrupt = removal.as_ref().is_err_and(|failure| failure.code == ErrorCode::Corruption);
    if is_corrupt {
        tracing::warn!(
            name: events::INDEX_PAGE_SKIPPED,
            shard, term, index, entries = count, "cannot check a page of index entries"
        );
    }
    if removal.is_ok() || is_corrupt {
        worker.sweep_from.replace(Some(page.next.unwrap_or(range.end)));
    }
    removal
}

async fn remove_all_stale(worker: &Worker, mut suspects: Vec<Bytes>) -> Result<(), Failure> {
    for _ in 0..CHECKS_MAX {
        suspects = remove_if_stale(worker, suspects).await?;
        if suspects.is_empty() {
            return Ok(());
        }
    }
    Err(Failure::unavailable("concurrent puts keep inserting the stale entries again"))
}

/// Removes those of the given entries that no longer match the current value of their key. Returns those that a put
/// may have inserted again.
async fn remove_if_stale(worker: &Worker, mut suspects: Vec<Bytes>) -> Result<Vec<Bytes>, Failure> {
    let indexes = worker.view()?.indexes().clone();
    suspects.sort_by_cached_key(|entry| entry.slice_ref(key_of(&indexes, entry)));
    let mut unchecked = &suspects[..];
    let mut rejected = Vec::new();
    while !unchecked.is_empty() {
        let view = worker.view()?;
        let by_key: Vec<&[Bytes]> = unchecked[..unchecked.len().min(PAGE_ITEMS_MAX)]
            .chunk_by(|a, b| key_of(&indexes, a) == key_of(&indexes, b))
            .collect();
        let keys: Vec<&[u8]> = by_key.iter().map(|entries| key_of(&indexes, &entries[0])).collect();
        let mut stale = Vec::new();
        for (entries, needed) in by_key.into_iter().zip(view.entries_of(&keys).await?) {
            stale.extend(entries.iter().filter(|entry| needed.binary_search(entry).is_err()).cloned());
            unchecked = &unchecked[entries.len()..];
        }
        rejected.extend(remove(worker, view, stale).await?);
    }
    Ok(rejected)
}

/// Proposes the removal of entries that are stale in the view. Returns those that the state machine has kept.
async fn remove(worker: &Worker, view: IndexedView, entries: Vec<Bytes>) -> Result<Vec<Bytes>, Failure> {
    if entries.is_empty() {
        return Ok(entries);
    }
    let checked = view.log_index();
    drop(view);
    let Outcome::Applied(results) =
        worker.commit(IndexStep::Remove { checked, entries: entries.clone() }).await?
    else {
        unreachable!("a removal always applies");
    };
    let rejected = entries.into_iter().zip(&results).filter(|(_, result)| !result.existed);
    let rejected: Vec<Bytes> = rejected.map(|(entry, _)| entry).collect();
    let removed = results.len() - rejected.len();
    worker.indexer.metrics.add(Id::IndexEntriesRemoved, removed as u64);
    Ok(rejected)
}

/// The data key of an entry. A malformed entry, or one of a dropped index, belongs to the empty key, which never
/// exists.
fn key_of<'a>(indexes: &LiveIndexes, entry: &'a [u8]) -> &'a [u8] {
    indexes.key_of(entry).unwrap_or_default()
}
