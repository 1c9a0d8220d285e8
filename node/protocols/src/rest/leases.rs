//! `/v1/leases/{key}`: acquires, renews and releases a lease. Its version is the fencing number and the entity tag.

use krita_net::http::StatusCode;
use krita_node_machine::versions::VERSION_MAX;
use krita_node_request::validated::condition::VERSION_NEVER;
use krita_proto::expiry::LEASE_VALUE_BYTES_MAX;
use krita_proto::v1;
use krita_proto::v1::condition::Condition;
use krita_proto::v1::operation::Operation;

use super::bodies::expiry::{LeaseBusy, LeaseGranted};
use super::bodies::kv::Version;
use super::error::RestError;
use super::{Call, RequestBody, RestResult, conditions, kv, response};

/// `POST /v1/leases/{key}`.
pub(crate) async fn acquire(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let request = v1::Acquire {
        key: call.key()?,
        ttl_ms: call.query.lease_ttl_ms()?,
        wait_ms: call.query.wait_ms()?.unwrap_or(0),
        ticket: call.query.number("ticket", 0, VERSION_MAX)?.unwrap_or(0),
        request_id: conditions::request_id(call.headers)?,
        timeout_ms: call.query.timeout_ms()?,
        value: kv::collect(body, LEASE_VALUE_BYTES_MAX).await?,
    };
    let reply = call.gateway.execute_within(&call.caller, &request, call.limit).await;
    let reply = reply.map_err(|failure| call.key_error(failure))?;
    let v1::AcquireReply { acquired, version, ticket, .. } = reply;
    if !acquired {
        // Respond with an error status, so that a script that checks only the status does not proceed.
        return Ok(response::json(StatusCode::CONFLICT, &LeaseBusy { acquired, ticket }));
    }
    Ok(response::versioned(&LeaseGranted { acquired, version: Version(version) }, version))
}

/// `PUT /v1/leases/{key}`.
pub(crate) async fn renew(call: &Call<'_>) -> RestResult {
    let renew =
        v1::OperationRenew { key: call.key()?, version: fence(call)?, ttl_ms: call.query.lease_ttl_ms()? };
    let reply = kv::execute_operation(call, Operation::Renew(renew), None).await?;
    Ok(kv::written(reply.version))
}

/// `DELETE /v1/leases/{key}`: releases a lease by deleting its key. The request must give the lease's version in
/// `If-Match`.
pub(crate) async fn release(call: &Call<'_>) -> RestResult {
    fence(call)?;
    kv::delete(call).await
}

/// The fencing number in `If-Match`.
fn fence(call: &Call<'_>) -> Result<u64, RestError> {
    match conditions::write_condition(call.headers)?.and_then(|condition| condition.condition) {
        Some(Condition::IfVersion(version)) if version != VERSION_NEVER => Ok(version),
        // Any other condition could renew or release another holder's lease.
        Some(_) | None => Err(RestError::invalid(
            "the If-Match header is required: pass the lease's version, and nothing else, in double quotes",
        )),
    }
}
