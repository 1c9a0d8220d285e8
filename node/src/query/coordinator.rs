//! Serves the pages of queries on the client's core. A page is built in rounds. Each round sends one `QueryShards` to
//! every core that leads a shard from which [`Merge`] needs more keys. A shard that fails is retried alone, on another
//! node if that may help. If the ring has changed by then, the page starts again with the new ring, so no key is
//! counted twice or missed.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use krita_net::memory::UNMETERED_BYTES;
use krita_net::{Lane, MemoryBudget};
use krita_node_api::context::MetaView;
use krita_node_api::metrics::{CoreMetrics, Limit};
use krita_node_api::range::position::Position;
use krita_node_api::range::query::ClientQuery;
use krita_node_api::topology::cluster::Cluster;
use krita_node_base::failure::Failure;
use krita_node_base::shares::{ScanMemory, ScanShares, ScanSlot};
use krita_node_machine::command::step::KeyRange;
use krita_node_meta::MetaState;
use krita_node_meta::indexes::NamedIndex;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1::{self, Consistency};
use krita_runtime::{Instant, Runtime};

use crate::context::fan_out::{self, Batch, Destination, LeaderCache, RETRY_BACKOFF, Topology};
use crate::context::{Handles, ReplicaSet};
use crate::query::merge::{EXAMINED_MAX, Merge, Round};
use crate::query::plan::{self, Part};
use crate::replica::reads::snapshot_ended;

/// Once a page has made progress, it starts no further round after this time or after a third of its timeout.
const PAGE_TIME_MAX: Duration = Duration::from_secs(1);

/// What the coordinator needs from its core.
pub(crate) trait Host: Topology {
    /// Which shard owns which hash range, as far as the core knows. Only called once the core serves.
    fn ring(&self) -> Arc<ShardRing>;

    /// Sends a request to the core that owns the request's first shard on the given node, which may be this node.
    async fn send(
        &self,
        to: Destination,
        request: v1::QueryShards,
        limit: Duration,
    ) -> Result<v1::QueryShardsReply, Failure>;

    /// The cluster's indexes, by a linearizable read of shard 0.
    async fn current_indexes(&self, limit: Duration) -> Result<Vec<NamedIndex>, Failure>;

    /// How long a read searches for a leader before it accepts a stale state. `None`: it never does.
    fn leader_search_max(&self, consistency: Consistency) -> Option<Duration>;

    /// Reports that a shard is read without a quorum after this failure.
    fn record_fallback(&self, shard: ShardNumber, failure: &Failure);
}

/// The queries of one core's clients.
pub(crate) struct Coordinator<R: Runtime, H> {
    runtime: R,
    host: H,
    replicas: Rc<ReplicaSet<R>>,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    memory: MemoryBudget,
    leaders: LeaderCache,
    /// Each token's share of the pages in progress.
    shares: ScanShares,
}

/// One page in progress.
struct Page<'a, R: Runtime, H> {
    coordinator: &'a Coordinator<R, H>,
    request: &'a ClientQuery,
    node_number: u32,
    /// The parts of the page's plan. The merge numbers them from 1.
    parts: Vec<Part>,
    /// The ID of the index to use; 0 if there is none.
    index_id: u64,
    times: Times,
    /// The shards that have failed in this page.
    failures: BTreeMap<ShardNumber, Failed>,
    /// The shards that any replica may serve although the query asked for a confirmed read.
    fallen_back: BTreeSet<ShardNumber>,
    /// For each shard, whether one of its parts was read from the index.
    used_index: BTreeMap<ShardNumber, bool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Failed {
    InLastRound,
    Earlier,
}

struct Times {
    /// The time after which a page that has made progress starts no further round; see [`PAGE_TIME_MAX`].
    close_at: Instant,
    /// A shard that fails after this time is read without a quorum.
    fall_back_at: Option<Instant>,
    /// The deadline of confirmed reads, which leaves time to fall back.
    confirm_by: Instant,
    /// The deadline by which the shards must respond.
    deadline: Instant,
    /// How long after `deadline` the shards' responses may arrive. The client's timeout ends one more `grace` later.
    grace: Duration,
}

/// The response for one part.
struct PartResult {
    number: u32,
    from: Destination,
    result: Result<v1::ShardPage, Failure>,
}

