//! Per-token shares of one core's scans and cluster-wide locks. A token that is alone may use the whole capacity; the
//! shares only apply while tokens compete. `replica::views` does the same for pinned views.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use krita_runtime::{Instant, Runtime, timeout};

use crate::budget::{Budget, Share};
use crate::tenant::Tenant;

/// The number of REST and gRPC scans that one core runs at once. When all slots are taken, a token that has less than
/// an equal share is still admitted, up to the hard limit.
const SCANS_MAX: usize = 64;
const SCANS_HARD_MAX: usize = 4 * SCANS_MAX;

/// The number of scans that a token may run on one core while the memory budget is exhausted.
const SCANS_WITHOUT_MEMORY: usize = 4;

/// How long a token counts as active after its last request.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

/// If a token has more lock operations queued, the pause after an operation is its duration times this factor.
/// Unlocking runs after the response and takes as long as the operation, so other tokens get half of the time.
const BACKLOG_PAUSE_FACTOR: u32 = 3;

/// The longest pause between two lock operations of one token.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The running scans of one core.
#[derive(Default)]
pub struct ScanShares {
    /// The number of running scans of each token. No count is 0.
    running: Rc<RefCell<BTreeMap<Tenant, usize>>>,
}

/// Whether the memory budget has capacity for another scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScanMemory {
    /// Only the shares limit scans.
    Available,
    /// Each token may run only a few scans.
    Exhausted,
}

/// The slot of one running scan. Dropping it frees the slot.
pub struct ScanSlot {
    running: Rc<RefCell<BTreeMap<Tenant, usize>>>,
    tenant: Tenant,
}

impl ScanShares {
    /// Admits a scan. `None`: the token has used up its share.
    pub fn admit(&self, tenant: Tenant, memory: ScanMemory) -> Option<ScanSlot> {
        let mut running = self.running.borrow_mut();
        let (own, total) = (running.get(&tenant).copied().unwrap_or(0), running.values().sum::<usize>());
        let share = (SCANS_MAX / (running.len() + usize::from(own == 0))).max(1);
        let has_slot = total < SCANS_MAX || (own < share && total < SCANS_HARD_MAX);
        if !has_slot || (memory == ScanMemory::Exhausted && own >= SCANS_WITHOUT_MEMORY) {
            return None;
        }
        running.insert(tenant, own + 1);
        Some(ScanSlot { running: self.running.clone(), tenant })
    }
}

impl Drop for ScanSlot {
    fn drop(&mut self) {
        let mut running = self.running.borrow_mut();
        match running.get_mut(&self.tenant) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(running.remove(&self.tenant)),
        }
    }
}

/// Paces the operations that lock something on every shard: wide transactions and snapshots. Each writes to the logs
/// of all shards, so a few clients that run them back to back can take most of a cluster's capacity.
///
/// While another token is active, a core coordinates one such operation of a token at a time, and pauses after each
/// for as long as it took, or longer if the token has more queued.
#[derive(Default)]
pub struct LockShares {
    /// The tenant and time of the last request on this core. `previous` has the last request of a different tenant.
    latest: Cell<Option<(Tenant, Instant)>>,
    previous: Cell<Option<(Tenant, Instant)>>,
    /// The queue of each token that is being paced.
    queues: RefCell<BTreeMap<Tenant, Weak<Budget>>>,
}

/// The token's earlier lock operations did not finish in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShareExceeded;

/// The right to run one lock operation.
pub struct LockPermit {
    tenant: Tenant,
    began: Instant,
    /// The token's turn in its queue; `None` if the token is not being paced.
    turn: Option<Share>,
}

impl LockShares {
    /// Records a request.
    #[inline]
    pub fn record(&self, tenant: Tenant, now: Instant) {
        if tenant != Tenant::default()
            && let Some(earlier) = self.latest.replace(Some((tenant, now)))
            && earlier.0 != tenant
        {
            self.previous.set(Some(earlier));
        }
    }

    /// Waits for the token's turn, for at most `wait_max`.
    pub async fn acquire(
        &self,
        clock: &Runtime,
        tenant: Tenant,
        wait_max: Duration,
    ) -> Result<LockPermit, ShareExceeded> {
        let turn = match self.has_competition(tenant, clock.now()) {
            true => {
                Some(timeout(clock, wait_max, self.queue(tenant).take(1)).await.map_err(|_| ShareExceeded)?)
            }
            false => None,
        };
        Ok(LockPermit { tenant, began: clock.now(), turn })
    }

    /// Ends a lock operation, and waits until the token's next one may begin.
    pub async fn release(&self, clock: &Runtime, permit: LockPermit) {
        let now = clock.now();
        if let Some(turn) = &permit.turn
            && self.has_competition(permit.tenant, now)
        {
            let factor = if turn.is_contended() { BACKLOG_PAUSE_FACTOR } else { 1 };
            clock.sleep((now.since(permit.began) * factor).min(PAUSE_MAX)).await;
        }
    }

