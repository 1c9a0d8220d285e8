//! Executes a batch whose parts succeed or fail independently, on the core of the shard's leader.
//!
//! The parts' writes share one log entry, and the gets of a read-only batch share one lookup. Sharing is only an
//! optimization: a part that would delay the others, or that meets any obstacle, is executed **alone**, like a batch of
//! its own. So lock waits, retries of patches and errors have one implementation. A part with a key that the shard does
//! not own fails, and its sender routes it again.
//!
//! Once a part may have been proposed, the batch never fails as a whole, because that would promise that nothing was
//! applied.

use std::rc::Rc;

use futures_util::stream::{self, StreamExt as _};
use krita_net::{MemoryBudget, Reservation};
use krita_node_failure::Failure;
use krita_node_request::part_replies::PartReplies;
use krita_node_request::responder::Responder;
use krita_node_request::validated::parts::Parts;
use krita_node_request::validated::{KeyOperation, KeyOperationExt as _, Write};
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::reads::AsOf;
use krita_node_shard::write_rules::check_index_entries;
use krita_proto::batch::Size;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::IdempotencyClaim;
use krita_runtime::{Instant, Runtime, TaskClass};

use crate::transaction::{ResolverHost, SnapshotReads, UniqueChecks};
use crate::unique::needs_check;
use crate::writes::Stages;
use crate::writes::deduplicator::{Registration, is_throttled_retry};
use crate::writes::pipeline::{Locked, Pipeline, Request, Resolved};

#[cfg(test)]
mod tests;

/// The most parts whose idempotency records or values are read concurrently.
const PREPARED_AT_ONCE: usize = 16;

/// The bytes of patched values that are computed before other tasks get their turn.
const PATCHED_BYTES_PER_TURN: usize = 32 << 10;

/// An upper bound on the bytes that a part takes in a log entry, besides its operations.
const PART_BYTES_MAX: usize = 96;

/// Executes one core's batches that have parts, or only gets.
pub struct PartExecutor<H: ResolverHost + UniqueChecks> {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    memory: MemoryBudget,
    stages: Rc<Stages>,
    pipeline: Rc<Pipeline<H>>,
    snapshots: Rc<SnapshotReads<H>>,
}

/// A part with writes that has not been answered.
struct PendingPart {
    request: Request,
    responder: Responder,
}

/// The parts that will share an entry.
struct Shared<H: ResolverHost + UniqueChecks> {
    parts: Vec<(PendingPart, Resolved<H>)>,
    /// Their size in the entry; at most `Size::MAX.bytes`.
    bytes: usize,
}

