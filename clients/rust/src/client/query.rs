//! Queries, reverse scans, counts and range deletes on tokio. The paging logic is in [`crate::protocol::query`].

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use krita_proto::v1;
use tokio::time::Instant;

use super::Client;
use crate::cluster::{Cluster, unexpected};
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::protocol::message::{Request, Response};
use crate::protocol::query::{Pager, RangeDelete};
use crate::query::{Explanation, Query, QueryPage};
use crate::snapshot::{PinnedViews, Snapshot};
use crate::types::{ScanItem, ScanOptions};

/// The number of items that [`Client::query_page`] returns if the query has no limit.
const PAGE_LIMIT_DEFAULT: u64 = 1_000;

/// The pause before a call that has lost its snapshot starts again.
const RESTART_PAUSE: Duration = Duration::from_millis(50);

impl Client {
    /// Runs a query, fetching one page at a time as the results are consumed. By default, all pages show one point in
    /// time, as in [`Client::scan`].
    pub fn query(&self, query: Query) -> QueryResults {
        self.results(query, Pager::looping)
    }

    /// Returns the first results of a query, and the cursor after them. The page has as many items as the query's
    /// limit, or 1,000 if it has none. It is shorter only at the end of the range.
    pub async fn query_page(&self, query: Query) -> Result<QueryPage> {
        self.restarting(&limited(query), |query| self.query(query).into_page()).await
    }

    /// Scans a range in descending key order. It is a [query](Client::query) without a filter.
    pub fn scan_reverse(&self, options: ScanOptions) -> QueryResults {
        self.query(Query::from(options).reverse())
    }

    /// Counts the keys that match a [`Query`] or [`ScanOptions`]. The servers do the counting, and its duration grows
    /// with the number of keys that they examine. By default, it counts one point in time.
    pub async fn count(&self, query: impl Into<Query>) -> Result<u64> {
        Ok(self.count_explained(query).await?.0)
    }

    /// Like [`Client::count`], and also returns how the servers found the keys.
    pub async fn count_explained(&self, query: impl Into<Query>) -> Result<(u64, Explanation)> {
        let query: Query = query.into();
        self.restarting(&query, |query| self.results(query, Pager::counting).into_count()).await
    }

    /// Runs a read that returns one result. If it loses its snapshot, it starts again, for up to one timeout.
    pub(super) async fn restarting<T, F: Future<Output = Result<T>>>(
        &self,
        query: &Query,
        read: impl Fn(Query) -> F,
    ) -> Result<T> {
        let timeout = Duration::from_millis(self.cluster.timeout_ms(query.timeout.or(self.timeout)));
        let mut first_loss = None;
        loop {
            match read(query.clone()).await {
                Err(Error::SnapshotEnded(_))
                    if first_loss.get_or_insert_with(Instant::now).elapsed() < timeout => {}
                result => return result,
            }
            tokio::time::sleep(RESTART_PAUSE).await;
        }
    }

    /// Deletes all keys that start with `prefix`, which must not be empty, and returns how many were deleted. Requires
    /// read and write permission.
    ///
    /// The delete is not atomic. Every key that existed at the start and was not written meanwhile is deleted; keys
    /// written meanwhile may or may not be. From feature version 23, no key that is written after the call has
    /// succeeded is deleted. The timeout applies to each of its requests. The count is too low if a request had to be
    /// repeated.
    ///
    /// It spares queues and held locks, and logs a warning if it meets any. See [`RangeDelete::delete_queues`].
    ///
    /// # Errors
    /// Unlike with other writes, some keys may have been deleted. It is safe to repeat the call.
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<u64> {
        self.delete_and_warn(RangeDelete::prefix(prefix)).await
    }

