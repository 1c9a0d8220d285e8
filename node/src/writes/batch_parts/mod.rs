//! Executes a batch whose parts succeed or fail independently, on the core of the shard's leader.
//!
//! The parts' writes share one log entry, and the gets of a read-only batch share one lookup. Sharing is only an
//! optimization: a part that would delay the others, or that meets any obstacle, is executed **alone**, like a batch of
//! its own. So lock waits, retries of patches and errors have one implementation. A part with a key that the shard does
//! not own fails, and its sender routes it again.
//!
//! Once a part may have been proposed, the batch never fails as a whole, because that would promise that nothing was
//! applied.

use std::any::Any;
use std::rc::Rc;

use futures_util::stream::{self, StreamExt as _};
use krita_net::MemoryBudget;
use krita_node_api::context::MetaView;
use krita_node_api::part_replies::PartReplies;
use krita_node_api::request::parts::Parts;
use krita_node_api::request::{KeyOperation, KeyOperationExt as _, ShardOperation, ShardRequest, Write};
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_node_replica::context::{Handles, LeaderHandle, ReplicaSet};
use krita_node_replica::replica::Replica;
use krita_node_replica::replica::parts::ResolvedPart;
use krita_proto::batch::Size;
use krita_proto::feature::Feature;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Runtime};

use crate::writes::idempotency::IdempotencyRecords;
use crate::writes::patch::Patcher;

#[cfg(test)]
mod tests;

/// The most parts whose idempotency records or values are read concurrently.
const PREPARED_AT_ONCE: usize = 16;

/// The bytes of patched values that are computed before other tasks get their turn.
const PATCHED_BYTES_PER_TURN: usize = 32 << 10;

/// Holds a write's keys in the lock queue until it is dropped.
pub(crate) type KeyGuard = Box<dyn Any>;

/// The leader's path for a single write, as [`PartExecutor`] sees it.
pub(crate) trait Writes {
    /// Whether the write need not wait for a lock, needs no check of unique values, and is not rejected
    /// for lack of disk space or by a quota.
    fn is_unobstructed(&self, shard: ShardNumber, write: &Write) -> bool;

    /// Waits for the write's keys, and resolves its conditions on values.
    async fn hold_keys(
        &self,
        shard: ShardNumber,
        write: &mut Write,
        deadline: Instant,
    ) -> Result<KeyGuard, Failure>;

    /// Executes the write as a batch of its own, and responds.
    fn execute_alone(&self, shard: ShardNumber, write: Write, deadline: Instant, responder: Responder);
}

/// Executes the batches with parts of one core.
pub(crate) struct PartExecutor<R: Runtime> {
    runtime: R,
    replicas: Rc<ReplicaSet<R>>,
    leader: LeaderHandle<R>,
    meta: Rc<MetaView>,
    memory: MemoryBudget,
    patcher: Rc<Patcher<R>>,
    records: Rc<IdempotencyRecords<R>>,
}

/// What the parts of one batch have in common.
struct Batch<'a, W> {
    writes: &'a W,
    shard: ShardNumber,
    deadline: Instant,
}

/// A part that has not been answered.
struct Part {
    write: Write,
    responder: Responder,
    /// Set once the leader has read the part's keys.
    guard: Option<KeyGuard>,
}

