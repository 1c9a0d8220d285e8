//! The codec of items in blocks.
//!
//! Keys are prefix-compressed against the previous key, except at every sixteenth item, a *restart*. The payload ends
//! with the restarts' offsets. A lookup does a binary search on them and then scans one group.
//!
//! ```text
//!   payload   item  item  …  item │ restart u16 │ … │ restart u16      one for every sixteen items begun
//!   item      shared, + 8192 with a deadline │ suffix length × 4 + form │ suffix │ version │ deadline │ slot
//!   deadline  nothing; or its time, and the TTL of a lease
//!   slot      form 0: nothing, a tombstone; 1: checksum u32, one extent; 2: checksum u32, number of extents, extents;
//!             3: checksum u32, length, the value itself
//!   extent    segment │ offset │ length
//! ```
//!
//! All numbers without a type are unsigned LEB128. Decoding never panics; invalid bytes yield [`Malformed`].

use std::cmp::Ordering;
use std::ops::{Bound, Range};

use bytes::Bytes;
use krita_runtime::{BLOCK_SIZE, ByteReader};

use super::Entry;
use super::envelope::{BlockKind, Codec, Envelope, RUN_HEADER_BYTES, reopen};
use crate::borrowed::{ContentRef, EntryRef, SlotRef};
use crate::format::{FORMAT_VERSION, SPACES_VERSION, VALUES_VERSION, padded};
use crate::log::CHUNK_BYTES_MIN;
use crate::types::{
    Deadline, Extent, Extents, INLINE_DATA_BYTES_MAX, Index, PAYLOAD_BYTES_MAX, SPACE_KEY_BYTES_MAX,
    SegmentId, Slot, SlotContent, VALUE_CHECKSUM_BYTES,
};

/// The number of items from one restart to the next.
pub(super) const RESTART_ITEMS: u32 = 16;

const FORM_TOMBSTONE: u64 = 0;
const FORM_ONE: u64 = 1;
const FORM_MANY: u64 = 2;
const FORM_INLINE: u64 = 3;

/// Added to an item's shared-prefix length if a deadline follows its version. Items without a deadline thus keep the
/// encoding of format 4.
pub(crate) const HAS_DEADLINE: usize = 1 << 13;
const _: () = assert!(SPACE_KEY_BYTES_MAX < HAS_DEADLINE);

/// A block has a valid checksum but cannot be decoded, so this codec did not write it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Malformed;

/// A block that will be compressed may grow to this length, because few long items have little in common.
const WIDE_BYTES: usize = 2 * BLOCK_SIZE;
/// A block with this many items is not widened: a lookup would decompress and cache more, for little gain.
const WIDE_ITEMS_MAX: u32 = 24;

// The longest item has the longest key and inline value. The assertions check that the extents of a value are shorter,
// and that restart offsets fit into a u16.
const ITEM_BYTES_MAX: usize = 64 + SPACE_KEY_BYTES_MAX + INLINE_DATA_BYTES_MAX;
const _: () = assert!(20 * (PAYLOAD_BYTES_MAX / CHUNK_BYTES_MIN + 2) <= INLINE_DATA_BYTES_MAX);
const _: () = assert!(ITEM_BYTES_MAX + BLOCK_SIZE <= u16::MAX as usize);

/// Appends an unsigned LEB128 number.
pub(super) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value as u8 & 0x7f) | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Reads the LEB128 numbers and the items of a run.
#[derive(Clone, Copy)]
pub(super) struct Varints<'a>(ByteReader<'a>);

