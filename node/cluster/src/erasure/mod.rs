//! Erasure of deleted data, for `kritactl compact --erase`. The client drives two steps, which run on every core.
//!
//! 1. `purge`: each shard's leader removes what deletes have left in the replicated state. That names deleted keys
//!    in the logs of other shards too, so the client collects the log indexes only once all shards are purged.
//! 2. `rewrite`: each node waits until its replicas have applied those indexes, and replaces all files of its logs.
//!
//! A node that has finished can get deleted data back from one that has not, because a new or repaired replica copies
//! files and old entries. It then reports its step as not started. The client ends once one round of polls finds all
//! nodes finished: at the start of that round, no node had anything to pass on.
//!
//! Nothing about an erasure is stored. After a restart or an interruption, the client starts the step again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use krita_engine::Store;
use krita_node_failure::Failure;
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::{Lifecycle, LocalNode, MetaView};
use krita_node_shard::handles::leader_handle::LeaderTerm;
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replica::source::Counters;
use krita_node_shard::replica::views::Views;
use krita_proto::v1;
use krita_runtime::{CoreId, Instant, Runtime, TaskClass};

use crate::host::{Checkpoints, CoreRequests, ShardRequests};

mod purge;
mod rewrite;

/// A step that is not polled for this long stops.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);
/// Another client may stop a step that is not polled for this long.
const REPLACEABLE_AFTER: Duration = Duration::from_secs(3);

/// How long a step waits without progress before it reports what it waits for.
const PATIENCE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const PROBLEMS_MAX: usize = 8;

/// What an erasure needs from the rest of the node.
pub trait ErasureHost: Checkpoints + ShardRequests + Clone + 'static {
    /// Removes all obsolete claims of a shard. Stops as soon as `check` fails.
    async fn purge_claims(
        &self,
        leader: &LeaderTerm,
        check: impl Fn() -> Result<(), Failure>,
    ) -> Result<(), Failure>;
}

/// Runs one step at a time on one core.
pub struct Eraser {
    runtime: Runtime,
    cores: u16,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    counters: Rc<Counters>,
    views: Rc<Views>,
    /// The ID and the status of the current or last step.
    id: Cell<u64>,
    status: RefCell<v1::ErasureStatus>,
    /// `None` if the step must stop.
    polled_at: Cell<Option<Instant>>,
    /// [`Store::imports`] of each log when the rewrite began; `None` before that, and for a purge.
    imports: RefCell<Option<Vec<Option<u64>>>>,
}

impl Eraser {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            cores: handles.mesh.cores(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            counters: handles.counters.clone(),
            views: handles.views.clone(),
            id: Cell::new(0),
            status: RefCell::default(),
            polled_at: Cell::new(None),
            imports: RefCell::default(),
        }
    }

    /// Starts or polls a step on every core, and returns the status of the whole node.
    pub async fn on_node(
        &self,
        cores: &impl CoreRequests,
        step: v1::ErasureStep,
    ) -> Result<v1::ErasureStatus, Failure> {
        if !self.replicas.is_serving() {
            return Err(self.replicas.not_serving());
        }
        let mut total = v1::ErasureStatus { started: true, ..Default::default() };
        for id in (0..self.cores).map(CoreId) {
            let request = NodeRequest::CoreErasure(Box::new(step.clone()));
            let part: Option<v1::ErasureStatus> = cores.query_core(id, request).await;
            let part = part.ok_or_else(|| {
                Failure::unavailable(format!("cannot erase: {id} runs another erasure, or does not respond"))
            })?;
            total.started &= part.started;
            total.running |= part.running;
            total.shards_total += part.shards_total;
            total.shards_done += part.shards_done;
            total.files_left += part.files_left;
            total.purged.extend(part.purged);
            total.watched.extend(part.watched);
            total.problems.extend(part.problems);
        }
        Ok(total)
    }

    /// Like [`Self::on_node`], for this core only.
    pub fn on_core(
        self: &Rc<Self>,
        host: &impl ErasureHost,
        step: v1::ErasureStep,
    ) -> Result<v1::ErasureStatus, Failure> {
        if !self.replicas.is_serving() {
            return Err(self.replicas.not_serving());
        }
        let v1::ErasureStatus { started, running, .. } = *self.status.borrow();
        let is_current = started && step.id == self.id.get() && (running || !self.has_imported());
        if !is_current {
            if !step.start {
                return Ok(v1::ErasureStatus::default());
            }
            if running {
                if !self.was_polled_within(REPLACEABLE_AFTER) {
                    self.polled_at.set(None);
                }
                return Err(Failure::unavailable("another erasure is running"));
            }
            self.id.set(step.id);
            *self.imports.borrow_mut() = None;
            *self.status.borrow_mut() =
                v1::ErasureStatus { started: true, running: true, ..Default::default() };
            self.runtime.spawn(TaskClass::Background, "erase", self.clone().run(host.clone(), step));
        }
        self.polled_at.set(Some(self.runtime.now()));
        Ok(self.status.borrow().clone())
    }

    async fn run(self: Rc<Self>, host: impl ErasureHost, step: v1::ErasureStep) {
        self.counters.is_erasing.set(true);
        if step.rewrite {
            rewrite::run(&self, &host, &step.purged).await;
        } else {
            purge::run(&self, &host, &step).await;
        }
        self.status.borrow_mut().running = false;
        self.counters.is_erasing.set(false);
    }

    fn stores(&self) -> Vec<Store> {
        self.replicas
            .serving()
            .iter()
            .flat_map(|serving| &serving.logs)
            .map(|log| log.store.clone())
            .collect()
    }

    fn imports_now(&self) -> Vec<Option<u64>> {
        self.stores().iter().map(Store::imports).collect()
    }

    fn has_imported(&self) -> bool {
        self.imports.borrow().as_ref().is_some_and(|imports| *imports != self.imports_now())
    }

    fn was_polled_within(&self, limit: Duration) -> bool {
        self.polled_at.get().is_some_and(|at| self.runtime.now() <= at + limit)
    }

    /// Fails if the step must stop.
    fn check(&self) -> Result<(), Failure> {
        if self.lifecycle.is_stopping() || !self.was_polled_within(ABANDONED_AFTER) || self.has_imported() {
            return Err(Failure::unavailable("the erasure was interrupted"));
        }
        Ok(())
    }

    /// Pauses in a wait that last made progress at `since`, or fails with the obstacle once that is too long ago.
    async fn pause(&self, since: Instant, obstacle: &str) -> Result<(), Failure> {
        if self.runtime.now() > since + PATIENCE {
            return Err(Failure::unavailable(obstacle));
        }
        self.runtime.sleep(POLL_INTERVAL).await;
        self.check()
    }

    /// Waits until `find` finds no obstacle.
    async fn wait_out(&self, find: impl Fn() -> Result<Option<String>, Failure>) -> Result<(), Failure> {
        let since = self.runtime.now();
        while let Some(obstacle) = find()? {
            self.pause(since, &obstacle).await?;
        }
        Ok(())
    }

    fn report(&self, problem: String) {
        self.counters.erasure_problems.update(|count| count + 1);
        let mut status = self.status.borrow_mut();
        if status.problems.len() < PROBLEMS_MAX {
            status.problems.push(problem);
        }
    }
}
