//! Finds the shard for a request that names a key, a slice, a hash range or a shard number.
//!
//! The ring is only a hint: the shard itself checks that it owns what is requested.

use krita_node_failure::Failure;
use krita_node_metadata::META_SHARD;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;

use super::Write;

/// Where a request goes. The fields are those of [`super::ShardRequest`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Route {
    pub shard: ShardNumber,
    pub(super) slice: SliceNumber,
    pub(super) spans_shards: bool,
}

impl Route {
    pub(super) const META: Self = Self::to_group(META_SHARD);

    /// Routes to a data shard or the meta group, by number. The router checks that it exists.
    pub const fn to_group(shard: ShardNumber) -> Self {
        Self { shard, slice: SliceNumber::NONE, spans_shards: false }
    }

    /// Routes to a data shard, by number.
    pub(crate) fn to_shard(shard: ShardNumber) -> Result<Self, Failure> {
        match shard == META_SHARD {
            true => Err(Failure::invalid("there is no shard 0 for data: shards are numbered from 1")),
            false => Ok(Self::to_group(shard)),
        }
    }

    /// Routes to the owner of a ring position.
    #[inline]
    pub fn at(ring: &ShardRing, position: u64) -> Self {
        let slice = SliceNumber::at(position, ring.slice_count());
        let shard = if ring.is_plain() { slice.plain_shard() } else { ring.shard_at(position) };
        Self { shard, slice, spans_shards: false }
    }

    /// Routes to the owner of a key.
    #[inline]
    pub fn of_key(ring: &ShardRing, key: &[u8]) -> Self {
        Self::at(ring, ring.position(key))
    }

    /// Routes to the owner of a position in a slice, by default the slice's first position. Also returns that position.
    pub(crate) fn in_slice(
        ring: &ShardRing,
        slice: SliceNumber,
        position: Option<u64>,
    ) -> Result<(Self, u64), Failure> {
        let range = Self::part(ring, slice, None)?;
        let position = position.unwrap_or(range.first());
        match range.contains(position) {
            true => Ok((Self::at(ring, position), position)),
            false => Err(Failure::invalid(format!("the position must be in part {slice} of the ring"))),
        }
    }

    /// Routes to the shard that owns all of a hash range.
    pub(crate) fn of_part(ring: &ShardRing, part: HashRange) -> Result<Self, Failure> {
        ring.owner_of(part).map(|_| Self::at(ring, part.first())).ok_or_else(|| Failure::range_moved(part))
    }

    /// Routes a batch to the owner of its anchor. Fails unless all of its keys are in `slice`, or that is
    /// [`SliceNumber::NONE`].
    pub(super) fn of_batch(ring: &ShardRing, slice: SliceNumber, batch: &Write) -> Result<Self, Failure> {
        let is_of_one_slice = slice != SliceNumber::NONE;
        if is_of_one_slice {
            check_slice(ring, slice)?;
        }
        let mut route = Self::at(ring, batch.anchor(ring.placement()));
        for operation in &batch.operations {
            let of_key = Self::of_key(ring, &operation.key);
            if is_of_one_slice && of_key.slice != slice {
                Self::check_placement(ring, slice.range(ring.slice_count()), &operation.key)?;
                return Err(Failure::invalid(format!("a key of the batch is not in ring part {slice}")));
            }
            route.spans_shards |= of_key.shard != route.shard;
        }
        Ok(route)
    }

    /// Checks a key that is not in the part of the ring that its request names. Fails with `RANGE_MOVED` if the other
    /// placement puts it there: the sender's map or this node's is then from before hash tags were turned on.
    pub(super) fn check_placement(ring: &ShardRing, part: HashRange, key: &[u8]) -> Result<(), Failure> {
        match ring.placement().other_position(key).is_some_and(|position| part.contains(position)) {
            true => Err(Failure::other_placement()),
            false => Ok(()),
        }
    }

    /// Returns the part of the ring that a request names: its hash range if it has one, and otherwise its slice.
    pub fn part(
        ring: &ShardRing,
        slice: SliceNumber,
        hash_range: Option<&v1::HashRange>,
    ) -> Result<HashRange, Failure> {
        match hash_range {
            Some(range) => Self::hash_range(range),
            None => check_slice(ring, slice).map(|()| slice.range(ring.slice_count())),
        }
    }

    /// Validates a hash range.
    pub fn hash_range(range: &v1::HashRange) -> Result<HashRange, Failure> {
        HashRange::from_wire(range)
            .ok_or_else(|| Failure::invalid("a hash range must not end before it starts"))
    }
}

fn check_slice(ring: &ShardRing, slice: SliceNumber) -> Result<(), Failure> {
    let count = ring.slice_count();
    match slice.exists(count) {
        true => Ok(()),
        false => Err(Failure::invalid(format!("ring part {slice} must be from 1 to {count}"))),
    }
}
