//! The methods of `krita.v1.Krita` that open, read and close a snapshot.

use krita_node_failure::Failure;
use krita_node_service::snapshots;
use krita_node_service::snapshots::Snapshot;
use krita_proto::queue_keys::without_queues;
use krita_proto::v1;

use super::framing::{frame, unary};
use super::{Call, GrpcResult, RequestBody};

/// `OpenSnapshot`.
pub(super) async fn open(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::SnapshotOpen>(body).await?;
    Ok(unary(frame(&snapshots::open(&call.gateway, &caller, request, call.left()).await?)))
}

/// `GetSnapshot`.
pub(super) async fn get(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::SnapshotGet>(body).await?;
    let snapshot = Snapshot::from_token(&call.gateway, &request.snapshot)?;
    let deadline = call.gateway.deadline(request.timeout_ms, call.left());
    let results = snapshot.get(&call.gateway, &caller, &request.keys, deadline).await?;
    Ok(unary(frame(&v1::SnapshotGetReply { results })))
}

/// `QuerySnapshot`.
pub(super) async fn query(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::SnapshotQuery>(body).await?;
    let query = unbound(request.query)?;
    // This method also scans a snapshot, and an export needs the jobs.
    let query = if query.output() == v1::QueryOutput::Count { without_queues(query) } else { query };
    let query = Snapshot::from_token(&call.gateway, &request.snapshot)?.bind(query);
    Ok(unary(frame(&call.gateway.execute_within(&caller, &query, call.left()).await?)))
}

/// `CloseSnapshot`.
pub(super) async fn close(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::SnapshotClose>(body).await?;
    let token = match (&request.automatic, request.snapshot.is_empty()) {
        (None, _) => request.snapshot,
        (Some(opened), true) => snapshots::automatic_token(&call.gateway, &v1::Query::default(), opened)?,
        (Some(_), false) => return Err(Failure::invalid("set either snapshot or automatic, not both").into()),
    };
    let snapshot = Snapshot::from_token(&call.gateway, &token)?;
    snapshot.close(&call.gateway, &caller, call.gateway.deadline(request.timeout_ms, call.left())).await;
    Ok(unary(frame(&v1::SnapshotCloseReply {})))
}

/// The query of a request that names its snapshot by a token.
pub(super) fn unbound(query: Option<v1::Query>) -> Result<v1::Query, Failure> {
    let query = Some(query.unwrap_or_default()).filter(|query| query.snapshot.is_none());
    query.ok_or_else(|| Failure::invalid("query.snapshot must not be set: the token names the snapshot"))
}
