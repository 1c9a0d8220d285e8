//! `standby promote` as a process. It can be repeated after a crash, because each step accepts its own result.
//!
//! A planned switch does everything that can take long before it demotes the primary, and commits as late as possible,
//! so that the operator can undo the demotion after almost any failure. The highest version of the primary's fences
//! bounds all its writes, so a standby that has reached that version has lost nothing.
//!
//! A forced promotion advances the versions a minute beyond both the archive and the clock, past the lost writes.

use krita_proto::restore::Lineage;
use krita_proto::v1::ClusterMode;

use super::demotion::Demotion;
use super::lineage::{Consent, Site};
use super::role::{Context, DISPLACED, Holder, Marker, Role};
use super::{Flow, Process, Rollback, Side, Sites};
use crate::archive::point::VERSIONS_PER_MS;
use crate::error::refused;
use crate::{BackupError, format_time};

/// A planned switch does not demote the primary while the standby is further behind.
const LAG_MS_MAX: u64 = 15_000;
/// How often a promotion claims the standby: to catch up after a repair, or because it has lost its lease.
const CLAIMS_MAX: u8 = 6;
/// A forced promotion skips the versions of this much time, which the primary may have issued with a faster clock.
const SKIP_MS: u64 = 60_000;

/// The advice for a planned switch that has failed after it began to demote the primary.
pub(in crate::standby) const UNFINISHED: &str = "the primary may be read-only; run the command again, or, to cancel \
                                                 the switch, run `kritactl standby demote --undo` on the primary";

/// Where the standby gets its last changes; see [`crate::standby::Switch`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(in crate::standby) enum Kind {
    Planned,
    Forced,
    Offline,
}

/// Its output is the time of the new primary's data.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::standby) struct Promoting {
    pub(super) step: Step,
    pub(super) kind: Kind,
    allow_incomplete: bool,
    standby_id: String,
    source_id: String,
    /// Bounds the writes of the primary, once a planned switch has demoted it.
    final_version: Option<u64>,
    claims: u8,
    /// The rollback for which the marker was read.
    checked: Option<Rollback>,
    /// The promotions of the primary's other standbys.
    foreign_markers: Vec<Marker>,
}

/// The steps in their order. Only a planned switch takes those from `CheckLocation` to `CheckOffer`, and the others
/// that use the primary.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Step {
    Inspect,
    CheckRecovery {
        position: u64,
    },
    ReadMarker,
    CheckLocation {
        position: u64,
    },
    BuildIndexes,
    FindOthers,
    Measure,
    /// `as_of_ms` is `None` while the standby loads.
    CheckLag {
        as_of_ms: Option<u64>,
    },
    Demote(Demotion),
    AwaitArchive,
    CheckOffer {
        is_archived: bool,
    },
    /// `marker` is the last promotion from the source, if the role may have been rolled back.
    Claim {
        marker: Option<Marker>,
    },
    Fence {
        epoch: u64,
    },
    CatchUp {
        own_version: u64,
    },
    CopyUnversioned {
        own_version: u64,
    },
    FindOthersAgain {
        own_version: u64,
    },
    Review {
        own_version: u64,
    },
    AwaitIndexes(Plan),
    AdvanceVersions(Plan),
    Recheck(Plan),
    Commit(Plan),
    Mark(Plan),
    CheckCommit(Plan),
    Promote(Plan),
    Open {
        epoch: u64,
        as_of_ms: u64,
    },
    Confirm {
        as_of_ms: u64,
    },
}

/// The state with which the standby is promoted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Plan {
    marker: Marker,
    is_incomplete: bool,
    /// No version of the standby's earlier periods as a primary, or of its source, is higher.
    inherited_version: u64,
}

const CLAIM: Step = Step::Claim { marker: None };

impl Step {
    /// A catch-up also writes to this cluster. If that fails, `--offline` would only lose the archived writes.
    fn has_failed_in_location(&self, failure: &BackupError) -> bool {
        matches!(
            self,
            Self::ReadMarker | Self::CheckLocation { .. } | Self::FindOthers | Self::CatchUp { .. }
        ) && !matches!(failure, BackupError::Cluster(_) | BackupError::Interrupted(..))
    }
}

impl Process for Promoting {
    type Output = u64;

