//! Tells the keys of queues from an application's keys under the same prefix, so that queries, typed scans and range
//! deletes can leave them out. A partition's prefix has a hash of its queue's name, so no key matches by accident.

use bytes::Bytes;

use crate::queue::split_prefix;
use crate::v1;

/// Precedes a partition's prefix in the key that lists the partition.
const REGISTRY: &[u8] = b"~queues/";

/// A key that belongs to a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueueKey<'a> {
    /// The queue's name.
    pub queue: &'a str,
    /// The start of the key. Every key with this prefix belongs to a queue too.
    pub prefix: &'a [u8],
}

impl<'a> QueueKey<'a> {
    /// Recognizes a key of a partition, or of the registry of partitions.
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        Self::in_partition(key).or_else(|| {
            let listed = Self::in_partition(key.strip_prefix(REGISTRY)?)?;
            Some(Self { prefix: &key[..REGISTRY.len() + listed.prefix.len()], ..listed })
        })
    }

    /// Recognizes a key of a partition.
    pub fn in_partition(key: &'a [u8]) -> Option<Self> {
        if !key.contains(&b'{') {
            return None;
        }
        key.windows("/{01234567.0}/".len()).enumerate().find_map(|(at, tag)| {
            let [b'/', b'{', .., b'.', _, b'}', b'/'] = tag else { return None };
            let prefix = &key[..at + tag.len()];
            split_prefix(prefix).map(|(queue, _)| Self { queue, prefix })
        })
    }
}

/// Whether a key holds a job or other state of a queue. Scans and watches return such keys.
pub fn is_queue_key(key: &[u8]) -> bool {
    QueueKey::parse(key).is_some()
}

/// Whether a coordinator adds an operation that expects `version` of this key when it places a job on its own shard.
pub fn is_placement_key(key: &[u8], version: u64) -> bool {
    split_area(key).is_some_and(|(_, area)| {
        area == b"gate" || (version == 0 && matches!(area, b"full" | b"new" | b"sent"))
    })
}

/// Returns the prefix and the area of a partition's key.
pub(crate) fn split_area(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = key.strip_suffix(b".kq")?.rsplitn(3, |byte| *byte == b'/');
    let (area, before) = (parts.nth(1)?, parts.next()?);
    let prefix = &key[..=before.len()];
    split_prefix(prefix).map(|_| (prefix, area))
}

/// Makes a query skip the keys of queues. A query with a filter does so anyway.
///
/// The flag is the empty key in `except_keys`. Nodes of 0ab8f97 obey and forward only this form. No stored key is
/// empty, so earlier releases ignore it.
pub fn without_queues(mut query: v1::Query) -> v1::Query {
    if query.filter.is_none() {
        query.except_keys.push(Bytes::new());
    }
    query
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::{PARTITIONS, partition_prefix};

    #[test]
    fn keys_of_partitions_and_of_the_registry_are_recognized() {
        let fixed = ["orders", "eu/{ann}/mail", "a/{01234567.0}/b", "~queues/x"].map(|queue| (queue, 7));
        for (queue, partition) in fixed.into_iter().chain([("orders", PARTITIONS + 20)]) {
            for before in [&b""[..], REGISTRY] {
                let prefix = [before, &partition_prefix(queue, partition)].concat();
                let key = [&prefix[..], b"ready/1.kq"].concat();
                assert_eq!(QueueKey::parse(&key), Some(QueueKey { queue, prefix: &prefix }));
            }
        }
    }

    #[test]
    fn similar_keys_are_not() {
        let renamed = [b"old/", &partition_prefix("orders", 0)[..]].concat();
        let beyond =
            String::from_utf8_lossy(&partition_prefix("orders", 7)).replace(".7}", ".8}").into_bytes();
        for key in [&b"orders/1.kq"[..], b"orders/{01234567.0}/counts/.kq", b"~queues/a", &renamed, &beyond] {
            assert!(!is_queue_key(key), "{}", key.escape_ascii());
        }
    }
}
