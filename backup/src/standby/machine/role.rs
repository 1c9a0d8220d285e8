//! A cluster's role, and every transition of it except the progress of applying the archive.
//!
//! Each transition checks its own precondition, and is stored by compare-and-swap. So of two that conflict, one fails.

use krita_proto::restore::Lineage;
use krita_proto::v1::ClusterMode;
use serde::{Deserialize, Serialize};

use crate::BackupError;
use crate::error::refused;
use crate::standby::batches::Position;
use crate::standby::census::Census;

/// How long followers wait for a command that has stopped renewing its lease.
const LEASE_MS: u64 = 10_000;

pub(in crate::standby) const DISPLACED: &str = "another command has taken over the standby";

/// The contents of the standby record.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(in crate::standby) struct Role {
    /// Rises whenever the right to write moves.
    pub epoch: u64,
    pub mode: ClusterMode,
    /// The time of the demotion, or of a standby's data.
    pub as_of_ms: u64,
    pub progress: Progress,
}

/// The part of the record that only `kritactl` writes. The nodes read `promoted_from`.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::standby) struct Progress {
    /// Identifies the command that has last taken over.
    pub owner: String,
    pub location: String,
    pub source_cluster_id: String,
    pub timeline: String,
    /// The changes of the timeline that are applied; `None` until a load is complete.
    pub position: Option<Position>,
    /// The end of a batch that may be applied, in whole or without its idempotency records.
    pub pending: Option<Position>,
    /// Whether the standby has all indexes of its primary. The follower sometimes drops the unique ones.
    pub has_indexes: bool,
    /// The unique indexes that the primary does not enforce, so that a promotion need not either.
    pub unenforced_indexes: Vec<String>,
    /// Whether `standby repair` has requested a load.
    pub wants_repair: bool,
    /// Whether the follower's service already had `--discard-data` while the cluster was a primary or was following.
    pub has_leftover_flag: bool,
    /// Set while the last follower without `--keep-running` had `--discard-data`: the time of the only demotion that
    /// the flag covers, or 0 for none. A service manager may restart such a follower too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flag_used_for_ms: Option<u64>,
    /// The forced recoveries that `is_rolled_back` accounts for.
    pub census: Option<Census>,
    /// Whether a recovery or an unfinished load may have left other data than at `position`. Only a load repairs that.
    pub is_rolled_back: bool,
    /// For a demoted cluster: no write has a higher version.
    pub final_version: Option<u64>,
    /// For a demoted cluster: the id of the standby that a planned switch promotes in its place.
    pub successor: Option<String>,
    /// Has no meaning without a `successor`; read it with [`Role::handover`].
    pub handover_stage: Handover,
    pub promoted_from: Option<Lineage>,
    /// No version from before that promotion is higher, whichever cluster has issued it.
    pub inherited_version: u64,
    /// For a demoted cluster: the time of the promotion that has replaced it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub superseded_ms: Option<u64>,
    /// An operator has kept this cluster as the primary in spite of the promotions up to this time.
    pub overruled_ms: u64,
    /// `None` unless the owner applies the archive, and is of a release that has leases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<Lease>,
}

/// When a follower or an archiver ends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Lifetime {
    /// When its cluster changes its role, or if it cannot begin.
    OneRole,
    /// Only after an error that no change of roles can fix.
    Service,
}

/// Who reads or changes a role, where and when.
#[derive(Clone, Copy)]
pub(in crate::standby) struct Context<'a> {
    /// Unique for each process.
    pub actor: &'a str,
    /// The location of that process.
    pub location: &'a str,
    pub cluster_id: &'a str,
    /// The cluster's log time.
    pub now_ms: u64,
}

/// How far a demoted cluster has passed the right to write to its successor.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::standby) enum Handover {
    /// No planned switch has promoted the successor.
    Offered,
    /// The successor may be a primary. That is also true if an earlier release, which stores no stage, has named it.
    #[default]
    Committed,
}

/// Shows that the record's owner is still running.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub(in crate::standby) struct Lease {
    pub holder: Holder,
    pub until_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::standby) enum Holder {
    Follower,
    Promotion,
}

/// A promotion's notice in the location of the primary that it replaces.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(in crate::standby) struct Marker {
    /// The standby has the primary's changes up to here.
    pub version: u64,
    /// The time of the promotion, by the standby's clock.
    pub at_ms: u64,
}

impl Role {
    pub(crate) fn is_standby(&self) -> bool {
        matches!(self.mode, ClusterMode::Loading | ClusterMode::Following)
    }

    /// `None` unless a planned switch has demoted the cluster.
    pub(crate) fn handover(&self) -> Option<Handover> {
        self.progress.successor.as_ref().map(|_| self.progress.handover_stage)
    }

    /// Whether a promotion has passed its commit point, so that another cluster may be the primary.
    pub(crate) fn is_replaced(&self) -> bool {
        self.progress.superseded_ms.is_some() || self.handover() == Some(Handover::Committed)
    }

