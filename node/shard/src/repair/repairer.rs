//! Repairs the corruption that reads and scrubbing find in the logs of one core.
//!
//! | Corrupt | Repair |
//! |---|---|
//! | a value | It is fetched from another replica and rewritten. |
//! | a block of a run | The [`RangeRepairer`] fetches its key range from another replica. |
//! | any other part of a run, or a checkpoint's file | It is rewritten from what the replica has. |
//! | a run below disk format 7 | The replica is quarantined until a snapshot replaces its state. |
//! | applied log entries | A checkpoint makes them unnecessary. |
//! | unapplied log entries | The replica is quarantined. |
//!
//! Data that the device fails to read may be intact, so [`ReadErrors`] decides on each quarantine.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Corruption, CorruptionReport, Index, ReadError, ShardId, Store, value_checksum};
use krita_node_request::Lifecycle;
use krita_node_request::responder::Responder;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{OwnedFuture, Runtime, TaskClass};

use crate::handles::ReplicaSet;
use crate::repair::ranges::{RangeRepairer, unusable};
use crate::replica::Replica;
use crate::replication::read_errors::ReadErrors;

/// The pause between rounds of repairs: corruption that cannot be repaired yet is reported repeatedly.
const REPAIR_INTERVAL: Duration = Duration::from_millis(100);

/// Repairs this core's replicas, and serves intact values to the replicas on other nodes.
pub struct Repairer {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    errors: Rc<ReadErrors>,
    ranges: Rc<RangeRepairer>,
}

impl Repairer {
    pub fn new(
        runtime: Runtime,
        lifecycle: Rc<Lifecycle>,
        replicas: Rc<ReplicaSet>,
        errors: Rc<ReadErrors>,
        ranges: Rc<RangeRepairer>,
    ) -> Self {
        Self { runtime, lifecycle, replicas, errors, ranges }
    }

    /// Repairs the corruption in one log until the core ends.
    pub fn run(self: Rc<Self>, store: Store) -> OwnedFuture<()> {
        Box::pin(async move {
            while !self.lifecycle.is_ending() {
                store.corruption_found().await;
                for damage in store.take_corruption_reports() {
                    self.repair(&store, damage).await;
                }
                self.runtime.sleep(REPAIR_INTERVAL).await;
            }
        })
    }

    /// Responds to another replica that cannot read its copy of a value or of a range.
    pub fn on_fetch_value(&self, request: v1::FetchValue, responder: Responder) {
        if let Some(repair) = request.repair {
            return self.ranges.serve(ShardNumber(request.shard), repair, responder);
        }
        let shard = ShardId(request.shard);
        let store = self.replicas.inspect(ShardNumber(request.shard), |replica| {
            // Applied entries are committed, so a version identifies one value. A corrupt state must not spread.
            (!replica.lifecycle().lacks_state()).then(|| replica.store().clone())
        });
        let Some(store) = store.flatten() else {
            return responder.fail(&unusable());
        };
        self.runtime.spawn(TaskClass::Foreground, "fetch-value", async move {
            let mut reply = v1::FetchValueReply::default();
            if let Ok(Some(slot)) = store.get(shard, &request.key).await
                && slot.version.0 == request.version
            {
                match store.value(shard, &request.key, &slot).await {
                    Ok(value) => {
                        let checksum = value_checksum(&request.key, &value);
                        reply = v1::FetchValueReply { found: true, value, checksum, ..Default::default() };
                    }
                    Err(error) => reply.damaged = matches!(error, ReadError::Corruption(_)),
                }
            }
            responder.message(&reply);
        });
    }

    async fn repair_state(&self, store: &Store, id: ShardId, corruption: &Corruption) {
        let shard = ShardNumber(id.0);
        if self.replicas.inspect(shard, |replica| replica.lifecycle().has_only_log) == Some(true) {
            // The leader may be of an earlier release, which sends a snapshot only to a suspect.
            if !store.has_slices() {
                self.replicas.with_replica(shard, |replica| self.errors.report(replica, corruption));
            }
            return;
        }
        if store.is_in_checkpoint_file(corruption) && self.ranges.rewrite_checkpoint(shard).await {
            return tracing::warn!(shard = shard.0, %corruption, "replaced a corrupt checkpoint file");
        }
        // The mark cancels the split, whose source still has all keys.
        let is_only_seed = |replica: &Replica| {
            replica.group().is_alone()
                && replica.machine().data().is_some_and(|it| it.ownership().awaits_first_range())
        };
        if self.replicas.inspect(shard, is_only_seed) == Some(true)
            || !store.locate_damage(id, corruption).await
        {
            self.replicas.with_replica(shard, |replica| self.errors.report(replica, corruption));
        } else if !store.damaged_ranges(id).is_empty() {
            self.replicas.inspect(shard, |replica| self.ranges.start(replica));
        }
    }

