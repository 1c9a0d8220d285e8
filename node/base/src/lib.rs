//! Utilities for all other modules: errors, budgets, tokens, log time, and the encoding of Raft messages.

pub mod addresses;
pub mod audit;
pub mod auth;
pub mod budget;
pub mod by_shard;
pub mod clock;
pub mod cursor_key;
pub mod descriptors;
pub mod encryption;
pub mod events;
pub mod failure;
pub mod governor;
pub mod jwt;
pub mod log_fields;
pub mod log_throttle;
pub mod pulses;
pub mod quota;
pub mod rates;
pub mod recent_log;
pub mod safeguards;
pub mod shares;
pub mod spans;
pub mod tenant;
pub mod twin_files;
pub mod versions;
pub mod wire;
