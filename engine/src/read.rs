//! Reads values and entries from the log. All data is verified before it is returned, and a read pins its segments.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use krita_runtime::{ByteReader, TaskClass};

use crate::cache::Lookup;
use crate::error::{Corruption, ReadError};
use crate::gate::detached;
use crate::index::{IndexView, PageLimits, Skipped};
use crate::inner::Inner;
use crate::range::{Direction, ScanPage, ScanRange};
use crate::read_watch::ReadPlace;
use crate::record::{self, RECORD_HEADER_BYTES, RecordHeader, RecordKind};
use crate::segment::Segments;
use crate::shard::EntryLocation;
use crate::types::{
    EntryRecord, Extent, Index, ReplicaId, SegmentId, ShardId, Slot, SlotContent, Space,
    VALUE_CHECKSUM_BYTES, value_checksum,
};

/// Reads of one shard's records are coalesced across gaps of up to this many bytes.
const GAP_BYTES_MAX: u32 = 32 << 10;
/// Most bytes in one read of several records.
const RUN_BYTES_MAX: u32 = 1 << 20;

/// Inline values are copied into shared chunks of this size when they are read, which saves two allocations per get. A
/// value pins its chunk until it is dropped, so the chunks are small.
const INLINE_CHUNK_BYTES: usize = 4 << 10;

impl Inner {
    pub(crate) fn corruption(&self, segment: SegmentId, offset: u32, what: String) -> Corruption {
        let number = self.segments.borrow().used.get(&segment).map_or(u32::MAX, |file| file.number);
        Corruption {
            file: Segments::path(&self.options.directory, number),
            offset: u64::from(offset),
            what,
            sequences: None,
            unreadable_bytes: None,
        }
    }

    /// Reads exactly these bytes of a segment for a shard. The caller must pin the segment.
    pub(crate) async fn read_exact(
        &self,
        shard: ShardId,
        class: TaskClass,
        Extent { segment, offset, length }: Extent,
    ) -> Result<Bytes, ReadError> {
        let Some(file) = self.segments.borrow().used.get(&segment).cloned() else {
            if self.manifest.is_gone(segment) {
                return Err(ReadError::Stale);
            }
            return Err(self.corruption(segment, offset, format!("there is no file for {segment}")).into());
        };
        let path = Segments::path(&self.options.directory, file.number);
        let place = ReadPlace { shard, path, position: offset.into(), length: length as usize };
        let bytes = self.run_caches.reads.read(&self.runtime, class, &file.file, place).await?;
        if bytes.len() != length as usize {
            return Err(self.corruption(segment, offset, "the segment is too short".to_owned()).into());
        }
        Ok(bytes)
    }

    /// Scans a view of a shard's data; see `Store::scan`.
    pub(crate) async fn scan(
        &self,
        shard: ShardId,
        view: &IndexView,
        start: &[u8],
        end: Option<&[u8]>,
        items_max: usize,
    ) -> Result<Vec<(Bytes, Slot)>, ReadError> {
        let range = ScanRange { start, end, direction: Direction::Forward };
        Ok(self.page(shard, Space::DATA, view, range, PageLimits::items(items_max)).await?.items)
    }

    /// Reads a page from a view of a key space. Reports corruption, and records the skipped tombstones, which may
    /// trigger a checkpoint or a merge.
    pub(crate) async fn page(
        &self,
        shard: ShardId,
        space: Space,
        view: &IndexView,
        range: ScanRange<'_>,
        limits: PageLimits,
    ) -> Result<ScanPage<(Bytes, Slot)>, ReadError> {
        let found = view.page(range, limits).await;
        let (page, skipped) = found.inspect_err(|error| self.report_index(shard, error))?;
        self.record_skips(shard, space, range, &skipped);
        Ok(page)
    }

    /// Records the tombstones that a scan has skipped. Enough of them trigger a checkpoint or a merge.
    pub(crate) fn record_skips(&self, shard: ShardId, space: Space, scan: ScanRange<'_>, skipped: &Skipped) {
        let tombstones = skipped.total();
        if tombstones > 0 {
            self.statistics.borrow_mut().tombstones_skipped += tombstones;
            let mut shards = self.shards.borrow_mut();
            let index = shards.get_mut(&shard).and_then(|state| state.index_mut(space));
            if index.is_some_and(|index| index.record_skips(scan, skipped)) {
                self.merging_wake.notify();
            }
        }
    }

    /// Verifies an inline value and returns a copy.
    fn inline_value(
        &self,
        shard: ShardId,
        key: &[u8],
        slot: &Slot,
        value: &[u8],
    ) -> Result<Bytes, ReadError> {
        if value_checksum(key, value) == slot.checksum {
            let mut chunk = self.inline_copies.borrow_mut();
            if !chunk.try_reclaim(value.len()) {
                *chunk = BytesMut::with_capacity(INLINE_CHUNK_BYTES.max(value.len()));
            }
            chunk.extend_from_slice(value);
            return Ok(chunk.split().freeze());
        }
        // Blocks are verified when they are read from disk, so this is memory corruption.
        let what = format!("{shard}: the inline value of a key at {} fails its checksum", slot.version);
        let file = self.options.directory.clone();
        Err(Corruption { file, offset: 0, what, sequences: None, unreadable_bytes: None }.into())
    }

