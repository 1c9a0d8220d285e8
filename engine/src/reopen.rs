//! Opens a shard's state late, after a read error kept recovery from opening it.
//!
//! Such an error may pass, so the manifest does not record it. Only the runs know which segments hold the shard's
//! values, so all segments from before the start are retained until the state is opened, replaced or removed.

use std::rc::Rc;

use krita_runtime::TaskClass;

use crate::checkpoint;
use crate::discard::Discard;
use crate::error::{Corruption, CorruptionReport, ReadError};
use crate::gate::detached;
use crate::inner::Inner;
use crate::manifest::{MetaLocation, ShardRecord};
use crate::run::{self, Run, RunFile};
use crate::shard::Shard;
use crate::spaces;
use crate::store::Store;
use crate::types::{CheckpointMeta, ShardId};

impl Store {
    /// Tries again to open a state that recovery could not read. Returns its checkpoint's metadata if it is open.
    ///
    /// Below disk format 7, a failure is also reported as corruption, because only a suspect gets a snapshot there.
    pub async fn reopen_state(&self, shard: ShardId) -> Option<CheckpointMeta> {
        if let Some(failed) =
            self.with(shard, |state| state.unread_pin.as_ref().and(state.damaged.clone()))?
        {
            // A bad sector costs one read per attempt, not those of all files.
            if self.repeat_read(shard, &failed).await {
                self.open_state(shard).await?;
            }
            if let Some(corruption) = self.with(shard, |state| state.damaged.clone())?
                && !self.has_slices()
            {
                self.inner.report(CorruptionReport::State { shard, corruption });
            }
        }
        self.with(shard, |state| state.damaged.is_none().then(|| state.checkpoint.clone()))?
    }

    /// Opens the state, or records what prevents that now. Returns `None` if the attempt had neither result.
    async fn open_state(&self, shard: ShardId) -> Option<()> {
        let inner = &self.inner;
        let record = inner.manifest.shards().remove(&shard)?;
        let floors = record.floors.clone();
        let reading = read_state(inner.clone(), record);
        let read = detached(&inner.runtime, TaskClass::Foreground, "state reopening", reading).await?;
        let mut shards = inner.shards.borrow_mut();
        let state = shards.get_mut(&shard).filter(|state| !state.closing && state.discard == Discard::No)?;
        // A snapshot may have replaced the state meanwhile.
        state.unread_pin.as_ref()?;
        match read {
            Ok((runs, meta)) => {
                assert_eq!(state.applied, meta.applied, "nothing is applied without a state");
                (state.index, state.spaces) = spaces::restore(&inner.runtime, &inner.epochs, runs, &floors);
                state.checkpoint = meta;
                state.damaged = None;
                state.runs_unread.clear();
                inner.retain_values(state);
                state.unread_pin = None;
                inner.maintenance_wake.notify();
                inner.merging_wake.notify();
                inner.migration_wake.notify();
            }
            Err(error) => state.damaged = Some(error.into_corruption().ok()?),
        }
        Some(())
    }
}

impl Inner {
    /// Prevents the reuse of the segments that may hold the values of a shard that was just opened.
    pub(crate) fn retain_values(&self, shard: &mut Shard) {
        shard.update_segment_pins(&self.run_pins);
        let segments = shard.index.files().flat_map(|run| run.segments().keys());
        segments.for_each(|segment| self.reclaiming.borrow_mut().point_to(*segment));
        if shard.is_unreadable() {
            shard.unread_pin = Some(self.staged.pin(self.segments.borrow().used.keys().copied()));
        }
    }
}

async fn read_state(
    inner: Rc<Inner>,
    record: ShardRecord,
) -> Result<(Vec<Rc<Run>>, CheckpointMeta), ReadError> {
    let Inner { runtime, options, run_caches, .. } = &*inner;
    let directory = &options.directory;
    let mut files = Vec::new();
    for placed in &record.runs {
        let identity = inner.run_identity(record.shard, placed.file.space, placed.file.number);
        let opening =
            RunFile::open(runtime, directory, identity, placed.file, run_caches, options.decode_predicate);
        files.push(opening.await?);
    }
    let meta = match &record.meta {
        MetaLocation::Inline { .. } => record.inline_meta().unwrap_or_default(),
        MetaLocation::File(file, _) => {
            let identity = inner.checkpoint_identity(record.shard, file.number);
            checkpoint::read(runtime, directory, identity, *file).await?
        }
    };
    let is_expected =
        (meta.applied, meta.term, meta.generation) == (record.applied, record.term, record.generation);
    let runs = run::assemble(&record.runs, files).filter(|_| is_expected).ok_or_else(|| Corruption {
        file: directory.clone(),
        offset: 0,
        what: format!("the checkpoint of {} does not match the manifest", record.shard),
        sequences: None,
        unreadable_bytes: None,
    })?;
    Ok((runs, meta))
}
