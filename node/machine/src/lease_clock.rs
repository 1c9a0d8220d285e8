//! The lease clock: monotonic time that a shard's leaders have measured, as replicated state. It carries the age of
//! leases across restarts and Raft snapshots.
//!
//! Each **lease checkpoint** advances the clock by time that has certainly passed since the previous checkpoint was
//! proposed. It also leaves a **mark**, which dates all renewals before it. Nothing is stored for a single lease.
//!
//! The clock never runs ahead of true time. A leader starts measuring only once it has proposed, applied or loaded the
//! previous checkpoint, and a checkpoint has no effect if another came between. Time in which no replica runs is not
//! counted. The idea is from etcd, whose checkpoints store each lease's TTL every five minutes, and so do not help
//! shorter leases.
//!
//! An import carries a lease's remaining TTL, or below feature version 16 its whole TTL, and a seed carries this clock.
//! A forced recovery may lose renewals, so it discards the marks. If it loses every renewal since a transfer, the lease
//! gets only the time that it had left then, and can end before its holder expects.

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::ByteReader;
use krita_proto::expiry::LEASE_MS_MAX;

use crate::{Applied, Machine, MachineError, Outcome, TRUNCATED};

/// The maximum number of marks. With this many, removing the excess marks understates the age of a lease by less than a
/// tenth.
const MARKS_MAX: usize = 256;

/// The maximum size of the encoded clock, in bytes.
pub(super) const LEASE_CLOCK_BYTES_MAX: usize = 2 * 8 + MARKS_MAX * 2 * 8;

/// The lease clock of one shard.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LeaseClock {
    /// The number of checkpoints applied.
    checkpoints: u64,
    /// The clock's reading at the last checkpoint.
    now_ms: u64,
    /// The marks, by ascending log time. No mark's reading is above `now_ms`.
    marks: Vec<Mark>,
}

/// A log time and a clock reading. Every renewal with an earlier log time happened before the clock had this reading.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mark {
    log_time_ms: u64,
    reading_ms: u64,
}

impl LeaseClock {
    /// The number of checkpoints applied. The next checkpoint must carry this number.
    pub fn checkpoints(&self) -> u64 {
        self.checkpoints
    }

    /// A lower bound on the age that a renewal with this log time had at the last checkpoint; `None` if the renewal may
    /// be newer than that checkpoint.
    pub fn age_ms(&self, renewed_ms: u64) -> Option<u64> {
        // A renewal that follows a checkpoint can have the same log time.
        let position = self.marks.partition_point(|mark| mark.log_time_ms <= renewed_ms);
        self.marks.get(position).map(|mark| self.now_ms - mark.reading_ms)
    }

    /// Applies a lease checkpoint, unless another one has been applied since the proposing leader began to measure
    /// `elapsed_ms`.
    pub fn checkpoint(&mut self, after: u64, elapsed_ms: u32, log_time_ms: u64) {
        if after != self.checkpoints {
            return;
        }
        self.checkpoints = self.checkpoints.saturating_add(1);
        self.now_ms = self.now_ms.saturating_add(elapsed_ms.into());
        if self.marks.last().is_none_or(|last| last.log_time_ms < log_time_ms) {
            self.marks.push(Mark { log_time_ms, reading_ms: self.now_ms });
        }
        if self.marks.len() > MARKS_MAX {
            self.marks.remove(self.least_useful_mark());
        }
    }

    /// The index of the mark whose removal leaves the smallest gap between readings, relative to the mark's age. After
    /// the removal, the next mark dates the renewals that this one dated.
    fn least_useful_mark(&self) -> usize {
        let age_ms = |position: usize| u128::from(self.now_ms - self.marks[position].reading_ms);
        if age_ms(1) >= u128::from(LEASE_MS_MAX) {
            return 0;
        }
        let relative_gap = |position: &usize| (age_ms(position - 1) << 32) / (age_ms(position + 1) + 1);
        (1..self.marks.len() - 1).min_by_key(relative_gap).expect("there are many marks")
    }

