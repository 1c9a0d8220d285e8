//! The policy of `auto_shard`: which shards to split and to merge.
//!
//! A shard splits if it is too large, if it is overloaded and its load divides, or if the cluster has fewer shards than
//! cores. Neighbours merge only if the cluster has more shards than cores and the result stays below a quarter of both
//! limits. So no merge produces a reason to split, and no split produces halves that qualify for a merge.
//!
//! With `balance_cores`, [`alignment`] replaces the rules for the number of shards.
//!
//! The load test follows CockroachDB's load-based splitting (`pkg/kv/kvserver/split/finder.go`).

mod alignment;

use std::cmp::Reverse;

use krita_proto::ordering::SortCold as _;
use krita_proto::ring::HashRange;
use krita_proto::sharding::SliceNumber;

use self::alignment::Alignment;
pub(super) use self::alignment::target_grid;
use crate::planner::byte_sample::ByteSample;
use crate::planner::factor;
use crate::planner::statistics::{SAMPLES_MAX, ShardStatistics};
use crate::planner::table::Table;
use crate::planner::waits::{self, Wait};
use crate::resharding::split_position;
use crate::{MemberState, MetaState, Setting, TransferCause, TransferPlan};

/// How long a shard must have been too large, overloaded or mergeable before the planner acts. Only measurements of its
/// current range count.
const OVERSIZED_MS: u64 = 10_000;
const OVERLOADED_MS: u64 = 60_000;
const MERGE_MEASURED_MS: u64 = 60_000;

/// One concurrent transfer is allowed for each group of this many nodes, within `TRANSFERS_MIN..=TRANSFERS_MAX`.
const NODES_PER_TRANSFER: usize = 4;
const TRANSFERS_MIN: usize = 2;
const TRANSFERS_MAX: usize = 8;

/// A shard is not split because of its size if the average shard's hash range is this many times as wide as its own.
const NARROWEST_DIVISOR: u128 = 16;

/// The minimum number of shards that a cluster should have: one per core. Any more would make transactions span more
/// shards, and batches smaller. Outages and drains do not change the number.
///
/// Without `balance_cores`, shards differ in width. If each node then holds only part of the data, there are at least
/// two shards per node, or the nodes could not be balanced.
pub fn shards_wanted(state: &MetaState) -> usize {
    let counts = |state| matches!(state, MemberState::Active | MemberState::Draining);
    let members = || state.members().filter(|member| counts(member.state));
    let is_one_enough = state.settings().get(Setting::BalanceCores) == 1;
    let per_node_min = if is_one_enough || members().count() <= factor::target(state) { 1 } else { 2 };
    members().map(|member| member.node.cores.max(per_node_min) as usize).sum::<usize>().max(1)
}

/// Plans splits and merges. Returns whether balancing should wait for them. Waiting avoids needless moves, because new
/// shards go to the emptiest nodes.
pub(super) fn split_and_merge(table: &mut Table<'_>) -> bool {
    if !is_automatic(table) {
        return false;
    }
    let Some(wait) = pause(table) else { return plan_transfers(table) };
    for shard in waits::postponed(table, plan_transfers) {
        waits::for_pause(table, wait, shard);
    }
    false
}

fn plan_transfers(table: &mut Table<'_>) -> bool {
    let (owners, running) = (owners(table), table.state.transfers().count());
    let limit = (table.nodes.len() / NODES_PER_TRANSFER).clamp(TRANSFERS_MIN, TRANSFERS_MAX);
    let (steps_before, grid) = (table.steps.len(), table.grid.clone());
    let wanted = grid.as_ref().map_or_else(|| shards_wanted(table.state), |grid| grid.cells());
    let mut policy = Policy { count: owners.len(), wanted, slots: limit.saturating_sub(running), table };
    policy.split_large(&owners);
    policy.split_overloaded(&owners);
    if let Some(grid) = &grid {
        Alignment::new(policy.table, grid, &owners).plan(&mut policy);
    } else {
        policy.split_widest(&owners);
        policy.merge_small(&owners);
    }
    policy.table.steps.len() > steps_before || (policy.count < wanted && running > 0)
}

