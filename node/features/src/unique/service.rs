//! Serves `ClaimStep` on the core of a shard's leader: registers and releases the claims on the values that the shard
//! owns, and answers the challenges of the keys that it owns.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::Pool;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::Operation;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::unique::UniqueStep;
use krita_node_machine::indexes::Definition;
use krita_node_machine::unique::Claim;
use krita_node_request::MetaView;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::table::Id;
use krita_node_request::validated::claims::UniqueClaimRequest;
use krita_node_request::validated::{Action, KeyOperation, Write};
use krita_node_shard::handles::leader_handle::LeaderTerm;
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replication::disk_space::DiskSpaceMonitor;
use krita_proto::keys::successor;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, ClaimStanding};
use krita_runtime::{Instant, Runtime, jitter};

use crate::transaction::{part_moved, shard_left};
use crate::unique::earlier::EarlierClaims;
use crate::unique::view::{KeyState, KeyView, led_machine, pin, read_claims_on};

/// The most claims that are read at a time.
const PAGE_CLAIMS_MAX: usize = 256;

/// How long a challenge waits for locks, before jitter. Two transactions can wait for each other's keys, and the jitter
/// lets one of them abort first.
const PATIENCE: Duration = Duration::from_millis(200);

const LOCK_CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// How often a challenge reads its keys again after one of them has changed.
const RACES_MAX: u32 = 3;

pub struct UniqueClaimService {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    disk_space: Rc<DiskSpaceMonitor>,
    reading: Pool,
}

