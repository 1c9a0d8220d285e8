//! Deletes the idempotency records that have expired, or whose hash range has left the shard.
//!
//! Records are in the order of the ring, so a pass reads all of a shard's. A core runs one pass at a time, and rests
//! after each page. A sweep stores no value, so it also runs while the disk is full.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::{Instant, Runtime, TaskClass};

use super::{IdempotencyRecords, closed};
use crate::base::failure::Failure;
use crate::machine::Machine;
use crate::machine::command::receipt::{ReceiptStep, SWEEP_RECORDS_MAX};
use crate::machine::command::step::Step;
use crate::machine::command::transfer::TransferId;
use crate::machine::receipts::{RECORD_PAGE_ITEMS_MAX, Record, RecordKey};
use crate::meta::Setting;
use crate::replica::Replica;
use crate::replica::reads::read_failure;
use crate::replica::receipts::read_page;
use crate::replica::request::ClientRequest;

/// How often the shards are checked for a pass that is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A shard gets this many passes per retention period.
const PASSES_PER_RETENTION: u64 = 24;

/// The least rest after a page. The sweeper also rests for as long as the page took.
const REST_MIN: Duration = Duration::from_millis(5);

const SWEEP_TIMEOUT: Duration = Duration::from_secs(5);

const _: () = assert!(RECORD_PAGE_ITEMS_MAX <= SWEEP_RECORDS_MAX);

/// When the passes run.
#[derive(Default)]
pub(super) struct Schedule {
    check_at: Cell<Instant>,
    is_running: Cell<bool>,
    /// The last pass of each shard that this core leads and that has records.
    passes: RefCell<BTreeMap<u32, Pass>>,
}

#[derive(Clone, Copy)]
struct Pass {
    began: Instant,
    /// The shard's last transfer, unless that was still running.
    after: Option<TransferId>,
}

impl<R: Runtime> IdempotencyRecords<R> {
    /// Starts a pass if one is due. Reads nothing from disk, and proposes nothing.
    pub(crate) fn tick(self: &Rc<Self>, now: Instant) {
        if now < self.schedule.check_at.get() {
            return;
        }
        self.schedule.check_at.set(now + CHECK_INTERVAL);
        let (mut shards, mut records) = (BTreeMap::new(), 0);
        for replica in self.replicas.serving().iter().flat_map(|serving| serving.replicas.values()) {
            if let Some(machine) = led_machine(replica).filter(|machine| machine.record_count() > 0) {
                let ownership = machine.ownership();
                let after = ownership.stage().moving_range().is_none().then(|| ownership.last_transfer());
                shards.insert(replica.shard(), Pass { began: now, after });
                records += machine.record_count();
            }
        }
        self.metrics.idempotency.set_records(records);
        let interval_ms = self.meta.setting(Setting::IdempotencyRetainMs) / PASSES_PER_RETENTION;
        if let Some(shard) = self.schedule.begin(&shards, Duration::from_millis(interval_ms)) {
            self.runtime.spawn(TaskClass::Foreground, "sweep-idempotency", self.clone().run_pass(shard));
        }
    }

    async fn run_pass(self: Rc<Self>, shard: u32) {
        let mut next = Some(RecordKey::first_at(0));
        while let Some(start) = next.filter(|_| !self.lifecycle.is_ending()) {
            let began = self.runtime.now();
            next = self.sweep_page(shard, start).await.unwrap_or_else(|failure| {
                tracing::debug!(shard, reason = %failure.message, "cannot sweep idempotency records now");
                None
            });
            self.runtime.sleep(self.runtime.now().since(began).max(REST_MIN)).await;
        }
        self.schedule.is_running.set(false);
    }

    /// Returns where the next page starts.
    async fn sweep_page(&self, shard: u32, start: RecordKey) -> Result<Option<RecordKey>, Failure> {
        let source = self.replicas.inspect(shard, |replica| replica.source().clone()).ok_or_else(closed)?;
        let page = read_page(&source.store, source.shard, start, None).await;
        let (page, now) = (page.map_err(|error| read_failure(&error))?, self.runtime.now());
        let obsolete = self.replicas.inspect(shard, |replica| {
            let (machine, now_ms) = (led_machine(replica)?, replica.log_time_now(now));
            let obsolete = page.records.iter().filter(|record| machine.is_obsolete(record, now_ms));
            Some(obsolete.map(Record::key).collect::<Vec<_>>())
        });
        let keys = obsolete.flatten().ok_or_else(closed)?;
        if !keys.is_empty() {
            let count = keys.len();
            let sweep = Step::Receipt(ReceiptStep::Sweep(keys));
            self.commit(shard, ClientRequest::default(), sweep, now + SWEEP_TIMEOUT).await?;
            self.metrics.idempotency.count_swept(count);
        }
        Ok(page.next)
    }
}

impl Schedule {
    /// Chooses among the passes that could begin now: of those that are due, the shard that has waited longest.
    fn begin(&self, candidates: &BTreeMap<u32, Pass>, interval: Duration) -> Option<u32> {
        let mut passes = self.passes.borrow_mut();
        passes.retain(|shard, _| candidates.contains_key(shard));
        if self.is_running.get() {
            return None;
        }
        let due = candidates.iter().filter(|(shard, pass)| {
            passes.get(*shard).is_none_or(|last| {
                pass.began >= last.began + interval || (pass.after.is_some() && pass.after != last.after)
            })
        });
        let (shard, pass) = due.min_by_key(|(shard, _)| passes.get(*shard).map(|last| last.began))?;
        passes.insert(*shard, *pass);
        self.is_running.set(true);
        Some(*shard)
    }
}

fn led_machine<R: Runtime>(replica: &Replica<R>) -> Option<&Machine> {
    replica.machine().data().filter(|_| replica.is_leader() && replica.lifecycle().may_serve())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_is_due_after_the_interval_or_a_transfer_and_runs_alone() {
        let schedule = Schedule::default();
        let begin = |seconds, after: Option<u64>| {
            let pass = Pass {
                began: Instant::default() + Duration::from_secs(seconds),
                after: after.map(TransferId),
            };
            schedule.begin(&BTreeMap::from([(1, pass)]), Duration::from_secs(60))
        };
        assert_eq!([begin(0, Some(0)), begin(99, Some(0))], [Some(1), None]);
        schedule.is_running.set(false);
        assert_eq!([begin(1, Some(0)), begin(2, None), begin(3, Some(7))], [None, None, Some(1)]);
        schedule.is_running.set(false);
        assert_eq!([begin(62, Some(7)), begin(63, Some(7))], [None, Some(1)]);
    }
}
