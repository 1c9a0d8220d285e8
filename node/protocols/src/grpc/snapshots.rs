//! The methods of `krita.v1.Krita` that open, read and close a snapshot.

use krita_net::http::{OutgoingBody, Response};
use krita_node_failure::Failure;
use krita_node_service::snapshots;
use krita_node_service::snapshots::Snapshot;
use krita_proto::frame::BODY_BYTES_MAX;
use krita_proto::queue_keys::without_queues;
use krita_proto::v1;

use super::framing::{decode_request, frame, unary};
use super::status::Status;
use super::{Call, RequestBody};

/// `OpenSnapshot`.
pub(super) async fn open(call: &Call, body: &mut RequestBody) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request::<v1::SnapshotOpen>(call, body, BODY_BYTES_MAX).await?;
    Ok(unary(frame(&snapshots::open(&call.gateway, &caller, request, call.left()).await?)))
}

/// `GetSnapshot`.
pub(super) async fn get(call: &Call, body: &mut RequestBody) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request::<v1::SnapshotGet>(call, body, BODY_BYTES_MAX).await?;
    let snapshot = Snapshot::from_token(&call.gateway, &request.snapshot)?;
    let deadline = call.gateway.deadline(request.timeout_ms, call.left());
    let results = snapshot.get(&call.gateway, &caller, &request.keys, deadline).await?;
    Ok(unary(frame(&v1::SnapshotGetReply { results })))
}

/// `QuerySnapshot`.
pub(super) async fn query(call: &Call, body: &mut RequestBody) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request::<v1::SnapshotQuery>(call, body, BODY_BYTES_MAX).await?;
    let query = request.query.unwrap_or_default();
    if query.snapshot.is_some() {
        return Err(Failure::invalid("query.snapshot must not be set: the token names the snapshot").into());
    }
    // This method also scans a snapshot, and an export needs the jobs.
    let query = if query.output() == v1::QueryOutput::Count { without_queues(query) } else { query };
    let query = Snapshot::from_token(&call.gateway, &request.snapshot)?.bind(query);
    Ok(unary(frame(&call.gateway.execute_within(&caller, &query, call.left()).await?)))
}

/// `CloseSnapshot`.
pub(super) async fn close(call: &Call, body: &mut RequestBody) -> Result<Response<OutgoingBody>, Status> {
    let caller = call.admit().await?;
    let request = decode_request::<v1::SnapshotClose>(call, body, BODY_BYTES_MAX).await?;
    let token = match (&request.automatic, request.snapshot.is_empty()) {
        (None, _) => request.snapshot,
        (Some(opened), true) => snapshots::automatic_token(&call.gateway, &v1::Query::default(), opened)?,
        (Some(_), false) => return Err(Failure::invalid("set either snapshot or automatic, not both").into()),
    };
    let snapshot = Snapshot::from_token(&call.gateway, &token)?;
    snapshot.close(&call.gateway, &caller, call.gateway.deadline(request.timeout_ms, call.left())).await;
    Ok(unary(frame(&v1::SnapshotCloseReply {})))
}
