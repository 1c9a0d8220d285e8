//! A scan over all shards, ordered by key, fetched page by page as it is read.
//!
//! By default it shows one point in time: [`first_round`] either proves a short scan, or opens a snapshot from which
//! all pages are read. Other consistency levels read each page from the current data, and pin nothing.
//!
//! The scan has one part for each shard's hash range, or only the tag's position if it is inside one hash tag. The
//! parts are read in rounds, with one request per node. If a shard splits during a scan of the current data, its part
//! is replaced by one part per new owner. These parts continue at the first key that has not been returned.

mod first_round;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::keys::prefix_end;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue_keys::QueueKey;
use krita_proto::ring::{HashRange, Ring};
use krita_proto::routing::{SCAN_ITEMS_DEFAULT, SCAN_ITEMS_MAX};
use krita_proto::v1;
use tokio::task::JoinSet;

use self::first_round::Outcome;
use crate::cluster::fan_out::Part;
use crate::cluster::outage::inherit_holder;
use crate::cluster::{Cluster, unexpected};
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::lifetime::joined;
use crate::protocol::call::CallKind;
use crate::protocol::merge::{Fetch, Merge, Merged};
use crate::protocol::message::{Request, Response};
use crate::protocol::parts::{join_pages, page_in};
use crate::snapshot::{PinnedViews, name_opt_out};
use crate::types::{Consistency, ScanItem, ScanOptions, ShardVersion};

/// The default number of items in the pages of all shards together, and the bounds for each page. At most two pages
/// per shard are in memory.
const ROUND_ITEMS: u64 = 2_048;
const PAGE_ITEMS_MIN: u64 = 64;
const PAGE_ITEMS_MAX: u64 = 512;

/// A scan in progress. Dropping it releases its resources on the servers.
pub struct Scan {
    cluster: Arc<Cluster>,
    selection: Selection,
    slice_count: u32,
    /// How many parts of the scan may have returned stale items, counted when the scan ended.
    stale_parts: usize,
    /// A cache of the versions by shard. Each new page resets it.
    versions: OnceLock<BTreeMap<u32, ShardVersion>>,
    /// Created by the first call of `next`, so that starting a scan needs no shard map.
    merge: Option<Merge>,
    /// At most one task. It outlives a canceled call of `next`.
    first_round: JoinSet<Result<Outcome>>,
    /// What is left of a proved first round.
    proved: VecDeque<v1::ScanItem>,
    fetching: JoinSet<(u32, Result<v1::ScanReply>)>,
    returned: u64,
    has_ended: bool,
    /// The snapshot to read, or `None` for the current data.
    snapshot: Option<Arc<PinnedViews>>,
    /// The scan has opened `snapshot` itself.
    owns_snapshot: bool,
    /// The cluster's id when the scan began.
    cluster_id: Option<Bytes>,
}

/// What a scan reads.
#[derive(Clone)]
struct Selection {
    options: ScanOptions,
    /// Set for a typed scan.
    skips_queues: bool,
}

impl Scan {
    pub(crate) fn new(cluster: Arc<Cluster>, options: ScanOptions) -> Self {
        Self {
            cluster,
            selection: Selection { options, skips_queues: false },
            slice_count: 0,
            stale_parts: 0,
            versions: OnceLock::new(),
            merge: None,
            first_round: JoinSet::new(),
            proved: VecDeque::new(),
            fetching: JoinSet::new(),
            returned: 0,
            has_ended: false,
            snapshot: None,
            owns_snapshot: false,
            cluster_id: None,
        }
    }

    pub(crate) fn of_snapshot(cluster: Arc<Cluster>, options: ScanOptions, pinned: Arc<PinnedViews>) -> Self {
        Self { snapshot: Some(pinned), ..Self::new(cluster, options) }
    }

    /// Omits the keys of queues, as a typed scan does.
    #[doc(hidden)]
    #[must_use]
    pub fn without_queues(mut self) -> Self {
        self.selection.skips_queues = true;
        self
    }

