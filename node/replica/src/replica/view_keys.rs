//! The keys of a pinned view, on the replica's core: the store at one entry, and an overlay of later writes.
//!
//! Only the view of a snapshot's cut has an overlay. It holds the writes of the transactions that commit at or below
//! the cut's version, but that the shard finishes after the cut's marker; see [`super::cuts`]. The overlay's slots can
//! point into log segments that were written after the view was pinned. The view protects those too, because it delays
//! the reuse of every segment that becomes dead while it exists.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use krita_engine::{Direction, Index, PinnedView, ReadError, RetainedMemory, ScanPage, ScanRange, Slot};
use krita_node_machine::spaces::INDEXES;
use krita_proto::keys::successor;

/// The memory overhead of an item of the overlay, besides its key and value.
const ITEM_BYTES: usize = size_of::<(Bytes, Option<Slot>)>();

/// Reads like a [`PinnedView`], whose methods have the same contracts.
pub struct ViewKeys {
    pinned: PinnedView,
    writes: Overlay<Slot>,
    /// The index entries of `writes`. The entries of the values that they replace become stale, which is harmless.
    entries: Overlay<()>,
    overlay_bytes: usize,
}

/// Items that replace those of the pinned view. `None` deletes the key.
type Overlay<T> = BTreeMap<Bytes, Option<T>>;

impl ViewKeys {
    pub(super) fn new(pinned: PinnedView) -> Self {
        Self { pinned, writes: Overlay::new(), entries: Overlay::new(), overlay_bytes: 0 }
    }

    /// Replaces the key's slot. `None` deletes the key.
    pub(super) fn write(&mut self, key: Bytes, slot: Option<Slot>) {
        let inline_bytes =
            slot.as_ref().filter(|slot| slot.extents().is_empty()).map_or(0, Slot::value_length);
        self.overlay_bytes += ITEM_BYTES + key.len() + inline_bytes as usize;
        self.writes.insert(key, slot);
    }

    pub(super) fn insert_index_entry(&mut self, entry: Bytes) {
        self.overlay_bytes += ITEM_BYTES + entry.len();
        self.entries.insert(entry, Some(()));
    }

    /// The entry at which the store was pinned.
    pub fn applied(&self) -> Index {
        self.pinned.applied()
    }

    /// Like [`Self::page`] in ascending order, but no number of tombstones ends the page. It ends at an item, or at the
    /// end of the range.
    pub async fn scan(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        items_max: usize,
    ) -> Result<ScanPage<(Bytes, Slot)>, ReadError> {
        let direction = Direction::Forward;
        let mut page = self.page(ScanRange { start, end, direction }, items_max).await?;
        while page.items.len() < items_max
            && let Some(last) =
                page.examined_to.take_if(|last| page.items.last().is_none_or(|(key, _)| key != last))
        {
            let start = successor(&last);
            // Boxed, so that this rare path does not enlarge the future of every scan.
            let next = Box::pin(
                self.page(ScanRange { start: &start, end, direction }, items_max - page.items.len()),
            )
            .await?;
            page.items.extend(next.items);
            page.examined_to = next.examined_to;
        }
        Ok(page)
    }

    /// The first keys of a range, in its direction.
    pub async fn page(
        &self,
        range: ScanRange<'_>,
        items_max: usize,
    ) -> Result<ScanPage<(Bytes, Slot)>, ReadError> {
        Ok(merge(self.pinned.page(range, items_max).await?, &self.writes, range, items_max))
    }

    /// The slot of each key, in the order of `keys`.
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<Vec<Option<Slot>>, ReadError> {
        let mut slots = self.pinned.get_many(keys).await?;
        for (key, slot) in keys.iter().zip(&mut slots) {
            if let Some(written) = self.writes.get::<[u8]>(key.as_ref()) {
                slot.clone_from(written);
            }
        }
        Ok(slots)
    }

    /// Like [`Self::page`], for the entries of the secondary indexes.
    pub async fn index_entries(
        &self,
        range: ScanRange<'_>,
        items_max: usize,
    ) -> Result<ScanPage<Bytes>, ReadError> {
        let page = self.pinned.space_keys(INDEXES, range, items_max).await?;
        if self.entries.is_empty() {
            return Ok(page);
        }
        let items = page.items.into_iter().map(|entry| (entry, ())).collect();
        let page = merge(ScanPage { items, examined_to: page.examined_to }, &self.entries, range, items_max);
        let items = page.items.into_iter().map(|(entry, ())| entry).collect();
        Ok(ScanPage { items, examined_to: page.examined_to })
    }

