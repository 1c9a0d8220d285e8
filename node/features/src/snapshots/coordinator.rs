//! Coordinates a snapshot on the client's core, which needs no shard of its own for that.
//!
//! A cut takes three rounds: **probe**, **begin** and **confirm**. Writers wait only between the last two, and only
//! shards that have just answered a probe take part in those. All waiting for unavailable shards happens before.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::versions::version_at;
use krita_node_request::metrics::table::Id;
use krita_node_request::metrics::{CoreMetrics, Limit};
use krita_node_request::validated::SnapshotRequest;
use krita_node_request::{MetaView, RunningConfig};
use krita_node_shard::handles::Handles;
use krita_node_shard::handles::fan_out::{self, Batch, Destination, LeaderCache, RETRY_BACKOFF, Topology};
use krita_node_telemetry::events;
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1::{self, CutRound, ErrorCause, SnapshotCoverage};
use krita_runtime::{Instant, Runtime, TaskClass, jitter, join_all};

use crate::snapshots::margins::{Clocks, Margins};
use crate::transaction::timeout_ms;

/// The time limit of a probe is a quarter of the request's timeout, but at most this. It suffices for two round trips
/// of more than half a second.
const PROBE_TIME_MAX: Duration = Duration::from_millis(1_500);

/// A slower probe has probably opened a connection or waited for an election, so it is repeated once: the margins of
/// the cut follow from its duration.
const PROBE_TIME_USUAL: Duration = Duration::from_millis(20);

/// The longest wait for an unavailable shard, if the snapshot may lack it. It outlasts an election.
const PATIENCE_MAX: Duration = Duration::from_secs(3);

/// The longest wait for the views. It outlasts a transaction whose coordinator has crashed.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(4);

/// How many attempts may lose against concurrent snapshots with the same margins.
const CONFLICTS_BEFORE_WIDENING: u32 = 2;

/// What the coordinator needs from its core.
pub trait Host: Topology + 'static {
    /// Which shard owns which hash range, as far as the core knows. Only called once the core serves.
    fn ring(&self) -> Arc<ShardRing>;

    /// Sends the request of a [`Batch`] to its node, which may be this node.
    async fn send(
        &self,
        to: Destination,
        request: v1::CutShards,
        limit: Duration,
    ) -> Result<v1::CutShardsReply, Failure>;

    /// Sends a scan to its shard's leader, on behalf of a tenant.
    async fn scan(&self, scan: v1::Scan, tenant: Tenant) -> Result<v1::ScanReply, Failure>;
}

/// The snapshots of one core's clients.
pub struct SnapshotCoordinator<H> {
    runtime: Runtime,
    host: H,
    running: Rc<RunningConfig>,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    leaders: LeaderCache,
}

/// A client's request for a snapshot.
pub struct Job {
    pub request: SnapshotRequest,
    pub tenant: Tenant,
    pub deadline: Instant,
}

/// A shard, and the part of the ring that the coordinator's map gives it.
type ShardRange = (ShardNumber, HashRange);

/// A part, and the node that is believed to lead its shard.
type Member = (Destination, HashRange);

/// The attempts of one job.
struct Attempts<'a, H> {
    coordinator: &'a Rc<SnapshotCoordinator<H>>,
    job: &'a Job,
    began: Instant,
    /// The parts that the snapshot will lack.
    missing: BTreeSet<ShardRange>,
    margins: Margins,
}

/// A probe that every shard has answered, apart from the missing ones.
struct Survey {
    ring: Arc<ShardRing>,
    /// In ring order.
    members: Vec<Member>,
    clocks: Clocks,
}

impl<H: Host> SnapshotCoordinator<H> {
    pub fn new(handles: &Handles<'_>, host: H) -> Rc<Self> {
        let (runtime, running, metrics) =
            (handles.runtime.clone(), handles.running.clone(), handles.metrics.clone());
        let meta = handles.meta.clone();
        Rc::new(Self { runtime, host, running, meta, metrics, leaders: LeaderCache::default() })
    }

    /// Takes a snapshot: of one position, if all keys of the range have it and the client accepts a view of only that,
    /// and otherwise of all shards.
    pub async fn open(self: &Rc<Self>, job: &Job) -> Result<v1::MomentReply, Failure> {
        let SnapshotRequest { range, coverage } = &job.request;
        let positions = self.host.ring().placement().positions(&range.start, &range.end);
        match *coverage != SnapshotCoverage::Ring && positions.width() == 1 {
            true => self.pin(job, positions).await,
            false => self.cut(job).await,
        }
    }

