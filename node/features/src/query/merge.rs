//! Builds one page of a query from the parts of its sources, and decides what to request next. A state machine without
//! I/O. A *source* is one hash range of the page's plan, or several that one node merges. Sources are numbered from 1.
//!
//! Each source reports up to which position it has examined its keys. The lowest such position is the *frontier*: every
//! match up to it is known, so it can go into the page. Later matches wait in a buffer, and are dropped with the page.
//!
//! Three cases read a part of a source again, by moving that source's position back:
//!
//! - A source omits a value that exceeds its share of the page. It is fetched alone once it is next in order, so the
//!   buffer never holds a large value of every source.
//! - A source's count covers everything between two positions. If the page ends between them, the source counts again,
//!   up to the end of the page.
//! - Some of a node's shards fail, and become sources of their own. The node's buffered matches include theirs.
//!
//! The partial result of an aggregation travels with the count of the same keys.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use krita_engine::Direction;
use krita_json::{TERM_BYTES_MAX, Term};
use krita_node_failure::Failure;
use krita_node_request::range::position::Position;
use krita_node_request::range::query::Query;
use krita_proto::keys::prefix_end;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::v1::{self, QueryOutput};
use prost::Message as _;

/// The bounds on the keys that a shard examines in one round: enough to be worth the request, but few enough that the
/// shards stay close to the frontier.
const EXAMINED_MIN: usize = 64;
pub(super) const EXAMINED_MAX: usize = 4_096;

/// The keys that all shards together examine in one round.
const ROUND_EXAMINED_MAX: usize = 256 * 1_024;

/// A shard's share of a page is at least this many bytes.
const SHARD_BYTES_MIN: usize = 4 << 10;

/// The largest share of one source. It is less than a whole page, so that larger values are omitted: the largest value
/// fits into a frame only on its own.
const SHARD_BYTES_MAX: usize = PAGE_BYTES_MAX - 1;

/// A node's share of a page is at least this many bytes.
const NODE_BYTES_MIN: usize = 64 << 10;

/// The most keys per shard that a node examines for one request.
pub(super) const NODE_EXAMINED_MAX: usize = 64 * 1_024;

/// The most counts per source that are buffered until the frontier reaches them.
const COUNTS_MAX: usize = 2;

/// The state of one page.
pub(super) struct Merge {
    direction: Direction,
    output: QueryOutput,
    level: Level,
    items_max: usize,
    /// The size of the page. If it is less than [`PAGE_BYTES_MAX`], a larger value is omitted and ends the page.
    bytes_max: usize,
    sources: Vec<Source>,
    /// The buffered items and counts, keyed by position (for a count, its end) and by source.
    buffer: BTreeMap<(Position, u32), Buffered>,
    phase: Phase,
    start: Position,
    /// The page covers `start..position`, and `position <= until`.
    position: Position,
    until: Position,
    page: v1::QueryReply,
    /// In an ordered query, the term of each item of the page.
    terms: Vec<Bytes>,
    page_bytes: usize,
    /// The matches that the sources have returned, for the estimate of the filter's selectivity.
    matches: u64,
    /// The partial results of the counts that have entered the page, until [`Merge::take_partials`].
    partials: Vec<v1::Aggregates>,
    /// The next [`Merge::close`] first lets the slower sources catch up, so that the faster ones repeat no work.
    may_catch_up: bool,
}

/// What the sources of a merge are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Level {
    Shards,
    /// Nodes, each of which merges some shards. A further round costs more, so their limits are more generous.
    Nodes,
}

/// The next requests.
pub(super) struct Round {
    /// Each source with the position after which it continues.
    pub(super) sources: Vec<(u32, Position)>,
    pub(super) until: Position,
    pub(super) limits: Limits,
}

/// Bounds one source's part of a round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) items_max: usize,
    /// The part ends with the item that reaches this size. A larger value is omitted, unless the limit is a whole page.
    pub(super) bytes_max: usize,
    /// The keys to examine per shard.
    pub(super) examined_max: usize,
}

struct Source {
    /// Every match up to this position is in the page or in the buffer. It is not before the page's position, except
    /// while the source repeats a count.
    examined_to: Position,
    /// The number of hash ranges that the source reads; at least 1.
    shard_count: usize,
}

