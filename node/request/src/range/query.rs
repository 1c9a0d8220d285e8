//! Validates a query once on each node that receives it. The core with the client's connection also authorizes the
//! query, and decodes its cursor.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::Direction;
use krita_json::{Aggregation, Filter, Path, Projection, Term, TermKind};
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_metadata::Rights;
use krita_node_metadata::permissions::Permissions;
use krita_proto::keys::prefix_end;
use krita_proto::routing::{EXCEPT_KEYS_BYTES_MAX, KEY_BYTES_MAX, SCAN_ITEMS_DEFAULT, SCAN_ITEMS_MAX};
use krita_proto::v1::{self, QueryOutput};
use prost::Message as _;

use crate::access::{Authorizer, Caller};
use crate::operation::{KeyAccess, OperationKind};
use crate::range::count_cursor;
use crate::range::position::{CursorCodec, Position};
use crate::validated::{check_range, consistency, timeout_of};

/// The items of a page whose request sets no limit: in total, and the bounds for each shard.
const PAGE_ITEMS_DEFAULT: usize = 2_048;
const SHARD_ITEMS_DEFAULT_MIN: usize = 64;
const SHARD_ITEMS_DEFAULT_MAX: usize = 512;

/// An authorized request for one page of a query.
#[derive(Clone)]
pub struct ClientQuery {
    pub query: Arc<Query>,
    cursor: CursorCodec,
    /// The terms by which the previous page was sorted, if the next one must use the same.
    pub(super) cursor_terms: Option<TermKind>,
    pub start: Position,
    /// The maximum number of items in the page, from 1 to [`SCAN_ITEMS_MAX`]. [`Self::page_items`] may raise it.
    pub items_max: usize,
    /// Whether the node chooses the size of the page.
    has_default_size: bool,
    /// The caller needs no further page if this one is full.
    last_page: bool,
    /// The caller passes the snapshot of a reply to the following pages.
    pub auto_snapshot: bool,
    /// The caller is a node that checks the proofs of the page itself.
    pub prove: bool,
    pub snapshot: Option<v1::MomentReply>,
    is_snapshot_from_cursor: bool,
    /// The query that the shards receive. It omits the cursor, the limit and the snapshot's per-shard lists.
    pub for_shards: v1::Query,
    /// If a transaction will check the page: the query that its commit must repeat, without the range and the limit.
    pub for_check: Option<v1::Query>,
    pub tenant: Tenant,
    timeout: Duration,
    pub index_use: IndexUse,
    /// The caller's permissions. `None`: the caller may read everything.
    permissions: Option<Rc<Permissions>>,
}

/// The parts of a query that are the same for every page.
#[derive(Clone, Debug)]
pub struct Query {
    /// The key range, which may be empty.
    pub range: KeyRange,
    pub filter: Option<Filter>,
    /// The encoded size of the filter, as a measure of the work to evaluate it.
    pub filter_bytes: usize,
    pub projection: Option<Projection>,
    pub order_by: Option<Path>,
    /// If set, only values without a term for this field match; see [`Self::of_unsortable`].
    pub without_term: Option<Path>,
    pub direction: Direction,
    pub output: QueryOutput,
    pub consistency: v1::Consistency,
    /// Whether to look for a type mismatch even if an index finds nothing.
    pub check_types: bool,
    /// If set, the output is a count, without a projection or an order.
    pub aggregation: Option<Aggregation>,
    /// The keys that never match, sorted.
    except_keys: Vec<Bytes>,
    /// Whether held locks never match.
    pub except_locks: bool,
    /// The number of the transaction that has locked the range, and is checking the query; 0 = none.
    pub transaction: u64,
}

/// Which indexes a query may use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IndexUse {
    Allowed,
    Named(String),
    Forbidden,
}

