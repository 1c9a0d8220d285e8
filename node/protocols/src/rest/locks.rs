//! `/v1/locks`: reads keys for update, releases their locks, and lists the locks of the cluster.
//!
//! The front end holds no state. The lock token carries the owner, so each request may go to any node.

use krita_node_service::batches;
use krita_node_service::chain::lock_listing::ROWS_MAX;
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;

use super::batch::{self, Operations};
use super::bodies::lock_token::LockToken;
use super::bodies::locks::{LockBody, Locked, Locks, ReleaseBody, Released};
use super::kv::{JSON_BODY_BYTES_MAX, parse_json};
use super::routes::SHARD_MAX;
use super::{Call, RequestBody, RestResult, response};

/// `POST /v1/locks`.
pub(super) async fn lock(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let timeout_ms = call.query.timeout_ms()?;
    let request = v1::KeyBatch {
        timeout_ms,
        ..parse_json::<LockBody>(call, body, JSON_BODY_BYTES_MAX).await?.into_wire()?
    };
    let operations = Operations::of(&request);
    let reply = batches::batch(call.gateway, &call.caller, request, None).await;
    let reply = reply.map_err(|failure| operations.error(failure))?;
    let reads = operations.results(&reply.outcomes);
    let lock_token = reply.lock_owner.map(LockToken::from_wire);
    Ok(response::json(batch::status(reads.complete), &Locked { reads, lock_token }))
}

/// `POST /v1/locks/release`.
pub(super) async fn release(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    let timeout_ms = call.query.timeout_ms()?;
    let request = v1::KeyBatch {
        timeout_ms,
        ..parse_json::<ReleaseBody>(call, body, JSON_BODY_BYTES_MAX).await?.into_wire()?
    };
    let reply = batches::batch(call.gateway, &call.caller, request, None).await?;
    let complete = !reply.outcomes.iter().any(|outcome| matches!(outcome.outcome, Some(Outcome::Error(_))));
    Ok(response::json(batch::status(complete), &Released { complete }))
}

/// `GET /v1/locks`.
pub(super) async fn list(call: &Call<'_>) -> RestResult {
    let request = v1::ListLocks {
        limit: call.query.number("limit", 1, ROWS_MAX)?.unwrap_or(0),
        timeout_ms: call.query.timeout_ms()?,
        involving_shard: call.query.number("involving_shard", 1, SHARD_MAX)?,
    };
    let reply = call.gateway.execute(&call.caller, &request).await?;
    Ok(response::ok(&Locks::from_wire(&reply)))
}
