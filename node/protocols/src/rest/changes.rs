//! The handlers for admin commands that change members, placement and settings, and for their jobs. They do what
//! `kritactl` does. Any node accepts these requests, and the leader of shard 0 executes them.

use std::num::{NonZeroU32, NonZeroU64};
use std::rc::Rc;

use hex::FromHex as _;
use krita_net::http::StatusCode;
use krita_node_failure::Failure;
use krita_node_metadata::planner::preconditions;
use krita_node_metadata::{Member, NodeNumber};
use krita_node_security::audit::AuditEvent;
use krita_node_service::gateway::Gateway;
use krita_node_service::monitoring::overview;
use krita_node_service::monitoring::overview::Overview;
use krita_proto::admin::{SettingRow, find_member, is_active};
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::MetaSnapshot;
use krita_proto::v1::cluster_change::Change;
use krita_proto::zones::LEADER_ZONES;
use serde::de::DeserializeOwned;

use super::bodies::admin::{
    Changed, Job, Jobs, MergeBody, MoveBody, Plan, SettingBody, SettingValue, Settings, SplitBody,
    TransferLeaderBody, Zones,
};
use super::dry_run::{self, Action, send_change};
use super::error::RestError;
use super::kv::parse_json;
use super::{Call, RequestBody, RestResult, response};
use crate::headers;

/// The maximum size of a request body.
const BODY_BYTES_MAX: usize = 64 << 10;

/// `POST /v1/nodes/{node}/drain`, `/decommission` and `/call-back`.
pub(crate) async fn member(call: &Call<'_>, action: fn(u32) -> Action) -> RestResult {
    let number = number_of(&state(call).await?, &call.named()?)?;
    dry_run::execute(call, action(number)).await
}

/// `POST /v1/nodes/{node}/retire`.
pub(crate) async fn retire(call: &Call<'_>) -> RestResult {
    let number = number_of(&state(call).await?, &call.named()?)?;
    let accepts_loss = call.query.switch("accept_data_loss")?;
    let known = call.gateway.management().cluster().map(|cluster| cluster.state.clone());
    let loss = known.map(|state| state.loss_with(NodeNumber(number), Member::is_down)).unwrap_or_default();
    if !loss.shards.is_empty() && !accepts_loss {
        return Err(RestError::invalid(format!(
            "cannot retire the node: {} shards would permanently lose their quorum; bring back another of their nodes, \
             or pass accept_data_loss=true",
            loss.shards.len()
        )));
    }
    dry_run::execute(call, Action::Retire(number)).await
}

/// `POST /v1/shards/{shard}/move`.
pub(crate) async fn move_replica(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let shard = call.number()?;
    let MoveBody { from, to } = parse(call, body).await?;
    let state = state(call).await?;
    let number = |named: Option<String>| named.map_or(Ok(0), |named| number_of(&state, &named));
    let (from_node, to_node) = (number(from)?, number(to)?);
    dry_run::execute(call, Action::Move(v1::ClusterMove { shard, from_node, to_node })).await
}

/// `POST /v1/shards/{shard}/transfer-leader`.
pub(crate) async fn transfer_leader(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let shard = call.number()?;
    let TransferLeaderBody { to } = parse(call, body).await?;
    let node = number_of(&state(call).await?, &to)?;
    dry_run::execute(call, Action::Lead(v1::ClusterLead { shard, node })).await
}

/// `POST /v1/shards/{shard}/split`.
pub(crate) async fn split(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let shard = call.number()?;
    let SplitBody { at } = parse(call, body).await?;
    let invalid = |_| RestError::invalid("at must be a ring position of 16 hexadecimal digits");
    let position = at.map(<[u8; 8]>::from_hex).transpose().map_err(invalid)?.map(u64::from_be_bytes);
    dry_run::execute(call, Action::Split(v1::ClusterSplit { shard, position })).await
}

/// `POST /v1/shards/{shard}/merge`.
pub(crate) async fn merge(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let shard = call.number()?;
    let MergeBody { into } = parse(call, body).await?;
    let neighbour = into.map_or(0, NonZeroU32::get);
    dry_run::execute(call, Action::Merge(v1::ClusterMerge { shard, neighbour })).await
}

/// `POST /v1/cluster/rebalance`.
pub(crate) async fn rebalance(call: &Call<'_>) -> RestResult {
    let dry_run = call.query.switch("dry_run")?;
    let reply = send_change(call, Change::Rebalance(v1::ClusterRebalance { dry_run })).await?;
    let body =
        Plan { dry_run, steps: reply.steps, findings: reply.findings, job: NonZeroU64::new(reply.job) };
    Ok(response::ok(&body))
}

/// `GET /v1/cluster/settings`.
pub(crate) async fn settings(call: &Call<'_>) -> RestResult {
    if !call.query.switch("local")? {
        let state = state(call).await?;
        return Ok(response::ok(&Settings::from_wire(&state, call.gateway.cluster()?.genesis.settings())));
    }
    call.gateway.chain().authorize_monitor(&call.caller, || AuditEvent::new("cluster settings", ""))?;
    let cluster = call.gateway.cluster()?;
    let settings = Settings::from_wire(&cluster.state.to_message(), cluster.genesis.settings());
    let mut response = response::ok(&settings);
    response::mark_stale(response.headers_mut(), cluster.state.applied_index());
    Ok(response)
}

