//! Serves reads for update: waits for advisory locks on the keys, reads them, and holds the locks for their lease.
//!
//! The range of a query with a filter is locked in two steps. The first blocks the writes of matching values, so that
//! no younger request can add a match. The second also locks the keys that match then. Only an older request can still
//! change the result, so the oldest transaction commits.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use krita_net::{Lane, MemoryBudget, Pool};
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_request::responder::Responder;
use krita_node_request::validated::lock::{KeyLockMode, LockRequest};
use krita_node_request::validated::transaction::ScannedRange;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_proto::routing::RangeDigest;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, timeout};

use crate::transaction::busy_keys::{BusyKeys, Promotion};
use crate::transaction::cancellations::Cancellations;
use crate::transaction::gets::get_all;
use crate::transaction::host::{RangeReads, RequestSender, ResolverHost, timeout_ms};
use crate::transaction::lock_manager::{Guard, LockManager, Order, Request, WaitError};
use crate::transaction::lock_queue::{Mode, Priority, WantedLocks};
use crate::transaction::query_locks::{KEYS_MAX, list_matches};
use crate::transaction::resolver::ASK_AFTER;
use crate::transaction::seniority::Retried;
use crate::transaction::shard_reader::Reads;
use crate::transaction::wire::send;

/// The estimated memory of one locked key or range, in addition to its bytes.
const CLAIM_OVERHEAD_BYTES: usize = 192;

pub struct ReadForUpdate<H: ResolverHost + RangeReads + RequestSender> {
    host: H,
    /// The memory for the locks.
    memory: Pool,
    locks: Rc<LockManager<H>>,
    cancellations: Cancellations,
    busy_keys: BusyKeys<Guard<H>>,
}

impl<H: ResolverHost + RangeReads + RequestSender> ReadForUpdate<H> {
    pub(super) fn new(host: H, locks: Rc<LockManager<H>>, memory: &MemoryBudget) -> Self {
        let memory = memory.pool(Lane::Locks);
        Self { host, memory, locks, cancellations: Cancellations::default(), busy_keys: BusyKeys::new() }
    }

    /// Sends the response, and then holds the locks until they are released or expire. `on_rejection` is called if
    /// the request fails because a key is busy.
    pub async fn serve(
        self: Rc<Self>,
        shard: ShardNumber,
        request: LockRequest,
        deadline: Instant,
        mut responder: Responder,
        on_rejection: impl FnOnce(),
    ) {
        if request.is_release {
            self.release(shard, request.owner);
            return responder.message(&v1::BatchReply::default());
        }
        // Check ownership only now. If the range moves later, losing the advisory locks is harmless, because the commit
        // validates the versions.
        if let Err(failure) = self.host.check_owns(shard, request.part) {
            return responder.fail(&failure);
        }
        let claims = claims_of(&request);
        let memory = self.memory.try_take(memory_of(&request) as u64);
        let fits = memory.is_some()
            && self.locks.with_queue(shard, |queue| queue.has_capacity_for(&claims)) != Some(false);
        // Without the locks, the transaction is optimistic but still correct.
        if !fits {
            return responder.result(self.read(shard, &request, deadline).await);
        }
        let is_busy = self.busy_claim(shard, &claims).is_some();
        if is_busy {
            responder.release_permit();
        }
        let lease = request.lease;
        responder.explain(self.host.runtime()).enter("lock");
        match self.lock_and_read(shard, request, &claims, deadline, &responder).await {
            // A client that has disconnected cannot use the locks.
            Ok(_) if !responder.is_wanted() => {}
            Ok((guard, reply)) => {
                // A client whose request is shed sends no release.
                if !responder.try_message(&reply) {
                    return;
                }
                let granted_at = self.host.now();
                guard.hold().await;
                let now = self.host.now();
                let held_for = Some(now.since(granted_at)).filter(|time| *time < lease * 9 / 10);
                let exclusive = claims.keys.iter().filter(|(_, mode)| *mode == Mode::Exclusive);
                self.busy_keys.hand_over(exclusive.map(|(key, _)| key), guard, held_for, now);
            }
            Err(failure) => {
                if failure.contended
                    || failure.cause.is_shed()
                    || (is_busy && failure.code == ErrorCode::Overloaded)
                {
                    on_rejection();
                }
                responder.fail(&failure);
            }
        }
    }

