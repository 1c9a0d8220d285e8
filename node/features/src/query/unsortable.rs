//! Completes a shard's part of an ordered query with the matches that have no term for the order:
//! their field is missing, an array or an object, or their value is not JSON. Runs on the shard's core.
//!
//! They follow all others in either direction, in key order, so a part that ends earlier never looks for them. A marker
//! stands in for their term. Coordinators and cursors treat a sort key as opaque, and need not know it.
//!
//! No index lists the values that lack its first field, so only the keys of the range can show that there are none.
//! The search steps over the keys that the part has just returned, without reading their values. A listing that fits in
//! one part thus examines each match once, and pays one more seek. The values of earlier parts are read again, because
//! a part keeps no state. Sparing that too needs a kind of index that has entries for such values.

use bytes::Bytes;
use krita_engine::Direction;
use krita_json::{RangeOrder, TermRange};
use krita_node_machine::command::step::KeyRange;
use krita_node_request::range::planning::IndexRead;
use krita_node_request::range::position::Position;
use krita_node_request::range::query::Query;
use krita_node_shard::replica::reads::Stopped;
use krita_proto::queue_keys::QueueKey;
use krita_proto::v1;

use crate::query::progress::Progress;
use crate::query::race::{ReadyIndex, Rules};
use crate::query::shard_read::{Bounds, ShardRead};
use crate::query::view_reader::ViewReader;

/// One attempt to read all matches between two positions.
#[derive(Clone, Copy)]
pub(super) struct WholeRead<'a> {
    pub(super) query: &'a Query,
    pub(super) rules: Rules,
    pub(super) reader: &'a ViewReader<'a>,
    pub(super) keys: &'a KeyRange,
    pub(super) after: &'a Position,
    pub(super) until: &'a Position,
    pub(super) bounds: Bounds,
}

