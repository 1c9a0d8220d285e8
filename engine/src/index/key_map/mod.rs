//! The sorted map of a memtable. It is laid out for few cache misses, and never removes a key.
//!
//! Keys and values are appended to an arena, where a [`KeyId`] finds them. Lookups and overwrites use a hash index.
//! Only new keys and range scans use the B-tree. So do keys whose hashes collide: whichever keys a client chooses,
//! every operation takes logarithmic time, and no result depends on a hash.

mod hashes;
#[cfg(test)]
mod tests;
mod tree;

use std::ops::{BitXor as _, Bound, Range};

use bytes::Bytes;

use crate::format::checksum;
use crate::range::Direction;
use hashes::HashIndex;
use tree::Tree;

/// The arena grows by chunks of this many keys, so that no insert moves much memory.
const CHUNK_KEYS: usize = 128;

/// Copies of this many keys share a buffer, if they fit into this size. Each pins the buffer, so it is small.
const SHARED_KEYS: usize = 32;
const SHARED_BYTES_MAX: usize = 4 << 10;

/// The size of a cache line, and how many of a key or a value are warmed. The CPU fetches later ones by itself.
const LINE_BYTES: usize = 64;
const WARMED_LINES: usize = 3;

/// The number of a key in its map, in insertion order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct KeyId(u32);

impl KeyId {
    pub(super) fn number(self) -> usize {
        self.0 as usize
    }
}

/// A map from byte strings to `V`; see the module.
pub(super) struct KeyMap<V> {
    arena: Arena<V>,
    hashes: HashIndex,
    tree: Tree,
}

/// All chunks but the last are full.
struct Arena<V>(Vec<Chunk<V>>);

struct Chunk<V> {
    keys: Vec<u8>,
    items: Vec<Item<V>>,
}

struct Item<V> {
    /// The key's position in [`Chunk::keys`].
    key: Range<u32>,
    value: V,
}

impl<V> KeyMap<V> {
    /// The average memory per key, in addition to the key's bytes.
    pub(super) const KEY_COST: usize = size_of::<Item<V>>() + hashes::KEY_COST + tree::KEY_COST;

    pub(super) fn new() -> Self {
        Self { arena: Arena(Vec::new()), hashes: HashIndex::default(), tree: Tree::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.arena.0.last().map_or(0, |last| (self.arena.0.len() - 1) * CHUNK_KEYS + last.items.len())
    }

    /// A key and its value.
    pub(super) fn at(&self, id: KeyId) -> (&[u8], &V) {
        self.arena.at(id)
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<KeyId> {
        if self.arena.0.is_empty() {
            return None;
        }
        self.confirm(key, self.hashes.get(hash_of(key))?)
    }

    /// Loads into the CPU's cache what lookups of these keys will read, and the start of each value's `bytes`. A lookup
    /// is a chain of cache misses. Here each link is followed for all keys in turn, so that their misses overlap.
    pub(super) fn warm<'a>(&self, keys: impl Iterator<Item = &'a [u8]>, bytes: impl Fn(&V) -> &[u8]) {
        if self.arena.0.is_empty() {
            return;
        }
        let hashes: Vec<_> = keys.map(hash_of).collect();
        let ids: Vec<_> = hashes.into_iter().filter_map(|hash| self.hashes.get(hash)).collect();
        let items: Vec<_> =
            ids.iter().map(|id| self.at(*id)).map(|(key, value)| [key, bytes(value)]).collect();
        let touch = |bytes: &&[u8]| bytes.iter().step_by(LINE_BYTES).take(WARMED_LINES).fold(0, u8::bitxor);
        std::hint::black_box(items.iter().flatten().map(touch).fold(0, u8::bitxor));
    }

    /// Sets a key's value, and returns the previous one.
    pub(super) fn insert(&mut self, key: &[u8], value: V) -> (KeyId, Option<V>) {
        let hash = hash_of(key);
        let candidate = self.hashes.get(hash);
        if let Some(id) = candidate.and_then(|candidate| self.confirm(key, candidate)) {
            let item = &mut self.arena.0[id.0 as usize / CHUNK_KEYS].items[id.0 as usize % CHUNK_KEYS];
            return (id, Some(std::mem::replace(&mut item.value, value)));
        }
        let id = KeyId(self.len().try_into().expect("a memtable has fewer than 2^32 keys"));
        self.arena.push(key, value);
        self.tree.insert(id, &self.arena);
        if candidate.is_none() {
            self.hashes.insert(hash, id);
        }
        (id, None)
    }

    /// The keys from a bound on, in this direction.
    pub(super) fn walk(&self, from: Bound<&[u8]>, direction: Direction) -> impl Iterator<Item = KeyId> {
        self.tree.walk(from, direction, &self.arena)
    }

    /// The keys and values from `start` up to but not including `end`.
    pub(super) fn range(&self, start: &[u8], end: Option<&[u8]>) -> impl Iterator<Item = (&[u8], &V)> {
        let items = self.walk(Bound::Included(start), Direction::Forward).map(|id| self.at(id));
        items.take_while(move |(key, _)| end.is_none_or(|end| *key < end))
    }

    /// Copies keys in batches, which saves allocations and lets their cache misses overlap.
    pub(super) fn copy_keys(&self, ids: &[KeyId]) -> Vec<Bytes> {
        let keys: Vec<_> = ids.iter().map(|id| self.arena.key(*id)).collect();
        let mut copies = Vec::with_capacity(keys.len());
        for batch in keys.chunks(SHARED_KEYS) {
            if batch.iter().map(|key| key.len()).sum::<usize>() <= SHARED_BYTES_MAX {
                let mut buffer = Bytes::from(batch.concat());
                copies.extend(batch.iter().map(|key| buffer.split_to(key.len())));
            } else {
                copies.extend(batch.iter().copied().map(Bytes::copy_from_slice));
            }
        }
        copies
    }

    /// Finds a key, given the first key that was inserted with the same hash.
    fn confirm(&self, key: &[u8], candidate: KeyId) -> Option<KeyId> {
        if self.arena.key(candidate) == key {
            return Some(candidate);
        }
        self.walk(Bound::Included(key), Direction::Forward).next().filter(|id| self.arena.key(*id) == key)
    }
}

impl<V> Arena<V> {
    fn at(&self, id: KeyId) -> (&[u8], &V) {
        let chunk = &self.0[id.0 as usize / CHUNK_KEYS];
        let Item { key, value } = &chunk.items[id.0 as usize % CHUNK_KEYS];
        (&chunk.keys[key.start as usize..key.end as usize], value)
    }

    fn key(&self, id: KeyId) -> &[u8] {
        self.at(id).0
    }

    fn push(&mut self, key: &[u8], value: V) {
        match self.0.last_mut() {
            None => self.0.push(Chunk { keys: Vec::new(), items: Vec::new() }),
            Some(full) if full.items.len() == CHUNK_KEYS => {
                // The full chunk gets a copy without spare capacity, and the next one reuses the buffer.
                let exact = full.keys.clone();
                let mut keys = std::mem::replace(&mut full.keys, exact);
                keys.clear();
                self.0.push(Chunk { keys, items: Vec::with_capacity(CHUNK_KEYS) });
            }
            Some(_) => {}
        }
        let chunk = self.0.last_mut().expect("there is a chunk");
        let start = chunk.keys.len() as u32;
        chunk.keys.extend_from_slice(key);
        chunk.items.push(Item { key: start..chunk.keys.len() as u32, value });
    }
}

/// Never zero.
fn hash_of(key: &[u8]) -> u32 {
    (checksum(0, key) as u32).max(1)
}
