//! Balances leaderships: each node leads its share of the shards, spread evenly over its cores.
//!
//! The planner only sets the preferred leader in the map. A shard's replicas transfer leadership to it while it is
//! healthy.

use std::collections::{BTreeMap, VecDeque};

use crate::MemberState;
use crate::planner::quota::{SCALE, divide};
use crate::planner::table::{Node, Table, band};
use crate::planner::{core_leaders, leader_load, pins};

/// How many pairs of shards are tried to even out the cores of one node.
const CORE_SWAPS_TRIED_MAX: usize = 4096;

/// The maximum number of (shard, node) pairs that one plan examines to balance leaderships.
const OPERATIONS_MAX: u64 = 20_000_000;

/// The number of leaderships on each core that has a replica, keyed by the node's index and the core.
pub(super) type CoreCounts = BTreeMap<(u32, u16), i64>;

/// Moves leaderships off the nodes that are leaving or draining.
pub(super) fn move_off_leaving_nodes(table: &mut Table<'_>) {
    set_shares(table);
    for row in 0..table.rows.len() {
        let leader = table.rows[row].leader;
        if !is_free(table, row) || !is_leaving(table, leader) {
            continue;
        }
        let others =
            voters_now(table, row).into_iter().filter(|at| *at != leader && may_lead(table, row, *at));
        let least = others.min_by_key(|at| (table.nodes[*at as usize].leader_surplus(), *at));
        if let Some(to) = least {
            table.lead(row, to);
        }
    }
}

/// Evens out the numbers of leaderships, and then their load.
pub(super) fn balance(table: &mut Table<'_>) {
    set_shares(table);
    let pinned = pins::pinned_shards(table.state);
    for row in 0..table.rows.len() {
        // This is the last stage that moves anything, so a pin does not keep the shard's replicas in place.
        let stays = pinned.contains(&table.shard_number(row)) && can_lead(table, table.rows[row].leader);
        table.rows[row].is_busy |= stays;
    }
    match table.balances_cores {
        true => core_leaders::balance(table),
        false => balance_nodes(table),
    }
    if table.is_weighted && table.has_statistics {
        leader_load::balance(table);
    }
}

/// Evens out leaderships over nodes, and then over the cores of each node.
fn balance_nodes(table: &mut Table<'_>) {
    let mut is_stuck = vec![false; table.nodes.len()];
    let operations_max = table.operations + OPERATIONS_MAX;
    while let Some((at, is_above)) = most_unbalanced(table, &is_stuck) {
        if table.is_leader_limit_reached() || table.operations > operations_max {
            return;
        }
        match chain(table, at, is_above) {
            Some(chain) => {
                for (row, to) in chain {
                    table.lead(row, to);
                }
            }
            None => is_stuck[at as usize] = true,
        }
    }
    balance_cores(table);
}

/// Computes each node's share of leaderships by its weight or its cores, capped at the number of its replicas.
fn set_shares(table: &mut Table<'_>) {
    let weight = |node: &Node| if table.balances_cores { node.cores } else { u64::from(node.weight) };
    let weights: Vec<u64> = (0..table.nodes.len() as u32)
        .map(|at| if can_lead(table, at) { weight(&table.nodes[at as usize]) } else { 0 })
        .collect();
    let limits: Vec<u64> = table.nodes.iter().map(|node| node.replicas * SCALE).collect();
    let shares = divide(table.owner_count() * SCALE, &weights, &limits);
    for (node, share) in table.nodes.iter_mut().zip(shares) {
        node.leader_share = share as i64;
    }
}

pub(super) fn can_lead(table: &Table<'_>, at: u32) -> bool {
    let node = &table.nodes[at as usize];
    node.holds && node.live
}

/// Whether a holder may receive the shard's leadership.
pub(super) fn may_lead(table: &Table<'_>, row: usize, at: u32) -> bool {
    can_lead(table, at) && !table.rows[row].outranked.contains(&at)
}

fn is_leaving(table: &Table<'_>, at: u32) -> bool {
    let member = table.state.member(table.nodes[at as usize].number);
    member.is_some_and(|member| match member.state {
        MemberState::Draining | MemberState::Decommissioning | MemberState::Retired => true,
        MemberState::Joining | MemberState::Active => false,
    })
}

/// Whether the shard has a quorum and no change in progress.
pub(super) fn is_free(table: &Table<'_>, row: usize) -> bool {
    !table.rows[row].is_busy && table.rows[row].has_quorum
}

/// The shard's voters. Valid only while no membership change is in progress.
fn voters_now(table: &Table<'_>, row: usize) -> Vec<u32> {
    table.rows[row].holders.clone()
}

fn most_unbalanced(table: &Table<'_>, is_stuck: &[bool]) -> Option<(u32, bool)> {
    let mut most_unbalanced = None;
    let mut excess_max = 0;
    for (at, node) in (0..).zip(&table.nodes) {
        let surplus = node.leader_surplus();
        let excess = surplus.abs() - band(node.leader_share);
        if excess > excess_max && can_lead(table, at) && !is_stuck[at as usize] {
            excess_max = excess;
            most_unbalanced = Some((at, surplus > 0));
        }
    }
    most_unbalanced
}

