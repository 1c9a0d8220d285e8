//! Snapshots for gRPC and REST. A client names a snapshot by a [`token`], which every node can decode.
//!
//! The node sends the requests that a native client would send, as the caller. Permissions, limits and expiry are
//! therefore those of a native snapshot. Each request names the view that it reads, so a split does not affect it.

mod token;

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::keys::successor;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::routing::{BATCH_OPERATIONS_MAX, TIMEOUT_MS_MAX, VALUE_BYTES_MAX};
use krita_proto::sharding::{ShardNumber, SliceNumber};
use krita_proto::v1;

pub use self::token::TOKEN_CHARS_MAX;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_metadata::identity::ClusterId;
use krita_node_request::access::Caller;
use krita_node_request::range::query::key_range;
use krita_node_request::validated::check_key;

use crate::chain::Scope;
use crate::deadline::Deadline;
use crate::gateway::Gateway;

/// The maximum number of shard requests in flight while reading keys from a snapshot.
const REQUESTS_AT_ONCE: usize = 16;

/// The same while closing a snapshot. Releases are small, and those for one node share a bundle.
const RELEASES_AT_ONCE: usize = 4_096;

/// A snapshot, as decoded from its token. It may already have expired or been closed.
pub struct Snapshot {
    scan_id: u64,
    range: KeyRange,
    slice_count: u32,
    /// The placement when the snapshot was taken. The cluster may have turned on hash tags since then.
    placement: KeyPlacement,
    /// The views in ring order. They cover exactly the ring, or the position of the hash tag that `range` is inside.
    views: Vec<View>,
    kind: SnapshotKind,
}

/// Who has opened a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SnapshotKind {
    /// The client, which also closes it.
    Explicit,
    /// The first page of a loop. The last page closes it.
    Automatic,
}

/// The view that one shard has pinned.
#[derive(Clone, Copy)]
struct View {
    shard: ShardNumber,
    hash_range: HashRange,
    applied_index: u64,
    /// 0 if the view is missing, because the shard was unavailable.
    held_by: u32,
}

/// Opens a snapshot, and returns its token. `limit` is the time limit of the transport.
pub async fn open(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::SnapshotOpen,
    limit: Option<Duration>,
) -> Result<v1::SnapshotOpenReply, Failure> {
    let range = key_range(&request.start, &request.end, &request.prefix)?;
    let (cluster, slice_count) = (cluster_id(gateway)?, gateway.slice_count()?);
    let coverage = match (request.complete, request.for_keys) {
        (true, _) => v1::SnapshotCoverage::Range,
        (false, true) => v1::SnapshotCoverage::Keys,
        (false, false) => v1::SnapshotCoverage::Available,
    };
    let open = v1::Moment {
        // Choose a random coordinator, because any shard can coordinate a snapshot.
        shard: SliceNumber::at(gateway.runtime().random_u64(), slice_count).0,
        start: range.start.clone(),
        end: range.end.clone(),
        timeout_ms: request.timeout_ms,
        coverage: coverage.into(),
    };
    let reply = gateway.execute_within(caller, &open, limit).await?;
    let snapshot = token::encode(cluster, range, &reply, slice_count, SnapshotKind::Explicit);
    let missing = reply.parts.iter().filter(|part| part.held_by == 0);
    let missing_shards = missing.map(|part| part.shard_number).collect();
    Ok(v1::SnapshotOpenReply { snapshot, ttl_ms: reply.life_ms, version: reply.version, missing_shards })
}

/// Returns the token of the snapshot that a page of `query` has opened.
pub fn automatic_token(
    gateway: &Gateway,
    query: &v1::Query,
    opened: &v1::MomentReply,
) -> Result<String, Failure> {
    let range = key_range(&query.start, &query.end, &query.prefix)?;
    Ok(token::encode(cluster_id(gateway)?, range, opened, gateway.slice_count()?, SnapshotKind::Automatic))
}

impl Snapshot {
    /// Decodes a token.
    ///
    /// # Errors
    /// The token is malformed or belongs to another cluster, or the node does not serve yet.
    pub fn from_token(gateway: &Gateway, text: &str) -> Result<Self, Failure> {
        token::decode(text, cluster_id(gateway)?, gateway.slice_count()?)
    }

    /// Reads keys, and returns one result for each. The first error fails the call.
    pub async fn get(
        &self,
        gateway: &Gateway,
        caller: &Caller,
        keys: &[Bytes],
        deadline: Deadline,
    ) -> Result<Vec<v1::OperationResult>, Failure> {
        let meter =
            gateway.meter(caller, if keys.len() == 1 { FrameKind::Get } else { FrameKind::Batch }, keys);
        meter.observe(self.read_all(gateway, caller, keys, deadline).await)
    }

    async fn read_all(
        &self,
        gateway: &Gateway,
        caller: &Caller,
        keys: &[Bytes],
        deadline: Deadline,
    ) -> Result<Vec<v1::OperationResult>, Failure> {
        self.check_keys(keys)?;
        let reads = keys.iter().map(|key| self.read(gateway, caller, key, deadline));
        let mut reads = stream::iter(reads).buffered(REQUESTS_AT_ONCE);
        let (mut results, mut value_bytes) = (Vec::new(), 0);
        while let Some(result) = reads.next().await.transpose()? {
            value_bytes += result.value.len();
            if value_bytes > VALUE_BYTES_MAX {
                return Err(Failure::invalid(format!(
                    "the values of one response must be at most {VALUE_BYTES_MAX} bytes: read fewer keys"
                )));
            }
            results.push(result);
        }
        Ok(results)
    }

