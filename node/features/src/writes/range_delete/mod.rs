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
//! # Queues, locks and spread counters
//!
//! No batch contains a held lock, or a key of a queue. A queue's leaders keep moving its jobs to new keys, which would
//! look like later writes. So a queue is either spared, or deleted by its own deletion, with the same bound.
//! Likewise, a [spread counter](counters) is either spared, or deleted by one transaction.

mod counters;
mod events;
mod page;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::stream::{self, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_limits::quota::{Quota, QuotaExceeded, QuotaLimits};
use krita_node_machine::command::span::SPAN_KEYS_MAX;
use krita_node_request::message::Message;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::table::Id;
use krita_node_request::range::delete::{Queues, RangeDelete, VersionBound};
use krita_node_request::responder::Interest;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::frame::RequestMessage;
use krita_proto::ring::HashRange;
use krita_proto::routing::SCAN_ITEMS_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, join_all};

use events::DeleteEvents;
use page::Page;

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
pub trait Requests {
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

    /// Executes a request once.
    async fn ask<M: RequestMessage + Clone + Into<Message>>(&self, request: &M) -> Result<M::Reply, Failure>;

    /// Deletes what a queue had at the version `bound`, or as much of that as there is time for.
    async fn delete_queue(
        &self,
        queue: &str,
        bound: u64,
        deadline: Instant,
    ) -> Result<v1::ChangeQueueReply, Failure>;
}

/// The range deletes of one core.
pub struct RangeDeleter {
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
    pub fn new(runtime: Runtime, metrics: Rc<CoreMetrics>) -> Self {
        Self { runtime, metrics, in_progress: Quota::new(REQUESTS_MAX), events: DeleteEvents::default() }
    }

    pub fn events(&self) -> &DeleteEvents {
        &self.events
    }

