//! Many operations in one request, each answered by its own result. How they are cut into batches of shards, and sent,
//! stands in `batching`.

use std::collections::BTreeSet;
use std::rc::Rc;

use krita_net::http::{Done, IncomingBody, OutgoingBody, Response, StatusCode};
use krita_proto::routing::{BATCH_OPERATIONS_MAX, KEY_BYTES_MAX};
use krita_proto::v1;
use krita_runtime::Runtime;

use super::bodies::batch::{BatchBody, BatchResults, OperationResult, Shard};
use super::bodies::kv::Version;
use super::kv::{JSON_BODY_BYTES_MAX, collect, require_json};
use super::refusal::Refusal;
use super::{Call, answer, bodies, conditions};
use crate::base::failure::Failure;
use crate::server::batching;
use crate::server::gateway::Gateway;

/// Which kind of result an operation has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ResultKind {
    Put,
    Delete,
    Get,
    /// A write or a check in an atomic batch: the result says only that it was committed.
    Committed,
}

impl ResultKind {
    fn of(operation: &v1::Operation, is_atomic: bool) -> Self {
        use v1::operation::Operation as Kind;
        match operation.operation {
            Some(Kind::Put(_) | Kind::Add(_)) if !is_atomic => Self::Put,
            Some(Kind::Delete(_)) if !is_atomic => Self::Delete,
            Some(Kind::Put(_) | Kind::Delete(_) | Kind::Add(_) | Kind::Check(_) | Kind::CheckRange(_)) => {
                Self::Committed
            }
            Some(Kind::Get(_)) | None => Self::Get,
        }
    }
}

/// `POST /v1/batch`.
pub(crate) async fn batch<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    call: &Call<'_>,
    body: &mut Option<IncomingBody>,
) -> Result<Response<OutgoingBody>, Refusal> {
    require_json(call.headers)?;
    let request_id = conditions::request_id(call.headers)?;
    let timeout_ms = call.query.timeout_ms()?;
    let consistency = call.query.consistency()? as i32;
    let body: BatchBody = bodies::parse(&collect(body, JSON_BODY_BYTES_MAX).await?, "")?;
    let atomic = body.atomic;
    let operations = check(body)?;
    let kinds: Vec<ResultKind> =
        operations.iter().map(|operation| ResultKind::of(operation, atomic)).collect();
    let request =
        v1::KeyBatch { operations, request_id, timeout_ms, consistency, atomic, ..Default::default() };
    let reply = batching::batch(gateway, &call.caller, request, None).await?;
    let mut response = respond(&kinds, &reply.outcomes);
    if kinds.iter().any(|kind| *kind != ResultKind::Get) {
        response.extensions_mut().insert(Done);
    }
    Ok(response)
}

/// Everything that could make a shard refuse its part as malformed, found before any shard is asked.
fn check(body: BatchBody) -> Result<Vec<v1::Operation>, Refusal> {
    let count = body.operations.len();
    if count == 0 || count > BATCH_OPERATIONS_MAX {
        let message = format!("a batch must have 1 to {BATCH_OPERATIONS_MAX} operations, not {count}");
        return Err(Refusal::invalid(message));
    }
    let mut operations = Vec::with_capacity(count);
    let mut keys = BTreeSet::new();
    for (position, operation) in body.operations.into_iter().enumerate() {
        let at = |message: &str| Refusal::invalid(format!("operation {position}: {message}"));
        let (key, operation) =
            operation.into_wire(body.atomic).map_err(|refusal| at(&refusal.failure.message))?;
        operations.push(operation);
        let Some(key) = key else { continue };
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(at(&format!("a key must be 1 to {KEY_BYTES_MAX} bytes, not {}", key.len())));
        }
        if !keys.insert(key) {
            return Err(at("a batch must not contain the same key twice"));
        }
    }
    Ok(operations)
}

fn respond(kinds: &[ResultKind], outcomes: &[v1::KeyOutcome]) -> Response<OutgoingBody> {
    let results: Vec<_> = kinds.iter().zip(outcomes).map(|(kind, outcome)| result(*kind, outcome)).collect();
    let complete = !results.iter().any(|result| matches!(result, OperationResult::Failed { .. }));
    let status = if complete { StatusCode::OK } else { StatusCode::MULTI_STATUS };
    answer::json(status, &BatchResults { complete, results })
}

fn result(kind: ResultKind, outcome: &v1::KeyOutcome) -> OperationResult<'_> {
    use v1::key_outcome::Outcome;
    let shard = Shard(outcome.shard);
    let failure = match &outcome.outcome {
        Some(Outcome::Result(result)) => {
            return match kind {
                ResultKind::Put => OperationResult::Put { shard, version: Version(result.version) },
                ResultKind::Delete => OperationResult::Delete { shard, existed: result.existed },
                ResultKind::Get => OperationResult::of_get(shard, result, outcome.stale_at),
                ResultKind::Committed => OperationResult::Committed { shard: outcome.shard },
            };
        }
        Some(Outcome::Error(error)) => Failure::from_wire(error.clone()),
        // The shard returned fewer results than it received operations.
        None => Failure::unknown_outcome("the shard returned no result for this operation"),
    };
    OperationResult::Failed { shard, error: Refusal::from(failure).detail() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use krita_proto::error::ErrorCode;

    fn parse(text: &str) -> Result<Vec<v1::Operation>, Refusal> {
        bodies::parse::<BatchBody>(text.as_bytes(), "").and_then(check)
    }

    #[test]
    fn bad_operations_are_named_by_their_place() {
        let message = |text: &str| parse(text).unwrap_err().failure.message;
        assert!(message(r#"{"operations": []}"#).contains("1 to 10000"));
        let twice = r#"{"operations": [{"get": {"key": "a"}}, {"delete": {"key_base64": "YQ=="}}]}"#;
        assert!(message(twice).starts_with("operation 1: a batch must not contain the same key twice"));
        let empty = r#"{"operations": [{"get": {"key": ""}}]}"#;
        assert!(message(empty).starts_with("operation 0: a key must be 1"));
        assert!(parse(r#"{"operations": [{"get": {"key": "a"}, "put": {}}]}"#).is_err());
    }

    #[test]
    fn each_operation_has_its_own_result() {
        let result = v1::OperationResult { existed: true, version: 3, value: Bytes::from_static(b"x") };
        let failure = Failure { operation: 2, ..Failure::new(ErrorCode::ConditionFailed, "no") };
        let of = |outcome| v1::KeyOutcome { shard: 1, outcome: Some(outcome), stale_at: 0 };
        let done = [of(v1::key_outcome::Outcome::Result(result))];
        assert_eq!(respond(&[ResultKind::Get], &done).status(), StatusCode::OK);
        let failed = [v1::KeyOutcome::default(), of(v1::key_outcome::Outcome::Error(failure.to_wire()))];
        assert_eq!(respond(&[ResultKind::Put, ResultKind::Get], &failed).status(), StatusCode::MULTI_STATUS);
    }
}
