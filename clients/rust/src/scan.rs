//! A scan over all shards, ordered by key, fetched page by page as it is read.
//!
//! The scan has one part for each shard's hash range. If a shard splits during the scan, its part is replaced by one
//! part per new owner. These parts continue at the first key that has not been returned. A scan inside one hash tag has
//! a single part, the tag's position.
//!
//! If the cluster accepts bundles, the parts are read in rounds, with one request per node.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::keys::prefix_end;
use krita_proto::queue_keys::QueueKey;
use krita_proto::routing::{SCAN_ITEMS_DEFAULT, SCAN_ITEMS_MAX};
use krita_proto::v1;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::cluster::fan_out::Part;
use crate::cluster::outage::inherit_holder;
use crate::cluster::{Cluster, unexpected};
use crate::core::call::CallKind;
use crate::core::merge::{Fetch, Merge, Merged};
use crate::core::message::{Request, Response};
use crate::core::parts::{join_pages, page_in};
use crate::core::topology::Topology;
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::random::unpredictable;
use crate::snapshot::PinnedViews;
use crate::types::{ScanItem, ScanOptions, ShardVersion};

/// The default page sizes without and with values. At most two pages per shard are in memory.
const PAGE_KEYS: u32 = 512;
const PAGE_VALUES: u32 = 64;

/// The maximum number of concurrent page requests, without bundles.
const FETCHES_IN_FLIGHT_MAX: usize = 64;

/// A scan in progress. Dropping it releases its resources on the servers.
pub struct Scan {
    cluster: Arc<Cluster>,
    options: ScanOptions,
    /// The id under which the shards pin the scan's views. It is 0 if one page per shard is enough, or if the scan
    /// reads a snapshot.
    scan_id: u64,
    slice_count: u32,
    /// Whether pages share bundles. A scan inside one hash tag reads only one shard.
    has_bundles: bool,
    /// How many parts of the scan may have returned stale items, counted when the scan ended.
    stale_parts: usize,
    /// A cache of the versions by slice. Each new page resets it.
    versions: OnceLock<BTreeMap<u32, ShardVersion>>,
    /// The runtime that releases the pinned views when the scan is dropped.
    runtime: Option<Handle>,
    /// Created by the first call of `next`, so that starting a scan needs no shard map.
    merge: Option<Merge>,
    fetching: JoinSet<(u32, Result<v1::ScanReply>)>,
    waiting: Vec<Fetch>,
    returned: u64,
    has_ended: bool,
    /// Set for a typed scan.
    skips_queues: bool,
    /// The snapshot to read, or `None` for the current data.
    snapshot: Option<Arc<PinnedViews>>,
    /// The cluster's id when the scan began.
    cluster_id: Option<Bytes>,
}

impl Scan {
    pub(crate) fn new(cluster: Arc<Cluster>, options: ScanOptions) -> Self {
        Self {
            cluster,
            options,
            scan_id: 0,
            slice_count: 0,
            has_bundles: false,
            stale_parts: 0,
            versions: OnceLock::new(),
            runtime: None,
            merge: None,
            fetching: JoinSet::new(),
            waiting: Vec::new(),
            returned: 0,
            has_ended: false,
            skips_queues: false,
            snapshot: None,
            cluster_id: None,
        }
    }

    pub(crate) fn of_snapshot(cluster: Arc<Cluster>, options: ScanOptions, pinned: Arc<PinnedViews>) -> Self {
        let mut scan = Self::new(cluster, options);
        scan.snapshot = Some(pinned);
        scan
    }

    pub(crate) fn without_queues(mut self) -> Self {
        self.skips_queues = true;
        self
    }

