//! Rebuilds the indexes that have text terms, one at a time, on the leader of shard 0.
//!
//! The shards build a replacement like any index. This module only decides when to take the next [`RebuildStep`]. Each
//! step is safe to repeat, so a new leader continues from the catalog.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use krita_node_machine::indexes::IndexId;
use krita_node_metadata::{Command, IndexCatalog, MetaState, RebuildStep, ShardNumber};
use krita_proto::v1;
use krita_runtime::Instant;

use crate::host::{MetaGroup, ShardRequests};

/// How long the shards keep an index after it was replaced, for the nodes whose metadata does not show that yet.
const REPLACED_KEPT: Duration = Duration::from_secs(30);

const SHARDS_AT_ONCE: usize = 256;
const PROGRESS_TIMEOUT_MS: u32 = 500;

/// What the leader remembers about rebuilds. Losing it only delays them.
#[derive(Default)]
pub(super) struct IndexRebuilds {
    /// When this leader first saw that each index had been replaced.
    replaced_at: BTreeMap<IndexId, Instant>,
}

impl IndexRebuilds {
    /// Takes at most one step. Returns whether the metadata changed.
    pub(super) async fn advance(
        &mut self,
        host: &(impl MetaGroup + ShardRequests),
        state: &MetaState,
        now: Instant,
        now_ms: u64,
    ) -> bool {
        let step = match (self.local_step(state.indexes(), now, now_ms), state.indexes().rebuild()) {
            (Some(step), _) => step,
            (None, Some((old, new))) if is_ready_everywhere(host, state, new.definition.id).await => {
                RebuildStep::Swap(old.definition.id)
            }
            (None, _) => return false,
        };
        host.try_command(&Command::RebuildIndex(step)).await
    }

    /// The next step that does not depend on the shards' progress.
    fn local_step(&mut self, catalog: &IndexCatalog, now: Instant, now_ms: u64) -> Option<RebuildStep> {
        self.replaced_at.retain(|id, _| !catalog.has_dropped(*id));
        for index in catalog.hidden().iter().filter(|index| index.definition.has_text_terms()) {
            self.replaced_at.entry(index.definition.id).or_insert(now);
        }
        if let Some((id, _)) = self.replaced_at.iter().find(|(_, at)| **at + REPLACED_KEPT <= now) {
            return Some(RebuildStep::Finish(*id));
        }
        let old = catalog.all().iter().find(|index| index.definition.has_text_terms())?;
        let start = RebuildStep::Start { id: old.definition.id, replacement_id: IndexId(now_ms) };
        catalog.rebuild().is_none().then_some(start)
    }
}

/// Whether every shard that owns keys has built the index, and every later owner will have.
///
/// A transfer waits until its target has the indexes that are ready on its source. One that overlaps the poll may have
/// passed that check before the index was ready, so the result is then false.
async fn is_ready_everywhere(
    host: &(impl MetaGroup + ShardRequests),
    state: &MetaState,
    id: IndexId,
) -> bool {
    let Some(shards) = settled_owners(state) else { return false };
    let polls = shards.iter().copied().map(|shard| async move {
        let request = v1::IndexProgress { shard: shard.0, timeout_ms: PROGRESS_TIMEOUT_MS };
        let reply = host.send_request(&request).await;
        reply.is_ok_and(|reply| reply.indexes.iter().any(|index| index.id == id.0 && index.ready))
    });
    let ready: Vec<bool> = stream::iter(polls).buffered(SHARDS_AT_ONCE).collect().await;
    !ready.contains(&false)
        && host.leader_state().is_some_and(|(_, state)| settled_owners(&state).as_ref() == Some(&shards))
}

/// The shards that own keys; `None` during a transfer.
fn settled_owners(state: &MetaState) -> Option<Vec<ShardNumber>> {
    state.transfers().next().is_none().then(|| state.map().ring().shards().map(|(shard, _)| shard).collect())
}
