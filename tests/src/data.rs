//! The keys and values of a test run. A value consists of a unique name and of filler derived from that name and the
//! key. A torn, mixed or misplaced value is therefore detected without consulting the history.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_proto::placement::KeyPlacement;

/// The keys of a run.
#[derive(Debug)]
pub struct Keys {
    /// Keys that are written and read singly and in batches.
    pub plain: Vec<Bytes>,
    /// Pairs of keys on one shard that are always written together, with equal values.
    pub twins: Vec<(Bytes, Bytes)>,
    /// Keys that hold a number, which only compare-and-swap increases.
    pub counters: Vec<Bytes>,
    /// All keys, by shard.
    pub by_shard: BTreeMap<u32, BTreeSet<Bytes>>,
    shard_count: u32,
}

impl Keys {
    /// A few keys on every shard.
    pub fn new(shard_count: u32) -> Self {
        let mut keys = Self {
            plain: Vec::new(),
            twins: Vec::new(),
            counters: Vec::new(),
            by_shard: BTreeMap::new(),
            shard_count,
        };
        for shard in 1..=shard_count {
            keys.plain.push(key_on("key", shard, shard_count, 0));
            keys.plain.push(key_on("key", shard, shard_count, 1));
            if shard % 2 == 1 {
                let twin = |which| key_on(which, shard, shard_count, 0);
                keys.twins.push((twin("left"), twin("right")));
            } else {
                keys.counters.push(key_on("counter", shard, shard_count, 0));
            }
        }
        keys.sort_by_shard();
        keys
    }

    /// Uses the given plain keys, without twins or counters.
    pub fn of(plain: Vec<Bytes>, shard_count: u32) -> Self {
        let mut keys =
            Self { plain, twins: Vec::new(), counters: Vec::new(), by_shard: BTreeMap::new(), shard_count };
        keys.sort_by_shard();
        keys
    }

    fn sort_by_shard(&mut self) {
        let twins = self.twins.iter().flat_map(|(left, right)| [left, right]);
        for key in self.plain.iter().chain(&self.counters).chain(twins) {
            self.by_shard
                .entry(KeyPlacement::HashTag.slice_of(key, self.shard_count))
                .or_default()
                .insert(key.clone());
        }
    }

    /// The shard of a key.
    pub fn shard_of(&self, key: &[u8]) -> u32 {
        KeyPlacement::HashTag.slice_of(key, self.shard_count)
    }

    /// Every key, in order.
    pub fn all(&self) -> impl Iterator<Item = &Bytes> {
        self.by_shard.values().flatten()
    }
}

/// Returns a key on `shard` that starts with `name`, after skipping `skip` such keys.
pub fn key_on(name: &str, shard: u32, shard_count: u32, skip: usize) -> Bytes {
    let fits = |key: &String| KeyPlacement::HashTag.slice_of(key.as_bytes(), shard_count) == shard;
    let found = (0..).map(|number| format!("{name}{number}")).filter(fits).nth(skip);
    found.expect("the range is unbounded").into()
}

/// Builds a value of about `length` bytes for `key`. `name` must be unique in the run.
pub fn value(key: &[u8], name: &str, length: usize) -> Bytes {
    let mut value = format!("{name}.{length}:").into_bytes();
    let start = u64::from(crc(key)) << 32 | u64::from(crc(&value));
    let mut state = start | 1;
    while value.len() < length {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let bytes = state.to_le_bytes();
        let rest = (length - value.len()).min(bytes.len());
        value.extend_from_slice(&bytes[..rest]);
    }
    value.into()
}

/// Returns the part of a value before its filler, which identifies the value in a history.
///
/// # Errors
/// No client wrote this value to this key.
pub fn name_of(key: &[u8], found: &Bytes) -> Result<Bytes, String> {
    let wrong = || format!("key {:?} holds {} bytes that no client wrote", key, found.len());
    let end = found.iter().position(|byte| *byte == b':').ok_or_else(wrong)?;
    let head = std::str::from_utf8(&found[..end]).map_err(|_| wrong())?;
    let (name, length) = head.rsplit_once('.').ok_or_else(wrong)?;
    let length: usize = length.parse().map_err(|_| wrong())?;
    if length > 1 << 24 || value(key, name, length) != found {
        return Err(wrong());
    }
    Ok(Bytes::copy_from_slice(head.as_bytes()))
}

fn crc(bytes: &[u8]) -> u32 {
    krita_proto::routing::value_checksum(bytes, b"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misplaced_torn_and_truncated_values_are_detected() {
        let written = value(b"a", "1.2", 100);
        assert_eq!(written.len(), 100);
        assert_eq!(name_of(b"a", &written), Ok(Bytes::from_static(b"1.2.100")));
        assert!(name_of(b"b", &written).is_err(), "the value belongs to another key");
        let mut torn = written.to_vec();
        torn[60] ^= 1;
        assert!(name_of(b"a", &torn.into()).is_err());
        assert!(name_of(b"a", &written.slice(..99)).is_err());
    }

    #[test]
    fn every_shard_has_keys_and_each_key_pair_is_on_one_shard() {
        for shards in 1..10 {
            let keys = Keys::new(shards);
            assert_eq!(keys.by_shard.len(), shards as usize);
            assert!(keys.twins.iter().all(|(left, right)| keys.shard_of(left) == keys.shard_of(right)));
        }
    }
}
