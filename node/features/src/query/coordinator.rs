//! Reads the pages of queries on the client's core. A page is built in rounds, and usually needs only one. Each round
//! sends one `QueryNode` to every node from which [`Merge`] needs more keys. If this node has only one of the shards,
//! on this core, the first round reads it directly.
//!
//! A shard that fails is retried without the others, on another node if that may help. If the ring has changed by then,
//! the page starts again with the new ring, so no key is counted twice or missed.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use krita_json::{IndexFields, Path, TermKind};
use krita_net::memory::UNMETERED_BYTES;
use krita_net::{Lane, MemoryBudget};
use krita_node_failure::Failure;
use krita_node_request::MetaView;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::range::planning::{Candidate, Plan};
use krita_node_request::range::position::Position;
use krita_node_request::range::query::ClientQuery;
use krita_node_shard::handles::fan_out::{self, Destination, LeaderCache, RETRY_BACKOFF};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::replica::reads::snapshot_ended;
use krita_proto::error::ErrorCode;
use krita_proto::marks::Attempt;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, Consistency};
use krita_runtime::{Runtime, join_all};

use crate::query::aggregates::PageGroups;
use crate::query::call::{Call, NoPage, Rules, Times};
use crate::query::check;
use crate::query::explain::Reports;
use crate::query::merge::{EXAMINED_MAX, Level, Merge, Round};
use crate::query::node_reader::PARTS_MAX;
use crate::query::plan::{self, PlannedRead};
use crate::query::rounds::{Host, Reads, failure_of_request};
use crate::query::select::refuse_paging;
use crate::query::service::Prepared;
use crate::query::shapes::{Length, SHORT_EXAMINED_MAX, SHORT_TIME_MAX, Shapes};
use crate::transaction::timeout_ms;

/// A read that may restart stops waiting for an unreachable view after so many rounds, which take about 60 ms.
const RESTART_AFTER_ROUNDS: u32 = 6;

/// Reads pages for one core.
pub(super) struct Coordinator<H> {
    runtime: Runtime,
    host: H,
    replicas: Rc<ReplicaSet>,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    memory: MemoryBudget,
    leaders: LeaderCache,
    shapes: Shapes,
}

/// One page in progress.
struct Page<'a, H> {
    coordinator: &'a Coordinator<H>,
    request: &'a ClientQuery,
    /// The page covers at most the positions after the first of these, up to the second.
    bounds: (Position, Position),
    call: Call<'a>,
    rules: Rules<'a>,
    /// The proofs of the shards' answers since the merge began. Set if the rules have marks.
    attempt: Option<Attempt>,
    /// The same proofs, for a caller that checks them itself. `None` once an answer has lacked one.
    proofs: Option<Vec<v1::ReadProof>>,
    node_number: u32,
    /// The parts of the page's plan.
    parts: Vec<PlannedRead>,
    /// The sources of the merge, which numbers them from 1. Each part belongs to exactly one.
    sources: Vec<Source>,
    /// The ID of the most promising index; 0 if there is none.
    index_id: u64,
    /// The indexes among which the shards choose.
    plan: v1::QueryPlan,
    candidates: &'a [Candidate<'a>],
    times: Times,
    /// The shards that have failed in this page.
    failures: BTreeMap<ShardNumber, Failed>,
    /// The shards that any replica may serve although the query asked for a confirmed read.
    fallen_back: BTreeSet<ShardNumber>,
    /// For each shard, whether one of its parts was read from the index.
    used_index: BTreeMap<ShardNumber, bool>,
    reports: Reports,
}

