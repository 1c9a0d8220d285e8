//! A model of everything that a shard holds: keys, deadlines and secondary key spaces.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_engine::{
    Change, Deadline, EntryRecord, Index, KeyPredicate, KeyRange, KeyState, ShardId, SnapshotItem, Space,
    Store, value_checksum,
};

use super::{State, changes, content};

pub const SPACES: [Space; 2] = [Space(1), Space(7)];

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Contents {
    pub keys: State,
    /// The keys' deadlines, excluding [`Deadline::NONE`].
    pub deadlines: BTreeMap<Bytes, Deadline>,
    pub items: BTreeMap<(Space, Bytes), Bytes>,
    pub floors: BTreeMap<Space, Bytes>,
}

/// Entries of this kind set deadlines and change the secondary spaces, in addition to the operations in their payload.
/// Those changes are derived from the entry's index, so replay repeats them.
pub const EXTENDED: u8 = 3;

/// Some entries of this kind also delete keys by a predicate, which needs format 6.
pub const PURGING: u8 = 4;

/// Some entries of this kind also delete a range of keys, which needs format 7.
pub const EXCISING: u8 = 5;

/// The predicate `[n, r]` selects the keys whose last byte is `r` modulo `n`.
pub fn decode_predicate(encoded: &Bytes) -> Option<KeyPredicate> {
    let [modulus @ 1..=255, residue] = encoded[..] else { return None };
    Some(Rc::new(move |key| key.last().is_some_and(|last| last % modulus == residue)))
}

/// A pseudo-random number that depends only on the arguments.
fn draw(index: Index, purpose: u64) -> u64 {
    twox_hash::XxHash3_64::oneshot_with_seed(purpose, &index.0.to_le_bytes())
}

fn deadline(number: u64) -> Deadline {
    [Deadline::NONE, Deadline { at_ms: number, lease_ms: 0 }, Deadline { at_ms: 5, lease_ms: number as u32 }]
        [(number % 3) as usize]
}

pub fn queue_key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// The keys that an entry touches or renews, if they exist.
pub fn touched_by(entry: &EntryRecord) -> Vec<Bytes> {
    let key = |purpose: u64| format!("key{:03}", draw(entry.index, purpose) % (24 << purpose)).into();
    if entry.kind == EXTENDED { (0..4).map(key).collect() } else { Vec::new() }
}

/// Generates changes near the end of a queue whose end advances with `index`. Some changed keys are below the queue's
/// floor.
fn queue_changes(index: Index) -> impl Iterator<Item = Change> {
    (10..30).map(move |purpose| {
        let number = draw(index, purpose);
        let (space, key) = (SPACES[(number % 2) as usize], queue_key(index.0 * 4 + number / 2 % 60));
        match number / 128 % 40 {
            0 => Change::Trim { space, below: key },
            1..10 => Change::Remove { space, key },
            length => {
                Change::Insert { space, key, value: vec![number as u8; (length as usize - 10) * 20].into() }
            }
        }
    })
}

impl Contents {
    /// Applies an entry to the model and returns its changes. The store must have prefetched [`touched_by`].
    pub fn apply(&mut self, entry: &EntryRecord, should_cache: bool) -> Vec<Change> {
        let index = entry.index;
        let mut changes = changes(index, &entry.payload, &mut self.keys, should_cache);
        if entry.kind == EXTENDED {
            for (purpose, change) in (100..).zip(&mut changes) {
                if let Change::Put { deadline: of_put, .. } = change {
                    *of_put = deadline(draw(index, purpose));
                }
            }
            for (purpose, key) in (4..).zip(touched_by(entry)).filter(|(_, key)| self.keys.contains_key(key))
            {
                let deadline = deadline(draw(index, purpose));
                changes.push(match purpose % 2 {
                    0 => Change::Touch { key, deadline },
                    _ => Change::Renew { key, deadline },
                });
            }
            changes.extend(queue_changes(index));
        }
        if entry.kind == PURGING && draw(index, 0).is_multiple_of(3) {
            let predicate = Bytes::from(vec![4, draw(index, 1) as u8 % 4]);
            changes.extend(
                [Space::DATA, SPACES[1]]
                    .map(|space| Change::DeleteWhere { space, predicate: predicate.clone() }),
            );
        }
        if entry.kind == EXCISING && draw(index, 2).is_multiple_of(3) {
            let first = draw(index, 3) % 500;
            let [start, end] = [first, first + 40].map(|number| Bytes::from(format!("key{number:03}")));
            changes
                .push(Change::DeleteRange { space: Space::DATA, keys: KeyRange { start, end: Some(end) } });
            let keys =
                KeyRange { start: queue_key(index.0 * 4), end: Some(queue_key(index.0 * 4 + first % 30)) };
            changes.extend(SPACES.map(|space| Change::DeleteRange { space, keys: keys.clone() }));
        }
        changes.iter().for_each(|change| self.follow(index, change.clone()));
        changes
    }

