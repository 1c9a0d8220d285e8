//! Reads one page of a watch's initial state. No view is pinned: the watch delivers the changes made during the scan.
//!
//! The shards are read in rounds, so that the requests to a node share a bundle. Each gets an equal share of the
//! memory. If an item exceeds that share, or the cluster has no bundles, only a few shards are read at a time.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::merge::{Fetch, Merge, MergeOptions, Merged};
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;

use super::Interrupt;
use super::buffer::PageLimit;
use super::range::WatchRange;

/// The memory for the shards' pages, and how many of them are fetched at once if their size is not limited.
const BYTES_MAX: usize = 4 << 20;
const FETCHES_MAX: usize = 8;

/// Scans the shards with the node's own permissions.
pub trait ShardScanner {
    /// Which shard owns which hash range, as far as the core knows.
    fn ring(&self) -> Arc<ShardRing>;

    /// Executes the request once, on the shard's leader. Requests that start together share a bundle per node.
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
    let mut in_rounds = parts.len() > FETCHES_MAX;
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
        let (due, items_max, bytes_max) = if in_rounds {
            let due = if fetches.is_empty() { merge.all_fetches() } else { Vec::new() };
            // Keys are hashed, so a shard very rarely has more of the page's keys than this.
            let items_max = (2 * options.limit / parts.len() + 8).min(options.limit);
            (due, items_max as u32, (BYTES_MAX / parts.len()) as u32)
        } else {
            let free = FETCHES_MAX.saturating_sub(fetches.len());
            let due: Vec<Fetch> = std::iter::from_fn(|| merge.next_fetch()).take(free).collect();
            (due, merge.page_items(), 0)
        };
        for Fetch { shard: stream, start } in due {
            let (shard, part) = parts[stream as usize - 1];
            let scan = v1::Scan {
                shard: SliceNumber::at(part.first(), ring.slice_count()).0,
                hash_range: Some(part.to_wire()),
                start,
                end: range.end.clone(),
                items_max,
                bytes_max,
                timeout_ms,
                ..Default::default()
            };
            fetches
                .push(async move { (stream, scanner.scan(scan).await.map_err(|it| interrupt(shard, it))) });
        }
        let (stream, reply) = fetches.next().await.expect("a waiting merge has requested a page");
        let reply = reply?;
        if reply.items.is_empty() && reply.more {
            in_rounds = false;
        }
        merge.page(stream, reply).map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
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

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use futures_util::FutureExt as _;

    use super::super::range::tests::prefix;
    use super::*;

    const SHARD_COUNT: usize = 64;

    /// Shards that respond at once, and record the byte limit of each request.
    struct Shards {
        values: BTreeMap<Bytes, Bytes>,
        limits: RefCell<Vec<usize>>,
    }

    impl ShardScanner for Shards {
        fn ring(&self) -> Arc<ShardRing> {
            Arc::new(ShardRing::plain(SHARD_COUNT as u32))
        }

        async fn scan(&self, scan: v1::Scan) -> Result<v1::ScanReply, Failure> {
            self.limits.borrow_mut().push(scan.bytes_max as usize);
            let (ring, part) = (self.ring(), HashRange::from_wire(&scan.hash_range.unwrap()).unwrap());
            let (mut reply, mut bytes) = (v1::ScanReply::default(), 0);
            for (key, value) in self.values.range(scan.start.clone()..) {
                if !part.contains(ring.position(key)) {
                    continue;
                }
                bytes += (key.len() + value.len()) as u32;
                if reply.items.len() == scan.items_max as usize || (1..bytes).contains(&scan.bytes_max) {
                    reply.more = true;
                    break;
                }
                reply.items.push(v1::ScanItem {
                    key: key.clone(),
                    value: value.clone(),
                    ..Default::default()
                });
            }
            Ok(reply)
        }
    }

    /// Checks the first page of 1,000 keys, one of which has a value of this size. Returns the requests' byte limits.
    fn limits_of_first_page(value_bytes: usize) -> Vec<usize> {
        let key = |number: usize| Bytes::from(format!("k/{number:04}"));
        let mut values: BTreeMap<Bytes, Bytes> =
            (0..1_000).map(|number| (key(number), Bytes::new())).collect();
        values.insert(key(50), vec![0; value_bytes].into());
        let (shards, range) = (Shards { values, limits: RefCell::default() }, prefix("k/"));
        let limit = PageLimit { changes_max: 100, bytes_max: BYTES_MAX };
        let request = ScanRequest { range: &range, next_key: &range.start, limit, timeout_ms: 1 };
        let Some(Ok(first)) = page(&shards, request).now_or_never() else { panic!("the scan has failed") };
        assert!(first.items.into_iter().map(|item| item.key).eq((0..100).map(key)));
        assert_eq!(first.next_key, Some(key(100)));
        shards.limits.take()
    }

    #[test]
    fn page_takes_one_round_in_which_the_shards_share_the_memory() {
        assert_eq!(limits_of_first_page(1), [BYTES_MAX / SHARD_COUNT; SHARD_COUNT]);
    }

    #[test]
    fn item_that_exceeds_its_share_is_read_without_a_byte_limit() {
        assert!(limits_of_first_page(BYTES_MAX / SHARD_COUNT).contains(&0));
    }
}
