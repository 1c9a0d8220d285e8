//! Measures the usage of storage quotas.
//!
//! ```text
//! applied writes ─▶ Meter, on each core ─▶ the leader's tallies ─▶ Collector ─▶ shard 0 ─▶ each core's WriteRules
//! ```
//!
//! A data shard's log and state machine know nothing about quotas. A leader checks a write against its copy of shard 0,
//! so it waits for no other shard. A transaction's coordinator checks all operations, so no participant rejects its
//! part. Growth that a failed leader has not reported is missing until its successor has scanned the shard. A put whose
//! condition names the version of a longer value is admitted, so that a restore can repair a full tenant.
//! So is a transaction that acknowledges a job, and frees at least as many bytes as it stores.

mod collector;
mod meter;
#[cfg(test)]
mod tests;

pub use collector::collect_usage;
pub use meter::Meter;
