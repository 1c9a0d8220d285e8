//! A map from shard numbers to values, with constant-time lookup. Each message, write and flush looks up its replica
//! several times.

use krita_proto::sharding::ShardNumber;

/// Marks a shard without a value in `positions`.
const NONE: u32 = u32::MAX;

/// A map from shard numbers to `T`.
#[derive(Debug)]
pub struct ByShard<T> {
    /// The shards and their values, sorted by shard.
    all: Vec<(ShardNumber, T)>,
    /// Each shard's index in `all`, by shard number.
    positions: Vec<u32>,
}

impl<T> Default for ByShard<T> {
    fn default() -> Self {
        Self { all: Vec::new(), positions: Vec::new() }
    }
}

impl<T> ByShard<T> {
    /// The number of shards with a value.
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether no shard has a value.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The shard's value.
    pub fn get(&self, shard: ShardNumber) -> Option<&T> {
        let position = *self.positions.get(shard.0 as usize)?;
        self.all.get(position as usize).map(|(_, value)| value)
    }

    /// The shard's value, mutably.
    pub fn get_mut(&mut self, shard: ShardNumber) -> Option<&mut T> {
        let position = *self.positions.get(shard.0 as usize)?;
        self.all.get_mut(position as usize).map(|(_, value)| value)
    }

    /// The values, by ascending shard.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.all.iter().map(|(_, value)| value)
    }

    /// The values, mutably, by ascending shard.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.all.iter_mut().map(|(_, value)| value)
    }

    /// Sets the shard's value, and returns the previous one. This method and [`ByShard::remove`] take linear time.
    pub fn insert(&mut self, shard: ShardNumber, value: T) -> Option<T> {
        let before = self.remove(shard);
        let position = self.all.partition_point(|(other, _)| *other < shard);
        self.all.insert(position, (shard, value));
        if self.positions.len() <= shard.0 as usize {
            self.positions.resize(shard.0 as usize + 1, NONE);
        }
        self.reindex_from(position);
        before
    }

    /// Removes and returns the shard's value.
    pub fn remove(&mut self, shard: ShardNumber) -> Option<T> {
        let position = std::mem::replace(self.positions.get_mut(shard.0 as usize)?, NONE);
        if position == NONE {
            return None;
        }
        let (_, removed) = self.all.remove(position as usize);
        self.reindex_from(position as usize);
        Some(removed)
    }

    /// Updates `positions` for the values from `position` on, which have moved.
    fn reindex_from(&mut self, position: usize) {
        for (position, (shard, _)) in (0..).zip(&self.all).skip(position) {
            self.positions[shard.0 as usize] = position;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn by_shard_behaves_like_a_btree_map(
            steps in prop::collection::vec((any::<bool>(), 0..12_u32, any::<u8>()), 0..60),
        ) {
            let (mut by_shard, mut expected) = (ByShard::default(), BTreeMap::new());
            for (is_insert, shard, value) in steps {
                match is_insert {
                    true => prop_assert_eq!(by_shard.insert(ShardNumber(shard), value), expected.insert(shard, value)),
                    false => prop_assert_eq!(by_shard.remove(ShardNumber(shard)), expected.remove(&shard)),
                }
                prop_assert_eq!(by_shard.len(), expected.len());
                prop_assert!(by_shard.values().eq(expected.values()));
                prop_assert!(by_shard.values_mut().eq(expected.values_mut()));
                for shard in 0..13 {
                    prop_assert_eq!(by_shard.get(ShardNumber(shard)), expected.get(&shard));
                    prop_assert_eq!(by_shard.get_mut(ShardNumber(shard)), expected.get_mut(&shard));
                }
            }
        }
    }
}
