//! Executes a released client's gets, scans and snapshots on the shards that really have the keys.
//!
//! The translator keeps no state about a snapshot. It finds a view by asking the nodes for the snapshot's id.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use krita_node_api::access::Caller;
use krita_node_api::request::RESUMED;
use krita_node_base::failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::routing::{PAGE_BYTES_MAX, SCAN_ITEMS_DEFAULT, SCAN_ITEMS_MAX};
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;

use super::{is_tagged, part_of};
use crate::executor::Scope;
use crate::gateway::Gateway;

/// How many shards are read at once. Each may return a full page.
const SHARDS_AT_ONCE: usize = 8;

/// How many nodes are asked for a view at once: a shard's usual number of voters.
const NODES_AT_ONCE: usize = 3;

/// The pages of several shards, merged into one.
pub(super) struct MergedPage {
    reply: v1::ScanReply,
    items_max: usize,
    /// If set, a shard may have unread keys above this one. It is empty if they may be anywhere in the range.
    complete_to: Option<Bytes>,
}

/// The key with a hash tag that is the whole range of a scan. A client reads one key of a snapshot that way.
pub(super) fn tagged_key<'a>(ring: &ShardRing, scan: &'a v1::Scan) -> Option<&'a [u8]> {
    let key = &scan.start[..];
    (scan.end.split_last() == Some((&0, key)) && is_tagged(ring, key)).then_some(key)
}

/// Reads or releases one page of a part of the ring that any number of shards own.
pub(super) async fn scan(
    gateway: &Gateway,
    caller: &Caller,
    scan: v1::Scan,
) -> Result<v1::ScanReply, Failure> {
    let ring = gateway.ring()?;
    let part =
        part_of(&ring, &scan).ok_or_else(|| Failure::invalid("a scan must name a part of the ring"))?;
    let read_all = async |part: HashRange, request: v1::Scan| {
        let pages =
            ring.parts(part).map(|(shard, part)| read_shard(gateway, caller, shard, part, request.clone()));
        let pages = stream::iter(pages).buffer_unordered(SHARDS_AT_ONCE);
        pages.try_fold(MergedPage::new(&scan), async |merged, (_, page)| Ok(merged.with(page))).await
    };
    let release = async || {
        let request = v1::Scan { release: true, ..scan.clone() };
        let releases =
            ring.parts(part).map(|(shard, part)| read_shard(gateway, caller, shard, part, request.clone()));
        // A view that is not released expires.
        stream::iter(releases).buffer_unordered(SHARDS_AT_ONCE).for_each(async |_| ()).await;
    };
    if scan.release {
        release().await;
        return Ok(v1::ScanReply::default());
    }
    // The client expects a single key in the part that has the position of the whole key, and in no other part.
    let source = match tagged_key(&ring, &scan).filter(|_| scan.of_moment) {
        Some(key) if part.contains(KeyPlacement::WholeKey.position(key)) => HashRange::at(ring.position(key)),
        Some(_) => {
            return Ok(v1::ScanReply { applied_index: scan.applied_index, held: true, ..Default::default() });
        }
        None => part,
    };
    let applied_index = if scan.applied_index == 0 && !scan.of_moment { 0 } else { RESUMED };
    let mut page = read_all(source, v1::Scan { applied_index, keep: true, ..scan.clone() }).await?.finish();
    if scan.of_moment {
        page.applied_index = scan.applied_index;
    }
    if !page.more && !scan.keep && scan.scan_id != 0 {
        release().await;
    }
    Ok(page)
}

/// Creates a snapshot, and presents it as a single part.
pub(super) async fn snapshot(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::Moment,
) -> Result<v1::MomentReply, Failure> {
    let mut reply = gateway.execute_part(caller, &request, None, Scope::Part).await?;
    let versions =
        reply.applied_index.iter().copied().chain(reply.parts.iter().map(|part| part.applied_index));
    let whole = v1::SnapshotPart {
        hash_range: Some(HashRange::ALL.to_wire()),
        shard_number: gateway.ring()?.shard_at(0).0,
        applied_index: versions.max().unwrap_or(0),
        held_by: reply.held_by.first().copied().unwrap_or(0),
    };
    reply.parts = vec![whole];
    Ok(reply)
}

