//! The task that maintains the indexes of one shard, for at most one term.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::command::step::Step;
use krita_node_shard::handles::leader_handle::LeaderTerm;
use krita_node_shard::replica::Replica;

use crate::indexing::plan::Job;
use crate::indexing::view::IndexedView;
use crate::indexing::{Indexer, builder, sweep};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the task pauses after a failed round. The store has already reported any corruption.
const REST_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// The indexing task of one shard. Every method fails once the term has ended.
pub(super) struct Worker {
    pub(super) indexer: Rc<Indexer>,
    pub(super) leader: LeaderTerm,
    /// The entry from which the sweep continues. It starts again in each term.
    pub(super) sweep_from: RefCell<Option<Bytes>>,
}

impl Worker {
    pub(super) fn new(indexer: Rc<Indexer>, replica: &Replica) -> Self {
        Self { leader: indexer.leader.term_of(replica), indexer, sweep_from: RefCell::default() }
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

    /// Proposes a step, and waits until it is applied.
    pub(super) async fn commit(&self, step: IndexStep) -> Result<Outcome, Failure> {
        self.leader.commit(Step::Index(step), Vec::new(), self.indexer.runtime.now() + PROPOSAL_TIMEOUT).await
    }

    async fn execute(&self, job: Job) -> Result<(), Failure> {
        match job {
            Job::Propose(step) => self.commit(step).await.map(drop),
            Job::Build(id) => builder::build(self, id).await,
            Job::Sweep => sweep::next_page(self).await,
        }
    }
}
