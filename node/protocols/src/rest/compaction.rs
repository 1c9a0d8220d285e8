//! `/v1/nodes/{node}/compact`: starts a manual compaction of a node and reports its progress. Any node accepts the
//! request and forwards it to the node that the path names.

use std::rc::Rc;
use std::time::Duration;

use krita_net::RequestError;
use krita_node_failure::Failure;
use krita_node_metadata::ShardNumber;
use krita_node_request::access::events::of_compaction;
use krita_node_service::gateway::Gateway;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::node_order::Order;

use super::bodies::admin::Compaction;
use super::changes::not_found;
use super::error::RestError;
use super::management_routes::SHARD_MAX;
use super::{Call, RestResult, response};

/// The timeout for another node's response. That node responds without waiting for the compaction to finish.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// `POST /v1/nodes/{node}/compact`.
pub(super) async fn start(gateway: &Rc<Gateway>, call: &Call<'_>) -> RestResult {
    let shard = call.query.number("shard", 0, SHARD_MAX)?;
    serve(gateway, call, v1::NodeCompact { start: true, shard }).await
}

/// `GET /v1/nodes/{node}/compact`.
pub(super) async fn show(gateway: &Rc<Gateway>, call: &Call<'_>) -> RestResult {
    serve(gateway, call, v1::NodeCompact::default()).await
}

async fn serve(gateway: &Rc<Gateway>, call: &Call<'_>, request: v1::NodeCompact) -> RestResult {
    let named = call.named()?;
    let order = v1::NodeOrder { order: Some(Order::Compact(request)) };
    let described = of_compaction(&request, Some(&named));
    let start = || compaction(gateway.clone(), &named, request);
    let (node, status) = gateway.chain().command(&call.caller, order.into(), described, start).await?;
    if let Some(shard) = request.shard.filter(|_| status.shards_total == 0) {
        return Err(not_found(format!("{node} has no replica of shard {shard}; see /v1/shards")));
    }
    Ok(response::ok(&Compaction::from_wire(&node, &status)))
}

/// Finds the node, and returns the work, which yields the node's name and its status.
fn compaction(
    gateway: Rc<Gateway>,
    named: &str,
    request: v1::NodeCompact,
) -> Result<impl Future<Output = Result<(String, v1::CompactionStatus), Failure>> + use<>, RestError> {
    let cluster = gateway.cluster()?;
    let by_name =
        cluster.members().filter(|member| member.node_id == named).max_by_key(|member| member.number);
    let member = by_name.or_else(|| cluster.members().find(|member| named.parse() == Ok(member.number)));
    let member = member.ok_or_else(|| not_found(format!("no node is named {named:?}; see /v1/cluster")))?;
    let (node, number, is_local) = (member.node_id, member.number, member.number == cluster.node_number);
    if let Some(shard) =
        request.shard.filter(|shard| cluster.state.map().shard(ShardNumber(*shard)).is_none())
    {
        return Err(not_found(format!("there is no shard {shard}; see /v1/shards")));
    }
    Ok(async move {
        let status = match is_local {
            true => gateway.management().compact(request).await?,
            false => forward(&gateway, number, &node, request).await?,
        };
        Ok((node, status))
    })
}

async fn forward(
    gateway: &Gateway,
    number: u32,
    node: &str,
    request: v1::NodeCompact,
) -> Result<v1::CompactionStatus, Failure> {
    let order = v1::NodeOrder { order: Some(Order::Compact(request)) };
    let too_old = || {
        Failure::invalid(format!("cannot compact {node}: its version has no manual compaction; upgrade it"))
    };
    match gateway.management().member_command(number, order, PEER_TIMEOUT).await {
        Ok(reply) => reply.compaction.ok_or_else(too_old),
        Err(RequestError::Refused(error)) => {
            let failure = Failure::from_wire(*error);
            // `INVALID_ARGUMENT` means that the node is too old, because a node that supports this command never
            // returns that error.
            Err(if failure.code == ErrorCode::InvalidArgument { too_old() } else { failure })
        }
        Err(error) => Err(Failure::unavailable(format!("cannot reach {node}: {error}"))),
    }
}
