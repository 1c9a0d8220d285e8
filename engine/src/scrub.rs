//! Scrubbing: verifies everything that a log stores, and classifies corruption by what it affects.
//!
//! ```text
//!   unlinked files ───────▶ written again from the open file; see `unlinked`
//!   runs, metadata ───────▶ a shard's state
//!   manifest ─────────────▶ rewritten from memory
//!   segments: headers ────▶ rewritten
//!             batches ──┬─▶ entries of replay: a checkpoint makes them unnecessary
//!                       ├─▶ values that the index points to, each read once more: a peer has them
//!                       └─▶ dead bytes: ignored
//! ```
//!
//! All reads run in the background, in slices, with pauses that enforce a rate limit.

use std::rc::{Rc, Weak};

use bytes::{Bytes, BytesMut};
use futures_channel::oneshot;
use futures_util::future::LocalBoxFuture;
use krita_runtime::{Rate, TaskClass};

use crate::batch::{self, BATCH_HEADER_BYTES, CheckedHeader};
use crate::checkpoint;
use crate::discard::Discard;
use crate::error::{Corruption, CorruptionReport, ReadError};
use crate::format::{BLOCK, length_u32, padded};
use crate::gate::detached;
use crate::health::REPORTS_MAX;
use crate::inner::Inner;
use crate::log::Head;
use crate::manifest::{AppendError, ManifestChange};
use crate::record::RECORD_HEADER_BYTES;
use crate::salvage::write_header;
use crate::segment::{SEGMENT_BODY, SegmentFile, SegmentHeader};
use crate::store::Store;
use crate::types::{Extent, Index, SegmentId, ShardId, Slot};
use crate::unlinked;

/// How many bytes are read at once.
const SLICE_BYTES: usize = 256 << 10;
/// How many keys are checked between two pauses.
const PAGE: usize = 256;
/// The most corrupt ranges that are tracked separately. Beyond this, a segment's ranges are merged.
const RANGES_MAX: usize = 1024;

/// A byte range of a segment that is or may be corrupt.
struct CorruptRange {
    segment: SegmentId,
    from: u32,
    to: u32,
    /// The first and the last sequence number of the missing batches, if any are known to be missing.
    batches: Option<(u64, u64)>,
}

impl CorruptRange {
    fn overlaps(&self, extent: &Extent, before: u32) -> bool {
        let start = extent.offset.saturating_sub(before);
        self.segment == extent.segment && start < self.to && extent.offset + extent.length > self.from
    }
}

struct ScrubPass {
    inner: Rc<Inner>,
    bytes_per_second: u64,
    /// The first [`REPORTS_MAX`] reports.
    corruptions: Vec<CorruptionReport>,
    ranges: Vec<CorruptRange>,
}

impl Store {
    /// Verifies the indexes, values, log and manifest once, at no more than `bytes_per_second`.
    ///
    /// It repairs what it can rebuild locally. It reports other corruption through [`Store::take_corruption_reports`]
    /// as it finds it, and returns the first 256 reports. If the report queue is full, it waits for the queue to drain,
    /// or ends early if no task has ever called [`Store::corruption_found`].
    pub fn scrub(&self, bytes_per_second: u64) -> LocalBoxFuture<'_, Vec<CorruptionReport>> {
        Box::pin(async move {
            let (bytes_per_second, inner) = (bytes_per_second.max(1), self.inner.clone());
            let mut pass = ScrubPass { inner, bytes_per_second, corruptions: Vec::new(), ranges: Vec::new() };
            pass.manifest().await;
            pass.unlinked_files().await;
            pass.states().await;
            pass.segments().await;
            pass.entries().await;
            pass.values().await;
            self.inner.statistics.borrow_mut().scrub_passes += 1;
            pass.corruptions
        })
    }
}

impl ScrubPass {
    fn shards(&self) -> Vec<ShardId> {
        self.inner.shards.borrow().keys().copied().collect()
    }

    /// Whether scrubbing should continue. False once the store is closed, or if the report queue is full and no task
    /// drains it.
    fn should_continue(&self) -> bool {
        let is_taken = self.corruptions.len() < REPORTS_MAX || self.inner.corruptions.is_watched();
        is_taken && !self.inner.closed.get()
    }

