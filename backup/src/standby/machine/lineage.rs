//! Decides whether an archived timeline may replace a cluster's data.
//!
//! A location can have the timelines of several clusters, and of several periods in which one cluster was the primary.
//! A follower's flags stay in its service long after the incident for which they were meant. So no flag covers every
//! timeline:
//!
//! | the timeline | requires |
//! |---|---|
//! | is the source's, or its cluster was promoted with all the data | nothing |
//! | is current, and its cluster was promoted with a part of the data | `--discard-data`, given after the demotion |
//! | is any other | `--replace-data` with a [`ConsentCode`] |

use std::fmt;
use std::str::FromStr;

use krita_proto::restore::Lineage;
use krita_proto::v1::ClusterMode;

use super::role::{Handover, Lifetime, Marker, Role};
use crate::error::refused;
use crate::storage::sha256_of;
use crate::{BackupError, format_time};

const CODE_DIGITS: usize = 12;

/// What to do if the cluster has data that the location's primary may lack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnDivergence {
    /// Fail, and change nothing.
    Refuse,
    /// Discard the writes that the promotion of the location's primary has left behind.
    Discard,
    /// Replace all data, if the code is the one that the refusal has printed.
    Replace(ConsentCode),
}

/// Identifies both the data to discard and the cluster whose data replaces it, so it is valid for one replacement.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ConsentCode(u64);

/// What a running follower may discard.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Consent {
    Nothing,
    /// `--discard-data`, before the follower has seen its cluster.
    Unbound,
    /// `--discard-data`, for the data that the follower found at its start, if any qualified.
    Discard(Option<String>),
    Replace(ConsentCode),
}

/// The cluster that is to follow: a standby, a demoted cluster or a new one.
#[derive(Clone, Copy)]
pub(in crate::standby) struct Site<'a> {
    pub cluster_id: &'a str,
    pub role: &'a Role,
}

/// The newest timeline of a location.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(in crate::standby) struct Survey {
    pub cluster_id: String,
    pub promoted_from: Option<Lineage>,
    pub end_ms: u64,
    /// Whether the location has any timeline of the standby's source.
    pub has_source: bool,
    /// Whether the timeline has no keys, and the own cluster is an archived primary too.
    pub is_symmetric: bool,
    /// For a demoted cluster: the last timeline of a cluster that was promoted from it, unless that is the newest.
    pub successor: Option<Box<Survey>>,
}

pub(super) enum Choice {
    /// Follow the cluster with this id.
    Follow(String),
    /// The location may get a suitable timeline. The text says what is missing.
    Wait(String),
}

/// How a timeline relates to a site's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Relation {
    /// It continues all the data.
    Continues,
    /// Its cluster was promoted without some writes. It is current if it ends after the site's `as_of_ms`;
    /// otherwise that promotion may have been abandoned long ago.
    Forks { is_current: bool },
    /// It belongs to the other site of the pair, but began before the last switch.
    Precedes,
    /// Nothing connects its cluster to the data.
    Unrelated,
}

impl From<OnDivergence> for Consent {
    fn from(on_divergence: OnDivergence) -> Self {
        match on_divergence {
            OnDivergence::Refuse => Self::Nothing,
            OnDivergence::Discard => Self::Unbound,
            OnDivergence::Replace(code) => Self::Replace(code),
        }
    }
}

impl Survey {
    pub(crate) fn is_promoted_from(&self, cluster_id: &str) -> bool {
        self.promoted_from.as_ref().is_some_and(|it| it.cluster_id == cluster_id)
    }
}

impl Consent {
    /// Whether `--discard-data` was given for the present data.
    pub(super) fn covers(&self, role: &Role) -> bool {
        *self == Self::Discard(Some(data_id(role)))
    }

    /// Ties `--discard-data` to the present data, so that it does not cover a later incident.
    pub(super) fn bind(&self, role: &Role, lifetime: Lifetime) -> Self {
        if *self != Self::Unbound {
            return self.clone();
        }
        // A site that failed during a switch returns demoted, and its services start before any operator has looked.
        let is_leftover = role.is_flag_spent()
            || lifetime == Lifetime::Service
                && (role.progress.has_leftover_flag || role.handover().is_some());
        let qualifies = (role.is_standby() || role.progress.final_version.is_some()) && !is_leftover;
        Self::Discard(qualifies.then(|| data_id(role)))
    }
}

