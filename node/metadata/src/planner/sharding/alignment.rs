//! The sharding policy of `balance_cores`: every core gets the same number of shards, and no shard is too wide.
//!
//! The target is a [`Grid`] with one cell per shard. Each boundary between two shards belongs to the grid point that is
//! nearest to it. Of the boundaries of one point, the nearest is the point's *anchor*, and the others are *surplus*. A
//! point without a boundary is a *gap*.
//!
//! | Transfer | When | Effect |
//! |---|---|---|
//! | Split at a gap | There are fewer shards than cells. | One gap fewer |
//! | Merge across a surplus boundary | There are more shards than cells, or a needed split waits. | One surplus fewer |
//! | Shift of an anchor to its point | A shard is too wide, or little remains. | That boundary never moves again |
//! | Merge of a shard on crowded cores | Nothing else is needed. | The next split fills emptier cores |
//!
//! None of the first three undoes another, and the last lowers the sum of the squared numbers of shards per core. The
//! grid does not depend on the placement of replicas or leaders. So alignment terminates. A boundary shifts by at most
//! half a cell.
//!
//! The grid's tolerance spares a cluster that adds a few cores from copying a quarter of its data. Once little remains
//! to copy, all anchors shift, so that a cluster that has grown has the ranges of a new one, and the same throughput.

use std::cmp::Reverse;
use std::ops::Range;

use krita_proto::ordering::SortCold as _;
use krita_proto::ring::HashRange;

use super::{MERGE_MEASURED_MS, Policy, bytes_in, portion, shards_wanted};
use crate::grid::Grid;
use crate::numbering::{CoreOccupancy, number_for_split};
use crate::planner::Input;
use crate::planner::footprint::final_ranges;
use crate::planner::statistics::{NO_SKEW, ShardStatistics};
use crate::planner::table::Table;
use crate::{Setting, TransferCause, TransferPlan};

/// With more shards per core than this, whole shards are fine enough units for balancing, and there is no grid.
const SHARDS_PER_CORE_MAX: usize = 8;

/// The alignment is completed if that moves at most this share of the ring.
const REMAINING_SHARE_MAX: f64 = 0.125;

/// The grid that the shards should lie on; `None` if they need no alignment.
///
/// The number of cells is [`shards_wanted`] times a power of two, so that shards stay on the grid when their data
/// doubles. It is the next such number that the shards reach by splitting, unless the cells of a coarser grid would be
/// far below `shard_bytes_max`.
pub(in crate::planner) fn target_grid(input: &Input<'_>) -> Option<Grid> {
    let (state, ranges) = (input.state, final_ranges(input.state));
    let bytes_max = state.settings().get(Setting::ShardBytesMax) as f64;
    let (mut bytes, mut width) = (0.0, 0.0);
    for (number, range) in &ranges {
        if let Some(known) = input.observed.statistics.get(*number, *range) {
            // A finer grid does not divide a huge hash tag, so no shard counts for more than the limit.
            (bytes, width) = (bytes + bytes_max.min(known.bytes as f64), width + range.share());
        }
    }
    // A shard in a transfer has no measurements, so extrapolate from the others.
    let total_bytes = if width > 0.0 { bytes / width } else { 0.0 };
    let (count, cores) = (ranges.len(), shards_wanted(state));
    let mut cells = cores * count.div_ceil(cores).next_power_of_two();
    while cells > cores {
        // A complete grid is replaced only at half the size that decides between two grids. This is the hysteresis.
        let cell_bytes_max = bytes_max / if count >= cells { 8.0 } else { 4.0 };
        if total_bytes > cell_bytes_max * (cells / 2) as f64 {
            break;
        }
        cells /= 2;
    }
    let cells = u32::try_from(cells).ok().filter(|_| cells <= SHARDS_PER_CORE_MAX * cores)?;
    Some(Grid::new(cells, state.map().ring().slice_count()))
}

/// The shards' positions relative to the grid. An index `at` is a position in `owners`, and also names the boundary at
/// the start of that shard.
pub(super) struct Alignment<'g> {
    grid: &'g Grid,
    owners: &'g [(usize, HashRange)],
    /// The nearest grid point of each boundary, followed by that of the end of the ring. It never decreases.
    points: Vec<usize>,
    slice_count: u32,
    occupancy: CoreOccupancy,
}