/// Executes a query on a snapshot that was presented as a single part.
pub(super) async fn query(
    gateway: &Gateway,
    caller: &Caller,
    mut query: v1::Query,
) -> Result<v1::QueryReply, Failure> {
    let (ring, mut snapshot) = (gateway.ring()?, query.snapshot.take().unwrap_or_default());
    let probe = v1::Scan {
        // An empty range is readable in a snapshot of any range.
        start: Bytes::from_static(&[0]),
        end: Bytes::from_static(&[0]),
        scan_id: snapshot.scan_id,
        applied_index: RESUMED,
        of_moment: true,
        keep: true,
        timeout_ms: query.timeout_ms,
        ..Default::default()
    };
    let find = async |(shard, part): (ShardNumber, HashRange)| {
        let (held_by, page) = read_shard(gateway, &Caller::Node, shard, part, probe.clone()).await?;
        let hash_range = Some(part.to_wire());
        Ok::<_, Failure>(v1::SnapshotPart {
            hash_range,
            shard_number: shard.0,
            applied_index: page.applied_index,
            held_by,
        })
    };
    snapshot.parts = stream::iter(ring.shards().map(find)).buffered(SHARDS_AT_ONCE).try_collect().await?;
    query.snapshot = Some(snapshot);
    gateway.execute_part(caller, &query, None, Scope::Part).await
}

/// Sends a scan to one shard. For a snapshot, also returns the node that has the view.
async fn read_shard(
    gateway: &Gateway,
    caller: &Caller,
    shard: ShardNumber,
    part: HashRange,
    scan: v1::Scan,
) -> Result<(u32, v1::ScanReply), Failure> {
    let slice = SliceNumber::at(part.first(), gateway.slice_count()?);
    let scan = v1::Scan { shard: slice.0, hash_range: Some(part.to_wire()), ..scan };
    let send = async |held_by: u32| match gateway
        .execute_part(caller, &v1::Scan { held_by, ..scan.clone() }, None, Scope::Part)
        .await
    {
        Ok(page) => Ok((held_by, page)),
        Err(failure) if failure.code == ErrorCode::RangeMoved => Err(Failure::unavailable(failure.message)),
        Err(failure) => Err(Failure { hint: None, ..failure }),
    };
    if !scan.of_moment {
        return send(0).await;
    }
    let cluster = gateway.management().cluster().ok_or_else(|| gateway.backend().not_serving())?;
    let mut nodes = cluster.voting_nodes(shard);
    // A view stays where it was pinned, also when its range or its replica moves. An unreleased one expires.
    if !scan.release {
        let others: Vec<u32> = cluster.members().map(|member| member.number).collect();
        nodes.extend(others.into_iter().filter(|node| !cluster.voting_nodes(shard).contains(node)));
    }
    let mut replies = stream::iter(nodes).map(send).buffer_unordered(NODES_AT_ONCE);
    let mut outcome = Err(Failure::new(ErrorCode::SnapshotEnded, "the snapshot has ended; take a new one"));
    while let Some(reply) = replies.next().await {
        match reply {
            Ok(found) if !scan.release => return Ok(found),
            Err(failure) if failure.code == ErrorCode::SnapshotEnded => {}
            Ok(_) | Err(_) => outcome = reply,
        }
    }
    outcome
}

impl MergedPage {
    pub(super) fn new(scan: &v1::Scan) -> Self {
        let items_max = match scan.items_max as usize {
            0 => SCAN_ITEMS_DEFAULT,
            items => items.min(SCAN_ITEMS_MAX),
        };
        Self { reply: v1::ScanReply { held: true, ..Default::default() }, items_max, complete_to: None }
    }

    /// Adds a shard's page, and drops the items that exceed the limits of one page.
    pub(super) fn with(mut self, page: v1::ScanReply) -> Self {
        if page.more {
            self.limit_to(page.items.last().map(|item| item.key.clone()).unwrap_or_default());
        }
        self.reply.applied_index = self.reply.applied_index.max(page.applied_index);
        (self.reply.held, self.reply.stale) = (self.reply.held && page.held, self.reply.stale || page.stale);
        self.reply.items.extend(page.items);
        self.reply.items.sort_by(|one, other| one.key.cmp(&other.key));
        let mut bytes = 0;
        // Only the first item may exceed the limit: a frame has no space for a full page and the largest value.
        let fits = |item: &&v1::ScanItem| {
            let is_first = bytes == 0;
            bytes += item.key.len() + item.value.len();
            is_first || bytes <= PAGE_BYTES_MAX
        };
        let count = self.reply.items.iter().take(self.items_max).take_while(fits).count();
        if count < self.reply.items.len() {
            self.reply.items.truncate(count);
            self.limit_to(self.reply.items[count - 1].key.clone());
        }
        self
    }

    pub(super) fn finish(mut self) -> v1::ScanReply {
        if let Some(last) = &self.complete_to {
            self.reply.items.retain(|item| item.key <= *last);
            self.reply.more = true;
        }
        self.reply
    }

    fn limit_to(&mut self, key: Bytes) {
        self.complete_to = Some(self.complete_to.take().map_or(key.clone(), |last| last.min(key)));
    }
}
