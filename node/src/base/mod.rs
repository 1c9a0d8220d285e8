//! Utilities for all other modules: errors, budgets, tokens, log time, and the encoding of Raft messages.

pub mod addresses;
pub mod audit;
pub mod auth;
pub(crate) mod budget;
pub(crate) mod by_shard;
pub(crate) mod clock;
pub mod descriptors;
pub mod events;
pub(crate) mod failure;
pub(crate) mod log_throttle;
pub(crate) mod quota;
pub(crate) mod shares;
pub(crate) mod tenant;
pub(crate) mod twin_files;
pub(crate) mod wire;
