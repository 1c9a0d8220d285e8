//! The HTTP health probes: liveness of the process, readiness of this node, and health of all members. Probes need no
//! token, so they show only node names and states; addresses and problems require the monitor permission.

use futures_util::future::join;
use krita_net::http::{OutgoingBody, Response, StatusCode};
use krita_node_request::readiness::Readiness;
use krita_proto::protection::{Protection, Role};
use krita_proto::redundancy::MissingReplicas;

use super::bodies::cluster::{Gossip, Member};
use super::bodies::health::{Check, Health, Process, ShardCounts};
use super::management::{MemberReport, member_reports, own_report};
use super::{Call, RestResult, response};

/// `GET /livez`: succeeds whenever this core can respond.
pub(crate) fn live(call: &Call<'_>) -> RestResult {
    let mut body = Health { healthy: true, ..Health::default() };
    if call.query.switch("verbose")? {
        let uptime = call.gateway.runtime().now().since(call.gateway.node().started_at());
        body.process = Some(Process {
            version: call.gateway.node().input().build.version,
            uptime_ms: uptime.as_millis() as u64,
        });
    }
    Ok(respond(&body))
}

/// `GET /readyz`: whether a load balancer should send requests to this node.
pub(crate) async fn ready(call: &Call<'_>) -> RestResult {
    let verbose = call.query.switch("verbose")?;
    let check = match call.query.switch("caught_up")? {
        true => call.gateway.management().caught_up_readiness(),
        false => call.gateway.management().readiness(),
    };
    let (readiness, own) = join(check, own_report(call.gateway)).await;
    let mut body = readiness_body(readiness, &own);
    if verbose {
        body.checks = checks(&own);
        body.problems = call.may_monitor.then(|| own.problems());
    }
    Ok(respond(&body))
}

/// `GET /healthcheck`: the same as `/readyz`, with the node's name and problems.
pub(crate) async fn node(call: &Call<'_>) -> RestResult {
    let verbose = call.query.switch("verbose")?;
    let (readiness, own) = join(call.gateway.management().readiness(), own_report(call.gateway)).await;
    let mut body = readiness_body(readiness, &own);
    body.node_id = Some(&own.node_id);
    if verbose {
        body.checks = checks(&own);
    }
    body.problems = call.may_monitor.then(|| own.problems());
    Ok(respond(&body))
}

fn readiness_body(readiness: Readiness, own: &MemberReport) -> Health<'_> {
    let healthy = readiness == Readiness::Ready;
    let reason = (!healthy).then(|| readiness.to_string());
    Health { healthy, state: Some(public_state(own)), reason, ..Health::default() }
}

/// `GET /healthz`, `GET /cluster/healthcheck`: every member's state, whether shards lack replicas, and whether the
/// site protects the data.
pub(crate) async fn cluster(call: &Call<'_>) -> RestResult {
    let verbose = call.query.switch("verbose")?;
    let states = member_reports(call.gateway).await;
    let is_formed = call.gateway.management().cluster().is_some();
    let reachable = || states.iter().filter_map(|member| member.status.as_ref().ok());
    let site = Protection::of_cluster(reachable());
    let loss = site.and_then(Protection::loss);
    // An outage of the backup location must not take a primary that serves out of a load balancer.
    let has_stalled = loss.is_some() && site.is_some_and(|site| site.role != Role::Primary);
    let missing = MissingReplicas::of_cluster(reachable());
    let reasons = missing.map(|it| format!("{it} {}", it.advice())).into_iter();
    let reasons = reasons.chain(loss.map(|loss| loss.describe().message.to_owned()));
    let reason = reasons.reduce(|first, second| format!("{first} {second}"));
    let healthy = is_formed && !has_stalled && missing.is_none() && states.iter().all(is_healthy);
    let members = states.iter().map(|member| {
        let body = if call.may_monitor { member.detailed() } else { public_member(member) };
        Member { healthy: Some(is_healthy(member)), ..body }
    });
    let shards = verbose.then(|| ShardCounts {
        led: reachable().map(|status| status.shards_led).sum(),
        under_replicated: reachable().map(|status| status.shards_under_replicated).sum(),
    });
    Ok(respond(&Health { healthy, reason, members: members.collect(), shards, ..Health::default() }))
}

