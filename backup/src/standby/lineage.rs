//! Decides whether an archived timeline may replace a cluster's data. There is no I/O here.
//!
//! A location can have the timelines of several clusters, and of several periods in which one cluster was the primary.
//! A follower's flags stay in its service long after the incident for which they were meant. So no flag covers every
//! timeline:
//!
//! | the timeline | requires |
//! |---|---|
//! | is the source's, or its cluster was promoted with all the data | nothing |
//! | is current, and its cluster was promoted with a part of the data | `--discard-data` |
//! | is any other | `--replace-data` with a [`ConsentCode`] |

use std::fmt;
use std::str::FromStr;

use krita_proto::v1::ClusterMode;

use super::handover::Handover;
use super::record::{Lineage, Progress};
use crate::storage::sha256_of;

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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConsentCode(u64);

/// The cluster that is to follow: a standby, a demoted cluster or a new one.
#[derive(Clone, Copy)]
pub(super) struct Site<'a> {
    pub(super) cluster_id: &'a str,
    pub(super) mode: ClusterMode,
    /// The time of the demotion, or of a standby's data.
    pub(super) as_of_ms: u64,
    pub(super) progress: &'a Progress,
}

/// The newest timeline of a location.
pub(super) struct Candidate<'a> {
    pub(super) cluster_id: &'a str,
    pub(super) promoted_from: Option<Lineage>,
    pub(super) end_ms: u64,
}

/// How a timeline relates to a site's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Relation {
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

impl Site<'_> {
    pub(super) fn relation(&self, candidate: &Candidate<'_>) -> Relation {
        let progress = self.progress;
        let forked_at = |cluster_id: &str| {
            candidate.promoted_from.as_ref().filter(|it| it.cluster_id == cluster_id).map(|it| it.version)
        };
        let is_current = candidate.end_ms > self.as_of_ms;
        let is_complete = candidate.promoted_from.as_ref().is_some_and(|it| !it.is_incomplete);
        match self.mode {
            ClusterMode::Primary => Relation::Unrelated,
            ClusterMode::Demoted => {
                // Versions rise across promotions, so they order the periods in which this cluster was the primary.
                let predecessor = progress.promoted_from.as_ref();
                let is_recent = |version| predecessor.is_none_or(|it| version > it.version);
                // The successor of a committed switch has every write, so a fork is from an earlier promotion. So is
                // the fork of a third cluster, which must not erase the writes that a switch is handing over.
                let may_fork = progress.handover() != Some(Handover::Committed)
                    && progress.successor.as_deref().is_none_or(|it| it == candidate.cluster_id);
                let has_all = |version| progress.final_version.is_some_and(|it| version >= it);
                let partners = [predecessor.map(|it| &*it.cluster_id), progress.successor.as_deref()];
                match forked_at(self.cluster_id) {
                    Some(version) if is_complete && has_all(version) => Relation::Continues,
                    Some(version) if may_fork && is_recent(version) => Relation::Forks { is_current },
                    Some(_) => Relation::Precedes,
                    None if partners.contains(&Some(candidate.cluster_id)) => Relation::Precedes,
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
    pub(super) fn consent_code(&self, replacement_id: &str) -> ConsentCode {
        let data = match self.mode {
            ClusterMode::Primary | ClusterMode::Demoted => self.as_of_ms.to_string(),
            ClusterMode::Loading | ClusterMode::Following => self.progress.source_cluster_id.clone(),
        };
        let digest = sha256_of(format!("{} {data} {replacement_id}", self.cluster_id).as_bytes());
        digest[..CODE_DIGITS].parse().expect("a digest is hexadecimal")
    }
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

    const NOW_MS: u64 = 1_000;

    fn lineage((cluster_id, version): (&str, u64)) -> Lineage {
        Lineage { cluster_id: cluster_id.to_owned(), version, is_incomplete: false }
    }

    fn current<'a>(cluster_id: &'a str, parent: Option<(&str, u64)>) -> Candidate<'a> {
        Candidate { cluster_id, promoted_from: parent.map(lineage), end_ms: NOW_MS + 1 }
    }

    fn west(mode: ClusterMode, progress: &Progress) -> Site<'_> {
        Site { cluster_id: "west", mode, as_of_ms: NOW_MS, progress }
    }

    /// The record of a cluster that was the primary from version 10 to 20.
    fn demoted() -> Progress {
        Progress {
            promoted_from: Some(lineage(("east", 10))),
            final_version: Some(20),
            ..Progress::default()
        }
    }

    fn following(source: &str) -> Progress {
        let position = Some(Position { version: 20, skip: 0 });
        Progress { source_cluster_id: source.to_owned(), position, ..Progress::default() }
    }

    #[test]
    fn demoted_cluster_recognizes_only_a_promotion_from_its_last_period() {
        let progress = demoted();
        for (candidate, expected) in [
            (current("east", Some(("west", 20))), Continues),
            (current("east", Some(("west", 15))), Forks { is_current: true }),
            (Candidate { end_ms: 1, ..current("east", Some(("west", 15))) }, Forks { is_current: false }),
            (current("east", Some(("west", 5))), Precedes),
            (current("east", None), Precedes),
            (current("empty", None), Unrelated),
            (current("north", Some(("south", 30))), Unrelated),
        ] {
            assert_eq!(west(ClusterMode::Demoted, &progress).relation(&candidate), expected);
        }
    }

    #[test]
    fn only_an_unfinished_switch_can_leave_writes_behind() {
        let mut progress = demoted();
        let fork = current("east", Some(("west", 15)));
        progress.offer_handover("east").unwrap();
        assert_eq!(west(ClusterMode::Demoted, &progress).relation(&fork), Forks { is_current: true });
        let third = current("north", Some(("west", 15)));
        assert_eq!(west(ClusterMode::Demoted, &progress).relation(&third), Precedes);
        progress.commit_handover("east", 20).unwrap();
        assert_eq!(west(ClusterMode::Demoted, &progress).relation(&fork), Precedes);
    }

    #[test]
    fn standby_recognizes_its_source_and_the_successors_of_that() {
        let progress = following("east");
        for (candidate, expected) in [
            (current("east", None), Continues),
            (current("north", Some(("east", 20))), Continues),
            (current("north", Some(("east", 15))), Forks { is_current: true }),
            (current("empty", None), Unrelated),
        ] {
            assert_eq!(west(ClusterMode::Following, &progress).relation(&candidate), expected);
        }
    }

    #[test]
    fn promotion_of_a_rolled_back_standby_is_a_fork() {
        let promoted_from = Some(Lineage { is_incomplete: true, ..lineage(("west", 20)) });
        let candidate = Candidate { promoted_from, ..current("east", None) };
        assert_eq!(west(ClusterMode::Demoted, &demoted()).relation(&candidate), Forks { is_current: true });
    }

    #[test]
    fn code_is_valid_for_one_replacement() {
        let progress = demoted();
        let site = west(ClusterMode::Demoted, &progress);
        let code = site.consent_code("east");
        assert_eq!(code.to_string().parse(), Ok(code));
        assert_ne!(site.consent_code("empty"), code);
        assert_ne!(Site { as_of_ms: NOW_MS + 1, ..site }.consent_code("east"), code, "a later demotion");
        let of_standby = |source| west(ClusterMode::Following, &following(source)).consent_code("east");
        assert_ne!(of_standby("north"), of_standby("south"));
    }
}
