//! The names of a request's stages, as used in metrics, traces and lists of slow requests.

use crate::v1::Stages;

/// The stages of a write, in order. The last one is sending the reply.
pub const OF_WRITES: [&str; 6] = ["queue", "append", "flush", "replicate", "apply", "reply"];

/// The stages of a read.
pub const OF_READS: [&str; 2] = ["confirm", "reply"];

impl Stages {
    /// Returns the stages that the request has passed, in order, with their durations in microseconds. The list is
    /// empty if the serving core reported no stages, or if the request was a read that did not wait for confirmation.
    pub fn passed(&self) -> Vec<(&'static str, u32)> {
        let Self { queue_us, append_us, flush_us, replicate_us, apply_us, confirm_us } = *self;
        let of_write = [queue_us, append_us, flush_us, replicate_us, apply_us];
        if of_write.iter().any(|time| *time > 0) {
            return OF_WRITES.into_iter().zip(of_write).collect();
        }
        OF_READS.into_iter().zip([confirm_us]).filter(|(_, time)| *time > 0).collect()
    }
}
