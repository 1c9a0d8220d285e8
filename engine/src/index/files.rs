//! The part of the merge policy that concerns files: their size, the disk space that a merge needs, and when a run has
//! too many leftovers of range operations.

use std::ops::Range;
use std::rc::Rc;

use super::ShardIndex;
use crate::run::{FILE_ITEMS_MAX, Run, Slice};

/// Files grow with their key space once it has this many, because each takes a file descriptor.
const FILES_PER_SPACE: u64 = 128;
/// Until then, files have at most this size. A file is deleted only with its last key, so a merge retains up to one
/// file of each input, and a range delete one at each end. A checkpoint's run must therefore have several files.
const INITIAL_FILE_BYTES_MAX: u64 = 8 << 20;
/// A file is worth keeping as it is from `1 / LARGE_SHARE` of the full size.
const LARGE_SHARE: u64 = 4;
/// A run may have this many more small or partial slices than other ones.
const FRAGMENTS_MAX: usize = 32;
/// Overwritten values may take this share of the live bytes, or the nominal size of this many files.
const OVERWRITTEN_PERCENT: u64 = 28;
const OVERWRITTEN_FILES: u64 = 4;

/// The size of a run's files in bytes: the store's nominal size, or the result of [`Self::in_space_of`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileSize(pub(crate) u64);

/// What the merge policy needs to know of the store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MergeLimits {
    /// The disk space that a merge may take temporarily.
    pub(crate) free_bytes: u64,
    pub(crate) file_size: FileSize,
}

impl FileSize {
    /// The size below format 7, where a run is one whole file.
    pub(crate) const UNCUT: Self = Self(u64::MAX);

    /// The size at which files are cut in a key space of `bytes`.
    pub(crate) fn in_space_of(self, bytes: u64) -> Self {
        if self == Self::UNCUT {
            return self;
        }
        Self(self.0.min(INITIAL_FILE_BYTES_MAX).max(bytes / FILES_PER_SPACE).max(1))
    }

    /// Whether a merge should rewrite the slice even if nothing overlaps it.
    pub(crate) fn is_fragment(self, slice: &Slice) -> bool {
        let record = slice.file().record();
        let is_large = record.length >= self.0 / LARGE_SHARE || record.items >= FILE_ITEMS_MAX / LARGE_SHARE;
        self == Self::UNCUT || !slice.is_whole() || !is_large || slice.file().is_flawed()
    }
}

impl ShardIndex {
    /// The disk space that a merge of these runs takes temporarily: a partly consumed file of each, the file that is
    /// being written, and one that is being deleted.
    pub(crate) fn merge_bytes(&self, runs: &[Rc<Run>], file_size: FileSize) -> u64 {
        let consumed = runs.iter().map(|run| {
            let largest = run.files().iter().map(|file| file.record().length).max().unwrap_or(0);
            // An interrupted merge has taken this part already, and must be able to resume.
            largest.saturating_sub(run.excised_bytes())
        });
        let in_transit = file_size.in_space_of(self.run_bytes()).0.saturating_mul(2);
        in_transit.saturating_add(consumed.sum()).min(runs.iter().map(|run| run.bytes()).sum())
    }

    /// Whether a merge of these runs can read its input, and fits on the disk.
    pub(crate) fn can_merge(&self, runs: &[Rc<Run>], limits: MergeLimits) -> bool {
        self.merge_bytes(runs, limits.file_size) <= limits.free_bytes
            && !runs.iter().any(|run| run.is_corrupt())
    }

    /// The bytes of overwritten values relative to their limit, which is at least `bytes_min`; `None` within the limit.
    /// The runs' samples distinguish overwrites from new keys, so a growing index is not rewritten more often.
    pub(crate) fn overwritten_excess(&self, file_size: FileSize, bytes_min: u64) -> Option<f64> {
        let bytes_min = bytes_min.max(file_size.0.saturating_mul(OVERWRITTEN_FILES));
        let young = self.run_bytes() - self.runs.last()?.bytes();
        if young <= bytes_min {
            return None;
        }
        // What exceeds the young runs was deleted, and tombstones have their own triggers.
        let overwritten = young.min(self.runs.iter().map(|run| run.sum(|file| file.hidden_bytes())).sum());
        let limit = bytes_min.max((self.run_bytes() - overwritten) * OVERWRITTEN_PERCENT / 100);
        (overwritten > limit).then(|| overwritten as f64 / limit as f64)
    }

    /// The run whose fragments should be rewritten, because they are many, or their files are flawed or largely
    /// excised. `is_short` means that disk space is low.
    pub(crate) fn defragmentation_due(&self, limits: MergeLimits, is_short: bool) -> Option<Range<usize>> {
        let size = limits.file_size.in_space_of(self.run_bytes());
        let is_due = |run: &Rc<Run>| {
            let fragments = run.slices().iter().filter(|slice| size.is_fragment(slice)).count();
            // Only a rewrite reveals how much of the log the excised slots point to.
            let hides_log = |slice: &Slice| !slice.is_whole() && !slice.file().segments().is_empty();
            2 * fragments > FRAGMENTS_MAX + run.slices().len()
                || run.excised_bytes() > run.bytes() / if is_short { 16 } else { 2 }
                || run.files().iter().any(|file| file.is_flawed())
                || (is_short && run.slices().iter().any(hides_log))
        };
        // The slices of a run with predicates stay partial until it is merged with the base.
        let can_help =
            |run: &Rc<Run>| !run.has_predicates() && self.can_merge(std::slice::from_ref(run), limits);
        self.runs.iter().position(|run| is_due(run) && can_help(run)).map(|position| position..position + 1)
    }
}
