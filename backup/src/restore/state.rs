//! The keys at the time to restore: a backup, overridden by the last archived change of each key.
//!
//! The backup's slices are divided into **lanes**, which are read in parallel. Each lane sorts its changes by slice and
//! key, and then merges them with one slice after the other. So each key is returned once, with its final value, and
//! the memory depends neither on the number of keys nor on the number of changes.

use std::iter::Peekable;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use krita_toolkit::chunks::{CHUNK_BYTES, CHUNK_KEYS};
use kritaclient::KeyPlacement;
use kritaclient::keys::prefix_end;

use super::queues::keep_order;
use super::sorter::{Records, Sorted, Sorter, merge};
use crate::BackupError;
use crate::SHARDS_AT_ONCE;
use crate::archive::leases::is_lease;
use crate::manifest::ShardCopy;
use crate::merged::Merged;
use crate::part::Record;
use crate::storage::{Folder, in_parallel};

/// The length of the slice index that precedes a key in a lane's changes.
const INDEX_BYTES: usize = 4;

/// The keys with one prefix.
pub(crate) struct State<'a> {
    backup: &'a Folder,
    slices: &'a [ShardCopy],
    prefix: Bytes,
    /// The changes of each lane.
    lanes: Vec<Sorted>,
    keeps_leases: bool,
}

/// The times that decide which deadlines have passed, in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    /// The time of the state, or 0 if it has no keys that had expired by then.
    pub(crate) state_ms: u64,
    pub(crate) now_ms: u64,
}

/// What [`State::read`] has found.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Totals {
    /// The keys that were returned.
    pub(crate) keys: u64,
    /// The keys that were skipped, because they have expired since the time of the state.
    pub(crate) expired: u64,
    /// The keys that were read from the backup, including those that a change overrides.
    pub(crate) in_backup: u64,
}

impl<'a> State<'a> {
    /// Reads and sorts all changes, which must be in version order.
    pub(crate) fn new(
        backup: &'a Folder,
        slices: &'a [ShardCopy],
        prefix: Bytes,
        changes: impl Iterator<Item = Result<Record, BackupError>>,
    ) -> Result<Self, BackupError> {
        let Ok(slice_count @ 1..) = u32::try_from(slices.len()) else {
            return Err(BackupError::Refused(format!(
                "the manifest of {backup} is corrupt: it lists no shards"
            )));
        };
        let per_lane = slices.len().div_ceil(SHARDS_AT_ONCE);
        let mut sorters: Vec<Sorter> = slices.chunks(per_lane).map(|_| Sorter::new()).collect();
        for change in changes {
            let change = keep_order(change?);
            // The empty key stands for an idempotency record.
            if change.key.is_empty() || !change.key.starts_with(&prefix) {
                continue;
            }
            // A backup does not say whether its cluster had hash tags. So the change goes to the slice that the key has
            // without them, and a tombstone hides the key in the slice that it has with them.
            let [plain, tagged] = [KeyPlacement::WholeKey, KeyPlacement::HashTag]
                .map(|placement| placement.slice_of(&change.key, slice_count) - 1);
            let key_in = |index: u32| Bytes::from([&index.to_be_bytes()[..], &change.key[..]].concat());
            if tagged != plain {
                sorters[tagged as usize / per_lane].push(Record::removed(key_in(tagged), 0))?;
            }
            // The value is copied, because it would otherwise keep a whole chunk of the archive in memory.
            let value = change.value.as_deref().map(Bytes::copy_from_slice);
            sorters[plain as usize / per_lane].push(Record { key: key_in(plain), value, ..change })?;
        }
        let lanes = sorters.into_iter().map(Sorter::finish).collect::<Result<_, _>>()?;
        Ok(Self { backup, slices, prefix, lanes, keeps_leases: false })
    }

    /// Includes the archived leases, which otherwise count as expired.
    pub(crate) fn with_leases(self) -> Self {
        Self { keeps_leases: true, ..self }
    }