impl<R: Runtime, H: Host> Coordinator<R, H> {
    /// Returns a function that builds the coordinator once its host exists.
    pub(crate) fn prepare(
        handles: &Handles<'_, R>,
        memory: MemoryBudget,
    ) -> impl FnOnce(H) -> Self + use<R, H> {
        let (runtime, replicas) = (handles.runtime.clone(), handles.replicas.clone());
        let (meta, metrics) = (handles.meta.clone(), handles.metrics.clone());
        let (leaders, shares) = Default::default();
        move |host| Self { runtime, host, replicas, meta, metrics, memory, leaders, shares }
    }

    /// Reads the next page, within `timeout`.
    pub(crate) async fn page(
        &self,
        request: &ClientQuery,
        timeout: Duration,
    ) -> Result<v1::QueryReply, Failure> {
        let cluster = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?;
        let state = self.meta.state().clone().filter(|state| state.feature().0 >= Feature::Queries.version());
        let state = state.ok_or_else(|| Failure::needs_upgrade("queries"))?;
        let parts = match &request.snapshot {
            None => plan::of_ring(&self.host.ring()),
            Some(snapshot) => {
                snapshot_parts(snapshot, &request.query.range, &self.host.ring(), &cluster, &state)?
            }
        };
        let (_slot, times) = (self.admit(request)?, self.times(request, timeout));
        let current;
        let index = match request.choose_index(state.indexes().all()) {
            Ok(index) => index,
            // The client does not retry this error, so confirm it with current metadata instead of a copy that may lag.
            Err(_) => {
                current = self.host.current_indexes(timeout / 2).await?;
                request.choose_index(&current)?
            }
        };
        let mut page = Page {
            coordinator: self,
            request,
            node_number: cluster.node_number,
            parts,
            index_id: index.map_or(0, |index| index.definition.id.0),
            times,
            failures: BTreeMap::new(),
            fallen_back: BTreeSet::new(),
            used_index: BTreeMap::new(),
        };
        let (reply, position) = page.run().await?.finish();
        let shards_scanned = page.used_index.values().filter(|used| !**used).count();
        let index = index.filter(|_| shards_scanned < page.used_index.len());
        Ok(v1::QueryReply {
            cursor: request.cursor.encode(&position),
            index: index.map(|index| index.name.clone()).unwrap_or_default(),
            shards_scanned: shards_scanned as u32,
            ..reply
        })
    }

    fn admit(&self, request: &ClientQuery) -> Result<ScanSlot, Failure> {
        let memory = match self.memory.has_capacity(Lane::Scans, PAGE_BYTES_MAX) {
            true => ScanMemory::Available,
            false => ScanMemory::Exhausted,
        };
        self.shares.admit(request.tenant, memory).ok_or_else(|| {
            self.metrics.count_limit(Limit::QueriesPerToken);
            Failure::overloaded(
                "cannot start the query: this token has too many queries in progress; retry later",
            )
        })
    }

    fn times(&self, request: &ClientQuery, timeout: Duration) -> Times {
        let (now, grace) = (self.runtime.now(), timeout / 20);
        let deadline = now + (timeout - 2 * grace);
        let search =
            self.host.leader_search_max(request.query.consistency).filter(|_| request.snapshot.is_none());
        Times {
            close_at: now + PAGE_TIME_MAX.min(timeout / 3),
            fall_back_at: search.map(|search| now + search.min(timeout / 2)),
            confirm_by: if search.is_some() { now + timeout * 2 / 3 } else { deadline },
            deadline,
            grace,
        }
    }
}

