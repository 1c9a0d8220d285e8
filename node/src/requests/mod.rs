//! Routes a request to its shard, which may be on this core, on another core, or on another node.

pub(crate) mod ask;
mod batch_parts;
mod direct;
mod divided_batches;
mod failover;
mod fallback;
mod fan_out;
mod node_requests;
pub(crate) mod queries;
mod queues;
mod quotas;
mod range_deletes;
mod receipts;
pub(crate) mod router;
mod shortcuts;
mod snapshots;
#[cfg(test)]
mod tests;
mod unique;
mod watches;
pub(crate) mod writes;
