//! Flattens the history periods at a take-over: replaces the source's and the target's chains of periods with one
//! period for each part of the hash range, so that the number of periods does not grow with the number of transfers.
//! The computation is pure, so all replicas get the same result.
//!
//! A **part** states, for each key, the version after which its history is complete. If there are too many parts,
//! neighbors are merged and each key gets the later of its two versions. That can invalidate a cursor, but never hides
//! a gap.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_proto::ordering::{CollectTree as _, SortCold as _};
use krita_proto::placement::{KeyPlacement, PlacedRange};
use krita_proto::ring::HashRange;

use super::periods::{self, OPEN, PERIOD_HEADER_BYTES, Period, Periods};
use super::recordings::{self, RECORDINGS_MAX, Recordings};
use crate::command::step::KeyRange;

/// The limits on the number of parts and on their total bytes. They are low enough that a handover can add one period
/// without dropping any.
const PARTS_MAX: usize = 64;
const BYTES_MAX: usize =
    periods::ENCODED_BYTES_MAX - size_of::<u16>() - PERIOD_HEADER_BYTES - recordings::ENCODED_BYTES_MAX;

/// The start version for keys that were not being recorded.
const NEVER: u64 = u64::MAX;

/// Computes the periods of a shard that takes over at `version`. `sides` has the source's and the target's periods;
/// each list ends with an [`OPEN`] period.
pub(super) fn flatten<'a>(
    sides: impl Iterator<Item = &'a Periods>,
    version: u64,
    placement: KeyPlacement,
) -> Periods {
    let mut parts: Vec<CoveredRange> = sides.flat_map(|side| parts_of(side, placement)).collect();
    parts.sort_cold_by_key(|part| part.hash_range);
    parts.dedup_by(|next, previous| {
        let is_same = (next.newest, &next.spans) == (previous.newest, &previous.spans);
        let joined = previous.hash_range.join(next.hash_range).filter(|_| is_same);
        previous.hash_range = joined.unwrap_or(previous.hash_range);
        joined.is_some()
    });
    merge_until_bounded(&mut parts);
    Periods::new(parts.iter().map(|part| part.to_period(version)))
}

/// A hash range, with the version after which the history of each of its keys is complete.
struct CoveredRange {
    hash_range: HashRange,
    placement: KeyPlacement,
    /// Spans that together cover all keys, in order; at most [`RECORDINGS_MAX`].
    spans: Vec<Span>,
    /// See [`Period::newest`].
    newest: u64,
    /// Merging parts may have invalidated reader positions below this version. Later positions that were valid stay
    /// valid.
    loss: u64,
}

/// The keys from `start` up to the start of the next span.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Span {
    start: Bytes,
    /// The history has every change to these keys with a version above this one.
    since: u64,
}

/// Divides the source's or the target's hash range into parts at the boundaries of its periods.
fn parts_of(side: &Periods, placement: KeyPlacement) -> Vec<CoveredRange> {
    let Some(whole) = side.iter().find(|period| period.until == OPEN).map(|period| period.hash_range) else {
        return Vec::new();
    };
    let boundaries = side.iter().flat_map(|Period { hash_range, .. }| {
        [Some(hash_range.first()), hash_range.last().checked_add(1)].into_iter().flatten()
    });
    let firsts: BTreeSet<u64> = boundaries.filter(|position| whole.contains(*position)).collect_tree();
    let lasts = firsts.iter().skip(1).map(|next| next - 1).chain([whole.last()]);
    let ranges = firsts.iter().zip(lasts).filter_map(|(first, last)| HashRange::new(*first, last));
    ranges
        .map(|range| CoveredRange::of_chain(range, placement, &Periods::new(side.within(range, 0))))
        .collect()
}

/// Merges neighboring parts until the parts are within the limits. Prefers the merges that invalidate only the oldest
/// reader positions.
fn merge_until_bounded(parts: &mut Vec<CoveredRange>) {
    let is_bounded = |parts: &[CoveredRange]| {
        parts.len() <= PARTS_MAX
            && parts.iter().map(CoveredRange::encoded_bytes_max).sum::<usize>() <= BYTES_MAX
    };
    if is_bounded(parts) {
        return;
    }
    let mut merged: Vec<Option<CoveredRange>> =
        parts.windows(2).map(|pair| pair[0].merge(&pair[1])).collect();
    while !is_bounded(parts) {
        let losses = merged.iter().enumerate().filter_map(|(at, part)| Some((part.as_ref()?.loss, at)));
        let Some((_, at)) = losses.min() else { return };
        parts.splice(at..at + 2, merged.remove(at));
        for left in at.saturating_sub(1)..(at + 1).min(merged.len()) {
            merged[left] = parts[left].merge(&parts[left + 1]);
        }
    }
}

