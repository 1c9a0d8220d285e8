//! Lets a REST client fix the position at which an atomic batch is coordinated and recorded, as native clients do.
//!
//! Without an anchor key, a batch is coordinated at the start of a slice, unless it is inside one hash tag. After a
//! split, that position can belong to a shard that has none of the batch's keys. A client also cannot predict it for a
//! job. Those rules cannot change, because a retry must reach its record through a node of any release. Earlier nodes
//! reject a batch with an anchor key, so every node that accepts one applies the rules below. They must never change
//! either.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{JobIds, PARTITIONS, partition_of, split_prefix};
use krita_proto::routing::KEY_BYTES_MAX;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

/// How many series of job IDs are tried for a partition. All miss it once in 10^14 batches, which costs only a commit.
const SERIES_MAX: u64 = 256;

/// A key that names a position. It need not exist or belong to the batch, and requires no permission.
pub struct Anchor(Bytes);

impl Anchor {
    pub fn new(key: Bytes) -> Result<Self, Failure> {
        match (1..=KEY_BYTES_MAX).contains(&key.len()) {
            true => Ok(Self(key)),
            false => Err(Failure::invalid(format!("anchor_key must be 1 to {KEY_BYTES_MAX} bytes"))),
        }
    }

    /// A hash tag counts even while tags are off, so that turning them on cannot separate a retry from its record.
    pub fn position(&self) -> u64 {
        KeyPlacement::HashTag.position(&self.0)
    }

    /// If the key is the prefix of a queue's fixed partition, returns the first series whose jobs are stored there.
    pub(crate) fn choose_job_ids(&self, series: impl Fn(u64) -> JobIds) -> Option<JobIds> {
        let (queue, wanted) = split_prefix(&self.0).filter(|(_, partition)| *partition < PARTITIONS)?;
        let mut send = v1::OperationSend { queue: self.0.slice_ref(queue.as_bytes()), ..Default::default() };
        (0..SERIES_MAX).map(series).find(|ids| {
            send.id = ids.clone().next_id();
            let operation = v1::Operation { operation: Some(Kind::Send(send.clone())) };
            matches!(partition_of(&operation), Some(Ok((_, partition))) if partition == wanted)
        })
    }
}