    /// The part of `range` that the snapshot covers. It may be empty.
    fn narrow(&self, range: &KeyRange) -> KeyRange {
        self.range.intersection(range).unwrap_or_else(|| {
            let at = (&self.range.start).max(&range.start);
            KeyRange { start: at.clone(), end: at.clone() }
        })
    }

    /// Makes a query read this snapshot, and narrows its range to the snapshot's.
    pub fn bind(&self, query: v1::Query) -> v1::Query {
        let KeyRange { start, end } =
            self.narrow(&KeyRange { start: query.start.clone(), end: query.end.clone() });
        let parts = self.views.iter().map(|view| v1::SnapshotPart {
            hash_range: Some(view.hash_range.to_wire()),
            shard_number: view.shard.0,
            applied_index: view.applied_index,
            held_by: view.held_by,
        });
        let (scan_id, hash_tags) = (self.scan_id, self.placement.uses_tags());
        let snapshot = v1::MomentReply { scan_id, hash_tags, parts: parts.collect(), ..Default::default() };
        // Only the node that holds a view can serve it, so there is no other replica to fall back to.
        let consistency = v1::Consistency::Linearizable as i32;
        // A count is not one of the loop's pages, so its end must not close the snapshot.
        let auto_snapshot = self.kind == SnapshotKind::Automatic && query.output() != v1::QueryOutput::Count;
        v1::Query { start, end, consistency, auto_snapshot, snapshot: Some(snapshot), ..query }
    }

    /// Releases the views. A view that cannot be reached expires by itself.
    pub async fn close(&self, gateway: &Gateway, caller: &Caller, deadline: Deadline) {
        let meter = gateway.meter(caller, FrameKind::Moment, []);
        let releases = self.views.iter().filter(|view| view.held_by != 0).map(|view| async move {
            let request = v1::Scan { release: true, ..self.request(view, view.hash_range) };
            gateway
                .execute_part(caller, &request, Some(deadline.left(gateway.runtime())?), Scope::FanOut)
                .await
        });
        let mut releases = stream::iter(releases).buffer_unordered(RELEASES_AT_ONCE);
        while releases.next().await.is_some() {}
        meter.set_error(None);
    }

    fn check_keys(&self, keys: &[Bytes]) -> Result<(), Failure> {
        if !(1..=BATCH_OPERATIONS_MAX).contains(&keys.len()) {
            return Err(Failure::invalid(format!("a read must have 1 to {BATCH_OPERATIONS_MAX} keys")));
        }
        keys.iter().try_for_each(|key| check_key(key))?;
        keys.iter().all(|key| self.range.contains(key)).ok_or_else(Failure::outside_snapshot)
    }

    async fn read(
        &self,
        gateway: &Gateway,
        caller: &Caller,
        key: &Bytes,
        deadline: Deadline,
    ) -> Result<v1::OperationResult, Failure> {
        let position = HashRange::at(self.placement.position(key));
        let view = self.view_at(position.first())?;
        let request = v1::Scan {
            start: key.clone(),
            end: successor(key),
            items_max: 1,
            keep: true,
            ..self.request(view, position)
        };
        let mut page = gateway
            .execute_part(caller, &request, Some(deadline.left(gateway.runtime())?), Scope::Part)
            .await?;
        if !page.held {
            return Err(Failure::new(
                ErrorCode::SnapshotEnded,
                "the snapshot has expired on one of the shards",
            ));
        }
        Ok(page.items.pop().map_or_else(v1::OperationResult::default, |item| v1::OperationResult {
            version: item.version,
            existed: true,
            value: item.value,
            deadline: item.deadline,
        }))
    }

    /// The view that has a position of the ring.
    fn view_at(&self, position: u64) -> Result<&View, Failure> {
        let view = self.views.get(self.views.partition_point(|view| view.hash_range.last() < position));
        match view.filter(|view| view.hash_range.contains(position)) {
            None => Err(Failure::outside_snapshot()),
            Some(view) if view.held_by == 0 => Err(Failure::missing_from_snapshot(view.shard)),
            Some(view) => Ok(view),
        }
    }

    /// Returns the request for a part of a view. The caller's deadline limits its duration.
    fn request(&self, view: &View, part: HashRange) -> v1::Scan {
        v1::Scan {
            shard: SliceNumber::at(part.first(), self.slice_count).0,
            hash_range: Some(part.to_wire()),
            scan_id: self.scan_id,
            applied_index: view.applied_index,
            held_by: view.held_by,
            of_moment: true,
            timeout_ms: TIMEOUT_MS_MAX,
            ..v1::Scan::default()
        }
    }
}

fn cluster_id(gateway: &Gateway) -> Result<ClusterId, Failure> {
    Ok(gateway.cluster()?.record.cluster_id)
}