impl<R: Runtime, H: Host> Page<'_, R, H> {
    async fn run(&mut self) -> Result<Merge, Failure> {
        let Coordinator { runtime, memory, .. } = self.coordinator;
        let mut merge = self.new_merge();
        let (mut failure, mut failed_rounds, mut _held) = (Failure::deadline(), 0, None);
        loop {
            if runtime.now() >= self.times.close_at {
                merge.close();
            }
            let Some(round) = merge.next_round() else { return Ok(merge) };
            // The first failure usually names the new leader, so its retry does not wait.
            if failed_rounds > 1 {
                runtime
                    .sleep(
                        RETRY_BACKOFF.delay(failed_rounds - 1).min(self.times.deadline.since(runtime.now())),
                    )
                    .await;
            }
            if runtime.now() >= self.times.deadline {
                return Err(failure);
            }
            let results = self.send(&round).await;
            self.failures.values_mut().for_each(|failed| *failed = Failed::Earlier);
            let mut last_failure = None;
            for PartResult { number, from, result } in results {
                match result {
                    Ok(page) => {
                        *self.used_index.entry(from.shard).or_default() |= page.used_index;
                        merge.receive(&round.until, v1::ShardPage { shard: number, ..page })?;
                    }
                    Err(failure) => last_failure = Some(self.prepare_retry(number, from, failure)?),
                }
            }
            if last_failure.is_some() && self.replan() {
                merge = self.new_merge();
            }
            failed_rounds = if last_failure.is_some() { failed_rounds + 1 } else { 0 };
            failure = last_failure.unwrap_or_else(Failure::deadline);
            if failed_rounds == 0 && self.is_index_useless(&round) {
                self.index_id = 0;
            }
            merge.advance();
            let bytes = merge.held_bytes();
            _held = (bytes > UNMETERED_BYTES).then(|| memory.charge(Lane::Scans, bytes));
        }
    }

    fn new_merge(&self) -> Merge {
        let ClientQuery { query, items_max, start, .. } = self.request;
        Merge::new(query.direction, query.output, *items_max, start.clone(), self.parts.len() as u32)
    }

    /// Replans the page with the core's current ring. Returns whether the parts have changed.
    fn replan(&mut self) -> bool {
        let parts = self.request.snapshot.is_none().then(|| plan::of_ring(&self.coordinator.host.ring()));
        let Some(parts) = parts.filter(|parts| *parts != self.parts) else { return false };
        self.parts = parts;
        self.failures.clear();
        self.used_index.clear();
        true
    }

    fn part(&self, number: u32) -> &Part {
        &self.parts[number as usize - 1]
    }

    /// True if every shard preferred a scan to the index, even though the round had the highest work limit. The shards
    /// then need not try the index again.
    fn is_index_useless(&self, round: &Round) -> bool {
        let is_optional = self.request.query.order_by.is_none();
        is_optional
            && round.limits.examined_max == EXAMINED_MAX
            && !self.used_index.values().any(|used| *used)
    }

    /// Sends the requests of a round. While some shards are failing, only those are retried.
    async fn send(&self, round: &Round) -> Vec<PartResult> {
        let is_failing =
            |number: &u32| self.failures.get(&self.part(*number).shard) == Some(&Failed::InLastRound);
        let is_retry = round.shards.iter().any(|(number, _)| is_failing(number));
        let shards = round.shards.iter().filter(|(number, _)| !is_retry || is_failing(number));
        let mut requests = Vec::new();
        for consistency in [Consistency::Linearizable, Consistency::Any] {
            let parts = shards.clone().map(|(number, after)| (*number, self.part(*number), after));
            let routed = parts
                .filter(|(_, part, _)| self.consistency(part.shard) == consistency)
                .map(|(number, part, after)| (self.destination(part), (number, position(part, after))));
            let batches = fan_out::batches(&self.coordinator.host, routed);
            requests.extend(batches.into_iter().map(|batch| self.send_batch(round, consistency, batch)));
        }
        join_all(requests).await.into_iter().flatten().collect()
    }

    async fn send_batch(
        &self,
        round: &Round,
        consistency: Consistency,
        Batch { node, positions }: Batch<(u32, v1::QueryPosition)>,
    ) -> Vec<PartResult> {
        let deadline =
            if consistency == Consistency::Any { self.times.deadline } else { self.times.confirm_by };
        let left = deadline.since(self.coordinator.runtime.now());
        let (numbers, positions): (Vec<_>, Vec<_>) = positions.into_iter().unzip();
        let shards: Vec<_> = positions
            .iter()
            .map(|position| Destination { node, shard: ShardNumber(position.shard) })
            .collect();
        let query = v1::Query {
            consistency: consistency.into(),
            timeout_ms: (left.as_millis() as u32).max(1),
            ..self.request.for_shards.clone()
        };
        let request = v1::QueryShards {
            query: Some(query),
            positions,
            index_id: self.index_id,
            items_max: round.limits.items_max as u32,
            bytes_max: round.limits.bytes_max as u32,
            examined_max: round.limits.examined_max as u32,
            until: round.until.to_wire(),
        };
        let reply = self.coordinator.host.send(shards[0], request, left + self.times.grace).await;
        // NOT_READY must mean that a shard's index is not ready, so a transient failure of the whole request becomes
        // UNAVAILABLE.
        let pages = reply.map(|reply| reply.shards).map_err(|failure| {
            if failure.is_transient() { Failure::unavailable(failure.message) } else { failure }
        });
        let results = numbers.into_iter().zip(fan_out::results(shards, pages));
        results.map(|(number, (from, result))| PartResult { number, from, result }).collect()
    }

    /// Prepares the retry of a failed shard. Returns the failure in `Ok`, or in `Err` if a retry cannot help.
    fn prepare_retry(
        &mut self,
        number: u32,
        from: Destination,
        failure: Failure,
    ) -> Result<Failure, Failure> {
        let Coordinator { runtime, host, leaders, .. } = self.coordinator;
        let part = &mut self.parts[number as usize - 1];
        if part.view.is_some() && matches!(failure.code, ErrorCode::SnapshotEnded | ErrorCode::RangeMoved) {
            let ended = if failure.code == ErrorCode::SnapshotEnded { failure } else { snapshot_ended() };
            return part.try_other_shard().then(Failure::deadline).ok_or(ended);
        }
        // Try another replica after RANGE_MOVED too, because the replica's state may be outdated rather than the ring.
        if matches!(failure.code, ErrorCode::NotLeader | ErrorCode::Unavailable | ErrorCode::RangeMoved) {
            leaders.on_failure(host, from, &failure);
        } else if !matches!(failure.code, ErrorCode::Overloaded | ErrorCode::DeadlineExceeded) {
            return Err(failure);
        }
        self.failures.insert(from.shard, Failed::InLastRound);
        let may_fall_back = failure.code != ErrorCode::Overloaded
            && self.times.fall_back_at.is_some_and(|at| runtime.now() >= at);
        if may_fall_back && self.fallen_back.insert(from.shard) {
            host.record_fallback(from.shard, &failure);
            self.failures.remove(&from.shard);
        }
        Ok(match failure.code {
            // The client cannot act on a redirect to the leader of a single shard.
            ErrorCode::NotLeader => Failure::unavailable(format!("shard {} has no leader", from.shard)),
            ErrorCode::RangeMoved => {
                Failure::unavailable(format!("a hash range of shard {} is moving", from.shard))
            }
            _ => failure,
        })
    }

    /// The consistency level to request from the shard. It is never `Available`.
    fn consistency(&self, shard: ShardNumber) -> Consistency {
        match self.request.query.consistency == Consistency::Any || self.fallen_back.contains(&shard) {
            true => Consistency::Any,
            false => Consistency::Linearizable,
        }
    }

    fn destination(&self, part: &Part) -> Destination {
        let (Coordinator { host, leaders, .. }, node, shard) =
            (self.coordinator, self.node_number, part.shard);
        if let Some(view) = &part.view {
            return Destination { node: view.held_by, shard };
        }
        let is_local = self.consistency(shard) == Consistency::Any
            && !self.failures.contains_key(&shard)
            && host.voters(shard).contains(&node);
        if is_local { Destination { node, shard } } else { leaders.leader(host, shard) }
    }
}

fn position(part: &Part, after: &Position) -> v1::QueryPosition {
    v1::QueryPosition {
        shard: part.shard.0,
        after: after.to_wire(),
        applied_index: part.view.as_ref().map_or(0, |view| view.applied_index),
        hash_range: Some(part.hash_range.to_wire()),
    }
}

fn snapshot_parts(
    snapshot: &v1::MomentReply,
    keys: &KeyRange,
    ring: &ShardRing,
    cluster: &Cluster,
    state: &MetaState,
) -> Result<Vec<Part>, Failure> {
    let past = state.recent_transfers().iter().map(|past| past.transfer);
    let transfers: Vec<_> = past.chain(state.transfers().map(|(_, transfer)| transfer)).collect();
    let parts = plan::of_snapshot(snapshot, keys, ring, &transfers)?;
    let is_held = parts.iter().flat_map(|part| &part.view).all(|view| cluster.has_member(view.held_by));
    is_held.then_some(parts).ok_or_else(snapshot_ended)
}