impl<'a> Varints<'a> {
    #[inline]
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(ByteReader::new(bytes))
    }

    /// The bytes that have not been read.
    #[inline]
    pub(super) fn rest(&self) -> &'a [u8] {
        self.0.rest()
    }

    #[inline]
    pub(super) fn number(&mut self) -> Option<u64> {
        match *self.rest() {
            [byte @ ..0x80, ref rest @ ..] => {
                *self = Self::new(rest);
                Some(byte.into())
            }
            _ => self.long_number(),
        }
    }

    fn long_number(&mut self) -> Option<u64> {
        let mut value = 0;
        for (position, byte) in self.rest().iter().take(10).enumerate() {
            let bits = u64::from(byte & 0x7f);
            let shifted = bits << (7 * position);
            if shifted >> (7 * position) != bits {
                return None;
            }
            value |= shifted;
            if byte & 0x80 == 0 {
                *self = Self::new(&self.rest()[position + 1..]);
                return Some(value);
            }
        }
        None
    }

    pub(super) fn length(&mut self) -> Option<usize> {
        usize::try_from(self.number()?).ok()
    }

    fn narrow(&mut self) -> Option<u32> {
        u32::try_from(self.number()?).ok()
    }

    pub(super) fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.take(length)
    }

    fn extent(&mut self) -> Option<Extent> {
        let segment = SegmentId(self.number()?);
        let (offset, length) = (self.narrow()?, self.narrow()?);
        (length > 0).then_some(Extent { segment, offset, length })
    }

    fn deadline(&mut self, head: &Head<'_>) -> Option<Deadline> {
        if !head.has_deadline {
            return Some(Deadline::NONE);
        }
        Some(Deadline { at_ms: self.number()?, lease_ms: self.narrow()? })
    }

    /// Decodes the rest of an item. The reader must be over a part of `block`.
    pub(super) fn entry(&mut self, head: &Head<'_>, block: &[u8]) -> Option<Located> {
        let (version, deadline) = (Index(self.number()?), self.deadline(head)?);
        if head.form == FORM_TOMBSTONE {
            return Some(Located::Other(Entry::Tombstone(version)));
        }
        let checksum = self.0.u32()?;
        let region = match head.form {
            FORM_INLINE => {
                let length = self.length()?;
                let start = self.take(length)?.as_ptr().addr() - block.as_ptr().addr();
                return Some(Located::Inline { version, checksum, deadline, value: start..start + length });
            }
            FORM_ONE => Extents::One(self.extent()?),
            FORM_MANY => {
                let count = self.length()?;
                // An extent takes at least three bytes. Reject a count that cannot fit into the block before allocating
                // memory for it.
                if count < 2 || count > self.rest().len() / 3 {
                    return None;
                }
                Extents::from_vec((0..count).map(|_| self.extent()).collect::<Option<Vec<_>>>()?)
            }
            _ => return None,
        };
        let has_checksum = region.length() >= u64::from(VALUE_CHECKSUM_BYTES);
        let content = SlotContent::InLog(region);
        has_checksum.then_some(Located::Other(Entry::Put(Slot { version, checksum, content, deadline })))
    }

    /// Skips an entry, which is cheaper than decoding it.
    pub(super) fn skip_entry(&mut self, head: &Head<'_>) -> Option<()> {
        self.number()?;
        self.deadline(head)?;
        if head.form == FORM_TOMBSTONE {
            return Some(());
        }
        self.take(4)?;
        match head.form {
            FORM_INLINE => {
                let length = self.length()?;
                self.take(length)?;
            }
            FORM_ONE => drop(self.extent()?),
            _ => {
                for _ in 0..self.length()? {
                    self.extent()?;
                }
            }
        }
        Some(())
    }

    pub(super) fn head(&mut self) -> Option<Head<'a>> {
        let marked = self.length()?;
        let (shared, has_deadline) = (marked & !HAS_DEADLINE, marked & HAS_DEADLINE != 0);
        let packed = self.number()?;
        let suffix = self.take(usize::try_from(packed >> 2).ok()?)?;
        let fits = shared.checked_add(suffix.len())? <= SPACE_KEY_BYTES_MAX;
        fits.then_some(Head { shared, suffix, form: packed & 3, has_deadline })
    }
}

/// A decoded entry, whose inline value stays in its block.
pub(super) enum Located {
    Inline { version: Index, checksum: u32, deadline: Deadline, value: Range<usize> },
    Other(Entry),
}

impl Located {
    /// The entry of a cursor that has not found an item yet.
    pub(super) const NONE: Self = Self::Other(Entry::Tombstone(Index(0)));

    #[inline]
    pub(super) fn within<'a>(&'a self, block: &'a [u8]) -> EntryRef<'a> {
        match *self {
            Self::Inline { version, checksum, deadline, ref value } => EntryRef::Put(SlotRef {
                version,
                checksum,
                deadline,
                content: ContentRef::Inline(&block[value.clone()]),
            }),
            Self::Other(ref entry) => entry.borrowed(),
        }
    }
}

