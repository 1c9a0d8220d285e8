//! Translates admin requests and replies for clients of level 1, which assume that shards and slices are the same. The
//! front ends of every core use it.
//!
//! Such a client matches the rows of `ClusterStatus`, which are slices, with the shard numbers in other messages. So
//! each slice appears as a shard that has the replicas of its owner. A command for a data shard is refused unless shard
//! n owns exactly slice n for every n, because the number that the operator saw may otherwise belong to another shard.
//!
//! A slice that several shards share appears as the owner of its first position.

use std::rc::Rc;

use bytes::Bytes;
use krita_node_api::context::MetaView;
use krita_node_api::responder::ReplySink;
use krita_node_base::failure::Failure;
use krita_node_meta::change::real_change;
use krita_node_meta::{META_SHARD, ShardMap};
use krita_proto::frame::FrameKind;
use krita_proto::ordering::SortCold as _;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::node_order::Order;
use prost::Message;

/// How the reply to a request must be changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Adaptation {
    NodeStatus,
    ClusterRead,
    /// The `Verify` request named this slice and was sent to the slice's owner, so the reply must name the slice again.
    Verify {
        slice: SliceNumber,
    },
}

/// Adapts the reply to one request, and passes it on.
pub(super) struct AdaptingSink {
    pub(super) inner: Rc<dyn ReplySink>,
    pub(super) meta: Rc<MetaView>,
    pub(super) adaptation: Adaptation,
}

/// Whether a request or its reply has shard numbers.
#[inline]
pub(super) fn applies_to(kind: FrameKind) -> bool {
    use FrameKind::{ClusterChange, ClusterRead, NodeOrder, NodeStatus, ShardOrder, Verify, VerifyIndex};
    matches!(kind, NodeStatus | ClusterRead | Verify | VerifyIndex | ShardOrder | ClusterChange | NodeOrder)
}

/// Rewrites a request from slice numbers to shard numbers, and returns how its reply must be adapted. A malformed
/// request is left unchanged, for its decoder to reject.
///
/// # Errors
/// The request would act on a data shard, or names a slice that does not exist.
pub(super) fn adapt_request(
    ring: &ShardRing,
    kind: FrameKind,
    body: &mut Bytes,
) -> Result<Option<Adaptation>, Failure> {
    match kind {
        // The ring may change before the reply arrives, so these replies are adapted even if the ring is plain now.
        FrameKind::NodeStatus => Ok(Some(Adaptation::NodeStatus)),
        FrameKind::ClusterRead => Ok(Some(Adaptation::ClusterRead)),
        _ if ring.is_plain() => Ok(None),
        FrameKind::Verify => adapt_verify(ring, body),
        _ if named_shard(kind, body.clone()).is_some_and(|shard| shard != META_SHARD.0) => {
            Err(Failure::invalid(
                "cannot act on a shard for this client: the shards have been split or merged, and the numbers that it \
             shows are those of slices; upgrade kritactl or the client library",
            ))
        }
        _ => Ok(None),
    }
}

/// Replaces the row of each replica by one row for each slice that its shard owns.
///
/// A shard in which no slice starts gets no row, although it has keys or a transfer in progress depends on it. So the
/// voters of such shards are added to the `needed_nodes` of every data shard's leader, which makes `may-stop` err on
/// the safe side.
pub(super) fn adapt_node_status(map: &ShardMap, status: &mut v1::NodeStatusReply) {
    let hidden =
        map.shards().filter(|(number, _)| *number != META_SHARD && slices_of(map.ring(), *number).is_empty());
    let needed: Vec<u32> = hidden.flat_map(|(_, shard)| shard.voters()).map(|voter| voter.node().0).collect();
    status.shards = rows_by_slice(map.ring(), &needed, std::mem::take(&mut status.shards));
}

impl ReplySink for AdaptingSink {
    fn reply(&self, ticket: u64, kind: FrameKind, body: Bytes) {
        let body = match (self.adaptation, kind) {
            (Adaptation::Verify { slice }, FrameKind::Error) => rewrite(body, |error: &mut v1::Error| {
                error.hint.iter_mut().for_each(|hint| hint.shard = slice.0);
            }),
            (Adaptation::NodeStatus | Adaptation::ClusterRead, FrameKind::Error) => body,
            (Adaptation::Verify { slice }, _) => {
                rewrite(body, |reply: &mut v1::VerifyReply| reply.shard = slice.0)
            }
            (Adaptation::NodeStatus, _) => match self.meta.state().as_ref() {
                Some(state) => rewrite(body, |status| adapt_node_status(state.map(), status)),
                None => body,
            },
            (Adaptation::ClusterRead, _) => rewrite(body, |reply: &mut v1::ClusterReadReply| {
                reply.state.iter_mut().for_each(adapt_metadata)
            }),
        };
        self.inner.reply(ticket, kind, body);
    }

