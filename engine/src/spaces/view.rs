//! Reads secondary key spaces: fixed views, lookups, scans and sizes.

use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{Runtime, TaskClass};

use super::KeySpace;
use super::dead::{DeadRange, skip_dead};
use crate::error::ReadError;
use crate::index::{IndexView, PageLimits, Skipped};
use crate::inner::Inner;
use crate::range::{ScanPage, ScanRange};
use crate::run::{Entry, Now, random_key};
use crate::store::Store;
use crate::types::{Index, ShardId, Space};

impl Store {
    /// Returns the keys and values of a secondary space in order, as of the future's first poll. The scan covers
    /// `start` up to but not including `end`, or up to the last key if `end` is `None`. It stops once it has
    /// `items_max` items, or `bytes_max` bytes of keys and values, so a result below both limits has reached the end.
    pub async fn scan_space(
        &self,
        shard: ShardId,
        space: Space,
        start: &[u8],
        end: Option<&[u8]>,
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, ReadError> {
        self.with(shard, |state| state.check_intact()).ok_or(ReadError::UnknownShard(shard))??;
        match self.with_space(shard, space, |keys| SpaceView::new(space, keys)) {
            Some(view) => view.scan(&self.inner, shard, (start, end), items_max, bytes_max).await,
            None => Ok(Vec::new()),
        }
    }

    /// The value of a key in a secondary space, as of the first poll. In a table, filters rule out most runs.
    pub async fn get_space(
        &self,
        shard: ShardId,
        space: Space,
        key: &[u8],
    ) -> Result<Option<Bytes>, ReadError> {
        self.with(shard, |state| state.check_intact()).ok_or(ReadError::UnknownShard(shard))??;
        match self.with_space(shard, space, |keys| SpaceView::new(space, keys)) {
            Some(view) => view.get(&self.inner, shard, key).await,
            None => Ok(None),
        }
    }

    /// The result of [`Store::get_space`]; `None` if the lookup needs I/O or fails.
    pub fn get_space_now(&self, shard: ShardId, space: Space, key: &[u8]) -> Option<Option<Bytes>> {
        self.with(shard, |state| state.check_intact())?.ok()?;
        let found =
            self.with_space(shard, space, |keys| (*key >= *keys.floor).then(|| keys.index.get_now(key)));
        match found.flatten() {
            None | Some(Now::Absent | Now::Found(Entry::Tombstone(_))) => Some(None),
            Some(Now::Found(Entry::Put(slot))) => Some(Some(Bytes::copy_from_slice(slot.inline_value(key)?))),
            Some(Now::Unknown) => None,
        }
    }

    /// Like [`Store::keys_estimate_within`], for a secondary space that is never trimmed.
    pub fn space_keys_estimate(&self, shard: ShardId, space: Space, start: &[u8], end: Option<&[u8]>) -> u64 {
        self.with_space(shard, space, |keys| keys.index.items_estimate_within(start, end)).unwrap_or(0)
    }

    /// A bound near a random key in the runs of a secondary space; `None` if it has no run. No I/O.
    pub fn random_space_key(&self, shard: ShardId, space: Space) -> Option<Bytes> {
        self.with_space(shard, space, |keys| {
            random_key(keys.index.runs(), || self.inner.runtime.random_u64())
        })?
    }

    /// A low estimate of the keys in a range of any space, capped at `keys_max`, for a query planner. It leaves out the
    /// blocks at both ends of the range, so a narrow range never seems wide. No I/O, and it visits at most `keys_max`
    /// keys of each memtable.
    pub fn keys_estimate_low(
        &self,
        shard: ShardId,
        space: Space,
        range: ScanRange<'_>,
        keys_max: usize,
    ) -> usize {
        let estimate = match space == Space::DATA {
            true => self.with(shard, |state| state.index.items_estimate_low(range, keys_max)),
            false => self.with_space(shard, space, |keys| keys.index.items_estimate_low(range, keys_max)),
        };
        estimate.unwrap_or(0)
    }

    /// About how many bytes a secondary space takes on disk and in memory, without its trimmed keys. This differs
    /// between replicas, so a state machine must not depend on it.
    pub fn space_bytes(&self, shard: ShardId, space: Space) -> u64 {
        self.with_space(shard, space, KeySpace::live_bytes).unwrap_or(0)
    }

    /// The highest bound that [`crate::Change::Trim`] has set for a secondary space; empty if there is none.
    pub fn space_floor(&self, shard: ShardId, space: Space) -> Bytes {
        self.with_space(shard, space, |keys| keys.floor.clone()).unwrap_or_default()
    }

    fn with_space<T>(&self, shard: ShardId, space: Space, read: impl FnOnce(&KeySpace) -> T) -> Option<T> {
        self.with(shard, |state| state.spaces.spaces.get(&space).map(read))?
    }
}

/// A point-in-time view of one secondary space. Its async methods may be cancelled.
pub(crate) struct SpaceView {
    space: Space,
    floor: Bytes,
    trimmed_at: Index,
    index: IndexView,
    dead: Rc<Vec<DeadRange>>,
}

impl SpaceView {
    pub(super) fn new(space: Space, keys: &KeySpace) -> Self {
        Self {
            space,
            floor: keys.floor.clone(),
            trimmed_at: keys.trimmed_at,
            index: keys.index.view(),
            dead: keys.dead.known(),
        }
    }

