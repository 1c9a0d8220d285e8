//! Deletes expired keys and ends leases, on the shards that this core leads.
//!
//! Each [`Queue`] has its own task, which the core's tick wakes once a replica has an item that may be due. A round on
//! one shard reads the front of the queue, looks the keys up, and proposes one small [`Sweep`]. A shard has at most one
//! sweep of each queue in flight, so its other requests are delayed by one sweep at most.
//! A round on the queue of leases also proposes the shard's lease checkpoint, unless it finds the queue empty.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::Deadline;
use krita_node_machine::Outcome;
use krita_node_machine::command::{DueKey, SWEEP_KEYS_MAX, Sweep};
use krita_node_machine::expiry::{Queue, parse_queue_item, queue_item};
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::table::Id;
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::proposals::Stamp;
use krita_node_shard::replica::reads::AsOf;
use krita_node_shard::replica::source::ReadSource;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Notify, Runtime, TaskClass};

/// The size of one sweep: queue items, and their approximate bytes.
const ITEMS_MAX: usize = 64;
const ITEM_BYTES_MAX: usize = 64 << 10;

const _: () = assert!(ITEMS_MAX <= SWEEP_KEYS_MAX);

/// How long to pause after a failure, or after a sweep that removed all of a shard's due items. The pause lets items
/// accumulate for the next sweep.
const REST: Duration = Duration::from_millis(50);

/// How long a shard's sweeps pause after a read error. The store has already reported any corruption.
const REST_AFTER_ERROR: Duration = Duration::from_secs(1);

/// At this lag, the backlog has level 1. An expired key is already invisible, so it only takes space.
const LAG_MAX: Duration = Duration::from_secs(60);

pub struct Sweeper {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    /// For how long the oldest item has been due, as of the last tick.
    lag: Cell<Duration>,
    /// The last tick at which the cluster was a standby.
    standby_at: Cell<Option<Instant>>,
    /// Wakes the task of each queue; indexed by [`Queue`].
    wake: [Notify; Queue::ALL.len()],
    /// The queues that must not be swept now, by shard.
    unavailable: RefCell<BTreeMap<(ShardNumber, Queue), Unavailable>>,
    bypasses: RefCell<BTreeMap<(ShardNumber, Queue), Bypass>>,
}

/// Lets sweeps continue behind a due key that is lost. They do not trim the queue meanwhile, because the key may become
/// readable again, and must then expire.
#[derive(Clone)]
struct Bypass {
    lost_key: Bytes,
    /// The items below this bound have been swept, except those of lost keys.
    below: Bytes,
}

#[derive(Clone, Copy)]
enum Unavailable {
    InFlight,
    Until(Instant),
}

/// The front of a queue.
struct Front {
    /// A due key that no replica can read.
    lost_key: Option<Bytes>,
    /// The log time of its first item.
    first_ms: Option<u64>,
    /// The number of items that are due at the applied log time.
    items: usize,
    /// The exclusive upper bound of the due items; empty if none is due.
    below: Bytes,
    /// The keys of the due items whose current deadline is also due, in order.
    keys: Vec<(Bytes, Deadline)>,
    /// Whether more items may be due.
    is_truncated: bool,
}