    fn is_open(&self) -> bool {
        self.inner.is_open()
    }
}

fn adapt_verify(ring: &ShardRing, body: &mut Bytes) -> Result<Option<Adaptation>, Failure> {
    let verify = v1::Verify::decode(body.clone()).ok().filter(|verify| verify.shard != META_SHARD.0);
    let Some(verify) = verify else { return Ok(None) };
    let (slice, count) = (SliceNumber(verify.shard), ring.slice_count());
    if !slice.exists(count) {
        return Err(Failure::invalid(format!("there is no shard {slice}: shards are numbered 1 to {count}")));
    }
    if ring.shards().any(|(shard, _)| slices_of(ring, shard).is_empty()) {
        return Err(Failure::invalid(
            "cannot verify all shards for this client, which sees only some: upgrade kritactl",
        ));
    }
    let shard = ring.shard_at(slice.range(count).first());
    *body = v1::Verify { shard: shard.0, ..verify }.encode_to_vec().into();
    Ok(Some(Adaptation::Verify { slice }))
}

/// The slices whose first position a shard owns.
fn slices_of(ring: &ShardRing, shard: ShardNumber) -> Vec<u32> {
    let Some(range) = ring.range_of(shard) else { return Vec::new() };
    let starts_inside = |slice: &u32| range.contains(SliceNumber(*slice).range(ring.slice_count()).first());
    range.slices(ring.slice_count()).filter(starts_inside).collect()
}

/// The shard on which a request acts.
fn named_shard(kind: FrameKind, body: Bytes) -> Option<u32> {
    match kind {
        FrameKind::VerifyIndex => Some(v1::VerifyIndex::decode(body).ok()?.shard),
        FrameKind::ShardOrder => Some(v1::ShardOrder::decode(body).ok()?.shard),
        FrameKind::NodeOrder => {
            let Order::Compact(compact) = v1::NodeOrder::decode(body).ok()?.order? else { return None };
            compact.shard
        }
        FrameKind::ClusterChange => changed_shard(v1::ClusterChange::decode(body).ok()?.change?),
        _ => None,
    }
}

fn changed_shard(change: Change) -> Option<u32> {
    match change {
        Change::Move(v1::ClusterMove { shard, .. })
        | Change::Lead(v1::ClusterLead { shard, .. })
        | Change::Split(v1::ClusterSplit { shard, .. })
        | Change::Merge(v1::ClusterMerge { shard, .. }) => Some(shard),
        Change::Trial(trial) => changed_shard(real_change(trial.change?)),
        _ => None,
    }
}

/// Expands each replica's row into one row per slice. The nodes in `needed` are added to `needed_nodes` in the row of
/// every data shard's leader.
fn rows_by_slice(ring: &ShardRing, needed: &[u32], replicas: Vec<v1::ShardStatus>) -> Vec<v1::ShardStatus> {
    let mut rows = Vec::new();
    for mut replica in replicas {
        if replica.shard == META_SHARD.0 {
            rows.push(replica);
            continue;
        }
        let slices = slices_of(ring, ShardNumber(replica.shard));
        let is_leader = replica.copies_wanted > 0;
        if is_leader && !needed.is_empty() {
            replica.needed_nodes.extend(needed);
            replica.needed_nodes.sort_unstable();
            replica.needed_nodes.dedup();
        }
        replica.keys /= slices.len().max(1) as u64;
        rows.extend(slices.into_iter().map(|slice| v1::ShardStatus { shard: slice, ..replica.clone() }));
    }
    rows.sort_cold_by_key(|row| row.shard);
    rows
}

/// Rewrites the metadata's list of shards to have one entry per slice. It uses the ring in that metadata, which may be
/// newer than this node's ring.
fn adapt_metadata(state: &mut v1::MetaSnapshot) {
    let data_shards = (0..).zip(&state.shards).skip(1);
    let owners = data_shards.filter(|(_, shard)| !shard.owns_nothing && !shard.replica_ids.is_empty());
    let starts = owners.map(|(number, shard)| (shard.arc_start, ShardNumber(number))).collect();
    let count =
        if state.slice_count == 0 { state.shards.len().saturating_sub(1) as u32 } else { state.slice_count };
    // There is no ring if the shards were not requested.
    let Some(ring) = ShardRing::new(count, starts) else { return };
    let of_slice = |slice: SliceNumber| {
        let arc_start = slice.range(count).first();
        v1::MetaShard { arc_start, ..state.shards[ring.shard_at(arc_start).0 as usize].clone() }
    };
    let slices: Vec<v1::MetaShard> = SliceNumber::all(count).map(of_slice).collect();
    state.shards.truncate(1);
    state.shards.extend(slices);
}

