//! Nominates a shard's keys in the query's order, by a scan or by following an index.
//!
//! A *segment* is one range of keys or entries. A *lane* reads segments that follow one another in the query's order.
//! A *stream* merges lanes: `status in (1, 2)`, ordered by `created`, has one lane for each status.
//!
//! A stream has no position of its own. It skips whatever another stream has already covered.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Buf as _, Bytes};
use krita_engine::{Direction, Space};
use krita_json::{IndexFields, Path, RangeOrder, Term, TermRange};
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::spaces::INDEXES;
use krita_node_request::range::planning::IndexRead;
use krita_node_request::range::position::Position;
use krita_node_shard::replica::reads::Stopped;
use krita_proto::keys::prefix_end;

use crate::query::progress::{NOMINEE_BYTES, Nominee, Progress, continue_after};
use crate::query::view_reader::ViewReader;

/// With more ranges than this, each seek counts as one examined entry.
pub(super) const FREE_SEEKS_MAX: usize = 8;

/// The memory for sorting the keys that share a term: for a whole stream, and at least for each lane.
const TIES_BYTES_MAX: usize = 1 << 20;
const LANE_TIES_BYTES_MIN: usize = 8 << 10;

pub(super) struct Stream<'a> {
    lanes: Vec<Lane<'a>>,
    /// The lanes that must read before the next nominee is known.
    empty: Vec<usize>,
    /// The other unfinished lanes, by their first nominee.
    ready: BTreeSet<(Position, usize)>,
    seek_cost: usize,
}

/// The next nominees, of which there may be none yet.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) nominees: Vec<Nominee>,
    /// The work that the nominees do not account for, in keys.
    pub(super) overhead: usize,
}

struct Lane<'a> {
    /// What is left to read, in the query's order.
    segments: VecDeque<Segment<'a>>,
    nominees: VecDeque<Nominee>,
    /// Nominees with one term, which wait until all others with that term have been read.
    ties: Vec<Nominee>,
    ties_bytes: usize,
    ties_bytes_max: usize,
    /// The number of items read so far. The next read is at least as large.
    read: usize,
}

/// Items that consist of `prefix` and a suffix.
struct Segment<'a> {
    space: Space,
    prefix: Vec<u8>,
    /// The suffixes that are left to read.
    suffixes: KeyRange,
    layout: Layout<'a>,
    /// See [`IndexRead::is_exact`].
    is_exact: bool,
}

enum Layout<'a> {
    /// The suffix is a key. Its sort key is this term, which is empty in key order, followed by the key.
    Key { term: Vec<u8> },
    /// The suffix is a sort key: a term and a key.
    SortKey,
    /// The suffix is the term of the order, the terms of further fields, and a key. The compound term starts at byte
    /// `compound_at` of the entry.
    Tied { fields: &'a IndexFields, compound_at: usize },
}

impl<'a> Stream<'a> {
    /// Stands for the scan in a race. Only its estimate is used, because the scan lends its keys and needs no nominees.
    pub(super) fn of_keys(keys: &KeyRange) -> Self {
        Self::new(vec![VecDeque::from([Segment::of_keys(Vec::new(), keys)])], 0)
    }

    /// Follows an index that [follows the order](IndexRead::follows_order). `prefix` precedes its compound terms.
    pub(super) fn of_index(
        index: &'a IndexRead,
        prefix: &[u8],
        order_by: Option<&Path>,
        keys: &KeyRange,
        direction: Direction,
    ) -> Self {
        let ranges = &index.access.ranges;
        let mut segments: Vec<_> =
            ranges.iter().map(|range| Segment::of_range(index, prefix, range, order_by, keys)).collect();
        if direction == Direction::Backward {
            segments.reverse();
        }
        // The ranges of an index with further fields can share a term of the order, so they cannot simply be chained.
        let lanes = match index.access.sequential && !shares_terms(index, order_by) {
            true => vec![segments.into()],
            false => segments.into_iter().map(|segment| VecDeque::from([segment])).collect(),
        };
        Self::new(lanes, usize::from(ranges.len() > FREE_SEEKS_MAX))
    }

    fn new(lanes: Vec<VecDeque<Segment<'a>>>, seek_cost: usize) -> Self {
        let ties_bytes_max = (TIES_BYTES_MAX / lanes.len().max(1)).max(LANE_TIES_BYTES_MIN);
        let lane = |segments| Lane {
            segments,
            nominees: VecDeque::new(),
            ties: Vec::new(),
            ties_bytes: 0,
            ties_bytes_max,
            read: 0,
        };
        let empty = (0..lanes.len()).collect();
        Self { lanes: lanes.into_iter().map(lane).collect(), empty, ready: BTreeSet::new(), seek_cost }
    }

    /// Whether the stream has nominated everything, which completes the shard's part.
    pub(super) fn is_finished(&self) -> bool {
        self.empty.is_empty() && self.ready.is_empty()
    }