/// Returns the range of the keys from `start` to `end` that begin with `prefix`. The range may be empty.
pub fn key_range(start: &Bytes, end: &Bytes, prefix: &Bytes) -> Result<KeyRange, Failure> {
    check_range(start, end)?;
    if prefix.len() > KEY_BYTES_MAX {
        return Err(Failure::invalid(format!("a prefix must be at most {KEY_BYTES_MAX} bytes")));
    }
    let bounds = KeyRange { start: start.clone(), end: end.clone() };
    let nothing = || {
        let at = [start, prefix, end].into_iter().max().cloned().unwrap_or_default();
        KeyRange { start: at.clone(), end: at }
    };
    Ok(bounds
        .intersection(&KeyRange { start: prefix.clone(), end: prefix_end(prefix) })
        .unwrap_or_else(nothing))
}

impl ClientQuery {
    /// Validates and authorizes a `Query`.
    pub fn authorize(
        authorizer: &Authorizer,
        caller: &Caller,
        wire: &v1::Query,
        timeout_default: Duration,
    ) -> Result<Self, Failure> {
        if wire.transaction != 0 && !matches!(caller, Caller::Node) {
            return Err(Failure::invalid("a client must not set the transaction of a query"));
        }
        let query = Query::from_wire(wire)?;
        let for_check = wire.for_check.then(|| repeatable(wire));
        let KeyRange { start, end } = &query.range;
        authorizer.authorize_access(caller, KeyAccess::range(OperationKind::Query, start, end))?;
        if wire.without_index && query.order_by.is_some() {
            return Err(Failure::invalid(
                "cannot order by a field without its index: remove one of the two options",
            ));
        }
        let index_use = match (wire.without_index, wire.index.is_empty()) {
            (false, true) => IndexUse::Allowed,
            (false, false) => IndexUse::Named(wire.index.clone()),
            (true, true) => IndexUse::Forbidden,
            (true, false) => {
                return Err(Failure::invalid(
                    "cannot name an index and also forbid indexes: remove one of the two options",
                ));
            }
        };
        let identity = v1::Query {
            start: start.clone(),
            end: end.clone(),
            filter: query.filter.as_ref().map(Filter::to_wire),
            order_by: wire.order_by.clone(),
            reverse: wire.reverse,
            ..Default::default()
        };
        let cursor =
            CursorCodec::new(query.direction, &identity.encode_to_vec()).sealed(authorizer.cursor_key()?);
        let (position, in_cursor) = count_cursor::split(&wire.cursor)?;
        let (start, cursor_terms) = match cursor.decode(position) {
            Ok(start) => {
                let terms = query.depends_on_terms(&start).then_some(TermKind::Text);
                (start, terms)
            }
            Err(_) => (cursor.for_instant_terms().decode(position)?, Some(TermKind::Instant)),
        };
        let in_cursor = in_cursor.filter(|_| query.output == QueryOutput::Count && wire.snapshot.is_none());
        let mut request = Self {
            start,
            cursor,
            cursor_terms,
            items_max: match wire.items_max as usize {
                0 => SCAN_ITEMS_DEFAULT,
                items => items.min(SCAN_ITEMS_MAX),
            },
            has_default_size: wire.items_max == 0 && !wire.last_page && !wire.for_check,
            last_page: wire.last_page,
            auto_snapshot: wire.auto_snapshot,
            prove: wire.prove && matches!(caller, Caller::Node),
            snapshot: None,
            is_snapshot_from_cursor: in_cursor.is_some(),
            for_shards: v1::Query {
                select: wire.select.clone(),
                output: wire.output,
                check_types: wire.check_types,
                aggregation: wire.aggregation.clone(),
                except_keys: wire.except_keys.clone(),
                except_locks: wire.except_locks,
                transaction: wire.transaction,
                ..identity
            },
            for_check,
            tenant: caller.tenant(),
            timeout: timeout_of(wire.timeout_ms, timeout_default),
            index_use,
            permissions: authorizer.permissions(caller)?,
            query: Arc::new(query),
        };
        if let Some(snapshot) = wire.snapshot.clone().or(in_cursor.filter(|_| request.needs_one_instant())) {
            request.set_snapshot(snapshot);
        }
        Ok(request)
    }

    /// The same request, for a snapshot.
    #[must_use]
    pub fn in_snapshot(&self, snapshot: v1::MomentReply) -> Self {
        let mut request = self.clone();
        request.set_snapshot(snapshot);
        request
    }

