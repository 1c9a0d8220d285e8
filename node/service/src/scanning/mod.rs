//! Serves a REST or gRPC scan as a loop of queries without a filter. One request reads one point in time: a page is one
//! query, and a stream that needs several reads them from an automatic snapshot.
//!
//! A scanner has no state that another node needs. To resume a scan, create a scanner for the rest of its range; see
//! [`cursor`]. Dropping a scanner ends the scan.

pub mod cursor;

use std::rc::Rc;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_limits::shares::ScanSlot;
use krita_node_request::access::Caller;
use krita_node_request::metrics::RequestMeter;
use krita_proto::frame::FrameKind;
use krita_proto::keys::successor;
use krita_proto::routing::{RangeDigest, SCAN_ITEMS_MAX};
use krita_proto::v1;

use crate::gateway::Gateway;
use crate::query_loop::QueryLoop;

/// A client's request for a scan.
#[derive(Clone, PartialEq, Debug)]
pub struct Scan {
    /// The range and the options. With `auto_snapshot`, the client continues in later requests, and wants the snapshot.
    pub query: v1::Query,
    /// The request had a cursor.
    pub is_resumed: bool,
    /// The most items that the request returns.
    pub limit: usize,
    pub delivery: Delivery,
}

/// How many pages a request returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delivery {
    Page,
    Stream,
}

/// Consecutive items, in scan order.
#[derive(Clone, PartialEq, Debug)]
pub struct Page {
    pub items: Vec<v1::ScanItem>,
    /// More items may follow.
    pub more: bool,
}

/// A running scan.
pub struct Scanner {
    pages: QueryLoop,
    /// How many more items the request's limit allows.
    left: usize,
    /// The client has asked for the automatic snapshot.
    is_client_loop: bool,
    /// No request continues on the automatic snapshot after the limit.
    ends_at_limit: bool,
    /// The client has received earlier pages, from this request or another.
    is_continued: bool,
    pub version: v1::ShardVersion,
    /// Counts the client's request once in the metrics, regardless of how many pages it reads.
    meter: RequestMeter,
    _slot: ScanSlot,
}

/// The output of the queries of a scan.
pub fn output(keys_only: bool) -> i32 {
    (if keys_only { v1::QueryOutput::Keys } else { v1::QueryOutput::Values }) as i32
}

impl Page {
    /// The range check with which a transaction validates this page. It covers the keys from `start` through the page's
    /// last key, or up to `end` if this is the last page.
    pub fn check_range(&self, start: &Bytes, end: &Bytes) -> v1::OperationCheckRange {
        let mut seen = RangeDigest::default();
        self.items.iter().for_each(|item| seen.add(&item.key, item.version));
        let end = self.resumes_after().map_or_else(|| end.clone(), |last| successor(last));
        v1::OperationCheckRange {
            start: start.clone(),
            end,
            keys: seen.keys,
            digest: seen.digest,
            ..Default::default()
        }
    }

    /// The page's last key, unless the range ends with this page.
    pub fn resumes_after(&self) -> Option<&Bytes> {
        self.items.last().filter(|_| self.more).map(|item| &item.key)
    }

    /// Divides the page into at least one page, each of at most `items_max` items.
    pub fn divide(self, items_max: usize) -> impl Iterator<Item = Self> {
        let Self { items, more } = self;
        let (count, mut items) = (items.len().div_ceil(items_max).max(1), items.into_iter());
        (1..=count).map(move |number| Self {
            items: items.by_ref().take(items_max).collect(),
            more: more || number < count,
        })
    }
}

impl Scanner {
    /// Creates a scanner. The scan is authorized when its first page is read.
    ///
    /// # Errors
    /// The token has too many scans in progress.
    pub fn new(gateway: &Rc<Gateway>, caller: Caller, scan: Scan) -> Result<Self, Failure> {
        let Scan { mut query, is_resumed, limit, delivery } = scan;
        caller.begin_scan();
        let meter = gateway.meter(&caller, FrameKind::Scan, [&query.start]);
        let slot = meter.observe(gateway.admit_scan(&caller, gateway.scan_memory(&caller)))?;
        let (is_client_loop, ends_at_limit) = (query.auto_snapshot, query.last_page || !query.auto_snapshot);
        query.auto_snapshot |= delivery == Delivery::Stream && query.snapshot.is_none();
        Ok(Self {
            pages: QueryLoop::new(gateway, caller, query),
            left: limit,
            is_client_loop,
            ends_at_limit,
            is_continued: is_resumed,
            version: v1::ShardVersion::default(),
            meter,
            _slot: slot,
        })
    }

    /// Returns the next page. Only a page without `more` can be empty. Must not be called after such a page, at the
    /// limit, or after an error.
    pub async fn next_page(&mut self) -> Result<Page, Failure> {
        self.meter.resume();
        let page = self.read_page().await;
        self.meter.observe(page)
    }

    /// Whether the request has all the items that its limit allows.
    pub fn is_at_limit(&self) -> bool {
        self.left == 0
    }

    /// Describes the pages so far, for all shards together.
    pub fn version(&self) -> &v1::ShardVersion {
        &self.version
    }

    /// Returns the token of the snapshot that this request has opened for its client, which must then close it.
    pub fn hand_over(&mut self) -> Result<Option<String>, Failure> {
        if self.is_client_loop { self.pages.hand_over() } else { Ok(None) }
    }

    async fn read_page(&mut self) -> Result<Page, Failure> {
        assert!(!self.is_at_limit(), "a query without a limit would return a default page");
        let query = &mut self.pages.query;
        query.items_max = self.left.min(SCAN_ITEMS_MAX) as u32;
        query.last_page = self.ends_at_limit && self.left <= SCAN_ITEMS_MAX;
        self.version.newer |= self.is_continued && query.snapshot.is_none();
        self.is_continued = true;
        loop {
            let reply = self.pages.next(None).await?;
            self.version.stale |= reply.stale;
            if !reply.items.is_empty() || reply.cursor.is_empty() {
                self.left = self.left.saturating_sub(reply.items.len());
                let versions = reply.items.iter().map(|item| item.version);
                self.version.applied_index = versions.fold(self.version.applied_index, u64::max);
                return Ok(Page { items: reply.items, more: !reply.cursor.is_empty() });
            }
            // A scan's cursor needs a key, so this page takes further queries. It also claims that the range before
            // its first key is empty, so all of them must read one snapshot, from the start.
            let query = &mut self.pages.query;
            if !query.auto_snapshot && query.snapshot.is_none() {
                (query.auto_snapshot, query.cursor) = (true, String::new());
            }
        }
    }
}