    /// Records that the scan has reached the end of the keys.
    pub(super) fn finish(&mut self) {
        self.empty.clear();
    }

    /// A low estimate of the items that are left, up to `items_max`.
    pub(super) fn estimate(&self, reader: &ViewReader<'_>, progress: &Progress, items_max: usize) -> usize {
        let rest = progress.rest();
        let segments = self.lanes.iter().flat_map(|lane| &lane.segments);
        segments.fold(0, |items, segment| {
            let range = segment.items_within(&rest).filter(|_| items < items_max);
            items + reader.estimate(segment.space, range.as_slice(), items_max - items)
        })
    }

    /// Returns up to `count` nominees, after at most one read of the view. `expected` is the number that the caller
    /// expects to need in all.
    pub(super) async fn next(
        &mut self,
        reader: &ViewReader<'_>,
        progress: &Progress,
        keys: &KeyRange,
        count: usize,
        expected: usize,
    ) -> Result<Batch, Stopped> {
        let mut batch = Batch::default();
        if let Some(number) = self.empty.pop() {
            let share = expected.div_ceil(self.lanes.len());
            let overhead = self.lanes[number].fill(reader, progress, keys, count, share).await?;
            batch.overhead = overhead.map_or(0, |overhead| overhead + self.seek_cost);
            self.enqueue(number, progress);
        }
        while self.empty.is_empty() && batch.nominees.len() < count {
            let Some((_, number)) = self.ready.pop_first() else { break };
            let other = self.ready.first().map(|(position, _)| position.to_wire());
            let is_next = |nominee: &Nominee| {
                other.as_ref().is_none_or(|other| progress.compare(&nominee.sort_key, other).is_le())
            };
            let nominees = &mut self.lanes[number].nominees;
            batch.nominees.reserve(nominees.len().min(count - batch.nominees.len()));
            while batch.nominees.len() < count && nominees.front().is_some_and(is_next) {
                batch.nominees.extend(nominees.pop_front().filter(|it| progress.is_ahead(&it.sort_key)));
            }
            self.enqueue(number, progress);
        }
        Ok(batch)
    }

    fn enqueue(&mut self, number: usize, progress: &Progress) {
        let lane = &self.lanes[number];
        match lane.nominees.front() {
            Some(first) => {
                self.ready.insert((Position::after(progress.direction(), first.sort_key.clone()), number));
            }
            None if lane.segments.is_empty() => {}
            None => self.empty.push(number),
        }
    }
}

impl Lane<'_> {
    /// Reads the next chunk. Returns its overhead, or `None` if there was nothing to read.
    async fn fill(
        &mut self,
        reader: &ViewReader<'_>,
        progress: &Progress,
        keys: &KeyRange,
        count: usize,
        expected: usize,
    ) -> Result<Option<usize>, Stopped> {
        let Some(mut segment) = self.segments.pop_front() else { return Ok(None) };
        let Some(range) = segment.items_within(&progress.rest()) else {
            self.release_ties(progress);
            return Ok(None);
        };
        let is_tied = matches!(segment.layout, Layout::Tied { .. });
        // Tied entries count as soon as they are read, so they are not read ahead. One more ends the last group.
        let wanted =
            if is_tied { count.min(expected).max(self.ties.len() / 8) + 1 } else { expected.max(self.read) };
        let chunk = reader.read(segment.space, &range, progress.direction(), wanted).await?;
        let overhead = chunk.skipped + if is_tied { chunk.items.len() } else { 0 };
        self.read += chunk.items.len();
        if let Some((last, _)) = chunk.items.last() {
            continue_after(progress.direction(), &mut segment.suffixes, last.slice(segment.prefix.len()..));
        }
        self.nominees.reserve(chunk.items.len());
        for (item, stamp) in chunk.items {
            // An entry cannot be malformed, because it has a checksum.
            let Some(nominee) = segment.nominee(item) else { continue };
            let nominee = Nominee { stamp: stamp.filter(|_| segment.is_exact), ..nominee };
            if !is_tied {
                self.nominees.push_back(nominee);
                continue;
            }
            if self.ties.last().is_some_and(|tie| tie.term() != nominee.term()) {
                self.release_ties(progress);
            }
            self.ties_bytes += nominee.sort_key.len() + NOMINEE_BYTES;
            self.ties.push(nominee.counted());
        }
        if chunk.is_last {
            self.release_ties(progress);
        } else if let Some(tie) = self.ties.last().filter(|_| self.ties_bytes > self.ties_bytes_max) {
            // Too many keys share this term to sort them. A scan finds them in key order.
            let term = tie.term().to_vec();
            match progress.direction() {
                Direction::Forward => segment.suffixes.start = prefix_end(&term),
                Direction::Backward => segment.suffixes.end = term.clone().into(),
            }
            (self.ties, self.ties_bytes) = (Vec::new(), 0);
            self.segments.push_front(segment);
            self.segments.push_front(Segment::of_keys(term, keys));
        } else {
            self.segments.push_front(segment);
        }
        Ok(Some(overhead))
    }

    fn release_ties(&mut self, progress: &Progress) {
        progress.sort(&mut self.ties);
        self.nominees.extend(self.ties.drain(..));
        self.ties_bytes = 0;
    }
}

