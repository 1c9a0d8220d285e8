//! Orders collections without compiling a sort for each call site, as the standard library does.

use std::cmp::Ordering;

/// An alternative to [`Iterator::collect`] for `BTreeMap` and `BTreeSet`.
///
/// Their `collect` sorts, and compiles a sort and a bulk loader of about 8 KiB for each call site.
pub trait CollectTree: Iterator + Sized {
    /// Inserts the items one by one. Of equal keys, the last value remains.
    fn collect_tree<C: Default + Extend<Self::Item>>(self) -> C {
        let mut tree = C::default();
        tree.extend(self);
        tree
    }
}

impl<I: Iterator> CollectTree for I {}

/// Stable sorts for code that rarely runs. They all share one compiled sort, at the cost of an indirect call for each
/// comparison.
pub trait SortCold<T> {
    /// Like `sort_by`.
    fn sort_cold_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like `sort_by_key`.
    fn sort_cold_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.sort_cold_by(|one, other| key(one).cmp(&key(other)));
    }
}

impl<T> SortCold<T> for [T] {
    fn sort_cold_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let sources = sorting_swaps(self.len(), &mut |one, other| compare(&self[one], &self[other]));
        for (position, source) in sources.into_iter().enumerate() {
            self.swap(position, source);
        }
    }
}

/// For each position in turn, the position to swap it with, so that the items end up sorted.
fn sorting_swaps(items: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut sources: Vec<usize> = (0..items).collect();
    sources.sort_by(|one, other| compare(*one, *other));
    for position in 0..items {
        // An item from an earlier position has been moved by that position's swap.
        while sources[position] < position {
            sources[position] = sources[sources[position]];
        }
    }
    sources
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn results_equal_those_of_the_standard_library(pairs in prop::collection::vec((0..9_u8, any::<u8>()), 0..50)) {
            let tree: BTreeMap<u8, u8> = pairs.iter().copied().collect_tree();
            prop_assert_eq!(tree, BTreeMap::from_iter(pairs.clone()));
            let (mut sorted, mut expected) = (pairs.clone(), pairs);
            sorted.sort_cold_by_key(|pair| pair.0);
            expected.sort_by_key(|pair| pair.0);
            prop_assert_eq!(sorted, expected);
        }
    }
}
