//! Maintains the history of the shards that this core leads: records the feeds, stops recordings that have no readers,
//! and drops changes that are too old or take too much disk space. Readers cannot prevent that.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::history::{RECORDING_TTL_MS, Recordings, Retention};
use krita_node_metadata::{MetaState, Setting};
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replica::source::Counters;
use krita_node_telemetry::log_throttle::LogThrottle;
use krita_proto::keys::prefix_end;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Notify, Runtime, timeout};

use crate::changes::history::space::{Share, SpaceLimit};

const INTERVAL: Duration = Duration::from_secs(1);

/// A leader stops recordings only after it has led this long without a step in log time, so that readers can return
/// after an outage.
const STOP_GRACE: Duration = Duration::from_secs(60);

/// How long a leader must have led before it drops changes because of their age. A node that has just started may not
/// know every feed yet.
const TRIM_GRACE: Duration = Duration::from_secs(10);

pub struct HistoryUpkeep {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    space: SpaceLimit,
    counters: Rc<Counters>,
    metadata_changed: Notify,
    log_throttle: LogThrottle,
}

/// The history settings from the cluster's metadata.
struct Policy {
    /// A continuous backup counts as a feed of all keys.
    feeds: Vec<KeyRange>,
    is_archived: bool,
    /// The longest retention among the default, those of all feeds, and what a continuous backup still needs.
    retain_ms: u64,
    /// How long a recording continues after its last poll: the default retention. Feeds do not depend on polls.
    record_ms: u64,
}

impl HistoryUpkeep {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            space: SpaceLimit::new(handles),
            counters: handles.counters.clone(),
            metadata_changed: Notify::new(),
            log_throttle: LogThrottle::default(),
        }
    }

    /// Wakes the upkeep task, so that it starts recording any new feed immediately.
    pub fn on_new_metadata(&self) {
        self.metadata_changed.notify();
    }

    /// Runs until the core ends. `is_archived` asks shard 0 whether continuous backup is enabled.
    pub async fn run(self: Rc<Self>, is_archived: impl AsyncFn() -> Result<bool, Failure>) {
        while !self.lifecycle.is_ending() {
            // If outdated metadata stopped the archiving, the archive would silently lack idempotency records.
            if self.maintain(false) && matches!(is_archived().await, Ok(false)) {
                self.maintain(true);
            }
            timeout(&self.runtime, INTERVAL, self.metadata_changed.notified()).await.ok();
        }
    }

    /// Proposes at most one entry for each shard. Returns whether a shard needs `may_stop_archiving`.
    fn maintain(&self, may_stop_archiving: bool) -> bool {
        let stamp = self.leader.stamp();
        let Some(state) = self.meta.state().clone() else {
            return false;
        };
        let (policy, share) = (Policy::of(&state, stamp.clock_ms), Share::of(&state));
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return false };
        let mut has_deferred = false;
        for replica in serving.replicas.values_mut().filter(|replica| replica.is_leader()) {
            let is_idle = replica.led_history().is_ok_and(|history| !history.has_pending_step());
            let Some(machine) = replica.led_machine().filter(|_| is_idle) else { continue };
            let bytes_max = self.space.bytes_max(replica, share, stamp.now);
            let has_led = |grace| {
                stamp.now.since_origin() >= grace && replica.state().has_even_time_since(stamp.now - grace)
            };
            let now_ms = replica.state().log_time_at(stamp.now, stamp.clock_ms);
            let Some(step) = policy.next_step(machine, has_led, bytes_max, now_ms) else { continue };
            if step == HistoryStep::SetArchived(false) && !may_stop_archiving {
                has_deferred = true;
                continue;
            }
            let by_age = Retention { retain_ms: policy.retain_ms, bytes_max: u64::MAX };
            let trimmed = if let HistoryStep::Trim(through) = step { Some(through) } else { None };
            let early = trimmed.filter(|_| trimmed > machine.history().buckets().excess(by_age, now_ms));
            // After a failure, the next pass tries again.
            let proposed = replica.led_history().and_then(|mut history| history.propose(stamp, step));
            let (shard, error) = (replica.shard(), proposed.as_ref().err().map(Failure::logged));
            self.replicas.task_failures().record(stamp.now, "maintain the history", Some(shard.0), error);
            if proposed.is_ok()
                && let Some(through) = early
            {
                self.report_trim_for_space(shard, through, bytes_max, stamp.now);
            }
            self.replicas.mark_dirty(replica);
        }
        has_deferred
    }

    fn report_trim_for_space(&self, shard: ShardNumber, through: u64, bytes_max: u64, now: Instant) {
        self.counters.history_trims_for_space.update(|count| count + 1);
        if let Some(suppressed) = self.log_throttle.admit("trim for space", now) {
            tracing::warn!(
                shard = shard.0,
                through,
                bytes_max,
                suppressed,
                "dropping changes before their retention ends, so slow watchers get HISTORY_GONE; add disk space or \
                 raise history_disk_percent"
            );
        }
    }
}

