//! Answers `CutShards` for the shards that this core leads.
//!
//! The rounds that start and end a hold take effect when the request arrives, without a task, because writers wait in
//! between.

use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::join;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::versions::VERSIONS_PER_MS;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::table::Id;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{Route, Scan};
use krita_node_shard::handles::fan_out::BATCH_SHARDS_MAX;
use krita_node_shard::handles::leader_handle::deposed;
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::cuts::{CutPlan, PendingCut};
use krita_node_shard::replica::proposals::Stamp;
use krita_node_shard::replica::reads::AsOf;
use krita_node_shard::replica::views::Views;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::routing::TIMEOUT_MS_MAX;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, CutRound};
use krita_runtime::{Instant, Runtime, TaskClass, join_all, timeout};

pub struct CutService {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    views: Rc<Views>,
    metrics: Rc<CoreMetrics>,
}

/// A shard of a request, and the part of the ring that it must own.
type ShardRange = (ShardNumber, HashRange);

/// Completes once a quorum has confirmed that a replica leads.
type Leadership = oneshot::Receiver<Result<AsOf, Failure>>;

impl CutService {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            views: handles.views.clone(),
            metrics: handles.metrics.clone(),
        }
    }

    /// Executes one round, and sends the response.
    pub fn on_request(self: &Rc<Self>, wire: v1::CutShards, responder: Responder) {
        let (round, parts) = match self.decode(&wire) {
            Ok(decoded) => decoded,
            Err(failure) => return responder.fail(&failure),
        };
        let limit = Duration::from_millis(wire.timeout_ms.min(TIMEOUT_MS_MAX).into());
        let (service, id, deadline) = (self.clone(), wire.scan_id, self.runtime.now() + limit);
        match round {
            CutRound::Probe => {
                self.runtime.spawn(TaskClass::Foreground, "probe-cut", async move {
                    let results = join_all(parts.iter().map(|part| service.probe(*part, deadline))).await;
                    responder.message(&reply(&parts, results));
                });
            }
            CutRound::Begin => {
                let plan = Rc::new(plan_of(wire));
                let results = parts.iter().map(|part| self.begin(&plan, *part));
                responder.message(&reply(&parts, results));
                self.runtime.spawn(TaskClass::Foreground, "expire-cut", async move {
                    service.runtime.sleep(limit).await;
                    parts.iter().for_each(|(shard, _)| service.expire_hold(id, *shard));
                });
            }
            CutRound::Confirm => {
                let released: Vec<_> =
                    parts.iter().map(|(shard, _)| self.release(id, *shard, deadline)).collect();
                let tenant = Tenant::from_wire(wire.tenant);
                let latest_log_time_ms = wire.version / VERSIONS_PER_MS;
                self.runtime.spawn(TaskClass::Foreground, "confirm-cut", async move {
                    let complete = |(part, released): (&ShardRange, _)| {
                        let scan = Scan { tenant, ..view_of(id, part.1) };
                        service.complete(scan, part.0, released, latest_log_time_ms, deadline)
                    };
                    let results = join_all(parts.iter().zip(released).map(complete)).await;
                    responder.message(&reply(&parts, results));
                });
            }
            CutRound::Cancel => {
                for (shard, range) in &parts {
                    self.cancel(id, *shard);
                    self.views.release(*shard, &view_of(id, *range));
                }
                responder.message(&reply(&parts, parts.iter().map(|_| Ok(v1::ShardCut::default()))));
            }
        }
    }

    fn decode(&self, wire: &v1::CutShards) -> Result<(CutRound, Vec<ShardRange>), Failure> {
        if !self.replicas.is_serving() {
            return Err(self.replicas.not_serving());
        }
        let round = CutRound::try_from(wire.round).map_err(|_| Failure::invalid("the round is unknown"))?;
        if !(1..=BATCH_SHARDS_MAX).contains(&wire.positions.len()) {
            return Err(Failure::invalid(format!("the request must have 1 to {BATCH_SHARDS_MAX} shards")));
        }
        let part = |position: &v1::CutPosition| -> Result<ShardRange, Failure> {
            let range = position.hash_range.as_ref();
            let range = range.ok_or_else(|| Failure::invalid("a position must name a hash range"))?;
            Ok((ShardNumber(position.shard), Route::hash_range(range)?))
        };
        Ok((round, wire.positions.iter().map(part).collect::<Result<_, _>>()?))
    }

    async fn probe(&self, (shard, range): ShardRange, deadline: Instant) -> Result<v1::ShardCut, Failure> {
        let leadership = self.with_replica(shard, |replica, stamp| {
            Ok(replica.reads().confirm_leadership(stamp.now, deadline))
        })?;
        match timeout(&self.runtime, deadline.since(self.runtime.now()), leadership).await {
            Ok(confirmed) => confirmed.map_err(|_| deposed())??,
            Err(_) => return Err(Failure::unavailable("no quorum confirmed its leader in time")),
        };
        let clock = self.with_replica(shard, |replica, stamp| replica.cut_clock(stamp, range))?;
        Ok(v1::ShardCut { version: clock.version, log_time_ms: clock.log_time_ms, ..Default::default() })
    }

    /// Starts the hold. Returns the current log time, which no entry up to the position exceeds.
    fn begin(&self, plan: &Rc<CutPlan>, (shard, range): ShardRange) -> Result<v1::ShardCut, Failure> {
        let clock = self.with_replica(shard, |replica, stamp| {
            replica.begin_cut(stamp, plan.clone(), range)?;
            replica.cut_clock(stamp, range)
        })?;
        Ok(v1::ShardCut { log_time_ms: clock.log_time_ms, ..Default::default() })
    }

    /// Ends the hold, and starts to confirm the leadership. That must not happen earlier: a successor could have
    /// acknowledged later writes while other shards had no position yet. The confirmation need not wait for
    /// entries, which other cuts may hold.
    fn release(
        &self,
        id: u64,
        shard: ShardNumber,
        deadline: Instant,
    ) -> Result<(PendingCut, Leadership), Failure> {
        self.with_replica(shard, |replica, stamp| {
            let cut = replica.role_mut().ok_or_else(deposed)?.cuts.release(id);
            let cut = cut.ok_or_else(|| Failure::unavailable("it stopped waiting for the other shards"))?;
            Ok((cut, replica.confirm_term(stamp.now, deadline)))
        })
    }

    /// Waits for the view of a released cut, and pins it for `scan`.
    async fn complete(
        &self,
        scan: Scan,
        shard: ShardNumber,
        released: Result<(PendingCut, Leadership), Failure>,
        latest_log_time_ms: u64,
        deadline: Instant,
    ) -> Result<v1::ShardCut, Failure> {
        let (cut, leadership) = released?;
        let left = deadline.since(self.runtime.now());
        let Ok((cut, leadership)) = timeout(&self.runtime, left, join(cut, leadership)).await else {
            self.cancel(scan.scan_id, shard);
            return Err(Failure::unavailable("it has no quorum, or a transaction has not finished in time"));
        };
        leadership.map_err(|_| deposed())??;
        let mut view = cut.map_err(|_| deposed())??.into_view().await?;
        view.latest_log_time_ms = latest_log_time_ms;
        self.with_replica(shard, |replica, _| self.views.hold(replica.source(), &scan, Rc::new(view)))?;
        Ok(v1::ShardCut::default())
    }

    /// Cancels the cut if its coordinator has not released it.
    fn expire_hold(&self, id: u64, shard: ShardNumber) {
        let is_holding =
            |replica: &mut Replica| replica.role_mut().is_some_and(|role| role.cuts.is_holding(id));
        if self.replicas.with_replica(shard, is_holding) == Some(true) {
            self.metrics.add(Id::SnapshotHoldsExpired, 1);
            self.cancel(id, shard);
        }
    }

    fn cancel(&self, id: u64, shard: ShardNumber) {
        self.replicas.with_replica(shard, |replica| {
            if let Some(role) = replica.role_mut() {
                role.cuts.cancel(id);
            }
        });
    }

    /// Changes the shard's replica, and marks it dirty. Fails if this core has none that serves.
    fn with_replica<T>(
        &self,
        shard: ShardNumber,
        change: impl FnOnce(&mut Replica, Stamp) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let changed = self.leader.with_stamp(shard, |replica, stamp| {
            (!replica.lifecycle().is_removing()).then(|| change(replica, stamp))
        });
        changed.flatten().unwrap_or_else(|| {
            Err(Failure::new(ErrorCode::NotLeader, "this core has no replica of the shard"))
        })
    }
}

fn plan_of(wire: v1::CutShards) -> CutPlan {
    CutPlan {
        id: wire.scan_id,
        version: wire.version,
        keys: KeyRange { start: wire.start, end: wire.end },
        members: (!wire.members.is_empty())
            .then(|| wire.members.iter().copied().map(ShardNumber).collect_tree()),
        age_ms: wire.age_ms.into(),
    }
}

/// Identifies a snapshot's view of one part of the ring.
fn view_of(id: u64, part: HashRange) -> Scan {
    Scan { part, scan_id: id, of_moment: true, ..Scan::default() }
}

fn reply(
    parts: &[ShardRange],
    results: impl IntoIterator<Item = Result<v1::ShardCut, Failure>>,
) -> v1::CutShardsReply {
    let shards = parts.iter().zip(results).map(|((shard, _), result)| {
        let failed = |failure: Failure| v1::ShardCut { error: Some(failure.to_wire()), ..Default::default() };
        v1::ShardCut { shard: shard.0, ..result.unwrap_or_else(failed) }
    });
    v1::CutShardsReply { shards: shards.collect() }
}