impl Site<'_> {
    /// Fails if following the location could destroy the only copy of data that `consent` does not cover.
    pub(super) fn choose(
        &self,
        newest: &Survey,
        is_empty: bool,
        consent: &Consent,
    ) -> Result<Choice, BackupError> {
        if newest.cluster_id == self.cluster_id {
            return refused(
                "cannot follow: the location has this cluster's own archive; name that of the primary",
            );
        }
        let relation = self.relation(newest);
        let code = || self.consent_code(&newest.cluster_id);
        let follow_newest = Ok(Choice::Follow(newest.cluster_id.clone()));
        if relation == Relation::Continues || *consent == Consent::Replace(code()) {
            return follow_newest;
        }
        // Another cluster has begun to archive here. The source may still have changes that the standby lacks.
        if self.role.is_standby() && newest.has_source {
            return Ok(Choice::Follow(self.role.progress.source_cluster_id.clone()));
        }
        // The new primary may have lost its disks and started empty. Then only its earlier timeline has its writes.
        if let Some(successor) = &newest.successor
            && matches!(self.relation(successor), Relation::Continues | Relation::Forks { .. })
        {
            return self.choose(successor, is_empty, consent);
        }
        // This is a normal part of a planned switch, so no code must tempt the operator.
        if self.role.progress.successor.as_ref() == Some(&newest.cluster_id)
            && newest.end_ms <= self.role.as_of_ms
        {
            return Ok(Choice::Wait(
                "waiting for the new primary's archiver to take a base backup".to_owned(),
            ));
        }
        let may_discard = consent.covers(self.role);
        let replace = format!("back up this cluster's data, and pass --replace-data {}", code());
        let advice = match relation {
            Relation::Continues => unreachable!("it is followed above"),
            Relation::Forks { .. } | Relation::Unrelated if is_empty => return follow_newest,
            Relation::Forks { is_current: true } if may_discard => return follow_newest,
            Relation::Forks { .. } | Relation::Precedes if may_discard => {
                return Ok(Choice::Wait(format!(
                    "waiting for the new primary's archiver: the archive is older than this cluster's data or its \
                     last switch; to load it anyway, {replace}"
                )));
            }
            Relation::Forks { .. } => match consent {
                Consent::Nothing if self.role.is_flag_spent() => {
                    format!("--discard-data was already used on this cluster; {replace}")
                }
                Consent::Nothing => {
                    "after a planned switch, wait for the new primary's first base backup; otherwise \
                                     back up this cluster, and add --discard-data"
                        .to_owned()
                }
                Consent::Unbound | Consent::Discard(_) => {
                    format!("--discard-data may be left over from an earlier incident; {replace}")
                }
                Consent::Replace(_) => format!("the code is that of other data; {replace}"),
            },
            Relation::Precedes => {
                format!("after a switch, wait for the new primary's first base backup; otherwise {replace}")
            }
            Relation::Unrelated => format!(
                "it belongs to an unrelated cluster, which --discard-data does not cover; if the other site has \
                 started empty, loading it would delete every key; to load it, {replace}"
            ),
        };
        refused(format!(
            "cannot follow: this cluster may have writes that the archive as of {} lacks; {advice}",
            format_time(newest.end_ms)
        ))
    }

    /// Fails if a rolled-back standby may in fact be a primary whose shard 0 has lost the promotion. A repair would
    /// delete all its writes. `marker` is the last promotion from its source.
    pub(super) fn check_repair(&self, marker: Option<Marker>, consent: &Consent) -> Result<(), BackupError> {
        let Role { progress, as_of_ms, .. } = self.role;
        let is_ahead =
            |it: &Marker| progress.position.map_or(it.at_ms >= *as_of_ms, |at| it.version >= at.version);
        let Some(marker) = marker.filter(is_ahead) else { return Ok(()) };
        let code = self.consent_code(&marker.at_ms.to_string());
        if *consent == Consent::Replace(code) {
            return Ok(());
        }
        refused(format!(
            "cannot repair the standby: it may have been promoted at {}, before a forced recovery; to keep its \
             writes, run `kritactl standby promote --accept-data-loss --offline --allow-incomplete`; to delete them, \
             follow with --replace-data {code}",
            format_time(marker.at_ms)
        ))
    }

    fn relation(&self, candidate: &Survey) -> Relation {
        let progress = &self.role.progress;
        let forked_at = |cluster_id: &str| {
            candidate.promoted_from.as_ref().filter(|it| it.cluster_id == cluster_id).map(|it| it.version)
        };
        let is_current = candidate.end_ms > self.role.as_of_ms;
        let is_complete = candidate.promoted_from.as_ref().is_some_and(|it| !it.is_incomplete);
        match self.role.mode {
            ClusterMode::Primary => Relation::Unrelated,
            ClusterMode::Demoted => {
                let predecessor = progress.promoted_from.as_ref();
                let has_all = |version| progress.final_version.is_some_and(|it| version >= it);
                // The successor of a committed switch had every write, so an earlier fork is from another promotion. So
                // is the fork of a third cluster, which must not erase the writes that a switch is handing over.
                let may_fork = |version| {
                    (self.role.handover() != Some(Handover::Committed) || has_all(version))
                        && progress.successor.as_deref().is_none_or(|it| it == candidate.cluster_id)
                };
                let partners = [predecessor.map(|it| &*it.cluster_id), progress.successor.as_deref()];
                match forked_at(self.cluster_id) {
                    Some(version) if is_complete && has_all(version) => Relation::Continues,
                    Some(version) if may_fork(version) && self.role.is_of_last_period(version) => {
                        Relation::Forks { is_current }
                    }
                    Some(_) => Relation::Precedes,
                    None if partners.contains(&Some(&candidate.cluster_id)) => Relation::Precedes,
                    None => Relation::Unrelated,
                }
            }
            ClusterMode::Loading | ClusterMode::Following => {
                if candidate.cluster_id == progress.source_cluster_id {
                    return Relation::Continues;
                }
                let has_all = |version| progress.position.map_or(is_current, |it| version >= it.version);
                match forked_at(&progress.source_cluster_id) {
                    Some(version) if is_complete && has_all(version) => Relation::Continues,
                    Some(_) => Relation::Forks { is_current },
                    None => Relation::Unrelated,
                }
            }
        }
    }

    /// The code that lets the data of the cluster `replacement_id` replace the site's.
    pub(crate) fn consent_code(&self, replacement_id: &str) -> ConsentCode {
        let data = data_id(self.role);
        let digest = sha256_of(format!("{} {data} {replacement_id}", self.cluster_id).as_bytes());
        digest[..CODE_DIGITS].parse().expect("a digest is hexadecimal")
    }
}

