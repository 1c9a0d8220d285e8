//! The definitions that clients and nodes must share: the key hash, the value checksum, the TLS names of cores, and the
//! limits.
//!
//! All of it is part of the protocol, so any change needs a new protocol version.

use std::collections::BTreeMap;

use bytes::Bytes;
use twox_hash::XxHash3_64;

use crate::v1;
use crate::v1::operation::Operation;

/// The longest key, in bytes. A key must not be empty.
pub const KEY_BYTES_MAX: usize = 4 * 1024;

/// Longest value, in bytes; it may be empty.
pub const VALUE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The largest log entry, in bytes: a value of [`VALUE_BYTES_MAX`] with its key, condition and request id, or a whole
/// batch. The overhead of a single value never exceeds 64 KiB.
pub const ENTRY_BYTES_MAX: usize = VALUE_BYTES_MAX + 64 * 1024;

/// The maximum number of operations in a batch.
pub const BATCH_OPERATIONS_MAX: usize = 10_000;

/// The maximum number of parts in a batch.
pub const BATCH_PARTS_MAX: usize = 1_024;

/// The maximum size of the keys and values in a cross-shard transaction, which stay in memory until it ends.
pub const TRANSACTION_BYTES_MAX: usize = 1024 * 1024;

/// The maximum size in bytes of a merge patch, and of the value both before and after the patch. It is limited because
/// applying a patch blocks the leader's core.
pub const PATCH_BYTES_MAX: usize = 1024 * 1024;

/// The maximum number of ranges that a transaction checks.
pub const TRANSACTION_RANGES_MAX: usize = 64;

/// The maximum number of keys in all ranges of a transaction. Writes to the ranges are blocked during the check.
pub const TRANSACTION_RANGE_KEYS_MAX: usize = 100_000;

/// The most keys and index entries that one page of a query in a transaction may examine. The commit repeats that work
/// while the range is locked.
pub const TRANSACTION_EXAMINED_MAX: u64 = 250_000;

/// The most bytes of `Query.except_keys`.
pub const EXCEPT_KEYS_BYTES_MAX: usize = 256 * 1024;

/// The maximum number of items in a scan page.
pub const SCAN_ITEMS_MAX: usize = 10_000;

/// The number of items in a scan page if the request sets no limit.
pub const SCAN_ITEMS_DEFAULT: usize = 1_000;

/// A page of a scan (or a chunk of a snapshot) ends once its keys and values reach this many bytes; a single item
/// may exceed it.
pub const PAGE_BYTES_MAX: usize = 1024 * 1024;

/// The maximum number of shards in a cluster.
pub const SHARDS_MAX: u32 = 65_536;

/// Longest cluster name and node id, in bytes.
pub const NAME_BYTES_MAX: usize = 128;

/// The longest timeout that a request may set, in milliseconds.
pub const TIMEOUT_MS_MAX: u32 = 600_000;

/// The longest that one long poll waits, in milliseconds.
pub const WAIT_MS_MAX: u32 = 60_000;

/// A change in a watch always includes its value if the value has at most this many bytes.
pub const CHANGE_VALUE_BYTES_MAX: usize = 64 * 1024;

// An entry needs no space for an `if_value` condition, because the leader converts that into a version before it
// proposes the entry. So only the longest key together with the longest value must fit.
const _: () = assert!(KEY_BYTES_MAX + VALUE_BYTES_MAX + 1024 < ENTRY_BYTES_MAX);

/// Hashes bytes to a position on the 64-bit ring. It ignores hash tags: for the position of a key, use
/// [`Ring::position`](crate::ring::Ring::position).
pub fn ring_position(key: &[u8]) -> u64 {
    XxHash3_64::oneshot(key)
}

/// Returns the key whose shard should coordinate a transaction: the shard that gets the most bytes of values, or else
/// the most writes. The coordinator neither locks its own keys nor sends their values to another shard.
///
/// `shard_of` identifies a key's shard. Operations on jobs must be replaced [for routing](crate::queue::for_routing).
/// [`coordinator_key`] breaks a tie. It also decides if there is a range, because the coordinator then locks its keys.
pub fn choose_coordinator<S: Ord>(
    operations: &[v1::Operation],
    shard_of: impl Fn(&[u8]) -> S,
) -> Option<&Bytes> {
    let preferred = coordinator_key(operations)?;
    if operations.iter().any(|it| matches!(it.operation, Some(Operation::CheckRange(_)))) {
        return Some(preferred);
    }
    let mut shards = BTreeMap::from([(shard_of(preferred), (0, 0, true, preferred))]);
    for (key, value_bytes) in operations.iter().filter_map(written_data) {
        let (bytes, writes, ..) = shards.entry(shard_of(key)).or_insert((0, 0, false, key));
        (*bytes, *writes) = (*bytes + value_bytes, *writes + 1);
    }
    shards.into_values().max().map(|(.., key)| key)
}