/// Finds the shortest chain of (shard, new leader). If `is_above`, the chain passes a leadership from `start` to a node
/// with fewer leaderships. Otherwise it passes one to `start` from a node with more.
fn chain(table: &mut Table<'_>, start: u32, is_above: bool) -> Option<Vec<(usize, u32)>> {
    // `reached[node]` is the shard whose leadership moves, and the previous node on the path from `start`.
    let mut reached: BTreeMap<u32, (usize, u32)> = BTreeMap::new();
    let mut queue = VecDeque::from([start]);
    while let Some(at) = queue.pop_front() {
        let mut ends: Vec<(i64, u32)> = Vec::new();
        for (row, next) in neighbours(table, at, is_above) {
            if next == start || reached.contains_key(&next) {
                continue;
            }
            reached.insert(next, (row, at));
            queue.push_back(next);
            let difference =
                table.nodes[start as usize].leader_surplus() - table.nodes[next as usize].leader_surplus();
            let difference = if is_above { difference } else { -difference };
            if difference > SCALE as i64 {
                ends.push((-difference, next));
            }
        }
        if let Some((_, end)) = ends.into_iter().min() {
            return Some(trace(&reached, start, end, is_above));
        }
    }
    None
}

/// The nodes that can take a leadership from `at` (if `is_above`) or give one to `at` (otherwise), each with the shard
/// whose leadership would move.
fn neighbours(table: &mut Table<'_>, at: u32, is_above: bool) -> Vec<(usize, u32)> {
    let mut found = Vec::new();
    let rows = &table.held[at as usize];
    for row in rows.iter().map(|row| *row as usize).filter(|row| table.may_move(*row)) {
        let leader = table.rows[row].leader;
        if is_above && leader == at {
            let others = table.rows[row].holders.iter().filter(|to| **to != at && may_lead(table, row, **to));
            found.extend(others.map(|to| (row, *to)));
        } else if !is_above && leader != at && !table.rows[row].outranked.contains(&at) {
            found.push((row, leader));
        }
    }
    table.operations += rows.len() as u64;
    found
}

fn trace(reached: &BTreeMap<u32, (usize, u32)>, start: u32, end: u32, is_above: bool) -> Vec<(usize, u32)> {
    let mut chain = Vec::new();
    let mut at = end;
    while at != start {
        let (row, before) = reached[&at];
        chain.push((row, if is_above { at } else { before }));
        at = before;
    }
    chain
}

pub(super) fn core_counts(table: &Table<'_>) -> CoreCounts {
    let mut led = CoreCounts::new();
    for (row, shard) in table.rows.iter().enumerate().filter(|(_, it)| it.footprint.range.is_some()) {
        for at in shard.holders.iter().copied() {
            if let Some(core) = table.core_of(row, at) {
                *led.entry((at, core)).or_default() += i64::from(shard.leader == at);
            }
        }
    }
    led
}

/// Swaps leaderships between nodes to balance their cores. Each swap lowers the sum of the squared leadership counts of
/// the cores.
fn balance_cores(table: &mut Table<'_>) {
    let mut led = core_counts(table);
    let mut tried = 0;
    for at in 0..table.nodes.len() as u32 {
        while tried < CORE_SWAPS_TRIED_MAX && !table.is_leader_limit_reached() {
            let of_node = || led.range((at, 0)..=(at, u16::MAX)).map(|((_, core), count)| (*count, *core));
            let (Some((most, full)), Some((least, idle))) = (of_node().max(), of_node().min()) else { break };
            if most - least < 2 {
                break;
            }
            let gives = |table: &Table<'_>, row: usize| {
                table.may_move(row) && table.rows[row].leader == at && table.core_of(row, at) == Some(full)
            };
            let takes = |table: &Table<'_>, row: usize| {
                table.may_move(row) && table.rows[row].leader != at && table.core_of(row, at) == Some(idle)
            };
            let of = |table: &Table<'_>, may: &dyn Fn(&Table<'_>, usize) -> bool| -> Vec<usize> {
                table.held[at as usize]
                    .iter()
                    .map(|row| *row as usize)
                    .filter(|row| may(table, *row))
                    .collect()
            };
            let (giving, taking) = (of(table, &gives), of(table, &takes));
            let mut swap = None;
            'search: for first in &giving {
                for second in &taking {
                    tried += 1;
                    let other = table.rows[*second].leader;
                    let holds = table.rows[*first].holders.contains(&other)
                        && may_lead(table, *first, other)
                        && !table.rows[*second].outranked.contains(&at);
                    let (Some(gains), Some(loses)) =
                        (table.core_of(*first, other), table.core_of(*second, other))
                    else {
                        continue;
                    };
                    // A core without replicas has no entry.
                    let of_core = |core: u16| led.get(&(other, core)).copied().unwrap_or(0);
                    let there = of_core(gains) - of_core(loses);
                    if holds && (gains == loses || there < most - least - 2) {
                        swap = Some((*first, *second, other, gains, loses));
                        break 'search;
                    }
                    if tried >= CORE_SWAPS_TRIED_MAX {
                        break 'search;
                    }
                }
            }
            let Some((first, second, other, gains, loses)) = swap else { break };
            table.lead(first, other);
            table.lead(second, at);
            for (key, change) in
                [((at, full), -1), ((at, idle), 1), ((other, gains), 1), ((other, loses), -1)]
            {
                *led.entry(key).or_default() += change;
            }
        }
    }
}
