//! Serves reads for update: waits for advisory locks on the keys, reads them, and holds the locks for their lease.

use std::rc::Rc;

use bytes::Bytes;
use krita_node_api::request::lock::{KeyLockMode, LockRequest};
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_node_base::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_proto::feature::Feature;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::transaction::cancellations::Cancellations;
use crate::transaction::gets::get_all;
use crate::transaction::host::{Host, HostExt as _, timeout_ms};
use crate::transaction::lock_manager::{Guard, LockManager, Request};
use crate::transaction::lock_queue::{Claims, Mode, Priority};
use crate::transaction::seniority::Retried;
use crate::transaction::wire::send;

/// The estimated memory of one locked key or range, in addition to its bytes.
const CLAIM_OVERHEAD_BYTES: usize = 192;

pub(crate) struct ReadForUpdate<H: Host> {
    host: H,
    locks: Rc<LockManager<H>>,
    cancellations: Cancellations,
}

impl<H: Host> ReadForUpdate<H> {
    pub(super) fn new(host: H, locks: Rc<LockManager<H>>) -> Self {
        Self { host, locks, cancellations: Cancellations::default() }
    }

    /// Sends the response, and then holds the locks until they are released or expire.
    pub(crate) async fn serve(
        self: Rc<Self>,
        shard: ShardNumber,
        request: LockRequest,
        deadline: Instant,
        responder: Responder,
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
        let memory = self.host.try_reserve_locks(memory_of(&request));
        let fits = memory.is_some()
            && self.locks.with_queue(shard, |queue| queue.has_capacity_for(&claims)) != Some(false);
        // A coordinator of an older release would not pass on the owner, so the commit would wait for its own lock.
        // Without the locks, the transaction is optimistic but still correct.
        if !fits || self.host.feature() < Feature::Contention.version() {
            return responder.result(self.read(shard, &request, deadline).await);
        }
        match self.lock_and_read(shard, request, claims, deadline, &responder).await {
            // A client that has disconnected cannot use the locks.
            Ok(_) if !responder.is_wanted() => {}
            Ok((guard, reply)) => {
                responder.message(&reply);
                guard.hold().await;
            }
            Err(failure) => responder.fail(&failure),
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
            Some(priority) => self.locks.release(shard, priority),
            None if was_waiting => {}
            None => self.cancellations.record_early_release((shard, id)),
        }
    }

    async fn lock_and_read(
        &self,
        shard: ShardNumber,
        request: LockRequest,
        claims: Claims,
        deadline: Instant,
        responder: &Responder,
    ) -> Result<(Guard<H>, v1::BatchReply), Failure> {
        let v1::LockOwner { began_ms, id } = request.owner;
        let retried = (began_ms == 0 && id != 0).then_some(Retried::ReadForUpdate { owner: id });
        if retried.is_some() && self.cancellations.take_early_release((shard, id)) {
            return Err(canceled());
        }
        // If the response to an earlier copy was lost, the request must not wait for its own locks.
        let earlier =
            retried.and_then(|_| self.locks.with_queue(shard, |queue| queue.priority_of(id)).flatten());
        let priority = earlier.unwrap_or_else(|| Priority {
            began_ms: if began_ms == 0 {
                self.locks.seniority().resume(retried, self.host.clock_ms())
            } else {
                began_ms
            },
            id: if id == 0 { self.host.runtime().random_u64().max(1) } else { id },
        });
        let wanted = Request { shard, priority, claims, conditions: &[], holding: None, deadline };
        let acquired =
            self.cancellations.unless_canceled((shard, priority.id), self.locks.acquire(wanted)).await;
        let guard = acquired.filter(|_| responder.is_wanted()).ok_or_else(canceled)?.map_err(|error| {
            self.locks.seniority().suspend(retried, priority.began_ms);
            error.into_failure(|index| request.key_at(index))
        })?;
        guard.lease(request.lease);
        // A write that was proposed before the grant would invalidate the read.
        self.host.await_proposals(shard, deadline).await?;
        let reply = self.read(shard, &request, deadline).await?;
        let lock_owner = Some(v1::LockOwner { began_ms: priority.began_ms, id: priority.id });
        let waited = guard.waited_for().is_some();
        Ok((guard, v1::BatchReply { lock_owner, waited, ..reply }))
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
    Failure::overloaded("cannot lock the keys: the lock owner has released its locks meanwhile; retry")
}

/// Copies the request's keys and ranges into claims, so that a lock does not retain the buffer in which its request
/// arrived.
fn claims_of(request: &LockRequest) -> Claims {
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
    Claims { keys: keys.collect(), ranges: ranges.collect() }
}

fn memory_of(request: &LockRequest) -> usize {
    let keys = request.keys.iter().map(|(key, _)| key.len());
    let ranges = request.ranges.iter().map(|range| range.start.len() + range.end.len());
    keys.chain(ranges).map(|bytes| bytes + CLAIM_OVERHEAD_BYTES).sum()
}
