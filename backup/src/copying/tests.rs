//! Tests that the merged parts equal the last snapshot, although keys change and earlier snapshots expire early.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Mutex;

use kritaclient::{ErrorCode, KeyPlacement, slice_of};
use proptest::prelude::*;

use super::*;
use crate::storage::tests::{Scratch, in_memory};

/// The number of keys per page.
const PAGE: usize = 3;

const SLICES: u32 = 3;

type Keys = BTreeMap<Bytes, (u64, Bytes)>;

/// A fake snapshot with fixed contents.
struct FakeSnapshot {
    keys: Keys,
    versions: Versions,
    /// The snapshot expires after this many pages.
    pages_left: Cell<usize>,
    /// False for a node of an older release.
    reports_checksums: bool,
    values_sent: Cell<usize>,
    /// The deadline of every key.
    deadline: Option<v1::Deadline>,
}

impl FakeSnapshot {
    /// Creates a snapshot in which one shard owns all slices.
    fn new(keys: &Keys, applied_index: u64) -> Self {
        let (pages_left, values_sent) = (Cell::new(usize::MAX), Cell::new(0));
        Self {
            keys: keys.clone(),
            versions: Versions::new(SLICES, vec![(HashRange::ALL, applied_index)]),
            pages_left,
            reports_checksums: true,
            values_sent,
            deadline: None,
        }
    }
}

impl PageSource for FakeSnapshot {
    fn page(&self, range: HashRange, start: Bytes, values_since: u64) -> Result<SnapshotPage, Error> {
        let Some(left) = self.pages_left.get().checked_sub(1) else {
            return Err(Error::new(ErrorCode::SnapshotEnded, "expired"));
        };
        self.pages_left.set(left);
        let items = self
            .keys
            .range(start..)
            .filter(|(key, _)| self.versions.placement().keys_in(range).contains_key(key))
            .take(PAGE)
            .map(|(key, (version, value))| {
                let omitted = *version <= values_since;
                let checksum = (omitted && self.reports_checksums).then(|| value_checksum(key, value));
                self.values_sent.set(self.values_sent.get() + usize::from(!omitted));
                let value = if omitted { Bytes::new() } else { value.clone() };
                v1::ScanItem {
                    key: key.clone(),
                    value,
                    version: *version,
                    omitted,
                    checksum,
                    deadline: self.deadline,
                }
            });
        let items: Vec<v1::ScanItem> = items.collect();
        let more = items.last().filter(|_| items.len() == PAGE);
        let next = more.map(|last| [&last.key[..], b"\0"].concat().into());
        Ok(SnapshotPage { items, next })
    }
}

/// Returns the versions of two shards that each own part of slice 2.
fn halves(low: u64, high: u64) -> Versions {
    Versions::new(SLICES, vec![(HashRange::of_slice(1, 2), low), (HashRange::of_slice(2, 2), high)])
}

/// Copies all streams on top of `copies`. Also returns the slices that the manifest would list, before and after each
/// step.
fn copy_all(
    folder: &Folder,
    snapshot: &FakeSnapshot,
    copies: &[ShardCopy],
) -> (Result<Copied, BackupError>, Vec<Vec<ShardCopy>>) {
    let saved = Mutex::new(vec![copies.to_vec()]);
    let save = |slice: u32, copy: &ShardCopy| {
        let mut saved = saved.lock().unwrap();
        let mut next = saved.last().unwrap().clone();
        next[slice as usize - 1] = copy.clone();
        saved.push(next);
        Ok(())
    };
    let versions = &snapshot.versions;
    let copied =
        versions.streams().into_iter().try_fold(Copied { keys: 0, rolled_back: 0 }, |sum, slices| {
            let copies = slices.clone().map(|slice| copies[slice as usize - 1].clone()).collect();
            let copied = Copying { snapshot, versions, slices, folder, on_progress: &|_| (), save: &save }
                .run(copies)?;
            Ok(Copied { keys: sum.keys + copied.keys, rolled_back: sum.rolled_back + copied.rolled_back })
        });
    (copied, saved.into_inner().unwrap())
}

fn restored_keys(folder: &Folder, copies: &[ShardCopy]) -> Keys {
    let of_slice = |(slice, copy)| {
        let keys = keys_of(folder, copy);
        assert!(keys.keys().all(|key| slice_of(key, SLICES) == slice));
        keys
    };
    (1..).zip(copies).flat_map(of_slice).collect()
}

