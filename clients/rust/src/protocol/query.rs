//! The client's side of queries, counts and range deletes: one request after another, each with the previous cursor.
//!
//! Any node serves these requests and merges the shards, so the client keeps only a cursor, and the
//! snapshot that a node may have opened for a loop. The driver sends each
//! request as a [read](crate::protocol::call::CallKind::Read) to any shard, and passes the reply back. After an error
//! the state is unchanged, so the driver may send the request again.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_json::{Filter, Path};
use krita_proto::error::ErrorCode;
use krita_proto::queue_keys::without_queues;
use krita_proto::range_delete::{KEEP_QUEUES, WITH_QUEUES, add_to_report};
use krita_proto::routing::SCAN_ITEMS_MAX;
use krita_proto::v1;

use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::query::{Direction, Explanation, Query, QueryPage};
use crate::types::Consistency;

/// The default number of items per request. The node also limits the size of a page in bytes.
const PAGE_ITEMS_DEFAULT: u32 = 1_000;

/// The same for a loop, which needs a snapshot as soon as it needs a second page.
const LOOP_PAGE_ITEMS_DEFAULT: u32 = 2_048;

/// The maximum number of consecutive replies that do not advance the cursor.
const STALLS_MAX: u32 = 3;

/// The paging state of one query.
#[derive(Clone, Debug)]
pub struct Pager {
    /// The fields that all requests of the query share.
    template: v1::Query,
    /// An error if the filter exceeds a limit.
    validity: Result<()>,
    page_items: u32,
    /// The number of items that the limit still allows.
    remaining: u64,
    position: Position,
    count: u64,
    explanation: Explanation,
}

impl Pager {
    /// Like [`Pager::new`], but all pages show one point in time, if the query's consistency level asks for that. A
    /// driver that stops early should release the snapshot that a reply has returned.
    pub fn looping(query: Query) -> Self {
        let auto_snapshot = query.consistency.needs_one_instant();
        let page_items = if query.page_items == 0 { LOOP_PAGE_ITEMS_DEFAULT } else { query.page_items };
        let mut pager = Self::new(Query { page_items, ..query });
        pager.template.auto_snapshot = auto_snapshot;
        pager
    }

    /// Starts a query that returns items. Each page shows its own point in time.
    pub fn new(query: Query) -> Self {
        let output = if query.keys_only { v1::QueryOutput::Keys } else { v1::QueryOutput::Values };
        Self::with_output(query, output)
    }

    /// Starts a query that only counts its matches, whatever its limit.
    pub fn counting(query: Query) -> Self {
        Self::with_output(Query { limit: None, ..query }, v1::QueryOutput::Count)
    }

    fn with_output(query: Query, output: v1::QueryOutput) -> Self {
        let validity = query.filter.as_ref().map_or(Ok(()), Filter::validate).map_err(Error::invalid_json);
        let template = v1::Query {
            start: query.start,
            end: query.end,
            prefix: query.prefix,
            filter: query.filter.as_ref().filter(|_| validity.is_ok()).map(Filter::to_wire),
            select: query.select.iter().map(Path::to_wire).collect(),
            order_by: query.order_by.as_ref().map(Path::to_wire),
            reverse: query.direction == Direction::Reverse,
            output: output.into(),
            without_index: query.without_index,
            index: query.index.unwrap_or_default(),
            check_types: query.check_types,
            except_locks: query.except_locks,
            consistency: match query.consistency == Consistency::PerKey {
                true => v1::Consistency::PerKey.into(),
                false => query.consistency.to_wire(),
            },
            ..v1::Query::default()
        };
        let template = if query.includes_queues { template } else { without_queues(template) };
        let page_items = match query.page_items {
            0 => PAGE_ITEMS_DEFAULT,
            items => items.min(SCAN_ITEMS_MAX as u32),
        };
        let position = match is_empty_range(&template.start, &template.end) {
            true => Position::End,
            false => Position::after(query.cursor.unwrap_or_default()),
        };
        let remaining = query.limit.unwrap_or(u64::MAX);
        Self {
            template,
            validity,
            page_items,
            remaining,
            position,
            count: 0,
            explanation: Explanation::default(),
        }
    }

