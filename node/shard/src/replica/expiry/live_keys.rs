//! Reads the keys of a pinned view in order, and skips those that are outside the requested hash range, or have
//! expired but are not swept yet.
//!
//! A client continues a scan after the last key that it received, or from the same start after an empty page. A
//! snapshot's view therefore remembers how far an empty page got, and the next one resumes there.

use bytes::Bytes;
use krita_engine::{Direction, PinnedView, ReadError, ScanPage, ScanRange, Slot};
use krita_node_machine::command::step::KeyRange;
use krita_proto::keys::successor;
use krita_proto::ring::HashRange;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_runtime::{Instant, Runtime};

use crate::replica::expiry::Postponed;
use crate::replica::source::ShardView;

/// How many keys are read between two yields while keys are being skipped.
const CHUNK_KEYS: usize = 500;

/// The most keys that are read at once to fill a page when most stored keys belong to other hash ranges.
const FILTERED_CHUNK_KEYS_MAX: usize = 2_000;

/// How many named keys are looked up at once. A slot can contain its value.
const LOOKUP_CHUNK_KEYS: usize = 32;

/// The keys that one page examines, unless its [`Effort`] demands more.
const EXAMINED_MAX: usize = 20_000;

/// How many skipped ranges a view remembers. Several scans and slices of one snapshot share its view.
const SKIPPED_MAX: usize = 256;

/// How long to search for a first live key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effort {
    /// Do not search: the page only pins a snapshot's view.
    None,
    /// Search up to [`EXAMINED_MAX`] keys. The next page will read the same view.
    Bounded,
    /// Search until the request's deadline, because the next page would have to start again.
    Until(Instant),
}

/// Why a view yields no page.
pub enum PageError {
    Index(ReadError),
    Value(ReadError),
    Postponed(Postponed),
}

/// The live keys at the start of a range.
pub(crate) struct LiveKeys {
    pub slots: Vec<(Bytes, Slot)>,
    /// More keys may follow.
    pub more: bool,
}

/// Reads up to `items_max` live keys of one part of the ring, and no more than fill a page with their inline values.
pub(crate) async fn live_keys(
    runtime: &Runtime,
    view: &ShardView,
    part: HashRange,
    range: &KeyRange,
    items_max: usize,
    effort: Effort,
) -> Result<LiveKeys, PageError> {
    if items_max == 0 {
        return Ok(LiveKeys { slots: Vec::new(), more: false });
    }
    let end = (!range.end.is_empty()).then_some(&range.end[..]);
    let mut start = after_skipped(&view.skipped.borrow(), part, &range.start);
    let filter = view.filter(part);
    let expected = items_max.saturating_mul(view.keys_per_match(part, range)).min(FILTERED_CHUNK_KEYS_MAX);
    let (mut live, mut examined, mut chunk_keys) = (Vec::new(), 0, items_max.max(expected));
    let mut inline_bytes = 0;
    loop {
        let chunk = page_to_item(&view.keys, &start, end, chunk_keys).await.map_err(PageError::Index)?;
        let (chunk, last) = (chunk.items, chunk.examined_to);
        // A kilobyte of inline values costs about as much as a key.
        examined += chunk.iter().map(|(_, slot)| 1 + slot.content.inline_bytes() / 1024).sum::<usize>();
        live.reserve(chunk.len().min(items_max - live.len()));
        for (key, slot) in chunk {
            if filter.is_none_or(|part| part.contains_key(&key))
                && view.time.is_live(&key, slot.deadline).map_err(PageError::Postponed)?
            {
                inline_bytes += slot.content.inline_bytes();
                live.push((key, slot));
            }
            if live.len() == items_max || inline_bytes >= PAGE_BYTES_MAX {
                return Ok(LiveKeys { slots: live, more: true });
            }
        }
        let Some(last) = last else { return Ok(LiveKeys { slots: live, more: false }) };
        (start, chunk_keys) = ([&last[..], b"\0"].concat().into(), CHUNK_KEYS);
        let continues = match effort {
            Effort::None => false,
            Effort::Until(deadline) if live.is_empty() => runtime.now() < deadline,
            Effort::Bounded | Effort::Until(_) => examined < EXAMINED_MAX,
        };
        if !continues {
            let from =
                live.last().map_or_else(|| range.start.clone(), |(key, _)| [&key[..], b"\0"].concat().into());
            remember_skipped(&mut view.skipped.borrow_mut(), part, KeyRange { start: from, end: start });
            return Ok(LiveKeys { slots: live, more: true });
        }
        runtime.pause().await;
    }
}

/// Looks up the live ones of these keys, until their values fill a page.
pub(crate) async fn named_keys(
    view: &ShardView,
    part: HashRange,
    keys: &[Bytes],
) -> Result<LiveKeys, PageError> {
    let (filter, mut slots, mut value_bytes) = (view.filter(part), Vec::new(), 0);
    for chunk in keys.chunks(LOOKUP_CHUNK_KEYS) {
        if value_bytes >= PAGE_BYTES_MAX as u64 {
            return Ok(LiveKeys { slots, more: true });
        }
        for (key, slot) in chunk.iter().zip(view.keys.get_many(chunk).await.map_err(PageError::Index)?) {
            if let Some(slot) = slot
                && filter.is_none_or(|part| part.contains_key(key))
                && view.time.is_live(key, slot.deadline).map_err(PageError::Postponed)?
            {
                value_bytes += slot.value_length();
                slots.push((key.clone(), slot));
            }
        }
    }
    Ok(LiveKeys { slots, more: false })
}

/// The first key from `start` on that may be live.
fn after_skipped(skipped: &[(HashRange, KeyRange)], part: HashRange, start: &Bytes) -> Bytes {
    let matching = skipped.iter().filter(|(of, range)| of.covers(part) && range.contains(start));
    matching.map(|(_, range)| &range.end).max().unwrap_or(start).clone()
}

fn remember_skipped(skipped: &mut Vec<(HashRange, KeyRange)>, part: HashRange, range: KeyRange) {
    skipped.retain(|(of, earlier)| *of != part || earlier.start < range.start || earlier.end > range.end);
    if skipped.len() == SKIPPED_MAX {
        skipped.remove(0);
    }
    skipped.push((part, range));
}

/// Like [`PinnedView::page`] in ascending order, but no number of tombstones ends the page. It ends at an item, or at
/// the end of the range.
async fn page_to_item(
    keys: &PinnedView,
    start: &[u8],
    end: Option<&[u8]>,
    items_max: usize,
) -> Result<ScanPage<(Bytes, Slot)>, ReadError> {
    let direction = Direction::Forward;
    let mut page = keys.page(ScanRange { start, end, direction }, items_max).await?;
    while page.items.len() < items_max
        && let Some(last) =
            page.examined_to.take_if(|last| page.items.last().is_none_or(|(key, _)| key != last))
    {
        let range = ScanRange { start: &successor(&last), end, direction };
        // Boxed, so that this rare path does not enlarge the future of every scan.
        let next = Box::pin(keys.page(range, items_max - page.items.len())).await?;
        page.items.extend(next.items);
        page.examined_to = next.examined_to;
    }
    Ok(page)
}
