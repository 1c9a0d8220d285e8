//! Decides which way of reading a shard gets the next piece of work.
//!
//! No statistics can tell where in an index the matches are, so the ways compete, and pay for their *waste*: the keys
//! that they examine without finding a match.
//!
//! - The stream with the least waste goes next. A stream that wastes nothing runs alone.
//! - A stream whose keys include all of another's can be cheaper only because that one has stale entries. It may waste
//!   only as much as those have cost.
//! - Waste earns credit, and a range is sorted once the credit covers its size.
//!
//! With k streams, a part thus costs its matches plus k times the least waste. The last rule is the break-even rule of
//! the ski-rental problem: sorting costs at most what has been wasted. Each page starts without credit, so it costs at
//! most about twice what its streams alone would, and paging takes linear time. These bounds hold up to one turn, and a
//! few keys per shard and round.

use krita_json::{RangeOrder, TermKind};
use krita_node_machine::command::step::KeyRange;
use krita_node_request::range::planning::{IndexRead, MERGED_RANGES_MAX};
use krita_node_request::range::query::Query;
use krita_proto::placement::common_hash_tag;
use krita_proto::v1;

use crate::query::progress::Progress;
use crate::query::sort::{Sortable, Sorted};
use crate::query::stream::Stream;
use crate::query::view_reader::{CHUNK_MAX, LOOKUPS_MAX, ViewReader};

/// The most entries that a shard sorts.
const SORTED_MAX: usize = 1 << 17;

/// A threshold that no credit reaches.
const NEVER: u64 = u64::MAX;

/// The entries by which an index may exceed a scan and still be preferred, so that small tables use their indexes.
const SCAN_HANDICAP: usize = 4;

/// The least credit that is earned between two attempts to sort.
const CREDIT_STEP_MIN: u64 = 4;

/// What the shards of a request share: a [`v1::QueryPlan`] without its indexes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// The terms by which `order_by` sorts.
    pub(super) terms: TermKind,
    /// Whether a part must end at a key of the query's range.
    pub(super) is_confined: bool,
}

/// An index that is ready in the view.
pub(super) struct ReadyIndex<'a> {
    pub(super) read: &'a IndexRead,
    /// What precedes the compound term in the entries to read.
    pub(super) prefix: Vec<u8>,
    pub(super) is_named: bool,
}

pub(super) struct Race<'a> {
    /// The streams, the most promising first. There is at least one.
    runners: Vec<Runner<'a>>,
    sortables: Vec<Sortable<'a>>,
    /// Whether the client has named the only sortable index.
    must_sort: bool,
    /// Whether the most selective index streams cheaply. Nothing is then sorted until a stream has wasted work.
    prefers_stream: bool,
    /// Whether the first turn is a whole batch of lookups. Inside a hash tag, only one shard can waste that turn.
    has_head_start: bool,
    budget: v1::SortBudget,
}

pub(super) struct Runner<'a> {
    pub(super) stream: Stream<'a>,
    /// `None` for the scan.
    pub(super) index: Option<&'a IndexRead>,
    /// Whether a later runner examines all keys that this one does, so that stale entries must be recognized.
    pub(super) is_narrower: bool,
    tally: Tally,
}

/// The work of a runner.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Tally {
    pub(super) examined: usize,
    pub(super) matches: usize,
    /// The work that a wider stream would not have had: stale entries, keys outside the range, and overhead.
    pub(super) stale: usize,
    /// The nominees that were counted as overhead when they were read, and have now been examined. A wider stream would
    /// have examined them too.
    pub(super) redeemed: usize,
}

/// The ranges that are worth an attempt to sort, with their estimates.
pub(super) struct SortAttempt<'s, 'a> {
    pub(super) candidates: Vec<(&'s Sortable<'a>, usize)>,
    pub(super) budget: usize,
}

impl Tally {
    fn waste(self) -> usize {
        self.examined.saturating_sub(self.matches)
    }
}

impl Runner<'_> {
    /// Whether `other` nominates every key that this runner nominates by a current entry.
    fn is_within(&self, other: &Self) -> bool {
        self.index.is_some_and(|own| {
            other
                .index
                .is_none_or(|other| other.fields.paths().iter().all(|path| own.fields.paths().contains(path)))
        })
    }
}

