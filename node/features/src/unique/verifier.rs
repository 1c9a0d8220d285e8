//! Starts to enforce a shard's new unique indexes, and claims the values of the keys that the shard had before.
//!
//! The position is replicated, so a new leader continues from it. A key that is written meanwhile gets its claims from
//! that write. A batch needs no clearance: it changes no key, and a claim on a value that its key has lost is harmless.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::Pool;
use krita_node_failure::Failure;
use krita_node_machine::command::step::{KeyRange, Step};
use krita_node_machine::command::unique::{DUPLICATES_MAX, Duplicate, UniqueStep};
use krita_node_machine::indexes::Definition;
use krita_node_machine::ownership::Stage;
use krita_node_machine::unique::{Conflict, Demands, Verification};
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::leader_handle::LeaderTerm;
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet, ShardTasks};
use krita_node_shard::replica::Replica;
use krita_proto::keys::successor;
use krita_proto::ordering::CollectTree as _;
use krita_runtime::{Runtime, TaskClass, join_all};

use crate::transaction::UniqueChecks;
use crate::transaction::claimant::{Verdict, claim};
use crate::unique::view::{KeyView, READS_AT_ONCE, led_machine};

/// A batch ends after about this many keys, bytes or unique values.
const BATCH_KEYS_MAX: usize = 512;
const BATCH_BYTES_MAX: u64 = 1 << 20;
const BATCH_VALUES_MAX: usize = 2048;

/// The time limit of each part of a batch: waiting for transactions, claiming, and committing.
const TIMEOUT: Duration = Duration::from_secs(5);

const LOCK_CHECK_INTERVAL: Duration = Duration::from_millis(5);
const REST_AFTER_FAILURE: Duration = Duration::from_millis(200);

pub(super) struct Verifier {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    reading: Pool,
    tasks: ShardTasks,
}

/// A bounded amount of work.
enum Job {
    Enforce(UniqueStep),
    Verify { index: Definition, round: u64, from: Bytes },
}

/// The values of consecutive keys.
#[derive(Default)]
struct Batch {
    demands: Demands,
    /// The version of each live key.
    versions: BTreeMap<Bytes, u64>,
    /// The keys that the index cannot constrain: they have too many values, or lack a tag.
    unconstrained: Vec<Bytes>,
    /// Where the next batch starts; empty at the end of the prefix.
    next: Bytes,
}