    /// Deletes one page or fixes the bound, within `timeout`. If some batches fail, the cursor repeats the page.
    ///
    /// # Errors
    /// No key is known to be deleted. After `UnknownOutcome`, some may be.
    pub async fn delete_page(
        &self,
        requests: &impl Requests,
        request: &RangeDelete,
        timeout: Duration,
        interest: &Interest,
    ) -> Result<v1::DeleteRangeReply, Failure> {
        if request.queues == Queues::Delete && requests.feature() < Feature::PurgesByCommit.version() {
            return Err(Failure::needs_upgrade("range deletes that include queues"));
        }
        let _slot = self.in_progress.take(request.tenant).map_err(|exceeded| match exceeded {
            QuotaExceeded::PerToken(_) => {
                Failure::shed("this token has too many range deletes in progress; retry later")
            }
            QuotaExceeded::Total(_) => Failure::shed("too many range deletes are in progress; retry later"),
        })?;
        let now = self.runtime.now();
        let VersionBound::AtMost(bound) = request.bound else {
            return self.fix_bound(requests, request, now + timeout * 7 / 8).await;
        };
        // The listing must leave time for the deletes, and the deletes must leave time for the reply to reach the
        // client.
        let mut page = self.list(requests, request, SCAN_ITEMS_MAX, now + timeout / 2).await?;
        // This must follow the listing: a caller that still waits has not written anything after its call.
        interest.check()?;
        let counters = match requests.feature() >= Feature::WholeCounters.version() {
            true => counters::take(&mut page.keys, &request.range)?,
            false => Vec::new(),
        };
        page.keys.retain(|item| item.version <= bound);
        let deadline = now + timeout * 7 / 8;
        let queues = join_all(page.queues.iter().map(|queue| requests.delete_queue(queue, bound, deadline)));
        let keys = self.delete_keys(requests, std::mem::take(&mut page.keys), deadline);
        let counters = self.delete_counters(requests, counters, bound, deadline);
        let (queues, (mut results, of_counters)) = join(queues, join(keys, counters)).await;
        results.extend(of_counters);
        self.metrics.add(Id::RangeDeletedKeys, results.iter().flatten().sum::<u64>());
        for result in queues {
            results.extend(result.iter().filter(|reply| reply.more).map(|_| Err(Failure::deadline())));
            results.push(result.map(|reply| reply.jobs));
        }
        let (mut deleted, mut failure) = (0, None);
        for result in results {
            match result {
                Ok(keys) => deleted += keys,
                // An unknown outcome takes precedence, because the other errors promise that nothing was applied.
                Err(error) if error.retry_rule().outcome == v1::ErrorOutcome::Unknown => {
                    failure = Some(error)
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        let cursor = match failure {
            None if page.cursor.is_empty() => String::new(),
            None => request.cursor_at(&page.cursor, request.bound),
            Some(_) if deleted > 0 => {
                // The request that completes the page counts them.
                page.spared_locks = 0;
                request.cursor_at(&request.position, request.bound)
            }
            // A shard has split since the batches were formed. The client's retry forms them again.
            Some(failure) if failure.code == ErrorCode::RangeMoved => {
                return Err(Failure::unavailable(
                    "cannot delete the keys: their hash range is moving; this attempt was not applied",
                ));
            }
            // The position within a batch means nothing to the client.
            Some(failure) => return Err(Failure { operation: 0, ..failure }),
        };
        Ok(page.into_reply(deleted, cursor))
    }

    /// Returns a cursor with the bound. If the range has nothing to delete, the delete is complete instead.
    async fn fix_bound(
        &self,
        requests: &impl Requests,
        request: &RangeDelete,
        deadline: Instant,
    ) -> Result<v1::DeleteRangeReply, Failure> {
        // Every shard of the range serves this listing, after the transactions that write in the range have finished.
        // From then on, the latest version also covers the keys beyond the page.
        let page = self.list(requests, request, BOUND_KEYS_MAX, deadline).await?;
        let unlisted =
            (!page.cursor.is_empty() || !page.queues.is_empty()).then(|| requests.latest_version());
        let Some(bound) = page.keys.iter().map(|item| item.version).chain(unlisted).max() else {
            return Ok(page.into_reply(0, String::new()));
        };
        // Each shard has its own clock. One that lags could otherwise give a later write a version below the bound.
        let (ring, timeout) = (requests.ring(), Duration::from_millis(self.timeout_ms(deadline)?.into()));
        let parts = ring.parts(ring.placement().positions(&request.range.start, &request.range.end));
        let passed = join_all(parts.map(|part| requests.pass_version(part, bound, timeout))).await;
        match passed.into_iter().find_map(Result::err) {
            None => {
                let cursor = request.cursor_at(&request.position, VersionBound::AtMost(bound));
                Ok(v1::DeleteRangeReply { cursor, ..Default::default() })
            }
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
        request @ RangeDelete { range, position, .. }: &RangeDelete,
        keys_max: usize,
        deadline: Instant,
    ) -> Result<Page, Failure> {
        let query = v1::Query {
            start: range.start.clone(),
            end: range.end.clone(),
            output: v1::QueryOutput::Keys.into(),
            items_max: keys_max as u32,
            cursor: position.clone(),
            // Each key is deleted only if it still has the listed version.
            consistency: v1::Consistency::PerKey.into(),
            timeout_ms: self.timeout_ms(deadline)?,
            ..Default::default()
        };
        let listing = requests.ask(&query).await?;
        if listing.stale { Err(stale_listing()) } else { Ok(Page::new(request, listing)) }
    }

    /// Deletes listed keys in parallel batches, and returns the result of each batch.
    async fn delete_keys(
        &self,
        requests: &impl Requests,
        items: Vec<v1::ScanItem>,
        deadline: Instant,
    ) -> Vec<Result<u64, Failure>> {
        let start_by = self.start_by(deadline);
        let keys = items.len();
        let batches = into_batches(items, &requests.ring());
        let at_once = (KEYS_AT_ONCE * batches.len() / keys.max(1)).clamp(1, BATCHES_AT_ONCE_MAX);
        let deletes = batches.into_iter().map(async |batch| match self.runtime.now() <= start_by {
            true => self.delete_batch(requests, batch, deadline).await,
            false => Err(Failure::deadline()),
        });
        stream::iter(deletes).buffer_unordered(at_once).collect().await
    }

    /// Deletes the keys that still have their listed version, and returns their number.
    async fn delete_batch(
        &self,
        requests: &impl Requests,
        mut batch: Batch,
        deadline: Instant,
    ) -> Result<u64, Failure> {
        while !batch.keys.is_empty() {
            match requests.ask(&batch.to_wire(self.timeout_ms(deadline)?)).await {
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
        let page = requests.ask(&scan).await?;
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

    /// When the last write may start. One that times out has an unknown outcome, and its keys are not counted.
    fn start_by(&self, deadline: Instant) -> Instant {
        self.runtime.now() + deadline.since(self.runtime.now()) / 2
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

/// Groups ascending keys by shard, which names its slice in a plain ring. The groups' batches alternate, so that
/// all shards work in parallel.
fn into_batches(items: Vec<v1::ScanItem>, ring: &ShardRing) -> Vec<Batch> {
    let is_by_slice = ring.is_plain();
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
