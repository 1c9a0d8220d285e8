//! Resolves JSON merge patches, on the core of the shard's leader.
//!
//! Replicas never see a patch. The leader reads the value, merges the patch into it, and proposes a put of the
//! result, on condition that the key still has the version that it read. It proposes a rejection on the same
//! condition, so that the session records it and no other copy of the request can succeed later. The state machine
//! checks that condition (`krita_node_machine::patches`), so the read needs no confirmation by a quorum.
//!
//! A batch holds its keys in the lock queue until its outcome is known, and later writes of those keys wait for it. It
//! can therefore lose a race only to an entry that was already proposed, or to expiry. It is then resolved again.

use std::rc::Rc;

use krita_net::{Lane, Pool, Reservation};
use krita_node_failure::Failure;
use krita_node_request::validated::Write;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::replica::patch::Attempt;
use krita_proto::routing::{ENTRY_BYTES_MAX, PATCH_BYTES_MAX};
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime, timeout};

use crate::writes::closed;

mod resolve;
#[cfg(test)]
mod tests;

/// Resolves the patches of one core.
pub(crate) struct Patcher {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    results: Pool,
    transaction_results: Pool,
}

impl Patcher {
    pub(crate) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            results: handles.memory.pool(Lane::Patches),
            transaction_results: handles.memory.pool(Lane::TransactionPatches),
        }
    }

    /// Reserves memory for the results of this many patches in one log entry; `None` if there are none.
    pub(super) async fn reserve(
        &self,
        patches: usize,
        deadline: Instant,
    ) -> Result<Option<Reservation>, Failure> {
        if patches == 0 {
            return Ok(None);
        }
        let memory = self.results.take(patches.saturating_mul(PATCH_BYTES_MAX).min(ENTRY_BYTES_MAX) as u64);
        let memory = timeout(&self.runtime, deadline.since(self.runtime.now()), memory).await;
        memory.map(Some).map_err(|_| Failure::deadline())
    }

    /// Reserves memory for the patched values of a transaction, if it is free now.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        self.transaction_results.try_take(bytes as u64)
    }

    /// Merges the patches into the current values. The caller holds the keys, and has reserved memory.
    pub(crate) async fn resolve(
        &self,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<Attempt, Failure> {
        let now = self.runtime.now();
        let state = self
            .replicas
            .inspect(shard, |replica| (replica.source().clone(), replica.state().log_time_now(now)));
        let (source, log_time_ms) = state.ok_or_else(closed)?;
        resolve::resolve(&source, write, log_time_ms, deadline).await
    }
}
