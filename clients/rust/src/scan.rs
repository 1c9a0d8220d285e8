//! A scan over all shards, ordered by key, fetched page by page as it is read.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::routing::SCAN_ITEMS_MAX;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, in_parallel, unexpected};
use crate::core::call::CallKind;
use crate::core::merge::{Fetch, Merge, Merged};
use crate::core::message::{Request, Response};
use crate::core::topology::Topology;
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::random::unpredictable;
use crate::snapshot::Held;
use crate::types::{ScanItem, ScanOptions, ShardVersion};
use crate::v1;

/// Items of one page where the caller names no number: two pages per shard are in memory at most.
const PAGE_KEYS: u32 = 512;
const PAGE_VALUES: u32 = 64;

/// Pages that are on their way at once.
const FETCHES_AT_ONCE: usize = 64;

/// Shards that are told at once that a scan has ended.
const RELEASES_AT_ONCE: usize = 32;

/// A scan in progress. Dropping it releases its resources on the servers.
pub struct Scan {
    cluster: Arc<Cluster>,
    options: ScanOptions,
    /// By which name the shards hold what it sees; 0 = none needs to: one page of each is enough.
    scan_id: u64,
    /// What was known of the shards' versions when it ended.
    versions: BTreeMap<u32, ShardVersion>,
    /// Where it runs, for what is left to do when it is dropped.
    runtime: Option<Handle>,
    /// Made by the first `next`: only then the number of shards must be known.
    merge: Option<Merge>,
    fetching: JoinSet<(u32, Result<v1::ScanReply>)>,
    waiting: Vec<Fetch>,
    returned: u64,
    has_ended: bool,
    /// What it reads; `None` = the shards as they are.
    snapshot: Option<Arc<Held>>,
    /// Of which cluster the shards are.
    cluster_id: Option<Bytes>,
}

impl Scan {
    pub(crate) fn new(cluster: Arc<Cluster>, options: ScanOptions) -> Self {
        Self {
            cluster,
            options,
            scan_id: 0,
            versions: BTreeMap::new(),
            runtime: None,
            merge: None,
            fetching: JoinSet::new(),
            waiting: Vec::new(),
            returned: 0,
            has_ended: false,
            snapshot: None,
            cluster_id: None,
        }
    }

