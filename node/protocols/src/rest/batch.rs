//! `/v1/batch`: several operations in one request, each with its own result. `batches` splits them by shard and
//! executes them.

use bytes::Bytes;
use krita_net::http::{Done, StatusCode};
use krita_node_failure::Failure;
use krita_node_service::batches;
use krita_proto::v1::key_outcome::Outcome;
use krita_proto::{counter, v1};

use super::bodies::batch::{BatchBody, BatchResults, OperationResult, Shard};
use super::bodies::counter::sum_text;
use super::bodies::kv::Version;
use super::error::RestError;
use super::kv::{JSON_BODY_BYTES_MAX, parse_json, require_json};
use super::{Call, RequestBody, RestResult, conditions, response, snapshots};

/// `POST /v1/batch`.
pub(crate) async fn batch(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    // Check the content type first, because a 415 takes precedence over errors in the other headers and the query.
    require_json(call.headers)?;
    let (request_id, timeout_ms) = (conditions::parse_request_id(call.headers)?, call.query.timeout_ms()?);
    let consistency = call.query.consistency()? as i32;
    let mut body = parse_json::<BatchBody>(call, body, JSON_BODY_BYTES_MAX).await?;
    let anchor = body.take_anchor()?;
    let request_id = request_id.map(|id| id.check(anchor.is_some())).transpose()?;
    let request = v1::KeyBatch { request_id, timeout_ms, consistency, ..body.into_wire()? };
    let operations = Operations::of(&request);
    let reply = match snapshots::named(call)? {
        Some(snapshot) => snapshots::batch(call, snapshot, request).await?,
        None => {
            call.gateway.chain().begin_batch(&call.caller);
            let reply =
                batches::anchored_batch(call.gateway, &call.caller, request, anchor.as_ref(), None).await;
            reply.map_err(|failure| operations.error(failure))?
        }
    };
    let results = operations.results(&reply.outcomes);
    // The clients send this header, and read the results only from a 2xx response.
    let code = match results.complete || call.headers.contains_key(crate::headers::DEADLINE_HEADER) {
        true => status(results.complete),
        false => StatusCode::FAILED_DEPENDENCY,
    };
    let mut response = response::json(code, &results);
    if operations.0.iter().any(|(kind, _)| *kind != ResultKind::Get) {
        response.extensions_mut().insert(Done);
    }
    Ok(response)
}

/// 200 if every operation succeeded, otherwise 207.
pub(super) fn status(is_complete: bool) -> StatusCode {
    if is_complete { StatusCode::OK } else { StatusCode::MULTI_STATUS }
}

/// The kind and key of each operation of a request, which are needed to interpret the reply.
pub(super) struct Operations(Vec<(ResultKind, Option<Bytes>)>);

impl Operations {
    pub(super) fn of(request: &v1::KeyBatch) -> Self {
        let mut counters = request.spread_adds.iter().map(|add| add.key.clone());
        let marker_at =
            |at: u32| request.once.as_ref().filter(|it| it.position == at).map(|it| it.key.clone());
        let summary = |(at, operation): (u32, &v1::Operation)| match operation.operation {
            None => (ResultKind::Committed, marker_at(at).or_else(|| counters.next())),
            Some(_) => (ResultKind::of(operation, request.atomic), operation.key().cloned()),
        };
        Self((0..).zip(&request.operations).map(summary).collect())
    }

    /// The error for a failure of the request or of one shard's part.
    pub(super) fn error(&self, failure: Failure) -> RestError {
        RestError::naming_key(failure, |position| self.0.get(position)?.1.clone())
    }

    /// One result per operation.
    pub(super) fn results<'a>(&self, outcomes: &'a [v1::KeyOutcome]) -> BatchResults<'a> {
        let results = self.0.iter().zip(outcomes).map(|((kind, _), outcome)| self.result(*kind, outcome));
        let results: Vec<_> = results.collect();
        let complete = !results.iter().any(|result| matches!(result, OperationResult::Failed { .. }));
        BatchResults { complete, results }
    }

    fn result<'a>(&self, kind: ResultKind, outcome: &'a v1::KeyOutcome) -> OperationResult<'a> {
        let failure = match &outcome.outcome {
            Some(Outcome::Result(result)) => return kind.success(outcome, result),
            Some(Outcome::Error(error)) => Failure::from_wire(error.clone()),
            // The shard returned fewer results than it received operations.
            None => Failure::unknown_outcome("the shard returned no result for this operation"),
        };
        OperationResult::Failed { shard: Shard(outcome.shard), error: self.error(failure).detail() }
    }
}