    /// The same matches, each with only this field, in large pages that no transaction checks.
    #[must_use]
    pub fn of_field(&self, field: &Path) -> Self {
        let (select, output) = (vec![field.to_wire()], QueryOutput::Values);
        let projection = Projection::from_wire(&select).ok();
        let query = Arc::new(Query { projection, output, ..Query::clone(&self.query) });
        let for_shards = v1::Query { select, output: output.into(), ..self.for_shards.clone() };
        Self { query, for_shards, for_check: None, items_max: SCAN_ITEMS_DEFAULT, ..self.clone() }
    }

    fn set_snapshot(&mut self, snapshot: v1::MomentReply) {
        self.for_shards.snapshot = Some(v1::MomentReply { scan_id: snapshot.scan_id, ..Default::default() });
        self.snapshot = Some(snapshot);
    }

    /// Whether the node must make the page show one point in time. A transaction's commit ensures that by itself.
    pub fn needs_one_instant(&self) -> bool {
        matches!(self.query.consistency, v1::Consistency::Linearizable | v1::Consistency::Available)
            && !self.prove
            && self.for_check.is_none()
            && self.query.transaction == 0
            && !self.query.range.is_empty()
    }

    /// Whether an earlier page has opened the request's snapshot, so that the last page must close it.
    pub fn is_snapshot_automatic(&self) -> bool {
        (self.auto_snapshot || self.is_snapshot_from_cursor) && self.needs_one_instant()
    }

    /// Whether the caller needs no page after this one, which has its cursor.
    pub fn is_last(&self, page: &v1::QueryReply) -> bool {
        page.cursor.is_empty() || self.is_satisfied_by(page)
    }

    /// Whether the page has all items that the caller needs, although the range may have more.
    pub fn is_satisfied_by(&self, page: &v1::QueryReply) -> bool {
        self.last_page && page.items.len() >= self.items_max
    }

    /// The maximum number of items in a page of so many shards. A default page is large, because a loop that needs a
    /// second page also needs a snapshot.
    pub fn page_items(&self, shard_count: usize) -> usize {
        let (least, most) = (shard_count * SHARD_ITEMS_DEFAULT_MIN, shard_count * SHARD_ITEMS_DEFAULT_MAX);
        match self.has_default_size {
            true => PAGE_ITEMS_DEFAULT.clamp(least, most).clamp(self.items_max, SCAN_ITEMS_MAX),
            false => self.items_max,
        }
    }

    /// The request's own timeout, or the default if it has none.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Encodes the end of a page that `order_by` has sorted by these terms, if the query has an order.
    pub fn encode_cursor(&self, position: &Position, terms: TermKind) -> String {
        match terms == TermKind::Instant && self.query.depends_on_terms(position) {
            true => self.cursor.for_instant_terms().encode(position),
            false => self.cursor.encode(position),
        }
    }

    /// Whether the caller may read all keys with this prefix.
    pub(super) fn may_read(&self, prefix: &[u8]) -> bool {
        self.permissions.as_ref().is_none_or(|permissions| permissions.may(Rights::READ, prefix))
    }
}

impl Query {
    pub fn from_wire(wire: &v1::Query) -> Result<Self, Failure> {
        let invalid = |error: krita_json::Error| Failure::invalid(error.to_string());
        let output = QueryOutput::try_from(wire.output).map_err(|_| {
            Failure::invalid(format!("query output {} is not supported by this node", wire.output))
        })?;
        let order_by = wire.order_by.as_ref().map(Path::from_wire).transpose().map_err(invalid)?;
        order_by.iter().try_for_each(|path| path.reject_elements("order by")).map_err(invalid)?;
        let select = Some(&wire.select[..]).filter(|paths| !paths.is_empty());
        Ok(Self {
            range: key_range(&wire.start, &wire.end, &wire.prefix)?,
            filter: wire.filter.as_ref().map(Filter::from_wire).transpose().map_err(invalid)?,
            filter_bytes: wire.filter.as_ref().map_or(0, v1::Filter::encoded_len),
            projection: select.map(Projection::from_wire).transpose().map_err(invalid)?,
            order_by,
            without_term: None,
            direction: if wire.reverse { Direction::Backward } else { Direction::Forward },
            output,
            consistency: consistency(wire.consistency)?,
            check_types: wire.check_types,
            aggregation: aggregation_of(wire)?,
            except_keys: except_keys_of(wire)?,
            except_locks: wire.except_locks,
            transaction: wire.transaction,
        })
    }