impl Sweeper {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            lag: Cell::default(),
            standby_at: Cell::default(),
            wake: Default::default(),
            bypasses: RefCell::default(),
            unavailable: RefCell::default(),
        }
    }

    /// Spawns the tasks, which run until the core ends.
    pub fn start(self: &Rc<Self>) {
        for queue in Queue::ALL {
            let class = match queue {
                Queue::Ttls => TaskClass::Background,
                // Clients wait for leases to end.
                Queue::Leases => TaskClass::Foreground,
            };
            self.runtime.spawn(class, "sweep", self.clone().run(queue));
        }
    }

    /// Wakes the tasks that have work. Reads nothing from disk, and proposes nothing.
    pub fn tick(&self, now: Instant) {
        if self.meta.state().as_ref().is_some_and(|it| it.standby.is_standby()) {
            self.standby_at.set(Some(now));
        }
        let mut lag_ms = 0;
        for replica in self.replicas.serving().iter().flat_map(|serving| serving.replicas.values()) {
            for queue in Queue::ALL {
                if self.needs_checkpoint(replica, queue, now) || self.has_bypass_ended(replica, queue) {
                    self.wake[queue as usize].notify();
                }
                let Some(since_ms) = replica.due_since_ms(queue, now) else { continue };
                self.wake[queue as usize].notify();
                lag_ms = lag_ms.max(lag_of(replica, since_ms, now));
            }
        }
        self.lag.set(Duration::from_millis(lag_ms));
        self.metrics.expiry_lag.set(self.lag.get());
    }

    /// The level of the sweeps' backlog.
    pub fn backlog(&self) -> f64 {
        self.lag.get().div_duration_f64(LAG_MAX)
    }

    async fn run(self: Rc<Self>, queue: Queue) {
        while !self.lifecycle.is_ending() {
            self.wake[queue as usize].notified().await;
            for shard in self.due_shards(queue) {
                self.sweep(shard, queue).await;
                self.runtime.pause().await;
            }
        }
    }

    fn due_shards(&self, queue: Queue) -> Vec<ShardNumber> {
        let (now, mut unavailable) = (self.runtime.now(), self.unavailable.borrow_mut());
        unavailable.retain(|_, reason| match reason {
            Unavailable::InFlight => true,
            Unavailable::Until(end) => now < *end,
        });
        let serving = self.replicas.serving();
        let replicas = serving.iter().flat_map(|serving| serving.replicas.values());
        let due = replicas.filter(|replica| {
            replica.due_since_ms(queue, now).is_some()
                || self.needs_checkpoint(replica, queue, now)
                || self.has_bypass_ended(replica, queue)
        });
        due.map(Replica::shard).filter(|shard| !unavailable.contains_key(&(*shard, queue))).collect()
    }

    fn needs_checkpoint(&self, replica: &Replica, queue: Queue, now: Instant) -> bool {
        queue == Queue::Leases && replica.is_lease_checkpoint_due(now)
    }

    /// Whether the lost key has been dropped or repaired, so that the queue must be read from its start.
    fn has_bypass_ended(&self, replica: &Replica, queue: Queue) -> bool {
        let source = replica.source();
        let bypasses = self.bypasses.borrow();
        bypasses
            .get(&(replica.shard(), queue))
            .is_some_and(|it| !source.store.is_lost(source.shard, &it.lost_key))
    }

    /// Runs one round on a shard.
    async fn sweep(self: &Rc<Self>, shard: ShardNumber, queue: Queue) {
        let begin = |replica: &mut Replica| {
            if self.has_bypass_ended(replica, queue) {
                self.bypasses.borrow_mut().remove(&(shard, queue));
                replica.deadlines_mut().end_reading_queue(queue, Some(0));
            }
            let from_ms = replica.deadlines_mut().begin_reading_queue(queue);
            (replica.source().clone(), from_ms, replica.machine().log_time_ms())
        };
        let Some((source, from_ms, checked_ms)) = self.replicas.with_replica(shard, begin) else {
            return;
        };
        let bypass = self.bypasses.borrow().get(&(shard, queue)).cloned();
        let start = bypass.as_ref().map_or_else(|| queue_item(from_ms, &[]), |it| it.below.clone());
        let Some(mut front) = read_front(&source, queue, &start, checked_ms).await else {
            self.record_attempt(shard, Some("the deadlines are unreadable"));
            self.rest(shard, queue, REST_AFTER_ERROR);
            return;
        };
        let lost_key = bypass.map(|it| it.lost_key).or(front.lost_key.take());
        let bypass =
            lost_key.map(|lost_key| Bypass { lost_key, below: std::mem::take(&mut front.below).max(start) });
        // Without due items, the sweep only advances log time, and the next round finds them.
        let rest = if front.is_truncated || front.items == 0 { Duration::ZERO } else { REST };
        let propose = |replica: &mut Replica, stamp: Stamp| {
            replica.deadlines_mut().end_reading_queue(queue, front.first_ms);
            if self.needs_checkpoint(replica, queue, stamp.now) {
                replica.propose_lease_checkpoint(stamp);
            }
            replica.due_since_ms(queue, stamp.now)?;
            let now_ms = replica.state().log_time_now(stamp.now);
            let keys = front.keys.into_iter().map(|(key, deadline)| DueKey {
                remaining_ms: replica
                    .state()
                    .lease_remaining_ms(&key, deadline, stamp.now)
                    .max(self.hold_ms(deadline.lease_ms, now_ms, stamp.now)),
                key,
            });
            let sweep =
                Sweep { queue, checked_ms, below: front.below, keys: keys.collect(), ..Sweep::default() };
            Some(replica.propose_sweep(stamp, sweep))
        };
        let Some(outcome) = self.leader.with_stamp(shard, propose).flatten() else {
            return;
        };
        self.unavailable.borrow_mut().insert((shard, queue), Unavailable::InFlight);
        let sweeper = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "await-sweep", async move {
            let Ok(Ok(Outcome::Applied(results))) = outcome.await else {
                sweeper.record_attempt(shard, Some("the deletion did not commit"));
                return sweeper.rest(shard, queue, REST);
            };
            sweeper.bypasses.borrow_mut().extend(bypass.map(|it| ((shard, queue), it)));
            sweeper.record_attempt(shard, None);
            let metric = match queue {
                Queue::Ttls => Id::ExpiredKeys,
                Queue::Leases => Id::ExpiredLeases,
            };
            sweeper.metrics.add(metric, results.iter().filter(|result| result.existed).count() as u64);
            sweeper.rest(shard, queue, rest);
            sweeper.wake[queue as usize].notify();
        });
    }

    /// For how long a lease must stay because the cluster is or was a standby. Log time can jump, so the monotonic
    /// clock must also have measured the TTL since the promotion.
    fn hold_ms(&self, ttl_ms: u32, log_time_ms: u64, now: Instant) -> u32 {
        let elapsed_ms = |at: Instant| now.as_nanoseconds().saturating_sub(at.as_nanoseconds()) / 1_000_000;
        let measured_ms =
            self.standby_at.get().map_or(0, |at| u64::from(ttl_ms).saturating_sub(elapsed_ms(at)));
        let logged_ms =
            self.meta.state().as_ref().map_or(0, |it| it.standby.lease_hold_ms(ttl_ms, log_time_ms));
        logged_ms.max(measured_ms as u32)
    }

    fn record_attempt(&self, shard: ShardNumber, error: Option<&str>) {
        self.replicas.task_failures().record(self.runtime.now(), "delete expired keys", Some(shard.0), error);
    }

    fn rest(&self, shard: ShardNumber, queue: Queue, duration: Duration) {
        self.unavailable
            .borrow_mut()
            .insert((shard, queue), Unavailable::Until(self.runtime.now() + duration));
    }
}

