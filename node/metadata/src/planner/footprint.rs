//! Computes the weight that each shard will have in balancing once the running transfers have completed.

use std::collections::BTreeMap;

use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;

use crate::grid::Grid;
use crate::planner::Input;
use crate::planner::quota::SCALE;
use crate::planner::statistics::{NO_SKEW, Statistics};
use crate::{MetaState, ShardNumber, Transfer, TransferPhase};

/// The weight of one shard in balancing. The default describes a shard that will own nothing.
#[derive(Clone, Copy, Default)]
pub(super) struct Footprint {
    pub(super) range: Option<HashRange>,
    /// The shard's relative size and load, scaled so that the average shard has [`SCALE`] of each; 0 if it has no
    /// range.
    pub(super) size: i64,
    pub(super) load: i64,
}

/// The footprints of the shards that will own a range. If the shards are aligned to a grid, their sizes ignore their
/// widths, so that no shift of a boundary moves a replica.
pub(super) fn footprints(input: &Input<'_>, grid: Option<&Grid>) -> BTreeMap<ShardNumber, Footprint> {
    let ranges = final_ranges(input.state);
    let weights = |(number, range): (&ShardNumber, &HashRange)| {
        let known = input.observed.statistics.get(*number, *range);
        let [byte_skew, load_skew] = known.map_or([NO_SKEW; 2], |known| [known.byte_skew, known.load_skew]);
        let width = if grid.is_some() { 1 } else { range.width() };
        [width * u128::from(byte_skew), range.width() * u128::from(load_skew)]
    };
    let is_weighted = Statistics::are_needed(input.state);
    let weights: Vec<[u128; 2]> =
        if is_weighted { ranges.iter().map(weights).collect() } else { vec![[1; 2]; ranges.len()] };
    let totals = [0, 1].map(|kind| weights.iter().map(|weights| weights[kind]).sum::<u128>());
    let whole = ranges.len() as u128 * u128::from(SCALE);
    let footprint = |((number, range), weights): ((ShardNumber, HashRange), [u128; 2])| {
        let [size, load] =
            [0, 1].map(|kind| ((weights[kind] * whole + totals[kind] / 2) / totals[kind]).max(1) as i64);
        (number, Footprint { range: Some(range), size, load })
    };
    ranges.into_iter().zip(weights).map(footprint).collect_tree()
}

/// The range that each shard will own once the running transfers have completed.
pub(super) fn final_ranges(state: &MetaState) -> BTreeMap<ShardNumber, HashRange> {
    let mut ranges: BTreeMap<ShardNumber, HashRange> = state.map().ring().shards().collect_tree();
    for (_, transfer) in state.transfers().filter(|(_, transfer)| transfer.phase == TransferPhase::Copying) {
        let Transfer { source, target, range, .. } = transfer;
        let owned = ranges.remove(&source).expect("the source owns the range until the ring is switched");
        let below = owned.split_at(range.first()).map(|(below, _)| below);
        let above = || owned.split_at(range.last().checked_add(1)?).map(|(_, above)| above);
        ranges.extend(below.or_else(above).map(|rest| (source, rest)));
        ranges.insert(target, ranges.get(&target).and_then(|owned| owned.join(range)).unwrap_or(range));
    }
    ranges
}