    /// Releases the owner's locks, and cancels its requests that still wait.
    fn release(&self, shard: ShardNumber, v1::LockOwner { began_ms, id }: v1::LockOwner) {
        let was_waiting = self.cancellations.cancel((shard, id));
        let priority = match began_ms {
            // The client has not received the response to its first request, which may have been granted.
            0 => self.locks.with_queue(shard, |queue| queue.priority_of(id)).flatten(),
            _ => Some(Priority { began_ms, id }),
        };
        match priority {
            Some(priority) => {
                self.locks.with_queue(shard, |queue| {
                    queue.keys_of(priority).for_each(|key| self.busy_keys.record_release(key))
                });
                self.locks.release(shard, priority);
            }
            None if was_waiting => {}
            None => self.cancellations.record_early_release((shard, id)),
        }
    }

    async fn lock_and_read(
        &self,
        shard: ShardNumber,
        request: LockRequest,
        claims: &WantedLocks,
        deadline: Instant,
        responder: &Responder,
    ) -> Result<(Guard<H>, v1::BatchReply), Failure> {
        let locked = self.lock(shard, &request, claims, deadline, responder).await;
        let stages = responder.stage_recorder();
        let waited_for = match &locked {
            Ok((guard, _)) => guard.waited_for(),
            Err(failure) => failure.contended.then_some(failure.operation as usize),
        };
        if let Some((timeline, index)) = stages.timeline().zip(waited_for) {
            timeline.set_waited_for(request.key_at(index));
        }
        let (mut guard, waited) = locked?;
        stages.enter("read");
        guard.lease(request.lease);
        if claims.predicates.iter().any(Option::is_some) {
            let priority = guard.priority();
            let lock = Box::pin(self.lock_matches(shard, &request, priority, deadline, responder));
            guard = self
                .cancellations
                .unless_canceled((shard, priority.id), lock)
                .await
                .ok_or_else(canceled)??;
            guard.lease(request.lease);
        }
        // A write that was proposed before the grant would invalidate the read.
        if self.has_proposed_write(shard, &request)? {
            self.host.await_proposals(shard, deadline).await?;
        }
        let reply = self.read(shard, &request, deadline).await?;
        let Priority { began_ms, id } = guard.priority();
        Ok((guard, v1::BatchReply { lock_owner: Some(v1::LockOwner { began_ms, id }), waited, ..reply }))
    }

    /// Queues again, now also for the keys that match the request's filters. The caller holds the first step's lock.
    async fn lock_matches(
        &self,
        shard: ShardNumber,
        request: &LockRequest,
        priority: Priority,
        deadline: Instant,
        responder: &Responder,
    ) -> Result<Guard<H>, Failure> {
        // An earlier write or finish may still add a match.
        self.host.await_proposals(shard, deadline).await?;
        let reads = Reads { shard, scope: Some(request.part), ranges: &[], deadline };
        let mut claims = claims_of(request);
        let mut keys_left = KEYS_MAX;
        for (predicate, scanned) in claims.predicates.iter_mut().zip(scanned_ranges(request)) {
            *predicate = list_matches(&self.host, reads, &scanned, &mut keys_left).await;
        }
        let wanted = Request { shard, priority, claims, conditions: &[], holding: None, deadline };
        let acquired = self.locks.acquire_while(wanted, Order::Strict, &responder.interest()).await;
        acquired.map_err(|error| error.into_failure(|index| request.key_at(index)))
    }

    fn has_proposed_write(&self, shard: ShardNumber, request: &LockRequest) -> Result<bool, Failure> {
        let keys: BTreeSet<&[u8]> = request.keys.iter().map(|(key, _)| &key[..]).collect_tree();
        let is_locked = |key: &[u8]| keys.contains(key) || request.ranges.iter().any(|it| it.contains(key));
        self.host.with_shard(shard, |shard| shard.has_proposed_write(&is_locked))
    }

