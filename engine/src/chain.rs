//! Follows the chain of batches through a log's segments during recovery, also across missing parts.
//!
//! Only one batch is in flight at a time, so only the last can be torn. An invalid batch with no valid batch after it,
//! in this segment or a later one, was never acknowledged, and the chain ends before it. Anything else that is missing
//! is a *gap*: an invalid batch followed by a valid one, a segment without its file, or an end before the position that
//! the manifest records as durable. The walk reports each gap and continues after it.
//!
//! ```text
//!   segment 4  │h│ 17 │ 18 │ ?? │ 21 │    segment 5 has no file    segment 6  │h│ 30 │ 31 │ torn
//!                            └ gap 19..20  └ gap 22..29                        end: 32 ┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use krita_runtime::Runtime;

use crate::batch::{self, BATCH_HEADER_BYTES, CheckedHeader};
use crate::error::{Corruption, OpenError, is_unreadable};
use crate::format::{BLOCK, length_u32, padded};
use crate::record::{self, RecordHeader, record_bytes};
use crate::segment::{SEGMENT_BODY, SegmentFile, SegmentHeader, Segments};
use crate::types::{LogId, SegmentId};

/// How many bytes are read at once.
const WINDOW_BYTES: usize = 1 << 20;

/// A range of missing or corrupt batches.
#[derive(Clone, Debug)]
pub(crate) struct Gap {
    pub(crate) first: u64,
    /// The last missing sequence number; `u64::MAX` if everything after `first` is missing.
    pub(crate) last: u64,
    pub(crate) corruption: Corruption,
}

/// The current position of a walk along the chain of batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chain {
    pub(crate) segment: SegmentId,
    pub(crate) offset: u32,
    /// The sequence number and the `previous` checksum that the next batch must have.
    pub(crate) sequence: u64,
    pub(crate) previous: u64,
}

/// A segment file and the segment that it holds.
pub(crate) struct UsedSegment {
    pub(crate) file: SegmentFile,
    /// `None` if the header is invalid. The segment ID then comes from the batch headers.
    pub(crate) header: Option<SegmentHeader>,
    /// The file's length in bytes.
    pub(crate) length: u64,
}

/// A batch's records.
type Records<'b> = Vec<(RecordHeader, &'b [u8])>;