/// The fields of an item that precede its version.
pub(super) struct Head<'a> {
    pub(super) shared: usize,
    pub(super) suffix: &'a [u8],
    form: u64,
    has_deadline: bool,
}

/// Length of the common prefix of two keys.
pub(super) fn shared_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

fn encode(out: &mut Vec<u8>, shared: usize, key: &[u8], entry: EntryRef<'_>) {
    let suffix = &key[shared..];
    let (form, version) = match entry {
        EntryRef::Tombstone(version) => (FORM_TOMBSTONE, version),
        EntryRef::Put(slot) => match slot.extents() {
            [] => (FORM_INLINE, slot.version),
            [_] => (FORM_ONE, slot.version),
            _ => (FORM_MANY, slot.version),
        },
    };
    let deadline = entry.slot().map(|slot| slot.deadline).filter(|deadline| !deadline.is_none());
    put_varint(out, (shared + deadline.map_or(0, |_| HAS_DEADLINE)) as u64);
    put_varint(out, (suffix.len() as u64) << 2 | form);
    out.extend_from_slice(suffix);
    put_varint(out, version.0);
    if let Some(Deadline { at_ms, lease_ms }) = deadline {
        put_varint(out, at_ms);
        put_varint(out, u64::from(lease_ms));
    }
    let Some(slot) = entry.slot() else { return };
    out.extend_from_slice(&slot.checksum.to_le_bytes());
    if let Some(value) = slot.unchecked_value() {
        put_varint(out, value.len() as u64);
        out.extend_from_slice(value);
    }
    if form == FORM_MANY {
        put_varint(out, slot.extents().len() as u64);
    }
    for extent in slot.extents() {
        put_varint(out, extent.segment.0);
        put_varint(out, u64::from(extent.offset));
        put_varint(out, u64::from(extent.length));
    }
}

/// The oldest format version that can express an entry.
fn version_for(entry: EntryRef<'_>) -> u16 {
    match entry.slot() {
        Some(slot) if !slot.deadline.is_none() => SPACES_VERSION,
        Some(slot) if slot.extents().is_empty() => VALUES_VERSION,
        Some(_) | None => FORMAT_VERSION,
    }
}

/// Collects the items of one block.
#[derive(Default)]
pub(super) struct BlockBuilder {
    items: Vec<u8>,
    restarts: Vec<u16>,
    count: u32,
    /// The highest format version that any item needs; 0 without items.
    version: u16,
    /// The payload limit, which normally corresponds to a block of 4 KiB. A block is longer only if its first item
    /// needs more space.
    payload_max: usize,
    /// Whether the block may grow to [`WIDE_BYTES`].
    pub(super) is_wide: bool,
    first: Vec<u8>,
    last: Vec<u8>,
    item: Vec<u8>,
}

impl BlockBuilder {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The first key in the block.
    pub(super) fn first_key(&self) -> &[u8] {
        &self.first
    }

    /// The last key in the block, even after [`BlockBuilder::take`].
    pub(super) fn last_key(&self) -> &[u8] {
        &self.last
    }

    /// Appends an item if it fits. It always fits into an empty block.
    pub(super) fn add(&mut self, key: &[u8], entry: EntryRef<'_>) -> bool {
        let restart = self.count.is_multiple_of(RESTART_ITEMS);
        let shared = if restart { 0 } else { shared_prefix(&self.last, key) };
        self.item.clear();
        encode(&mut self.item, shared, key, entry);
        let restarts = self.restarts.len() + usize::from(restart);
        let widened = if self.is_wide && self.count < WIDE_ITEMS_MAX { WIDE_BYTES } else { 0 };
        if !self.is_empty()
            && self.items.len() + self.item.len() + 2 * restarts > self.payload_max.max(widened)
        {
            return false;
        }
        if restart {
            let offset = u16::try_from(self.items.len()).expect("only a block's first item is long");
            self.restarts.push(offset);
        }
        if self.is_empty() {
            self.payload_max = padded(RUN_HEADER_BYTES + self.item.len() + 2) - RUN_HEADER_BYTES;
            self.first.clear();
            self.first.extend_from_slice(key);
        }
        self.items.extend_from_slice(&self.item);
        self.last.clear();
        self.last.extend_from_slice(key);
        self.count += 1;
        self.version = self.version.max(version_for(entry));
        true
    }