impl<'g> Alignment<'g> {
    pub(super) fn new(table: &Table<'_>, grid: &'g Grid, owners: &'g [(usize, HashRange)]) -> Self {
        let points = owners.iter().map(|(_, range)| grid.nearest(range.first())).chain([grid.cells()]);
        let numbers = owners.iter().map(|(row, _)| table.shard_number(*row));
        Self {
            grid,
            owners,
            points: points.collect(),
            slice_count: table.state.map().ring().slice_count(),
            occupancy: CoreOccupancy::new(table.state, numbers),
        }
    }

    /// Plans the next transfers.
    pub(super) fn plan(mut self, policy: &mut Policy<'_, '_>) {
        self.split_at_gaps(policy);
        self.merge_surplus(policy);
        if policy.table.state.settings().get(Setting::Balance) == 1 {
            self.shift_anchors(policy);
            self.vacate_crowded_cores(policy);
        }
    }

    fn split_at_gaps(&self, policy: &mut Policy<'_, '_>) {
        let mut shards: Vec<usize> = (0..self.owners.len()).filter(|at| !self.gaps(*at).is_empty()).collect();
        shards.sort_cold_by_key(|at| Reverse(self.range(*at).width()));
        for at in shards {
            if policy.count >= policy.wanted || policy.slots == 0 {
                break;
            }
            // Splitting at the middle gap copies each key a logarithmic number of times.
            let gaps = self.gaps(at);
            let position = self.grid.start(gaps.start + gaps.len() / 2);
            policy.split(self.owners[at].0, self.range(at), position, TransferCause::Cores);
        }
    }

    fn merge_surplus(&mut self, policy: &mut Policy<'_, '_>) {
        let must_split = |at: usize| !self.gaps(at).is_empty() && self.grid.is_too_wide(self.range(at));
        let is_split_waiting = (0..self.owners.len()).any(must_split);
        let mut surplus: Vec<usize> = (1..self.owners.len()).filter(|at| !self.is_anchor(*at)).collect();
        surplus.sort_cold_by_key(|at| self.range(at - 1).width() + self.range(*at).width());
        for at in surplus {
            let makes_room =
                policy.count == policy.wanted && (is_split_waiting || self.divides_needlessly(at));
            if policy.count <= policy.wanted && !makes_room {
                continue;
            }
            // Replicas do not change cores, so keep the shard on the emptier cores. In a tie, keep the wider shard.
            let rank = |at: usize| {
                let number = policy.table.shard_number(self.owners[at].0);
                (Reverse(self.occupancy.at(number)), self.range(at).width())
            };
            let (source, target) = if rank(at - 1) < rank(at) { (at - 1, at) } else { (at, at - 1) };
            self.merge(policy, source, target, TransferCause::Idle);
        }
    }

    fn shift_anchors(&self, policy: &mut Policy<'_, '_>) {
        let is_nearly_aligned = self.is_nearly_aligned();
        for at in (1..self.owners.len()).filter(|at| self.is_anchor(*at)) {
            let (boundary, position) = (self.range(at).first(), self.grid.start(self.points[at]));
            let (source, target) = if boundary < position { (at, at - 1) } else { (at - 1, at) };
            let range = self.range(source);
            // A shard with a gap is too wide only until it has split.
            let is_too_wide = self.gaps(source).is_empty() && self.grid.is_too_wide(range);
            if policy.slots == 0 || !(is_too_wide || is_nearly_aligned || self.divides_needlessly(at)) {
                continue;
            }
            // There are no two parts if the boundary is at its point already.
            let Some((lower, upper)) = range.split_at(position) else { continue };
            let moved = if source == at { lower } else { upper };
            let (source, target, table) = (self.owners[source].0, self.owners[target].0, &mut *policy.table);
            let (Some(giver), Some(taker)) = (available(table, source), available(table, target)) else {
                continue;
            };
            // The target must stay below the size at which it would split, and a hot shard takes no more load.
            let (settings, bytes) =
                (table.state.settings(), bytes_in(table.state, giver.bytes, moved, range));
            let load = taker.peak_load + portion(giver.peak_load, moved, range);
            let fits = 8 * (taker.bytes + bytes) <= 7 * settings.get(Setting::ShardBytesMax)
                && (taker.load_skew <= NO_SKEW || 4 * load <= 3 * settings.get(Setting::ShardLoadMax));
            let (target, expected) = (table.shard_number(target), table.shard(target).version);
            let plan = TransferPlan::Shift { position, target, expected };
            if fits && table.transfer(source, plan, TransferCause::Balance, bytes) {
                policy.slots -= 1;
            }
        }
    }

