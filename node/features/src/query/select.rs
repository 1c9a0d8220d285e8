//! Finds the first matches of an ordered query that no index can supply in order: one across hash tags, whose index is
//! per tag. Each part reads the shard's whole range, and keeps the matches that come next.
//!
//! Paging through such a query takes quadratic time, so [`refuse_paging`] allows that only for a small range. A query
//! that needs one page takes linear time, and may have any range.

use bytes::Bytes;
use krita_engine::Direction;
use krita_json::{OrderedFilter, Path, TermKind};
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_request::range::advice::useful_index;
use krita_node_request::range::position::Position;
use krita_node_request::range::query::{ClientQuery, Query};
use krita_node_shard::replica::reads::{Stopped, index_failure};
use krita_proto::error::ErrorCode;
use krita_proto::routing::SCAN_ITEMS_DEFAULT;

use crate::query::progress::{NOMINEE_BYTES, Nominee, Progress};
use crate::query::unsortable::is_past_terms;
use crate::query::view_reader::{CHUNK_MAX, ViewReader};

/// The most keys in the range of a query that reads them all again for each page.
pub(super) const PAGED_KEYS_MAX: u64 = 10_000;

/// The first matches that are ahead of the part's position.
#[derive(Default)]
pub(super) struct Selection {
    /// In the query's order.
    pub(super) nominees: Vec<Nominee>,
    /// Whether further matches follow them. There is then at least one nominee.
    pub(super) is_truncated: bool,
    pub(super) examined: usize,
}

/// Fails if the caller would continue from `end`, after a page for which the shards have selected among `range_keys`.
///
/// A caller that asks for a small first page, and not as a loop, may want no more. It fails only if it continues.
pub(super) fn refuse_paging(request: &ClientQuery, end: &Position, range_keys: u64) -> Result<(), Failure> {
    let query = &*request.query;
    let Some(field) = query.order_by.as_ref().filter(|_| range_keys > PAGED_KEYS_MAX) else { return Ok(()) };
    let is_loop =
        request.auto_snapshot || request.start != Position::Start || request.items_max >= SCAN_ITEMS_DEFAULT;
    if !is_loop || is_past_terms(query.direction, end) {
        return Ok(());
    }
    let limit = format!("in several pages of a range with more than {PAGED_KEYS_MAX} keys");
    Err(Failure::invalid(needs_index(query, field, &limit)))
}

fn needs_index(query: &Query, field: &Path, limit: &str) -> String {
    let command = useful_index(query).expect("an index can serve any order").command();
    format!(
        "cannot order by {field} {limit}: its index is per tag, so each page scans the whole range; query one tag, \
         or create an index for all tags with `{command}`"
    )
}

/// Selects up to `items_max` matches, which take about half of `bytes_max` or less.
pub(super) async fn select(
    reader: &ViewReader<'_>,
    (query, field, terms): (&Query, &Path, TermKind),
    keys: &KeyRange,
    progress: &Progress,
    (items_max, bytes_max): (usize, usize),
) -> Result<Selection, Stopped> {
    let ordered = OrderedFilter::new(query.filter.as_ref(), field, terms);
    let mut scan = reader.view.keys.scan_keys(keys.to_scan(Direction::Forward), CHUNK_MAX);
    let (mut selection, mut bytes) = (Selection::default(), 0);
    // Once a match has been dropped, nothing after it may be selected.
    let mut dropped: Option<Bytes> = None;
    loop {
        reader.slice.proceed().await.map_err(|failure| match failure.code {
            ErrorCode::DeadlineExceeded => Failure::new(failure.code, needs_index(query, field, "in time")),
            _ => failure,
        })?;
        let item = scan.next().await.map_err(|error| index_failure(&error))?;
        if item.is_none() || bytes > bytes_max || selection.nominees.len() / 2 > items_max.max(CHUNK_MAX) {
            progress.sort(&mut selection.nominees);
            bytes = 0;
            let fits = |nominee: &&Nominee| {
                let fits = bytes < bytes_max / 2;
                bytes += nominee.sort_key.len() + NOMINEE_BYTES;
                fits
            };
            let kept = selection.nominees.iter().take(items_max).take_while(fits).count();
            dropped = selection.nominees.drain(kept..).next().map(|first| first.sort_key).or(dropped);
        }
        let Some((key, slot)) = item else {
            return Ok(Selection { is_truncated: dropped.is_some(), ..selection });
        };
        selection.examined += 1;
        if let Some(slot) = slot
            && reader.is_visible(key, slot)?
            && let Some(term) =
                reader.with_value(key, slot, query.filter_bytes, |it| ordered.term_of_match(it)).await?
        {
            let nominee = Nominee::new(term.as_bytes(), Bytes::copy_from_slice(key)).counted();
            let is_early =
                dropped.as_ref().is_none_or(|dropped| progress.compare(&nominee.sort_key, dropped).is_lt());
            if is_early && progress.is_ahead(&nominee.sort_key) {
                bytes += nominee.sort_key.len() + NOMINEE_BYTES;
                selection.nominees.push(nominee);
            }
        }
        reader.slice.charge_keys(1);
    }
}