    fn step(&mut self, sites: &mut impl Sites) -> Result<Flow<u64>, BackupError> {
        self.advance(sites).or_else(|failure| self.recover(failure, sites).map(|()| Flow::Continue))
    }
}

impl Promoting {
    pub(crate) fn new(kind: Kind, allow_incomplete: bool) -> Self {
        Self {
            step: Step::Inspect,
            kind,
            allow_incomplete,
            standby_id: String::new(),
            source_id: String::new(),
            final_version: None,
            claims: 0,
            checked: None,
            foreign_markers: Vec::new(),
        }
    }

    fn advance(&mut self, sites: &mut impl Sites) -> Result<Flow<u64>, BackupError> {
        let is_planned = self.kind == Kind::Planned;
        let is_offline = self.kind == Kind::Offline;
        let final_version = self.final_version.unwrap_or(u64::MAX);
        self.step = match self.step {
            Step::Inspect => self.inspect(sites)?,
            // A repair takes as long as a load, so a planned switch makes it while the primary still serves.
            Step::CheckRecovery { position } => match sites.rollback()? {
                Some(Rollback::Role) => Step::ReadMarker,
                None if is_planned => Step::CheckLocation { position },
                Some(Rollback::Data | Rollback::Suspected) | None => CLAIM,
            },
            Step::ReadMarker => {
                self.checked = Some(Rollback::Role);
                Step::Claim { marker: sites.read_marker(&self.source_id)? }
            }
            Step::CheckLocation { position } if sites.archived_version(&self.source_id)? < position => {
                return refused(
                    "cannot promote the standby: the location's archive ends before the standby's data",
                );
            }
            Step::CheckLocation { .. } => Step::BuildIndexes,
            Step::BuildIndexes => self.await_indexes(sites).map(|()| Step::FindOthers)?,
            Step::FindOthers => self.find_others(sites).map(|()| Step::Measure)?,
            Step::Measure => sites.read(Side::Own, |role, _| {
                self.check_standby(role)?;
                let is_loaded = role.progress.position.is_some() && !role.progress.is_rolled_back;
                Ok(Step::CheckLag { as_of_ms: is_loaded.then_some(role.as_of_ms) })
            })?,
            Step::CheckLag { as_of_ms } => {
                sites.read(Side::Peer, |role, context| self.check_lag(role, context, as_of_ms))?
            }
            Step::Demote(demotion) => self.demote(demotion, sites)?,
            Step::AwaitArchive => {
                Step::CheckOffer { is_archived: sites.archived_version(&self.source_id)? >= final_version }
            }
            Step::CheckOffer { is_archived } => {
                // Only the commit decides. This check ends a cancelled switch before it displaces the follower.
                sites.read(Side::Peer, |role, _| role.check_offer(&self.standby_id, final_version))?;
                if !is_archived {
                    self.step = Step::AwaitArchive;
                    return Ok(Flow::Wait(
                        "waiting for the primary's archiver to store the last writes".to_owned(),
                    ));
                }
                CLAIM
            }
            Step::Claim { marker } => self.claim(marker, sites)?,
            Step::Fence { epoch } if is_offline => {
                Step::Review { own_version: sites.fence(Side::Own, epoch)? }
            }
            Step::Fence { epoch } => Step::CatchUp { own_version: sites.fence(Side::Own, epoch)? },
            Step::CatchUp { own_version } => {
                sites.catch_up(&self.source_id, self.checked.take())?;
                match self.final_version {
                    Some(_) => Step::CopyUnversioned { own_version },
                    None if is_planned => Step::BuildIndexes,
                    None => Step::Review { own_version },
                }
            }
            Step::CopyUnversioned { own_version } => {
                sites.copy_unversioned().map(|()| Step::FindOthersAgain { own_version })?
            }
            // An operator may have forced another standby while this switch waited for the archiver.
            Step::FindOthersAgain { own_version } => {
                self.find_others(sites).map(|()| Step::Review { own_version })?
            }
            Step::Review { own_version } => Step::AwaitIndexes(
                sites.read(Side::Own, |role, context| self.review(role, context, own_version))?,
            ),
            Step::AwaitIndexes(plan) => self.await_indexes(sites).map(|()| Step::AdvanceVersions(plan))?,
            Step::AdvanceVersions(plan) => {
                sites.advance_versions(self.floor(plan)).map(|()| Step::Recheck(plan))?
            }
            // Any step above may have waited for a shard until an operator recovered it.
            Step::Recheck(plan) => {
                self.decide(plan, sites.rollback()?.is_some_and(|it| it != Rollback::Suspected))?
            }
            Step::Commit(plan) => {
                sites.update(Side::Peer, |role, _| {
                    self.check_others(role)?;
                    role.commit(&self.standby_id, plan.marker)
                })?;
                Step::Mark(plan)
            }
            Step::Mark(plan) => self.mark(plan, sites),
            // A forced undo overrules even the commit. It is likeliest while the location has delayed the marker.
            Step::CheckCommit(plan) => {
                sites.read(Side::Peer, |role, _| role.check_offer(&self.standby_id, plan.marker.version))?;
                Step::Promote(plan)
            }
            Step::Promote(Plan { marker, is_incomplete, inherited_version }) => {
                sites.update(Side::Own, |role, context| {
                    let reached = Lineage {
                        cluster_id: self.source_id.clone(),
                        version: marker.version,
                        is_incomplete,
                    };
                    role.promote(reached, inherited_version, context)?;
                    Ok(Step::Open { epoch: role.epoch, as_of_ms: role.as_of_ms })
                })?
            }
            Step::Open { epoch, as_of_ms } => {
                sites.fence(Side::Own, epoch)?;
                if !is_planned {
                    return Ok(Flow::Done(as_of_ms));
                }
                Step::Confirm { as_of_ms }
            }
            Step::Confirm { as_of_ms } => {
                return sites
                    .read(Side::Peer, |role, _| self.confirm(role, final_version))
                    .map(|()| Flow::Done(as_of_ms));
            }
        };
        Ok(Flow::Continue)
    }