/// Whether automatic transfers may start.
pub(super) fn may_transfer(table: &Table<'_>) -> bool {
    is_automatic(table) && pause(table).is_none()
}

fn is_automatic(table: &Table<'_>) -> bool {
    table.state.settings().get(Setting::AutoShard) == 1
}

/// What automatic transfers wait for, if anything.
fn pause(table: &Table<'_>) -> Option<Wait> {
    if table.has_pending_repairs {
        Some(Wait::Repairs)
    } else if table.state.tag_switch.attempt != 0 {
        Some(Wait::HashTags)
    } else {
        (!table.has_statistics).then_some(Wait::Statistics)
    }
}

/// The rows of the shards that will own a range, with that range, in the order of the ring.
pub(super) fn owners(table: &Table<'_>) -> Vec<(usize, HashRange)> {
    let ranges = table.rows.iter().enumerate().filter_map(|(row, it)| Some((row, it.footprint.range?)));
    let mut owners: Vec<(usize, HashRange)> = ranges.collect();
    owners.sort_unstable_by_key(|(_, range)| *range);
    owners
}

/// The slice boundaries on either side of a position, if they are inside the range.
pub(super) fn slice_cuts(table: &Table<'_>, range: HashRange, position: u64) -> Vec<u64> {
    let slice_count = table.state.map().ring().slice_count();
    let slice = SliceNumber::at(position, slice_count).range(slice_count);
    let cuts = [Some(slice.first()), slice.last().checked_add(1)].into_iter().flatten();
    cuts.filter(|cut| range.split_at(*cut).is_some()).collect()
}

/// The part of a shard's size or load that falls into `part` of its range, if keys are spread evenly.
pub(super) fn portion(figure: u64, part: HashRange, range: HashRange) -> u64 {
    (u128::from(figure) * part.width() / range.width()) as u64
}

/// The bytes to expect in `part` of a shard's range. With hash tags, any part of an oversized shard may hold nearly all
/// of them.
pub(super) fn bytes_in(state: &MetaState, bytes: u64, part: HashRange, range: HashRange) -> u64 {
    let is_oversized = bytes > state.settings().get(Setting::ShardBytesMax);
    if is_oversized && state.map().ring().placement().uses_tags() {
        bytes
    } else {
        portion(bytes, part, range)
    }
}

struct Policy<'t, 'a> {
    table: &'t mut Table<'a>,
    /// The number of shards after the running and the planned transfers. `wanted` is the number that it should be.
    count: usize,
    wanted: usize,
    /// How many more transfers may start.
    slots: usize,
}

