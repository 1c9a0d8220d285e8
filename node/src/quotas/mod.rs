//! Measures and enforces storage quotas. `docs/internals/quotas.md` describes the design.
//!
//! ```text
//! applied writes ─▶ Meter, on each core ─▶ the leader's tallies ─▶ Collector ─▶ shard 0 ─▶ each core's Enforcer
//! ```

mod collector;
mod enforcer;
mod meter;
#[cfg(test)]
mod tests;

pub(crate) use collector::collect_usage;
pub(crate) use enforcer::Enforcer;
pub(crate) use meter::Meter;
