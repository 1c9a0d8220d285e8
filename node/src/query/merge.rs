//! Builds one page of a query from the shards' parts, and decides what to request next. A state machine without I/O.
//! What it calls a shard is one hash range of the page's plan; they are numbered from 1.
//!
//! Each shard reports up to which position it has examined its keys. The lowest such position is the *frontier*: every
//! match up to it is known, so it can go into the page. Later matches wait in a buffer, and are dropped with the page.
//!
//! Two cases read a part of a shard again, by moving that shard's position back:
//!
//! - A shard omits a value that exceeds its share of the page. It is fetched alone once it is next in order, so the
//!   buffer never holds a large value of every shard.
//! - A shard's count covers everything between two positions. If the page ends between them, the shard counts again,
//!   up to the end of the page.

use std::collections::BTreeMap;

use krita_engine::Direction;
use krita_node_api::range::position::Position;
use krita_node_base::failure::Failure;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::v1::{self, QueryOutput};

/// The bounds on the keys that a shard examines in one round: enough to be worth the request, but few enough that the
/// shards stay close to the frontier.
const EXAMINED_MIN: usize = 64;
pub(super) const EXAMINED_MAX: usize = 4_096;

/// The keys that all shards together examine in one round.
const ROUND_EXAMINED_MAX: usize = 256 * 1_024;

/// A shard's share of a page is at least this many bytes.
const SHARD_BYTES_MIN: usize = 4 << 10;

/// The largest share of one shard. It is less than a whole page, so that larger values are omitted: the largest value
/// fits into a frame only on its own.
const SHARD_BYTES_MAX: usize = PAGE_BYTES_MAX - 1;

/// The most counts per shard that are buffered until the frontier reaches them.
const COUNTS_MAX: usize = 2;

/// The state of one page.
pub(super) struct Merge {
    direction: Direction,
    output: QueryOutput,
    items_max: usize,
    /// For each shard, starting at shard 1, the position up to which every match is in the page or in the buffer. No
    /// entry is before `position`, except while a shard repeats a count.
    examined_to: Vec<Position>,
    /// The buffered items and counts, keyed by position (for a count, its end) and by shard.
    buffer: BTreeMap<(Position, u32), Buffered>,
    phase: Phase,
    start: Position,
    /// The page covers `start..position`.
    position: Position,
    page: v1::QueryReply,
    page_bytes: usize,
    /// The matches that the shards have returned, for the estimate of the filter's selectivity.
    matches: u64,
}

/// The next requests.
pub(super) struct Round {
    /// Each shard with the position after which it continues.
    pub(super) shards: Vec<(u32, Position)>,
    pub(super) until: Position,
    pub(super) limits: Limits,
}

/// Bounds one shard's part of a round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) items_max: usize,
    /// The part ends with the item that reaches this size. A larger value is omitted, unless the limit is a whole page.
    pub(super) bytes_max: usize,
    pub(super) examined_max: usize,
}

enum Phase {
    Reading,
    /// The omitted value at this position is being fetched.
    Fetching(Position),
    /// The page ends at `position`.
    Closing,
}

struct Buffered {
    /// The shard has no other match between this position and the entry's own.
    after: Position,
    content: Content,
}

enum Content {
    Item(v1::ScanItem),
    Count(u64),
}

impl Merge {
    pub(super) fn new(
        direction: Direction,
        output: QueryOutput,
        items_max: usize,
        start: Position,
        shard_count: u32,
    ) -> Self {
        Self {
            direction,
            output,
            items_max,
            examined_to: vec![start.clone(); shard_count as usize],
            buffer: BTreeMap::new(),
            phase: Phase::Reading,
            position: start.clone(),
            start,
            page: v1::QueryReply::default(),
            page_bytes: 0,
            matches: 0,
        }
    }

    /// Plans the next round. Returns `None` if the page is complete.
    pub(super) fn next_round(&self) -> Option<Round> {
        let (until, limits) = match &self.phase {
            Phase::Reading => (Position::End, self.limits()),
            Phase::Fetching(at) => {
                (at.clone(), Limits { items_max: 1, bytes_max: PAGE_BYTES_MAX, examined_max: EXAMINED_MAX })
            }
            Phase::Closing => (self.position.clone(), self.limits()),
        };
        let mut buffered = vec![(0, 0); self.examined_to.len()];
        for ((_, shard), entry) in &self.buffer {
            let (entries, bytes) = &mut buffered[*shard as usize - 1];
            *entries += 1;
            *bytes += match &entry.content {
                Content::Item(item) if item.omitted => limits.bytes_max,
                Content::Item(item) => item_bytes(item),
                Content::Count(_) => 0,
            };
        }
        let shards = (1..).zip(&self.examined_to).zip(buffered).filter(|((_, after), (entries, bytes))| {
            let has_space = *entries < limits.items_max && *bytes < limits.bytes_max;
            **after < until && (has_space || !matches!(self.phase, Phase::Reading))
        });
        let shards: Vec<_> = shards.map(|((shard, after), _)| (shard, after.clone())).collect();
        (!shards.is_empty()).then_some(Round { shards, until, limits })
    }

