//! The HTTP health probes: liveness of the process, readiness of this node, and health of all members. Probes need no
//! token, so they show only node names and states; addresses and problems require the monitor permission.

use std::rc::Rc;

use futures_util::future::join;
use krita_net::http::{OutgoingBody, Response, StatusCode};
use krita_runtime::Runtime;
use serde_json::{Map, Value, json};

use super::management::{MemberState, member_json, member_states, own_state};
use super::refusal::Refusal;
use super::{Call, answer};
use crate::cluster::readiness::Readiness;
use crate::server::gateway::Gateway;

/// `GET /livez`: this core answers, that is all.
pub(crate) fn live<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let mut body = Map::from_iter([("healthy".to_owned(), json!(true))]);
    if call.query.switch("verbose")? {
        body.insert("version".to_owned(), json!(env!("CARGO_PKG_VERSION")));
        let uptime = gateway.runtime().now().since(gateway.node().started_at());
        body.insert("uptime_ms".to_owned(), json!(uptime.as_millis() as u64));
    }
    Ok(answer::json(StatusCode::OK, &Value::Object(body)))
}

/// `GET /readyz`: whether to send requests to this node.
pub(crate) async fn ready<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let verbose = call.query.switch("verbose")?;
    let (readiness, own) = join(gateway.management().readiness(), own_state(gateway)).await;
    let mut body = readiness_json(readiness, &own);
    if verbose {
        body.insert("checks".to_owned(), checks(&own));
        tell_problems(&own, call, &mut body);
    }
    Ok(answer::json(status(readiness == Readiness::Ready), &Value::Object(body)))
}

/// `GET /healthcheck`: the same as `/readyz`, with the node's name and problems.
pub(crate) async fn node<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let verbose = call.query.switch("verbose")?;
    let (readiness, own) = join(gateway.management().readiness(), own_state(gateway)).await;
    let mut body = readiness_json(readiness, &own);
    body.insert("node_id".to_owned(), json!(own.node_id));
    if verbose {
        body.insert("checks".to_owned(), checks(&own));
    }
    tell_problems(&own, call, &mut body);
    Ok(answer::json(status(readiness == Readiness::Ready), &Value::Object(body)))
}

fn readiness_json(readiness: Readiness, own: &MemberState) -> Map<String, Value> {
    let mut body = Map::from_iter([
        ("healthy".to_owned(), json!(readiness == Readiness::Ready)),
        ("state".to_owned(), json!(public_state(own))),
    ]);
    if readiness != Readiness::Ready {
        body.insert("reason".to_owned(), json!(readiness.to_string()));
    }
    body
}

/// `GET /healthz`, `GET /cluster/healthcheck`: every member's state.
pub(crate) async fn cluster<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
) -> Result<Response<OutgoingBody>, Refusal> {
    let verbose = call.query.switch("verbose")?;
    let states = member_states(gateway).await;
    let is_formed = gateway.management().cluster().is_some();
    let healthy = is_formed && states.iter().all(is_healthy);
    let members: Vec<Value> = states
        .iter()
        .map(|member| {
            let mut value = if call.may_monitor { member_json(member) } else { public_member_json(member) };
            value["healthy"] = json!(is_healthy(member));
            value
        })
        .collect();
    let mut body = json!({ "healthy": healthy, "members": members });
    if verbose {
        let told = || states.iter().filter_map(|member| member.status.as_ref().ok());
        body["shards"] = json!({
            "led": told().map(|status| status.shards_led).sum::<u32>(),
            "under_replicated": told().map(|status| status.shards_under_replicated).sum::<u32>(),
        });
    }
    Ok(answer::json(status(healthy), &body))
}

/// Whether a member serves and reports no problem, such as a full disk or an expired certificate. `kritactl status`
/// applies the same rule.
fn is_healthy(member: &MemberState) -> bool {
    member.is_well() && member.status.as_ref().is_ok_and(|status| status.problems.is_empty())
}

fn public_member_json(member: &MemberState) -> Value {
    json!({
        "node_id": member.node_id,
        "reachable": member.status.is_ok(),
        "state": public_state(member),
        "gossip": member.sighting.as_ref().map(|sighting| json!({
            "state": sighting.state, "for_ms": sighting.for_ms,
        })),
    })
}

fn status(is_well: bool) -> StatusCode {
    if is_well { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// A state without what only forming nodes add to it (names and addresses of those whom they wait for).
fn public_state(member: &MemberState) -> &str {
    let state = member.state();
    let end = state.find(':').unwrap_or(state.len());
    &state[..end]
}

/// What was looked at.
fn checks(own: &MemberState) -> Value {
    let Ok(status) = &own.status else {
        return json!([{ "name": "node", "ok": false, "detail": "the node's cores did not respond" }]);
    };
    let is_formed = status.node.as_ref().is_some_and(|node| node.node_number != 0);
    let connected = status.peers.iter().filter(|peer| peer.connected).count();
    let members = status.peers.len() + 1;
    let storage = status.storage.unwrap_or_default();
    json!([
        { "name": "formed", "ok": is_formed, "detail": if is_formed { "formed" } else { "not formed yet" } },
        {
            "name": "quorum",
            "ok": is_formed && (connected + 1) * 2 > members,
            "detail": format!("{} of {members} members", connected + 1),
        },
        {
            "name": "leaders",
            "ok": is_formed && status.shards_with_leader == status.shards_total,
            "detail": format!("{} of {} shards have a leader", status.shards_with_leader, status.shards_total),
        },
        { "name": "disk", "ok": !storage.full, "detail": if storage.full { "full" } else { "not full" } },
        {
            "name": "data",
            "ok": storage.shards_suspect == 0,
            "detail": format!("{} replicas are waiting for repair", storage.shards_suspect),
        },
    ])
}

fn tell_problems(own: &MemberState, call: &Call<'_>, body: &mut Map<String, Value>) {
    if !call.may_monitor {
        return;
    }
    let problems = match &own.status {
        Ok(status) => status.problems.clone(),
        Err(problem) => vec![problem.clone()],
    };
    body.insert("problems".to_owned(), json!(problems));
}

#[cfg(test)]
mod tests {
    use krita_proto::{condition, v1};

    use super::*;

    fn member(state: &str, problems: &[&str]) -> MemberState {
        let problems = problems.iter().map(|problem| (*problem).to_owned()).collect();
        MemberState {
            node_number: 1,
            node_id: "node1".to_owned(),
            address: String::new(),
            status: Ok(v1::NodeStatusReply { state: state.to_owned(), problems, ..Default::default() }),
            sighting: None,
        }
    }

    #[test]
    fn a_member_with_any_problem_is_unhealthy() {
        assert!(is_healthy(&member(condition::SERVING, &[])));
        assert!(!is_healthy(&member(condition::SERVING, &["the disk is full"])));
        assert!(!is_healthy(&member(condition::SERVING, &["the certificate has expired"])));
        assert!(!is_healthy(&member(condition::ELECTING, &[])));
    }
}
