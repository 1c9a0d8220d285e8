//! Splits a batch into parts, and bundles the parts of each shard into requests. Native clients do this themselves, and
//! a node does it for REST and gRPC clients.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::routing::{BATCH_OPERATIONS_MAX, BATCH_PARTS_MAX, ENTRY_BYTES_MAX};
use crate::v1;

/// The value of `Batch.shard` if the keys may be in several slices.
pub const ANY_SLICE: u32 = 0;

/// An upper bound on the bytes that a part adds to a request or a log entry, besides its operations.
pub const PART_OVERHEAD_BYTES: usize = 96;

/// The size of a part or a request.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Size {
    /// The number of operations.
    pub operations: usize,
    /// An upper bound on their size in a request and in a log entry.
    pub bytes: usize,
}

impl Size {
    /// The largest request whose parts fit in one log entry.
    pub const MAX: Self = Self { operations: BATCH_OPERATIONS_MAX, bytes: ENTRY_BYTES_MAX - 4 * 1024 };

    fn with_part(self, part: Self) -> Self {
        Self {
            operations: self.operations + part.operations,
            bytes: self.bytes + part.bytes + PART_OVERHEAD_BYTES,
        }
    }

    fn is_within(self, limit: Self) -> bool {
        self.operations <= limit.operations && self.bytes <= limit.bytes
    }
}

/// The operations of a batch that belong to one shard, in their original order.
#[derive(Clone, PartialEq, Debug)]
pub struct Part<T> {
    /// The index of each operation in the batch.
    pub positions: Vec<usize>,
    /// The operations, one per entry of `positions`.
    pub operations: Vec<T>,
}

/// Groups `operations` by the number that `group_of` returns for each.
pub fn split_by<T>(
    operations: impl IntoIterator<Item = T>,
    group_of: impl Fn(&T) -> u32,
) -> BTreeMap<u32, Part<T>> {
    let mut parts = BTreeMap::new();
    for (position, operation) in operations.into_iter().enumerate() {
        let empty = || Part { positions: Vec::new(), operations: Vec::new() };
        let part = parts.entry(group_of(&operation)).or_insert_with(empty);
        part.positions.push(position);
        part.operations.push(operation);
    }
    parts
}

/// Combines the parts of each shard into bundles of at most `limit`, each of which is sent as one request. `describe`
/// returns a part's shard and its size. A part that has no single shard, or exceeds the limit, gets its own bundle.
/// The bundles are in the order of their first parts, and each keeps the order of its parts.
pub fn bundle<P>(parts: Vec<P>, limit: Size, describe: impl Fn(&P) -> (Option<u32>, Size)) -> Vec<Vec<P>> {
    let mut bundles: Vec<Vec<P>> = Vec::new();
    // For each shard, the index and the size of its last bundle.
    let mut open: BTreeMap<u32, (usize, Size)> = BTreeMap::new();
    for part in parts {
        let (shard, size) = describe(&part);
        let Some(shard) = shard else {
            bundles.push(vec![part]);
            continue;
        };
        match open.get_mut(&shard) {
            Some((index, total))
                if total.with_part(size).is_within(limit) && bundles[*index].len() < BATCH_PARTS_MAX =>
            {
                *total = total.with_part(size);
                bundles[*index].push(part);
            }
            Some(_) | None => {
                open.insert(shard, (bundles.len(), Size::default().with_part(size)));
                bundles.push(vec![part]);
            }
        }
    }
    bundles
}

impl v1::Batch {
    /// Appends a part with these operations, and returns it.
    pub fn push_part(&mut self, operations: impl IntoIterator<Item = v1::Operation>) -> &mut v1::BatchPart {
        let before = self.operations.len();
        self.operations.extend(operations);
        let operations = u32::try_from(self.operations.len() - before).unwrap_or(u32::MAX);
        self.parts.push(v1::BatchPart { operations, ..Default::default() });
        self.parts.last_mut().expect("a part has just been added")
    }
}

