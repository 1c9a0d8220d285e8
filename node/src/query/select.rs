//! Finds the first matches of an ordered query that no index can supply in order: one across hash tags, whose index is
//! per tag. Each part reads the shard's whole range, and keeps the matches that come next.

use bytes::Bytes;
use krita_engine::Direction;
use krita_json::{OrderedFilter, Path, TermKind};
use krita_node_api::range::query::Query;
use krita_node_base::failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_replica::replica::reads::{Stopped, index_failure};
use krita_proto::error::ErrorCode;

use crate::query::progress::{NOMINEE_BYTES, Nominee, Progress};
use crate::query::view_reader::{CHUNK_MAX, ViewReader};

const TOO_SLOW: &str = "its index is per tag, so the query must scan its whole range; raise the timeout, query one \
                        tag, or create an index that is not per tag";

/// The first matches that are ahead of the part's position.
#[derive(Default)]
pub(super) struct Selection {
    /// In the query's order.
    pub(super) nominees: Vec<Nominee>,
    /// Whether further matches follow them. There is then at least one nominee.
    pub(super) is_truncated: bool,
    pub(super) examined: usize,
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
            ErrorCode::DeadlineExceeded => {
                Failure::new(failure.code, format!("cannot order by {field} in time: {TOO_SLOW}"))
            }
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
