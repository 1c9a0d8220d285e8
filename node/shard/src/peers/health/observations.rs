//! Compares the probes of one core's peers, and decides which of them to accuse. Pure: the caller supplies the time.
//!
//! Every comparison is relative. Uniform overload, or a fault of the observer itself, delays all peers alike, and so
//! leads to no accusation. A round trip counts only beyond the fastest one, which is the distance.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::Instant;

use super::{REPORT_TTL, Vitals};
use crate::peers::PeerCore;

/// A peer is slow in a period if its delay exceeds both this and [`FACTOR`] times that of the others.
pub(super) const DELAY_MIN: Duration = Duration::from_millis(15);
const FACTOR: u32 = 4;

/// A slow period adds this to a peer's score, and any other subtracts 1. A period without responses does not count, so
/// a long delay adds more, but one pause alone never reaches [`SCORE_TO_ACCUSE`].
const SCORE_PER_PERIOD: u32 = 2;
const SCORE_PER_PAUSE_MAX: u32 = 3;

/// An accusation begins at this score, and ends at 0.
const SCORE_TO_ACCUSE: u32 = 8;

/// A core that gets at least this much CPU time, and half as much again as the others, is busy rather than faulty. Its
/// load would follow its leaderships.
const BUSY_PER_MILLE_MIN: u32 = 250;

/// So is a saturated core, which cannot exceed the others by half if they are loaded too.
pub(super) const SATURATED_PER_MILLE: u32 = 850;

/// A peer's score is discarded after this long without a response, and the rest after the longer time.
const SCORE_TTL: Duration = Duration::from_secs(15);
const PEER_TTL: Duration = Duration::from_secs(3_600);

/// The longest round trip that distance explains, within a zone and anywhere.
const DISTANCE_IN_ZONE_MAX: Duration = Duration::from_millis(5);
const DISTANCE_MAX: Duration = Duration::from_millis(350);

/// The most that a new route between zones adds to the round trip.
const REROUTE_MAX: Duration = Duration::from_millis(150);

/// A peer's zone, compared with this node's.
#[derive(Clone, Copy, Default)]
pub(crate) enum Zone {
    Same,
    Other,
    /// Neither node names its zone.
    #[default]
    Unknown,
}

#[derive(Default)]
pub(super) struct Observations(BTreeMap<PeerCore, Observed>);

#[derive(Default)]
struct Observed {
    responded_at: Instant,
    vitals: Vitals,
    reports_impairment: bool,
    /// The round trips of the current period.
    round_trips: Vec<Duration>,
    fastest: Option<Duration>,
    /// The fastest round trip of each of the last periods. They are too few to make an accusation.
    recent_fastest: [Option<Duration>; 3],
    /// The delay and the write latency with which other peers are compared. They follow a rise at once and a fall
    /// slowly, so that noise which affects all peers, but at different times, singles out none.
    usual_delay: Duration,
    usual_write_latency: Duration,
    /// At most [`SCORE_TO_ACCUSE`].
    score: u32,
    is_accused: bool,
}

impl Observations {
    pub(super) fn record(
        &mut self,
        peer: PeerCore,
        round_trip: Duration,
        reply: &v1::ProbeReply,
        now: Instant,
    ) {
        let observed = self.0.entry(peer).or_default();
        let write_latency = Duration::from_micros(reply.write_latency_us.into());
        observed.vitals = Vitals { write_latency, cpu_per_mille: reply.cpu_per_mille.min(1_000) };
        (observed.responded_at, observed.reports_impairment) = (now, reply.impaired);
        observed.round_trips.push(round_trip);
    }

    pub(super) fn accuses(&self, peer: PeerCore) -> bool {
        self.0.get(&peer).is_some_and(|observed| observed.is_accused)
    }

    pub(super) fn is_current(&self, peer: PeerCore, now: Instant) -> bool {
        self.0.get(&peer).is_some_and(|observed| now < observed.responded_at + REPORT_TTL)
    }

    pub(super) fn is_impaired(&self, node_number: u32) -> bool {
        self.0.range(PeerCore::all_of(node_number)).any(|(_, it)| it.reports_impairment)
    }

    pub(super) fn excuse(&mut self, node_number: u32) {
        for (_, it) in self.0.range_mut(PeerCore::all_of(node_number)) {
            (it.score, it.is_accused) = (0, false);
        }
    }

