//! A scan over all shards in the order of keys, in bounded memory: what gRPC and REST both stand on.
//!
//! [`Scanner::new`] takes a range; [`Scanner::next_page`] gives the items that follow, as many as are asked for. A
//! scanner holds nothing that another node would need: to resume, make a new one from the last key and a zero byte
//! ([`successor`]). Dropping a scanner ends it.
//!
//! What a scan sees: each shard's part is that shard as of one log entry, which [`Page::versions`] states; it was
//! confirmed by the shard's leader when the scan first read it, and is never older than what had been answered before
//! the scan began. The shard is held still for that (see `views`), within bounds: if what was held is gone, the scan
//! goes on from the next key as of a later entry, and says so. Shards are read at different moments, so a key that is
//! there during the whole scan is found once, and what a single batch wrote to one shard is seen whole or not at all.

mod queries;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::frame::FrameKind;
use krita_proto::keys::successor;
use krita_proto::merge::{Fetch, Merge, MergeOptions, Merged};
use krita_proto::ring::Ring;
use krita_proto::routing::{KEY_BYTES_MAX, RangeDigest};
use krita_proto::v1;
use krita_runtime::Runtime;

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

/// What the pages of one scan may hold in memory. Beyond it those that are needed last are dropped, and fetched again.
const BYTES_MAX: usize = 8 << 20;

/// Pages that are on their way at once; each holds 1 MiB, or one item.
const FETCHES_AT_ONCE: usize = 8;
const FETCHES_AT_ONCE_KEYS_ONLY: usize = 32;

/// What to scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScanRange {
    /// First key, inclusive; empty = from the first key.
    pub start: Bytes,
    /// Exclusive; empty = to the last key.
    pub end: Bytes,
    /// No values.
    pub keys_only: bool,
    /// How long each page of a shard is waited for; 0 = the server's default.
    pub timeout_ms: u32,
    pub consistency: v1::Consistency,
    pub scan: ScanName,
    /// The caller wants no more than so many; 0 = all.
    pub limit: usize,
}

/// By which name the shards hold what a scan sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScanName {
    /// 0 = nothing is held.
    pub id: u64,
    /// Another request began it, on this node or any other.
    pub(crate) is_resumed: bool,
    /// Shards that have ended are held, too: the caller may stop anywhere, and go on with a cursor.
    pub(crate) keeps: bool,
}

/// How much a caller wants at once. A page ends at what comes first; a single item may exceed the bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageSize {
    pub items_max: usize,
    /// Of keys and values.
    pub bytes_max: usize,
}

/// Items in order.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Page {
    pub items: Vec<v1::ScanItem>,
    /// There may be more behind them.
    pub more: bool,
    /// What has become known of the slices' versions since the page before; it may concern keys of later pages.
    pub versions: Vec<v1::ShardVersion>,
}

impl Page {
    /// The page as a transaction checks it: what lies from `start` up to its last key, or to `end` if it is the last
    /// page.
    pub(crate) fn check_range(&self, start: &Bytes, end: &Bytes) -> v1::OperationCheckRange {
        let mut seen = RangeDigest::default();
        self.items.iter().for_each(|item| seen.add(&item.key, item.version));
        let end = match self.items.last() {
            Some(last) if self.more => successor(&last.key),
            Some(_) | None => end.clone(),
        };
        v1::OperationCheckRange { start: start.clone(), end, keys: seen.keys, digest: seen.digest }
    }
}

type Fetching = Pin<Box<dyn Future<Output = (u32, Result<Fetched, Failure>)>>>;

/// The result of a request for a part's next page.
enum Fetched {
    Page(v1::ScanReply),
    /// The part's hash range has moved. It is planned again by this ring, and if necessary again until the deadline.
    Moved(Arc<Ring>, Deadline),
}

/// A running scan.
pub(crate) struct Scanner<R: Runtime> {
    gateway: Rc<Gateway<R>>,
    caller: Caller,
    range: ScanRange,
    slice_count: u32,
    merge: Merge,
    /// Since the last page, a part has failed because its hash range is moving. The scan plans again until this time.
    replans_until: Option<Deadline>,
    fetching: FuturesUnordered<Fetching>,
    /// Looked at, but for the next page.
    next: Option<v1::ScanItem>,
    /// As of the last page. While memory is exhausted, one page is fetched at a time.
    memory: ScanMemory,
    /// Counts the request that owns the scanner, however many pages it takes.
    meter: RequestMeter,
    _slot: ScanSlot,
}

