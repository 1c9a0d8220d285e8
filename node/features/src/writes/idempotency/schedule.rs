//! Decides which shard the sweeper reads next, and from where. Pure: the caller passes in the time.
//!
//! The shards whose pass is running take turns, so neither a large shard nor a failing one delays the others.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_node_machine::command::transfer::TransferId;
use krita_node_machine::idempotency_records::RecordKey;
use krita_proto::sharding::ShardNumber;
use krita_runtime::Instant;

/// The pause before a failed round is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A pass begins early once a shard's records have doubled, because requests can choose a retention far below the
/// interval. Such passes read two records for each new one. They need this many records, and this much time apart.
const EARLY_RECORDS_MIN: u64 = 1_024;
const EARLY_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// The passes over the shards that a core leads.
#[derive(Default)]
pub(super) struct Schedule {
    passes: BTreeMap<ShardNumber, Pass>,
    /// The shard that had the last turn.
    last_shard: ShardNumber,
}

/// A shard that the core leads, and that has records.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    /// Where the last committed sweep ended, on any leader.
    pub(super) swept_to: RecordKey,
    /// The shard's last transfer, unless that is still running.
    pub(super) transfer: Option<TransferId>,
    /// The number of records, including expired ones.
    pub(super) records: u64,
}

/// A shard's running or last pass.
struct Pass {
    /// Where the pass continues; `None` once it has ended.
    next: Option<RecordKey>,
    /// When this leader began or continued the pass.
    began: Instant,
    /// Whether an earlier leader began it.
    is_inherited: bool,
    /// The value of [`Candidate::transfer`] when the pass began.
    transfer: Option<TransferId>,
    /// The number of records that the pass has left.
    records: u64,
    /// The number of consecutive failed rounds.
    failures: u32,
    retry_at: Instant,
}

impl Schedule {
    /// Forgets the shards that are no longer candidates, and begins the passes that are due.
    pub(super) fn update(
        &mut self,
        now: Instant,
        candidates: &BTreeMap<ShardNumber, Candidate>,
        interval: Duration,
    ) {
        self.passes.retain(|shard, _| candidates.contains_key(shard));
        for (shard, candidate) in candidates {
            let Candidate { transfer, records, .. } = *candidate;
            let pass_from = |start: RecordKey| {
                let is_inherited = start != RecordKey::default();
                Pass {
                    next: Some(start),
                    began: now,
                    is_inherited,
                    transfer,
                    records,
                    failures: 0,
                    retry_at: now,
                }
            };
            let pass = self.passes.entry(*shard).or_insert_with(|| pass_from(candidate.swept_to));
            if pass.next.is_some() || records < pass.records {
                pass.records = records;
            }
            let has_doubled = records >= EARLY_RECORDS_MIN && records / 2 >= pass.records;
            let is_due = pass.is_inherited
                || (has_doubled && now >= pass.began + EARLY_INTERVAL_MIN)
                || now >= pass.began + interval
                || (transfer.is_some() && transfer != pass.transfer);
            if is_due && pass.next.is_none() {
                *pass = pass_from(RecordKey::default());
            }
        }
    }

    /// For how long the oldest pass has been running. A failing one does not count, since it lacks no CPU time.
    pub(super) fn oldest_pass_age(&self, now: Instant) -> Option<Duration> {
        let running = self.passes.values().filter(|pass| pass.next.is_some() && pass.failures == 0);
        running.map(|pass| now.since(pass.began)).max()
    }

    /// The shard whose turn it is, and where its round starts.
    pub(super) fn next_round(&mut self, now: Instant) -> Option<(ShardNumber, RecordKey)> {
        let ready = self.passes.iter().filter(|(_, pass)| now >= pass.retry_at);
        let ready = ready.filter_map(|(shard, pass)| Some((*shard, pass.next?)));
        let round = ready.min_by_key(|(shard, _)| (*shard <= self.last_shard, *shard))?;
        self.last_shard = round.0;
        Some(round)
    }

    /// Records where a shard's next round starts; `None` ends the pass.
    pub(super) fn advance(&mut self, shard: ShardNumber, next: Option<RecordKey>) {
        if let Some(pass) = self.passes.get_mut(&shard) {
            (pass.next, pass.failures) = (next, 0);
        }
    }

