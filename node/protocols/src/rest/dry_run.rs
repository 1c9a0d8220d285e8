//! Executes the admin commands that support `?dry_run=true`.
//!
//! In a dry run, the leader of shard 0 validates the command against its state and changes nothing. This node then
//! describes the steps, from its own copy of the metadata.

use krita_node_failure::Failure;
use krita_node_metadata::change::real_change;
use krita_node_metadata::resharding::Resharding;
use krita_node_metadata::{JobKind, JobNumber, MemberState, MetaState, NodeNumber, Setting, resharding};
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
pub(super) use krita_proto::v1::cluster_trial::Change as Action;

use super::bodies::admin::Changed;
use super::error::RestError;
use super::routes::{Kind, Parameter};
use super::{Call, RestResult, response};
use crate::headers::change_id;

pub(super) const DRY_RUN: Parameter = Parameter::query(
    "dry_run",
    Kind::Switch,
    "Change nothing: return the steps that would be taken, or the error that would be returned.",
);

/// Executes an action, or only validates it if the request is a dry run.
pub(super) async fn execute(call: &Call<'_>, action: Action) -> RestResult {
    Ok(response::ok(&outcome(call, action).await?))
}

/// Executes or validates an action like [`execute`], but returns only the body of the response.
pub(super) async fn outcome(call: &Call<'_>, action: Action) -> Result<Changed, RestError> {
    if !call.query.switch(DRY_RUN.name)? {
        return Ok(Changed::from_wire(&send_change(call, real_change(action)).await?));
    }
    let trial = Change::Trial(v1::ClusterTrial { change: Some(action.clone()) });
    let warnings = send_change(call, trial).await?.findings;
    let cluster = call.gateway.cluster()?;
    Ok(Changed::dry_run(steps(&cluster.state, action)).with_warnings(warnings))
}

/// What a valid action would do, as sentences. Empty if there is nothing to do.
fn steps(state: &MetaState, action: Action) -> Vec<String> {
    match action {
        Action::Drain(node) => member_steps(state, NodeNumber(node), MemberState::Draining),
        Action::Decommission(node) => member_steps(state, NodeNumber(node), MemberState::Decommissioning),
        Action::Retire(node) => member_steps(state, NodeNumber(node), MemberState::Retired),
        Action::CallBack(node) => member_steps(state, NodeNumber(node), MemberState::Active),
        Action::Setting(v1::ClusterSetting { setting, value }) => {
            let current = Setting::from_number(setting).map(|it| (it.name(), state.settings().get(it)));
            let changed = current.filter(|(_, current)| *current != value);
            Vec::from_iter(changed.map(|(name, current)| format!("Change {name} from {current} to {value}.")))
        }
        Action::LeaderZones(set) if set.zones == state.settings().leader_zones => Vec::new(),
        Action::LeaderZones(set) => {
            vec![format!("Change leader_zones to {}.", krita_proto::zones::format(&set.zones))]
        }
        Action::CreateIndex(index) => vec![format!("Build the index {} on every shard.", index.name)],
        Action::DropIndex(index) => vec![format!("Drop the index {}, and delete its entries.", index.name)],
        Action::Split(split) => resharding_steps(state, Resharding::Split(split)),
        Action::Merge(merge) => resharding_steps(state, Resharding::Merge(merge)),
        Action::CancelJob(number) => cancel_steps(state, JobNumber(number)),
        Action::Move(v1::ClusterMove { shard, from_node, to_node }) => {
            let named = |number| (number != 0).then(|| name(state, NodeNumber(number)));
            let add = named(to_node).map(|to| format!("Copy shard {shard} to {to}."));
            let remove =
                named(from_node).map(|from| format!("Remove the replica of shard {shard} from {from}."));
            add.into_iter().chain(remove).collect()
        }
        Action::Lead(v1::ClusterLead { shard, node }) => {
            vec![format!("Make {} the preferred leader of shard {shard}.", name(state, NodeNumber(node)))]
        }
    }
}

