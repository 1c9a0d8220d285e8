//! Holds large writes back before they enter a log, so that a flood of them delays mainly itself. Each core has one
//! [`Pacer`], for the shards that it leads.
//!
//! A log and a Raft group keep their order, so a small write waits for every large entry before it, and for the log's
//! throttle. While the core also serves small writes, large ones therefore queue here, where small ones overtake them.
//! CockroachDB's admission control likewise queues elastic work before it is proposed.
//!
//! A write must have registered with the deduplicator before it waits here, because its retry can overtake it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_node_api::request::KeyOperation;
use krita_node_base::budget::Budget;
use krita_node_replica::context::{Handles, ReplicaSet};
use krita_node_replica::replica::Replica;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, timeout};

/// A write with this many bytes of keys and values is large.
const LARGE_BYTES: usize = krita_engine::LARGE_ENTRY_BYTES;
/// A large write waits while the core's leaders have this many uncommitted bytes.
const PENDING_BYTES_MAX: usize = 1 << 20;
/// The longest wait for those bytes by a write of that size or more. A smaller one waits proportionally less, so that a
/// slow shard leaves at least 10 MB/s to the large writes of the others.
const PENDING_WAIT_MAX: Duration = Duration::from_millis(100);
/// A large write waits for the log's rest at most this long per KiB. That leaves it 4 MB/s, even if leaders on other
/// nodes keep prolonging the rest.
const REST_WAIT_PER_KIB: Duration = Duration::from_micros(250);
/// Large writes are paced for this long after a small one. Alone, they are faster in a deep pipeline.
const PACED_FOR: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// What a large write would have to wait for in the core's logs.
#[derive(Clone, Copy)]
struct Backlog {
    /// The uncommitted bytes of the core's leaders.
    pending_bytes: usize,
    /// The time that checkpoints and garbage collection need for this write.
    delay: Duration,
    /// Until when the log is left to small writes; see [`krita_engine::Store::rests_until`].
    rests_until: Option<Instant>,
}

/// A large write that must [wait for its turn](Pacer::wait).
#[derive(Clone, Copy)]
pub(crate) struct Paced {
    bytes: usize,
}

pub(crate) struct Pacer {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    /// One large write at a time watches the backlog. The others wait in the order of their arrival.
    turn: Rc<Budget>,
    last_small_write: Cell<Option<Instant>>,
}

impl Pacer {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            turn: Budget::new(1),
            last_small_write: Cell::new(None),
        }
    }

    /// Records a write that has arrived. Returns `None` if it need not wait.
    #[inline]
    pub(crate) fn classify<'a>(
        &self,
        replica: &Replica,
        operations: impl IntoIterator<Item = &'a KeyOperation>,
        now: Instant,
    ) -> Option<Paced> {
        let bytes_of = |it: &KeyOperation| it.key.len() + it.action.value().map_or(0, |value| value.len());
        let bytes = operations.into_iter().map(bytes_of).sum();
        self.holds(bytes, now, || replica.store().rests_until()).then_some(Paced { bytes })
    }

    /// Returns once the write may be proposed, or after half of its time, so pacing alone fails no write. The next
    /// write runs only when the caller's task yields, so it sees the caller's entry unless another stage waits.
    pub(crate) async fn wait(&self, shard: ShardNumber, Paced { bytes }: Paced, deadline: Instant) {
        let backlog = || {
            let of_log = |it: &Replica| (it.store().bulk_write_delay(bytes), it.store().rests_until());
            let (delay, rests_until) = self.replicas.inspect(shard, of_log).unwrap_or_default();
            let serving = self.replicas.serving();
            let pending =
                serving.iter().flat_map(|it| it.replicas.values()).map(|it| it.raft().pending_bytes());
            Backlog { pending_bytes: pending.sum(), delay, rests_until }
        };
        self.wait_behind(bytes, deadline.since(self.runtime.now()) / 2, backlog).await;
    }

    /// Makes large writes wait until the result is dropped.
    #[cfg(test)]
    pub(super) async fn block(&self) -> krita_node_base::budget::Share {
        self.last_small_write.set(Some(self.runtime.now()));
        self.turn.take(1).await
    }

    /// `rests_until` shows whether the log has small entries of the shards that this core only follows.
    #[inline]
    fn holds(&self, bytes: usize, now: Instant, rests_until: impl FnOnce() -> Option<Instant>) -> bool {
        if bytes < LARGE_BYTES {
            self.last_small_write.set(Some(now));
            return false;
        }
        self.last_small_write.get().max(rests_until()).is_some_and(|at| now < at + PACED_FOR)
    }

    async fn wait_behind(&self, bytes: usize, limit: Duration, backlog: impl Fn() -> Backlog) {
        let clock = &self.runtime;
        let wait_max = PENDING_WAIT_MAX * bytes.min(PENDING_BYTES_MAX) as u32 / PENDING_BYTES_MAX as u32;
        let paced = async {
            let _turn = self.turn.take(1).await;
            let began = clock.now();
            loop {
                let (Backlog { pending_bytes, delay, rests_until }, now) = (backlog(), clock.now());
                let waited = now.since(began);
                let has_rested =
                    rests_until <= Some(now) || waited >= REST_WAIT_PER_KIB * (bytes >> 10) as u32;
                let is_due = delay < POLL_INTERVAL || waited >= delay;
                if is_due && has_rested && (pending_bytes < PENDING_BYTES_MAX || waited >= wait_max) {
                    return;
                }
                clock.sleep(POLL_INTERVAL.max(waited / 16)).await;
            }
        };
        let _elapsed = timeout(clock, limit, paced).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use crate::expiry::tests::run;

    #[test]
    fn large_writes_are_paced_only_beside_small_ones() {
        run(async |shard| {
            let (pacer, start) = (Pacer::new(&shard.context.handles()), Instant::default());
            assert_eq!(
                [LARGE_BYTES, 100, LARGE_BYTES].map(|bytes| pacer.holds(bytes, start, || None)),
                [false, false, true]
            );
            assert!(!pacer.holds(LARGE_BYTES, start + PACED_FOR, || Some(start)));
            assert!(pacer.holds(LARGE_BYTES, start + PACED_FOR, || Some(start + PACED_FOR / 2)));
        });
    }

    #[test]
    fn writes_take_turns_behind_a_backlog_but_never_wait_beyond_their_limit() {
        run(async |shard| {
            let (pacer, clock, ms) =
                (Pacer::new(&shard.context.handles()), &shard.context.runtime, Duration::from_millis);
            for (pending_bytes, delay, rest, expected) in [
                (0, ms(0), ms(0), [0, 0, 0]),
                (PENDING_BYTES_MAX, ms(0), ms(0), [1, 2, 3]),
                (0, ms(200), ms(0), [2, 4, 5]),
                (0, ms(0), ms(400), [2, 4, 4]),
            ] {
                let began = clock.now();
                let backlog = Backlog { pending_bytes, delay, rests_until: Some(began + rest) };
                let write = async |_| {
                    pacer.wait_behind(PENDING_BYTES_MAX, ms(500), || backlog).await;
                    clock.now().since(began).as_millis() / 100
                };
                assert_eq!(join_all((0..3).map(write)).await, expected);
            }
        });
    }
}
