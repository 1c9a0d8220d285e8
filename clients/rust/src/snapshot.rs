//! Consistent, read-only snapshots of all keys, or of a range.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::keys::successor;
use krita_proto::lookups::{LOOKUP_KEYS_MAX, Lookup};
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::{HashRange, slice_at};
use krita_proto::v1::{self, SnapshotCoverage};
use tokio::runtime::Handle;

use crate::client::Client;
use crate::cluster::{Cluster, in_parallel, unexpected};
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::lifetime::{Resource, joined};
use crate::protocol::call::CallKind;
use crate::protocol::message::{Request, Response, check_key};
use crate::protocol::parts::{SnapshotPart, SnapshotViews};
use crate::protocol::topology::Topology;
use crate::scan::{Scan, read_pages, send_all};
use crate::types::{Consistency, Entry, ScanOptions};

/// The maximum number of concurrent pages in one read of many keys.
const LOOKUPS_IN_FLIGHT_MAX: usize = 32;

/// How often a reader touches all views of a snapshot during one lifetime.
const TOUCHES_PER_LIFE: u32 = 10;

/// A consistent, read-only view of the keys; see [`Client::snapshot`]. It is cheap to clone, and is released when the
/// last clone is dropped or its client is closed.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pinned: Arc<PinnedViews>,
    timeout: Option<Duration>,
}

/// The views that the shards pin for a snapshot. Dropping this releases them.
pub(crate) struct PinnedViews {
    cluster: Arc<Cluster>,
    pub(crate) views: SnapshotViews,
    /// Identifies the snapshot in a query.
    reply: v1::MomentReply,
    range: ScanOptions,
    /// The runtime that sends the touches and the release.
    runtime: Handle,
    /// When all views were last touched, by the client's clock.
    touched_at_ms: AtomicU64,
    is_released: AtomicBool,
}

impl std::fmt::Debug for PinnedViews {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PinnedViews").field("parts", &self.views.parts()).finish_non_exhaustive()
    }
}

impl Resource for PinnedViews {
    fn release(&self) {
        if self.is_released.swap(true, Ordering::Relaxed) {
            return;
        }
        // If a request fails, its view expires later.
        let (cluster, requests) = (self.cluster.clone(), self.views.releases());
        let release = async move { drop(send_all(&cluster, requests, None).await) };
        self.cluster.lifetime.spawn_release(&self.runtime, release);
    }
}

impl Drop for PinnedViews {
    fn drop(&mut self) {
        self.release();
    }
}

/// One page of a hash range, for copying a whole snapshot.
#[derive(Clone, PartialEq, Debug)]
pub struct SnapshotPage {
    /// The items in key order. Values that were not requested are marked `omitted`.
    pub items: Vec<v1::ScanItem>,
    /// The first key of the next page, or `None` after the last page.
    pub next: Option<Bytes>,
}

impl Client {
    /// Takes a consistent snapshot of all shards. It includes every write acknowledged before the call, and never part
    /// of a transaction. Taking it delays writes by at most about one network round trip.
    ///
    /// If a shard is unavailable, the snapshot is taken without it; see [`Snapshot::missing_shards`]. A read that needs
    /// that shard fails with [`Error::SnapshotEnded`], and never omits keys.
    ///
    /// The nodes retain overwritten values for the snapshot until five minutes after its last read. It expires earlier
    /// if memory or disk space runs low, a node stops, or a replica moves. Reads then fail with
    /// [`Error::SnapshotEnded`].
    ///
    /// ```no_run
    /// # async fn report(client: &kritaclient::Client) -> kritaclient::Result<()> {
    /// let snapshot = client.snapshot().await?;
    /// let mut accounts = snapshot.scan(kritaclient::ScanOptions::prefix("acct/"));
    /// while let Some(account) = accounts.next().await {
    ///     println!("{:?}", account?);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no shard has a leader, or, below feature version 17, if any shard has none.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        self.snapshot_of(ScanOptions::default()).await
    }

    /// Takes a snapshot of only the range or prefix in `range`, and requires permission to read only that. A range
    /// inside a hash tag needs only that tag's shard, and delays no write.
    ///
    /// # Errors
    /// The same as for [`Client::snapshot`].
    pub async fn snapshot_of(&self, range: ScanOptions) -> Result<Snapshot> {
        self.open_snapshot(range, SnapshotCoverage::Available).await
    }

    /// Like [`Client::snapshot_of`], but waits for unavailable shards. Use it for a backup or an export.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if a shard that the range needs has no leader.
    pub async fn complete_snapshot(&self, range: ScanOptions) -> Result<Snapshot> {
        self.open_snapshot(range, SnapshotCoverage::Range).await
    }

    async fn open_snapshot(&self, range: ScanOptions, coverage: SnapshotCoverage) -> Result<Snapshot> {
        let lifetime = &self.cluster().lifetime;
        let snapshot = lifetime.until_closed(self.take_snapshot(range, coverage)).await?;
        lifetime.register(Arc::<PinnedViews>::downgrade(&snapshot.pinned))?;
        Ok(snapshot)
    }

    /// Takes a snapshot that [`Client::close`] does not release. If the caller is canceled, the snapshot is released
    /// when it arrives.
    pub(crate) async fn take_snapshot(
        &self,
        range: ScanOptions,
        coverage: SnapshotCoverage,
    ) -> Result<Snapshot> {
        let range = ScanOptions { timeout: range.timeout.or(self.timeout()), ..range };
        let pinned = PinnedViews::take(self.cluster().clone(), range, coverage).await?;
        Ok(Snapshot { pinned, timeout: self.timeout() })
    }
}

