//! A run's block index, which finds the block that holds a key. It is built to use little memory.
//!
//! Between the last key of one block and the first key of the next, the index keeps the shortest key that separates
//! them: a prefix of the latter. Neighbouring separators begin alike, so in memory they are grouped: each group
//! stores its common prefix once, and then the rest of each separator, all in one buffer:
//!
//! ```text
//!   bytes    │ user/00 │ 01 │ 0173 │ 02 │ …  │ user/1 │ 1 │ 2 │ …
//!              prefix    separators of group 0
//! ```
//!
//! On disk: the last key of the run, the number of blocks, and for each block its length and its separator, which says
//! how much it shares with the one before. Lengths and numbers are unsigned LEB128.

use std::cmp::Ordering;

use super::RunFormat;

use super::block::{Varints, put_varint, shared_prefix};
use crate::types::SPACE_KEY_BYTES_MAX;

/// Separators in a group.
const GROUP: usize = 32;

/// Builds the index while a run is written.
#[derive(Default)]
pub(super) struct BlocksBuilder {
    encoded: Vec<u8>,
    count: u32,
    separator: Vec<u8>,
}

impl BlocksBuilder {
    /// Appends a block. `before` is the previous block's last key, if any. `first` is this block's first key, and
    /// `units` is its length in the file, in units of [`RunFormat::unit_bytes`].
    pub(super) fn add(&mut self, before: Option<&[u8]>, first: &[u8], units: u64) {
        let length = before.map_or(first.len(), |before| shared_prefix(before, first) + 1);
        let separator = &first[..length];
        let shared = shared_prefix(&self.separator, separator);
        put_varint(&mut self.encoded, units);
        put_varint(&mut self.encoded, shared as u64);
        put_varint(&mut self.encoded, (length - shared) as u64);
        self.encoded.extend_from_slice(&separator[shared..]);
        self.separator.clear();
        self.separator.extend_from_slice(separator);
        self.count += 1;
    }

    /// The index as written to disk.
    pub(super) fn encode(&self, last_key: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded.len() + last_key.len() + 16);
        put_varint(&mut out, last_key.len() as u64);
        out.extend_from_slice(last_key);
        put_varint(&mut out, u64::from(self.count));
        out.extend_from_slice(&self.encoded);
        out
    }
}

/// A group of neighbouring separators.
struct Group {
    /// Where the prefix starts in `bytes`. The rest of each separator follows it.
    start: usize,
    prefix: u32,
}

/// Decodes an index in steps.
pub(super) struct BlocksDecoder {
    encoded: Vec<u8>,
    offset: usize,
    left: usize,
    separator: Vec<u8>,
    group: Vec<Vec<u8>>,
    format: RunFormat,
    /// Where the last decoded block ends.
    end: u64,
    blocks: Blocks,
}

impl BlocksDecoder {
    pub(super) fn new(encoded: Vec<u8>, format: RunFormat) -> Option<Self> {
        let mut reader = Varints::new(&encoded);
        let length = reader.length().filter(|length| *length <= SPACE_KEY_BYTES_MAX)?;
        let last_key = reader.take(length)?.into();
        let left = reader.length()?;
        let offset = encoded.len() - reader.rest().len();
        let blocks =
            Blocks { last_key, bytes: Vec::new(), groups: Vec::new(), ends: Vec::new(), starts: vec![0] };
        let (separator, group) = (Vec::new(), Vec::new());
        Some(Self { encoded, offset, left, separator, group, format, end: 0, blocks })
    }

    /// Decodes up to `blocks_max` blocks. Returns false at the end, and `None` if the bytes are not an index.
    pub(super) fn step(&mut self, blocks_max: usize) -> Option<bool> {
        let mut reader = Varints::new(self.encoded.get(self.offset..)?);
        for _ in 0..self.left.min(blocks_max) {
            let units = u32::try_from(reader.number()?).ok().filter(|units| *units > 0)?;
            let (shared, length) = (reader.length()?, reader.length()?);
            let suffix = reader.take(length)?;
            let first = self.blocks.starts.len() == 1;
            let ascends = self.separator.get(shared..)? < suffix || first;
            if !ascends || shared + suffix.len() > SPACE_KEY_BYTES_MAX {
                return None;
            }
            self.separator.truncate(shared);
            self.separator.extend_from_slice(suffix);
            self.end = self.end.checked_add(u64::from(units) * self.format.unit_bytes())?;
            self.blocks.starts.push(self.end);
            self.group.push(self.separator.clone());
            if self.group.len() == GROUP {
                self.blocks.add_group(&self.group)?;
                self.group.clear();
            }
        }
        self.left -= self.left.min(blocks_max);
        self.offset = self.encoded.len() - reader.rest().len();
        Some(self.left > 0)
    }

    /// Returns the index, if all input was decoded and the blocks' lengths add up to `data_bytes`.
    pub(super) fn finish(mut self, data_bytes: u64) -> Option<Blocks> {
        let mut blocks = self.blocks;
        blocks.add_group(&std::mem::take(&mut self.group))?;
        blocks.bytes.shrink_to_fit();
        blocks.groups.shrink_to_fit();
        blocks.ends.shrink_to_fit();
        blocks.starts.shrink_to_fit();
        let fills = self.end == data_bytes;
        let whole = self.left == 0 && self.offset == self.encoded.len();
        (fills && whole && *blocks.last_key >= *self.separator).then_some(blocks)
    }
}

