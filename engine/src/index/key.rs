//! Keys as memtables store them.
//!
//! A search in a sorted tree compares about twenty keys. Short keys are stored in the tree's nodes, so that the
//! search does not follow a pointer for each of them.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::mem::size_of;

use bytes::Bytes;

/// The longest key that needs no allocation. With this limit, a `Key` is as large as a `Bytes`.
const SHORT_BYTES_MAX: usize = 23;

const _: () = assert!(size_of::<Key>() == size_of::<Bytes>());

/// A key that is stored inline if it is short, and as shared bytes otherwise. Keys sort by their bytes.
#[derive(Clone, Debug)]
pub(super) enum Key {
    /// The bytes from `length` on are zero.
    Short {
        length: u8,
        bytes: [u8; SHORT_BYTES_MAX],
    },
    Long(Bytes),
}

impl Key {
    /// Copies a key.
    pub(super) fn new(key: &[u8]) -> Self {
        Self::short(key).unwrap_or_else(|| Self::Long(Bytes::copy_from_slice(key)))
    }

    /// Copies a key, if that needs no allocation.
    pub(super) fn short(key: &[u8]) -> Option<Self> {
        let mut bytes = [0; SHORT_BYTES_MAX];
        bytes.get_mut(..key.len())?.copy_from_slice(key);
        Some(Self::Short { length: key.len() as u8, bytes })
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        match self {
            Self::Short { length, bytes } => &bytes[..usize::from(*length)],
            Self::Long(bytes) => bytes,
        }
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Short { .. } => Bytes::copy_from_slice(self.as_slice()),
            Self::Long(bytes) => bytes.clone(),
        }
    }

    /// The heap memory that a key takes in addition to the `Key` itself, in bytes.
    pub(super) fn heap_bytes(key: &[u8]) -> usize {
        if key.len() <= SHORT_BYTES_MAX { 0 } else { key.len() }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_slice()
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Short { length, bytes }, Self::Short { length: other_length, bytes: other_bytes }) => {
                rank(bytes, *length).cmp(&rank(other_bytes, *other_length))
            }
            (Self::Long(_), _) | (_, Self::Long(_)) => self.as_slice().cmp(other.as_slice()),
        }
    }
}

/// Returns two integers that sort in the same order as the short key, and can be compared without `memcmp`. Keys with
/// equal padded bytes differ only in trailing zeros, so their lengths decide the order.
#[inline]
fn rank(bytes: &[u8; SHORT_BYTES_MAX], length: u8) -> (u128, u64) {
    let first = bytes.first_chunk().expect("a short key has 23 bytes");
    let last = bytes.last_chunk().expect("a short key has 23 bytes");
    // The shift drops the one byte that both chunks contain.
    (u128::from_be_bytes(*first), u64::from_be_bytes(*last) << 8 | u64::from(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_any_length_keep_their_bytes_and_their_order() {
        let mut keys: Vec<Vec<u8>> =
            (0..60).flat_map(|length| [0, 1, 255].map(|byte| vec![byte; length])).collect();
        // Keys that differ only in their last byte, at each position.
        keys.extend((0..26).flat_map(|length| [0, 2].map(|last| [vec![1; length], vec![last]].concat())));
        for one in &keys {
            let key = Key::new(one);
            assert_eq!((key.as_slice(), &key.to_bytes()[..]), (&one[..], &one[..]));
            for other in &keys {
                assert_eq!(key.cmp(&Key::new(other)), one.cmp(other), "{one:?} {other:?}");
            }
        }
    }
}
