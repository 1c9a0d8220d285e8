//! Copies a shard from a snapshot, on top of the copy from earlier snapshots. Only changed values are transferred. One
//! stream of pages feeds the copies of all of the shard's slices.
//!
//! A key is unchanged only if both its version and its checksum match the earlier copy. The version alone is not
//! enough: if a data directory and its clock were rolled back, the same version can be reused for another value.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use kritaclient::blocking::Snapshot;
use kritaclient::{Error, HashRange, SnapshotPage, v1, value_checksum};

use crate::BackupError;
use crate::manifest::{ShardCopy, Span};
use crate::merged::Merged;
use crate::part::{PartWriter, Record};
use crate::storage::{self, Folder, in_parallel};
use crate::versions::Versions;

/// A stream closes its parts when one reaches `PART_BYTES`, or after `PART_TIME` times its number of slices. This
/// limits the work that a killed command loses.
const PART_BYTES: u64 = 64 << 20;
const PART_TIME: Duration = Duration::from_millis(500);

/// A stream also closes its parts when they hold 1 MiB per slice in memory, as they do until they are uploaded, within
/// these limits. A small cluster thus reaches the same peak as a large one.
const BUFFERED_BYTES_MIN: u64 = 4 << 20;
const BUFFERED_BYTES_MAX: u64 = 16 << 20;

/// Reads pages of keys from a snapshot of the cluster.
pub(super) trait PageSource {
    fn page(&self, range: HashRange, start: Bytes, values_since: u64) -> Result<SnapshotPage, Error>;
}

impl PageSource for Snapshot {
    fn page(&self, range: HashRange, start: Bytes, values_since: u64) -> Result<SnapshotPage, Error> {
        self.page_in(range, start, values_since)
    }
}

/// A callback that records the progress of a slice's copy, so that a resumed backup can skip the finished work.
type Save<'c> = dyn Fn(u32, &ShardCopy) -> Result<(), BackupError> + Sync + 'c;

/// The state for copying a group of adjacent slices.
pub(super) struct Copying<'c, M> {
    pub(super) snapshot: &'c M,
    /// The shards' versions when the copy started. No page of `snapshot` is older.
    pub(super) versions: &'c Versions,
    pub(super) slices: RangeInclusive<u32>,
    pub(super) folder: &'c Folder,
    /// Called with the number of keys processed since the last call.
    pub(super) on_progress: &'c (dyn Fn(u64) + Sync),
    pub(super) save: &'c Save<'c>,
}

/// The result of copying slices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Copied {
    pub(super) keys: u64,
    /// The number of slices for which the cluster was rolled back, so that it has lost changes that the earlier copy
    /// contains.
    pub(super) rolled_back: usize,
}

