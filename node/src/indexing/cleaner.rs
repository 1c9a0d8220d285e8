//! Removes stale index entries, and the entries of dropped indexes.
//!
//! There are two ways to find stale entries. [`clean`] examines the keys that were just written, so its work is in
//! proportion to the writes. [`sweep`] walks all entries; it runs only if `clean` has missed writes, as after an
//! election. Both only find suspects: [`remove_if_stale`] checks each against its key's value, and the state machine
//! keeps any entry that a put has inserted again since that check.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_node_base::events;
use krita_node_base::failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::{IndexId, LiveIndexes};
use krita_node_replica::replica::indexing::{Event, Window};
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;

use crate::indexing::view::{Entries, IndexedView, PAGE_ITEMS_MAX};
use crate::indexing::worker::Worker;

/// The most entries in one page of a sweep.
const SWEEP_ENTRIES: usize = 256;

/// The approximate limit on the suspect entries that are collected before they are checked.
const SUSPECTS_MAX: usize = 4 * PAGE_ITEMS_MAX;

/// The task yields after sorting this many events.
const EVENTS_PER_SLICE: usize = 512;

/// Removes the entries that the writes of the current window have made stale.
pub(super) async fn clean(worker: &Worker) -> Result<(), Failure> {
    let now = worker.indexer.runtime.now();
    let Some(window) = worker.with_cleaning(|_, cleaning| cleaning.take_window(now))? else { return Ok(()) };
    let cleaned = clean_window(worker, window).await;
    if cleaned.is_err() {
        worker.with_cleaning(|indexes, cleaning| cleaning.miss(indexes))?;
    }
    cleaned
}

/// Checks one page of entries of the live indexes, and removes the stale ones.
pub(super) async fn sweep(worker: &Worker) -> Result<(), Failure> {
    let from = worker.with_cleaning(|_, cleaning| {
        cleaning.sweep_from.clone().unwrap_or_else(|| {
            worker.indexer.metrics.indexes.count_sweep();
            cleaning.start_sweep();
            Bytes::new()
        })
    })?;
    let (view, rest) = (worker.view()?, KeyRange { start: from, end: Bytes::new() });
    let (shard, term) = (worker.leader.shard().0, worker.leader.term().0);
    let next = view.definitions().find_map(|it| Some((it.id.0, it.id.entries().intersection(&rest)?)));
    let Some((index, range)) = next else {
        tracing::debug!(name: events::INDEXES_SWEPT, shard, term, "swept the indexes");
        return worker.with_cleaning(|_, cleaning| cleaning.sweep_from = None);
    };
    let page = view.page_of_entries(&range, SWEEP_ENTRIES).await?;
    drop(view);
    let count = page.items.len();
    let removal = remove_if_stale(worker, page.items).await;
    // A corrupt value must not stop the sweep. After any other failure, it repeats the page.
    let is_corrupt = removal.as_ref().is_err_and(|failure| failure.code == ErrorCode::Corruption);
    if is_corrupt {
        tracing::warn!(
            name: events::INDEX_PAGE_SKIPPED,
            shard, term, index, entries = count, "cannot check a page of index entries"
        );
    }
    if removal.is_ok() || is_corrupt {
        worker.with_cleaning(|_, cleaning| cleaning.sweep_from = Some(page.next.unwrap_or(range.end)))?;
    }
    removal
}

/// Removes a dropped index's entries, and then forgets the index. Without range tombstones, a call removes one batch.
pub(super) async fn purge(worker: &Worker, id: IndexId) -> Result<(), Failure> {
    if worker.indexer.meta.feature() >= Feature::RangeTombstones.version() {
        return worker.commit(IndexStep::Purge(id)).await.map(drop);
    }
    let (from, all) = (worker.with_cleaning(|_, cleaning| cleaning.purge_from.clone())?, id.entries());
    let range = if all.contains(&from) { KeyRange { start: from, ..all } } else { all };
    let view = worker.view()?;
    let page = view.page_of_entries(&range, PAGE_ITEMS_MAX).await?;
    let bytes = page.items.iter().map(Bytes::len).sum();
    remove(worker, view, page.items).await?;
    match page.next {
        Some(next) => worker.with_cleaning(|_, cleaning| cleaning.purge_from = next)?,
        None => drop(worker.commit(IndexStep::Forget(id)).await?),
    }
    // On a full disk, a purge frees space, and must not wait.
    if worker.leader.inspect(|replica| worker.indexer.disk_space.rejection_of_values(replica).is_none())? {
        worker.leader.pace(bytes).await?;
    }
    Ok(())
}

