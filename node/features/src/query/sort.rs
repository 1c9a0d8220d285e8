//! Collects all keys of a narrow range, and sorts them into the query's order.
//!
//! Sorting pays only if the range is small, and it yields nothing until the whole range is read. So it gets a budget,
//! and stops when that is spent.

use bytes::Bytes;
use krita_engine::{Direction, HeldEntry, Space};
use krita_json::{OrderedFilter, Path, TermKind};
use krita_net::Reservation;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::spaces::INDEXES;
use krita_node_request::range::planning::IndexRead;
use krita_node_request::range::query::Query;
use krita_node_shard::replica::reads::Stopped;
use krita_runtime::Instant;

use crate::query::progress::{NOMINEE_BYTES, Nominee, Progress, continue_after};
use crate::query::stream::{FREE_SEEKS_MAX, with_prefix};
use crate::query::view_reader::{LOOKUPS_MAX, ViewReader};

/// The fewest items in one read of a range whose size is unknown.
const CHUNK_MIN: usize = 4;

/// Ranges of keys or index entries that contain all matches, in no useful order.
pub(super) struct Sortable<'a> {
    /// The index, and the length of what precedes its compound terms. `None`: the ranges are of data keys.
    index: Option<(&'a IndexRead, usize)>,
    ranges: Vec<KeyRange>,
}

/// One attempt to sort.
pub(super) struct Sorter<'a> {
    pub(super) reader: &'a ViewReader<'a>,
    pub(super) query: &'a Query,
    pub(super) terms: TermKind,
    pub(super) keys: &'a KeyRange,
    pub(super) progress: &'a Progress,
    /// The most items to read from each range.
    pub(super) budget: usize,
    pub(super) bytes_max: usize,
    /// Grows with the keys. The caller holds it for as long as the result.
    pub(super) memory: Reservation,
    pub(super) stop_at: Instant,
    /// The items that have been read.
    pub(super) examined: usize,
}

pub(super) enum Sorted<'a> {
    /// All remaining matches are among the nominees, which come from this index.
    Done(Option<&'a IndexRead>, Vec<Nominee>),
    OverBudget,
    /// Other work holds the memory, so a later attempt may succeed.
    MemoryBusy,
    /// Memory or time did not suffice, so a larger budget will not help.
    TooLarge,
}

/// A range that is being read.
struct Collection<'s, 'a> {
    sortable: &'s Sortable<'a>,
    /// What is left to read, the next range last.
    ranges: Vec<KeyRange>,
    estimate: usize,
    read: usize,
    found: Vec<Nominee>,
}

impl<'a> Sortable<'a> {
    pub(super) fn of_keys(keys: &KeyRange) -> Self {
        Self { index: None, ranges: vec![keys.clone()] }
    }

    /// `prefix` precedes the compound terms of the index.
    pub(super) fn of_index(index: &'a IndexRead, prefix: &[u8], keys: &KeyRange) -> Self {
        // Only the entries of a single compound term are in key order, and can be narrowed to `keys`.
        let is_single = index.access.fixed == index.fields.paths().len();
        let ranges = index.access.ranges.iter().map(|range| match is_single {
            true => with_prefix(&[prefix, &range.start[..]].concat(), keys),
            false => with_prefix(
                prefix,
                &KeyRange { start: range.start.clone().into(), end: range.end.clone().into() },
            ),
        });
        Self { index: Some((index, prefix.len())), ranges: ranges.collect() }
    }

    /// A low estimate of the work to collect the keys, up to `items_max`.
    pub(super) fn estimate(&self, reader: &ViewReader<'_>, items_max: usize) -> usize {
        let seeks = (self.ranges.len() * self.seek_cost()).min(items_max);
        seeks + reader.estimate(self.space(), &self.ranges, items_max - seeks)
    }

    pub(super) fn into_ranges(self) -> Vec<KeyRange> {
        self.ranges
    }

    fn space(&self) -> Space {
        if self.index.is_some() { INDEXES } else { Space::DATA }
    }

    fn seek_cost(&self) -> usize {
        usize::from(self.ranges.len() > FREE_SEEKS_MAX)
    }

    fn key_of<'k>(&self, item: &'k [u8]) -> Option<&'k [u8]> {
        match self.index {
            Some((index, prefix_bytes)) => Some(index.fields.split(&item[prefix_bytes..])?.1),
            None => Some(item),
        }
    }
}

impl Collection<'_, '_> {
    /// The least that the whole range costs, as far as is known.
    fn cost(&self) -> usize {
        self.estimate.max(self.read)
    }
}