    /// Applies a change to the model, except for the values of data keys.
    pub fn follow(&mut self, index: Index, change: Change) {
        match change {
            Change::Put { key, deadline, .. }
            | Change::Computed { key, deadline, .. }
            | Change::Renew { key, deadline } => self.set_deadline(key, deadline),
            Change::Touch { key, deadline } => {
                self.keys.get_mut(&key).unwrap().0 = index;
                self.set_deadline(key, deadline);
            }
            Change::Delete { key } => self.set_deadline(key, Deadline::NONE),
            Change::Insert { space, key, value } => drop(self.items.insert((space, key), value)),
            Change::Remove { space, key } => drop(self.items.remove(&(space, key))),
            Change::DeleteWhere { space, predicate } => {
                self.delete(space, &*decode_predicate(&predicate).unwrap())
            }
            Change::DeleteRange { space, keys } => self.delete(space, &|key| keys.contains(key)),
            Change::Trim { space, below } => {
                let floor = self.floors.entry(space).or_default();
                *floor = below.max(floor.clone());
            }
        }
        for (space, floor) in &self.floors {
            let below = self.items.range((*space, Bytes::new())..(*space, floor.clone()));
            for key in below.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                self.items.remove(&key);
            }
        }
    }

    fn delete(&mut self, space: Space, matches: &dyn Fn(&[u8]) -> bool) {
        self.keys.retain(|key, _| space != Space::DATA || !matches(key));
        self.deadlines.retain(|key, _| space != Space::DATA || !matches(key));
        self.items.retain(|(other, key), _| space != *other || !matches(key));
    }

    fn set_deadline(&mut self, key: Bytes, deadline: Deadline) {
        match deadline.is_none() {
            true => self.deadlines.remove(&key),
            false => self.deadlines.insert(key, deadline),
        };
    }

    pub fn state(&self, key: &Bytes) -> Option<KeyState> {
        let deadline = self.deadlines.get(key).copied().unwrap_or_default();
        self.keys.get(key).map(|(version, _)| KeyState { version: *version, deadline })
    }

    /// The items of a secondary space from `start` up to but not including `end`.
    pub fn range(&self, space: Space, start: &Bytes, end: &Bytes) -> Vec<(Bytes, Bytes)> {
        let items =
            self.items.range((space, start.clone())..).take_while(|(key, _)| **key < (space, end.clone()));
        items.map(|((_, key), value)| (key.clone(), value.clone())).collect()
    }

    /// The items of a snapshot of these contents.
    pub fn snapshot_items(&self) -> Vec<SnapshotItem> {
        let mut items = Vec::new();
        for (key, (version, value)) in &self.keys {
            let deadline = self.deadlines.get(key).copied().unwrap_or_default();
            items.push(SnapshotItem { deadline, ..snapshot_item(key.clone(), *version, value.clone()) });
        }
        for space in SPACES {
            let floor = self.floors.get(&space).map(|key| (key, SnapshotItem::FLOOR_VERSION, Bytes::new()));
            let keys = self.items.iter().filter(|((other, _), _)| *other == space);
            let keys = keys.map(|((_, key), value)| (key, Index(0), value.clone()));
            for (key, version, value) in floor.into_iter().chain(keys) {
                items.push(SnapshotItem { space, ..snapshot_item(key.clone(), version, value) });
            }
        }
        items
    }

    /// Reads everything back from the store.
    pub async fn read(store: &Store, shard: ShardId) -> Self {
        let mut found = Self { keys: content(store, shard).await, ..Self::default() };
        for (key, slot) in store.scan(shard, b"", None, usize::MAX).await.unwrap() {
            found.set_deadline(key, slot.deadline);
        }
        for space in SPACES {
            let items = store.scan_space(shard, space, b"", None, usize::MAX, usize::MAX).await.unwrap();
            assert!(items.is_sorted_by(|one, other| one.0 < other.0));
            found.items.extend(items.into_iter().map(|(key, value)| ((space, key), value)));
            let floor = store.space_floor(shard, space);
            found.floors.extend((!floor.is_empty()).then_some((space, floor)));
        }
        found
    }
}

/// A data key without a deadline.
pub fn snapshot_item(key: Bytes, version: Index, value: Bytes) -> SnapshotItem {
    let checksum = value_checksum(&key, &value);
    SnapshotItem { space: Space::DATA, key, version, deadline: Deadline::NONE, checksum, value }
}

/// The items of the shard's last checkpoint, read in chunks of `chunk_bytes`.
pub async fn read_snapshot(store: &Store, shard: ShardId, chunk_bytes: usize) -> Vec<SnapshotItem> {
    let (mut source, mut items) = (store.snapshot_source(shard).await.unwrap(), Vec::new());
    loop {
        let chunk = source.next(chunk_bytes).await.unwrap();
        if chunk.is_empty() {
            return items;
        }
        items.extend(chunk);
    }
}
