//! `standby follow` as a process: waits for its turn, chooses a source, claims the role, and applies the archive.
//!
//! After any failure it starts again from the top, so it reclaims the role. That fences its own write in flight.

use krita_proto::v1::ClusterMode;
use kritaclient::Error;

use super::demotion::Demotion;
use super::lineage::{Choice, Consent, OnDivergence, Site, Survey};
use super::role::{Context, DISPLACED, Holder, Marker, Role};
use super::{Flow, Lifetime, Process, Rollback, Side, Sites};
use crate::BackupError;
use crate::error::refused;

/// How long a displaced follower waits for a command that may not be a promotion.
const DISPLACED_MS_MAX: u64 = 30_000;

/// A service does not demote a cluster without keys for an archive that has ended longer ago.
const ARCHIVE_AGE_MS_MAX: u64 = 60_000;

const IS_PRIMARY: &str = "this cluster is a primary, so following starts once it is demoted";

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::standby) struct Following {
    pub(super) step: Step,
    pub(super) consent: Consent,
    pub(super) lifetime: Lifetime,
    /// A new follower displaces another one, but only once.
    has_claimed: bool,
    /// The rollback for which the marker was read, until the next round.
    checked: Option<Rollback>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Step {
    Inspect {
        displaced_ms: Option<u64>,
    },
    CheckRecovery(Seen),
    ReadMarker(Seen),
    CheckEmpty(Seen),
    Survey(Seen),
    Claim(Seen, Survey),
    Demote(Seen, Demotion),
    /// Markers up to `outdated_version` precede the source's own promotion.
    Fence {
        source_id: String,
        epoch: u64,
        outdated_version: Option<u64>,
    },
    FindMarker {
        source_id: String,
        outdated_version: Option<u64>,
    },
    /// A round proves that the cluster is a standby, so a marker that it has written before is `abandoned`.
    Apply {
        source_id: String,
        abandoned: Option<Marker>,
    },
    Retract {
        source_id: String,
        marker: Marker,
    },
}

/// What the follower has learned about its cluster. It is valid while the role has this epoch.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Seen {
    epoch: u64,
    mode: ClusterMode,
    /// Whether every shard had stopped admitting writes.
    is_sealed: bool,
    source_id: String,
    is_empty: bool,
    /// The last promotion from the source, if the role may have been rolled back.
    marker: Option<Marker>,
}

const INSPECT: Step = Step::Inspect { displaced_ms: None };

impl Following {
    pub(crate) fn new(on_divergence: OnDivergence, lifetime: Lifetime) -> Self {
        Self { step: INSPECT, consent: on_divergence.into(), lifetime, has_claimed: false, checked: None }
    }