enum Phase {
    Reading,
    /// The omitted value at this position is being fetched.
    Fetching(Position),
    /// The page ends at `position`.
    Closing,
}

struct Buffered {
    /// The source has no other match between this position and the entry's own.
    after: Position,
    content: Content,
}

enum Content {
    Item(v1::ScanItem),
    Count(u64, Option<v1::Aggregates>),
}

impl Merge {
    /// Starts a page after `start`. `shard_counts` has the number of hash ranges of each source.
    pub(super) fn new(
        direction: Direction,
        output: QueryOutput,
        items_max: usize,
        start: Position,
        level: Level,
        shard_counts: impl IntoIterator<Item = usize>,
    ) -> Self {
        let source = |shard_count| Source { examined_to: start.clone(), shard_count };
        let sources = shard_counts.into_iter().map(source).collect();
        Self {
            direction,
            output,
            level,
            items_max,
            bytes_max: PAGE_BYTES_MAX,
            sources,
            buffer: BTreeMap::new(),
            phase: Phase::Reading,
            position: start.clone(),
            start,
            until: Position::End,
            page: v1::QueryReply::default(),
            terms: Vec::new(),
            page_bytes: 0,
            matches: 0,
            partials: Vec::new(),
            may_catch_up: false,
        }
    }

    /// Restricts the page, so that it can be a node's part of a larger one. `until` must be after the start.
    pub(super) fn within(self, until: Position, bytes_max: usize) -> Self {
        Self { until, bytes_max: bytes_max.clamp(1, PAGE_BYTES_MAX), ..self }
    }

    /// Makes the first [`Merge::close`] take one more round, if the query's counts are expensive to repeat.
    pub(super) fn for_query(self, query: &Query) -> Self {
        Self { may_catch_up: query.aggregation.is_some(), ..self }
    }

    /// Plans the next round. Returns `None` if the page is complete.
    pub(super) fn next_round(&self) -> Option<Round> {
        let (until, mut limits) = match &self.phase {
            Phase::Reading => (self.until.clone(), self.limits()),
            Phase::Fetching(at) => {
                (at.clone(), Limits { items_max: 1, bytes_max: self.bytes_max, examined_max: EXAMINED_MAX })
            }
            Phase::Closing => (self.position.clone(), self.limits()),
        };
        let mut buffered = vec![(0, 0); self.sources.len()];
        for ((_, number), entry) in &self.buffer {
            let (entries, bytes) = &mut buffered[*number as usize - 1];
            *entries += 1;
            *bytes += match &entry.content {
                Content::Item(item) if item.omitted => limits.bytes_max,
                Content::Item(item) => item_bytes(item),
                Content::Count(..) => 0,
            };
        }
        let is_reading = matches!(self.phase, Phase::Reading);
        let asked = (1..).zip(&self.sources).zip(buffered).filter(|((_, source), (entries, bytes))| {
            let has_space = *entries < limits.items_max && *bytes < limits.bytes_max;
            source.examined_to < until && (has_space || !is_reading)
        });
        let asked: Vec<(u32, &Source)> = asked.map(|(numbered, _)| numbered).collect();
        if asked.is_empty() {
            return None;
        }
        if is_reading {
            // If the next keys are concentrated on a few sources, those must supply all of the missing items.
            limits.items_max = self.items_max_among(asked.iter().map(|(_, source)| source.shard_count));
        }
        let sources =
            asked.into_iter().map(|(number, source)| (number, source.examined_to.clone())).collect();
        Some(Round { sources, until, limits })
    }

