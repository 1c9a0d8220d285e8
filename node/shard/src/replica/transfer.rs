//! The leader's part in a split or a merge: it drains locks, and holds the progress. `krita_node_cluster::transfer`
//! drives it, on the replica's core. All of it is in memory; safety never depends on it.

use krita_node_request::validated::KeyOperation;
use krita_proto::placement::PlacedRange;
use krita_proto::v1;
use krita_runtime::Instant;

/// The kinds of new locks that a leader rejects, so that the shard becomes free of them as the existing ones end.
#[derive(Clone, Copy, Debug)]
pub struct Drain {
    /// New locks on the keys of this range are rejected. Range locks and freezes are rejected for any range.
    pub keys: Option<PlacedRange>,
    pub until: Instant,
}

/// The locks that a transaction is about to take on one shard.
#[derive(Clone, Copy)]
pub enum NewLocks<'a> {
    Keys(&'a [KeyOperation]),
    /// A range lock or a freeze.
    Span,
}

/// What a replica keeps in memory about its transfer. The transfer's task clears the progress and the problem when it
/// ends, which may be after the replica was deposed.
#[derive(Default)]
pub struct TransferState {
    drain: Option<Drain>,
    progress: Option<Box<v1::TransferProgress>>,
    ownership_problem: Option<Box<str>>,
}

impl TransferState {
    /// Starts, extends or ends the drain.
    pub fn set_drain(&mut self, drain: Option<Drain>) {
        self.drain = drain;
    }

    /// Whether these locks must be rejected, because they would delay a seal or a take-over.
    pub fn is_draining(&self, locks: NewLocks<'_>, now: Instant) -> bool {
        self.drain.is_some_and(|drain| {
            now < drain.until
                && match locks {
                    NewLocks::Span => true,
                    NewLocks::Keys(operations) => drain.keys.is_some_and(|range| {
                        operations.iter().any(|operation| range.contains_key(&operation.key))
                    }),
                }
        })
    }

    /// The progress of the transfer out of this shard. It is outdated unless the replica leads.
    pub fn progress(&self) -> Option<v1::TransferProgress> {
        self.progress.as_deref().cloned()
    }

    pub fn set_progress(&mut self, progress: Option<v1::TransferProgress>) {
        self.progress = progress.map(Box::new);
    }

    /// Explains, for the node's status, why the shard does not own the range that the map assigns to it.
    pub fn ownership_problem(&self) -> Option<String> {
        self.ownership_problem.as_deref().map(str::to_owned)
    }

    pub fn set_ownership_problem(&mut self, problem: Option<String>) {
        self.ownership_problem = problem.map(String::into_boxed_str);
    }
}
