//! Walks a run's file in ascending key order.

use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;

use super::block::{BlockCursor, Malformed};
use super::read_ahead::{ReadAhead, Use};
use super::{Entry, RunFile};
use crate::error::ReadError;
use crate::range::Direction;

/// A position in a file. The cursor keeps the file from being deleted.
pub(crate) struct FileCursor {
    reader: ReadAhead,
    /// The block to read next.
    next: u32,
    /// The first block that is not read.
    end: u32,
    /// The bound at which to start reading block `next`.
    from: Bound<Bytes>,
    block: Option<BlockCursor>,
    /// The last key of the blocks already read. All later keys must be greater.
    done: Option<Vec<u8>>,
}

impl FileCursor {
    pub(super) fn new(run: &Rc<RunFile>, from: Bound<&[u8]>, purpose: Use) -> Self {
        let next = match from {
            Bound::Unbounded => 0,
            Bound::Included(key) | Bound::Excluded(key) => run.blocks.find_before(key).unwrap_or(0),
        };
        let reader = ReadAhead::new(run, purpose, Direction::Forward);
        Self {
            reader,
            next,
            end: run.blocks.count(),
            from: from.map(Bytes::copy_from_slice),
            block: None,
            done: None,
        }
    }

    /// Sizes the first read for a scan of about `bytes`, and ends the cursor with the last block below `end`.
    pub(crate) fn expecting(mut self, bytes: Option<u64>, end: Option<&[u8]>) -> Self {
        self.end = end.map_or(self.end, |end| self.run().blocks.count_below(end));
        self.reader.expect(bytes, self.end.saturating_sub(1));
        self
    }

    /// Returns the next key and its entry, or `None` once the run is exhausted. After an error, every call fails. The
    /// future may be dropped at any time.
    pub(crate) async fn next(&mut self) -> Result<Option<(Bytes, Entry)>, ReadError> {
        let take = |block: &mut BlockCursor| {
            let entry = block.next()?;
            Ok(entry.map(|entry| (Bytes::copy_from_slice(block.key()), entry)))
        };
        let item = self.in_blocks(take).await?;
        Ok(item.map(|(key, entry)| (key, self.run().footer.resolve(entry))))
    }

    pub(crate) fn run(&self) -> &RunFile {
        self.reader.run()
    }

    /// Skips the items below `key`.
    pub(crate) async fn skip_to(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.in_blocks(|block| Ok(block.skip_to(key)?.then_some(()))).await.map(drop)
    }

    /// Calls `find` on each block from the current one until it returns a result. The current block may be partly
    /// consumed.
    async fn in_blocks<T>(
        &mut self,
        find: impl Fn(&mut BlockCursor) -> Result<Option<T>, Malformed>,
    ) -> Result<Option<T>, ReadError> {
        loop {
            if let Some(block) = &mut self.block {
                match find(block) {
                    Ok(Some(found)) => return Ok(Some(found)),
                    Ok(None) => {
                        self.done = Some(block.key().to_vec());
                        self.block = None;
                        self.next += 1;
                    }
                    Err(Malformed) => return Err(self.reader.run().malformed(self.next)),
                }
            }
            self.next = self.reader.first_needed(self.next);
            if self.next >= self.end {
                return Ok(None);
            }
            let bytes = self.reader.load(self.next).await?;
            self.enter(bytes).map_err(|Malformed| self.reader.run().malformed(self.next))?;
        }
    }

    /// Starts reading block `next`.
    fn enter(&mut self, bytes: Bytes) -> Result<(), Malformed> {
        let mut block = BlockCursor::new(bytes);
        if let Some(done) = &self.done {
            // Verify that keys ascend across blocks.
            let first = block.peek_key()?;
            if first.is_none_or(|first| first <= done.as_slice()) {
                return Err(Malformed);
            }
        } else {
            block.seek(self.from.as_ref().map(|key| &key[..]))?;
        }
        self.block = Some(block);
        Ok(())
    }
}