    /// Buffers a source's part of a round that read up to `until`.
    ///
    /// # Errors
    /// The part does not continue where the source was.
    pub(super) fn receive(
        &mut self,
        source: u32,
        until: &Position,
        part: v1::ShardPage,
    ) -> Result<(), Failure> {
        let is_whole_page = self.is_whole_page(&part);
        let examined_to =
            Position::from_wire(self.direction, part.examined_to).unwrap_or_else(|| until.clone());
        let known = &mut self.sources[source as usize - 1].examined_to;
        if examined_to <= *known || examined_to > *until {
            let message = "a shard returned a position outside the requested range";
            return Err(Failure::new(krita_proto::error::ErrorCode::Internal, message));
        }
        let mut after = std::mem::replace(known, examined_to.clone());
        self.page.examined += part.examined;
        self.page.stale |= part.stale;
        self.matches += part.count;
        if is_whole_page {
            self.page_bytes = part.items.iter().map(item_bytes).sum();
            self.page.count = part.items.len() as u64;
            (self.page.items, self.terms, self.position) = (part.items, part.terms, examined_to);
            return Ok(());
        }
        let sort_bytes =
            part.terms.iter().zip(&part.items).map(|(term, item)| term.len() + item.key.len()).sum();
        let (mut sort_keys, mut terms) = (BytesMut::with_capacity(sort_bytes), part.terms.iter());
        for item in part.items {
            let sort_key = terms.next().map(|term| {
                sort_keys.extend_from_slice(term);
                sort_keys.extend_from_slice(&item.key);
                sort_keys.split().freeze()
            });
            let position = Position::after(self.direction, sort_key.unwrap_or_else(|| item.key.clone()));
            let after = std::mem::replace(&mut after, position.clone());
            self.buffer.insert((position, source), Buffered { after, content: Content::Item(item) });
        }
        if self.output == QueryOutput::Count && part.count > 0 {
            self.buffer.insert(
                (examined_to, source),
                Buffered { after, content: Content::Count(part.count, part.aggregates) },
            );
        }
        Ok(())
    }

    /// Moves some of a source's hash ranges to new sources, which get the next numbers. Returns true if the source has
    /// moved back. Its part of the current round must then be discarded.
    pub(super) fn split(&mut self, source: u32, shard_counts: impl IntoIterator<Item = usize>) -> bool {
        let first = self.buffer.iter().find(|((_, of), _)| *of == source);
        let rewound = first.map(|(_, Buffered { after, content })| match content {
            Content::Item(_) => after.max(&self.position).clone(),
            Content::Count(..) => after.clone(),
        });
        let has_moved_back = rewound.is_some();
        if let Some(position) = rewound {
            self.rewind(source, position);
        }
        for shard_count in shard_counts {
            let remaining = &mut self.sources[source as usize - 1];
            assert!(shard_count < remaining.shard_count, "a source retains a hash range");
            remaining.shard_count -= shard_count;
            let examined_to = remaining.examined_to.clone();
            self.sources.push(Source { examined_to, shard_count });
        }
        has_moved_back
    }

    /// Moves the matches up to the frontier into the page.
    pub(super) fn advance(&mut self) {
        let lowest = self.sources.iter().map(|source| &source.examined_to).min().unwrap_or(&self.until);
        let frontier = lowest.max(&self.position).clone();
        let fetched = match &self.phase {
            Phase::Fetching(at) if self.bytes_max < PAGE_BYTES_MAX => Some(at.clone()),
            Phase::Fetching(_) | Phase::Reading | Phase::Closing => None,
        };
        let frontier = match &self.phase {
            Phase::Fetching(at) if frontier < *at => frontier,
            Phase::Reading | Phase::Fetching(_) => {
                self.phase = Phase::Reading;
                frontier
            }
            Phase::Closing => self.position.clone(),
        };
        while let Some(next) = self.buffer.first_entry().filter(|next| next.key().0 <= frontier) {
            let ((position, source), Buffered { after, content }) = next.remove_entry();
            match content {
                Content::Count(count, partial) => {
                    self.page.count += count;
                    self.partials.extend(partial);
                }
                Content::Item(item) if !self.fits(&item) => return self.close(),
                // The value exceeds this whole page, so the larger page must fetch it.
                Content::Item(item) if item.omitted && fetched.as_ref() == Some(&position) => {
                    self.append(position, item);
                    return self.close();
                }
                Content::Item(item) if item.omitted => {
                    self.rewind(source, after.max(self.position.clone()));
                    self.phase = Phase::Fetching(position);
                    return;
                }
                Content::Item(item) => self.append(position, item),
            }
        }
        self.position = frontier;
        if self.is_full() {
            self.phase = Phase::Closing;
        }
    }

