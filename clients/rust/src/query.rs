//! The options and results of a query.

use std::time::Duration;

use bytes::Bytes;
use krita_json::{Filter, Path};
use krita_proto::v1;

use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::types::{Consistency, ScanOptions};

/// Like [`Filter::parse`], with this crate's error. To keep user input out of the text, build the filter from
/// [`Field`](crate::Field)s instead.
pub fn parse_filter(text: &str) -> Result<Filter> {
    Filter::parse(text).map_err(Error::invalid_json)
}

/// Like [`Path::parse`], with this crate's error.
pub fn parse_path(text: &str) -> Result<Path> {
    Path::parse(text).map_err(Error::invalid_json)
}

/// The order of a scan or a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Direction {
    /// Ascending.
    #[default]
    Forward,
    /// Descending.
    Reverse,
}

/// A range of keys that the servers filter, project and order. The default selects all keys but those of queues.
///
/// ```
/// # use kritaclient::{Query, parse_filter, parse_path};
/// # fn main() -> kritaclient::Result<()> {
/// let open = parse_filter(r#"status = "open" and amount >= 100"#)?;
/// let query = Query::prefix("pay/").filter(open).select([parse_path("payer")?]).reverse().limit(10);
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Query {
    /// Only keys with this prefix. `start` and `end` also apply.
    pub prefix: Bytes,
    /// The start of the range, inclusive. Empty means the first key.
    pub start: Bytes,
    /// The end of the range, exclusive. Empty means no upper bound.
    pub end: Bytes,
    /// Only values that are JSON and match this filter.
    pub filter: Option<Filter>,
    /// Unless empty, each value is replaced by a JSON object with only these fields, nested as in the value.
    pub select: Vec<Path>,
    /// Order by this field, then by key. The field needs an index that is ready and covers the range. Values in which
    /// the field is missing, an array or an object come last.
    pub order_by: Option<Path>,
    /// The direction of the order.
    pub direction: Direction,
    /// Do not fetch values.
    pub keys_only: bool,
    /// The maximum number of items. `None` means no limit. A count ignores it.
    pub limit: Option<u64>,
    /// The maximum number of items per request, up to 10,000. 0 selects a default.
    pub page_items: u32,
    /// Continue after this cursor. It must come from the same query, although the limits may differ.
    pub cursor: Option<String>,
    /// Examine every key of the range, even if an index could be used.
    pub without_index: bool,
    /// Use the index with this name, whatever it costs. `None` lets each shard choose. It never changes the results.
    pub index: Option<String>,
    /// If an index finds nothing, check a few values for [`Explanation::type_mismatch`].
    pub check_types: bool,
    /// Also return the [keys of queues](crate::is_queue_key), unless the query reads fields. A query that is made from
    /// [`ScanOptions`] has this set, so it covers the same keys as that scan.
    pub includes_queues: bool,
    /// Ignore held locks, as a range delete does. Nodes before 0.5.0 include them.
    pub except_locks: bool,
    /// The consistency level.
    pub consistency: Consistency,
    /// The timeout for each request, including retries. `None` means the client's default.
    pub timeout: Option<Duration>,
}

