//! Generates keys and values that a reader can verify. A value starts with a write id, and all its other bytes are a
//! function of that id and the key.

use bytes::{BufMut, Bytes, BytesMut};

use crate::sizes::Sizes;

/// The shortest key: the prefix and eight digits.
pub const KEY_BYTES_MIN: u32 = 14;

/// The shortest value: a write id and eight derived bytes.
pub const VALUE_BYTES_MIN: u32 = 16;

/// The prefix of all generated keys.
pub const KEY_PREFIX: &str = "bench:";

/// The sizes of keys and values. It turns key numbers and write ids into bytes.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Lengths of keys.
    pub keys: Sizes,
    /// Lengths of values.
    pub values: Sizes,
}

impl Shape {
    /// Returns the key with this number: `bench:` and eight digits, padded with `x` to the key's length.
    pub fn key(&self, number: u64) -> Bytes {
        let length = self.keys.pick(mixed(number)) as usize;
        let mut key = format!("{KEY_PREFIX}{number:08}").into_bytes();
        key.resize(length.max(key.len()), b'x');
        key.into()
    }

    /// Returns the number of a key, or `None` if this shape does not generate it.
    pub fn number_of(&self, key: &[u8]) -> Option<u64> {
        let text = std::str::from_utf8(key).ok()?.strip_prefix(KEY_PREFIX)?;
        let number: u64 = text.trim_end_matches('x').parse().ok()?;
        (self.key(number)[..] == *key).then_some(number)
    }

    /// Returns the value that a write stores.
    pub fn value(&self, key: u64, write_id: u64) -> Bytes {
        generate_value(key, write_id, self.value_length(key, write_id))
    }

    /// Returns the length of the value that a write stores.
    pub fn value_length(&self, key: u64, write_id: u64) -> usize {
        self.values.pick(seed_of(key, write_id)) as usize
    }
}

/// Returns the id of the write that stored a value, or `None` if the value is invalid for this key. Any length is
/// accepted.
pub fn write_id_of(key: u64, found: &[u8]) -> Option<u64> {
    let write_id = u64::from_le_bytes(found.first_chunk::<8>().copied()?);
    let is_long_enough = found.len() >= VALUE_BYTES_MIN as usize;
    (is_long_enough && generate_value(key, write_id, found.len())[..] == *found).then_some(write_id)
}

fn seed_of(key: u64, write_id: u64) -> u64 {
    mixed(write_id ^ key.rotate_left(32))
}

/// Generates a value: the write id, followed by pseudorandom bytes that depend on the id and the key.
fn generate_value(key: u64, write_id: u64, length: usize) -> Bytes {
    let mut value = BytesMut::with_capacity(length + 8);
    value.put_u64_le(write_id);
    let mut state = seed_of(key, write_id);
    while value.len() < length {
        state = mixed(state);
        value.put_u64_le(state);
    }
    value.truncate(length);
    value.freeze()
}

/// A step of SplitMix64 (Steele, Lea, Flood: "Fast splittable pseudorandom number generators", 2014).
pub fn mixed(state: u64) -> u64 {
    let state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let state = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let state = (state ^ state >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ state >> 31
}

/// A stream of pseudorandom numbers, determined by its seed.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates the stream for a seed.
    pub fn new(seed: u64) -> Self {
        Self(mixed(seed))
    }

    /// The next number.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed(self.0)
    }

    /// Returns a number below `bound`. `bound` must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        // The high bits of the product avoid a division. The bias is negligible for a benchmark.
        ((u128::from(self.draw()) * u128::from(bound)) >> 64) as u64
    }

    /// A number in `0.0..1.0`.
    pub fn unit(&mut self) -> f64 {
        (self.draw() >> 11) as f64 / (1u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_valid_only_if_intact_and_generated_for_its_key() {
        for values in ["16", "100", "4096", "uniform:20-300", "16*1,1000*1"] {
            let shape = Shape { keys: "14".parse().unwrap(), values: values.parse().unwrap() };
            for write_id in [0, 1, 42, u64::MAX] {
                let made = shape.value(7, write_id);
                assert_eq!(write_id_of(7, &made), Some(write_id), "{values}");
                assert_eq!(shape.value_length(7, write_id), made.len());
                assert_eq!(write_id_of(8, &made), None);
                let mut torn = made.to_vec();
                torn[15] ^= 1;
                assert_eq!(write_id_of(7, &torn), None);
                assert_eq!(write_id_of(7, &made[..15]), None, "too short to verify");
            }
        }
    }

    #[test]
    fn key_number_round_trips() {
        for keys in ["14", "40", "uniform:14-64"] {
            let shape = Shape { keys: keys.parse().unwrap(), values: "16".parse().unwrap() };
            for number in [0, 7, 99_999_999] {
                assert_eq!(shape.number_of(&shape.key(number)), Some(number), "{keys}");
            }
            assert_eq!(shape.number_of(b"other:00000001"), None);
        }
        let shape = Shape { keys: "20".parse().unwrap(), values: "16".parse().unwrap() };
        assert_eq!(shape.key(5)[..], *b"bench:00000005xxxxxx");
        assert_eq!(shape.number_of(b"bench:00000005"), None, "a key of another length is another key");
    }
}
