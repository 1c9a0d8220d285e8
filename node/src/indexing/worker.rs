//! The task that maintains the indexes of one shard, for at most one term.
//!
//! It runs its jobs one after another. So a write that overtakes a batch of the builder is cleaned only after
//! that batch is in the log, and the stale entry that the batch inserts is removed too.

use std::rc::Rc;
use std::time::Duration;

use krita_node_base::failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::indexes::Indexes;
use krita_node_replica::context::leader_handle::{LeaderTerm, deposed};
use krita_node_replica::replica::Replica;
use krita_node_replica::replica::indexing::Cleaning;

use crate::indexing::plan::Job;
use crate::indexing::view::IndexedView;
use crate::indexing::{Indexer, builder, cleaner};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the task pauses after a failed round. The store has already reported any corruption.
const REST_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// The indexing task of one shard. Every method fails once the term has ended.
pub(super) struct Worker {
    pub(super) indexer: Rc<Indexer>,
    pub(super) leader: LeaderTerm,
}

impl Worker {
    pub(super) fn new(indexer: Rc<Indexer>, replica: &Replica) -> Self {
        Self { leader: indexer.leader.term_of(replica), indexer }
    }

    /// Runs until the shard has no work.
    pub(super) async fn run(self) {
        let Indexer { runtime, lifecycle, tasks, .. } = &*self.indexer;
        while !lifecycle.is_ending() {
            let jobs = self.leader.inspect(|replica| self.indexer.jobs(replica)).unwrap_or_default();
            if jobs.is_empty() {
                break;
            }
            let mut last_failure = None;
            for job in jobs {
                if let Err(failure) = self.execute(job).await {
                    tracing::debug!(
                        shard = self.leader.shard().0,
                        reason = %failure.message,
                        "cannot maintain an index now"
                    );
                    last_failure = Some(failure);
                }
            }
            self.leader.record_attempt("maintain an index", last_failure.as_ref());
            match last_failure.is_some() {
                true => runtime.sleep(REST_AFTER_FAILURE).await,
                false => runtime.pause().await,
            }
        }
        tasks.finish(self.leader.shard());
    }

    /// Pins a view of the shard's current state.
    pub(super) fn view(&self) -> Result<IndexedView, Failure> {
        self.leader.inspect(|replica| IndexedView::pin(replica, &self.indexer.reading))?
    }

    /// Reads or changes what the leader knows about stale entries.
    pub(super) fn with_cleaning<T>(
        &self,
        change: impl FnOnce(&Indexes, &mut Cleaning) -> T,
    ) -> Result<T, Failure> {
        self.leader
            .change(|replica| replica.led_indexes_mut().map(|(indexes, cleaning)| change(indexes, cleaning)))?
            .ok_or_else(deposed)
    }

    /// Proposes a step, and waits until it is applied.
    pub(super) async fn commit(&self, step: IndexStep) -> Result<Outcome, Failure> {
        self.leader.commit(Step::Index(step), Vec::new(), self.indexer.runtime.now() + PROPOSAL_TIMEOUT).await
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
}
