//! Decides whether a nominated key matches, and collects the matches of a shard's part: as items, as a count, or in an
//! aggregator. Every match passes through here exactly once, whichever way the shard has found it. No I/O.

use std::cell::OnceCell;

use bytes::BytesMut;
use krita_engine::SlotRef;
use krita_json::{Aggregator, OrderedFilter, TermKind, term_of};
use krita_node_failure::Failure;
use krita_node_request::range::query::Query;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::v1::{self, QueryOutput};

use crate::query::aggregates::aggregation_failure;
use crate::query::merge::Limits;
use crate::query::progress::SortKey;

/// The most values that one part checks for a type mismatch.
pub(super) const TYPE_CHECKS_MAX: usize = 8;

/// The most memory that is allocated for items in advance.
const BUFFER_BYTES_MAX: usize = 4 << 10;

pub(super) struct Matches<'a> {
    query: &'a Query,
    /// The filter of an ordered query, once a value has needed it.
    ordered: OnceCell<OrderedFilter<'a>>,
    terms: TermKind,
    limits: Limits,
    part: v1::ShardPage,
    aggregator: Option<Aggregator<'a>>,
    /// Space for the next items, which share an allocation.
    buffer: BytesMut,
    bytes: usize,
    type_checks: usize,
    type_mismatch: String,
}

impl<'a> Matches<'a> {
    pub(super) fn new(query: &'a Query, terms: TermKind, limits: Limits) -> Self {
        Self {
            query,
            ordered: OnceCell::new(),
            terms,
            limits,
            part: v1::ShardPage::default(),
            aggregator: query.aggregation.as_ref().map(|it| Aggregator::new(it, query.filter.as_ref())),
            buffer: BytesMut::new(),
            bytes: 0,
            type_checks: 0,
            type_mismatch: String::new(),
        }
    }

    /// Adds a key if the query does not need its value. Returns whether it has done so.
    pub(super) fn add_unread(
        &mut self,
        sort_key: SortKey<'_>,
        slot: SlotRef<'_>,
        deadline: impl FnOnce() -> Option<v1::Deadline>,
    ) -> bool {
        let returns_value = self.query.output == QueryOutput::Values;
        if self.query.inspects_values() || (returns_value && !self.omits(slot.value_length() as usize)) {
            return false;
        }
        self.record(sort_key, slot, if returns_value { None } else { Some(&[]) }, deadline);
        true
    }

    /// Adds a key if its value matches. Returns whether it does. `is_proven`: a current index entry shows that it does.
    pub(super) fn add(
        &mut self,
        sort_key: SortKey<'_>,
        slot: SlotRef<'_>,
        (value, is_proven): (&[u8], bool),
        deadline: impl FnOnce() -> Option<v1::Deadline>,
    ) -> Result<bool, Failure> {
        let query = self.query;
        // The aggregator and the order apply the filter, so that the value is parsed once.
        let is_match = match (&mut self.aggregator, &query.order_by) {
            (Some(aggregator), _) => {
                aggregator.add_of_key(sort_key.key(), value).map_err(aggregation_failure)?
            }
            (None, _) if is_proven => true,
            // Ignore a stale entry. Otherwise the key would also appear at the position of an earlier value.
            (None, Some(field)) => {
                let ordered =
                    self.ordered.get_or_init(|| OrderedFilter::new(query.filter.as_ref(), field, self.terms));
                ordered.term_of_match(value).is_some_and(|term| term.as_bytes() == sort_key.term())
            }
            (None, None) => {
                query.without_term.as_ref().is_none_or(|field| term_of(value, field).is_none())
                    && query.filter.as_ref().is_none_or(|filter| filter.matches(value))
            }
        };
        if !is_match {
            self.check_types(value);
            return Ok(false);
        }
        if let Some(aggregator) = &self.aggregator {
            self.part.count += 1;
            self.bytes = aggregator.groups().bytes();
            return Ok(true);
        }
        let projected = match query.projection.as_ref().map(|projection| projection.apply(value)) {
            Some(None) => return Ok(false),
            projected => projected.flatten(),
        };
        let value =
            if query.output == QueryOutput::Values { projected.as_deref().unwrap_or(value) } else { &[] };
        self.record(sort_key, slot, Some(value).filter(|value| !self.omits(value.len())), deadline);
        Ok(true)
    }

    /// Whether the part has no match yet, and no explanation for that.
    pub(super) fn wants_type_checks(&self) -> bool {
        self.query.filter.is_some()
            && self.part.count == 0
            && self.type_mismatch.is_empty()
            && self.type_checks < TYPE_CHECKS_MAX
    }

    /// Records why the filter rejects a value, if the type of a field is the reason.
    pub(super) fn check_types(&mut self, value: &[u8]) {
        if let Some(filter) = self.query.filter.as_ref().filter(|_| self.wants_type_checks()) {
            self.type_checks += 1;
            self.type_mismatch =
                filter.type_mismatches(value).first().map(ToString::to_string).unwrap_or_default();
        }
    }

    pub(super) fn count(&self) -> usize {
        self.part.count as usize
    }

    /// How many more matches the part can take.
    pub(super) fn missing(&self) -> usize {
        match self.query.output {
            QueryOutput::Count => usize::MAX,
            QueryOutput::Values | QueryOutput::Keys => self.limits.items_max - self.part.items.len(),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.missing() == 0 || self.bytes >= self.limits.bytes_max
    }

    /// Returns the matches, and the description of a type mismatch, which may be empty.
    pub(super) fn finish(self) -> (v1::ShardPage, String) {
        let aggregates = self.aggregator.map(|aggregator| aggregator.groups().to_partial());
        (v1::ShardPage { aggregates, ..self.part }, self.type_mismatch)
    }

    /// Records a match. `value` is `None` if it is omitted. The bytes are copied, so that they pin no blocks.
    fn record(
        &mut self,
        sort_key: SortKey<'_>,
        slot: SlotRef<'_>,
        value: Option<&[u8]>,
        deadline: impl FnOnce() -> Option<v1::Deadline>,
    ) {
        self.part.count += 1;
        if self.query.output == QueryOutput::Count {
            return;
        }
        self.bytes += sort_key.key().len() + value.map_or(self.limits.bytes_max, <[u8]>::len);
        let bytes = sort_key.bytes.len() + value.map_or(0, <[u8]>::len);
        if self.buffer.capacity() < bytes {
            // An eighth is spare, because the items differ in size.
            let items = self.missing().min(BUFFER_BYTES_MAX / bytes);
            self.buffer = BytesMut::with_capacity(bytes.max(items * bytes * 9 / 8));
            self.part.items.reserve(items);
        }
        self.buffer.extend_from_slice(sort_key.bytes);
        self.buffer.extend_from_slice(value.unwrap_or_default());
        let mut copy = self.buffer.split().freeze();
        self.part.terms.extend(self.query.order_by.as_ref().map(|_| copy.split_to(sort_key.term_bytes)));
        self.part.items.push(v1::ScanItem {
            key: copy.split_to(sort_key.key().len()),
            value: copy,
            version: slot.version.0,
            omitted: value.is_none(),
            checksum: None,
            deadline: deadline(),
        });
    }

    fn omits(&self, value_bytes: usize) -> bool {
        value_bytes > self.limits.bytes_max && self.limits.bytes_max < PAGE_BYTES_MAX
    }
}
