//! Removes the claims that no key needs any longer, from the shards that one core leads.
//!
//! A delete, an expiry or a change of the value leaves its claim behind. Such a claim blocks nothing, because the next
//! writer of the value challenges and removes it, so the sweeper only frees disk space. It challenges the claims in
//! turn, which costs a log entry only for those that turn out to be obsolete. A [`SweepBudget`] ends each pass.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Direction, ScanRange};
use krita_node_failure::Failure;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::unique::{STEP_CLAIMS_MAX, UniqueStep};
use krita_node_machine::indexes::IndexId;
use krita_node_machine::spaces::CLAIMS;
use krita_node_machine::unique::Claim;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::table::Id;
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::leader_handle::LeaderTerm;
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_proto::keys::successor;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::ClaimStanding;
use krita_runtime::{Instant, Rate, Runtime, TaskClass};

use crate::transaction::UniqueChecks;
use crate::transaction::claimant::{challenge, fenced};
use crate::unique::sweep_budget::SweepBudget;
use crate::unique::view::{led_machine, pin, read_claims};

/// The pause before a core's first pass over its shards, and between two passes.
const FIRST_PAUSE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_secs(600);

/// A core checks this many claims per second that are still needed. It removes obsolete ones faster, so that it keeps
/// up with the writes that leave them.
const KEPT_RATE: Rate = Rate::per_second(1_000);
const REMOVED_RATE: Rate = Rate::per_second(20_000);

const TIMEOUT: Duration = Duration::from_secs(5);

/// A full sweep repeats an undecided challenge for this long, with this pause.
const UNDECIDED_MAX: Duration = Duration::from_secs(15);
const CHALLENGE_PAUSE: Duration = Duration::from_millis(100);

pub struct UniqueClaimSweeper {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    /// When the next pass starts; `None` during a pass.
    due: Cell<Option<Instant>>,
    /// Where the next pass continues on each shard.
    positions: RefCell<BTreeMap<ShardNumber, Bytes>>,
    /// When a pass began the page that it is sweeping.
    page_began: Cell<Option<Instant>>,
}

