//! Repairs the damage that was found: a value is fetched from a peer and written again, a snapshot replaces a damaged
//! state, and a checkpoint makes a damaged part of the log unnecessary.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Damage, Index, ReadError, ShardId, Store, value_checksum};
use krita_proto::v1;
use krita_raft::Suspicion;
use krita_runtime::{Runtime, TaskClass};

use crate::base::failure::Failure;
use crate::core::Core;
use crate::replica::responder::Responder;

/// Between looks at the damage that was found: what cannot be mended yet is found again and again.
const DAMAGE_INTERVAL: Duration = Duration::from_millis(100);

impl<R: Runtime> Core<R> {
    /// Repairs what is found in one log until the core ends.
    pub(crate) async fn watch_damages(self: Rc<Self>, store: Store<R>) {
        while !self.lifecycle.is_ending() {
            store.damaged().await;
            for damage in store.take_damages() {
                self.on_damage(&store, damage).await;
            }
            self.runtime.sleep(DAMAGE_INTERVAL).await;
        }
    }

    async fn on_damage(self: &Rc<Self>, store: &Store<R>, damage: Damage) {
        match damage {
            Damage::Value { shard, key, slot, corruption } => {
                let source = self.replicas.inspect(shard.0, |replica| replica.source.clone());
                if let Some(source) = source {
                    source.mend(&key, &slot, &corruption).await;
                }
            }
            Damage::State { shard, corruption } => {
                self.replication.suspects.suspect(shard.0, Suspicion::NeedsSnapshot, &corruption.to_string());
            }
            Damage::Log { shard, entries, corruption } => {
                tracing::error!(%shard, ?entries, %corruption, "a part of the log is corrupt");
                let last = entries.map_or(Index(0), |(_, last)| last);
                let meta = self.replicas.with_replica(shard.0, |replica| {
                    if last.0 > replica.applied.0 {
                        self.replication.suspects.suspect_replica(
                            replica,
                            Suspicion::NeedsSnapshot,
                            &corruption.to_string(),
                        );
                    }
                    let is_sound = replica.lifecycle().has_valid_state();
                    is_sound.then(|| replica.checkpoint_meta())
                });
                let Some(meta) = meta.flatten() else { return };
                // After that, a start does not read the damaged part.
                if let Err(error) = store.checkpoint(shard, meta).await {
                    tracing::warn!(%shard, %error, "cannot checkpoint past the corrupt part of the log");
                }
            }
        }
    }

    /// Another replica of a shard asks for a value that it cannot read.
    pub(crate) fn on_fetch_value(self: &Rc<Self>, request: v1::FetchValue, responder: Responder) {
        let shard = ShardId(request.shard);
        let store = self.replicas.inspect(request.shard, |replica| {
            // What is applied is committed, so a version names one value; but damage must not spread.
            (!replica.is_quarantined()).then(|| replica.store.clone())
        });
        let Some(store) = store.flatten() else {
            return responder.fail(&Failure::not_ready("this node has no usable replica of the shard"));
        };
        self.runtime.spawn(TaskClass::Foreground, "fetch-value", async move {
            let mut reply = v1::FetchValueReply::default();
            if let Ok(Some(slot)) = store.get(shard, &request.key).await
                && slot.version.0 == request.version
            {
                match store.value(shard, &request.key, &slot).await {
                    Ok(value) => {
                        let checksum = value_checksum(&request.key, &value);
                        reply = v1::FetchValueReply { found: true, value, checksum, damaged: false };
                    }
                    Err(error) => reply.damaged = matches!(error, ReadError::Corruption(_)),
                }
            }
            responder.message(&reply);
        });
    }
}