/// Reads the items from `start` up to `checked_ms`, which must be the applied log time. `None`: a read failed.
async fn read_front(source: &ReadSource, queue: Queue, start: &[u8], checked_ms: u64) -> Option<Front> {
    let (store, shard, as_of) = (&source.store, source.shard, AsOf::now(source));
    let items = store.scan_space(shard, queue.space(), start, None, ITEMS_MAX, ITEM_BYTES_MAX).await.ok()?;
    let parsed: Vec<(u64, Bytes)> =
        items.iter().map(|(item, _)| parse_queue_item(item)).collect::<Option<_>>()?;
    let due = parsed.partition_point(|(at_ms, _)| *at_ms <= checked_ms);
    let is_full =
        items.len() == ITEMS_MAX || items.iter().map(|(item, _)| item.len()).sum::<usize>() >= ITEM_BYTES_MAX;
    let mut keys: Vec<&[u8]> = parsed[..due].iter().map(|(_, key)| &key[..]).collect();
    keys.sort_unstable();
    keys.dedup();
    let (lost, keys): (Vec<&[u8]>, Vec<&[u8]>) = keys.into_iter().partition(|key| store.is_lost(shard, key));
    // Fail if the store now has an older state, which could lack a deadline whose queue item is about to be removed.
    as_of.check(source).ok()?;
    let slots = store.get_many(shard, &keys).await.ok()?;
    let deadlines = keys.iter().zip(slots).filter_map(|(key, slot)| Some((key, slot?.deadline)));
    let still_due = deadlines.filter(|(_, deadline)| queue.is_due(*deadline, checked_ms));
    Some(Front {
        lost_key: lost.first().copied().map(Bytes::copy_from_slice),
        first_ms: parsed.first().map(|(at_ms, _)| *at_ms),
        items: due,
        below: items[..due].last().map_or_else(Bytes::new, |(last, _)| [&last[..], b"\0"].concat().into()),
        keys: still_due.map(|(key, deadline)| (Bytes::copy_from_slice(key), deadline)).collect(),
        is_truncated: is_full && due == items.len(),
    })
}

/// For how long an item has been due; 0 if that is not known yet.
fn lag_of(replica: &Replica, since_ms: u64, now: Instant) -> u64 {
    if since_ms == 0 { 0 } else { replica.state().log_time_now(now).saturating_sub(since_ms) }
}