/// Identifies a cluster's data: by its demotion, or by its source.
fn data_id(role: &Role) -> String {
    if role.is_standby() { role.progress.source_cluster_id.clone() } else { role.as_of_ms.to_string() }
}

impl fmt::Display for ConsentCode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:0CODE_DIGITS$x}", self.0)
    }
}

impl FromStr for ConsentCode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let code = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == CODE_DIGITS);
        code.map(Self).ok_or("the code must be the one that `kritactl standby follow` has printed")
    }
}

#[cfg(test)]
mod tests {
    use super::Relation::{Continues, Forks, Precedes, Unrelated};
    use super::*;
    use crate::standby::batches::Position;
    use crate::standby::machine::role::Progress;

    const NOW_MS: u64 = 1_000;

    fn lineage((cluster_id, version): (&str, u64)) -> Lineage {
        Lineage { cluster_id: cluster_id.to_owned(), version, is_incomplete: false }
    }

    fn current(cluster_id: &str, parent: Option<(&str, u64)>) -> Survey {
        let promoted_from = parent.map(lineage);
        Survey { cluster_id: cluster_id.to_owned(), promoted_from, end_ms: NOW_MS + 1, ..Survey::default() }
    }

    fn west(role: &Role) -> Site<'_> {
        Site { cluster_id: "west", role }
    }

    /// A cluster that was the primary from version 10 to 20.
    fn demoted() -> Role {
        let promoted_from = Some(lineage(("east", 10)));
        let progress = Progress { promoted_from, final_version: Some(20), ..Progress::default() };
        Role { epoch: 1, mode: ClusterMode::Demoted, as_of_ms: NOW_MS, progress }
    }

    fn following(source: &str) -> Role {
        let position = Some(Position { version: 20, skip: 0 });
        let progress = Progress { source_cluster_id: source.to_owned(), position, ..Progress::default() };
        Role { epoch: 1, mode: ClusterMode::Following, as_of_ms: NOW_MS, progress }
    }

    #[test]
    fn demoted_cluster_recognizes_only_a_promotion_from_its_last_period() {
        let role = demoted();
        for (candidate, expected) in [
            (current("east", Some(("west", 20))), Continues),
            (current("east", Some(("west", 15))), Forks { is_current: true }),
            (Survey { end_ms: 1, ..current("east", Some(("west", 15))) }, Forks { is_current: false }),
            (current("east", Some(("west", 5))), Precedes),
            (current("east", None), Precedes),
            (current("empty", None), Unrelated),
            (current("north", Some(("south", 30))), Unrelated),
        ] {
            assert_eq!(west(&role).relation(&candidate), expected);
        }
    }

    #[test]
    fn only_an_unfinished_switch_can_leave_writes_behind() {
        let mut role = demoted();
        let fork = current("east", Some(("west", 15)));
        role.offer("east").unwrap();
        assert_eq!(west(&role).relation(&fork), Forks { is_current: true });
        let third = current("north", Some(("west", 15)));
        assert_eq!(west(&role).relation(&third), Precedes);
        role.commit("east", Marker { version: 20, at_ms: NOW_MS }).unwrap();
        assert_eq!(west(&role).relation(&fork), Precedes);
    }

    #[test]
    fn standby_recognizes_its_source_and_the_successors_of_that() {
        let role = following("east");
        for (candidate, expected) in [
            (current("east", None), Continues),
            (current("north", Some(("east", 20))), Continues),
            (current("north", Some(("east", 15))), Forks { is_current: true }),
            (current("empty", None), Unrelated),
        ] {
            assert_eq!(west(&role).relation(&candidate), expected);
        }
    }

    #[test]
    fn promotion_of_a_rolled_back_standby_is_a_fork() {
        let promoted_from = Some(Lineage { is_incomplete: true, ..lineage(("west", 20)) });
        let candidate = Survey { promoted_from, ..current("east", None) };
        let mut role = demoted();
        assert_eq!(west(&role).relation(&candidate), Forks { is_current: true });
        role.offer("east").unwrap();
        role.commit("east", Marker { version: 20, at_ms: NOW_MS }).unwrap();
        assert_eq!(west(&role).relation(&candidate), Forks { is_current: true });
    }

    #[test]
    fn code_is_valid_for_one_replacement() {
        let role = demoted();
        let site = west(&role);
        let code = site.consent_code("east");
        assert_eq!(code.to_string().parse(), Ok(code));
        assert_ne!(site.consent_code("empty"), code);
        assert_ne!(
            west(&Role { as_of_ms: NOW_MS + 1, ..demoted() }).consent_code("east"),
            code,
            "a later demotion"
        );
        let of_standby = |source| west(&following(source)).consent_code("east");
        assert_ne!(of_standby("north"), of_standby("south"));
    }

    #[test]
    fn planned_switch_offers_no_code_for_the_earlier_timeline_of_the_successor() {
        let mut role = demoted();
        role.offer("east").unwrap();
        let earlier = Survey { end_ms: 1, ..current("east", None) };
        let choice = west(&role).choose(&earlier, false, &Consent::Nothing);
        assert!(matches!(choice, Ok(Choice::Wait(note)) if !note.contains("--")));
    }

    #[test]
    fn empty_cluster_does_not_hide_the_archive_of_a_forced_successor() {
        let role = demoted();
        let successor = Some(Box::new(current("east", Some(("west", 15)))));
        let newest = Survey { successor, ..current("empty", None) };
        assert!(west(&role).choose(&newest, false, &Consent::Nothing).is_err());
        let choice = west(&role).choose(&newest, false, &Consent::Unbound.bind(&role, Lifetime::OneRole));
        assert!(matches!(choice, Ok(Choice::Follow(id)) if id == "east"));
    }

    #[test]
    fn flag_of_a_service_counts_only_if_it_is_newer_than_the_demotion() {
        let mut role = demoted();
        assert!(matches!(Consent::Unbound.bind(&role, Lifetime::Service), Consent::Discard(Some(_))));
        role.progress.has_leftover_flag = true;
        assert_eq!(Consent::Unbound.bind(&role, Lifetime::Service), Consent::Discard(None));
    }
}
