//! Scans all shards in key order with bounded memory, for the gRPC and REST front ends.
//!
//! [`Scanner::new`] takes a range, and [`Scanner::next_page`] returns the next items. A scanner has no state that
//! another node needs: to resume a scan, create a new scanner that starts at the [`successor`] of the last key.
//! Dropping a scanner ends the scan.
//!
//! A scan reads each shard at one log index, which [`Page::versions`] reports. In a linearizable scan, the shard's
//! leader confirms that index at the first read, so it includes every write that was acknowledged before the scan
//! began. The shard pins a view at that index for a limited time. If the view has expired, the scan continues from the
//! next key at a later index, and reports that.
//!
//! Different shards are read at different times, so a scan is not a snapshot. A key that exists throughout the scan is
//! returned exactly once, and the writes of one log entry are seen entirely or not at all.
//!
//! A scan inside one hash tag reads only that tag's shard.
//!
//! The requests that are sent together share one bundle per node. [`Pace`] decides how many those are.

mod queries;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::keys::successor;
use krita_proto::merge::{Fetch, Merge, MergeOptions, Merged};
use krita_proto::routing::{KEY_BYTES_MAX, RangeDigest, SCAN_ITEMS_DEFAULT};
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;

pub(crate) use self::queries::QueryScanner;
use krita_node_api::access::{Caller, events};
use krita_node_api::metrics::RequestMeter;
use krita_node_api::operation::{KeyAccess, OperationKind};
use krita_node_api::request::RESUMED;
use krita_node_base::failure::Failure;
use krita_node_base::shares::{ScanMemory, ScanSlot};

use crate::deadline::Deadline;
use crate::executor::Scope;
use crate::gateway::Gateway;

/// The memory limit for one scan's buffered pages. If it is exceeded, the pages that will be needed last are dropped,
/// and are fetched again later.
const BYTES_MAX: usize = 8 << 20;

/// How many page requests are in flight at once. Each page holds up to 1 MiB, or a single larger item.
const FETCHES_AT_ONCE: usize = 8;
const FETCHES_AT_ONCE_KEYS_ONLY: usize = 32;

/// The range and the options of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScanRange {
    /// The first key, inclusive. Empty means unbounded.
    pub start: Bytes,
    /// The end, exclusive. Empty means unbounded.
    pub end: Bytes,
    /// Return keys without their values.
    pub keys_only: bool,
    /// The timeout for each page of a shard; 0 means the node's default.
    pub timeout_ms: u32,
    pub consistency: v1::Consistency,
    pub scan: ScanIdentity,
    /// The maximum number of items that the caller needs; 0 means all.
    pub limit: usize,
}

/// Identifies the views that the shards pin for a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScanIdentity {
    /// The scan id. 0 means that no view is pinned.
    pub id: u64,
    /// True if an earlier request started the scan, possibly on another node.
    pub(crate) is_resumed: bool,
    /// True if a shard keeps its view pinned after it has returned all its keys. This is needed if the client may stop
    /// at any key and resume with a cursor.
    pub(crate) retains_views: bool,
}

/// The limits of a page, which ends at whichever is reached first. A single item may exceed `bytes_max`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageSize {
    pub items_max: usize,
    /// The maximum total size of the page's keys and values.
    pub bytes_max: usize,
}

/// Consecutive items, in scan order.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Page {
    pub items: Vec<v1::ScanItem>,
    /// More items may follow.
    pub more: bool,
    /// The log indexes at which slices were read, if they became known since the previous page. They may apply to keys
    /// of later pages.
    pub versions: Vec<v1::ShardVersion>,
}

impl Page {
    /// The range check with which a transaction validates this page. It covers the keys from `start` through the page's
    /// last key, or up to `end` if this is the last page.
    pub(crate) fn check_range(&self, start: &Bytes, end: &Bytes) -> v1::OperationCheckRange {
        let mut seen = RangeDigest::default();
        self.items.iter().for_each(|item| seen.add(&item.key, item.version));
        let end = match self.items.last() {
            Some(last) if self.more => successor(&last.key),
            Some(_) | None => end.clone(),
        };
        v1::OperationCheckRange {
            start: start.clone(),
            end,
            keys: seen.keys,
            digest: seen.digest,
            ..Default::default()
        }
    }
}

type Fetching = Pin<Box<dyn Future<Output = (u32, Result<Fetched, Failure>)>>>;

/// The result of a request for a part's next page.
enum Fetched {
    Page(v1::ScanReply),
    /// The part's hash range has moved to another shard. The scan divides the part again by this ring, and may repeat
    /// that until the deadline.
    Moved(Arc<ShardRing>, Deadline),
}

