//! Routes a request to its shard, which may be on this core, on another core, or on another node.

mod admission;
pub(crate) mod backend;
mod failover;
mod fallback;
mod fan_out;
mod node_requests;
mod proofs;
pub(crate) mod queries;
mod queues;
mod range_deletes;
pub(crate) mod router;
mod shortcuts;
mod snapshots;
#[cfg(test)]
mod tests;
mod watches;
mod writes;