    /// Like [`Client::delete_prefix`], for the keys from `start`, inclusive, to `end`, exclusive. Neither may be
    /// empty: to leave a side open, pass [`RangeDelete::FIRST_KEY`] or [`RangeDelete::END_OF_KEYS`].
    pub async fn delete_range(&self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Result<u64> {
        self.delete_and_warn(RangeDelete::range(start, end)).await
    }

    /// Deletes one batch of keys from a range with a single request, for callers that show progress. Call it until
    /// [`RangeDelete::is_done`]. The first call only fixes which keys to delete. After an error, the next call
    /// continues from the same position.
    pub async fn delete_next(&self, delete: &mut RangeDelete) -> Result<()> {
        let Some(request) = delete.request()? else { return Ok(()) };
        match self.cluster.run_anywhere(Request::DeleteRange(request), self.timeout).await? {
            Response::DeleteRange(reply) => delete.received(reply),
            other => Err(unexpected(&other)),
        }
    }

    async fn delete_and_warn(&self, mut delete: RangeDelete) -> Result<u64> {
        let warn = |notice: &str| tracing::warn!(key = notice, "a range delete spared queues or locks");
        self.delete_and_report(&mut delete, warn).await
    }

    /// Like [`Client::delete_prefix`], for the rest of any [`RangeDelete`]. Returns [`RangeDelete::deleted`].
    pub async fn delete_to_end(&self, delete: &mut RangeDelete) -> Result<u64> {
        self.delete_and_report(delete, |_| ()).await
    }

    /// Like [`Client::delete_to_end`]. It passes a sentence about each spared queue to `report` at once, because the
    /// call may fail or be dropped later, and one about the spared locks at the end.
    #[doc(hidden)]
    pub async fn delete_and_report(
        &self,
        delete: &mut RangeDelete,
        mut report: impl FnMut(&str),
    ) -> Result<u64> {
        let mut reported = BTreeSet::new();
        while !delete.is_done() {
            let result = self.delete_next(delete).await;
            for queue in delete.spared_queues().filter(|queue| reported.insert((*queue).to_owned())) {
                report(&format!(
                    "the range delete spared the queue {queue:?}; to delete it, use delete_queues"
                ));
            }
            result.map_err(|error| partly_deleted(error, delete.deleted()))?;
        }
        if delete.spared_locks() > 0 {
            report(&format!("the range delete spared held locks: {}", delete.spared_locks()));
        }
        Ok(delete.deleted())
    }

    fn results(&self, query: Query, pager: fn(Query) -> Pager) -> QueryResults {
        let timeout = query.timeout.or(self.timeout);
        QueryResults::new(self.cluster.clone(), timeout, pager(query))
    }
}

impl Snapshot {
    /// Like [`Client::query`], within the snapshot's range.
    pub fn query(&self, query: Query) -> QueryResults {
        self.results(query, Pager::new)
    }

    /// Like [`Client::query_page`], within the snapshot's range.
    pub async fn query_page(&self, query: Query) -> Result<QueryPage> {
        self.query(limited(query)).into_page().await
    }

    /// Like [`Client::scan_reverse`], within the snapshot's range.
    pub fn scan_reverse(&self, options: ScanOptions) -> QueryResults {
        self.query(Query::from(options).reverse())
    }

    /// Like [`Client::count`], within the snapshot's range.
    pub async fn count(&self, query: impl Into<Query>) -> Result<u64> {
        Ok(self.count_explained(query).await?.0)
    }

    /// Like [`Client::count_explained`], within the snapshot's range.
    pub async fn count_explained(&self, query: impl Into<Query>) -> Result<(u64, Explanation)> {
        self.results(query.into(), Pager::counting).into_count().await
    }

    fn results(&self, mut query: Query, pager: fn(Query) -> Pager) -> QueryResults {
        (query.start, query.end) = self.clamp(query.start, query.end);
        let timeout = query.timeout.or(self.timeout());
        let mut results =
            QueryResults::new(self.cluster().clone(), timeout, pager(query).on_snapshot(self.to_wire()));
        results.snapshot = Some(self.pinned().clone());
        results
    }
}

/// A query in progress: a [`Stream`] of its items. It buffers at most one page. Dropping it releases its resources on
/// the servers. An error ends the stream. A new query can start after [`QueryResults::cursor`], but it reads a later
/// point in time.
pub struct QueryResults {
    cluster: Arc<Cluster>,
    timeout: Option<Duration>,
    pager: Pager,
    /// The snapshot that the pager reads. Holding it here prevents its release.
    snapshot: Option<Arc<PinnedViews>>,
    /// A node has opened `snapshot` for this query, and closes it with the last page.
    owns_snapshot: bool,
    /// The rest of the latest page, if the caller has received only some of its items.
    unread: Option<UnreadPage>,
    /// The request for the next page. It is kept here so that a cancelled wait loses nothing.
    fetch: Option<Fetch>,
    has_failed: bool,
}

type Fetch = Pin<Box<dyn Future<Output = Result<v1::QueryReply>> + Send>>;

struct UnreadPage {
    /// The items that the caller has not received yet. Never empty.
    items: VecDeque<(Bytes, Record)>,
    explanation: Explanation,
    /// The cursor before the page's first item.
    cursor_before: Option<String>,
}

impl QueryResults {
    fn new(cluster: Arc<Cluster>, timeout: Option<Duration>, pager: Pager) -> Self {
        Self {
            cluster,
            timeout,
            pager,
            snapshot: None,
            owns_snapshot: false,
            unread: None,
            fetch: None,
            has_failed: false,
        }
    }

    /// Returns the next item, or `None` at the end. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<ScanItem>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Like [`QueryResults::next`], but returns a key and its record, which has the deadline.
    pub async fn next_record(&mut self) -> Option<Result<(Bytes, Record)>> {
        poll_fn(|context| self.poll_record(context)).await
    }

    /// Returns the results of one request, or `None` at the end. The servers bound their work per request, so a page
    /// may be empty. This method is cancel safe, and can be mixed with [`QueryResults::next`].
    pub async fn next_page(&mut self) -> Option<Result<QueryPage>> {
        let Some(UnreadPage { items, explanation, .. }) = self.unread.take() else {
            return poll_fn(|context| self.poll_page(context)).await;
        };
        Some(Ok(QueryPage { items: items.into(), cursor: self.cursor().map(str::to_owned), explanation }))
    }

