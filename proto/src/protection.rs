//! Decides whether a site does its part in protecting the data: a primary is archived, and any other site follows.
//!
//! `kritactl status` and `doctor`, the health probes, the metrics and the console all use this one rule. Its input is
//! what release 0ab8f97 also reports, so it holds for that release's nodes too, except that they do not tell a
//! promotion from a restore.
//!
//! Lost protection is a property of the cluster, and never a problem of a node: no restart repairs it, and it must not
//! hold up a rolling restart.

use crate::waits::NO_QUORUM;
use crate::{condition, v1};

/// A recovery point or a standby that is older has stalled. The alert rules have the same limit.
const LAG_MS_MAX: u64 = 60_000;

/// What a cluster is in a pair of sites. A cluster without a second site is a primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Accepts writes.
    Primary,
    /// Is read-only, and follows nothing yet.
    Demoted,
    /// Follows the archive of a primary.
    Standby,
}

impl Role {
    /// The stable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Primary => "primary",
            Self::Demoted => "demoted",
            Self::Standby => "standby",
        }
    }
}

/// The verdict on a site.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// Continuous backup was never enabled, or an operator has disabled it.
    Off,
    /// The archiver has just started its first base backup.
    Starting,
    /// The archive or the standby is up to date.
    Current,
    /// The site should protect the data, but does not.
    Lost(Loss),
}

impl State {
    /// The stable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Starting => "starting",
            Self::Current => "current",
            Self::Lost(_) => "lost",
        }
    }
}

/// Why protection is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// No archiver has started since a promotion, or since a restore from an archive.
    NoArchiver,
    /// The archive has no intact base backup.
    NoRecoveryPoint,
    /// The recovery point is too old.
    ArchiverBehind,
    /// The cluster is demoted, and no follower has made it a standby.
    NoFollower,
    /// The standby's data is incomplete.
    StandbyLoading,
    /// The standby's data is too old.
    StandbyBehind,
}

/// The texts for a [`Loss`]. They contain no names, because the health probes need no token.
#[derive(Clone, Copy, Debug)]
pub struct Description {
    /// The stable name, for JSON and metrics.
    pub reason: &'static str,
    /// What is wrong, in one sentence.
    pub message: &'static str,
    /// What an operator can do.
    pub advice: &'static str,
}

impl Loss {
    /// Every reason.
    pub const ALL: &[Self] = &[
        Self::NoArchiver,
        Self::NoRecoveryPoint,
        Self::ArchiverBehind,
        Self::NoFollower,
        Self::StandbyLoading,
        Self::StandbyBehind,
    ];

    /// Its name, message and advice.
    pub fn describe(self) -> Description {
        let (reason, message, advice) = match self {
            Self::NoArchiver => (
                "no_archiver",
                "Continuous backup is off, although the source of this cluster's data had it.",
                "Run kritactl backup continuous with a location, or with --disable to do without it.",
            ),
            Self::NoRecoveryPoint => (
                "no_recovery_point",
                "Continuous backup has no recovery point.",
                "Check that kritactl backup continuous is running, and wait for its base backup. If you have stopped \
                 it permanently, run it with --disable.",
            ),
            Self::ArchiverBehind => (
                "archiver_behind",
                "Continuous backup is more than a minute behind.",
                "Start kritactl backup continuous, or read its log. If you have stopped it permanently, run it with \
                 --disable.",
            ),
            Self::NoFollower => (
                "no_follower",
                "This site is demoted: it rejects writes, and follows no primary.",
                "If the other site is the primary, start kritactl standby follow here, or read its log. Otherwise, \
                 run kritactl standby status for the next step.",
            ),
            Self::StandbyLoading => (
                "standby_loading",
                "This standby is loading its data, and rejects applications.",
                "Check that kritactl standby follow is running, and wait for the load to finish.",
            ),
            Self::StandbyBehind => (
                "standby_behind",
                "This standby is more than a minute behind.",
                "Start kritactl standby follow, or read its log. If it is running, check the primary and its archiver.",
            ),
        };
        Description { reason, message, advice }
    }
}

/// A site's role, and whether it protects the data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Protection {
    /// The site's role.
    pub role: Role,
    /// The verdict.
    pub state: State,
    /// The age of a standby's data, or of a primary's recovery point, if there is one.
    pub lag_ms: Option<u64>,
    /// Whether the cluster awaits an archiver only because it was restored.
    is_restored: bool,
}

impl Protection {
    /// Applies the rule to what one node knows.
    pub fn new(waits: &[v1::ClusterWait], archive: Option<v1::ArchiveStatus>) -> Self {
        // A demoted cluster can also await an archiver, or still have one. Its role decides.
        let awaited = waits
            .iter()
            .filter_map(Self::of_wait)
            .min_by_key(|it| (it.role == Role::Primary, it.is_restored));
        awaited.unwrap_or_else(|| Self::of_archive(archive))
    }

    /// The verdict of the member with the newest metadata. `None` if no member can tell, as without a quorum.
    pub fn of_cluster<'a>(reports: impl Iterator<Item = &'a v1::NodeStatusReply>) -> Option<Self> {
        reports
            .filter(|it| condition::has_opened_all(it) && it.waits.iter().all(|wait| wait.kind != NO_QUORUM))
            .map(|it| (it.metadata_age_ms, Self::new(&it.waits, it.archive)))
            // A member that is joining has a leader before it has any record, and must not hide a loss.
            .min_by_key(|(age_ms, it)| (*age_ms, it.state == State::Off, it.lag_ms.unwrap_or(u64::MAX)))
            .map(|(_, protection)| protection)
    }

    /// Why protection is lost, if it is.
    pub fn loss(self) -> Option<Loss> {
        match self.state {
            State::Lost(loss) => Some(loss),
            State::Off | State::Starting | State::Current => None,
        }
    }

    /// Whether `kritactl status` and `doctor` fail. A restored cluster may be a copy that needs no archiver.
    pub fn fails_checks(self) -> bool {
        self.loss().is_some() && !self.is_restored
    }

    /// Whether the verdict already says what this wait says.
    pub fn covers(wait: &v1::ClusterWait) -> bool {
        Self::of_wait(wait).is_some()
    }

    fn of_wait(wait: &v1::ClusterWait) -> Option<Self> {
        let (role, state) = match wait.kind.as_str() {
            "archiver" | "promoted" => (Role::Primary, State::Lost(Loss::NoArchiver)),
            "demoted" => (Role::Demoted, State::Lost(Loss::NoFollower)),
            "standby_loading" => (Role::Standby, State::Lost(Loss::StandbyLoading)),
            "standby" if wait.waited_ms > LAG_MS_MAX => (Role::Standby, State::Lost(Loss::StandbyBehind)),
            "standby" => (Role::Standby, State::Current),
            _ => return None,
        };
        let lag_ms = (role == Role::Standby).then_some(wait.waited_ms);
        Some(Self { role, state, lag_ms, is_restored: wait.kind == "archiver" })
    }

    fn of_archive(archive: Option<v1::ArchiveStatus>) -> Self {
        let lag_ms = archive.filter(|it| it.recovery_point_ms != 0).map(|it| it.age_ms);
        let state = match archive {
            None => State::Off,
            Some(it) if it.age_ms <= LAG_MS_MAX => lag_ms.map_or(State::Starting, |_| State::Current),
            Some(_) => State::Lost(lag_ms.map_or(Loss::NoRecoveryPoint, |_| Loss::ArchiverBehind)),
        };
        Self { role: Role::Primary, state, lag_ms, is_restored: false }
    }
}
