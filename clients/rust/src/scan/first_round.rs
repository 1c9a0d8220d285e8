//! Starts a scan that must show one point in time. It reads one page of every shard, with proofs; see
//! [`krita_proto::marks`]. Pages that are not proved, or not enough, are discarded before the caller sees any item.
//! A range whose last scan was long goes straight to a snapshot.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::try_join_all;
use krita_proto::error::ErrorCode;
use krita_proto::marks::ATTEMPTS_MAX;
use krita_proto::queue_keys::QueueKey;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::{self, SnapshotCoverage};

use super::{Selection, add_page, page_of, parts_of};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::protocol::merge::{Fetch, Merge, Merged};
use crate::protocol::parts::page_in;
use crate::snapshot::PinnedViews;
use crate::types::Consistency;

/// How the scan continues.
pub(super) enum Outcome {
    /// These are all the items that the caller needs. The merge has their versions.
    Proved(Merge, VecDeque<v1::ScanItem>),
    /// The scan reads this snapshot from its start.
    Snapshot(Arc<PinnedViews>),
    /// A scan with [`Consistency::Available`] has fallen back. It keeps its first pages, if one of them is stale.
    Stale(Option<Merge>),
}

pub(super) async fn run(cluster: Arc<Cluster>, selection: Selection) -> Result<Outcome> {
    // If this snapshot fails, an attempt may still be allowed to fall back to stale pages.
    if cluster.take_long(&selection.options)
        && let Ok(pinned) =
            PinnedViews::take(cluster.clone(), selection.options.clone(), SnapshotCoverage::Range).await
    {
        return Ok(Outcome::Snapshot(pinned));
    }
    for _ in 0..ATTEMPTS_MAX {
        let ring = selection.ring(&cluster).await?;
        let (shards, ranges): (Vec<_>, Vec<_>) = ring.parts(selection.positions(ring.placement())).unzip();
        let mut proofs = cluster.begin_attempt(shards.into_iter().map(ShardNumber));
        let mut merge = Merge::of_parts(ranges, &selection.options.start);
        let fetches = merge.fetches();
        let request = |Fetch { shard: part, start }: &Fetch| {
            let page = v1::Scan { prove: true, ..selection.page(start.clone(), fetches.len()) };
            page_in(merge.hash_range(*part), ring.slice_count(), &page)
        };
        let parts = parts_of(&cluster, fetches.iter().map(request).collect(), selection.options.timeout);
        let responses = cluster.start_parts(parts, selection.keys_max(fetches.len()));
        let pages = responses.into_iter().map(|response| async move { page_of(response.await) });
        let pages = match try_join_all(pages).await {
            Err(error) if error.code() == ErrorCode::RangeMoved => continue,
            pages => pages?,
        };
        let is_stale = pages.iter().any(|page| page.stale);
        for (fetch, page) in fetches.iter().zip(pages) {
            proofs.observe(page.proof);
            add_page(&mut merge, fetch.shard, page)?;
        }
        let is_proved = cluster.is_proved(&proofs);
        if is_stale {
            return Ok(Outcome::Stale(Some(merge)));
        }
        let Some(items) = all_items(&mut merge, &selection) else { break };
        if is_proved {
            return Ok(Outcome::Proved(merge, items));
        }
    }
    let may_be_stale = selection.options.consistency == Consistency::Available;
    match PinnedViews::take(cluster, selection.options, SnapshotCoverage::Range).await {
        Err(Error::Unavailable(_)) if may_be_stale => Ok(Outcome::Stale(None)),
        pinned => pinned.map(Outcome::Snapshot),
    }
}

/// Returns the items up to the limit or the end of the range, or `None` if that needs another page.
fn all_items(merge: &mut Merge, selection: &Selection) -> Option<VecDeque<v1::ScanItem>> {
    let mut items = VecDeque::new();
    while selection.options.limit.is_none_or(|limit| (items.len() as u64) < limit) {
        match merge.next_item() {
            Merged::Item(item) if selection.skips_queues && QueueKey::parse(&item.key).is_some() => {}
            Merged::Item(item) => items.push_back(item),
            Merged::End => break,
            Merged::Waiting => return None,
        }
    }
    Some(items)
}