    /// Waits for the request's turn. Also returns whether it had to wait.
    async fn lock(
        &self,
        shard: ShardNumber,
        request: &LockRequest,
        claims: &WantedLocks,
        deadline: Instant,
        responder: &Responder,
    ) -> Result<(Guard<H>, bool), Failure> {
        let v1::LockOwner { began_ms, id } = request.owner;
        let retried = (began_ms == 0 && id != 0).then_some(Retried::ReadForUpdate { owner: id });
        if retried.is_some() && self.cancellations.take_early_release((shard, id)) {
            return Err(canceled());
        }
        if self.locks.with_queue(shard, |queue| queue.has_full_key(id, claims)) == Some(true) {
            return Err(Failure::shed(
                "cannot lock a key: too many requests are waiting for it; retry later",
            ));
        }
        // If the response to an earlier copy was lost, the request must not wait for its own locks.
        let earlier =
            retried.and_then(|_| self.locks.with_queue(shard, |queue| queue.priority_of(id)).flatten());
        let is_first = began_ms == 0 && earlier.is_none();
        let now_ms = self.host.clock_ms();
        let arrived_ms = self.locks.seniority().resume(retried, now_ms);
        let priority = earlier.unwrap_or_else(|| Priority {
            began_ms: if is_first {
                arrived_ms.max(self.after_holders_ms(shard, claims, now_ms))
            } else {
                began_ms
            },
            id: if id == 0 { self.host.runtime().random_u64().max(1) } else { id },
        });

        let (promote, promotion) = oneshot::channel();
        let busy = self.busy_claim(shard, claims);
        let promote = is_first.then_some(promote);
        let waiting = busy.map(|at| {
            self.busy_keys.join(
                claims.keys[at].0.clone(),
                priority.began_ms,
                self.host.now(),
                deadline,
                promote,
            )
        });
        // Only the retry of a first request is recognized, so only such a request shows whether its client has left.
        let observed = waiting.as_ref().filter(|_| is_first);
        match observed {
            Some(waiting) if arrived_ms != now_ms => waiting.record_return(),
            Some(waiting) => waiting.record_first_arrival(self.host.now()),
            None => {}
        }
        let wanted = |began_ms| {
            let priority = Priority { began_ms, ..priority };
            Request { shard, priority, claims: claims.clone(), conditions: &[], holding: None, deadline }
        };
        let interest = responder.interest();
        let order = if is_first { Order::Backfill } else { Order::Strict };
        let acquire = async {
            if let Some(index) = busy.filter(|_| observed.is_some_and(|it| it.is_surplus(self.host.now()))) {
                return Err(WaitError::Blocked { index, holder: None });
            }
            let Promotion { began_ms, previous } = match select(
                pin!(self.locks.acquire_while(wanted(priority.began_ms), order, &interest)),
                promotion,
            )
            .await
            {
                Either::Left((result, _)) => return result,
                Either::Right((Err(_), in_order)) => match busy.filter(|_| is_first) {
                    Some(index) => return Err(WaitError::Blocked { index, holder: None }),
                    None => return in_order.await,
                },
                Either::Right((Ok(promotion), _)) => promotion,
            };
            let has_committed = self.await_commit(shard, request, deadline).await;
            let promoted = Priority { began_ms, ..priority };
            let next = self.locks.with_queue(shard, |queue| match queue.priority_of(priority.id) {
                // With different priorities, two copies of the request would wait for each other's lock.
                Some(of_copy) => of_copy,
                None if has_committed && !queue.would_wound(promoted, claims, previous.priority()) => {
                    promoted
                }
                // The promotion would waste a holder's work.
                None => priority,
            });
            drop(previous);
            self.locks
                .acquire_while(wanted(next.unwrap_or(priority).began_ms), Order::Strict, &interest)
                .await
        };
        let acquired = self.cancellations.unless_canceled((shard, priority.id), acquire).await;
        let late = busy.filter(|_| observed.is_some_and(|it| it.would_waste_turn(self.host.now())));
        let error = match (acquired.filter(|_| responder.is_wanted()), late) {
            (Some(Ok(guard)), None) => {
                let waited = guard.waited_for().is_some() || guard.priority() != priority;
                return Ok((guard, waited));
            }
            (Some(Ok(_)), Some(index)) => Some(WaitError::Blocked { index, holder: None }),
            (Some(Err(error)), _) => Some(error),
            (None, _) => None,
        };
        if let Some(waiting) = observed {
            waiting.record_leave(self.host.now());
        }
        let error = error.ok_or_else(canceled)?;
        self.locks.seniority().suspend(retried, arrived_ms.min(priority.began_ms));
        Err(error.into_failure(|index| request.key_at(index)))
    }

