//! Creating, listing, dropping and verifying secondary indexes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_json::{IndexFields, IndexKind, Path, TermKind};
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::Client;
use crate::cluster::{Cluster, in_parallel, unexpected};
use crate::error::{Detail, Error, Result};
use crate::protocol::call::CallKind;
use crate::protocol::message::{Request, Response};
use crate::waiter::Waiter;

/// The initial and the maximum pause between two checks of an index build.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The number of shards that are verified concurrently. Each reads all of its values under the prefix.
const VERIFICATIONS_IN_FLIGHT_MAX: usize = 8;

/// The maximum number of missing keys that an [`IndexCheck`] lists.
const MISSING_KEYS_MAX: usize = 10;

/// What an index covers, for [`Client::create_index_with`].
///
/// ```
/// use kritaclient::{IndexDefinition, Path};
///
/// let open_by_date = IndexDefinition::new("order/", Path::parse_list("status, created")?);
/// let by_email = IndexDefinition::new("user/", [Path::parse("email")?]).unique();
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct IndexDefinition {
    /// The index covers the keys with this prefix.
    pub prefix: Bytes,
    /// 1 to 8 fields of the JSON values, in the order in which the index sorts by them. One may refer to array
    /// elements, as `lines[].sku` does.
    pub fields: Vec<Path>,
    /// No two keys may have the same values in the fields.
    pub is_unique: bool,
    /// The index speeds up only queries inside one hash tag. With `is_unique`, only keys with the same tag must differ.
    pub is_per_tag: bool,
}

impl IndexDefinition {
    /// An index on these fields of the values under `prefix`.
    pub fn new(prefix: impl Into<Bytes>, fields: impl IntoIterator<Item = Path>) -> Self {
        Self {
            prefix: prefix.into(),
            fields: fields.into_iter().collect(),
            is_unique: false,
            is_per_tag: false,
        }
    }

    /// Makes the index unique.
    #[must_use]
    pub fn unique(self) -> Self {
        Self { is_unique: true, ..self }
    }

    /// Makes the index unique within each hash tag, which costs no second commit. A key that has the fields must
    /// then have a tag.
    #[must_use]
    pub fn unique_per_tag(self) -> Self {
        self.unique().per_tag()
    }

    /// Makes the index speed up only queries inside one hash tag. It then writes half as many entries.
    #[must_use]
    pub fn per_tag(self) -> Self {
        Self { is_per_tag: true, ..self }
    }
}

/// A secondary index and the progress of its build.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Index {
    /// The name, which is unique in the cluster.
    pub name: String,
    /// The index covers the keys with this prefix.
    pub prefix: Bytes,
    /// The first of `fields`.
    pub field: Path,
    /// The indexed fields of the JSON values, in order.
    pub fields: Vec<Path>,
    /// No two keys may have the same values in the fields.
    pub is_unique: bool,
    /// See [`IndexDefinition::is_per_tag`].
    pub is_per_tag: bool,
    /// True if every shard has built the index.
    pub is_ready: bool,
    /// True if the build of this unique index has found duplicates. The index never becomes ready.
    pub has_failed: bool,
    /// If the build has failed: up to 10 pairs of keys with the same value, of those that the token may read. The
    /// second key is empty if the first has too many values, or lacks a hash tag.
    pub duplicates: Vec<(Bytes, Bytes)>,
    /// The number of shards.
    pub shards_total: u32,
    /// The number of shards that have built the index.
    pub shards_ready: u32,
    /// The shards that did not respond. The other counts exclude them.
    pub unreachable_shards: Vec<u32>,
    /// The number of keys that the build has examined.
    pub keys_built: u64,
    /// An estimate of the build's progress, from 0 to 1,000.
    pub progress_per_mille: u32,
}

impl Index {
    fn from_wire(info: v1::IndexInfo) -> Result<Self> {
        let (kind, fields) = IndexKind::of_listed(&info);
        let fields = fields.iter().map(Path::from_wire).collect::<std::result::Result<Vec<_>, _>>().map_err(
            |error| {
                Error::new(
                    ErrorCode::Internal,
                    format!("the index {:?} has an invalid field: {error}", info.name),
                )
            },
        )?;
        Ok(Self {
            name: info.name,
            prefix: info.prefix,
            field: fields[0].clone(),
            fields,
            is_unique: info.unique,
            is_per_tag: kind.is_per_tag,
            is_ready: info.ready,
            has_failed: info.failed,
            duplicates: info.duplicates.into_iter().map(|pair| (pair.key, pair.other_key)).collect(),
            shards_total: info.shards_total,
            shards_ready: info.shards_ready,
            unreachable_shards: info.unreachable_shards,
            keys_built: info.keys_built,
            progress_per_mille: info.progress_per_mille,
        })
    }

