//! Executes batches with JSON merge patches, on the core of the shard's leader.
//!
//! Replicas never see a patch. The leader reads the value, merges the patch into it, and proposes a put of the
//! result, on condition that the key still has the version that it read. It proposes a rejection on the same
//! condition, so that the session records it and no other copy of the request can succeed later. The state machine
//! checks that condition (`krita_node_machine::patches`), so the read needs no confirmation by a quorum.
//!
//! A batch holds its keys in the lock queue until its outcome is known, and later writes of those keys wait for it. It
//! can therefore lose a race only to an entry that was already proposed, or to expiry. It is then resolved again.

use std::rc::Rc;

use krita_node_api::context::MetaView;
use krita_node_api::metrics::{CoreMetrics, count};
use krita_node_api::request::{Action, Write};
use krita_node_api::responder::Responder;
use krita_node_base::budget::{Budget, Share};
use krita_node_base::failure::Failure;
use krita_node_machine::Outcome;
use krita_node_replica::context::{Handles, LeaderHandle, ReplicaSet};
use krita_node_replica::replica::patch::{Resolved, Retry};
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::routing::{ENTRY_BYTES_MAX, PATCH_BYTES_MAX};
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, timeout};

use crate::writes::OverQuota;

mod resolve;
#[cfg(test)]
mod tests;

/// The most attempts for one request. The client may then retry it.
const ATTEMPTS_MAX: usize = 16;

/// One core's memory limit for patched values that are computed but not yet proposed. Admission control counts only the
/// size of a request, and a small patch can produce a large value.
const RESULT_BYTES_MAX: u64 = 64 << 20;

/// Resolves and proposes the patches of one core.
pub(crate) struct Patcher<R: Runtime> {
    runtime: R,
    replicas: Rc<ReplicaSet<R>>,
    leader: LeaderHandle<R>,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    results: Rc<Budget>,
}

impl<R: Runtime> Patcher<R> {
    pub(crate) fn new(handles: &Handles<'_, R>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            results: Budget::new(RESULT_BYTES_MAX),
        }
    }

    /// Executes a batch with patches, and responds. `lock` waits for the batch's keys and resolves its conditions on
    /// values; the keys are held until its result is dropped. If `lock` reports an exceeded quota, the caller responds.
    pub(crate) async fn execute<Guard>(
        &self,
        shard: ShardNumber,
        mut write: Write,
        deadline: Instant,
        mut responder: Responder,
        lock: impl AsyncFn(&mut Write) -> Result<Guard, Failure>,
    ) -> Option<OverQuota> {
        if self.meta.feature() < Feature::Queries.version() {
            responder.fail(&Failure::needs_upgrade("patches"));
            return None;
        }
        let mut guard = None;
        for _ in 0..ATTEMPTS_MAX {
            if let Some(outcome) = self.remembered(shard, &write) {
                self.repeat(shard, &write, responder, &outcome);
                return None;
            }
            if guard.is_none() {
                match lock(&mut write).await {
                    Ok(acquired) => guard = Some(acquired),
                    Err(failure) => return self.fail_to_lock(shard, write, responder, failure),
                }
            }
            match self.attempt(shard, &write, deadline, responder).await? {
                Retry::LostRace(returned) => responder = returned,
                // Only the lock manager may wait for a transaction, because it prevents deadlocks.
                Retry::Locked(returned) => (responder, guard) = (returned, None),
            }
            count(&self.metrics.patch_retries);
        }
        let failure = Failure::overloaded("cannot patch: the keys keep changing; nothing was applied");
        self.fail(shard, &write, responder, &failure);
        None
    }

    /// Resolves and proposes the batch once. Returns `None` if the client has its response.
    async fn attempt(
        &self,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
        responder: Responder,
    ) -> Option<Retry> {
        let memory = self.reserve(write.patch_count(), deadline).await;
        let resolved = match memory {
            Some(_) => self.resolve(shard, write, deadline).await,
            None => Err(Failure::deadline()),
        };
        let resolved = match resolved {
            Ok(resolved) => resolved,
            Err(failure) => {
                self.fail(shard, write, responder, &failure);
                return None;
            }
        };
        let retry = self.leader.with_stamp(shard, |replica, stamp| {
            replica.proposer().propose_patch(stamp, write, resolved, deadline, responder)
        });
        // Release the memory now, because Raft limits the proposed bytes itself.
        drop(memory);
        retry?.await.ok()
    }

    /// Reserves memory for the results of this many patches in one log entry. Returns `None` at the deadline.
    pub(crate) async fn reserve(&self, patches: usize, deadline: Instant) -> Option<Share> {
        let memory = self.results.take(patches.saturating_mul(PATCH_BYTES_MAX).min(ENTRY_BYTES_MAX) as u64);
        timeout(&self.runtime, deadline.since(self.runtime.now()), memory).await.ok()
    }

    /// Reserves memory for the patched values of a transaction, if it is free now.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Share> {
        self.results.try_take(bytes as u64)
    }

    /// Merges the patches into the current values. The caller holds the keys, and has reserved memory.
    pub(crate) async fn resolve(
        &self,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<Resolved, Failure> {
        if self.meta.feature() < Feature::ExtendedPatches.version()
            && write.operations.iter().any(|operation| matches!(operation.action, Action::Patch(_, Some(_))))
        {
            return Err(Failure::needs_upgrade("patches with a TTL or increments"));
        }
        let now = self.runtime.now();
        let state = self
            .replicas
            .inspect(shard, |replica| (replica.source().clone(), replica.state().log_time_now(now)));
        let (source, log_time_ms) =
            state.ok_or_else(|| Failure::not_ready("the shard is not open on this node"))?;
        resolve::resolve(&source, write, log_time_ms, deadline).await
    }

    /// The outcome of an earlier copy of the request.
    pub(crate) fn remembered(&self, shard: ShardNumber, write: &Write) -> Option<Outcome> {
        self.replicas.inspect(shard, |replica| replica.state().remembered_write(write)).flatten()
    }

    pub(crate) fn repeat(&self, shard: ShardNumber, write: &Write, responder: Responder, outcome: &Outcome) {
        self.replicas
            .with_replica(shard, |replica| replica.replier().reply_remembered(write, responder, outcome));
    }

    /// Like [`Self::fail`], for a write that did not get its keys. Returns the write instead if a quota rejects it,
    /// because the sessions alone do not show whether another copy was applied.
    pub(crate) fn fail_to_lock(
        &self,
        shard: ShardNumber,
        write: Write,
        responder: Responder,
        failure: Failure,
    ) -> Option<OverQuota> {
        if failure.code == ErrorCode::QuotaExceeded {
            return Some(OverQuota { write, failure, responder });
        }
        self.fail(shard, &write, responder, &failure);
        None
    }

    /// Responds with `failure`, unless another copy of the request has reached an outcome meanwhile.
    pub(crate) fn fail(&self, shard: ShardNumber, write: &Write, responder: Responder, failure: &Failure) {
        match self.remembered(shard, write) {
            Some(outcome) => self.repeat(shard, write, responder, &outcome),
            None => responder.fail(failure),
        }
    }
}