impl<'a> Segment<'a> {
    fn of_keys(term: Vec<u8>, keys: &KeyRange) -> Self {
        Self {
            space: Space::DATA,
            prefix: Vec::new(),
            suffixes: keys.clone(),
            layout: Layout::Key { term },
            is_exact: false,
        }
    }

    fn of_range(
        index: &'a IndexRead,
        prefix: &[u8],
        range: &TermRange,
        order_by: Option<&Path>,
        keys: &KeyRange,
    ) -> Self {
        let (IndexRead { fields, access, .. }, is_exact) = (index, index.is_exact);
        if access.fixed == fields.paths().len() {
            let term = order_by.and_then(|path| fields.field_term(&range.start, path));
            let layout = Layout::Key { term: term.unwrap_or_default().to_vec() };
            let prefix = [prefix, &range.start[..]].concat();
            return Self { space: INDEXES, prefix, suffixes: keys.clone(), layout, is_exact };
        }
        // The fields before that of the order are fixed, so both bounds start with their terms or overflow markers.
        let earlier = fields.paths().iter().take_while(|path| Some(*path) != order_by);
        let fixed_bytes = earlier
            .fold(0, |bytes, _| bytes + Term::split(&range.start[bytes..]).map_or(1, |(term, _)| term.len()));
        let suffix = |bound: &[u8]| Bytes::copy_from_slice(&bound[fixed_bytes..]);
        let layout = match access.order == RangeOrder::FieldThenOthers {
            true => Layout::Tied { fields, compound_at: prefix.len() },
            false => Layout::SortKey,
        };
        Self {
            space: INDEXES,
            prefix: [prefix, &range.start[..fixed_bytes]].concat(),
            suffixes: KeyRange { start: suffix(&range.start), end: suffix(&range.end) },
            layout,
            is_exact,
        }
    }

    /// The items that are left, and that can have one of these sort keys.
    fn items_within(&self, sort_keys: &KeyRange) -> Option<KeyRange> {
        let suffixes = match &self.layout {
            Layout::Key { term } => {
                let with_term = KeyRange { start: term.clone().into(), end: prefix_end(term) };
                let KeyRange { start, end } = with_term.intersection(sort_keys)?;
                let end = if end.starts_with(term) { end.slice(term.len()..) } else { Bytes::new() };
                KeyRange { start: start.slice(term.len()..), end }
            }
            Layout::SortKey => sort_keys.clone(),
            // The keys of one term are in no useful order, so each bound widens to its whole term.
            Layout::Tied { .. } => {
                let KeyRange { start, end } = sort_keys;
                KeyRange {
                    start: Term::split(start)
                        .map_or_else(|| start.clone(), |(term, _)| start.slice_ref(term)),
                    end: Term::split(end).map_or_else(|| end.clone(), |(term, _)| prefix_end(term)),
                }
            }
        };
        Some(with_prefix(&self.prefix, &suffixes.intersection(&self.suffixes)?))
    }

    fn nominee(&self, item: Bytes) -> Option<Nominee> {
        let into_suffix = |mut item: Bytes| {
            item.advance(self.prefix.len());
            item
        };
        Some(match &self.layout {
            Layout::Key { term } => Nominee::new(term, into_suffix(item)),
            Layout::SortKey => {
                let suffix = into_suffix(item);
                Nominee { term_bytes: Term::split(&suffix)?.0.len(), ..Nominee::new(&[], suffix) }
            }
            Layout::Tied { fields, compound_at } => {
                let (_, key) = fields.split(&item[*compound_at..])?;
                Nominee::new(Term::split(&item[self.prefix.len()..])?.0, item.slice_ref(key))
            }
        })
    }
}

/// Whether several ranges can have the same term of the order, and differ only in a later field.
fn shares_terms(index: &IndexRead, order_by: Option<&Path>) -> bool {
    index.fields.paths()[..index.access.fixed].iter().any(|path| Some(path) == order_by)
        && index.access.restricted > index.access.fixed
}

/// The items that consist of `prefix` and a suffix in the range.
pub(super) fn with_prefix(prefix: &[u8], suffixes: &KeyRange) -> KeyRange {
    if prefix.is_empty() {
        return suffixes.clone();
    }
    let item = |suffix: &[u8]| Bytes::from([prefix, suffix].concat());
    let end = if suffixes.end.is_empty() { prefix_end(prefix) } else { item(&suffixes.end) };
    KeyRange { start: item(&suffixes.start), end }
}