    /// Reads from a snapshot, which must cover the range.
    #[must_use]
    pub fn on_snapshot(mut self, snapshot: v1::MomentReply) -> Self {
        // The last page must not close the caller's snapshot.
        self.template.auto_snapshot = false;
        self.read_from(snapshot);
        self
    }

    fn read_from(&mut self, snapshot: v1::MomentReply) {
        self.template.snapshot = Some(snapshot);
        // Only the nodes that hold the snapshot can serve it.
        self.template.set_consistency(v1::Consistency::Linearizable);
    }

    /// Whether the pages so far have reached the end of the range or the limit.
    pub fn is_done(&self) -> bool {
        self.remaining == 0 || self.cursor().is_none()
    }

    /// The lower bound of the query's range.
    pub fn first_key(&self) -> &Bytes {
        (&self.template.start).max(&self.template.prefix)
    }

    /// Returns the next request, or `None` at the end of the range or at the limit.
    ///
    /// # Errors
    /// The filter exceeds a limit.
    pub fn request(&self) -> Result<Option<v1::Query>> {
        self.validity.clone()?;
        let items_max = self.items_max();
        let last_page = self.template.auto_snapshot && self.remaining == u64::from(items_max);
        let request = |cursor: &str| v1::Query {
            cursor: cursor.to_owned(),
            items_max,
            last_page,
            ..self.template.clone()
        };
        Ok(self.position.cursor().filter(|_| items_max > 0).map(request))
    }

    /// Records the reply to [`Pager::request`]. The page may be empty although the range has more matches.
    ///
    /// # Errors
    /// The reply has more items than were requested, or the replies make no progress.
    pub fn received(&mut self, reply: v1::QueryReply) -> Result<QueryPage> {
        // The cursor points after the reply's last item, so dropping the extra items would skip keys.
        if reply.items.len() > self.items_max() as usize {
            return Err(Error::new(ErrorCode::Internal, "the node returned more items than were requested"));
        }
        let explanation = Explanation::of_reply(&reply);
        self.position.advance(reply.cursor)?;
        if let Some(snapshot) = reply.snapshot {
            self.read_from(snapshot);
        }
        self.remaining -= reply.items.len() as u64;
        self.count = self.count.saturating_add(reply.count);
        self.explanation.add(&explanation);
        if self.count > 0 {
            self.explanation.type_mismatch = None;
        }
        let items = reply.items.into_iter().map(Record::of_item).collect();
        Ok(QueryPage { items, cursor: self.cursor().map(str::to_owned), explanation })
    }

    /// The cursor after the pages received so far. It is empty before the first page, and `None` at the end of the
    /// range.
    pub fn cursor(&self) -> Option<&str> {
        self.position.cursor()
    }

    /// The number of matches in the pages received so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// How the servers evaluated the pages received so far.
    pub fn explanation(&self) -> &Explanation {
        &self.explanation
    }

    /// The number of items to request. It never exceeds the remaining limit, so that the last cursor is exactly at the
    /// limit.
    fn items_max(&self) -> u32 {
        u32::try_from(self.remaining).map_or(self.page_items, |remaining| remaining.min(self.page_items))
    }
}

/// The progress of deleting a range of keys. It spares held locks, and by default queues.
#[derive(Clone, Debug)]
pub struct RangeDelete {
    template: v1::DeleteRange,
    position: Position,
    deleted: u64,
    queues: BTreeSet<String>,
    spared_queues: BTreeSet<String>,
    spared_locks: u64,
}

impl RangeDelete {
    /// The start of a range that has no lower bound.
    pub const FIRST_KEY: &'static [u8] = b"\0";