    pub(crate) fn of_snapshot(cluster: Arc<Cluster>, options: ScanOptions, held: Arc<Held>) -> Self {
        let mut scan = Self::new(cluster, options);
        (scan.scan_id, scan.snapshot) = (held.scan_id, Some(held));
        scan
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

    /// Returns the log position at which each shard is being read, for the shards that have responded. Pages are
    /// prefetched, so an entry may describe items that [`Scan::next`] has not returned yet: it applies from the key
    /// [`ShardVersion::start`].
    ///
    /// If no entry has [`is_newer`](ShardVersion::is_newer) set, each shard's items come from one consistent snapshot
    /// of that shard.
    pub fn versions(&self) -> &BTreeMap<u32, ShardVersion> {
        self.merge.as_ref().map_or(&self.versions, Merge::versions)
    }

    fn stop(&mut self) {
        self.has_ended = true;
        self.fetching.abort_all();
        self.waiting.clear();
        let Some(merge) = self.merge.take() else { return };
        self.versions = merge.versions().clone();
        let open = merge.open_shards();
        if self.scan_id == 0 || open.is_empty() || self.snapshot.is_some() {
            return;
        }
        if let Some(runtime) = &self.runtime {
            runtime.spawn(release(self.cluster.clone(), self.scan_id, self.options.clone(), open));
        }
    }

    async fn advance(&mut self) -> Result<Option<v1::ScanItem>> {
        if self.merge.is_none() {
            let is_one_page =
                self.options.limit.is_some_and(|limit| limit <= u64::from(items_max(&self.options)));
            self.begin(!is_one_page).await?;
        }
        self.go_on().await
    }

    /// `is_held`: the shards hold what it sees until it has ended.
    async fn begin(&mut self, is_held: bool) -> Result<()> {
        let mut call = self.cluster.call(CallKind::Read, self.options.timeout);
        let known = |topology: &Topology| (topology.shard_count(), topology.cluster_id().clone());
        let (shards, cluster_id) = self.cluster.with_topology(&mut call, known).await?;
        self.cluster_id = Some(cluster_id);
        let start = &self.options.start;
        let merge = Merge::new(shards, start);
        if let Some(held) = &self.snapshot {
            self.merge = Some(merge.as_of(&held.applied, start));
            return Ok(());
        }
        self.scan_id = if is_held { unpredictable()? } else { 0 };
        self.merge = Some(merge);
        self.runtime = Handle::try_current().ok();
        Ok(())
    }

    async fn go_on(&mut self) -> Result<Option<v1::ScanItem>> {
        loop {
            let Some(merge) = &mut self.merge else { return Ok(None) };
            let merged = merge.next_item();
            if merged == Merged::End {
                return Ok(None);
            }
            self.waiting.extend(merge.fetches());
            self.start_fetches();
            match merged {
                Merged::Item(item) => return Ok(Some(item)),
                Merged::Waiting | Merged::End => self.take_page().await?,
            }
        }
    }

    fn start_fetches(&mut self) {
        while self.fetching.len() < FETCHES_AT_ONCE
            && let Some(fetch) = self.waiting.pop()
        {
            let (cluster, options, scan_id) = (self.cluster.clone(), self.options.clone(), self.scan_id);
            let held_by = self.snapshot.as_ref().map(|held| held.held_by(fetch.shard));
            self.fetching.spawn(fetch_page(cluster, options, scan_id, held_by, fetch));
        }
    }

    async fn take_page(&mut self) -> Result<()> {
        let Some(fetched) = self.fetching.join_next().await else {
            return Err(Error::new(
                ErrorCode::Internal,
                "the scan is waiting for a page that was never requested",
            ));
        };
        let (shard, reply) =
            fetched.unwrap_or_else(|failure| std::panic::resume_unwind(failure.into_panic()));
        let reply = reply?;
        if self.cluster.id() != self.cluster_id {
            let message = "the cluster was re-created during the scan: restart the scan";
            return Err(Error::new(ErrorCode::Unavailable, message));
        }
        let is_short =
            reply.more && self.options.limit.is_none_or(|limit| (reply.items.len() as u64) < limit);
        if self.scan_id == 0 && self.returned == 0 && is_short {
            // Large values end a page early, and the next one must be as of the same moment.
            (self.merge, self.fetching) = (None, JoinSet::new());
            self.waiting.clear();
            return self.begin(true).await;
        }
        let merge = self.merge.as_mut().expect("a running scan merges");
        merge.page(shard, reply).map_err(|error| Error::new(ErrorCode::Internal, error.to_string()))
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Items of one page of a shard.
fn items_max(options: &ScanOptions) -> u32 {
    match options.page_items {
        0 if options.keys_only => PAGE_KEYS,
        0 => PAGE_VALUES,
        asked => asked.min(SCAN_ITEMS_MAX as u32),
    }
}

async fn fetch_page(
    cluster: Arc<Cluster>,
    options: ScanOptions,
    scan_id: u64,
    held_by: Option<u32>,
    fetch: Fetch,
) -> (u32, Result<v1::ScanReply>) {
    let Fetch { shard, start, applied_index } = fetch;
    let request = Request::Scan(v1::Scan {
        shard,
        start,
        items_max: items_max(&options),
        end: options.end,
        keys_only: options.keys_only,
        scan_id,
        applied_index,
        keep: held_by.is_some(),
        of_moment: held_by.is_some(),
        held_by: held_by.unwrap_or(0),
        consistency: options.consistency.to_wire(),
        ..v1::Scan::default()
    });
    let call = cluster.call(CallKind::Read, options.timeout);
    let reply = match cluster.run(call, CallKind::Read, shard, request).await {
        Ok(Response::Scan(reply)) => Ok(reply),
        Ok(other) => Err(unexpected(&other)),
        Err(error) => Err(error),
    };
    (shard, reply)
}

/// Lets the shards go of what they hold. What is not told goes by itself, later.
pub(crate) async fn release(cluster: Arc<Cluster>, scan_id: u64, options: ScanOptions, shards: Vec<u32>) {
    let (consistency, timeout) = (options.consistency.to_wire(), options.timeout);
    let release = move |cluster: Arc<Cluster>, shard: u32| async move {
        let request = v1::Scan { shard, scan_id, release: true, consistency, ..v1::Scan::default() };
        let call = cluster.call(CallKind::Read, timeout);
        drop(cluster.run(call, CallKind::Read, shard, Request::Scan(request)).await);
    };
    in_parallel(shards, RELEASES_AT_ONCE, release, &cluster).await;
}
