//! Reads ahead the values that a command replaces, for the keys whose previous values the history records. A write of
//! any other key stays blind.
//!
//! No result depends on these values, so a corrupt one does not stop the replica: its change is recorded without it.
//! Otherwise every replica records the same, because the limit on a value's length depends only on the command.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use krita_engine::{Change, ReadError, ShardId, StateNow, Store};
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{Commands, WriteCommand};
use krita_node_machine::history::{COPIED_VALUE_BYTES_MAX, History, Previous};
use krita_proto::ordering::CollectTree as _;

use super::{ByKey, KeyState, READS_AT_ONCE, ReadAhead, WINDOW_ENTRIES_MAX, Wanted, commands_of};

/// The keys of one command get equal shares of this size. A window ends once its previous values could reach it.
const PREVIOUS_BYTES_MAX: usize = 16 << 20;

/// The current state of the keys of a window. [`ReadAhead::observe`] keeps it current, so a key that the window changes
/// many times is read once.
#[derive(Default)]
pub(super) struct PreviousValues(BTreeMap<Bytes, Stored>);

#[derive(Clone)]
enum Stored {
    Absent,
    Value(Bytes),
    /// The value has this length, and has not been read.
    Unread(u64),
    Corrupt,
}

impl ReadAhead {
    /// Adds the previous values that the history records to the result of [`Self::state_for`]. Returns false if one of
    /// them must be read first.
    pub(crate) fn add_previous(
        &self,
        store: &Store,
        shard: ShardId,
        command: &WriteCommand,
        history: &History,
        state: &mut KeyState<'_>,
    ) -> bool {
        for (key, bytes_max) in changed_keys(command, history) {
            let previous = match self.previous.0.get(key).cloned().or_else(|| in_memory(store, shard, key)) {
                Some(Stored::Absent) => Previous::Absent,
                Some(Stored::Value(value)) if value.len() as u64 <= bytes_max => Previous::Value(value),
                Some(Stored::Unread(length)) if length <= bytes_max => return false,
                Some(Stored::Value(_) | Stored::Unread(_) | Stored::Corrupt) => Previous::Unknown,
                None => return false,
            };
            state.previous.push((key.clone(), previous));
        }
        state.previous.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        true
    }

    /// Called with the changes of every command.
    #[inline]
    pub fn observe(&mut self, changes: &[Change]) {
        if !self.previous.0.is_empty() {
            self.previous.update(changes);
        }
        self.leases.take_if(|leases| !leases.update(changes));
    }
}

impl Wanted {
    /// Also reads the previous values that the history records for the next commands.
    #[must_use]
    pub(crate) fn with_previous(
        mut self,
        entries: impl Iterator<Item = Commands>,
        history: &History,
    ) -> Self {
        if history.previous_recordings().is_empty() {
            return self;
        }
        let mut bytes = 0;
        for (starts_entry, command) in commands_of(entries.take(WINDOW_ENTRIES_MAX)) {
            if starts_entry && bytes >= PREVIOUS_BYTES_MAX as u64 {
                break;
            }
            for (key, bytes_max) in changed_keys(&command, history) {
                self.previous.push((key.clone(), bytes_max));
                bytes += bytes_max;
            }
        }
        // If a key is changed several times, keep the highest length limit.
        self.previous.sort_unstable_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
        self.previous.dedup_by(|next, previous| next.0 == previous.0);
        self
    }
}

impl PreviousValues {
    /// Reads the keys, and the values that are within their limit.
    pub(super) async fn read(store: &Store, shard: ShardId, wanted: ByKey<u64>) -> Result<Self, ReadError> {
        let reads = wanted.into_iter().map(async |(key, bytes_max)| {
            match read_one(store, shard, &key, bytes_max).await {
                Ok(stored) => Ok(Some((key, stored))),
                // A bad block is worth waiting for until it is known to be lost.
                Err(ReadError::Corruption(failed)) if store.is_in_run(&failed) => Err(failed.into()),
                Err(ReadError::Corruption(_) | ReadError::Lost(_)) => Ok(Some((key, Stored::Corrupt))),
                // The value has moved on disk. The replica will request it again.
                Err(ReadError::Stale) => Ok(None),
                Err(error) => Err(error),
            }
        });
        let read: Vec<_> = stream::iter(reads).buffered(READS_AT_ONCE).try_collect().await?;
        Ok(Self(read.into_iter().flatten().collect_tree()))
    }

    #[inline(never)]
    fn update(&mut self, changes: &[Change]) {
        for change in changes {
            let (key, stored) = match change {
                Change::Put { key, value, .. } | Change::Computed { key, value, .. } => {
                    match value.len() <= COPIED_VALUE_BYTES_MAX {
                        true => (key, Stored::Value(value.clone())),
                        false => (key, Stored::Unread(value.len() as u64)),
                    }
                }
                Change::Delete { key } => (key, Stored::Absent),
                Change::DeleteWhere { .. } | Change::DeleteRange { .. } => return self.0.clear(),
                Change::Touch { .. }
                | Change::Renew { .. }
                | Change::Insert { .. }
                | Change::Remove { .. }
                | Change::Trim { .. } => continue,
            };
            if let Some(known) = self.0.get_mut(key) {
                *known = stored;
            }
        }
    }
}

async fn read_one(store: &Store, shard: ShardId, key: &Bytes, bytes_max: u64) -> Result<Stored, ReadError> {
    Ok(match store.get(shard, key).await? {
        None => Stored::Absent,
        Some(slot) if slot.value_length() > bytes_max => Stored::Unread(slot.value_length()),
        Some(slot) => Stored::Value(store.value(shard, key, &slot).await?),
    })
}

/// What is known about a key without I/O.
fn in_memory(store: &Store, shard: ShardId, key: &[u8]) -> Option<Stored> {
    let Some(slot) = store.slot_now(shard, key) else {
        return (store.state_now(shard, key) == StateNow::Known(None)).then_some(Stored::Absent);
    };
    Some(match slot.inline_value(key) {
        Some(value) => Stored::Value(Bytes::copy_from_slice(value)),
        None => Stored::Unread(slot.value_length()),
    })
}

/// The keys that a command may change and whose previous values are recorded, each with the length of the longest value
/// that is copied.
fn changed_keys<'a>(
    command: &'a WriteCommand,
    history: &'a History,
) -> impl Iterator<Item = (&'a Bytes, u64)> {
    let is_recorded = command.transfer().is_none()
        && !matches!(command.step(), Some(Step::Prepare(_) | Step::PrepareRanges { .. }));
    let writes = command.operations().iter().filter(|operation| operation.action.is_exclusive());
    let keys = writes.map(|operation| &operation.key).chain(command.due_keys().iter().map(|due| &due.key));
    let keys = keys.filter(move |key| is_recorded && history.previous_recordings().contains(key));
    let bytes_max = COPIED_VALUE_BYTES_MAX.min(PREVIOUS_BYTES_MAX / keys.clone().count().max(1));
    keys.map(move |key| (key, bytes_max as u64))
}