    /// Whether one of the cluster's versions is from after its last promotion. Versions rise across promotions, so
    /// they order the periods in which the cluster was the primary.
    pub(crate) fn is_of_last_period(&self, version: u64) -> bool {
        self.promotion_version().is_none_or(|it| version > it)
    }

    /// Whether a marker is neither outdated nor overruled.
    pub(crate) fn is_subject_to(&self, marker: Marker) -> bool {
        self.is_of_last_period(marker.version) && marker.at_ms > self.progress.overruled_ms
    }

    /// Whether a follower without `--keep-running` already had `--discard-data` before the present data existed.
    pub(crate) fn is_flag_spent(&self) -> bool {
        self.progress.flag_used_for_ms.is_some_and(|it| it != self.as_of_ms)
    }

    /// No version from before the cluster's last promotion is higher.
    pub(crate) fn promotion_version(&self) -> Option<u64> {
        self.progress.promoted_from.as_ref().map(|it| it.version.max(self.progress.inherited_version))
    }

    /// The other process that holds the role, if its lease has not expired.
    pub(crate) fn rival(&self, context: Context<'_>) -> Option<Holder> {
        let lease = self.progress.lease.filter(|lease| lease.until_ms > context.now_ms)?;
        (self.progress.owner != context.actor).then_some(lease.holder)
    }

    pub(crate) fn check_owner(&self, context: Context<'_>) -> Result<(), BackupError> {
        if self.progress.owner == context.actor { Ok(()) } else { refused(DISPLACED) }
    }

    /// Stops admitting writes. A repetition keeps the epoch, so that concurrent demotions all succeed.
    pub(crate) fn demote(&mut self, context: Context<'_>) -> Result<(), BackupError> {
        if self.is_standby() {
            return refused("cannot demote the cluster: it is a standby");
        }
        if self.mode == ClusterMode::Primary {
            self.mode = ClusterMode::Demoted;
            self.as_of_ms = context.now_ms;
            self.take_over(context);
        }
        Ok(())
    }

    /// Completes a demotion with the result of fencing `epoch`. Returns a version that no write exceeds.
    pub(crate) fn seal(&mut self, epoch: u64, version: u64) -> Result<u64, BackupError> {
        // After an undo and a second demotion, `version` would miss the writes in between.
        if self.mode == ClusterMode::Demoted && self.epoch == epoch {
            self.progress.final_version.get_or_insert(version);
        }
        match self.progress.final_version {
            Some(version) => Ok(version),
            None => refused("cannot demote the cluster: another command has undone or ended the demotion"),
        }
    }

    /// Names the only standby that a planned switch may promote. A repetition keeps the stage.
    pub(crate) fn offer(&mut self, successor: &str) -> Result<(), BackupError> {
        match &self.progress.successor {
            Some(named) if named == successor => {}
            Some(_) => return refused("cannot promote the standby: the primary was demoted for another one"),
            None => {
                self.progress.successor = Some(successor.to_owned());
                self.progress.handover_stage = Handover::Offered;
            }
        }
        Ok(())
    }

    /// Fails unless the cluster is still demoted for `successor`, and has no write above `version`.
    pub(crate) fn check_offer(&self, successor: &str, version: u64) -> Result<(), BackupError> {
        // After an undo, a second switch can name the same successor. The version reveals the writes in between.
        let has_all = self.progress.final_version.is_some_and(|it| it <= version);
        if self.mode == ClusterMode::Demoted
            && self.progress.successor.as_deref() == Some(successor)
            && has_all
        {
            return Ok(());
        }
        refused(
            "cannot promote the standby: another command has undone or ended the primary's demotion; see `kritactl \
             standby status` on both clusters",
        )
    }

    /// The commit point of a planned switch. It can be repeated.
    pub(crate) fn commit(&mut self, successor: &str, marker: Marker) -> Result<(), BackupError> {
        self.check_offer(successor, marker.version)?;
        self.progress.handover_stage = Handover::Committed;
        self.progress.superseded_ms = self.progress.superseded_ms.max(Some(marker.at_ms));
        Ok(())
    }

    /// Obeys a marker, unless it is outdated. Returns whether that has demoted a primary.
    ///
    /// The nodes allow a backup token exactly this change, so it neither takes over nor seals the demotion.
    pub(crate) fn supersede(&mut self, marker: Marker, context: Context<'_>) -> bool {
        if !self.is_subject_to(marker) || self.is_standby() || self.is_replaced() {
            return false;
        }
        self.progress.superseded_ms = Some(marker.at_ms);
        let was_primary = self.mode == ClusterMode::Primary;
        if was_primary {
            self.mode = ClusterMode::Demoted;
            self.as_of_ms = context.now_ms;
            self.epoch += 1;
        }
        was_primary
    }

    /// Forgets that the cluster was replaced, and makes it ignore the markers so far.
    pub(crate) fn overrule(&mut self, context: Context<'_>) {
        let obeyed_ms = self.progress.superseded_ms.take().unwrap_or(0);
        self.progress.overruled_ms = self.progress.overruled_ms.max(obeyed_ms).max(context.now_ms);
        self.progress.successor = None;
    }

