//! Measures the usage of storage quotas. `docs/internals/quotas.md` describes the design.
//!
//! ```text
//! applied writes ─▶ Meter, on each core ─▶ the leader's tallies ─▶ Collector ─▶ shard 0 ─▶ each core's Admission
//! ```

mod collector;
mod meter;
#[cfg(test)]
mod tests;

pub(crate) use collector::collect_usage;
pub(crate) use meter::Meter;
