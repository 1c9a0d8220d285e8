//! Discards a shard's state and log to free their space, while the replica keeps its identity, term and vote.
//!
//! On disk, the result is a shard whose checkpoint is known to be corrupt: it is suspect, and unreadable until a
//! snapshot replaces it. One frame of the manifest records both the loss and the suspect mark, so a crash leaves either
//! the intact shard or a marked one, never an empty shard that looks intact.

use std::collections::BTreeMap;
use std::rc::Rc;

use krita_runtime::TaskClass;

use crate::error::{Corruption, LogError};
use crate::inner::Inner;
use crate::manifest::{ManifestChange, ReplayRecord, Settled, ShardRecord};
use crate::salvage::REASON_BYTES_MAX;
use crate::shard::Shard;
use crate::spaces;
use crate::store::{Store, drain, retire_files};
use crate::types::ShardId;

/// How far a shard has been discarded since the store was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Discard {
    No,
    /// Writes fail as on a full disk. They must not succeed without effect before the suspect mark is durable.
    Pending,
    /// Hard states are written, but entries and truncations are dropped.
    Done,
}

impl Store {
    /// Deletes a shard's keys and entries, and marks it as suspect for `reason`. Atomic, and durable on return. It
    /// writes only to the manifest. From the call on, the caller must apply nothing until it has installed a snapshot.
    ///
    /// Until then, [`Store::write`] drops the shard's entries, so that a batch that did not fit can complete.
    pub async fn discard(&self, shard: ShardId, reason: &str) -> Result<(), LogError> {
        let (inner, reason) =
            (self.inner.clone(), reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned());
        let discard = async move {
            // Wait for a checkpoint or a merge that is being published.
            let _pass = inner.gate(shard).enter().await;
            let set = |to| {
                inner
                    .shards
                    .borrow_mut()
                    .get_mut(&shard)
                    .map(|state| std::mem::replace(&mut state.discard, to))
            };
            let before = set(Discard::Pending).ok_or(LogError::UnknownShard(shard))?;
            let result = replace_with_empty(&inner, shard, reason).await;
            if result.is_err() {
                set(before);
            }
            result
        };
        self.detached(TaskClass::Foreground, "shard discard", discard).await
    }
}

async fn replace_with_empty(inner: &Rc<Inner>, id: ShardId, reason: String) -> Result<(), LogError> {
    let record = inner.manifest.shards().remove(&id).ok_or(LogError::UnknownShard(id))?;
    // After this, no write of the shard is in flight, so its hard state is final and replay will find no entry.
    drain(inner, id, record.replica).await?;
    let changes = || {
        let tail = inner.tail_now(id, &inner.shards.borrow()[&id]);
        vec![ManifestChange::Put(Box::new(ShardRecord {
            runs: Vec::new(),
            floors: BTreeMap::new(),
            tail: ReplayRecord { replay: inner.next_position(), settled: Settled::default(), ..tail },
            suspect: Some(reason.clone()),
            damaged: true,
            ..record.clone()
        }))]
    };
    let then = || {
        let mut old = inner.shards.borrow_mut().remove(&id).expect("the gate prevents a removal");
        let indexes = spaces::restore(&inner.runtime, &inner.epochs, Vec::new(), &BTreeMap::new());
        // The checkpoint's metadata stays, because it names the members of the group.
        let mut state =
            Shard::new(old.replica, old.hard_state, old.checkpoint.clone(), old.file.take(), indexes);
        let (file, what) = (inner.options.directory.clone(), format!("{id} was discarded"));
        state.damaged = Some(Corruption { file, offset: 0, what, sequences: None, unreadable_bytes: None });
        (state.suspect, state.discard) = (Some(reason.clone()), Discard::Done);
        inner.shards.borrow_mut().insert(id, state);
        retire_files(inner, id, old);
    };
    inner.publish(changes, then).await?;
    let waiting = inner.reclaiming.borrow().waiting_for(id);
    inner.settled(id, &waiting);
    inner.maintenance_wake.notify();
    Ok(())
}