    fn list(&mut self, damage: CorruptionReport) {
        if self.corruptions.len() < REPORTS_MAX {
            self.corruptions.push(damage);
        }
    }

    /// Reports corruption, once the queue has capacity.
    async fn found(&mut self, damage: CorruptionReport) {
        self.inner.corruptions.wait_for_capacity().await;
        self.inner.report(damage.clone());
        self.list(damage);
    }

    async fn pause_for(&self, bytes: u64) {
        self.inner.statistics.borrow_mut().scrub_bytes += bytes;
        self.inner.runtime.sleep(Rate::per_second(self.bytes_per_second).cost(bytes)).await;
    }

    /// Restores the segments whose files were deleted or replaced, and reports such runs. This reads no data, so it
    /// precedes the slow steps.
    async fn unlinked_files(&mut self) {
        let (inner, task) = (self.inner.clone(), self.inner.clone());
        // The writer outlives this task, which may need it.
        let (sender, restored) = oneshot::channel();
        inner.spawn(TaskClass::Background, "segment restoration", async move {
            unlinked::restore_segments(&task).await;
            // This fails only if the scrub was canceled.
            let _ = sender.send(());
        });
        let _ = restored.await;
        for shard in self.shards() {
            let files: Option<Vec<_>> =
                inner.shards.borrow().get(&shard).map(|state| state.run_files().map(Rc::downgrade).collect());
            // A replaced run keeps its file for as long as it is referenced.
            for file in files.iter().flatten().filter_map(Weak::upgrade) {
                if let Err(Ok(corruption)) = file.verify_name().await.map_err(ReadError::into_corruption) {
                    self.found(CorruptionReport::State { shard, corruption }).await;
                }
            }
        }
    }

    /// Checks every shard's runs and metadata.
    async fn states(&mut self) {
        for shard in self.shards() {
            if let Err(Ok(corruption)) = self.state(shard).await.map_err(ReadError::into_corruption) {
                self.found(CorruptionReport::State { shard, corruption }).await;
            }
        }
    }

    async fn state(&mut self, shard: ShardId) -> Result<(), ReadError> {
        let inner = self.inner.clone();
        let (runs, file) = {
            let shards = inner.shards.borrow();
            let Some(state) = shards.get(&shard).filter(|state| state.discard != Discard::Done) else {
                return Ok(());
            };
            state.check_intact()?;
            // A scrub is slow, and must not keep merges from deleting the files that it has yet to read.
            (state.run_files().map(Rc::downgrade).collect::<Vec<_>>(), state.file.clone())
        };
        for run in runs.iter().filter_map(Weak::upgrade) {
            if let Err(error) = run.verify(Some(self.bytes_per_second)).await {
                // Each file is repaired on its own, and one that cannot be must not hide the others.
                self.found(CorruptionReport::State { shard, corruption: error.into_corruption()? }).await;
                continue;
            }
            if run.mark_intact() {
                inner.merging_wake.notify();
            }
            inner.statistics.borrow_mut().scrub_bytes += run.record().length;
        }
        if let Some(file) = file {
            let identity = inner.checkpoint_identity(shard, file.record.number);
            let task = inner.clone();
            let read = async move {
                checkpoint::read(&task.runtime, &task.options.directory, identity, file.record)
                    .await
                    .map(drop)
            };
            let read = detached(&inner.runtime, TaskClass::Background, "meta scrub", read).await;
            read.unwrap_or(Err(ReadError::Closed))?;
        }
        Ok(())
    }

    /// Verifies the manifest, and rewrites it from memory if it is corrupt.
    async fn manifest(&self) {
        let inner = self.inner.clone();
        if inner.check_poison().is_err() {
            return;
        }
        let verify = async move {
            let appender = inner.manifest.appender().await;
            // If an append failed meanwhile, the only manifest file may be a newer one that the in-memory state does
            // not reflect.
            if inner.check_poison().is_err() {
                return;
            }
            match appender.verify(&inner.runtime).await {
                Ok(true) => {}
                Ok(false) => inner.statistics.borrow_mut().corruptions += 1,
                Err(AppendError::NotWritten(error)) => {
                    tracing::warn!(log = %inner.options.log, %error, "cannot repair the corrupt manifest yet");
                }
                Err(AppendError::Unknown(error)) => {
                    drop(inner.poison("cannot write the manifest", &error));
                }
            }
        };
        detached(&self.inner.runtime, TaskClass::Background, "manifest scrub", verify).await;
    }

