//! Implements the traits through which transactions and queues reach the replicas, other nodes and the router.

pub mod leader_links;
pub mod router_handle;
pub mod transaction_host;
