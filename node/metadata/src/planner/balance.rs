//! Balances replicas: moves them one at a time from the fullest node to the emptiest, until all are within bounds.

use std::ops::RangeInclusive;

use crate::Reason;
use crate::planner::Finding;
use crate::planner::quota::SCALE;
use crate::planner::score::{mix, score};
use crate::planner::table::Table;

/// The maximum number of movable shards that are compared for one move.
const CANDIDATES_MAX: usize = 64;

/// The maximum number of a node's shards that are examined for one move.
const SHARDS_TRIED_MAX: usize = 4096;

/// The maximum number of partner nodes that are tried for one unbalanced node.
const PARTNERS_MAX: usize = 64;

/// The maximum number of partner nodes that are tried for an indirect move, which goes via a third node.
const DETOURS_MAX: usize = 4;

/// Plans balancing moves. Each move is between nodes whose surpluses differ by more than the shard's size, so the sum
/// of the squared surpluses decreases.
pub(super) fn balance(table: &mut Table<'_>) {
    let mut is_stuck = vec![false; table.nodes.len()];
    while !table.is_limit_reached() {
        let Some((at, is_above)) = most_unbalanced(table, &is_stuck) else { break };
        let moved = if is_above { relieve(table, at) } else { fill(table, at) };
        is_stuck[at as usize] = !moved;
    }
    let nodes = is_stuck.iter().filter(|stuck| **stuck).count() as u64;
    // An imbalance is expected while moves are running, and among shards of unequal size.
    if nodes > 0 && !table.is_weighted && table.nodes.iter().all(|node| node.moves == 0) {
        table.findings.push(Finding::Uneven { nodes });
    }
}

/// The node that is furthest outside the tolerance around its share, and whether it holds too much rather than too
/// little.
fn most_unbalanced(table: &Table<'_>, is_stuck: &[bool]) -> Option<(u32, bool)> {
    let mut most_unbalanced = None;
    let mut excess_max = 0;
    for (at, node) in (0..).zip(&table.nodes) {
        let surplus = node.surplus();
        let excess = surplus.abs() - table.data_band(node.share);
        let is_above = surplus > 0;
        let can = if is_above { can_give(table, at) } else { can_take(table, at) };
        if excess > excess_max && can && !is_stuck[at as usize] {
            excess_max = excess;
            most_unbalanced = Some((at, is_above));
        }
    }
    most_unbalanced
}

/// Whether balancing may move replicas off the node. It must be live, not leaving (repair handles that), and below its
/// limit of concurrent moves.
fn can_give(table: &Table<'_>, at: u32) -> bool {
    let node = &table.nodes[at as usize];
    node.holds && node.live && !table.is_saturated(at)
}

fn can_take(table: &Table<'_>, at: u32) -> bool {
    table.nodes[at as usize].receives && !table.is_saturated(at)
}

/// Whether a move improves the balance: it must go from a node above its share to a node below its share. Suppose that
/// both nodes were above their shares, or both below, because better partners are temporarily busy. The replica would
/// then have to move again later.
fn helps(table: &Table<'_>, from: u32, to: u32) -> bool {
    let is_across = table.nodes[from as usize].surplus() > 0 && table.nodes[to as usize].surplus() < 0;
    is_across && (table.is_weighted || size_max(table, from, to) >= SCALE as i64)
}

/// The size of the largest shard whose move would reduce the difference between two nodes' surpluses. If shards differ
/// in size, the limit is lower, because a tiny gain is not worth the copying.
fn size_max(table: &Table<'_>, from: u32, to: u32) -> i64 {
    let difference = table.nodes[from as usize].surplus() - table.nodes[to as usize].surplus();
    if table.is_weighted { difference * 8 / 9 } else { difference - 1 }
}

fn relieve(table: &mut Table<'_>, from: u32) -> bool {
    let partners = partners(table, from, |table, to| {
        (table.nodes[to as usize].receives && helps(table, from, to))
            .then(|| table.nodes[to as usize].surplus())
    });
    partners.iter().any(|to| move_one(table, from, *to))
        || partners.iter().take(DETOURS_MAX).any(|to| move_via_third_node(table, from, *to))
}

