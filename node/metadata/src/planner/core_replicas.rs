//! Spreads each node's replicas evenly over its cores, for `balance_cores`.
//!
//! A shard's number determines its core on every node, so a replica cannot move within a node. Instead, two nodes
//! *swap* two replicas of equal size. That keeps their totals, so it does not undo the balance of the nodes, and it
//! lowers the sum of the squared replica counts of the cores, so spreading terminates.
//!
//! Among equal nodes, a swap exists as long as two cores with the same number differ by two replicas. Once all cores
//! hold equally many, each can also lead equally many, because a regular bipartite graph has a perfect matching.

use crate::Reason;
use crate::planner::statistics::NO_SKEW;
use crate::planner::table::Table;

/// The maximum number of (shard, node) pairs that one plan examines.
const OPERATIONS_MAX: u64 = 2_000_000;

/// The replica of `given` moves to `partner`, and the replica of `taken` moves from there.
struct Swap {
    gain: i64,
    partner: u32,
    given: usize,
    taken: usize,
}

/// Plans swaps, unless the plan has other steps or hash ranges are moving.
pub(super) fn spread(table: &mut Table<'_>) {
    if !table.steps.is_empty() || table.rows.iter().any(|row| row.is_transferring) {
        return;
    }
    // All shards without a skew have the same size. Only those are swapped.
    let is_typical = |row: &usize| table.statistics(*row).is_some_and(|known| known.byte_skew == NO_SKEW);
    let Some(typical) = (0..table.rows.len()).find(is_typical) else { return };
    let (size, operations_max) = (table.rows[typical].footprint.size, table.operations + OPERATIONS_MAX);
    for at in 0..table.nodes.len() as u32 {
        while is_uneven(table, at) && can_swap(table, at) && table.operations < operations_max {
            let Some(Swap { partner, given, taken, .. }) = best_swap(table, at, size) else { break };
            table.change(given, Some(at), Some(partner), Reason::Balance);
            table.change(taken, Some(partner), Some(at), Reason::Balance);
        }
    }
}

fn is_uneven(table: &Table<'_>, at: u32) -> bool {
    let counts = &table.nodes[at as usize].core_replicas;
    counts.iter().max().zip(counts.iter().min()).is_some_and(|(most, least)| most - least >= 2)
}

/// Whether both moves of a swap can start on a node. One alone would unbalance the nodes.
fn can_swap(table: &Table<'_>, at: u32) -> bool {
    let node = &table.nodes[at as usize];
    node.holds && node.live && node.receives && table.has_room_for_moves(at, 2)
}

fn best_swap(table: &mut Table<'_>, at: u32, size: i64) -> Option<Swap> {
    let mut best: Option<Swap> = None;
    for partner in 0..table.nodes.len() as u32 {
        if partner == at || !can_swap(table, partner) {
            continue;
        }
        table.operations += (table.held[at as usize].len() + table.held[partner as usize].len()) as u64;
        let moves = best_move(table, at, partner, size).zip(best_move(table, partner, at, size));
        let Some(((gain_there, given), (gain_back, taken))) = moves else { continue };
        // If the two shards share a core, the true gain is higher than this sum.
        let gain = gain_there + gain_back;
        if gain > best.as_ref().map_or(0, |best| best.gain) {
            best = Some(Swap { gain, partner, given, taken });
        }
    }
    best
}

/// The shard whose replica is best moved between two nodes, with half the amount by which that lowers the sum of the
/// squared counts. In a tie, a follower moves.
fn best_move(table: &Table<'_>, from: u32, to: u32, size: i64) -> Option<(i64, usize)> {
    let mut best: Option<((i64, bool), usize)> = None;
    for row in table.held[from as usize].iter().map(|row| *row as usize) {
        if !table.may_move(row) || table.rows[row].footprint.size != size {
            continue;
        }
        let gain = table.core_replicas(row, from) - table.core_replicas(row, to) - 1;
        let key = (gain, table.rows[row].leader != from);
        if best.is_none_or(|(best_key, _)| key > best_key) && table.fits(row, Some(from), to) {
            best = Some((key, row));
        }
    }
    best.map(|((gain, _), row)| (gain, row))
}