/// A decoded block index; see the module.
pub(super) struct Blocks {
    last_key: Box<[u8]>,
    bytes: Vec<u8>,
    groups: Vec<Group>,
    /// Where each separator ends, counted from the end of its group's prefix.
    ends: Vec<u32>,
    /// Where each block starts, and where the last one ends.
    starts: Vec<u64>,
}

impl Blocks {
    fn add_group(&mut self, separators: &[Vec<u8>]) -> Option<()> {
        let (Some(first), Some(last)) = (separators.first(), separators.last()) else { return Some(()) };
        // Separators are sorted, so the prefix that the first and the last share is common to all of them.
        let prefix = shared_prefix(first, last);
        self.groups.push(Group { start: self.bytes.len(), prefix: u32::try_from(prefix).ok()? });
        self.bytes.extend_from_slice(&first[..prefix]);
        let mut end = 0;
        for separator in separators {
            let own = &separator[prefix..];
            self.bytes.extend_from_slice(own);
            end += u32::try_from(own.len()).ok()?;
            self.ends.push(end);
        }
        Some(())
    }

    /// The run's first key; empty if it has none.
    pub(super) fn first_key(&self) -> Vec<u8> {
        self.separator(0).unwrap_or_default()
    }

    /// The lowest key that a block may hold; `None` after the last block.
    pub(super) fn separator(&self, block: u32) -> Option<Vec<u8>> {
        let group = block as usize / GROUP;
        (block < self.count())
            .then(|| [self.prefix(&self.groups[group]), self.own(group, block as usize)].concat())
    }

    /// The separator at which a block starts.
    pub(super) fn start_of(&self, block: usize) -> Vec<u8> {
        [self.prefix(&self.groups[block / GROUP]), self.own(block / GROUP, block)].concat()
    }

    pub(super) fn last_key(&self) -> &[u8] {
        &self.last_key
    }

    /// How many blocks there are.
    pub(super) fn count(&self) -> u32 {
        // The cast is safe: there is one block per separator, and the number of separators fits into a u32.
        (self.starts.len() - 1) as u32
    }

    /// Where a block starts in the file, and its length.
    pub(super) fn place(&self, block: u32) -> Option<(u64, usize)> {
        let (start, end) = (self.start(block)?, self.start(block + 1)?);
        Some((start, usize::try_from(end - start).ok()?))
    }

    /// The offset of a block in the file. If `block` equals the block count, returns the end of the last block.
    pub(super) fn start(&self, block: u32) -> Option<u64> {
        self.starts.get(block as usize).copied()
    }

    /// The only block that may hold a key; `None` if the key is outside the run's range.
    pub(super) fn find(&self, key: &[u8]) -> Option<u32> {
        if *key > *self.last_key {
            return None;
        }
        self.find_before(key)
    }

    /// The last block that starts at or before a key; `None` if the key comes before all of them.
    pub(super) fn find_before(&self, key: &[u8]) -> Option<u32> {
        let (mut low, mut high) = (0, self.groups.len());
        while low < high {
            let middle = low + (high - low) / 2;
            if self.starts_by(middle * GROUP, key) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        let group = low.checked_sub(1)?;
        let first = group * GROUP;
        let last = (first + GROUP).min(self.ends.len());
        let prefix = self.prefix(&self.groups[group]);
        let Some(rest) = key.strip_prefix(prefix) else {
            // The key is not before the group and does not share its prefix, so it sorts after the entire group.
            return u32::try_from(last - 1).ok();
        };
        let (mut low, mut high) = (first + 1, last);
        while low < high {
            let middle = low + (high - low) / 2;
            if self.own(group, middle) <= rest {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        u32::try_from(low - 1).ok()
    }

    /// The number of blocks that may hold a key below `end`.
    pub(super) fn count_below(&self, end: &[u8]) -> u32 {
        let Some(block) = self.find_before(end) else { return 0 };
        let group = block as usize / GROUP;
        let starts_at_end =
            end.strip_prefix(self.prefix(&self.groups[group])) == Some(self.own(group, block as usize));
        block + u32::from(!starts_at_end)
    }

    fn prefix(&self, group: &Group) -> &[u8] {
        &self.bytes[group.start..group.start + group.prefix as usize]
    }

    /// The part of a separator after its group's prefix.
    fn own(&self, group: usize, separator: usize) -> &[u8] {
        let base = self.groups[group].start + self.groups[group].prefix as usize;
        let start = if separator == group * GROUP { 0 } else { self.ends[separator - 1] };
        &self.bytes[base + start as usize..base + self.ends[separator] as usize]
    }

    /// Whether only this block may hold a key.
    pub(super) fn is_within(&self, block: u32, key: &[u8]) -> bool {
        self.starts_by(block as usize, key)
            && (block + 1 == self.count() || !self.starts_by(block as usize + 1, key))
    }

    /// Whether a block's separator is at or below a key.
    fn starts_by(&self, block: usize, key: &[u8]) -> bool {
        let group = block / GROUP;
        let prefix = self.prefix(&self.groups[group]);
        let (front, rest) = key.split_at(prefix.len().min(key.len()));
        match prefix.cmp(front) {
            Ordering::Less => true,
            Ordering::Equal => self.own(group, block) <= rest,
            Ordering::Greater => false,
        }
    }

    /// Memory in use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.last_key.len()
            + self.bytes.capacity()
            + self.groups.capacity() * size_of::<Group>()
            + self.ends.capacity() * size_of::<u32>()
            + self.starts.capacity() * size_of::<u64>()
    }
}
