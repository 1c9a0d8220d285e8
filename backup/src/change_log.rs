//! Records the changes that are made while a backup copies the shards, so that the copy may outlast one snapshot.
//!
//! The log starts before the first page is copied, so each key is either unchanged since then or in the log. Applying
//! the log to the copy therefore yields the cluster's state at the log's end. A final snapshot defines that end. It
//! contains a change if and only if the change's version is at most the snapshot's version of the shard that owns the
//! key in that snapshot.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kritaclient::{Error, ErrorCode, KeyPlacement};

use crate::BackupError;
use crate::manifest::ShardCopy;
use crate::part::{Part, PartWriter, Record};
use crate::storage::{Folder, in_parallel};
use crate::versions::Versions;

/// The buffered changes are written to parts once they take about this much memory.
const BUFFER_BYTES_MAX: usize = 64 << 20;
const RECORD_OVERHEAD_BYTES: usize = 192;

/// The backup fetches the values that the log omits from a snapshot. This limits how many snapshots may expire during
/// that step.
const END_ATTEMPTS_MAX: u32 = 20;

/// A change to one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Change {
    /// The key's new state.
    Complete(Record),
    /// A put whose value the change stream omits, because the value is large and has since been overwritten.
    ValueOmitted { key: Bytes, version: u64 },
}

impl Change {
    fn key_and_version(&self) -> (&Bytes, u64) {
        match self {
            Self::Complete(Record { key, version, .. }) | Self::ValueOmitted { key, version } => {
                (key, *version)
            }
        }
    }
}

/// A stream of all changes to all keys, in version order.
pub(super) trait ChangeStream {
    /// Returns the next changes, and the version up to which the stream is now complete.
    fn next_page(&mut self) -> Result<(Vec<Change>, u64), Error>;
}

/// The snapshot at which the log ends.
pub(super) trait End {
    fn versions(&self) -> Versions;

    /// Returns the key's record in the snapshot, or a tombstone if the key does not exist.
    fn record(&self, key: Bytes) -> Result<Record, Error>;
}

/// The changes that were made during one backup.
pub(super) struct ChangeLog<'f, S> {
    stream: S,
    folder: &'f Folder,
    /// The version at which the log starts. File names include it, so that an earlier attempt's parts are never
    /// overwritten.
    start_version: u64,
    resolved_version: u64,
    /// One log per slice. Index 0 is slice 1.
    slices: Vec<SliceLog>,
    placement: KeyPlacement,
    buffered_bytes: usize,
    /// The keys whose last change lacks its value.
    omitted: BTreeSet<Bytes>,
}

#[derive(Clone, Default)]
struct SliceLog {
    /// The latest change to each key since the previous part was written.
    buffer: BTreeMap<Bytes, Record>,
    parts: Vec<Part>,
}

impl<'f, S: ChangeStream> ChangeLog<'f, S> {
    /// Starts the log. The log records all later changes to the pages that are copied after this call returns.
    pub(super) fn start(
        mut stream: S,
        folder: &'f Folder,
        slice_count: usize,
        placement: KeyPlacement,
    ) -> Result<Self, BackupError> {
        let (changes, resolved_version) = stream.next_page()?;
        let mut log = Self {
            stream,
            folder,
            start_version: resolved_version,
            resolved_version,
            slices: vec![SliceLog::default(); slice_count],
            placement,
            buffered_bytes: 0,
            omitted: BTreeSet::new(),
        };
        changes.into_iter().try_for_each(|change| log.add(change))?;
        Ok(log)
    }

    /// Records the next page of changes.
    pub(super) fn advance(&mut self) -> Result<(), BackupError> {
        self.read_page()?.into_iter().try_for_each(|change| self.add(change))
    }