    /// Takes a snapshot of one position. That is a linearizable scan whose view stays pinned, so it needs no cut.
    async fn pin(&self, job: &Job, position: HashRange) -> Result<v1::MomentReply, Failure> {
        let (ring, scan_id) = (self.host.ring(), self.runtime.random_u64().max(1));
        let first_page = v1::Scan {
            shard: SliceNumber::at(position.first(), ring.slice_count()).0,
            hash_range: Some(position.to_wire()),
            start: job.request.range.start.clone(),
            end: job.request.range.end.clone(),
            items_max: 1,
            keys_only: true,
            scan_id,
            keep: true,
            of_moment: true,
            timeout_ms: timeout_ms(job.deadline.since(self.runtime.now())),
            ..v1::Scan::default()
        };
        let shard = ring.shard_at(position.first());
        let page = self.host.scan(first_page, job.tenant).await;
        let page = page.map_err(|failure| self.for_client(shard, failure))?;
        let v1::ServedBy { shard_number, node_number, .. } = page.served_by.unwrap_or_default();
        let part = v1::SnapshotPart {
            hash_range: Some(position.to_wire()),
            shard_number,
            applied_index: page.applied_index,
            held_by: node_number,
        };
        // Clients take the number of slices from these lists.
        let slices = ring.slice_count() as usize;
        Ok(v1::MomentReply {
            applied_index: vec![0; slices],
            held_by: vec![0; slices],
            parts: vec![part],
            ..self.reply(&ring, scan_id, page.applied_index)
        })
    }

    /// Takes a snapshot of all shards. Retries until the job's deadline.
    async fn cut(self: &Rc<Self>, job: &Job) -> Result<v1::MomentReply, Failure> {
        let is_archived = self.meta.state().as_ref().is_some_and(|state| state.archive.state().is_some());
        let margins = if is_archived { Margins::archived() } else { Margins::new() };
        let began = self.runtime.now();
        Attempts { coordinator: self, job, began, missing: BTreeSet::new(), margins }.run().await
    }

    fn reply(&self, ring: &ShardRing, scan_id: u64, version: u64) -> v1::MomentReply {
        let life_ms = timeout_ms(self.running.config().snapshot_ttl);
        let hash_tags = ring.placement().uses_tags();
        v1::MomentReply { scan_id, version, life_ms, hash_tags, ..v1::MomentReply::default() }
    }

    /// Converts a shard's failure into the client's error. The client cannot act on a redirect for a single shard.
    fn for_client(&self, shard: ShardNumber, failure: Failure) -> Failure {
        if failure.cause == ErrorCause::Limit {
            self.metrics.count_limit(Limit::SnapshotsPerToken);
            return failure;
        }
        let message = format!("cannot take a snapshot of shard {shard}: {}", failure.message);
        match failure.cause == ErrorCause::Conflict {
            true => Failure::conflict(message),
            false => failure.retryable(message),
        }
    }