impl<R: Runtime> Scanner<R> {
    /// Begins a scan; nothing is asked of any shard yet.
    ///
    /// # Errors
    /// A bound that is longer than a key can be; keys that the caller may not read; a node that does not serve yet, or
    /// has too many scans.
    pub(crate) fn new(gateway: &Rc<Gateway<R>>, caller: Caller, range: ScanRange) -> Result<Self, Failure> {
        if range.start.len() > KEY_BYTES_MAX + 1 || range.end.len() > KEY_BYTES_MAX + 1 {
            return Err(Failure::invalid(
                "the start and end of a scan must not be longer than the maximum key size",
            ));
        }
        let access = KeyAccess::range(OperationKind::Scan, &range.start, &range.end);
        let allowed = gateway.authorizer().authorize_access(&caller, access);
        let scan = || events::of_key(access.kind, access.key);
        let meter = gateway.meter(FrameKind::Scan, [&range.start]);
        meter.observe(gateway.auditor().record_if_denied(&caller, scan, allowed))?;
        let ring = meter.observe(gateway.ring())?;
        let memory = gateway.scan_memory();
        let slot = meter.observe(gateway.admit_scan(&caller, memory))?;
        let is_empty = !range.end.is_empty() && range.start >= range.end;
        let options = MergeOptions {
            start: range.start.clone(),
            bytes_max: BYTES_MAX,
            limit: range.limit,
            keys_only: range.keys_only,
            is_resumed: range.scan.is_resumed,
        };
        let merge = Merge::of_parts(ring.shards().filter(|_| !is_empty).map(|(_, part)| part), &options);
        Ok(Self {
            gateway: gateway.clone(),
            caller,
            range,
            slice_count: ring.slice_count(),
            merge,
            replans_until: None,
            fetching: FuturesUnordered::new(),
            next: None,
            memory,
            meter,
            _slot: slot,
        })
    }

    /// The items that follow. A page without `more` is the last; it may be empty.
    ///
    /// # Errors
    /// A shard that could not be read within the time limit. The scan has ended then; it can be resumed by another.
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

    /// Ends the scan for good: nobody will resume it, and the shards need hold nothing.
    pub(crate) fn release(self) {
        let Self { gateway, range, .. } = self;
        if range.scan.id == 0 {
            return;
        }
        gateway.backend().release_scan(range.scan.id);
    }

    async fn next_item(&mut self) -> Result<Option<v1::ScanItem>, Failure> {
        loop {
            let merged = self.merge.next_item();
            self.start_fetches();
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
            self.memory = self.gateway.scan_memory();
            match reply? {
                Fetched::Page(page) => {
                    self.replans_until = None;
                    self.merge
                        .page(part, page)
                        .map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
                }
                Fetched::Moved(ring, deadline) => {
                    self.replans_until = Some(deadline);
                    self.merge.replan(part, &ring);
                }
            }
        }
    }

    fn start_fetches(&mut self) {
        let at_once = if self.range.keys_only { FETCHES_AT_ONCE_KEYS_ONLY } else { FETCHES_AT_ONCE };
        let at_once = if self.memory == ScanMemory::Exhausted { 1 } else { at_once };
        while self.fetching.len() < at_once
            && let Some(Fetch { shard: part, start, applied_index }) = self.merge.next_fetch()
        {
            let (gateway, caller) = (self.gateway.clone(), self.caller.clone());
            // Older releases interpret `RESUMED` as a log index.
            let is_resumed = applied_index == 0
                && self.range.scan.is_resumed
                && gateway.feature() >= Feature::ResumedScans.version();
            let applied_index = if is_resumed { RESUMED } else { applied_index };
            let hash_range = self.merge.hash_range(part);
            let request = v1::Scan {
                shard: *hash_range.slices(self.slice_count).start(),
                hash_range: Some(hash_range.to_wire()),
                start,
                end: self.range.end.clone(),
                items_max: self.merge.page_items(),
                keys_only: self.range.keys_only,
                timeout_ms: self.range.timeout_ms,
                scan_id: self.range.scan.id,
                applied_index,
                keep: self.range.scan.keeps,
                release: false,
                consistency: self.range.consistency as i32,
                ..v1::Scan::default()
            };
            let deadline =
                self.replans_until.unwrap_or_else(|| gateway.deadline(self.range.timeout_ms, None));
            self.fetching.push(Box::pin(async move {
                let fetched = match gateway.execute_part(&caller, &request, None, Scope::Part).await {
                    Ok(page) => Ok(Fetched::Page(page)),
                    Err(failure) => {
                        gateway.ring_after(failure, deadline).await.map(|ring| Fetched::Moved(ring, deadline))
                    }
                };
                (part, fetched)
            }));
        }
    }
}