    fn inspect(&mut self, sites: &mut impl Sites) -> Result<Step, BackupError> {
        let (role, standby_id) =
            sites.read(Side::Own, |role, context| Ok((role.clone(), context.cluster_id.to_owned())))?;
        self.standby_id = standby_id;
        self.source_id.clone_from(&role.progress.source_cluster_id);
        self.check_standby(&role)?;
        let position = role.progress.position.map_or(0, |position| position.version);
        Ok(if self.kind == Kind::Offline { CLAIM } else { Step::CheckRecovery { position } })
    }

    /// Only a read after the promotion shows that no forced undo has come before it.
    fn confirm(&self, primary: &Role, final_version: u64) -> Result<(), BackupError> {
        let is_following = primary.is_standby() && primary.progress.source_cluster_id == self.standby_id;
        if is_following || primary.check_offer(&self.standby_id, final_version).is_ok() {
            return Ok(());
        }
        refused("cannot confirm the switch: another command has let the old primary accept writes again")
    }

    fn check_standby(&self, role: &Role) -> Result<(), BackupError> {
        if !role.is_standby() {
            return refused("cannot promote the cluster: it is not a standby");
        }
        if role.progress.source_cluster_id == self.source_id { Ok(()) } else { refused(DISPLACED) }
    }

    fn check_source(&self, context: Context<'_>) -> Result<(), BackupError> {
        match context.cluster_id == self.source_id {
            true => Ok(()),
            false => refused("cannot promote the standby: it follows another cluster than --primary names"),
        }
    }

    fn find_others(&mut self, sites: &mut impl Sites) -> Result<(), BackupError> {
        self.foreign_markers = sites.read_foreign_markers(&self.source_id)?;
        Ok(())
    }

    /// A forced promotion names no successor in the primary's record, so only its marker reveals a third site.
    fn check_others(&self, primary: &Role) -> Result<(), BackupError> {
        let Some(marker) = self.foreign_markers.iter().find(|it| primary.is_subject_to(**it)) else {
            return Ok(());
        };
        refused(format!(
            "cannot promote the standby: another one was promoted at {}; follow that cluster's location, or, if it \
             must not be the primary, demote it and run `kritactl standby demote --undo --accept-data-loss` on the \
             old primary",
            format_time(marker.at_ms)
        ))
    }

