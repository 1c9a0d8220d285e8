//! Reads ranges of a shard from pinned views, on the replica's core: the pages of scans, and the digests that range
//! checks compare. [`super::reads`] calls this once a read may be served.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use krita_engine::{PinnedView, ReadError};
use krita_net::Reservation;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_request::responder::Responder;
use krita_node_request::validated::Scan;
use krita_proto::keys::successor;
use krita_proto::placement::PlacedRange;
use krita_proto::routing::{PAGE_BYTES_MAX, RangeDigest};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

use crate::replica::expiry::ReadTime;
use crate::replica::expiry::live_keys::{Effort, LiveKeys, PageError, live_keys, named_keys};
use crate::replica::reads::{
    AsOf, Stopped, index_failure, reread_value, reserve_read_memory, snapshot_ended,
};
use crate::replica::source::{ReadSource, ShardView};

/// The longest time spent on one page. On a slow disk, pages are therefore short, and the client sees progress.
const PAGE_TIME_MAX: Duration = Duration::from_secs(1);

/// How many keys are added to a digest between two pauses.
const DIGEST_CHUNK_KEYS: usize = 500;

/// Reserves the memory for reading and sending one page. A page without values needs none.
pub async fn reserve_page_memory(
    source: &Rc<ReadSource>,
    scan: &Scan,
    responder: &Responder,
) -> Result<Option<Reservation>, Failure> {
    match scan.keys_only {
        true => Ok(None),
        false => {
            responder.reserve_space(&source.runtime, PAGE_BYTES_MAX as u64).await?;
            reserve_read_memory(source, PAGE_BYTES_MAX as u64).await.map(Some)
        }
    }
}

/// Reads a page from a snapshot's view. Returns `None`, and releases the view, if the read fails.
///
/// # Errors
/// The snapshot cannot read some of the page's key range, or the page has lost keys.
pub(super) async fn pinned_page(
    source: &Rc<ReadSource>,
    view: &ShardView,
    scan: &Scan,
) -> Result<Option<v1::ScanReply>, Failure> {
    let range = scan.range();
    if scan.keys.is_empty() {
        view.check_readable(&range)?;
    }
    for key in &scan.keys {
        view.check_readable(&KeyRange { start: key.clone(), end: successor(key) })?;
    }
    view.check_counter_is_whole(&range).await?;
    let page = match view.is_misdirected(scan) {
        true => None,
        false => match page_of(source, view, scan, Effort::Bounded).await {
            // A new view would fail too.
            Err(PageError::Index(error @ ReadError::Lost(_))) => return Err(index_failure(&error)),
            page => page.ok(),
        },
    };
    if page.as_ref().is_none_or(|page| !page.more && !scan.keep) {
        source.views.release(ShardNumber(source.shard.0), scan);
    }
    Ok(page.map(|page| v1::ScanReply { held: true, ..page }))
}

/// Reads a page from the current state, or from its snapshot's view. A snapshot's first page pins the current state.
pub(super) async fn read_page(
    source: &Rc<ReadSource>,
    scan: &Scan,
    time: ReadTime,
    responder: &Responder,
) -> Result<v1::ScanReply, Stopped> {
    let as_of = AsOf::now(source);
    // Pin the view before any await, while the range has no write locks. A later state might show a write but miss an
    // earlier transaction.
    let (view, is_owned) = (source.pinned(time), source.owned.owns(scan.part));
    let _share = reserve_page_memory(source, scan, responder).await?;
    if scan.of_moment {
        if let Some(pinned) = source.views.find(ShardNumber(source.shard.0), scan, source.runtime.now())
            && let Some(page) = pinned_page(source, &pinned, scan).await?
        {
            return Ok(page);
        }
        if scan.applied_index != 0 {
            return Err(snapshot_ended().into());
        }
    }
    if !is_owned {
        return Err(scan.not_owned().into());
    }
    as_of.check(source)?;
    let mut view = view.map_err(|error| index_failure(&error))?;
    // Only this range was free of write locks.
    view.range = scan.range();
    let page = first_page(source, scan, &view, responder).await?;
    hold_for_snapshot(source, scan, &page, Rc::new(view))?;
    Ok(page)
}

/// Reads a page from a view that has just been pinned for a proof, and flags the prepared writes up to the page's end.
/// The caller must have reserved the page's memory.
pub async fn page_for_proof(
    source: &Rc<ReadSource>,
    scan: &Scan,
    view: &ShardView,
    responder: &Responder,
) -> Result<v1::ScanReply, Stopped> {
    if !source.owned.owns(scan.part) {
        return Err(scan.not_owned().into());
    }
    let page = first_page(source, scan, view, responder).await?;
    let end = page.items.last().filter(|_| page.more).map(|last| successor(&last.key));
    let read = KeyRange { start: scan.start.clone(), end: end.unwrap_or_default() };
    let part = view.filter(scan.part);
    view.prepared.flag_if(|it| read.contains(&it.key) && part.is_none_or(|part| part.contains_key(&it.key)));
    Ok(page)
}

