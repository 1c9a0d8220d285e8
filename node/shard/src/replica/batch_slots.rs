//! Looks up the slots of a read in little memory, so that the reader can reserve memory for the values first.
//!
//! A slot holds its inline value, so the slots of 10,000 keys can take hundreds of megabytes. The lookup therefore
//! drops most long values, and loads them again from a view of the same state once the read is admitted.

use krita_engine::{INLINE_DATA_BYTES_MAX, PinnedView, ReadError, ShardId, Slot, Store};

use crate::replica::expiry::ReadTime;
use crate::replica::reads::{Stopped, index_failure};

/// The slots of this many keys are always held, and so is that much memory.
const HELD_KEYS: usize = 8;
const HELD_BYTES: usize = HELD_KEYS * INLINE_DATA_BYTES_MAX;

/// A value of up to this length costs about as much memory as its operation, so it is never dropped.
const SHORT_BYTES: usize = 512;

enum Lookup {
    Held(Slot),
    Dropped,
    Expired,
}

/// The live slots of some keys, all as of one state.
pub(super) struct BatchSlots {
    /// The number of live keys, and the total length of their values.
    pub(super) found: u64,
    pub(super) value_bytes: u64,
    lookups: Vec<Option<Lookup>>,
    /// The state of the lookup, if it has dropped a slot.
    view: Option<Box<PinnedView>>,
}

impl BatchSlots {
    /// Looks up the keys as of the first poll.
    pub(super) async fn look_up(
        store: &Store,
        shard: ShardId,
        time: &ReadTime,
        keys: &[&[u8]],
    ) -> Result<Self, Stopped> {
        let view = (keys.len() > HELD_KEYS).then(|| store.pinned(shard).map(Box::new)).transpose();
        let view = view.map_err(|error| index_failure(&error))?;
        let (mut found, mut value_bytes, mut inline_bytes, mut postponed) = (0, 0, 0, None);
        let keep = |key: &[u8], slot: Slot| {
            let is_live = time.is_live(key, slot.deadline);
            if !matches!(is_live, Ok(true)) {
                postponed = postponed.take().or(is_live.err());
                return Lookup::Expired;
            }
            found += 1;
            value_bytes += slot.value_length();
            inline_bytes += slot.content.inline_bytes();
            let is_held = inline_bytes <= HELD_BYTES || slot.content.inline_bytes() <= SHORT_BYTES;
            if is_held { Lookup::Held(slot) } else { Lookup::Dropped }
        };
        let lookups = store.get_many_as(shard, keys, keep).await.map_err(|error| index_failure(&error))?;
        match postponed {
            Some(postponed) => Err(Stopped::Postponed(postponed)),
            None => {
                Ok(Self { found, value_bytes, lookups, view: view.filter(|_| inline_bytes > HELD_BYTES) })
            }
        }
    }

    /// Returns the slot of each of the same keys.
    pub(super) async fn load(
        self,
        keys: &[&[u8]],
    ) -> Result<impl Iterator<Item = Option<Slot>> + use<>, ReadError> {
        let mut loaded = Vec::new().into_iter();
        if let Some(view) = self.view {
            let dropped =
                keys.iter().zip(&self.lookups).filter(|(_, it)| matches!(it, Some(Lookup::Dropped)));
            loaded =
                Box::pin(view.get_many(&dropped.map(|(key, _)| *key).collect::<Vec<_>>())).await?.into_iter();
        }
        Ok(self.lookups.into_iter().map(move |lookup| match lookup? {
            Lookup::Held(slot) => Some(slot),
            Lookup::Dropped => loaded.next().expect("a lookup that drops slots has a view"),
            Lookup::Expired => None,
        }))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use krita_engine::{Change, CheckpointMeta, Deadline, EntryRecord, Index, ReplicaId, Term};

    use super::*;
    use crate::handles::testing;

    #[test]
    fn dropped_values_are_loaded_as_of_the_lookup() {
        testing::run(async |context| {
            context.serve(1).await;
            let (store, shard) = (context.store(), ShardId(9));
            store.create_shard(shard, ReplicaId(1), CheckpointMeta::default()).await.unwrap();
            let names: Vec<Bytes> = (0..200_u8).map(|number| vec![number].into()).collect();
            let write = async |index| {
                let mut batch = store.batch();
                batch.entry(shard, EntryRecord { index, term: Term(1), kind: 0, payload: Bytes::new() });
                store.write(batch).await.unwrap();
                let put = |key: &Bytes| Change::Computed {
                    key: key.clone(),
                    checksum: key[0].into(),
                    value: vec![0; 4096].into(),
                    deadline: Deadline::NONE,
                };
                store.apply(shard, index, names.iter().step_by(2).map(put));
            };
            write(Index(1)).await;
            let keys: Vec<&[u8]> = names.iter().map(|key| &key[..]).collect();
            let expected = store.get_many(shard, &keys).await.unwrap();
            let slots = BatchSlots::look_up(&store, shard, &ReadTime::default(), &keys).await.ok().unwrap();
            let held = slots.lookups.iter().filter(|it| matches!(it, Some(Lookup::Held(_)))).count();
            assert_eq!((slots.found, slots.value_bytes, held), (100, 409_600, 64));
            write(Index(2)).await;
            assert!(slots.load(&keys).await.unwrap().eq(expected));
        });
    }
}