    /// Passes the existing keys to `consume`, in chunks, from several threads.
    pub(crate) fn read(
        &mut self,
        times: Times,
        consume: impl Fn(Vec<Record>) -> Result<(), BackupError> + Sync,
    ) -> Result<Totals, BackupError> {
        let Self { backup, slices, prefix, lanes, keeps_leases } = self;
        // A lane has adjacent slices, so that different lanes write to different shards.
        let per_lane = slices.len().div_ceil(SHARDS_AT_ONCE);
        let has_failed = AtomicBool::new(false);
        let reader = LaneReader {
            backup,
            prefix,
            times,
            keeps_leases: *keeps_leases,
            has_failed: &has_failed,
            consume,
        };
        let lanes: Vec<_> = lanes.iter_mut().zip(slices.chunks(per_lane)).enumerate().collect();
        let totals = in_parallel(lanes, |(lane, (changes, slices))| {
            reader
                .read(lane * per_lane, slices, changes)
                .inspect_err(|_| has_failed.store(true, Ordering::Relaxed))
        })?;
        let sum = |count: fn(&Totals) -> u64| totals.iter().map(count).sum();
        Ok(Totals {
            keys: sum(|it| it.keys),
            expired: sum(|it| it.expired),
            in_backup: sum(|it| it.in_backup),
        })
    }
}

struct LaneReader<'a, F> {
    backup: &'a Folder,
    prefix: &'a Bytes,
    times: Times,
    keeps_leases: bool,
    /// Set when a lane fails. The other lanes then stop early, and their totals are not used.
    has_failed: &'a AtomicBool,
    consume: F,
}

impl<F: Fn(Vec<Record>) -> Result<(), BackupError>> LaneReader<'_, F> {
    fn read(&self, first: usize, slices: &[ShardCopy], changes: &mut Sorted) -> Result<Totals, BackupError> {
        let (mut changes, end) = (changes.read()?.peekable(), prefix_end(self.prefix));
        let end = Some(&end[..]).filter(|end| !end.is_empty());
        let (mut totals, mut in_backup) = (Totals::default(), 0);
        // A chunk continues across slices, so that small slices share their requests.
        let (mut chunk, mut chunk_bytes) = (Vec::new(), 0);
        for (index, slice) in (first as u32..).zip(slices) {
            let mut stored = Merged::new(self.backup, &slice.parts, true)?;
            let stored =
                std::iter::from_fn(|| stored.next_before(end).map_err(BackupError::from).transpose())
                    .filter(|record| !record.as_ref().is_ok_and(|record| record.key < *self.prefix))
                    .map(|record| record.map(keep_order))
                    .inspect(|_| in_backup += 1);
            let changed = std::iter::from_fn(|| next_change(&mut changes, index));
            for record in merge(vec![Box::new(stored), Box::new(changed)]) {
                let record = record?;
                let is_held = self.keeps_leases && is_lease(&record);
                let has_expired_by = |time_ms: u64| !is_held && (1..=time_ms).contains(&record.deadline_ms);
                let Some(value) = record.value.as_ref().filter(|_| !has_expired_by(self.times.state_ms))
                else {
                    continue;
                };
                // Skip an expired key, because writing it would remove a newer key of the same name.
                if has_expired_by(self.times.now_ms) {
                    totals.expired += 1;
                    continue;
                }
                totals.keys += 1;
                chunk_bytes += record.key.len() + value.len();
                chunk.push(record);
                if chunk.len() == CHUNK_KEYS || chunk_bytes >= CHUNK_BYTES {
                    if self.has_failed.load(Ordering::Relaxed) {
                        return Ok(totals);
                    }
                    (self.consume)(std::mem::take(&mut chunk))?;
                    chunk_bytes = 0;
                }
            }
        }
        if !chunk.is_empty() {
            (self.consume)(chunk)?;
        }
        Ok(Totals { in_backup, ..totals })
    }
}

