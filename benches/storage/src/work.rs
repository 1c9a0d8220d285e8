//! The workload. Every store gets the same keys, values and batches in the same order.
//!
//! A key is the sixteen hexadecimal digits of a hashed number, so keys have one length and arrive in random order. A
//! value is a pseudorandom function of the key's number and its generation, which counts its overwrites. Values are
//! therefore incompressible, and verifying a read needs only the generation.

use serde::{Deserialize, Serialize};

/// Length of every key in bytes.
pub const KEY_BYTES: usize = 16;

/// What a workload stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Values {
    /// This module's incompressible values, without indexes.
    Random,
    /// The documents of [`crate::orders`], with two indexes.
    Orders,
}

/// The size of a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Work {
    /// The number of keys.
    pub keys: u64,
    /// The kind of values.
    pub values: Values,
    /// Length of every value in bytes; for orders, the average.
    pub value_bytes: usize,
    /// Writes per flush in the measured phases.
    pub batch: u64,
    /// Writes per flush during the initial load.
    pub load_batch: u64,
}

impl Work {
    /// The total size of all keys and values.
    pub fn live_bytes(&self) -> u64 {
        self.keys * (KEY_BYTES + self.value_bytes) as u64
    }

    /// The total size of the keys and values of `puts` puts.
    pub fn put_bytes(&self, puts: u64) -> u64 {
        puts * (KEY_BYTES + self.value_bytes) as u64
    }
}

/// One put of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Put {
    /// The key.
    pub key: Vec<u8>,
    /// Its new value.
    pub value: Vec<u8>,
}

/// A bijective hash of 64-bit numbers: the finalizer of SplitMix64.
const fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// The key with this number.
pub fn key(number: u64) -> [u8; KEY_BYTES] {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mixed = mix(number);
    std::array::from_fn(|at| DIGITS[(mixed >> (60 - 4 * at)) as usize & 15])
}

/// The value of key `number` after `generation` overwrites.
pub fn value(number: u64, generation: u32, length: usize) -> Vec<u8> {
    let mut state = mix(number) ^ mix(u64::from(generation) << 32);
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        state = state.wrapping_add(1);
        bytes.extend_from_slice(&mix(state).to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

/// A stream of pseudorandom numbers that is the same in every run.
#[derive(Clone, Debug)]
pub struct Choices(u64);

impl Choices {
    /// The stream with this seed.
    pub fn new(seed: u64) -> Self {
        Self(mix(seed))
    }

    /// The next number below `bound`, which must be much smaller than 2^64.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(1);
        // Lemire's multiply-and-shift method. Its bias is negligible here.
        ((u128::from(mix(self.0)) * u128::from(bound)) >> 64) as u64
    }
}

/// The generation of each key, which determines the expected contents of a store.
#[derive(Clone, Debug)]
pub struct Model {
    work: Work,
    generations: Vec<u32>,
}

impl Model {
    /// The model after the initial load.
    pub fn loaded(work: Work) -> Self {
        let keys = usize::try_from(work.keys).expect("the model of all keys fits into memory");
        Self { work, generations: vec![0; keys] }
    }

    /// The number of keys.
    pub fn keys(&self) -> u64 {
        self.work.keys
    }

    /// Advances a key's generation, and returns the put to perform.
    pub fn overwrite(&mut self, number: u64) -> Put {
        let generation = &mut self.generations[number as usize];
        *generation += 1;
        Put { key: key(number).into(), value: value(number, *generation, self.work.value_bytes) }
    }

    /// The expected value of a key.
    pub fn value(&self, number: u64) -> Vec<u8> {
        value(number, self.generations[number as usize], self.work.value_bytes)
    }
}

/// The puts of the first load, batch by batch.
pub fn load_batches(work: Work) -> impl Iterator<Item = Vec<Put>> {
    (0..work.keys.div_ceil(work.load_batch)).map(move |batch| {
        let first = batch * work.load_batch;
        let end = work.keys.min(first + work.load_batch);
        (first..end)
            .map(|number| Put { key: key(number).into(), value: value(number, 0, work.value_bytes) })
            .collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_distinct_and_unsorted() {
        let keys: Vec<_> = (0..1000).map(key).collect();
        let mut sorted = keys.clone();
        sorted.sort_unstable();
        assert_ne!(keys, sorted);
        sorted.dedup();
        assert_eq!(sorted.len(), 1000);
    }

    #[test]
    fn value_depends_on_key_and_generation() {
        assert_eq!(value(7, 1, 100).len(), 100);
        assert_ne!(value(7, 0, 100), value(7, 1, 100));
        assert_ne!(value(7, 0, 100), value(8, 0, 100));
    }

    #[test]
    fn initial_load_puts_every_key_once() {
        let work = Work { keys: 1001, values: Values::Random, value_bytes: 8, batch: 1, load_batch: 100 };
        let puts: Vec<Put> = load_batches(work).flatten().collect();
        assert_eq!(puts.len(), 1001);
        assert_eq!(puts[1000].key, key(1000));
    }
}
