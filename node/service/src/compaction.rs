//! Starts or polls the manual compaction of any member, for a client of this core.

use std::rc::Rc;
use std::time::Duration;

use krita_net::RequestError;
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_request::access::events::of_compaction;
use krita_proto::error::ErrorCode;
use krita_proto::v1;

use crate::gateway::Gateway;

/// The timeout for another node's response. That node responds without waiting for the compaction to finish.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the member's name and its status. `find` runs once the caller is authorized, and yields the number and the
/// name of the member that `named` stands for.
pub async fn compact<E: From<Failure>>(
    gateway: &Rc<Gateway>,
    caller: &Caller,
    named: &str,
    request: v1::NodeCompact,
    find: impl FnOnce() -> Result<(u32, String), E>,
) -> Result<(String, v1::CompactionStatus), E> {
    let order = || v1::NodeOrder { order: Some(v1::node_order::Order::Compact(request)) };
    let start = || find().map(|(number, node)| run(gateway.clone(), number, node, order()));
    gateway.chain().command(caller, order().into(), of_compaction(&request, Some(named)), start).await
}

async fn run(
    gateway: Rc<Gateway>,
    number: u32,
    node: String,
    order: v1::NodeOrder,
) -> Result<(String, v1::CompactionStatus), Failure> {
    let too_old = || {
        Failure::invalid(format!("cannot compact {node}: its version has no manual compaction; upgrade it"))
    };
    let is_local = number == gateway.cluster()?.node_number;
    let reply = match is_local {
        true => gateway.execute_as_node(&order).await?,
        false => gateway.member_command(number, order, PEER_TIMEOUT).await.map_err(|error| match error {
            // A node that supports this command never returns `INVALID_ARGUMENT`.
            RequestError::Refused(error) if error.error_code() == ErrorCode::InvalidArgument => too_old(),
            RequestError::Refused(error) => Failure::from_wire(*error),
            error => Failure::unavailable(format!("cannot reach {node}: {error}")),
        })?,
    };
    let status = reply.compaction.ok_or_else(too_old)?;
    Ok((node, status))
}
