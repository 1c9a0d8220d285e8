//! The roles of two sites as one state machine. There is no I/O, clock or randomness here.
//!
//! The shared state is one [`Role`] per cluster, and the [`Marker`]s in their locations. Every command and service is a
//! [`Process`]: a value that takes one step at a time, and makes one call to [`Sites`] per step. `driver` executes the
//! processes on real clusters, and `model` executes the same code in every possible order.
//!
//! ```text
//! old primary:  Primary --demote--> Demoted --COMMIT--> replaced --follow--> standby
//!                  ^------undo---------+        :
//! its standby:  Following --claim--> caught up  :  --promote--> Primary
//! ```
//!
//! A promotion has one **commit point**: the write that declares the old primary replaced. The standby is promoted only
//! after it, and the demotion can be undone only before it. A planned switch commits in the old primary's record. A
//! forced promotion cannot reach that, so it leaves only the marker, which the old primary's archiver copies there.
//! The follower retracts the marker of a promotion that was abandoned.
//!
//! In any order of steps and crashes:
//!
//! 1. At most one site admits writes, unless an operator has accepted the loss of data.
//! 2. A planned switch loses no write.
//! 3. A site discards data only with consent for that data (`lineage`).
//! 4. The commands that status names lead back to one primary (`advice`).
//!
//! The lease only keeps a follower from disturbing another command. None of the first three rules depends on it.

pub(super) mod advice;
pub(super) mod demotion;
pub(super) mod following;
pub(super) mod lineage;
#[cfg(test)]
mod model;
pub(super) mod promotion;
pub(super) mod role;

use lineage::Survey;
pub(crate) use role::Lifetime;
use role::{Context, Marker, Role};

use crate::BackupError;

/// A command or a service. It may be killed between any two steps.
pub(super) trait Process {
    type Output;

    /// Makes one call to `sites`; after a failure, it may also read the role. An error ends the process.
    fn step(&mut self, sites: &mut impl Sites) -> Result<Flow<Self::Output>, BackupError>;
}

/// When a process wants to take its next step.
pub(super) enum Flow<T> {
    Continue,
    /// Once the location may have changed.
    Idle,
    /// After a pause. The text tells the operator what the process waits for.
    Wait(String),
    /// After a pause that grows with each failure.
    Retry(BackupError),
    Done(T),
}

/// One of the clusters that a process can reach.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Side {
    /// The cluster on which the command was run.
    Own,
    /// The primary that a planned switch demotes.
    Peer,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Rollback {
    /// No loss is known, but an operator has requested a repair.
    Suspected,
    Data,
    /// Shard 0 was recovered, so the role may be outdated too.
    Role,
}

/// All that a process can observe and change. A call that fails may still have had its effect.
pub(super) trait Sites {
    /// Changes a role atomically. Stores nothing if `change` fails or changes nothing. It may call `change` again.
    fn update<T>(
        &mut self,
        side: Side,
        change: impl Fn(&mut Role, Context<'_>) -> Result<T, BackupError>,
    ) -> Result<T, BackupError>;

    fn read<T>(
        &mut self,
        side: Side,
        inspect: impl Fn(&Role, Context<'_>) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        self.update(side, |role, context| inspect(role, context))
    }

    /// Returns once every shard obeys the epoch. No write of an earlier epoch has a version above the result.
    fn fence(&mut self, side: Side, epoch: u64) -> Result<u64, BackupError>;

    /// Whether the own cluster has no keys.
    fn is_empty(&mut self) -> Result<bool, BackupError>;

    /// What a forced recovery may have lost since the standby was last repaired.
    fn rollback(&mut self) -> Result<Option<Rollback>, BackupError>;

    /// Describes the location for a cluster that has followed `source_id`; `None` until it has a base backup.
    fn survey(&mut self, source_id: &str) -> Result<Option<Survey>, BackupError>;

    /// The version at which a cluster's archive ends. Fails if the location lacks it, or it cannot be decrypted.
    fn archived_version(&mut self, source_id: &str) -> Result<u64, BackupError>;

    /// Gives the own cluster the latest archived state of the source. Fails unless this process holds the role.
    /// Also fails if a standby's role was rolled back, unless the process has `checked` that this lost no promotion.
    fn catch_up(&mut self, source_id: &str, checked: Option<Rollback>) -> Result<(), BackupError>;

    /// Copies the leases and the metadata from the demoted primary. They have no versions, so the archive can reach
    /// the final version without them.
    fn copy_unversioned(&mut self) -> Result<(), BackupError>;

    /// Returns once the standby's unique indexes are built.
    fn await_indexes(&mut self) -> Result<(), BackupError>;

    /// Raises the standby's versions to at least `floor`. Fails unless this process holds the role.
    fn advance_versions(&mut self, floor: u64) -> Result<(), BackupError>;

    /// The marker with the highest version of those that declare this cluster replaced.
    fn read_marker(&mut self, cluster_id: &str) -> Result<Option<Marker>, BackupError>;

    fn write_marker(&mut self, cluster_id: &str, marker: Marker) -> Result<(), BackupError>;

    /// The last of those markers that a promotion of the own cluster has written.
    fn read_own_marker(&mut self, cluster_id: &str) -> Result<Option<Marker>, BackupError>;

    /// Deletes that marker, and the own cluster's earlier ones.
    fn retract_markers(&mut self, cluster_id: &str, last: Marker) -> Result<(), BackupError>;

    /// The markers that the promotions of this cluster's other standbys have written.
    fn read_foreign_markers(&mut self, cluster_id: &str) -> Result<Vec<Marker>, BackupError>;

    /// Receives the messages for the operator. Using it does not count as a call.
    fn observer(&self) -> &dyn crate::Observer;
}