    /// Schedules a failed round again, and returns the number of consecutive failures.
    pub(super) fn fail(&mut self, now: Instant, shard: ShardNumber) -> u32 {
        let Some(pass) = self.passes.get_mut(&shard) else { return 1 };
        (pass.failures, pass.retry_at) = (pass.failures.saturating_add(1), now + RETRY_INTERVAL);
        pass.failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(60);

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    fn candidates(shards: &[u32], swept_to: u64, transfer: Option<u64>) -> BTreeMap<ShardNumber, Candidate> {
        let candidate = Candidate {
            swept_to: RecordKey::first_at(swept_to),
            transfer: transfer.map(TransferId),
            records: 1,
        };
        shards.iter().map(|shard| (ShardNumber(*shard), candidate)).collect()
    }

    /// Runs a whole pass of shard 1 if one is due, and returns where it started.
    fn run_pass(schedule: &mut Schedule, seconds: u64, swept_to: u64, transfer: Option<u64>) -> Option<u64> {
        schedule.update(at(seconds), &candidates(&[1], swept_to, transfer), INTERVAL);
        let (shard, start) = schedule.next_round(at(seconds))?;
        schedule.advance(shard, None);
        Some(start.position())
    }

    #[test]
    fn only_a_pass_that_makes_progress_is_a_backlog() {
        let mut schedule = Schedule::default();
        schedule.update(at(0), &candidates(&[1, 2], 0, None), INTERVAL);
        schedule.advance(ShardNumber(1), None);
        assert_eq!(schedule.oldest_pass_age(at(60)), Some(INTERVAL));
        schedule.fail(at(60), ShardNumber(2));
        assert_eq!(schedule.oldest_pass_age(at(60)), None);
    }

    #[test]
    fn sweep_pass_is_due_after_the_interval_or_a_transfer() {
        let mut schedule = Schedule::default();
        let passes = [(0, Some(0)), (1, Some(0)), (2, None), (3, Some(7)), (62, Some(7)), (63, Some(7))]
            .map(|(seconds, transfer)| run_pass(&mut schedule, seconds, 0, transfer).is_some());
        assert_eq!(passes, [true, false, false, true, false, true]);
    }

    #[test]
    fn records_with_a_short_retention_do_not_wait_for_the_interval() {
        const PER_SECOND: u64 = 100;
        const RETAIN_SECONDS: u64 = 600;
        const SECONDS: u64 = 3 * 3_600;
        const LIVE: u64 = PER_SECOND * RETAIN_SECONDS;
        let mut schedule = Schedule::default();
        let (mut records, mut reads) = (0_u64, 0_u64);
        for second in 0..SECONDS {
            records += PER_SECOND;
            assert!(records <= 2 * (LIVE + PER_SECOND), "{records} records after {second} s");
            let candidate = Candidate { swept_to: RecordKey::default(), transfer: None, records };
            let shards = BTreeMap::from([(ShardNumber(1), candidate)]);
            schedule.update(at(second), &shards, Duration::from_secs(SECONDS));
            if let Some((shard, _)) = schedule.next_round(at(second)) {
                reads += records;
                records = records.min(LIVE);
                schedule.advance(shard, None);
            }
        }
        assert!(reads <= 2 * PER_SECOND * SECONDS, "{reads} reads");
    }

    #[test]
    fn a_new_leader_finishes_the_pass_of_its_predecessor_first() {
        let mut schedule = Schedule::default();
        let starts = [0, 1, 2].map(|seconds| run_pass(&mut schedule, seconds, 500, None));
        assert_eq!(starts, [Some(500), Some(0), None]);
    }

    #[test]
    fn a_failed_round_is_repeated_while_the_other_shards_continue() {
        let (mut schedule, key) = (Schedule::default(), RecordKey::first_at);
        schedule.update(at(0), &candidates(&[1, 2], 0, None), INTERVAL);
        for shard in [1, 2].map(ShardNumber) {
            assert_eq!(schedule.next_round(at(0)), Some((shard, key(0))));
            schedule.advance(shard, Some(key(5)));
        }
        assert_eq!(schedule.next_round(at(0)), Some((ShardNumber(1), key(5))));
        assert_eq!(schedule.fail(at(0), ShardNumber(1)), 1);
        assert_eq!(
            [0, 0].map(|seconds| schedule.next_round(at(seconds))),
            [Some((ShardNumber(2), key(5))); 2]
        );
        schedule.update(at(99), &candidates(&[1, 2], 0, None), INTERVAL);
        assert_eq!(schedule.next_round(at(99)), Some((ShardNumber(1), key(5))));
    }
}
