//! Diagnoses the cluster's problems from an [`Overview`], and recommends what to do about them. Pure functions.

use std::collections::BTreeSet;

use krita_node_metadata::MemberState;
use krita_proto::ordering::{CollectTree as _, SortCold as _};
use krita_proto::protection::{Description, Loss};
use krita_proto::redundancy::MissingReplicas;
use krita_proto::safeguards::Difference;
use krita_proto::{condition, v1, waits};
use schemars::JsonSchema;
use serde::Serialize;

use super::overview::{MemberView, Metadata, Overview, ShardCounts};
use super::probes::Liveness;

/// A certificate is reported this long before it expires.
const CERTIFICATE_WARNING_MS: u64 = 30 * 24 * 3_600 * 1_000;

/// A message names at most this many nodes or problems.
const NAMED_MAX: usize = 3;

/// Replaces advice that cannot work without a quorum.
const QUORUM_FIRST: &str =
    "Restore the quorum first: until then, the cluster cannot repair or change anything.";

/// healthy: nothing is wrong. warning: the cluster works, but needs attention. degraded: it serves all keys, but with
/// less redundancy or with restrictions. unavailable: some or all keys cannot be used.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
pub enum Severity {
    Healthy,
    Warning,
    Degraded,
    Unavailable,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
pub enum FindingKind {
    NotFormed,
    NoQuorum,
    ShardsWithoutLeader,
    NodeUnreachable,
    NodeNotServing,
    DiskFull,
    NodeProblem,
    UnderReplicated,
    NodeUnknown,
    CertificateExpiring,
    RestartNeeded,
    MixedVersions,
    SingleReplica,
    ProtectionLost,
    Overloaded,
    SafeguardMissing,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Finding {
    pub kind: FindingKind,
    severity: Severity,
    /// The members that it concerns.
    pub nodes: Vec<String>,
    /// What is wrong, in one sentence.
    pub message: String,
    /// What to do.
    pub(super) advice: String,
    /// A command that helps.
    command: Option<&'static str>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub struct Diagnosis {
    pub status: Severity,
    /// The state of the cluster in one sentence.
    pub summary: String,
    /// The most severe first.
    pub findings: Vec<Finding>,
}

pub fn diagnose(overview: &Overview) -> Diagnosis {
    let mut findings = Vec::new();
    match &overview.metadata {
        None => findings.push(not_formed(overview)),
        Some(metadata) => {
            findings.extend(availability(overview, metadata));
            findings.extend(member_faults(overview));
            findings.extend(under_replication(overview));
            findings.extend(lost_protection(overview));
            findings.extend(overloads(overview));
            findings.extend(missing_safeguards(overview));
            findings.extend(warnings(overview));
        }
    }
    if overview.metadata.is_some() && !overview.has_quorum() {
        for finding in findings.iter_mut().filter(|finding| finding.kind.remedy_needs_quorum()) {
            (finding.advice, finding.command) = (QUORUM_FIRST.to_owned(), None);
        }
    }
    findings.sort_cold_by_key(|finding| std::cmp::Reverse(finding.severity));
    let status = findings.first().map_or(Severity::Healthy, |worst| worst.severity);
    let message = findings.first().map_or("", |worst| worst.message.trim_end_matches('.'));
    let summary = match status {
        Severity::Healthy => "The cluster is healthy.".to_owned(),
        Severity::Warning => format!("The cluster is healthy, but {}.", continued(message, overview)),
        Severity::Degraded => format!("The cluster is available, but {}.", continued(message, overview)),
        Severity::Unavailable => format!("{message}."),
    };
    Diagnosis { status, summary, findings }
}

impl FindingKind {
    /// Returns the severity of a finding, the advice for it, and the command to run, if any.
    fn guidance(self) -> (Severity, &'static str, Option<&'static str>) {
        use Severity::{Degraded, Unavailable, Warning};
        let (severity, advice, command) = match self {
            Self::NotFormed => (
                Unavailable,
                "Wait until it has started. If it is waiting for other nodes, start them.",
                "kritactl doctor",
            ),
            Self::NoQuorum => (
                Unavailable,
                "Start the nodes that are down, or repair the network. If their disks are permanently lost, recover \
                 the shards from the remaining replicas with kritactl shard recover: see Loss of a majority in \
                 docs/operate/disaster_recovery.md.",
                "kritactl status",
            ),
            Self::ShardsWithoutLeader => (
                Unavailable,
                "An election takes a few seconds. If this lasts longer, check the nodes that hold these shards.",
                "kritactl shard list",
            ),
            Self::NodeUnreachable => (
                Degraded,
                "Start the node, or check its network. After replace_after_ms, its replicas are rebuilt on other \
                 nodes if there are enough.",
                "kritactl status",
            ),
            Self::NodeNotServing => {
                (Degraded, "Wait until it has started or stopped, or read its log.", "kritactl status")
            }
            Self::DiskFull => (Degraded, "Delete keys, enlarge the disk, or add a node.", "kritactl status"),
            Self::NodeProblem => {
                (Degraded, "Read the node's log, and run the checks on its machine.", "kritactl doctor")
            }
            Self::UnderReplicated => (
                Degraded,
                "Do not stop another node until the replicas have caught up or been rebuilt.",
                "kritactl shard list",
            ),
            Self::NodeUnknown => (Warning, "Check again in two seconds.", "kritactl status"),
            Self::CertificateExpiring => (
                Warning,
                "Renew the certificate. The node loads it without a restart.",
                "kritactl cert renew",
            ),
            Self::RestartNeeded => (Warning, "Restart the nodes one at a time.", "kritactl config status"),
            Self::SingleReplica => (
                Warning,
                "Raise replication_factor, unless the data can be recreated.",
                "kritactl cluster set replication_factor 3",
            ),
            // The advice for these depends on the cause.
            Self::SafeguardMissing => (Warning, "", "kritactl doctor"),
            Self::ProtectionLost => (Degraded, "", "kritactl status"),
            Self::Overloaded => return (Warning, "", None),
            Self::MixedVersions => {
                return (Warning, "Finish the upgrade: new features are enabled only after that.", None);
            }
        };
        (severity, advice, Some(command))
    }

