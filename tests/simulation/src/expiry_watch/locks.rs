//! Contenders for two locks. A holder renews its lease and appends to the lock's journal in fenced transactions. Then
//! it releases the lock, dies, or stalls beyond its TTL and continues as if it still held the lock.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_tests::expiry::locks::{self, Grant};
use kritaclient::protocol::message::{Request, Response};

use super::keys::WOKEN_WITHIN;
use crate::money;
use crate::observer::Observed;
use crate::scenario::Phase;
use crate::scenario::client::{Client, Failure, put};

pub(super) const CONTENDERS: usize = 5;

const LOCKS: usize = 2;
const TTLS_MS: [u64; 5] = [100, 300, 800, 1_500, 3_500];

/// How long a split or a merge may delay the end of a lease that expires while its key moves, as the manual says.
const MOVE_DELAY_MAX: Duration = Duration::from_secs(1);

/// The TTL of the leases that are never renewed.
const ABANDONED_TTL: Duration = Duration::from_secs(4);

/// The shard counts as available between two probes that are at most this far apart.
const PROBE_GAP_MAX: Duration = Duration::from_millis(300);

/// The maximum time by which restarts and transfers may extend one abandoned lease.
const EXTENSION_MAX: Duration = Duration::from_secs(2);

/// The grants of all locks.
#[derive(Default)]
pub(super) struct Locks {
    grants: RefCell<[Vec<Grant>; LOCKS]>,
    /// For each contender, whether it has acquired its lock since the faults ended.
    has_progressed: RefCell<[bool; CONTENDERS]>,
}

/// The holder of one grant of a lock.
struct Holder<'a> {
    client: &'a mut Client,
    lock: usize,
    ttl_ms: u64,
    grant: Grant,
    /// The shard that granted the lease.
    shard: Option<u32>,
}

impl Locks {
    pub(super) async fn work(
        self: Rc<Self>,
        mut client: Client,
        index: usize,
        observed: Rc<RefCell<Observed>>,
    ) {
        let lock = index % LOCKS;
        let shard = client.shard_of(&key(lock));
        let term = || observed.borrow().terms.get(&shard).copied();
        while client.phase() < Phase::Quiet {
            // Short leases keep the end of the run short.
            let ttl_ms = client.pick(if client.phase() == Phase::Faults { &TTLS_MS } else { &TTLS_MS[..2] });
            let wait_ms = client.pick(&[0, 300, 2_000]);
            if let Some(mut holder) = Holder::acquire(&mut client, lock, ttl_ms, wait_ms).await {
                self.has_progressed.borrow_mut()[index] |= holder.client.phase() > Phase::Faults;
                holder.work(term).await;
                self.record(holder);
            }
            client.pause(0, 200).await;
        }
    }

    /// Abandons one lease after another during the faults. No lease may last much longer than its TTL, counting only
    /// the time in which its shard commits writes.
    pub(super) async fn abandon_leases(mut client: Client) {
        let (key, limit) = (key(LOCKS), client.world.clocks.longest(ABANDONED_TTL) + EXTENSION_MAX);
        while client.phase() == Phase::Faults {
            let granted = Holder::acquire(&mut client, LOCKS, ABANDONED_TTL.as_millis() as u64, 0).await;
            let fence = granted.map(|holder| holder.grant.fence);
            let (mut available, mut probed) = (Duration::ZERO, client.now());
            client.pause(100, 150).await;
            while let Some(fence) = fence.filter(|_| client.phase() == Phase::Faults) {
                // Probe whether the shard commits writes: this delete goes through the log, but its condition always
                // fails.
                let commits =
                    matches!(client.delete(&key, money::condition(1)).await, Err(Failure::Condition(_)));
                match client.get(&key).await {
                    Ok(reply) if reply.version != fence => {
                        client.count("abandoned leases");
                        break;
                    }
                    Ok(_) if commits && client.now() - probed <= PROBE_GAP_MAX => {
                        available += client.now() - probed
                    }
                    Ok(_) | Err(_) => {}
                }
                // With a bad disk, expiry may be late: a sweeper that cannot read its queue waits for the repair.
                if available > limit && !client.world.has_bad_disk {
                    return client
                        .violation(format!("a lease of {ABANDONED_TTL:?} has lasted for {available:?}"));
                }
                probed = client.now();
                client.pause(100, 150).await;
            }
        }
    }

    /// Returns once every contender has held its lock after the faults.
    pub(super) async fn await_grants(self: Rc<Self>, client: Client) {
        while self.has_progressed.borrow().contains(&false) {
            client.sleep(Duration::from_millis(100)).await;
        }
    }

    /// Requires that the next waiter gets the lock promptly after its holder has died.
    pub(super) async fn probe_handover(self: Rc<Self>, mut client: Client) {
        let ttl_ms = 500;
        let mut granted = Vec::new();
        while granted.len() < 2 {
            if let Some(holder) = Holder::acquire(&mut client, 0, ttl_ms, 10_000).await {
                granted.push((holder.grant.granted, holder.shard));
                self.record(holder);
            }
        }
        let ((first, first_shard), (second, second_shard)) = (granted[0], granted[1]);
        let (took, moving) =
            (second - first, if first_shard == second_shard { Duration::ZERO } else { MOVE_DELAY_MAX });
        if took > client.world.clocks.longest(Duration::from_millis(ttl_ms)) + WOKEN_WITHIN + moving {
            client.violation(format!("a dead holder's lease of {ttl_ms} ms was handed over after {took:?}"));
        }
    }

