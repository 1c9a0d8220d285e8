//! Serves `DeleteRange` on the core that received it: lists one page of the range's keys, and deletes them in batches.
//!
//! The batches are ordinary writes, so locks, watches, leases and a full disk treat them like any delete. The keys of a
//! batch are adjacent on their shard, so its leader usually logs only their [span](super::spans).
//!
//! # Late attempts
//!
//! A request or a batch can arrive long after its retry has succeeded, for example from the socket of a paused node. It
//! must then spare the keys that were written since.
//!
//! - **The first request deletes nothing.** It returns a cursor with a **bound**: a version that covers every key in
//!   the range, and that every shard of the range has passed. All later writes therefore have higher versions.
//! - **The other requests** carry that cursor, and skip the keys above the bound.
//! - **Each delete of a batch** is conditional on the listed version.
//!
//! A REST or gRPC caller may omit the first step, and all do below [`Feature::BoundedDeletes`]. Such a request is still
//! dropped if its caller has disconnected by the end of the listing.

mod events;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use krita_node_api::metrics::CoreMetrics;
use krita_node_api::range::delete::{RangeDelete, VersionBound};
use krita_node_api::responder::Interest;
use krita_node_base::failure::Failure;
use krita_node_base::quota::{Quota, QuotaExceeded, QuotaLimits};
use krita_node_machine::command::span::SPAN_KEYS_MAX;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::ordering::CollectTree as _;
use krita_proto::queue_keys::{QueueKey, is_queue_key, without_queues};
use krita_proto::range_delete::{REPORTED_QUEUES_MAX, with_report};
use krita_proto::ring::HashRange;
use krita_proto::routing::SCAN_ITEMS_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, join_all};

use events::DeleteEvents;

/// The maximum number of keys in one log entry. A shard applies an entry without yielding, but each entry can take a
/// block of the log however short it is.
const BATCH_KEYS_MAX: usize = 1_000;
const _: () = assert!(BATCH_KEYS_MAX <= SPAN_KEYS_MAX);

/// One request has about this many keys in flight, in at most this many batches. Other writes queue behind them.
const KEYS_AT_ONCE: usize = 2_048;
const BATCHES_AT_ONCE_MAX: usize = 128;

/// The first request lists this many keys. If that is the whole range, the bound is the highest of their versions,
/// which most shards have passed already. The node's latest version costs a log entry on most.
const BOUND_KEYS_MAX: usize = 1_000;

/// The most requests in progress on one core.
const REQUESTS_MAX: QuotaLimits = QuotaLimits { per_token: 8, total: 32 };

/// Executes requests with the node's own permissions, on whichever node leads their shards.
pub(crate) trait Requests {
    /// Which shard owns which hash range, as far as the core knows.
    fn ring(&self) -> Arc<ShardRing>;

    /// The cluster's feature version.
    fn feature(&self) -> u32;

    /// A version that covers every write of the shards that have responded to this node.
    fn latest_version(&self) -> u64;

    /// Makes all later writes to a shard's part of the ring commit above a version.
    async fn pass_version(
        &self,
        part: (ShardNumber, HashRange),
        version: u64,
        timeout: Duration,
    ) -> Result<(), Failure>;

    async fn query(&self, request: v1::Query) -> Result<v1::QueryReply, Failure>;

    async fn scan(&self, request: v1::Scan) -> Result<v1::ScanReply, Failure>;

    async fn batch(&self, request: v1::Batch) -> Result<v1::BatchReply, Failure>;
}

/// The range deletes of one core.
pub(crate) struct RangeDeleter {
    runtime: Runtime,
    metrics: Rc<CoreMetrics>,
    in_progress: Quota,
    events: DeleteEvents,
}

/// Keys of one shard, ascending, each with the version that it had when it was listed.
struct Batch {
    /// The slice of all keys, or [`SliceNumber::NONE`] if they may be in several.
    slice: SliceNumber,
    /// The shard's part of the slice, or else its whole hash range.
    part: HashRange,
    keys: Vec<(Bytes, u64)>,
}

