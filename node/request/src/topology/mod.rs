//! Immutable descriptions of the cluster, which core 0 shares with the other cores.

pub mod cluster;
pub mod peer_summary;
pub mod replica_registry;
pub mod view;
