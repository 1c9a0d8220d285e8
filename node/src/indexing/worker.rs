//! The task that maintains the indexes of one shard, for at most one term.
//!
//! It runs its jobs one after another. So a write that overtakes a batch of the builder is cleaned only after
//! that batch is in the log, and the stale entry that the batch inserts is removed too.

use std::rc::Rc;
use std::time::Duration;

use krita_node_api::request::ClientRequest;
use krita_node_base::failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::indexes::Indexes;
use krita_raft::Term;
use krita_runtime::Runtime;

use crate::indexing::plan::Job;
use crate::indexing::view::IndexedView;
use crate::indexing::{Indexer, builder, cleaner};
use crate::replica::Replica;
use crate::replica::indexing::Cleaning;
use crate::replica::proposals::Stamp;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a shard rests after a failed round. The store has reported any corruption.
const REST_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// Every method fails once the term has ended.
pub(super) struct Worker<R: Runtime> {
    pub(super) indexer: Rc<Indexer<R>>,
    shard: u32,
    term: Term,
}

impl<R: Runtime> Worker<R> {
    pub(super) fn new(indexer: Rc<Indexer<R>>, replica: &Replica<R>) -> Self {
        Self { indexer, shard: replica.shard(), term: replica.raft().status().term }
    }

    /// Runs until the shard has no work.
    pub(super) async fn run(self) {
        let Indexer { runtime, lifecycle, working, .. } = &*self.indexer;
        while !lifecycle.is_ending() {
            let jobs = self.inspect(|replica| self.indexer.jobs(replica)).unwrap_or_default();
            if jobs.is_empty() {
                break;
            }
            let mut has_failed = false;
            for job in jobs {
                if let Err(failure) = self.execute(job).await {
                    tracing::debug!(shard = self.shard, reason = %failure.message, "cannot maintain an index now");
                    has_failed = true;
                }
            }
            match has_failed {
                true => runtime.sleep(REST_AFTER_FAILURE).await,
                false => runtime.pause().await,
            }
        }
        working.borrow_mut().remove(&self.shard);
    }

    /// Pins the shard as it is now.
    pub(super) fn view(&self) -> Result<IndexedView<R>, Failure> {
        self.inspect(|replica| IndexedView::pin(replica, &self.indexer.reading))?
    }

    /// Reads or changes what the leader knows about stale entries.
    pub(super) fn with_cleaning<T>(
        &self,
        change: impl FnOnce(&Indexes, &mut Cleaning<R>) -> T,
    ) -> Result<T, Failure> {
        self.change(|replica| replica.led_indexes_mut().map(|(indexes, cleaning)| change(indexes, cleaning)))?
            .ok_or_else(deposed)
    }

    /// Proposes a step, and waits until it is applied.
    pub(super) async fn commit(&self, step: IndexStep) -> Result<Outcome, Failure> {
        let Indexer { runtime, clock, meta, .. } = &*self.indexer;
        let stamp = Stamp { now: runtime.now(), clock_ms: clock.now_ms(), feature: meta.feature() };
        let (step, deadline) = (Step::Index(step), stamp.now + PROPOSAL_TIMEOUT);
        let outcome = self.change(|replica| {
            replica.propose_step(stamp, ClientRequest::default(), Vec::new(), step, deadline)
        })?;
        outcome.await.map_err(|_| deposed())?
    }

    /// Waits until the core may do more bulk work, after work that is worth `cost`.
    pub(super) async fn pace_bulk(&self, cost: Duration) {
        let Indexer { runtime, bulk_limiter, .. } = &*self.indexer;
        runtime.sleep(bulk_limiter.charge(runtime.now(), cost)).await;
    }

    async fn execute(&self, job: Job) -> Result<(), Failure> {
        match job {
            Job::Propose(step) => self.commit(step).await.map(drop),
            Job::Clean => cleaner::clean(self).await,
            Job::Build(id) => builder::build(self, id).await,
            Job::Purge(id) => cleaner::purge(self, id).await,
            Job::Sweep => cleaner::sweep(self).await,
        }
    }

    fn inspect<T>(&self, read: impl FnOnce(&Replica<R>) -> T) -> Result<T, Failure> {
        let read = |replica: &Replica<R>| (replica.raft().status().term == self.term).then(|| read(replica));
        self.indexer.replicas.inspect(self.shard, read).flatten().ok_or_else(deposed)
    }

    fn change<T>(&self, change: impl FnOnce(&mut Replica<R>) -> T) -> Result<T, Failure> {
        self.inspect(|_| ())?;
        self.indexer.replicas.with_replica(self.shard, change).ok_or_else(deposed)
    }
}

fn deposed() -> Failure {
    Failure::unavailable("this replica no longer leads the shard")
}
