//! Decides when the leader of a transfer's source works and when it pauses. Pure: the caller passes in the time.

use std::time::Duration;

use krita_runtime::{Backoff, Instant, Rate};

use crate::transfer::export::JOURNAL_PAGES_MAX;

/// Bulk work moves at most 32 MB per second, because no scheduler shares the network and the target's disks.
const BYTE_RATE: Rate = Rate::one_per(Duration::from_nanos(31));

/// The pause per purged byte when garbage collection lags the most. A purge then deletes 1 MB of the log per second.
const GARBAGE_COST_PER_BYTE: Duration = Duration::from_micros(1);

/// The longest pause that lets garbage collection catch up.
const GARBAGE_REST_MAX: Duration = Duration::from_secs(1);

/// How long a sender may try to reach the end of the journal.
const BEHIND_MAX: Duration = Duration::from_secs(600);

/// How long one attempt to seal rejects new locks.
const DRAIN_MAX: Duration = Duration::from_secs(1);

/// The pause after a failed attempt to seal.
const SEAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));

/// How long to rest after a round that has sent `bytes`.
pub(super) fn rest_after(round: Duration, bytes: u64) -> Duration {
    BYTE_RATE.cost(bytes).saturating_sub(round)
}

/// How long to pause after a purge has deleted `bytes` of the log, at the store's garbage `pressure`. If a purge
/// outruns garbage collection, the collector runs without pauses, which delays all writes.
pub(super) fn rest_for_garbage(bytes: u64, pressure: f64) -> Duration {
    GARBAGE_COST_PER_BYTE.mul_f64(bytes as f64 * pressure.clamp(0.0, 1.0)).min(GARBAGE_REST_MAX)
}

/// Tracks the progress of a sender that has not reached the end of the journal.
#[derive(Default)]
pub(super) struct CatchUp {
    /// When the sender fell behind.
    since: Option<Instant>,
    behind_for: Duration,
    /// The cursor's log index and the applied index, both as of the last import.
    last: Option<(u64, u64)>,
    /// The next import reads `2^growth` pages.
    growth: u32,
}

impl CatchUp {
    /// Records an import. Returns true if the cursor advanced by more than twice the number of entries applied since
    /// the previous import; the sender can then afford to pause. Otherwise the next import is larger.
    pub(super) fn record(&mut self, now: Instant, sent: u64, applied: u64) -> bool {
        self.behind_for = now.since(*self.since.get_or_insert(now));
        let is_gaining = self.last.replace((sent, applied)).is_some_and(|(sent_before, applied_before)| {
            sent.saturating_sub(sent_before) > 2 * applied.saturating_sub(applied_before)
        });
        self.growth = match is_gaining {
            true => self.growth.saturating_sub(1),
            false => (self.growth + 1).min(JOURNAL_PAGES_MAX.ilog2()),
        };
        is_gaining
    }

    /// Records an import that has reached the end of the journal.
    pub(super) fn reach_end(&mut self) {
        *self = Self { growth: self.growth, ..Self::default() };
    }

    /// How many pages of the journal the next import reads.
    pub(super) fn pages(&self) -> usize {
        1 << self.growth
    }

    /// Whether the range changes too fast to be transferred.
    pub(super) fn is_hopeless(&self) -> bool {
        self.behind_for > BEHIND_MAX
    }
}

/// Alternates between attempts to seal, which reject new locks, and pauses in which transactions run.
#[derive(Default)]
pub(super) struct SealSchedule {
    /// The end of the current attempt.
    until: Option<Instant>,
    failures: u32,
    not_before: Instant,
}

/// What the leader may do now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SealTurn {
    /// Reject new locks until this time, and seal once the existing ones have ended.
    Drain(Instant),
    /// An attempt has just failed.
    Failed,
    Wait,
}

impl SealSchedule {
    pub(super) fn turn(&mut self, now: Instant) -> SealTurn {
        match self.until {
            Some(until) if now < until => SealTurn::Drain(until),
            Some(until) => {
                self.failures += 1;
                (self.until, self.not_before) = (None, until + SEAL_BACKOFF.delay(self.failures));
                SealTurn::Failed
            }
            None if now < self.not_before => SealTurn::Wait,
            None => SealTurn::Drain(*self.until.insert(now + DRAIN_MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn pause_after_a_round_limits_only_the_bytes_per_second() {
        assert_eq!(rest_after(ms(3), 1_000), ms(0));
        assert_eq!(rest_after(ms(96), 16_000_000), ms(400));
    }

    #[test]
    fn a_purge_slows_down_as_garbage_collection_falls_behind() {
        let rests = [-3.0, 0.0, 0.25, 1.0, 7.0].map(|pressure| rest_for_garbage(100_000, pressure));
        assert_eq!(rests, [0, 0, 25, 100, 100].map(ms));
        assert_eq!(rest_for_garbage(1 << 30, 1.0), GARBAGE_REST_MAX);
    }

    #[test]
    fn a_sender_pauses_only_while_catching_up_and_stops_after_ten_minutes() {
        let (at, mut catch_up) = (|time| Instant::default() + ms(time), CatchUp::default());
        assert!(!catch_up.record(at(0), 500, 9_000));
        assert!(catch_up.record(at(10), 1_000, 9_100));
        assert!(!catch_up.record(at(600_000), 1_500, 9_400) && !catch_up.is_hopeless());
        catch_up.record(at(600_001), 2_000, 9_900);
        assert!(catch_up.is_hopeless());
    }

    #[test]
    fn imports_grow_until_they_outpace_the_writers() {
        // The sender starts 1,000 pages behind, and writers add 10 pages per round.
        let (mut catch_up, mut sent, mut applied) = (CatchUp::default(), 0, 1_000);
        for _ in 0..100 {
            (sent, applied) = (sent + catch_up.pages() as u64, applied + 10);
            catch_up.record(Instant::default(), sent, applied);
            assert!(catch_up.pages() <= JOURNAL_PAGES_MAX);
        }
        assert!(sent >= applied);
    }

    #[test]
    fn lock_drain_lasts_one_second_and_its_backoff_doubles() {
        let (at, mut schedule) = (|time| Instant::default() + ms(time), SealSchedule::default());
        let turns = [0, 999, 1_000, 2_999, 3_000, 4_000, 7_999, 8_000].map(|time| schedule.turn(at(time)));
        let (drain, failed, wait) = (|until| SealTurn::Drain(at(until)), SealTurn::Failed, SealTurn::Wait);
        assert_eq!(
            turns,
            [drain(1_000), drain(1_000), failed, wait, drain(4_000), failed, wait, drain(9_000)]
        );
    }
}
