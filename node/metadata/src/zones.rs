//! The two inputs that decide where leaders belong: the setting `leader_zones`, and the round trips between nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use krita_node_failure::Failure;
use krita_proto::v1;

use crate::{Command, MetaState, NodeNumber, node_of};

const LEADER_ZONES_MAX: usize = 16;

/// A report has all pairs of up to 64 nodes.
const REPORTED_PAIRS_MAX: usize = 2_016;

/// A round trip of up to this length never affects the choice of a leader.
pub const NEAR_US_MAX: u32 = 5_000;

/// A round trip, without the time in queues.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Distance {
    /// The round trip in microseconds.
    pub round_trip_us: u32,
    /// False if it is only an upper bound, which load may explain.
    pub is_confirmed: bool,
}

/// The distance between each measured pair of nodes, keyed with the lower number first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RoundTrips(BTreeMap<(NodeNumber, NodeNumber), Distance>);

impl RoundTrips {
    /// Adds one node's measurement. Of the two directions the shorter counts, because load only lengthens one.
    pub fn insert(&mut self, from: NodeNumber, to: NodeNumber, distance: Distance) {
        let known = self.0.entry((from.min(to), from.max(to))).or_insert(distance);
        *known = distance.min(*known);
    }

    /// Whether no two nodes are far enough apart to matter.
    pub(crate) fn are_all_near(&self) -> bool {
        self.0.values().all(|distance| distance.round_trip_us <= NEAR_US_MAX)
    }

    /// The distance from a voter to the nearest majority; `None` if it is alone or a pair has not been measured.
    pub(crate) fn quorum_distance(&self, from: NodeNumber, voters: &[NodeNumber]) -> Option<Distance> {
        let others = voters.iter().copied().filter(|to| *to != from);
        let mut distances = others
            .map(|to| self.0.get(&(from.min(to), from.max(to))).copied())
            .collect::<Option<Vec<_>>>()?;
        distances.sort_unstable();
        let (last, beyond) = distances.get((voters.len() / 2).checked_sub(1)?..)?.split_first()?;
        // A voter beyond the majority may really be nearer, unless its own distance is confirmed.
        let is_confirmed = last.is_confirmed && beyond.iter().all(|it| it.is_confirmed);
        Some(Distance { is_confirmed, ..*last })
    }

    /// The report for operators.
    pub fn report(&self, state: &MetaState, lease_ms: u32) -> v1::ZoneReport {
        let name = |node: NodeNumber| state.member(node).map(|member| member.node.node_id.clone());
        let mut pairs: Vec<_> = self.0.iter().map(|(pair, it)| (Reverse(it.round_trip_us), *pair)).collect();
        pairs.sort_unstable();
        let round_trips = pairs.into_iter().filter_map(|(Reverse(round_trip_us), (from, to))| {
            Some(v1::NodeRoundTrip { from: name(from)?, to: name(to)?, round_trip_us })
        });
        let to_quorums = state.map().shards().skip(1).filter_map(|(_, shard)| {
            let voters: Vec<NodeNumber> = shard.voters().map(|replica| replica.node()).collect();
            self.quorum_distance(node_of(shard.preferred_leader), &voters).filter(|it| it.is_confirmed)
        });
        v1::ZoneReport {
            leader_zones: state.settings().leader_zones.clone(),
            round_trips: round_trips.take(REPORTED_PAIRS_MAX).collect(),
            quorum_round_trip_us: to_quorums.max().map_or(0, |it| it.round_trip_us),
            lease_ms,
        }
    }
}

/// The position of a node's zone in `leader_zones`. All other zones share the position after the last.
pub fn zone_rank(state: &MetaState, node: NodeNumber) -> usize {
    let zones = &state.settings().leader_zones;
    let position =
        state.member(node).and_then(|member| zones.iter().position(|zone| *zone == member.node.zone));
    position.unwrap_or(zones.len())
}

/// The command that sets `leader_zones`; `None` if nothing would change.
pub(crate) fn command(state: &MetaState, zones: &[String]) -> Result<Option<Command>, Failure> {
    if zones.len() > LEADER_ZONES_MAX {
        return Err(Failure::invalid(format!("leader_zones must have at most {LEADER_ZONES_MAX} zones")));
    }
    for (position, zone) in zones.iter().enumerate() {
        // A misspelled zone would otherwise succeed and do nothing.
        if zone.is_empty() || !state.members().any(|member| member.node.zone == *zone) {
            return Err(Failure::invalid(format!(
                "cannot set leader_zones: no node has the zone {zone:?}; see `kritactl node list`"
            )));
        }
        if zones[..position].contains(zone) {
            return Err(Failure::invalid(format!("leader_zones must name the zone {zone:?} only once")));
        }
    }
    Ok((state.settings().leader_zones != zones).then(|| Command::SetLeaderZones(zones.to_vec())))
}