impl Policy {
    fn of(state: &MetaState, now_ms: u64) -> Self {
        let (feeds, is_archived) = (state.feeds().iter(), state.archive.state().is_some());
        let default_ms = state.settings().get(Setting::HistoryRetainMs);
        Self {
            feeds: feeds
                .clone()
                .map(|feed| KeyRange { start: feed.prefix.clone(), end: prefix_end(&feed.prefix) })
                .chain(is_archived.then(KeyRange::default))
                .collect(),
            is_archived,
            retain_ms: feeds
                .map(|feed| feed.retain_ms)
                .fold(default_ms.max(state.archive.retain_ms(now_ms)), u64::max),
            record_ms: default_ms,
        }
    }

    /// Chooses the most urgent history entry for a shard.
    fn next_step(
        &self,
        machine: &Machine,
        has_led: impl Fn(Duration) -> bool,
        bytes_max: u64,
        now_ms: u64,
    ) -> Option<HistoryStep> {
        let (history, ownership) = (machine.history(), machine.ownership());
        // Keep the history during a transfer: the take-over continues the source's recordings, and needs the records
        // that the target has imported.
        let is_transferring = ownership.stage().moving_range().is_some();
        let has_keys = ownership.is_plain() || ownership.range().is_some() || is_transferring;
        if has_keys && self.is_archived && !history.has_idempotency_records() {
            return Some(HistoryStep::ArchiveRecords);
        }
        if has_keys && self.is_archived && !history.is_archived() {
            return Some(HistoryStep::SetArchived(true));
        }
        let recordings = history.recordings();
        let feeds = recordings.due(self.feeds.iter().filter(|_| has_keys), now_ms);
        if !feeds.is_empty() {
            return Some(HistoryStep::Record(feeds));
        }
        if let Some(stop) = self.stop(recordings, now_ms).filter(|_| has_led(STOP_GRACE) && !is_transferring)
        {
            return Some(stop);
        }
        if let Some(stop) = self.stop(history.previous_recordings(), now_ms)
            && has_led(STOP_GRACE)
            && !is_transferring
        {
            return Some(stop);
        }
        // The retention also applies to a shard without recordings: a higher floor would discard the records that a
        // later merge imports.
        let retain_ms = if has_led(TRIM_GRACE) { self.retain_ms } else { u64::MAX };
        if let Some(through) = history.buckets().excess(Retention { retain_ms, bytes_max }, now_ms) {
            return Some(HistoryStep::Trim(through));
        }
        // This step comes last, because it waits for shard 0.
        (has_keys && !self.is_archived && history.is_archived()).then_some(HistoryStep::SetArchived(false))
    }

    /// Returns the entry that stops the recordings that were not polled during the whole retention period, if there are
    /// any.
    fn stop(&self, recordings: &Recordings, now_ms: u64) -> Option<HistoryStep> {
        let time_ms = now_ms.saturating_sub(self.record_ms.saturating_sub(RECORDING_TTL_MS));
        recordings.has_idle(time_ms).then_some(HistoryStep::StopEndedBefore(time_ms))
    }
}