impl<M: PageSource> Copying<'_, M> {
    /// Brings the copies, one for each slice, up to date with the snapshot.
    pub(super) fn run(&self, copies: Vec<ShardCopy>) -> Result<Copied, BackupError> {
        let open = |(slice, copy)| SliceCopy::open(self.folder, slice, copy, self.versions.span_of(slice));
        let mut slices: Vec<SliceCopy<'_>> =
            self.slices.clone().zip(copies).map(open).collect::<Result<_, _>>()?;
        let range = self.versions.range_of_all(&self.slices);
        let buffered_bytes_max = ((slices.len() as u64) << 20).clamp(BUFFERED_BYTES_MIN, BUFFERED_BYTES_MAX);
        let mut needs_all_values = slices.iter().any(|slice| slice.was_rolled_back);
        let (mut start, mut saved_to, mut saved_at) = (Bytes::new(), Bytes::new(), Instant::now());
        loop {
            let (since, until) = known_at(&mut slices, &start)?;
            let since = if needs_all_values { 0 } else { since };
            let page = match self.snapshot.page(range, start.clone(), since) {
                Ok(page) => page,
                // On a busy cluster, a snapshot may expire after only two seconds. Save the progress for the next
                // snapshot.
                Err(error) if start > saved_to => {
                    return self.save_all(&mut slices, Some(&start)).and(Err(error.into()));
                }
                Err(error) => return Err(error.into()),
            };
            let (mut next, keys_before) = (page.next, keys_in(&slices));
            for item in page.items {
                if until.as_ref().is_some_and(|until| item.key >= *until) {
                    // The rest of the page belongs to another span, which may need values that this page omits. Request
                    // the rest again.
                    next = until;
                    break;
                }
                let place = self.versions.slice_of(&item.key).checked_sub(*self.slices.start());
                let slice = place.and_then(|place| slices.get_mut(place as usize));
                let slice = slice
                    .ok_or_else(|| cannot_copy(&item.key, "the node returned it for another hash range"))?;
                if let ItemOutcome::NeedsValue(key) = slice.take(item)? {
                    if since == 0 {
                        return Err(cannot_copy(&key, "the node omitted its value"));
                    }
                    // The omitted value is needed, and those of the following keys probably are too. Request the page
                    // again with all values.
                    (needs_all_values, next) = (true, Some(key));
                    break;
                }
            }
            slices.iter_mut().try_for_each(|slice| slice.remove_before(next.as_deref()))?;
            (self.on_progress)(keys_in(&slices) - keys_before);
            let Some(next) = next else { break };
            let open = || slices.iter().filter_map(|slice| slice.out.part.as_ref());
            let is_large = open().any(|part| part.bytes() >= PART_BYTES)
                || open().map(PartWriter::buffered_bytes).sum::<u64>() >= buffered_bytes_max;
            if is_large || saved_at.elapsed() >= PART_TIME * slices.len() as u32 {
                self.save_all(&mut slices, Some(&next))?;
                (saved_to, saved_at) = (next.clone(), Instant::now());
            }
            start = next;
        }
        self.save_all(&mut slices, None)?;
        let rolled_back = slices.iter().filter(|slice| slice.was_rolled_back).count();
        Ok(Copied { keys: keys_in(&slices), rolled_back })
    }

    /// Closes the parts, and records that all keys before `end` have been copied.
    fn save_all(&self, slices: &mut [SliceCopy<'_>], end: Option<&Bytes>) -> Result<(), BackupError> {
        let open = slices.iter_mut().filter_map(|slice| Some((slice.out.part.take()?, &mut slice.copy)));
        in_parallel(open.collect(), |(part, copy)| part.finish().map(|part| copy.parts.push(part)))?;
        for slice in slices {
            slice.copy.spans = slice.earlier.spans_after(end, &slice.now)?;
            (self.save)(slice.out.slice, &slice.copy)?;
        }
        Ok(())
    }
}

