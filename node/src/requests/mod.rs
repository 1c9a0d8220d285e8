//! A request's way to its shard: on this core, on another core, or on another node.

pub(crate) mod ask;
pub(crate) mod divided_batches;
mod fallback;
mod node_requests;
mod queries;
mod range_deletes;
mod receipts;
pub(crate) mod router;
mod snapshot_views;
mod tenants;
#[cfg(test)]
mod tests;
mod watches;
pub(crate) mod writes;
