//! The parts of queues that the front ends and the node share: the layout of a partition's keys, the translation of
//! operations on jobs into operations on those keys, and validated requests. All are plain data or pure functions.

pub mod layout;
pub mod leased;
pub mod operations;
pub mod placement;
pub mod request;

use krita_node_failure::Failure;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::QueueError;

/// The failure of a request that breaks a rule of queues.
pub fn invalid(error: QueueError) -> Failure {
    Failure::invalid(error.to_string())
}

/// Fails unless keys are placed by their hash tags, without which no shard owns a whole partition.
pub fn require_hash_tags(placement: KeyPlacement) -> Result<(), Failure> {
    match placement.uses_tags() {
        true => Ok(()),
        false => Err(Failure::invalid(
            "queues require hash tags, which are off in this cluster: run `kritactl cluster set hash_tags on`",
        )),
    }
}