    /// A view of a space that is not in use.
    pub(crate) fn empty(runtime: &Runtime, space: Space) -> Self {
        Self::new(space, &KeySpace::new(runtime, Vec::new(), Bytes::new()))
    }

    /// Writes a key in this view only.
    pub(crate) fn overlay(&mut self, key: &[u8], entry: Entry) {
        self.dead = Rc::default();
        self.index.overlay(key, entry);
    }

    /// The part of a range that is neither trimmed nor known to start with dead entries.
    pub(crate) fn live_part<'a>(&'a self, range: ScanRange<'a>) -> ScanRange<'a> {
        let (live, dead_since) = skip_dead(&self.dead, ScanRange { start: self.clamp(range.start), ..range });
        self.index.note(dead_since);
        live
    }

    /// The first key from `start` on that is not trimmed. A read that starts below the floor depends on the last trim.
    fn clamp<'a>(&'a self, start: &'a [u8]) -> &'a [u8] {
        if *start >= *self.floor {
            return start;
        }
        self.index.note(self.trimmed_at);
        &self.floor
    }

    pub(crate) fn space(&self) -> Space {
        self.space
    }

    pub(crate) fn index(&self) -> &IndexView {
        &self.index
    }

    /// See [`Store::get_space`]. Reports corruption.
    pub(crate) async fn get(
        &self,
        inner: &Inner,
        shard: ShardId,
        key: &[u8],
    ) -> Result<Option<Bytes>, ReadError> {
        let report = |error: &ReadError| inner.report_index(shard, error);
        let is_kept = self.clamp(key) == key;
        let slot = self.index.get(key).await.inspect_err(report)?;
        let Some(slot) = slot.filter(|_| is_kept) else { return Ok(None) };
        Ok(Some(inner.read_value(shard, TaskClass::Foreground, key, &slot).await.inspect_err(report)?.1))
    }

    /// See [`crate::PinnedView::space_keys`].
    pub(crate) async fn keys(
        &self,
        inner: &Inner,
        shard: ShardId,
        range: ScanRange<'_>,
        items_max: usize,
    ) -> Result<ScanPage<Bytes>, ReadError> {
        let range = ScanRange { start: self.clamp(range.start), ..range };
        let page = inner.page(shard, self.space, &self.index, range, PageLimits::bounded(items_max)).await?;
        let items = page.items.into_iter().map(|(key, _)| key).collect();
        Ok(ScanPage { items, examined_to: page.examined_to })
    }

    /// See [`Store::scan_space`]. Reports corruption, and counts the skipped tombstones.
    pub(crate) async fn scan(
        &self,
        inner: &Inner,
        shard: ShardId,
        (start, end): (&[u8], Option<&[u8]>),
        items_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, ReadError> {
        let (mut items, mut bytes, mut skipped) = (Vec::new(), 0, Skipped::default());
        let report = |error: &ReadError| inner.report_index(shard, error);
        let is_before = |key: &[u8], end: Option<&[u8]>| end.is_none_or(|end| key < end);
        let start = self.clamp(start);
        let mut next = Some(start).filter(|start| is_before(start, end));
        while let Some(start) = next {
            let mut cursor;
            (cursor, next) = self.index.scan_stage(start, end);
            loop {
                if items.len() >= items_max || bytes >= bytes_max {
                    next = None;
                    break;
                }
                let found = cursor.next().await.inspect_err(report)?;
                let Some((key, entry)) = found.filter(|(key, _)| is_before(key, next.or(end))) else { break };
                cursor.entry_noting(|applied| self.index.note(applied));
                match entry {
                    Entry::Put(slot) => {
                        let (_, value) = inner
                            .read_value(shard, TaskClass::Foreground, &key, &slot)
                            .await
                            .inspect_err(report)?;
                        bytes += key.len() + value.len();
                        items.push((key, value));
                    }
                    Entry::Tombstone(_) => skipped.count(&cursor),
                }
            }
        }
        inner.record_skips(shard, self.space, ScanRange::forward(start, end), &skipped);
        Ok(items)
    }
}
