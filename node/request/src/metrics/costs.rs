//! One core's costliest keys and queries of the last minute, for `kritactl top` and the console.
//!
//! A request that does not wait, conflict, examine many keys or span shards records nothing. A table that is
//! full drops its lighter half, so a count is never too high, and a heavy row loses at most its first events.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::ordering::SortCold as _;
use krita_proto::placement::hash_tag;
use krita_proto::v1::{self, CostKind};
use krita_runtime::Instant;

use super::hot_keys::{RequestSampler, SAMPLING_INTERVAL};
use super::truncated;
use crate::range::advice::useful_index;
use crate::range::query::Query;

/// A table has the current window and the previous one.
const WINDOW: Duration = Duration::from_secs(30);
const ROWS_MAX: usize = 64;
const REPORTED_MAX: usize = 16;

/// A page that examines fewer keys is never a problem.
const EXAMINED_MIN: u64 = 100;

/// A longer suggestion is dropped, because a part of it would be wrong.
const SUGGESTION_BYTES_MAX: usize = 512;

/// How many keys of a transaction that spans shards are recorded.
const SPANNING_KEYS_MAX: usize = 4;

#[derive(Default)]
pub struct Costs {
    locks: RefCell<CostTable>,
    queries: RefCell<CostTable>,
    spans: RefCell<CostTable>,
    sampler: RequestSampler,
}

type Rows = BTreeMap<(i32, Bytes, String), v1::Cost>;

#[derive(Default)]
struct CostTable {
    began: Instant,
    current: Rows,
    previous: Rows,
}

impl Costs {
    /// Records a wait for a lock that has ended.
    pub fn waited(&self, now: Instant, kind: CostKind, key: &[u8], waited: Duration) {
        let waited_us = waited.as_micros() as u64;
        self.locks.borrow_mut().add(now, v1::Cost { count: 1, waited_us, ..subject(kind, key) });
    }

    /// Records that a transaction has failed because this key had changed.
    pub fn conflicted(&self, now: Instant, kind: CostKind, key: &[u8]) {
        self.locks.borrow_mut().add(now, v1::Cost { conflicts: 1, ..subject(kind, key) });
    }

    /// Records a page. The queries of all customers share a row, and one index serves them.
    pub fn queried(&self, now: Instant, query: &Query, page: &v1::QueryReply) {
        if page.examined >= EXAMINED_MIN {
            let prefix = prefix_of(&query.range.start);
            let index = if page.suggested_index.is_empty() { None } else { useful_index(query) };
            let command = index.map(|index| index.widened(prefix.len()).command());
            let suggested_index = command.filter(|it| it.len() <= SUGGESTION_BYTES_MAX).unwrap_or_default();
            let (examined, matched) = (page.examined, page.count);
            let cost =
                v1::Cost { count: 1, examined, matched, suggested_index, ..subject(CostKind::Query, prefix) };
            self.queries.borrow_mut().add(now, cost);
        }
    }

    /// Samples a transaction that spans shards. `keys` tells for each key whether a spread counter could replace it.
    pub fn spanned<'a>(&self, now: Instant, keys: impl Iterator<Item = (&'a [u8], bool)> + Clone) {
        let mut kinds = keys.clone().map(|(key, _)| segments(key).filter(|it| is_name(it)));
        // Keys of one kind, such as the two accounts of a transfer, cannot all share a tag.
        if !self.sampler.sample_next()
            || kinds.next().is_none_or(|first| kinds.all(|it| it.eq(first.clone())))
        {
            return;
        }
        let (mut table, count, mut prefixes) =
            (self.spans.borrow_mut(), SAMPLING_INTERVAL.into(), Vec::new());
        for (key, may_spread) in keys.filter(|(key, _)| hash_tag(key).is_none()).take(SPANNING_KEYS_MAX) {
            let kind = if may_spread { CostKind::SpanningAdd } else { CostKind::SpanningKey };
            table.add(now, v1::Cost { count, ..subject(kind, key) });
            if !prefixes.contains(&prefix_of(key)) {
                prefixes.push(prefix_of(key));
                table.add(now, v1::Cost { count, ..subject(CostKind::SpanningPrefix, prefix_of(key)) });
            }
        }
    }

    /// The heaviest rows of each table.
    pub fn report(&self, now: Instant) -> Vec<v1::Cost> {
        [&self.locks, &self.queries, &self.spans].iter().flat_map(|it| it.borrow_mut().report(now)).collect()
    }
}