/// Parts that are read as one stream.
struct Source {
    node: u32,
    /// The consistency level to request. It is never `Available`.
    consistency: Consistency,
    /// Indexes into the plan; not empty.
    parts: Vec<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Failed {
    InLastRound,
    Earlier,
}

/// One source's response in a round. It names parts by their indexes into the plan.
struct Response {
    source: u32,
    /// The page of the parts that have not failed; `None` if all have.
    page: Option<v1::ShardPage>,
    failed: BTreeMap<usize, Failure>,
    /// The parts that were not read from the index.
    scanned: BTreeSet<usize>,
    reports: Vec<(usize, v1::ShardReport)>,
    /// Empty unless every answer in the page has a proof.
    proofs: Vec<v1::ReadProof>,
}

impl<H: Host> Coordinator<H> {
    pub(super) fn new(handles: &Handles<'_>, memory: MemoryBudget, host: H) -> Self {
        let (runtime, replicas) = (handles.runtime.clone(), handles.replicas.clone());
        let (meta, metrics) = (handles.meta.clone(), handles.metrics.clone());
        let (leaders, shapes) = Default::default();
        Self { runtime, host, replicas, meta, metrics, memory, leaders, shapes }
    }

    /// Predicts the length of a page that is about to be admitted.
    pub(super) fn predict(&self, request: &ClientQuery) -> Length {
        self.shapes.predict(request)
    }

    /// Reads the next page.
    pub(super) async fn page(
        &self,
        request: &ClientQuery,
        rules: Rules<'_>,
        call: Call<'_>,
    ) -> Result<v1::QueryReply, NoPage> {
        call.stages.enter("plan");
        let cluster = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?;
        let state = self.meta.state().clone().ok_or_else(|| self.replicas.not_serving())?;
        let parts = match &request.snapshot {
            None => plan::of_ring(&self.host.ring(), &request.query.range),
            Some(snapshot) => {
                plan::of_held_snapshot(snapshot, &request.query.range, &self.host.ring(), &cluster, &state)?
            }
        };
        let now = self.runtime.now();
        let timeout = call.deadline.since(now);
        let search =
            self.host.leader_search_max(request.query.consistency).filter(|_| request.snapshot.is_none());
        let times = Times::new(now, timeout, search);
        let placement = self.host.ring().placement();
        // A hidden index with text terms has just been replaced. It still serves older cursors and snapshots.
        let replaced = state.indexes().hidden().iter().filter(|index| index.definition.has_text_terms());
        let current;
        let plans = match request.plans(state.indexes().all().iter().chain(replaced), placement) {
            Ok(plans) => plans,
            // The client does not retry this error, so confirm it with current metadata instead of a copy that may lag.
            Err(_) => {
                current = self.host.current_indexes(timeout / 2).await?;
                request.plans(&current, placement)?
            }
        };
        let mut failure = None;
        for plan in &plans {
            let page = Page {
                coordinator: self,
                request,
                bounds: (request.start.clone(), Position::End),
                call,
                rules,
                attempt: None,
                proofs: None,
                node_number: cluster.node_number,
                parts: parts.clone(),
                sources: Vec::new(),
                index_id: plan.candidates.first().map_or(0, |candidate| candidate.read.id.0),
                plan: plan.to_wire(),
                candidates: &plan.candidates,
                times,
                failures: BTreeMap::new(),
                fallen_back: BTreeSet::new(),
                used_index: BTreeMap::new(),
                reports: Reports::default(),
            };
            match page.read(plan).await {
                // A shard lacks the plan's indexes if they are still building, or were built after the snapshot.
                Err(NoPage::Failed(it))
                    if matches!(it.code, ErrorCode::NotReady | ErrorCode::InvalidArgument) =>
                {
                    failure = Some(it);
                }
                result => return result,
            }
        }
        Err(failure.unwrap_or_else(Failure::deadline).into())
    }
}

impl<H: Host> Page<'_, H> {
    /// Reads the page, and adds its cursor and its explanation.
    async fn read(mut self, plan: &Plan<'_>) -> Result<v1::QueryReply, NoPage> {
        let (mut reply, position, ties_end) = self.run().await?;
        reply.cursor = self.request.encode_cursor(&position, plan.terms);
        reply.proofs = self.proofs.take().unwrap_or_default();
        reply.stale |= !self.fallen_back.is_empty();
        reply.shards_scanned = self.used_index.values().filter(|used| !**used).count() as u32;
        self.reports.explain(self.request, plan, self.used_index.values().any(|used| *used), &mut reply);
        let Coordinator { runtime, metrics, .. } = self.coordinator;
        metrics.costs.queried(runtime.now(), &self.request.query, &reply);
        if let (Some(field), Some(until)) = (&self.request.query.order_by, ties_end) {
            Box::pin(self.check_ties(field, plan.terms, until)).await?;
        }
        Ok(reply)
    }

