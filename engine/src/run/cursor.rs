//! Walks a run's file in ascending key order.

use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;

use super::RunFile;
use super::block::{BlockCursor, Malformed};
use super::read_ahead::{ReadAhead, Use};
use crate::borrowed::EntryRef;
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

    /// Moves to the next item. Returns false once the run is exhausted. After an error, every call fails. The future
    /// may be dropped at any time.
    pub(crate) async fn advance(&mut self) -> Result<bool, ReadError> {
        self.in_blocks(BlockCursor::advance).await
    }

    /// Moves to the next item if the current block has it.
    #[inline]
    pub(super) fn advance_in_block(&mut self) -> bool {
        self.block.as_mut().is_some_and(|block| block.advance() == Ok(true))
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        self.block.as_ref().expect("the cursor is at an item").key()
    }

    #[inline]
    pub(crate) fn entry(&self) -> EntryRef<'_> {
        self.run().footer.resolve_ref(self.block.as_ref().expect("the cursor is at an item").entry())
    }

    pub(crate) fn run(&self) -> &RunFile {
        self.reader.run()
    }

    /// See [`BlockCursor::skip_to`].
    pub(crate) async fn skip_to(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        self.in_blocks(|block| block.skip_to(key)).await
    }

    /// Calls `find` on each block from the current one until it returns true. The current block may be partly consumed.
    async fn in_blocks(
        &mut self,
        find: impl Fn(&mut BlockCursor) -> Result<bool, Malformed>,
    ) -> Result<bool, ReadError> {
        loop {
            if let Some(block) = &mut self.block {
                match find(block) {
                    Ok(true) => return Ok(true),
                    Ok(false) => {
                        self.done = Some(block.key().to_vec());
                        self.block = None;
                        self.next += 1;
                    }
                    Err(Malformed) => return Err(self.reader.run().malformed(self.next)),
                }
            }
            self.next = self.reader.first_needed(self.next);
            if self.next >= self.end {
                return Ok(false);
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
            if !block.skip_to(&[])? || block.key() <= done.as_slice() {
                return Err(Malformed);
            }
        } else {
            block.seek(self.from.as_ref().map(|key| &key[..]))?;
        }
        self.block = Some(block);
        Ok(())
    }
}
