//! Queries in a transaction: the check to send with the commit, and the merge with the transaction's own writes.
//!
//! The nodes skip the keys that the transaction has written, both now and when the commit repeats the query. The client
//! evaluates the query on their buffered values.

use bytes::Bytes;
use krita_json::{Aggregation, Aggregator, Filter, Groups, IndexFields, Projection, TermKind};
use krita_proto::keys::prefix_end;
use krita_proto::routing::TRANSACTION_RANGE_KEYS_MAX;
use krita_proto::v1;
use prost::Message as _;

use super::scan::KeyRange;
use super::{Context, Intent, LockPlan, Transaction};
use crate::aggregate::{self, Aggregates};
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::protocol::query::Pager;
use crate::query::{Direction, Query};
use crate::types::Consistency;

/// The lock of a query with a filter costs a request to each shard, so the first retry does without it. Later retries
/// take it, so that they cannot starve.
const CONFLICTS_BEFORE_QUERY_LOCKS: u32 = 2;

/// What a query in a transaction returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueryKind {
    /// The matches; see [`QueryRead::into_items`].
    Items,
    /// Their number; see [`QueryRead::count`].
    Count,
    /// Their aggregates; see [`QueryRead::into_aggregates`].
    Aggregate(Aggregation),
}

/// A query in progress. The driver sends each [`QueryRead::request`], and passes the reply to [`QueryRead::received`].
#[derive(Clone, Debug)]
pub struct QueryRead {
    query: Query,
    range: KeyRange,
    pager: Pager,
    projection: Option<Projection>,
    aggregation: Option<v1::Aggregation>,
    /// The keys of the range that the transaction has written.
    written: Vec<Bytes>,
    /// The written keys that match, with their whole values.
    own: Vec<(Bytes, Record)>,
    /// The stored matches. If there is an own match, these too have their whole values.
    stored: Vec<(Bytes, Record)>,
    groups: Groups,
    /// The check of all pages so far. Its query is that of the first.
    check: Option<v1::OperationCheckRange>,
    /// Whether the last page has reached the end of the range.
    is_exhaustive: bool,
}

impl KeyRange {
    /// The range of a query, including its prefix.
    pub fn of_query(query: &Query) -> Self {
        let ends = [query.end.clone(), prefix_end(&query.prefix)];
        let end = ends.into_iter().filter(|end| !end.is_empty()).min().unwrap_or_default();
        Self { start: (&query.start).max(&query.prefix).clone(), end }
    }
}

impl QueryRead {
    /// `writes` has the value of each written key of the range, or `None` if it is deleted.
    pub(super) fn new(query: Query, kind: &QueryKind, writes: Vec<(Bytes, Option<Bytes>)>) -> Result<Self> {
        query.filter.as_ref().map_or(Ok(()), Filter::validate).map_err(Error::invalid_json)?;
        let select = (!query.select.is_empty()).then(|| Projection::new(query.select.clone()));
        let projection = select.transpose().map_err(Error::invalid_json)?;
        let is_match = |value: &Bytes| {
            query.filter.as_ref().is_none_or(|filter| filter.matches(value))
                && (projection.is_none() || krita_json::is_json(value))
        };
        let own = writes
            .iter()
            .filter_map(|(key, value)| Some((key.clone(), Record::new(value.clone().filter(is_match)?, 0))));
        let own: Vec<_> = own.collect();
        if !own.is_empty() && query.cursor.as_ref().is_some_and(|cursor| !cursor.is_empty()) {
            return Err(Error::invalid(
                "cannot continue from a cursor after the transaction has written a match: run the query first",
            ));
        }

        let mut stored = Query { consistency: Consistency::Linearizable, ..query.clone() };
        let (pager, aggregation, groups) = match kind {
            QueryKind::Items => {
                if !own.is_empty() {
                    // The merge may need a field that the caller has not selected.
                    stored.keys_only &= stored.order_by.is_none() && projection.is_none();
                    stored.select.clear();
                }
                (Pager::new(stored), None, Groups::new(&Aggregation::default()))
            }
            QueryKind::Count => (Pager::counting(stored), None, Groups::new(&Aggregation::default())),
            QueryKind::Aggregate(aggregation) => {
                aggregate::validate(&query, aggregation)?;
                let mut aggregator = Aggregator::new(aggregation, None);
                for (key, record) in &own {
                    aggregator.add_of_key(key, &record.value).map_err(Error::invalid_json)?;
                }
                (Pager::counting(stored), Some(aggregation.to_wire()), aggregator.groups().clone())
            }
        };
        Ok(Self {
            range: KeyRange::of_query(&query),
            query,
            pager,
            projection,
            aggregation,
            written: writes.into_iter().map(|(key, _)| key).collect(),
            own,
            stored: Vec::new(),
            groups,
            check: None,
            is_exhaustive: false,
        })
    }

    /// The range that the query reads.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Reads from a snapshot, which must cover the range.
    #[must_use]
    pub fn on_snapshot(self, snapshot: v1::MomentReply) -> Self {
        Self { pager: self.pager.on_snapshot(snapshot), ..self }
    }

