//! What a core has of some shards, found in one step however many they are: each message, write and flush looks its
//! replica up several times.

/// In `positions`: nothing is here of the shard.
const NONE: u32 = u32::MAX;

/// One `T` for each of some shards.
#[derive(Debug)]
pub struct ByShard<T> {
    /// By ascending shard.
    all: Vec<(u32, T)>,
    /// By shard: where in `all` it is.
    positions: Vec<u32>,
}

impl<T> Default for ByShard<T> {
    fn default() -> Self {
        Self { all: Vec::new(), positions: Vec::new() }
    }
}

impl<T> ByShard<T> {
    /// How many there are.
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// That of a shard.
    pub fn get(&self, shard: u32) -> Option<&T> {
        let position = *self.positions.get(shard as usize)?;
        self.all.get(position as usize).map(|(_, value)| value)
    }

    /// That of a shard.
    pub fn get_mut(&mut self, shard: u32) -> Option<&mut T> {
        let position = *self.positions.get(shard as usize)?;
        self.all.get_mut(position as usize).map(|(_, value)| value)
    }

    /// All, by ascending shard.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.all.iter().map(|(_, value)| value)
    }

    /// All, by ascending shard.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.all.iter_mut().map(|(_, value)| value)
    }

    /// Takes one in, and gives back what the shard had. This and [`ByShard::remove`] take as long as there are shards.
    pub fn insert(&mut self, shard: u32, value: T) -> Option<T> {
        let before = self.remove(shard);
        let position = self.all.partition_point(|(other, _)| *other < shard);
        self.all.insert(position, (shard, value));
        if self.positions.len() <= shard as usize {
            self.positions.resize(shard as usize + 1, NONE);
        }
        self.note_from(position);
        before
    }

    /// Takes that of a shard out.
    pub fn remove(&mut self, shard: u32) -> Option<T> {
        let position = std::mem::replace(self.positions.get_mut(shard as usize)?, NONE);
        if position == NONE {
            return None;
        }
        let (_, removed) = self.all.remove(position as usize);
        self.note_from(position as usize);
        Some(removed)
    }

    /// Those from `position` on have moved.
    fn note_from(&mut self, position: usize) {
        for (position, (shard, _)) in (0..).zip(&self.all).skip(position) {
            self.positions[*shard as usize] = position;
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
        fn is_as_a_map(steps in prop::collection::vec((any::<bool>(), 0..12_u32, any::<u8>()), 0..60)) {
            let (mut by_shard, mut expected) = (ByShard::default(), BTreeMap::new());
            for (comes, shard, value) in steps {
                match comes {
                    true => prop_assert_eq!(by_shard.insert(shard, value), expected.insert(shard, value)),
                    false => prop_assert_eq!(by_shard.remove(shard), expected.remove(&shard)),
                }
                prop_assert_eq!(by_shard.len(), expected.len());
                prop_assert!(by_shard.values().eq(expected.values()));
                prop_assert!(by_shard.values_mut().eq(expected.values_mut()));
                for shard in 0..13 {
                    prop_assert_eq!(by_shard.get(shard), expected.get(&shard));
                    prop_assert_eq!(by_shard.get_mut(shard), expected.get_mut(&shard));
                }
            }
        }
    }
}
