//! Answers `QueryNode` on any core: reads some of this node's shards through the mesh, and merges them into one page.
//!
//! It runs as many rounds as the page needs, so that those do not cross the network. It retries nothing. If a shard
//! fails, the page starts again without it, and the coordinator decides where to read that shard.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use krita_net::memory::UNMETERED_BYTES;
use krita_net::{Lane, MemoryBudget};
use krita_node_failure::Failure;
use krita_node_request::range::position::Position;
use krita_node_request::range::query::Query;
use krita_node_telemetry::events;
use krita_proto::ordering::CollectTree as _;
use krita_proto::routing::{SCAN_ITEMS_MAX, TIMEOUT_MS_MAX};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use crate::query::aggregates::PageGroups;
use crate::query::explain::Reports;
use crate::query::merge::{Level, Merge, NODE_EXAMINED_MAX, Round};
use crate::query::rounds::{Host, PeerRequests, Reads, ShardPart};
use crate::query::service::Prepared;
use crate::transaction::timeout_ms;

/// The most hash ranges in one request.
pub(super) const PARTS_MAX: usize = 1_024;

/// Once a page has made progress, it starts no further round after this time or after a quarter of its timeout.
const READ_TIME_MAX: Duration = Duration::from_millis(250);

pub struct NodeReader<H> {
    runtime: Runtime,
    host: H,
    memory: MemoryBudget,
    peer_requests: PeerRequests,
}

/// A validated request.
struct Request {
    node: u32,
    prepared: Prepared,
    for_shards: v1::Query,
    parts: Vec<v1::QueryPosition>,
    index_id: u64,
    plan: Option<v1::QueryPlan>,
    after: Position,
    until: Position,
    items_max: usize,
    bytes_max: usize,
    examined_max: usize,
    close_at: Instant,
    deadline: Instant,
}

/// Why an attempt has no page.
enum Stopped {
    /// These parts have failed, and the others must be read again.
    Parts(Vec<v1::FailedPart>),
    Request(Failure),
}

impl Request {
    /// Whether the first answer of a shard is the whole response, so that there is nothing to merge.
    fn is_answered_by(&self, page: &v1::ShardPage) -> bool {
        self.parts.len() == 1
            && (page.examined_to.is_empty() || page.items.len() == self.items_max)
            && page.items.iter().all(|item| !item.omitted)
    }
}

impl<H: Host> NodeReader<H> {
    pub fn new(runtime: Runtime, host: H, memory: MemoryBudget) -> Self {
        Self { runtime, host, memory, peer_requests: PeerRequests::new() }
    }

    /// Like [`Self::read`], but fails if other nodes have too many requests in progress.
    pub async fn read_for_peer(&self, node: u32, wire: v1::QueryNode) -> Result<v1::QueryNodeReply, Failure> {
        let _share = self.peer_requests.admit()?;
        self.read(node, wire, None).await
    }

    /// Reads the request's shards. `node` is the number of this node. A coordinator on this core passes what it has
    /// already parsed and planned.
    pub async fn read(
        &self,
        node: u32,
        wire: v1::QueryNode,
        prepared: Option<Prepared>,
    ) -> Result<v1::QueryNodeReply, Failure> {
        let request = self.decode(node, wire, prepared)?;
        let mut cores = request.parts.iter().map(|part| self.host.core_of(node, ShardNumber(part.shard)));
        if cores.next().is_some_and(|first| cores.any(|core| core != first)) {
            tracing::trace!(name: events::CORES_MERGED, parts = request.parts.len(), "merging several cores");
        }
        let mut parts: Vec<u32> = (0..request.parts.len() as u32).collect();
        let mut failed = Vec::new();
        while !parts.is_empty() {
            match self.attempt(&request, &parts).await {
                Ok(reply) => return Ok(v1::QueryNodeReply { failed, ..reply }),
                Err(Stopped::Request(failure)) => return Err(failure),
                Err(Stopped::Parts(more)) => {
                    let removed: BTreeSet<u32> = more.iter().map(|failed| failed.part).collect_tree();
                    parts.retain(|part| !removed.contains(part));
                    failed.extend(more);
                }
            }
        }
        Ok(v1::QueryNodeReply { failed, ..v1::QueryNodeReply::default() })
    }