fn keys_of(folder: &Folder, copy: &ShardCopy) -> Keys {
    let mut merged = Merged::new(folder, &copy.parts, true).expect("the parts are readable");
    let mut keys = Keys::new();
    while let Some(record) = merged.next_before(None).expect("the parts are readable") {
        keys.insert(record.key, (record.version, record.value.expect("the merge omits removed keys")));
    }
    keys
}

/// Ten keys with versions 1 to 10.
fn accounts(value: &'static str) -> Keys {
    (1..=10).map(|version| (format!("account/{version:02}").into(), (version, value.into()))).collect()
}

/// Backs up `first`, then backs up `second` incrementally as a new command would. Returns the second backup's result
/// and the keys that it would restore.
fn incremental(first: &FakeSnapshot, second: &FakeSnapshot) -> (Copied, Keys) {
    // In a bucket, the second backup reads the catalogs of the first.
    let folder = in_memory(storage::Keys::default());
    let mut copies = vec![ShardCopy::default(); SLICES as usize];
    let [_, copied] = [first, second].map(|snapshot| {
        let (copied, saved) = copy_all(&folder, snapshot, &copies);
        copies = serde_json::from_str(&serde_json::to_string(saved.last().unwrap()).unwrap()).unwrap();
        copied.unwrap()
    });
    let restored = restored_keys(&folder, &copies);
    (copied, restored)
}

#[test]
fn unchanged_values_are_not_transferred_again() {
    let [first, second] = [10, 12].map(|version| FakeSnapshot::new(&accounts("monday"), version));
    let (copied, restored) = incremental(&first, &second);
    assert_eq!((copied.rolled_back, second.values_sent.get(), restored), (0, 0, second.keys));
}

#[test]
fn changed_value_is_copied_even_if_its_version_is_unchanged() {
    let (first, second) =
        (FakeSnapshot::new(&accounts("mistake"), 10), FakeSnapshot::new(&accounts("tuesday"), 10));
    let (copied, restored) = incremental(&first, &second);
    assert_eq!((copied.keys, copied.rolled_back > 0, restored), (10, true, second.keys));
}

#[test]
fn shard_is_reported_as_rolled_back_if_its_version_decreased() {
    let (first, second) =
        (FakeSnapshot::new(&accounts("monday"), 20), FakeSnapshot::new(&accounts("monday"), 15));
    let (copied, restored) = incremental(&first, &second);
    assert_eq!((copied.rolled_back, restored), (3, second.keys));
}

#[test]
fn values_are_compared_if_the_node_sends_no_checksums() {
    let first = FakeSnapshot::new(&accounts("mistake"), 10);
    let second = FakeSnapshot { reports_checksums: false, ..FakeSnapshot::new(&accounts("tuesday"), 10) };
    assert_eq!(incremental(&first, &second).1, second.keys);
}

#[test]
fn a_key_that_was_copied_without_its_deadline_is_copied_again() {
    let deadline = Some(v1::Deadline { at_ms: 99, ..Default::default() });
    let first = FakeSnapshot::new(&accounts("monday"), 10);
    let second = FakeSnapshot { deadline, ..FakeSnapshot::new(&accounts("monday"), 10) };
    let (copied, _) = incremental(&first, &second);
    assert_eq!((copied.rolled_back, second.values_sent.get()), (0, 10));
}

#[test]
fn shard_is_read_once_for_all_of_its_slices() {
    let second =
        FakeSnapshot { pages_left: Cell::new(10 / PAGE + 1), ..FakeSnapshot::new(&accounts("tuesday"), 20) };
    assert_eq!(incremental(&FakeSnapshot::new(&Keys::new(), 0), &second).1, second.keys);
}

#[test]
fn shards_that_share_a_slice_at_different_versions_are_not_reported_as_rolled_back() {
    let mut names = (0..).map(|number| Bytes::from(format!("key{number}")));
    let key = names.find(|key| slice_of(key, SLICES) == 2 && slice_of(key, 2) == 1).unwrap();
    let keys = |version: u64| Keys::from([(key.clone(), (version, version.to_string().into()))]);
    let first = FakeSnapshot { versions: halves(10, 90), ..FakeSnapshot::new(&keys(10), 0) };
    let second = FakeSnapshot { versions: halves(11, 90), ..FakeSnapshot::new(&keys(11), 0) };
    assert_eq!(incremental(&first, &second), (Copied { keys: 1, rolled_back: 0 }, keys(11)));
    assert_eq!(incremental(&second, &first).0.rolled_back, 2);
}

