//! The operations of `/v1/kv/{key}`, from which those of documents are derived.

use super::bodies::kv::{Deleted, Item, PutBody, Written};
use super::expiry_routes::{KEEP_TTL, TTL};
use super::kv;
use super::response::BYTES;
use super::routes::{
    Access, CONSISTENCY, Class, Content, ENTITY_TAGS, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, IF_MATCH,
    IF_NONE_MATCH_PUT, KEY, KEY_ENCODING, Kind, Operation, Parameter, REQUEST_ID, ResponseSpec, SNAPSHOT,
    TIMEOUT,
};

const IF_MATCH_GET: Parameter = Parameter {
    kind: Kind::Pattern(ENTITY_TAGS, 0),
    description: "* or a list of entity tags, as returned in ETag. The response is 412 unless the key has one of these \
                  versions.",
    ..IF_MATCH
};

const IF_NONE_MATCH_GET: Parameter = Parameter {
    kind: Kind::Pattern(ENTITY_TAGS, 0),
    description: "* or a list of entity tags. The response is 304, without a body, if the key has one of these \
                  versions.",
    ..IF_NONE_MATCH_PUT
};

const KEY_ERRORS: &[u16] = &[400, 401, 403, 404, 406, 410, 412, 421, 429, 431, 500, 503, 504];
const WRITE_ERRORS: &[u16] =
    &[400, 401, 403, 408, 409, 412, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520];

const VALUE: &[Content] = &[Content::raw(BYTES), Content::json::<Item<'_>>()];

pub(super) const NOT_MODIFIED: ResponseSpec =
    ResponseSpec::of(304, "Not modified: the key's version matches If-None-Match.", &[]).with_etag();

pub(super) const GET_KEY: Operation = Operation {
    handler: |call, _| Box::pin(kv::get(call)),
    class: Class::NewWork,
    method: "GET",
    id: "getKey",
    summary: "Read a key",
    description: "Returns the value as raw bytes or, with Accept: application/json, as JSON with its key and version \
                  (values up to 4 MiB). If the key expires, the headers Krita-Expires-At-Ms and \
                  Krita-Expires-In-Ms have its deadline.",
    access: Access::Token,
    parameters: &[KEY, KEY_ENCODING, CONSISTENCY, TIMEOUT, IF_MATCH_GET, IF_NONE_MATCH_GET, SNAPSHOT],
    body: &[],
    responses: &[ResponseSpec::of(200, "The value.", VALUE).with_etag(), NOT_MODIFIED],
    errors: KEY_ERRORS,
};

pub(super) const HEAD_KEY: Operation = Operation {
    method: "HEAD",
    id: "headKey",
    summary: "Check whether a key exists",
    description: "Same as GET, without the value.",
    responses: &[ResponseSpec::of(200, "The key exists.", &[]).with_etag(), NOT_MODIFIED],
    ..GET_KEY
};

pub(super) const PUT_KEY: Operation = Operation {
    handler: |call, body| Box::pin(kv::put(call, body)),
    class: Class::NewWork,
    method: "PUT",
    id: "putKey",
    summary: "Write a key",
    description: "Stores the request body as the value. With Content-Type: application/json, the body must be an \
                  object whose value or value_base64 field is stored. The write is durable on a majority of the \
                  shard's replicas before the response is sent.",
    access: Access::Token,
    parameters: &[
        KEY,
        KEY_ENCODING,
        TIMEOUT,
        IF_MATCH,
        IF_NONE_MATCH_PUT,
        IDEMPOTENCY_KEY,
        IDEMPOTENCY_SCOPE,
        REQUEST_ID,
        TTL,
        KEEP_TTL,
    ],
    body: &[Content::raw(BYTES), Content::json::<PutBody>()],
    responses: &[ResponseSpec::json::<Written>(
        200,
        "The key was written; the response has its new version.",
    )
    .with_etag()],
    errors: WRITE_ERRORS,
};

pub(super) const DELETE_KEY: Operation = Operation {
    handler: |call, _| Box::pin(kv::delete(call)),
    method: "DELETE",
    id: "deleteKey",
    summary: "Delete a key",
    description: "Also succeeds if the key does not exist; existed reports whether it did.",
    parameters: &[
        KEY,
        KEY_ENCODING,
        TIMEOUT,
        IF_MATCH,
        IF_NONE_MATCH_PUT,
        IDEMPOTENCY_KEY,
        IDEMPOTENCY_SCOPE,
        REQUEST_ID,
    ],
    body: &[],
    responses: &[ResponseSpec::json::<Deleted>(200, "The key no longer exists.")],
    ..PUT_KEY
};