impl CostTable {
    fn add(&mut self, now: Instant, cost: v1::Cost) {
        self.advance(now);
        insert(&mut self.current, cost);
        if self.current.len() > ROWS_MAX {
            // Removing only the lightest row would always hit the newest, so that no heavy key could get in late.
            let mut weights = Vec::from_iter(self.current.values().map(v1::Cost::weight));
            let median = *weights.select_nth_unstable(ROWS_MAX / 2).1;
            self.current.retain(|_, row| row.weight() > median);
        }
    }

    fn report(&mut self, now: Instant) -> Vec<v1::Cost> {
        self.advance(now);
        let mut rows = self.previous.clone();
        self.current.values().for_each(|cost| insert(&mut rows, cost.clone()));
        let mut rows = Vec::from_iter(rows.into_values());
        rows.sort_cold_by_key(|row| Reverse(row.weight()));
        rows.truncate(REPORTED_MAX);
        rows
    }

    fn advance(&mut self, now: Instant) {
        let age = now.since(self.began);
        if age >= WINDOW {
            let ended = std::mem::take(&mut self.current);
            (self.previous, self.began) =
                if age < 2 * WINDOW { (ended, self.began + WINDOW) } else { (Rows::new(), now) };
        }
    }
}

fn insert(rows: &mut Rows, cost: v1::Cost) {
    let subject = (cost.kind, cost.key.clone(), cost.suggested_index.clone());
    rows.entry(subject).and_modify(|sum| sum.absorb(&cost)).or_insert(cost);
}

fn subject(kind: CostKind, key: &[u8]) -> v1::Cost {
    v1::Cost { kind: kind.into(), key: truncated(key), ..Default::default() }
}

/// The prefix that a key shares with others of its kind: its first segment, and the names that follow that.
fn prefix_of(key: &[u8]) -> &[u8] {
    let mut segments = segments(key);
    let first = segments.next().map_or(0, <[u8]>::len);
    &key[..first + segments.take_while(|it| is_name(it)).map(<[u8]>::len).sum::<usize>()]
}

fn segments(key: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    key.split_inclusive(is_separator)
}

fn is_separator(byte: &u8) -> bool {
    matches!(byte, b'/' | b':' | b'-' | b'_')
}

/// The last segment of a key is taken for an ID, and so is one with a digit or a hash tag.
fn is_name(segment: &[u8]) -> bool {
    segment.last().is_some_and(is_separator) && !segment.iter().any(|it| matches!(it, b'0'..=b'9' | b'{'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_nanoseconds(seconds * 1_000_000_000)
    }

    #[test]
    fn prefix_ends_before_the_first_id() {
        for (key, prefix) in [
            ("order/17/line/2", "order/"),
            ("order/{ann}/", "order/"),
            ("t1/order/ann", "t1/order/"),
            ("acct:ann", "acct:"),
            ("order/", "order/"),
            ("order-17", "order-"),
            ("line_item/7", "line_item/"),
            ("fees", "fees"),
            ("", ""),
        ] {
            assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes(), "{key}");
        }
    }

    #[test]
    fn heavy_key_is_counted_among_any_number_of_light_ones_and_then_forgotten() {
        let (costs, wait) = (Costs::default(), Duration::from_millis);
        for number in 0..10_000_u64 {
            costs.waited(at(100), CostKind::Lock, &number.to_le_bytes(), wait(1 + number % 7));
            if number % 10 == 9 {
                costs.waited(at(100), CostKind::Update, b"hot", wait(5));
            }
            assert!(costs.locks.borrow().current.len() <= ROWS_MAX);
        }
        let top = &costs.report(at(159))[0];
        assert!(top.key == "hot" && top.count >= 900, "{top:?}");
        assert_eq!(costs.report(at(160)), []);
    }

    #[test]
    fn only_untagged_keys_beside_keys_of_another_kind_count_as_spanning() {
        let rows = |keys: &[(&'static str, bool)]| {
            let costs = Costs::default();
            (0..100).for_each(|_| {
                costs.spanned(at(0), keys.iter().map(|(key, is_add)| (key.as_bytes(), *is_add)))
            });
            Vec::from_iter(costs.report(at(0)).into_iter().map(|it| (it.kind(), it.key)))
        };
        assert_eq!(rows(&[("acct/1", true), ("acct/2", true)]), []);
        assert_ne!(rows(&[("app/v1/order/7", false), ("app/v1/balance/3", true)]), []);
        assert_eq!(rows(&[("acct/{a}", true), ("order/{b}/1", false)]), []);
        let expected =
            [(CostKind::SpanningPrefix, "total/".into()), (CostKind::SpanningAdd, "total/fees".into())];
        assert_eq!(rows(&[("order/{b}/1", false), ("total/fees", true)]), expected);
    }
}