    pub(super) fn retained_memory(&self) -> RetainedMemory {
        self.pinned.retained_memory()
    }

    pub(super) fn retained_bytes(&self) -> usize {
        self.pinned.retained_bytes()
    }

    pub(super) fn overlay_bytes(&self) -> usize {
        self.overlay_bytes
    }
}

/// Applies the overlay to the part of `range` that the page has examined.
fn merge<T: Clone>(
    page: ScanPage<(Bytes, T)>,
    overlay: &Overlay<T>,
    range: ScanRange<'_>,
    items_max: usize,
) -> ScanPage<(Bytes, T)> {
    if overlay.is_empty() {
        return page;
    }
    let ScanPage { mut items, mut examined_to } = page;
    let lowest = match (range.direction, &examined_to) {
        (Direction::Backward, Some(last)) => &last[..],
        (Direction::Backward, None) | (Direction::Forward, _) => range.start,
    };
    let is_examined = |key: &[u8]| match (range.direction, &examined_to) {
        (Direction::Forward, Some(last)) => key <= &last[..],
        (Direction::Forward, None) | (Direction::Backward, _) => range.end.is_none_or(|end| key < end),
    };
    let from_lowest = overlay.range::<[u8], _>((Bound::Included(lowest), Bound::Unbounded));
    let written = from_lowest.take_while(|(key, _)| is_examined(key));
    items.retain(|(key, _)| !overlay.contains_key(key));
    items.extend(written.filter_map(|(key, item)| Some((key.clone(), item.clone()?))));
    items.sort_by(|(one, _), (other, _)| match range.direction {
        Direction::Forward => one.cmp(other),
        Direction::Backward => other.cmp(one),
    });
    if items.len() > items_max {
        items.truncate(items_max);
        examined_to = items.last().map(|(key, _)| key.clone());
    }
    ScanPage { items, examined_to }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads the keys from `b` up to `h` in pages of `items_max`, as a caller of `page` would.
    fn read(stored: &str, overlay: &Overlay<char>, direction: Direction, items_max: usize) -> String {
        let (mut start, mut end, mut found) = (Bytes::from("b"), Bytes::from("h"), String::new());
        loop {
            let items = stored.bytes().map(|key| (Bytes::from(vec![key]), char::from(key)));
            let mut items: Vec<_> = items.filter(|(key, _)| start <= *key && *key < end).collect();
            if direction == Direction::Backward {
                items.reverse();
            }
            items.truncate(items_max);
            let examined_to = items.last().filter(|_| items.len() == items_max).map(|(key, _)| key.clone());
            let range = ScanRange { start: &start, end: Some(&end), direction };
            let page = merge(ScanPage { items, examined_to }, overlay, range, items_max);
            assert!(page.items.len() <= items_max);
            found.extend(page.items.iter().map(|(_, value)| *value));
            match (page.examined_to, direction) {
                (None, _) => return found,
                (Some(last), Direction::Forward) => start = successor(&last),
                (Some(last), Direction::Backward) => end = last,
            }
        }
    }

    #[test]
    fn overlay_inserts_replaces_and_deletes_keys_at_every_page_size() {
        let writes = [
            ("a", Some('A')),
            ("b", Some('B')),
            ("c", None),
            ("e", Some('E')),
            ("g", Some('G')),
            ("h", Some('H')),
        ];
        let overlay: Overlay<char> =
            writes.into_iter().map(|(key, value)| (Bytes::from(key), value)).collect();
        for items_max in 1..=7 {
            assert_eq!(read("acdefh", &overlay, Direction::Forward, items_max), "BdEfG", "{items_max}");
            assert_eq!(read("acdefh", &overlay, Direction::Backward, items_max), "GfEdB", "{items_max}");
        }
    }

    #[test]
    fn empty_range_gets_nothing_from_the_overlay() {
        let overlay = Overlay::from([(Bytes::from("c"), Some('C'))]);
        for direction in [Direction::Forward, Direction::Backward] {
            let range = ScanRange { start: b"c", end: Some(b"b"), direction };
            assert_eq!(merge(ScanPage::default(), &overlay, range, 5), ScanPage::default());
        }
    }
}
