//! The logs on disk: assigns shards to logs and cores, opens the logs, and recovers from the loss of one.

pub mod lost_logs;
pub mod open;
pub mod ownership;
pub mod size_sampler;
