//! The token of a snapshot. It contains all that a node needs to read the snapshot, so no node keeps state for an HTTP
//! client.
//!
//! The token is base64url of a version byte, a CRC-32 and a protobuf message. It is not signed, because it grants
//! nothing: each read is authorized by the caller's own permissions.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_metadata::identity::ClusterId;
use krita_node_request::range::count_cursor;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use prost::Message as _;

use super::{Snapshot, SnapshotKind, View};

const VERSION: u8 = 1;

/// The longest token that is decoded, in characters.
pub const TOKEN_CHARS_MAX: usize = 256 * 1024;

/// The contents of a token. Each list has one entry per view, in ring order. The lists are packed, because tokens
/// appear in URLs.
#[derive(Clone, PartialEq, prost::Message)]
struct Fields {
    #[prost(bytes = "bytes", tag = "1")]
    cluster_id: Bytes,
    #[prost(fixed64, tag = "2")]
    scan_id: u64,
    #[prost(bytes = "bytes", tag = "3")]
    start: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    end: Bytes,
    #[prost(fixed64, repeated, tag = "5")]
    first_positions: Vec<u64>,
    #[prost(uint32, repeated, tag = "6")]
    shards: Vec<u32>,
    #[prost(uint64, repeated, tag = "7")]
    applied_indexes: Vec<u64>,
    #[prost(uint32, repeated, tag = "8")]
    holders: Vec<u32>,
    /// The only view has only its first position, which is that of a hash tag.
    #[prost(bool, tag = "9")]
    is_one_position: bool,
    /// The snapshot's keys are placed by their hash tags.
    #[prost(bool, tag = "10")]
    hash_tags: bool,
    /// An automatic snapshot, which any loop may need, in a form that fits in a URL for far more shards. It replaces
    /// all fields but the cluster and the range. Explicit snapshots keep the form that a node of 0.4.0 reads.
    #[prost(bytes = "bytes", tag = "11")]
    automatic: Bytes,
}

/// Encodes the token for a snapshot of `range`, from the `reply` that opened the snapshot.
pub(super) fn encode(
    cluster: ClusterId,
    range: KeyRange,
    reply: &v1::MomentReply,
    slice_count: u32,
    kind: SnapshotKind,
) -> String {
    let (cluster_id, KeyRange { start, end }) = (Bytes::copy_from_slice(&cluster.0), range);
    let mut fields = Fields { cluster_id, start, end, ..Fields::default() };
    match kind {
        SnapshotKind::Explicit => describe(&mut fields, reply, slice_count),
        SnapshotKind::Automatic => fields.automatic = count_cursor::pack(reply).into(),
    }
    seal(&fields)
}

/// Adds the snapshot and its views to the fields.
fn describe(fields: &mut Fields, reply: &v1::MomentReply, slice_count: u32) {
    (fields.scan_id, fields.hash_tags) = (reply.scan_id, reply.hash_tags);
    if reply.parts.is_empty() {
        (fields.shards, fields.first_positions) =
            ShardRing::plain(slice_count).shards().map(|(shard, range)| (shard.0, range.first())).unzip();
        fields.applied_indexes.clone_from(&reply.applied_index);
        fields.holders.clone_from(&reply.held_by);
    }
    for part in &reply.parts {
        fields.first_positions.extend(part.hash_range.as_ref().map(|range| range.first));
        fields.shards.push(part.shard_number);
        fields.applied_indexes.push(part.applied_index);
        fields.holders.push(part.held_by);
    }
    fields.is_one_position =
        matches!(&reply.parts[..], [only] if only.hash_range.is_some_and(|range| range.first == range.last));
}

fn seal(fields: &Fields) -> String {
    let message = fields.encode_to_vec();
    let checksum = crc32fast::hash(&message).to_le_bytes();
    URL_SAFE_NO_PAD.encode([&[VERSION][..], &checksum[..], &message[..]].concat())
}

/// The snapshot that a token names.
///
/// # Errors
/// The token is malformed, or was issued by another cluster.
pub(super) fn decode(token: &str, cluster: ClusterId, slice_count: u32) -> Result<Snapshot, Failure> {
    let malformed = || {
        Failure::invalid(
            "invalid snapshot token: pass it exactly as it was returned when the snapshot was opened",
        )
    };
    let mut fields = unseal(token).ok_or_else(malformed)?;
    if fields.cluster_id[..] != cluster.0[..] {
        return Err(Failure::invalid(
            "the snapshot token belongs to another cluster: open a snapshot on this one",
        ));
    }
    let kind = if fields.automatic.is_empty() { SnapshotKind::Explicit } else { SnapshotKind::Automatic };
    if kind == SnapshotKind::Automatic {
        let reply = count_cursor::unpack(&fields.automatic).ok_or_else(malformed)?;
        describe(&mut fields, &reply, slice_count);
    }
    let views = views(&fields, slice_count).ok_or_else(malformed)?;
    let range = KeyRange { start: fields.start, end: fields.end };
    let placement = KeyPlacement::from_wire(fields.hash_tags);
    Ok(Snapshot { scan_id: fields.scan_id, range, slice_count, placement, views, kind })
}

fn unseal(token: &str) -> Option<Fields> {
    let token = Some(token).filter(|token| token.len() <= TOKEN_CHARS_MAX)?;
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let (checksum, message) = bytes.strip_prefix(&[VERSION])?.split_first_chunk::<4>()?;
    (crc32fast::hash(message).to_le_bytes() == *checksum).then(|| Fields::decode(message).ok())?
}

