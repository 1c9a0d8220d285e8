//! The logs on disk: assigns shards to logs and cores, opens the logs, and recovers from the loss of one.

pub(crate) mod lost_logs;
pub(crate) mod open;
pub(crate) mod ownership;
pub(crate) mod size_sampler;