    fn check_lag(
        &self,
        primary: &Role,
        context: Context<'_>,
        as_of_ms: Option<u64>,
    ) -> Result<Step, BackupError> {
        self.check_source(context)?;
        // The offer refuses a primary that has another successor.
        if primary.handover().is_none() {
            self.check_others(primary)?;
        }
        let lag_ms = as_of_ms.map(|as_of_ms| context.now_ms.saturating_sub(as_of_ms));
        if primary.mode != ClusterMode::Primary || lag_ms.is_some_and(|lag_ms| lag_ms <= LAG_MS_MAX) {
            return Ok(Step::Demote(Demotion::Begin));
        }
        // After a repair, each round replays what the primary wrote during the one before.
        if (1..CLAIMS_MAX).contains(&self.claims) {
            return Ok(CLAIM);
        }
        refused(format!(
            "cannot promote the standby without a long pause: it is {}; check `kritactl standby follow` and the \
             primary's archiver; nothing was changed",
            lag_ms.map_or("loading".to_owned(), |lag_ms| format!("{} s behind", lag_ms / 1_000))
        ))
    }

    fn demote(&mut self, mut demotion: Demotion, sites: &mut impl Sites) -> Result<Step, BackupError> {
        self.final_version = demotion.advance(sites, Side::Peer, |role, context| {
            self.check_source(context)?;
            role.offer(&self.standby_id)
        })?;
        if self.final_version.is_none() {
            return Ok(Step::Demote(demotion));
        }
        sites.observer().note("the primary is now read-only");
        Ok(Step::AwaitArchive)
    }

    /// The first claim displaces even another promotion, which may hang. A later one must not start a fight.
    fn claim(&mut self, marker: Option<Marker>, sites: &mut impl Sites) -> Result<Step, BackupError> {
        let epoch = sites.update(Side::Own, |role, context| {
            self.check_standby(role)?;
            Site { cluster_id: context.cluster_id, role }.check_repair(marker, &Consent::Nothing)?;
            if self.claims > 0 && role.rival(context) == Some(Holder::Promotion) {
                return refused(DISPLACED);
            }
            role.claim(Holder::Promotion, context);
            Ok(role.epoch)
        })?;
        self.claims += 1;
        Ok(Step::Fence { epoch })
    }

    /// Whether the operator prefers a primary with missing writes to none. A planned switch promises the opposite.
    fn accepts_gaps(&self) -> bool {
        self.allow_incomplete && self.kind != Kind::Planned
    }

    fn review(&self, role: &Role, context: Context<'_>, own_version: u64) -> Result<Plan, BackupError> {
        role.check_owner(context)?;
        let progress = &role.progress;
        let version = match progress.position {
            Some(position) if self.final_version.is_none_or(|it| it <= position.version) => position.version,
            None if self.accepts_gaps() => own_version.max(role.as_of_ms * VERSIONS_PER_MS),
            Some(_) => return refused("cannot promote the standby: it has not loaded all data"),
            None => return incomplete(": it has not loaded all data, so any key may be missing or outdated"),
        };
        let is_whole = progress.pending.is_none() && progress.position.is_some_and(|it| it.skip == 0);
        if !self.allow_incomplete {
            if !progress.has_indexes && self.kind != Kind::Offline {
                return incomplete(": it lacks an index that is unique per hash tag");
            }
            if !progress.has_indexes || !is_whole {
                return incomplete(
                    " without its location: the follower has stopped within a batch of changes, so some writes, \
                     idempotency keys or indexes may be missing",
                );
            }
        }
        Ok(Plan {
            marker: Marker { version, at_ms: context.now_ms },
            is_incomplete: progress.position.is_none(),
            inherited_version: version.max(own_version),
        })
    }

    fn await_indexes(&self, sites: &mut impl Sites) -> Result<(), BackupError> {
        match sites.await_indexes() {
            Err(failure) if self.allow_incomplete => {
                sites.observer().warn(&format!("continuing without a unique index: {failure}"));
                Ok(())
            }
            built => built,
        }
    }

    /// Versions are fencing numbers, so they must exceed those of the writes that are lost.
    fn floor(&self, plan: Plan) -> u64 {
        match self.kind {
            Kind::Planned => plan.inherited_version + 1,
            Kind::Forced | Kind::Offline => {
                plan.inherited_version.max(plan.marker.at_ms * VERSIONS_PER_MS) + SKIP_MS * VERSIONS_PER_MS
            }
        }
    }

