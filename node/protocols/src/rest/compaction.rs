//! `/v1/nodes/{node}/compact`: starts a manual compaction of a node and reports its progress. Any node accepts the
//! request and forwards it to the node that the path names.

use krita_node_metadata::ShardNumber;
use krita_node_service::compaction::compact;
use krita_node_service::gateway::Gateway;
use krita_proto::v1;

use super::bodies::admin::Compaction;
use super::changes::not_found;
use super::error::RestError;
use super::routes::SHARD_MAX;
use super::{Call, RestResult, response};

/// `POST /v1/nodes/{node}/compact`.
pub(super) async fn start(call: &Call<'_>) -> RestResult {
    let shard = call.query.number("shard", 0, SHARD_MAX)?;
    serve(call, v1::NodeCompact { start: true, shard }).await
}

/// `GET /v1/nodes/{node}/compact`.
pub(super) async fn show(call: &Call<'_>) -> RestResult {
    serve(call, v1::NodeCompact::default()).await
}

async fn serve(call: &Call<'_>, request: v1::NodeCompact) -> RestResult {
    let named = call.named()?;
    let find = || find_member(call.gateway, &named, request);
    let (node, status) = compact(call.gateway, &call.caller, &named, request, find).await?;
    if let Some(shard) = request.shard.filter(|_| status.shards_total == 0) {
        return Err(not_found(format!("{node} has no replica of shard {shard}; see /v1/shards")));
    }
    Ok(response::ok(&Compaction::from_wire(&node, &status)))
}

/// Returns the number and the name of the node.
fn find_member(gateway: &Gateway, named: &str, request: v1::NodeCompact) -> Result<(u32, String), RestError> {
    let cluster = gateway.cluster()?;
    let by_name =
        cluster.members().filter(|member| member.node_id == named).max_by_key(|member| member.number);
    let member = by_name.or_else(|| cluster.members().find(|member| named.parse() == Ok(member.number)));
    let member = member.ok_or_else(|| not_found(format!("no node is named {named:?}; see /v1/cluster")))?;
    if let Some(shard) =
        request.shard.filter(|shard| cluster.state.map().shard(ShardNumber(*shard)).is_none())
    {
        return Err(not_found(format!("there is no shard {shard}; see /v1/shards")));
    }
    Ok((member.number, member.node_id))
}