/// Takes the next of a lane's changes if it belongs to this slice.
fn next_change(changes: &mut Peekable<Records<'_>>, index: u32) -> Option<Result<Record, BackupError>> {
    let is_later = |change: &Record| !change.key.starts_with(&index.to_be_bytes());
    let change = changes.next_if(|change| !change.as_ref().is_ok_and(is_later))?;
    Some(change.map(|change| Record { key: change.key.slice(INDEX_BYTES..), ..change }))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Mutex;

    use super::*;
    use crate::part::PartWriter;
    use crate::storage::Keys;
    use crate::storage::tests::Scratch;

    const SLICES: u32 = 19;
    const TIMES: Times = Times { state_ms: 100, now_ms: 200 };

    fn put(key: &str, value: &'static str) -> Record {
        Record::new(key.to_owned().into(), 1, value.into())
    }

    /// Backs up `stored`, applies `changes`, and returns the keys and values in key order.
    fn read(
        placement: KeyPlacement,
        stored: &[Record],
        changes: &[Record],
        prefix: &'static str,
    ) -> (Vec<(Bytes, Bytes)>, Totals) {
        let scratch = Scratch::new();
        let folder = scratch.folder(Keys::default());
        let mut by_slice: BTreeMap<u32, BTreeMap<&Bytes, &Record>> = BTreeMap::new();
        for record in stored {
            by_slice.entry(placement.slice_of(&record.key, SLICES)).or_default().insert(&record.key, record);
        }
        let mut slices = vec![ShardCopy::default(); SLICES as usize];
        for (slice, records) in by_slice {
            let mut part =
                PartWriter::create(&folder, &slice.to_string(), records.keys().next().unwrap()).unwrap();
            records.values().for_each(|record| part.write(record).unwrap());
            slices[slice as usize - 1].parts.push(part.finish().unwrap());
        }
        let mut state = State::new(&folder, &slices, prefix.into(), changes.iter().cloned().map(Ok)).unwrap();
        let found = Mutex::new(Vec::new());
        let totals = state.read(TIMES, |chunk| {
            found.lock().unwrap().extend(chunk.into_iter().map(|record| (record.key, record.value.unwrap())));
            Ok(())
        });
        let mut found = found.into_inner().unwrap();
        found.sort();
        (found, totals.unwrap())
    }

    #[test]
    fn each_key_is_returned_once_with_its_last_value_with_and_without_hash_tags() {
        let key = |number: u32| format!("k/{{{}}}/{number}", number % 7);
        let stored: Vec<Record> = (0..60).map(|number| put(&key(number), "old")).collect();
        let mut changes: Vec<Record> = (20..80).map(|number| put(&key(number), "replaced")).collect();
        changes.extend((30..70).map(|number| Record::removed(key(number).into(), 2)));
        changes.extend((50..65).map(|number| put(&key(number), "new")));
        let mut expected = BTreeMap::new();
        for Record { key, value, .. } in stored.iter().chain(&changes).cloned() {
            expected.insert(key, value);
        }
        let expected: Vec<_> = expected.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        for placement in [KeyPlacement::WholeKey, KeyPlacement::HashTag] {
            let totals = Totals { keys: 55, expired: 0, in_backup: 60 };
            assert_eq!(read(placement, &stored, &changes, ""), (expected.clone(), totals));
        }
    }

    #[test]
    fn prefix_selects_keys_of_the_backup_and_of_the_changes() {
        let stored = ["a", "b", "b/", "b/1", "b0", "c"].map(|key| put(key, "old"));
        let changes = ["a/2", "b/2", "c/2"].map(|key| put(key, "new"));
        let (found, _) = read(KeyPlacement::WholeKey, &stored, &changes, "b/");
        assert!(found.iter().map(|(key, _)| key).eq(["b/", "b/1", "b/2"].iter()), "{found:?}");
    }

    #[test]
    fn last_deadline_decides_whether_a_key_has_expired() {
        let expiring = |(key, deadline_ms)| Record { deadline_ms, ..put(key, "v") };
        let stored = [("before", 100), ("since", 101), ("extended", 50), ("shortened", 0), ("later", 201)];
        let changes = [("extended", 900), ("shortened", 200)];
        let (found, totals) = read(KeyPlacement::WholeKey, &stored.map(expiring), &changes.map(expiring), "");
        assert!(found.iter().map(|(key, _)| key).eq(["extended", "later"].iter()), "{found:?}");
        assert_eq!(totals, Totals { keys: 2, expired: 2, in_backup: 5 });
    }
}
