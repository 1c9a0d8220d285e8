//! Asks a file's Bloom filter about a key.
//!
//! A filter stays in memory if it fits into the budget of the filters. Otherwise its parts are read on demand through
//! the block cache, like the partitioned filters of RocksDB. A part of 4 KiB answers for 3,200 keys, so the cache
//! retains it in preference to a data block, and a lookup of an absent key still reads almost nothing.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::TaskClass;

use super::caches::FilterLease;
use super::envelope::{BlockKind, Checked, reopen};
use super::filter::{Filter, LINE_BYTES, line_holds, line_of};
use super::{RunCaches, RunFile, RunIdentity};
use crate::error::ReadError;
use crate::format::checksum;

/// The `count` in the header of a filter's blocks if the filter has [prefixes](crate::PrefixOf). Without it, the filter
/// of such a space is meaningless.
pub(super) const HAS_PREFIXES: u32 = 1;

/// The filter of an open file.
#[derive(Default)]
pub(super) struct FileFilter {
    seed: u64,
    /// The number of lines; 0 if the file has no usable filter.
    lines: usize,
    /// The lines and the stored length of each part but the last.
    part_lines: usize,
    part_bytes: usize,
    resident: Option<(Filter, FilterLease)>,
    /// Set once a part is corrupt, or cannot be cached. Reading it for every lookup would cost more than it saves.
    is_abandoned: Cell<bool>,
}

/// What a filter says about a key without I/O.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Absent,
    Possible,
    /// The part with this block number is not in the cache.
    Unloaded(u32),
}

impl FileFilter {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    /// Adds the next part, while the file is opened. All parts together take `bytes`. Returns `None` if it is invalid.
    pub(super) fn add(
        &mut self,
        part: &Checked<'_>,
        bytes: usize,
        identity: &RunIdentity,
        caches: &Rc<RunCaches>,
    ) -> Option<()> {
        if !identity.uses_filter() && (part.content.count != HAS_PREFIXES || identity.prefix_of.is_none()) {
            return Some(());
        }
        let lines = part.content.payload.len() / LINE_BYTES;
        if self.lines == 0 {
            (self.part_lines, self.part_bytes) = (lines, part.bytes.len());
            let lease = caches.lease(identity.space, bytes);
            self.resident = lease.map(|lease| (Filter::empty(self.seed, bytes), lease));
        }
        // Only the last part may be shorter than the first.
        ((1..=self.part_lines).contains(&lines) && self.lines.is_multiple_of(self.part_lines))
            .then_some(())?;
        self.lines += lines;
        self.resident.as_mut().map_or(Some(()), |(filter, _)| filter.decode(part.content.payload))
    }

    /// The filter, if all of it is in memory.
    pub(super) fn resident(&self) -> Option<&Filter> {
        self.resident.as_ref().map(|(filter, _)| filter)
    }
}

impl RunFile {
    /// Asks the filter about a key. No I/O.
    pub(super) fn verdict(&self, key: &[u8]) -> Verdict {
        self.source.identity.filtered(key).map_or(Verdict::Possible, |filtered| self.verdict_on(filtered))
    }

    /// Whether the file may have a key with this [prefix](crate::PrefixOf). Reads at most a part of the filter.
    pub(crate) async fn may_hold_prefix(self: &Rc<Self>, prefix: &[u8]) -> bool {
        match self.verdict_on(prefix) {
            Verdict::Absent => false,
            Verdict::Possible => true,
            Verdict::Unloaded(part) => self.passes_after_loading(part, prefix).await,
        }
    }

    /// Loads a part, and asks it. A filter only saves reads, so an unreadable part rules out nothing. The scrubber
    /// reports it.
    pub(super) async fn passes_after_loading(self: &Rc<Self>, part: u32, filtered: &[u8]) -> bool {
        let loaded = Box::pin(self.block(part)).await;
        // An I/O error may pass, and the file may then stay open for months.
        if matches!(loaded, Err(ReadError::Corruption(_) | ReadError::Lost(_))) {
            self.filter.is_abandoned.set(true);
        }
        loaded.ok().is_none_or(|part| self.part_holds(&part, checksum(self.filter.seed, filtered)))
    }

    /// Reads a part of the filter into the cache. The parts are numbered after the data blocks.
    pub(super) async fn read_filter_part(&self, block: u32) -> Result<Bytes, ReadError> {
        let offset = u64::from(block - self.blocks.count()) * self.filter.part_bytes as u64;
        let position = self.footer.filter_start() + offset;
        let length = self.filter.part_bytes.min(self.footer.filter_bytes.saturating_sub(offset) as usize);
        let bytes = self.source.read(TaskClass::Foreground, position, length).await?;
        let part = self.source.check(&bytes, position, self.seed)?;
        if part.content.kind != BlockKind::Filter {
            return Err(self.source.damaged(position, "an invalid Bloom filter block"));
        }
        let part = Bytes::copy_from_slice(part.bytes);
        self.caches.keep(self.block_key(block), part.clone());
        // A part that is used once is evicted before the next lookup comes. This use also shows whether it fits.
        self.filter.is_abandoned.set(self.caches.touch(self.block_key(block)).is_none());
        Ok(part)
    }

    fn verdict_on(&self, filtered: &[u8]) -> Verdict {
        let FileFilter { seed, lines, part_lines, .. } = self.filter;
        let passes = match self.filter.resident() {
            Some(filter) => filter.may_hold(filtered),
            None if lines == 0 || self.filter.is_abandoned.get() => true,
            None => {
                let hash = checksum(seed, filtered);
                let block = self.blocks.count() + (line_of(hash, lines) / part_lines) as u32;
                let Some(part) = self.caches.touch(self.block_key(block)) else {
                    return Verdict::Unloaded(block);
                };
                self.part_holds(&part, hash)
            }
        };
        if passes { Verdict::Possible } else { Verdict::Absent }
    }

    fn part_holds(&self, part: &[u8], hash: u64) -> bool {
        let number = line_of(hash, self.filter.lines) % self.filter.part_lines;
        let line = reopen(part).and_then(|(_, payload)| payload.as_chunks().0.get(number));
        line.is_none_or(|line| line_holds(line, hash))
    }
}