    /// Fails if two matches up to `until` have one term but different values, since their keys have then decided their
    /// order. It reads them again: the page may lack the field, and the other match may be beyond the page's limit.
    async fn check_ties(self, field: &Path, terms: TermKind, until: Position) -> Result<(), NoPage> {
        let request = &self.request.of_field(field);
        let mut page = Page { request, bounds: (self.bounds.0, until), rules: Rules::default(), ..self };
        let fields = IndexFields::new(terms, vec![field.clone()]).expect("the query has a valid order");
        let mut previous = (None, Vec::new());
        while page.bounds.0 < page.bounds.1 {
            let (reply, position, _) = page.run().await?;
            page.bounds.0 = position;
            for item in reply.items {
                let current = (terms.term_of(&item.value, field), fields.identities(&item.value));
                if current.0 == previous.0 && current.1 != previous.1 {
                    let key = String::from_utf8_lossy(&item.key);
                    let reason = "differs from another only after 318 bytes or 628 digits; shorten it";
                    let message = format!("cannot order by {field}: its value in the key {key:?} {reason}");
                    return Err(Failure::invalid(message).into());
                }
                previous = current;
            }
        }
        Ok(())
    }

    /// Returns the page without its cursor, the position of that cursor, and [`Merge::end_of_truncated_ties`].
    async fn run(&mut self) -> Result<(v1::QueryReply, Position, Option<Position>), NoPage> {
        let Coordinator { runtime, memory, .. } = self.coordinator;
        let memory = memory.for_owner(self.request.tenant.owner());
        let (mut merge, mut groups) = (self.new_merge(), PageGroups::new(&self.request.query));
        let (mut failure, mut failed_rounds, mut _held) = (Failure::deadline(), 0, None);
        let long_at = runtime.now() + SHORT_TIME_MAX;
        loop {
            if runtime.now() >= self.times.close_at && self.request.for_check.is_none() {
                merge.close();
            }
            let Some(mut round) = merge.next_round() else { break };
            if self.rules.only_last {
                if merge.examined_per_shard() >= EXAMINED_MAX {
                    return Err(NoPage::Long);
                }
                round.limits.examined_max = EXAMINED_MAX;
            }
            // A lost attempt still retries its failed shards. The next one needs their marks.
            if failed_rounds == 0 {
                self.check_proofs()?;
            } else if self.rules.may_restart
                && failed_rounds >= RESTART_AFTER_ROUNDS
                && failure.is_transient()
            {
                return Err(snapshot_ended().into());
            }
            // The first failure usually names the new leader, so its retry does not wait.
            if failed_rounds > 1 {
                self.call.stages.enter("backoff");
                runtime
                    .sleep(
                        RETRY_BACKOFF.delay(failed_rounds - 1).min(self.times.deadline.since(runtime.now())),
                    )
                    .await;
            }
            if runtime.now() >= self.times.deadline {
                return Err(failure.into());
            }
            self.call.stages.enter("read");
            let responses = self.send(&round).await;
            self.call.stages.enter("merge");
            self.failures.values_mut().for_each(|failed| *failed = Failed::Earlier);
            let mut last_failure = None;
            for response in responses {
                last_failure = self.receive(&mut merge, &round, response)?.or(last_failure);
            }
            if let (Some(marks), Some(attempt)) = (self.rules.marks, &self.attempt) {
                marks.borrow_mut().remember(attempt);
            }
            if last_failure.is_some() {
                (self.call.on_wait)();
            }
            if last_failure.is_some() && self.replan() {
                (merge, groups) = (self.new_merge(), PageGroups::new(&self.request.query));
            }
            failed_rounds = if last_failure.is_some() { failed_rounds + 1 } else { 0 };
            failure = last_failure.unwrap_or_else(Failure::deadline);
            merge.advance();
            groups.absorb(&mut merge)?;
            check::limit_work(self.request, merge.examined())?;
            let bytes = merge.held_bytes() + groups.bytes();
            _held = (bytes > UNMETERED_BYTES).then(|| memory.charge(Lane::Scans, bytes));
        }
        let last_item = self.request.for_check.as_ref().and_then(|_| merge.last_item());
        let ties_end = merge.end_of_truncated_ties();
        let (mut page, position) = merge.finish();
        if position != self.bounds.1 && !self.request.is_satisfied_by(&page) {
            refuse_paging(self.request, &position, self.reports.range_keys())?;
            if self.rules.only_last {
                return Err(NoPage::Long);
            }
        }
        self.check_proofs()?;
        let returned = SHORT_EXAMINED_MAX.min(page.items.len() as u64);
        let is_long = page.examined > SHORT_EXAMINED_MAX + returned || runtime.now() >= long_at;
        self.coordinator.shapes.record(
            self.request,
            if is_long { Length::Long } else { Length::Short },
            &position,
        );
        page.aggregates = groups.to_partial();
        let position = check::attach(self.request, &mut page, position, last_item)?;
        Ok((page, position, ties_end))
    }

