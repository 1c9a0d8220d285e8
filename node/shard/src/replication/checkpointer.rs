//! Checkpoints the shards of one core: when their log asks for it, for a manual compaction, and before a clean
//! shutdown.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, StreamExt};
use krita_engine::{LogError, LogMark, ShardId, Store};
use krita_node_metadata::node_of;
use krita_node_request::{Lifecycle, MetaView};
use krita_proto::feature::FEATURE_PREVIOUS;
use krita_proto::sharding::ShardNumber;
use krita_raft::{Index, Suspicion};
use krita_runtime::{Backoff, OwnedFuture, Runtime, join_all};

use crate::handles::ReplicaSet;
use crate::peers::Peers;
use crate::replica::Replica;
use crate::replication::retention::{Laggards, Member};
use crate::replication::suspects::SuspectTracker;

/// How often a log is asked whether a checkpoint is due.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The polling interval while nothing is written. It is longer because the check is expensive with many shards.
const POLL_INTERVAL_IDLE: Duration = Duration::from_millis(500);

/// The interval doubles after each failed round, up to this multiple, since a full disk stays full for a while.
const BACKOFF_MULTIPLE_MAX: u32 = 16;

/// The most concurrent checkpoints of one log. Each syncs a file and its directory, and the file system combines
/// concurrent syncs. Sequential checkpoints would need many more syncs, each of which delays the log's own writes.
const CONCURRENT_MAX: usize = 8;

/// How often a shard is polled while another checkpoint of it is in progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

/// Takes the checkpoints. The engine decides which shards are due.
pub struct Checkpointer {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
    suspects: Rc<SuspectTracker>,
    laggards: RefCell<Laggards>,
}

impl Checkpointer {
    pub fn new(
        runtime: Runtime,
        lifecycle: Rc<Lifecycle>,
        replicas: Rc<ReplicaSet>,
        meta: Rc<MetaView>,
        peers: Rc<Peers>,
        suspects: Rc<SuspectTracker>,
    ) -> Self {
        Self { runtime, lifecycle, replicas, meta, peers, suspects, laggards: RefCell::default() }
    }

    /// Takes the due checkpoints, until the core shuts down. It does not pause while more are due, because a
    /// garbage-collected segment is freed only after the checkpoints of many shards.
    pub fn run(self: Rc<Self>) -> OwnedFuture<()> {
        Box::pin(async move {
            let (mut seen, mut failures) = (Vec::new(), 0_u32);
            while !self.lifecycle.is_ending() {
                let marks: Vec<LogMark> = self
                    .replicas
                    .serving()
                    .iter()
                    .flat_map(|serving| &serving.logs)
                    .map(|log| log.store.log_mark())
                    .collect();
                let (mut is_any_taken, mut has_any_failed) = (false, false);
                for log in 0..marks.len() {
                    for is_taken in self.checkpoint_log(log).await {
                        is_any_taken |= is_taken;
                        has_any_failed |= !is_taken;
                    }
                }
                failures = if is_any_taken || !has_any_failed { 0 } else { failures + 1 };
                if !is_any_taken {
                    let is_idle = std::mem::replace(&mut seen, marks.clone()) == marks;
                    let interval = if is_idle { POLL_INTERVAL_IDLE } else { POLL_INTERVAL };
                    let backoff = Backoff::new(2 * interval, BACKOFF_MULTIPLE_MAX * interval);
                    self.runtime.sleep(if failures == 0 { interval } else { backoff.delay(failures) }).await;
                }
            }
        })
    }