/// `PUT /v1/cluster/settings/{setting}`.
pub(crate) async fn set(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let name = call.named()?;
    if name == LEADER_ZONES {
        let SettingBody { value } = parse(call, body).await?;
        let SettingValue::Text(text) = value else {
            return Err(
                Failure::invalid("leader_zones must be text: zones that are separated by commas").into()
            );
        };
        return dry_run::execute(call, Action::LeaderZones(krita_proto::zones::parse(&text))).await;
    }
    let row = SettingRow::named(&name).ok_or_else(|| not_found(format!("there is no setting {name:?}")))?;
    let SettingBody { value } = parse(call, body).await?;
    let value = match value {
        SettingValue::Number(number) => number,
        SettingValue::Text(text) => row.parse(&text).map_err(RestError::invalid)?,
    };
    let warnings = match state(call).await {
        // Continue without warnings. The change itself will be denied too, and the audit log must record that denial.
        Err(error) if error.failure.code == ErrorCode::PermissionDenied => Vec::new(),
        state => row.warnings(value, &state?),
    };
    let is_accepted = call.query.switch("yes")? || call.query.switch("dry_run")?;
    if !is_accepted && !warnings.is_empty() {
        let message = format!("cannot change {name} without the parameter yes=true: {}", warnings.join("; "));
        return Err(Failure::invalid(message).into());
    }
    let action = Action::Setting(v1::ClusterSetting { setting: row.number, value });
    let changed = dry_run::outcome(call, action).await?.with_warnings(warnings);
    Ok(response::json(
        if changed.pending.is_empty() { StatusCode::OK } else { StatusCode::ACCEPTED },
        &changed,
    ))
}

/// `GET /v1/cluster/zones`.
pub(crate) async fn zones(call: &Call<'_>) -> RestResult {
    Ok(response::ok(&Zones::from_wire(read(call).await?.zones.unwrap_or_default())))
}

/// `GET /v1/jobs`.
pub(crate) async fn jobs(call: &Call<'_>) -> RestResult {
    let state = state(call).await?;
    let waiting = waiting_jobs(call.gateway);
    let overview = overview_if_active(call.gateway, &state.jobs).await;
    let waits = overview.as_ref().map(Overview::waits).unwrap_or_default();
    let jobs =
        state.jobs.iter().map(|job| Job::from_wire(&state, &waiting, job).with_waits(&waits)).collect();
    Ok(response::ok(&Jobs { jobs }))
}

/// `GET /v1/jobs/{job}`.
pub(crate) async fn job(call: &Call<'_>) -> RestResult {
    let (number, state) = (u64::from(call.number()?), state(call).await?);
    let job = state.jobs.iter().find(|job| job.job == number).ok_or_else(|| no_job(number))?;
    let overview = overview_if_active(call.gateway, std::slice::from_ref(job)).await;
    let waits = overview.as_ref().map(Overview::waits).unwrap_or_default();
    Ok(response::ok(&Job::from_wire(&state, &waiting_jobs(call.gateway), job).with_waits(&waits)))
}

/// Probes the members for the cluster's waits, unless all of these jobs have ended.
async fn overview_if_active(gateway: &Rc<Gateway>, jobs: &[v1::MetaJob]) -> Option<Overview> {
    if jobs.iter().any(is_active) { Some(overview(gateway).await) } else { None }
}

/// Returns the job numbers of the transfers whose target shards still lack replicas, according to this node's shard
/// map.
fn waiting_jobs(gateway: &Gateway) -> Vec<u64> {
    let cluster = gateway.management().cluster();
    cluster.map(|cluster| preconditions::jobs_without_voters(&cluster.state)).unwrap_or_default()
}

/// `DELETE /v1/jobs/{job}`.
pub(crate) async fn cancel(call: &Call<'_>) -> RestResult {
    let number = u64::from(call.number()?);
    if !state(call).await?.jobs.iter().any(|job| job.job == number) {
        return Err(no_job(number));
    }
    dry_run::execute(call, Action::CancelJob(number)).await
}

pub(crate) async fn parse<T: DeserializeOwned>(
    call: &Call<'_>,
    body: &mut RequestBody,
) -> Result<T, RestError> {
    parse_json(call, body, BODY_BYTES_MAX).await
}

/// Reads the cluster's metadata and reports from shard 0, without the shard map.
pub(crate) async fn read(call: &Call<'_>) -> Result<v1::ClusterReadReply, Failure> {
    call.gateway.execute(&call.caller, &v1::ClusterRead { without_shards: true, ..Default::default() }).await
}

/// Returns only the metadata of [`read`].
pub(crate) async fn state(call: &Call<'_>) -> Result<MetaSnapshot, RestError> {
    let missing = || Failure::unavailable("the response from shard 0 has no cluster metadata");
    Ok(read(call).await?.state.ok_or_else(missing)?)
}

/// Replaces the "not found" of a removal with the response to the attempt that has removed the object.
pub(super) async fn recall_removal(call: &Call<'_>, error: RestError) -> RestResult {
    let id = headers::change_id(call.headers)?.filter(|_| error.is_not_found());
    let reply = call.gateway.recall_change(id).await?.ok_or(error)?;
    Ok(response::ok(&Changed::from_wire(&reply)))
}

pub(crate) async fn apply_change(call: &Call<'_>, change: Change) -> RestResult {
    Ok(response::ok(&Changed::from_wire(&send_change(call, change).await?)))
}

pub(crate) fn not_found(message: String) -> RestError {
    RestError::with_status(StatusCode::NOT_FOUND, message)
}

fn no_job(number: u64) -> RestError {
    not_found(format!("there is no job {number}, or it finished too long ago to be listed"))
}

pub(crate) fn number_of(state: &MetaSnapshot, named: &str) -> Result<u32, RestError> {
    let member = find_member(state, named).map(|member| member.node_number);
    member.ok_or_else(|| {
        not_found(format!("there is no member named {named:?}; GET /v1/cluster lists all members"))
    })
}