    fn observe(&mut self, proofs: &[v1::ReadProof]) {
        if let Some(attempt) = &mut self.attempt {
            let missing = proofs.is_empty().then_some(None);
            proofs.iter().copied().map(Some).chain(missing).for_each(|proof| attempt.observe(proof));
        }
        match &mut self.proofs {
            Some(known) if !proofs.is_empty() => known.extend(proofs),
            Some(_) | None => self.proofs = None,
        }
    }

    fn check_proofs(&self) -> Result<(), NoPage> {
        self.attempt.as_ref().is_none_or(Attempt::is_consistent).ok_or(NoPage::Changed)
    }

    /// Groups the parts into sources, and starts the page. It uses no earlier answer, so a new attempt begins.
    fn new_merge(&mut self) -> Merge {
        self.sources = self.sources_of(0..self.parts.len());
        self.attempt =
            self.rules.marks.map(|marks| marks.borrow().begin(self.parts.iter().map(|it| it.shard)));
        self.proofs = self.request.prove.then(Vec::new);
        let (query, (start, until)) = (&self.request.query, self.bounds.clone());
        let items_max = self.request.page_items(self.parts.len());
        let shard_counts = self.sources.iter().map(|source| source.parts.len());
        Merge::new(query.direction, query.output, items_max, start, Level::Nodes, shard_counts)
            .within(until, usize::MAX)
            .for_query(query)
    }

    /// Groups parts by the node and the consistency level of their next request.
    fn sources_of(&self, parts: impl Iterator<Item = usize>) -> Vec<Source> {
        let mut routed: BTreeMap<(u32, Consistency), Vec<usize>> = BTreeMap::new();
        for index in parts {
            let part = &self.parts[index];
            routed.entry((self.node_of(part), self.consistency(part.shard))).or_default().push(index);
        }
        let mut sources = Vec::new();
        for ((node, consistency), parts) in routed {
            sources.extend(parts.chunks(PARTS_MAX).map(|parts| Source {
                node,
                consistency,
                parts: parts.to_vec(),
            }));
        }
        sources
    }

    /// Replans the page with the core's current ring. Returns whether the parts have changed.
    fn replan(&mut self) -> bool {
        let ClientQuery { query, snapshot, .. } = self.request;
        let parts = snapshot.is_none().then(|| plan::of_ring(&self.coordinator.host.ring(), &query.range));
        let Some(parts) = parts.filter(|parts| *parts != self.parts) else { return false };
        self.parts = parts;
        self.failures.clear();
        self.used_index.clear();
        self.reports = Reports::default();
        true
    }

    fn source(&self, number: u32) -> &Source {
        &self.sources[number as usize - 1]
    }