    fn decide(&self, mut plan: Plan, is_rolled_back: bool) -> Result<Step, BackupError> {
        if is_rolled_back && !self.accepts_gaps() {
            return refused(
                "cannot promote the standby: a forced recovery or an interrupted load may have lost a part of its \
                 data; to repair it, run the command again with the location; if that is lost, add \
                 --allow-incomplete to --offline",
            );
        }
        plan.is_incomplete |= is_rolled_back;
        Ok(match self.kind {
            Kind::Planned => Step::Commit(plan),
            Kind::Forced => Step::Mark(plan),
            Kind::Offline => Step::Promote(plan),
        })
    }

    /// A planned switch needs the marker only if a forced recovery later rolls back one of the two roles.
    fn mark(&self, plan: Plan, sites: &mut impl Sites) -> Step {
        if let Err(failure) = sites.write_marker(&self.source_id, plan.marker) {
            let risk =
                if self.kind == Kind::Planned { "" } else { ", so the old primary will not demote itself" };
            sites.observer().warn(&format!("cannot record the promotion in the location{risk}: {failure}"));
        }
        if self.kind == Kind::Planned { Step::CheckCommit(plan) } else { Step::Promote(plan) }
    }

    /// Continues after the failure of a step if that is possible. Otherwise says what the operator can do.
    fn recover(&mut self, mut failure: BackupError, sites: &mut impl Sites) -> Result<(), BackupError> {
        if let Step::Confirm { .. } = self.step {
            let outcome = "this cluster was promoted; see `kritactl standby status` on both clusters";
            return Err(failure.with_outcome(outcome));
        }
        let mut is_about_location = self.step.has_failed_in_location(&failure);
        let read_rival =
            |role: &Role, context: Context<'_>| Ok((role.check_owner(context), role.rival(context)));
        if self.claims > 0
            && let Ok((Err(displaced), rival)) = sites.read(Side::Own, read_rival)
        {
            // This process was suspended for longer than its lease.
            if rival == Some(Holder::Follower) && self.claims < CLAIMS_MAX && self.needs_role() {
                self.step = CLAIM;
                return Ok(());
            }
            failure = displaced;
            is_about_location = false;
        }
        let outcome = if self.kind != Kind::Planned {
            is_about_location.then_some("if the location is lost, add --offline")
        } else if let Step::CheckCommit(_) = self.step {
            Some(
                "this cluster is still a standby; run the command again, or, if the old primary is lost, replace \
                 --primary with --accept-data-loss",
            )
        } else if matches!(self.step, Step::Promote(_) | Step::Open { .. }) {
            Some("the old primary stays read-only; if this cluster is still a standby, run the command again")
        } else if self.final_version.is_some() || matches!(self.step, Step::Demote(_)) {
            Some(UNFINISHED)
        } else {
            is_about_location.then_some(
                "this command has not changed the primary; if the location is lost, use --accept-data-loss --offline",
            )
        };
        Err(outcome.into_iter().fold(failure, BackupError::with_outcome))
    }

    /// Whether the step requires that this process holds the role.
    fn needs_role(&self) -> bool {
        matches!(
            self.step,
            Step::CatchUp { .. }
                | Step::CopyUnversioned { .. }
                | Step::Review { .. }
                | Step::AdvanceVersions(_)
                | Step::Promote(_)
        )
    }
}

fn incomplete<T>(reason: &str) -> Result<T, BackupError> {
    refused(format!("cannot promote the standby{reason}; to accept that, add --allow-incomplete"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_of_the_location_advises_an_offline_promotion() {
        let of_location = BackupError::Unavailable("unreachable".to_owned());
        let of_cluster =
            BackupError::from(kritaclient::Error::new(kritaclient::ErrorCode::Unavailable, "no leader"));
        let catch_up = Step::CatchUp { own_version: 0 };
        assert!(catch_up.has_failed_in_location(&of_location));
        assert!(!catch_up.has_failed_in_location(&of_cluster));
        assert!(!CLAIM.has_failed_in_location(&of_location));
    }
}