/// An intact batch or a gap, as reported by the walk.
pub(crate) enum WalkItem<'a> {
    /// An intact batch and its records.
    Batch(&'a CheckedHeader, &'a [(RecordHeader, &'a [u8])]),
    Gap(&'a Gap),
}

/// What is known of a log before its segments are read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected {
    /// The first segment to read.
    pub(crate) oldest: SegmentId,
    /// The newest segment and batch that are known to be durable. The log must reach at least this far.
    pub(crate) newest: SegmentId,
    pub(crate) sequence: u64,
}

/// How the walk ended.
pub(crate) struct End {
    /// Where the next batch will be written. Segment 0 means that there are no segments.
    pub(crate) chain: Chain,
    /// True if the tail of the log is lost. A gap in the middle does not set this.
    pub(crate) open: bool,
    /// The highest batch number that was seen or is known to have existed.
    pub(crate) sequence_max: u64,
}

/// Walks over the segments of one log.
pub(crate) struct Walker<'a> {
    pub(crate) runtime: &'a Runtime,
    pub(crate) directory: &'a Path,
    pub(crate) log: LogId,
    pub(crate) nonce: u64,
    pub(crate) segment_bytes: u32,
    /// Whether to treat an unreadable block as corrupt. If false, such a block makes opening the log fail.
    pub(crate) unreadable_is_corrupt: bool,
}

/// The batches found after the end of the chain in a segment.
#[derive(Default)]
struct Later {
    /// The offset and header of the next intact batch.
    intact: Option<(u32, CheckedHeader)>,
    /// The highest sequence number in any valid batch header.
    sequence_max: u64,
}

/// A read buffer over a segment.
struct Window {
    file: SegmentFile,
    path: PathBuf,
    bytes: Bytes,
    start: usize,
    unreadable_is_corrupt: bool,
    /// The positions of the blocks that were replaced by zeros.
    holes: BTreeSet<usize>,
    /// Whether the latest result of [`Self::get`] includes such a block.
    has_returned_hole: bool,
}

impl Window {
    /// Returns `length` bytes at `offset`, or fewer at the end of the file. With `unreadable_is_corrupt`, unreadable
    /// blocks are returned as zeros.
    async fn get(&mut self, offset: usize, length: usize) -> Result<Bytes, OpenError> {
        if offset < self.start || offset + length > self.start + self.bytes.len() {
            let want = length.max(WINDOW_BYTES);
            self.bytes = match self.file.file.read_at(offset as u64, want).await {
                Ok(bytes) => bytes,
                Err(_) => self.get_blocks(offset, want).await?,
            };
            self.start = offset;
        }
        self.has_returned_hole = self.holes.range(offset..offset + length).next().is_some();
        let from = offset - self.start;
        Ok(self.bytes.slice(from..(from + length).min(self.bytes.len())))
    }

    async fn get_blocks(&mut self, offset: usize, length: usize) -> Result<Bytes, OpenError> {
        let file = &self.file.file;
        let end = file.length().await.map_err(|error| OpenError::io(&self.path, error))?;
        let end = usize::try_from(end).unwrap_or(usize::MAX).min(offset + length);
        let mut all = Vec::new();
        for position in (offset..end).step_by(BLOCK as usize) {
            let want = (end - position).min(BLOCK as usize);
            match file.read_at(position as u64, want).await {
                Ok(bytes) => all.extend_from_slice(&bytes),
                Err(error) if self.unreadable_is_corrupt && is_unreadable(&error) => {
                    tracing::error!(path = %self.path.display(), position, %error, "cannot read a block");
                    all.resize(all.len() + want, 0);
                    self.holes.insert(position);
                }
                Err(error) => return Err(OpenError::io(&self.path, error)),
            }
        }
        Ok(all.into())
    }
}

impl Walker<'_> {
    pub(crate) fn path(&self, number: u32) -> PathBuf {
        Segments::path(self.directory, number)
    }

    fn window(&self, file: &SegmentFile) -> Window {
        Window {
            file: file.clone(),
            path: self.path(file.number),
            bytes: Bytes::new(),
            start: 0,
            unreadable_is_corrupt: self.unreadable_is_corrupt,
            holes: BTreeSet::new(),
            has_returned_hole: false,
        }
    }

    /// Walks from the first segment that is needed to the end of the log.
    pub(crate) async fn walk(
        &self,
        segments: &BTreeMap<SegmentId, UsedSegment>,
        expected: Expected,
        visit: &mut dyn FnMut(WalkItem<'_>),
    ) -> Result<End, OpenError> {
        let nothing = Chain { segment: SegmentId(0), offset: 0, sequence: 1, previous: 0 };
        let mut chain: Option<Chain> = None;
        let mut sequence_max = expected.sequence;
        let mut is_truncated = false;
        for (id, segment) in segments.range(expected.oldest..) {
            let Some(mut next) = self.enter(chain, *id, segment, expected.oldest, visit) else { continue };
            let after = segments
                .range((Bound::Excluded(*id), Bound::Unbounded))
                .find_map(|(_, segment)| segment.header);
            let seen = self.walk_segment(&segment.file, &mut next, after, visit).await?;
            sequence_max = sequence_max.max(seen);
            // If the newest segment's file is truncated, the missing part may have held batches, unless the chain ended
            // before it.
            is_truncated = segment.length < u64::from(self.segment_bytes)
                && (seen >= next.sequence || u64::from(next.offset + BLOCK) > segment.length);
            chain = Some(next);
        }
        let chain = chain.unwrap_or(nothing);
        // The batch right after the end of the chain may be torn and still have a valid header. Any later batch proves
        // that data was lost.
        let open = is_truncated
            || sequence_max > chain.sequence
            || expected.sequence >= chain.sequence
            || expected.newest > chain.segment;
        if open {
            let what = format!(
                "the log ends before batch {}; the newest segment should be {}",
                sequence_max, expected.newest
            );
            let corruption = self.damaged(
                segments.get(&chain.segment),
                chain.offset,
                what,
                (chain.sequence, sequence_max),
            );
            visit(WalkItem::Gap(&Gap { first: chain.sequence, last: u64::MAX, corruption }));
        }
        Ok(End { chain, open, sequence_max: sequence_max.max(chain.sequence - 1) })
    }

    /// Describes corruption at `offset` in a segment, or in the log's directory if `segment` is `None`.
    fn damaged(
        &self,
        segment: Option<&UsedSegment>,
        offset: u32,
        what: String,
        sequences: (u64, u64),
    ) -> Corruption {
        let file = segment.map_or(self.directory.to_owned(), |segment| self.path(segment.file.number));
        Corruption {
            file,
            offset: u64::from(offset),
            what,
            sequences: Some(sequences),
            unreadable_bytes: None,
        }
    }

    /// Returns the chain's position at the start of a segment; `None` if the segment does not continue the chain.
    fn enter(
        &self,
        chain: Option<Chain>,
        id: SegmentId,
        segment: &UsedSegment,
        oldest: SegmentId,
        visit: &mut dyn FnMut(WalkItem<'_>),
    ) -> Option<Chain> {
        let start =
            |sequence, previous| Some(Chain { segment: id, offset: SEGMENT_BODY, sequence, previous });
        let (sequence, previous) = chain.map_or((0, 0), |chain| (chain.sequence, chain.previous));
        let Some(header) = segment.header else {
            // The segment's header is invalid. Either its first batch continues the chain, or the walk reports a gap.
            return start(sequence, previous);
        };
        let follows = (sequence, previous) == (header.first_sequence, header.previous);
        if follows || (chain.is_none() && id == oldest) {
            return start(header.first_sequence, header.previous);
        }
        let last = header.first_sequence.saturating_sub(1).max(sequence);
        let what = match chain {
            Some(chain) => format!("batches are missing between {} and {id}", chain.segment),
            None => format!("the file of {oldest} is missing"),
        };
        let corruption = self.damaged(Some(segment), 0, what, (sequence, last));
        visit(WalkItem::Gap(&Gap { first: sequence, last, corruption }));
        (header.first_sequence >= sequence).then(|| start(header.first_sequence, header.previous)).flatten()
    }

    /// Walks to the end of a segment, across gaps. `after` is the next segment's header: if the chain reaches it, this
    /// segment is complete. Returns the highest sequence number in any valid batch header after the end of the chain.
    async fn walk_segment(
        &self,
        file: &SegmentFile,
        chain: &mut Chain,
        after: Option<SegmentHeader>,
        visit: &mut dyn FnMut(WalkItem<'_>),
    ) -> Result<u64, OpenError> {
        let mut window = self.window(file);
        loop {
            while let Some((checked, batch)) = self.next_batch(&mut window, chain).await? {
                match self.records(&checked, &batch) {
                    Ok(records) => visit(WalkItem::Batch(&checked, &records)),
                    Err((position, what)) => {
                        let sequence = chain.sequence;
                        let offset = u64::from(chain.offset) + position as u64;
                        let sequences = Some((sequence, sequence));
                        let corruption = Corruption {
                            file: window.path.clone(),
                            offset,
                            what,
                            sequences,
                            unreadable_bytes: None,
                        };
                        visit(WalkItem::Gap(&Gap { first: sequence, last: sequence, corruption }));
                    }
                }
                chain.offset += length_u32(padded(batch.len()));
                chain.sequence += 1;
                chain.previous = checked.checksum;
                self.runtime.pause().await;
            }
            if after.is_some_and(|after| {
                (after.first_sequence, after.previous) == (chain.sequence, chain.previous)
            }) {
                return Ok(0);
            }
            let is_tail_unreadable = after.is_none() && window.has_returned_hole;
            let later = self.later(&mut window, chain).await?;
            if is_tail_unreadable && later.intact.is_none() {
                // The blocks may hide acknowledged batches and their seal, so this must not pass for a torn write.
                return Ok(later.sequence_max.max(chain.sequence + 1));
            }
            let Some((offset, checked)) = later.intact else { return Ok(later.sequence_max) };
            let (first, last) =
                (chain.sequence, checked.header.sequence.saturating_sub(1).max(chain.sequence));
            let what =
                format!("invalid bytes, followed by batch {} at byte {offset}", checked.header.sequence);
            let at = u64::from(chain.offset);
            let corruption = Corruption {
                file: window.path.clone(),
                offset: at,
                what,
                sequences: Some((first, last)),
                unreadable_bytes: None,
            };
            visit(WalkItem::Gap(&Gap { first, last, corruption }));
            let (sequence, previous) = (checked.header.sequence, checked.header.previous);
            *chain = Chain { offset, sequence, previous, ..*chain };
        }
    }

    /// The next batch of the chain, if it exists and is intact.
    async fn next_batch(
        &self,
        window: &mut Window,
        chain: &Chain,
    ) -> Result<Option<(CheckedHeader, Bytes)>, OpenError> {
        let batch = self.intact_batch(window, chain.segment, chain.offset).await?;
        Ok(batch.filter(|(checked, _)| {
            (checked.header.sequence, checked.header.previous) == (chain.sequence, chain.previous)
        }))
    }

    /// The batch at `offset` in `segment`, if it exists and is intact.
    async fn intact_batch(
        &self,
        window: &mut Window,
        segment: SegmentId,
        offset: u32,
    ) -> Result<Option<(CheckedHeader, Bytes)>, OpenError> {
        if offset >= self.segment_bytes {
            return Ok(None);
        }
        let head = window.get(offset as usize, BATCH_HEADER_BYTES).await?;
        let Some(checked) = self.header_at(&head, offset) else { return Ok(None) };
        let header = checked.header;
        let end = u64::from(header.offset) + u64::from(header.length);
        if header.segment != segment || end > u64::from(self.segment_bytes) {
            return Ok(None);
        }
        let bytes = window.get(offset as usize, header.length as usize).await?;
        let intact = bytes.len() == header.length as usize
            && batch::body_matches(&checked, &bytes[BATCH_HEADER_BYTES..], self.nonce);
        Ok(intact.then_some((checked, bytes)))
    }

    fn header_at(&self, head: &[u8], offset: u32) -> Option<CheckedHeader> {
        let checked = batch::decode_header(head, self.nonce)?;
        (checked.header.log == self.log && checked.header.offset == offset).then_some(checked)
    }

    /// Decodes a batch's records and checks that each belongs to it. An error has the offset and the reason.
    fn records<'b>(&self, checked: &CheckedHeader, batch: &'b [u8]) -> Result<Records<'b>, (usize, String)> {
        let header = &checked.header;
        let mut position = BATCH_HEADER_BYTES;
        let mut records = Vec::new();
        let damaged = |position: usize, what: &str| (position, what.to_owned());
        for _ in 0..header.records {
            let decoded = batch.get(position..).and_then(|bytes| record::decode(bytes, self.nonce));
            let (record, payload) =
                decoded.ok_or_else(|| damaged(position, "an invalid record in a valid batch"))?;
            let here = (header.log, header.segment, header.offset as usize + position);
            if (record.log, record.segment, record.offset as usize) != here {
                return Err(damaged(position, "a record was written at the wrong position"));
            }
            position += record_bytes(payload.len());
            records.push((record, payload));
        }
        if position == batch.len() {
            Ok(records)
        } else {
            Err(damaged(position, "unexpected bytes after the last record"))
        }
    }

    /// Searches the rest of the segment for batches after the end of the chain.
    async fn later(&self, window: &mut Window, chain: &Chain) -> Result<Later, OpenError> {
        let mut later = Later::default();
        for offset in (chain.offset..self.segment_bytes).step_by(BLOCK as usize) {
            let head = window.get(offset as usize, BATCH_HEADER_BYTES).await?;
            if (offset as usize).is_multiple_of(WINDOW_BYTES) {
                self.runtime.pause().await;
            }
            let Some(checked) = self.header_at(&head, offset) else { continue };
            if checked.header.sequence < chain.sequence {
                continue;
            }
            later.sequence_max = later.sequence_max.max(checked.header.sequence);
            if let Some((checked, _)) = self.intact_batch(window, chain.segment, offset).await? {
                later.intact = Some((offset, checked));
                break;
            }
        }
        Ok(later)
    }

    /// Infers the segment ID of a file with an invalid header: the highest ID in any of its batches. Also reconstructs
    /// the header, if the first batch is intact.
    pub(crate) async fn identify(
        &self,
        file: &SegmentFile,
    ) -> Result<Option<(SegmentId, Option<SegmentHeader>)>, OpenError> {
        let mut window = self.window(file);
        let mut newest: Option<SegmentId> = None;
        for offset in (SEGMENT_BODY..self.segment_bytes).step_by(BLOCK as usize) {
            let head = window.get(offset as usize, BATCH_HEADER_BYTES).await?;
            if (offset as usize).is_multiple_of(WINDOW_BYTES) {
                self.runtime.pause().await;
            }
            if head.len() < BATCH_HEADER_BYTES {
                break;
            }
            newest = newest.max(self.header_at(&head, offset).map(|checked| checked.header.segment));
        }
        let Some(segment) = newest else { return Ok(None) };
        let first = self.intact_batch(&mut window, segment, SEGMENT_BODY).await?;
        let header = first.map(|(checked, _)| SegmentHeader {
            log: self.log,
            file: file.number,
            segment,
            first_sequence: checked.header.sequence,
            previous: checked.header.previous,
        });
        Ok(Some((segment, header)))
    }
}