    /// Sends the requests of a round. While some shards are failing, only their sources are retried.
    async fn send(&self, round: &Round) -> Vec<Response> {
        let has_failed =
            |part: &usize| self.failures.get(&self.parts[*part].shard) == Some(&Failed::InLastRound);
        let is_failing = |number: &u32| self.source(*number).parts.iter().any(has_failed);
        let is_retry = round.sources.iter().any(|(number, _)| is_failing(number));
        let asked: Vec<_> =
            round.sources.iter().filter(|(number, _)| !is_retry || is_failing(number)).collect();
        if let [(number, after)] = asked[..]
            && let Some(response) = self.read_locally(round, *number, after).await
        {
            return vec![response];
        }
        let reads = asked.iter().map(|(number, after)| async move {
            match self.read_locally(round, *number, after).await {
                Some(response) => response,
                None => self.send_to_node(round, *number, after).await,
            }
        });
        join_all(reads).await
    }

    async fn send_to_node(&self, round: &Round, number: u32, after: &Position) -> Response {
        let source = self.source(number);
        let Reads { query, index_id, plan, limit, .. } =
            self.reads(round, source.consistency, self.request.for_shards.clone());
        let request = v1::QueryNode {
            query: Some(query),
            index_id,
            plan,
            parts: source.parts.iter().map(|part| self.position(*part, &Position::Start)).collect(),
            after: after.to_wire(),
            until: round.until.to_wire(),
            items_max: round.limits.items_max as u32,
            bytes_max: round.limits.bytes_max as u32,
            examined_max: round.limits.examined_max as u32,
        };
        let prepared = (source.node == self.node_number).then(|| self.prepared());
        let reply = match self.coordinator.host.send_to_node(source.node, request, prepared, limit).await {
            Ok(reply) => reply,
            Err(failure) => return self.failed_response(number, &failure_of_request(failure)),
        };
        let in_plan = |part: u32| source.parts.get(part as usize).copied();
        let failed = reply.failed.into_iter().filter_map(|v1::FailedPart { part, error }| {
            Some((in_plan(part)?, Failure::from_wire(error.unwrap_or_default())))
        });
        let failed: BTreeMap<usize, Failure> = failed.collect_tree();
        if reply.page.is_some() == (failed.len() == source.parts.len()) {
            let failure = Failure::new(ErrorCode::Internal, "a node's page does not match its failed shards");
            return self.failed_response(number, &failure);
        }
        let scanned = match index_id {
            0 => source.parts.iter().copied().collect_tree(),
            _ => reply.scanned.into_iter().filter_map(in_plan).collect_tree(),
        };
        let reports = source.parts.iter().copied().zip(reply.reports).collect();
        Response { source: number, page: reply.page, failed, scanned, reports, proofs: reply.proofs }
    }

    /// Reads a source without parsing, planning and merging again, if it is one shard of this core. Returns `None`
    /// once that shard has returned a part, because further rounds must yield to other tasks.
    async fn read_locally(&self, round: &Round, number: u32, after: &Position) -> Option<Response> {
        let source = self.source(number);
        let [part] = source.parts[..] else { return None };
        let to = Destination { node: source.node, shard: self.parts[part].shard };
        if self.used_index.contains_key(&to.shard) {
            return None;
        }
        let service = self.coordinator.host.local_service(to)?;
        let query = v1::Query { snapshot: self.request.for_shards.snapshot.clone(), ..Default::default() };
        let reads = self.reads(round, source.consistency, query);
        let limit = reads.limit;
        let request = reads.into_request(vec![self.position(part, after)]);
        let reply = service.serve_local(request, Some(self.prepared()), limit).await;
        let pages = reply.map(|reply| reply.shards).map_err(failure_of_request);
        fan_out::results([to], pages).next().map(|(_, result)| self.shard_response(number, result))
    }

    fn prepared(&self) -> Prepared {
        let reads = self.candidates.iter().map(|candidate| candidate.read.clone()).collect();
        Prepared { query: self.request.query.clone(), reads, starts_at_once: true }
    }

    /// The response of a source that has one part.
    fn shard_response(&self, number: u32, result: Result<v1::ShardPage, Failure>) -> Response {
        match result {
            Ok(mut page) => {
                let reports = self.source(number).parts.iter().copied().zip(page.report.take()).collect();
                let scanned =
                    self.source(number).parts.iter().copied().filter(|_| !page.used_index).collect_tree();
                let proofs = Vec::from_iter(page.proof.take());
                Response {
                    source: number,
                    page: Some(page),
                    failed: BTreeMap::new(),
                    scanned,
                    reports,
                    proofs,
                }
            }
            Err(failure) => self.failed_response(number, &failure),
        }
    }