    pub(super) fn check(&self, state: &[v1::ScanItem]) -> Result<(), String> {
        self.grants.borrow().iter().enumerate().try_for_each(|(lock, grants)| {
            let stored = state.iter().find(|item| item.key == journal_key(lock));
            let entries = stored.iter().flat_map(|item| item.value.as_chunks().0);
            let journal: Vec<u64> = entries.map(|entry| u64::from_be_bytes(*entry)).collect();
            locks::check(grants, &journal).map_err(|problem| format!("{:?}: {problem}", key(lock)))
        })
    }

    fn record(&self, holder: Holder<'_>) {
        tracing::debug!(holder.lock, ?holder.grant, "history");
        holder.client.count("grants");
        self.grants.borrow_mut()[holder.lock].push(holder.grant);
    }
}

impl<'a> Holder<'a> {
    /// Tries to acquire the lock with up to three requests, which keep the client's place in the queue.
    async fn acquire(client: &'a mut Client, lock: usize, ttl_ms: u64, wait_ms: u32) -> Option<Self> {
        let mut acquire = v1::Acquire { key: key(lock), ttl_ms, wait_ms, ..Default::default() };
        for _ in 0..3 {
            let (sent, shard) = (client.now(), client.shard_of(&acquire.key));
            let reply = match client.write(shard, Request::Acquire(acquire.clone())).await.ok()? {
                Response::Acquire(reply) => reply,
                other => panic!("unexpected response to an acquire: {other:?}"),
            };
            if reply.acquired {
                let (fence, granted, valid_until) = (reply.version, client.now(), valid_until(sent, ttl_ms));
                let grant = Grant { fence, granted, valid_until, ..Grant::default() };
                let shard = reply.served_by.map(|served_by| served_by.shard_number);
                return Some(Self { client, lock, ttl_ms, grant, shard });
            }
            acquire.ticket = reply.ticket;
        }
        None
    }

    /// Renews the lease and appends to the journal a few times, and then usually releases the lock. `term` returns the
    /// latest Raft term of the lock's shard.
    async fn work(&mut self, term: impl Fn() -> Option<u64>) {
        let mut last_term = term();
        for _ in 0..self.client.random().below(6) {
            if self.renew().await && std::mem::replace(&mut last_term, term()) != last_term {
                self.client.count("leases renewed after an election");
            }
            self.append().await;
            if self.grant.lost.is_some() || self.grant.has_unknown_commit {
                break;
            }
            self.client.pause(0, self.ttl_ms.min(1_000) / 2).await;
        }
        if self.client.random().chance(0.8) {
            self.grant.released = Some(self.client.now());
            let released = self.client.delete(&key(self.lock), money::condition(self.grant.fence)).await;
            self.succeeded(released);
        }
    }

    async fn renew(&mut self) -> bool {
        let (key, sent) = (key(self.lock), self.client.now());
        let renew = v1::OperationRenew { key: key.clone(), version: self.grant.fence, ttl_ms: self.ttl_ms };
        let renewed = self.client.apply(&key, Wire::Renew(renew)).await;
        let is_renewed = self.succeeded(renewed);
        if is_renewed {
            self.grant.valid_until = valid_until(sent, self.ttl_ms);
        }
        is_renewed
    }

    /// Appends to the journal by a read-modify-write, which only the fencing number protects.
    async fn append(&mut self) {
        let journal_key = journal_key(self.lock);
        let Ok(journal) = self.client.get(&journal_key).await else { return };
        if self.client.random().chance(0.15) {
            self.client.pause(self.ttl_ms * 9 / 10, self.ttl_ms + 300).await;
        }
        let fence = v1::OperationCheck { key: key(self.lock), condition: money::condition(self.grant.fence) };
        let appended = [&journal.value[..], &self.grant.fence.to_be_bytes()].concat();
        let operations = vec![Wire::Check(fence), put(&journal_key, appended.into(), None, None)];
        let sent = self.client.now();
        let committed = self.client.transact(operations).await;
        self.grant.has_unknown_commit = committed == Err(Failure::Unknown);
        if self.succeeded(committed) {
            self.client.count("fenced commits");
            self.grant.commits.push(sent);
        }
    }

    /// Returns whether the request succeeded. If the outcome shows that the lease has ended, records the loss of the
    /// lease.
    fn succeeded<T>(&mut self, outcome: Result<T, Failure>) -> bool {
        if matches!(outcome, Err(Failure::Condition(_))) && self.grant.lost.is_none() {
            self.client.count("leases lost");
            self.grant.lost = Some(self.client.now());
        }
        outcome.is_ok()
    }
}

/// Returns when a lease ends in true time. Subtracts 0.1 % of the TTL for the drift of the leader's monotonic clock.
fn valid_until(sent: Duration, ttl_ms: u64) -> Duration {
    sent + Duration::from_micros(999 * ttl_ms)
}

fn key(lock: usize) -> Bytes {
    format!("lock/{lock}").into()
}

fn journal_key(lock: usize) -> Bytes {
    format!("journal/{lock}").into()
}