    async fn repair(&self, store: &Store, damage: CorruptionReport) {
        match damage {
            CorruptionReport::Value { shard, key, slot, corruption } => {
                let source = self.replicas.inspect(ShardNumber(shard.0), |replica| replica.source().clone());
                if let Some(source) = source {
                    source.repair_from_peers(&key, &slot, &corruption).await;
                }
            }
            CorruptionReport::State { shard, corruption } => {
                self.repair_state(store, shard, &corruption).await
            }
            CorruptionReport::Log { shard, entries, corruption } => {
                let range = entries.map(|(first, last)| format!("{} to {}", first.0, last.0));
                tracing::error!(%shard, entries = range, %corruption, "a part of the log is corrupt");
                let last = entries.map_or(Index(0), |(_, last)| last);
                let meta = self.replicas.with_replica(ShardNumber(shard.0), |replica| {
                    if last.0 > replica.applied().0 {
                        self.errors.report(replica, &corruption);
                    }
                    replica.lifecycle().has_valid_state().then(|| replica.checkpoint())
                });
                let Some(meta) = meta.flatten() else { return };
                // After the checkpoint, recovery does not read the corrupt entries.
                if let Err(error) = store.checkpoint(shard, meta).await {
                    tracing::warn!(%shard, %error, "cannot checkpoint past the corrupt part of the log");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;

    use super::*;
    use crate::handles::testing::{self, Responses, TestContext};
    use crate::replication::checkpointer::Checkpointer;
    use crate::replication::snapshot_sender::SnapshotSender;

    async fn repairer(context: &TestContext) -> Repairer {
        context.serve(3).await;
        let handles = context.handles();
        let runtime = || context.runtime.clone();
        let lifecycle = || context.lifecycle.clone();
        let replicas = || context.replicas.clone();
        let peers = || handles.peers.clone();
        let checkpointer = Checkpointer::new(
            runtime(),
            lifecycle(),
            replicas(),
            handles.meta.clone(),
            peers(),
            context.suspects(),
        );
        let snapshots = SnapshotSender::new(runtime(), lifecycle(), replicas(), peers());
        Repairer::new(
            context.runtime.clone(),
            context.lifecycle.clone(),
            context.replicas.clone(),
            ReadErrors::new(&context.handles(), context.suspects()),
            RangeRepairer::new(&handles, Rc::new(checkpointer), Rc::new(snapshots)),
        )
    }

    fn corruption() -> Corruption {
        Corruption {
            file: "segment".into(),
            offset: 0,
            what: "a checksum mismatch".to_owned(),
            sequences: None,
            unreadable_bytes: None,
        }
    }

    fn is_quarantined(context: &TestContext, shard: u32) -> bool {
        context
            .replicas
            .inspect(ShardNumber(shard), |replica| replica.lifecycle().is_quarantined())
            .expect("the replica exists")
    }

    fn fetch(shard: u32) -> v1::FetchValue {
        v1::FetchValue { shard, key: "key".into(), version: 1, repair: None }
    }

    #[test]
    fn a_corrupt_state_quarantines_only_its_replica() {
        testing::run(async |context| {
            let repairer = repairer(&context).await;
            repairer
                .repair(
                    &context.store(),
                    CorruptionReport::State { shard: ShardId(1), corruption: corruption() },
                )
                .await;
            assert!(is_quarantined(&context, 1));
            assert!(!is_quarantined(&context, 2));
        });
    }

    #[test]
    fn corrupt_entries_quarantine_a_replica_only_if_they_are_unapplied() {
        testing::run(async |context| {
            let repairer = repairer(&context).await;
            for (shard, entries) in [(1, None), (2, Some((Index(1), Index(1))))] {
                let damage =
                    CorruptionReport::Log { shard: ShardId(shard), entries, corruption: corruption() };
                repairer.repair(&context.store(), damage).await;
            }
            assert!(!is_quarantined(&context, 1));
            assert!(is_quarantined(&context, 2));
        });
    }

    #[test]
    fn a_missing_value_is_not_reported_as_corrupt() {
        testing::run(async |context| {
            let responses = Rc::new(Responses::default());
            repairer(&context).await.on_fetch_value(fetch(1), responses.responder());
            context.runtime.sleep(Duration::from_secs(1)).await;
            let reply = responses.take::<v1::FetchValueReply>().expect("a response");
            assert!(!reply.found && !reply.damaged);
        });
    }

    #[test]
    fn a_quarantined_replica_serves_no_values() {
        testing::run(async |context| {
            let (repairer, responses) = (repairer(&context).await, Rc::new(Responses::default()));
            context.suspects().suspect(
                ShardNumber(1),
                krita_raft::Suspicion::NeedsSnapshot,
                "a run is corrupt",
            );
            repairer.on_fetch_value(fetch(1), responses.responder());
            assert_eq!(responses.take::<v1::Error>().expect("a response").code, ErrorCode::NotReady as u32);
        });
    }
}
