//! Removes the claims that no key needs any longer, from the shards that one core leads.
//!
//! A delete, an expiry or a change of the value leaves its claim behind. Such a claim blocks nothing, because the next
//! writer of the value challenges and removes it, so the sweeper only frees disk space. It challenges every claim in
//! turn, which costs a log entry only for those that turn out to be obsolete.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_api::context::{Lifecycle, MetaView};
use krita_node_api::metrics::CoreMetrics;
use krita_node_base::failure::Failure;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::unique::{STEP_CLAIMS_MAX, UniqueStep};
use krita_node_machine::indexes::IndexId;
use krita_node_machine::unique::Claim;
use krita_node_replica::context::leader_handle::LeaderTerm;
use krita_node_replica::context::{Handles, LeaderHandle, ReplicaSet};
use krita_proto::feature::Feature;
use krita_proto::keys::successor;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Rate, Runtime, TaskClass};

use crate::transaction::Host;
use crate::transaction::claimant::{challenge, fenced};
use crate::unique::view::{led_machine, pin, read_claims};

/// The pause before a core's first pass over its shards, and between two passes.
const FIRST_PAUSE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_secs(600);

/// A core checks this many claims per second that are still needed. It removes obsolete ones faster, so that it keeps
/// up with the writes that leave them.
const KEPT_RATE: Rate = Rate::per_second(1_000);
const REMOVED_RATE: Rate = Rate::per_second(20_000);

const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ClaimSweeper {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    /// When the next pass starts; `None` during a pass.
    due: Cell<Option<Instant>>,
    /// Where the next pass continues on each shard whose sweep was interrupted.
    positions: RefCell<BTreeMap<ShardNumber, Bytes>>,
}

impl ClaimSweeper {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            due: Cell::new(Some(handles.runtime.now() + FIRST_PAUSE)),
            positions: RefCell::default(),
        }
    }

    /// Starts a pass if one is due, and the cluster may have claims.
    pub(super) fn tick(self: &Rc<Self>, host: &impl Host) {
        if self.due.get().is_none_or(|due| self.runtime.now() < due)
            || self.meta.feature() < Feature::UniqueIndexes.version()
            || self.meta.state().as_ref().is_none_or(|state| state.indexes().last_id() == IndexId(0))
        {
            return;
        }
        self.due.set(None);
        let leaders: Vec<LeaderTerm> = {
            let serving = self.replicas.serving();
            let replicas = serving.iter().flat_map(|serving| serving.replicas.values());
            replicas.filter(|it| it.led_machine().is_some()).map(|it| self.leader.term_of(it)).collect()
        };
        let (sweeper, host) = (self.clone(), host.clone());
        self.runtime.spawn(TaskClass::Background, "sweep-claims", async move {
            let mut positions = sweeper.positions.take();
            for leader in leaders {
                sweeper.sweep(&host, &leader, positions.remove(&leader.shard()).unwrap_or_default()).await;
            }
            sweeper.due.set(Some(sweeper.runtime.now() + PAUSE));
        });
    }

    async fn sweep(&self, host: &impl Host, leader: &LeaderTerm, mut start: Bytes) {
        while !self.lifecycle.is_ending() {
            let swept = self.sweep_page(host, leader, &start).await;
            leader.record_attempt("delete unique claims", swept.as_ref().err());
            match swept {
                Ok(Some(next)) => start = next,
                Ok(None) => return,
                Err(failure) => {
                    tracing::debug!(shard = leader.shard().0, reason = %failure.message, "cannot sweep claims now");
                    self.positions.borrow_mut().insert(leader.shard(), start);
                    return;
                }
            }
        }
    }

    /// Sweeps one page of claims. Returns where the next page starts, or `None` at the end.
    async fn sweep_page(
        &self,
        host: &impl Host,
        leader: &LeaderTerm,
        start: &[u8],
    ) -> Result<Option<Bytes>, Failure> {
        let view = leader.inspect(pin)??;
        let claims = read_claims(&view, start, None, STEP_CLAIMS_MAX).await?;
        drop(view);
        let Some(next) = claims.last().map(|last| successor(&last.encode())) else { return Ok(None) };
        let (count, deadline) = (claims.len(), self.runtime.now() + TIMEOUT);
        let (foreign, own): (Vec<Claim>, Vec<Claim>) = leader.inspect(|replica| {
            led_machine(replica)
                .map(|machine| claims.into_iter().partition(|claim| machine.is_foreign(claim)))
        })??;
        let (mut obsolete, live): (Vec<Claim>, Vec<Claim>) = own.into_iter().partition(|claim| {
            self.meta.state().as_ref().is_some_and(|state| state.indexes().has_dropped(claim.value.index))
        });
        let mut above = 0;
        obsolete.extend(fenced(challenge(host, live, &mut above, deadline).await));
        let removed = foreign.len() + obsolete.len();
        if !foreign.is_empty() {
            leader.commit(Step::Unique(UniqueStep::Purge(foreign)), Vec::new(), deadline).await?;
        }
        if !obsolete.is_empty() {
            leader.change(|replica| replica.proposer().commit_above(above))?;
            leader.commit(Step::Unique(UniqueStep::Release(obsolete)), Vec::new(), deadline).await?;
        }
        self.metrics.indexes.count_claims_removed(removed);
        self.runtime
            .sleep(KEPT_RATE.cost((count - removed) as u64) + REMOVED_RATE.cost(removed as u64))
            .await;
        Ok(Some(next))
    }
}
