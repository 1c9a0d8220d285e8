//! Estimates the distance to each peer from one core's probes. Pure: the caller ends the periods.
//!
//! Load must not pass for distance, or leaderships would chase their own load. A queue only adds to a round trip, and
//! by varying amounts. So an estimate falls with one fast probe, but rises only after [`PERIODS`] periods in which no
//! probe was fast, the fastest ones agreed, and neither side was saturated or impaired.

use std::collections::BTreeMap;

use krita_node_metadata::NodeNumber;
use krita_node_metadata::zones::{Distance, NEAR_US_MAX, RoundTrips};
use krita_proto::v1;

const PERIODS: usize = 8;

/// An idle node probes one peer in this many periods, to notice a new route and to refresh that peer's report.
const PERIODS_PER_REFRESH: usize = 5;

#[derive(Default)]
pub(crate) struct Distances {
    peers: BTreeMap<u32, Estimate>,
    periods: usize,
}

struct Estimate {
    distance: Distance,
    /// The fastest probe of the current period, among those that may raise the estimate.
    fastest_us: Option<u32>,
    /// The same for the last periods, since one agreed with a confirmed estimate. Fewer than [`PERIODS`].
    disputing_us: Vec<u32>,
    /// The peer's own estimates.
    reported: Vec<v1::PeerDistance>,
}

impl Distances {
    pub(super) fn record(
        &mut self,
        node: u32,
        round_trip_us: u32,
        is_loaded: bool,
        reported: &[v1::PeerDistance],
    ) {
        let estimate = self.peers.entry(node).or_insert_with(|| Estimate {
            distance: Distance { round_trip_us, is_confirmed: false },
            fastest_us: None,
            disputing_us: Vec::new(),
            reported: Vec::new(),
        });
        let distance = &mut estimate.distance;
        distance.round_trip_us = distance.round_trip_us.min(round_trip_us);
        distance.is_confirmed |= round_trip_us <= NEAR_US_MAX;
        if !is_loaded || (distance.is_confirmed && agrees(round_trip_us, distance.round_trip_us)) {
            estimate.fastest_us = Some(estimate.fastest_us.unwrap_or(u32::MAX).min(round_trip_us));
        }
        if !reported.is_empty() {
            estimate.reported = reported.to_vec();
        }
    }

    /// Ends a period. `others` are the other members, in ascending order. Returns the one that is due for a refresh.
    pub(crate) fn end_period(&mut self, others: &[u32]) -> Option<u32> {
        self.peers.retain(|node, _| others.binary_search(node).is_ok());
        self.peers.values_mut().for_each(Estimate::end_period);
        self.periods += 1;
        let turn = (self.periods / PERIODS_PER_REFRESH).checked_rem(others.len())?;
        self.periods.is_multiple_of(PERIODS_PER_REFRESH).then_some(others[turn])
    }

    /// Whether a node needs probes even if its link is idle.
    pub(crate) fn is_in_doubt(&self, node: u32) -> bool {
        self.peers.get(&node).is_none_or(|it| !it.distance.is_confirmed || !it.disputing_us.is_empty())
    }

    pub(crate) fn get(&self, node: u32) -> Option<Distance> {
        self.peers.get(&node).map(|it| it.distance)
    }

    pub(crate) fn to_wire(&self) -> Vec<v1::PeerDistance> {
        let distances = self.peers.iter().map(|(node, it)| v1::PeerDistance {
            node_number: *node,
            round_trip_us: it.distance.round_trip_us,
            confirmed: it.distance.is_confirmed,
        });
        distances.collect()
    }

    /// Combines the estimates of this node, `own`, with those of its peers.
    pub(crate) fn round_trips(&self, own: u32) -> RoundTrips {
        let mut all = RoundTrips::default();
        for (node, estimate) in &self.peers {
            all.insert(NodeNumber(own), NodeNumber(*node), estimate.distance);
            for it in &estimate.reported {
                let distance = Distance { round_trip_us: it.round_trip_us, is_confirmed: it.confirmed };
                all.insert(NodeNumber(*node), NodeNumber(it.node_number), distance);
            }
        }
        all
    }
}

impl Estimate {
    fn end_period(&mut self) {
        let Some(fastest_us) = self.fastest_us.take() else { return };
        if self.distance.is_confirmed && agrees(fastest_us, self.distance.round_trip_us) {
            self.disputing_us.clear();
            return;
        }
        self.disputing_us.push(fastest_us);
        if self.disputing_us.len() == PERIODS {
            let mut sorted = std::mem::take(&mut self.disputing_us);
            sorted.sort_unstable();
            if agrees(sorted[PERIODS / 2], sorted[0]) {
                self.distance = Distance { round_trip_us: sorted[0], is_confirmed: true };
            }
        }
    }
}

/// Whether the jitter of an unloaded path explains a round trip.
fn agrees(round_trip_us: u32, distance_us: u32) -> bool {
    round_trip_us.saturating_sub(distance_us) <= distance_us / 8 + 2_000
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The estimate for a peer that was 1 ms away, after one probe in each further period.
    fn estimate_ms(probes_ms: &[u32], is_loaded: bool) -> u32 {
        let mut distances = Distances::default();
        for ms in [1].iter().chain(probes_ms) {
            distances.record(2, ms * 1_000, is_loaded, &[]);
            distances.end_period(&[2]);
        }
        distances.get(2).unwrap().round_trip_us / 1_000
    }

    #[test]
    fn estimate_rises_slowly_and_falls_at_once() {
        assert_eq!(estimate_ms(&[60; 7], false), 1);
        assert_eq!(estimate_ms(&[60; 8], false), 60);
        assert_eq!(estimate_ms(&[60, 60, 60, 60, 60, 60, 60, 60, 3], false), 3);
    }

    #[test]
    fn load_is_not_distance() {
        assert_eq!(estimate_ms(&[60; 100], true), 1, "a saturated core");
        assert_eq!(estimate_ms(&[30, 80, 45, 120].repeat(25), false), 1, "a queue that varies");
        assert_eq!(estimate_ms(&[60, 60, 60, 60, 60, 2].repeat(25), false), 1, "a queue that empties");
    }
}
