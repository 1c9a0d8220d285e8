//! Decides whether one order of all writes and reads explains every answer and respects real time.
//!
//! The search is that of Wing and Gong, with Lowe's cache of visited points ("Testing for linearizability", 2017), on
//! the state of all keys together. It branches only on writes and expiries: a read changes nothing, so it takes the
//! first state that explains it. A write with an unknown outcome never ends, so it may apply at any later time, or
//! never. A key with a TTL may expire at any time, and other scenarios check when.

use std::collections::BTreeSet;
use std::time::Duration;

use super::model::{Answer, KEYS, Selection, State, Value};

/// The end of a write whose outcome is unknown.
pub(super) const NEVER: Duration = Duration::MAX;

/// The calls of a run, without those that had no effect and no answer.
#[derive(Default)]
pub(super) struct History {
    calls: Vec<Call>,
    /// The values that were written with a TTL.
    expiring: BTreeSet<Value>,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    /// Changes these keys atomically.
    Write(Vec<(usize, Effect)>),
    Read(Selection, Answer),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Effect {
    Put(Value),
    PutExpiring(Value, Duration),
    Delete,
    Add(i64),
}

#[derive(Debug)]
struct Call {
    /// The kind of request, for the report.
    name: &'static str,
    began: Duration,
    ended: Duration,
    action: Action,
}

/// A point of the search: some calls have been ordered, and have led to `state`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Point {
    /// The calls from this position on began after the end of a call in `open`, so none of them can come next.
    admitted: usize,
    /// The earlier calls that have not been ordered yet, sorted by their ends.
    open: Vec<usize>,
    state: State,
}

impl History {
    pub(super) fn record(&mut self, name: &'static str, began: Duration, ended: Duration, action: Action) {
        if let Action::Write(effects) = &action {
            for (_, effect) in effects {
                if let Effect::PutExpiring(value, _) = effect {
                    self.expiring.insert(*value);
                }
            }
        }
        let call = Call { name, began, ended, action };
        tracing::debug!(?call, "history");
        self.calls.insert(self.calls.partition_point(|it| it.began <= began), call);
    }

    /// Fails with the first call that no order explains, and with the calls around it.
    pub(super) fn check(&self) -> Result<(), String> {
        let mut points = vec![Point { admitted: 0, open: Vec::new(), state: [None; KEYS] }];
        let mut visited = BTreeSet::new();
        let mut furthest: Option<usize> = None;
        while let Some(mut point) = points.pop() {
            self.admit(&mut point);
            let Some(due) = point.open.first().copied().filter(|due| self.calls[*due].ended != NEVER) else {
                return Ok(());
            };
            if furthest.is_none_or(|it| self.calls[it].ended < self.calls[due].ended) {
                furthest = Some(due);
            }
            if visited.insert(point.clone()) {
                self.push_successors(&point, &mut points);
            }
        }
        Err(self.report(&self.calls[furthest.expect("the search has visited its first point")]))
    }

    /// Admits every call that may come next, and orders the reads that the state explains.
    fn admit(&self, point: &mut Point) {
        let Point { admitted, open, state } = point;
        let is_explained = |call: &Call| match &call.action {
            Action::Read(selection, answer) => selection.answers(state, answer),
            Action::Write(_) => false,
        };
        open.retain(|it| !is_explained(&self.calls[*it]));
        while let Some(call) = self.calls.get(*admitted)
            && open.first().is_none_or(|due| call.began <= self.calls[*due].ended)
        {
            if !is_explained(call) {
                open.insert(open.partition_point(|it| self.calls[*it].ended <= call.ended), *admitted);
            }
            *admitted += 1;
        }
    }

    /// Pushes the write that ends first last, so that the search tries it first. That is usually right.
    fn push_successors(&self, point: &Point, points: &mut Vec<Point>) {
        for (key, value) in point.state.iter().enumerate() {
            if value.is_some_and(|value| self.expiring.contains(&value)) {
                let mut next = point.clone();
                next.state[key] = None;
                points.push(next);
            }
        }
        for (position, call) in point.open.iter().enumerate().rev() {
            let Action::Write(effects) = &self.calls[*call].action else { continue };
            let mut next = point.clone();
            next.open.remove(position);
            for (key, effect) in effects {
                next.state[*key] = effect.apply(next.state[*key]);
            }
            points.push(next);
        }
    }

    fn report(&self, due: &Call) -> String {
        let from = due.began.saturating_sub(Duration::from_millis(300));
        let around = self.calls.iter().filter(|call| from <= call.ended && call.began <= due.ended);
        let line = |Call { name, began, ended, action }: &Call| match *ended == NEVER {
            true => format!("{began:?} to an unknown outcome, {name}: {action:?}\n"),
            false => format!("{began:?} to {ended:?}, {name}: {action:?}\n"),
        };
        format!("no order explains\n{}among\n{}", line(due), around.map(line).collect::<String>())
    }
}