impl<H: ResolverHost + UniqueChecks> PartExecutor<H> {
    pub fn new(
        handles: &Handles<'_>,
        memory: MemoryBudget,
        stages: Rc<Stages>,
        pipeline: Rc<Pipeline<H>>,
        snapshots: Rc<SnapshotReads<H>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            memory,
            stages,
            pipeline,
            snapshots,
        })
    }

    /// Executes the batch in a task of its own, and responds.
    #[inline(never)]
    pub fn spawn(
        self: &Rc<Self>,
        replica: &Replica,
        batch: Write,
        parts: Option<Box<Parts>>,
        deadline: Instant,
        responder: Responder,
    ) {
        let shard = replica.shard();
        if !batch.changes_data() {
            let read = self.clone().read(shard, batch, parts, deadline, responder);
            return self.runtime.spawn(TaskClass::Foreground, "batch-gets", read);
        }
        let writes = parts.expect("the pipeline executes a write without parts").split(batch);
        let registrations =
            writes.iter().map(|write| self.stages.deduplicator.register_write(replica, write)).collect();
        self.runtime.spawn(
            TaskClass::Foreground,
            "batch-parts",
            self.clone().write(shard, writes, registrations, deadline, responder),
        );
    }

    async fn read(
        self: Rc<Self>,
        shard: ShardNumber,
        gets: Write,
        parts: Option<Box<Parts>>,
        deadline: Instant,
        responder: Responder,
    ) {
        // If a lost block has stalled the log, plain gets need not wait for it.
        let (now, is_plain) = (self.runtime.now(), gets.transaction == 0);
        let independent = self.replicas.with_replica(shard, |it| {
            (is_plain && it.health().needs_lost_block())
                .then(|| it.reads().confirm_reads(now, deadline, &gets.operations, []))
        });
        let confirmed = match independent.flatten() {
            Some(confirmed) => confirmed.await.unwrap_or_else(|_| Err(super::closed())),
            None => self.replicas.barrier(shard, now, deadline).await,
        };
        self.replicas.with_replica(shard, |replica| {
            if let Err(failure) = confirmed.and_then(|as_of| as_of.check(replica.source())) {
                return responder.fail(&failure);
            }
            let Some(parts) = parts.filter(|_| !can_read_together(replica, &gets)) else {
                return self.reply_to_gets(replica, gets, deadline, responder);
            };
            for (gets, responder) in self.split(replica, parts.split(gets), responder).1.into_iter().flatten()
            {
                self.reply_to_gets(replica, gets, deadline, responder);
            }
        });
    }

    /// Replies to confirmed gets, from a snapshot if one of their keys is a hot counter.
    fn reply_to_gets(&self, replica: &mut Replica, gets: Write, deadline: Instant, responder: Responder) {
        if gets.transaction != 0
            || !gets.operations.iter().any(|get| self.snapshots.is_hot(replica, &get.key))
        {
            return replica.replier().reply_to_gets(gets, responder);
        }
        let shard = replica.shard();
        let served_by = Some(replica.group().served_by());
        let as_of = AsOf::now(replica.source());
        let snapshots = self.snapshots.clone();
        let replicas = self.replicas.clone();
        self.runtime.spawn(TaskClass::Foreground, "hot-gets", async move {
            if let Some(results) = snapshots.get(&gets.operations, deadline).await {
                return responder.message(&v1::BatchReply { results, served_by, ..Default::default() });
            }
            replicas.with_replica(shard, |replica| match as_of.check(replica.source()) {
                Ok(()) => replica.replier().reply_to_gets(gets, responder),
                Err(failure) => responder.fail(&failure),
            });
        });
    }

    async fn write(
        self: Rc<Self>,
        shard: ShardNumber,
        writes: Vec<Write>,
        registrations: Vec<Option<Registration>>,
        deadline: Instant,
        responder: Responder,
    ) {
        if self.replicas.inspect(shard, Replica::is_current) != Some(true) {
            // A new leader knows neither its hash range nor all locks until it has applied its predecessors' entries.
            if let Err(failure) = self.replicas.barrier(shard, self.runtime.now(), deadline).await {
                return responder.fail(&failure);
            }
        }
        let split = self.replicas.inspect(shard, |replica| self.split(replica, writes, responder));
        let Some((replies, writes)) = split else { return };
        let (mut shared, mut unresolved) =
            (Shared { parts: Vec::with_capacity(writes.len()), bytes: 0 }, Vec::new());
        for (owned, registration) in writes.into_iter().zip(registrations) {
            let Some((write, responder)) = owned else { continue };
            self.replicas.inspect(shard, |replica| {
                if !write.changes_data() {
                    return self.spawn(replica, write, None, deadline, responder);
                }
                let part = PendingPart {
                    request: Request::new(shard, write, IdempotencyClaim::Claimed, deadline, registration),
                    responder,
                };
                match self.pipeline.shortcut(replica, &part.request) {
                    // A large write gains nothing from sharing an entry.
                    _ if part.request.write().is_large() => self.execute_alone(part),
                    _ if is_throttled_retry(replica, part.request.write()) => self.execute_alone(part),
                    Some(resolved) => self.add(&mut shared, part, resolved),
                    None => unresolved.push(part),
                }
            });
        }
        let memory = self.resolve(shard, unresolved, &mut shared, deadline).await;

        // Nothing is awaited from here to the proposal, so no request that waits for a key is overtaken.
        let (mut entry, mut proposed) = (Vec::new(), Vec::new());
        self.replicas.inspect(shard, |replica| {
            let operations = shared.parts.iter().flat_map(|(_, resolved)| resolved.operations());
            let can_share = check_index_entries(replica, operations).is_ok();
            for (part, resolved) in shared.parts {
                let write = part.request.write();
                let has_turn = resolved.holds_keys() || !self.pipeline.is_contended(replica, write);
                if can_share
                    && has_turn
                    && !needs_check(replica, write)
                    && let Ok(admitted) = self.pipeline.admit(&part.request, &resolved)
                {
                    let (resolved, guard) = resolved.into_part(admitted, replica);
                    entry.push((resolved, part.responder));
                    proposed.push(Some((part.request, guard)));
                } else {
                    self.execute_alone(part);
                }
            }
        });
        if entry.is_empty() {
            return;
        }
        let unapplied = self
            .leader
            .with_stamp(shard, |it, stamp| it.proposer().propose_parts(stamp, entry, replies, deadline));
        // Raft limits the proposed bytes itself.
        drop(memory);
        for (index, responder) in
            unapplied.expect("the replica has just admitted the parts").await.unwrap_or_default()
        {
            let (request, _) = proposed[index].take().expect("a part is returned at most once");
            self.execute_alone(PendingPart { request, responder });
        }
    }

    /// Gives each part a responder. A part with a key that the shard does not own fails, and becomes `None`.
    fn split(
        &self,
        replica: &Replica,
        writes: Vec<Write>,
        responder: Responder,
    ) -> (Rc<PartReplies>, Vec<Option<(Write, Responder)>>) {
        let (replies, responders) =
            PartReplies::new(responder, &writes, replica.group().served_by(), self.memory.clone());
        // The state machine of a plain shard would accept any key, so this check is not only an optimization.
        let owned = replica.source().owned.current();
        let mut parts = Vec::with_capacity(writes.len());
        for (write, responder) in writes.into_iter().zip(responders) {
            match write.operations.iter().all(|operation| owned.owns_key(&operation.key)) {
                true => parts.push(Some((write, responder))),
                false => {
                    responder.fail(&Failure::not_owner());
                    parts.push(None);
                }
            }
        }
        (replies, parts)
    }

    /// Takes the parts through stages 1 to 3, and adds them to `shared`. Returns the memory of their patches.
    async fn resolve(
        &self,
        shard: ShardNumber,
        parts: Vec<PendingPart>,
        shared: &mut Shared<H>,
        deadline: Instant,
    ) -> Option<Reservation> {
        if parts.is_empty() {
            return None;
        }
        let locking = stream::iter(parts)
            .map(|mut part| async move { (self.lock(shard, &mut part.request).await, part) });
        let (mut locking, mut parts) = (locking.buffer_unordered(PREPARED_AT_ONCE), Vec::new());
        while let Some((locked, part)) = locking.next().await {
            match locked {
                Some(locked) => parts.push((part, locked)),
                None => self.execute_alone(part),
            }
        }
        // Reserve for all parts at once. Batches that each held some memory could wait for each other.
        let patches = parts.iter().map(|(part, _)| part.request.write().patch_count()).sum();
        let mut memory = self.stages.patcher.reserve(patches, deadline).await.ok().flatten();
        let mut pause_at_bytes = shared.bytes + PATCHED_BYTES_PER_TURN;
        for (part, locked) in parts {
            let write = part.request.write();
            if write.has_patches() && shared.bytes > pause_at_bytes {
                self.runtime.pause().await;
                pause_at_bytes = shared.bytes + PATCHED_BYTES_PER_TURN;
            }
            // A unique index may have been added meanwhile.
            if self.replicas.inspect(shard, |replica| needs_check(replica, write)) == Some(false)
                && (memory.is_some() || !write.has_patches())
                && let Ok(resolved) = self.pipeline.resolve(&part.request, locked, &mut memory).await
            {
                self.add(shared, part, resolved);
            } else {
                self.execute_alone(part);
            }
        }
        memory
    }

    /// Returns `None` if the part meets an obstacle, or would make the others wait.
    async fn lock(&self, shard: ShardNumber, request: &mut Request) -> Option<Locked<H>> {
        let (new, write) = (self.pipeline.deduplicate(request).await.ok()?, request.write());
        if self
            .replicas
            .inspect(shard, |it| self.pipeline.is_contended(it, write) || needs_check(it, write))?
        {
            return None;
        }
        let mut locked = self.pipeline.lock(request, new).await.ok()?;
        self.pipeline.resolve_conditions(request, &mut locked).await.ok()?;
        Some(locked)
    }

    /// Adds a part to the entry, if it fits.
    fn add(&self, shared: &mut Shared<H>, part: PendingPart, resolved: Resolved<H>) {
        let bytes =
            PART_BYTES_MAX + resolved.operations().iter().map(KeyOperation::entry_bytes).sum::<usize>();
        if shared.bytes + bytes > Size::MAX.bytes {
            return self.execute_alone(part);
        }
        shared.bytes += bytes;
        shared.parts.push((part, resolved));
    }

    /// The caller releases the part's keys before it awaits anything, or the part would wait for itself.
    fn execute_alone(&self, PendingPart { request, responder }: PendingPart) {
        self.pipeline.spawn(request, responder);
    }
}

/// Whether all gets can be read at once. Otherwise one locked or moving key would delay or fail the other parts, and a
/// stream of transactions on different keys could starve the batch.
fn can_read_together(replica: &Replica, gets: &Write) -> bool {
    let (owned, machine) = (replica.source().owned.current(), replica.machine());
    let has_locks = machine.has_locks();
    gets.operations.iter().all(|get| owned.owns_key(&get.key) && !(has_locks && machine.is_written(&get.key)))
}