fn resharding_steps(state: &MetaState, request: Resharding) -> Vec<String> {
    request.plan(state).map(|start| resharding::steps(state, &start)).unwrap_or_default()
}

fn member_steps(state: &MetaState, node: NodeNumber, target: MemberState) -> Vec<String> {
    if state.member(node).is_none_or(|member| member.state == target) {
        return Vec::new();
    }
    let (name, (all, meta)) = (name(state, node), state.map().held_by(node));
    let replicas = match all - meta {
        1 => "1 replica".to_owned(),
        count => format!("{count} replicas"),
    };
    let others = state.members().filter(|it| it.number != node && it.state == MemberState::Active).count();
    let has_capacity = others as u64 >= state.settings().replicas_min();
    let transfer = format!("Transfer the leaderships of {name} to other nodes.");
    let relocate = match has_capacity {
        true => format!("Move its {replicas} to other nodes."),
        false => format!("Leave its {replicas} in place until there are enough other nodes to take them."),
    };
    match target {
        MemberState::Draining => vec![transfer, relocate, format!("Keep {name} as a member.")],
        MemberState::Decommissioning => {
            let remove = format!("Remove {name} from the cluster; its data directory cannot be used again.");
            vec![transfer, relocate, remove]
        }
        MemberState::Retired => vec![
            format!("Reject {name} permanently; its data directory cannot be used again."),
            format!("Rebuild its {replicas} on other nodes, if there are enough."),
        ],
        MemberState::Joining | MemberState::Active => {
            vec![format!("Let {name} take replicas and leaderships again.")]
        }
    }
}

fn cancel_steps(state: &MetaState, number: JobNumber) -> Vec<String> {
    match state.job(number).map(|job| job.kind) {
        Some(JobKind::Drain(node) | JobKind::Decommission(node)) => {
            let stop = format!("Stop job {}; replicas that have moved are not moved back by it.", number.0);
            [stop].into_iter().chain(member_steps(state, node, MemberState::Active)).collect()
        }
        Some(JobKind::Change(change)) => {
            vec![format!("Roll back the move of shard {}, or complete it if it is too late.", change.shard.0)]
        }
        Some(JobKind::Transfer(transfer)) => {
            vec![format!("Roll back the {transfer}, or complete it if it is too late.")]
        }
        // The job is unknown here, because this node's copy of the metadata does not include it yet.
        None => vec![format!("Stop job {}.", number.0)],
    }
}

fn name(state: &MetaState, node: NodeNumber) -> String {
    state.member(node).map_or_else(|| format!("node {}", node.0), |member| member.node.node_id.clone())
}