impl Effect {
    fn apply(self, before: Option<Value>) -> Option<Value> {
        match (self, before) {
            (Self::Put(value) | Self::PutExpiring(value, _), _) => Some(value),
            (Self::Delete, _) => None,
            (Self::Add(delta), None) => Some(Value::Counter(delta)),
            (Self::Add(delta), Some(Value::Counter(sum))) => Some(Value::Counter(sum + delta)),
            (Self::Add(_), Some(Value::Document { .. })) => unreachable!("only counters get adds"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consistent_reads::model::Matches;

    const UNKNOWN: u64 = u64::MAX;

    fn open(number: u64) -> Value {
        Value::document(number, true)
    }

    /// Puts the document with this number into the key with that number.
    fn put(key: usize, number: u64) -> Action {
        Action::Write(vec![(key, Effect::Put(open(number)))])
    }

    /// A read of the first two keys. 0 stands for an absent key.
    fn read(numbers: [u64; 2]) -> Action {
        let present = numbers.into_iter().enumerate().filter(|(_, number)| *number != 0);
        let items = present.map(|(key, number)| (key, open(number))).collect();
        Action::Read(Selection::all(0..2), Answer::Items(items))
    }

    fn is_valid<const N: usize>(calls: [(u64, u64, Action); N]) -> bool {
        let mut history = History::default();
        for (began, ended, action) in calls {
            let ended = if ended == UNKNOWN { NEVER } else { Duration::from_millis(ended) };
            history.record("call", Duration::from_millis(began), ended, action);
        }
        history.check().is_ok()
    }

    /// No transaction links the two puts, so a reader that only compares the shards' decisions returns the second.
    #[test]
    fn read_that_sees_a_write_sees_every_write_that_ended_before_it() {
        let beside_puts = |seen| is_valid([(1, 2, put(0, 1)), (3, 4, put(1, 2)), (0, 9, read(seen))]);
        assert_eq!([[0, 0], [1, 0], [1, 2], [0, 2]].map(beside_puts), [true, true, true, false]);
    }

    /// The first shard's clock is ahead, so a read at a timestamp omits a put that had already been acknowledged.
    #[test]
    fn read_sees_every_write_that_ended_before_it_began() {
        let after_put = |seen| is_valid([(1, 2, put(0, 1)), (4, 5, put(1, 2)), (3, 9, read(seen))]);
        assert_eq!([[1, 0], [1, 2], [0, 0], [0, 2]].map(after_put), [true, true, false, false]);
    }

    #[test]
    fn all_reads_agree_on_the_order_of_concurrent_writes() {
        let with =
            |seen| is_valid([(0, 9, put(0, 1)), (0, 9, put(1, 2)), (0, 9, read([0, 2])), (0, 9, read(seen))]);
        assert_eq!([[0, 0], [1, 2], [1, 0]].map(with), [true, true, false]);
    }

    #[test]
    fn transaction_is_seen_whole() {
        let both = Action::Write(vec![(0, Effect::Put(open(1))), (1, Effect::Put(open(2)))]);
        let with = |seen| is_valid([(0, 9, both.clone()), (0, 9, read(seen))]);
        assert_eq!([[0, 0], [1, 2], [1, 0], [0, 2]].map(with), [true, true, false, false]);
    }

    #[test]
    fn unknown_write_applies_at_most_once_and_at_any_later_time() {
        let with = |[first, second, third]: [u64; 3]| {
            is_valid([
                (1, UNKNOWN, put(0, 1)),
                (2, 3, read([first, 0])),
                (4, 5, put(0, 2)),
                (6, 7, read([second, 0])),
                (8, 9, read([third, 0])),
            ])
        };
        assert!([[0, 2, 2], [1, 2, 2], [0, 2, 1], [0, 1, 1]].into_iter().all(with));
        assert!(![[1, 2, 1], [0, 1, 2], [0, 0, 2]].into_iter().any(with));
        assert!(!is_valid([(0, 1, read([1, 0])), (2, UNKNOWN, put(0, 1))]));
    }

    #[test]
    fn expiry_is_a_step_in_the_order() {
        let expiring = Action::Write(vec![(1, Effect::PutExpiring(open(2), Duration::from_millis(5)))]);
        let with = |seen| {
            is_valid([(0, 1, expiring.clone()), (3, 4, put(0, 1)), (5, 6, read([1, 2])), (2, 9, read(seen))])
        };
        assert_eq!([[0, 2], [1, 2], [1, 0], [0, 0]].map(with), [true, true, true, false]);
        assert!(!is_valid([(0, 1, expiring), (2, 3, read([0, 0])), (4, 5, read([0, 2]))]));
    }

    #[test]
    fn counts_and_sums_show_one_state() {
        let close = Action::Write(vec![(0, Effect::Put(Value::document(8, false)))]);
        let with = |answer| {
            let read = Action::Read(Selection { matches: Matches::Open, ..Selection::all(0..2) }, answer);
            is_valid([(0, 1, put(0, 1)), (3, 4, put(1, 4)), (5, 6, close.clone()), (2, 9, read)])
        };
        assert_eq!([0, 1, 2, 3].map(Answer::Count).map(with), [false, true, true, false]);
        assert_eq!([0, 1, 5, 4, 12].map(Answer::Sum).map(with), [false, true, true, true, false]);
    }

    #[test]
    fn concurrent_adds_commute() {
        let add = |delta| Action::Write(vec![(0, Effect::Add(delta)), (1, Effect::Add(delta))]);
        let with = |[first, second]: [i64; 2]| {
            let items = vec![(0, Value::Counter(first)), (1, Value::Counter(second))];
            let read = Action::Read(Selection::all(0..2), Answer::Items(items));
            is_valid([(0, 5, add(1)), (1, 6, add(2)), (0, 9, read)])
        };
        assert_eq!([[1, 1], [2, 2], [3, 3], [1, 2]].map(with), [true, true, true, false]);
    }
}