/// The key of a write that draws the coordinator to its shard, and the size of its value. A write that can be placed on
/// any shard must return `None`.
fn written_data(operation: &v1::Operation) -> Option<(&Bytes, usize)> {
    let value_bytes = match operation.operation.as_ref()? {
        Operation::Put(put) => put.value.len(),
        Operation::PutExpiring(put) => put.value.len(),
        Operation::Patch(patch) => patch.patch.len(),
        Operation::PatchExtended(patch) => patch.patch.len(),
        Operation::Delete(_) | Operation::Add(_) | Operation::Touch(_) | Operation::Renew(_) => 0,
        Operation::Get(_) | Operation::Check(_) | Operation::CheckRange(_) => return None,
        Operation::Send(_) | Operation::Ack(_) | Operation::Nack(_) | Operation::Extend(_) => return None,
    };
    Some((operation.key()?, value_bytes))
}

/// Returns the key whose shard coordinates an HTTP request with a request ID or an idempotency key, unless it names
/// one. In order of preference, that is the key of the add most likely to be contended, the start of the first range,
/// or the first key. Using the range makes transactions that scanned the same range queue on one shard.
///
/// This rule can never change: a retry must reach the record of the first attempt through a node of any release.
pub fn coordinator_key(operations: &[v1::Operation]) -> Option<&Bytes> {
    let first_range_start = || {
        operations.iter().find_map(|operation| match &operation.operation {
            Some(Operation::CheckRange(range)) => Some(&range.start),
            _ => None,
        })
    };
    preferred_add_key(operations)
        .or_else(first_range_start)
        .or_else(|| operations.iter().find_map(v1::Operation::key))
}

/// Returns the key of the add that is most likely to be contended: the first add with a positive delta and no bounds (a
/// counter, or the payee of a transfer), or else the first add. The coordinator does not lock its own keys, so
/// concurrent adds to them do not wait for each other.
fn preferred_add_key(operations: &[v1::Operation]) -> Option<&Bytes> {
    let mut adds = operations.iter().filter_map(|operation| match &operation.operation {
        Some(Operation::Add(add)) => Some(add),
        _ => None,
    });
    let increment = adds.clone().find(|add| add.delta > 0 && add.at_least.is_none() && add.at_most.is_none());
    increment.or_else(|| adds.next()).map(|add| &add.key)
}

/// Returns the checksum of a key and its value: CRC-32 (the IEEE polynomial) of the key's length as a little-endian
/// u32, the key, and the value. It is computed when the value enters the cluster, and verified before the value is
/// returned.
pub fn value_checksum(key: &[u8], value: &[u8]) -> u32 {
    let key_length = u32::try_from(key.len()).expect("keys are at most KEY_BYTES_MAX long");
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&key_length.to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// An order-independent summary of the keys and versions in a range. The digests of several shards can be added.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RangeDigest {
    /// The number of keys.
    pub keys: u64,
    /// The sum, modulo 2^64, of one hash per key: XXH3-64 of the version (8 bytes, little-endian) followed by the key.
    pub digest: u64,
}

impl RangeDigest {
    /// Adds a key and its version.
    pub fn add(&mut self, key: &[u8], version: u64) {
        const SHORT: usize = 256;
        let length = 8 + key.len();
        let mut short = [0; SHORT];
        let mut long = Vec::new();
        let bytes = match length <= SHORT {
            true => &mut short[..length],
            false => {
                long.resize(length, 0);
                &mut long[..]
            }
        };
        bytes[..8].copy_from_slice(&version.to_le_bytes());
        bytes[8..].copy_from_slice(key);
        *self += Self { keys: 1, digest: XxHash3_64::oneshot(bytes) };
    }
}

impl std::ops::AddAssign for RangeDigest {
    fn add_assign(&mut self, other: Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.digest = self.digest.wrapping_add(other.digest);
    }
}

/// The domain of the TLS names of cores. Every node's certificate is valid for all names directly below it.
pub const CORE_DOMAIN: &str = "node.krita.internal";

/// The TLS server name with which a client selects a core of the node that it connects to.
pub fn server_name_for_core(core: u16) -> String {
    format!("c{core}.{CORE_DOMAIN}")
}

