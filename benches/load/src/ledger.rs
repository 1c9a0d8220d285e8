//! Verifies reads against the writes of one thread. Each write of a key has a sequence number. A read that starts after
//! a write was acknowledged must return that write, a concurrent one, or a later one.
//!
//! Concurrent writes of a key may take effect in any order, so they form a group. A write joins the current group if
//! any write of that group is still in flight, and starts a new group otherwise. Once any write of a group is
//! acknowledged, reads must not return a value from an earlier group. A write with an unknown outcome stays in flight
//! permanently. That weakens the checks of its key, but never causes a false alarm.

use crate::values::{Shape, mixed, write_id_of};

/// The sequence number of a key's initial load.
const LOADED: u32 = 1;

/// The write history of one key.
#[derive(Clone, Copy, Debug, Default)]
struct KeyState {
    /// The last sequence number assigned; 0 if this run has not written the key.
    issued: u32,
    /// The first sequence number of the latest group.
    group: u32,
    /// The lowest sequence number that a read may return.
    floor: u32,
    /// The number of the group's writes that have not ended.
    in_flight: u32,
}

/// The oldest write that a read may return, as of the start of the read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expectation {
    floor: u32,
}

/// A write in flight.
#[derive(Debug)]
#[must_use]
pub struct PendingWrite {
    position: u64,
    sequence: u32,
    /// The write id to store in the value: the run's id and the sequence number.
    pub number: u64,
}

/// The result of verifying a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The read returned an allowed value.
    Correct,
    /// The value was never written to this key.
    NeverWritten,
    /// The value had been overwritten before the read started.
    Stale,
    /// The key was not found, although it had been written.
    Missing,
}

/// The write histories of one thread's keys.
#[derive(Debug)]
pub struct Ledger {
    /// Distinguishes this run's writes from those of earlier runs.
    run: u32,
    /// This run has loaded all keys whose number is below this one, including the keys of other threads.
    loaded_below: u64,
    keys: Vec<KeyState>,
}

impl Ledger {
    /// Creates a ledger of `count` unwritten keys. `run` is a random id that all threads share.
    pub fn new(run: u32, count: u64) -> Self {
        let keys = vec![KeyState::default(); usize::try_from(count).unwrap_or(usize::MAX)];
        Self { run, loaded_below: 0, keys }
    }

    /// Declares that this run loads all keys below `number` before its first read.
    #[must_use]
    pub fn loaded_below(self, number: u64) -> Self {
        Self { loaded_below: number, ..self }
    }

    /// Returns the write id of a key's initial load. It is the same in every run, so that a run can skip the load.
    pub fn loaded_number(key: u64) -> u64 {
        mixed(key) >> 32 << 32 | u64::from(LOADED)
    }

    fn state(&mut self, position: u64) -> &mut KeyState {
        let position = usize::try_from(position).unwrap_or(usize::MAX);
        if position >= self.keys.len() {
            self.keys.resize(position + 1, KeyState::default());
        }
        &mut self.keys[position]
    }

    /// Records that this run has loaded the key.
    pub fn loaded(&mut self, position: u64) {
        *self.state(position) = KeyState { issued: LOADED, group: LOADED, floor: LOADED, in_flight: 0 };
    }

    /// Records the start of a write.
    pub fn begin(&mut self, position: u64) -> PendingWrite {
        let run = u64::from(self.run) << 32;
        let state = self.state(position);
        state.issued = state.issued.max(LOADED) + 1;
        if state.in_flight == 0 {
            state.group = state.issued;
        }
        state.in_flight += 1;
        PendingWrite { position, sequence: state.issued, number: run | u64::from(state.issued) }
    }

    /// Records that a write was acknowledged.
    pub fn acknowledged(&mut self, write: PendingWrite) {
        let state = self.state(write.position);
        debug_assert!(write.sequence >= state.group, "a group ends with its last write");
        state.floor = state.floor.max(state.group);
        state.in_flight -= 1;
    }

    /// Records that a write was definitely not applied.
    pub fn refused(&mut self, write: PendingWrite) {
        self.state(write.position).in_flight -= 1;
    }

    /// Records that the outcome of a write is unknown.
    pub fn lost(&mut self, write: PendingWrite) {
        // The write may still be applied, so it stays in flight.
        drop(write);
    }

    /// Returns the oldest write that a read may return if it starts now.
    pub fn expect(&mut self, position: u64) -> Expectation {
        Expectation { floor: self.state(position).floor }
    }

    /// Returns the id of the write that stored a value, or `None` if the value is invalid for this key. The length is
    /// checked only for this run's values, because an earlier run may have used other sizes.
    pub fn write_id_of(&self, shape: &Shape, key: u64, found: &[u8]) -> Option<u64> {
        let number = write_id_of(key, found)?;
        let is_of_this_run = key < self.loaded_below || number >> 32 == u64::from(self.run);
        (!is_of_this_run || shape.value_length(key, number) == found.len()).then_some(number)
    }

