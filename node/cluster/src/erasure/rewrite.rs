//! The second step of an erasure: replaces the files of one core's logs. `krita_engine::Erasure` has the details.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_engine::{LogError, ShardId, Store};
use krita_node_failure::Failure;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

use crate::erasure::Eraser;
use crate::host::Checkpoints;
use crate::member_cache;

/// How long snapshots may hold up an erasure. A scan that is being read usually ends sooner.
const SCAN_GRACE: Duration = Duration::from_secs(2);

pub(super) async fn run(eraser: &Eraser, host: &impl Checkpoints, purged: &[v1::PurgedShard]) {
    if eraser.node.is_first_core() {
        report_corrupt_logs(eraser).await;
    }
    let stores = eraser.stores();
    eraser.status.borrow_mut().shards_total = stores.iter().map(|store| store.shards().len() as u32).sum();
    let indexes: BTreeMap<u32, u64> = purged.iter().map(|it| (it.shard, it.index)).collect_tree();
    let lagging = || Ok(stores.iter().find_map(|store| lagging_replica(eraser, store, &indexes)));
    if let Err(failure) = eraser.wait_out(lagging).await {
        return eraser.report(failure.message);
    }
    // No await comes between the check and this, so every replica is either checked or counts as an import.
    *eraser.imports.borrow_mut() = Some(eraser.imports_now());
    for store in &stores {
        if let Err(failure) = rewrite_log(eraser, host, store).await {
            eraser.report(failure.message);
        }
    }
    if eraser.node.is_first_core()
        && let Err(failure) = await_member_cache(eraser).await
    {
        eraser.report(failure.message);
    }
    let problems = eraser.status.borrow().problems.len();
    tracing::info!(core = eraser.runtime.core().0, problems, "an erasure has ended");
}

/// Describes a replica whose state may be older than its shard's purge.
fn lagging_replica(eraser: &Eraser, store: &Store, indexes: &BTreeMap<u32, u64>) -> Option<String> {
    if store.imports().is_none() {
        return Some("a replica is still receiving a Raft snapshot".to_owned());
    }
    let meta_index = indexes.get(&0).copied().unwrap_or(u64::MAX);
    store.shards().into_iter().find_map(|id @ ShardId(shard)| match indexes.get(&shard) {
        Some(index) => store
            .applied(id)
            .is_some_and(|applied| applied.0 < *index)
            .then(|| format!("the replica of shard {shard} has not caught up with its leader")),
        // A shard that a split has created since the purge got its keys from a purged one.
        None => {
            let is_new = eraser.meta.state().as_ref().is_some_and(|state| {
                state.applied_index() >= meta_index && state.map().shard(ShardNumber(shard)).is_some()
            });
            (!is_new).then(|| format!("the replica of the removed shard {shard} is not deleted yet"))
        }
    })
}

async fn rewrite_log(eraser: &Eraser, host: &impl Checkpoints, store: &Store) -> Result<(), Failure> {
    let of_log = |error: LogError| Failure::unavailable(format!("cannot rewrite a log: {error}"));
    eraser.check()?;
    let mut erasure = store.begin_erasure().await.map_err(of_log)?;
    for shard in store.shards() {
        eraser.check()?;
        let rewritten = match host.checkpoint_now(store, shard).await {
            Ok(()) => erasure.rewrite(shard).await,
            Err(error) => Err(error),
        };
        if let Err(error) = rewritten {
            // That is harmless if the replica is being removed, since the erasure then waits for its files to go.
            let problem = || format!("cannot rewrite shard {}: {error}", shard.0);
            eraser.wait_out(|| Ok(store.applied(shard).map(|_| problem()))).await?;
        }
        eraser.status.borrow_mut().shards_done += 1;
    }
    let rewritten_at = eraser.runtime.now();
    let mut progress_at = rewritten_at;
    while let Some(remainder) = erasure.finish().await.map_err(of_log)? {
        let files = remainder.files as u64;
        let before = std::mem::replace(&mut eraser.status.borrow_mut().files_left, files);
        if files != before || remainder.obstacle.is_none() {
            progress_at = eraser.runtime.now();
        }
        // A snapshot lasts as long as it is read, so waiting for it might never end.
        if remainder.waits_for_views && eraser.runtime.now() > rewritten_at + SCAN_GRACE {
            eraser.views.release_before(eraser.runtime.now() - SCAN_GRACE);
        }
        eraser.pause(progress_at, &remainder.obstacle.unwrap_or_default()).await?;
        for shard in erasure.checkpoints_due() {
            // A failure is logged, and leaves a segment that the erasure reports.
            let _ = host.checkpoint_now(store, shard).await;
        }
    }
    eraser.status.borrow_mut().files_left = 0;
    eraser.counters.logs_erased.update(|count| count + 1);
    Ok(())
}

/// Waits until the copy of the metadata names no deleted feed. Another task rewrites it, which can lag or fail.
async fn await_member_cache(eraser: &Eraser) -> Result<(), Failure> {
    let since = eraser.runtime.now();
    while let Some(saved) = member_cache::load(&eraser.runtime, &eraser.node.config().data_directory).await {
        let current = eraser.meta.state().clone();
        if current.is_some_and(|current| saved.feeds().iter().all(|feed| current.feeds().contains(feed))) {
            break;
        }
        eraser.pause(since, "the file `members` still names a deleted feed; see the node's log").await?;
    }
    Ok(())
}

/// Reports the corrupt logs that were set aside. They may be the last copy of something, so an operator must decide.
async fn report_corrupt_logs(eraser: &Eraser) {
    let directory = &eraser.node.config().data_directory;
    let names = match eraser.runtime.list_directory(directory).await {
        Ok(names) => names,
        Err(error) => return eraser.report(format!("cannot list {}: {error}", directory.display())),
    };
    for name in names.iter().filter_map(|name| name.file_name()?.to_str()) {
        if name.starts_with("log-") && name.contains(".damaged-") {
            eraser.report(format!("{} holds a corrupt log; delete it", directory.join(name).display()));
        }
    }
}