impl<R: Runtime> PartExecutor<R> {
    pub(crate) fn new(
        handles: &Handles<'_, R>,
        memory: MemoryBudget,
        patcher: Rc<Patcher<R>>,
        records: Rc<IdempotencyRecords<R>>,
    ) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            memory,
            patcher,
            records,
        }
    }

    /// Executes a request that has parts, and responds.
    pub(crate) async fn execute(
        &self,
        writes: &impl Writes,
        request: ShardRequest,
        deadline: Instant,
        responder: Responder,
    ) {
        let ShardRequest { shard, operation: ShardOperation::Write(whole), parts: Some(parts), .. } = request
        else {
            unreachable!("only batches have parts")
        };
        if !whole.changes_data() {
            return self.read(shard, whole, &parts, deadline, responder).await;
        }
        // A new leader knows neither its hash range nor all locks until it has applied its predecessors' entries.
        if self.replicas.inspect(shard, |replica| replica.is_current()) != Some(true)
            && let Err(failure) = self.replicas.barrier(shard, self.runtime.now(), deadline).await
        {
            return responder.fail(&failure);
        }
        let split =
            self.replicas.inspect(shard, |replica| self.split(replica, parts.split(whole), responder));
        if let Some((replies, parts)) = split {
            self.write(&Batch { writes, shard, deadline }, parts, replies).await;
        }
    }

    async fn read(
        &self,
        shard: ShardNumber,
        gets: Write,
        parts: &Parts,
        deadline: Instant,
        responder: Responder,
    ) {
        let confirmed = self.replicas.barrier(shard, self.runtime.now(), deadline).await;
        self.replicas.with_replica(shard, |replica| {
            if let Err(failure) = confirmed.and_then(|as_of| as_of.check(replica.source())) {
                return responder.fail(&failure);
            }
            if can_read_together(replica, &gets) {
                return replica.replier().reply_to_gets(gets, responder);
            }
            for part in self.split(replica, parts.split(gets), responder).1 {
                replica.replier().reply_to_gets(part.write, part.responder);
            }
        });
    }

    /// Gives each part a responder, and returns the parts whose keys the shard owns.
    fn split(
        &self,
        replica: &Replica<R>,
        writes: Vec<Write>,
        responder: Responder,
    ) -> (Rc<PartReplies>, Vec<Part>) {
        let (replies, responders) =
            PartReplies::new(responder, &writes, replica.group().served_by(), self.memory.clone());
        // The state machine of a plain shard would accept any key, so this check is not only an optimization.
        let owned = replica.source().owned.current();
        let mut parts = Vec::with_capacity(writes.len());
        for (write, responder) in writes.into_iter().zip(responders) {
            match write.operations.iter().all(|operation| owned.owns_key(&operation.key)) {
                true => parts.push(Part { write, responder, guard: None }),
                false => responder.fail(&Failure::not_owner()),
            }
        }
        (replies, parts)
    }

    async fn write(&self, batch: &Batch<'_, impl Writes>, parts: Vec<Part>, replies: Rc<PartReplies>) {
        let (unprepared, mut parts): (Vec<Part>, Vec<Part>) =
            parts.into_iter().partition(|part| part.write.receipt.is_some() || needs_resolving(&part.write));
        let mut prepared =
            stream::iter(unprepared).map(|part| self.prepare(batch, part)).buffer_unordered(PREPARED_AT_ONCE);
        while let Some(part) = prepared.next().await {
            parts.extend(part);
        }
        let memory = match parts.iter().map(|part| part.write.patch_count()).sum::<usize>() {
            0 => None,
            patches => self.patcher.reserve(patches, batch.deadline).await,
        };
        if memory.is_none() {
            parts.extract_if(.., |part| part.write.has_patches()).for_each(|part| batch.execute_alone(part));
        }
        let resolved = self.resolve(batch, parts).await;

        // Nothing is awaited between this check and the proposal, so no request that waits for a key is overtaken.
        let (mut shared, mut proposed) = (Vec::new(), Vec::new());
        for (part, resolved) in resolved {
            if part.guard.is_some() || self.may_share(batch, &part.write) {
                shared.push((resolved, part.responder));
                proposed.push(Some((part.write, part.guard)));
            } else {
                batch.execute_alone(part);
            }
        }
        if shared.is_empty() {
            return;
        }
        let unapplied = self.leader.with_stamp(batch.shard, |replica, stamp| {
            replica.proposer().propose_parts(stamp, shared, replies, batch.deadline)
        });
        // Release the memory now, because Raft limits the proposed bytes itself.
        drop(memory);
        let Some(unapplied) = unapplied else { return };
        for (index, responder) in unapplied.await.unwrap_or_default() {
            let (write, guard) = proposed[index].take().expect("a part is returned at most once");
            batch.execute_alone(Part { write, responder, guard });
        }
    }

    /// Reads what a part needs before it is proposed. Returns `None` if it has been answered, or is executed alone.
    async fn prepare(&self, batch: &Batch<'_, impl Writes>, mut part: Part) -> Option<Part> {
        if part.write.receipt.is_some() {
            let operation = ShardOperation::Write(part.write);
            let returned =
                self.records.answer_retry(batch.shard, operation, batch.deadline, part.responder).await?;
            let (ShardOperation::Write(write), responder) = returned else {
                unreachable!("a request that is not a retry is returned unchanged")
            };
            part = Part { write, responder, guard: None };
        }
        if !needs_resolving(&part.write) {
            return Some(part);
        }
        // An error is not final here, because an earlier copy of the part may have an outcome.
        if self.may_share(batch, &part.write)
            && let Ok(guard) = batch.writes.hold_keys(batch.shard, &mut part.write, batch.deadline).await
        {
            return Some(Part { guard: Some(guard), ..part });
        }
        batch.execute_alone(part);
        None
    }

    /// Converts the prepared parts for the log entry. A part that fails or does not fit is executed alone.
    async fn resolve(&self, batch: &Batch<'_, impl Writes>, parts: Vec<Part>) -> Vec<(Part, ResolvedPart)> {
        let (mut converted, mut entry_bytes, mut patched_bytes) = (Vec::with_capacity(parts.len()), 0, 0);
        for part in parts {
            let placement = self.replicas.placement(batch.shard);
            let resolved = if part.write.has_patches() {
                if patched_bytes > PATCHED_BYTES_PER_TURN {
                    self.runtime.pause().await;
                    patched_bytes = 0;
                }
                let patches = self.patcher.resolve(batch.shard, &part.write, batch.deadline).await.ok();
                let resolved = patches.map(|patches| ResolvedPart::patched(&part.write, placement, patches));
                patched_bytes += resolved.as_ref().map_or(0, ResolvedPart::entry_bytes);
                resolved
            } else {
                Some(ResolvedPart::plain(&part.write, placement))
            };
            let total_bytes = entry_bytes + resolved.as_ref().map_or(0, ResolvedPart::entry_bytes);
            match resolved.filter(|_| total_bytes <= Size::MAX.bytes) {
                Some(resolved) => {
                    entry_bytes = total_bytes;
                    converted.push((part, resolved));
                }
                None => batch.execute_alone(part),
            }
        }
        converted
    }

    /// Whether a part can be in the shared entry. A large write gains nothing from it, and alone, its retry is answered
    /// without being replicated again.
    fn may_share(&self, batch: &Batch<'_, impl Writes>, write: &Write) -> bool {
        self.meta.feature() >= Feature::ShardBatches.version()
            && write.changes_data()
            && !write.is_large()
            && batch.writes.is_unobstructed(batch.shard, write)
    }
}

impl<W: Writes> Batch<'_, W> {
    fn execute_alone(&self, Part { write, responder, guard }: Part) {
        // The write would otherwise wait for its own guard.
        drop(guard);
        self.writes.execute_alone(self.shard, write, self.deadline, responder);
    }
}

fn needs_resolving(write: &Write) -> bool {
    write.operations.iter().any(KeyOperation::needs_resolving)
}

/// Whether all gets can be read at once. Otherwise one locked or moving key would delay or fail the other parts, and a
/// stream of transactions on different keys could starve the batch.
fn can_read_together<R: Runtime>(replica: &Replica<R>, gets: &Write) -> bool {
    let (owned, machine) = (replica.source().owned.current(), replica.machine());
    let has_locks = machine.has_locks();
    gets.operations.iter().all(|get| owned.owns_key(&get.key) && !(has_locks && machine.is_written(&get.key)))
}
