//! A map from nonzero hashes to keys, with linear probing. Unlike the standard hash map, it bounds the work of each
//! call: it grows incrementally, and needs no secret seed against hash flooding.

use std::collections::BTreeMap;

use super::KeyId;

/// The average memory per key. The table is between 3/8 and 3/4 full.
pub(super) const KEY_COST: usize = 2 * size_of::<Bucket>();

const PROBES_MAX: usize = 256;
/// How many buckets of the previous table each insert copies.
const COPIED_PER_INSERT: usize = 256;

/// A hash and a [`KeyId`], or zeros if vacant. Plain integers let the allocator supply zeroed pages.
type Bucket = (u32, u32);

#[derive(Default)]
pub(super) struct HashIndex {
    /// Its length is zero or a power of two.
    table: Vec<Bucket>,
    /// The table before it last grew, until all its buckets are copied.
    previous: Vec<Bucket>,
    copied: usize,
    /// The hashes that found no bucket within [`PROBES_MAX`].
    overflow: BTreeMap<u32, u32>,
    len: usize,
}

impl HashIndex {
    pub(super) fn get(&self, hash: u32) -> Option<KeyId> {
        let find = |table: &[Bucket]| {
            let (found, id) = table[probe(table, hash)?];
            (found == hash).then_some(id)
        };
        let id = find(&self.table).or_else(|| find(&self.previous));
        id.or_else(|| self.overflow.get(&hash).copied()).map(KeyId)
    }

    /// Adds a hash that is absent.
    pub(super) fn insert(&mut self, hash: u32, id: KeyId) {
        self.len += 1;
        if self.len > self.table.len() / 4 * 3 {
            assert!(self.previous.is_empty(), "copying ends before the table fills");
            let larger = vec![(0, 0); (2 * self.table.len()).max(8)];
            self.previous = std::mem::replace(&mut self.table, larger);
            self.copied = 0;
        }
        self.place((hash, id.0));
        for _ in 0..COPIED_PER_INSERT {
            match self.previous.get(self.copied) {
                Some((0, _)) => {}
                Some(bucket) => self.place(*bucket),
                None => {
                    self.previous = Vec::new();
                    break;
                }
            }
            self.copied += 1;
        }
    }

    fn place(&mut self, (hash, id): Bucket) {
        if let Some(position) = probe(&self.table, hash) {
            self.table[position] = (hash, id);
        } else {
            self.overflow.insert(hash, id);
        }
    }
}

/// The position of the bucket that has this hash, or of the vacant one where it belongs.
fn probe(table: &[Bucket], hash: u32) -> Option<usize> {
    let mask = table.len().checked_sub(1)?;
    let mut positions = (0..PROBES_MAX).map(|step| (hash as usize + step) & mask);
    positions.find(|position| table[*position].0 == hash || table[*position].0 == 0)
}
