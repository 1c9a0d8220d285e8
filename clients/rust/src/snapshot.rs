//! Consistent, read-only snapshots across all shards.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::keys::successor;
use krita_proto::v1;
use tokio::runtime::Handle;

use crate::client::Client;
use crate::cluster::{Cluster, in_parallel, unexpected};
use crate::core::call::CallKind;
use crate::core::message::{Request, Response, check_key};
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::scan::{Scan, release};
use crate::types::{Consistency, Entry, ScanOptions};

/// Keys that are read at the same time.
const GETS_AT_ONCE: usize = 128;

/// A consistent, read-only view of all shards; see [`Client::snapshot`]. It is cheap to clone, and is released when the
/// last clone is dropped.
#[derive(Clone, Debug)]
pub struct Snapshot {
    held: Arc<Held>,
    timeout: Option<Duration>,
}

/// What the shards hold for it.
pub(crate) struct Held {
    cluster: Arc<Cluster>,
    pub(crate) scan_id: u64,
    /// Of each shard, from shard 1 on.
    pub(crate) applied: Vec<u64>,
    /// The node that holds it.
    held_by: Vec<u32>,
    range: ScanOptions,
    life: Duration,
    /// Where it is ended when it is dropped.
    runtime: Handle,
}

impl std::fmt::Debug for Held {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Held").field("applied", &self.applied).finish_non_exhaustive()
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let shards = (1..).zip(&self.applied).map(|(shard, _)| shard).collect();
        self.runtime.spawn(release(self.cluster.clone(), self.scan_id, ScanOptions::default(), shards));
    }
}

/// One page of one shard, for copying a whole snapshot.
#[derive(Clone, PartialEq, Debug)]
pub struct SnapshotPage {
    /// The items in key order. Values that were not requested are marked `omitted`.
    pub items: Vec<v1::ScanItem>,
    /// The first key of the next page, or `None` after the last page.
    pub next: Option<Bytes>,
}

impl Client {
    /// Takes a consistent snapshot of all shards. It includes every write acknowledged before the call, and never part
    /// of a transaction. Taking it blocks writes for a few milliseconds.
    ///
    /// The nodes retain overwritten values for the snapshot for up to five minutes. It expires earlier if memory or
    /// disk space runs low, a node stops, or a shard moves. Reads then fail with [`Error::SnapshotEnded`].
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
    /// [`Error::Unavailable`] if a shard has no leader.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        self.snapshot_of(ScanOptions::default()).await
    }

    /// Takes a snapshot of only the range or prefix in `range`. Use it with a token that may not read all keys.
    ///
    /// # Errors
    /// The same as for [`Client::snapshot`].
    pub async fn snapshot_of(&self, range: ScanOptions) -> Result<Snapshot> {
        let mut call = self.call(CallKind::Read, range.timeout).with_long_attempts();
        let cluster = self.cluster();
        // Any shard can decide; not always the same.
        let drawn = getrandom::u32().unwrap_or(0);
        let shard = cluster.with_topology(&mut call, |topology| 1 + drawn % topology.shard_count()).await?;
        let (start, end) = (range.start.clone(), range.end.clone());
        let request = Request::Moment(v1::Moment { shard, start, end, timeout_ms: 0 });
        let reply = match cluster.run(call, CallKind::Read, shard, request).await? {
            Response::Moment(reply) => reply,
            other => return Err(unexpected(&other)),
        };
        let held = Held {
            cluster: cluster.clone(),
            scan_id: reply.scan_id,
            applied: reply.applied_index,
            held_by: reply.held_by,
            range,
            life: Duration::from_millis(u64::from(reply.life_ms)),
            runtime: Handle::current(),
        };
        Ok(Snapshot { held: Arc::new(held), timeout: self.timeout() })
    }
}