/// How a scan bounds the pages that are in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pace {
    /// Request a few pages at a time, of any size.
    Few,
    /// Request the pages of all parts together, each of at most this many bytes. If an item does not fit, the scan
    /// continues with `Few`.
    All { page_bytes_max: u32 },
}

/// A running scan.
pub(crate) struct Scanner {
    gateway: Rc<Gateway>,
    caller: Caller,
    range: ScanRange,
    slice_count: u32,
    merge: Merge,
    /// The number of parts with which the scan began.
    part_count: usize,
    pace: Pace,
    /// The fewest items to request per page, if the size of the pages is bounded otherwise.
    page_items_min: u32,
    /// The deadline for replanning. It is set if a part has failed since the last page because its hash range is
    /// moving.
    replans_until: Option<Deadline>,
    fetching: FuturesUnordered<Fetching>,
    /// An item that did not fit into the previous page.
    next: Option<v1::ScanItem>,
    /// The state of the memory budget when the previous page was read. While memory is exhausted, only one page is
    /// fetched at a time.
    memory: ScanMemory,
    /// Counts the client's request once in the metrics, regardless of how many pages it reads.
    meter: RequestMeter,
    _slot: ScanSlot,
}

impl Scanner {
    /// Creates a scanner. It sends no request until the first page is read.
    ///
    /// # Errors
    /// A bound is longer than a key can be, the caller may not read the range, the node does not serve yet, or the
    /// token has too many scans in progress.
    pub(crate) fn new(gateway: &Rc<Gateway>, caller: Caller, range: ScanRange) -> Result<Self, Failure> {
        if range.start.len() > KEY_BYTES_MAX + 1 || range.end.len() > KEY_BYTES_MAX + 1 {
            return Err(Failure::invalid(
                "the start and end of a scan must not be longer than the maximum key size",
            ));
        }
        let access = KeyAccess::range(OperationKind::Scan, &range.start, &range.end);
        let allowed = gateway.authorizer().authorize_access(&caller, access);
        let scan = || events::of_key(access.kind, access.key);
        let meter = gateway.meter(&caller, FrameKind::Scan, [&range.start]);
        meter.observe(gateway.auditor().record_if_denied(&caller, scan, allowed))?;
        let ring = meter.observe(gateway.ring())?;
        let memory = gateway.scan_memory(&caller);
        let slot = meter.observe(gateway.admit_scan(&caller, memory))?;
        let is_empty = !range.end.is_empty() && range.start >= range.end;
        let options = MergeOptions {
            start: range.start.clone(),
            bytes_max: BYTES_MAX,
            limit: range.limit,
            keys_only: range.keys_only,
            is_resumed: range.scan.is_resumed,
        };
        let positions = ring.placement().positions(&range.start, &range.end);
        let parts: Vec<_> = ring.parts(positions).filter(|_| !is_empty).map(|(_, part)| part).collect();
        let pace = match parts.len() > fetches_at_once(&range) {
            true => Pace::All { page_bytes_max: (BYTES_MAX / parts.len()) as u32 },
            false => Pace::Few,
        };
        let page_items_min = items_for_one_round(range.limit, parts.len());
        let (part_count, merge) = (parts.len(), Merge::of_parts(parts, &options));
        Ok(Self {
            gateway: gateway.clone(),
            caller,
            range,
            slice_count: ring.slice_count(),
            merge,
            part_count,
            pace,
            page_items_min,
            replans_until: None,
            fetching: FuturesUnordered::new(),
            next: None,
            memory,
            meter,
            _slot: slot,
        })
    }

    /// Returns the next page. A page without `more` is the last, and may be empty.
    ///
    /// # Errors
    /// A shard could not be read in time. This scanner must not be used again, but a new one can resume the scan.
    pub(crate) async fn next_page(&mut self, size: PageSize) -> Result<Page, Failure> {
        self.meter.resume();
        let page = self.read_page(size).await;
        self.meter.observe(page)
    }

    async fn read_page(&mut self, size: PageSize) -> Result<Page, Failure> {
        let mut items = Vec::new();
        let mut bytes = 0;
        loop {
            let item = match self.next.take() {
                Some(item) => item,
                None => match self.next_item().await? {
                    Some(item) => item,
                    None => {
                        return Ok(Page {
                            items,
                            more: false,
                            versions: self.merge.take_slice_versions(self.slice_count),
                        });
                    }
                },
            };
            let length = item.key.len() + item.value.len();
            if !items.is_empty() && (items.len() >= size.items_max || bytes + length > size.bytes_max) {
                self.next = Some(item);
                return Ok(Page {
                    items,
                    more: true,
                    versions: self.merge.take_slice_versions(self.slice_count),
                });
            }
            bytes += length;
            items.push(item);
        }
    }