    /// Calls `take_snapshot`, ends the log at that snapshot, and appends the log to the complete copies of the slices.
    pub(super) fn finish<E: End>(
        mut self,
        mut take_snapshot: impl FnMut() -> Result<E, Error>,
        copies: &mut [ShardCopy],
    ) -> Result<(), BackupError> {
        let mut later = Vec::new();
        let mut attempts = 1;
        let versions = loop {
            let end = take_snapshot()?;
            let versions = end.versions();
            self.check_placement(&versions)?;
            later = self.advance_to(&versions, later)?;
            match self.fetch_omitted(&end) {
                Ok(()) => break versions,
                Err(BackupError::Cluster(Error::SnapshotEnded(_))) if attempts < END_ATTEMPTS_MAX => {
                    attempts += 1
                }
                Err(failure) => return Err(failure),
            }
        };
        self.flush()?;
        for ((slice, log), copy) in (1..).zip(self.slices).zip(copies) {
            copy.parts.extend(log.parts);
            copy.spans = vec![versions.span_of(slice)];
        }
        Ok(())
    }

    /// Fails, so that the backup starts another attempt, if a snapshot has its keys in other slices than the log.
    pub(super) fn check_placement(&self, snapshot: &Versions) -> Result<(), Error> {
        (snapshot.placement() == self.placement)
            .ok_or_else(|| Error::new(ErrorCode::Unavailable, "hash tags were turned on during the backup"))
    }

    /// Records the changes that the snapshot `end` contains: first those in `unrecorded`, then those from the stream.
    /// Returns the received changes that are newer than the snapshot.
    fn advance_to(
        &mut self,
        end: &Versions,
        mut unrecorded: Vec<Change>,
    ) -> Result<Vec<Change>, BackupError> {
        let last_version = end.highest();
        let mut later = Vec::new();
        loop {
            for change in unrecorded {
                let (key, version) = change.key_and_version();
                match version <= end.of_key(key) {
                    true => self.add(change)?,
                    false => later.push(change),
                }
            }
            if self.resolved_version >= last_version {
                return Ok(later);
            }
            unrecorded = self.read_page()?;
        }
    }

    fn fetch_omitted(&mut self, end: &impl End) -> Result<(), BackupError> {
        while let Some(key) = self.omitted.first() {
            self.add(Change::Complete(end.record(key.clone())?))?;
        }
        Ok(())
    }

    fn read_page(&mut self) -> Result<Vec<Change>, Error> {
        let changes;
        (changes, self.resolved_version) = self.stream.next_page()?;
        Ok(changes)
    }

    fn add(&mut self, change: Change) -> Result<(), BackupError> {
        match change {
            Change::ValueOmitted { key, .. } => drop(self.omitted.insert(key)),
            Change::Complete(record) => {
                self.omitted.remove(&record.key);
                self.buffered_bytes += buffered_bytes(&record);
                let position = self.placement.slice_of(&record.key, self.slices.len() as u32) as usize - 1;
                let replaced = self.slices[position].buffer.insert(record.key.clone(), record);
                self.buffered_bytes -= replaced.as_ref().map_or(0, buffered_bytes);
            }
        }
        if self.buffered_bytes >= BUFFER_BYTES_MAX { self.flush() } else { Ok(()) }
    }

    /// Writes each slice's buffer as one part.
    fn flush(&mut self) -> Result<(), BackupError> {
        let (folder, start_version) = (self.folder, self.start_version);
        in_parallel((1u32..).zip(&mut self.slices).collect(), |(slice, log)| -> Result<(), BackupError> {
            let Some(first_key) = log.buffer.keys().next() else { return Ok(()) };
            let label = format!("{slice:04}-after-{start_version}-{:04}", log.parts.len() + 1);
            let mut part = PartWriter::create(folder, &label, first_key)?;
            std::mem::take(&mut log.buffer).into_values().try_for_each(|record| part.write(&record))?;
            log.parts.push(part.finish()?);
            Ok(())
        })?;
        self.buffered_bytes = 0;
        Ok(())
    }
}

