//! Loads the data blocks of a run for a cursor, from the block cache or with read-ahead in the cursor's direction.

use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{BLOCK_SIZE, TaskClass};

use super::RunFile;
use crate::error::ReadError;
use crate::range::Direction;

/// The most bytes that a merge reads at once.
const MERGE_BYTES: usize = 256 << 10;
/// The most bytes that a scan reads at once. If the scan's length is unknown, each read is twice as long as the
/// previous one, up to this size.
const SCAN_BYTES: usize = 256 << 10;

/// What a cursor is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Use {
    /// A scan for a client: it uses and fills the block cache, and reads ahead only little at first.
    Scan,
    /// A merge: it runs in the background, bypasses the block cache, and uses long reads.
    Merge,
    /// Like `Merge`, for output that replaces the run. It skips [cleared](super::cleared) blocks.
    Rewrite,
}

/// The block reader of one cursor. It keeps the run's file from being deleted.
pub(super) struct ReadAhead {
    run: Rc<RunFile>,
    purpose: Use,
    direction: Direction,
    /// Bytes read for the blocks from `buffer_from` on.
    buffer: Bytes,
    buffer_from: u32,
    /// The size limit of the next read. A single longer block is still read in full.
    read_bytes_max: usize,
    /// The farthest block that is read ahead, in the cursor's direction.
    limit: u32,
}

impl ReadAhead {
    pub(super) fn new(run: &Rc<RunFile>, purpose: Use, direction: Direction) -> Self {
        let read_bytes_max = match purpose {
            Use::Scan => 0,
            Use::Merge | Use::Rewrite => MERGE_BYTES,
        };
        let limit = match direction {
            Direction::Forward => u32::MAX,
            Direction::Backward => 0,
        };
        let (run, buffer) = (run.clone(), Bytes::new());
        Self { run, purpose, direction, buffer, buffer_from: 0, read_bytes_max, limit }
    }

    pub(super) fn run(&self) -> &RunFile {
        &self.run
    }

    /// The first block from `block` on that the cursor must read.
    pub(super) fn first_needed(&self, block: u32) -> u32 {
        if self.purpose == Use::Rewrite { self.run.cleared.skip(block) } else { block }
    }

    /// Sizes the first read for a scan of about `bytes`, and stops read-ahead at the block `limit`.
    pub(super) fn expect(&mut self, bytes: Option<u64>, limit: u32) {
        if let Some(bytes) = bytes {
            // Add one block, because the scan may begin in the middle of a block.
            let bytes = usize::try_from(bytes).unwrap_or(SCAN_BYTES).saturating_add(BLOCK_SIZE);
            self.read_bytes_max = bytes.min(SCAN_BYTES);
        }
        self.limit = limit;
    }

    /// The bytes of a block, checked. The future may be dropped at any time.
    pub(super) async fn load(&mut self, block: u32) -> Result<Bytes, ReadError> {
        if self.purpose == Use::Scan
            && let Some(bytes) = self.run.caches.cached(self.run.block_key(block))
        {
            return Ok(bytes);
        }
        self.run.check_not_lost(block)?;
        // A page's own buffer is lost when the page ends, whereas the next page finds the window again.
        let is_page = self.purpose == Use::Scan && self.direction == Direction::Forward;
        if is_page {
            self.run.count_miss(block);
        }
        if let Some(bytes) = self.take_buffered(block)? {
            return Ok(bytes);
        }
        if is_page && let Some(bytes) = self.run.read_through_window(block).await {
            return Ok(bytes);
        }
        let (first, start, length) = self.next_read(block)?;
        let class = match self.purpose {
            Use::Scan => TaskClass::Foreground,
            Use::Merge | Use::Rewrite => TaskClass::Background,
        };
        self.buffer = self.run.source.read(class, start, length).await?;
        self.buffer_from = first;
        if self.purpose == Use::Scan {
            self.read_bytes_max = (2 * length).min(SCAN_BYTES);
        }
        self.take_buffered(block)?.ok_or_else(|| self.run.malformed(block))
    }

    /// Plans the read that loads a block. Returns the lowest block in the read, its file offset, and the read's length.
    fn next_read(&self, block: u32) -> Result<(u32, u64, usize), ReadError> {
        let (mut start, mut length) = self.run.place(block)?;
        let (mut first, mut last) = (block, block);
        loop {
            let neighbour = match self.direction {
                Direction::Forward => {
                    Some(last + 1).filter(|next| *next <= self.limit && self.first_needed(*next) == *next)
                }
                Direction::Backward => (first > self.limit).then(|| first - 1),
            };
            // A bad sector would fail the whole read.
            let neighbour = neighbour.filter(|neighbour| !self.run.is_bad(*neighbour));
            let place = neighbour.and_then(|neighbour| Some((neighbour, self.run.blocks.place(neighbour)?)));
            match place {
                Some((neighbour, (position, more))) if length + more <= self.read_bytes_max => {
                    (first, last) = (first.min(neighbour), last.max(neighbour));
                    (start, length) = (start.min(position), length + more);
                }
                Some(_) | None => return Ok((first, start, length)),
            }
        }
    }

    /// A block, if its bytes were read ahead.
    fn take_buffered(&self, block: u32) -> Result<Option<Bytes>, ReadError> {
        let Some(base) = self.run.blocks.start(self.buffer_from).filter(|_| block >= self.buffer_from) else {
            return Ok(None);
        };
        let (position, length) = self.run.place(block)?;
        let end = usize::try_from(position - base).ok().map(|offset| (offset, offset.saturating_add(length)));
        let Some((offset, end)) = end.filter(|(_, end)| *end <= self.buffer.len()) else { return Ok(None) };
        let bytes = self.run.open_data(block, &self.buffer[offset..end])?;
        if self.purpose == Use::Scan {
            self.run.caches.keep(self.run.block_key(block), bytes.clone());
        }
        Ok(Some(bytes))
    }
}
