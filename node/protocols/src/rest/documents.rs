//! The routes of `/v1/json/{key}`, which store and return a JSON document unchanged, and the routes for merge patches.
//! They access the same keys as `/v1/kv/{key}`, where a JSON body is instead an envelope around the value.

use krita_json::Increments;
use krita_net::http::StatusCode;
use krita_node_service::patches;
use krita_proto::routing::PATCH_BYTES_MAX;
use krita_proto::v1;
use serde_json::Value;

use super::error::RestError;
use super::expiry_routes::TTL;
use super::kv::{self, Form, JSON_BODY_BYTES_MAX, PutOptions};
use super::kv_routes::{DELETE_KEY, GET_KEY, NOT_MODIFIED, PUT_KEY};
use super::response::JSON;
use super::routes::{
    Content, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, IF_MATCH, IF_NONE_MATCH_PUT, KEY, KEY_ENCODING, Kind,
    Operation, Parameter, REQUEST_ID, ResponseSpec, Route, TIMEOUT,
};
use super::{Call, RequestBody, RestResult, conditions};

/// The media type of RFC 7396.
const MERGE_PATCH: &str = "application/merge-patch+json";

pub(super) const ROUTES: &[Route] = &[Route {
    path: "/v1/json/{key}",
    operations: &[
        GET,
        PUT,
        Operation { id: "patchJson", ..PATCH },
        Operation { id: "deleteJson", ..DELETE_KEY },
    ],
}];

const DOCUMENT: Content = Content::json::<Value>();

const GET: Operation = Operation {
    handler: |call, _| Box::pin(get(call)),
    id: "getJson",
    summary: "Read a JSON value",
    description: "Returns the stored bytes as application/json, or NOT_JSON if they are something else (values up to \
                  8 MiB).",
    responses: &[ResponseSpec::of(200, "The value.", &[DOCUMENT]).with_etag(), NOT_MODIFIED],
    errors: &[400, 401, 403, 404, 406, 409, 410, 412, 421, 429, 431, 500, 503, 504],
    ..GET_KEY
};

const PUT: Operation = Operation {
    handler: |call, body| Box::pin(put(call, body)),
    id: "putJson",
    summary: "Write a JSON value",
    description: "Stores the request body byte for byte, if it is JSON of up to 8 MiB.",
    body: &[DOCUMENT],
    ..PUT_KEY
};

const PATCH_TTL: Parameter = Parameter {
    description: "The key's new TTL: seconds, or a duration such as 500ms or 1h30m. By default, the key keeps its \
                  deadline.",
    ..TTL
};

const IF_EXISTS: Parameter =
    Parameter::query("if_exists", Kind::Flag, "States the default: a missing key fails with 412.");

const CREATE: Parameter = Parameter::query("create", Kind::Flag, "Create the key if it is missing.");

const INCREMENT: Parameter = Parameter::query(
    "increment",
    Kind::Text { min: 3, max: 8192 },
    "Exact additions to numeric fields, applied after the body. Each is FIELD=DELTA, optionally followed \
                  by its bounds, as in stock=-1,at_least=0,sold=1. A missing field counts as 0.",
);

pub(super) const PATCH: Operation = Operation {
    handler: |call, body| Box::pin(patch(call, body)),
    method: "PATCH",
    id: "patchKey",
    summary: "Change fields of a JSON value",
    description: "Applies a JSON merge patch (RFC 7396) atomically: objects are merged, and null removes a member. \
                  The patch must be an object. A missing key fails with 412, unless create is set. Requires read \
                  and write permission.",
    parameters: &[
        KEY,
        KEY_ENCODING,
        TIMEOUT,
        IF_MATCH,
        IF_NONE_MATCH_PUT,
        IDEMPOTENCY_KEY,
        IDEMPOTENCY_SCOPE,
        REQUEST_ID,
        PATCH_TTL,
        IF_EXISTS,
        CREATE,
        INCREMENT,
    ],
    body: &[Content { media_type: MERGE_PATCH, ..DOCUMENT }, DOCUMENT],
    errors: &[400, 401, 403, 408, 409, 412, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520],
    ..PUT_KEY
};

/// `GET /v1/json/{key}`.
pub(super) async fn get(call: &Call<'_>) -> RestResult {
    conditions::negotiate(call.headers, &[JSON])?;
    kv::read(call, Form::Document).await
}

/// `PUT /v1/json/{key}`.
pub(super) async fn put(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    kv::require_json(call.headers)?;
    let options = PutOptions::of(call)?;
    let value = kv::collect(body, JSON_BODY_BYTES_MAX).await?;
    krita_json::validate_json(&value).map_err(|error| RestError::invalid(error.to_string()))?;
    options.put(call, value).await
}

/// `PATCH /v1/kv/{key}` and `/v1/json/{key}`.
pub(super) async fn patch(call: &Call<'_>, body: &mut RequestBody) -> RestResult {
    // Reject other media types, in particular that of JSON Patch (RFC 6902). If a JSON Patch were applied as a merge
    // patch, it would replace the document.
    if !conditions::has_type(call.headers, MERGE_PATCH) && !conditions::is_json(call.headers) {
        let message = format!("the body must be a JSON merge patch, with Content-Type: {MERGE_PATCH}");
        return Err(RestError::with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    let request_id = conditions::request_id(call.headers)?;
    let increments = call.query.text("increment")?.map(Increments::parse).transpose();
    let increments = increments.map_err(|error| RestError::invalid(format!("invalid increment: {error}")))?;
    let patch = v1::OperationPatchExtended {
        key: call.key()?,
        condition: conditions::write_condition(call.headers)?,
        if_exists: call.query.switch("if_exists")?,
        create: call.query.switch("create")?,
        ttl_ms: call.query.ttl_ms()?,
        increments: increments.unwrap_or_default().to_wire(),
        patch: kv::collect(body, PATCH_BYTES_MAX).await?,
    };
    Ok(kv::written(kv::execute_operation(call, patches::operation_of(patch), request_id).await?.version))
}