impl CoveredRange {
    /// Builds a part from a chain of periods that all have this hash range.
    fn of_chain(hash_range: HashRange, placement: KeyPlacement, chain: &Periods) -> Self {
        let ranges = chain.iter().flat_map(|period| period.recordings.ranges());
        let spans = ranges_between(ranges.flat_map(|range| [&range.start, &range.end]))
            .map(|keys| Span { since: chain.extend_back(&keys, hash_range, NEVER, 0), start: keys.start });
        let newest = chain.iter().map(|period| period.newest).max().unwrap_or(0);
        Self { hash_range, placement, spans: spans.collect(), newest, loss: 0 }.simplified()
    }

    /// Merges two parts into one that claims only the history that both have; `None` unless they are adjacent.
    fn merge(&self, other: &Self) -> Option<Self> {
        let (hash_range, mut loss) = (self.hash_range.join(other.hash_range)?, 0);
        let starts = self.spans.iter().chain(&other.spans).map(|span| &span.start);
        let spans = ranges_between(starts).map(|keys| {
            let (own, others) = (self.since(&keys.start), other.since(&keys.start));
            let since = if own == others || is_outside(&keys.start, &keys.end, other.keys()) {
                own
            } else if is_outside(&keys.start, &keys.end, self.keys()) {
                others
            } else {
                loss = loss.max(own).max(others);
                own.max(others)
            };
            Span { start: keys.start, since }
        });
        let spans = spans.collect();
        Some(
            Self {
                hash_range,
                placement: self.placement,
                spans,
                newest: self.newest.max(other.newest),
                loss,
            }
            .simplified(),
        )
    }

    /// Merges adjacent spans that have the same start version. While there are too many spans, also merges those that
    /// lose the least history.
    fn simplified(mut self) -> Self {
        let (keys, spans) = (self.keys(), &mut self.spans);
        // A span with a single key outside this hash range has no changes here, so it can be merged into either
        // neighbor.
        for at in 1..spans.len() - 1 {
            if is_outside(&spans[at].start, &spans[at + 1].start, keys) {
                spans[at].since = spans[at - 1].since.min(spans[at + 1].since);
            }
        }
        spans.dedup_by_key(|span| span.since);
        while spans.len() > RECORDINGS_MAX {
            let pairs = spans.windows(2).enumerate().map(|(at, pair)| (pair[0].since.max(pair[1].since), at));
            let (since, at) = pairs.min().expect("there are many spans");
            (spans[at].since, spans[at + 1].since, self.loss) = (since, since, self.loss.max(since));
            spans.dedup_by_key(|span| span.since);
        }
        self
    }

    fn keys(&self) -> PlacedRange {
        self.placement.keys_in(self.hash_range)
    }

    fn since(&self, key: &Bytes) -> u64 {
        self.spans[self.spans.partition_point(|span| span.start <= *key) - 1].since
    }

    fn encoded_bytes_max(&self) -> usize {
        let spans = self.spans.iter().map(|span| recordings::encoded_bytes(span.start.len()));
        PERIOD_HEADER_BYTES + size_of::<u16>() + spans.sum::<usize>()
    }

    fn to_period(&self, until: u64) -> Period {
        let ranges = ranges_between(self.spans.iter().map(|span| &span.start));
        let recorded = ranges.zip(&self.spans).map(|(keys, span)| (keys, span.since));
        let recordings = Recordings::ended(recorded.filter(|(_, since)| *since != NEVER));
        Period { hash_range: self.hash_range, recordings, floor: 0, newest: self.newest, until }
    }
}

/// Divides the whole key space into ranges at these boundaries.
fn ranges_between<'a>(boundaries: impl Iterator<Item = &'a Bytes>) -> std::vec::IntoIter<KeyRange> {
    let starts: BTreeSet<Bytes> = boundaries.cloned().chain([Bytes::new()]).collect_tree();
    let ends = starts.iter().skip(1).cloned().chain([Bytes::new()]);
    let ranges: Vec<_> =
        starts.iter().cloned().zip(ends).map(|(start, end)| KeyRange { start, end }).collect();
    ranges.into_iter()
}

/// Whether `start..end` contains exactly one key, and that key is outside the hash range.
fn is_outside(start: &[u8], end: &[u8], hash_range: PlacedRange) -> bool {
    end.split_last() == Some((&0, start)) && !hash_range.contains_key(start)
}

#[cfg(test)]
mod tests {
    use krita_proto::keys::successor;
    use krita_proto::routing::ring_position;
    use proptest::prelude::*;

    use super::*;

    const TAKE_OVER: u64 = 1_000_000;