    /// Returns the next request, or `None` if the result is complete.
    ///
    /// # Errors
    /// Those of [`Pager::request`].
    pub fn request(&self) -> Result<Option<v1::Query>> {
        Ok(self.pager.request()?.filter(|_| !self.range.is_empty()).map(|request| v1::Query {
            for_check: true,
            except_keys: [&request.except_keys[..], &self.written].concat(),
            aggregation: self.aggregation.clone(),
            ..request
        }))
    }

    /// Records the reply to [`QueryRead::request`].
    ///
    /// # Errors
    /// The response has no check, or the result exceeds a limit.
    pub fn received(&mut self, mut reply: v1::QueryReply) -> Result<()> {
        let page = reply.check.take().ok_or_else(|| {
            Error::new(crate::ErrorCode::Internal, "the response to a transaction's query has no check")
        })?;
        self.is_exhaustive = decode(&page.query)?.items_max == 0;
        match &mut self.check {
            Some(check) => {
                check.keys = check.keys.saturating_add(page.keys);
                check.digest = check.digest.wrapping_add(page.digest);
            }
            None => self.check = Some(page),
        }
        if self.aggregation.is_some() {
            aggregate::merge_page(&mut self.groups, &reply)?;
        }
        self.stored.append(&mut self.pager.received(reply)?.items);
        if self.stored.len() > TRANSACTION_RANGE_KEYS_MAX {
            return Err(Error::invalid(format!(
                "a query in a transaction must return at most {TRANSACTION_RANGE_KEYS_MAX} keys: set a limit, or use a \
                 snapshot"
            )));
        }
        Ok(())
    }

    /// The matches of a complete [`QueryKind::Items`], in the query's order. Own writes have version 0.
    pub fn into_items(self) -> Vec<(Bytes, Record)> {
        let Self { query, projection, mut own, stored: mut items, .. } = self;
        if own.is_empty() {
            return items;
        }
        items.append(&mut own);
        let term = |value: &Bytes| TermKind::Instant.term_of(value, query.order_by.as_ref()?);
        let is_reverse = query.direction == Direction::Reverse;
        let fields = IndexFields::new(TermKind::Instant, Vec::from_iter(query.order_by.clone())).ok();
        // Values without a term come last in either direction. An identity orders long strings that share a term.
        items.sort_by_cached_key(|(key, record)| {
            let term = term(&record.value);
            let identity = fields.as_ref().map(|fields| fields.identities(&record.value));
            (term.is_none() != is_reverse, term, identity, key.clone())
        });
        if is_reverse {
            items.reverse();
        }
        let shaped = items.into_iter().filter_map(|(key, record)| {
            let value = match &projection {
                Some(projection) => projection.apply(&record.value)?.into(),
                None => record.value,
            };
            Some((key, Record { value: if query.keys_only { Bytes::new() } else { value }, ..record }))
        });
        shaped
            .take(query.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX)))
            .collect()
    }

    /// The number of matches of a complete [`QueryKind::Count`].
    pub fn count(&self) -> u64 {
        self.pager.count().saturating_add(self.own.len() as u64)
    }

    /// The result of a complete [`QueryKind::Aggregate`].
    pub fn into_aggregates(self) -> Aggregates {
        Aggregates::new(self.groups, self.pager.explanation().clone())
    }

    /// The operation that checks all pages; `None` if there was no request.
    pub(super) fn to_check(&self) -> Result<Option<v1::OperationCheckRange>> {
        let Some(check) = self.check.clone() else { return Ok(None) };
        let items_max = if self.is_exhaustive { 0 } else { u32::try_from(check.keys).unwrap_or(u32::MAX) };
        let query = v1::Query { items_max, ..decode(&check.query)? }.encode_to_vec().into();
        Ok(Some(v1::OperationCheckRange { query, ..check }))
    }
}

impl Transaction {
    /// Like [`Transaction::plan_scan`], for a query.
    ///
    /// # Errors
    /// The attempt has ended.
    pub fn plan_query(&mut self, number: u32, read: &QueryRead, context: &Context<'_>) -> Result<LockPlan> {
        if read.query.filter.is_some() && self.conflicts < CONFLICTS_BEFORE_QUERY_LOCKS {
            return self.plan_get(number, &[], Intent::Read, context);
        }
        let mut plan = self.plan_scan(number, read.range.clone(), context)?;
        plan.query = read.query.filter.as_ref().map(|filter| {
            v1::Query { filter: Some(filter.to_wire()), ..Default::default() }.encode_to_vec().into()
        });
        Ok(plan)
    }
}

pub(super) fn has_filter(check: &v1::OperationCheckRange) -> bool {
    decode(&check.query).is_ok_and(|query| query.filter.is_some())
}

fn decode(query: &Bytes) -> Result<v1::Query> {
    v1::Query::decode(query.clone()).map_err(|error| {
        Error::new(crate::ErrorCode::Internal, format!("the node returned a malformed check: {error}"))
    })
}
