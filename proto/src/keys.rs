//! Bounds of key ranges, for clients and nodes. Keys are ordered bytewise, a range excludes its end, and an empty end
//! means that the range has no upper bound.

use bytes::Bytes;

/// Returns the smallest key greater than `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the end of the range of all keys that start with `prefix`. It is empty if the range has no upper bound.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else { return Bytes::new() };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, 1, 0xfe, 0xff]), 0..4)
    }

    proptest! {
        #[test]
        fn prefix_range_contains_exactly_the_keys_with_the_prefix(prefix in key(), key in key()) {
            let end = prefix_end(&prefix);
            let is_in_range = key >= prefix && (end.is_empty() || key[..] < end[..]);
            prop_assert_eq!(is_in_range, key.starts_with(&prefix));
        }

        #[test]
        fn no_key_is_between_a_key_and_its_successor(key in key(), other in key()) {
            prop_assert_eq!(other > key, other[..] >= successor(&key)[..]);
        }
    }
}
