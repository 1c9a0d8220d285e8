//! Validates a query on each core that receives it. The core with the client's connection also authorizes the query and
//! chooses its index.

use std::cmp::Reverse;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::Direction;
use krita_json::{Aggregation, Filter, Path, Projection, TermRange};
use krita_node_base::failure::Failure;
use krita_node_base::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::Definition;
use krita_node_meta::Rights;
use krita_node_meta::indexes::NamedIndex;
use krita_node_meta::permissions::Permissions;
use krita_proto::feature::Feature;
use krita_proto::keys::prefix_end;
use krita_proto::routing::{
    EXCEPT_KEYS_BYTES_MAX, KEY_BYTES_MAX, SCAN_ITEMS_DEFAULT, SCAN_ITEMS_MAX, TIMEOUT_MS_MAX,
};
use krita_proto::v1::{self, QueryOutput};
use prost::Message as _;

use crate::access::{Authorizer, Caller};
use crate::operation::{KeyAccess, OperationKind};
use crate::range::position::{CursorCodec, Position};
use crate::request::{check_range, consistency, malformed};

/// An authorized request for one page of a query.
pub struct ClientQuery {
    pub query: Query,
    pub cursor: CursorCodec,
    pub start: Position,
    /// The maximum number of items in the page, from 1 to [`SCAN_ITEMS_MAX`].
    pub items_max: usize,
    pub snapshot: Option<v1::MomentReply>,
    /// The query that the shards receive. It omits the cursor, the limit and the snapshot's per-shard lists.
    pub for_shards: v1::Query,
    /// If a transaction will check the page: the query that its commit must repeat, without the range and the limit.
    pub for_check: Option<v1::Query>,
    pub tenant: Tenant,
    timeout: Duration,
    index_use: IndexUse,
    /// The caller's permissions. `None`: the caller may read everything.
    permissions: Option<Rc<Permissions>>,
}

