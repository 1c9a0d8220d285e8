//! Maintains the history of the shards that this core leads: records the feeds, stops recordings that have no readers,
//! and drops changes that are too old or take too much disk space. Readers have no say in what is dropped.

use std::rc::Rc;
use std::time::Duration;

use krita_proto::keys::prefix_end;
use krita_runtime::{Notify, Runtime, timeout};

use crate::context::{Handles, Lifecycle, LocalNode, LogClock, MetaView, ReplicaSet};
use crate::machine::Machine;
use crate::machine::command::history::HistoryStep;
use crate::machine::command::step::KeyRange;
use crate::machine::history::Retention;
use crate::meta::{MetaState, Setting, WATCH_SINCE};
use crate::peers::Peers;
use crate::peers::room::Room;
use crate::replica::Replica;
use crate::replica::proposals::Stamp;
use crate::replica::source::Counters;

const INTERVAL: Duration = Duration::from_secs(1);

/// A leader stops recordings only after it has led this long without a step in log time, so that readers can return
/// after an outage.
const STOP_GRACE: Duration = Duration::from_secs(60);

/// The same for dropping changes because of their age. A node that has just started may not know every feed yet.
const TRIM_GRACE: Duration = Duration::from_secs(10);

pub(crate) struct HistoryUpkeep<R: Runtime> {
    runtime: R,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet<R>>,
    clock: Rc<LogClock<R>>,
    meta: Rc<MetaView>,
    peers: Rc<Peers<R>>,
    counters: Rc<Counters>,
    metadata_changed: Notify,
}

/// What the cluster's metadata asks for.
struct Policy {
    feeds: Vec<KeyRange>,
    /// The longest of the default and all feeds.
    retain_ms: u64,
    disk_percent: u64,
}

impl<R: Runtime> HistoryUpkeep<R> {
    pub(crate) fn new(handles: &Handles<'_, R>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            clock: handles.clock.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
            counters: handles.counters.clone(),
            metadata_changed: Notify::new(),
        }
    }

    /// Starts the recording of a new feed without delay.
    pub(crate) fn on_new_metadata(&self) {
        self.metadata_changed.notify();
    }

    /// Runs until the core ends.
    pub(crate) async fn run(self: Rc<Self>) {
        while !self.lifecycle.is_ending() {
            self.maintain();
            timeout(&self.runtime, INTERVAL, self.metadata_changed.notified()).await.ok();
        }
    }

    /// Proposes at most one entry for each shard.
    pub(super) fn maintain(&self) {
        let stamp =
            Stamp { now: self.runtime.now(), clock_ms: self.clock.now_ms(), feature: self.meta.feature() };
        let Some(state) = self.meta.state().clone().filter(|_| stamp.feature >= WATCH_SINCE) else { return };
        let policy = Policy::of(&state);
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        // Placement gives all nodes about the same number of replicas.
        let replicas: usize = state.map().shards().map(|(_, shard)| shard.replicas.len()).sum();
        let replicas_per_node = replicas.div_ceil(state.members().count().max(1)).max(1) as u64;
        for replica in serving.replicas.values_mut().filter(|replica| replica.is_leader()) {
            let (Ok(history), Some(machine)) = (replica.led_history(), replica.machine().data()) else {
                continue;
            };
            if replica.has_pending_history_step() {
                continue;
            }
            let bytes_max = self.free_bytes(replica) / 100 * policy.disk_percent / replicas_per_node;
            let has_led =
                |grace| stamp.now.since_origin() >= grace && replica.has_even_time_since(stamp.now - grace);
            let now_ms = replica.log_time_at(stamp.now, stamp.clock_ms);
            let Some(step) = policy.next_step(machine, has_led, bytes_max, now_ms) else { continue };
            let is_early = matches!(step, HistoryStep::Trim(_)) && history.buckets().bytes() > bytes_max;
            // After a failure, the next pass tries again.
            if replica.propose_history(stamp, step).is_ok() && is_early {
                self.counters.history_trims_for_space.update(|count| count + 1);
            }
            self.replicas.mark_dirty(replica);
        }
    }

    /// The least free space, beyond the reserve, on the reachable nodes that store the shard.
    fn free_bytes(&self, replica: &Replica<R>) -> u64 {
        let usable = |room: Room| match room.is_full() {
            true => 0,
            false => room.free_bytes.saturating_sub(self.node.config().disk_reserve_bytes),
        };
        let others = replica.source().others.borrow();
        let reachable = others.iter().filter(|node| !self.peers.is_silent(**node));
        reachable
            .map(|node| usable(self.peers.room_of(*node, replica.shard())))
            .fold(usable(self.peers.own_room()), u64::min)
    }
}

impl Policy {
    fn of(state: &MetaState) -> Self {
        let feeds = state.feeds().iter();
        let default_ms = state.settings().get(Setting::HistoryRetainMs);
        Self {
            feeds: feeds
                .clone()
                .map(|feed| KeyRange { start: feed.prefix.clone(), end: prefix_end(&feed.prefix) })
                .collect(),
            retain_ms: feeds.map(|feed| feed.retain_ms).fold(default_ms, u64::max),
            disk_percent: state.settings().get(Setting::HistoryDiskPercent),
        }
    }

    /// The entry that a shard needs most.
    fn next_step(
        &self,
        machine: &Machine,
        has_led: impl Fn(Duration) -> bool,
        bytes_max: u64,
        now_ms: u64,
    ) -> Option<HistoryStep> {
        let (history, ownership) = (machine.history(), machine.ownership());
        // The take-over continues the source's recordings, and needs the records that the target has imported.
        let is_transferring = ownership.stage().moving_range().is_some();
        let has_keys = ownership.is_plain() || ownership.range().is_some() || is_transferring;
        let recordings = history.recordings();
        let feeds = recordings.due(self.feeds.iter().filter(|_| has_keys), now_ms);
        if !feeds.is_empty() {
            return Some(HistoryStep::Record(feeds));
        }
        if has_led(STOP_GRACE) && recordings.has_idle(now_ms) && !is_transferring {
            return Some(HistoryStep::StopIdle);
        }
        let retain_ms = match (recordings.is_empty() && !is_transferring, has_led(TRIM_GRACE)) {
            // Without a recording, no reader can use the history.
            (true, _) => 0,
            (false, true) => self.retain_ms,
            (false, false) => u64::MAX,
        };
        history.buckets().excess(Retention { retain_ms, bytes_max }, now_ms).map(HistoryStep::Trim)
    }
}