    fn reads<'r>(&self, round: &'r Round, consistency: Consistency, query: v1::Query) -> Reads<'r> {
        let deadline =
            if consistency == Consistency::Any { self.times.deadline } else { self.times.confirm_by };
        let left = deadline.since(self.coordinator.runtime.now());
        let prove = self.attempt.is_some() || self.request.prove;
        let query =
            v1::Query { consistency: consistency.into(), timeout_ms: timeout_ms(left), prove, ..query };
        Reads {
            round,
            query,
            index_id: self.index_id,
            plan: Some(self.plan.clone()),
            limit: left + self.times.grace,
        }
    }

    fn failed_response(&self, source: u32, failure: &Failure) -> Response {
        let failed = self.source(source).parts.iter().map(|part| (*part, failure.clone())).collect_tree();
        Response {
            source,
            page: None,
            failed,
            scanned: BTreeSet::new(),
            reports: Vec::new(),
            proofs: Vec::new(),
        }
    }

    /// Passes a response to the merge, and routes its failed parts again. Returns one of their failures in `Ok`, or in
    /// `Err` if a retry cannot help.
    fn receive(
        &mut self,
        merge: &mut Merge,
        round: &Round,
        response: Response,
    ) -> Result<Option<Failure>, Failure> {
        let Response { source: number, mut page, failed, scanned, reports, proofs } = response;
        if page.is_some() {
            self.observe(&proofs);
        }
        reports.into_iter().for_each(|(part, report)| self.reports.record(part, Some(report)));
        let (index, node) = (number as usize - 1, self.source(number).node);
        let mut last_failure = None;
        if !failed.is_empty() {
            for (part, failure) in &failed {
                last_failure = Some(self.prepare_retry(*part, node, failure.clone())?);
            }
            let mut moved = self.sources_of(failed.keys().copied());
            self.sources[index].parts.retain(|part| !failed.contains_key(part));
            if self.sources[index].parts.is_empty() {
                self.sources[index] = moved.pop().expect("the failed parts have a source");
            }
            if !moved.is_empty() && merge.split(number, moved.iter().map(|source| source.parts.len())) {
                page = None;
            }
            self.sources.append(&mut moved);
        }
        if let Some(page) = page {
            for part in &self.sources[index].parts {
                *self.used_index.entry(self.parts[*part].shard).or_default() |= !scanned.contains(part);
            }
            merge.receive(number, &round.until, page)?;
        }
        Ok(last_failure)
    }

    /// Prepares the retry of a part that has failed on `node`. Returns the failure in `Ok`, or in `Err` if a retry
    /// cannot help.
    fn prepare_retry(&mut self, part: usize, node: u32, failure: Failure) -> Result<Failure, Failure> {
        let Coordinator { runtime, host, leaders, .. } = self.coordinator;
        let part = &mut self.parts[part];
        let from = Destination { node, shard: part.shard };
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
            // A stale page needs no proof, and its loop needs no snapshot.
            (self.rules, self.attempt) = (Rules::default(), None);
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

    /// The node from which to read the part.
    fn node_of(&self, part: &PlannedRead) -> u32 {
        let (Coordinator { host, leaders, .. }, node, shard) =
            (self.coordinator, self.node_number, part.shard);
        if let Some(view) = &part.view {
            return view.held_by;
        }
        let is_local = self.consistency(shard) == Consistency::Any
            && !self.failures.contains_key(&shard)
            && host.voters(shard).contains(&node);
        if is_local { node } else { leaders.leader(host, shard).node }
    }

    fn position(&self, number: usize, after: &Position) -> v1::QueryPosition {
        let part = &self.parts[number];
        v1::QueryPosition {
            shard: part.shard.0,
            after: after.to_wire(),
            applied_index: part.view.as_ref().map_or(0, |view| view.applied_index),
            hash_range: Some(part.hash_range.to_wire()),
            budget: self.reports.budget(number),
        }
    }
}