/// Decodes a reply, applies `change`, and encodes it again. A reply that cannot be decoded is passed on unchanged, for
/// the client to reject.
fn rewrite<M: Message + Default>(body: Bytes, change: impl FnOnce(&mut M)) -> Bytes {
    let Ok(mut message) = M::decode(body.clone()) else { return body };
    change(&mut message);
    message.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use krita_node_api::access::testing::encode;
    use krita_node_meta::testing::{formed, resharding_state, split_at};
    use krita_proto::frame::FrameMessage;

    use super::*;

    /// Shard 7 owns the slices 1 to 3, and shard 2 owns slice 4.
    fn ring() -> ShardRing {
        ShardRing::new(4, vec![(0, ShardNumber(7)), (3 << 62, ShardNumber(2))]).unwrap()
    }

    fn is_refused<M: FrameMessage>(ring: &ShardRing, request: &M) -> bool {
        assert!(applies_to(M::KIND));
        adapt_request(ring, M::KIND, &mut encode(request)).is_err()
    }

    fn leader(shard: u32, needed_nodes: &[u32]) -> v1::ShardStatus {
        let needed_nodes = needed_nodes.to_vec();
        v1::ShardStatus { shard, term: shard.into(), copies_wanted: 3, needed_nodes, ..Default::default() }
    }

    #[test]
    fn old_clients_command_for_a_data_shard_is_refused_if_shards_differ_from_slices() {
        let change = |change| v1::ClusterChange { change: Some(change), timeout_ms: 0, id: None };
        for (ring, shard, expected) in
            [(ring(), 2, true), (ring(), 0, false), (ShardRing::plain(4), 2, false)]
        {
            let lead = v1::ClusterLead { shard, node: 1 };
            let trial = v1::ClusterTrial { change: Some(v1::cluster_trial::Change::Lead(lead)) };
            let compact = Order::Compact(v1::NodeCompact { start: true, shard: Some(shard) });
            let refused = [
                is_refused(&ring, &change(Change::Move(v1::ClusterMove { shard, from_node: 1, to_node: 2 }))),
                is_refused(&ring, &change(Change::Lead(lead))),
                is_refused(&ring, &change(Change::Trial(trial))),
                is_refused(&ring, &v1::ShardOrder { shard, ..Default::default() }),
                is_refused(&ring, &v1::NodeOrder { order: Some(compact) }),
            ];
            assert_eq!(refused, [expected; 5], "shard {shard}");
            assert!(!is_refused(&ring, &change(Change::Drain(2))));
        }
    }

    #[test]
    fn verify_goes_to_the_owner_of_the_slice() {
        let mut body = encode(&v1::Verify { shard: 2, timeout_ms: 9 });
        let adaptation = adapt_request(&ring(), FrameKind::Verify, &mut body).unwrap();
        assert_eq!(adaptation, Some(Adaptation::Verify { slice: SliceNumber(2) }));
        assert_eq!(v1::Verify::decode(body), Ok(v1::Verify { shard: 7, timeout_ms: 9 }));
        assert!(is_refused(&ring(), &v1::Verify { shard: 7, timeout_ms: 0 }));
    }

    #[test]
    fn status_row_of_each_slice_is_copied_from_the_shard_that_owns_it() {
        let rows = rows_by_slice(&ring(), &[], [0, 2, 3, 7].map(|shard| leader(shard, &[])).to_vec());
        let rows: Vec<_> = rows.iter().map(|row| (row.shard, row.term)).collect();
        assert_eq!(rows, [(0, 0), (1, 7), (2, 7), (3, 7), (4, 2)]);
    }

    #[test]
    fn needed_nodes_of_leaders_include_the_voters_of_shards_without_a_range() {
        let mut state = resharding_state(formed(3, 2, 3));
        split_at(&mut state, 1, 1 << 62, 3).unwrap();
        let shards = vec![leader(0, &[]), leader(1, &[1]), leader(3, &[3])];
        let mut status = v1::NodeStatusReply { shards, ..Default::default() };
        adapt_node_status(state.map(), &mut status);
        let needed: Vec<_> = status.shards.into_iter().map(|row| (row.shard, row.needed_nodes)).collect();
        assert_eq!(needed, [(0, vec![]), (1, vec![1, 3])]);
    }

    #[test]
    fn metadata_has_an_entry_for_each_slice() {
        let shard = |id, arc_start| v1::MetaShard { replica_ids: vec![id], arc_start, ..Default::default() };
        let empty = v1::MetaShard { owns_nothing: true, ..shard(4, 0) };
        let shards = vec![shard(0, 0), v1::MetaShard::default(), shard(2, 3 << 62), shard(3, 0), empty];
        let mut state = v1::MetaSnapshot { shards, slice_count: 4, ..Default::default() };
        adapt_metadata(&mut state);
        assert_eq!(
            state.shards.iter().map(|shard| shard.replica_ids[0]).collect::<Vec<_>>(),
            [0, 3, 3, 3, 2]
        );
    }
}