/// The parts of a query that are the same for every page.
pub struct Query {
    /// The key range, which may be empty.
    pub range: KeyRange,
    pub filter: Option<Filter>,
    /// The encoded size of the filter, as a measure of the work to evaluate it.
    pub filter_bytes: usize,
    pub projection: Option<Projection>,
    pub order_by: Option<Path>,
    pub direction: Direction,
    pub output: QueryOutput,
    pub consistency: v1::Consistency,
    /// If set, the output is a count, without a projection or an order.
    pub aggregation: Option<Aggregation>,
    /// The keys that never match, sorted.
    except_keys: Vec<Bytes>,
    /// The number of the transaction that has locked the range, and is checking the query; 0 = none.
    pub transaction: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum IndexUse {
    Allowed,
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
    /// Decodes, validates and authorizes an encoded `Query`.
    pub fn authorize(
        authorizer: &Authorizer,
        caller: &Caller,
        body: &Bytes,
        timeout_default: Duration,
    ) -> Result<Self, Failure> {
        let mut wire = v1::Query::decode(body.clone()).map_err(malformed)?;
        if wire.transaction != 0 && !matches!(caller, Caller::Node) {
            return Err(Failure::invalid("a client must not set the transaction of a query"));
        }
        let query = Query::from_wire(&wire)?;
        let for_check = wire.for_check.then(|| repeatable(&wire));
        let KeyRange { start, end } = &query.range;
        authorizer.authorize_access(caller, KeyAccess::range(OperationKind::Query, start, end))?;
        if wire.without_index && query.order_by.is_some() {
            return Err(Failure::invalid(
                "cannot order by a field without its index: remove one of the two options",
            ));
        }
        let identity = v1::Query {
            start: start.clone(),
            end: end.clone(),
            filter: query.filter.as_ref().map(Filter::to_wire),
            order_by: wire.order_by.take(),
            reverse: wire.reverse,
            ..Default::default()
        };
        let cursor = CursorCodec::new(query.direction, &identity.encode_to_vec());
        let snapshot_id =
            wire.snapshot.as_ref().map(|it| v1::MomentReply { scan_id: it.scan_id, ..Default::default() });
        Ok(Self {
            start: cursor.decode(&wire.cursor)?,
            cursor,
            items_max: match wire.items_max as usize {
                0 => SCAN_ITEMS_DEFAULT,
                items => items.min(SCAN_ITEMS_MAX),
            },
            snapshot: wire.snapshot,
            for_shards: v1::Query {
                select: wire.select,
                output: wire.output,
                snapshot: snapshot_id,
                aggregation: wire.aggregation,
                except_keys: wire.except_keys,
                transaction: wire.transaction,
                ..identity
            },
            for_check,
            tenant: caller.tenant(),
            timeout: match wire.timeout_ms {
                0 => timeout_default,
                milliseconds => Duration::from_millis(milliseconds.min(TIMEOUT_MS_MAX).into()),
            },
            index_use: if wire.without_index { IndexUse::Forbidden } else { IndexUse::Allowed },
            permissions: authorizer.permissions(caller)?,
            query,
        })
    }

    /// Fails if the request aggregates or belongs to a transaction, and the cluster's version lacks that feature.
    pub fn check_features(&self, feature_version: u32) -> Result<(), Failure> {
        if self.query.aggregation.is_some() && feature_version < Feature::Aggregates.version() {
            return Err(Failure::needs_upgrade("aggregates"));
        }
        let is_in_transaction = self.for_check.is_some() || !self.query.except_keys.is_empty();
        if is_in_transaction && feature_version < Feature::QueryChecks.version() {
            return Err(Failure::needs_upgrade("queries in transactions"));
        }
        Ok(())
    }

    /// The request's own timeout, or the default if it has none.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Chooses the index that the shards may use. The index's prefix must cover the query's range. The caller must be
    /// allowed to read that whole prefix, because cursors and the number of examined entries would otherwise reveal
    /// other keys.
    ///
    /// # Errors
    /// The query is ordered by a field that has no such index.
    pub fn choose_index<'a>(&self, indexes: &'a [NamedIndex]) -> Result<Option<&'a NamedIndex>, Failure> {
        let usable = indexes.iter().filter(|NamedIndex { definition, .. }| {
            let may_read =
                self.permissions.as_ref().is_none_or(|may| may.may(Rights::READ, &definition.prefix));
            self.index_use == IndexUse::Allowed && may_read
        });
        let ranked = usable.filter_map(|index| {
            let ranges = self.query.term_ranges(&index.definition)?;
            let has_range = !ranges.iter().all(TermRange::is_single_term);
            // Prefer an equality match to a range, then fewer seeks, then an index with fewer keys.
            Some(((has_range, ranges.len(), Reverse(index.definition.prefix.len())), index))
        });
        match (ranked.min_by_key(|(rank, _)| *rank), &self.query.order_by) {
            (Some((_, index)), _) => Ok(Some(index)),
            (None, None) => Ok(None),
            (None, Some(field)) => Err(Failure::invalid(format!(
                "cannot order by {field}: it needs an index whose prefix covers the range and is readable with this \
                 token; create one with `kritactl index create NAME --prefix PREFIX --field {field}`"
            ))),
        }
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
            direction: if wire.reverse { Direction::Backward } else { Direction::Forward },
            output,
            consistency: consistency(wire.consistency)?,
            aggregation: aggregation_of(wire)?,
            except_keys: except_keys_of(wire)?,
            transaction: wire.transaction,
        })
    }

    /// Returns the ranges of index terms that can match the query, in ascending order. `None`: the index cannot serve
    /// the query.
    pub fn term_ranges(&self, index: &Definition) -> Option<Vec<TermRange>> {
        let is_covered =
            self.range.is_empty() || self.range.intersection(&index.keys()).as_ref() == Some(&self.range);
        let [indexed] = index.fields.paths() else { return None };
        if !is_covered
            || indexed.has_elements()
            || self.order_by.as_ref().is_some_and(|field| field != indexed)
        {
            return None;
        }
        let of_filter = self.filter.as_ref().and_then(|filter| filter.term_ranges(indexed));
        of_filter.or_else(|| self.order_by.is_some().then(|| vec![TermRange::all()]))
    }

    /// Fails if the filter needs a higher feature version than the cluster's.
    pub fn check_filter_feature(&self, feature_version: u32) -> Result<(), Failure> {
        match self.filter.as_ref().and_then(Filter::required_feature) {
            Some(needed) if feature_version < needed.version() => {
                Err(Failure::needs_upgrade("filters on array elements and times"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether matching a key requires its value.
    pub fn inspects_values(&self) -> bool {
        self.filter.is_some()
            || self.projection.is_some()
            || self.order_by.is_some()
            || self.aggregation.is_some()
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

/// The query without what a check does not need, or states by itself.
fn repeatable(wire: &v1::Query) -> v1::Query {
    let (start, end, prefix) = Default::default();
    v1::Query { start, end, prefix, snapshot: None, timeout_ms: 0, for_check: false, ..wire.clone() }
}

/// Conversions for the fake backends of tests. In their scripted replies, a cursor is just the last key of the previous
/// page.
impl ClientQuery {
    pub fn to_scripted(&self) -> v1::Query {
        let cursor = String::from_utf8_lossy(&self.start.to_wire()).into_owned();
        v1::Query { cursor, items_max: self.items_max as u32, ..self.for_shards.clone() }
    }

    pub fn cursor_of_scripted(&self, key: String) -> String {
        self.cursor.encode(&Position::from_wire(self.query.direction, key.into()).unwrap_or(Position::End))
    }
}
