//! Answers `QueryShards` for the replicas of this core. One task pins a view of each shard of a request, decides
//! which indexes that view has, and has [`WholeRead`] read it.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::FutureExt as _;
use krita_engine::Direction;
use krita_json::{Spelling, TermKind};
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::{Definition, INDEXES_MAX, IndexId};
use krita_node_request::MetaView;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::range::planning::IndexRead;
use krita_node_request::range::position::Position;
use krita_node_request::range::query::Query;
use krita_node_request::responder::{Interest, Responder};
use krita_node_shard::handles::fan_out::{BATCH_SHARDS_MAX, requested_part};
use krita_node_shard::handles::{Handles, Prover, ReplicaSet};
use krita_node_shard::replica::proofs::Scope;
use krita_node_shard::replica::range_reads::PendingView;
use krita_node_shard::replica::reads::{Stopped, snapshot_ended};
use krita_node_shard::replica::source::{ReadSource, ShardView};
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::routing::{PAGE_BYTES_MAX, SCAN_ITEMS_MAX, TIMEOUT_MS_MAX};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass, join_all, timeout};

use crate::query::merge::{EXAMINED_MAX, Limits};
use crate::query::progress::Progress;
use crate::query::race::{ReadyIndex, Rules};
use crate::query::rounds::PeerRequests;
use crate::query::shard_read::Bounds;
use crate::query::slice::Slice;
use crate::query::sort::Sortable;
use crate::query::stream::FREE_SEEKS_MAX;
use crate::query::unsortable::WholeRead;
use crate::query::view_reader::ViewReader;

/// The shards' byte limits in one request add up to at most this.
const REPLY_BYTES_MAX: usize = 2 * PAGE_BYTES_MAX;

/// The memory for sorting: what the shards of a request share, and the bounds on the share of each.
const REQUEST_SORT_BYTES: usize = 16 << 20;
const SHARD_SORT_BYTES_MIN: usize = 512 << 10;
const SHARD_SORT_BYTES_MAX: usize = 8 << 20;

/// A shard stops reading after this time, or after a quarter of the request's timeout.
const READ_TIME_MAX: Duration = Duration::from_millis(250);

/// A part that passes this many stale or deleted index entries looks for a way to skip them.
const MISSES_MAX: usize = 16;

/// How a query reads an index; `None` if the index cannot serve it.
type LazyRead = OnceCell<Option<Rc<IndexRead>>>;

pub struct QueryService {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    peer_requests: PeerRequests,
}

/// What this node has already parsed and planned. The query in its request then needs only
/// the consistency, `prove`, the timeout and the snapshot.
#[derive(Clone)]
pub struct Prepared {
    pub query: Arc<Query>,
    /// How the query reads each index, for [`Spelling::Any`].
    pub(super) reads: Vec<Rc<IndexRead>>,
    /// Whether a read of the caller's own core starts in the caller's task.
    pub(super) starts_at_once: bool,
}

impl Prepared {
    pub(super) fn unplanned(query: Arc<Query>) -> Self {
        Self { query, reads: Vec::new(), starts_at_once: false }
    }
}

/// A validated request, without its shards.
struct ValidatedQuery {
    query: Arc<Query>,
    /// It replaces that of `query`, which may be the client's.
    consistency: v1::Consistency,
    /// Whether each part needs a proof. A snapshot, a stale read and a transaction's check have none.
    proves: bool,
    prepared_reads: Vec<Rc<IndexRead>>,
    snapshot_id: Option<u64>,
    /// The indexes that the shards may use. Each has its ranges once a replica has supplied its definition, since this
    /// core's metadata may lag behind. The ranges depend on the spelling of the shard's times.
    indexes: Vec<(IndexId, [LazyRead; 2])>,
    first_is_named: bool,
    rules: Rules,
    sort_bytes_max: usize,
    until: Position,
    limits: Limits,
    timeout: Duration,
    deadline: Instant,
}

/// What one shard reads for a request.
struct ShardQuery<'a> {
    request: &'a ValidatedQuery,
    position: &'a v1::QueryPosition,
    slice: &'a Slice<'a>,
    hashes: HashRange,
    keys: &'a KeyRange,
    after: &'a Position,
}