    /// Sends one round to the members, and returns each one's result. The order of the results is unspecified.
    async fn round(
        &self,
        members: &[Member],
        request: &v1::CutShards,
        limit: Duration,
    ) -> Vec<(Member, Result<v1::ShardCut, Failure>)> {
        let batches = fan_out::batches(&self.host, members.iter().map(|member| (member.0, *member)));
        let requests = batches.into_iter().map(|Batch { positions: members, .. }| async move {
            let position =
                |(to, range): &Member| v1::CutPosition { shard: to.shard.0, hash_range: Some(range.to_wire()) };
            let request = v1::CutShards { positions: members.iter().map(position).collect(), ..request.clone() };
            tracing::trace!(name: events::CUT_REQUEST_SENT, node = members[0].0.node, "sending a round of a cut");
            let reply = self.host.send(members[0].0, request, limit).await.map(|reply| reply.shards);
            let results = fan_out::results(members.iter().map(|(to, _)| *to), reply);
            members.iter().copied().zip(results.map(|(_, result)| result)).collect::<Vec<_>>()
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Sends a round that must succeed on every member. Returns the latest log time in the replies, or the failure that
    /// matters most for the next attempt.
    async fn require(
        &self,
        members: &[Member],
        request: &v1::CutShards,
        limit: Duration,
    ) -> Result<u64, (ShardNumber, Failure)> {
        let results = self.round(members, request, limit).await;
        let times = results.iter().filter_map(|(_, result)| result.as_ref().ok()).map(|cut| cut.log_time_ms);
        let latest_ms = times.max().unwrap_or(0);
        let failures = results.into_iter().filter_map(|((to, _), result)| Some((to.shard, result.err()?)));
        let weight = |failure: &Failure| {
            (
                failure.cause == ErrorCause::Limit,
                failure.code != ErrorCode::Overloaded,
                failure.cause.is_shed(),
            )
        };
        failures.max_by_key(|(_, failure)| weight(failure)).map_or(Ok(latest_ms), Err)
    }

    /// Ends the holds and releases the views of a failed attempt, in a new task. What this misses expires by itself.
    fn cancel(self: &Rc<Self>, scan_id: u64, members: Vec<Member>) {
        let coordinator = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "cancel-cut", async move {
            let request = v1::CutShards { round: CutRound::Cancel.into(), scan_id, ..Default::default() };
            coordinator.round(&members, &request, PROBE_TIME_MAX).await;
        });
    }
}

impl<H: Host> Attempts<'_, H> {
    async fn run(mut self) -> Result<v1::MomentReply, Failure> {
        let coordinator = self.coordinator;
        let mut failures = 0;
        loop {
            let survey = self.survey().await?;
            let scan_id = coordinator.runtime.random_u64().max(1);
            let (shard, failure) = match self.attempt(scan_id, &survey).await {
                Ok(version) => {
                    return Ok(self.describe(coordinator.reply(&survey.ring, scan_id, version), &survey));
                }
                Err(failed) => failed,
            };
            coordinator.cancel(scan_id, survey.members);
            coordinator.metrics.add(Id::SnapshotRetries, 1);
            failures += 1;
            let pause = jitter(RETRY_BACKOFF.delay(failures), coordinator.runtime.random_u64());
            if failure.cause == ErrorCause::Limit || pause + 4 * survey.clocks.round >= self.time_left() {
                return Err(coordinator.for_client(shard, failure));
            }
            // If every overtaken snapshot widened its margins, none would gain. One that keeps losing must get ahead.
            if failure.code != ErrorCode::Overloaded || failures > CONFLICTS_BEFORE_WIDENING {
                self.margins.widen();
            }
            coordinator.runtime.sleep(pause).await;
        }
    }

    /// Probes until all shards that are not missing answer in the same round.
    async fn survey(&mut self) -> Result<Survey, Failure> {
        let mut may_repeat = true;
        loop {
            let (ring, began) = (self.coordinator.host.ring(), self.now());
            let parts: Vec<ShardRange> = ring.shards().filter(|part| !self.missing.contains(part)).collect();
            if parts.is_empty() || began >= self.job.deadline {
                return Err(Failure::unavailable("cannot take a snapshot: the shards are unavailable"));
            }
            let (mut members, mut clocks, mut failed) = (Vec::new(), Clocks::default(), Vec::new());
            for (member, result) in self.probe(parts, self.job.deadline).await {
                match result {
                    Ok(shard) => {
                        members.push(member);
                        clocks.version = clocks.version.max(shard.version);
                        clocks.log_time_ms = clocks.log_time_ms.max(shard.log_time_ms);
                    }
                    Err(failure) => failed.push((member, failure)),
                }
            }
            clocks.round = self.now().since(began);
            let was_slow = clocks.round > PROBE_TIME_USUAL && 8 * clocks.round < self.time_left();
            if !failed.is_empty() {
                self.await_shards(&ring, failed).await?;
            } else if !was_slow || !std::mem::take(&mut may_repeat) {
                members.sort_unstable_by_key(|(_, range)| *range);
                return Ok(Survey { ring, members, clocks });
            }
        }
    }

    /// Probes the failed shards until they have all answered, the ring has changed, or they count as missing.
    async fn await_shards(
        &mut self,
        ring: &ShardRing,
        mut failed: Vec<(Member, Failure)>,
    ) -> Result<(), Failure> {
        let patient_until = self.now() + PATIENCE_MAX.min(self.time_left() / 2);
        let (may_lack, until, retries_max) = match self.job.request.coverage {
            SnapshotCoverage::Ring | SnapshotCoverage::Range => (false, self.job.deadline, usize::MAX),
            SnapshotCoverage::Available | SnapshotCoverage::Keys => (true, patient_until, usize::MAX),
            SnapshotCoverage::Immediate => (true, patient_until, 1),
        };
        let part = |((to, range), _): &(Member, Failure)| (to.shard, *range);
        // The first failure usually names the leader, so its retry does not wait.
        let pauses = std::iter::once(Duration::ZERO).chain((1..).map(|rounds| RETRY_BACKOFF.delay(rounds)));
        for pause in pauses.take(retries_max) {
            if failed.is_empty() || *self.coordinator.host.ring() != *ring {
                return Ok(());
            }
            if self.now() + pause >= until {
                break;
            }
            self.coordinator.runtime.sleep(pause).await;
            let results = self.probe(failed.iter().map(part).collect(), until).await;
            failed =
                results.into_iter().filter_map(|(member, result)| Some((member, result.err()?))).collect();
        }
        if !may_lack && let Some(((to, _), failure)) = failed.pop() {
            return Err(self.coordinator.for_client(to.shard, failure));
        }
        self.missing.extend(failed.iter().map(part));
        Ok(())
    }

    /// Probes each part once, on the node that is believed to lead its shard.
    async fn probe(
        &self,
        parts: Vec<ShardRange>,
        until: Instant,
    ) -> Vec<(Member, Result<v1::ShardCut, Failure>)> {
        let SnapshotCoordinator { host, leaders, .. } = &**self.coordinator;
        let members: Vec<Member> =
            parts.into_iter().map(|(shard, range)| (leaders.leader(host, shard), range)).collect();
        let limit = PROBE_TIME_MAX.min(self.job.deadline.since(self.began) / 4).min(until.since(self.now()));
        // A shard without a quorum must fail early enough that the results of the node's other shards arrive.
        let request = v1::CutShards {
            round: CutRound::Probe.into(),
            timeout_ms: timeout_ms(limit * 3 / 4),
            ..Default::default()
        };
        let results = self.coordinator.round(&members, &request, limit).await;
        for ((to, _), result) in &results {
            if let Err(failure) = result
                && failure.code != ErrorCode::Overloaded
            {
                leaders.on_failure(host, *to, failure);
            }
        }
        results
    }

    /// Cuts the members, and returns the version of the cut.
    ///
    /// A shard's view is valid only if every member has succeeded in both rounds. It includes transactions by their
    /// commit versions, which relies on the positions of their coordinators.
    async fn attempt(&self, scan_id: u64, survey: &Survey) -> Result<u64, (ShardNumber, Failure)> {
        let (Survey { ring, members, clocks }, range) = (survey, &self.job.request.range);
        let (version, hold) = (self.margins.version(*clocks), self.margins.hold(*clocks));
        let is_partial = members.len() < ring.shard_count();
        let begin = v1::CutShards {
            round: CutRound::Begin.into(),
            scan_id,
            timeout_ms: timeout_ms(hold),
            version,
            start: range.start.clone(),
            end: range.end.clone(),
            members: members.iter().filter(|_| is_partial).map(|(to, _)| to.shard.0).collect(),
            age_ms: timeout_ms(self.now().since(self.began)),
            ..Default::default()
        };
        let latest_log_time_ms = self.coordinator.require(members, &begin, hold / 2).await?;
        // Every member has its position now, and none has applied a later entry. This instant is the snapshot's.
        let limit = CONFIRM_TIME_MAX.min(self.time_left());
        let confirm = v1::CutShards {
            round: CutRound::Confirm.into(),
            scan_id,
            timeout_ms: timeout_ms(limit),
            tenant: self.job.tenant.to_wire(),
            version: version_at(latest_log_time_ms),
            ..Default::default()
        };
        self.coordinator.require(members, &confirm, limit).await?;
        Ok(version)
    }

    /// Adds the views of a successful attempt to its reply.
    fn describe(&self, reply: v1::MomentReply, Survey { ring, members, .. }: &Survey) -> v1::MomentReply {
        let is_partial = members.len() < ring.shard_count();
        if is_partial {
            self.coordinator.metrics.add(Id::SnapshotsPartial, 1);
        }
        let (mut members, mut held_by, mut parts) = (members.iter().peekable(), Vec::new(), Vec::new());
        for (shard, range) in ring.shards() {
            let holder = members.next_if(|(to, _)| to.shard == shard).map_or(0, |(to, _)| to.node);
            // A slice gets the view that covers its first position.
            held_by.resize(SliceNumber::at(range.last(), ring.slice_count()).0 as usize, holder);
            if is_partial || !ring.is_plain() {
                // A missing part has the version too: a scan with version 0 would pin the current state.
                parts.push(v1::SnapshotPart {
                    hash_range: Some(range.to_wire()),
                    shard_number: shard.0,
                    applied_index: reply.version,
                    held_by: holder,
                });
            }
        }
        v1::MomentReply { applied_index: vec![reply.version; held_by.len()], held_by, parts, ..reply }
    }

    fn now(&self) -> Instant {
        self.coordinator.runtime.now()
    }

    fn time_left(&self) -> Duration {
        self.job.deadline.since(self.now())
    }
}