impl v1::BatchReply {
    /// Takes the reply to each part of a batch, given their numbers of operations. Returns `None` if the reply does
    /// not match those parts.
    pub fn take_parts(&mut self, lengths: &[usize]) -> Option<Vec<v1::BatchPartReply>> {
        if self.parts.is_empty() {
            if self.results.len() != lengths.iter().sum::<usize>() {
                return None;
            }
            let mut results = std::mem::take(&mut self.results).into_iter();
            let part = |length: &usize| v1::BatchPartReply {
                results: results.by_ref().take(*length).collect(),
                ..Default::default()
            };
            return Some(lengths.iter().map(part).collect());
        }
        let matches = self.parts.len() == lengths.len()
            && self.parts.iter().zip(lengths).all(|(part, length)| {
                (part.error.is_some() || part.results.len() == *length)
                    && part.omitted.iter().all(|position| (*position as usize) < *length)
            });
        matches.then(|| std::mem::take(&mut self.parts))
    }
}

impl v1::Operation {
    /// Returns the operation's key, or `None` for a range check, an operation on a job or an unknown operation.
    pub fn key(&self) -> Option<&Bytes> {
        use v1::operation::Operation as Kind;
        match self.operation.as_ref()? {
            Kind::Put(put) => Some(&put.key),
            Kind::Delete(delete) => Some(&delete.key),
            Kind::Get(get) => Some(&get.key),
            Kind::Check(check) => Some(&check.key),
            Kind::Add(add) => Some(&add.key),
            Kind::PutExpiring(put) => Some(&put.key),
            Kind::Touch(touch) => Some(&touch.key),
            Kind::Renew(renew) => Some(&renew.key),
            Kind::Patch(patch) => Some(&patch.key),
            Kind::PatchExtended(patch) => Some(&patch.key),
            Kind::CheckRange(_) | Kind::Send(_) | Kind::Ack(_) | Kind::Nack(_) | Kind::Extend(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ring::slice_of;

    #[test]
    fn parts_of_one_shard_share_a_bundle_up_to_the_limit() {
        let parts =
            vec![(Some(1), 2), (Some(2), 9), (None, 1), (None, 1), (Some(1), 3), (Some(2), 1), (Some(1), 1)];
        let limit = Size { operations: 5, ..Size::MAX };
        let bundles = bundle(parts, limit, |&(shard, operations)| (shard, Size { operations, bytes: 0 }));
        let lengths: Vec<Vec<usize>> =
            bundles.iter().map(|parts| parts.iter().map(|(_, operations)| *operations).collect()).collect();
        assert_eq!(lengths, [vec![2, 3], vec![9], vec![1], vec![1], vec![1], vec![1]]);
    }

    #[test]
    fn bundle_is_limited_by_its_bytes_and_its_number_of_parts() {
        let lengths = |parts: usize, bytes| {
            let bundles = bundle(vec![(); parts], Size::MAX, |_| (Some(1), Size { operations: 1, bytes }));
            bundles.iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(BATCH_PARTS_MAX + 1, 1), [BATCH_PARTS_MAX, 1]);
        assert_eq!(lengths(3, Size::MAX.bytes / 3), [2, 1]);
    }

    #[test]
    fn both_forms_of_a_reply_are_divided_by_part_unless_they_do_not_match() {
        let results = |count| vec![v1::OperationResult::default(); count];
        let part = |count| v1::BatchPartReply { results: results(count), ..Default::default() };
        let failed = v1::BatchPartReply { error: Some(v1::Error::default()), ..Default::default() };
        let take =
            |results, parts| v1::BatchReply { results, parts, ..Default::default() }.take_parts(&[1, 2]);
        assert_eq!(take(results(3), Vec::new()), Some(vec![part(1), part(2)]));
        assert_eq!(take(Vec::new(), vec![part(1), failed.clone()]), Some(vec![part(1), failed]));
        assert_eq!(take(results(2), Vec::new()), None);
        assert_eq!(take(Vec::new(), vec![part(1), part(1)]), None);
        assert_eq!(take(Vec::new(), vec![v1::BatchPartReply { omitted: vec![1], ..part(1) }, part(2)]), None);
    }

    proptest! {
        #[test]
        fn each_operation_goes_to_its_shard_in_order(keys: Vec<Vec<u8>>, shard_count in 1u32..9) {
            let mut positions = Vec::new();
            for (shard, part) in split_by(&keys, |key| slice_of(key, shard_count)) {
                prop_assert!(part.positions.is_sorted());
                prop_assert!(part.operations.iter().all(|key| slice_of(key, shard_count) == shard));
                prop_assert!(part.positions.iter().map(|position| &keys[*position]).eq(part.operations));
                positions.extend(part.positions);
            }
            positions.sort_unstable();
            prop_assert!(positions.into_iter().eq(0..keys.len()));
        }
    }
}
