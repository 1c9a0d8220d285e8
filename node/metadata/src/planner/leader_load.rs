//! Balances the load on the nodes' leader replicas when shards differ in width or in load.
//!
//! Leaders serve all reads, so load is balanced by moving leaderships, and bytes by moving replicas. A change here
//! keeps every node's number of leaderships within its bounds and does not concentrate them on a core, so it does not
//! undo the other leader balancing. Each change lowers the sum of the squared loads, so balancing terminates.

use std::cmp::Reverse;

use krita_proto::ordering::SortCold as _;

use crate::planner::leaders::{CoreCounts, can_lead, core_counts, may_lead};
use crate::planner::quota::SCALE;
use crate::planner::table::{Table, band};

/// The maximum number of pairs of shards that one plan compares.
const PAIRS_TRIED_MAX: usize = 1 << 16;

/// A node hands over leaderships if the load of the shards that it leads exceeds its share by more than this
/// percentage.
const TOLERANCE_PERCENT: i64 = 10;

/// Plans at most one handover or exchange of leaderships for each overloaded node.
pub(super) fn balance(table: &mut Table<'_>) {
    let mut excess: Vec<i64> = table.nodes.iter().map(|node| -node.leader_share).collect();
    for row in &table.rows {
        excess[row.leader as usize] += row.footprint.load;
    }
    let is_overloaded = |at: &u32| {
        can_lead(table, *at)
            && 100 * excess[*at as usize] > TOLERANCE_PERCENT * table.nodes[*at as usize].leader_share
    };
    let mut overloaded: Vec<u32> = (0..table.nodes.len() as u32).filter(is_overloaded).collect();
    overloaded.sort_cold_by_key(|at| Reverse(excess[*at as usize]));
    let (mut cores, mut tries_left) = (core_counts(table), PAIRS_TRIED_MAX);
    for from in overloaded {
        // An exchange takes two steps, and the first step alone could make the balance worse, so the plan must have
        // capacity for both.
        if table.leader_steps_left() < 2 {
            return;
        }
        let options = options(table, from, tries_left);
        tries_left -= options.len();
        let gains = options.into_iter().filter_map(|it| Some((gain(table, &excess, &cores, from, it)?, it)));
        let Some((_, (row, to, returned))) = gains.max() else { continue };
        for (row, from, to) in [(row, from, to)].into_iter().chain(returned.map(|it| (it, to, from))) {
            excess[from as usize] -= table.rows[row].footprint.load;
            excess[to as usize] += table.rows[row].footprint.load;
            for (at, change) in [(from, -1), (to, 1)] {
                if let Some(core) = table.core_of(row, at) {
                    *cores.entry((at, core)).or_default() += change;
                }
            }
            table.lead(row, to);
        }
    }
}

/// A shard, its new leader, and the shard whose leadership that node returns in exchange.
type Handover = (usize, u32, Option<usize>);

fn options(table: &Table<'_>, from: u32, limit: usize) -> Vec<Handover> {
    let held = table.held[from as usize].iter().map(|row| *row as usize);
    let (led, followed): (Vec<usize>, Vec<usize>) =
        held.filter(|row| table.may_move(*row)).partition(|row| table.rows[*row].leader == from);
    let followed = &followed;
    let options = led.into_iter().flat_map(|row| {
        let others = table.rows[row].holders.iter().copied();
        others.filter(move |to| *to != from && may_lead(table, row, *to)).flat_map(move |to| {
            let returned = followed
                .iter()
                .copied()
                .filter(move |other| table.rows[*other].leader == to && may_lead(table, *other, from));
            returned.map(Some).chain([None]).map(move |returned| (row, to, returned))
        })
    });
    options.take(limit).collect()
}

/// By how much a handover lowers the sum of the squared loads; `None` if it is not allowed or hardly helps.
fn gain(table: &Table<'_>, excess: &[i64], cores: &CoreCounts, from: u32, handover: Handover) -> Option<i64> {
    let (row, to, returned) = handover;
    let (giver, taker) = (&table.nodes[from as usize], &table.nodes[to as usize]);
    let amount = table.rows[row].footprint.load - returned.map_or(0, |it| table.rows[it].footprint.load);
    let difference = excess[from as usize] - excess[to as usize];
    let helps = amount > giver.leader_share / 20 && amount + amount / 8 < difference;
    let keeps_counts = returned.is_some()
        || (giver.leader_surplus() - SCALE as i64 >= -band(giver.leader_share)
            && taker.leader_surplus() + SCALE as i64 <= band(taker.leader_share));
    // Computes how the sum of the squared leadership counts of a node's cores changes if the node gains one leadership
    // and loses another.
    let crowding = |at: u32, gained: Option<usize>, lost: Option<usize>| {
        let [gained, lost] = [gained, lost].map(|row| table.core_of(row?, at));
        let count = |core: u16| cores.get(&(at, core)).copied().unwrap_or(0);
        let change =
            gained.map_or(0, |core| 2 * count(core) + 1) + lost.map_or(0, |core| 1 - 2 * count(core));
        if gained == lost { 0 } else { change }
    };
    let crowds = crowding(from, returned, Some(row)) + crowding(to, Some(row), returned) > 0;
    (helps && keeps_counts && !crowds).then_some(amount * (difference - amount))
}
