//! Reports the state of one core's logs to its governor.
//!
//! A log and a Raft group keep their order, so a small write waits for every large entry before it, and for the log's
//! throttle. While a log also has small writes, large ones therefore stay in the governor's queue, where small ones
//! overtake them. Alone, they are faster in a deep pipeline.
//!
//! A throttled log can take many seconds to drain such a pipeline, and a write that times out there has an unknown
//! outcome. So large writes also wait here, where they can still be rejected, while a throttled log has enough to do.
//!
//! Each wait counts from the start of the log's previous large write, so an occasional one starts at once.
//!
//! Large writes also wait here for the [`CatchUpPacer`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::Backlog;
use krita_node_limits::governor::{Resource, Storage};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_node_shard::replication::catch_up_pacer::CatchUpPacer;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Rate, Runtime};

/// A large write waits while the core's leaders have this many uncommitted bytes.
const PENDING_BYTES_MAX: usize = 1 << 20;
/// The bytes per second that large writes keep if one shard commits nothing, and if leaders on other nodes keep
/// prolonging the log's rest.
const PENDING_RATE_MIN: Rate = Rate::per_second(10_000_000);
const RESTING_RATE_MIN: Rate = Rate::per_second(4_000_000);
/// A throttled log is never full with fewer uncommitted bytes. It writes them in a second if checkpoints lag most.
const THROTTLED_BYTES_MIN: usize = 256 << 10;
/// The longest time between two large writes, and the same while a throttled log is full.
const HOLD_MAX: Duration = Duration::from_secs(1);
const FULL_HOLD_MAX: Duration = Duration::from_secs(4);
/// How often the uncommitted bytes are measured. A shorter delay is not worth a timer.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

pub struct LogPressure {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    pacer: Rc<CatchUpPacer>,
    /// When the previous large write started, and its bytes, by the position of its log.
    previous: RefCell<BTreeMap<usize, (Instant, usize)>>,
    /// When the uncommitted bytes were measured, and their sum with the large writes that have started since. Those
    /// may not have been proposed yet.
    pending: Cell<(Instant, usize)>,
    /// The end and the cause of the latest wait for the log itself.
    held: Cell<Option<(Instant, Resource)>>,
}

impl LogPressure {
    pub fn new(handles: &Handles<'_>, pacer: Rc<CatchUpPacer>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            pacer,
            previous: RefCell::default(),
            pending: Cell::default(),
            held: Cell::default(),
        }
    }

    fn pending_bytes(&self, now: Instant) -> usize {
        if now >= self.pending.get().0 + POLL_INTERVAL {
            let serving = self.replicas.serving();
            let replicas = serving.iter().flat_map(|serving| serving.replicas.values());
            self.pending.set((now, replicas.map(|replica| replica.raft().pending_bytes()).sum()));
        }
        self.pending.get().1
    }

    /// Whether a throttled log has enough to do. The rate of large writes is well below the log's, which leaves a
    /// margin: the uncommitted entries will raise the backlog further.
    fn is_full(&self, backlog: Backlog, now: Instant) -> bool {
        let pending = self.pending_bytes(now);
        pending >= THROTTLED_BYTES_MIN && backlog.large_write_delay(pending) > HOLD_MAX
    }

    fn record_start(&self, log: usize, now: Instant, bytes: usize) {
        self.previous.borrow_mut().insert(log, (now, bytes));
        self.pending.update(|(measured_at, pending)| (measured_at, pending + bytes));
    }

    fn hold_for_log(&self, shard: ShardNumber, bytes: usize) -> Option<Duration> {
        // A write that this core only forwards waits at its leader.
        let of_leader =
            |it: &Replica| it.is_leader().then(|| (it.store().rests_until(), it.store().backlog()));
        let (rests_until, backlog) = self.replicas.inspect(shard, of_leader)??;
        let is_throttled = backlog.level() > 1.0;
        if rests_until.is_none() && !is_throttled {
            return None;
        }
        let log = self.replicas.inspect(shard, |it| it.log.position())?;
        let now = self.runtime.now();
        let (started, previous_bytes) = self.previous.borrow().get(&log).copied().unwrap_or_default();
        // The wait ends even if the log stays full, so that small writes or a stalled shard cannot starve large ones.
        let due = started + backlog.large_write_delay(previous_bytes).min(FULL_HOLD_MAX);
        if is_throttled && self.is_full(backlog, now) && now < due {
            return Some(due.since(now));
        }
        let Some(rests_until) = rests_until else {
            self.record_start(log, now, bytes);
            return None;
        };
        let after = |delay: Duration| started + delay.min(HOLD_MAX);
        let for_backlog = (due.min(started + HOLD_MAX), Resource::Maintenance);
        let for_rest = (after(RESTING_RATE_MIN.cost(previous_bytes as u64)).min(rests_until), Resource::Disk);
        let (until, resource) = for_backlog.max(for_rest);
        if until > now.max(started + POLL_INTERVAL) {
            self.held.set(Some((until, resource)));
            return Some(until.since(now));
        }
        if self.pending_bytes(now) >= PENDING_BYTES_MAX
            && now < after(PENDING_RATE_MIN.cost(previous_bytes as u64))
        {
            return Some(POLL_INTERVAL);
        }
        self.record_start(log, now, bytes);
        None
    }
}

