//! Manual compaction of a node: `kritactl compact` and its REST route.
//!
//! Compaction is local to a node and is not replicated. The core that receives the request passes it to every core,
//! and each runs one task per log: it checkpoints and merges one shard after the other, then garbage-collects the log.
//! The request returns at once, and the client polls with the same message. The progress is lost in a restart.

use std::cell::RefCell;
use std::rc::Rc;

use krita_engine::{LogError, ShardId, Store};
use krita_node_failure::Failure;
use krita_node_request::Lifecycle;
use krita_node_request::core_messages::NodeRequest;
use krita_node_shard::handles::compaction::ManualCompaction;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_proto::v1;
use krita_runtime::{CoreId, Runtime, TaskClass};

use crate::host::{Checkpoints, CoreRequests};

pub struct Compactor {
    runtime: Runtime,
    cores: u16,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
}

impl Compactor {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            cores: handles.mesh.cores(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
        }
    }

    /// Starts a compaction on every core if the request says so, and returns the progress of the whole node.
    pub async fn on_node(
        &self,
        cores: &impl CoreRequests,
        request: v1::NodeCompact,
    ) -> Result<v1::CompactionStatus, Failure> {
        let mut total = v1::CompactionStatus::default();
        for id in (0..self.cores).map(CoreId) {
            let reply: Option<v1::NodeOrderReply> =
                cores.query_core(id, NodeRequest::CoreCompact(request)).await;
            let part = reply.and_then(|reply| reply.compaction);
            let silent =
                || Failure::unavailable(format!("cannot compact: {id} is starting or does not respond"));
            add(&mut total, part.ok_or_else(silent)?);
        }
        Ok(total)
    }

    /// Like [`Self::on_node`], for this core's logs only.
    pub fn on_core(
        self: &Rc<Self>,
        checkpoints: &(impl Checkpoints + Clone + 'static),
        request: &v1::NodeCompact,
    ) -> Result<v1::CompactionStatus, Failure> {
        let guard = self.replicas.serving();
        let serving = guard.as_ref().ok_or_else(|| self.replicas.not_serving())?;
        let mut total = v1::CompactionStatus::default();
        for log in &serving.logs {
            let usage = log.store.disk_usage();
            if request.start {
                let mut shards = log.store.shards();
                shards.retain(|shard| request.shard.is_none_or(|only| only == shard.0));
                if log.compaction.borrow_mut().start(shards, usage) {
                    let task =
                        self.clone().run(checkpoints.clone(), log.store.clone(), log.compaction.clone());
                    self.runtime.spawn(TaskClass::Background, "compact", task);
                }
            }
            add(&mut total, log.compaction.borrow().status(usage));
        }
        Ok(total)
    }

    /// Compacts one log until no shard is waiting.
    async fn run(
        self: Rc<Self>,
        checkpoints: impl Checkpoints,
        store: Store,
        progress: Rc<RefCell<ManualCompaction>>,
    ) {
        let fail = |problem: String| {
            tracing::warn!("{problem}");
            progress.borrow_mut().fail(problem);
        };
        let next_shard = || progress.borrow_mut().next_shard();
        loop {
            let mut has_compacted = false;
            while let Some(shard) = next_shard() {
                if self.lifecycle.is_stopping() {
                    return;
                }
                match compact_shard(&checkpoints, &store, shard).await {
                    // An unknown shard is not an error: its replica has moved to another node, and takes no space here.
                    Ok(()) | Err(LogError::UnknownShard(_)) => has_compacted = true,
                    Err(error) => fail(format!("cannot compact shard {}: {error}", shard.0)),
                }
                progress.borrow_mut().shard_done();
            }
            if has_compacted && let Err(error) = store.compact_log().await {
                fail(format!("cannot compact the log of {}: {error}", self.runtime.core()));
            }
            let after = store.disk_usage();
            if progress.borrow_mut().finish(after) {
                let (run_bytes, log_bytes) = (after.run_bytes, after.segment_bytes);
                return tracing::info!(
                    core = self.runtime.core().0,
                    run_bytes,
                    log_bytes,
                    "manual compaction finished"
                );
            }
        }
    }
}

async fn compact_shard(
    checkpoints: &impl Checkpoints,
    store: &Store,
    shard: ShardId,
) -> Result<(), LogError> {
    checkpoints.checkpoint_now(store, shard).await?;
    store.merge_all_runs(shard).await
}

fn add(total: &mut v1::CompactionStatus, part: v1::CompactionStatus) {
    total.started |= part.started;
    total.running |= part.running;
    total.shards_total += part.shards_total;
    total.shards_done += part.shards_done;
    total.run_bytes_before += part.run_bytes_before;
    total.run_bytes_after += part.run_bytes_after;
    total.log_bytes_before += part.log_bytes_before;
    total.log_bytes_after += part.log_bytes_after;
    total.problems.extend(part.problems);
}