/// Whether an index restricts every field that another one does.
fn is_most_selective(read: &IndexRead, indexes: &[ReadyIndex<'_>]) -> bool {
    let restricted = || read.fields.paths().iter().take(read.access.restricted);
    let mut all = indexes.iter().flat_map(|it| it.read.fields.paths().iter().take(it.read.access.restricted));
    all.all(|path| restricted().any(|own| own == path))
}

impl<'a> Race<'a> {
    /// `indexes` has the most promising index first. With `order_by`, one of them must follow the order.
    pub(super) fn new(
        query: &Query,
        terms: TermKind,
        indexes: &[ReadyIndex<'a>],
        keys: &KeyRange,
        budget: v1::SortBudget,
    ) -> Self {
        let named = indexes.first().filter(|index| index.is_named);
        let follows_named = named.is_some_and(|index| index.read.follows_order(terms));
        let runner = |stream, index| Runner { stream, index, is_narrower: false, tally: Tally::default() };
        let (order_by, direction) = (query.order_by.as_ref(), query.direction);
        let (mut runners, mut sortables) = (Vec::new(), Vec::new());
        let mut prefers_stream = None;
        for &ReadyIndex { read, ref prefix, is_named } in if follows_named { &indexes[..1] } else { indexes }
        {
            let follows = read.follows_order(terms);
            if follows {
                runners.push(runner(Stream::of_index(read, prefix, order_by, keys, direction), Some(read)));
            }
            let is_awkward = read.access.order == RangeOrder::FieldThenOthers
                || read.access.ranges.len() > MERGED_RANGES_MAX;
            // In an exact read, the hash tag is the fixed value. Estimating a sort would cost a listing a sixth more.
            let is_narrow = read.access.fixed > 0 || read.is_exact;
            prefers_stream.get_or_insert_with(|| {
                follows && !is_awkward && is_narrow && is_most_selective(read, indexes)
            });
            if (!follows || is_awkward) && (is_named || named.is_none()) && !follows_named {
                sortables.push(Sortable::of_index(read, prefix, keys));
            }
        }
        if order_by.is_none() && !follows_named {
            runners.push(runner(Stream::of_keys(keys), None));
        }
        // If the range is a small part of what the indexes cover, sorting all of its keys can be the cheapest way.
        if named.is_none() && runners.iter().all(|runner| runner.index.is_some_and(|index| index.is_wider)) {
            sortables.push(Sortable::of_keys(keys));
        }
        assert!(!runners.is_empty(), "an ordered query has an index that follows its order");
        for number in 0..runners.len() {
            let is_narrower = runners[number + 1..].iter().any(|later| runners[number].is_within(later));
            runners[number].is_narrower = is_narrower;
        }
        let (must_sort, prefers_stream) = (named.is_some() && !follows_named, prefers_stream == Some(true));
        let has_head_start =
            prefers_stream && common_hash_tag(&query.range.start, &query.range.end).is_some();
        Self { runners, sortables, must_sort, prefers_stream, has_head_start, budget }
    }

    /// Chooses the runner for the next turn. Returns its number, and the most keys that it may examine.
    pub(super) fn next_turn(&self) -> (usize, usize) {
        let is_eligible = |&(number, runner): &(usize, &Runner<'a>)| {
            let mut narrower = self.runners[..number].iter().filter(|earlier| earlier.is_within(runner));
            narrower.all(|earlier| runner.tally.waste() < earlier.tally.stale)
        };
        let eligible = self.runners.iter().enumerate().filter(is_eligible);
        let (number, runner) =
            eligible.min_by_key(|(_, runner)| runner.tally.waste()).expect("the first runner is eligible");
        let has_alternative =
            self.runners.len() > 1 || (!self.sortables.is_empty() && self.budget.threshold != NEVER);
        // A turn may be wasted entirely, so it is small compared with the work so far.
        let Tally { examined, matches, .. } = runner.tally;
        let count_min = if self.has_head_start && number == 0 && examined == 0 { LOOKUPS_MAX } else { 2 };
        (number, if has_alternative { count_min + matches / 2 + examined / 16 } else { CHUNK_MAX })
    }

    pub(super) fn runner(&mut self, number: usize) -> &mut Runner<'a> {
        &mut self.runners[number]
    }

    /// Records the work of a turn.
    pub(super) fn record(&mut self, number: usize, turn: Tally) {
        let tally = &mut self.runners[number].tally;
        tally.examined += turn.examined;
        tally.matches += turn.matches;
        tally.stale = tally.stale + turn.stale - turn.redeemed;
        self.budget.credit = self.budget.credit.saturating_add(turn.examined as u64);
        self.budget.credit = self.budget.credit.saturating_sub(turn.matches as u64);
    }

    /// Returns the ranges to sort now, if the credit may cover one. `wanted` is the number of matches that the part
    /// needs. The caller reports the result to [`Self::record_sort`].
    pub(super) fn sort_attempt(
        &self,
        reader: &ViewReader<'_>,
        progress: &Progress,
        wanted: usize,
    ) -> Option<SortAttempt<'_, 'a>> {
        let v1::SortBudget { credit, threshold } = self.budget;
        if self.sortables.is_empty()
            || threshold == NEVER
            || credit < threshold.max(self.prefers_stream.into())
        {
            return None;
        }
        let credit = if self.must_sort { SORTED_MAX } else { credit.min(SORTED_MAX as u64) as usize };
        // Every stream must examine the wanted matches, or all that it has left. That work is granted in advance, once.
        let wanted = if threshold == 0 { wanted.min(SORTED_MAX) } else { 0 };
        let handicap = if self.runners[0].index.is_none() { SCAN_HANDICAP } else { 0 };
        // An estimate takes time in proportion to its cap, so the cap grows only until the choice is clear.
        let mut cap = 64;
        loop {
            let candidates: Vec<_> = self.sortables.iter().map(|it| (it, it.estimate(reader, cap))).collect();
            let streams =
                self.runners.iter().map(|runner| runner.stream.estimate(reader, progress, wanted.min(cap)));
            let budget = (credit + streams.min().unwrap_or(0) + handicap).min(SORTED_MAX);
            let is_known = candidates.iter().any(|(_, estimate)| *estimate < cap / 2);
            if is_known || cap >= 2 * budget {
                // A sort reads its whole range, including what the streams have covered, so nearly finished streams
                // continue. Their estimates can be far too low, so this postpones the sort only for a while.
                let size = candidates.iter().map(|(_, estimate)| *estimate).min().unwrap_or(0);
                let share = size / self.runners.len();
                let is_nearly_done =
                    |runner: &Runner<'a>| runner.stream.estimate(reader, progress, share) < share;
                let may_wait = threshold != 0 && !self.must_sort && (size..2 * size).contains(&credit);
                return (!(may_wait && self.runners.iter().any(is_nearly_done)))
                    .then_some(SortAttempt { candidates, budget });
            }
            cap *= 4;
        }
    }

    /// Records an attempt that had this budget and smallest estimate, and has examined this many items.
    pub(super) fn record_sort(
        &mut self,
        sorted: &Sorted<'_>,
        budget: usize,
        estimate: usize,
        examined: usize,
    ) {
        let credit = self.budget.credit.saturating_sub(examined as u64);
        let threshold = match sorted {
            Sorted::Done(..) => 0,
            Sorted::TooLarge => NEVER,
            Sorted::MemoryBusy => (2 * examined as u64).max(credit + CREDIT_STEP_MIN),
            Sorted::OverBudget if budget.max(estimate) >= SORTED_MAX => NEVER,
            // Doubling keeps the failed attempts within the cost of the last one.
            Sorted::OverBudget if examined > 0 => (2 * budget as u64).max(credit + CREDIT_STEP_MIN),
            // The estimate is low, so an attempt with exactly that budget would fail.
            Sorted::OverBudget => ((estimate + estimate / 8 + 1) as u64).max(credit + CREDIT_STEP_MIN),
        };
        self.budget = v1::SortBudget { credit, threshold };
    }

    pub(super) fn budget(&self) -> v1::SortBudget {
        self.budget
    }

    /// The index of the runner that found the most matches; `None` for the scan.
    pub(super) fn winner(&self) -> Option<&'a IndexRead> {
        let runners = self.runners.iter().rev();
        runners.max_by_key(|runner| (runner.tally.matches, runner.stream.is_finished()))?.index
    }
}
