//! Repairs single shards: lost replicas, replicas on leaving nodes, too few or too many replicas, and crowded zones.

use std::cmp::Reverse;

use crate::planner::score::score;
use crate::planner::table::{Table, leftover};
use crate::planner::{Finding, waits};
use crate::{MemberState, Reason, ShardNumber};

/// A repair that a shard needs, most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    ReplaceLost,
    ReplaceLeaving,
    Add,
    Remove,
    SpreadZones,
    RemoveLeftover,
}

/// Plans at most one change for each shard that needs one.
pub(super) fn repair(table: &mut Table<'_>) {
    let mut without_quorum = Count::default();
    let mut unplaced = Count::default();
    let mut needs: Vec<(Need, usize, usize)> = Vec::new();
    for row in 0..table.rows.len() {
        if table.rows[row].is_busy {
            continue;
        }
        let Some(need) = need(table, row) else { continue };
        if table.rows[row].has_quorum {
            needs.push((need, live_margin(table, row), row));
        } else {
            without_quorum.add(table.shard_number(row));
        }
    }
    needs.sort_unstable();
    for (need, _, row) in needs {
        let (from, steps_before) = (replaced(table, need, row), table.steps.len());
        if !table.is_limit_reached() && !plan_repair(table, need, row) {
            unplaced.add(table.shard_number(row));
            waits::for_destination(table, row, from);
        } else if need <= Need::Add && table.steps.len() == steps_before {
            // The less urgent repairs put no data at risk, and may be left to the operator.
            waits::for_move_limit(table, row, from);
        }
    }
    let found = |count: Count| count.first.map(|first| (count.shards, first));
    table
        .findings
        .extend(found(without_quorum).map(|(shards, first)| Finding::WithoutQuorum { shards, first }));
    table.findings.extend(found(unplaced).map(|(shards, first)| Finding::NoRoom { shards, first }));
}

#[derive(Default)]
struct Count {
    shards: u64,
    first: Option<ShardNumber>,
}

impl Count {
    fn add(&mut self, shard: ShardNumber) {
        self.shards += 1;
        self.first.get_or_insert(shard);
    }
}

fn need(table: &Table<'_>, row: usize) -> Option<Need> {
    let holders = &table.rows[row].holders;
    let node = |holder: &u32| &table.nodes[*holder as usize];
    if holders.iter().any(|holder| node(holder).lost) {
        return Some(Need::ReplaceLost);
    }
    if holders.iter().any(|holder| !node(holder).holds) {
        return Some(Need::ReplaceLeaving);
    }
    // A shard that has lost its whole range needs no repair, because it only waits for its removal.
    let is_emptied = table.rows[row].footprint.range.is_none() && table.shard(row).arc_start.is_none();
    if is_emptied {
        return None;
    }
    if holders.len() < table.wanted.max(source_replicas(table, row)) {
        return Some(Need::Add);
    }
    if holders.len() > table.floor.map_or(table.wanted, |_| factor(table)) {
        return Some(Need::Remove);
    }
    if !table.rows[row].is_transferring && crowded_zone(table, row).is_some() {
        return Some(Need::SpreadZones);
    }
    leftover(table.state, table.shard_number(row)).map(|_| Need::RemoveLeftover)
}

/// If the shard is the target of a transfer, returns the number of voters of the source. The transfer waits until the
/// target has as many voters. Under a floating factor, that can be more voters than a shard would be given now.
fn source_replicas(table: &Table<'_>, row: usize) -> usize {
    if table.floor.is_none() || !table.rows[row].is_transferring {
        return 0;
    }
    let incoming = table.state.transfers().find(|(_, it)| it.target == table.shard_number(row));
    let source = incoming.and_then(|(_, transfer)| table.state.map().shard(transfer.source));
    source.map_or(0, |source| source.voters().count().min(factor(table)))
}

/// The number of live voters beyond a majority.
fn live_margin(table: &Table<'_>, row: usize) -> usize {
    let holders = &table.rows[row].holders;
    let live = holders.iter().filter(|holder| table.nodes[**holder as usize].live).count();
    live.saturating_sub(holders.len() / 2 + 1)
}

/// The lost or leaving node whose replica the repair replaces, if any.
fn replaced(table: &Table<'_>, need: Need, row: usize) -> Option<u32> {
    table.rows[row].holders.iter().copied().find(|holder| match need {
        Need::ReplaceLost => table.nodes[*holder as usize].lost,
        Need::ReplaceLeaving => !table.nodes[*holder as usize].holds,
        Need::Add | Need::Remove | Need::SpreadZones | Need::RemoveLeftover => false,
    })
}