/// Decodes the views. Returns `None` unless they are in ring order, and cover exactly the ring or one position.
fn views(fields: &Fields, slice_count: u32) -> Option<Vec<View>> {
    let Fields { first_positions, shards, applied_indexes, holders, .. } = fields;
    let lengths = [shards.len(), applied_indexes.len(), holders.len()];
    if lengths != [first_positions.len(); 3] || !first_positions.is_sorted() {
        return None;
    }
    if fields.is_one_position {
        let [position] = first_positions[..] else { return None };
        let (shard, hash_range) = (ShardNumber(shards[0]), HashRange::at(position));
        return Some(vec![View {
            shard,
            hash_range,
            applied_index: applied_indexes[0],
            held_by: holders[0],
        }]);
    }
    let ring = ShardRing::new(
        slice_count,
        first_positions.iter().copied().zip(shards.iter().copied().map(ShardNumber)).collect(),
    )?;
    let views = ring.shards().zip(applied_indexes.iter().zip(holders));
    let views = views.map(|((shard, hash_range), (&applied_index, &held_by))| View {
        shard,
        hash_range,
        applied_index,
        held_by,
    });
    Some(views.collect())
}

#[cfg(test)]
mod tests {
    use super::SnapshotKind::Explicit;
    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn token(slice_count: u32) -> String {
        let count = slice_count as usize;
        let reply = v1::MomentReply {
            scan_id: 9,
            applied_index: vec![1 << 52; count],
            held_by: vec![3; count],
            ..Default::default()
        };
        encode(CLUSTER, KeyRange { start: "a".into(), end: "b".into() }, &reply, slice_count, Explicit)
    }

    #[test]
    fn token_round_trips() {
        let snapshot = decode(&token(2), CLUSTER, 2).unwrap();
        assert_eq!((snapshot.scan_id, &snapshot.range.end[..]), (9, &b"b"[..]));
        let views = snapshot.views.iter().map(|view| (view.shard, view.hash_range));
        assert!(views.eq(ShardRing::plain(2).shards()));
    }

    #[test]
    fn token_of_one_position_round_trips() {
        let hash_range = Some(HashRange::at(77).to_wire());
        let parts = vec![v1::SnapshotPart { hash_range, shard_number: 5, applied_index: 8, held_by: 3 }];
        let token = encode(
            CLUSTER,
            KeyRange::default(),
            &v1::MomentReply { parts, ..Default::default() },
            2,
            Explicit,
        );
        let snapshot = decode(&token, CLUSTER, 2).unwrap();
        assert_eq!(snapshot.view_at(77).map(|view| (view.shard.0, view.held_by)).ok(), Some((5, 3)));
        assert!(snapshot.view_at(76).is_err() && snapshot.view_at(78).is_err());
    }

    /// Without the placement, a query inside a tag would need every view, and fail on a partial snapshot.
    #[test]
    fn query_has_the_placement_of_its_snapshot() {
        for hash_tags in [false, true] {
            let reply = v1::MomentReply {
                applied_index: vec![8; 2],
                held_by: vec![3, 0],
                hash_tags,
                ..Default::default()
            };
            let snapshot =
                decode(&encode(CLUSTER, KeyRange::default(), &reply, 2, Explicit), CLUSTER, 2).unwrap();
            assert_eq!(snapshot.bind(v1::Query::default()).snapshot.unwrap().hash_tags, hash_tags);
        }
    }

    #[test]
    fn token_of_1024_shards_fits_in_a_url() {
        assert!(token(1024).len() < 26 * 1024);
    }

    #[test]
    fn automatic_token_of_4096_shards_fits_in_a_url() {
        let (applied_index, held_by) = (vec![1 << 52; 4096], vec![3; 4096]);
        let reply = v1::MomentReply { scan_id: 9, applied_index, held_by, ..Default::default() };
        let token = encode(CLUSTER, KeyRange::default(), &reply, 4096, SnapshotKind::Automatic);
        assert!(token.len() < 6 * 1024, "{}", token.len());
        let snapshot = decode(&token, CLUSTER, 4096).unwrap();
        assert!(snapshot.kind == SnapshotKind::Automatic && snapshot.scan_id == 9);
        let views = snapshot.views.iter().map(|view| (view.shard, view.hash_range));
        assert!(views.eq(ShardRing::plain(4096).shards()));
        assert!(snapshot.views.iter().all(|view| (view.applied_index, view.held_by) == (1 << 52, 3)));
    }

    #[test]
    fn truncated_or_changed_token_is_rejected() {
        let token = token(2);
        for position in 0..token.len() {
            let other = if token.as_bytes()[position] == b'A' { "B" } else { "A" };
            let changed = [&token[..position], other, &token[position + 1..]].concat();
            assert!(decode(&changed, CLUSTER, 2).is_err(), "{position}");
            assert!(decode(&token[..position], CLUSTER, 2).is_err(), "{position}");
        }
    }

    #[test]
    fn token_of_another_cluster_is_rejected() {
        let failure = decode(&token(2), ClusterId([8; 16]), 2).err().unwrap();
        assert!(failure.message.contains("another cluster"), "{}", failure.message);
    }

    #[test]
    fn token_is_rejected_unless_its_views_cover_the_whole_ring() {
        let valid = unseal(&token(2)).unwrap();
        for fields in [
            Fields { first_positions: vec![1, 9], ..valid.clone() },
            Fields { first_positions: vec![9, 0], ..valid.clone() },
            Fields { holders: vec![1], ..valid.clone() },
            Fields { is_one_position: true, ..valid.clone() },
            Fields { cluster_id: valid.cluster_id.clone(), ..Fields::default() },
        ] {
            assert!(decode(&seal(&fields), CLUSTER, 2).is_err(), "{fields:?}");
        }
    }
}