impl Query {
    /// Selects the keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self { prefix: prefix.into(), ..Self::default() }
    }

    /// Selects the keys from `start`, inclusive, to `end`, exclusive. An empty bound leaves that side unbounded.
    pub fn range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: end.into(), ..Self::default() }
    }

    /// Sets the [filter](field@Query::filter), replacing an earlier one.
    #[must_use]
    pub fn filter(self, filter: Filter) -> Self {
        Self { filter: Some(filter), ..self }
    }

    /// Returns only [these fields](field@Query::select) of each value.
    #[must_use]
    pub fn select(self, fields: impl IntoIterator<Item = Path>) -> Self {
        Self { select: fields.into_iter().collect(), ..self }
    }

    /// Orders by [an indexed field](field@Query::order_by).
    #[must_use]
    pub fn order_by(self, field: Path) -> Self {
        Self { order_by: Some(field), ..self }
    }

    /// Returns the items in descending order.
    #[must_use]
    pub fn reverse(self) -> Self {
        Self { direction: Direction::Reverse, ..self }
    }

    /// Fetches only keys, without values.
    #[must_use]
    pub fn keys_only(self) -> Self {
        Self { keys_only: true, ..self }
    }

    /// Limits the number of items.
    #[must_use]
    pub fn limit(self, limit: u64) -> Self {
        Self { limit: Some(limit), ..self }
    }

    /// Reads each key at its own time; see [`Consistency::PerKey`].
    #[must_use]
    pub fn per_key(self) -> Self {
        Self { consistency: Consistency::PerKey, ..self }
    }

    /// Continues after a [cursor](field@Query::cursor).
    #[must_use]
    pub fn after(self, cursor: impl Into<String>) -> Self {
        Self { cursor: Some(cursor.into()), ..self }
    }

    /// Examines every key of the range, even if an index could be used.
    #[must_use]
    pub fn without_index(self) -> Self {
        Self { without_index: true, ..self }
    }

    /// Uses [the index with this name](field@Query::index). The query fails if that index cannot serve it.
    #[must_use]
    pub fn use_index(self, name: impl Into<String>) -> Self {
        Self { index: Some(name.into()), ..self }
    }

    /// [Checks a few values](field@Query::check_types) if an index finds nothing.
    #[must_use]
    pub fn check_types(self) -> Self {
        Self { check_types: true, ..self }
    }
}

impl From<ScanOptions> for Query {
    fn from(options: ScanOptions) -> Self {
        let ScanOptions { start, end, keys_only, limit, page_items, consistency, timeout } = options;
        Self {
            start,
            end,
            keys_only,
            limit,
            page_items,
            consistency,
            timeout,
            includes_queues: true,
            ..Self::default()
        }
    }
}

/// Consecutive results of a query.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct QueryPage<T = (Bytes, Record)> {
    /// The keys and their records, in the query's order. With `keys_only`, the values are empty.
    pub items: Vec<T>,
    /// Where to continue with [`Query::after`], on any node and at any time. `None` at the end of the range.
    pub cursor: Option<String>,
    /// How the servers found the items.
    pub explanation: Explanation,
}

/// How the servers evaluated a query.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Explanation {
    /// The name of the index that shards used.
    pub index: Option<String>,
    /// The number of keys and index entries that the shards examined.
    pub examined: u64,
    /// The number of shards that scanned their keys without an index. For several pages, this is the maximum.
    pub shards_scanned: u32,
    /// True if at least one shard was read without confirmation by a quorum, so the results may be stale.
    pub is_stale: bool,
    /// How the shards found the matches, and why that way. The text is for people, and may change. For several pages,
    /// it describes the first.
    pub plan: Option<String>,
    /// A `kritactl` command that creates an index with which the query would examine fewer keys.
    pub suggested_index: Option<String>,
    /// Set if nothing has matched, and the filter compares a field with a constant of another type than its values.
    /// A query that uses an index detects this only with [`Query::check_types`](field@Query::check_types).
    pub type_mismatch: Option<String>,
}

impl Explanation {
    /// The explanation of one page.
    pub(crate) fn of_reply(reply: &v1::QueryReply) -> Self {
        let text = |text: &String| (!text.is_empty()).then(|| text.clone());
        Self {
            index: text(&reply.index),
            examined: reply.examined,
            shards_scanned: reply.shards_scanned,
            is_stale: reply.stale,
            plan: text(&reply.plan),
            suggested_index: text(&reply.suggested_index),
            type_mismatch: text(&reply.type_mismatch),
        }
    }

    /// Merges the explanation of a later page into this one.
    pub(crate) fn add(&mut self, page: &Self) {
        if page.index.is_some() {
            self.index.clone_from(&page.index);
        }
        self.examined = self.examined.saturating_add(page.examined);
        self.shards_scanned = self.shards_scanned.max(page.shards_scanned);
        self.is_stale |= page.is_stale;
        self.plan = self.plan.take().or_else(|| page.plan.clone());
        self.suggested_index = self.suggested_index.take().or_else(|| page.suggested_index.clone());
        self.type_mismatch = self.type_mismatch.take().or_else(|| page.type_mismatch.clone());
    }
}