    /// Ends the page at its current position, unless it has made no progress yet. A count may need further rounds.
    pub(super) fn close(&mut self) {
        if self.position == self.start || matches!(self.phase, Phase::Closing) {
            return;
        }
        if std::mem::take(&mut self.may_catch_up) && self.end_at_fastest_source() {
            return;
        }
        self.phase = Phase::Closing;
        for ((_, source), Buffered { after, content }) in std::mem::take(&mut self.buffer) {
            if matches!(content, Content::Count(..)) && after < self.position {
                self.sources[source as usize - 1].examined_to = after;
            }
        }
    }

    /// The bytes of keys and values in the page and in the buffer.
    pub(super) fn held_bytes(&self) -> usize {
        let buffered = self.buffer.values().map(|entry| match &entry.content {
            Content::Item(item) => item_bytes(item),
            Content::Count(_, partial) => partial.as_ref().map_or(0, v1::Aggregates::encoded_len),
        });
        self.page_bytes + buffered.sum::<usize>()
    }

    /// Removes the partial results that have entered the page.
    pub(super) fn take_partials(&mut self) -> Vec<v1::Aggregates> {
        std::mem::take(&mut self.partials)
    }

    /// The position of the page's last item.
    pub(super) fn last_item(&self) -> Option<Position> {
        let term = self.terms.last().map_or(&[][..], |term| &term[..]);
        Some(Position::after(self.direction, [term, &self.page.items.last()?.key[..]].concat().into()))
    }