    /// Reads a slot's value and checksum, bypassing the value cache.
    pub(crate) async fn read_value(
        &self,
        shard: ShardId,
        class: TaskClass,
        key: &[u8],
        slot: &Slot,
    ) -> Result<(u32, Bytes), ReadError> {
        let extents = match &slot.content {
            SlotContent::Inline(value) => {
                return Ok((slot.checksum, self.inline_value(shard, key, slot, value)?));
            }
            SlotContent::InLog(region) => region.as_slice(),
        };
        let region = match extents {
            [one] => self.read_exact(shard, class, *one).await?,
            many => {
                let mut all = BytesMut::new();
                for extent in many {
                    all.extend_from_slice(&self.read_exact(shard, class, *extent).await?);
                }
                all.freeze()
            }
        };
        let stored = ByteReader::new(&region).u32();
        let value = region.slice((VALUE_CHECKSUM_BYTES as usize).min(region.len())..);
        if stored != Some(slot.checksum) || slot.checksum != value_checksum(key, &value) {
            let first = extents[0];
            let what = format!("{shard}: the value of a key at {} fails its checksum", slot.version);
            return Err(self.corruption(first.segment, first.offset, what).into());
        }
        Ok((slot.checksum, value))
    }
}

/// Reads a value; see `Store::value`.
pub(crate) async fn value(
    inner: &Rc<Inner>,
    shard: ShardId,
    key: &[u8],
    slot: &Slot,
) -> Result<Bytes, ReadError> {
    let place = match &slot.content {
        SlotContent::Inline(value) => return inner.inline_value(shard, key, slot, value),
        SlotContent::InLog(region) => region.as_slice()[0],
    };
    let cached = inner.cache.borrow_mut().get(place, key, slot.checksum);
    match cached {
        Lookup::Hit(value) => {
            inner.statistics.borrow_mut().cache_hits += 1;
            return Ok(value);
        }
        Lookup::Corrupt => {
            tracing::error!(%shard, "a cached value is corrupt in memory; reading it from disk");
            inner.statistics.borrow_mut().cache_misses += 1;
        }
        Lookup::Miss => inner.statistics.borrow_mut().cache_misses += 1,
    }
    let (task, slot, key) = (inner.clone(), slot.clone(), Bytes::copy_from_slice(key));
    let pin = inner.pins.pin(slot.extents().iter().map(|extent| extent.segment));
    // Box the future, so that its size is not added to every read, including cache hits.
    let read = Box::pin(async move {
        let (_, value) = task.read_value(shard, TaskClass::Foreground, &key, &slot).await?;
        task.cache.borrow_mut().insert(place, &value);
        drop(pin);
        Ok(value)
    });
    detached(&inner.runtime, TaskClass::Foreground, "value read", read)
        .await
        .unwrap_or(Err(ReadError::Closed))
}

/// Reads a value from disk, even if it is cached.
pub(crate) async fn uncached(
    inner: &Rc<Inner>,
    shard: ShardId,
    key: &[u8],
    slot: &Slot,
) -> Result<(u32, Bytes), ReadError> {
    let (task, slot, key) = (inner.clone(), slot.clone(), Bytes::copy_from_slice(key));
    let pin = inner.pins.pin(slot.extents().iter().map(|extent| extent.segment));
    let read = async move {
        let read = task.read_value(shard, TaskClass::Background, &key, &slot).await;
        drop(pin);
        read
    };
    detached(&inner.runtime, TaskClass::Background, "value scrub", read)
        .await
        .unwrap_or(Err(ReadError::Closed))
}

/// An entry to read.
struct EntryRead {
    index: Index,
    entry: EntryLocation,
    /// The payload, if it is already in memory.
    payload: Option<Bytes>,
}

/// One record of an entry to read.
struct Chunk {
    wanted: usize,
    extent: Extent,
    chunk_offset: u32,
}

/// Reads entries; see `Store::read_entries`.
pub(crate) async fn entries(
    inner: &Rc<Inner>,
    shard: ShardId,
    from: Index,
    through: Index,
    bytes_max: usize,
) -> Result<Vec<EntryRecord>, ReadError> {
    load_entries(inner, shard, (from, through), bytes_max, true).await
}

/// Reads one entry from disk, even if it is in memory.
pub(crate) async fn entries_on_disk(
    inner: &Rc<Inner>,
    shard: ShardId,
    index: Index,
) -> Result<Vec<EntryRecord>, ReadError> {
    load_entries(inner, shard, (index, index), 1, false).await
}

