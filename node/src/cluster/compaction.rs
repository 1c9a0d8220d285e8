//! Manual compaction of a node: `kritactl compact` and its REST route.
//!
//! Compaction is local to a node and is not replicated. The core that receives the request passes it to every core,
//! and each runs one task per log: it checkpoints and merges one shard after the other, then garbage-collects the log.
//! The request returns at once, and the client polls with the same message. The progress is lost in a restart.

use std::cell::RefCell;
use std::rc::Rc;

use krita_engine::{LogError, ShardId, Store};
use krita_proto::v1;
use krita_runtime::{CoreId, Runtime, TaskClass};

use crate::base::failure::Failure;
use crate::context::compaction::ManualCompaction;
use crate::context::messages::NodeRequest;
use crate::core::Core;
use crate::replica::responder::Responder;

/// Answers a request of the native protocol, whose sender is authorized.
pub(crate) fn answer<R: Runtime>(core: &Rc<Core<R>>, request: v1::NodeCompact, responder: Responder) {
    let task = core.clone();
    core.runtime.spawn(TaskClass::Foreground, "compact", async move {
        match on_node(&task, request).await {
            Ok(status) => responder.message(&v1::NodeOrderReply { compaction: Some(status) }),
            Err(failure) => responder.fail(&failure),
        }
    });
}

/// Starts a compaction on every core if the request says so, and returns the progress of the whole node.
pub(crate) async fn on_node<R: Runtime>(
    core: &Rc<Core<R>>,
    request: v1::NodeCompact,
) -> Result<v1::CompactionStatus, Failure> {
    let mut total = v1::CompactionStatus::default();
    for id in (0..core.mesh.cores()).map(CoreId) {
        let reply: Option<v1::NodeOrderReply> = core.ask_core(id, NodeRequest::CoreCompact(request)).await;
        let part = reply.and_then(|reply| reply.compaction);
        let silent = || Failure::unavailable(format!("cannot compact: {id} is starting or does not respond"));
        add(&mut total, part.ok_or_else(silent)?);
    }
    Ok(total)
}

/// The same for this core's logs.
pub(super) fn on_core<R: Runtime>(core: &Rc<Core<R>>, request: &v1::NodeCompact, responder: Responder) {
    let guard = core.replicas.serving();
    let Some(serving) = guard.as_ref() else { return responder.fail(&core.replicas.not_serving()) };
    let mut total = v1::CompactionStatus::default();
    for log in &serving.logs {
        let usage = log.store.disk_usage();
        if request.start {
            let mut shards = log.store.shards();
            shards.retain(|shard| request.shard.is_none_or(|only| only == shard.0));
            if log.compaction.borrow_mut().start(shards, usage) {
                let task = run(core.clone(), log.store.clone(), log.compaction.clone());
                core.runtime.spawn(TaskClass::Background, "compact", task);
            }
        }
        add(&mut total, log.compaction.borrow().status(usage));
    }
    drop(guard);
    responder.message(&v1::NodeOrderReply { compaction: Some(total) });
}

/// Compacts one log until no shard is waiting.
async fn run<R: Runtime>(core: Rc<Core<R>>, store: Store<R>, progress: Rc<RefCell<ManualCompaction>>) {
    let fail = |problem: String| {
        tracing::warn!("{problem}");
        progress.borrow_mut().fail(problem);
    };
    let next_shard = || progress.borrow_mut().next_shard();
    loop {
        let mut has_compacted = false;
        while let Some(shard) = next_shard() {
            if core.lifecycle.is_stopping() {
                return;
            }
            match compact_shard(&core, &store, shard).await {
                // A replica that has moved to another node takes no space here.
                Ok(()) | Err(LogError::UnknownShard(_)) => has_compacted = true,
                Err(error) => fail(format!("cannot compact shard {}: {error}", shard.0)),
            }
            progress.borrow_mut().shard_done();
        }
        if has_compacted && let Err(error) = store.compact_log().await {
            fail(format!("cannot compact the log of {}: {error}", core.runtime.core()));
        }
        let after = store.disk_usage();
        if progress.borrow_mut().finish(after) {
            let (run_bytes, log_bytes) = (after.run_bytes, after.segment_bytes);
            return tracing::info!(
                core = core.runtime.core().0,
                run_bytes,
                log_bytes,
                "manual compaction finished"
            );
        }
    }
}

async fn compact_shard<R: Runtime>(
    core: &Rc<Core<R>>,
    store: &Store<R>,
    shard: ShardId,
) -> Result<(), LogError> {
    core.replication.checkpointer.checkpoint_now(store, shard).await?;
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