    fn advance(&mut self, step: Step, sites: &mut impl Sites) -> Result<(Step, Flow<()>), BackupError> {
        let next = match step {
            Step::Inspect { displaced_ms } => {
                let (consent, next) = sites.update(Side::Own, |role, context| {
                    let consent = self.consent.bind(role, self.lifetime);
                    if role.mode == ClusterMode::Primary {
                        self.record_flag(role);
                    }
                    Ok((consent, self.inspect(role, context, displaced_ms)?))
                })?;
                self.consent = consent;
                self.checked = None;
                return Ok(next);
            }
            Step::CheckRecovery(seen) if sites.rollback()? == Some(Rollback::Role) => Step::ReadMarker(seen),
            Step::CheckRecovery(seen) if seen.mode == ClusterMode::Loading => Step::Survey(seen),
            Step::CheckRecovery(seen) => Step::CheckEmpty(seen),
            Step::ReadMarker(seen) => {
                self.checked = Some(Rollback::Role);
                Step::Survey(Seen { marker: sites.read_marker(&seen.source_id)?, ..seen })
            }
            Step::CheckEmpty(seen) => match (sites.is_empty()?, seen.mode, self.lifetime) {
                (false, ClusterMode::Primary, Lifetime::Service) => return Ok(wait(IS_PRIMARY)),
                (false, ClusterMode::Primary, Lifetime::OneRole) => {
                    return refused(
                        "cannot follow: this cluster is a primary, and has keys; use a new cluster, or first run \
                         `kritactl standby demote`",
                    );
                }
                (is_empty, ..) => Step::Survey(Seen { is_empty, ..seen }),
            },
            Step::Survey(seen) => match sites.survey(&seen.source_id)? {
                Some(survey) => Step::Claim(seen, survey),
                None => return Ok(wait("waiting for the primary's first base backup")),
            },
            Step::Claim(seen, survey) => {
                let (next, location) = sites.update(Side::Own, |role, context| {
                    Ok((self.claim(role, context, &seen, &survey)?, context.location.to_owned()))
                })?;
                if let Step::Fence { .. } = next.0 {
                    self.has_claimed = true;
                    sites.observer().note(&format!("following {location}"));
                }
                return Ok(next);
            }
            Step::Demote(seen, mut demotion) => {
                let is_unchanged = |role: &mut Role, _: Context<'_>| match role.epoch == seen.epoch {
                    true => Ok(()),
                    false => refused(DISPLACED),
                };
                // A new cluster can receive writes until it is demoted, so the choice is repeated afterwards.
                match demotion.advance(sites, Side::Own, is_unchanged)? {
                    Some(_) => INSPECT,
                    None => Step::Demote(seen, demotion),
                }
            }
            Step::Fence { source_id, epoch, outdated_version } => {
                sites.fence(Side::Own, epoch).map(|_| Step::FindMarker { source_id, outdated_version })?
            }
            Step::FindMarker { source_id, outdated_version } => {
                let abandoned =
                    sites.read_own_marker(&source_id)?.filter(|it| Some(it.version) > outdated_version);
                Step::Apply { source_id, abandoned }
            }
            Step::Apply { source_id, abandoned } => {
                sites.catch_up(&source_id, self.checked.take())?;
                match abandoned {
                    Some(marker) => Step::Retract { source_id, marker },
                    None => return Ok((Step::Apply { source_id, abandoned }, Flow::Idle)),
                }
            }
            Step::Retract { source_id, marker } => {
                if let Err(failure) = sites.retract_markers(&source_id, marker) {
                    sites.observer().warn(&format!(
                        "cannot retract this cluster's earlier promotion, which may demote the primary: {failure}; to \
                         prevent that, run `kritactl standby demote --undo --accept-data-loss` on the primary"
                    ));
                }
                Step::Apply { source_id, abandoned: None }
            }
        };
        Ok((next, Flow::Continue))
    }

    fn inspect(
        &self,
        role: &Role,
        context: Context<'_>,
        displaced_ms: Option<u64>,
    ) -> Result<(Step, Flow<()>), BackupError> {
        let is_service = self.lifetime == Lifetime::Service;
        let has_ended = role.progress.promoted_from.is_some() || self.has_claimed && !is_service;
        if role.mode == ClusterMode::Primary && has_ended {
            return Ok(if is_service { wait(IS_PRIMARY) } else { (INSPECT, Flow::Done(())) });
        }
        let rival = self.yields_to(role, context);
        // The commands of earlier releases have no lease.
        let has_unknown_rival = self.has_claimed && role.is_standby() && role.progress.lease.is_none();
        match rival {
            Some(Holder::Promotion) => return Ok(wait("waiting for the promotion of this standby to end")),
            Some(Holder::Follower) if is_service => return Ok(wait("waiting for another follower to end")),
            None if !has_unknown_rival => {}
            Some(Holder::Follower) | None => {
                let since_ms = displaced_ms.unwrap_or(context.now_ms);
                if context.now_ms.abs_diff(since_ms) <= DISPLACED_MS_MAX {
                    let note = "waiting for the command that has taken over the standby".to_owned();
                    return Ok((Step::Inspect { displaced_ms: Some(since_ms) }, Flow::Wait(note)));
                }
                if !is_service {
                    return refused(DISPLACED);
                }
            }
        }
        let seen = Seen {
            epoch: role.epoch,
            mode: role.mode,
            is_sealed: role.is_standby() || role.progress.final_version.is_some(),
            source_id: role.progress.source_cluster_id.clone(),
            is_empty: false,
            marker: None,
        };
        Ok((
            if role.is_standby() { Step::CheckRecovery(seen) } else { Step::CheckEmpty(seen) },
            Flow::Continue,
        ))
    }

    /// The choice of the source and the claim are one atomic change, so no other command comes between them.
    fn claim(
        &self,
        role: &mut Role,
        context: Context<'_>,
        seen: &Seen,
        survey: &Survey,
    ) -> Result<(Step, Flow<()>), BackupError> {
        if role.epoch != seen.epoch || self.yields_to(role, context).is_some() {
            return Ok((INSPECT, Flow::Continue));
        }
        if !seen.is_sealed && !seen.is_empty {
            return refused(
                "cannot follow: no operator has completed the demotion of this cluster, which may have writes that \
                 the new primary lacks; back it up, run `kritactl standby demote`, and follow with --discard-data",
            );
        }
        if role.mode == ClusterMode::Primary
            && self.lifetime == Lifetime::Service
            && let Some(reason) = reason_to_stay_primary(survey, context)
        {
            return Ok(wait(format!("{reason}; to follow it as it is, run `kritactl standby demote`")));
        }
        let site = Site { cluster_id: context.cluster_id, role };
        site.check_repair(seen.marker, &self.consent)?;
        let next = match site.choose(survey, seen.is_empty, &self.consent)? {
            Choice::Wait(note) => return Ok(wait(note)),
            Choice::Follow(_) if !seen.is_sealed => Step::Demote(seen.clone(), Demotion::Begin),
            Choice::Follow(source_id) => {
                role.claim(Holder::Follower, context);
                context.location.clone_into(&mut role.progress.location);
                self.record_flag(role);
                let mut timelines = std::iter::once(survey).chain(survey.successor.as_deref());
                let promoted_from =
                    timelines.find(|it| it.cluster_id == source_id).and_then(|it| it.promoted_from.as_ref());
                Step::Fence {
                    source_id,
                    epoch: role.epoch,
                    outdated_version: promoted_from.map(|it| it.version),
                }
            }
        };
        Ok((next, Flow::Continue))
    }

    /// Lets a restarted follower tell a flag that an operator has just added from one that it already had.
    fn record_flag(&self, role: &mut Role) {
        let has_flag = matches!(self.consent, Consent::Unbound | Consent::Discard(_));
        if !has_flag {
            role.progress.flag_used_for_ms = None;
        }
        match self.lifetime {
            Lifetime::Service => role.progress.has_leftover_flag = has_flag,
            Lifetime::OneRole if has_flag => {
                // A demoted cluster gets no further writes, so the operator can repeat an interrupted command.
                let is_covered = role.mode == ClusterMode::Demoted && self.consent.covers(role);
                role.progress.flag_used_for_ms = Some(if is_covered { role.as_of_ms } else { 0 });
            }
            Lifetime::OneRole => {}
        }
    }

    fn yields_to(&self, role: &Role, context: Context<'_>) -> Option<Holder> {
        role.rival(context).filter(|rival| *rival == Holder::Promotion || self.has_claimed)
    }
}

