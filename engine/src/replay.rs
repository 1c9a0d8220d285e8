//! Replays a log's records into their shards in log order during recovery, also across corrupt parts.

use crate::chain::Gap;
use crate::error::Corruption;
use crate::manifest::ShardRecord;
use crate::record::{self, RecordHeader, RecordKind};
use crate::salvage::{LogBounds, PossibleLoss};
use crate::shard::{EntryLocation, Shard};
use crate::types::{Extent, Extents, Index, LogPosition};

/// A shard during replay.
pub(crate) struct Replaying {
    pub(crate) shard: Shard,
    pub(crate) record: ShardRecord,
    /// An entry whose last chunks are still to come.
    partial: Option<Partial>,
    /// True if batches were missing. A later chunk of an entry may then appear without its first chunk.
    is_lossy: bool,
    /// Set once records of the shard may be missing.
    pub(crate) loss: Option<PossibleLoss>,
    /// The batch that holds the first replayed entry whose index leaves a gap after the previous entry. Cleared when a
    /// later record truncates that entry; see `Shard::gap`.
    pub(crate) ahead_since: Option<u64>,
}

/// An entry of which some chunks were read.
struct Partial {
    header: RecordHeader,
    extents: Vec<Extent>,
    written: u32,
    first: LogPosition,
}

impl Replaying {
    pub(crate) fn new(shard: Shard, record: ShardRecord) -> Self {
        Self { shard, record, partial: None, is_lossy: false, loss: None, ahead_since: None }
    }

    fn bounds(&self) -> LogBounds {
        LogBounds { applied: self.shard.checkpoint.applied, last: self.shard.last() }
    }

    /// Records that batches are missing or unreadable.
    pub(crate) fn meet(&mut self, gap: &Gap) {
        let tail = &self.record.tail;
        if gap.last < tail.replay.sequence {
            return;
        }
        self.partial = None;
        self.is_lossy = true;
        if gap.last < tail.settled.before {
            return;
        }
        let from = self.ahead_since.unwrap_or(gap.first).min(gap.first).max(tail.replay.sequence);
        let is_hard_state_known = gap.last <= tail.hard_state_sequence;
        match &mut self.loss {
            Some(loss) => loss.again(from, is_hard_state_known, || self.shard.image()),
            None => {
                let (corruption, image) = (gap.corruption.clone(), self.shard.image());
                self.loss = Some(PossibleLoss::new(corruption, from, is_hard_state_known, image));
            }
        }
    }

    /// Replays one record. Must be called in log order. `budget` is the remaining memory budget for payloads, in bytes.
    pub(crate) fn replay(
        &mut self,
        header: &RecordHeader,
        payload: &[u8],
        place: LogPosition,
        budget: &mut usize,
    ) {
        let tail = &self.record.tail;
        if place.sequence < tail.replay.sequence || tail.settled.hides(place.sequence) {
            return;
        }
        if let Err(what) = self.take(header, payload, place) {
            // The record is invalid although its checksum matches, so this is not disk corruption. None of this shard's
            // records can be trusted.
            let (file, offset) = (std::path::PathBuf::new(), u64::from(header.offset));
            let what = format!("{}: {what} in {}", self.record.shard, header.segment);
            let sequences = Some((place.sequence, place.sequence));
            let corruption = Corruption { file, offset, what, sequences, unreadable_bytes: None };
            let image = self.shard.image();
            let loss =
                self.loss.get_or_insert_with(|| PossibleLoss::new(corruption, place.sequence, false, image));
            loss.is_unprovable = true;
        }
        if header.kind.is_entry() && header.length == header.total {
            self.shard.keep_payload(header.index, place, payload, budget);
        }
        self.ahead_since = if self.shard.gap { self.ahead_since.or(Some(place.sequence)) } else { None };
    }

    fn take(
        &mut self,
        header: &RecordHeader,
        payload: &[u8],
        place: LogPosition,
    ) -> Result<(), &'static str> {
        if header.kind == RecordKind::Relocated {
            return Ok(());
        }
        if header.replica != self.record.replica {
            return Err("a record belongs to another replica");
        }
        match header.kind {
            RecordKind::Relocated => {}
            RecordKind::HardState => {
                let state = record::decode_hard_state(header.term, payload).ok_or("an invalid hard state")?;
                if place.sequence > self.record.tail.hard_state_sequence {
                    self.shard.hard_state = state;
                    self.loss.iter_mut().for_each(|loss| loss.is_hard_state_known = true);
                }
            }
            RecordKind::Truncate => {
                self.partial = None;
                let bounds = self.bounds();
                self.loss.iter_mut().for_each(|loss| loss.truncated(header.index, bounds));
                self.shard.replay_truncate(header.index);
            }
            RecordKind::Entry | RecordKind::CopiedEntry => self.take_entry(header, place)?,
        }
        Ok(())
    }

    fn take_entry(&mut self, header: &RecordHeader, place: LogPosition) -> Result<(), &'static str> {
        if header.index == Index(0) {
            return Err("an entry without an index");
        }
        let extent = Extent {
            segment: header.segment,
            offset: header.offset + record::RECORD_HEADER_BYTES as u32,
            length: header.length,
        };
        if header.chunk_offset == 0 {
            let (extents, written) = (vec![extent], header.length);
            self.partial = Some(Partial { header: *header, extents, written, first: place });
        } else {
            let Some(partial) = self.partial.as_mut() else {
                return if self.is_lossy { Ok(()) } else { Err("an entry's first chunk is missing") };
            };
            let begun = &partial.header;
            let same = (begun.index, begun.term, begun.total) == (header.index, header.term, header.total);
            if !same || header.chunk_offset != partial.written {
                return Err("a chunk belongs to another entry");
            }
            partial.extents.push(extent);
            partial.written += header.length;
        }
        let Some(partial) = self.partial.take_if(|partial| partial.written == partial.header.total) else {
            return Ok(());
        };
        // A copy is needed only if replay has started after its original. It removes no later entries, so it proves
        // nothing about those in a gap, and it must not extend a log that the gap may have changed.
        let is_in_doubt = self.loss.as_ref().is_some_and(|loss| !loss.is_proven);
        if header.kind == RecordKind::CopiedEntry && (header.index <= self.shard.last() || is_in_doubt) {
            return Ok(());
        }
        let (bounds, before) = (self.bounds(), self.shard.term_at(header.index.previous()));
        self.loss.iter_mut().for_each(|loss| loss.entry(header.index, before == Some(header.term), bounds));
        let payload = Extents::from_vec(partial.extents);
        let entry =
            EntryLocation { term: header.term, kind: header.entry_kind, payload, place: partial.first };
        self.shard.replay(header.index, entry);
        Ok(())
    }
}