/// A shard's view, or the wait for it.
enum Pinned {
    Now(Rc<ShardView>),
    Later(PendingView),
}

impl ValidatedQuery {
    /// How the query reads a shard's index. A known spelling narrows the range of a field that is not fixed.
    fn plan(&self, index: &Definition, spelling: Spelling) -> Option<Rc<IndexRead>> {
        let prepared = self.prepared_reads.iter().find(|read| {
            read.id == index.id
                && read.fields == index.fields
                && (spelling == Spelling::Any || read.access.restricted == read.access.fixed)
        });
        prepared.cloned().or_else(|| IndexRead::with_spelling(&self.query, index, spelling).map(Rc::new))
    }
}

impl QueryService {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            peer_requests: PeerRequests::new(),
        }
    }

    /// Starts a task that answers the request.
    pub fn on_request(
        self: &Rc<Self>,
        wire: v1::QueryShards,
        parsed: Option<Arc<Query>>,
        responder: Responder,
    ) {
        let share = match self.peer_requests.admit() {
            Ok(share) => share,
            Err(failure) => return responder.fail(&failure),
        };
        let service = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "query-shards", async move {
            let reply = service.serve(&wire, parsed.map(Prepared::unplanned), responder.interest()).await;
            drop(share);
            responder.result(reply);
        });
    }

    /// Answers a request from this core within `limit`, without encoding the items. A caller must not repeat
    /// requests that start at once without yielding.
    pub async fn serve_local(
        self: &Rc<Self>,
        wire: v1::QueryShards,
        prepared: Option<Prepared>,
        limit: Duration,
    ) -> Result<v1::QueryShardsReply, Failure> {
        let starts_at_once = prepared.as_ref().is_some_and(|prepared| prepared.starts_at_once);
        let (interest, _waiting) = Interest::scoped();
        let service = self.clone();
        let mut read = async move { service.serve(&wire, prepared, interest).await }.boxed_local();
        if starts_at_once && let Some(reply) = read.as_mut().now_or_never() {
            return reply;
        }
        // A task of its own lets a read of a value finish even if the disk is slower than the limit.
        let (sender, reply) = oneshot::channel();
        self.runtime.spawn(TaskClass::Foreground, "query-shards", async move {
            drop(sender.send(read.await));
        });
        let reply = timeout(&self.runtime, limit, reply).await.ok().and_then(Result::ok);
        reply.unwrap_or_else(|| Err(Failure::unavailable(format!("{} did not respond", self.runtime.core()))))
    }

    /// Answers the request in the caller's task, whose class it may change once it has yielded.
    async fn serve(
        &self,
        wire: &v1::QueryShards,
        prepared: Option<Prepared>,
        interest: Interest,
    ) -> Result<v1::QueryShardsReply, Failure> {
        if !self.replicas.is_serving() {
            return Err(self.replicas.not_serving());
        }
        let request = self.decode(wire, prepared)?;
        // Writers wait for the locks of a transaction that checks its query.
        let class_if_long =
            if request.query.transaction == 0 { TaskClass::Bulk } else { TaskClass::Foreground };
        let slice = Slice::new(&self.runtime, interest, request.deadline, class_if_long);
        let parts = wire.positions.iter().map(|position| self.part(&request, position, &slice));
        Ok(v1::QueryShardsReply { shards: join_all(parts).await })
    }

    fn decode(&self, wire: &v1::QueryShards, prepared: Option<Prepared>) -> Result<ValidatedQuery, Failure> {
        let has_shards = (1..=BATCH_SHARDS_MAX).contains(&wire.positions.len());
        let Some(asked) = wire.query.as_ref().filter(|_| has_shards) else {
            return Err(Failure::invalid(format!(
                "the request must have a query and 1 to {BATCH_SHARDS_MAX} shards"
            )));
        };
        let (query, prepared_reads) = match prepared {
            Some(Prepared { query, reads, .. }) => (query, reads),
            None => (Arc::new(Query::from_wire(asked)?), Vec::new()),
        };
        let timeout = Duration::from_millis(asked.timeout_ms.min(TIMEOUT_MS_MAX).into());
        let plan = wire.plan.clone().unwrap_or_else(|| v1::QueryPlan {
            index_ids: Vec::from_iter(Some(wire.index_id).filter(|id| *id != 0)),
            ..Default::default()
        });
        let terms = if plan.instant_order { TermKind::Instant } else { TermKind::Text };
        Ok(ValidatedQuery {
            consistency: asked.consistency(),
            proves: asked.prove
                && asked.consistency() != v1::Consistency::Any
                && asked.snapshot.is_none()
                && query.transaction == 0,
            prepared_reads,
            snapshot_id: asked.snapshot.as_ref().map(|snapshot| snapshot.scan_id),
            indexes: plan
                .index_ids
                .iter()
                .take(INDEXES_MAX)
                .map(|id| (IndexId(*id), Default::default()))
                .collect(),
            first_is_named: plan.first_is_named,
            rules: Rules { terms, is_confined: plan.confined },
            sort_bytes_max: (REQUEST_SORT_BYTES / wire.positions.len())
                .clamp(SHARD_SORT_BYTES_MIN, SHARD_SORT_BYTES_MAX),
            until: Position::from_wire(query.direction, wire.until.clone()).unwrap_or(Position::End),
            limits: Limits {
                items_max: (wire.items_max as usize).clamp(1, SCAN_ITEMS_MAX),
                bytes_max: (wire.bytes_max as usize).min(REPLY_BYTES_MAX / wire.positions.len()),
                examined_max: (wire.examined_max as usize).clamp(1, EXAMINED_MAX),
            },
            timeout,
            deadline: self.runtime.now() + timeout,
            query,
        })
    }

    async fn part(
        &self,
        request: &ValidatedQuery,
        position: &v1::QueryPosition,
        slice: &Slice<'_>,
    ) -> v1::ShardPage {
        let shard = position.shard;
        match self.read(request, position, slice).await {
            Ok(part) => {
                let metrics = &self.metrics.queries;
                let examined =
                    if part.used_index { &metrics.examined_by_index } else { &metrics.examined_by_scan };
                examined.update(|count| count + part.examined);
                metrics.matches.update(|count| count + part.count);
                let stale = request.consistency == v1::Consistency::Any && request.snapshot_id.is_none();
                v1::ShardPage { shard, stale, ..part }
            }
            Err(failure) => v1::ShardPage { shard, error: Some(failure.to_wire()), ..Default::default() },
        }
    }

    async fn read(
        &self,
        request: &ValidatedQuery,
        position: &v1::QueryPosition,
        slice: &Slice<'_>,
    ) -> Result<v1::ShardPage, Failure> {
        let ValidatedQuery { query, deadline, .. } = request;
        let shard = ShardNumber(position.shard);
        let after = Position::from_wire(query.direction, position.after.clone()).unwrap_or(Position::Start);
        let progress = Progress::new(query.direction, &after, &request.until);
        // In an ordered query, any key of the range can appear at any position.
        let keys = match query.order_by {
            Some(_) => query.range.intersection(&KeyRange::default()),
            None => query.range.intersection(&progress.rest()),
        };
        let keys = match keys {
            Some(keys) => keys,
            // The reader needs a proof with every answer.
            None if request.proves => {
                KeyRange { start: Bytes::from_static(&[0]), end: Bytes::from_static(&[0]) }
            }
            None => return Ok(v1::ShardPage::default()),
        };
        let hashes =
            requested_part(shard, position.hash_range.as_ref(), self.replicas.serving_ring().slice_count());
        let hashes = hashes.ok_or_else(|| Failure::invalid("a position must name a hash range"))?;
        let part = ShardQuery { request, position, slice, hashes, keys: &keys, after: &after };
        if request.proves {
            let Self { runtime, replicas, meta, .. } = self;
            let prover =
                Prover { runtime, replicas, meta, shard, scope: Scope::Range(&keys), deadline: *deadline };
            let read =
                async |source: &Rc<ReadSource>, view: &ShardView| self.read_view(&part, source, view).await;
            let (page, proof) = prover.run(read).await?;
            return Ok(v1::ShardPage { proof: Some(proof), ..page });
        }
        let (source, mut pinned) = self.pin(request, position, hashes, &keys)?;
        loop {
            let view = match pinned {
                Pinned::Now(view) => view,
                Pinned::Later(view) => self.await_view(shard, view, *deadline).await?,
            };
            match self.read_view(&part, &source, &view).await {
                Ok(page) => return Ok(page),
                Err(Stopped::Failed(failure)) => return Err(failure),
                // An ordinary read would wait for the transaction's own writes.
                Err(Stopped::Postponed(_)) if query.transaction != 0 => {
                    return Err(Failure::unavailable("a key of the query is expiring"));
                }
                Err(Stopped::Postponed(postponed)) => {
                    pinned = Pinned::Later(source.pin_after(postponed, keys.clone(), *deadline));
                }
            }
        }
    }

    async fn read_view(
        &self,
        &ShardQuery { request, position, slice, hashes: part, keys, after }: &ShardQuery<'_>,
        source: &Rc<ReadSource>,
        view: &ShardView,
    ) -> Result<v1::ShardPage, Stopped> {
        let ValidatedQuery { query, rules, until, deadline, .. } = request;
        let shard = ShardNumber(position.shard);
        if !view.owns(part) {
            return Err(Failure::range_moved(part).into());
        }
        if keys.is_empty() {
            return Ok(v1::ShardPage::default());
        }
        view.check_readable(keys)?;
        if request.snapshot_id.is_some() {
            view.check_counter_is_whole(&query.range).await?;
        }
        let indexes = self.ready_indexes(request, shard, view)?;
        let bounds = Bounds {
            limits: request.limits,
            sort_bytes_max: request.sort_bytes_max,
            stop_at: (self.runtime.now() + READ_TIME_MAX.min(request.timeout / 4)).min(*deadline),
            deadline: *deadline,
        };
        let reader = ViewReader { source, view, part: view.filter(part), slice, misses: Cell::new(0) };
        let read = WholeRead { query, rules: *rules, reader: &reader, keys, after, until, bounds };
        let page = match read.run(&indexes, position.budget.unwrap_or_default()).await {
            Err(Stopped::Failed(failure)) if failure.code == ErrorCode::NotReady => {
                return Err(Failure::unavailable(failure.message).into());
            }
            page => page?,
        };
        read.flag_new_matches(&page);
        let used =
            |index: &&ReadyIndex<'_>| page.report.as_ref().is_some_and(|it| it.index_id == index.read.id.0);
        if reader.misses.get() >= MISSES_MAX
            && let Some(index) = indexes.iter().find(used)
        {
            let ranges = Sortable::of_index(index.read, &index.prefix, &query.range).into_ranges();
            self.find_dead_entries(shard, ranges, query.direction);
        }
        Ok(page)
    }

    /// Lets the next query of these ranges start after the stale entries that this one has passed.
    fn find_dead_entries(&self, shard: ShardNumber, ranges: Vec<KeyRange>, direction: Direction) {
        let found = self
            .replicas
            .inspect(shard, |it| Some((it.source().clone(), it.machine().data()?.index_derivation()?)));
        let Some((source, derivation)) = found.flatten().filter(|_| ranges.len() <= FREE_SEEKS_MAX) else {
            return;
        };
        // The search is short, and saves the foreground more than it costs.
        self.runtime.spawn(TaskClass::Foreground, "find-dead-entries", async move {
            for range in ranges {
                source.store.find_dead_entries(source.shard, range.to_scan(direction), &*derivation).await;
            }
        });
    }

    fn pin(
        &self,
        request: &ValidatedQuery,
        position: &v1::QueryPosition,
        part: HashRange,
        keys: &KeyRange,
    ) -> Result<(Rc<ReadSource>, Pinned), Failure> {
        let (now, mut guard) = (self.runtime.now(), self.replicas.serving_mut());
        let serving = guard.as_mut().expect("a core that serves continues to");
        if let Some((id, replica)) = request.snapshot_id.zip(serving.stored(ShardNumber(position.shard))) {
            let view = replica.unconfirmed_reads().snapshot_view(now, id, position.applied_index, part)?;
            return Ok((replica.source().clone(), Pinned::Now(view)));
        }
        let here = serving
            .replicas
            .get_mut(ShardNumber(position.shard))
            .filter(|replica| !replica.lifecycle().is_removing());
        let Some(replica) = here else {
            let is_elsewhere = serving
                .cluster
                .core_of(ShardNumber(position.shard))
                .is_some_and(|core| core != self.runtime.core());
            return Err(match request.snapshot_id {
                Some(_) if !is_elsewhere => snapshot_ended(),
                Some(_) | None => Failure::new(ErrorCode::NotLeader, "this core has no replica of the shard"),
            });
        };
        let locked = Some(request.query.transaction).filter(|number| *number != 0);
        if let Some(view) = locked.and_then(|number| replica.unconfirmed_reads().pin_locked(number, keys)) {
            return Ok((replica.source().clone(), Pinned::Now(Rc::new(view))));
        }
        let pinned = if request.consistency == v1::Consistency::Any {
            Pinned::Now(Rc::new(replica.unconfirmed_reads().pin_applied()?))
        } else {
            let mut view = replica.reads().pin_confirmed(now, keys.clone(), request.deadline);
            match view.try_recv() {
                Ok(Some(view)) => Pinned::Now(Rc::new(view?)),
                Ok(None) | Err(_) => {
                    self.replicas.mark_dirty(replica);
                    Pinned::Later(view)
                }
            }
        };
        Ok((replica.source().clone(), pinned))
    }

    async fn await_view(
        &self,
        shard: ShardNumber,
        view: PendingView,
        deadline: Instant,
    ) -> Result<Rc<ShardView>, Failure> {
        match timeout(&self.runtime, deadline.since(self.runtime.now()), view).await {
            Ok(Ok(view)) => view.map(Rc::new),
            Ok(Err(_)) => Err(Failure::unavailable(format!("the replica of shard {shard} was removed"))),
            Err(_) => Err(match self.replicas.inspect(shard, |replica| !replica.blocked().is_empty()) {
                Some(true) => Failure::deadline(),
                Some(false) | None => Failure::unavailable(format!(
                    "no quorum confirmed the read of shard {shard} within its deadline"
                )),
            }),
        }
    }

    /// Returns those of the request's indexes of which the view has all entries.
    ///
    /// # Errors
    /// The query is ordered, and has indexes, but none of the ready ones follows its order.
    fn ready_indexes<'a>(
        &self,
        request: &'a ValidatedQuery,
        shard: ShardNumber,
        view: &ShardView,
    ) -> Result<Vec<ReadyIndex<'a>>, Failure> {
        let ValidatedQuery { query, rules, .. } = request;
        let ready_at = |log_index| {
            let ready = self.replicas.inspect_stored(shard, |replica| {
                let indexes = replica.machine().data()?.indexes();
                let ready = request.indexes.iter().enumerate().filter_map(|(rank, (id, read))| {
                    let index = indexes.get(*id).filter(|_| indexes.is_ready_at(*id, log_index))?;
                    let plan = || request.plan(&index.definition, index.spelling);
                    Some(ReadyIndex {
                        read: read[index.spelling as usize].get_or_init(plan).as_deref()?,
                        prefix: index.definition.entry_prefix_for(view.placement(), &query.range),
                        is_named: request.first_is_named && rank == 0,
                    })
                });
                Some(ready.collect::<Vec<ReadyIndex<'a>>>())
            });
            ready.flatten().unwrap_or_default()
        };
        let has_order =
            |ready: &[ReadyIndex<'_>]| ready.iter().any(|index| index.read.follows_order(rules.terms));
        let ready = ready_at(view.keys.applied().0);
        match query.order_by.as_ref().filter(|_| !request.indexes.is_empty() && !has_order(&ready)) {
            None => Ok(ready),
            Some(field) if request.snapshot_id.is_some() && has_order(&ready_at(u64::MAX)) => {
                Err(Failure::invalid(format!(
                    "cannot order by {field}: its index was built after the snapshot; take a new snapshot"
                )))
            }
            Some(field) => Err(Failure::not_ready(format!(
                "cannot order by {field}: its index is not ready yet; `kritactl index list` shows the progress"
            ))),
        }
    }
}