impl<'a> Policy<'_, 'a> {
    fn split_large(&mut self, owners: &[(usize, HashRange)]) {
        let bytes_max = self.table.state.settings().get(Setting::ShardBytesMax);
        let mut large = self.measured(owners);
        large.retain(|(_, _, known)| known.bytes > bytes_max && known.oversized_ms() >= OVERSIZED_MS);
        large.sort_cold_by_key(|(_, _, known)| Reverse(known.bytes));
        // Halving never shrinks a shard that holds one huge value, so stop splitting once a shard is far narrower than
        // the average.
        let width_min = HashRange::ALL.width() / (NARROWEST_DIVISOR * owners.len() as u128);
        let uses_tags = self.table.state.map().ring().placement().uses_tags();
        for (row, range, known) in large {
            // With hash tags, one position can hold any share of the bytes, so the split waits for a sample.
            match if uses_tags { known.byte_positions.as_deref() } else { Some(&[][..]) } {
                Some([]) if range.width() >= width_min => self.split_in_half(row, range, TransferCause::Size),
                Some([]) | None => {}
                Some(positions) => {
                    let sample = ByteSample { positions, bytes: known.bytes, bytes_max };
                    if let Some(cut) = sample.cut(|median| slice_cuts(self.table, range, median)) {
                        self.split(row, range, cut, TransferCause::Size);
                    }
                }
            }
        }
    }

    fn split_overloaded(&mut self, owners: &[(usize, HashRange)]) {
        let load_max = self.table.state.settings().get(Setting::ShardLoadMax);
        let mut shards = self.measured(owners);
        // A shard uses at most one core, and a core serves about `shard_load_max`.
        let used: u64 = shards.iter().map(|(_, _, known)| known.load.min(load_max)).sum();
        // A shard has no statistics while it splits. If load caused the split, assume that each half will use a core.
        let running = self.table.state.transfers().filter(|(_, it)| it.reason.cause == TransferCause::Load);
        let used = used + 2 * load_max * running.count() as u64;
        let cores = self.table.nodes.iter().filter(|node| node.holds && node.live).map(|node| node.cores);
        let mut idle_cores = cores.sum::<u64>().saturating_sub(used.div_ceil(load_max));
        shards.retain(|(_, _, known)| known.overloaded_ms() >= OVERLOADED_MS);
        shards.sort_cold_by_key(|(_, _, known)| Reverse(known.load));
        for (row, range, known) in shards {
            let Some(median) = dividing_position(known, load_max).filter(|_| idle_cores > 0) else {
                continue;
            };
            let cuts = slice_cuts(self.table, range, median).into_iter().filter(|cut| divides(known, *cut));
            let cut = cuts.min_by_key(|cut| cut.abs_diff(median)).unwrap_or(median);
            idle_cores -= u64::from(self.split(row, range, cut, TransferCause::Load));
        }
    }

    fn split_widest(&mut self, owners: &[(usize, HashRange)]) {
        let mut owners = owners.to_vec();
        owners.sort_cold_by_key(|(_, range)| Reverse(range.width()));
        let widest = owners[0].1.width();
        // Skip shards much narrower than the widest. Splitting them while the widest are busy would leave the widths
        // uneven.
        for (row, range) in owners.into_iter().filter(|(_, range)| 3 * range.width() > 2 * widest) {
            if self.count >= self.wanted {
                break;
            }
            self.split_in_half(row, range, TransferCause::Cores);
        }
    }

    fn merge_small(&mut self, owners: &[(usize, HashRange)]) {
        let width = |pair: &[(usize, HashRange)]| pair[0].1.width() + pair[1].1.width();
        let mut pairs: Vec<_> = owners.windows(2).filter(|pair| self.is_small(pair)).collect();
        pairs.sort_cold_by_key(|pair| width(pair));
        let (narrowest, mut emptied) = (pairs.first().map_or(0, |pair| width(pair)), Vec::new());
        // Do not merge a much wider pair while the narrowest pair cannot merge yet. As in `split_widest`, that would
        // leave the widths uneven.
        for pair in pairs.into_iter().filter(|pair| 2 * width(pair) <= 3 * narrowest) {
            let ready = |row: usize| {
                let known = self.table.statistics(row).filter(|_| self.table.may_move(row));
                known.filter(|known| known.measured_ms() >= MERGE_MEASURED_MS)
            };
            let (Some(lower), Some(upper)) = (ready(pair[0].0), ready(pair[1].0)) else { continue };
            if self.count <= self.wanted || self.slots == 0 {
                break;
            }
            // Replicas do not change cores, so keep the shard that is on the emptier cores. In a tie, keep the wider
            // shard.
            let rank = |(row, range): (usize, HashRange)| {
                (Reverse(self.sharing_cores(row, &emptied)), range.width())
            };
            let (source, target, known) = match rank(pair[0]) < rank(pair[1]) {
                true => (pair[0].0, pair[1].0, lower),
                false => (pair[1].0, pair[0].0, upper),
            };
            let (number, expected) = (self.table.shard_number(target), self.table.shard(target).version);
            let plan = TransferPlan::Merge { target: number, expected };
            if self.table.transfer(source, plan, TransferCause::Idle, known.bytes) {
                (self.count, self.slots) = (self.count - 1, self.slots - 1);
                emptied.push(source);
            }
        }
    }

    /// How many replicas will share a core with those of a shard, once the `emptied` shards are gone.
    fn sharing_cores(&self, row: usize, emptied: &[usize]) -> usize {
        let table = &*self.table;
        let stays = |other: &usize| table.rows[*other].footprint.range.is_some() && !emptied.contains(other);
        let on_node = |at: &u32| {
            let Some(core) = table.core_of(row, *at) else { return 0 };
            let held = table.held[*at as usize].iter().map(|other| *other as usize);
            held.filter(stays).filter(|other| table.core_of(*other, *at) == Some(core)).count()
        };
        table.rows[row].holders.iter().map(on_node).sum()
    }

    /// Whether the shards' combined size and load, where measured, are below a quarter of their limits.
    fn is_small(&self, shards: &[(usize, HashRange)]) -> bool {
        let known = || shards.iter().filter_map(|(row, _)| self.table.statistics(*row));
        let settings = self.table.state.settings();
        4 * known().map(|known| known.bytes).sum::<u64>() < settings.get(Setting::ShardBytesMax)
            && 4 * known().map(|known| known.peak_load).sum::<u64>() < settings.get(Setting::ShardLoadMax)
    }

    fn measured(&self, owners: &[(usize, HashRange)]) -> Vec<(usize, HashRange, &'a ShardStatistics)> {
        owners.iter().filter_map(|(row, range)| Some((*row, *range, self.table.statistics(*row)?))).collect()
    }

    fn split_in_half(&mut self, row: usize, range: HashRange, cause: TransferCause) {
        let position = split_position(range, self.table.state.map().ring().slice_count());
        // The cast is safe: half of the width is at most 2^63.
        let middle = range.first() + (range.width() / 2) as u64;
        let is_lopsided = u128::from(position.abs_diff(middle)) * 5 > range.width();
        let position = if is_lopsided && self.table.state.may_divide_slices() { middle } else { position };
        self.split(row, range, position, cause);
    }

    /// Tries to plan a split at `position`, and returns whether it was planned.
    fn split(&mut self, row: usize, range: HashRange, position: u64, cause: TransferCause) -> bool {
        let (Some(known), Some((_, upper))) = (self.table.statistics(row), range.split_at(position)) else {
            return false;
        };
        let state = self.table.state;
        if !state.may_divide_slices() && !upper.is_whole_slices(state.map().ring().slice_count()) {
            return false;
        }
        if self.slots == 0 || !self.table.may_move(row) {
            return false;
        }
        let takers = self.table.nodes.iter().filter(|node| node.receives);
        let bytes = bytes_in(state, known.bytes, upper, range);
        let first =
            takers.min_by_key(|node| (!node.has_space_for(bytes), node.is_recovering, node.surplus()));
        let Some(node) = first.map(|node| node.number) else {
            let shard = self.table.shard_number(row);
            self.table.waits.add_unfit(shard, self.table.nodes.iter().filter(|node| node.holds));
            return false;
        };
        let is_planned = self.table.transfer(row, TransferPlan::Split { position, node }, cause, bytes);
        if is_planned {
            (self.count, self.slots) = (self.count + 1, self.slots - 1);
        }
        is_planned
    }
}

/// The position that best halves a shard's load; `None` if a split is not worthwhile. The load must be substantial even
/// without the hottest key, whose load no split can divide.
fn dividing_position(known: &ShardStatistics, load_max: u64) -> Option<u64> {
    let samples = known.positions.len();
    let hottest = known.positions.chunk_by(|one, other| one == other).map(<[u64]>::len).max()?;
    if samples < SAMPLES_MAX / 2 || 2 * known.load * (samples - hottest) as u64 <= load_max * samples as u64 {
        return None;
    }
    let cuts = (1..samples).filter(|at| known.positions[at - 1] != known.positions[*at]);
    let position = known.positions[cuts.min_by_key(|at| at.abs_diff(samples / 2))?];
    divides(known, position).then_some(position)
}

/// Whether each side of the ring position `cut` has at least a quarter of the shard's load.
fn divides(known: &ShardStatistics, cut: u64) -> bool {
    let below = known.positions.partition_point(|position| *position < cut);
    4 * below.min(known.positions.len() - below) >= known.positions.len()
}