    /// Waits for any checkpoint in progress, and then checkpoints the shard if it has changed.
    pub fn checkpoint_now<'a>(
        &'a self,
        store: &'a Store,
        shard: ShardId,
    ) -> LocalBoxFuture<'a, Result<(), LogError>> {
        Box::pin(async move {
            while store.is_busy(shard) && !self.lifecycle.is_ending() {
                self.runtime.sleep(BUSY_INTERVAL).await;
            }
            if !store.has_changed_since_checkpoint(shard) {
                return Ok(());
            }
            if !self.may_checkpoint(shard) {
                return Err(LogError::Refused(
                    "the replica is being replaced by a snapshot or removed".to_owned(),
                ));
            }
            self.checkpoint_shard(store, shard).await
        })
    }

    /// Checkpoints the shards that would make the next start slow, each at most once. The future may be dropped.
    pub fn before_shutdown(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let stores: Vec<Store> = self
                .replicas
                .serving()
                .iter()
                .flat_map(|serving| &serving.logs)
                .map(|log| log.store.clone())
                .collect();
            let of_log = async |store: &Store| {
                let checkpoint = |shard| async move {
                    if self.are_all_replicas_connected(shard) {
                        // A failure is logged, and only makes the next start slower.
                        let _ = self.checkpoint_now(store, shard).await;
                    }
                };
                stream::iter(store.checkpoints_before_shutdown())
                    .for_each_concurrent(CONCURRENT_MAX, checkpoint)
                    .await;
            };
            join_all(stores.iter().map(of_log)).await;
        })
    }

    /// Takes some of the log's due checkpoints concurrently, and returns whether each succeeded.
    async fn checkpoint_log(&self, log: usize) -> Vec<bool> {
        let store = self.replicas.serving().as_ref().map(|serving| serving.logs[log].store.clone());
        let Some(store) = store else { return Vec::new() };
        self.retain_entries(&store);
        // After a failure, the next round retries. If the log is poisoned, the node shuts down.
        // A held node keeps its format, for a rollback, and because the newest one proves that the hold has ended.
        if self.meta.feature() >= FEATURE_PREVIOUS && !store.copies_entries() {
            let upgraded = store.enable_entry_copies().await;
            self.replicas.task_failures().record(
                self.runtime.now(),
                "upgrade the format of a log",
                None,
                upgraded.as_ref().err(),
            );
            if let Err(error) = upgraded {
                tracing::warn!(%error, "cannot upgrade the format of a log; will retry");
            }
        }
        let mut due = BTreeSet::new();
        while due.len() < CONCURRENT_MAX {
            let next = store.checkpoint_due(|shard| {
                !due.contains(&shard) && self.may_checkpoint(shard) && !store.is_busy(shard)
            });
            let Some(shard) = next else { break };
            due.insert(shard);
        }
        let taken = due.into_iter().map(|shard| self.checkpoint_shard(&store, shard));
        join_all(taken).await.iter().map(Result::is_ok).collect()
    }

    /// Reports to the log which entries the other members of its shards may need. A report that has become outdated
    /// only retains more than necessary.
    fn retain_entries(&self, store: &Store) {
        let (mut laggards, now) = (self.laggards.borrow_mut(), self.runtime.now());
        for shard in store.shards() {
            let first = Index(store.first_index(shard).unwrap_or_default().0);
            self.replicas.inspect_stored(ShardNumber(shard.0), |replica| {
                let (followers, configuration) =
                    (replica.raft().status().followers, replica.raft().configuration());
                let members = configuration.all_voters().chain(configuration.learners.iter().copied());
                let needed = members.filter(|id| *id != replica.id()).filter_map(|id| {
                    let member = match followers.iter().find(|it| it.id == id).map(|it| it.matched) {
                        None if self.peers.is_connected(node_of(id).0) => Member::Reachable,
                        None | Some(Index(0)) => Member::Unreachable,
                        Some(index) => Member::Matched(index),
                    };
                    laggards.needed((replica.shard(), id), member, first, now)
                });
                store.retain_entries(shard, needed.map(|index| krita_engine::Index(index.0)));
            });
        }
        laggards.expire(now);
    }

    fn may_checkpoint(&self, shard: ShardId) -> bool {
        self.replicas.inspect_stored(ShardNumber(shard.0), |replica| replica.lifecycle().may_checkpoint())
            == Some(true)
    }

    /// Checkpoints a shard at its applied index. A failure is logged here.
    async fn checkpoint_shard(&self, store: &Store, shard: ShardId) -> Result<(), LogError> {
        let meta = self.replicas.inspect_stored(ShardNumber(shard.0), Replica::checkpoint);
        let meta = meta.ok_or(LogError::UnknownShard(shard))?;
        let written = store.checkpoint(shard, meta).await;
        self.replicas.task_failures().record(
            self.runtime.now(),
            "write a checkpoint",
            Some(shard.0),
            written.as_ref().err(),
        );
        // Any other error has its own remedy, such as a repair.
        let error = written.as_ref().err().filter(|it| matches!(it, LogError::Io(_) | LogError::DiskFull(_)));
        self.replicas.with_replica(ShardNumber(shard.0), |replica| {
            replica.progress.record_checkpoint(self.runtime.now(), error.map(ToString::to_string));
        });
        if let Err(error) = written {
            // After a failure, the log retains the data that the checkpoint would have freed. If the log is poisoned,
            // the node shuts down.
            tracing::warn!(shard = shard.0, %error, "checkpoint failed");
            if let LogError::Corruption(corruption) = &error {
                self.suspects.suspect(
                    ShardNumber(shard.0),
                    Suspicion::NeedsSnapshot,
                    &corruption.to_string(),
                );
            }
            return Err(error);
        }
        self.replicas.with_replica(ShardNumber(shard.0), Replica::update_log_start);
        Ok(())
    }

    /// Whether all other replicas of the shard are connected. After a restart, the entries that a checkpoint covers are
    /// gone. A replica that is down now would then need a snapshot of the whole shard instead of the entries that it
    /// has missed, which costs far more than replaying them.
    fn are_all_replicas_connected(&self, shard: ShardId) -> bool {
        let are_connected = self.replicas.inspect(ShardNumber(shard.0), |replica| {
            let mut others =
                replica.raft().configuration().members().into_iter().filter(|id| *id != replica.id());
            others.all(|id| self.peers.is_connected(node_of(id).0))
        });
        are_connected == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use krita_node_metadata::testing::{apply, support_all_features};
    use krita_node_metadata::{Command, MetaState};

    use super::*;
    use crate::handles::testing;
    use crate::replication::Replication;

    #[test]
    fn log_keeps_its_format_until_the_hold_ends() {
        testing::run(async |context| {
            context.serve(3).await;
            let checkpointer = Replication::new(&context.handles(), context.opener.clone()).checkpointer;
            let store = context.store();
            let format =
                || [store.inlines_values(), store.compresses(), store.has_slices(), store.copies_entries()];
            let before = format();
            assert!(!store.copies_entries());

            let mut state = MetaState::clone(&context.cluster(3).state);
            support_all_features(&mut state);
            for (to, kept) in [(FEATURE_PREVIOUS - 1, before), (FEATURE_PREVIOUS, [true; 4])] {
                let (_, expected) = state.feature();
                apply(&mut state, &Command::RaiseFeature { to, expected }).unwrap();
                context.meta.set(Arc::new(state.clone()));
                checkpointer.checkpoint_log(0).await;
                assert_eq!(format(), kept, "feature version {to}");
            }
        });
    }
}