fn buffered_bytes(record: &Record) -> usize {
    RECORD_OVERHEAD_BYTES + record.bytes()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use kritaclient::{ErrorCode, HashRange};
    use proptest::prelude::*;

    use super::*;
    use crate::merged::Merged;
    use crate::storage::Keys;
    use crate::storage::tests::Scratch;

    /// Three shards share two slices, so each slice is divided between two shards.
    const SHARDS: u32 = 3;
    const SLICES: u32 = 2;

    /// One write: a key, its new value or `None` for a delete, and whether the change omits the value. A write's
    /// version is its index plus one.
    type Write = (u8, Option<u8>, bool);

    fn record(version: u64, (key, value, _): Write) -> Record {
        let key = Bytes::from(vec![key]);
        value.map_or(Record::removed(key.clone(), version), |value| {
            Record::new(key, version, vec![value].into())
        })
    }

    /// A fake change stream that returns two writes per page.
    struct Writes<'w>(&'w [Write], usize);

    impl ChangeStream for Writes<'_> {
        fn next_page(&mut self) -> Result<(Vec<Change>, u64), Error> {
            let page = (1..).zip(self.0).skip(self.1).take(2).map(|(version, write)| match write {
                (key, Some(_), true) => Change::ValueOmitted { key: vec![*key].into(), version },
                _ => Change::Complete(record(version, *write)),
            });
            self.1 += 2;
            Ok((page.collect(), self.1 as u64))
        }
    }

    struct Cut<'w> {
        writes: &'w [Write],
        versions: Vec<u64>,
        reads_left: Cell<u32>,
    }

    impl End for Cut<'_> {
        fn versions(&self) -> Versions {
            let ranges = (1..=SHARDS).map(|shard| HashRange::of_slice(shard, SHARDS));
            Versions::new(SLICES, ranges.zip(self.versions.clone()).collect())
        }

        fn record(&self, key: Bytes) -> Result<Record, Error> {
            let left = self.reads_left.get().checked_sub(1);
            self.reads_left.set(left.ok_or(Error::new(ErrorCode::SnapshotEnded, "expired"))?);
            let included = (1..=self.versions[KeyPlacement::WholeKey.slice_of(&key, SHARDS) as usize - 1])
                .zip(self.writes);
            let last = included.filter(|(_, write)| write.0 == key[0]).last();
            Ok(last.map_or(Record::removed(key, 0), |(version, write)| record(version, *write)))
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn the_log_ends_exactly_at_the_last_snapshot(
            writes in prop::collection::vec((0u8..8, any::<Option<u8>>(), any::<bool>()), 40),
            first in prop::collection::vec(4u64..20, SHARDS as usize),
            second in prop::collection::vec(20u64..40, SHARDS as usize),
            first_reads in 0u32..4,
        ) {
            let scratch = Scratch::new();
            let folder = scratch.folder(Keys::default());
            let placement = KeyPlacement::WholeKey;
            let mut log = ChangeLog::start(Writes(&writes, 0), &folder, SLICES as usize, placement).unwrap();
            log.flush().unwrap();
            log.advance().unwrap();
            let mut cuts = [(first, first_reads), (second, u32::MAX)].into_iter();
            let mut last = Vec::new();
            let take_snapshot = || {
                let (versions, reads) = cuts.next().unwrap();
                last.clone_from(&versions);
                Ok(Cut { writes: &writes, versions, reads_left: Cell::new(reads) })
            };
            let mut copies = vec![ShardCopy::default(); SLICES as usize];
            log.finish(take_snapshot, &mut copies).unwrap();

            let cut = Cut { writes: &writes, versions: last, reads_left: Cell::new(u32::MAX) };
            prop_assert_eq!(&copies[1].spans, &[cut.versions().span_of(2)]);
            let all_keys = (0..8).map(|key| cut.record(vec![key].into()).unwrap());
            let expected: Vec<Record> = all_keys.filter(|record| record.value.is_some()).collect();
            let parts = copies.iter().flat_map(|copy| &copy.parts);
            let mut merged = Merged::new(&folder, parts, true).unwrap();
            let restored: Vec<Record> = std::iter::from_fn(|| merged.next_before(None).unwrap()).collect();
            prop_assert_eq!(restored, expected);
        }
    }
}