    /// Returns the next item in key order, or `None` at the end. An error ends the scan. A new scan can start at the
    /// last key plus a zero byte, but it reads a later point in time. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<ScanItem>> {
        Some(self.next_record().await?.map(|(key, record)| record.into_item(key)))
    }

    /// Like [`Scan::next`], but returns a key and its record, which has the deadline.
    pub async fn next_record(&mut self) -> Option<Result<(Bytes, Record)>> {
        if self.has_ended || self.is_at_limit() {
            return None;
        }
        let item = self.advance().await.transpose();
        self.returned += 1;
        if self.is_at_limit() || !matches!(item, Some(Ok(_))) {
            self.has_ended = true;
            self.end_merge();
            self.snapshot = None;
        }
        let explain = |error| if self.owns_snapshot { name_opt_out(error) } else { error };
        Some(item?.map(Record::of_item).map_err(explain))
    }

    /// Extends the life of the scan's snapshot, for a caller that is working through items that it has buffered.
    #[doc(hidden)]
    pub fn keep_alive(&self) {
        if let Some(pinned) = &self.snapshot {
            pinned.keep_alive();
        }
    }

    /// Returns the log position at which each shard is being read, if it has responded. Pages are prefetched, so an
    /// entry may describe items that [`Scan::next`] has not returned yet: it applies from the key
    /// [`ShardVersion::start`].
    pub fn versions(&self) -> &BTreeMap<u32, ShardVersion> {
        self.versions.get_or_init(|| {
            let known = self.merge.as_ref().zip(self.cluster.ring());
            known.map(|(merge, ring)| merge.shard_versions(&ring)).unwrap_or_default()
        })
    }

    /// Returns the number of shards whose items may be stale, because no quorum confirmed the read.
    pub fn stale_shard_count(&self) -> usize {
        let of_merge = |merge: &Merge| merge.versions().values().filter(|version| version.is_stale).count();
        self.merge.as_ref().map_or(self.stale_parts, of_merge)
    }

    fn is_at_limit(&self) -> bool {
        self.selection.options.limit.is_some_and(|limit| self.returned >= limit)
    }

    fn end_merge(&mut self) {
        self.stale_parts = self.stale_shard_count();
        self.fetching = JoinSet::new();
        if let Some((merge, ring)) = self.merge.take().zip(self.cluster.ring()) {
            self.versions = merge.shard_versions(&ring).into();
        }
    }

    async fn advance(&mut self) -> Result<Option<v1::ScanItem>> {
        self.snapshot.as_deref().map_or(Ok(()), PinnedViews::check_open)?;
        self.keep_alive();
        loop {
            if self.merge.is_none() {
                Box::pin(self.begin()).await?;
            }
            // After the last proved item, the scan is at its limit or the merge is at its end.
            if let Some(item) = self.proved.pop_front() {
                return Ok(Some(item));
            }
            let Some(item) = self.next_merged().await? else { return Ok(None) };
            let Selection { options, skips_queues } = &mut self.selection;
            let Some(job) = skips_queues.then(|| QueueKey::parse(&item.key)).flatten() else {
                return Ok(Some(item));
            };
            // A partition can have millions of jobs, so start again after it, on the same snapshot.
            options.start = prefix_end(job.prefix);
            if !options.end.is_empty() && options.end <= options.start {
                return Ok(None);
            }
            self.end_merge();
        }
    }

    /// Creates the merge.
    async fn begin(&mut self) -> Result<()> {
        let ring = self.selection.ring(&self.cluster).await?;
        (self.cluster_id, self.slice_count) = (self.cluster.id(), ring.slice_count());
        if self.snapshot.is_none() && self.selection.options.consistency.needs_one_instant() {
            if self.first_round.is_empty() {
                let round = first_round::run(self.cluster.clone(), self.selection.clone());
                self.first_round.spawn(self.cluster.options.trace_source.inherit(inherit_holder(round)));
            }
            let consistency = &mut self.selection.options.consistency;
            match joined(self.first_round.join_next().await.expect("the task was started"))? {
                Outcome::Proved(merge, items) => (self.merge, self.proved) = (Some(merge), items),
                Outcome::Stale(merge) => (self.merge, *consistency) = (merge, Consistency::Any),
                Outcome::Snapshot(pinned) => {
                    // Only the nodes that pin the views can serve the scan.
                    *consistency = Consistency::Linearizable;
                    (self.snapshot, self.owns_snapshot) = (Some(pinned), true);
                }
            }
        }
        self.versions = OnceLock::new();
        let (selection, start) = (&self.selection, &self.selection.options.start);
        if let Some(pinned) = &self.snapshot {
            let positions = selection.positions(pinned.placement());
            pinned.views.check_readable(positions)?;
            let parts = pinned.views.parts_in(positions).map(|part| part.hash_range);
            self.merge = Some(Merge::of_parts(parts, start));
        } else if self.merge.is_none() {
            let parts = ring.parts(selection.positions(ring.placement())).map(|(_, range)| range);
            self.merge = Some(Merge::of_parts(parts, start));
        }
        Ok(())
    }

    async fn next_merged(&mut self) -> Result<Option<v1::ScanItem>> {
        loop {
            let merge = self.merge.as_mut().expect("a running scan merges");
            let merged = merge.next_item();
            // If one page per shard is probably enough, prefetching would be wasted.
            let is_one_page = self.selection.is_one_page(merge.part_count());
            let fetches = match merged {
                Merged::End => {
                    let parts = merge.part_count();
                    if self.owns_snapshot
                        && self.returned > u64::from(self.selection.items_max(parts)) * parts as u64
                    {
                        self.cluster.record_long(&self.selection.options);
                    }
                    return Ok(None);
                }
                Merged::Item(_) if is_one_page => Vec::new(),
                Merged::Item(_) | Merged::Waiting => merge.round_of_fetches(),
            };
            self.start_fetches(&fetches);
            match merged {
                Merged::Item(item) => return Ok(Some(item)),
                Merged::Waiting | Merged::End => self.take_page().await?,
            }
        }
    }

    fn start_fetches(&mut self, fetches: &[Fetch]) {
        let Some(merge) = self.merge.as_ref().filter(|_| !fetches.is_empty()) else { return };
        let mut requests = Vec::new();
        for Fetch { shard: part, start } in fetches {
            let (range, page) =
                (merge.hash_range(*part), self.selection.page(start.clone(), merge.part_count()));
            match &self.snapshot {
                Some(pinned) => {
                    requests.extend(pinned.views.requests(range, &v1::Scan { keep: true, ..page }))
                }
                None => requests.push(page_in(range, self.slice_count, &page)),
            }
        }
        assert_eq!(requests.len(), fetches.len(), "each part of a snapshot's scan lies in one view");
        let parts = parts_of(&self.cluster, requests, self.selection.options.timeout);
        let responses = self.cluster.start_parts(parts, self.selection.keys_max(merge.part_count()));
        for (part, response) in fetches.iter().map(|fetch| fetch.shard).zip(responses) {
            let fetch = async move { (part, page_of(response.await)) };
            self.fetching.spawn(self.cluster.options.trace_source.inherit(inherit_holder(fetch)));
        }
    }

    async fn take_page(&mut self) -> Result<()> {
        let Some(fetched) = self.fetching.join_next().await else {
            return Err(Error::new(
                ErrorCode::Internal,
                "the scan is waiting for a page that was never requested",
            ));
        };
        let (part, reply) = fetched.unwrap_or_else(|failure| std::panic::resume_unwind(failure.into_panic()));
        if self.cluster.id() != self.cluster_id {
            let message = "the cluster was replaced during the scan: restart the scan";
            return Err(Error::new(ErrorCode::Unavailable, message));
        }
        self.versions = OnceLock::new();
        let merge = self.merge.as_mut().expect("a running scan merges");
        match reply {
            Err(error) if error.code() == ErrorCode::RangeMoved && self.snapshot.is_none() => {
                let is_replanned = self.cluster.ring().is_some_and(|ring| merge.replan(part, &ring));
                if is_replanned { Ok(()) } else { Err(error) }
            }
            reply => add_page(merge, part, reply?),
        }
    }
}

