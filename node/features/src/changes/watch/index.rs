//! Finds the waiting watchers whose range contains a key, without visiting the others. It does no I/O.
//!
//! Ranges are grouped by the prefix that their keys share. A lookup tries the key's prefix of each length in use.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;

use bytes::Bytes;

use super::range::WatchRange;

/// A multimap from ranges to values.
pub(super) struct RangeIndex<T> {
    /// The entries, grouped by the length of their common prefix and then by that prefix. No inner map is empty.
    groups: BTreeMap<usize, BTreeMap<Bytes, Group<T>>>,
    next_id: u64,
}

type Group<T> = BTreeMap<u64, (Rc<WatchRange>, T)>;

/// Identifies an entry.
pub(super) struct Handle {
    prefix: Bytes,
    id: u64,
}

impl<T> RangeIndex<T> {
    pub(super) fn new() -> Self {
        Self { groups: BTreeMap::new(), next_id: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn insert(&mut self, range: Rc<WatchRange>, value: T) -> Handle {
        let (prefix, id) = (range.common_prefix(), self.next_id);
        self.next_id += 1;
        self.groups
            .entry(prefix.len())
            .or_default()
            .entry(prefix.clone())
            .or_default()
            .insert(id, (range, value));
        Handle { prefix, id }
    }

    /// Removes an entry, unless a lookup has already removed it.
    pub(super) fn remove(&mut self, handle: &Handle) {
        let Entry::Occupied(mut groups) = self.groups.entry(handle.prefix.len()) else { return };
        let Some(group) = groups.get_mut().get_mut(&handle.prefix) else { return };
        group.remove(&handle.id);
        if group.is_empty() {
            groups.get_mut().remove(&handle.prefix);
        }
        if groups.get().is_empty() {
            groups.remove();
        }
    }

    /// Moves the values whose range contains `key` to `taken`.
    pub(super) fn take_containing(&mut self, key: &[u8], taken: &mut Vec<T>) {
        self.groups.retain(|length, groups| {
            if let Some(prefix) = key.get(..*length)
                && let Some(group) = groups.get_mut(prefix)
            {
                let matching = group.extract_if(.., |_, (range, _)| range.contains(key));
                taken.extend(matching.map(|(_, (_, value))| value));
                if group.is_empty() {
                    groups.remove(prefix);
                }
            }
            !groups.is_empty()
        });
    }

    /// Takes all values.
    pub(super) fn take_all(&mut self) -> Vec<T> {
        let groups = std::mem::take(&mut self.groups).into_values().flat_map(BTreeMap::into_values);
        groups.flat_map(BTreeMap::into_values).map(|(_, value)| value).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::changes::watch::range::tests::{any_key, any_range};

    proptest! {
        #[test]
        fn lookup_removes_exactly_the_ranges_that_contain_the_key(
            ranges in prop::collection::vec(any_range(), 0..20),
            key in any_key(),
        ) {
            let mut index = RangeIndex::new();
            let handles: Vec<_> =
                ranges.iter().enumerate().map(|(at, range)| index.insert(Rc::new(range.clone()), at)).collect();
            let mut taken = Vec::new();
            index.take_containing(&key, &mut taken);
            index.take_containing(&key, &mut taken);
            taken.sort_unstable();
            let expected: Vec<_> = (0..ranges.len()).filter(|at| ranges[*at].contains(&key)).collect();
            prop_assert_eq!(taken, expected);
            handles.iter().for_each(|handle| index.remove(handle));
            prop_assert!(index.is_empty());
        }
    }
}