fn fill(table: &mut Table<'_>, to: u32) -> bool {
    let partners = partners(table, to, |table, from| {
        (can_give(table, from) && helps(table, from, to)).then(|| -table.nodes[from as usize].surplus())
    });
    partners.iter().any(|from| move_one(table, *from, to))
        || partners.iter().take(DETOURS_MAX).any(|from| move_via_third_node(table, *from, to))
}

/// The nodes that could rebalance the node `of` by taking a replica from it or giving one to it, best first.
fn partners(table: &mut Table<'_>, of: u32, key: impl Fn(&Table<'_>, u32) -> Option<i64>) -> Vec<u32> {
    let all = (0..table.nodes.len() as u32).filter(|at| *at != of);
    let mut keyed: Vec<(i64, u32)> = all.filter_map(|at| key(table, at).map(|key| (key, at))).collect();
    let most = PARTNERS_MAX.min(keyed.len());
    if most > 0 {
        keyed.select_nth_unstable(most - 1);
        keyed.truncate(most);
        keyed.sort_unstable();
    }
    table.operations += table.nodes.len() as u64;
    keyed.into_iter().map(|(_, at)| at).collect()
}

/// Moves one replica from `from` to `to`. Of the replicas that can move, it chooses the one that evens out the cores
/// best, and then the one that scores best on `to`.
fn move_one(table: &mut Table<'_>, from: u32, to: u32) -> bool {
    let sizes = 1..=size_max(table, from, to);
    match movable(table, (from, to), &sizes, None) {
        Some(row) => {
            table.change(row, Some(from), Some(to), Reason::Balance);
            true
        }
        None => false,
    }
}

/// Moves a replica from `from` to a third node, and one from that node to `to`. Used if no direct move is possible.
fn move_via_third_node(table: &mut Table<'_>, from: u32, to: u32) -> bool {
    let is_third =
        |table: &Table<'_>, at: u32| at != from && at != to && can_give(table, at) && can_take(table, at);
    let thirds: Vec<u32> =
        (0..table.nodes.len() as u32).filter(|at| is_third(table, *at)).take(PARTNERS_MAX).collect();
    let sizes = 1..=size_max(table, from, to);
    for via in thirds {
        let Some(second) = movable(table, (via, to), &sizes, None) else { continue };
        // Both shards must have the same size, so that the third node's total does not change.
        let size = table.rows[second].footprint.size;
        let Some(first) = movable(table, (from, via), &(size..=size), Some(second)) else { continue };
        table.change(second, Some(via), Some(to), Reason::Balance);
        table.change(first, Some(from), Some(via), Reason::Balance);
        return true;
    }
    false
}

/// Finds a shard whose replica on `from` may move to `to`. The search starts at a different offset for each pair of
/// nodes, so that two nodes do not share more shards than they would by chance.
fn movable(
    table: &mut Table<'_>,
    (from, to): (u32, u32),
    sizes: &RangeInclusive<i64>,
    except: Option<usize>,
) -> Option<usize> {
    let held = &table.held[from as usize];
    if held.is_empty() {
        return None;
    }
    let node = &table.nodes[to as usize];
    let start = (mix(table.nodes[from as usize].seed ^ node.seed) % held.len() as u64) as usize;
    let mut best = None;
    let mut candidates = 0;
    let mut operations = 0;
    for step in 0..held.len().min(SHARDS_TRIED_MAX) {
        let row = held[(start + step) % held.len()] as usize;
        operations += 1;
        let shard = &table.rows[row];
        let is_free = table.may_move(row) && Some(row) != except;
        if !is_free || !sizes.contains(&shard.footprint.size) || !table.fits(row, Some(from), to) {
            continue;
        }
        candidates += 1;
        let crowding = table.core_replicas(row, to) - table.core_replicas(row, from);
        let key = ((crowding, score(shard.seed, node.seed, node.weight)), row);
        if best.is_none_or(|best| key < best) {
            best = Some(key);
        }
        if candidates == CANDIDATES_MAX {
            break;
        }
    }
    table.operations += operations;
    best.map(|(_, row)| row)
}