impl Selection {
    async fn ring(&self, cluster: &Cluster) -> Result<Arc<Ring>> {
        let mut call = cluster.call(CallKind::Read, self.options.timeout);
        cluster.with_topology(&mut call, |topology| topology.ring().clone()).await
    }

    fn positions(&self, placement: KeyPlacement) -> HashRange {
        placement.positions(&self.options.start, &self.options.end)
    }

    /// The request for a page of one of `parts` parts.
    fn page(&self, start: Bytes, parts: usize) -> v1::Scan {
        v1::Scan {
            start,
            end: self.options.end.clone(),
            items_max: self.items_max(parts),
            keys_only: self.options.keys_only,
            consistency: self.options.consistency.to_wire(),
            ..v1::Scan::default()
        }
    }

    fn items_max(&self, parts: usize) -> u32 {
        let limit = self.options.limit.unwrap_or(u64::MAX);
        let items = match self.options.page_items {
            0 if parts <= 1 => SCAN_ITEMS_DEFAULT as u64,
            0 if self.options.keys_only => PAGE_ITEMS_MAX,
            // Keys are hashed, so twice a shard's share of the limit is nearly always enough.
            0 => (ROUND_ITEMS.min(limit.saturating_mul(2)) / parts as u64)
                .clamp(PAGE_ITEMS_MIN, PAGE_ITEMS_MAX),
            requested => u64::from(requested).min(SCAN_ITEMS_MAX as u64),
        };
        limit.clamp(1, items) as u32
    }