/// Removes the stale entries of a window. It checks every entry that a key had before the window or got during it,
/// except those of the key's last write.
async fn clean_window(worker: &Worker, window: Window) -> Result<(), Failure> {
    let Window { before, events, .. } = window;
    let before = worker.view()?.with_keys(before);
    let indexes = before.indexes().clone();
    let (mut latest, mut replaced) = (BTreeMap::<&[u8], Entries>::new(), BTreeSet::new());
    for slice in events.chunks(EVENTS_PER_SLICE) {
        for event in slice {
            match event {
                Event::Written(key) => replaced.extend(latest.entry(&key[..]).or_default().drain(..)),
                Event::Inserted(entry) => {
                    latest.entry(key_of(&indexes, entry)).or_default().push(entry.clone())
                }
                Event::Rejected(entry) => replaced.extend([entry.clone()]),
            }
        }
        worker.indexer.runtime.pause().await;
    }
    // A put inserts its entries in sorted order, but one command can put a key several times.
    latest.values_mut().for_each(|entries| entries.sort_unstable());
    let is_latest = |entry: &Bytes| {
        latest.get(key_of(&indexes, entry)).is_some_and(|entries| entries.binary_search(entry).is_ok())
    };
    let mut suspects: Vec<Bytes> = replaced.into_iter().filter(|entry| !is_latest(entry)).collect();
    let keys: Vec<&[u8]> = latest.keys().copied().collect();
    let mut unread = &keys[..];
    while !unread.is_empty() {
        if before.source().store.space_pressure() > 1.0 {
            return Err(Failure::shed("the log needs the disk space that the cleaner's view pins"));
        }
        let replaced = before.entries_of(unread).await?;
        unread = &unread[replaced.len()..];
        suspects.extend(replaced.into_iter().flatten().filter(|entry| !is_latest(entry)));
        if suspects.len() >= SUSPECTS_MAX {
            remove_if_stale(worker, std::mem::take(&mut suspects)).await?;
        }
    }
    drop(before);
    remove_if_stale(worker, suspects).await
}

/// Removes those of the given entries that no longer match the current value of their key.
async fn remove_if_stale(worker: &Worker, mut suspects: Vec<Bytes>) -> Result<(), Failure> {
    let indexes = worker.view()?.indexes().clone();
    suspects.sort_by_cached_key(|entry| entry.slice_ref(key_of(&indexes, entry)));
    let mut unchecked = &suspects[..];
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
        remove(worker, view, stale).await?;
    }
    Ok(())
}

/// Proposes the removal of entries that are stale in the view.
async fn remove(worker: &Worker, view: IndexedView, entries: Vec<Bytes>) -> Result<(), Failure> {
    if entries.is_empty() {
        return Ok(());
    }
    let (checked, source) = (view.log_index(), view.into_source());
    let Outcome::Applied(results) =
        worker.commit(IndexStep::Remove { checked, entries: entries.clone() }).await?
    else {
        unreachable!("a removal always applies");
    };
    let rejected = entries.into_iter().zip(&results).filter(|(_, result)| !result.existed);
    let rejected: Vec<Bytes> = rejected.map(|(entry, _)| entry).collect();
    let removed = results.len() - rejected.len();
    worker.indexer.metrics.indexes.count_removed(removed);
    if !rejected.is_empty() {
        worker.with_cleaning(|indexes, cleaning| cleaning.retry(&source, indexes, rejected))?;
    }
    Ok(())
}

/// The data key of an entry. A malformed entry, or one of a dropped index, belongs to the empty key, which never
/// exists.
fn key_of<'a>(indexes: &LiveIndexes, entry: &'a [u8]) -> &'a [u8] {
    indexes.key_of(entry).unwrap_or_default()
}