    /// In an ordered query, the end of the last truncated term that several matches may share: it repeats in the page,
    /// or the page ends inside it. The term at which the page starts does not count, since an earlier page ended there.
    pub(super) fn end_of_truncated_ties(&self) -> Option<Position> {
        let end = self.position.to_wire();
        let repeated = self.terms.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| &pair[0][..]);
        let mut terms = repeated.chain(Term::split(&end).map(|(term, _)| term));
        let term = terms.rfind(|term| term.len() == TERM_BYTES_MAX && self.output != QueryOutput::Count)?;
        let last = if self.direction == Direction::Forward { prefix_end(term) } else { term.to_vec().into() };
        (!self.start.to_wire().starts_with(term)).then(|| Position::after(self.direction, last))
    }

    /// The keys that the sources have examined so far.
    pub(super) fn examined(&self) -> u64 {
        self.page.examined
    }

    /// The keys that the sources have examined so far, per shard.
    pub(super) fn examined_per_shard(&self) -> usize {
        let shard_count: usize = self.sources.iter().map(|source| source.shard_count).sum();
        self.page.examined as usize / shard_count.max(1)
    }

    /// The complete page without its cursor, and the position of that cursor.
    pub(super) fn finish(self) -> (v1::QueryReply, Position) {
        (self.page, self.position)
    }

    /// The complete page, as a source's part of a larger one.
    pub(super) fn into_part(self) -> v1::ShardPage {
        let v1::QueryReply { items, count, examined, stale, .. } = self.page;
        let (terms, examined_to) = (self.terms, self.position.to_wire());
        v1::ShardPage { items, terms, examined_to, count, examined, stale, ..v1::ShardPage::default() }
    }

    /// Makes a page of counts end at the furthest source that has not finished. Returns false if none is ahead.
    fn end_at_fastest_source(&mut self) -> bool {
        let unfinished = self.sources.iter().map(|source| &source.examined_to).filter(|to| **to < self.until);
        let Some(until) = unfinished.max().filter(|to| **to > self.position).cloned() else { return false };
        self.buffer.retain(|(position, source), Buffered { after, .. }| {
            let examined_to = &mut self.sources[*source as usize - 1].examined_to;
            if *position > until && *after < *examined_to {
                examined_to.clone_from(after);
            }
            *position <= until
        });
        self.until = until;
        true
    }

    fn append(&mut self, position: Position, item: v1::ScanItem) {
        let sort_key = position.to_wire();
        if sort_key.len() > item.key.len() {
            self.terms.push(sort_key.slice(..sort_key.len() - item.key.len()));
        }
        self.page_bytes += item_bytes(&item);
        self.page.count += 1;
        self.page.items.push(item);
        self.position = position;
    }

    /// Whether a part's items can become the page as they are, because there is nothing to merge them with.
    fn is_whole_page(&self, part: &v1::ShardPage) -> bool {
        self.sources.len() == 1
            && matches!(self.phase, Phase::Reading)
            && self.page.items.is_empty()
            && self.buffer.is_empty()
            && (1..=self.items_max).contains(&part.items.len())
            && part.items.iter().all(|item| !item.omitted)
            && part.items.iter().map(item_bytes).sum::<usize>() <= self.bytes_max
    }

    fn is_full(&self) -> bool {
        self.page.items.len() == self.items_max || self.page_bytes >= self.bytes_max
    }

    fn fits(&self, item: &v1::ScanItem) -> bool {
        self.page.items.is_empty()
            || (!self.is_full() && self.page_bytes + item_bytes(item) <= self.bytes_max)
    }

    /// Moves a source's position back, and drops its buffered matches.
    fn rewind(&mut self, source: u32, position: Position) {
        self.buffer.retain(|(_, of), _| *of != source);
        self.sources[source as usize - 1].examined_to = position;
    }

    fn limits(&self) -> Limits {
        let items_max = self.items_max_among(self.sources.iter().map(|source| source.shard_count));
        let (bytes_min, examined_max) = match (self.level, self.output) {
            (Level::Shards, _) => (SHARD_BYTES_MIN, self.shard_examined_max(items_max)),
            (Level::Nodes, QueryOutput::Count) => (NODE_BYTES_MIN, NODE_EXAMINED_MAX),
            // A node cannot know that the others have already filled the page. Doubling the work of each round bounds
            // what it examines in vain.
            (Level::Nodes, QueryOutput::Values | QueryOutput::Keys) => {
                (NODE_BYTES_MIN, self.examined_per_shard().clamp(EXAMINED_MAX, NODE_EXAMINED_MAX))
            }
        };
        let share = 2 * self.bytes_max / self.sources.len();
        Limits {
            items_max,
            bytes_max: share.clamp(bytes_min, SHARD_BYTES_MAX).min(self.bytes_max),
            examined_max,
        }
    }

    /// The items to request from each of these sources.
    fn items_max_among(&self, shard_counts: impl Iterator<Item = usize>) -> usize {
        if self.output == QueryOutput::Count {
            return COUNTS_MAX;
        }
        let (largest, total) = shard_counts
            .fold((0, 0), |(largest, total): (usize, usize), count| (largest.max(count), total + count));
        let missing = self.items_max - self.page.items.len();
        // Keys are hashed, so each source's share of the next matches is binomially distributed. Add two standard
        // deviations. A node that falls short costs a round trip, so the margin grows with the number of nodes.
        let share = (missing * largest).div_ceil(total);
        let wanted = match self.level {
            Level::Shards => share + 2 * share.isqrt(),
            Level::Nodes => {
                let deviations_squared = 2 + 2 * (total / largest).ilog2() as usize;
                share + 1 + (deviations_squared * share * (total - largest) / total).isqrt()
            }
        };
        wanted.min(missing)
    }

    /// The keys that a shard must examine to find its share, given the selectivity so far.
    fn shard_examined_max(&self, items_max: usize) -> usize {
        let shard_count = self.sources.len();
        let examined_max = (ROUND_EXAMINED_MAX / shard_count).clamp(EXAMINED_MIN, EXAMINED_MAX);
        if self.output == QueryOutput::Count {
            return examined_max;
        }
        let missing = self.items_max - self.page.items.len();
        let examined_per_match = (self.page.examined / self.matches.max(1)).min(ROUND_EXAMINED_MAX as u64);
        let expected = (missing as u64 * examined_per_match / shard_count as u64).min(EXAMINED_MAX as u64);
        (expected as usize).max(items_max).clamp(EXAMINED_MIN, examined_max)
    }
}

/// The bytes that an item adds to the size of a page.
pub(super) fn item_bytes(item: &v1::ScanItem) -> usize {
    item.key.len() + item.value.len()
}