    /// Returns the block and resets the builder.
    pub(super) fn take(&mut self) -> Built {
        let mut payload = std::mem::replace(&mut self.items, Vec::with_capacity(WIDE_BYTES));
        for restart in self.restarts.drain(..) {
            payload.extend_from_slice(&restart.to_le_bytes());
        }
        let (count, version) = (std::mem::take(&mut self.count), std::mem::take(&mut self.version));
        Built { payload, count, version }
    }
}

/// A finished block of items, without its header.
pub(super) struct Built {
    payload: Vec<u8>,
    count: u32,
    version: u16,
}

impl Built {
    pub(super) fn envelope(&self, kind: BlockKind) -> Envelope<'_> {
        Envelope {
            kind,
            codec: Codec::None,
            count: self.count,
            version: self.version,
            payload: &self.payload,
        }
    }
}

/// A view of a block's items.
#[derive(Clone, Copy)]
pub(super) struct Items<'a> {
    items: &'a [u8],
    restarts: &'a [u8],
    count: u32,
}

impl<'a> Items<'a> {
    /// Parses `block`, which includes its header and was verified when it was read.
    pub(super) fn of(block: &'a [u8]) -> Result<Self, Malformed> {
        let (count, payload) = reopen(block).ok_or(Malformed)?;
        let restarts = 2 * count.div_ceil(RESTART_ITEMS) as usize;
        let items = payload.len().checked_sub(restarts).ok_or(Malformed)?;
        let (items, restarts) = payload.split_at(items);
        Ok(Self { items, restarts, count })
    }

    fn restart(&self, number: usize) -> Option<usize> {
        let bytes = self.restarts.get(2 * number..2 * number + 2)?;
        Some(usize::from(u16::from_le_bytes(bytes.try_into().ok()?)))
    }

    /// The number of restart groups.
    pub(super) fn groups(&self) -> usize {
        self.restarts.len() / 2
    }

    /// Where the items of a restart group are, and how many it has.
    pub(super) fn group(&self, number: usize) -> Option<(Range<usize>, usize)> {
        let span = self.restart(number)?..self.restart(number + 1).unwrap_or(self.items.len());
        let left = self.count as usize - number * RESTART_ITEMS as usize;
        (span.start < span.end).then_some((span, left.min(RESTART_ITEMS as usize)))
    }

    /// Reads the items from an offset on.
    pub(super) fn reader_at(&self, offset: usize) -> Result<Varints<'a>, Malformed> {
        self.items.get(offset..).map(Varints::new).ok_or(Malformed)
    }

    /// Returns the last restart whose key is at or below `key`, or the first restart if there is none.
    pub(super) fn restart_before(&self, key: &[u8]) -> Result<usize, Malformed> {
        // The first restart needs no comparison. Invariant: restarts before `low` are at or below the key, and restarts
        // from `high` on are above it.
        let (mut low, mut high) = (1, self.groups().max(1));
        while low < high {
            let middle = low + (high - low) / 2;
            let offset = self.restart(middle).ok_or(Malformed)?;
            let head = self.reader_at(offset)?.head().ok_or(Malformed)?;
            if head.suffix <= key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low - 1)
    }
}

/// Looks up a key in a complete, verified block.
pub(super) fn search(block: &[u8], key: &[u8]) -> Result<Option<Entry>, Malformed> {
    Ok(locate(block, key)?.map(|found| found.within(block).to_entry()))
}