/// Whether a member serves and reports no problem, such as a full disk or an expired certificate. `kritactl status`
/// applies the same rule.
fn is_healthy(member: &MemberReport) -> bool {
    member.is_serving() && member.status.as_ref().is_ok_and(|status| status.problems.is_empty())
}

fn public_member(member: &MemberReport) -> Member<'_> {
    Member {
        node_id: &member.node_id,
        reachable: member.status.is_ok(),
        state: public_state(member),
        healthy: None,
        details: None,
        gossip: member.sighting.as_ref().map(Gossip::public),
    }
}

fn respond(body: &Health<'_>) -> Response<OutgoingBody> {
    response::json(if body.healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, body)
}

/// Returns the member's state without its details, such as the addresses of the nodes that it awaits.
fn public_state(member: &MemberReport) -> &str {
    match member.status.as_ref().map(|status| &status.condition) {
        Ok(Some(condition)) if !condition.public_state.is_empty() => &condition.public_state,
        Ok(_) if !member.is_serving() => "not serving",
        Ok(_) | Err(_) => member.state(),
    }
}

/// The individual checks of a verbose response.
fn checks(own: &MemberReport) -> Vec<Check> {
    let check = |name, ok, detail: &str| Check { name, ok, detail: detail.to_owned() };
    let Ok(status) = &own.status else {
        return vec![check("node", false, "the node's cores did not respond")];
    };
    let is_formed = status.node.as_ref().is_some_and(|node| node.node_number != 0);
    let connected = status.peers.iter().filter(|peer| peer.connected).count();
    let members = status.peers.len() + 1;
    let storage = status.storage.unwrap_or_default();
    let (with_leader, total, suspect) =
        (status.shards_with_leader, status.shards_total, storage.shards_suspect);
    vec![
        check("formed", is_formed, if is_formed { "formed" } else { "not formed yet" }),
        check(
            "quorum",
            is_formed && (connected + 1) * 2 > members,
            &format!("{} of {members} members", connected + 1),
        ),
        check(
            "leaders",
            is_formed && with_leader == total,
            &format!("{with_leader} of {total} shards have a leader"),
        ),
        check("disk", !storage.full, if storage.full { "full" } else { "not full" }),
        check("data", suspect == 0, &format!("{suspect} replicas are waiting for repair")),
    ]
}

#[cfg(test)]
mod tests {
    use krita_proto::{condition, v1};

    use super::*;

    fn member(state: &str, problems: &[&str]) -> MemberReport {
        let problems = problems.iter().map(|problem| (*problem).to_owned()).collect();
        MemberReport {
            node_number: 1,
            node_id: "node1".to_owned(),
            address: String::new(),
            status: Ok(v1::NodeStatusReply { state: state.to_owned(), problems, ..Default::default() }),
            sighting: None,
        }
    }

    #[test]
    fn public_state_has_no_text_of_the_detailed_state() {
        assert_eq!(public_state(&member(condition::SERVING, &[])), condition::SERVING);
        let mut forming = member("cannot talk to 10.0.0.3:8080", &[]);
        assert_eq!(public_state(&forming), "not serving");
        forming.status.as_mut().unwrap().condition.get_or_insert_default().public_state = "starting".into();
        assert_eq!(public_state(&forming), "starting");
    }

    #[test]
    fn a_member_with_any_problem_is_unhealthy() {
        assert!(is_healthy(&member(condition::SERVING, &[])));
        assert!(!is_healthy(&member(condition::SERVING, &["the disk is full"])));
        assert!(!is_healthy(&member(condition::SERVING, &["the certificate has expired"])));
        assert!(!is_healthy(&member(condition::ELECTING, &[])));
    }
}