    fn has_competition(&self, tenant: Tenant, now: Instant) -> bool {
        let mut recent = [self.latest.get(), self.previous.get()].into_iter().flatten();
        // The default tenant is never paced. Its requests were forwarded by an older node, and may come from the token
        // that seems to compete with it.
        tenant != Tenant::default() && recent.any(|(other, at)| other != tenant && now.since(at) < ACTIVE_FOR)
    }

    fn queue(&self, tenant: Tenant) -> Rc<Budget> {
        let mut queues = self.queues.borrow_mut();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = queues.get(&tenant).and_then(Weak::upgrade).unwrap_or_else(|| Budget::new(1));
        queues.insert(tenant, Rc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;
    use krita_runtime::Runtime;
    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;
    use crate::auth::TokenDigest;

    const WAIT: Duration = Duration::from_secs(5);

    fn tenant(number: usize) -> Tenant {
        Tenant::of_token(&TokenDigest::of(&number.to_string()))
    }

    fn admit_all(shares: &ScanShares, number: usize, memory: ScanMemory) -> Vec<ScanSlot> {
        (0..1000).map_while(|_| shares.admit(tenant(number), memory)).collect()
    }

    fn simulate<F: Future<Output = ()> + 'static>(test: impl FnOnce(Runtime) -> F + 'static) {
        let simulation = Simulation::new(1, SimulationOptions::default());
        simulation.block_on(simulation.add_host("node"), test);
    }

    #[test]
    fn token_without_competition_may_use_all_scan_slots() {
        let shares = ScanShares::default();
        assert_eq!(admit_all(&shares, 1, ScanMemory::Available).len(), SCANS_MAX);
        assert!(shares.running.borrow().is_empty());
    }

    #[test]
    fn stalled_scans_of_one_token_do_not_block_the_share_of_another_token() {
        let shares = ScanShares::default();
        let mut stalled = admit_all(&shares, 1, ScanMemory::Available);
        let others = admit_all(&shares, 2, ScanMemory::Available);
        assert_eq!(others.len(), SCANS_MAX / 2);
        stalled.pop();
        assert!(shares.admit(tenant(1), ScanMemory::Available).is_none(), "it is still above its share");
    }

    #[test]
    fn scans_of_many_tokens_are_bounded() {
        let shares = ScanShares::default();
        let all: Vec<_> =
            (0..1000).flat_map(|number| admit_all(&shares, number, ScanMemory::Available)).collect();
        assert_eq!(all.len(), SCANS_HARD_MAX);
    }

    #[test]
    fn each_token_gets_a_few_scans_when_memory_is_exhausted() {
        let shares = ScanShares::default();
        let _first = admit_all(&shares, 1, ScanMemory::Exhausted);
        assert_eq!(admit_all(&shares, 2, ScanMemory::Exhausted).len(), SCANS_WITHOUT_MEMORY);
    }

    #[test]
    fn lock_operations_are_not_paced_without_competition() {
        simulate(async |runtime| {
            let shares = LockShares::default();
            shares.record(tenant(2), runtime.now());
            runtime.sleep(2 * ACTIVE_FOR).await;
            shares.record(tenant(1), runtime.now());
            shares.record(Tenant::default(), runtime.now());
            let _first = shares.acquire(&runtime, tenant(1), WAIT).await.unwrap();
            assert!(shares.acquire(&runtime, tenant(1), WAIT).await.is_ok());
        });
    }

    #[test]
    fn only_the_token_above_its_lock_share_is_rejected() {
        simulate(async |runtime| {
            let shares = LockShares::default();
            for number in [2, 1, 1] {
                shares.record(tenant(number), runtime.now());
            }
            let _held = shares.acquire(&runtime, tenant(1), WAIT).await.unwrap();
            assert!(shares.acquire(&runtime, tenant(2), WAIT).await.is_ok());
            assert!(shares.acquire(&runtime, tenant(1), WAIT).await.is_err());
        });
    }

    #[test]
    fn paced_token_with_a_backlog_pauses_between_operations() {
        simulate(async |runtime| {
            let (shares, took) = (LockShares::default(), Duration::from_millis(100));
            shares.record(tenant(2), runtime.now());
            let first = shares.acquire(&runtime, tenant(1), WAIT).await.unwrap();
            let began = first.began;
            runtime.sleep(took).await;
            let (second, ()) =
                join(shares.acquire(&runtime, tenant(1), WAIT), shares.release(&runtime, first)).await;
            assert!(second.unwrap().began.since(began) >= 4 * took);
        });
    }
}
