//! All shards as of one moment.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use tokio::runtime::Handle;

use crate::client::Client;
use crate::cluster::{Cluster, in_parallel, unexpected};
use crate::core::batch::detached;
use crate::core::call::CallKind;
use crate::core::merge::successor;
use crate::core::message::{Request, Response, check_key};
use crate::error::{Error, Result};
use crate::scan::{Scan, release};
use crate::types::{Consistency, Entry, ScanOptions};

/// Keys that are read at the same time.
const GETS_AT_ONCE: usize = 128;

/// The whole cluster as it was at one moment: see [`Client::snapshot`]. Cheap to clone; it ends with its last copy.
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

/// A part of one shard, for whoever copies all of it.
#[derive(Clone, PartialEq, Debug)]
pub struct SnapshotPage {
    /// In the order of their keys; values that were not asked for are `omitted`.
    pub items: Vec<v1::ScanItem>,
    /// Where the next page begins; `None` = this was the last.
    pub next: Option<Bytes>,
}

impl Client {
    /// The whole cluster at one moment, which lies between this call and its return: everything that was acknowledged
    /// before is in it, and each transaction whole or not at all. Writers wait for some milliseconds.
    ///
    /// The nodes keep what is overwritten meanwhile, within bounds: after five minutes, or earlier where memory or disk
    /// space runs short, or a node stops or gives a shard away, reads fail with [`Error::SnapshotEnded`].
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

    /// The same for a token that may not read all keys: of the range or prefix in `range`.
    ///
    /// # Errors
    /// As [`Client::snapshot`].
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
    /// The same snapshot, whose calls may take this long.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { held: self.held.clone(), timeout: Some(timeout) }
    }

    /// How long after its beginning it has ended at the latest.
    pub fn life(&self) -> Duration {
        self.held.life
    }

    /// A key's value and version at that moment; `None` = it was absent.
    ///
    /// # Errors
    /// [`Error::SnapshotEnded`]; a key that was not in the snapshot's range.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Entry>> {
        let key = key.into();
        check_key(&key)?;
        self.check_range(&key, &successor(&key))?;
        let call = self.held.cluster.call(CallKind::Read, self.timeout);
        read_key(self.held.clone(), call, key).await
    }

    /// Reads many keys; one result for each, in order.
    pub async fn get_many(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Entry>>> {
        let snapshot = self.clone();
        let get = move |_: Arc<Cluster>, key: Bytes| {
            let snapshot = snapshot.clone();
            async move { snapshot.get(key).await }
        };
        in_parallel(keys, GETS_AT_ONCE, get, &self.held.cluster).await
    }

    /// Keys and values in order, as [`Client::scan`] gives them, but all as of that moment.
    pub fn scan(&self, options: ScanOptions) -> Scan {
        let range = &self.held.range;
        let start = options.start.clone().max(range.start.clone());
        let end = match (options.end.is_empty(), range.end.is_empty()) {
            (true, _) => range.end.clone(),
            (false, true) => options.end.clone(),
            (false, false) => options.end.clone().min(range.end.clone()),
        };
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

    /// The last log entry that a shard's part includes: no key of it has a newer version. 0 = there is no such shard.
    pub fn applied_index(&self, shard: u32) -> u64 {
        let place = (shard as usize).wrapping_sub(1);
        self.held.applied.get(place).copied().unwrap_or(0)
    }

    /// One page of one shard, from `start` on. Values whose version is not above `values_since` are left out: whoever
    /// has an earlier copy has them.
    ///
    /// # Errors
    /// [`Error::SnapshotEnded`]; a shard that cannot be reached.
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

    fn check_range(&self, start: &Bytes, end: &Bytes) -> Result<()> {
        let range = &self.held.range;
        match *start < range.start || !range.end.is_empty() && *end > range.end {
            true => Err(Error::invalid("the key is not in the range that the snapshot was made of")),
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
                Err(Error::new(ErrorCode::SnapshotEnded, "a shard does not hold the snapshot any more"))
            }
            other => Err(unexpected(&other)),
        }
    }
}

async fn read_key(held: Arc<Held>, mut call: crate::core::call::Call, key: Bytes) -> Result<Option<Entry>> {
    let shard = held.cluster.with_topology(&mut call, |topology| topology.shard_of(&key)).await?;
    let end = successor(&key);
    let request = v1::Scan { start: key, end, items_max: 1, ..held.page_of(shard) };
    let found = held.ask(call, request).await?.items.pop();
    Ok(found.map(|item| Entry { value: detached(item.value), version: item.version }))
}