    /// The end of a range that has no upper bound. It follows the greatest key.
    pub const END_OF_KEYS: &'static [u8] = &[0xff; krita_proto::routing::KEY_BYTES_MAX + 1];

    /// Deletes the keys that start with `prefix`, which must not be empty.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self::new(v1::DeleteRange { prefix: prefix.into(), ..v1::DeleteRange::default() })
    }

    /// Deletes the keys from `start`, inclusive, to `end`, exclusive. Neither may be empty: to leave a side open, pass
    /// [`Self::FIRST_KEY`] or [`Self::END_OF_KEYS`].
    pub fn range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self::new(v1::DeleteRange { start: start.into(), end: end.into(), ..v1::DeleteRange::default() })
    }

    /// Deletes every key in the cluster.
    pub fn all() -> Self {
        Self::new(v1::DeleteRange { all: true, ..v1::DeleteRange::default() })
    }

    fn new(template: v1::DeleteRange) -> Self {
        let is_empty = is_empty_range(&template.start, &template.end);
        let position = if is_empty { Position::End } else { Position::after(String::new()) };
        Self {
            template,
            position,
            deleted: 0,
            queues: BTreeSet::new(),
            spared_queues: BTreeSet::new(),
            spared_locks: 0,
        }
        .keep_queues()
    }

    /// Spares the queues in the range, which is the default. A delete that has begun returns to the start of its range.
    #[must_use]
    pub fn keep_queues(mut self) -> Self {
        (self.template.keep_queues, self.template.delete_queues) = (true, false);
        self.starting_with(KEEP_QUEUES)
    }

    /// Also deletes each queue that lies wholly in the range, with its jobs and settings. A delete that has begun
    /// returns to the start of its range. Below feature version 24, its requests fail.
    #[must_use]
    pub fn delete_queues(mut self) -> Self {
        (self.template.keep_queues, self.template.delete_queues) = (false, true);
        self.starting_with(WITH_QUEUES)
    }

    /// A node of release 0.4.0 ignores `delete_queues`, but it rejects that cursor.
    fn starting_with(mut self, cursor: &str) -> Self {
        if !self.is_done() {
            self.position = Position::after(cursor.to_owned());
        }
        self
    }

    /// Returns the next request, or `None` once the range is deleted.
    ///
    /// # Errors
    /// The range has no bounds, and was not created by [`RangeDelete::all`].
    pub fn request(&self) -> Result<Option<v1::DeleteRange>> {
        let v1::DeleteRange { start, end, prefix, all, .. } = &self.template;
        if (start.is_empty() || end.is_empty()) && prefix.is_empty() && !all {
            let message = "the prefix, or the start and the end, must not be empty: to leave a side open, pass \
                           FIRST_KEY or END_OF_KEYS; nothing was deleted";
            return Err(Error::invalid(message));
        }
        let request = |cursor: &str| v1::DeleteRange {
            cursor: cursor.to_owned(),
            reads_queues: true,
            ..self.template.clone()
        };
        Ok(self.position.cursor().map(request))
    }

    /// Records the reply to [`RangeDelete::request`].
    ///
    /// # Errors
    /// The replies make no progress.
    pub fn received(&mut self, reply: v1::DeleteRangeReply) -> Result<()> {
        add_to_report(&mut self.queues, reply.queues);
        add_to_report(&mut self.spared_queues, reply.spared_queues);
        self.spared_locks = self.spared_locks.saturating_add(reply.spared_locks);
        self.deleted = self.deleted.saturating_add(reply.deleted);
        // A node returns the same cursor if it has deleted only some of a page's keys.
        if reply.deleted > 0 && !reply.cursor.is_empty() {
            self.position = Position::after(reply.cursor);
            return Ok(());
        }
        self.position.advance(reply.cursor)
    }

    /// Up to 16 queues that have been deleted so far.
    pub fn queues(&self) -> impl Iterator<Item = &str> {
        self.queues.iter().map(String::as_str)
    }

    /// Up to 16 queues that have been spared so far.
    pub fn spared_queues(&self) -> impl Iterator<Item = &str> {
        self.spared_queues.iter().map(String::as_str)
    }

    /// The number of held locks that have been spared so far.
    pub fn spared_locks(&self) -> u64 {
        self.spared_locks
    }

    /// Whether the whole range is deleted.
    pub fn is_done(&self) -> bool {
        self.position.cursor().is_none()
    }

    /// The number of keys and jobs deleted so far. It does not include the keys of a request whose reply was lost.
    pub fn deleted(&self) -> u64 {
        self.deleted
    }
}

