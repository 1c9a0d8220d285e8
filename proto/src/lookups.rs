//! Reads many keys from a snapshot, in a few pages for each view. Nodes and native clients share this; it does no I/O.
//!
//! A page is a [`v1::Scan`] from the first key to the last, which names the keys that it wants. A node that ignores
//! those returns more items, so the result is the same.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::keys::successor;
use crate::v1;

/// A number of keys that makes a page efficient, without delaying other requests.
pub const LOOKUP_KEYS_MAX: usize = 512;

/// The unread keys of a part of one view, in key order, each with its position in the caller's list.
#[derive(Debug)]
pub struct Lookup(Vec<(Bytes, usize)>);

impl Lookup {
    /// Divides keys, each with its view and its position, into lookups of at most `keys_max` keys.
    pub fn plan<V: Ord + Copy>(keys: Vec<(V, Bytes, usize)>, keys_max: usize) -> Vec<(V, Self)> {
        let mut by_view: BTreeMap<V, Vec<(Bytes, usize)>> = BTreeMap::new();
        for (view, key, position) in keys {
            by_view.entry(view).or_default().push((key, position));
        }
        let mut lookups = Vec::new();
        for (view, mut keys) in by_view {
            keys.sort_unstable();
            lookups.extend(keys.chunks(keys_max).map(|chunk| (view, Self(chunk.to_vec()))));
        }
        lookups
    }

    /// The request for the next page, without the fields that name the view. `None` once all keys are read.
    pub fn next_page(&self) -> Option<v1::Scan> {
        let mut keys: Vec<Bytes> = self.0.iter().map(|(key, _)| key.clone()).collect();
        keys.dedup();
        let (start, end) = (keys.first()?.clone(), successor(keys.last()?));
        Some(v1::Scan { start, end, items_max: keys.len() as u32, keys, ..v1::Scan::default() })
    }

    /// Returns the position and the result of each key that the page has covered.
    pub fn receive(&mut self, page: &v1::ScanReply) -> Vec<(usize, v1::OperationResult)> {
        let is_covered = |key: &Bytes| !page.more || page.items.last().is_some_and(|last| *key <= last.key);
        let covered = self.0.partition_point(|(key, _)| is_covered(key));
        let results = self.0.drain(..covered).map(|(key, position)| {
            let found = page.items.binary_search_by(|item| item.key.cmp(&key));
            let result = found.map(|index| {
                let v1::ScanItem { value, version, deadline, .. } = page.items[index].clone();
                v1::OperationResult { version, existed: true, value, deadline }
            });
            (position, result.unwrap_or_default())
        });
        results.collect()
    }

    /// The positions of the unread keys.
    pub fn positions(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|(_, position)| *position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_covers_the_keys_up_to_its_last_item_and_may_have_others() {
        let keys = ["d", "a", "b", "a", "f"].into_iter().zip(0..).map(|(key, at)| ((), Bytes::from(key), at));
        let ((), mut lookup) = Lookup::plan(keys.collect(), LOOKUP_KEYS_MAX).remove(0);
        assert_eq!(lookup.next_page().unwrap().keys, ["a", "b", "d", "f"]);
        let mut receive = |keys: &[&'static str], more| {
            let items = keys.iter().map(|key| v1::ScanItem { key: Bytes::from(*key), ..Default::default() });
            let page = v1::ScanReply { items: items.collect(), more, ..Default::default() };
            Vec::from_iter(lookup.receive(&page).into_iter().map(|(at, result)| (at, result.existed)))
        };
        assert!(receive(&[], true).is_empty());
        assert_eq!(receive(&["a", "c"], true), [(1, true), (3, true), (2, false)]);
        assert_eq!(receive(&["d"], false), [(0, true), (4, false)]);
        assert_eq!(lookup.next_page(), None);
    }
}
