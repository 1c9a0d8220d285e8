//! Reads one page of a watch's initial state. No view is pinned: the watch delivers the changes made during the scan.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use krita_node_base::failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::merge::{Fetch, Merge, MergeOptions, Merged};
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;

use super::Interrupt;
use super::buffer::PageLimit;
use super::range::WatchRange;

/// The memory for the shards' pages, and how many of them are fetched at once.
const BYTES_MAX: usize = 4 << 20;
const FETCHES_MAX: usize = 8;

/// Scans the shards with the node's own permissions.
pub(crate) trait ShardScanner {
    /// Which shard owns which hash range, as far as the core knows.
    fn ring(&self) -> Arc<ShardRing>;

    /// Executes the request once, on the shard's leader.
    async fn scan(&self, request: v1::Scan) -> Result<v1::ScanReply, Failure>;
}

/// Which keys a watcher wants next.
pub(super) struct ScanRequest<'a> {
    pub(super) range: &'a WatchRange,
    pub(super) next_key: &'a Bytes,
    pub(super) limit: PageLimit,
    /// The timeout of each shard's page.
    pub(super) timeout_ms: u32,
}

/// One page of the initial state, in key order.
pub(super) struct ScanPage {
    pub(super) items: Vec<v1::ScanItem>,
    /// The first key of the next page. `None`: this is the last page.
    pub(super) next_key: Option<Bytes>,
}

pub(super) async fn page(
    scanner: &impl ShardScanner,
    request: ScanRequest<'_>,
) -> Result<ScanPage, Interrupt> {
    let (ScanRequest { range, next_key, limit, timeout_ms }, ring) = (request, scanner.ring());
    let positions = range.position(ring.placement()).map_or(HashRange::ALL, HashRange::at);
    let parts: Vec<_> = ring.parts(positions).collect();
    // Clamp the key to the range: the key comes from the client's cursor, and only the range has been authorized.
    let start = next_key.max(&range.start).clone();
    if !range.contains(&start) {
        return Ok(ScanPage { items: Vec::new(), next_key: None });
    }
    let options =
        MergeOptions { start, bytes_max: BYTES_MAX, limit: limit.changes_max + 1, ..Default::default() };
    let (mut merge, mut fetches) =
        (Merge::of_parts(parts.iter().map(|(_, part)| *part), &options), FuturesUnordered::new());
    let (mut items, mut bytes) = (Vec::new(), 0);
    loop {
        match merge.next_item() {
            Merged::End => return Ok(ScanPage { items, next_key: None }),
            Merged::Item(item) => {
                bytes += item.key.len() + item.value.len();
                if !items.is_empty() && (items.len() >= limit.changes_max || bytes > limit.bytes_max) {
                    return Ok(ScanPage { items, next_key: Some(item.key) });
                }
                items.push(item);
                continue;
            }
            Merged::Waiting => {}
        }
        while fetches.len() < FETCHES_MAX
            && let Some(Fetch { shard: stream, start, .. }) = merge.next_fetch()
        {
            let (shard, part) = parts[stream as usize - 1];
            let scan = v1::Scan {
                shard: SliceNumber::at(part.first(), ring.slice_count()).0,
                hash_range: Some(part.to_wire()),
                start,
                end: range.end.clone(),
                items_max: merge.page_items(),
                timeout_ms,
                ..Default::default()
            };
            fetches
                .push(async move { (stream, scanner.scan(scan).await.map_err(|it| interrupt(shard, it))) });
        }
        let (stream, reply) = fetches.next().await.expect("a waiting merge has requested a page");
        merge.page(stream, reply?).map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
    }
}

/// Converts a shard's failure into an interrupt. The poll retries a paused page with the ring that is current at the
/// retry.
fn interrupt(shard: ShardNumber, failure: Failure) -> Interrupt {
    match failure.is_transient()
        || matches!(failure.code, ErrorCode::DeadlineExceeded | ErrorCode::RangeMoved)
    {
        true => Interrupt::Paused(vec![shard]),
        false => failure.into(),
    }
}