impl RangeDeleter {
    pub(crate) fn new(runtime: Runtime, metrics: Rc<CoreMetrics>) -> Self {
        Self { runtime, metrics, in_progress: Quota::new(REQUESTS_MAX), events: DeleteEvents::default() }
    }

    pub(crate) fn events(&self) -> &DeleteEvents {
        &self.events
    }

    /// Deletes one page or fixes the bound, within `timeout`. If some batches fail, the cursor repeats the page.
    ///
    /// # Errors
    /// No key is known to be deleted. After `UnknownOutcome`, some may be.
    pub(crate) async fn delete_page(
        &self,
        requests: &impl Requests,
        request: &RangeDelete,
        timeout: Duration,
        interest: &Interest,
    ) -> Result<v1::DeleteRangeReply, Failure> {
        if request.is_finished {
            return Ok(v1::DeleteRangeReply::default());
        }
        let knows_queues = requests.feature() >= Feature::QueueAwareDeletes.version();
        if request.keeps_queues && !knows_queues {
            return Err(Failure::needs_upgrade("range deletes that keep queues"));
        }
        let _slot = self.in_progress.take(request.tenant).map_err(|exceeded| match exceeded {
            QuotaExceeded::PerToken(_) => {
                Failure::shed("this token has too many range deletes in progress; retry later")
            }
            QuotaExceeded::Total(_) => Failure::shed("too many range deletes are in progress; retry later"),
        })?;
        let now = self.runtime.now();
        if only_fixes_bound(request, requests.feature()) {
            let cursor = self.first_cursor(requests, request, now + timeout * 7 / 8).await?;
            return Ok(v1::DeleteRangeReply { cursor, ..Default::default() });
        }
        // The listing must leave time for the deletes, and the deletes must leave time for the reply to reach the
        // client.
        let mut page = self.list(requests, request, SCAN_ITEMS_MAX, now + timeout / 2).await?;
        // This must follow the listing: a caller that still waits has not written anything after its call.
        interest.check()?;
        if let VersionBound::AtMost(bound) = request.bound {
            page.items.retain(|item| item.version <= bound);
        }
        let (listed_at, deadline) = (self.runtime.now(), now + timeout * 7 / 8);
        // A batch that times out has an unknown outcome, and its keys are not counted. So no batch starts close to the
        // deadline.
        let start_by = listed_at + deadline.since(listed_at) / 2;
        let keys = page.items.len();
        let queues = if knows_queues { queues_of(&page.items) } else { BTreeSet::new() };
        let batches = into_batches(page.items, &requests.ring(), requests.feature());
        let at_once = (KEYS_AT_ONCE * batches.len() / keys.max(1)).clamp(1, BATCHES_AT_ONCE_MAX);
        let deletes = batches.into_iter().map(async |batch| match self.runtime.now() <= start_by {
            true => self.delete_batch(requests, batch, deadline).await,
            false => Err(Failure::deadline()),
        });
        let mut results = stream::iter(deletes).buffer_unordered(at_once);
        let (mut deleted, mut failure) = (0, None);
        while let Some(result) = results.next().await {
            match result {
                Ok(keys) => deleted += keys,
                // An unknown outcome takes precedence, because the other errors promise that nothing was applied.
                Err(error) if error.retry_rule().outcome == v1::ErrorOutcome::Unknown => {
                    failure = Some(error)
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        self.metrics.range_deleted_keys.update(|count| count + deleted);
        let cursor = match failure {
            None if page.cursor.is_empty() => String::new(),
            None => request.cursor_at(&page.cursor, request.bound),
            Some(_) if deleted > 0 => request.cursor_at(&request.position, request.bound),
            // A shard has split since the batches were formed. The client's retry forms them again.
            Some(failure) if failure.code == ErrorCode::RangeMoved => {
                return Err(Failure::unavailable(
                    "cannot delete the keys: their hash range is moving; this attempt was not applied",
                ));
            }
            // The position within a batch means nothing to the client.
            Some(failure) => return Err(Failure { operation: 0, ..failure }),
        };
        let cursor = if request.reports_in_cursor { with_report(&queues, &cursor) } else { cursor };
        Ok(v1::DeleteRangeReply {
            deleted,
            cursor,
            queues: queues.into_iter().take(REPORTED_QUEUES_MAX).collect(),
        })
    }

    /// Fixes the bound, and returns a cursor with it. The cursor is empty if the range is.
    async fn first_cursor(
        &self,
        requests: &impl Requests,
        request: &RangeDelete,
        deadline: Instant,
    ) -> Result<String, Failure> {
        // Every shard of the range serves this listing, after the transactions that write in the range have finished.
        // From then on, the latest version also covers the keys beyond the page.
        let page = self.list(requests, request, BOUND_KEYS_MAX, deadline).await?;
        let unlisted = (!page.cursor.is_empty()).then(|| requests.latest_version());
        let Some(bound) = page.items.iter().map(|item| item.version).chain(unlisted).max() else {
            return Ok(String::new());
        };
        // Each shard has its own clock. One that lags could otherwise give a later write a version below the bound.
        let (ring, timeout) = (requests.ring(), Duration::from_millis(self.timeout_ms(deadline)?.into()));
        let parts = ring.parts(ring.placement().positions(&request.range.start, &request.range.end));
        let passed = join_all(parts.map(|part| requests.pass_version(part, bound, timeout))).await;
        match passed.into_iter().find_map(Result::err) {
            None => Ok(request.cursor_at("", VersionBound::AtMost(bound))),
            Some(failure) if failure.code == ErrorCode::Overloaded => Err(failure),
            Some(failure) => Err(Failure::unavailable(format!(
                "cannot start the range delete, so it has deleted nothing: {}",
                failure.message
            ))),
        }
    }

    async fn list(
        &self,
        requests: &impl Requests,
        RangeDelete { range, position, keeps_queues, .. }: &RangeDelete,
        keys_max: usize,
        deadline: Instant,
    ) -> Result<v1::QueryReply, Failure> {
        let query = v1::Query {
            start: range.start.clone(),
            end: range.end.clone(),
            output: v1::QueryOutput::Keys.into(),
            items_max: keys_max as u32,
            cursor: position.clone(),
            timeout_ms: self.timeout_ms(deadline)?,
            ..Default::default()
        };
        let mut page = requests.query(if *keeps_queues { without_queues(query) } else { query }).await?;
        // The flag only saves work. Jobs must not depend on every node honoring it.
        page.items.retain(|item| !(*keeps_queues && is_queue_key(&item.key)));
        if page.stale { Err(stale_listing()) } else { Ok(page) }
    }

    /// Deletes the keys that still have their listed version, and returns their number.
    async fn delete_batch(
        &self,
        requests: &impl Requests,
        mut batch: Batch,
        deadline: Instant,
    ) -> Result<u64, Failure> {
        while !batch.keys.is_empty() {
            match requests.batch(batch.to_wire(self.timeout_ms(deadline)?)).await {
                Ok(_) => return Ok(batch.keys.len() as u64),
                Err(failure)
                    if failure.code == ErrorCode::ConditionFailed
                        && (failure.operation as usize) < batch.keys.len() =>
                {
                    batch.keys.remove(failure.operation as usize);
                    self.drop_changed_keys(requests, &mut batch, deadline).await?;
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(0)
    }

    /// Lists the batch's keys again. A failed batch names only its first changed key, and all may have changed, for
    /// example if two clients delete the same range.
    async fn drop_changed_keys(
        &self,
        requests: &impl Requests,
        batch: &mut Batch,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let Some(((first, _), (last, _))) = batch.keys.first().zip(batch.keys.last()) else { return Ok(()) };
        let scan = v1::Scan {
            shard: batch.slice.0,
            hash_range: Some(batch.part.to_wire()),
            start: first.clone(),
            end: [&last[..], &[0]].concat().into(),
            items_max: 2 * BATCH_KEYS_MAX as u32,
            keys_only: true,
            timeout_ms: self.timeout_ms(deadline)?,
            ..Default::default()
        };
        let page = requests.scan(scan).await?;
        if page.stale {
            return Err(stale_listing());
        }
        let is_beyond_page = |key: &Bytes| page.more && page.items.last().is_none_or(|last| *key > last.key);
        batch.keys.retain(|(key, version)| match page.items.binary_search_by(|item| item.key.cmp(key)) {
            Ok(position) => page.items[position].version == *version,
            Err(_) => is_beyond_page(key),
        });
        Ok(())
    }

    /// The time until a deadline, or an error if it has passed.
    fn timeout_ms(&self, deadline: Instant) -> Result<u32, Failure> {
        match deadline.since(self.runtime.now()).as_millis() {
            0 => Err(Failure::deadline()),
            left => Ok(u32::try_from(left).unwrap_or(u32::MAX)),
        }
    }
}

impl Batch {
    fn to_wire(&self, timeout_ms: u32) -> v1::Batch {
        let delete = |(key, version): &(Bytes, u64)| {
            let condition =
                Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(*version)) });
            let delete = v1::OperationDelete { key: key.clone(), condition };
            v1::Operation { operation: Some(v1::operation::Operation::Delete(delete)) }
        };
        let operations = self.keys.iter().map(delete).collect();
        v1::Batch { shard: self.slice.0, operations, timeout_ms, ..Default::default() }
    }
}

/// Whether a request is the first of two or more, and deletes nothing.
pub(crate) fn only_fixes_bound(request: &RangeDelete, feature: u32) -> bool {
    request.bound == VersionBound::Wanted && feature >= Feature::BoundedDeletes.version()
}

/// The queues to which some of the keys belong.
fn queues_of(items: &[v1::ScanItem]) -> BTreeSet<String> {
    items.iter().filter_map(|item| Some(QueueKey::in_partition(&item.key)?.queue.to_owned())).collect_tree()
}

/// Groups ascending keys by shard, and also by slice if the feature version requires that. The groups' batches
/// alternate, so that all shards work in parallel.
fn into_batches(items: Vec<v1::ScanItem>, ring: &ShardRing, feature: u32) -> Vec<Batch> {
    let is_by_slice = feature < Feature::ShardBatches.version() || ring.is_plain();
    let (mut batches, mut open) = (Vec::new(), BTreeMap::<(SliceNumber, ShardNumber), Vec<_>>::new());
    let batch = |(slice, shard): (SliceNumber, ShardNumber), keys| {
        let mut parts = ring.parts(slice.checked_range(ring.slice_count()).unwrap_or(HashRange::ALL));
        let (_, part) = parts.find(|(owner, _)| *owner == shard).expect("the shard owns a key of the group");
        Batch { slice, part, keys }
    };
    for item in items {
        let position = ring.position(&item.key);
        let slice =
            if is_by_slice { SliceNumber::at(position, ring.slice_count()) } else { SliceNumber::NONE };
        let group = (slice, ring.shard_at(position));
        let keys = open.entry(group).or_default();
        keys.push((item.key, item.version));
        if keys.len() == BATCH_KEYS_MAX {
            batches.push(batch(group, std::mem::take(keys)));
        }
    }
    let rests = open.into_iter().filter(|(_, keys)| !keys.is_empty());
    batches.extend(rests.map(|(group, keys)| batch(group, keys)));
    batches
}

/// The error for a stale listing, which could lack keys that must be deleted. With the setting `read_fallback`, any
/// read can be stale.
fn stale_listing() -> Failure {
    Failure::unavailable(
        "cannot list the keys to delete: a shard has no quorum; this attempt was not applied",
    )
}