impl Storage for LogPressure {
    fn hold(&self, shard: ShardNumber, bytes: usize) -> Option<Duration> {
        self.pacer.hold(shard, bytes, || self.hold_for_log(shard, bytes))
    }

    fn bottleneck(&self, shard: ShardNumber) -> Resource {
        let held = self.held.get().filter(|(until, _)| self.runtime.now() < *until + HOLD_MAX);
        let of_replica = |replica: &Replica| {
            let status = replica.raft().status();
            let durable = replica.raft().durable_through();
            if !replica.is_leader() || self.pacer.is_pacing() {
                Resource::Replication
            } else if replica.store().backlog().level() > 1.0 {
                Resource::Maintenance
            } else if let Some((_, resource)) = held {
                resource
            } else if durable < status.last && durable <= status.commit {
                // The followers are not behind this node's own disk.
                Resource::Disk
            } else {
                Resource::Replication
            }
        };
        self.replicas.inspect(shard, of_replica).unwrap_or(Resource::Replication)
    }
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::Action;

    use super::*;
    use crate::expiry::testing::{Log, SHARD, operation, run};
    use crate::writes::testing::throttle_log;

    const MIB: usize = 1 << 20;

    #[test]
    fn large_writes_wait_only_beside_small_ones_and_only_at_their_leader() {
        run(async |shard| {
            let handles = shard.context.handles();
            let logs = LogPressure::new(&handles, Rc::new(CatchUpPacer::new(&handles)));
            let are_held = |shard| [(); 3].map(|()| logs.hold(shard, MIB / 2).is_some());
            shard.write(operation("large", Action::Put(vec![0; MIB].into()))).await;
            assert_eq!(are_held(SHARD), [false; 3]);
            shard.write(operation("small", Action::Put("1".into()))).await;
            shard.pass(1_000).await;
            assert_eq!(are_held(SHARD), [false, false, true]);
            assert_eq!(are_held(ShardNumber(999)), [false; 3]);
            shard.pass(10_000).await;
            assert_eq!(are_held(SHARD), [false; 3]);
        });
    }

    #[test]
    fn throttled_log_gets_large_writes_only_as_it_drains() {
        run(async |shard| {
            let handles = shard.context.handles();
            let logs = LogPressure::new(&handles, Rc::new(CatchUpPacer::new(&handles)));
            let are_held = || [(); 2].map(|()| logs.hold(SHARD, MIB / 2).is_some());
            let large = || vec![operation("large", Action::Put(vec![0; MIB / 2].into()))];
            throttle_log(&shard).await;
            shard.pass(10_000).await;
            assert!(shard.context.store().rests_until().is_none(), "there are no small writes");
            // The log delays this entry for 4 s, so it drains 2 s before the next hold would reach its bound.
            let _first = shard.send_write(Default::default(), large());
            shard.pass(2_000).await;
            assert_eq!(are_held(), [false, true]);
            shard.pass(1_500).await;
            assert_eq!(are_held(), [true, true]);
            shard.pass(1_500).await;
            assert_eq!(are_held(), [false, true], "the log has drained");

            shard.log.set(Log::Stalled);
            let _second = shard.send_write(Default::default(), large());
            shard.pass(4_100).await;
            assert!(!are_held()[0], "the wait is bounded");
        });
    }

    #[test]
    fn stalled_log_is_named_and_holds_a_large_write_for_a_limited_time() {
        run(async |shard| {
            let handles = shard.context.handles();
            let logs = LogPressure::new(&handles, Rc::new(CatchUpPacer::new(&handles)));
            shard.write(operation("small", Action::Put("1".into()))).await;
            shard.log.set(Log::Stalled);
            assert_eq!(logs.hold(SHARD, MIB), None);
            let large = operation("large", Action::Put(vec![0; MIB].into()));
            let _pending = shard.send_write(Default::default(), vec![large]);
            shard.pass(90).await;
            assert!(logs.hold(SHARD, MIB).is_some());
            assert_eq!(
                [SHARD, ShardNumber(999)].map(|it| logs.bottleneck(it)),
                [Resource::Disk, Resource::Replication]
            );
            shard.pass(20).await;
            assert_eq!(logs.hold(SHARD, MIB), None);
        });
    }
}