    /// Returns the cursor from which [`Query::after`] continues without skipping an item, or `None` once the whole
    /// range has been returned. At the query's limit, at the end of a page and after an error, the cursor repeats no
    /// item. In the middle of a page, it points to the start of that page.
    pub fn cursor(&self) -> Option<&str> {
        self.unread.as_ref().map_or(self.pager.cursor(), |unread| unread.cursor_before.as_deref())
    }

    /// Returns how the servers found the results so far.
    pub fn explanation(&self) -> &Explanation {
        self.pager.explanation()
    }

    /// Lets the stream continue after an error: it repeats the request that failed.
    #[doc(hidden)]
    pub fn retry(&mut self) {
        self.has_failed = false;
    }

    /// Like [`Scan::keep_alive`](crate::Scan::keep_alive).
    #[doc(hidden)]
    pub fn keep_alive(&self) {
        if let Some(pinned) = &self.snapshot {
            pinned.keep_alive();
        }
    }

    async fn into_page(mut self) -> Result<QueryPage> {
        let mut items = Vec::new();
        while let Some(page) = self.next_page().await {
            items.append(&mut page?.items);
        }
        let cursor = self.cursor().map(str::to_owned);
        Ok(QueryPage { items, cursor, explanation: self.explanation().clone() })
    }

    async fn into_count(mut self) -> Result<(u64, Explanation)> {
        while self.next_page().await.transpose()?.is_some() {}
        Ok((self.pager.count(), self.explanation().clone()))
    }

    pub(crate) fn poll_record(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<(Bytes, Record)>>> {
        self.keep_alive();
        loop {
            if let Some(unread) = &mut self.unread {
                let item = unread.items.pop_front();
                if unread.items.is_empty() {
                    self.unread = None;
                }
                return Poll::Ready(item.map(Ok));
            }
            let cursor_before = self.pager.cursor().map(str::to_owned);
            let Some(QueryPage { items, explanation, .. }) = ready!(self.poll_page(context)?) else {
                return Poll::Ready(None);
            };
            if !items.is_empty() {
                self.unread = Some(UnreadPage { items: items.into(), explanation, cursor_before });
            }
        }
    }

    fn poll_page(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<QueryPage>>> {
        if self.fetch.is_none() && !self.has_failed {
            let (cluster, timeout) = (self.cluster.clone(), self.timeout);
            let start = |request: Result<v1::Query>| -> Fetch {
                Box::pin(async move { fetch(&cluster, request?, timeout).await })
            };
            self.fetch = self.pager.request().transpose().map(start);
        }
        let Some(pending) = &mut self.fetch else { return Poll::Ready(None) };
        let reply = ready!(pending.as_mut().poll(context));
        let page = reply.and_then(|reply| self.received(reply));
        (self.fetch, self.has_failed) = (None, page.is_err());
        Poll::Ready(Some(page))
    }

    fn received(&mut self, reply: v1::QueryReply) -> Result<QueryPage> {
        if let Some(opened) = reply.snapshot.clone() {
            let range = ScanOptions { start: self.pager.first_key().clone(), ..ScanOptions::default() };
            self.snapshot = Some(PinnedViews::new(self.cluster.clone(), opened, range)?);
            self.owns_snapshot = true;
        }
        let page = self.pager.received(reply)?;
        if let Some(pinned) = self.snapshot.take_if(|_| self.pager.is_done())
            && self.owns_snapshot
        {
            pinned.mark_released();
        }
        Ok(page)
    }
}

impl Stream for QueryResults {
    type Item = Result<ScanItem>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_record(context).map_ok(|(key, record)| record.into_item(key))
    }
}

impl std::fmt::Debug for QueryResults {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut results = f.debug_struct("QueryResults");
        results.field("cursor", &self.cursor()).field("snapshot", &self.snapshot).finish_non_exhaustive()
    }
}

pub(crate) async fn fetch(
    cluster: &Cluster,
    query: v1::Query,
    timeout: Option<Duration>,
) -> Result<v1::QueryReply> {
    match cluster.run_anywhere(Request::Query(Box::new(query)), timeout).await? {
        Response::Query(reply) => Ok(*reply),
        other => Err(unexpected(&other)),
    }
}

fn limited(query: Query) -> Query {
    Query { limit: query.limit.or(Some(PAGE_LIMIT_DEFAULT)), ..query }
}

/// Adds the number of keys deleted so far to an error that may have interrupted a range delete.
fn partly_deleted(error: Error, deleted: u64) -> Error {
    if deleted == 0 && !error.may_hide_progress() {
        return error;
    }
    error.partly_applied(&format!("at least {deleted} keys were deleted: repeat the call to delete the rest"))
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;

    use super::*;

    #[test]
    fn interrupted_range_delete_keeps_its_code_and_is_partly_applied() {
        for (code, deleted, is_partly_applied) in [
            (ErrorCode::PermissionDenied, 0, false),
            (ErrorCode::PermissionDenied, 3, true),
            (ErrorCode::DeadlineExceeded, 0, true),
        ] {
            let error = partly_deleted(Error::new(code, "reason"), deleted);
            assert_eq!((error.code(), error.is_partly_applied()), (code, is_partly_applied));
        }
    }
}