    /// The error that describes a failed build; `None` unless it has failed.
    pub fn failure(&self) -> Option<Error> {
        let examples = self.duplicates.iter().map(|(key, other)| match other.is_empty() {
            true => format!(", \"{}\" has too many values or no hash tag", key.escape_ascii()),
            false => {
                format!(", \"{}\" and \"{}\" have the same value", key.escape_ascii(), other.escape_ascii())
            }
        });
        let message = format!(
            "the build of the unique index {:?} has failed{}; drop the index, correct the data, and create it again",
            self.name,
            examples.collect::<String>().replacen(',', ":", 1)
        );
        let detail = Detail::new(ErrorCode::UniqueViolation, message);
        let (index, duplicates) = (self.name.clone(), self.duplicates.clone());
        self.has_failed.then_some(Error::IndexBuildFailed { index, duplicates, detail })
    }
}

/// The result of checking one shard's keys against an index.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct IndexCheck {
    /// The number of keys checked.
    pub keys: u64,
    /// The number of keys that the index lacks, and that queries may therefore miss.
    pub missing: u64,
    /// The first few keys that the index lacks.
    pub missing_keys: Vec<Bytes>,
    /// The shard is still building the index, so it was not checked.
    pub is_building: bool,
}

impl Client {
    /// Declares an index on one field of the JSON values under `prefix`, and returns while the shards build it; see
    /// [`Client::wait_for_index`]. Creating the same index again changes nothing. Requires admin permission on the
    /// prefix.
    pub async fn create_index(&self, name: &str, prefix: impl Into<Bytes>, field: &Path) -> Result<()> {
        self.create_index_with(name, IndexDefinition::new(prefix, [field.clone()])).await
    }

    /// Like [`Client::create_index`], for an index that has several fields, lists array elements or is unique.
    /// For a unique index, it waits as long as the build takes, so the constraint holds when it returns.
    ///
    /// # Errors
    /// [`Error::IndexBuildFailed`] if existing keys violate a unique index, also when it is created again.
    pub async fn create_index_with(&self, name: &str, definition: IndexDefinition) -> Result<()> {
        let is_unique = definition.is_unique;
        self.declare_index(name, definition).await?;
        if is_unique {
            self.wait_for_index(name, Duration::MAX).await?;
        }
        Ok(())
    }

    /// The first half of [`Client::create_index_with`], for a tool that shows the progress of the build.
    #[doc(hidden)]
    pub async fn declare_index(&self, name: &str, definition: IndexDefinition) -> Result<()> {
        let IndexDefinition { prefix, fields, is_unique, is_per_tag } = definition;
        let invalid = |error| Error::invalid(format!("cannot create the index: {error}"));
        let fields = IndexFields::new(TermKind::Instant, fields).map_err(invalid)?;
        let kind = IndexKind { is_unique, is_per_tag };
        let index = v1::MetaIndex { name: name.to_owned(), prefix, ..kind.declare(fields.paths()) };
        let change = Change::CreateIndex(v1::MetaIndex { per_tag: is_per_tag, ..index });
        self.change_cluster(change).await.map(drop)
    }

    /// Lists the indexes whose prefixes the token may read, sorted by name.
    pub async fn list_indexes(&self) -> Result<Vec<Index>> {
        self.fetch_indexes("").await
    }

    /// Returns an index, or `None` if it does not exist or the token may not read its prefix.
    pub async fn index(&self, name: &str) -> Result<Option<Index>> {
        Ok(self.fetch_indexes(name).await?.into_iter().find(|index| index.name == name))
    }

    /// Drops an index. The shards free its space in the background. Requires admin permission on its prefix.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if it does not exist.
    pub async fn drop_index(&self, name: &str) -> Result<()> {
        let Index { name, prefix, .. } = self.existing_index(name).await?;
        let index = v1::MetaIndex { name, prefix, ..v1::MetaIndex::default() };
        self.change_cluster(Change::DropIndex(index)).await.map(drop)
    }

    /// Waits until every shard has built an index. `Duration::MAX` waits indefinitely, through any outage.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if it does not exist. [`Error::Unavailable`] after `timeout`; the build continues.
    /// [`Error::IndexBuildFailed`] if the index is unique, and existing keys have the same value.
    pub async fn wait_for_index(&self, name: &str, timeout: Duration) -> Result<Index> {
        self.wait_for_index_with(name, timeout, |_| ()).await
    }

