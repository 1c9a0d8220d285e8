//! A scan as a sequence of queries without a filter, for descending order and for snapshots. It pins nothing: each
//! query reads the current state, or the snapshot. To resume, make a new scanner for the rest of the range.

use std::rc::Rc;

use krita_node_api::access::Caller;
use krita_node_api::metrics::RequestMeter;
use krita_node_base::failure::Failure;
use krita_proto::frame::FrameKind;
use krita_proto::v1;

use super::{Page, PageSize, ScanRange};
use crate::executor::Scope;
use crate::gateway::Gateway;

/// A running scan that reads each page with a query.
pub(crate) struct QueryScanner {
    gateway: Rc<Gateway>,
    caller: Caller,
    /// The next request.
    query: v1::Query,
    is_stale: bool,
    /// Counts the client's request once in the metrics, regardless of how many pages it reads.
    meter: RequestMeter,
}

impl ScanRange {
    /// The query that returns this range in ascending order.
    pub(crate) fn into_query(self) -> v1::Query {
        let output = if self.keys_only { v1::QueryOutput::Keys } else { v1::QueryOutput::Values };
        v1::Query {
            start: self.start,
            end: self.end,
            output: output as i32,
            consistency: self.consistency as i32,
            timeout_ms: self.timeout_ms,
            ..Default::default()
        }
    }
}

impl QueryScanner {
    /// Creates a scanner. The scan is authorized when its first page is read.
    pub(crate) fn new(gateway: &Rc<Gateway>, caller: Caller, query: v1::Query) -> Self {
        let meter = gateway.meter(&caller, FrameKind::Scan, [&query.start]);
        Self { gateway: gateway.clone(), caller, query, is_stale: false, meter }
    }

    /// Returns the next page. Only the last page can be empty. Must not be called after the last page.
    pub(crate) async fn next_page(&mut self, size: PageSize) -> Result<Page, Failure> {
        self.meter.resume();
        let page = self.read_page(size).await;
        self.meter.observe(page)
    }

    async fn read_page(&mut self, size: PageSize) -> Result<Page, Failure> {
        let deadline = self.gateway.deadline(self.query.timeout_ms, None);
        let mut page = Page { items: Vec::new(), more: true, versions: Vec::new() };
        let mut bytes = 0;
        while page.more && page.items.len() < size.items_max && bytes < size.bytes_max {
            self.query.items_max = u32::try_from(size.items_max - page.items.len()).unwrap_or(u32::MAX);
            let reply = match deadline.left(self.gateway.runtime()) {
                Ok(left) => {
                    self.gateway.execute_part(&self.caller, &self.query, Some(left), Scope::Part).await
                }
                Err(failure) => Err(failure),
            };
            let reply = match reply {
                Ok(reply) => reply,
                Err(failure) if page.items.is_empty() => return Err(failure),
                // Return the items that were read so far. If the error persists, the next page reports it.
                Err(_) => break,
            };
            bytes += reply.items.iter().map(|item| item.key.len() + item.value.len()).sum::<usize>();
            page.items.extend(reply.items);
            page.more = !reply.cursor.is_empty();
            self.query.cursor = reply.cursor;
            self.is_stale |= reply.stale;
        }
        Ok(page)
    }

    /// True if at least one page so far was read without confirmation by a quorum.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale
    }
}