impl WholeRead<'_> {
    /// Like [`ShardRead::run`], and then adds the matches without a term, if the part reaches them.
    pub(super) async fn run(
        self,
        indexes: &[ReadyIndex<'_>],
        mut budget: v1::SortBudget,
    ) -> Result<v1::ShardPage, Stopped> {
        let Self { query, rules, reader, keys, after, until, mut bounds } = self;
        let direction = query.direction;
        let marker = marker(direction);
        let unmarked = |position: &Position| {
            let sort_key = position.to_wire();
            let is_marked = query.order_by.is_some() && sort_key.starts_with(marker);
            is_marked.then(|| Position::after(direction, sort_key.slice(marker.len()..)))
        };
        let (mut page, after_key) = (v1::ShardPage::default(), unmarked(after));
        if after_key.is_none() {
            let read =
                ShardRead::new(query, rules, reader, keys, Progress::new(direction, after, until), bounds);
            page = read.run(indexes, std::mem::take(&mut budget)).await?;
        }
        let until_key = if *until == Position::End { Some(Position::End) } else { unmarked(until) };
        let Some(until_key) = until_key.filter(|_| page.examined_to.is_empty()) else { return Ok(page) };
        let Some(rest) = query.of_unsortable() else { return Ok(page) };
        let progress = Progress::new(direction, &after_key.unwrap_or(Position::Start), &until_key);
        let Some(keys) = keys.intersection(&progress.rest()) else { return Ok(page) };
        let progress = progress.without(page.items.iter().map(|item| item.key.clone()).collect());

        // The indexes of the filter still narrow the search.
        let unordered =
            |index: &ReadyIndex<'_>| Some((without_term(index.read, query)?, index.prefix.clone()));
        let reads: Vec<_> = indexes.iter().filter_map(unordered).collect();
        let ready =
            reads.iter().map(|(read, prefix)| ReadyIndex { read, prefix: prefix.clone(), is_named: false });
        let ready: Vec<_> = ready.collect();
        // A full part has an end, so there is space for at least one item.
        bounds.limits.items_max -= page.items.len();
        let bytes = page.items.iter().map(|item| item.key.len() + item.value.len()).sum();
        bounds.limits.bytes_max = bounds.limits.bytes_max.saturating_sub(bytes);
        let read = ShardRead::new(&rest, rules, reader, &keys, progress, bounds);
        let last = Box::pin(read.run(&ready, budget)).await?;

        page.terms.extend(last.items.iter().map(|_| Bytes::from_static(marker)));
        page.items.extend(last.items);
        page.count += last.count;
        page.examined += last.examined;
        if !last.examined_to.is_empty() {
            page.examined_to = [marker, &last.examined_to[..]].concat().into();
        }
        page.report = match (page.report.take(), last.report) {
            (Some(first), Some(last)) => Some(v1::ShardReport { budget: last.budget, ..first }),
            (first, last) => first.or(last),
        };
        page.used_index = page.report.as_ref().is_some_and(|report| report.index_id != 0);
        Ok(page)
    }

    /// Flags the view's prepared writes that could add a match to the page. The read has flagged those that could
    /// change or remove one.
    pub(super) fn flag_new_matches(self, page: &v1::ShardPage) {
        let Self { query, rules, reader, after, until, .. } = self;
        let is_in_page = |sort_key: &[u8]| {
            let position = Position::after(query.direction, Bytes::copy_from_slice(sort_key));
            let end = Position::from_wire(query.direction, page.examined_to.clone());
            *after < position && position <= *end.as_ref().unwrap_or(until)
        };
        let is_ignored = |key: &[u8]| {
            query.excepts(key)
                || reader.part.is_some_and(|part| !part.contains_key(key))
                || (query.skips_queues() && QueueKey::parse(key).is_some())
        };
        reader.view.prepared.flag_if(|write| {
            let key = &write.key[..];
            // A touch keeps the value, but can turn a lock into an ordinary key.
            let is_unknown = write.action.is_add() || (query.except_locks && write.action.keeps_value());
            let may_appear = match write.action.value().map(|put| &put.value[..]) {
                None => is_unknown && (query.order_by.is_some() || is_in_page(key)),
                Some(value) if query.filter.as_ref().is_some_and(|filter| !filter.matches(value)) => false,
                Some(value) => match query.order_by.as_ref().map(|field| rules.terms.term_of(value, field)) {
                    None => is_in_page(key),
                    Some(Some(term)) => is_in_page(&[term.as_bytes(), key].concat()),
                    Some(None) => is_in_page(&[marker(query.direction), key].concat()),
                },
            };
            may_appear && !is_ignored(key)
        });
    }
}

/// Whether all matches that have a term precede this position of an ordered query.
pub(super) fn is_past_terms(direction: Direction, position: &Position) -> bool {
    *position == Position::End || position.to_wire().starts_with(marker(direction))
}

/// What stands in for the term of a match that has none.
fn marker(direction: Direction) -> &'static [u8] {
    if direction == Direction::Forward { &[u8::MAX] } else { &[0] }
}

/// How an index leads to the matches of an ordered query that have no term. `None` if it may lack some.
///
/// If the order's field follows fields that the filter fixes, the index lists them apart, with a zero byte for the
/// term. Finding that there are none then takes one seek, whatever the number of other matches.
fn without_term(read: &IndexRead, query: &Query) -> Option<IndexRead> {
    let (mut access, paths) = (read.fields.access(query.filter.as_ref(), None)?, read.fields.paths());
    if access.restricted == access.fixed && paths.get(access.fixed) == query.order_by.as_ref() {
        for range in &mut access.ranges {
            let [start, end] = [0, 1].map(|byte| [&range.start[..], &[byte]].concat());
            *range = TermRange { start, end };
        }
        (access.fixed, access.restricted) = (access.fixed + 1, access.fixed + 1);
        if access.fixed == paths.len() {
            (access.order, access.sequential) = (RangeOrder::Key, access.ranges.len() <= 1);
        }
    }
    Some(IndexRead { access, is_exact: false, ..read.clone() })
}
