//! Manual compaction of one log, for `kritactl compact`.
//!
//! The caller checkpoints each shard and calls [`Store::merge_all_runs`], which drops tombstones and overwritten
//! values. After that the index says exactly what is live in each segment, and [`Store::compact_log`] garbage-collects
//! the segments. Both use the same code and the same pacing as background compaction.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use krita_runtime::TaskClass;

use crate::compact;
use crate::error::LogError;
use crate::inner::Inner;
use crate::merging;
use crate::store::Store;
use crate::types::{SegmentId, ShardId};

/// How often [`Store::compact_log`] checks the progress of the compaction task.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// [`Store::compact_log`] fails if no segment was garbage-collected for this long.
const STALL_MAX: Duration = Duration::from_secs(120);

/// The disk space that the files of one log take, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskUsage {
    /// The runs of all shards.
    pub run_bytes: u64,
    /// The segment files, including preallocated ones.
    pub segment_bytes: u64,
}

impl Store {
    /// The disk space that this log takes now.
    pub fn disk_usage(&self) -> DiskUsage {
        let statistics = self.statistics();
        let segment_bytes = statistics.segments * u64::from(self.inner.segment_bytes());
        DiskUsage { run_bytes: statistics.run_bytes, segment_bytes }
    }

    /// Merges the runs of each key space of a shard into one run without tombstones. It first waits for any merge that
    /// is in progress. In a queue space, it only drops the trimmed keys. Durable on return. Writes nothing if there is
    /// nothing to merge or drop.
    ///
    /// Fails with [`LogError::DiskFull`], before it writes anything, if the merge might not fit on the disk.
    pub fn merge_all_runs(&self, shard: ShardId) -> LocalBoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move {
            let inner = self.inner.clone();
            let merge = async move { merging::merge_all(&inner, shard).await };
            self.detached(TaskClass::Background, "manual merge", merge).await
        })
    }

    /// Garbage-collects every segment with enough dead bytes, however small the log is, and deletes surplus segment
    /// files. It skips segments that replay needs or that are written meanwhile. The caller must keep taking the
    /// checkpoints that [`Store::checkpoint_due`] requests, because they make moved values durable.
    pub fn compact_log(&self) -> LocalBoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move {
            let inner = self.inner.clone();
            let compact = async move {
                // Advance the replay positions first, because an idle shard may still retain old segments.
                inner.advance().await?;
                inner.reclaim().await?;
                let end = inner.oldest_needed();
                inner.compaction.borrow_mut().request(end);
                let collected = wait_until_collected(&inner, end).await;
                inner.compaction.borrow_mut().finish_request(end);
                collected
            };
            self.detached(TaskClass::Background, "manual compaction", compact).await
        })
    }
}

/// Waits until the compaction task has finished with the segments before `end`, and the collected ones are free for
/// reuse.
async fn wait_until_collected(inner: &Rc<Inner>, end: SegmentId) -> Result<(), LogError> {
    let collected = || inner.statistics.borrow().segments_compacted;
    let (mut seen, mut since) = (collected(), inner.runtime.now());
    loop {
        inner.runtime.sleep(POLL_INTERVAL).await;
        if inner.closed.get() {
            return Err(LogError::Refused("the log was closed".to_owned()));
        }
        inner.check_poison()?;
        inner.reclaim().await?;
        let is_pending =
            inner.compaction.borrow().is_requested() || inner.reclaiming.borrow().has_leaving(end);
        if !is_pending {
            // Measuring the log also deletes the segment files that are no longer needed.
            compact::evaluate(inner).await;
            return inner.compaction.borrow().has_failed_before(end).then(failed).map_or(Ok(()), Err);
        }
        let now = inner.runtime.now();
        if collected() != seen {
            (seen, since) = (collected(), now);
        } else if now.since(since) > STALL_MAX {
            let reason = "old segments are still in use by a snapshot or are waiting for a checkpoint";
            return Err(LogError::Refused(reason.to_owned()));
        }
    }
}

fn failed() -> LogError {
    LogError::Io("cannot garbage-collect a segment; see the node's log for the cause".to_owned())
}
