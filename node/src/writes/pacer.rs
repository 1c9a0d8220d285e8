//! Holds large writes back before they enter a log, so that a flood of them delays mainly itself. Each core has one
//! [`Pacer`], for the shards that it leads.
//!
//! A log and a Raft group keep their order, so a small write waits for every large entry before it, and for the log's
//! throttle. While the core also serves small writes, large ones therefore queue here, where small ones overtake them.
//! CockroachDB's admission control likewise queues elastic work before it is proposed.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_node_base::budget::{Budget, Share};
use krita_runtime::{Instant, Runtime, timeout};

/// A request of this size is a large write.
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
#[derive(Clone, Copy, Default)]
pub(crate) struct Backlog {
    /// The uncommitted bytes of the core's leaders.
    pub(crate) pending_bytes: usize,
    /// The time that checkpoints and garbage collection need for this write.
    pub(crate) delay: Duration,
    /// Until when the log is left to small writes; see [`krita_engine::Store::rests_until`].
    pub(crate) rests_until: Option<Instant>,
}

pub(crate) struct Pacer {
    /// One large write at a time watches the backlog. The others wait in the order of their arrival.
    turn: Rc<Budget>,
    last_small_write: Cell<Option<Instant>>,
}

impl Pacer {
    pub(crate) fn new() -> Self {
        Self { turn: Budget::new(1), last_small_write: Cell::new(None) }
    }

    /// Records a write whose request has this size, and returns whether it must [wait](Self::wait).
    /// `rests_until` shows whether the log has small entries of the shards that this core only follows.
    #[inline]
    pub(crate) fn holds(
        &self,
        bytes: usize,
        now: Instant,
        rests_until: impl FnOnce() -> Option<Instant>,
    ) -> bool {
        if bytes < LARGE_BYTES {
            self.last_small_write.set(Some(now));
            return false;
        }
        self.last_small_write.get().max(rests_until()).is_some_and(|at| now < at + PACED_FOR)
    }

    /// Returns once a large write may be proposed, or after `limit`, so pacing alone fails no write. The next one
    /// waits until the result is dropped.
    pub(crate) async fn wait(
        &self,
        clock: &Runtime,
        bytes: usize,
        limit: Duration,
        backlog: impl Fn() -> Backlog,
    ) -> Option<Share> {
        let wait_max = PENDING_WAIT_MAX * bytes.min(PENDING_BYTES_MAX) as u32 / PENDING_BYTES_MAX as u32;
        let paced = async {
            let turn = self.turn.take(1).await;
            let began = clock.now();
            loop {
                let (Backlog { pending_bytes, delay, rests_until }, now) = (backlog(), clock.now());
                let waited = now.since(began);
                let has_rested =
                    rests_until <= Some(now) || waited >= REST_WAIT_PER_KIB * (bytes >> 10) as u32;
                let is_due = delay < POLL_INTERVAL || waited >= delay;
                if is_due && has_rested && (pending_bytes < PENDING_BYTES_MAX || waited >= wait_max) {
                    return turn;
                }
                clock.sleep(POLL_INTERVAL.max(waited / 16)).await;
            }
        };
        timeout(clock, limit, paced).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use crate::expiry::tests::run;

    #[test]
    fn large_writes_are_paced_only_beside_small_ones() {
        let (pacer, start) = (Pacer::new(), Instant::default());
        assert_eq!(
            [LARGE_BYTES, 100, LARGE_BYTES].map(|bytes| pacer.holds(bytes, start, || None)),
            [false, false, true]
        );
        assert!(!pacer.holds(LARGE_BYTES, start + PACED_FOR, || Some(start)));
        assert!(pacer.holds(LARGE_BYTES, start + PACED_FOR, || Some(start + PACED_FOR / 2)));
    }

    #[test]
    fn writes_take_turns_behind_a_backlog_but_never_wait_beyond_their_limit() {
        run(async |shard| {
            let (pacer, clock, ms) = (Pacer::new(), &shard.context.runtime, Duration::from_millis);
            for (pending_bytes, delay, rest, expected) in [
                (0, ms(0), ms(0), [0, 0, 0]),
                (PENDING_BYTES_MAX, ms(0), ms(0), [1, 2, 3]),
                (0, ms(200), ms(0), [2, 4, 5]),
                (0, ms(0), ms(400), [2, 4, 4]),
            ] {
                let began = clock.now();
                let backlog = Backlog { pending_bytes, delay, rests_until: Some(began + rest) };
                let write = async |_| {
                    pacer.wait(clock, PENDING_BYTES_MAX, ms(500), || backlog).await;
                    clock.now().since(began).as_millis() / 100
                };
                assert_eq!(join_all((0..3).map(write)).await, expected);
            }
        });
    }
}