    pub(super) fn forget(&mut self, node_number: u32) {
        for (_, it) in self.0.range_mut(PeerCore::all_of(node_number)) {
            *it = Observed { responded_at: it.responded_at, fastest: it.fastest, ..Observed::default() };
        }
    }

    /// Ends a period of one second. Returns whether any peer is in doubt.
    pub(super) fn assess(&mut self, now: Instant, own: Vitals, zone_of: impl Fn(u32) -> Zone) -> bool {
        self.0.retain(|_, observed| now < observed.responded_at + PEER_TTL);
        let mut periods = Vec::new();
        for (peer, observed) in &mut self.0 {
            if now >= observed.responded_at + SCORE_TTL {
                (observed.score, observed.is_accused, observed.reports_impairment) = (0, false, false);
            }
            periods.extend(observed.end_period(|| zone_of(peer.node_number)).map(|delays| (*peer, delays)));
        }
        let mut is_any_delayed = false;
        for (peer, (mean, longest)) in periods {
            let vitals = self.0[&peer].vitals;
            let is_delayed = mean.max(vitals.write_latency) > DELAY_MIN;
            let is_slow = is_delayed && self.is_outlier(peer, mean, own, now).unwrap_or(false);
            is_any_delayed |= is_delayed;
            let observed = self.0.get_mut(&peer).expect("the period is that of a known peer");
            let for_pause = ((longest * SCORE_PER_PERIOD).as_secs() as u32).min(SCORE_PER_PAUSE_MAX);
            observed.score = match is_slow {
                true => (observed.score + SCORE_PER_PERIOD + for_pause).min(SCORE_TO_ACCUSE),
                false => observed.score.saturating_sub(1),
            };
            observed.is_accused =
                observed.score == SCORE_TO_ACCUSE || (observed.is_accused && observed.score > 0);
        }
        is_any_delayed || self.0.values().any(|observed| observed.score > 0 || observed.reports_impairment)
    }

    /// Whether a peer is much slower than the cores of the other healthy nodes; `None` if there are none.
    fn is_outlier(&self, peer: PeerCore, delay: Duration, own: Vitals, now: Instant) -> Option<bool> {
        let others = || {
            let of_other_nodes = self.0.iter().filter(|(other, _)| other.node_number != peer.node_number);
            of_other_nodes
                .map(|(_, it)| it)
                .filter(|it| !it.reports_impairment && now < it.responded_at + REPORT_TTL)
        };
        let exceeds = |value: Duration, usual: Duration| value > DELAY_MIN.max(usual * FACTOR);
        let vitals = self.0[&peer].vitals;
        let usual_cpu = median(others().map(|it| it.vitals.cpu_per_mille))?.max(own.cpu_per_mille);
        let is_busy = vitals.cpu_per_mille
            >= (usual_cpu + usual_cpu / 2).clamp(BUSY_PER_MILLE_MIN, SATURATED_PER_MILLE);
        let usual_write = median(others().map(|it| it.usual_write_latency))?.max(own.write_latency);
        // An idle observer has nothing to compare with, so it neither starts an accusation nor ends one.
        let may_accuse = !own.write_latency.is_zero() || self.accuses(peer);
        let writes_slowly = may_accuse && exceeds(vitals.write_latency, usual_write);
        Some(!is_busy && (writes_slowly || exceeds(delay, median(others().map(|it| it.usual_delay))?)))
    }
}

impl Observed {
    /// Returns the mean and the longest delay of the period; `None` if it had no response.
    fn end_period(&mut self, zone: impl FnOnce() -> Zone) -> Option<(Duration, Duration)> {
        let round_trips = std::mem::take(&mut self.round_trips);
        let (least, most) = (*round_trips.iter().min()?, *round_trips.iter().max()?);
        let fastest = *self.fastest.insert(self.fastest.map_or(least, |fastest| fastest.min(least)));
        self.recent_fastest.rotate_right(1);
        self.recent_fastest[0] = Some(least);
        let distance = DISTANCE_MAX.min(match zone() {
            Zone::Same => fastest.min(DISTANCE_IN_ZONE_MAX),
            Zone::Other => {
                self.recent_fastest.into_iter().flatten().fold(fastest + REROUTE_MAX, Duration::min)
            }
            Zone::Unknown => fastest,
        });
        let mean = (round_trips.iter().sum::<Duration>() / round_trips.len() as u32).saturating_sub(distance);
        self.usual_delay = mean.max(self.usual_delay * 2 / 3);
        self.usual_write_latency = self.vitals.write_latency.max(self.usual_write_latency * 2 / 3);
        Some((mean, most - distance))
    }
}