/// Like [`search`], without a copy.
pub(super) fn locate(block: &[u8], key: &[u8]) -> Result<Option<Located>, Malformed> {
    let items = Items::of(block)?;
    if items.count == 0 {
        return Ok(None);
    }
    let restart = items.restart_before(key)?;
    let offset = items.restart(restart).ok_or(Malformed)?;
    let mut reader = items.reader_at(offset)?;
    // The length of the prefix that `key` shares with the previous item, which sorts before it.
    let mut common = 0;
    while !reader.rest().is_empty() {
        let head = reader.head().ok_or(Malformed)?;
        match head.shared.cmp(&common) {
            // This item differs from `key` at the same byte as the previous item, so it also sorts before `key`.
            Ordering::Greater => {}
            // This item is greater than `key` at a byte where the previous item matched `key`, so `key` is absent.
            Ordering::Less => return Ok(None),
            Ordering::Equal => {
                let rest = &key[common..];
                match head.suffix.cmp(rest) {
                    Ordering::Equal => return reader.entry(&head, block).map(Some).ok_or(Malformed),
                    Ordering::Greater => return Ok(None),
                    Ordering::Less => common += shared_prefix(head.suffix, rest),
                }
            }
        }
        reader.skip_entry(&head).ok_or(Malformed)?;
    }
    Ok(None)
}

/// Walks the items of one block.
pub(super) struct BlockCursor {
    block: Bytes,
    offset: usize,
    /// Items read so far.
    read: u32,
    key: Vec<u8>,
    entry: Located,
    /// Whether a seek has found the current item, so that the next advance stays at it.
    is_pending: bool,
}

impl BlockCursor {
    /// Creates a cursor over `block`, which includes its header and was verified when it was read.
    pub(super) fn new(block: Bytes) -> Self {
        Self { block, offset: 0, read: 0, key: Vec::new(), entry: Located::NONE, is_pending: false }
    }

    /// The key of the current item.
    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    #[inline]
    pub(super) fn entry(&self) -> EntryRef<'_> {
        self.entry.within(&self.block)
    }

    /// Moves to the next item. Returns false at the end. After a malformed item, every call fails.
    pub(super) fn advance(&mut self) -> Result<bool, Malformed> {
        self.advance_to(|_| true)
    }

    /// Advances, and returns a copy of the entry.
    pub(super) fn next(&mut self) -> Result<Option<Entry>, Malformed> {
        Ok(self.advance()?.then(|| self.entry().to_entry()))
    }

    /// Moves to the next item whose key satisfies `is_wanted`. Earlier entries are skipped without being decoded.
    fn advance_to(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Result<bool, Malformed> {
        if std::mem::take(&mut self.is_pending) && is_wanted(&self.key) {
            return Ok(true);
        }
        let items = Items::of(&self.block)?;
        while self.read < items.count {
            let mut reader = items.reader_at(self.offset)?;
            let head = reader.head().filter(|head| head.shared <= self.key.len()).ok_or(Malformed)?;
            if self.read.is_multiple_of(RESTART_ITEMS) && head.shared != 0 {
                return Err(Malformed);
            }
            self.key.truncate(head.shared);
            self.key.extend_from_slice(head.suffix);
            let is_found = is_wanted(&self.key);
            match is_found {
                true => self.entry = reader.entry(&head, &self.block).ok_or(Malformed)?,
                false => reader.skip_entry(&head).ok_or(Malformed)?,
            }
            self.offset = items.items.len() - reader.rest().len();
            self.read += 1;
            if is_found {
                return Ok(true);
            }
        }
        if self.offset == items.items.len() { Ok(false) } else { Err(Malformed) }
    }

    /// Makes the first item at or after `key` the current one, and also that of the next advance. Returns false if
    /// there is none.
    pub(super) fn skip_to(&mut self, key: &[u8]) -> Result<bool, Malformed> {
        self.is_pending = self.advance_to(|other| other >= key)?;
        Ok(self.is_pending)
    }

    /// Goes to the first item within the bound, at which the next advance then stays.
    pub(super) fn seek(&mut self, from: Bound<&[u8]>) -> Result<(), Malformed> {
        let key = match from {
            Bound::Included(key) | Bound::Excluded(key) => key,
            Bound::Unbounded => return Ok(()),
        };
        let items = Items::of(&self.block)?;
        if items.count == 0 {
            return Ok(());
        }
        let restart = items.restart_before(key)?;
        self.offset = items.restart(restart).ok_or(Malformed)?;
        self.read = u32::try_from(restart).map_err(|_| Malformed)? * RESTART_ITEMS;
        self.is_pending = self.advance_to(|key| match from {
            Bound::Included(from) => key >= from,
            Bound::Excluded(from) => key > from,
            Bound::Unbounded => true,
        })?;
        Ok(())
    }
}