    /// The earliest start time with which a request takes no lock from its holder. A transaction without locks cannot
    /// be part of a deadlock, so that would only waste the holder's work.
    fn after_holders_ms(&self, shard: ShardNumber, claims: &WantedLocks, now_ms: u64) -> u64 {
        let youngest = self.locks.with_queue(shard, |queue| queue.youngest_holder_ms(claims)).flatten();
        youngest.map_or(0, |began_ms| began_ms.min(now_ms) + 1)
    }

    /// The index of the first key that the request needs exclusively, and that another request has claimed.
    fn busy_claim(&self, shard: ShardNumber, claims: &WantedLocks) -> Option<usize> {
        self.locks.with_queue(shard, |queue| {
            claims
                .keys
                .iter()
                .position(|(key, mode)| *mode == Mode::Exclusive && queue.is_claimed(key, *mode))
        })?
    }

    /// Briefly waits for the replicated locks of the previous holder, which a promoted request could otherwise abort.
    /// Returns whether they have been released.
    async fn await_commit(&self, shard: ShardNumber, request: &LockRequest, deadline: Instant) -> bool {
        let is_locked = self.host.transactions(shard, |known| {
            request.keys.iter().any(|(key, _)| known.locks().writer(key).is_some())
        });
        if is_locked != Some(true) {
            return true;
        }
        let read = Box::pin(self.read(shard, request, deadline));
        matches!(timeout(self.host.runtime(), ASK_AFTER, read).await, Ok(Ok(_)))
    }

    async fn read(
        &self,
        shard: ShardNumber,
        request: &LockRequest,
        deadline: Instant,
    ) -> Result<v1::BatchReply, Failure> {
        if request.keys.is_empty() {
            let served_by = self.host.inspect(shard, |shard| shard.served_by());
            return Ok(v1::BatchReply { served_by, ..v1::BatchReply::default() });
        }
        let keys: Vec<&Bytes> = request.keys.iter().map(|(key, _)| key).collect();
        let timeout_ms = timeout_ms(deadline.since(self.host.now()));
        let (ring, template) = (self.host.ring()?, v1::Batch { timeout_ms, ..v1::Batch::default() });
        get_all(&ring, &keys, template, |batch| send(&self.host, batch, Tenant::default())).await
    }
}

/// The error is retryable, because a transaction that continues may also release its locks.
fn canceled() -> Failure {
    Failure::conflict("cannot lock the keys: the lock owner has released its locks meanwhile; retry")
}

/// Copies the request's keys and ranges into claims, so that a lock does not retain the buffer in which its request
/// arrived.
fn claims_of(request: &LockRequest) -> WantedLocks {
    let keys = request.keys.iter().map(|(key, mode)| {
        let mode = match mode {
            KeyLockMode::Shared => Mode::Shared,
            KeyLockMode::Exclusive => Mode::Exclusive,
        };
        (Bytes::copy_from_slice(key), mode)
    });
    let ranges = request.ranges.iter().map(|KeyRange { start, end }| {
        (KeyRange { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) }, Mode::Shared)
    });
    let predicates = scanned_ranges(request).map(|scanned| scanned.predicate()).collect();
    WantedLocks { keys: keys.collect(), ranges: ranges.collect(), actions: Vec::new(), predicates }
}

fn scanned_ranges(request: &LockRequest) -> impl Iterator<Item = ScannedRange> {
    let ranges = request.ranges.iter().cloned().zip(request.queries.iter().cloned());
    ranges.map(|(range, query)| ScannedRange { range, seen: RangeDigest::default(), query })
}

fn memory_of(request: &LockRequest) -> usize {
    let keys = request.keys.iter().map(|(key, _)| key.len());
    let ranges = request.ranges.iter().map(|range| range.start.len() + range.end.len());
    let filters: usize = request.queries.iter().map(Bytes::len).sum();
    // A filter is held encoded and parsed, by the request and by the queue.
    let predicates = (filters > 0).then_some(4 * filters + KEYS_MAX * size_of::<u64>());
    keys.chain(ranges).chain(predicates).map(|bytes| bytes + CLAIM_OVERHEAD_BYTES).sum()
}