#[test]
fn parts_for_a_bucket_are_uploaded_before_they_exceed_their_memory_limit() {
    let value = Bytes::from(vec![0; 1 << 20]);
    let keys: Keys = (0..24).map(|number| (format!("key{number:02}").into(), (1, value.clone()))).collect();
    let copies = vec![ShardCopy::default(); SLICES as usize];
    let (_, saved) = copy_all(&in_memory(storage::Keys::default()), &FakeSnapshot::new(&keys, 1), &copies);
    let first_upload: u64 =
        saved[SLICES as usize].iter().flat_map(|copy| &copy.parts).map(|part| part.bytes).sum();
    assert!((1..=BUFFERED_BYTES_MAX + ((PAGE as u64) << 20)).contains(&first_upload), "{first_upload}");
}

#[test]
fn backup_omits_leases() {
    let deadline = Some(v1::Deadline { at_ms: 99, lease: true, ..Default::default() });
    let second = FakeSnapshot { deadline, ..FakeSnapshot::new(&accounts("holder"), 10) };
    let (copied, restored) = incremental(&FakeSnapshot::new(&accounts("monday"), 10), &second);
    assert_eq!((copied, restored), (Copied { keys: 0, rolled_back: 0 }, Keys::new()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn finished_copy_equals_the_last_snapshot(
        rounds in prop::collection::vec(
            (prop::collection::btree_map(0u8..30, prop::option::of(0u8..9), 0..20), 0usize..12, 0usize..4), 1..5),
        seed: u64,
        reports_checksums: bool,
    ) {
        let scratch = Scratch::new();
        let folder = scratch.folder(storage::Keys::default());
        let (mut keys, mut applied_index, mut copies) = (Keys::new(), 0, vec![ShardCopy::default(); 3]);
        let last = rounds.len() - 1;
        for (round, (changes, pages, lost)) in rounds.into_iter().enumerate() {
            for (key, value) in changes {
                applied_index += 1;
                let key = Bytes::from(format!("key{key:02}"));
                match value {
                    Some(value) => drop(keys.insert(key, (applied_index, vec![value; value.into()].into()))),
                    None => drop(keys.remove(&key)),
                }
            }
            let pages_left = Cell::new(if round == last { usize::MAX } else { pages });
            let mut snapshot =
                FakeSnapshot { pages_left, reports_checksums, ..FakeSnapshot::new(&keys, applied_index) };
            // The shard splits and merges between the rounds.
            if (seed >> round) % 2 == 1 {
                snapshot.versions = halves(applied_index, applied_index);
            }
            let (copied, mut saved) = copy_all(&folder, &snapshot, &copies);
            if copied.is_err() {
                // Simulate a manifest that lacks the last steps, although their parts were written.
                saved.truncate(saved.len().saturating_sub(lost).max(1));
            }
            copies = saved.pop().expect("the initial state is never truncated");
            match copied {
                Ok(copied) => {
                    prop_assert_eq!(copied, Copied { keys: keys.len() as u64, rolled_back: 0 });
                    prop_assert_eq!(&restored_keys(&folder, &copies), &keys);
                }
                Err(BackupError::Cluster(Error::SnapshotEnded(_))) => {}
                Err(other) => prop_assert!(false, "{:?}", other),
            }
        }
    }
}

#[test]
fn incremental_backup_moves_tagged_keys_to_their_new_slices() {
    let folder = in_memory(storage::Keys::default());
    let keys = |first: u64| -> Keys {
        (0..12)
            .map(|number| (format!("order/{{ann}}/{number:02}").into(), (first + number, "1".into())))
            .collect()
    };
    // The keys are deleted, hash tags are turned on, and the keys are imported again.
    let (before, mut after) = (FakeSnapshot::new(&keys(1), 12), FakeSnapshot::new(&keys(21), 32));
    after.versions = after.versions.with_placement(KeyPlacement::HashTag);
    let mut copies = vec![ShardCopy::default(); SLICES as usize];
    let slices_used = [&before, &after].map(|snapshot| {
        let (copied, mut saved) = copy_all(&folder, snapshot, &copies);
        assert!(copied.is_ok());
        copies = saved.pop().unwrap();
        let stored: Vec<Keys> = copies.iter().map(|copy| keys_of(&folder, copy)).collect();
        assert_eq!(stored.iter().map(Keys::len).sum::<usize>(), 12, "no key is in two slices");
        assert_eq!(stored.iter().flatten().collect::<BTreeMap<_, _>>(), snapshot.keys.iter().collect());
        stored.iter().filter(|keys| !keys.is_empty()).count()
    });
    assert!(slices_used[0] > 1 && slices_used[1] == 1, "{slices_used:?}");
}