    /// Ends a scan that will not be resumed, and lets the shards unpin its views.
    pub(crate) fn release(self) {
        let Self { gateway, range, .. } = self;
        if range.scan.id == 0 {
            return;
        }
        gateway.backend().release_scan(range.scan.id, &range.start, &range.end);
    }

    async fn next_item(&mut self) -> Result<Option<v1::ScanItem>, Failure> {
        // Only a consumed item or a moved part makes another part need a page, so not every page needs a search.
        let mut may_need_pages = true;
        loop {
            let merged = self.merge.next_item();
            match self.pace {
                Pace::All { page_bytes_max } if self.memory == ScanMemory::Available => {
                    if merged == Merged::Waiting && (may_need_pages || self.fetching.is_empty()) {
                        for fetch in self.merge.all_fetches() {
                            self.start_fetch(fetch, page_bytes_max);
                        }
                        may_need_pages = false;
                    }
                }
                Pace::Few if merged != Merged::Waiting && self.is_one_page() => {}
                Pace::All { .. } | Pace::Few => self.start_few_fetches(),
            }
            match merged {
                Merged::Item(item) => return Ok(Some(item)),
                Merged::End => return Ok(None),
                Merged::Waiting => {}
            }
            let Some((part, reply)) = self.fetching.next().await else {
                return Err(Failure::new(
                    ErrorCode::Internal,
                    "the scan is waiting for a page that was never requested",
                ));
            };
            self.memory = self.gateway.scan_memory(&self.caller);
            match reply? {
                Fetched::Page(page) => {
                    self.replans_until = None;
                    if page.items.is_empty() && page.more {
                        self.pace = Pace::Few;
                    }
                    self.merge
                        .page(part, page)
                        .map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
                }
                Fetched::Moved(ring, deadline) => {
                    (self.replans_until, may_need_pages) = (Some(deadline), true);
                    self.merge.replan(part, ring.untyped());
                }
            }
        }
    }

    /// Whether the scan probably needs only the first page of its only part, so that a prefetch would be wasted.
    fn is_one_page(&self) -> bool {
        self.part_count == 1 && (1..SCAN_ITEMS_DEFAULT).contains(&self.range.limit)
    }

    fn start_few_fetches(&mut self) {
        let at_once = if self.memory == ScanMemory::Exhausted { 1 } else { fetches_at_once(&self.range) };
        while self.fetching.len() < at_once
            && let Some(fetch) = self.merge.next_fetch()
        {
            self.start_fetch(fetch, 0);
        }
    }

    /// Requests a page. If `bytes_max` is 0, the page has at least one item of any size.
    fn start_fetch(&mut self, Fetch { shard: part, start, applied_index }: Fetch, bytes_max: u32) {
        let (gateway, caller) = (self.gateway.clone(), self.caller.clone());
        let is_resumed = applied_index == 0 && self.range.scan.is_resumed;
        let applied_index = if is_resumed { RESUMED } else { applied_index };
        let hash_range = self.merge.hash_range(part);
        // Without a byte limit, only the merge's estimate bounds the memory of many pages.
        let is_bounded = bytes_max != 0 || self.part_count <= fetches_at_once(&self.range);
        let request = v1::Scan {
            shard: SliceNumber::at(hash_range.first(), self.slice_count).0,
            hash_range: Some(hash_range.to_wire()),
            start,
            end: self.range.end.clone(),
            items_max: self.merge.page_items().max(if is_bounded { self.page_items_min } else { 1 }),
            bytes_max,
            keys_only: self.range.keys_only,
            timeout_ms: self.range.timeout_ms,
            scan_id: self.range.scan.id,
            applied_index,
            keep: self.range.scan.retains_views,
            release: false,
            consistency: self.range.consistency as i32,
            ..v1::Scan::default()
        };
        let deadline = self.replans_until.unwrap_or_else(|| gateway.deadline(self.range.timeout_ms, None));
        self.fetching.push(Box::pin(async move {
            let fetched = match gateway.execute_part(&caller, &request, None, Scope::FanOut).await {
                Ok(page) => Ok(Fetched::Page(page)),
                Err(failure) => {
                    gateway.ring_after(failure, deadline).await.map(|ring| Fetched::Moved(ring, deadline))
                }
            };
            (part, fetched)
        }));
    }
}

fn fetches_at_once(range: &ScanRange) -> usize {
    if range.keys_only { FETCHES_AT_ONCE_KEYS_ONLY } else { FETCHES_AT_ONCE }
}

/// The items per page with which a scan of `limit` items, and the one that shows whether more follow, very rarely needs
/// a second page of any part. Keys are hashed, so a part's share is binomially distributed.
fn items_for_one_round(limit: usize, part_count: usize) -> u32 {
    let share = limit / part_count.max(1);
    share.saturating_add(4 * share.isqrt() + 5).min(limit.saturating_add(1)).min(SCAN_ITEMS_DEFAULT) as u32
}
