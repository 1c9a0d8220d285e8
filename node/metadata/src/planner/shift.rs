//! Balances data more finely than replica moves can. With only a few shards per node, one replica is too coarse a unit.
//!
//! A *shift* moves the boundary between two adjacent shards. That moves data from the nodes that hold only the
//! shrinking shard to the nodes that hold only the growing one. Each shift lowers the sum of the nodes' squared
//! surpluses, like a replica move, and leaves the number of shards unchanged. So balancing terminates, and does not
//! interfere with splits and merges.

use krita_proto::ring::HashRange;

use crate::planner::sharding::{may_transfer, owners, portion, slice_cuts};
use crate::planner::statistics::NO_SKEW;
use crate::planner::table::Table;
use crate::{Setting, TransferCause, TransferPlan};

/// Boundaries shift while a node differs from its share by more than this percentage.
const TOLERANCE_PERCENT: i64 = 8;

/// A shift must move more data than a node's share divided by this number.
const SMALLEST_DIVISOR: i64 = 200;

#[derive(Clone, Copy)]
struct Shift {
    /// The amount by which the shift lowers the sum of the squared surpluses.
    gain: i64,
    source: usize,
    target: usize,
    /// The new boundary.
    position: u64,
    bytes: u64,
    is_whole_slices: bool,
}

/// Plans the best shift, if the cluster is still uneven and no other change is needed.
pub(super) fn shift(table: &mut Table<'_>) {
    let is_uneven = |share: i64, surplus: i64| 100 * surplus.abs() > TOLERANCE_PERCENT * share;
    let is_quiet = table.steps.is_empty()
        && table.rows.iter().all(|row| !row.is_busy && !row.is_transferring)
        && table.nodes.iter().all(|node| !node.holds || (node.live && !node.is_recovering));
    if !may_transfer(table) || !is_quiet || !table.nodes.iter().any(|it| is_uneven(it.share, it.surplus())) {
        return;
    }
    let owners = owners(table);
    let pairs = owners.windows(2).flat_map(|pair| [(pair[0], pair[1]), (pair[1], pair[0])]);
    let shifts: Vec<Shift> = pairs.flat_map(|(source, target)| candidates(table, source, target)).collect();
    let allowed = shifts.iter().filter(|shift| shift.is_whole_slices || table.state.may_divide_slices());
    if let Some(&Shift { source, target, position, bytes, .. }) = allowed.max_by_key(|shift| shift.gain) {
        let (target, expected) = (table.shard_number(target), table.shard(target).version);
        let plan = TransferPlan::Shift { position, target, expected };
        table.transfer(source, plan, TransferCause::Balance, bytes);
    }
}

/// The candidate shifts from one shard to its neighbour: one to the ideal position, and one to each slice boundary next
/// to that position.
fn candidates(
    table: &Table<'_>,
    (source, range): (usize, HashRange),
    (target, target_range): (usize, HashRange),
) -> Vec<Shift> {
    // Skip skewed shards: their data is not spread evenly, so the effect of a shift would be unknown.
    let even = |row: usize| table.statistics(row).filter(|known| known.byte_skew == NO_SKEW);
    let (Some(giver), Some(taker)) = (even(source), even(target)) else { return Vec::new() };
    let only_in = |one: usize, other: usize| {
        let holders = table.rows[one].holders.iter();
        holders
            .filter(move |at| !table.rows[other].holders.contains(*at))
            .map(|at| &table.nodes[*at as usize])
    };
    let surplus = |one: usize, other: usize| only_in(one, other).map(|node| node.surplus()).sum::<i64>();
    let slope = surplus(source, target) - surplus(target, source);
    let nodes = (only_in(source, target).count() + only_in(target, source).count()) as i64;
    let Some(share) = only_in(source, target).map(|node| node.share).min().filter(|_| slope > 0) else {
        return Vec::new();
    };
    // Moving `amount` lowers the sum of squares by `amount * (2 * slope - nodes * amount)`.
    let size = table.rows[source].footprint.size;
    let ideal_width = (range.width() * (slope / nodes).min(size / 2) as u128 / size as u128) as u64;
    let is_upward = range < target_range;
    let ideal = if is_upward { range.last() - ideal_width } else { range.first() + ideal_width };
    let settings = table.state.settings();
    let shift_at = |position: u64| {
        let (lower, upper) = range.split_at(position)?;
        let moved = if is_upward { upper } else { lower };
        let amount = portion(size as u64, moved, range) as i64;
        let is_useful = amount > share / SMALLEST_DIVISOR && 2 * nodes * amount <= 3 * slope;
        // The target must stay well below the limits at which it would split.
        let bytes = portion(giver.bytes, moved, range);
        let load = taker.peak_load + portion(giver.peak_load, moved, range);
        let fits = 4 * (taker.bytes + bytes) <= 3 * settings.get(Setting::ShardBytesMax)
            && 4 * load <= 3 * settings.get(Setting::ShardLoadMax);
        let is_whole_slices = moved.is_whole_slices(table.state.map().ring().slice_count());
        let gain = amount * (2 * slope - nodes * amount);
        (is_useful && fits).then_some(Shift { gain, source, target, position, bytes, is_whole_slices })
    };
    slice_cuts(table, range, ideal).into_iter().chain([ideal]).filter_map(shift_at).collect()
}