impl Snapshot {
    /// Returns a handle to the same snapshot with a different timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { pinned: self.pinned.clone(), timeout: Some(timeout) }
    }

    /// How long the snapshot lasts without being read.
    pub fn lifetime(&self) -> Duration {
        Duration::from_millis(self.pinned.reply.life_ms.into())
    }

    /// The snapshot's version: it includes a write if and only if the write's version is at most this. `None` if the
    /// cluster is below feature version 17; each of [`Snapshot::parts`] then has its own version.
    pub fn version(&self) -> Option<u64> {
        Some(self.pinned.reply.version).filter(|version| *version != 0)
    }

    /// The shards that were unavailable when the snapshot was taken. A read fails with [`Error::SnapshotEnded`] if it
    /// needs one of them, or a key that a transaction of one of them was writing.
    pub fn missing_shards(&self) -> Vec<u32> {
        self.parts().iter().filter(|part| part.is_missing).map(|part| part.shard).collect()
    }

    /// Reads a key from the snapshot. Returns `None` if it did not exist.
    ///
    /// # Errors
    /// [`Error::SnapshotEnded`], or [`Error::InvalidRequest`] if the key is outside the snapshot's range.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Entry>> {
        Ok(self.get_record(key).await?.map(Entry::from))
    }

    /// How the snapshot's keys are placed on the ring. It stays the same if the cluster turns on hash tags.
    pub fn placement(&self) -> KeyPlacement {
        self.pinned.placement()
    }

    /// Like [`Snapshot::get`], and also returns the key's deadline. Expiry is checked as of the snapshot.
    pub async fn get_record(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        self.get_records(vec![key.into()]).await.remove(0)
    }

    /// Reads many keys from the snapshot. Returns one result per key, in order.
    pub async fn get_many(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Entry>>> {
        self.get_records(keys).await.into_iter().map(|record| Ok(record?.map(Entry::from))).collect()
    }

    /// Like [`Snapshot::get_many`], and also returns the deadlines.
    pub async fn get_records(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Record>>> {
        self.look_up(&keys).await.into_iter().map(|result| result.map(Record::of_result)).collect()
    }

    /// Returns the state of each key, in order.
    pub(crate) async fn look_up(&self, keys: &[Bytes]) -> Vec<Result<v1::OperationResult>> {
        let (mut results, mut placed) = (Vec::with_capacity(keys.len()), Vec::with_capacity(keys.len()));
        for (position, key) in keys.iter().enumerate() {
            results.push(check_key(key).and_then(|()| {
                let part = self
                    .part_of(key)
                    .ok_or_else(|| Error::invalid("the key is outside the snapshot's range"))?;
                placed.push((part.hash_range, key.clone(), position));
                Ok(v1::OperationResult::default())
            }));
        }
        let snapshot = self.clone();
        let read = move |_: Arc<Cluster>, (range, lookup): (HashRange, Lookup)| {
            snapshot.clone().read_lookup(range, lookup)
        };
        let lookups = Lookup::plan(placed, LOOKUP_KEYS_MAX);
        let found = in_parallel(lookups, LOOKUPS_IN_FLIGHT_MAX, read, &self.pinned.cluster).await;
        for (position, result) in found.into_iter().flatten() {
            results[position] = result;
        }
        results
    }

    /// The view of a key; `None` if the key is outside the snapshot's range.
    pub(crate) fn part_of(&self, key: &Bytes) -> Option<&SnapshotPart> {
        let ScanOptions { start, end, .. } = &self.pinned.range;
        let position = self.placement().position(key);
        let part = self.parts().get(self.parts().partition_point(|part| part.hash_range.last() < position));
        part.filter(|part| {
            part.hash_range.contains(position) && key >= start && (end.is_empty() || key < end)
        })
    }

    async fn read_lookup(
        self,
        range: HashRange,
        mut lookup: Lookup,
    ) -> Vec<(usize, Result<v1::OperationResult>)> {
        let mut results = Vec::new();
        while let Some(page) = lookup.next_page() {
            match self.pinned.read(range, page, self.timeout).await {
                Ok(page) => {
                    results.extend(lookup.receive(&page).into_iter().map(|(at, found)| (at, Ok(found))))
                }
                Err(error) => {
                    results.extend(lookup.positions().map(|at| (at, Err(error.clone()))));
                    break;
                }
            }
        }
        results
    }

    /// Scans the snapshot in key order, like [`Client::scan`].
    pub fn scan(&self, options: ScanOptions) -> Scan {
        let (start, end) = self.clamp(options.start.clone(), options.end.clone());
        let timeout = options.timeout.or(self.timeout);
        Scan::of_snapshot(
            self.pinned.cluster.clone(),
            // Only the nodes that pin the views can serve the scan.
            ScanOptions { start, end, timeout, consistency: Consistency::Linearizable, ..options },
            self.pinned.clone(),
        )
    }

    /// The number of ring parts: the equal, fixed parts of the hash ring. They are numbered from 1.
    pub fn shard_count(&self) -> u32 {
        self.pinned.views.slice_count()
    }

    /// Returns the shards' views, in the order of the ring. The list includes the missing ones.
    pub fn parts(&self) -> &[SnapshotPart] {
        self.pinned.views.parts()
    }

    /// Returns a version up to which the snapshot includes every write to a ring part, or 0 if it has no view of it.
    /// If shards share the ring part, this is the lowest of their versions.
    pub fn applied_index(&self, ring_part: u32) -> u64 {
        let parts =
            self.range_of_slice(ring_part).into_iter().flat_map(|range| self.pinned.views.parts_in(range));
        parts.map(|part| if part.is_missing { 0 } else { part.version }).min().unwrap_or(0)
    }

    /// Like [`Snapshot::page_in`], for one ring part.
    pub async fn page(&self, ring_part: u32, start: Bytes, values_since: u64) -> Result<SnapshotPage> {
        let range = self
            .range_of_slice(ring_part)
            .ok_or_else(|| Error::invalid(format!("the ring has no part {ring_part}")))?;
        self.page_in(range, start, values_since).await
    }

    /// Reads one page of a hash range, starting at the key `start`. Omits values whose version is at most
    /// `values_since`, for incremental copies. To read each shard once, pass the ranges of [`Snapshot::parts`].
    ///
    /// # Errors
    /// [`Error::SnapshotEnded`], or [`Error::Unavailable`] if a shard is unreachable.
    pub async fn page_in(&self, range: HashRange, start: Bytes, values_since: u64) -> Result<SnapshotPage> {
        let pinned = &self.pinned;
        let page = v1::Scan {
            start: start.clone().max(pinned.range.start.clone()),
            end: pinned.range.end.clone(),
            values_since,
            items_max: krita_proto::routing::SCAN_ITEMS_MAX as u32,
            ..v1::Scan::default()
        };
        let reply = pinned.read(range, page, self.timeout).await?;
        let next = match reply.items.last() {
            Some(last) if reply.more => Some(successor(&last.key)),
            None if reply.more => Some(start),
            Some(_) | None => None,
        };
        Ok(SnapshotPage { items: reply.items, next })
    }

    /// Returns the part of a range that the snapshot covers.
    pub(crate) fn clamp(&self, start: Bytes, end: Bytes) -> (Bytes, Bytes) {
        let range = &self.pinned.range;
        let end = match (end.is_empty(), range.end.is_empty()) {
            (true, _) => range.end.clone(),
            (false, true) => end,
            (false, false) => end.min(range.end.clone()),
        };
        (start.max(range.start.clone()), end)
    }

    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.pinned.cluster
    }

    pub(crate) fn pinned(&self) -> &Arc<PinnedViews> {
        &self.pinned
    }

    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// Identifies the snapshot in a query.
    pub(crate) fn to_wire(&self) -> v1::MomentReply {
        self.pinned.reply.clone()
    }

    fn range_of_slice(&self, slice: u32) -> Option<HashRange> {
        let count = self.pinned.views.slice_count();
        (1..=count).contains(&slice).then(|| HashRange::of_slice(slice, count))
    }
}