impl Snapshot {
    /// Returns a handle to the same snapshot with a different timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { held: self.held.clone(), timeout: Some(timeout) }
    }

    /// The snapshot's maximum lifetime, counted from when it was taken.
    pub fn life(&self) -> Duration {
        self.held.life
    }

    /// Reads a key from the snapshot. Returns `None` if it did not exist.
    ///
    /// # Errors
    /// [`Error::SnapshotEnded`], or [`Error::InvalidRequest`] if the key is outside the snapshot's range.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Entry>> {
        Ok(self.get_record(key).await?.map(Entry::from))
    }

    /// Like [`Snapshot::get`], and also returns the key's deadline. A snapshot judges expiry at the time it was taken.
    pub async fn get_record(&self, key: impl Into<Bytes>) -> Result<Option<Record>> {
        let key = key.into();
        check_key(&key)?;
        self.check_range(&key, &successor(&key))?;
        let call = self.held.cluster.call(CallKind::Read, self.timeout);
        read_key(self.held.clone(), call, key).await
    }

    /// Reads many keys from the snapshot. Returns one result per key, in order.
    pub async fn get_many(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Entry>>> {
        self.get_records(keys).await.into_iter().map(|record| Ok(record?.map(Entry::from))).collect()
    }

    /// Like [`Snapshot::get_many`], and also returns the deadlines.
    pub async fn get_records(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Record>>> {
        let snapshot = self.clone();
        let get = move |_: Arc<Cluster>, key: Bytes| {
            let snapshot = snapshot.clone();
            async move { snapshot.get_record(key).await }
        };
        in_parallel(keys, GETS_AT_ONCE, get, &self.held.cluster).await
    }

    /// Scans the snapshot in key order, like [`Client::scan`].
    pub fn scan(&self, options: ScanOptions) -> Scan {
        let (start, end) = self.clamp(options.start.clone(), options.end.clone());
        let timeout = options.timeout.or(self.timeout);
        Scan::of_snapshot(
            self.held.cluster.clone(),
            // Who holds the moment answers, and nobody else can.
            ScanOptions { start, end, timeout, consistency: Consistency::Linearizable, ..options },
            self.held.clone(),
        )
    }

    /// The number of shards.
    pub fn shard_count(&self) -> u32 {
        self.held.applied.len() as u32
    }

    /// Returns the index of the shard's last log entry that the snapshot includes, or 0 if the shard does not exist.
    pub fn applied_index(&self, shard: u32) -> u64 {
        let place = (shard as usize).wrapping_sub(1);
        self.held.applied.get(place).copied().unwrap_or(0)
    }

    /// Reads one page of one shard, starting at `start`. Omits values whose version is at most `values_since`, for
    /// incremental copies.
    ///
    /// # Errors
    /// [`Error::SnapshotEnded`], or [`Error::Unavailable`] if the shard is unreachable.
    pub async fn page(&self, shard: u32, start: Bytes, values_since: u64) -> Result<SnapshotPage> {
        let held = &self.held;
        let request = v1::Scan {
            start: start.clone().max(held.range.start.clone()),
            end: held.range.end.clone(),
            values_since,
            items_max: krita_proto::routing::SCAN_ITEMS_MAX as u32,
            ..held.page_of(shard)
        };
        let call = held.cluster.call(CallKind::Read, self.timeout);
        let reply = held.ask(call, request).await?;
        let next = match reply.items.last() {
            Some(last) if reply.more => Some(successor(&last.key)),
            None if reply.more => Some(start),
            Some(_) | None => None,
        };
        Ok(SnapshotPage { items: reply.items, next })
    }

    /// Returns the part of a range that the snapshot covers.
    pub(crate) fn clamp(&self, start: Bytes, end: Bytes) -> (Bytes, Bytes) {
        let range = &self.held.range;
        let end = match (end.is_empty(), range.end.is_empty()) {
            (true, _) => range.end.clone(),
            (false, true) => end,
            (false, false) => end.min(range.end.clone()),
        };
        (start.max(range.start.clone()), end)
    }

    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.held.cluster
    }

    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// Identifies the snapshot in a query.
    pub(crate) fn to_wire(&self) -> v1::MomentReply {
        let Held { scan_id, applied, held_by, .. } = &*self.held;
        v1::MomentReply {
            scan_id: *scan_id,
            applied_index: applied.clone(),
            held_by: held_by.clone(),
            ..Default::default()
        }
    }

    fn check_range(&self, start: &Bytes, end: &Bytes) -> Result<()> {
        let range = &self.held.range;
        match *start < range.start || !range.end.is_empty() && *end > range.end {
            true => Err(Error::invalid("the key is outside the snapshot's range")),
            false => Ok(()),
        }
    }
}

impl Held {
    /// What every page of a shard has in common.
    fn page_of(&self, shard: u32) -> v1::Scan {
        let applied_index = self.applied.get((shard as usize).wrapping_sub(1)).copied().unwrap_or(0);
        v1::Scan {
            shard,
            scan_id: self.scan_id,
            applied_index,
            keep: true,
            of_moment: true,
            held_by: self.held_by(shard),
            ..v1::Scan::default()
        }
    }

    /// The node that holds a shard.
    pub(crate) fn held_by(&self, shard: u32) -> u32 {
        self.held_by.get((shard as usize).wrapping_sub(1)).copied().unwrap_or(0)
    }

    async fn ask(&self, call: crate::core::call::Call, request: v1::Scan) -> Result<v1::ScanReply> {
        let shard = request.shard;
        match self.cluster.run(call, CallKind::Read, shard, Request::Scan(request)).await? {
            Response::Scan(reply) if reply.held => Ok(reply),
            Response::Scan(_) => {
                Err(Error::new(ErrorCode::SnapshotEnded, "the snapshot has expired on one of the shards"))
            }
            other => Err(unexpected(&other)),
        }
    }
}

async fn read_key(held: Arc<Held>, mut call: crate::core::call::Call, key: Bytes) -> Result<Option<Record>> {
    let shard = held.cluster.with_topology(&mut call, |topology| topology.shard_of(&key)).await?;
    let end = successor(&key);
    let request = v1::Scan { start: key, end, items_max: 1, ..held.page_of(shard) };
    let found = held.ask(call, request).await?.items.pop();
    Ok(found.map(|item| Record::of_item(item).1))
}