impl Sorter<'_> {
    /// Sorts the smallest of the candidates, each of which comes with its estimate. It always continues with the one
    /// that seems cheapest, so exact estimates waste nothing, and useless ones lead to an even race.
    pub(super) async fn run<'a>(
        &mut self,
        candidates: &[(&Sortable<'a>, usize)],
    ) -> Result<Sorted<'a>, Stopped> {
        let mut collections = Vec::with_capacity(candidates.len());
        for &(sortable, estimate) in candidates {
            let ranges = sortable.ranges.clone();
            collections.push(Collection { sortable, ranges, estimate, read: 0, found: Vec::new() });
        }
        let mut bytes = 0;
        loop {
            let cheapest =
                collections.iter_mut().filter(|it| it.cost() < self.budget).min_by_key(|it| it.cost());
            let Some(collection) = cheapest else { return Ok(Sorted::OverBudget) };
            bytes += self.collect(collection).await?;
            if collection.ranges.is_empty() {
                let index = collection.sortable.index.map(|(index, _)| index);
                let mut found = std::mem::take(&mut collection.found);
                drop(collections);
                self.progress.sort(&mut found);
                self.reader.slice.charge_keys(found.len() / 4);
                return match &self.query.order_by {
                    Some(field) => self.sort_by_field(index, field, &found).await,
                    None => Ok(Sorted::Done(index, found)),
                };
            }
            if bytes > self.bytes_max || self.reader.now() >= self.stop_at {
                return Ok(Sorted::TooLarge);
            }
            if !self.memory.try_resize(bytes) {
                return Ok(Sorted::MemoryBusy);
            }
        }
    }

    /// Reads the next chunk of a collection. Returns the memory that its keys take.
    async fn collect(&mut self, collection: &mut Collection<'_, '_>) -> Result<usize, Stopped> {
        let Collection { sortable, ranges, estimate, read, found } = collection;
        let Some(mut range) = ranges.pop() else { return Ok(0) };
        // One more than the estimate shows that the range has ended.
        let wanted =
            (*estimate + 1).saturating_sub(*read).max(*read / 8).max(CHUNK_MIN).min(self.budget - *read);
        let chunk = self.reader.read(sortable.space(), &range, Direction::Forward, wanted).await?;
        let work = chunk.items.len() + chunk.skipped + sortable.seek_cost();
        *read += work;
        self.examined += work;
        let mut bytes = 0;
        for key in chunk.items.iter().filter_map(|(item, _)| sortable.key_of(item)) {
            // The part has counted such a key before.
            self.examined -= usize::from(self.progress.is_left_out(key));
            if self.keys.contains(key) && (self.query.order_by.is_some() || self.progress.is_ahead(key)) {
                // The key is copied, so that it pins no block.
                found.push(Nominee::new(&[], Bytes::copy_from_slice(key)).counted());
                bytes += key.len() + NOMINEE_BYTES;
            }
        }
        if let Some((last, _)) = chunk.items.last().filter(|_| !chunk.is_last) {
            continue_after(Direction::Forward, &mut range, last.clone());
            ranges.push(range);
        }
        Ok(bytes)
    }

    /// Reads the values of the keys, and sorts those that match.
    async fn sort_by_field<'a>(
        &mut self,
        index: Option<&'a IndexRead>,
        field: &Path,
        found: &[Nominee],
    ) -> Result<Sorted<'a>, Stopped> {
        let ordered = OrderedFilter::new(self.query.filter.as_ref(), field, self.terms);
        let term_of_match = |value: &[u8]| ordered.term_of_match(value);
        let (mut matches, mut bytes) = (Vec::new(), 0);
        let found_bytes = self.memory.bytes();
        for group in found.chunks(LOOKUPS_MAX) {
            if bytes > self.bytes_max || self.reader.now() >= self.stop_at {
                return Ok(Sorted::TooLarge);
            }
            if !self.memory.try_resize(found_bytes + bytes) {
                return Ok(Sorted::MemoryBusy);
            }
            let keys: Vec<&[u8]> = group.iter().map(Nominee::key).collect();
            for (nominee, entry) in group.iter().zip(self.reader.entries(&keys).await?) {
                let (key, Some(slot)) = (nominee.key(), entry.as_ref().and_then(HeldEntry::slot)) else {
                    self.reader.record_miss(nominee.key());
                    continue;
                };
                if !self.reader.is_visible(key, slot)? {
                    continue;
                }
                let term = self.reader.with_value(key, slot, self.query.filter_bytes, term_of_match).await?;
                if term.is_none() {
                    self.reader.record_miss(key);
                }
                let nominee =
                    term.map(|term| Nominee::new(term.as_bytes(), nominee.sort_key.clone()).counted());
                if let Some(nominee) = nominee.filter(|nominee| self.progress.is_ahead(&nominee.sort_key)) {
                    bytes += nominee.sort_key.len() + NOMINEE_BYTES;
                    matches.push(nominee);
                }
            }
        }
        self.progress.sort(&mut matches);
        Ok(Sorted::Done(index, matches))
    }
}
