//! Indexes the keys that a shard had before an index was added, in paced batches.
//!
//! The position is replicated, so a new leader continues from it. A batch is read from a view that already has the
//! index. A write is therefore either visible to the builder, or has inserted its own entry, or both.

use krita_node_base::failure::Failure;
use krita_node_machine::command::index::{BuildBatch, IndexStep};
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::{IndexId, Phase};
use krita_runtime::Rate;

use crate::indexing::cleaner;
use crate::indexing::worker::Worker;

/// A core builds at most 100,000 keys, or 100 MB of values, per second. A key counts once for every two entries.
pub(super) const KEY_RATE: Rate = Rate::per_second(100_000);
const BYTE_RATE: Rate = Rate::per_second(100_000_000);

/// Reads and commits the next batch.
pub(super) async fn build(worker: &Worker, id: IndexId) -> Result<(), Failure> {
    // First clean any window that began before the index was added. For a key written earlier in such a window, the
    // window has neither the value nor the entry that a batch inserts. If the window also recorded the next write to
    // that key, the batch's stale entry would never be removed.
    worker.with_cleaning(|_, cleaning| cleaning.end_window_older_than(id))?;
    cleaner::clean(worker).await?;
    let Some((view, index)) = worker.view()?.only(id) else { return Ok(()) };
    let Phase::Building { next: from } = index.phase else { return Ok(()) };
    let page = view.page_of_keys(&KeyRange { start: from.clone(), end: index.definition.keys().end }).await?;
    let keys = page.items.len() as u32;
    let work = page.items.iter().map(|entries| entries.len().div_ceil(2).max(1) as u64).sum();
    let cost = KEY_RATE.cost(work).max(BYTE_RATE.cost(view.bytes_read()));
    let spelling = if view.has_other_spelling() { krita_json::Spelling::Any } else { index.spelling };
    drop(view);
    let (next, entries) = (page.next.unwrap_or_default(), page.items.into_iter().flatten().collect());
    worker.commit(IndexStep::Build(BuildBatch { id, from, next, keys, entries, spelling })).await?;
    worker.indexer.metrics.indexes.count_built(keys.into());
    worker.pace_bulk(cost).await;
    Ok(())
}