    /// Checks every batch of every segment.
    async fn segments(&mut self) {
        let inner = self.inner.clone();
        let generations: Vec<SegmentId> = inner.segments.borrow().used.keys().copied().collect();
        for missing in
            inner.manifest.generations().into_iter().filter(|segment| !generations.contains(segment))
        {
            self.ranges.push(CorruptRange { segment: missing, from: 0, to: u32::MAX, batches: None });
        }
        for segment in generations {
            if !self.should_continue() {
                return;
            }
            let Some(file) = inner.segments.borrow().used.get(&segment).cloned() else { continue };
            let pin = inner.pins.pin([segment]);
            let end = {
                let Head { segment: head, offset, sequence, .. } = inner.log.borrow().head;
                (head == segment).then_some((offset, sequence))
            };
            let follower = SegmentId(segment.0 + 1);
            let next = inner.segments.borrow().used.get(&follower).cloned();
            let after = match (end, next) {
                (Some((_, sequence)), _) => Some(sequence),
                (None, Some(next)) => {
                    // The next segment's file may have been reused meanwhile.
                    let header = self.header(&next).await.filter(|header| header.segment == follower);
                    header.map(|header| header.first_sequence)
                }
                (None, None) => None,
            };
            let after = after.or_else(|| inner.compaction.borrow().end_of(segment));
            let end = end.map_or(inner.segment_bytes(), |(offset, _)| offset);
            let reader = SegmentReader { file, segment, buffer: BytesMut::new(), start: 0 };
            self.segment(reader, end, after).await;
            drop(pin);
        }
    }

    async fn header(&self, file: &SegmentFile) -> Option<SegmentHeader> {
        let read = file.file.read_at(0, BLOCK as usize);
        let block =
            detached(&self.inner.runtime, TaskClass::Background, "segment scrub", read).await?.ok()?;
        SegmentHeader::decode(&block, self.inner.nonce()).filter(|header| header.file == file.number)
    }

    /// Verifies one segment up to `end`. `after` is the next segment's first sequence number.
    async fn segment(&mut self, mut reader: SegmentReader, end: u32, after: Option<u64>) {
        let header = self.header(&reader.file).await.filter(|header| header.segment == reader.segment);
        let mut expected = header.map(|header| header.first_sequence);
        let mut position = SEGMENT_BODY;
        while position < end {
            let found = self.batch_at(&mut reader, position).await;
            let found = found
                .filter(|(checked, _)| expected.is_none_or(|expected| checked.header.sequence == expected));
            if let Some((checked, is_intact)) = found {
                if header.is_none() && position == SEGMENT_BODY && is_intact {
                    self.restore_header(&reader, &checked).await;
                }
                let next = position + length_u32(padded(checked.header.length as usize));
                let sequence = checked.header.sequence;
                if !is_intact {
                    self.add_range(reader.segment, position, next, Some((sequence, sequence)));
                }
                (position, expected) = (next, Some(sequence + 1));
                continue;
            }
            if after.is_some() && expected == after {
                return;
            }
            let from = position;
            let mut later = None;
            while position + BLOCK < end && later.is_none() {
                position += BLOCK;
                later = self.batch_at(&mut reader, position).await.filter(|(checked, _)| {
                    expected.is_none_or(|expected| checked.header.sequence > expected)
                });
            }
            let first = expected.unwrap_or(0);
            let Some((checked, _)) = later else {
                let batches = after.filter(|after| *after > first).map(|after| (first, after - 1));
                self.add_range(reader.segment, from, end, batches);
                return;
            };
            self.add_range(
                reader.segment,
                from,
                position,
                Some((first, checked.header.sequence.saturating_sub(1))),
            );
            expected = Some(checked.header.sequence);
        }
    }