    /// Admits writes again, unless another cluster may be the primary.
    pub(crate) fn undo(&mut self, context: Context<'_>) -> Result<(), BackupError> {
        if self.is_standby() {
            return refused(
                "cannot undo the demotion: the cluster is a standby; use `kritactl standby promote`",
            );
        }
        if self.is_replaced() {
            return refused(
                "cannot undo the demotion: the standby may have been promoted; if that cluster is still a standby, \
                 run `kritactl standby promote` on it again; if it is a primary, run `kritactl standby follow` here; \
                 if it is lost, see `kritactl standby status` for a way to keep its writes, or add --accept-data-loss",
            );
        }
        self.mode = ClusterMode::Primary;
        self.progress.successor = None;
        self.progress.final_version = None;
        self.take_over(context);
        Ok(())
    }

    /// Takes the right to apply the archive from whichever process has it.
    pub(crate) fn claim(&mut self, holder: Holder, context: Context<'_>) {
        assert!(self.mode != ClusterMode::Primary, "only a read-only cluster applies an archive");
        self.take_over(context);
        self.progress.lease = Some(Lease { holder, until_ms: context.now_ms + LEASE_MS });
    }

    /// Gives up the cluster's data for those of a timeline. The follower's claim has established the consent.
    pub(crate) fn begin_load(&mut self, source_cluster_id: String, timeline: String, as_of_ms: u64) {
        assert!(self.mode != ClusterMode::Primary, "only a read-only cluster applies an archive");
        // The census is from before the load, so the next one reveals a forced recovery during the load.
        let Progress { owner, lease, location, census, has_leftover_flag, flag_used_for_ms, .. } =
            std::mem::take(&mut self.progress);
        self.progress = Progress {
            owner,
            lease,
            location,
            census,
            has_leftover_flag,
            flag_used_for_ms: flag_used_for_ms.and(Some(0)),
            source_cluster_id,
            timeline,
            ..Progress::default()
        };
        self.mode = ClusterMode::Loading;
        self.as_of_ms = as_of_ms;
    }

    /// Whether no process applies the archive. The follower of an earlier release has no lease, and counts as running.
    pub(crate) fn is_unattended(&self, now_ms: u64) -> bool {
        self.is_standby() && self.progress.lease.is_some_and(|lease| lease.until_ms <= now_ms)
    }

    /// Extends the lease of `actor`, if it has one.
    pub(crate) fn renew(&mut self, actor: &str, now_ms: u64) {
        self.end_lease_at(actor, now_ms + LEASE_MS);
    }

    /// Ends the lease of `actor`, if it has one.
    pub(crate) fn release(&mut self, actor: &str) {
        self.end_lease_at(actor, 0);
    }

    /// Admits writes. Fails if another command has taken over since the standby `reached` that state.
    pub(crate) fn promote(
        &mut self,
        reached: Lineage,
        inherited_version: u64,
        context: Context<'_>,
    ) -> Result<(), BackupError> {
        self.check_owner(context)?;
        self.mode = ClusterMode::Primary;
        self.progress = Progress {
            promoted_from: Some(reached),
            inherited_version,
            has_leftover_flag: self.progress.has_leftover_flag,
            flag_used_for_ms: self.progress.flag_used_for_ms,
            ..Progress::default()
        };
        self.take_over(context);
        Ok(())
    }

    fn end_lease_at(&mut self, actor: &str, until_ms: u64) {
        if let Some(lease) = self.progress.lease.as_mut().filter(|_| self.progress.owner == actor) {
            lease.until_ms = until_ms;
        }
    }

    fn take_over(&mut self, context: Context<'_>) {
        // With a time, the epoch exceeds the shards' fences even after a forced recovery of shard 0.
        self.epoch = context.now_ms.max(self.epoch + 1);
        context.actor.clone_into(&mut self.progress.owner);
        self.progress.lease = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXT: Context<'_> = Context { actor: "operator", location: "", cluster_id: "east", now_ms: 1 };

    fn demoted(progress: &str) -> Role {
        Role {
            mode: ClusterMode::Demoted,
            progress: serde_json::from_str(progress).unwrap(),
            ..Role::default()
        }
    }

    #[test]
    fn switch_of_an_earlier_release_counts_as_committed() {
        let mut switched = demoted(r#"{"final_version":5,"successor":"west"}"#);
        assert!(switched.undo(CONTEXT).is_err());
        switched.commit("west", Marker { version: 5, at_ms: 1 }).unwrap();
        demoted(r#"{"final_version":5,"successor":null}"#).undo(CONTEXT).unwrap();
    }

    #[test]
    fn only_one_standby_can_succeed_a_primary() {
        let mut role = demoted(r#"{"final_version":5}"#);
        role.offer("west").unwrap();
        assert!(role.offer("north").is_err());
        assert!(role.commit("north", Marker { version: 5, at_ms: 1 }).is_err());
    }
}