    /// The contents of the machine's expiry section, which are empty before the first checkpoint.
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        if self.checkpoints != 0 {
            out.put_u64_le(self.checkpoints);
            out.put_u64_le(self.now_ms);
            for mark in &self.marks {
                out.put_u64_le(mark.log_time_ms);
                out.put_u64_le(mark.reading_ms);
            }
        }
        out.freeze()
    }

    pub(super) fn decode(section: &[u8]) -> Result<Self, MachineError> {
        if section.is_empty() {
            return Ok(Self::default());
        }
        let mut reader = ByteReader::new(section);
        let (checkpoints, now_ms, mut marks) =
            (reader.u64().ok_or(TRUNCATED)?, reader.u64().ok_or(TRUNCATED)?, Vec::new());
        while !reader.is_empty() && marks.len() < MARKS_MAX {
            marks.push(Mark {
                log_time_ms: reader.u64().ok_or(TRUNCATED)?,
                reading_ms: reader.u64().ok_or(TRUNCATED)?,
            });
        }
        let is_valid = reader.is_empty()
            && checkpoints != 0
            && marks.is_sorted_by(|a, b| a.log_time_ms < b.log_time_ms && a.reading_ms <= b.reading_ms)
            && marks.last().is_none_or(|last| last.reading_ms <= now_ms);
        is_valid
            .then_some(Self { checkpoints, now_ms, marks })
            .ok_or(MachineError("its lease clock is corrupt"))
    }
}

impl Machine {
    /// The shard's lease clock.
    pub fn lease_clock(&self) -> &LeaseClock {
        &self.lease_clock
    }

    /// Forgets the age of all leases, because one may have been renewed outside this log.
    pub fn forget_lease_ages(&mut self) {
        self.lease_clock.marks.clear();
    }

    pub(super) fn checkpoint_leases(&mut self, after: u64, elapsed_ms: u32) -> Applied {
        // The lease clock is stored in the expiry section, which is encoded only if this flag is set.
        self.has_deadlines = true;
        self.lease_clock.checkpoint(after, elapsed_ms, self.log_time_ms);
        self.mix(self.lease_clock.now_ms, 21 << 32, &[]);
        Outcome::Finished.alone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock_with(checkpoints: impl IntoIterator<Item = (u32, u64)>) -> LeaseClock {
        let mut clock = LeaseClock::default();
        for (elapsed_ms, log_time_ms) in checkpoints {
            clock.checkpoint(clock.checkpoints(), elapsed_ms, log_time_ms);
        }
        clock
    }

    #[test]
    fn age_of_a_renewal_is_measured_from_the_first_later_checkpoint() {
        let clock = clock_with([(70, 1_000), (200, 1_000), (300, 3_600_000), (400, 3_600_400)]);
        let ages = [999, 1_000, 3_600_000, 3_600_400].map(|renewed_ms| clock.age_ms(renewed_ms));
        assert_eq!(ages, [Some(900), Some(400), Some(0), None]);
    }

    #[test]
    fn checkpoint_is_ignored_if_its_interval_overlaps_an_applied_one() {
        let mut clock = clock_with([(0, 1_000), (200, 1_200)]);
        clock.checkpoint(1, 300, 1_300);
        assert_eq!(clock.age_ms(0), Some(200));
    }

    #[test]
    fn removing_marks_only_understates_a_lease_age_and_by_less_than_a_tenth() {
        const STEP_MS: u64 = 5_000;
        let end_ms = LEASE_MS_MAX + 1_000 * STEP_MS;
        let clock = clock_with((1..=end_ms / STEP_MS).map(|step| (STEP_MS as u32, step * STEP_MS)));
        assert_eq!(clock.encode().len(), LEASE_CLOCK_BYTES_MAX);
        for age_ms in (0..LEASE_MS_MAX).step_by(STEP_MS as usize) {
            let known_ms = clock.age_ms(end_ms - age_ms - 1).unwrap();
            assert!((age_ms * 9 / 10..=age_ms).contains(&known_ms), "{known_ms} ms of {age_ms} ms");
        }
    }

    #[test]
    fn encoding_is_stable_and_validated() {
        let clock = clock_with([(7, 9)]);
        let encoded = [1_u64, 7, 9, 7].map(u64::to_le_bytes).concat();
        assert_eq!((&clock.encode()[..], LeaseClock::decode(&encoded)), (&encoded[..], Ok(clock)));
        assert!(LeaseClock::default().encode().is_empty());
        assert!(LeaseClock::decode(&encoded[..24]).is_err());
        assert!(LeaseClock::decode(&[1_u64, 7, 9, 8].map(u64::to_le_bytes).concat()).is_err());
    }
}
