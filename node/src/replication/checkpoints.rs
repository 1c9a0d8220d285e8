//! Checkpoints outside the regular schedule of `background`: before a clean shutdown, and for a manual compaction. They
//! run on the core that owns the shard.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use krita_engine::{LogError, ShardId, Store};
use krita_runtime::Runtime;

use super::background::CHECKPOINTS_AT_ONCE;
use crate::core::Core;
use crate::meta::node_of;

/// How often a shard is polled while another checkpoint of it is in progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

/// Checkpoints a shard unless nothing has changed, after any checkpoint that is in progress.
pub(crate) async fn now<R: Runtime>(
    core: &Rc<Core<R>>,
    store: &Store<R>,
    shard: ShardId,
) -> Result<(), LogError> {
    while store.is_busy(shard) && !core.lifecycle.is_ending() {
        core.runtime.sleep(BUSY_INTERVAL).await;
    }
    if !store.has_changed_since_checkpoint(shard) {
        return Ok(());
    }
    if !core.may_checkpoint(shard) {
        return Err(LogError::Refused("the replica is being replaced by a snapshot or removed".to_owned()));
    }
    core.checkpoint_shard(store, shard).await
}

/// Checkpoints the shards that would make the next start slow, each at most once. The future may be dropped.
pub(crate) async fn before_shutdown<R: Runtime>(core: &Rc<Core<R>>) {
    let stores: Vec<Store<R>> = core
        .replicas
        .serving()
        .iter()
        .flat_map(|serving| &serving.logs)
        .map(|log| log.store.clone())
        .collect();
    let of_log = async |store: &Store<R>| {
        let checkpoint = |shard| async move {
            if are_all_replicas_connected(core, shard) {
                // A failure is logged, and only makes the next start slower.
                let _ = now(core, store, shard).await;
            }
        };
        stream::iter(store.checkpoints_before_shutdown())
            .for_each_concurrent(CHECKPOINTS_AT_ONCE, checkpoint)
            .await;
    };
    join_all(stores.iter().map(of_log)).await;
}

/// After a restart, the entries that a checkpoint covers are gone. A replica that is down now would then need a
/// snapshot of the whole shard instead of the entries that it has missed, which costs far more than replaying them.
fn are_all_replicas_connected<R: Runtime>(core: &Core<R>, shard: ShardId) -> bool {
    let are_connected = core.replicas.inspect(shard.0, |replica| {
        let mut others = replica.raft.configuration().members().into_iter().filter(|id| *id != replica.id);
        others.all(|id| core.peers.is_connected(node_of(id).0))
    });
    are_connected == Some(true)
}
