//! Walks a run's file in descending key order.
//!
//! Keys are prefix-compressed, so a block can be decoded only forwards, from a restart. As in Pebble's block iterator,
//! the cursor decodes the keys of one restart group at a time and returns them last first. It decodes an entry only
//! when it returns it, so a seek costs about as much as a forward seek.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;

use super::RunFile;
use super::block::{Items, Located, Malformed, RESTART_ITEMS, Varints};
use super::read_ahead::{ReadAhead, Use};
use crate::borrowed::EntryRef;
use crate::error::ReadError;
use crate::range::Direction;

/// Space for the keys of a typical restart group.
const GROUP_KEY_BYTES: usize = 1 << 10;

/// A position in a file that moves towards its first key. The cursor keeps the run's file from being deleted.
pub(crate) struct ReverseFileCursor {
    reader: ReadAhead,
    /// The number of blocks that are not yet completely read. The cursor is in the highest of them.
    blocks_left: u32,
    /// The lowest block that is read.
    lowest: u32,
    block: Option<ReverseBlockCursor>,
    /// Only keys below this one are returned.
    end: Option<Box<[u8]>>,
    /// The lowest key of the blocks already read. All keys returned from now on must be below it.
    done: Option<Vec<u8>>,
}

impl ReverseFileCursor {
    /// A cursor for a scan that begins with the last key below `end`.
    pub(crate) fn new(run: &Rc<RunFile>, end: Option<&[u8]>) -> Self {
        let blocks_left = match end {
            Some(end) => run.blocks.count_below(end),
            None => run.blocks.count(),
        };
        let reader = ReadAhead::new(run, Use::Scan, Direction::Backward);
        Self { reader, blocks_left, lowest: 0, block: None, end: end.map(Box::from), done: None }
    }

    /// Sizes the first read for a scan of about `bytes`, and ends the cursor with the block of `start`.
    pub(crate) fn expecting(mut self, bytes: Option<u64>, start: &[u8]) -> Self {
        self.lowest = self.run().blocks.find_before(start).unwrap_or(0);
        self.reader.expect(bytes, self.lowest);
        self
    }

    /// Moves to the next lower item. Returns false once the run is exhausted. After an error, every call fails. The
    /// future may be dropped at any time.
    pub(crate) async fn advance(&mut self) -> Result<bool, ReadError> {
        while let Some(number) = self.blocks_left.checked_sub(1).filter(|number| *number >= self.lowest) {
            let found = match &mut self.block {
                Some(block) => block.advance(),
                None => {
                    let bytes = self.reader.load(number).await?;
                    self.enter(bytes)
                }
            };
            if found.map_err(|Malformed| self.reader.run().malformed(number))? {
                return Ok(true);
            }
            self.done = self.block.take().map(ReverseBlockCursor::into_first_key);
            self.blocks_left = number;
        }
        Ok(false)
    }

    /// Moves to the next lower item if the current block has it.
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
        let block = self.block.as_ref().expect("the cursor is at an item");
        self.run().footer.resolve_ref(block.entry.within(&block.block))
    }

    pub(crate) fn run(&self) -> &RunFile {
        self.reader.run()
    }

    /// Starts reading a block, at its last item within the bound. Returns false if it has none.
    fn enter(&mut self, bytes: Bytes) -> Result<bool, Malformed> {
        let end = if self.done.is_none() { self.end.as_deref() } else { None };
        let mut block = ReverseBlockCursor::new(bytes, end)?;
        let has_item = block.advance()?;
        // Verify that keys ascend across blocks.
        if self.done.as_ref().is_some_and(|done| !has_item || block.key() >= &done[..]) {
            return Err(Malformed);
        }
        self.block = Some(block);
        Ok(has_item)
    }
}

/// Walks the items of one block in descending key order.
pub(super) struct ReverseBlockCursor {
    block: Bytes,
    /// The restart group to which `keys` and `pending` belong.
    group: usize,
    /// The group's keys, decompressed and concatenated. The first key is always included, even if it is outside the
    /// bound.
    keys: Vec<u8>,
    first_key_bytes: usize,
    /// The group's items that were not returned yet, ascending.
    pending: Vec<Pending>,
    /// The current item: its key in `keys`, and its entry.
    key: Range<usize>,
    entry: Located,
}

/// An item whose key is decoded.
#[derive(Clone, Copy)]
struct Pending {
    /// Where the item starts in the block's payload.
    offset: usize,
    key_start: usize,
    key_end: usize,
}

impl ReverseBlockCursor {
    /// A cursor that begins with the last key below `end`. `block` is complete, header included, and was checked when
    /// it was read.
    pub(super) fn new(block: Bytes, end: Option<&[u8]>) -> Result<Self, Malformed> {
        let items = Items::of(&block)?;
        let group = match end {
            Some(end) => items.restart_before(end)?,
            None => items.groups().checked_sub(1).ok_or(Malformed)?,
        };
        let (keys, pending) =
            (Vec::with_capacity(GROUP_KEY_BYTES), Vec::with_capacity(RESTART_ITEMS as usize));
        let mut cursor =
            Self { block, group, keys, first_key_bytes: 0, pending, key: 0..0, entry: Located::NONE };
        cursor.decode_group(group, end)?;
        Ok(cursor)
    }

    fn key(&self) -> &[u8] {
        &self.keys[self.key.clone()]
    }

    /// Moves to the next lower item. Returns false at the end. After a malformed item, every call fails.
    pub(super) fn advance(&mut self) -> Result<bool, Malformed> {
        if self.pending.is_empty()
            && let Some(group) = self.group.checked_sub(1)
        {
            self.decode_group(group, None).inspect_err(|Malformed| self.pending.clear())?;
        }
        let Some(&Pending { offset, key_start, key_end }) = self.pending.last() else { return Ok(false) };
        let mut reader = Items::of(&self.block)?.reader_at(offset)?;
        self.entry = reader.head().and_then(|head| reader.entry(&head, &self.block)).ok_or(Malformed)?;
        self.pending.pop();
        self.key = key_start..key_end;
        Ok(true)
    }

    /// The block's first key, once [`ReverseBlockCursor::advance`] has returned false.
    fn into_first_key(mut self) -> Vec<u8> {
        self.keys.truncate(self.first_key_bytes);
        self.keys
    }

    /// Decodes the keys of a restart group that are below `end`.
    fn decode_group(&mut self, group: usize, end: Option<&[u8]>) -> Result<(), Malformed> {
        let items = Items::of(&self.block)?;
        let (span, count) = items.group(group).ok_or(Malformed)?;
        let mut reader = Varints::new(items.reader_at(span.start)?.take(span.len()).ok_or(Malformed)?);
        self.keys.clear();
        let mut previous: Range<usize> = 0..0;
        for position in 0..count {
            let (offset, key_start) = (span.end - reader.rest().len(), self.keys.len());
            let head = reader.head().filter(|head| head.shared <= previous.len()).ok_or(Malformed)?;
            self.keys.extend_from_within(previous.start..previous.start + head.shared);
            self.keys.extend_from_slice(head.suffix);
            if position == 0 {
                self.first_key_bytes = self.keys.len();
            }
            if end.is_some_and(|end| self.keys[key_start..] >= *end) {
                self.group = group;
                return Ok(());
            }
            reader.skip_entry(&head).ok_or(Malformed)?;
            previous = key_start..self.keys.len();
            self.pending.push(Pending { offset, key_start, key_end: previous.end });
        }
        if !reader.rest().is_empty() {
            return Err(Malformed);
        }
        self.group = group;
        Ok(())
    }
}