impl Process for Following {
    type Output = ();

    fn step(&mut self, sites: &mut impl Sites) -> Result<Flow<()>, BackupError> {
        let step = std::mem::replace(&mut self.step, INSPECT);
        let was_inspecting = matches!(step, Step::Inspect { .. });
        let was_applying = matches!(step, Step::Apply { .. });
        let failure = match self.advance(step, sites) {
            Ok((next, flow)) => {
                self.step = next;
                return Ok(flow);
            }
            Err(failure) => failure,
        };
        let is_final = matches!(failure, BackupError::Cluster(Error::Denied(_)) | BackupError::Refused(_));
        if was_inspecting && is_final || self.lifetime == Lifetime::OneRole && !self.has_claimed {
            return Err(failure);
        }
        // Being displaced is no reason for a warning or a pause.
        let is_displaced = was_applying
            && sites.read(Side::Own, |role, context| Ok(role.check_owner(context).is_err())).unwrap_or(false);
        Ok(if is_displaced { Flow::Continue } else { Flow::Retry(failure) })
    }
}

/// A primary without keys is normally a new standby. But both sites run the service, and the real primary can be empty.
fn reason_to_stay_primary(survey: &Survey, context: Context<'_>) -> Option<&'static str> {
    if survey.is_promoted_from(context.cluster_id) {
        Some("this cluster is a primary, and the archive is that of its promoted standby")
    } else if survey.is_symmetric {
        Some("waiting for the archive to get a key, because either site could be the primary")
    } else if context.now_ms.saturating_sub(survey.end_ms) > ARCHIVE_AGE_MS_MAX {
        Some("waiting for the archive to grow")
    } else {
        None
    }
}

fn wait(note: impl Into<String>) -> (Step, Flow<()>) {
    (INSPECT, Flow::Wait(note.into()))
}

#[cfg(test)]
mod tests {
    use krita_proto::restore::Lineage;

    use super::*;

    fn context(now_ms: u64) -> Context<'static> {
        Context { actor: "follower", location: "", cluster_id: "west", now_ms }
    }

    #[test]
    fn service_demotes_an_empty_primary_only_for_the_growing_archive_of_a_real_primary() {
        let service = Following::new(OnDivergence::Refuse, Lifetime::Service);
        let mut role = Role::default();
        let Ok((Step::CheckEmpty(mut seen), _)) = service.inspect(&role, context(0), None) else { panic!() };
        seen.is_empty = true;
        let survey = Survey { cluster_id: "east".to_owned(), ..Survey::default() };
        let mut next_at = |now_ms| service.claim(&mut role, context(now_ms), &seen, &survey).unwrap().0;
        assert!(matches!(next_at(ARCHIVE_AGE_MS_MAX), Step::Demote(..)));
        assert_eq!(next_at(ARCHIVE_AGE_MS_MAX + 1), INSPECT);
        let promoted_from = Some(Lineage { cluster_id: "west".to_owned(), version: 1, is_incomplete: false });
        for survey in [Survey { is_symmetric: true, ..survey.clone() }, Survey { promoted_from, ..survey }] {
            assert_eq!(service.claim(&mut role, context(0), &seen, &survey).unwrap().0, INSPECT);
        }
    }

    #[test]
    fn flag_covers_one_demotion_until_a_follower_has_run_without_it() {
        let demote = |role: &mut Role, now_ms| {
            role.demote(context(now_ms)).unwrap();
            role.seal(role.epoch, now_ms).unwrap();
        };
        let is_armed = |role: &Role| {
            [Lifetime::OneRole, Lifetime::Service].map(|it| Consent::Unbound.bind(role, it).covers(role))
        };
        let mut role = Role::default();
        demote(&mut role, 1);
        let plain = Following::new(OnDivergence::Refuse, Lifetime::OneRole);
        Following { consent: Consent::Unbound.bind(&role, plain.lifetime), ..plain.clone() }
            .record_flag(&mut role);
        assert_eq!(is_armed(&role), [true; 2], "the command can be repeated");

        role.begin_load("east".to_owned(), String::new(), 2);
        let reached = Lineage { cluster_id: "east".to_owned(), version: 2, is_incomplete: false };
        role.promote(reached, 2, context(3)).unwrap();
        let mut cleared = role.clone();
        demote(&mut role, 4);
        assert_eq!(is_armed(&role), [false; 2]);

        plain.record_flag(&mut cleared);
        demote(&mut cleared, 4);
        assert_eq!(is_armed(&cleared), [true; 2]);
    }

    #[test]
    fn follower_waits_for_a_command_of_an_earlier_release_only_for_a_while() {
        let role = Role { mode: ClusterMode::Following, ..Role::default() };
        let inspect = |lifetime, now_ms| {
            let follower = Following { has_claimed: true, ..Following::new(OnDivergence::Refuse, lifetime) };
            follower.inspect(&role, context(now_ms), Some(0)).map(|(_, flow)| flow)
        };
        assert!(matches!(inspect(Lifetime::Service, DISPLACED_MS_MAX), Ok(Flow::Wait(_))));
        assert!(matches!(inspect(Lifetime::Service, DISPLACED_MS_MAX + 1), Ok(Flow::Continue)));
        assert!(inspect(Lifetime::OneRole, DISPLACED_MS_MAX + 1).is_err());
    }
}