    /// Buffers a shard's part of a round that read up to `until`.
    ///
    /// # Errors
    /// The part does not continue where the shard was.
    pub(super) fn receive(&mut self, until: &Position, part: v1::ShardPage) -> Result<(), Failure> {
        let examined_to =
            Position::from_wire(self.direction, part.examined_to).unwrap_or_else(|| until.clone());
        let known = &mut self.examined_to[part.shard as usize - 1];
        if examined_to <= *known || examined_to > *until {
            let message = format!("shard {} returned a position outside the requested range", part.shard);
            return Err(Failure::new(krita_proto::error::ErrorCode::Internal, message));
        }
        let mut after = std::mem::replace(known, examined_to.clone());
        self.page.examined += part.examined;
        self.page.stale |= part.stale;
        self.matches += part.count;
        let mut terms = part.terms.into_iter();
        for item in part.items {
            let sort_key = terms
                .next()
                .map_or_else(|| item.key.clone(), |term| [&term[..], &item.key[..]].concat().into());
            let position = Position::after(self.direction, sort_key);
            let after = std::mem::replace(&mut after, position.clone());
            self.buffer.insert((position, part.shard), Buffered { after, content: Content::Item(item) });
        }
        if self.output == QueryOutput::Count && part.count > 0 {
            self.buffer
                .insert((examined_to, part.shard), Buffered { after, content: Content::Count(part.count) });
        }
        Ok(())
    }

    /// Moves the matches up to the frontier into the page.
    pub(super) fn advance(&mut self) {
        let frontier = self.examined_to.iter().min().cloned().unwrap_or(Position::End);
        let frontier = match &self.phase {
            Phase::Fetching(at) if frontier < *at => frontier,
            Phase::Reading | Phase::Fetching(_) => {
                self.phase = Phase::Reading;
                frontier
            }
            Phase::Closing => self.position.clone(),
        };
        while let Some(next) = self.buffer.first_entry().filter(|next| next.key().0 <= frontier) {
            let ((position, shard), Buffered { after, content }) = next.remove_entry();
            match content {
                Content::Count(count) => self.page.count += count,
                Content::Item(item) if !self.fits(&item) => return self.close(),
                Content::Item(item) if item.omitted => {
                    self.rewind(shard, after.max(self.position.clone()));
                    self.phase = Phase::Fetching(position);
                    return;
                }
                Content::Item(item) => {
                    self.page_bytes += item_bytes(&item);
                    self.page.count += 1;
                    self.page.items.push(item);
                    self.position = position;
                }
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
        self.phase = Phase::Closing;
        for ((_, shard), Buffered { after, content }) in std::mem::take(&mut self.buffer) {
            if matches!(content, Content::Count(_)) && after < self.position {
                self.examined_to[shard as usize - 1] = after;
            }
        }
    }

    /// The bytes of keys and values in the page and in the buffer.
    pub(super) fn held_bytes(&self) -> usize {
        let buffered = self.buffer.values().map(|entry| match &entry.content {
            Content::Item(item) => item_bytes(item),
            Content::Count(_) => 0,
        });
        self.page_bytes + buffered.sum::<usize>()
    }

    /// The complete page without its cursor, and the position of that cursor.
    pub(super) fn finish(self) -> (v1::QueryReply, Position) {
        (self.page, self.position)
    }

    fn is_full(&self) -> bool {
        self.page.items.len() == self.items_max || self.page_bytes >= PAGE_BYTES_MAX
    }

    fn fits(&self, item: &v1::ScanItem) -> bool {
        self.page.items.is_empty()
            || (!self.is_full() && self.page_bytes + item_bytes(item) <= PAGE_BYTES_MAX)
    }

    /// Moves a shard's position back, and drops its buffered matches.
    fn rewind(&mut self, shard: u32, position: Position) {
        self.buffer.retain(|(_, of), _| *of != shard);
        self.examined_to[shard as usize - 1] = position;
    }

    fn limits(&self) -> Limits {
        let shard_count = self.examined_to.len();
        let examined_max = (ROUND_EXAMINED_MAX / shard_count).clamp(EXAMINED_MIN, EXAMINED_MAX);
        let bytes_max = (2 * PAGE_BYTES_MAX / shard_count).clamp(SHARD_BYTES_MIN, SHARD_BYTES_MAX);
        if self.output == QueryOutput::Count {
            return Limits { items_max: COUNTS_MAX, bytes_max, examined_max };
        }
        let missing = self.items_max - self.page.items.len();
        // Keys are hashed, so each shard's share of the next matches is binomially distributed. Add two standard
        // deviations.
        let share = missing.div_ceil(shard_count);
        let items_max = (share + 2 * share.isqrt()).min(missing);
        let examined_per_match = (self.page.examined / self.matches.max(1)).min(ROUND_EXAMINED_MAX as u64);
        let expected = (missing as u64 * examined_per_match / shard_count as u64).min(EXAMINED_MAX as u64);
        Limits {
            items_max,
            bytes_max,
            examined_max: (expected as usize).max(items_max).clamp(EXAMINED_MIN, examined_max),
        }
    }
}

/// The bytes that an item adds to the size of a page.
pub(super) fn item_bytes(item: &v1::ScanItem) -> usize {
    item.key.len() + item.value.len()
}
