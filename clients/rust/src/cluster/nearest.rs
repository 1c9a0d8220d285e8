//! Chooses the node for a request: its shard's leader, or for a stale read the nearest replica.
//!
//! A node's distance is the fastest of its last reads. A node that needs measuring counts as the nearest, so the client
//! sends no probes, and tries no other replica while its own responds quickly.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::{Cluster, State};
use crate::ErrorCode;
use crate::protocol::Timestamp;
use crate::protocol::call::{Attempt, Call};
use crate::protocol::message::Request;
use crate::protocol::topology::Target;

const SAMPLES: usize = 8;

/// One slow read may have met a queue or a cold cache.
const SAMPLES_MIN: usize = 2;

/// A node is measured again once both this time and this many reads have passed without it.
const REMEASURE_AFTER_MS: u64 = 10_000;
const REMEASURE_AFTER_READS: u64 = 200;

#[derive(Default)]
pub(super) struct Nearest {
    nodes: BTreeMap<u32, Latencies>,
    reads: u64,
}

#[derive(Default)]
struct Latencies {
    /// At most [`SAMPLES`], the newest first.
    recent: Vec<Duration>,
    /// The time and the number of the newest read.
    last: Option<(Timestamp, u64)>,
}

impl Cluster {
    /// Returns the shard of a request, and chooses the target of its next attempt.
    pub(super) fn target(
        &self,
        call: &Call,
        slice: u32,
        avoid: Option<u32>,
        request: &Request,
        now: Timestamp,
    ) -> Option<(u32, Target)> {
        let state = self.state();
        let State { topology, nearest, .. } = &*state;
        let topology = topology.as_ref()?;
        let shard = request.route().shard(topology.ring(), slice);
        let target = match request.takes_any() {
            true => {
                // After a failure, all other replicas get their turn.
                let distance =
                    |node: u32| if avoid.is_some() { Duration::ZERO } else { nearest.distance(node, now) };
                let rotation = call.attempts().wrapping_add(self.preference).wrapping_add(shard);
                topology.nearest_target(shard, avoid, rotation, now, distance)
            }
            false => topology.shard_target(shard, avoid, call.attempts(), now),
        };
        Some((shard, target?))
    }

    /// Records the end of an attempt. `sent` has its node and its start, if it was a stale read.
    pub(super) fn measure(&self, sent: Option<(u32, Instant)>, failure: Option<&Attempt>) {
        let Some((node, sent_at)) = sent else { return };
        let now = self.now();
        self.state().nearest.record(node, sample(sent_at.elapsed(), failure), now);
    }
}

/// The latency to record. A node that fails quickly must not attract reads, but the caller's own mistakes must not
/// drive them away.
fn sample(elapsed: Duration, failure: Option<&Attempt>) -> Duration {
    match failure {
        None => elapsed,
        Some(Attempt::Refused(error))
            if matches!(error.code, ErrorCode::InvalidArgument | ErrorCode::PermissionDenied) =>
        {
            elapsed
        }
        Some(_) => Duration::MAX,
    }
}

impl Nearest {
    fn record(&mut self, node: u32, latency: Duration, now: Timestamp) {
        self.reads += 1;
        let known = self.nodes.entry(node).or_default();
        known.recent.truncate(SAMPLES - 1);
        known.recent.insert(0, latency);
        known.last = Some((now, self.reads));
    }

    fn distance(&self, node: u32, now: Timestamp) -> Duration {
        let is_current = |(at, read): (Timestamp, u64)| {
            now < at.after(REMEASURE_AFTER_MS) || self.reads < read + REMEASURE_AFTER_READS
        };
        let known = self
            .nodes
            .get(&node)
            .filter(|it| it.recent.len() >= SAMPLES_MIN && it.last.is_some_and(is_current));
        known.and_then(|it| it.recent.iter().copied().min()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_node_is_farthest_until_it_responds() {
        let mut nearest = Nearest::default();
        let quick = Duration::from_millis(1);
        for _ in 0..SAMPLES_MIN {
            nearest.record(1, sample(quick, Some(&Attempt::Lost(String::new()))), Timestamp(0));
        }
        assert_eq!(nearest.distance(1, Timestamp(0)), Duration::MAX);
        nearest.record(1, sample(quick, None), Timestamp(0));
        assert_eq!(nearest.distance(1, Timestamp(0)), quick);
    }

    #[test]
    fn reads_stay_near_and_follow_a_change_of_distance() {
        let mut nearest = Nearest::default();
        for (round, latencies_ms) in [(0, [100, 100, 20]), (1, [1, 100, 20])] {
            let mut counts = [0; 3];
            for read in 0..2_000_u64 {
                let now = Timestamp((round * 2_000 + read) * 100);
                let node = (0..3_u32).min_by_key(|node| nearest.distance(*node, now)).unwrap();
                nearest.record(node, Duration::from_millis(latencies_ms[node as usize]), now);
                counts[node as usize] += 1;
            }
            assert!(counts[if round == 0 { 2 } else { 0 }] > 1_750, "{counts:?}");
        }
    }
}