impl PinnedViews {
    /// Takes a snapshot. If the caller is canceled, the snapshot is released when it arrives.
    pub(crate) async fn take(
        cluster: Arc<Cluster>,
        range: ScanOptions,
        coverage: SnapshotCoverage,
    ) -> Result<Arc<Self>> {
        let request = Self::request(cluster.clone(), range, coverage);
        joined(tokio::spawn(cluster.options.trace_source.inherit(request)).await)
    }

    async fn request(
        cluster: Arc<Cluster>,
        range: ScanOptions,
        coverage: SnapshotCoverage,
    ) -> Result<Arc<Self>> {
        let mut call = cluster.call(CallKind::Read, range.timeout).with_long_attempts();
        let (start, end) = (range.start.clone(), range.end.clone());
        // Any core can coordinate the snapshot. A random one spreads the load, unless the range has only one shard.
        let drawn = getrandom::u64().unwrap_or(0);
        let slice_of = |topology: &Topology| {
            let positions = topology.ring().placement().positions(&start, &end);
            slice_at(drawn.clamp(positions.first(), positions.last()), topology.slice_count())
        };
        let shard = cluster.with_topology(&mut call, slice_of).await?;
        let request =
            Request::Moment(v1::Moment { shard, start, end, timeout_ms: 0, coverage: coverage.into() });
        match cluster.run(call, CallKind::Read, shard, request).await? {
            Response::Moment(reply) => Self::new(cluster, reply, range),
            other => Err(unexpected(&other)),
        }
    }

