//! Tests of the probes in simulated time, and of the diagnosis of a cluster with three nodes and two shards.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_node_request::testing::{TestContext, run};
use krita_proto::{condition, v1};
use krita_runtime::Runtime;

use super::MEMBER_TIMEOUT;
use super::diagnosis::{Diagnosis, FindingKind, Severity, diagnose};
use super::overview::Overview;
use super::probes::{Liveness, Observation, Probes, Report};

const NOW_MS: u64 = 1_000_000;

/// A fake member that responds at once, unless the test has made it hang.
struct Member {
    runtime: Runtime,
    probes: Rc<Probes>,
    is_hung: Cell<bool>,
    requests: Cell<u32>,
}

impl Member {
    fn new(context: &TestContext) -> Self {
        let runtime = context.runtime.clone();
        let probes = Rc::new(Probes::new(runtime.clone()));
        Self { runtime, probes, is_hung: Cell::new(false), requests: Cell::new(0) }
    }

    /// Observes the member after a pause. Also returns how long the observation took.
    async fn observe_after(&self, pause: Duration) -> (Observation, Duration) {
        self.runtime.sleep(pause).await;
        let request = |_| {
            self.requests.set(self.requests.get() + 1);
            let (runtime, is_hung) = (self.runtime.clone(), self.is_hung.get());
            async move {
                if is_hung {
                    runtime.sleep(MEMBER_TIMEOUT).await;
                    return Err("timed out".to_owned());
                }
                Ok(v1::NodeStatusReply::default())
            }
        };
        let began = self.runtime.now();
        let observation = self.probes.observe(&[2], request).await.remove(&2).unwrap();
        (observation, self.runtime.now().since(began))
    }
}

#[test]
fn hung_member_delays_a_response_only_briefly_and_is_then_reported_unreachable() {
    run(async |context| {
        let (member, second) = (Member::new(&context), Duration::from_secs(1));
        assert_eq!(member.observe_after(second).await.0.liveness, Liveness::Up);
        member.is_hung.set(true);
        for _ in 0..2 {
            assert!(member.observe_after(second).await.1 < Duration::from_millis(300));
        }
        let (observation, took) = member.observe_after(second).await;
        assert_eq!(observation.liveness, Liveness::Unreachable("timed out".to_owned()));
        assert!(took < Duration::from_millis(10) && observation.report.unwrap().age >= 3 * second);
    });
}

#[test]
fn old_report_does_not_show_a_member_as_up() {
    run(async |context| {
        let member = Member::new(&context);
        member.observe_after(Duration::ZERO).await;
        member.is_hung.set(true);
        assert_eq!(member.observe_after(Duration::from_secs(60)).await.0.liveness, Liveness::Unknown);
    });
}

#[test]
fn frequent_requests_share_a_probe() {
    run(async |context| {
        let member = Member::new(&context);
        for _ in 0..4 {
            member.observe_after(Duration::from_millis(100)).await;
        }
        assert_eq!(member.requests.get(), 1);
    });
}

/// Returns the status of a healthy member that leads `shards_led` of the two shards.
fn serving(shards_led: u32) -> v1::NodeStatusReply {
    v1::NodeStatusReply {
        state: condition::SERVING.to_owned(),
        shards_total: 2,
        shards_with_leader: 2,
        shards_led,
        condition: Some(v1::NodeCondition { reports_all_replicas: true, ..Default::default() }),
        ..Default::default()
    }
}

/// Adds a problem to the status: the member cannot reach node 3.
fn cut_off(mut status: v1::NodeStatusReply) -> v1::NodeStatusReply {
    let problem = "cannot talk to node3".to_owned();
    status.problems.push(problem.clone());
    status.condition.as_mut().unwrap().peer_problems.push(v1::PeerProblem { node_number: 3, problem });
    status
}

/// Checks the diagnosis for these reports of nodes 1 to 3. `None`: the node is unreachable.
fn check(
    reports: [Option<v1::NodeStatusReply>; 3],
    status: Severity,
    summary: &'static str,
    kinds: &[FindingKind],
) {
    let kinds = kinds.to_vec();
    run(async move |context| {
        let observations = (1..).zip(reports).map(|(number, status)| {
            let liveness =
                if status.is_some() { Liveness::Up } else { Liveness::Unreachable("refused".into()) };
            let report = status.map(|status| Report { age: Duration::ZERO, status: Rc::new(status) });
            (number, Observation { liveness, report })
        });
        let overview = Overview::new(&context.cluster(3), observations.collect(), &[], NOW_MS);
        assert!(overview.members.iter().all(|member| member.replicas == 2));
        let Diagnosis { status: found, summary: text, findings } = diagnose(&overview);
        assert_eq!((found, &*text), (status, summary));
        assert_eq!(findings.iter().map(|finding| finding.kind).collect::<Vec<_>>(), kinds);
    });
}

#[test]
fn member_that_has_not_responded_yet_is_not_presumed_healthy() {
    run(async |context| {
        let observations = [(1, Observation { liveness: Liveness::Unknown, report: None })];
        let diagnosis = diagnose(&Overview::new(&context.cluster(1), observations.into(), &[], NOW_MS));
        assert_eq!(
            (diagnosis.status, diagnosis.findings[0].kind),
            (Severity::Warning, FindingKind::NodeUnknown)
        );
    });
}

