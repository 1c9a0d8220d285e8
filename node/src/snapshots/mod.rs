//! Takes snapshots without locking any key. `docs/internals/snapshots.md` has the protocol and its correctness
//! argument.
//!
//! | Component | Job |
//! |---|---|
//! | [`SnapshotCoordinator`] | Runs the rounds of a cut from the client's core, or pins the one shard of a hash tag |
//! | [`CutService`] | Executes a round on the shards that this core leads; `replica::cuts` keeps their state |
//!
//! Nothing here is durable. If a coordinator or a leader fails, the attempt fails, and the other shards drop their cuts
//! after a time limit. Below [`Feature::SnapshotCuts`], `transaction::snapshot` freezes the shards instead.
//!
//! [`Feature::SnapshotCuts`]: krita_proto::feature::Feature::SnapshotCuts

mod coordinator;
mod margins;
mod service;
#[cfg(test)]
mod tests;

pub(crate) use coordinator::{Host, Job, SnapshotCoordinator};
pub(crate) use service::CutService;