    fn decode(&self, node: u32, wire: v1::QueryNode, prepared: Option<Prepared>) -> Result<Request, Failure> {
        let has_parts = (1..=PARTS_MAX).contains(&wire.parts.len());
        let Some(for_shards) = wire.query.filter(|_| has_parts) else {
            return Err(Failure::invalid(format!(
                "the request must have a query and 1 to {PARTS_MAX} parts"
            )));
        };
        let prepared = match prepared {
            Some(prepared) => prepared,
            None => Prepared::unplanned(Arc::new(Query::from_wire(&for_shards)?)),
        };
        let direction = prepared.query.direction;
        let after = Position::from_wire(direction, wire.after).unwrap_or(Position::Start);
        let until = Position::from_wire(direction, wire.until).unwrap_or(Position::End);
        if after >= until {
            return Err(Failure::invalid("the request must end after the position at which it starts"));
        }
        let timeout = Duration::from_millis(for_shards.timeout_ms.min(TIMEOUT_MS_MAX).into());
        let now = self.runtime.now();
        Ok(Request {
            node,
            prepared,
            for_shards,
            parts: wire.parts,
            index_id: wire.index_id,
            plan: wire.plan,
            after,
            until,
            items_max: (wire.items_max as usize).clamp(1, SCAN_ITEMS_MAX),
            bytes_max: wire.bytes_max as usize,
            examined_max: (wire.examined_max as usize).clamp(1, NODE_EXAMINED_MAX),
            close_at: now + READ_TIME_MAX.min(timeout / 4),
            deadline: now + timeout,
        })
    }

    /// Merges the parts at these positions of the request. Source n of the merge reads `parts[n - 1]`.
    async fn attempt(&self, request: &Request, parts: &[u32]) -> Result<v1::QueryNodeReply, Stopped> {
        let Request { prepared: Prepared { query, .. }, after, until, .. } = request;
        let shard_counts = parts.iter().map(|_| 1);
        let merge = Merge::new(
            query.direction,
            query.output,
            request.items_max,
            after.clone(),
            Level::Shards,
            shard_counts,
        );
        let mut merge = merge.within(until.clone(), request.bytes_max).for_query(query);
        let mut groups = PageGroups::new(query);
        let (mut reports, mut indexed, mut _held) = (Reports::default(), BTreeSet::new(), None);
        let (mut proofs, mut whole_page) = (Vec::<Option<v1::ReadProof>>::new(), None);
        while let Some(round) = merge.next_round() {
            let (mut failed, is_first) = (Vec::new(), proofs.is_empty());
            // Only one round starts in this task, because further rounds must yield to other tasks.
            let starts_at_once = is_first && parts.len() == request.parts.len();
            let prepared = &Prepared { starts_at_once, ..request.prepared.clone() };
            for (source, result) in self.send(request, parts, &round, &reports, prepared).await {
                let part = parts[source as usize - 1];
                match result {
                    Ok(mut page) => {
                        reports.record(part as usize, page.report.take());
                        indexed.extend(page.used_index.then_some(part));
                        proofs.push(page.proof.take());
                        if is_first && request.is_answered_by(&page) {
                            whole_page = Some(page);
                        } else {
                            merge.receive(source, &round.until, page).map_err(Stopped::Request)?;
                        }
                    }
                    Err(failure) => failed.push(v1::FailedPart { part, error: Some(failure.to_wire()) }),
                }
            }
            if !failed.is_empty() {
                return Err(Stopped::Parts(failed));
            }
            if whole_page.is_some() {
                break;
            }
            merge.advance();
            groups.absorb(&mut merge).map_err(Stopped::Request)?;
            let is_lost = proofs.iter().flatten().any(|proof| proof.unsettled);
            if is_lost
                || self.runtime.now() >= request.close_at
                || merge.examined_per_shard() >= request.examined_max
            {
                merge.close();
            }
            let bytes = merge.held_bytes() + groups.bytes();
            _held = (bytes > UNMETERED_BYTES).then(|| self.memory.charge(Lane::Scans, bytes));
        }
        let scanned = parts.iter().copied().filter(|part| request.index_id != 0 && !indexed.contains(part));
        let merged = || v1::ShardPage { aggregates: groups.to_partial(), ..merge.into_part() };
        Ok(v1::QueryNodeReply {
            page: Some(whole_page.unwrap_or_else(merged)),
            proofs: proofs.into_iter().collect::<Option<_>>().unwrap_or_default(),
            failed: Vec::new(),
            scanned: scanned.collect(),
            reports: reports.into_wire(request.parts.len()),
        })
    }

    async fn send(
        &self,
        request: &Request,
        parts: &[u32],
        round: &Round,
        reports: &Reports,
        prepared: &Prepared,
    ) -> Vec<(u32, Result<v1::ShardPage, Failure>)> {
        let part = |(source, after): &(u32, Position)| {
            let number = parts[*source as usize - 1] as usize;
            let part = request.parts[number].clone();
            let budget = reports.budget(number).or(part.budget);
            let position = v1::QueryPosition { after: after.to_wire(), budget, ..part };
            ShardPart { source: *source, node: request.node, position }
        };
        // A shard may use up its timeout, and must leave enough time to read the others again without it.
        let left = request.deadline.since(self.runtime.now());
        let timeout_ms = timeout_ms(left * 7 / 8);
        let query = v1::Query { timeout_ms, ..request.for_shards.clone() };
        let limit = Duration::from_millis(u64::from(timeout_ms) + 1) + left / 16;
        let reads = Reads { round, query, index_id: request.index_id, plan: request.plan.clone(), limit };
        reads.send(&self.host, round.sources.iter().map(part).collect(), prepared).await
    }
}
