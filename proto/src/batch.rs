//! Splits a batch by shard. Native clients do this themselves, and a node does it for REST and gRPC clients.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::routing::shard_of;
use crate::v1;

/// The operations of a batch that belong to one shard, in their original order.
#[derive(Clone, PartialEq, Debug)]
pub struct Part<T> {
    /// The index of each operation in the batch.
    pub positions: Vec<usize>,
    /// The operations, one per entry of `positions`.
    pub operations: Vec<T>,
}

/// Groups `operations` by the shard of the key that `key` returns for each.
pub fn split_by_shard<T>(
    operations: impl IntoIterator<Item = T>,
    shard_count: u32,
    key: impl Fn(&T) -> &[u8],
) -> BTreeMap<u32, Part<T>> {
    let mut parts = BTreeMap::new();
    for (position, operation) in operations.into_iter().enumerate() {
        let empty = || Part { positions: Vec::new(), operations: Vec::new() };
        let part = parts.entry(shard_of(key(&operation), shard_count)).or_insert_with(empty);
        part.positions.push(position);
        part.operations.push(operation);
    }
    parts
}

impl v1::Operation {
    /// Returns the operation's key, or `None` for a range check or an unknown operation.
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
            Kind::CheckRange(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_operation_goes_to_its_shard_in_order(keys: Vec<Vec<u8>>, shard_count in 1u32..9) {
            let mut positions = Vec::new();
            for (shard, part) in split_by_shard(&keys, shard_count, |key| key) {
                prop_assert!(part.positions.is_sorted());
                prop_assert!(part.operations.iter().all(|key| shard_of(key, shard_count) == shard));
                prop_assert!(part.positions.iter().map(|position| &keys[*position]).eq(part.operations));
                positions.extend(part.positions);
            }
            positions.sort_unstable();
            prop_assert!(positions.into_iter().eq(0..keys.len()));
        }
    }
}
