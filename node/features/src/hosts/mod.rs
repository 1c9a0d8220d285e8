//! Implements the traits through which transactions and queues reach the replicas, other nodes and the router.

pub mod router_handle;
pub mod transaction_host;
pub(crate) mod step_links;
pub mod leader_links;
pub mod queue_host;