/// Plans the repair. Returns `false` if no node can take a replica.
fn plan_repair(table: &mut Table<'_>, need: Need, row: usize) -> bool {
    match need {
        Need::ReplaceLost | Need::ReplaceLeaving => {
            let bad = replaced(table, need, row).expect("`need` found it");
            let reason = if need == Need::ReplaceLost { Reason::Repair } else { Reason::Leaving };
            if table.rows[row].holders.len() > factor(table) && may_remove(table, row, bad) {
                table.change(row, Some(bad), None, reason);
                return true;
            }
            match choose(table, row, Some(bad)) {
                Some(to) => table.change(row, Some(bad), Some(to), reason),
                None if may_shrink(table, row, bad) => table.change(row, Some(bad), None, reason),
                None => return false,
            }
        }
        Need::Add => match choose(table, row, None) {
            Some(to) => table.change(row, None, Some(to), Reason::ReplicationFactor),
            None => return false,
        },
        Need::Remove => {
            // Remove a replica only if the shard has more than the configured factor, never because some nodes are
            // temporarily unavailable.
            let surplus = table.rows[row].holders.len() > factor(table);
            if let Some(from) = least_needed(table, row).filter(|_| surplus) {
                table.change(row, Some(from), None, Reason::ReplicationFactor);
            }
        }
        Need::SpreadZones => {
            let zone = crowded_zone(table, row).expect("`need` found it");
            let in_zone = |holder: &&u32| table.nodes[**holder as usize].zone == zone;
            let holders = table.rows[row].holders.iter().filter(in_zone);
            let fullest = holders.max_by_key(|holder| (table.nodes[**holder as usize].surplus(), **holder));
            let from = *fullest.expect("a crowded zone has holders");
            match choose_outside(table, row, from) {
                Some(to) => table.change(row, Some(from), Some(to), Reason::Zones),
                None => return false,
            }
        }
        Need::RemoveLeftover => {
            let learner = leftover(table.state, table.shard_number(row)).expect("`need` found it");
            table.remove_leftover(row, learner);
        }
    }
    true
}

fn factor(table: &Table<'_>) -> usize {
    table.state.settings().get(crate::Setting::ReplicationFactor) as usize
}

/// Whether a floating replication factor lets a shard drop a replica that is lost or leaving, without a replacement.
fn may_shrink(table: &Table<'_>, row: usize, bad: u32) -> bool {
    let Some(floor) = table.floor else { return false };
    let member = table.state.member(table.nodes[bad as usize].number);
    let may_return = member.is_some_and(|member| member.state == MemberState::Active);
    // Keep the replica of a node that may return: with four live replicas, a group of five survives as many further
    // failures as a group of four.
    let kept = if may_return { floor.max(table.staying(row) | 1) } else { floor };
    table.rows[row].holders.len() > kept && may_remove(table, row, bad)
}

/// A zone with more replicas of the shard than necessary, if a node in another zone can take one.
fn crowded_zone(table: &Table<'_>, row: usize) -> Option<usize> {
    let holders = &table.rows[row].holders;
    let zone_of = |holder: &u32| table.nodes[*holder as usize].zone;
    let (count, zone) = holders
        .iter()
        .map(|holder| (table.in_zone(row, zone_of(holder), None), zone_of(holder)))
        .max_by_key(|(count, zone)| (*count, Reverse(*zone)))?;
    let elsewhere = |to: u32| table.nodes[to as usize].zone != zone && table.fits(row, None, to);
    (count > table.zone_max(row) && (0..table.nodes.len() as u32).any(elsewhere)).then_some(zone)
}

/// Chooses the node for a new replica of the shard, which replaces the one on `leaves` or is an additional one.
///
/// It prefers the best-scoring node that stays within its share, then the best-scoring one that stays within its
/// bounds, then the one that exceeds them least. Nodes in crowded zones come last. If the planner balances cores, an
/// emptier core takes precedence over the score.
fn choose(table: &mut Table<'_>, row: usize, leaves: Option<u32>) -> Option<u32> {
    best(table, row, |table, to| table.fits(row, leaves, to)).or_else(|| {
        // No zone has capacity. Two replicas in one zone are better than a missing replica.
        best(table, row, |table, to| table.may_receive(row, to))
    })
}

fn choose_outside(table: &mut Table<'_>, row: usize, from: u32) -> Option<u32> {
    let zone = table.nodes[from as usize].zone;
    best(table, row, |table, to| table.nodes[to as usize].zone != zone && table.fits(row, Some(from), to))
}

fn best(table: &mut Table<'_>, row: usize, may: impl Fn(&Table<'_>, u32) -> bool) -> Option<u32> {
    let shard_seed = table.rows[row].seed;
    let mut best: Option<((u8, i64, i64, u64), u32)> = None;
    for to in 0..table.nodes.len() as u32 {
        let node = &table.nodes[to as usize];
        let after = node.surplus() + table.rows[row].footprint.size;
        let tier = if after <= 0 { 0 } else { 1 + u8::from(after > table.data_band(node.share)) };
        if !node.receives || best.is_some_and(|((best_tier, ..), _)| best_tier < tier) {
            continue;
        }
        let above = if tier == 2 { after } else { 0 };
        let key = (tier, above, table.core_replicas(row, to), score(shard_seed, node.seed, node.weight));
        // `may` is evaluated last, because it is the most expensive check.
        if best.is_none_or(|(best_key, _)| key < best_key) && may(table, to) {
            best = Some((key, to));
        }
    }
    table.operations += table.nodes.len() as u64;
    best.map(|(_, to)| to)
}

/// Chooses a replica to remove, such that a live majority remains. It prefers a node that is down, then the zone with
/// the most replicas, then the node furthest above its share, then a follower.
fn least_needed(table: &Table<'_>, row: usize) -> Option<u32> {
    let key = |holder: &u32| {
        let node = &table.nodes[*holder as usize];
        let leads = table.rows[row].leader == *holder;
        (!node.live, table.in_zone(row, node.zone, None), node.surplus() - i64::from(leads), *holder)
    };
    let holders = table.rows[row].holders.iter().copied();
    holders.filter(|holder| may_remove(table, row, *holder)).max_by_key(key)
}

fn may_remove(table: &Table<'_>, row: usize, holder: u32) -> bool {
    let others = || table.rows[row].holders.iter().filter(|other| **other != holder);
    let live = others().filter(|other| table.nodes[**other as usize].live).count();
    others().count() > 0 && live > others().count() / 2
}
