//! How far a shard has read its part of a query, and the keys that are nominated next. Plain data.
//!
//! Every way of reading a shard nominates keys in the order of their sort keys, and nominates every match. So they all
//! share one position: once any of them has reached a sort key, all matches up to it are known.

use std::cmp::Ordering;

use bytes::Bytes;
use krita_engine::Direction;
use krita_json::TermKind;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::Stamp;
use krita_node_request::range::position::Position;
use krita_node_request::range::query::Query;
use krita_proto::keys::successor;

/// The memory that a nominated key takes, besides its bytes.
pub(super) const NOMINEE_BYTES: usize = size_of::<Nominee>();

/// A key that may match at this sort key. Its value decides.
pub(super) struct Nominee {
    /// In an ordered query, a term and then the key; otherwise only the key.
    pub(super) sort_key: Bytes,
    pub(super) term_bytes: usize,
    /// The stamp of the key's entry, if the key matches at this sort key for as long as it has that stamp.
    pub(super) stamp: Option<Stamp>,
    /// Whether the key was already counted as examined when its entry was read.
    pub(super) is_counted: bool,
}

/// A borrowed sort key.
#[derive(Clone, Copy)]
pub(super) struct SortKey<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) term_bytes: usize,
}

/// A position among the sort keys of one round.
#[derive(Clone)]
pub(super) struct Progress {
    direction: Direction,
    bounds: KeyRange,
    /// Empty at the start. No sort key is empty.
    reached: Vec<u8>,
    /// Sort keys that the part has already examined in this view, and need not examine again. Sorted.
    settled: Vec<Bytes>,
}

impl Nominee {
    pub(super) fn new(term: &[u8], key: Bytes) -> Self {
        let sort_key = if term.is_empty() { key } else { [term, &key[..]].concat().into() };
        Self { sort_key, term_bytes: term.len(), stamp: None, is_counted: false }
    }

    pub(super) fn counted(self) -> Self {
        Self { is_counted: true, ..self }
    }

    pub(super) fn term(&self) -> &[u8] {
        self.borrowed().term()
    }

    pub(super) fn key(&self) -> &[u8] {
        self.borrowed().key()
    }

    pub(super) fn borrowed(&self) -> SortKey<'_> {
        SortKey { bytes: &self.sort_key, term_bytes: self.term_bytes }
    }
}

impl<'a> SortKey<'a> {
    pub(super) fn term(self) -> &'a [u8] {
        &self.bytes[..self.term_bytes]
    }

    pub(super) fn key(self) -> &'a [u8] {
        &self.bytes[self.term_bytes..]
    }

    /// Whether the key belongs at this sort key, given its value.
    pub(super) fn is_current(self, query: &Query, terms: TermKind, value: &[u8]) -> bool {
        let is_current =
            |field| terms.term_of(value, field).is_some_and(|term| term.as_bytes() == self.term());
        query.order_by.as_ref().is_none_or(is_current)
    }
}

impl Progress {
    /// Starts at the sort keys that follow `after`, up to and including `until`.
    pub(super) fn new(direction: Direction, after: &Position, until: &Position) -> Self {
        let (after, until) = (after.to_wire(), until.to_wire());
        let beyond = |sort_key: Bytes| if sort_key.is_empty() { sort_key } else { successor(&sort_key) };
        let bounds = match direction {
            Direction::Forward => KeyRange { start: beyond(after), end: beyond(until) },
            Direction::Backward => KeyRange { start: until, end: after },
        };
        Self { direction, bounds, reached: Vec::new(), settled: Vec::new() }
    }

    /// Leaves out these sort keys, at which nothing matches.
    pub(super) fn without(self, mut settled: Vec<Bytes>) -> Self {
        settled.sort_unstable();
        Self { settled, ..self }
    }

    pub(super) fn direction(&self) -> Direction {
        self.direction
    }

    /// The sort keys that are still to be read. The range may be empty.
    pub(super) fn rest(&self) -> KeyRange {
        let mut rest = self.bounds.clone();
        if !self.reached.is_empty() {
            continue_after(self.direction, &mut rest, Bytes::copy_from_slice(&self.reached));
        }
        rest
    }

    /// Whether the sort key is in [`Self::rest`], and is not left out.
    pub(super) fn is_ahead(&self, sort_key: &[u8]) -> bool {
        self.bounds.contains(sort_key) && !self.has_reached(sort_key) && !self.is_left_out(sort_key)
    }

    pub(super) fn is_left_out(&self, sort_key: &[u8]) -> bool {
        self.settled.binary_search_by(|settled| settled[..].cmp(sort_key)).is_ok()
    }

    pub(super) fn has_reached(&self, sort_key: &[u8]) -> bool {
        !self.reached.is_empty() && self.compare(&self.reached, sort_key).is_ge()
    }

    pub(super) fn advance(&mut self, sort_key: &[u8]) {
        debug_assert!(self.is_ahead(sort_key));
        sort_key.clone_into(&mut self.reached);
    }

    /// Compares two sort keys in the query's order.
    pub(super) fn compare(&self, one: &[u8], other: &[u8]) -> Ordering {
        match self.direction {
            Direction::Forward => one.cmp(other),
            Direction::Backward => other.cmp(one),
        }
    }

    /// Sorts nominees into the query's order. A key can have several entries, but remains once for each sort key.
    pub(super) fn sort(&self, nominees: &mut Vec<Nominee>) {
        nominees.sort_unstable_by(|one, other| self.compare(&one.sort_key, &other.sort_key));
        nominees.dedup_by(|one, other| one.sort_key == other.sort_key);
    }
}

/// Removes everything up to and including `last` from a range that is read in this direction.
pub(super) fn continue_after(direction: Direction, range: &mut KeyRange, last: Bytes) {
    match direction {
        Direction::Forward => range.start = successor(&last),
        Direction::Backward => range.end = last,
    }
}
