//! Rejects an admin request if its shard number might be meant as a slice number.
//!
//! Batch results and scan pages have slice numbers in their `shard` fields, and `/v1/shards` has shard numbers. A
//! client of level 1 does not know the difference, so it may pass either to a route that acts on a shard.
//! A cluster with `balance_cores` assumes no such clients: there, the number is always a shard's.

use krita_node_meta::Setting;
use krita_proto::ring::CLIENT_LEVEL_HASH_RANGES;
use krita_proto::sharding::{ShardNumber, ShardRing};

use super::Call;
use super::error::RestError;
use super::routes::{Kind, Parameter};
use crate::gateway::Gateway;

pub(super) const CLIENT_LEVEL: Parameter = Parameter::query(
    "client_level",
    Kind::Number { min: 1, max: CLIENT_LEVEL_HASH_RANGES },
    "2 confirms that the shard number is from /v1/shards, and not from a batch or a scan. A cluster with \
                  the setting balance_cores never requires it.",
);

/// The value of the parameter, if the request has it.
pub(super) fn client_level(call: &Call<'_>) -> Result<Option<u32>, RestError> {
    call.query.number(CLIENT_LEVEL.name, 1, CLIENT_LEVEL_HASH_RANGES)
}

/// Fails if the number is ambiguous, unless the request confirms that it names a shard.
pub(super) fn check(gateway: &Gateway, call: &Call<'_>, shard: ShardNumber) -> Result<(), RestError> {
    let level = client_level(call)?;
    let is_confirmed =
        level == Some(CLIENT_LEVEL_HASH_RANGES) || gateway.meta().setting(Setting::BalanceCores) == 1;
    if is_confirmed || !is_ambiguous(&*gateway.ring()?, shard) {
        return Ok(());
    }
    Err(RestError::invalid(format!(
        "cannot act on shard {shard}: batches and scans use that number for keys that another shard stores; \
         take the number from /v1/shards, and pass client_level=2"
    )))
}

/// Whether a slice has this number, and the shard with the same number does not own all of that slice.
fn is_ambiguous(ring: &ShardRing, shard: ShardNumber) -> bool {
    shard
        .plain_slice()
        .checked_range(ring.slice_count())
        .is_some_and(|range| ring.owner_of(range) != Some(shard))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ambiguous_numbers(ring: &ShardRing) -> Vec<u32> {
        (0..=6).filter(|number| is_ambiguous(ring, ShardNumber(*number))).collect()
    }

    #[test]
    fn shard_numbers_are_unambiguous_while_each_shard_owns_its_own_slice() {
        assert!(ambiguous_numbers(&ShardRing::plain(4)).is_empty());
    }

    #[test]
    fn shard_number_is_ambiguous_if_another_shard_owns_part_of_the_same_numbered_slice() {
        // Shard 1 has slices 1 and 2, shard 2 has slice 3, and shards 4 and 5 share slice 4.
        let ring = ShardRing::new(
            4,
            vec![
                (0, ShardNumber(1)),
                (4 << 61, ShardNumber(2)),
                (6 << 61, ShardNumber(4)),
                (7 << 61, ShardNumber(5)),
            ],
        )
        .unwrap();
        assert_eq!(ambiguous_numbers(&ring), [2, 3, 4]);
    }
}