    /// Whether different keys follow this position under text terms than under instant terms.
    fn depends_on_terms(&self, position: &Position) -> bool {
        self.order_by.is_some() && Term::may_be_time(&position.to_wire())
    }

    /// The unordered query of those matches that have no term for `order_by`. `None` if there can be none.
    pub fn of_unsortable(&self) -> Option<Self> {
        let field = self.order_by.as_ref()?;
        let may_lack_term = self.filter.as_ref().is_none_or(|filter| filter.term_ranges(field).is_none());
        may_lack_term.then(|| Self {
            order_by: None,
            without_term: Some(field.clone()),
            check_types: false,
            ..self.clone()
        })
    }

    /// Whether matching a key requires its value.
    pub fn inspects_values(&self) -> bool {
        self.filter.is_some()
            || self.projection.is_some()
            || self.order_by.is_some()
            || self.without_term.is_some()
            || self.aggregation.is_some()
    }

    /// Whether the keys of queues never match. Otherwise the query serves a scan, which must return every key.
    pub fn skips_queues(&self) -> bool {
        self.inspects_values() || self.except_keys.first().is_some_and(Bytes::is_empty)
    }

    /// Whether the query ignores this key, whatever its value.
    pub fn excepts(&self, key: &[u8]) -> bool {
        self.except_keys.binary_search_by(|excepted| excepted[..].cmp(key)).is_ok()
    }
}

fn aggregation_of(wire: &v1::Query) -> Result<Option<Aggregation>, Failure> {
    let Some(aggregation) = &wire.aggregation else { return Ok(None) };
    if wire.output() != QueryOutput::Count || !wire.select.is_empty() || wire.order_by.is_some() {
        return Err(Failure::invalid(
            "an aggregation must have the output COUNT, without select or order_by",
        ));
    }
    Aggregation::from_wire(aggregation).map(Some).map_err(|error| Failure::invalid(error.to_string()))
}

fn except_keys_of(wire: &v1::Query) -> Result<Vec<Bytes>, Failure> {
    // An empty key counts too, so that their number is bounded.
    if wire.except_keys.iter().map(|key| key.len().max(1)).sum::<usize>() > EXCEPT_KEYS_BYTES_MAX {
        return Err(Failure::invalid(format!(
            "the keys that a transaction has written in the range of a query must have at most \
             {EXCEPT_KEYS_BYTES_MAX} bytes: run the query before the writes"
        )));
    }
    let mut keys = wire.except_keys.clone();
    keys.sort_unstable();
    Ok(keys)
}

/// The query without what a check does not need, or states by itself. It keeps `for_check`, so its encoding is
/// never empty, which would denote a scan.
fn repeatable(wire: &v1::Query) -> v1::Query {
    let (start, end, prefix) = Default::default();
    let query = v1::Query { consistency: v1::Consistency::Linearizable.into(), ..wire.clone() };
    v1::Query { start, end, prefix, snapshot: None, timeout_ms: 0, check_types: false, ..query }
}

/// Conversions for the fake backends of tests. In their scripted replies, a cursor is just the last key of the previous
/// page.
impl ClientQuery {
    pub fn to_scripted(&self) -> v1::Query {
        let cursor = String::from_utf8_lossy(&self.start.to_wire()).into_owned();
        let Self { auto_snapshot, last_page, .. } = *self;
        let items_max = self.items_max as u32;
        v1::Query { cursor, items_max, auto_snapshot, last_page, ..self.for_shards.clone() }
    }

    pub fn cursor_of_scripted(&self, key: String) -> String {
        self.cursor.encode(&Position::from_wire(self.query.direction, key.into()).unwrap_or(Position::End))
    }
}
