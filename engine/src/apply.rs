//! Applies the changes of committed entries to a shard's indexes, and prefetches the key states that they depend on.
//!
//! Applying never waits. A put or a delete does not read the key. A change that depends on a key's current state needs
//! that state in memory, so the caller checks for it, prefetches what is missing, and checks again.

use bytes::Bytes;

use crate::error::ReadError;
use crate::format::{COMPRESSED_VERSION, SLICES_VERSION, SPACES_VERSION, VALUES_VERSION};
use crate::index::{Prefetched, ShardIndex};
use crate::inner::Inner;
use crate::predicate::Predicates;
use crate::range::KeyRange;
use crate::shard::Shard;
use crate::spaces::KeySpace;
use crate::store::Store;
use crate::types::{
    Change, Deadline, Extents, INLINE_DATA_BYTES_MAX, INLINE_VALUE_BYTES_MAX, Index, KEY_BYTES_MAX, ShardId,
    Slot, SlotContent, Space, StateNow, VALUE_CHECKSUM_BYTES,
};

impl Store {
    /// Applies the changes of entry `index`, which must be durable locally and follow the last applied entry. Call it
    /// also for an entry without changes. The changes stay in memory until the next checkpoint.
    ///
    /// Panics if the entry is not durable or not the next one, if a change's region exceeds the payload, or if a
    /// [`Change`] violates its preconditions.
    pub fn apply(&self, shard: ShardId, index: Index, changes: impl IntoIterator<Item = Change>) {
        self.apply_at(shard, index, index, changes);
    }

    /// Like [`Store::apply`], but the changed keys get `version` instead of the entry's index. The store only records
    /// versions; the caller ensures that a key's version grows.
    pub fn apply_at(
        &self,
        shard: ShardId,
        index: Index,
        version: Index,
        changes: impl IntoIterator<Item = Change>,
    ) {
        self.apply_versioned(shard, index, changes.into_iter().map(|change| (version, change)));
    }

    /// Like [`Store::apply_at`], but each change has its own version.
    pub fn apply_versioned(
        &self,
        shard: ShardId,
        index: Index,
        changes: impl IntoIterator<Item = (Index, Change)>,
    ) {
        let mut keys = self.inner.uncounted_keys.take();
        self.inner.apply_entry(shard, index, |shard, payload| {
            for (version, change) in changes {
                self.inner.apply_change(shard, payload, version, change);
                keys += 1;
            }
        });
        self.inner.runtime.count_entry(keys);
    }

    /// Applies further changes of the entry that was applied last. The caller must not have yielded since, so that no
    /// checkpoint or read sees only a part of the entry.
    pub fn apply_more(
        &self,
        shard: ShardId,
        index: Index,
        changes: impl IntoIterator<Item = (Index, Change)>,
    ) {
        let mut shards = self.inner.shards.borrow_mut();
        let shard = shards.get_mut(&shard).expect("entries are applied to shards of this log");
        assert_eq!(index, shard.applied, "only the last entry can be continued");
        let payload = shard.entry(index).expect("the entry has just been applied").payload.clone();
        for (version, change) in changes {
            self.inner.apply_change(shard, &payload, version, change);
            self.inner.uncounted_keys.update(|keys| keys + 1);
        }
    }

    /// Returns a key's version and deadline, if they are in memory.
    pub fn state_now(&self, shard: ShardId, key: &[u8]) -> StateNow {
        match self.with(shard, |shard| shard.index.state_now(key).filter(|_| shard.damaged.is_none())) {
            Some(Some(state)) => StateNow::Known(state),
            Some(None) => StateNow::Unknown,
            None => StateNow::Known(None),
        }
    }

    /// A key's slot, if the key exists and finding it needs no I/O.
    pub fn slot_now(&self, shard: ShardId, key: &[u8]) -> Option<Slot> {
        self.with(shard, |shard| shard.index.slot_now(key).filter(|_| shard.damaged.is_none()))?
    }

    /// Loads these keys for [`Store::state_now`]. Only the latest few thousand keys, up to 4 MiB in total, stay in
    /// memory.
    pub async fn prefetch(&self, shard: ShardId, keys: Vec<Bytes>) -> Result<(), ReadError> {
        self.prefetch_with(shard, keys, |slot| slot.state(), ShardIndex::remember_states).await
    }

    /// Loads these keys for [`Store::slot_now`] and [`Store::state_now`], so that they can be touched or renewed. Each
    /// key stays in memory, with its inline value, until it is touched or renewed, or until the next call for the
    /// shard. The caller must therefore limit the number of keys. A call without keys releases all of them.
    pub async fn prefetch_slots(&self, shard: ShardId, keys: Vec<Bytes>) -> Result<(), ReadError> {
        self.prefetch_with(shard, keys, |slot| slot, ShardIndex::remember_slots).await
    }