    /// Like [`Client::wait_for_index`], and calls `on_progress` a few times per second.
    pub async fn wait_for_index_with(
        &self,
        name: &str,
        timeout: Duration,
        on_progress: impl FnMut(&Index),
    ) -> Result<Index> {
        self.cluster.lifetime.until_closed(self.poll_until_built(name, timeout, on_progress)).await
    }

    async fn poll_until_built(
        &self,
        name: &str,
        timeout: Duration,
        mut on_progress: impl FnMut(&Index),
    ) -> Result<Index> {
        let (mut waiter, mut interval) = (Waiter::new(self, Bytes::new(), timeout), POLL_INTERVAL_MIN);
        loop {
            let client = self.with_timeout(waiter.request_timeout(0));
            let index = match client.existing_index(name).await {
                Ok(index) => index,
                Err(error) => {
                    waiter.pause_after(error).await?;
                    continue;
                }
            };
            on_progress(&index);
            if index.is_ready {
                return Ok(index);
            }
            if let Some(error) = index.failure() {
                return Err(error);
            }
            let left = waiter.remaining();
            if left.is_zero() {
                let Index { shards_ready, shards_total, .. } = index;
                let message = format!(
                    "the index {name:?} is ready on {shards_ready} of {shards_total} shards; the build continues"
                );
                return Err(Error::new(ErrorCode::DeadlineExceeded, message));
            }
            tokio::time::sleep(interval.min(left)).await;
            interval = POLL_INTERVAL_MAX.min(interval * 2);
        }
    }

    /// Checks that an index has an entry for every key that needs one, on the leader of each shard. Returns the results
    /// sorted by shard. Requires admin permission on the index's prefix.
    pub async fn verify_index(&self, name: &str) -> Result<Vec<(u32, Result<IndexCheck>)>> {
        self.existing_index(name).await?;
        let mut shards: Vec<u32> = self.shards().await?.iter().map(|shard| shard.number).collect();
        shards.sort_unstable();
        Ok(self.verify_index_on(name, shards).await)
    }

    /// Like [`Client::verify_index`], but checks only the given shards.
    pub async fn verify_index_on(&self, name: &str, shards: Vec<u32>) -> Vec<(u32, Result<IndexCheck>)> {
        let verify = |_: Arc<Cluster>, shard: u32| {
            let (client, name) = (self.clone(), name.to_owned());
            async move { (shard, client.verify_shard(name, shard).await) }
        };
        in_parallel(shards, VERIFICATIONS_IN_FLIGHT_MAX, verify, &self.cluster).await
    }

    async fn verify_shard(&self, name: String, shard: u32) -> Result<IndexCheck> {
        let mut request = v1::VerifyIndex { shard, name, ..v1::VerifyIndex::default() };
        let mut check = IndexCheck::default();
        loop {
            let mut call = self.call(CallKind::Read, None);
            self.cluster.with_topology(&mut call, |_| ()).await?;
            let sent = self.cluster.run(call, CallKind::Read, shard, Request::VerifyIndex(request.clone()));
            let reply = match sent.await? {
                Response::VerifyIndex(reply) => reply,
                other => return Err(unexpected(&other)),
            };
            check.keys = check.keys.saturating_add(reply.keys);
            check.missing = check.missing.saturating_add(reply.missing);
            check.missing_keys.extend(reply.missing_keys);
            check.missing_keys.truncate(MISSING_KEYS_MAX);
            check.is_building = reply.building;
            if reply.building || reply.next.is_empty() {
                return Ok(check);
            }
            if reply.next <= request.start {
                return Err(Error::new(ErrorCode::Internal, "the check of the index makes no progress"));
            }
            request.start = reply.next;
        }
    }

    async fn existing_index(&self, name: &str) -> Result<Index> {
        let missing =
            || Error::invalid(format!("there is no index {name:?} on a prefix that the token may read"));
        self.index(name).await?.ok_or_else(missing)
    }

    async fn fetch_indexes(&self, name: &str) -> Result<Vec<Index>> {
        let request = Request::ListIndexes(v1::ListIndexes { name: name.to_owned(), timeout_ms: 0 });
        match self.cluster.run_anywhere(request, self.timeout).await? {
            Response::ListIndexes(reply) => reply.indexes.into_iter().map(Index::from_wire).collect(),
            other => Err(unexpected(&other)),
        }
    }
}