impl UniqueClaimService {
    pub(super) fn new(handles: &Handles<'_>, disk_space: Rc<DiskSpaceMonitor>, reading: Pool) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            disk_space,
            reading,
        }
    }

    /// Executes one request. `hold` waits for the keys of a write until a deadline, and holds them in the lock queue
    /// until its result is dropped.
    pub async fn serve<Guard>(
        &self,
        shard: ShardNumber,
        request: UniqueClaimRequest,
        deadline: Instant,
        hold: impl AsyncFn(&Write, Instant) -> Result<Guard, Failure>,
    ) -> Result<v1::ClaimStepReply, Failure> {
        let leader = self.replicas.inspect(shard, |replica| self.leader.term_of(replica));
        let leader = leader.ok_or_else(shard_left)?;
        match request {
            UniqueClaimRequest::Register(claims) => self.register(&leader, claims, deadline).await,
            UniqueClaimRequest::Challenge(claims) => {
                let standings = self.challenge(&leader, &claims, deadline, hold).await?;
                let standings = standings.into_iter().map(|standing| standing as i32).collect();
                let version = leader.inspect(|replica| replica.machine().version())?;
                Ok(v1::ClaimStepReply { standings, version, ..Default::default() })
            }
            UniqueClaimRequest::Release(claims, above) => {
                // A claimant that no longer finds these claims must still commit after their fences.
                leader.change(|replica| replica.proposer().commit_above(above))?;
                let count = claims.len();
                leader.commit(Step::Unique(UniqueStep::Release(claims)), Vec::new(), deadline).await?;
                self.metrics.add(Id::UniqueClaimsRemoved, count as u64);
                Ok(v1::ClaimStepReply::default())
            }
        }
    }

    /// Stores the claims, and then reads the earlier claims on the same values.
    async fn register(
        &self,
        leader: &LeaderTerm,
        claims: Vec<Claim>,
        deadline: Instant,
    ) -> Result<v1::ClaimStepReply, Failure> {
        if let Some(failure) = leader.inspect(|replica| self.disk_space.rejection_of_values(replica))? {
            return Err(failure);
        }
        let values: Vec<_> = claims.iter().map(|claim| claim.value).collect();
        let step = Step::Unique(UniqueStep::Register(claims));
        let Outcome::Prepared { version } = leader.commit(step, Vec::new(), deadline).await? else {
            return Err(part_moved());
        };
        self.metrics.add(Id::UniqueClaimsRegistered, values.len() as u64);
        let view = leader.inspect(|replica| {
            // Once a range has moved, its claims may be purged here.
            let ownership = led_machine(replica)?.ownership();
            let owns_all = values.iter().all(|value| ownership.owns(HashRange::at(value.position)));
            if owns_all { pin(replica) } else { Err(part_moved()) }
        })??;
        let mut earlier = EarlierClaims::default();
        for value in values {
            let mut start = Bytes::new();
            while !earlier.is_truncated() {
                let mut page = read_claims_on(&view, &value, &start, PAGE_CLAIMS_MAX).await?;
                page.retain(|claim| claim.version < version);
                page.iter().for_each(|claim| earlier.add(claim));
                let Some(last) = page.get(PAGE_CLAIMS_MAX - 1) else { break };
                start = successor(&last.encode());
                self.runtime.pause().await;
            }
        }
        Ok(earlier.into_reply(version))
    }

    /// Finds out whether the key of each claim has the claimed value, and fences the keys that do not.
    async fn challenge<Guard>(
        &self,
        leader: &LeaderTerm,
        claims: &[Claim],
        deadline: Instant,
        hold: impl AsyncFn(&Write, Instant) -> Result<Guard, Failure>,
    ) -> Result<Vec<ClaimStanding>, Failure> {
        let indexes = self.definitions(claims)?;
        let keys = Vec::from_iter(claims.iter().map(|claim| claim.key.clone()).collect_tree::<BTreeSet<_>>());
        self.replicas.barrier(leader.shard(), self.runtime.now(), deadline).await?;
        let keys = Rc::new(keys);
        leader.change(|replica| replica.begin_challenge(&keys))?;
        let until = deadline.min(self.runtime.now() + jitter(PATIENCE, self.runtime.random_u64()));
        let (mut races, mut guard) = (0, None);
        loop {
            let states = self.read_unlocked(leader, &keys, &indexes, until).await?;
            let holds =
                |claim: &Claim| states.get(&claim.key).map(|state| state.values.contains(&claim.value));
            let lacking: BTreeSet<&Bytes> = claims
                .iter()
                .filter(|claim| holds(claim) == Some(false))
                .map(|claim| &claim.key)
                .collect_tree();
            let checks: Vec<Operation> =
                lacking.iter().map(|key| Operation::check(Bytes::clone(key), states[*key].version)).collect();
            let outcome = match checks.is_empty() {
                true => Outcome::Finished,
                false => leader.commit(Step::Unique(UniqueStep::Fence), checks, deadline).await?,
            };
            if matches!(outcome, Outcome::ConditionFailed { .. }) && races < RACES_MAX {
                races += 1;
                // One lost race is usually the write that made the claim. After two, the key is hot.
                if races > 1 && guard.is_none() {
                    guard = hold(&write_of(&lacking), deadline.min(self.runtime.now() + PATIENCE)).await.ok();
                }
                continue;
            }
            if matches!(outcome, Outcome::Locked(_)) && self.runtime.now() < until {
                self.runtime.sleep(LOCK_CHECK_INTERVAL).await;
                continue;
            }
            let standing = |claim: &Claim| match holds(claim) {
                Some(true) => ClaimStanding::Held,
                Some(false) if outcome == Outcome::Finished => ClaimStanding::Fenced,
                Some(false) | None => ClaimStanding::Unspecified,
            };
            return Ok(claims.iter().map(standing).collect());
        }
    }

    /// Reads the keys once no transaction has locked them for writing. It omits those that are still locked at `until`.
    async fn read_unlocked(
        &self,
        leader: &LeaderTerm,
        keys: &[Bytes],
        indexes: &[Definition],
        until: Instant,
    ) -> Result<BTreeMap<Bytes, KeyState>, Failure> {
        while self.runtime.now() < until
            && leader.inspect(|replica| keys.iter().any(|key| replica.machine().is_written(key)))?
        {
            self.runtime.sleep(LOCK_CHECK_INTERVAL).await;
        }
        let (unlocked, view) = leader.inspect(|replica| {
            let ownership = led_machine(replica)?.ownership();
            if !keys.iter().all(|key| ownership.owns_key(key)) {
                return Err(part_moved());
            }
            let unlocked: Vec<Bytes> =
                keys.iter().filter(|key| !replica.machine().is_written(key)).cloned().collect();
            // A key whose deadline has passed only on the clock counts as expired. The fence confirms that in the log.
            let log_time_ms = replica.state().log_time_now(self.runtime.now());
            Ok((unlocked, KeyView::pin(replica, log_time_ms, &self.reading)?))
        })??;
        let states = view.states(&unlocked, indexes).await?;
        Ok(unlocked.into_iter().zip(states).collect_tree())
    }

    /// The definitions of the claims' indexes, except for dropped ones. The shard itself may not have them yet.
    fn definitions(&self, claims: &[Claim]) -> Result<Vec<Definition>, Failure> {
        let unknown = || Failure::unavailable("this node does not know the unique index yet");
        let state = self.meta.state();
        let catalog = state.as_ref().map(|state| state.indexes()).ok_or_else(unknown)?;
        let ids: BTreeSet<_> = claims.iter().map(|claim| claim.value.index).collect_tree();
        let live = ids.into_iter().filter(|id| !catalog.has_dropped(*id));
        live.map(|id| catalog.get(id).map(|index| index.definition.clone()).ok_or_else(unknown)).collect()
    }
}

/// A write that conflicts with every other write of these keys. It is never proposed.
fn write_of(keys: &BTreeSet<&Bytes>) -> Write {
    let delete =
        |key: &&Bytes| KeyOperation { key: Bytes::clone(key), condition: None, action: Action::Delete };
    Write {
        operations: keys.iter().map(delete).collect(),
        request_id: v1::RequestId::default(),
        is_batch: true,
        transaction: 0,
        fingerprint: None,
    }
}