    /// Whether a single shard's page can reach the limit. Skipped keys do not count toward it.
    fn is_one_page(&self, parts: usize) -> bool {
        !self.skips_queues
            && self.options.limit.is_some_and(|limit| limit <= u64::from(self.items_max(parts)))
    }

    /// The number of keys after which a node may omit the rest of a bundle's pages, or 0.
    fn keys_max(&self, parts: usize) -> u32 {
        if self.is_one_page(parts) { self.items_max(parts) } else { 0 }
    }
}

fn add_page(merge: &mut Merge, part: u32, page: v1::ScanReply) -> Result<()> {
    merge.page(part, page).map_err(|error| Error::new(ErrorCode::Internal, error.to_string()))
}

/// Reads pages of disjoint hash ranges that have the same start key, and joins them.
pub(crate) async fn read_pages(
    cluster: &Arc<Cluster>,
    mut requests: Vec<v1::Scan>,
    timeout: Option<Duration>,
) -> Result<v1::ScanReply> {
    if requests.len() == 1 {
        return send(cluster.clone(), requests.remove(0), timeout).await;
    }
    let pages = send_all(cluster, requests, timeout).await;
    pages.into_iter().collect::<Result<Vec<_>>>().map(join_pages)
}

/// Sends the requests in bundles.
pub(crate) async fn send_all(
    cluster: &Arc<Cluster>,
    requests: Vec<v1::Scan>,
    timeout: Option<Duration>,
) -> Vec<Result<v1::ScanReply>> {
    cluster.run_parts(parts_of(cluster, requests, timeout)).await.into_iter().map(page_of).collect()
}

async fn send(cluster: Arc<Cluster>, request: v1::Scan, timeout: Option<Duration>) -> Result<v1::ScanReply> {
    let call = cluster.call(CallKind::Read, timeout);
    page_of(cluster.run(call, CallKind::Read, request.shard, Request::Scan(request)).await)
}

fn parts_of(cluster: &Cluster, requests: Vec<v1::Scan>, timeout: Option<Duration>) -> Vec<Part> {
    let part = |request: v1::Scan| Part {
        call: cluster.call(CallKind::Read, timeout),
        slice: request.shard,
        request: Request::Scan(request),
    };
    requests.into_iter().map(part).collect()
}

fn page_of(response: Result<Response>) -> Result<v1::ScanReply> {
    match response? {
        Response::Scan(reply) => Ok(reply),
        other => Err(unexpected(&other)),
    }
}
