//! Takes snapshots without locking any key.
//!
//! | Component | Job |
//! |---|---|
//! | [`SnapshotCoordinator`] | Runs the rounds of a cut from the client's core, or pins the one shard of a hash tag |
//! | [`CutService`] | Executes a round on the shards that this core leads; `replica::cuts` keeps their state |
//!
//! Nothing here is durable. If a coordinator or a leader fails, the attempt fails, and the other shards drop their cuts
//! after a time limit.
//!
//! # The cut
//!
//! A snapshot has exactly the writes up to one version, V. It takes three rounds:
//!
//! 1. **Probe.** The leaders that report their clocks become the **members**. V is slightly above all those clocks.
//! 2. **Begin.** Each member takes the end of its log as its **position**, promises versions above V to all later
//!    entries, and replies at once. It pins a view at the position, and **holds** later entries: it replicates them,
//!    but does not apply them.
//! 3. **Confirm.** The holds end, and each member confirms its leadership. It waits for the transactions that were
//!    prepared at its position, and adds those that commit at or below V to its view.
//!
//! A write thus waits for one round trip and no disk write. A cut appends only two kinds of entry: a higher ceiling of
//! the history, every two seconds while cuts continue, and a no-op before its position if a deadline is due.
//!
//! A cut that arrives after one with a version of at least V **joins** the earliest such cut: it takes the same
//! position, unless the member has applied a later entry. Only cuts that were probed before that position existed can
//! join it, so joins cannot hold a write indefinitely. The attempt fails if it cannot join, if a member has passed V at
//! its position, or if a hold has timed out.
//!
//! # Correctness
//!
//! Let t be the instant at which the coordinator has all replies of round 2. At t, every member has proposed the entry
//! at its position, has applied nothing after it, and still leads, as round 3 proves. The snapshot takes effect at t.
//! Apart from leader leases, a wrong clock can only fail the attempt or make V needlessly high.
//!
//! - **Versions.** A member checks that its clock is at most V at its position. In its term, the next proposal
//!   advances the clock past V, or past the higher version of the cut that this one has joined. A view is complete only
//!   once the applied ceiling is at least V, and every later term starts from the ceiling. So a position divides the
//!   shard's versions at V, also if the leader fails. A member of 0.4.0 achieves that with an entry at its position.
//! - **Writes.** An entry up to a position was proposed before t, and one after it is applied after t. The former may
//!   be uncommitted at t, so from round 2 on, linearizable reads wait for it.
//! - **Transactions.** A decision is at or before its coordinator's position exactly if its version is at most V. If
//!   so, its prepares and the writes that it read are at or before the other positions, and its keys stay locked until
//!   it is added to the views. A later decision is finished after t, and is not added. If the coordinator is not a
//!   member, the version of a prepared transaction proves nothing, so a read of its keys fails. A member waits only for
//!   writes in the snapshot's key range, so its view refuses other keys.
//! - **Escrow.** A sum at or below V is held only for a transaction that was prepared at the position, so it is
//!   written before the view is complete.
//! - **Expiry.** A view uses its position's log time. No read uses a later time before t, or an earlier one after t. If
//!   a key may have become due between that time and the request, the no-op advances the time, and a cut joins only a
//!   position with such a no-op. The attempt is repeated if an excluded transaction's write lock keeps alive a key that
//!   was due before the request.
//! - **Spread counters.** The positions' log times differ, so the views can disagree on whether a counter has expired.
//!   Round 3 reports a time that none of them exceeds, and a view refuses a read of exactly a counter's cells if it
//!   shows one that was due by then. So such a read finds all cells or none. Members of 0.4.0 do not take part in this.
//! - **Transfers.** A member must own its range at its position. A range that is sealed later is taken over after t,
//!   with a clock above V. A shard that owns nothing is not a member, but its decisions are below the clock of the
//!   shard that took its range, so a complete snapshot can still classify them by version.

mod coordinator;
mod margins;
mod service;
#[cfg(test)]
mod tests;

pub use coordinator::{Host, Job, SnapshotCoordinator};
pub use service::CutService;
