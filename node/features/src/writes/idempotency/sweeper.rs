//! Deletes the idempotency records that have expired, or whose hash range has left the shard.
//!
//! Records are sorted by ring position, so a pass must read all records of a shard. A pass consists of rounds, each of
//! which reads several pages and commits at most one log entry. A core runs one round at a time, in the
//! background. A sweep stores no value, so it also runs while the disk is full.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::command::fingerprint::{IdempotencyStep, SWEEP_RECORDS_MAX};
use krita_node_machine::command::step::Step;
use krita_node_machine::idempotency_records::{RECORD_PAGE_ITEMS_MAX, Record, RecordKey};
use krita_node_metadata::Setting;
use krita_node_request::metrics::table::Id;
use krita_node_request::validated::ClientRequest;
use krita_node_shard::replica::idempotency_records::read_page;
use krita_node_shard::replica::reads::read_failure;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, TaskClass};

use super::schedule::Candidate;
use super::{IdempotencyRecords, closed};

/// A shard gets this many passes per retention period, so each record is read about this many times.
const PASSES_PER_RETENTION: u64 = 8;

/// The number of passes per retention period once a token is near a limit, and the fraction of the limit at which that
/// rate starts.
const URGENT_PASSES_PER_RETENTION: u64 = 24;
const URGENT_FRACTION: f64 = 0.5;

/// The most pages of a round.
const ROUND_PAGES_MAX: usize = 64;

const SWEEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Only one in this many consecutive failures is logged.
const FAILURES_PER_WARNING: u32 = 30;

const _: () = assert!(RECORD_PAGE_ITEMS_MAX <= SWEEP_RECORDS_MAX);

impl IdempotencyRecords {
    /// Begins the passes that are due. `used_fraction` is the highest fraction of a limit that any token has used.
    pub(super) fn schedule_sweeps(self: &Rc<Self>, now: Instant, used_fraction: f64) {
        let mut candidates = BTreeMap::new();
        for replica in self.replicas.serving().iter().flat_map(|serving| serving.replicas.values()) {
            let Some(machine) = replica.led_machine() else { continue };
            let (ledger, ownership) = (machine.ledger(), machine.ownership());
            // A shard that owns nothing is about to be filled or removed.
            if ledger.records() > 0 && (ownership.is_plain() || ownership.range().is_some()) {
                let transfer = ownership.stage().moving_range().is_none().then(|| ownership.last_transfer());
                let candidate =
                    Candidate { swept_to: ledger.swept_to(), transfer, records: ledger.records() };
                candidates.insert(replica.shard(), candidate);
            }
        }
        let passes =
            if used_fraction < URGENT_FRACTION { PASSES_PER_RETENTION } else { URGENT_PASSES_PER_RETENTION };
        let interval = Duration::from_millis(self.meta.setting(Setting::IdempotencyRetainMs) / passes);
        self.schedule.borrow_mut().update(now, &candidates, interval);
        // A pass must end before the next one is due, and before a token reaches its limit.
        let fullness = (used_fraction - URGENT_FRACTION) / (1.0 - URGENT_FRACTION);
        let age = self.schedule.borrow().oldest_pass_age(now);
        self.backlog.set(age.map_or(0.0, |age| age.div_duration_f64(interval).max(fullness)));
        if !self.is_sweeping.get()
            && let Some(round) = self.next_round()
        {
            self.is_sweeping.set(true);
            self.runtime.spawn(TaskClass::Background, "sweep-idempotency", self.clone().run_rounds(round));
        }
    }

    /// The level of the sweeps' backlog.
    pub fn backlog(&self) -> f64 {
        self.backlog.get()
    }

    fn next_round(&self) -> Option<(ShardNumber, RecordKey)> {
        self.schedule.borrow_mut().next_round(self.runtime.now()).filter(|_| !self.lifecycle.is_ending())
    }

    async fn run_rounds(self: Rc<Self>, first: (ShardNumber, RecordKey)) {
        let mut round = Some(first);
        while let Some((shard, start)) = round {
            let swept = self.sweep_round(shard, start).await;
            self.replicas.task_failures().record(
                self.runtime.now(),
                "delete idempotency records",
                Some(shard.0),
                swept.as_ref().err().map(Failure::logged),
            );
            match swept {
                Ok(next) => self.schedule.borrow_mut().advance(shard, next),
                Err(failure) => {
                    let failures = self.schedule.borrow_mut().fail(self.runtime.now(), shard);
                    if failures.is_multiple_of(FAILURES_PER_WARNING) {
                        tracing::warn!(
                            shard = shard.0,
                            reason = failure.logged(),
                            "cannot delete expired idempotency records"
                        );
                    }
                }
            }
            round = self.next_round();
        }
        self.is_sweeping.set(false);
    }

    /// Runs one round of a sweep, and returns where the next round starts.
    async fn sweep_round(&self, shard: ShardNumber, start: RecordKey) -> Result<Option<RecordKey>, Failure> {
        let (mut keys, mut next) = (Vec::new(), Some(start));
        for _ in 0..ROUND_PAGES_MAX {
            let page_fits = keys.len() + RECORD_PAGE_ITEMS_MAX <= SWEEP_RECORDS_MAX;
            let Some(start) = next.filter(|_| page_fits) else { break };
            next = self.collect_obsolete(shard, start, &mut keys).await?;
            self.runtime.pause().await;
        }
        if !keys.is_empty() {
            let (count, deadline) = (keys.len(), self.runtime.now() + SWEEP_TIMEOUT);
            let sweep = Step::Fingerprint(IdempotencyStep::Sweep(keys));
            self.commit(shard, ClientRequest::default(), sweep, deadline).await?;
            self.metrics.add(Id::IdempotencySwept, count as u64);
        }
        Ok(next)
    }

    /// Appends the obsolete records of one page to `keys`, and returns where the next page starts.
    async fn collect_obsolete(
        &self,
        shard: ShardNumber,
        start: RecordKey,
        keys: &mut Vec<RecordKey>,
    ) -> Result<Option<RecordKey>, Failure> {
        let source = self.replicas.inspect(shard, |replica| replica.source().clone()).ok_or_else(closed)?;
        let page = read_page(&source.store, source.shard, start, None).await;
        let (page, now) = (page.map_err(|error| read_failure(&error))?, self.runtime.now());
        let next = self.replicas.inspect(shard, |replica| {
            let (machine, now_ms) = (replica.led_machine()?, replica.state().log_time_now(now));
            keys.extend(
                page.records.iter().filter(|record| machine.is_obsolete(record, now_ms)).map(Record::key),
            );
            Some(page.next)
        });
        next.flatten().ok_or_else(closed)
    }
}