/// Which kind of result an operation has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ResultKind {
    Put,
    Add,
    Touch,
    Delete,
    Get,
    Sent,
    /// The operation is a write or a check in an atomic batch. Its result reports only that the batch was committed.
    Committed,
}

impl ResultKind {
    fn of(operation: &v1::Operation, is_atomic: bool) -> Self {
        use v1::operation::Operation as Kind;
        match operation.operation {
            Some(
                Kind::Put(_)
                | Kind::PutExpiring(_)
                | Kind::Renew(_)
                | Kind::Patch(_)
                | Kind::PatchExtended(_),
            ) if !is_atomic => Self::Put,
            Some(Kind::Send(_)) => Self::Sent,
            Some(Kind::Add(_)) if !is_atomic => Self::Add,
            Some(Kind::Touch(_)) if !is_atomic => Self::Touch,
            Some(Kind::Delete(_)) if !is_atomic => Self::Delete,
            Some(
                Kind::Put(_)
                | Kind::PutExpiring(_)
                | Kind::Touch(_)
                | Kind::Renew(_)
                | Kind::Patch(_)
                | Kind::PatchExtended(_)
                | Kind::Add(_)
                | Kind::Delete(_)
                | Kind::Check(_)
                | Kind::Ack(_)
                | Kind::Nack(_)
                | Kind::Extend(_)
                | Kind::CheckRange(_),
            ) => Self::Committed,
            Some(Kind::Get(_)) | None => Self::Get,
        }
    }

    fn success<'a>(self, outcome: &v1::KeyOutcome, result: &'a v1::OperationResult) -> OperationResult<'a> {
        let (shard, version) = (Shard(outcome.shard), Version(result.version));
        match self {
            Self::Put => OperationResult::Put { shard, version },
            Self::Sent => OperationResult::Sent { shard, job_id: String::from_utf8_lossy(&result.value) },
            Self::Add => match counter::parse(&result.value) {
                Some(sum) => OperationResult::Sum { shard, version, sum, sum_text: sum_text(sum) },
                None => OperationResult::Put { shard, version },
            },
            Self::Touch => OperationResult::Touch { shard, existed: result.existed, version },
            Self::Delete => OperationResult::Delete { shard, existed: result.existed },
            Self::Get => OperationResult::of_get(shard, result, outcome.stale_at),
            Self::Committed => OperationResult::Committed { shard: outcome.shard },
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;
    use serde_json::{Value, json};

    use super::*;
    use crate::rest::bodies;

    fn parse(text: &str) -> Result<Operations, RestError> {
        Ok(Operations::of(&bodies::parse::<BatchBody>(text.as_bytes(), "")?.into_wire()?))
    }

    /// The response to two adds, to the keys `a` and `b`.
    fn response(outcomes: [Option<Outcome>; 2]) -> Value {
        let adds =
            r#"{"operations": [{"add": {"key": "a", "delta": 1}}, {"add": {"key": "b", "delta": 1}}]}"#;
        let outcomes = outcomes.map(|outcome| v1::KeyOutcome { shard: 1, outcome, stale_at: 0 });
        json!(parse(adds).unwrap().results(&outcomes))
    }

    fn added(sum: &'static str) -> Option<Outcome> {
        Some(Outcome::Result(v1::OperationResult {
            existed: false,
            version: 3,
            value: sum.into(),
            deadline: None,
        }))
    }

    #[test]
    fn add_result_includes_the_sum_only_if_the_shard_returned_it() {
        let results = json!([{ "shard": 1, "version": 3, "sum": -7 }, { "shard": 1, "version": 3 }]);
        assert_eq!(response([added("-7"), added("")]), json!({ "complete": true, "results": results }));
    }

    #[test]
    fn every_result_from_a_failed_shard_reports_the_key_that_caused_the_failure() {
        let failure = Failure { operation: 1, ..Failure::new(ErrorCode::OutOfBounds, "no") };
        let response = response([(); 2].map(|()| Some(Outcome::Error(failure.to_wire()))));
        assert_eq!(response["complete"], false);
        assert_eq!(response["results"][0]["error"]["key"], "b");
        assert_eq!(response["results"][1], response["results"][0]);
    }

    #[test]
    fn operation_without_a_result_is_reported_as_unknown_outcome() {
        let response = response([added(""), None]);
        assert_eq!(response["complete"], false);
        assert_eq!(response["results"][1]["error"]["name"], "UNKNOWN_OUTCOME");
    }
}
