//! Reads ahead the values of touched keys that are being recorded. The history stores a copy of the value with each
//! change, and a touch does not carry one.
//!
//! No result depends on these values, so a corrupt one does not stop the replica. Its change is recorded without a
//! copy, and readers get the value from the key.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use krita_engine::{ReadError, ShardId, Store};
use krita_node_machine::command::{Action, Commands, WriteCommand};
use krita_node_machine::history::History;

use super::{ByKey, KeyState, READS_AT_ONCE, ReadAhead, WINDOW_ENTRIES_MAX, Wanted, commands_of};

/// Unless the history is archived, the touches of one command get equal shares of this size. A window ends once its
/// touched values could reach it.
const TOUCHED_BYTES_MAX: usize = 16 << 20;

/// The most bytes of touched values for one window. Only a command of an archived history can need more.
const WINDOW_BYTES_MAX: u64 = 2 * TOUCHED_BYTES_MAX as u64;

/// A key's value at one version; `None` if it is corrupt, or does not fit in [`WINDOW_BYTES_MAX`].
pub(super) struct Touched {
    version: u64,
    value: Option<Bytes>,
}

impl ReadAhead {
    /// Adds the values that the history copies to the result of [`Self::state_for`]. Returns false if one of them must
    /// be read first.
    pub(crate) fn add_touched(
        &self,
        store: &Store,
        shard: ShardId,
        command: &WriteCommand,
        history: &History,
        state: &mut KeyState<'_>,
    ) -> bool {
        for (key, bytes_max) in recorded_touches(command, history) {
            let Some(slot) = store.slot_now(shard, key).filter(|slot| slot.value_length() <= bytes_max)
            else {
                continue;
            };
            let position = self.touched.binary_search_by(|(read, _)| read.cmp(key)).ok();
            let read = position.map(|position| &self.touched[position].1);
            let value = match (slot.inline_value(key), read) {
                (Some(value), _) => Some(Bytes::copy_from_slice(value)),
                (None, Some(read)) if read.version == slot.version.0 => read.value.clone(),
                (None, Some(_) | None) => return false,
            };
            state.touched.extend(value.map(|value| (key.clone(), value)));
        }
        state.touched.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        true
    }
}

impl Wanted {
    /// Also reads the values that the history copies for the next commands.
    #[must_use]
    pub(crate) fn with_touched(mut self, entries: impl Iterator<Item = Commands>, history: &History) -> Self {
        let mut bytes = 0;
        for (starts_entry, command) in commands_of(entries.take(WINDOW_ENTRIES_MAX)) {
            if starts_entry && bytes >= TOUCHED_BYTES_MAX as u64 {
                break;
            }
            for (key, bytes_max) in recorded_touches(&command, history) {
                self.touched.push((key.clone(), bytes_max));
                bytes += bytes_max;
            }
        }
        // If a key is touched several times, keep the touch with the highest length limit.
        self.touched.sort_unstable_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
        self.touched.dedup_by(|next, previous| next.0 == previous.0);
        self
    }
}

/// Reads the values of the keys, except those longer than their limit.
pub(super) async fn read(
    store: &Store,
    shard: ShardId,
    wanted: ByKey<u64>,
) -> Result<ByKey<Touched>, ReadError> {
    let lookups = wanted.into_iter().map(async |(key, bytes_max)| {
        let slot = store.get(shard, &key).await?.filter(|slot| slot.value_length() <= bytes_max);
        Ok::<_, ReadError>(slot.map(|slot| (key, slot)))
    });
    let mut slots = stream::iter(lookups).buffered(READS_AT_ONCE);
    let (mut values, mut copied, mut bytes) = (Vec::new(), Vec::new(), 0);
    while let Some(found) = slots.try_next().await? {
        let Some((key, slot)) = found else { continue };
        if bytes + slot.value_length() <= WINDOW_BYTES_MAX {
            bytes += slot.value_length();
            copied.push((key, slot));
        } else {
            values.push((key, Touched { version: slot.version.0, value: None }));
        }
    }
    let reads = copied.into_iter().map(async |(key, slot)| {
        let value = match store.value(shard, &key, &slot).await {
            Ok(value) => Some(value),
            Err(ReadError::Corruption(_)) => None,
            // The value has moved on disk. The replica will request it again.
            Err(ReadError::Stale) => return Ok(None),
            Err(error) => return Err(error),
        };
        Ok(Some((key, Touched { version: slot.version.0, value })))
    });
    let read: Vec<_> = stream::iter(reads).buffered(READS_AT_ONCE).try_collect().await?;
    values.extend(read.into_iter().flatten());
    values.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    Ok(values)
}

/// The recorded keys that a command touches, each with the length of the longest value that is copied.
fn recorded_touches<'a>(
    command: &'a WriteCommand,
    history: &'a History,
) -> impl Iterator<Item = (&'a Bytes, u64)> {
    let touches =
        command.operations().iter().filter(|operation| matches!(operation.action, Action::Touch { .. }));
    // An omitted value would be a gap in an archive, so the actual lengths decide there.
    let shares = if history.is_archived() { 1 } else { touches.clone().count().max(1) };
    let bytes_max = history.value_bytes_max().min(TOUCHED_BYTES_MAX / shares);
    touches
        .filter(|operation| history.recordings().contains(&operation.key))
        .map(move |operation| (&operation.key, bytes_max as u64))
}
