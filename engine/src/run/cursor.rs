//! Walks a run in key order.

use std::ops::Bound;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{BLOCK_SIZE, Runtime, TaskClass};

use super::block::{BlockCursor, Malformed};
use super::{Entry, Run};
use crate::error::ReadError;

/// Most bytes in one read of a merge.
const MERGE_BYTES: usize = 256 << 10;
/// Most bytes in one read of a scan, reached by doubling unless it is known to take as many.
const SCAN_BYTES: usize = 256 << 10;

/// What a cursor is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Use {
    /// A scan for which somebody waits: it uses and fills the block cache, and reads ahead only little at first.
    Scan,
    /// A merge: it runs in the background, bypasses the block cache, and uses long reads.
    Merge,
}

/// A position in a run. A cursor keeps its run, and so its file.
pub(crate) struct RunCursor<R: Runtime> {
    run: Rc<Run<R>>,
    purpose: Use,
    /// The block to read next.
    next: u32,
    /// Where to start in that block.
    from: Bound<Bytes>,
    block: Option<BlockCursor>,
    /// The last key of the finished blocks: everything that follows comes after it.
    done: Option<Vec<u8>>,
    /// Bytes read for the blocks from `ahead_from` on.
    ahead: Bytes,
    ahead_from: u32,
    ahead_bytes: usize,
    /// The last block that is read ahead.
    ahead_to: u32,
}

impl<R: Runtime> RunCursor<R> {
    pub(super) fn new(run: &Rc<Run<R>>, from: Bound<&[u8]>, purpose: Use) -> Self {
        let next = match from {
            Bound::Unbounded => 0,
            Bound::Included(key) | Bound::Excluded(key) => run.blocks.find_before(key).unwrap_or(0),
        };
        Self {
            run: run.clone(),
            purpose,
            next,
            from: from.map(Bytes::copy_from_slice),
            block: None,
            done: None,
            ahead: Bytes::new(),
            ahead_from: 0,
            ahead_bytes: match purpose {
                Use::Scan => 0,
                Use::Merge => MERGE_BYTES,
            },
            ahead_to: u32::MAX,
        }
    }

    /// Lets a scan that probably takes this many bytes read them at once, and never reads ahead past `end`.
    pub(crate) fn expecting(mut self, bytes: u64, end: Option<&[u8]>) -> Self {
        // They may begin anywhere in a block.
        let bytes = usize::try_from(bytes).unwrap_or(SCAN_BYTES).saturating_add(BLOCK_SIZE);
        self.ahead_bytes = bytes.min(SCAN_BYTES);
        self.ahead_to = end.map_or(u32::MAX, |end| self.run.blocks.find_before(end).unwrap_or(0));
        self
    }

    /// The next key and what the run has for it; `None` at the end, however often it is called. After an error it
    /// fails again. The future may be dropped at any time.
    pub(crate) async fn next(&mut self) -> Result<Option<(Bytes, Entry)>, ReadError> {
        let take = |block: &mut BlockCursor| {
            let entry = block.next()?;
            Ok(entry.map(|entry| (Bytes::copy_from_slice(block.key()), entry)))
        };
        self.in_blocks(take).await
    }

    /// Skips the items below `key`.
    pub(crate) async fn skip_to(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.in_blocks(|block| Ok(block.skip_to(key)?.then_some(()))).await.map(drop)
    }

    /// What `look` finds in the blocks from here on. It may have looked at the first one before.
    async fn in_blocks<T>(
        &mut self,
        look: impl Fn(&mut BlockCursor) -> Result<Option<T>, Malformed>,
    ) -> Result<Option<T>, ReadError> {
        loop {
            if let Some(block) = &mut self.block {
                match look(block) {
                    Ok(Some(found)) => return Ok(Some(found)),
                    Ok(None) => {
                        self.done = Some(block.key().to_vec());
                        self.block = None;
                        self.next += 1;
                    }
                    Err(Malformed) => return Err(self.run.malformed(self.next)),
                }
            }
            if self.next >= self.run.blocks.count() {
                return Ok(None);
            }
            let bytes = self.load().await?;
            self.enter(bytes).map_err(|Malformed| self.run.malformed(self.next))?;
        }
    }

    /// Starts reading block `next`.
    fn enter(&mut self, bytes: Bytes) -> Result<(), Malformed> {
        let mut block = BlockCursor::new(bytes);
        if let Some(done) = &self.done {
            // Blocks ascend. Starting after the last key reveals it if they do not.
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

    /// The bytes of block `next`, checked.
    async fn load(&mut self) -> Result<Bytes, ReadError> {
        let key = self.run.block_key(self.next);
        if self.purpose == Use::Scan
            && let Some(bytes) = self.run.caches.cached(key)
        {
            return Ok(bytes);
        }
        if let Some(bytes) = self.take_ahead()? {
            return Ok(bytes);
        }
        let (start, length) = self.run.place(self.next)?;
        let mut end = start + length as u64;
        let mut last = self.next;
        while last < self.ahead_to
            && let Some((position, length)) = self.run.blocks.place(last + 1)
            && position + length as u64 - start <= self.ahead_bytes as u64
        {
            end = position + length as u64;
            last += 1;
        }
        let class = match self.purpose {
            Use::Scan => TaskClass::Foreground,
            Use::Merge => TaskClass::Background,
        };
        let length = usize::try_from(end - start).unwrap_or(length);
        self.ahead = self.run.source.read(class, start, length).await?;
        self.ahead_from = self.next;
        if self.purpose == Use::Scan {
            self.ahead_bytes = (2 * length).min(SCAN_BYTES);
        }
        self.take_ahead()?.ok_or_else(|| self.run.malformed(self.next))
    }

    /// Block `next`, if its bytes were read ahead.
    fn take_ahead(&mut self) -> Result<Option<Bytes>, ReadError> {
        let Some(base) = self.run.blocks.start(self.ahead_from).filter(|_| self.next >= self.ahead_from)
        else {
            return Ok(None);
        };
        let (position, length) = self.run.place(self.next)?;
        let end = usize::try_from(position - base).ok().map(|offset| (offset, offset.saturating_add(length)));
        let Some((offset, end)) = end.filter(|(_, end)| *end <= self.ahead.len()) else { return Ok(None) };
        let bytes = self.ahead.slice(offset..end);
        self.run.check_data(self.next, &bytes)?;
        match self.purpose {
            // Cache a copy: a block must not keep its neighbours in memory.
            Use::Scan => {
                let bytes = Bytes::copy_from_slice(&bytes);
                self.run.caches.keep(self.run.block_key(self.next), bytes.clone());
                Ok(Some(bytes))
            }
            Use::Merge => Ok(Some(bytes)),
        }
    }
}