#[test]
fn cluster_is_healthy_during_a_leadership_transfer() {
    check([1, 0, 0].map(|led| Some(serving(led))), Severity::Healthy, "The cluster is healthy.", &[]);
}

#[test]
fn diagnosis_reports_the_dead_node_but_not_the_peers_that_cannot_reach_it() {
    let survivor = || Some(v1::NodeStatusReply { shards_under_replicated: 1, ..cut_off(serving(1)) });
    check(
        [survivor(), survivor(), None],
        Severity::Degraded,
        "The cluster is available, but node3 is unreachable.",
        &[FindingKind::NodeUnreachable, FindingKind::UnderReplicated],
    );
}

#[test]
fn missing_replicas_degrade_a_cluster_of_healthy_members() {
    let status =
        |led| v1::NodeStatusReply { replication_factor: 2, replication_factor_target: 3, ..serving(led) };
    check(
        [1, 1, 0].map(|led| Some(status(led))),
        Severity::Degraded,
        "The cluster is available, but shards are under-replicated, with only 2 of 3 replicas.",
        &[FindingKind::UnderReplicated],
    );
}

#[test]
fn broken_link_between_live_nodes_is_reported() {
    check(
        [Some(serving(1)), Some(cut_off(serving(1))), Some(serving(0))],
        Severity::Degraded,
        "The cluster is available, but node2 reports: cannot talk to node3.",
        &[FindingKind::NodeProblem],
    );
}

#[test]
fn lost_quorum_is_reported_before_the_leader_notices() {
    check(
        [Some(serving(2)), None, None],
        Severity::Unavailable,
        "There is no quorum: node1 cannot reach node2 and node3, so all shards are unavailable.",
        &[FindingKind::NoQuorum, FindingKind::NodeUnreachable],
    );
}

#[test]
fn without_a_quorum_the_overview_promises_no_repair() {
    run(async |context| {
        let wait = v1::ClusterWait { kind: "replacement_delay".to_owned(), ..Default::default() };
        let status = Rc::new(v1::NodeStatusReply { waits: vec![wait], ..serving(2) });
        let overview = |up: u32| {
            let observation = |number| Observation {
                liveness: if number <= up { Liveness::Up } else { Liveness::Unreachable("refused".into()) },
                report: Some(Report { age: Duration::ZERO, status: status.clone() }),
            };
            Overview::new(&context.cluster(3), (1..=3).map(|it| (it, observation(it))).collect(), &[], NOW_MS)
        };
        let promises = |up| diagnose(&overview(up)).findings.iter().any(|it| it.advice.contains("rebuilt"));
        assert_eq!((overview(2).waits().len(), promises(2)), (1, true));
        assert_eq!((overview(1).waits().len(), promises(1)), (0, false));
    });
}

#[test]
fn leaderless_shard_is_counted_once() {
    let electing = |led| Some(v1::NodeStatusReply { shards_with_leader: 1, ..serving(led) });
    check(
        [1, 0, 0].map(electing),
        Severity::Unavailable,
        "A leader is missing, so 1 of 2 shards is unavailable.",
        &[FindingKind::ShardsWithoutLeader],
    );
}

#[test]
fn full_disk_is_reported_ahead_of_warnings() {
    let storage = Some(v1::StorageStatus { full: true, ..Default::default() });
    let full = v1::NodeStatusReply { storage, problems: vec!["full".to_owned()], ..serving(1) };
    let config = Some(v1::ConfigStatus { waiting: vec!["port".to_owned()], ..Default::default() });
    let upgraded = v1::NodeStatusReply { config, version: "9".to_owned(), ..serving(1) };
    check(
        [Some(serving(0)), Some(upgraded), Some(full)],
        Severity::Degraded,
        "The cluster is available, but node3 is out of disk space, so puts may be rejected.",
        &[FindingKind::DiskFull, FindingKind::RestartNeeded, FindingKind::MixedVersions],
    );
}

#[test]
fn replication_factor_of_one_causes_a_warning() {
    let status =
        || Some(v1::NodeStatusReply { replication_factor: 1, replication_factor_target: 1, ..serving(1) });
    check(
        [status(), status(), status()],
        Severity::Warning,
        "The cluster is healthy, but every shard has only one replica, so one failed disk loses data.",
        &[FindingKind::SingleReplica],
    );
}

#[test]
fn stalled_standby_is_reported_once_and_ahead_of_an_overload() {
    let wait = |kind: &str| v1::ClusterWait {
        kind: kind.to_owned(),
        message: kind.to_owned(),
        waited_ms: 180_000,
        ..Default::default()
    };
    let status =
        |led| Some(v1::NodeStatusReply { waits: vec![wait("overload"), wait("standby")], ..serving(led) });
    check(
        [1, 1, 0].map(status),
        Severity::Degraded,
        "The cluster is available, but this standby is more than a minute behind.",
        &[FindingKind::ProtectionLost, FindingKind::Overloaded],
    );
}

#[test]
fn expiring_certificate_causes_a_warning() {
    let expiring = v1::NodeStatusReply { certificate_expires_ms: NOW_MS + 1, ..serving(0) };
    check(
        [Some(serving(1)), Some(serving(1)), Some(expiring)],
        Severity::Warning,
        "The cluster is healthy, but the certificate of node3 expires within 30 days.",
        &[FindingKind::CertificateExpiring],
    );
}