#[derive(Clone, Debug)]
enum Position {
    /// Continue after this cursor; an empty one means the start of the range. `stalls` counts the consecutive replies
    /// that did not advance it.
    After {
        cursor: String,
        stalls: u32,
    },
    End,
}

impl Position {
    fn after(cursor: String) -> Self {
        Self::After { cursor, stalls: 0 }
    }

    fn cursor(&self) -> Option<&str> {
        match self {
            Self::After { cursor, .. } => Some(cursor),
            Self::End => None,
        }
    }

    fn advance(&mut self, next: String) -> Result<()> {
        match self {
            Self::After { cursor, stalls } if !next.is_empty() && *cursor == next => {
                if *stalls == STALLS_MAX {
                    let message = "the node makes no progress in the range within the timeout";
                    return Err(Error::new(ErrorCode::DeadlineExceeded, message));
                }
                *stalls += 1;
            }
            Self::After { .. } | Self::End => {
                *self = if next.is_empty() { Self::End } else { Self::after(next) }
            }
        }
        Ok(())
    }
}

fn is_empty_range(start: &Bytes, end: &Bytes) -> bool {
    !end.is_empty() && end <= start
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(items: usize, cursor: &str) -> v1::QueryReply {
        v1::QueryReply {
            items: vec![v1::ScanItem::default(); items],
            cursor: cursor.to_owned(),
            count: items as u64,
            examined: 10,
            ..v1::QueryReply::default()
        }
    }

    fn next(pager: &Pager) -> Option<(String, u32)> {
        pager.request().unwrap().map(|request| (request.cursor, request.items_max))
    }

    #[test]
    fn query_continues_from_the_cursor_of_an_empty_page() {
        let mut pager = Pager::new(Query::prefix("a"));
        assert_eq!(pager.received(reply(0, "one")).unwrap().cursor.as_deref(), Some("one"));
        assert_eq!(next(&pager), Some(("one".to_owned(), PAGE_ITEMS_DEFAULT)));
        assert_eq!(pager.received(reply(2, "")).unwrap().cursor, None);
        assert_eq!((next(&pager), pager.count(), pager.explanation().examined), (None, 2, 20));
    }

    #[test]
    fn last_request_fetches_only_the_items_that_the_limit_still_allows() {
        let mut pager = Pager::new(Query::prefix("a").limit(5).after("zero"));
        assert_eq!(next(&pager), Some(("zero".to_owned(), 5)));
        pager.received(reply(3, "one")).unwrap();
        assert_eq!(next(&pager), Some(("one".to_owned(), 2)));
        assert_eq!(pager.received(reply(3, "two")).unwrap_err().code(), ErrorCode::Internal);
        pager.received(reply(2, "two")).unwrap();
        assert_eq!((next(&pager), pager.cursor()), (None, Some("two")));
    }

    #[test]
    fn loop_passes_its_snapshot_on_and_marks_its_last_page() {
        let sent = |pager: &Pager| {
            let request = pager.request().unwrap().unwrap();
            (request.auto_snapshot, request.last_page, request.snapshot.map(|snapshot| snapshot.scan_id))
        };
        let query = Query { page_items: 3, ..Query::prefix("a").limit(5) };
        let snapshot = v1::MomentReply { scan_id: 7, ..Default::default() };
        let mut pager = Pager::looping(query.clone());
        assert_eq!(sent(&pager), (true, false, None));
        assert_eq!(sent(&pager.clone().on_snapshot(snapshot.clone())), (false, false, Some(7)));
        pager.received(v1::QueryReply { snapshot: Some(snapshot), ..reply(3, "one") }).unwrap();
        assert_eq!(sent(&pager), (true, true, Some(7)));
        assert_eq!(sent(&Pager::looping(query.per_key())), (false, false, None));
    }

    #[test]
    fn count_ignores_the_limit() {
        let mut pager = Pager::counting(Query::prefix("a").limit(0));
        for cursor in ["one", ""] {
            assert_eq!(pager.request().unwrap().unwrap().output(), v1::QueryOutput::Count);
            pager.received(v1::QueryReply { count: 7, ..reply(0, cursor) }).unwrap();
        }
        assert_eq!((next(&pager), pager.count()), (None, 14));
    }

    #[test]
    fn replies_without_progress_end_the_query() {
        let mut pager = Pager::new(Query::prefix("a").after("one"));
        for _ in 0..STALLS_MAX {
            pager.received(reply(0, "one")).unwrap();
        }
        assert_eq!(pager.received(reply(0, "one")).unwrap_err().code(), ErrorCode::DeadlineExceeded);
    }

    #[test]
    fn oversized_filter_is_rejected_before_sending() {
        let filter = krita_json::Field::new("a").one_of(0..=krita_json::FILTER_CONSTANTS_MAX as u64);
        let error = Pager::new(Query::prefix("a").filter(filter)).request().unwrap_err();
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
    }

    #[test]
    fn empty_range_needs_no_request() {
        assert_eq!(next(&Pager::new(Query::range("b", "a"))), None);
        assert_eq!(RangeDelete::range("b", "b").request(), Ok(None));
    }

    #[test]
    fn deleting_all_keys_must_be_explicit() {
        for unbounded in [RangeDelete::prefix(""), RangeDelete::range("", "b"), RangeDelete::range("b", "")] {
            assert_eq!(unbounded.request().unwrap_err().code(), ErrorCode::InvalidArgument);
        }
        assert!(RangeDelete::all().request().unwrap().unwrap().all);
    }

    #[test]
    fn range_delete_follows_cursors_and_counts_the_deleted_keys() {
        let mut delete = RangeDelete::prefix("a");
        for (sent, returned) in
            [(KEEP_QUEUES, "one")].into_iter().chain([("one", "one"); 5]).chain([("one", "")])
        {
            assert_eq!(delete.request().unwrap().unwrap().cursor, sent);
            delete
                .received(v1::DeleteRangeReply {
                    deleted: 3,
                    cursor: returned.to_owned(),
                    ..Default::default()
                })
                .unwrap();
        }
        assert_eq!((delete.is_done(), delete.deleted()), (true, 21));
    }

    #[test]
    fn range_delete_sends_and_reads_both_forms_of_its_options() {
        let request = RangeDelete::prefix("a").request().unwrap().unwrap();
        assert!(request.keep_queues && request.reads_queues && request.cursor == "keep-queues");
        let request = RangeDelete::prefix("a").delete_queues().request().unwrap().unwrap();
        assert!(request.delete_queues && !request.keep_queues && request.cursor == "with-queues");
        let mut delete = RangeDelete::all();
        delete
            .received(v1::DeleteRangeReply {
                deleted: 1,
                queues: vec!["a".into()],
                cursor: "d".into(),
                ..Default::default()
            })
            .unwrap();
        let last = v1::DeleteRangeReply { deleted: 1, queues: vec!["b".into()], ..Default::default() };
        delete.received(last).unwrap();
        assert!(delete.is_done());
        assert_eq!(delete.queues().collect::<Vec<_>>(), ["a", "b"]);
    }
}
