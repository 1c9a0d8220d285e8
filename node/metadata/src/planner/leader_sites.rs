//! Decides which voters of each shard should lead it: by `leader_zones`, and then by the distance to a majority.
//!
//! Only live voters compete, and the result is only the map's preferred leader. Raft still elects any voter, so a
//! preference never costs availability. Balancing then chooses among the best voters.
//!
//! A voter stops receiving leaderships at a shorter distance than that at which it loses them, so a round trip near
//! either threshold moves nothing back and forth. Distances include the voters that are down: otherwise each restart
//! of a near node would send leaderships to a far one.

use crate::NodeNumber;
use crate::planner::leaders::{can_lead, is_free, may_lead};
use crate::planner::pins;
use crate::planner::table::Table;
use crate::zones::{Distance, NEAR_US_MAX, zone_rank};

/// A voter's fitness to lead; the lowest is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_unavailable: bool,
    is_impaired: bool,
    zone: usize,
    reach: Reach,
}

/// A voter's distance to a majority, compared with the shortest in its shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    Near,
    /// It keeps a leadership, but receives none.
    Marginal,
    Far,
}

/// Marks the voters that must not receive their shard's leadership. Returns the rows whose leader should move.
pub(super) fn rank(table: &mut Table<'_>) -> Vec<usize> {
    let mut misplaced = Vec::new();
    let has_zones = !table.state.settings().leader_zones.is_empty();
    if !has_zones && table.input.observed.round_trips.are_all_near() {
        return misplaced;
    }
    let pinned = pins::pinned_shards(table.state);
    // An operator who has set `leader_zones` wants it to hold even without balancing.
    let may_move = has_zones || pins::may_balance(table.state, table.input.now_ms);
    for row in 0..table.rows.len() {
        let ranks = ranks(table, row);
        let Some(best) = ranks.iter().map(|(_, rank)| *rank).min() else { continue };
        if ranks.iter().all(|(_, rank)| rank.zone == best.zone && rank.reach == best.reach) {
            continue;
        }
        table.rows[row].outranked =
            ranks.iter().filter(|(_, rank)| *rank > best).map(|(at, _)| *at).collect();
        let leader = table.rows[row].leader;
        let tolerated = Rank { reach: best.reach.max(Reach::Marginal), ..best };
        let is_pinned = pinned.contains(&table.shard_number(row)) && can_lead(table, leader);
        if may_move && !is_pinned && ranks.iter().any(|(at, rank)| *at == leader && *rank > tolerated) {
            misplaced.push(row);
        }
    }
    misplaced
}

/// Gives each of these shards to the best voter with the fewest leaderships.
pub(super) fn relocate(table: &mut Table<'_>, misplaced: Vec<usize>) {
    for row in misplaced {
        let best = table.rows[row].holders.iter().copied().filter(|at| may_lead(table, row, *at));
        let least = best.min_by_key(|at| (table.nodes[*at as usize].leader_surplus(), *at));
        if let Some(to) = least.filter(|_| is_free(table, row)) {
            table.lead(row, to);
        }
    }
}

fn ranks(table: &Table<'_>, row: usize) -> Vec<(u32, Rank)> {
    let holders = &table.rows[row].holders;
    let voters: Vec<NodeNumber> = holders.iter().map(|at| table.nodes[*at as usize].number).collect();
    let round_trips = &table.input.observed.round_trips;
    let distances: Vec<Option<Distance>> =
        voters.iter().map(|node| round_trips.quorum_distance(*node, &voters)).collect();
    let shortest_us = distances.iter().flatten().map(|it| it.round_trip_us).min().unwrap_or(0);
    let ranked = holders.iter().copied().zip(distances).map(|(at, distance)| {
        let node = &table.nodes[at as usize];
        let rank = Rank {
            is_unavailable: !can_lead(table, at),
            is_impaired: node.is_impaired,
            zone: zone_rank(table.state, node.number),
            reach: distance.map_or(Reach::Near, |distance| reach(distance, shortest_us)),
        };
        (at, rank)
    });
    ranked.collect()
}

fn reach(distance: Distance, shortest_us: u32) -> Reach {
    let excess_us = distance.round_trip_us - shortest_us;
    let margin_us = shortest_us / 2 + NEAR_US_MAX;
    if distance.is_confirmed && excess_us / 2 > margin_us {
        Reach::Far
    } else if excess_us > margin_us {
        Reach::Marginal
    } else {
        Reach::Near
    }
}
