//! The client's side of [`krita_proto::marks`]: its attempts to read several keys at one point in time.

use bytes::Bytes;
use krita_proto::marks::Attempt;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

use super::Cluster;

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
}