    async fn prefetch_with<T>(
        &self,
        shard: ShardId,
        keys: Vec<Bytes>,
        keep: fn(Slot) -> T,
        remember: fn(&mut ShardIndex, Prefetched<T>) -> bool,
    ) -> Result<(), ReadError> {
        loop {
            let prefetched =
                self.report_corruption(shard, self.view(shard)?.prefetch(keys.clone(), keep).await)?;
            let mut shards = self.inner.shards.borrow_mut();
            let state = shards.get_mut(&shard).ok_or(ReadError::UnknownShard(shard))?;
            // Retry if a checkpoint was published meanwhile, because its run may hold the keys. This is rare.
            if remember(&mut state.index, prefetched) {
                return Ok(());
            }
        }
    }
}

impl Inner {
    /// Advances the shard's applied index, and calls `apply` with the location of the entry's payload.
    #[inline]
    pub(crate) fn apply_entry(&self, shard: ShardId, index: Index, apply: impl FnOnce(&mut Shard, &Extents)) {
        let mut shards = self.shards.borrow_mut();
        let shard = shards.get_mut(&shard).expect("entries are applied to shards of this log");
        assert_eq!(index, shard.applied.next(), "entries are applied one by one, in order");
        let payload =
            shard.entry(index).expect("an entry is durable here before it is applied").payload.clone();
        shard.apply(index);
        apply(shard, &payload);
        drop(shards);
        self.charge_memtables(payload.length());
    }

    #[inline]
    pub(crate) fn apply_change(&self, shard: &mut Shard, payload: &Extents, version: Index, change: Change) {
        self.statistics.borrow_mut().keys_written += 1;
        let applied = shard.applied;
        match change {
            Change::Put { key, payload_offset, payload_length, checksum, value, should_cache, deadline } => {
                assert!(key.len() <= KEY_BYTES_MAX && payload_length >= VALUE_CHECKSUM_BYTES);
                let content = if self.is_inline_length(value.len()) {
                    SlotContent::Inline(value[..].into())
                } else {
                    let region = payload.part(payload_offset, payload_length);
                    let region = region.expect("a value's region is inside its entry");
                    self.point_to(&region);
                    if should_cache {
                        self.cache.borrow_mut().insert_copy(region.as_slice()[0], &value);
                    }
                    SlotContent::InLog(region)
                };
                self.need_format_for(deadline);
                shard.bulk_delete.count_put();
                shard.index.put(&key, Slot { version, checksum, content, deadline }, applied);
            }
            Change::Computed { key, checksum, value, deadline } => {
                assert!(key.len() <= KEY_BYTES_MAX && value.len() <= INLINE_DATA_BYTES_MAX);
                self.need_format(if value.len() > INLINE_VALUE_BYTES_MAX {
                    COMPRESSED_VERSION
                } else {
                    VALUES_VERSION
                });
                shard.bulk_delete.count_put();
                self.need_format_for(deadline);
                shard.index.put(
                    &key,
                    Slot { version, checksum, content: SlotContent::Inline(value[..].into()), deadline },
                    applied,
                );
            }
            Change::Delete { key } => shard.index.delete(&key, version, applied),
            Change::Touch { key, deadline } => {
                self.need_format_for(deadline);
                shard.index.set_deadline(&key, deadline, Some(version), applied);
            }
            Change::Renew { key, deadline } => {
                self.need_format_for(deadline);
                shard.index.set_deadline(&key, deadline, None, applied);
            }
            Change::Insert { space, key, value } => {
                self.use_space(shard, space).insert(&key, &value, applied);
                if !space.is_queue() && !space.is_table() {
                    shard.index.record_derived_insert();
                }
            }
            Change::Remove { space, key } => self.use_space(shard, space).remove(&key, applied),
            Change::Trim { space, below } => {
                self.use_space(shard, space).trim(&below, self.runtime.now(), applied)
            }
            Change::DeleteWhere { space, predicate } => self.delete_where(shard, space, predicate),
            Change::DeleteRange { space, keys } => self.delete_range(shard, space, &keys),
        }
    }

    #[cold]
    fn delete_where(&self, shard: &mut Shard, space: Space, predicate: Bytes) {
        assert!(!space.is_queue(), "the runs of a queue are never merged into one");
        let predicates = Predicates::decode([predicate], self.options.decode_predicate);
        shard.raise_floor();
        if let Some(index) = shard.index_mut(space) {
            self.need_format(COMPRESSED_VERSION);
            index.delete_where(predicates.expect("the state machine's predicates are valid"));
        }
    }

    #[cold]
    fn delete_range(&self, shard: &mut Shard, space: Space, keys: &KeyRange) {
        shard.raise_floor();
        if let Some(index) = shard.index_mut(space).filter(|_| !keys.forward().is_empty()) {
            self.need_format(SLICES_VERSION);
            // Copy the bounds, because they may be slices of a large entry.
            index.delete_where(Predicates::range(keys.forward().into()));
        }
    }

    fn need_format_for(&self, deadline: Deadline) {
        if !deadline.is_none() {
            self.need_format(SPACES_VERSION);
        }
    }

    fn use_space<'a>(&self, shard: &'a mut Shard, space: Space) -> &'a mut KeySpace {
        self.need_format(SPACES_VERSION);
        shard.spaces.get_or_create(&self.runtime, space)
    }
}