/// Finds, in each slice's earlier copy, the span that contains `start`. Returns the lowest version at which those spans
/// were copied, and their lowest end key.
fn known_at(slices: &mut [SliceCopy<'_>], start: &Bytes) -> Result<(u64, Option<Bytes>), BackupError> {
    let (mut since, mut until) = (u64::MAX, None);
    for slice in slices {
        let (span, end) = slice.earlier.span_at(start)?;
        slice.is_fresh = span.is_some_and(|span| span.is_fresh);
        since = since.min(span.map_or(0, Span::lowest));
        until = until.into_iter().chain(end).min();
    }
    Ok((since, until))
}

fn keys_in(slices: &[SliceCopy<'_>]) -> u64 {
    slices.iter().map(|slice| slice.keys).sum()
}

/// The copy of one slice, while it is brought up to date.
struct SliceCopy<'c> {
    earlier: ShardCopy,
    /// The keys of `earlier` that have not been compared yet.
    before: Merged,
    /// True if this command, and not an earlier one, copied the span of `earlier` that contains the current page.
    is_fresh: bool,
    copy: ShardCopy,
    /// The span that describes this copy once it is complete.
    now: Span,
    out: Output<'c>,
    keys: u64,
    was_rolled_back: bool,
}

/// The result of copying one item.
enum ItemOutcome {
    Done,
    /// The node omitted the value of this key, and the earlier copy lacks that value.
    NeedsValue(Bytes),
}

impl<'c> SliceCopy<'c> {
    fn open(folder: &'c Folder, slice: u32, copy: ShardCopy, now: Span) -> Result<Self, BackupError> {
        let before = Merged::new(folder, &copy.parts, false).map_err(suggest_full_backup)?;
        let has_fallen = |span: &Span| span.applied_index > now.applied_index || span.lowest() > now.lowest();
        let was_rolled_back = copy.spans.iter().any(has_fallen);
        let out = Output { folder, slice, part: None };
        Ok(Self { earlier: copy.clone(), before, is_fresh: false, copy, now, out, keys: 0, was_rolled_back })
    }

    /// Copies the slice's next item, unless the earlier copy has it.
    fn take(&mut self, item: v1::ScanItem) -> Result<ItemOutcome, BackupError> {
        self.remove_before(Some(&item.key))?;
        let deadline_ms = match item.deadline {
            // Leases are not backed up, because a restored lease would have no holder that knows about it.
            Some(deadline) if deadline.lease => return Ok(ItemOutcome::Done),
            deadline => deadline.map_or(0, |deadline| deadline.at_ms),
        };
        let known = self.before.peek(&item.key);
        let same = known.filter(|known| is_same(known, &item, self.is_fresh));
        self.was_rolled_back |= same.is_none() && item.checksum.is_some();
        // Compare the deadline too, because an older kritactl copies keys without their deadlines.
        let is_unchanged = same.is_some_and(|same| same.deadline_ms == deadline_ms);
        if item.omitted && !is_unchanged {
            return Ok(ItemOutcome::NeedsValue(item.key));
        }
        if known.is_some() {
            self.before.next_before(None).map_err(suggest_full_backup)?;
        }
        self.keys += 1;
        if !is_unchanged {
            let record = Record { deadline_ms, ..Record::new(item.key, item.version, item.value) };
            self.out.write(&self.copy, &record)?;
        }
        Ok(ItemOutcome::Done)
    }

    /// Records a removal for each key of the earlier copy that is before `end` and has not been compared yet.
    fn remove_before(&mut self, end: Option<&[u8]>) -> Result<(), BackupError> {
        while let Some(gone) = self.before.next_before(end).map_err(suggest_full_backup)? {
            self.out.write(&self.copy, &Record::removed(gone.key, gone.version))?;
        }
        Ok(())
    }
}

/// Whether the earlier copy's record is known to equal the key's current record. Older releases send no checksum for an
/// omitted value. In that case, only a record that this command copied can be trusted.
fn is_same(known: &Record, item: &v1::ScanItem, is_fresh: bool) -> bool {
    let checksum = if item.omitted { item.checksum } else { Some(value_checksum(&item.key, &item.value)) };
    known.version == item.version && checksum.map_or(is_fresh, |checksum| checksum == known.checksum)
}

/// Extends an error from reading an earlier part with the advice to take a full backup.
fn suggest_full_backup(reason: storage::Error) -> BackupError {
    if !reason.is_about_file() {
        return reason.into();
    }
    BackupError::Refused(format!(
        "{reason}; `kritactl backup create --full` makes a full backup, which needs no earlier files"
    ))
}

fn cannot_copy(key: &[u8], reason: &str) -> BackupError {
    let key = krita_toolkit::shown(key);
    BackupError::Refused(format!("cannot copy key {key}: {reason}"))
}

impl ShardCopy {
    /// Returns the span that contains `start`, and its end. The span is `None` if the copy has not reached `start`.
    fn span_at(&self, start: &Bytes) -> Result<(Option<&Span>, Option<Bytes>), BackupError> {
        for span in &self.spans {
            let end = span.end.as_deref().map(from_base64).transpose()?;
            if end.as_ref().is_none_or(|end| start < end) {
                return Ok((Some(span), end));
            }
        }
        Ok((None, None))
    }

    /// Returns this copy's spans after all keys before `end` have been copied again. `now` supplies the versions of
    /// those keys' span.
    fn spans_after(&self, end: Option<&Bytes>, now: &Span) -> Result<Vec<Span>, BackupError> {
        let mut spans = vec![Span { end: end.map(|end| BASE64_STANDARD.encode(end)), ..now.clone() }];
        let Some(copied_to) = end else { return Ok(spans) };
        for span in &self.spans {
            let end = span.end.as_deref().map(from_base64).transpose()?;
            if end.is_none_or(|end| end > *copied_to) {
                spans.push(span.clone());
            }
        }
        Ok(spans)
    }
}

fn from_base64(text: &str) -> Result<Bytes, BackupError> {
    let bytes = BASE64_STANDARD.decode(text);
    bytes.map(Bytes::from).map_err(|error| BackupError::Refused(format!("the manifest is corrupt: {error}")))
}

/// The part that is being written.
struct Output<'c> {
    folder: &'c Folder,
    slice: u32,
    part: Option<PartWriter>,
}

impl Output<'_> {
    fn write(&mut self, copy: &ShardCopy, record: &Record) -> Result<(), BackupError> {
        let writer = match &mut self.part {
            Some(writer) => writer,
            None => {
                let label = format!("{:04}-{:04}", self.slice, copy.parts.len() + 1);
                self.part.insert(PartWriter::create(self.folder, &label, &record.key)?)
            }
        };
        Ok(writer.write(record)?)
    }
}

#[cfg(test)]
mod tests;