/// Reads a page from the view of a cut that has taken effect during the request.
pub fn page_of_cut<'a>(
    source: &'a Rc<ReadSource>,
    scan: &'a Scan,
    view: Rc<ShardView>,
    responder: &'a Responder,
) -> LocalBoxFuture<'a, Result<v1::ScanReply, Failure>> {
    Box::pin(async move {
        source.load.count_read();
        view.check_readable(&scan.range())?;
        let _share = reserve_page_memory(source, scan, responder).await?;
        let page = first_page(source, scan, &view, responder).await.map_err(Stopped::into_failure)?;
        hold_for_snapshot(source, scan, &page, view).map(|()| page)
    })
}

/// Reads a page from a view that is new to the scan.
async fn first_page(
    source: &Rc<ReadSource>,
    scan: &Scan,
    view: &ShardView,
    responder: &Responder,
) -> Result<v1::ScanReply, Stopped> {
    if view.is_misdirected(scan) {
        return Err(Failure::other_placement().into());
    }
    let effort =
        if scan.of_moment { Effort::None } else { Effort::Until(responder.deadline().unwrap_or_default()) };
    Ok(page_of(source, view, scan, effort).await?)
}

/// Keeps the view of a snapshot's first page for its later pages.
fn hold_for_snapshot(
    source: &ReadSource,
    scan: &Scan,
    page: &v1::ScanReply,
    view: Rc<ShardView>,
) -> Result<(), Failure> {
    if scan.of_moment && (page.more || scan.keep) { source.views.hold(source, scan, view) } else { Ok(()) }
}

/// Reads one page of a view. The page ends before it exceeds [`PAGE_BYTES_MAX`] bytes, or after [`PAGE_TIME_MAX`].
/// Only the request's own `bytes_max` can end it before its first live key.
async fn page_of(
    source: &Rc<ReadSource>,
    view: &ShardView,
    scan: &Scan,
    effort: Effort,
) -> Result<v1::ScanReply, PageError> {
    let LiveKeys { slots, mut more } = match scan.keys.is_empty() {
        true => live_keys(&source.runtime, view, scan.part, &scan.range(), scan.items_max, effort).await?,
        false => Box::pin(named_keys(view, scan.part, &scan.keys)).await?,
    };
    let mut items = Vec::with_capacity(slots.len());
    let mut bytes = 0;
    let began = source.runtime.now();
    for (key, slot) in slots {
        if !items.is_empty() && source.runtime.now().since(began) > PAGE_TIME_MAX {
            more = true;
            break;
        }
        let omitted = slot.version.0 <= scan.values_since;
        let skips_value = scan.keys_only || omitted;
        let value_bytes =
            if skips_value { 0 } else { usize::try_from(slot.value_length()).unwrap_or(usize::MAX) };
        let grown = (bytes + key.len()).saturating_add(value_bytes);
        if (!items.is_empty() && grown > PAGE_BYTES_MAX) || scan.bytes_max.is_some_and(|max| grown > max) {
            more = true;
            break;
        }
        let value = match skips_value {
            true => Bytes::new(),
            false => match source.value(&key, &slot).await {
                Err(ReadError::Stale) => Box::pin(reread_value(source, &key, slot.version)).await,
                read => read,
            }
            .map_err(PageError::Value)?,
        };
        bytes += key.len() + value.len();
        let checksum = omitted.then_some(slot.checksum);
        let deadline = source.deadline_to_wire(slot.deadline, &view.time);
        items.push(v1::ScanItem { key, value, version: slot.version.0, omitted, checksum, deadline });
    }
    Ok(v1::ScanReply { items, more, applied_index: view.version, ..Default::default() })
}

/// The digest of a locked range, without the keys outside `filter`. Stops once there are more than `keys_max` keys.
pub async fn range_digest(
    source: &Rc<ReadSource>,
    as_of: AsOf,
    time: &ReadTime,
    range: &KeyRange,
    filter: Option<PlacedRange>,
    keys_max: u64,
) -> Result<RangeDigest, Failure> {
    as_of.check(source)?;
    let view = source.store.pinned(source.shard).map_err(|error| index_failure(&error))?;
    let digest = view_digest(source, &view, time, range, filter, keys_max).await;
    digest.map(|(digest, _)| digest).map_err(Stopped::into_failure)
}

/// Like [`range_digest`], for any view. Also returns the earliest deadline of the keys, or else the highest time.
pub(super) async fn view_digest(
    source: &ReadSource,
    view: &PinnedView,
    time: &ReadTime,
    range: &KeyRange,
    filter: Option<PlacedRange>,
    keys_max: u64,
) -> Result<(RangeDigest, u64), Stopped> {
    let mut earliest_ms = u64::MAX;
    let end = (!range.end.is_empty()).then_some(&range.end[..]);
    let (mut content, mut start) = (RangeDigest::default(), range.start.to_vec());
    loop {
        let slots = view.scan(&start, end, DIGEST_CHUNK_KEYS).await.map_err(|error| index_failure(&error))?;
        for (key, slot) in slots.iter().filter(|(key, _)| filter.is_none_or(|part| part.contains_key(key))) {
            if time.is_live(key, slot.deadline).map_err(Stopped::Postponed)? {
                content.add(key, slot.version.0);
                if !slot.deadline.is_none() {
                    earliest_ms = earliest_ms.min(slot.deadline.at_ms);
                }
            }
        }
        match slots.last() {
            Some((last, _)) if slots.len() == DIGEST_CHUNK_KEYS && content.keys <= keys_max => {
                start = [&last[..], b"\0"].concat();
            }
            _ => return Ok((content, earliest_ms)),
        }
        source.runtime.pause().await;
    }
}