pub(crate) async fn send_change(call: &Call<'_>, change: Change) -> Result<v1::ClusterChangeReply, Failure> {
    let id = change_id(call.headers)?;
    call.gateway.execute(&call.caller, &v1::ClusterChange { change: Some(change), timeout_ms: 0, id }).await
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::testing::formed;
    use krita_node_service::testing::ADMIN_TOKEN;

    use super::*;
    use crate::rest::route_table::routes;
    use crate::rest::routes::Operation;
    use crate::testing::run;

    #[test]
    fn dry_run_only_asks_the_leader_to_validate_the_change() {
        run("", async |server| {
            server.form_cluster(3);
            let state = Some(formed(3, 2, 3).to_message());
            server.backend.respond(&v1::ClusterReadReply { state, ..Default::default() });
            server.backend.respond(&v1::ClusterChangeReply::default());
            let response = server.http("POST /v1/nodes/2/drain?dry_run=true", ADMIN_TOKEN).await;
            assert!(
                response.contains(r#"{"changed":false,"job":null,"dry_run":true,"steps":["Transfer"#),
                "{response}"
            );
            let trial = Change::Trial(v1::ClusterTrial { change: Some(Action::Drain(2)) });
            let sent: Vec<_> =
                server.backend.messages::<v1::ClusterChange>().into_iter().map(|it| it.change).collect();
            assert_eq!(sent, [Some(trial)]);
        });
    }

    #[test]
    fn split_takes_a_hexadecimal_position() {
        run("", async |server| {
            server.form_cluster(3);
            let post = async |body: &str| {
                let length = body.len();
                let headers = format!(
                    "token: {ADMIN_TOKEN}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n"
                );
                server.http_with_body("POST /v1/shards/1/split?dry_run=true", &headers, body).await
            };
            assert!(post(r#"{"at": "40"}"#).await.starts_with("HTTP/1.1 400"));
            server.backend.respond(&v1::ClusterChangeReply::default());
            assert!(post(r#"{"at": "4000000000000000"}"#).await.starts_with("HTTP/1.1 200"));
            let split = Action::Split(v1::ClusterSplit { shard: 1, position: Some(1 << 62) });
            let sent = server.backend.messages::<v1::ClusterChange>().remove(0).change;
            assert_eq!(sent, Some(Change::Trial(v1::ClusterTrial { change: Some(split) })));
        });
    }

    #[test]
    fn changing_a_setting_accepts_a_unit_and_needs_consent_to_warnings() {
        run("", async |server| {
            server.form_cluster(3);
            let put = async |target: &str, body: &str| {
                let state = Some(formed(3, 2, 3).to_message());
                server.backend.respond(&v1::ClusterReadReply { state, ..Default::default() });
                server.backend.respond(&v1::ClusterChangeReply::default());
                let length = body.len();
                let headers = format!(
                    "token: {ADMIN_TOKEN}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n"
                );
                server.http_with_body(&format!("PUT /v1/cluster/settings/{target}"), &headers, body).await
            };
            for target in ["replication_factor?yes=true", "replication_factor?dry_run=true"] {
                let response = put(target, r#"{"value": 1}"#).await;
                assert!(
                    response.contains(r#""warnings":["lowering replication_factor from 3 to 1"#),
                    "{response}"
                );
            }
            let response = put("shard_bytes_max?dry_run=true", r#"{"value": "16MiB"}"#).await;
            assert!(response.contains("to 16777216.") && !response.contains("warnings"), "{response}");
            assert!(put("shard_bytes_max", r#"{"value": "5m"}"#).await.starts_with("HTTP/1.1 400"));
            let response = put("replication_factor", r#"{"value": 1}"#).await;
            assert!(response.starts_with("HTTP/1.1 400") && response.contains("yes=true"), "{response}");
        });
    }

    /// A route can inherit the `dry_run` parameter from another row of the route table. If its handler ignored the
    /// parameter, a dry run would make the change.
    #[test]
    fn only_operations_that_support_a_dry_run_accept_the_parameter() {
        let operations = routes().flat_map(|route| route.operations);
        let accepts = |operation: &&Operation| operation.parameters.iter().any(|it| it.name == DRY_RUN.name);
        let ids: Vec<&str> = operations.filter(accepts).map(|operation| operation.id).collect();
        let expected = "rebalance putSetting drainNode decommissionNode callNodeBack retireNode moveReplica \
                        transferLeader splitShard mergeShard cancelJob createIndex dropIndex";
        assert_eq!(ids.join(" "), expected);
    }

    #[test]
    fn drain_reports_whether_the_replicas_can_move() {
        assert_eq!(steps(&formed(4, 8, 3), Action::Drain(2))[1], "Move its 6 replicas to other nodes.");
        assert!(steps(&formed(3, 8, 3), Action::Drain(2))[1].starts_with("Leave its 8 replicas in place"));
    }

    #[test]
    fn dry_run_lists_no_steps_for_a_command_that_changes_nothing() {
        let state = formed(3, 8, 3);
        let set = |value| Action::Setting(v1::ClusterSetting { setting: Setting::MovesMax.number(), value });
        assert_eq!(steps(&state, set(8)), ["Change moves_max from 64 to 8."]);
        assert!(steps(&state, set(64)).is_empty() && steps(&state, Action::CallBack(2)).is_empty());
    }
}