    /// The header of the batch at `position`, and whether its body is intact.
    async fn batch_at(&self, reader: &mut SegmentReader, position: u32) -> Option<(CheckedHeader, bool)> {
        let nonce = self.inner.nonce();
        let head = self.read(reader, position, BATCH_HEADER_BYTES).await?;
        let checked = batch::decode_header(&head, nonce)?;
        let header = checked.header;
        let here = (header.log, header.segment, header.offset);
        let fits = u64::from(position) + u64::from(header.length) <= u64::from(self.inner.segment_bytes());
        if here != (self.inner.options.log, reader.segment, position) || !fits {
            return None;
        }
        let body = self.read(reader, position, header.length as usize).await;
        let is_intact =
            body.is_some_and(|body| batch::body_matches(&checked, &body[BATCH_HEADER_BYTES..], nonce));
        Some((checked, is_intact))
    }

    /// Reads bytes of a segment; `None` if they are unreadable. Buffered bytes before `position` are discarded.
    async fn read(&self, reader: &mut SegmentReader, position: u32, length: usize) -> Option<Bytes> {
        let position = position as usize;
        if position < reader.start || position > reader.start + reader.buffer.len() {
            reader.buffer.clear();
            reader.start = position;
        }
        let passed = position - reader.start;
        drop(reader.buffer.split_to(passed));
        reader.start = position;
        while reader.buffer.len() < length {
            let at = (reader.start + reader.buffer.len()) as u64;
            let file = reader.file.file.clone();
            let read = async move { file.read_at(at, SLICE_BYTES).await };
            let read = detached(&self.inner.runtime, TaskClass::Background, "segment scrub", read).await?;
            let bytes = read.ok().filter(|bytes| !bytes.is_empty())?;
            self.pause_for(bytes.len() as u64).await;
            reader.buffer.extend_from_slice(&bytes);
        }
        Some(Bytes::copy_from_slice(&reader.buffer[..length]))
    }

    fn add_range(&mut self, segment: SegmentId, from: u32, to: u32, batches: Option<(u64, u64)>) {
        if let Some((first, last)) = batches {
            tracing::error!(log = %self.inner.options.log, %segment, from, to, first, last, "corrupt batches");
        }
        let is_full = self.ranges.len() >= RANGES_MAX;
        match self.ranges.last_mut() {
            Some(last) if is_full && last.segment == segment => last.to = to,
            Some(_) | None => self.ranges.push(CorruptRange { segment, from, to, batches }),
        }
    }

    /// Rebuilds a corrupt segment header from the segment's first batch.
    async fn restore_header(&self, reader: &SegmentReader, first: &CheckedHeader) {
        let (log, file, segment) = (self.inner.options.log, reader.file.number, reader.segment);
        let (first_sequence, previous) = (first.header.sequence, first.header.previous);
        let header = SegmentHeader { log, file, segment, first_sequence, previous };
        tracing::error!(%log, %segment, file, "a segment header was corrupt; rewriting it");
        self.inner.statistics.borrow_mut().corruptions += 1;
        let (task, file) = (self.inner.clone(), reader.file.clone());
        let write = async move {
            if let Err(error) = write_header(&file, &header, task.nonce()).await {
                tracing::warn!(%segment, %error, "cannot rewrite a corrupt segment header");
            }
        };
        detached(&self.inner.runtime, TaskClass::Background, "segment mending", write).await;
    }

    /// Reports corruption in the parts of the log that recovery would need.
    async fn entries(&mut self) {
        self.advance_past().await;
        for shard in self.shards() {
            let (affected, in_replay) = self.affected_entries(shard);
            let mut damaged: Option<(Index, Index)> = None;
            let mut found = None;
            for index in affected {
                let read = crate::read::entries_on_disk(&self.inner, shard, index).await;
                if let Err(Ok(corruption)) = read.map_err(ReadError::into_corruption) {
                    damaged = Some((damaged.map_or(index, |(first, _)| first), index));
                    found = found.or(Some(corruption));
                }
            }
            if let Some(corruption) = found.or(in_replay) {
                self.found(CorruptionReport::Log { shard, entries: damaged, corruption }).await;
            }
        }
    }