impl UniqueClaimSweeper {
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
            page_began: Cell::new(None),
        }
    }

    /// Starts a pass if one is due, and the cluster may have claims.
    pub(super) fn tick(self: &Rc<Self>, host: &impl UniqueChecks) {
        if self.due.get().is_none_or(|due| self.runtime.now() < due)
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
                let mut position = positions.remove(&leader.shard()).unwrap_or_default();
let failure = sweeper.sweep(&host, &leader, &mut position).await.err();
leader.record_attempt("delete unique claims", failure.as_ref());
if let Some(failure) = failure {
tracing::debug!(shard = leader.shard().0, reason = %failure.message, "cannot sweep claims now");
}
sweeper.positions.borrow_mut().insert(leader.shard(), position);
            }
            sweeper.due.set(Some(sweeper.runtime.now() + PAUSE));
        });
    }

    /// Removes every obsolete claim of a shard, for an erasure. Stops as soon as `check` fails.
    pub async fn sweep_all(
        &self,
        host: &impl UniqueChecks,
        leader: &LeaderTerm,
        check: impl Fn() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut start = Bytes::new();
        loop {
            let view = leader.inspect(pin)??;
            let mut claims = read_claims(&view, &start, None, STEP_CLAIMS_MAX).await?;
            drop(view);
            let Some(last) = claims.last() else { break };
            start = successor(&last.encode());
            let mut pause = REMOVED_RATE.cost(claims.len() as u64);
            let until = self.runtime.now() + UNDECIDED_MAX;
            while !claims.is_empty() {
                if self.runtime.now() > until {
                    return Err(Failure::unavailable("a key in a unique index is locked or unavailable"));
                }
                self.runtime.sleep(std::mem::replace(&mut pause, CHALLENGE_PAUSE)).await;
                check()?;
                (_, claims) = self.remove_obsolete(host, leader, claims).await?;
            }
        }
        // A pass may have read some of the removed claims, and is then about to write their keys to the logs again.
        let ended = self.runtime.now();
        while self.page_began.get().is_some_and(|began| began <= ended) {
            self.runtime.sleep(CHALLENGE_PAUSE).await;
            check()?;
        }
        Ok(())
    }

    /// Sweeps the shard's own claims in a circle from `position`, which it advances.
    async fn sweep(
        &self,
        host: &impl UniqueChecks,
        leader: &LeaderTerm,
        position: &mut Bytes,
    ) -> Result<(), Failure> {
        let (owned, claims) = leader.inspect(|replica| {
            let claims = replica.store().space_keys_estimate(replica.engine_shard(), CLAIMS, &[], None);
            led_machine(replica)
                .map(|machine| (machine.ownership().range().unwrap_or(HashRange::ALL), claims))
        })??;
        let key_at = |position: u64| Bytes::copy_from_slice(&position.to_be_bytes());
        let first = key_at(owned.first());
        let end = owned.last().checked_add(1).map(key_at);
        // The leftovers of a split are on either side, where no sample of the shard's own claims would find them.
        self.sweep_range(host, leader, &mut Bytes::new(), Some(&first), &mut SweepBudget::new(0)).await?;
        if let Some(mut start) = end.clone() {
            self.sweep_range(host, leader, &mut start, None, &mut SweepBudget::new(0)).await?;
        }
        self.sweep_large_tag(host, leader).await?;
        // A new leader starts anywhere, so that frequent elections do not keep the last claims from being checked.
        if *position < first || end.as_ref().is_some_and(|end| *position >= *end) {
            *position =
                key_at(owned.first() + self.runtime.random_u64() % (owned.last() - owned.first()).max(1));
        }
        let origin = position.clone();
        let mut budget = SweepBudget::new(claims);
        if self.sweep_range(host, leader, position, end.as_deref(), &mut budget).await? {
            *position = first;
            self.sweep_range(host, leader, position, Some(&origin), &mut budget).await?;
        }
        Ok(())
    }

    /// Picks a random claim. If many others share its position, sweeps those while that finds garbage.
    async fn sweep_large_tag(&self, host: &impl UniqueChecks, leader: &LeaderTerm) -> Result<(), Failure> {
        let (store, shard) = leader.inspect(|replica| (replica.store().clone(), replica.engine_shard()))?;
        let sample = store.random_space_key(shard, CLAIMS).unwrap_or_default();
        let Some(position) = sample.first_chunk::<8>() else { return Ok(()) };
        let end = u64::from_be_bytes(*position).checked_add(1).map(u64::to_be_bytes);
        let end = end.as_ref().map(|end| &end[..]);
        let tag = ScanRange { start: position, end, direction: Direction::Forward };
        if store.keys_estimate_low(shard, CLAIMS, tag, STEP_CLAIMS_MAX) == STEP_CLAIMS_MAX {
            let mut budget = SweepBudget::new(0);
            self.sweep_range(host, leader, &mut sample.clone(), end, &mut budget).await?;
            if !budget.is_spent() {
                self.sweep_range(host, leader, &mut sample.slice_ref(position), Some(&sample), &mut budget)
                    .await?;
            }
        }
        Ok(())
    }

    /// Sweeps at least one page, and advances `start`. Returns true if it has reached `end` within the budget.
    async fn sweep_range(
        &self,
        host: &impl UniqueChecks,
        leader: &LeaderTerm,
        start: &mut Bytes,
        end: Option<&[u8]>,
        budget: &mut SweepBudget,
    ) -> Result<bool, Failure> {
        loop {
            self.page_began.set(Some(self.runtime.now()));
            let next = self.sweep_page(host, leader, start, end, budget).await;
            self.page_began.set(None);
            let Some(next) = next? else { return Ok(true) };
            *start = next;
            if budget.is_spent() || self.lifecycle.is_ending() {
                return Ok(false);
            }
        }
    }

    /// Sweeps one page of claims. Returns where the next page starts, or `None` at the end.
    async fn sweep_page(
        &self,
        host: &impl UniqueChecks,
        leader: &LeaderTerm,
        start: &[u8],
        end: Option<&[u8]>,
        budget: &mut SweepBudget,
    ) -> Result<Option<Bytes>, Failure> {
        let view = leader.inspect(pin)??;
        let claims = read_claims(&view, start, end, STEP_CLAIMS_MAX).await?;
        drop(view);
        let Some(next) = claims.last().map(|last| successor(&last.encode())) else { return Ok(None) };
        let count = claims.len();
        let (removed, _) = self.remove_obsolete(host, leader, claims).await?;
        budget.record_page(count as u64, removed as u64);
        self.runtime
            .sleep(KEPT_RATE.cost((count - removed) as u64) + REMOVED_RATE.cost(removed as u64))
            .await;
        Ok((count == STEP_CLAIMS_MAX).then_some(next))
    }

    /// Removes those of the claims that are obsolete. Returns their number, and the claims that remain undecided.
    async fn remove_obsolete(
        &self,
        host: &impl UniqueChecks,
        leader: &LeaderTerm,
        claims: Vec<Claim>,
    ) -> Result<(usize, Vec<Claim>), Failure> {
        let deadline = self.runtime.now() + TIMEOUT;
        let (foreign, own): (Vec<Claim>, Vec<Claim>) = leader.inspect(|replica| {
            led_machine(replica)
                .map(|machine| claims.into_iter().partition(|claim| machine.is_foreign(claim)))
        })??;
        let (mut obsolete, live): (Vec<Claim>, Vec<Claim>) = own.into_iter().partition(|claim| {
            self.meta.state().as_ref().is_some_and(|state| state.indexes().has_dropped(claim.value.index))
        });
        let mut above = 0;
        let standings = challenge(host, live, &mut above, deadline).await;
        let undecided = standings.iter().filter(|(_, standing)| *standing == ClaimStanding::Unspecified);
        let undecided: Vec<Claim> = undecided.map(|(claim, _)| claim.clone()).collect();
        obsolete.extend(fenced(standings));
        let removed = foreign.len() + obsolete.len();
        if !foreign.is_empty() {
            leader.commit(Step::Unique(UniqueStep::Purge(foreign)), Vec::new(), deadline).await?;
        }
        if !obsolete.is_empty() {
            leader.change(|replica| replica.proposer().commit_above(above))?;
            leader.commit(Step::Unique(UniqueStep::Release(obsolete)), Vec::new(), deadline).await?;
        }
        self.metrics.add(Id::UniqueClaimsRemoved, removed as u64);
        Ok((removed, undecided))
    }
}