    /// Returns the next item in key order, or `None` at the end. An error ends the scan; to resume, start a new scan at
    /// the last key plus a zero byte. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<ScanItem>> {
        Some(self.next_record().await?.map(|(key, record)| record.into_item(key)))
    }

    /// Like [`Scan::next`], but returns a key and its record, which has the deadline.
    pub async fn next_record(&mut self) -> Option<Result<(Bytes, Record)>> {
        if self.has_ended || self.options.limit.is_some_and(|limit| self.returned >= limit) {
            self.stop();
            return None;
        }
        match self.advance().await {
            Ok(Some(item)) => {
                self.returned += 1;
                Some(Ok(Record::of_item(item)))
            }
            Ok(None) => {
                self.stop();
                None
            }
            Err(error) => {
                self.stop();
                Some(Err(error))
            }
        }
    }

    /// Returns the log position at which each ring part is being read, if its shard has responded. Pages are
    /// prefetched, so an entry may describe items that [`Scan::next`] has not returned yet: it applies from the key
    /// [`ShardVersion::start`].
    ///
    /// If no entry has [`is_newer`](ShardVersion::is_newer) set, each shard's items come from one consistent snapshot
    /// of that shard.
    pub fn versions(&self) -> &BTreeMap<u32, ShardVersion> {
        let of_merge = |merge: &Merge| merge.slice_versions(self.slice_count);
        self.versions.get_or_init(|| self.merge.as_ref().map(of_merge).unwrap_or_default())
    }

    /// Returns the number of shards whose items may be stale, because no quorum confirmed the read.
    pub fn stale_shard_count(&self) -> usize {
        let of_merge = |merge: &Merge| merge.versions().values().filter(|version| version.is_stale).count();
        self.merge.as_ref().map_or(self.stale_parts, of_merge)
    }

    fn stop(&mut self) {
        self.has_ended = true;
        self.end_merge();
    }

    fn end_merge(&mut self) {
        self.stale_parts = self.stale_shard_count();
        self.fetching = JoinSet::new();
        self.waiting.clear();
        let Some(merge) = self.merge.take() else { return };
        self.versions = merge.slice_versions(self.slice_count).into();
        let Some(runtime) = self.runtime.as_ref().filter(|_| self.scan_id != 0) else { return };
        let consistency = self.options.consistency.to_wire();
        let request = v1::Scan { scan_id: self.scan_id, release: true, consistency, ..v1::Scan::default() };
        let open = merge.open_shards().into_iter().map(|part| merge.hash_range(part));
        let requests: Vec<v1::Scan> = open.map(|range| page_in(range, self.slice_count, &request)).collect();
        if !requests.is_empty() {
            runtime.spawn(release(self.cluster.clone(), requests, self.options.timeout));
        }
    }

    async fn advance(&mut self) -> Result<Option<v1::ScanItem>> {
        self.snapshot.as_deref().map_or(Ok(()), PinnedViews::check_open)?;
        loop {
            if self.merge.is_none() {
                self.begin(self.returned > 0).await?;
            }
            let Some(item) = self.next_merged().await? else { return Ok(None) };
            let Some(job) = self.skips_queues.then(|| QueueKey::parse(&item.key)).flatten() else {
                return Ok(Some(item));
            };
            // A partition can have millions of jobs, so start again after it.
            self.options.start = prefix_end(job.prefix);
            if !self.options.end.is_empty() && self.options.end <= self.options.start {
                return Ok(None);
            }
            self.end_merge();
        }
    }

    /// Plans the scan. The shards pin their views until it ends, with `must_pin` or if it may need several pages.
    async fn begin(&mut self, must_pin: bool) -> Result<()> {
        let mut call = self.cluster.call(CallKind::Read, self.options.timeout);
        let known = |topology: &Topology| (topology.ring().clone(), topology.cluster_id().clone());
        let (ring, cluster_id) = self.cluster.with_topology(&mut call, known).await?;
        (self.cluster_id, self.versions) = (Some(cluster_id), OnceLock::new());
        let placement = self.snapshot.as_ref().map_or(ring.placement(), |pinned| pinned.placement());
        let positions = placement.positions(&self.options.start, &self.options.end);
        let is_inside_tag = positions.width() == 1;
        self.has_bundles = !is_inside_tag;
        if is_inside_tag && self.options.page_items == 0 {
            // The default is small only because a page of every shard is in memory.
            self.options.page_items = SCAN_ITEMS_DEFAULT as u32;
        }
        let start = &self.options.start;
        if let Some(pinned) = &self.snapshot {
            pinned.views.check_readable(positions)?;
            let parts: Vec<_> = pinned.views.parts_in(positions).collect();
            let versions: Vec<u64> = parts.iter().map(|part| part.version).collect();
            let merge = Merge::of_parts(parts.iter().map(|part| part.hash_range), start);
            (self.merge, self.slice_count) =
                (Some(merge.as_of(&versions, start)), pinned.views.slice_count());
            return Ok(());
        }
        let is_one_page =
            self.options.limit.is_some_and(|limit| limit <= u64::from(items_max(&self.options)));
        self.scan_id = if must_pin || !is_one_page { unpredictable()? } else { 0 };
        self.slice_count = ring.slice_count();
        self.merge = Some(Merge::of_parts(ring.parts(positions).map(|(_, range)| range), start));
        self.runtime = Handle::try_current().ok();
        Ok(())
    }

    async fn next_merged(&mut self) -> Result<Option<v1::ScanItem>> {
        loop {
            let is_one_page = self.is_one_page();
            let Some(merge) = &mut self.merge else { return Ok(None) };
            let merged = merge.next_item();
            if merged == Merged::End {
                return Ok(None);
            }
            if !is_one_page || merged == Merged::Waiting {
                self.waiting.extend(if self.has_bundles && !is_one_page {
                    merge.round_of_fetches()
                } else {
                    merge.fetches()
                });
            }
            self.start_fetches();
            match merged {
                Merged::Item(item) => return Ok(Some(item)),
                Merged::Waiting | Merged::End => self.take_page().await?,
            }
        }
    }

    /// Whether the first page of each shard is enough, so that nothing is pinned or prefetched.
    fn is_one_page(&self) -> bool {
        self.scan_id == 0 && self.snapshot.is_none()
    }

    fn start_fetches(&mut self) {
        let Some(merge) = &self.merge else { return };
        let (mut bundled_parts, mut bundled) = (Vec::new(), Vec::new());
        while (self.has_bundles || self.fetching.len() < FETCHES_IN_FLIGHT_MAX)
            && let Some(Fetch { shard: part, start, applied_index }) = self.waiting.pop()
        {
            let page = v1::Scan {
                start,
                items_max: items_max(&self.options),
                end: self.options.end.clone(),
                keys_only: self.options.keys_only,
                scan_id: self.scan_id,
                applied_index,
                keep: self.snapshot.is_some(),
                consistency: self.options.consistency.to_wire(),
                ..v1::Scan::default()
            };
            let (cluster, timeout) = (self.cluster.clone(), self.options.timeout);
            let requests = match &self.snapshot {
                Some(pinned) => pinned.views.requests(merge.hash_range(part), &page),
                None => vec![page_in(merge.hash_range(part), self.slice_count, &page)],
            };
            if self.has_bundles && requests.len() == 1 {
                bundled_parts.push(part);
                bundled.extend(parts_of(&cluster, requests, timeout));
            } else {
                let fetch = async move { (part, read_pages(&cluster, requests, timeout).await) };
                self.fetching.spawn(self.cluster.options.trace_source.inherit(inherit_holder(fetch)));
            }
        }
        if bundled.is_empty() {
            return;
        }
        // A scan of one page per shard needs no key beyond its limit, so the nodes can leave those out.
        let keys_max = self.options.limit.filter(|_| self.is_one_page()).map_or(0, |limit| limit as u32);
        for (part, response) in bundled_parts.into_iter().zip(self.cluster.start_parts(bundled, keys_max)) {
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
        let may_restart = self.is_one_page() && self.returned == 0;
        let merge = self.merge.as_mut().expect("a running scan merges");
        let reply = match reply {
            Err(error) if error.code() == ErrorCode::RangeMoved && self.snapshot.is_none() => {
                let is_replanned = self.cluster.ring().is_some_and(|ring| merge.replan(part, &ring));
                return if is_replanned { Ok(()) } else { Err(error) };
            }
            reply => reply?,
        };
        let is_short =
            reply.more && self.options.limit.is_none_or(|limit| (reply.items.len() as u64) < limit);
        if may_restart && is_short {
            // Large values have ended the page early. Restart with pinned views, because all pages must come from the
            // same view.
            (self.merge, self.fetching) = (None, JoinSet::new());
            self.waiting.clear();
            return self.begin(true).await;
        }
        merge.page(part, reply).map_err(|error| Error::new(ErrorCode::Internal, error.to_string()))
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns the number of items to request per page.
fn items_max(options: &ScanOptions) -> u32 {
    let items = match options.page_items {
        0 if options.keys_only => PAGE_KEYS,
        0 => PAGE_VALUES,
        requested => requested.min(SCAN_ITEMS_MAX as u32),
    };
    options.limit.map_or(items, |limit| limit.clamp(1, items.into()) as u32)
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

/// Releases pinned views. If a release request fails, its view expires later.
pub(crate) async fn release(cluster: Arc<Cluster>, requests: Vec<v1::Scan>, timeout: Option<Duration>) {
    send_all(&cluster, requests, timeout).await;
}

/// Sends the requests in bundles.
async fn send_all(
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
