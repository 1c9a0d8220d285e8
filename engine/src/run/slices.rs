//! A run: one sorted layer of an index, made of *slices* with disjoint key ranges.
//!
//! A slice shows one key range of a file, like a virtual SSTable in Pebble. What the file has outside its slices does
//! not exist, and that includes the effect of its predicate tombstones. So [`splice`] can remove or replace any range
//! of keys without I/O, and a file is deleted with its last slice.
//!
//! ```text
//!   before   │ file 1          │ file 2          │ file 3          │
//!   after    │ file 1    │ file 4                      │ file 3    │      file 2 is deleted
//! ```
//!
//! All slices of a file are in one run. Below format 7, a run is one whole file. The sizes and counts of a partial
//! slice are estimates from its share of the file's blocks.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::CollectTree as _;

use super::{Entry, Now, RunFile};
use crate::range::{KeyRange, ScanRange, successor};
use crate::types::{SegmentId, Space};

/// An immutable run; see the module.
pub(crate) struct Run {
    /// Disjoint, ascending, and at least one.
    slices: Vec<Slice>,
    /// The files of the slices, each once.
    files: Vec<Rc<RunFile>>,
    // Every scan needs these totals of the slices.
    bytes: u64,
    plain_bytes: u64,
    items: u64,
    tombstones: u64,
    has_predicates: bool,
}

/// The part of a file that is in a key range.
#[derive(Clone)]
pub(crate) struct Slice {
    file: Rc<RunFile>,
    /// Not empty, and within the range that the file affects.
    range: KeyRange,
    is_whole: bool,
}

impl Slice {
    pub(crate) fn whole(file: Rc<RunFile>) -> Self {
        let range = match file.has_predicates() {
            true => KeyRange::default(),
            false => KeyRange {
                start: Bytes::copy_from_slice(file.first_key()),
                end: Some(successor(file.last_key())),
            },
        };
        Self { file, range, is_whole: true }
    }

    /// The part of this slice that is in `range`, if any.
    pub(crate) fn within(&self, range: &KeyRange) -> Option<Self> {
        let range = self.range.intersection(range)?;
        Some(Self { file: self.file.clone(), is_whole: self.is_whole && range == self.range, range })
    }

    pub(crate) fn file(&self) -> &Rc<RunFile> {
        &self.file
    }

    pub(crate) fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Whether the slice hides nothing of its file.
    pub(crate) fn is_whole(&self) -> bool {
        self.is_whole
    }

    /// The slice's share of one of its file's totals. It is 0 only if the total is.
    fn share(&self, total: u64) -> u64 {
        if self.is_whole {
            total
        } else {
            self.file.share_within(total, self.range.forward()).max(total.min(1))
        }
    }

    fn bytes_below(&self, key: &[u8]) -> u64 {
        let bytes = self.share(self.file.record.length);
        if self.range.ends_by(key) {
            return bytes;
        }
        self.file.bytes_below(key).saturating_sub(self.file.bytes_below(&self.range.start)).min(bytes - 1)
    }
}

/// Removes `range` from neighbouring runs, and gives the oldest of them the `new` slices, which are in that range.
/// Runs that become empty disappear, and unchanged ones keep their identity.
pub(crate) fn splice(runs: &[Rc<Run>], range: &KeyRange, new: &[Slice]) -> Vec<Rc<Run>> {
    assert!(new.iter().all(|slice| range.covers(&slice.range)), "new slices are in the replaced range");
    let before = KeyRange { start: Bytes::new(), end: Some(range.start.clone()) };
    let after = range.end.clone().map(|start| KeyRange { start, end: None });
    let spliced = runs.iter().enumerate().filter_map(|(position, run)| {
        let new = if position + 1 == runs.len() { new } else { &[] };
        if new.is_empty() && !run.overlaps(range.forward()) {
            return Some(run.clone());
        }
        let sides = std::iter::once(&before).chain(&after);
        let outside = sides.flat_map(|side| run.slices.iter().filter_map(|slice| slice.within(side)));
        let slices: Vec<_> = outside.chain(new.iter().cloned()).collect();
        (!slices.is_empty()).then(|| Run::new(slices).expect("the range was cleared for the new slices"))
    });
    spliced.collect()
}

/// The start of a random block of these runs. Slices are weighted by their values.
pub(crate) fn random_key(runs: &[Rc<Run>], random: impl Fn() -> u64) -> Option<Bytes> {
    let mut slices = runs.iter().flat_map(|run| &run.slices);
    let values = |slice: &Slice| slice.share(slice.file.record.items.saturating_sub(slice.file.tombstones()));
    let total: u64 = Some(slices.clone().map(values).sum()).filter(|total| *total > 0)?;
    let chosen = random() % total;
    let mut passed = 0;
    let Slice { file, range, .. } = slices.find(|slice| {
        passed += values(slice);
        passed > chosen
    })?;
    let block = random().checked_rem(file.blocks.count().into())? as usize;
    let key = Bytes::from(file.blocks.start_of(block));
    Some(if range.contains(&key) { key } else { range.start.clone() })
}