    /// Verifies the result of a read.
    pub fn verify(
        &mut self,
        shape: &Shape,
        position: u64,
        key: u64,
        expectation: Expectation,
        found: Option<&[u8]>,
    ) -> Verdict {
        let Some(found) = found else {
            // No workload deletes keys.
            let was_there = expectation.floor > 0 || key < self.loaded_below;
            return if was_there { Verdict::Missing } else { Verdict::Correct };
        };
        let Some(number) = self.write_id_of(shape, key, found) else { return Verdict::NeverWritten };
        let sequence = if number == Self::loaded_number(key) {
            LOADED
        } else if number >> 32 == u64::from(self.run) {
            number as u32
        } else {
            // A value from an earlier run is valid until this run overwrites it.
            0
        };
        if sequence > self.state(position).issued.max(LOADED) {
            return Verdict::NeverWritten;
        }
        if sequence < expectation.floor { Verdict::Stale } else { Verdict::Correct }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture {
        shape: Shape,
        ledger: Ledger,
    }

    impl Fixture {
        fn new() -> Self {
            let shape = Shape { keys: "14".parse().unwrap(), values: "32".parse().unwrap() };
            let mut ledger = Ledger::new(9, 10);
            ledger.loaded(3);
            Self { shape, ledger }
        }

        fn verify(&mut self, expectation: Expectation, number: u64) -> Verdict {
            let value = self.shape.value(3, number);
            self.ledger.verify(&self.shape, 3, 3, expectation, Some(&value))
        }
    }

    #[test]
    fn acknowledged_write_makes_earlier_values_stale() {
        let mut fixture = Fixture::new();
        let loaded = Ledger::loaded_number(3);
        let early = fixture.ledger.expect(3);
        let first = fixture.ledger.begin(3);
        let number = first.number;
        let during = fixture.ledger.expect(3);
        assert_eq!(fixture.verify(during, loaded), Verdict::Correct);
        assert_eq!(fixture.verify(during, number), Verdict::Correct);
        fixture.ledger.acknowledged(first);
        let late = fixture.ledger.expect(3);
        assert_eq!(fixture.verify(late, number), Verdict::Correct);
        assert_eq!(fixture.verify(late, loaded), Verdict::Stale);
        assert_eq!(fixture.verify(early, loaded), Verdict::Correct, "the read started before the write");
        assert_eq!(fixture.verify(late, number + 1), Verdict::NeverWritten, "that write has not started");
        assert_eq!(fixture.ledger.verify(&fixture.shape, 3, 3, late, None), Verdict::Missing);
        assert_eq!(fixture.ledger.verify(&fixture.shape, 3, 3, late, Some(b"short")), Verdict::NeverWritten);
    }

    #[test]
    fn concurrent_writes_may_apply_in_any_order() {
        let mut fixture = Fixture::new();
        let (one, two) = (fixture.ledger.begin(3), fixture.ledger.begin(3));
        let numbers = [one.number, two.number];
        fixture.ledger.acknowledged(two);
        fixture.ledger.acknowledged(one);
        let expectation = fixture.ledger.expect(3);
        for number in numbers {
            assert_eq!(fixture.verify(expectation, number), Verdict::Correct);
        }
        assert_eq!(fixture.verify(expectation, Ledger::loaded_number(3)), Verdict::Stale);
        let three = fixture.ledger.begin(3);
        fixture.ledger.acknowledged(three);
        let expectation = fixture.ledger.expect(3);
        assert_eq!(fixture.verify(expectation, numbers[1]), Verdict::Stale);
    }

    #[test]
    fn write_with_unknown_outcome_may_apply_at_any_time() {
        let mut fixture = Fixture::new();
        let lost = fixture.ledger.begin(3);
        let number = lost.number;
        fixture.ledger.lost(lost);
        let next = fixture.ledger.begin(3);
        fixture.ledger.acknowledged(next);
        let expectation = fixture.ledger.expect(3);
        assert_eq!(fixture.verify(expectation, number), Verdict::Correct);
        assert_eq!(fixture.verify(expectation, Ledger::loaded_number(3)), Verdict::Stale);
    }

    #[test]
    fn run_that_skips_the_load_accepts_values_from_earlier_runs() {
        let mut fixture = Fixture::new();
        let value = fixture.shape.value(4, 77 << 32 | 5);
        let expectation = fixture.ledger.expect(4);
        assert_eq!(fixture.ledger.verify(&fixture.shape, 4, 4, expectation, Some(&value)), Verdict::Correct);
        assert_eq!(fixture.ledger.verify(&fixture.shape, 4, 4, expectation, None), Verdict::Correct);
    }

    #[test]
    fn value_length_is_checked_only_for_writes_of_the_current_run() {
        let mut fixture = Fixture::new();
        let longer = Shape { values: "1000".parse().unwrap(), ..fixture.shape.clone() };
        let write = fixture.ledger.begin(4);
        let earlier = [Ledger::loaded_number(4), 77 << 32 | 5].map(|number| longer.value(4, number));
        let own = longer.value(4, write.number);
        let verify = |ledger: &mut Ledger, value: &[u8]| {
            let expectation = ledger.expect(4);
            ledger.verify(&fixture.shape, 4, 4, expectation, Some(value))
        };
        for value in &earlier {
            assert_eq!(verify(&mut fixture.ledger, value), Verdict::Correct);
        }
        assert_eq!(verify(&mut fixture.ledger, &own), Verdict::NeverWritten);
        assert_eq!(verify(&mut fixture.ledger, &own[..32]), Verdict::Correct);
        assert_eq!(verify(&mut fixture.ledger, &own[..31]), Verdict::NeverWritten, "truncated");
        let mut loaded = Ledger::new(9, 10).loaded_below(5);
        for value in &earlier {
            assert_eq!(verify(&mut loaded, value), Verdict::NeverWritten, "this run has replaced it");
        }
    }
}