/// Of two medians, returns the lower, so that two slow nodes do not hide each other.
fn median<T: Ord + Copy>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.get(values.len().checked_sub(1)? / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An observer of the nodes 2 and 3.
    #[derive(Default)]
    struct Observer {
        observations: Observations,
        now: Instant,
        /// What node 2 reports, and its zone.
        reply: v1::ProbeReply,
        zone: Zone,
    }

    impl Observer {
        fn warm() -> Self {
            let mut observer = Self::default();
            observer.run(3, [1, 1]);
            observer
        }

        /// Observes these round trips for some seconds. Returns whether node 2 is then accused.
        fn run(&mut self, seconds: u32, round_trips_ms: [u64; 2]) -> bool {
            for _ in 0..seconds {
                self.now = self.now + Duration::from_secs(1);
                for (node, reply) in [(2, &self.reply), (3, &Default::default())].repeat(4) {
                    let round_trip = Duration::from_millis(round_trips_ms[node as usize - 2]);
                    self.observations.record(PeerCore::first_of(node), round_trip, reply, self.now);
                }
                let own = Vitals { write_latency: Duration::from_millis(1), cpu_per_mille: 300 };
                self.observations.assess(self.now, own, |_| self.zone);
            }
            assert!(!self.observations.accuses(PeerCore::first_of(3)));
            self.observations.accuses(PeerCore::first_of(2))
        }
    }

    #[test]
    fn accusation_begins_after_four_slow_seconds_and_ends_after_eight_good_ones() {
        let mut observer = Observer::warm();
        let steps = [(3, 100), (1, 100), (7, 1), (1, 1)];
        assert_eq!(steps.map(|(seconds, ms)| observer.run(seconds, [ms, 1])), [false, true, true, false]);
    }

    #[test]
    fn peer_is_not_accused_while_it_is_excused() {
        let mut observer = Observer::warm();
        for _ in 0..10 {
            observer.observations.excuse(2);
            assert!(!observer.run(2, [100, 1]));
        }
        assert!(observer.run(2, [100, 1]));
    }

    #[test]
    fn one_pause_is_tolerated_but_repeated_ones_are_not() {
        let mut observer = Observer::warm();
        let steps = [(1, 9_000), (2, 1), (1, 2_000)];
        assert_eq!(steps.map(|(seconds, ms)| observer.run(seconds, [ms, 1])), [false, false, true]);
    }

    #[test]
    fn uniform_delay_accuses_no_peer() {
        assert!(!Observer::warm().run(60, [300, 100]));
    }

    #[test]
    fn distance_is_not_a_fault() {
        assert!(!Observer::default().run(60, [80, 1]));
        let mut rerouted = Observer { zone: Zone::Other, ..Observer::warm() };
        assert!((0..60).all(|_| !rerouted.run(1, [80, 1])));
    }

    #[test]
    fn delay_that_distance_cannot_explain_is_a_fault() {
        assert!(Observer { zone: Zone::Same, ..Observer::default() }.run(4, [80, 1]));
        assert!(Observer { zone: Zone::Other, ..Observer::warm() }.run(60, [300, 1]));
        let mut observer = Observer::warm();
        observer.observations.forget(2);
        assert!(observer.run(4, [80, 1]), "a restart does not move a node");
    }

    #[test]
    fn slow_disk_is_accused_although_its_core_responds() {
        let reply = v1::ProbeReply { write_latency_us: 50_000, ..Default::default() };
        assert!(Observer { reply, ..Observer::warm() }.run(4, [1, 1]));
    }

    #[test]
    fn saturated_core_is_not_accused_by_loaded_peers() {
        let reply = v1::ProbeReply { cpu_per_mille: 950, ..Default::default() };
        let mut observer = Observer { reply, ..Observer::warm() };
        observer.run(1, [100, 1]);
        let own = Vitals { cpu_per_mille: 800, ..Vitals::default() };
        let delay = Duration::from_millis(100);
        assert_eq!(
            observer.observations.is_outlier(PeerCore::first_of(2), delay, own, observer.now),
            Some(false)
        );
    }

    #[test]
    fn core_with_more_work_than_the_others_is_not_accused() {
        let reply = v1::ProbeReply { cpu_per_mille: 950, ..Default::default() };
        assert!(!Observer { reply, ..Observer::warm() }.run(60, [100, 1]));
    }
}