impl Run {
    /// `None` if there are no slices, or if they overlap or belong to different key spaces.
    pub(crate) fn new(mut slices: Vec<Slice>) -> Option<Rc<Self>> {
        slices.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        let follows = |one: &Slice, next: &Slice| {
            one.range.ends_by(&next.range.start) && one.file.record.space == next.file.record.space
        };
        if slices.is_empty() || !slices.is_sorted_by(follows) {
            return None;
        }
        let files: BTreeMap<_, _> =
            slices.iter().map(|it| (it.file.record.number, it.file.clone())).collect_tree();
        let total = |of: fn(&RunFile) -> u64| {
            slices.iter().map(|slice| slice.share(of(&slice.file))).fold(0, u64::saturating_add)
        };
        Some(Rc::new(Self {
            bytes: total(|file| file.record.length),
            plain_bytes: total(RunFile::plain_length),
            items: total(|file| file.record.items),
            tombstones: total(RunFile::tombstones),
            has_predicates: files.values().any(|file| file.has_predicates()),
            files: files.into_values().collect(),
            slices,
        }))
    }

    pub(crate) fn slices(&self) -> &[Slice] {
        &self.slices
    }

    pub(crate) fn files(&self) -> &[Rc<RunFile>] {
        &self.files
    }

    pub(crate) fn space(&self) -> Space {
        self.files[0].record.space
    }

    /// The only file that may have an item or a predicate tombstone for this key.
    #[inline]
    pub(crate) fn file_for(&self, key: &[u8]) -> Option<&Rc<RunFile>> {
        if let [Slice { file, is_whole: true, .. }] = &self.slices[..] {
            return Some(file);
        }
        let slice = self.slices.get(self.slices.partition_point(|slice| slice.range.ends_by(key)))?;
        (*slice.range.start <= *key).then_some(&slice.file)
    }

    /// See [`RunFile::get_now`].
    #[inline]
    pub(crate) fn get_now(&self, key: &[u8]) -> Now {
        self.file_for(key).map_or(Now::Absent, |file| file.get_now(key))
    }

    /// See [`RunFile::may_hold`].
    pub(crate) fn may_hold(&self, key: &[u8]) -> bool {
        self.file_for(key).is_some_and(|file| file.may_hold(key))
    }

    /// Whether the run may have or hide a key of this range, all of whose keys have one [prefix](crate::PrefixOf).
    pub(crate) async fn may_hold_prefix(&self, prefix: &[u8], range: ScanRange<'_>) -> bool {
        for slice in &self.slices[self.positions(range)] {
            if slice.file.has_predicates() || slice.file.may_hold_prefix(prefix).await {
                return true;
            }
        }
        false
    }

    /// The tombstone with which a predicate of this run hides the key in older runs.
    pub(crate) fn predicate_tombstone(&self, key: &[u8]) -> Option<Entry> {
        if self.has_predicates { self.file_for(key)?.predicates.tombstone(key) } else { None }
    }

    pub(crate) fn has_predicates(&self) -> bool {
        self.has_predicates
    }

    /// The run affects no key below this one.
    pub(crate) fn start(&self) -> &[u8] {
        &self.slices[0].range.start
    }

    /// Whether the run affects only keys below `key`.
    pub(crate) fn ends_by(&self, key: &[u8]) -> bool {
        self.slices.last().is_some_and(|slice| slice.range.ends_by(key))
    }

    /// The positions of the slices that overlap a range.
    pub(super) fn positions(&self, range: ScanRange<'_>) -> std::ops::Range<usize> {
        let first = self.slices.partition_point(|slice| slice.range.ends_by(range.start));
        let starts_inside = |slice: &Slice| range.end.is_none_or(|end| *slice.range.start < *end);
        first..first + if range.is_empty() { 0 } else { self.slices[first..].partition_point(starts_inside) }
    }

    pub(crate) fn overlaps(&self, range: ScanRange<'_>) -> bool {
        !self.positions(range).is_empty()
    }

    /// Sums an estimate over the files in a range. `of` gets each file with its part of the range.
    pub(crate) fn sum_within(
        &self,
        range: ScanRange<'_>,
        of: impl Fn(&RunFile, ScanRange<'_>) -> u64,
    ) -> u64 {
        self.slices[self.positions(range)].iter().map(|slice| of(&slice.file, slice.range.clamp(range))).sum()
    }

    /// Sums the slices' shares of a total that `of` returns for each file.
    pub(crate) fn sum(&self, of: impl Fn(&RunFile) -> u64) -> u64 {
        self.slices.iter().map(|slice| slice.share(of(&slice.file))).sum()
    }

    /// The size of the slices, which is about what a rewrite takes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// What [`Self::bytes`] would be without compression.
    pub(crate) fn plain_length(&self) -> u64 {
        self.plain_bytes
    }

    /// The part of [`Self::bytes`] that holds only keys below `key`. It is all of them only if the run ends by `key`.
    pub(crate) fn bytes_below(&self, key: &[u8]) -> u64 {
        let below = self.slices.iter().take_while(|slice| *slice.range.start < *key);
        below.map(|slice| slice.bytes_below(key)).sum()
    }

    /// The bytes of the files that are outside the slices.
    pub(crate) fn excised_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.record.length).sum::<u64>().saturating_sub(self.bytes)
    }

    /// The number of keys, tombstones included.
    pub(crate) fn items(&self) -> u64 {
        self.items
    }

    pub(crate) fn tombstones(&self) -> u64 {
        self.tombstones
    }

    /// [`RunFile::segments`] of all files, so a segment may repeat. Slots outside the slices count too.
    pub(crate) fn segments(&self) -> impl Iterator<Item = (&SegmentId, &u64)> {
        self.files.iter().flat_map(|file| file.segments())
    }

    /// The bytes of the log to which the slices point.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.sum(|file| file.segments().values().sum())
    }

    /// Whether a merge could not read one of the files.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.files.iter().any(|file| file.is_corrupt())
    }
}
