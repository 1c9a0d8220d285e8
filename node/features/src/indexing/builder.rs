//! Indexes the keys that a shard had before an index was added, one batch at a time.
//!
//! The position is replicated, so a new leader continues from it. A batch is read from a view that already has the
//! index. A write is therefore either visible to the builder, or has inserted its own entry, or both.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::index::{BuildBatch, IndexStep};
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::{IndexId, Phase};
use krita_node_request::metrics::table::Id;

use crate::indexing::worker::Worker;

/// Reads and commits the next batch.
pub(super) async fn build(worker: &Worker, id: IndexId) -> Result<(), Failure> {
    let Some((view, index)) = worker.view()?.only(id) else { return Ok(()) };
    let Phase::Building { next: from } = index.phase else { return Ok(()) };
    let view = view.for_build(&index.definition);
    let page = view.page_of_keys(&KeyRange { start: from.clone(), end: index.definition.keys().end }).await?;
    let keys = page.items.len() as u32;
    let bytes = page.items.iter().flatten().map(Bytes::len).sum();
    let spelling = if view.has_other_spelling() { krita_json::Spelling::Any } else { index.spelling };
    drop(view);
    let (next, entries) = (page.next.unwrap_or_default(), page.items.into_iter().flatten().collect());
    worker.commit(IndexStep::Build(BuildBatch { id, from, next, keys, entries, spelling })).await?;
    worker.indexer.metrics.add(Id::IndexKeysBuilt, keys.into());
    worker.leader.pace(bytes).await
}
