//! The routes of `/v1/snapshots`, and the `snapshot` parameter of the read routes.

use bytes::Bytes;
use krita_node_service::snapshots;
use krita_node_service::snapshots::Snapshot;
use krita_proto::v1;

use super::bodies::snapshots::OpenedSnapshot;
use super::error::RestError;
use super::routes::{
    Access, Class, END, KEY_ENCODING, Kind, Operation, PREFIX, Parameter, READ_ERRORS, ResponseSpec, Route,
    SNAPSHOT, START, TIMEOUT,
};
use super::{Call, RestResult, conditions, response};

pub(super) const ROUTES: &[Route] = &[Route { path: "/v1/snapshots", operations: &[OPEN, CLOSE] }];

const COMPLETE: Parameter = Parameter::query(
    "complete",
    Kind::Switch,
    "Fail if a shard is unavailable, instead of opening the snapshot without that shard's keys.",
);

const FOR_KEYS: Parameter = Parameter::query(
    "for_keys",
    Kind::Switch,
    "The snapshot is for gets, so only the keys that are read need read permission. Has no effect with complete.",
);

const OPEN: Operation = Operation {
    handler: |call, _| Box::pin(open(call)),
    class: Class::Other,
    method: "POST",
    id: "openSnapshot",
    summary: "Open a snapshot",
    description: "Opens a consistent snapshot of all keys, or of a range. A range inside a hash tag needs only that \
                  tag's shard. Requires read permission on the whole range.",
    access: Access::Token,
    parameters: &[PREFIX, START, END, COMPLETE, FOR_KEYS, KEY_ENCODING, TIMEOUT],
    body: &[],
    responses: &[ResponseSpec::json::<OpenedSnapshot>(200, "The snapshot is open.")],
    errors: READ_ERRORS,
};

const CLOSE: Operation = Operation {
    handler: |call, _| Box::pin(close(call)),
    method: "DELETE",
    id: "closeSnapshot",
    summary: "Close a snapshot",
    description: "Frees the data that the nodes retain for the snapshot. Also succeeds if it has already ended.",
    parameters: &[Parameter { is_required: true, description: "The snapshot's token.", ..SNAPSHOT }, TIMEOUT],
    responses: &[ResponseSpec::of(204, "The snapshot is closed.", &[])],
    ..OPEN
};

/// `POST /v1/snapshots`.
pub(super) async fn open(call: &Call<'_>) -> RestResult {
    let (start, end) = call.query.range()?;
    let (timeout_ms, complete) = (call.query.timeout_ms()?, call.query.switch(COMPLETE.name)?);
    let for_keys = call.query.switch(FOR_KEYS.name)?;
    let request = v1::SnapshotOpen { start, end, prefix: Bytes::new(), timeout_ms, complete, for_keys };
    let v1::SnapshotOpenReply { snapshot, ttl_ms, version, missing_shards } =
        snapshots::open(call.gateway, &call.caller, request, None).await?;
    Ok(response::ok(&OpenedSnapshot { snapshot, ttl_ms, version, missing_shards }))
}

/// `DELETE /v1/snapshots`.
pub(super) async fn close(call: &Call<'_>) -> RestResult {
    let snapshot = named(call)?
        .ok_or_else(|| RestError::invalid("the snapshot query parameter is required: pass the token"))?;
    snapshot.close(call.gateway, &call.caller, call.gateway.deadline(call.query.timeout_ms()?, None)).await;
    Ok(response::no_content())
}

/// The snapshot that the request names, if any.
pub(super) fn named(call: &Call<'_>) -> Result<Option<Snapshot>, RestError> {
    Ok(call.query.text(SNAPSHOT.name)?.map(|token| Snapshot::from_token(call.gateway, token)).transpose()?)
}

/// Applies the request's `snapshot` parameter, and its preference `last-page`, to a query.
pub(super) fn bind(call: &Call<'_>, query: v1::Query) -> Result<v1::Query, RestError> {
    let query = match call.query.text(SNAPSHOT.name)? {
        None => query,
        // A count keeps its snapshot in its cursor.
        Some("auto") => v1::Query { auto_snapshot: query.output() != v1::QueryOutput::Count, ..query },
        Some(token) => Snapshot::from_token(call.gateway, token)?.bind(query),
    };
    Ok(v1::Query {
        last_page: query.auto_snapshot && conditions::prefers(call.headers, "last-page"),
        ..query
    })
}

/// Serves a get from a snapshot.
pub(super) async fn get(
    call: &Call<'_>,
    snapshot: Snapshot,
    request: v1::Get,
) -> Result<v1::GetReply, RestError> {
    let deadline = call.gateway.deadline(request.timeout_ms, None);
    let mut results = snapshot.get(call.gateway, &call.caller, &[request.key], deadline).await?;
    let v1::OperationResult { version, existed, value, deadline } =
        results.pop().expect("one result per key");
    Ok(v1::GetReply { found: existed, value, version, deadline, ..Default::default() })
}

/// Serves a batch of gets from a snapshot.
pub(super) async fn batch(
    call: &Call<'_>,
    snapshot: Snapshot,
    request: v1::KeyBatch,
) -> Result<v1::KeyBatchReply, RestError> {
    if request.lock_owner.is_some() {
        return Err(RestError::invalid("lock_token cannot be combined with snapshot"));
    }
    let mut keys = Vec::new();
    for (position, operation) in request.operations.into_iter().enumerate() {
        let Some(v1::operation::Operation::Get(get)) = operation.operation else {
            return Err(RestError::invalid_at(position, "a batch on a snapshot must contain only gets"));
        };
        keys.push(get.key);
    }
    let (ring, deadline) = (call.gateway.ring()?, call.gateway.deadline(request.timeout_ms, None));
    let results = snapshot.get(call.gateway, &call.caller, &keys, deadline).await?;
    let outcomes = keys.iter().zip(results).map(|(key, result)| v1::KeyOutcome {
        shard: ring.shard_of(key).0,
        outcome: Some(v1::key_outcome::Outcome::Result(result)),
        stale_at: 0,
    });
    Ok(v1::KeyBatchReply { outcomes: outcomes.collect(), lock_owner: None })
}