/// The core that a TLS server name selects; `None` if it names no core.
pub fn core_of_server_name(name: &str) -> Option<u16> {
    let (label, domain) = name.split_once('.')?;
    if !domain.eq_ignore_ascii_case(CORE_DOMAIN) {
        return None;
    }
    let digits = label.strip_prefix(['c', 'C'])?;
    let canonical = !digits.is_empty()
        && digits.bytes().all(|byte| byte.is_ascii_digit())
        && (digits.len() == 1 || !digits.starts_with('0'));
    if canonical { digits.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_spread_evenly_over_slices() {
        let mut keys_of_shard = [0u32; 65];
        for number in 0..1_000_000 {
            keys_of_shard[crate::ring::slice_of(format!("user:{number}").as_bytes(), 64) as usize] += 1;
        }
        assert_eq!(keys_of_shard[0], 0, "the meta group holds no keys");
        let fair = 1_000_000 / 64;
        for (shard, keys) in keys_of_shard.iter().enumerate().skip(1) {
            assert!(keys.abs_diff(fair) <= fair / 10, "shard {shard} holds {keys} of {fair}");
        }
    }

    #[test]
    fn slice_numbers_are_in_range() {
        for count in [1, 3, 64, SHARDS_MAX] {
            for number in 0..1_000u32 {
                let shard = crate::ring::slice_of(&number.to_le_bytes(), count);
                assert!((1..=count).contains(&shard));
            }
        }
        assert_eq!(crate::ring::slice_of(b"anything", 1), 1);
    }

    #[test]
    fn key_hash_and_value_checksum_match_their_test_vectors() {
        // A published test vector of XXH3-64: the empty input with seed 0.
        assert_eq!(ring_position(b""), 0x2d06_8005_38d3_94c2);
        // The check value of CRC-32/ISO-HDLC, which is our polynomial.
        assert_eq!(crc32fast::hash(b"123456789"), 0xcbf4_3926);
        assert_eq!(value_checksum(b"k", b"v"), crc32fast::hash(b"\x01\0\0\0kv"));
        assert_ne!(value_checksum(b"ab", b"c"), value_checksum(b"a", b"bc"), "the key's length is included");
    }

    #[test]
    fn range_digest_depends_on_contents_but_not_order() {
        let of = |items: &[(&[u8], u64)]| {
            let mut digest = RangeDigest::default();
            items.iter().for_each(|(key, version)| digest.add(key, *version));
            digest
        };
        let long = [b'x'; KEY_BYTES_MAX];
        let seen = of(&[(b"a", 1), (b"b", 2), (&long, 3)]);
        let mut of_parts = of(&[(&long, 3)]);
        of_parts += of(&[(b"b", 2), (b"a", 1)]);
        assert_eq!(seen, of_parts);
        assert_ne!(seen, of(&[(b"a", 2), (b"b", 1), (&long, 3)]));
        assert_eq!(of(&[(b"a", 1)]).digest, XxHash3_64::oneshot(b"\x01\0\0\0\0\0\0\0a"));
    }

    #[test]
    fn coordinator_key_is_chosen_from_increments_then_adds_then_ranges_then_any_key() {
        let add = |key: &'static str, delta, at_least| {
            Operation::Add(v1::OperationAdd { key: key.into(), delta, at_least, ..Default::default() })
        };
        let operations = [
            Operation::Put(v1::OperationPut { key: "put".into(), ..Default::default() }),
            Operation::CheckRange(v1::OperationCheckRange { start: "range".into(), ..Default::default() }),
            add("decrement", -1, None),
            add("bounded", 1, Some(0)),
            add("increment", 1, None),
            add("second increment", 1, None),
        ]
        .map(|operation| v1::Operation { operation: Some(operation) });
        let expected = ["put", "range", "decrement", "decrement", "increment", "increment"];
        for (last, expected) in expected.into_iter().enumerate() {
            assert_eq!(coordinator_key(&operations[..=last]).unwrap(), expected);
        }
        assert_eq!(coordinator_key(&[]), None);
    }

    #[test]
    fn shard_with_the_most_data_coordinates_in_any_order_of_the_operations() {
        let add = |key: &'static str, delta| {
            Operation::Add(v1::OperationAdd { key: key.into(), delta, ..Default::default() })
        };
        let put = |key: &'static str, bytes| {
            Operation::Put(v1::OperationPut {
                key: key.into(),
                value: vec![0; bytes].into(),
                condition: None,
            })
        };
        let range =
            Operation::CheckRange(v1::OperationCheckRange { start: "r".into(), ..Default::default() });
        // The first letter of a key is its shard.
        for (operations, expected) in [
            (vec![add("f/a long key of a fee", 1), put("o/order", 1), add("p", -1)], b'o'),
            (vec![put("a", 5), put("b/1", 3), put("b/2", 3), add("f", 1)], b'b'),
            (vec![add("a/1", -1), add("a/2", -1), add("f", 2)], b'a'),
            (vec![add("z/payer", -1), add("payee", 1)], b'p'),
            (vec![put("a", 100), range], b'r'),
        ] {
            let mut operations: Vec<_> =
                operations.into_iter().map(|it| v1::Operation { operation: Some(it) }).collect();
            for _ in 0..operations.len() {
                operations.rotate_left(1);
                assert_eq!(choose_coordinator(&operations, |key| key[0]).unwrap()[0], expected);
            }
        }
        assert_eq!(choose_coordinator(&[], |_| ()), None);
    }

    #[test]
    fn only_canonical_core_names_parse() {
        for core in [0, 1, 9, 10, 255, u16::MAX] {
            assert_eq!(core_of_server_name(&server_name_for_core(core)), Some(core));
        }
        for name in [
            "",
            "c1",
            "localhost",
            "c.node.krita.internal",
            "c01.node.krita.internal",
            "c+1.node.krita.internal",
            "c65536.node.krita.internal",
            "c1.node.krita.internal.example.org",
            "x.c1.node.krita.internal",
        ] {
            assert_eq!(core_of_server_name(name), None, "{name:?}");
        }
    }
}