    /// Returns the entries after the checkpoint that overlap corrupt ranges. Also returns the corruption that replay
    /// would encounter, if any.
    fn affected_entries(&self, id: ShardId) -> (Vec<Index>, Option<Corruption>) {
        let shards = self.inner.shards.borrow();
        let (Some(state), Some(tail)) = (shards.get(&id), self.inner.manifest.tail(id)) else {
            return (Vec::new(), None);
        };
        let mut affected = Vec::new();
        let mut index = state.checkpoint.applied.next();
        while let Some(entry) = state.entry(index) {
            let mut extents = entry.payload.as_slice().iter();
            let header_bytes = RECORD_HEADER_BYTES as u32;
            if extents.any(|extent| self.ranges.iter().any(|range| range.overlaps(extent, header_bytes))) {
                affected.push(index);
            }
            index = index.next();
        }
        let passes = self.ranges.iter().find_map(|range| {
            let (first, last) = range.batches?;
            let needed = last >= tail.replay.sequence && last >= tail.settled.before;
            let what = || format!("batches {first} to {last} are corrupt");
            let corruption = || self.inner.corruption(range.segment, range.from, what());
            needed.then(|| Corruption { sequences: Some((first, last)), ..corruption() })
        });
        (affected, passes)
    }

    /// Advances the replay position of the shards that need nothing from the corrupt batches.
    async fn advance_past(&self) {
        let Some(last) = self.ranges.iter().filter_map(|range| Some(range.batches?.1)).max() else {
            return;
        };
        let inner = self.inner.clone();
        let advance = async move {
            let changes = || {
                let shards = inner.shards.borrow();
                let able = shards.iter().filter_map(|(id, shard)| {
                    let (recorded, now) = (inner.manifest.tail(*id)?, inner.tail_now(*id, shard));
                    let gains =
                        recorded.replay.sequence <= last && now.replay.sequence > last && !shard.closing;
                    gains.then_some(ManifestChange::Advance(*id, now))
                });
                able.collect()
            };
            // If this fails, the log is poisoned.
            drop(inner.publish(changes, || {}).await);
        };
        detached(&self.inner.runtime, TaskClass::Background, "advance", advance).await;
    }

    /// Verifies the values that overlap corrupt ranges.
    async fn values(&mut self) {
        if self.ranges.is_empty() {
            return;
        }
        for shard in self.shards() {
            // Index corruption has already been reported.
            let _ = self.values_of(shard).await;
        }
    }

    async fn values_of(&mut self, shard: ShardId) -> Result<(), ReadError> {
        let mut from = Vec::new();
        loop {
            let view = {
                let shards = self.inner.shards.borrow();
                let Some(state) = shards.get(&shard).filter(|state| state.damaged.is_none()) else {
                    return Ok(());
                };
                if !self.ranges.iter().any(|range| state.index.holds(range.segment)) {
                    return Ok(());
                }
                state.index.view()
            };
            let page = view.scan(&from, None, PAGE).await?;
            drop(view);
            let Some((last, _)) = page.last() else { return Ok(()) };
            from = last.to_vec();
            from.push(0);
            for (key, slot) in page {
                if !self.should_continue() {
                    return Ok(());
                }
                let mut extents = slot.extents().iter();
                if extents.any(|extent| self.ranges.iter().any(|range| range.overlaps(extent, 0))) {
                    self.value(shard, key, slot).await?;
                }
            }
            self.inner.runtime.pause().await;
        }
    }

    async fn value(&mut self, shard: ShardId, key: Bytes, slot: Slot) -> Result<(), ReadError> {
        let length = slot.value_length();
        match crate::read::uncached(&self.inner, shard, &key, &slot).await {
            Ok(_) => {}
            Err(error @ (ReadError::Corruption(_) | ReadError::Io { .. } | ReadError::Stale)) => {
                self.inner.corruptions.wait_for_capacity().await;
                let damage = self.inner.report_value(shard, &key, &slot, &error).await;
                damage.into_iter().for_each(|damage| self.list(damage));
            }
            Err(error) => return Err(error),
        }
        self.pause_for(length).await;
        Ok(())
    }
}

/// A segment being read.
struct SegmentReader {
    file: SegmentFile,
    segment: SegmentId,
    buffer: BytesMut,
    start: usize,
}