impl Verifier {
    pub(super) fn new(handles: &Handles<'_>, reading: Pool) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            reading,
            tasks: ShardTasks::default(),
        }
    }

    /// Starts a task for each shard that has work.
    pub(super) fn tick(self: &Rc<Self>, host: &impl UniqueChecks) {
        let leaders = self
            .tasks
            .begin(&self.replicas, |replica| self.job(replica).map(|_| self.leader.term_of(replica)));
        for leader in leaders {
            let (verifier, host) = (self.clone(), host.clone());
            self.runtime.spawn(TaskClass::Background, "verify-unique", async move {
                verifier.run(&host, &leader).await;
            });
        }
    }

    fn job(&self, replica: &Replica) -> Option<Job> {
        let machine = replica.led_machine()?;
        if let Some(id) = machine.next_to_enforce()
            && let Some(name) =
                self.meta.state().as_ref().and_then(|state| Some(state.indexes().get(id)?.name.clone()))
        {
            return Some(Job::Enforce(UniqueStep::Enforce { id, name }));
        }
        if matches!(machine.ownership().stage(), Stage::Sealed(_)) {
            return None;
        }
        machine.unique().all().iter().find_map(|unique| {
            let Verification::Running { round, next } = &unique.verification else { return None };
            let built = machine.indexes().get(unique.id).filter(|index| !index.is_building())?;
            Some(Job::Verify { index: built.definition.clone(), round: *round, from: next.clone() })
        })
    }

    async fn run(&self, host: &impl UniqueChecks, leader: &LeaderTerm) {
        while !self.lifecycle.is_ending() {
            let Ok(Some(job)) = leader.inspect(|replica| self.job(replica)) else { break };
            let result = self.execute(host, leader, job).await;
            leader.record_attempt("verify a unique index", result.as_ref().err());
            match result {
                Ok(()) => self.runtime.pause().await,
                Err(failure) => {
                    tracing::debug!(
                        shard = leader.shard().0,
                        reason = %failure.message,
                        "cannot verify a unique index now"
                    );
                    self.runtime.sleep(REST_AFTER_FAILURE).await;
                }
            }
        }
        self.tasks.finish(leader.shard());
    }

    async fn execute(&self, host: &impl UniqueChecks, leader: &LeaderTerm, job: Job) -> Result<(), Failure> {
        let mut claimed_bytes = 0;
        let step = match job {
            Job::Enforce(step) => step,
            Job::Verify { index, round, from } => {
                let batch = self.read(leader, &index, from).await?;
                claimed_bytes =
                    batch.demands.wanted().iter().map(|it| it.key.len() + size_of_val(&it.value)).sum();
                match self.find_duplicates(host, leader, &batch).await? {
                    none if none.is_empty() => UniqueStep::Verified { id: index.id, round, next: batch.next },
                    duplicates => UniqueStep::Fail { id: index.id, round, duplicates },
                }
            }
        };
        leader.commit(Step::Unique(step), Vec::new(), self.runtime.now() + TIMEOUT).await?;
        // The claims go to all shards, so this log stands in for theirs.
        leader.pace(claimed_bytes).await
    }

    async fn read(&self, leader: &LeaderTerm, index: &Definition, from: Bytes) -> Result<Batch, Failure> {
        let log_time_ms = self.await_transactions(leader, index).await?;
        let (ownership, view) = leader.inspect(|replica| {
            let ownership = led_machine(replica)?.ownership().clone();
            KeyView::pin(replica, log_time_ms, &self.reading).map(|view| (ownership, view))
        })??;
        let KeyRange { start, end } = index.keys();
        let mut page = view.page(&KeyRange { start: start.max(from), end }, BATCH_KEYS_MAX).await?;
        let next = page.examined_to.as_deref().map(successor).unwrap_or_default();
        let mut batch = Batch { next, ..Batch::default() };
        let (mut bytes, admits_untagged) = (0, super::admits_untagged(&self.meta));
        page.items.retain(|(key, _)| ownership.owns_key(key));
        for items in page.items.chunks(READS_AT_ONCE) {
            if bytes >= BATCH_BYTES_MAX || batch.demands.wanted().len() >= BATCH_VALUES_MAX {
                batch.next = items[0].0.clone();
                break;
            }
            let (demands, live) =
                (RefCell::new(&mut batch.demands), items.iter().filter(|(_, slot)| view.is_live(slot)));
            let first = batch.versions.len();
            let reads = (first..).zip(live.clone()).map(|(position, (key, slot))| {
                let demands = &demands;
                view.with_value(key, slot, move |json| {
                    (admits_untagged || !index.lacks_tag(key, json))
                        && demands.borrow_mut().want(position, key, [index], json).is_ok()
                })
            });
            for ((key, slot), is_constrained) in live.zip(join_all(reads).await) {
                if !is_constrained? {
                    batch.unconstrained.push(key.clone());
                }
                bytes += slot.value_length();
                batch.versions.insert(key.clone(), slot.version.0);
            }
            self.runtime.pause().await;
        }
        if index.is_probed() {
            // A key's entry is its claim, so only a value that another key has too needs the claimant.
            let contested: BTreeSet<_> =
                view.rivals(&batch.demands).await?.iter().map(|it| it.value).collect_tree();
            batch.demands.keep(|demand| !contested.contains(&demand.value));
        }
        Ok(batch)
    }

    /// Waits for the transactions that have prepared a covered key. One that prepared before the index was enforced
    /// commits unchecked puts, and any may extend a key that has expired since it was locked. Returns a log time at
    /// which no other transaction had such a lock.
    async fn await_transactions(&self, leader: &LeaderTerm, index: &Definition) -> Result<u64, Failure> {
        let (waiting, log_time_ms) = leader.inspect(|replica| {
            led_machine(replica).map(|machine| {
                let prepared = machine.transactions().prepared_commands();
                let covered = prepared
                    .filter(|(_, command)| command.operations().iter().any(|it| index.covers(&it.key)));
                (covered.map(|(transaction, _)| transaction).collect::<Vec<_>>(), machine.log_time_ms())
            })
        })??;
        let deadline = self.runtime.now() + TIMEOUT;
        while leader.inspect(|replica| waiting.iter().any(|id| replica.machine().is_prepared(id)))? {
            if self.runtime.now() >= deadline || self.lifecycle.is_ending() {
                return Err(Failure::unavailable("a transaction has locked a key of the index"));
            }
            self.runtime.sleep(LOCK_CHECK_INTERVAL).await;
        }
        Ok(log_time_ms)
    }

    /// Claims the batch's values. Returns examples if that fails because of the data.
    async fn find_duplicates(
        &self,
        host: &impl UniqueChecks,
        leader: &LeaderTerm,
        batch: &Batch,
    ) -> Result<Vec<Duplicate>, Failure> {
        if !batch.unconstrained.is_empty() {
            return Ok(batch
                .unconstrained
                .iter()
                .take(DUPLICATES_MAX)
                .map(|key| Duplicate::new(key, b""))
                .collect());
        }
        let deadline = self.runtime.now() + TIMEOUT;
        let Verdict::Taken(conflicts) = claim(host, &batch.demands, deadline).await? else {
            return Ok(Vec::new());
        };
        // A key may have lost its value before the other one got it. It has not if it is unchanged since the batch was
        // read, and no transaction, which may have committed, is about to change it.
        self.replicas.barrier(leader.shard(), self.runtime.now(), deadline).await?;
        let mut duplicates = Vec::new();
        for Conflict { demand, holder } in &conflicts {
            let keys: Vec<Bytes> = [&demand.key, holder]
                .into_iter()
                .filter(|key| batch.versions.contains_key(*key))
                .cloned()
                .collect();
            let duplicate = Duplicate::new(&demand.key, holder);
            if !duplicates.contains(&duplicate) && self.are_unchanged(leader, &keys, batch).await? {
                duplicates.push(duplicate);
            }
            if duplicates.len() == DUPLICATES_MAX {
                break;
            }
        }
        match duplicates.is_empty() {
            true => Err(Failure::conflict("a key has changed while its value was claimed")),
            false => Ok(duplicates),
        }
    }

    async fn are_unchanged(
        &self,
        leader: &LeaderTerm,
        keys: &[Bytes],
        batch: &Batch,
    ) -> Result<bool, Failure> {
        let (is_settled, view) = leader.inspect(|replica| {
            let ownership = led_machine(replica)?.ownership();
            let is_settled =
                keys.iter().all(|key| ownership.owns_key(key) && !replica.machine().is_written(key));
            let log_time_ms = replica.state().log_time_now(self.runtime.now());
            KeyView::pin(replica, log_time_ms, &self.reading).map(|view| (is_settled, view))
        })??;
        let states = view.states(keys, &[]).await?;
        Ok(is_settled && keys.iter().zip(states).all(|(key, state)| batch.versions[key] == state.version))
    }
}
