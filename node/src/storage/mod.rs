//! Logs on disk: which core and which log owns a shard, how logs are opened, and what is done where one is lost.

pub(crate) mod lost_logs;
pub(crate) mod open;
pub(crate) mod ownership;
pub(crate) mod size_sampler;
