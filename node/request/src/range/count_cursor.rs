//! The snapshot in the cursor of a count, with which a caller that only passes the cursor adds up one point in time.
//! The token of an automatic snapshot has the same compact form. Plain data.
//!
//! Such a cursor is an ordinary one, a dot, and base64url of [`Fields`]. That part is neither secret nor signed,
//! because it grants nothing: a query may name any snapshot, and reads only its own, authorized range.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use krita_node_failure::Failure;
use krita_node_metadata::MAP_SHARDS_MAX;
use krita_proto::v1;
use prost::Message as _;

/// Also bounds the decoded snapshot, since a view takes at least one byte.
const TEXT_MAX: usize = 16 * MAP_SHARDS_MAX;

/// What a query needs of a snapshot. A cursor appears in URLs, so a view usually takes one byte, or four to twelve
/// once a shard has been split.
#[derive(Clone, PartialEq, prost::Message)]
struct Fields {
    #[prost(fixed64, tag = "1")]
    scan_id: u64,
    #[prost(bool, tag = "3")]
    hash_tags: bool,
    /// The version of each view, or only one if they are equal.
    #[prost(uint64, repeated, tag = "4")]
    versions: Vec<u64>,
    #[prost(uint32, repeated, tag = "5")]
    holders: Vec<u32>,
    /// The remaining fields are set if the snapshot lists its parts, which are adjacent.
    #[prost(uint32, repeated, tag = "6")]
    shards: Vec<u32>,
    /// By how much each part is wider than the previous one.
    #[prost(sint64, repeated, tag = "7")]
    width_steps: Vec<i64>,
    #[prost(fixed64, tag = "8")]
    first_position: u64,
}

/// Adds a snapshot to an ordinary cursor.
pub fn append(cursor: &mut String, snapshot: &v1::MomentReply) {
    cursor.push('.');
    URL_SAFE_NO_PAD.encode_string(pack(snapshot), cursor);
}

/// Returns the ordinary cursor, and the snapshot if there is one.
pub(super) fn split(cursor: &str) -> Result<(&str, Option<v1::MomentReply>), Failure> {
    let Some((ordinary, text)) = cursor.split_once('.') else { return Ok((cursor, None)) };
    let bytes =
        Some(text).filter(|text| text.len() <= TEXT_MAX).and_then(|it| URL_SAFE_NO_PAD.decode(it).ok());
    match bytes.and_then(|bytes| unpack(&bytes)) {
        Some(snapshot) => Ok((ordinary, Some(snapshot))),
        None => Err(Failure::invalid("the cursor must be passed exactly as the previous page returned it")),
    }
}

/// Encodes what a query needs of a snapshot.
pub fn pack(snapshot: &v1::MomentReply) -> Vec<u8> {
    let v1::MomentReply { scan_id, hash_tags, ref parts, .. } = *snapshot;
    let (mut versions, holders): (Vec<u64>, Vec<u32>) = match parts.is_empty() {
        true => (snapshot.applied_index.clone(), snapshot.held_by.clone()),
        false => parts.iter().map(|part| (part.applied_index, part.held_by)).unzip(),
    };
    if versions.iter().all(|version| *version == versions[0]) {
        versions.truncate(1);
    }
    let mut previous = 0;
    let width_steps = parts.iter().map(|part| {
        let v1::HashRange { first, last } = part.hash_range.unwrap_or_default();
        let width = last.wrapping_sub(first);
        width.wrapping_sub(std::mem::replace(&mut previous, width)).cast_signed()
    });
    let fields = Fields {
        scan_id,
        hash_tags,
        versions,
        holders,
        shards: parts.iter().map(|part| part.shard_number).collect(),
        width_steps: width_steps.collect(),
        first_position: parts.first().and_then(|part| part.hash_range).unwrap_or_default().first,
    };
    fields.encode_to_vec()
}

/// Decodes the result of [`pack`]. The caller must validate the parts.
pub fn unpack(bytes: &[u8]) -> Option<v1::MomentReply> {
    let Fields { scan_id, hash_tags, mut versions, holders, shards, width_steps, first_position } =
        Fields::decode(bytes).ok().filter(|fields| fields.scan_id != 0)?;
    let version = *versions.first()?;
    versions.resize(holders.len(), version);
    let mut snapshot = v1::MomentReply { scan_id, version, hash_tags, ..Default::default() };
    if shards.is_empty() {
        return Some(v1::MomentReply { applied_index: versions, held_by: holders, ..snapshot });
    }
    let (mut first, mut width) = (first_position, 0_u64);
    for ((applied_index, held_by), (shard_number, step)) in
        versions.into_iter().zip(holders).zip(shards.into_iter().zip(width_steps))
    {
        width = width.wrapping_add_signed(step);
        let last = first.wrapping_add(width);
        let hash_range = Some(v1::HashRange { first, last });
        snapshot.parts.push(v1::SnapshotPart { hash_range, shard_number, applied_index, held_by });
        first = last.wrapping_add(1);
    }
    Some(snapshot)
}

#[cfg(test)]
mod tests {
    use krita_proto::sharding::ShardRing;

    use super::*;

    const VERSION: u64 = 1 << 52;

    #[test]
    fn snapshots_of_2000_shards_round_trip_and_fit_in_a_url() {
        let part = |shard_number, hash_range| v1::SnapshotPart {
            hash_range: Some(hash_range),
            shard_number,
            applied_index: VERSION,
            held_by: 3,
        };
        let empty = v1::MomentReply { scan_id: 9, version: VERSION, hash_tags: true, ..Default::default() };
        let plain =
            v1::MomentReply { applied_index: vec![VERSION; 2000], held_by: vec![3; 2000], ..empty.clone() };
        let parts =
            ShardRing::plain(2000).shards().map(|(shard, range)| part(shard.0, range.to_wire())).collect();
        let listed = v1::MomentReply { parts, ..empty.clone() };
        let uneven =
            v1::MomentReply { applied_index: vec![VERSION, 7], held_by: vec![3, 4], ..empty.clone() };
        let of_tag = v1::MomentReply { parts: vec![part(5, v1::HashRange { first: 77, last: 77 })], ..empty };
        for (snapshot, length_max) in [(plain, 3_000), (listed, 11_000), (uneven, 80), (of_tag, 80)] {
            let mut cursor = "position".to_owned();
            append(&mut cursor, &snapshot);
            assert!(cursor.len() <= length_max, "{}", cursor.len());
            assert_eq!(split(&cursor).unwrap(), ("position", Some(snapshot)));
        }
    }

    #[test]
    fn corrupt_snapshot_is_rejected() {
        assert_eq!(split("position").unwrap(), ("position", None));
        assert!(["a.", "a.!", "a.CQ"].iter().all(|cursor| split(cursor).is_err()));
    }
}