    /// Merges one shard away if the split that then follows puts its replacement on emptier cores.
    fn vacate_crowded_cores(&mut self, policy: &mut Policy<'_, '_>) {
        let table = &*policy.table;
        if policy.count != policy.wanted || table.rows.iter().any(|row| row.is_transferring) {
            return;
        }
        let Some(emptiest) = number_for_split(table.state).map(|number| self.occupancy.at(number)) else {
            return;
        };
        let is_crowded = |at: usize| self.occupancy.beside(table.shard_number(self.owners[at].0)) > emptiest;
        let pairs = (1..self.owners.len()).flat_map(|at| [(at, at - 1), (at - 1, at)]);
        let pairs: Vec<(usize, usize)> = pairs.filter(|(source, _)| is_crowded(*source)).collect();
        for (source, target) in pairs {
            if self.merge(policy, source, target, TransferCause::Balance) {
                return;
            }
        }
    }

    /// Plans a merge if the result is below half of both limits, so that it does not undo a split by size or load.
    /// Returns whether it was planned.
    fn merge(
        &mut self,
        policy: &mut Policy<'_, '_>,
        source: usize,
        target: usize,
        cause: TransferCause,
    ) -> bool {
        let (source, target, table) = (self.owners[source].0, self.owners[target].0, &mut *policy.table);
        let (Some(giver), Some(taker)) = (available(table, source), available(table, target)) else {
            return false;
        };
        let settings = table.state.settings();
        let may_merge = policy.slots > 0
            && giver.measured_ms().min(taker.measured_ms()) >= MERGE_MEASURED_MS
            && 2 * (giver.bytes + taker.bytes) < settings.get(Setting::ShardBytesMax)
            && 2 * (giver.peak_load + taker.peak_load) < settings.get(Setting::ShardLoadMax);
        let plan =
            TransferPlan::Merge { target: table.shard_number(target), expected: table.shard(target).version };
        if !may_merge || !table.transfer(source, plan, cause, giver.bytes) {
            return false;
        }
        self.occupancy.remove(table.shard_number(source));
        (policy.count, policy.slots) = (policy.count - 1, policy.slots - 1);
        true
    }

    fn range(&self, at: usize) -> HashRange {
        self.owners[at].1
    }

    /// The gaps within a shard.
    fn gaps(&self, at: usize) -> Range<usize> {
        self.points[at] + 1..self.points[at + 1]
    }

    /// Whether a boundary between two shards is the anchor of its point. The ends of the ring are their own anchors.
    fn is_anchor(&self, at: usize) -> bool {
        let point = self.points[at];
        if point == 0 || point == self.grid.cells() {
            return false;
        }
        // The boundaries of a point are consecutive, and their distances first fall and then rise.
        let distance = |at: usize| (self.range(at).first().abs_diff(self.grid.start(point)), at);
        [at - 1, at + 1]
            .into_iter()
            .all(|other| self.points[other] != point || distance(at) < distance(other))
    }

    /// Whether only shifts remain, and those move little data. No shift makes this false.
    fn is_nearly_aligned(&self) -> bool {
        let distance = |at: usize| u128::from(self.range(at).first().abs_diff(self.grid.start(at)));
        let remaining = || (0..self.owners.len()).map(distance).sum::<u128>();
        self.points.iter().copied().eq(0..=self.grid.cells())
            && remaining() as f64 <= REMAINING_SHARE_MAX * HashRange::ALL.width() as f64
    }

    /// Whether a boundary is inside a slice, although the grid is not.
    fn divides_needlessly(&self, at: usize) -> bool {
        let rest = HashRange::new(self.range(at).first(), u64::MAX);
        self.grid.is_on_slices() && rest.is_some_and(|rest| !rest.is_whole_slices(self.slice_count))
    }
}

/// The statistics of a shard that is free to take part in a transfer.
fn available<'a>(table: &Table<'a>, row: usize) -> Option<&'a ShardStatistics> {
    table.statistics(row).filter(|_| table.may_move(row))
}