    fn only(key: &Bytes) -> KeyRange {
        KeyRange { start: key.clone(), end: successor(key) }
    }

    fn period(hash_range: HashRange, recorded: &[(KeyRange, u64)], until: u64) -> Period {
        let mut recordings = Recordings::default();
        recorded.iter().for_each(|(keys, since)| recordings.record(keys, *since, 0));
        Period { hash_range, recordings, floor: 0, newest: 500, until }
    }

    /// Builds one list of periods for each of `count` slices.
    fn sides(count: u32, recorded: impl Fn(u32) -> Vec<(KeyRange, u64)>) -> Vec<Periods> {
        let side = |slice| Periods::new([period(HashRange::of_slice(slice, count), &recorded(slice), OPEN)]);
        (1..=count).map(side).collect()
    }

    fn flattened(sides: &[Periods]) -> Periods {
        let periods = flatten(sides.iter(), TAKE_OVER, KeyPlacement::WholeKey);
        assert!(periods.iter().count() <= PARTS_MAX && periods.iter().all(|it| it.recordings.is_valid()));
        periods
    }

    #[test]
    fn merging_excess_parts_invalidates_only_the_oldest_reader_positions() {
        let since = |slice| if slice == 7 { 900 } else { u64::from(slice) };
        let periods = flattened(&sides(200, |slice| vec![(KeyRange::default(), since(slice))]));
        for slice in 1..=200 {
            let after =
                periods.extend_back(&KeyRange::default(), HashRange::of_slice(slice, 200), TAKE_OVER, 0);
            assert!((since(slice)..=since(slice).max(200)).contains(&after), "slice {slice}: {after}");
        }
    }

    #[test]
    fn single_keys_keep_their_history_when_parts_are_merged() {
        let key = |slice| {
            let mut keys = (0..).map(|number| Bytes::from(format!("key/{number}")));
            keys.find(|key| HashRange::of_slice(slice, 100).contains(ring_position(key))).unwrap()
        };
        let periods = flattened(&sides(100, |slice| vec![(only(&key(slice)), slice.into())]));
        for (slice, key) in (1..=100).map(|slice| (slice, key(slice))) {
            assert_eq!(
                periods.extend_back(&only(&key), HashRange::of_key(&key), TAKE_OVER, 0),
                u64::from(slice)
            );
        }
    }

    #[test]
    fn flattened_periods_leave_space_for_a_handover() {
        let ranges = |slice: u32| {
            let bound = |number: u32| Bytes::from(format!("{:0128}", 10 * number + slice));
            let narrow =
                (0..128).map(|at| (KeyRange { start: bound(2 * at), end: bound(2 * at + 1) }, at.into()));
            narrow.chain([(KeyRange::default(), 300)]).collect::<Vec<_>>()
        };
        let periods = flattened(&sides(8, ranges));
        let handover =
            Periods::new(periods.iter().cloned().chain([period(HashRange::ALL, &ranges(9), OPEN)]));
        assert_eq!(handover.extend_back(&KeyRange::default(), HashRange::ALL, NEVER, 0), 300);
        assert_eq!(handover.iter().count(), periods.iter().count() + 1);
    }

    const KEYS: [&str; 6] = ["", "a", "a\0", "b", "b\0", "c"];

    fn any_period(until: u64) -> impl Strategy<Value = Period> {
        let keys = || prop::sample::select(&KEYS[..]).prop_map(Bytes::from);
        let recorded =
            (keys(), keys(), 0..40_u64).prop_map(|(start, end, since)| (KeyRange { start, end }, since));
        (prop::collection::vec(recorded, 0..4), 0..=4_u32, 0..20_u64).prop_map(
            move |(recorded, slice, floor)| {
                let is_whole = slice == 0 || until == OPEN;
                let hash_range = if is_whole { HashRange::ALL } else { HashRange::of_slice(slice, 4) };
                Period { floor, ..period(hash_range, &recorded, until) }
            },
        )
    }

    proptest! {
        #[test]
        fn flattening_keeps_the_history_start_of_every_key(
            chain in [any_period(10), any_period(20), any_period(30), any_period(OPEN)],
        ) {
            let side = Periods::new(chain);
            let periods = flattened(std::slice::from_ref(&side));
            for key in ["0", "a", "a\0", "aa", "b", "bb", "c", "z"].map(Bytes::from) {
                let (keys, part) = (only(&key), HashRange::of_key(&key));
                let after = |periods: &Periods, since| periods.extend_back(&keys, part, since, 0);
                prop_assert_eq!(after(&periods, TAKE_OVER), after(&side, NEVER).min(TAKE_OVER));
            }
        }
    }
}
