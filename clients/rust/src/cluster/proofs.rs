//! The client's side of [`krita_proto::marks`]: its attempts to read several keys at one point in time.

use std::collections::VecDeque;

use bytes::Bytes;
use krita_proto::marks::Attempt;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

use super::Cluster;
use crate::types::ScanOptions;

const LONG_RANGES_MAX: usize = 64;

/// The bounds of the ranges whose last scan did not fit in one round, the most recent first.
pub(super) type LongRanges = VecDeque<(Bytes, Bytes)>;

/// The proofs of one attempt.
pub(crate) struct Proofs {
    attempt: Attempt,
    /// Marks mean nothing in another cluster.
    cluster_id: Option<Bytes>,
}

impl Proofs {
    /// Adds the proof of an answer that the result depends on.
    pub(crate) fn observe(&mut self, proof: Option<v1::ReadProof>) {
        self.attempt.observe(proof);
    }
}

impl Cluster {
    /// Begins an attempt to read these shards. Call it before sending the attempt's first request.
    pub(crate) fn begin_attempt(&self, shards: impl IntoIterator<Item = ShardNumber>) -> Proofs {
        let state = self.state();
        Proofs { attempt: state.marks.begin(shards), cluster_id: state.binding.cluster_id.clone() }
    }

    /// Remembers an attempt's marks, and returns whether its answers show one point in time.
    pub(crate) fn is_proved(&self, proofs: &Proofs) -> bool {
        let mut state = self.state();
        if state.binding.cluster_id != proofs.cluster_id {
            return false;
        }
        state.marks.remember(&proofs.attempt);
        proofs.attempt.is_consistent()
    }

    /// Whether an attempt at this scan would probably be discarded for its length. Each record serves one scan.
    pub(crate) fn take_long(&self, scan: &ScanOptions) -> bool {
        let mut state = self.state();
        let found =
            state.long_ranges.iter().position(|(start, end)| *start == scan.start && *end == scan.end);
        found.filter(|_| scan.limit.is_none()).and_then(|at| state.long_ranges.remove(at)).is_some()
    }

    /// Records that a scan has not fitted in one round.
    pub(crate) fn record_long(&self, scan: &ScanOptions) {
        let mut state = self.state();
        state.long_ranges.truncate(LONG_RANGES_MAX - 1);
        state.long_ranges.push_front((scan.start.clone(), scan.end.clone()));
    }
}