    /// Takes charge of a snapshot that a node has opened.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        reply: v1::MomentReply,
        range: ScanOptions,
    ) -> Result<Arc<Self>> {
        let views = SnapshotViews::new(&reply).ok_or_else(|| {
            Error::new(ErrorCode::Internal, "the snapshot's views do not cover the hash ring")
        })?;
        Ok(Arc::new(Self {
            touched_at_ms: AtomicU64::new(cluster.now().0),
            cluster,
            views,
            reply: v1::MomentReply { served_by: None, ..reply },
            range,
            runtime: Handle::current(),
            is_released: AtomicBool::new(false),
        }))
    }

    /// Records that a node has closed the snapshot, so that it needs no release.
    pub(crate) fn mark_released(&self) {
        self.is_released.store(true, Ordering::Relaxed);
    }

    /// Reports that the reader is making progress. A read extends only the view that it needs, so this reads from all
    /// views now and then, in the background. A view that is lost fails the next read that needs it.
    pub(crate) fn keep_alive(&self) {
        let (now_ms, interval_ms) = (self.cluster.now().0, u64::from(self.reply.life_ms / TOUCHES_PER_LIFE));
        if now_ms <= self.touched_at_ms.load(Ordering::Relaxed) + interval_ms || self.check_open().is_err() {
            return;
        }
        self.touched_at_ms.store(now_ms, Ordering::Relaxed);
        let (start, end) = (self.range.start.clone(), successor(&self.range.start));
        let touch = v1::Scan { start, end, items_max: 1, keys_only: true, keep: true, ..v1::Scan::default() };
        let (cluster, requests) = (self.cluster.clone(), self.views.to_each(&touch));
        self.runtime.spawn(async move { drop(send_all(&cluster, requests, None).await) });
    }

    pub(crate) fn placement(&self) -> KeyPlacement {
        KeyPlacement::from_wire(self.reply.hash_tags)
    }

    /// Fails if the client has released the snapshot.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.is_released.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorCode::SnapshotEnded, "the snapshot's client was closed"));
        }
        Ok(())
    }

    /// Reads one page of a hash range from the views.
    async fn read(
        &self,
        range: HashRange,
        page: v1::Scan,
        timeout: Option<Duration>,
    ) -> Result<v1::ScanReply> {
        self.check_open()?;
        self.views.check_readable(range)?;
        let requests = self.views.requests(range, &v1::Scan { keep: true, ..page });
        self.keep_alive();
        read_pages(&self.cluster, requests, timeout).await
    }
}

/// Explains that a snapshot that the caller has not asked for is lost or unreachable. Other errors stay unchanged.
pub(crate) fn name_opt_out(mut error: Error) -> Error {
    if let Error::SnapshotEnded(detail) | Error::Unavailable(detail) = &mut error {
        detail.message = format!(
            "cannot continue at the same point in time ({}): start again, or set the consistency to per_key to read \
             each key at its own time",
            detail.message
        );
    }
    error
}