    /// Whether the advice of [`Self::guidance`] relies on a quorum of shard 0.
    fn remedy_needs_quorum(self) -> bool {
        match self {
            Self::NodeUnreachable
            | Self::DiskFull
            | Self::UnderReplicated
            | Self::RestartNeeded
            | Self::MixedVersions
            | Self::ProtectionLost
            | Self::SingleReplica => true,
            Self::NotFormed
            | Self::NoQuorum
            | Self::ShardsWithoutLeader
            | Self::NodeNotServing
            | Self::NodeProblem
            | Self::NodeUnknown
            | Self::Overloaded
            | Self::SafeguardMissing
            | Self::CertificateExpiring => false,
        }
    }

    fn finding(self, nodes: Vec<String>, message: String) -> Finding {
        let (severity, advice, command) = self.guidance();
        Finding { kind: self, severity, nodes, message, advice: advice.to_owned(), command }
    }

    /// Returns one finding that covers all of `nodes`, or `None` if the list is empty. `message` receives their names
    /// as the subject of a sentence.
    fn about(self, nodes: Vec<String>, message: impl FnOnce(Subject) -> String) -> Option<Finding> {
        let text = message(Subject::of(&nodes)?);
        Some(self.finding(nodes, text))
    }
}

/// A list of node names, formatted as the subject of a sentence.
struct Subject {
    names: String,
    /// The verb that agrees with the subject: "is" or "are".
    is: &'static str,
}

impl Subject {
    fn of(nodes: &[String]) -> Option<Self> {
        let (names, is) = match nodes {
            [] => return None,
            [only] => (only.clone(), "is"),
            _ if nodes.len() > NAMED_MAX => (format!("{} nodes", nodes.len()), "are"),
            [others @ .., last] => (format!("{} and {last}", others.join(", ")), "are"),
        };
        Some(Self { names, is })
    }
}

/// Lowercases the first letter of a message, so that it can continue a sentence. The name of a node keeps its case.
fn continued(message: &str, overview: &Overview) -> String {
    let first_word = message.split([' ', ',']).next();
    let is_name = overview.members.iter().any(|member| Some(&*member.node_id) == first_word);
    let mut text = message.to_owned();
    if let Some(initial) = text.get_mut(..1).filter(|_| !is_name) {
        initial.make_ascii_lowercase();
    }
    text
}

fn names(overview: &Overview, is_affected: impl Fn(&MemberView) -> bool) -> Vec<String> {
    overview.members.iter().filter(|member| is_affected(member)).map(|it| it.node_id.clone()).collect()
}

/// Returns the names of the members whose current status satisfies `property`.
fn reporting(overview: &Overview, property: impl Fn(&v1::NodeStatusReply) -> bool) -> Vec<String> {
    names(overview, |member| member.current_status().is_some_and(&property))
}

/// Returns the names of the unreachable members. It omits retired members, which are expected to be down.
fn unreachable(overview: &Overview) -> Vec<String> {
    names(overview, |member| member.is_unreachable() && member.membership != MemberState::Retired)
}

fn not_formed(overview: &Overview) -> Finding {
    let state = overview.members.iter().find_map(MemberView::current_status).map(|status| &*status.state);
    let message = format!("{} is not serving yet: {}.", overview.node_id, state.unwrap_or("starting"));
    FindingKind::NotFormed.finding(vec![overview.node_id.clone()], message)
}

fn availability(overview: &Overview, metadata: &Metadata) -> Option<Finding> {
    let ShardCounts { total, without_leader, .. } = overview.shards;
    let effect = match without_leader {
        0 => "cluster changes are unavailable".to_owned(),
        1 if total > 1 => format!("1 of {total} shards is unavailable"),
        some if some < total => format!("{some} of {total} shards are unavailable"),
        _ => "all shards are unavailable".to_owned(),
    };
    if !metadata.has_quorum {
        // This node may itself be the one that is partitioned from the others, so the message says which node reports
        // the problem.
        return FindingKind::NoQuorum.about(
            names(overview, MemberView::is_unreachable),
            |Subject { names, .. }| {
                format!("There is no quorum: {} cannot reach {names}, so {effect}.", overview.node_id)
            },
        );
    }
    let message = || format!("A leader is missing, so {effect}.");
    (without_leader > 0).then(|| FindingKind::ShardsWithoutLeader.finding(Vec::new(), message()))
}

fn member_faults(overview: &Overview) -> Vec<Finding> {
    let is_full = |status: &v1::NodeStatusReply| status.storage.is_some_and(|storage| storage.full);
    let mut findings: Vec<Finding> = [
        FindingKind::NodeUnreachable
            .about(unreachable(overview), |Subject { names, is }| format!("{names} {is} unreachable.")),
        FindingKind::NodeNotServing.about(
            reporting(overview, |status| !condition::has_opened_all(status)),
            |Subject { names, is }| format!("{names} {is} starting or stopping."),
        ),
        FindingKind::DiskFull.about(reporting(overview, is_full), |Subject { names, is }| {
            format!("{names} {is} out of disk space, so puts may be rejected.")
        }),
    ]
    .into_iter()
    .flatten()
    .collect();
    // Report the problems of members that no earlier finding covers, in the member's own words.
    let explained: BTreeSet<String> =
        findings.iter().flat_map(|finding| finding.nodes.clone()).collect_tree();
    let up = overview.members.iter().filter(|member| member.current_status().is_some());
    for member in up.filter(|member| !member.problems.is_empty() && !explained.contains(&member.node_id)) {
        let named = &member.problems[..member.problems.len().min(NAMED_MAX)];
        let message = format!("{} reports: {}.", member.node_id, named.join("; "));
        findings.push(FindingKind::NodeProblem.finding(vec![member.node_id.clone()], message));
    }
    findings
}

fn under_replication(overview: &Overview) -> Option<Finding> {
    if let Some(missing) =
        MissingReplicas::of_cluster(overview.members.iter().filter_map(MemberView::current_status))
    {
        let finding = FindingKind::UnderReplicated.finding(Vec::new(), missing.to_string());
        return Some(Finding { advice: missing.advice(), ..finding });
    }
    let ShardCounts { total, under_replicated, .. } = overview.shards;
    let is = if under_replicated == 1 { "is" } else { "are" };
    let message = || format!("{under_replicated} of {total} shards {is} under-replicated.");
    (under_replicated > 0).then(|| FindingKind::UnderReplicated.finding(Vec::new(), message()))
}

fn lost_protection(overview: &Overview) -> Option<Finding> {
    let loss = overview.protection()?.loss()?;
    let Description { message, advice, .. } = loss.describe();
    let finding = FindingKind::ProtectionLost.finding(Vec::new(), message.to_owned());
    let severity = if loss == Loss::StandbyLoading { Severity::Unavailable } else { finding.severity };
    Some(Finding { severity, advice: advice.to_owned(), ..finding })
}

fn overloads(overview: &Overview) -> impl Iterator<Item = Finding> {
    overview.waits().into_iter().filter(|wait| wait.kind == waits::OVERLOAD).map(|wait| Finding {
        advice: wait.advice.clone(),
        ..FindingKind::Overloaded.finding(wait.nodes.clone(), wait.message.clone())
    })
}

fn missing_safeguards(overview: &Overview) -> impl Iterator<Item = Finding> {
    let reports = overview
        .members
        .iter()
        .map(|it| (&*it.node_id, it.current_status().and_then(|it| it.diagnostics.as_ref())));
    Difference::among(reports).into_iter().map(|difference| Finding {
        advice: format!("Set {} on every node.", difference.safeguard.keys()),
        ..FindingKind::SafeguardMissing
            .finding(difference.nodes.clone(), format!("{}.", difference.message()))
    })
}

fn warnings(overview: &Overview) -> impl Iterator<Item = Finding> {
    let soon = overview.time_ms..overview.time_ms.saturating_add(CERTIFICATE_WARNING_MS);
    let expiring = reporting(overview, |status| soon.contains(&status.certificate_expires_ms));
    let outdated =
        reporting(overview, |status| status.config.as_ref().is_some_and(|it| !it.waiting.is_empty()));
    let current = overview.members.iter().filter_map(MemberView::current_status);
    let versions: BTreeSet<&str> = current.map(|status| &*status.version).collect_tree();
    let mixed = (versions.len() > 1).then(|| {
        let message = format!("The nodes run different versions: {}.", Vec::from_iter(versions).join(", "));
        FindingKind::MixedVersions.finding(Vec::new(), message)
    });
    // A cluster of one node cannot replicate, so it gets no warning.
    let is_unreplicated = overview.members.len() > 1
        && !reporting(overview, |status| status.replication_factor_target == 1).is_empty();
    let unreplicated = is_unreplicated.then(|| {
        let message = "Every shard has only one replica, so one failed disk loses data.".to_owned();
        FindingKind::SingleReplica.finding(Vec::new(), message)
    });
    let unknown = names(overview, |member| member.liveness == Liveness::Unknown);
    [
        FindingKind::NodeUnknown
            .about(unknown, |Subject { names, .. }| format!("The state of {names} is not known yet.")),
        FindingKind::CertificateExpiring.about(expiring, |Subject { names, .. }| {
            format!("The certificate of {names} expires within 30 days.")
        }),
        FindingKind::RestartNeeded.about(outdated, |Subject { names, .. }| {
            format!("{names} must restart to apply a configuration change.")
        }),
        mixed,
        unreplicated,
    ]
    .into_iter()
    .flatten()
}