async fn load_entries(
    inner: &Rc<Inner>,
    shard_id: ShardId,
    (from, through): (Index, Index),
    bytes_max: usize,
    may_use_memory: bool,
) -> Result<Vec<EntryRecord>, ReadError> {
    let (replica, wanted) = {
        let shards = inner.shards.borrow();
        let shard = shards.get(&shard_id).ok_or(ReadError::UnknownShard(shard_id))?;
        if from < shard.first() {
            return Err(ReadError::Compacted { shard: shard_id, first: shard.first() });
        }
        let mut wanted = Vec::new();
        let (mut index, mut bytes) = (from, 0);
        while let Some(entry) = shard.entry(index).filter(|_| index <= through) {
            bytes += entry.payload.length();
            if !wanted.is_empty() && bytes > bytes_max as u64 {
                break;
            }
            let payload = if may_use_memory { shard.payload_now(index) } else { None };
            wanted.push(EntryRead { index, entry: entry.clone(), payload });
            index = index.next();
        }
        (shard.replica, wanted)
    };
    if wanted.iter().all(|wanted| wanted.payload.is_some()) {
        let known = wanted.into_iter().filter_map(|wanted| {
            let EntryRead { index, entry: EntryLocation { term, kind, .. }, payload } = wanted;
            Some(EntryRecord { index, term, kind, payload: payload? })
        });
        return Ok(known.collect());
    }
    let extents = wanted.iter().flat_map(|wanted| wanted.entry.payload.as_slice());
    let pin = inner.pins.pin(extents.map(|extent| extent.segment));
    let task = inner.clone();
    let read = async move {
        let result = read_from_disk(&task, shard_id, replica, wanted).await;
        drop(pin);
        result
    };
    detached(&inner.runtime, TaskClass::Foreground, "entry read", read)
        .await
        .unwrap_or(Err(ReadError::Closed))
}

async fn read_from_disk(
    inner: &Inner,
    shard: ShardId,
    replica: ReplicaId,
    wanted: Vec<EntryRead>,
) -> Result<Vec<EntryRecord>, ReadError> {
    let mut chunks = Vec::new();
    for (position, wanted) in wanted.iter().enumerate() {
        let mut chunk_offset = 0;
        for extent in wanted.entry.payload.as_slice() {
            chunks.push(Chunk { wanted: position, extent: *extent, chunk_offset });
            chunk_offset += extent.length;
        }
    }
    let mut payloads: Vec<Vec<Bytes>> = wanted.iter().map(|_| Vec::new()).collect();
    let header_bytes = RECORD_HEADER_BYTES as u32;
    let mut rest = chunks.as_slice();
    while let Some(first) = rest.first() {
        let start = first.extent.offset - header_bytes;
        let mut end = first.extent.offset + first.extent.length;
        let mut count = 1;
        for next in &rest[1..] {
            let next_end = next.extent.offset + next.extent.length;
            let near = next.extent.segment == first.extent.segment
                && next.extent.offset >= end + header_bytes
                && next.extent.offset - end <= GAP_BYTES_MAX
                && next_end - start <= RUN_BYTES_MAX;
            if !near {
                break;
            }
            end = next_end;
            count += 1;
        }
        let extent = Extent { segment: first.extent.segment, offset: start, length: end - start };
        let run = inner.read_exact(shard, TaskClass::Foreground, extent).await?;
        let (together, others) = rest.split_at(count);
        for chunk in together {
            let at = (chunk.extent.offset - header_bytes - start) as usize;
            let length = RECORD_HEADER_BYTES + chunk.extent.length as usize;
            let record = run.slice(at..at + length);
            let wanted = &wanted[chunk.wanted];
            let expected = RecordHeader {
                kind: RecordKind::Entry,
                entry_kind: wanted.entry.kind,
                log: inner.options.log,
                shard,
                replica,
                term: wanted.entry.term,
                index: wanted.index,
                length: chunk.extent.length,
                chunk_offset: chunk.chunk_offset,
                total: u32::try_from(wanted.entry.payload.length()).unwrap_or(u32::MAX),
                offset: chunk.extent.offset - header_bytes,
                segment: chunk.extent.segment,
            };
            let is_expected = |found: RecordHeader| {
                found.kind.is_entry() && found == RecordHeader { kind: found.kind, ..expected }
            };
            if !record::decode(&record, inner.nonce()).is_some_and(|(found, _)| is_expected(found)) {
                let what = format!("{shard}: the record of entry {} is corrupt", wanted.index);
                let corruption = inner.corruption(expected.segment, expected.offset, what);
                inner.report_entry(shard, wanted.index, &corruption);
                return Err(corruption.into());
            }
            payloads[chunk.wanted].push(record.slice(RECORD_HEADER_BYTES..));
        }
        rest = others;
    }
    let entries = wanted.into_iter().zip(payloads).map(|(wanted, mut parts)| {
        let payload = if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() };
        EntryRecord { index: wanted.index, term: wanted.entry.term, kind: wanted.entry.kind, payload }
    });
    Ok(entries.collect())
}
