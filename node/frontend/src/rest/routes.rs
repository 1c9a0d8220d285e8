//! The route table: every path, method, parameter and response of the REST API. Dispatch, query validation and the
//! OpenAPI document all use this table, so they cannot disagree.

use krita_proto::routing::{KEY_BYTES_MAX, TIMEOUT_MS_MAX};
use schemars::{JsonSchema, Schema, SchemaGenerator};

use super::bodies::batch::{BatchBody, BatchResults};
use super::bodies::health::Health;
use super::bodies::kv::{Deleted, Item, PutBody, Settled, Written};
use super::error::RestError;
use super::expiry_routes::{self, KEEP_TTL, TTL};
use super::openapi::Document;
use super::response::{BYTES, JSON};
use super::snapshots::{self, SNAPSHOT};
use super::{
    access_routes, contention_routes, documents, feeds, indexes, management_routes, monitoring_routes,
    queue_routes, quotas, range_routes, watch_routes,
};
use crate::headers;

/// Selects the handler of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Endpoint {
    GetKey,
    PutKey,
    DeleteKey,
    PatchKey,
    GetDocument,
    PutDocument,
    Scan,
    Query,
    Count,
    Aggregate,
    DeleteRange,
    OpenSnapshot,
    CloseSnapshot,
    Watch,
    Batch,
    Settle,
    Add,
    AddSpread,
    GetTotal,
    MoveTotal,
    Lock,
    ReleaseLocks,
    ListLocks,
    Touch,
    AcquireLease,
    RenewLease,
    ReleaseLease,
    WaitForKey,
    Queue(queue_routes::QueueEndpoint),
    Cluster,
    Nodes,
    Shards,
    Drain,
    Decommission,
    CallBack,
    Retire,
    StartCompaction,
    GetCompaction,
    MoveReplica,
    TransferLeader,
    SplitShard,
    MergeShard,
    Rebalance,
    GetSettings,
    GetZones,
    PutSetting,
    Jobs,
    GetJob,
    CancelJob,
    Monitoring(monitoring_routes::Report),
    WhoAmI,
    GetRoles,
    CreateRole,
    GrantToRole,
    RevokeFromRole,
    DeleteRole,
    GetTokens,
    CreateToken,
    RotateToken,
    RevokeToken,
    GetRates,
    PutRate,
    DeleteRate,
    GetFeeds,
    PutFeed,
    DeleteFeed,
    GetQuotas,
    PutQuota,
    DeleteQuota,
    GetIndexes,
    GetIndex,
    CreateIndex,
    DropIndex,
    OpenApi,
    Metrics,
    Live,
    Ready,
    NodeHealth,
    ClusterHealth,
}

impl Endpoint {
    /// Whether the handler sends a `ClusterChange`, and therefore takes a change ID.
    pub(super) fn changes_metadata(self) -> bool {
        use Endpoint as E;
        matches!(self, E::Drain | E::Decommission | E::CallBack | E::Retire | E::Rebalance | E::PutSetting)
            || matches!(
                self,
                E::MoveReplica | E::TransferLeader | E::SplitShard | E::MergeShard | E::CancelJob
            )
            || matches!(self, E::CreateRole | E::GrantToRole | E::RevokeFromRole | E::DeleteRole)
            || matches!(self, E::CreateToken | E::RotateToken | E::RevokeToken | E::PutRate | E::DeleteRate)
            || matches!(self, E::PutFeed | E::DeleteFeed | E::PutQuota | E::DeleteQuota)
            || matches!(self, E::CreateIndex | E::DropIndex)
    }
}

/// Which clients may call an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    /// Any authenticated client. The handler authorizes the specific request.
    Token,
    /// Clients with the monitor permission.
    Monitor,
    /// Any client. A token is optional but must be valid, and its permissions may add details to the response.
    Open,
}

/// The part of a request that carries a parameter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Location {
    Path,
    Query,
    Header,
}

/// The type of a parameter.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// Text or percent-encoded bytes, with limits on the length.
    Text { min: usize, max: usize },
    /// Text that matches this regular expression and has at least this length.
    Pattern(&'static str, usize),
    /// A whole number.
    Number { min: u32, max: u32 },
    /// A whole number from 0 to 2^53 - 1, the largest that JSON holds exactly.
    LargeNumber,
    /// `true` or `false`.
    Switch,
    /// `true` or `false`, like `Switch`. The schema also allows the parameter without a value, which means true.
    Flag,
    /// One of these words.
    OneOf(&'static [&'static str]),
}

/// One parameter of an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parameter {
    pub name: &'static str,
    pub(crate) location: Location,
    pub(crate) is_required: bool,
    pub kind: Kind,
    pub description: &'static str,
}

impl Parameter {
    /// A part of the path.
    pub(super) const fn path(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, location: Location::Path, is_required: true, kind, description }
    }

    /// An optional query parameter.
    pub(super) const fn query(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, location: Location::Query, is_required: false, kind, description }
    }

    /// An optional header.
    pub(super) const fn header(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, location: Location::Header, is_required: false, kind, description }
    }
}

/// One media type of a request or response body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Content {
    pub(crate) media_type: &'static str,
    /// Registers the body's schema and returns a reference to it. `None` for raw bytes.
    pub(crate) schema: Option<fn(&mut SchemaGenerator) -> Schema>,
}

impl Content {
    /// A JSON body of type `T`.
    pub(crate) const fn json<T: JsonSchema>() -> Self {
        Self { media_type: JSON, schema: Some(SchemaGenerator::subschema_for::<T>) }
    }

    pub(crate) const fn raw(media_type: &'static str) -> Self {
        Self { media_type, schema: None }
    }
}

/// A documented response whose body is not the standard error body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseSpec {
    pub status: u16,
    pub description: &'static str,
    /// The media types in which the body is available.
    pub content: &'static [Content],
    /// The response has the key's version in `ETag`.
    pub(crate) has_etag: bool,
}

impl ResponseSpec {
    /// A response with a JSON body of type `T`.
    pub(super) const fn json<T: JsonSchema>(status: u16, description: &'static str) -> Self {
        Self { status, description, content: const { &[Content::json::<T>()] }, has_etag: false }
    }

    pub(super) const fn with_etag(self) -> Self {
        Self { has_etag: true, ..self }
    }
}

/// One operation of the REST API: an HTTP method on a path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    pub(crate) endpoint: Endpoint,
    pub(crate) method: &'static str,
    pub id: &'static str,
    pub(crate) summary: &'static str,
    pub description: &'static str,
    pub access: Access,
    pub(crate) parameters: &'static [Parameter],
    /// The media types that the request body may have; empty if there is no body.
    pub body: &'static [Content],
    pub(crate) responses: &'static [ResponseSpec],
    /// The HTTP statuses with which the operation returns the standard error body.
    pub(crate) errors: &'static [u16],
}

/// One path of the REST API, with its operations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub path: &'static str,
    pub operations: &'static [Operation],
}

impl Route {
    /// The `Allow` header of a 405 response. Every path that supports GET also supports HEAD.
    fn allow(&self) -> String {
        let methods = self.operations.iter().filter_map(|operation| match operation.method {
            "GET" => Some("GET, HEAD"),
            "HEAD" => None,
            other => Some(other),
        });
        methods.collect::<Vec<_>>().join(", ")
    }
}

/// The maximum length of a key or a bound in a URL. A bound may have one byte more than a key, and base64url needs four
/// characters for three bytes.
pub(super) const KEY_TEXT_MAX: usize = (KEY_BYTES_MAX + 1).div_ceil(3) * 4;

pub(super) const KEY: Parameter = Parameter::path(
    "key",
    Kind::Text { min: 1, max: KEY_TEXT_MAX },
    "The key: 1 to 4,096 bytes, percent-encoded. It is the rest of the path, including slashes.",
);
pub(super) const KEY_ENCODING: Parameter = Parameter::query(
    "key_encoding",
    Kind::OneOf(&["plain", "base64url"]),
    "Encoding of keys in the URL: plain (the key's bytes, percent-encoded) or base64url (RFC 4648, \
                  section 5, padding optional), which proxies and libraries do not alter.",
);
pub(super) const CONSISTENCY: Parameter = Parameter::query(
    "consistency",
    Kind::OneOf(&["linearizable", "per_key", "available", "any"]),
    "Read consistency. linearizable (default): sees every acknowledged write, and all keys at one point in time. \
     per_key: each key is linearizable, but different keys may be read at different times. available: linearizable, \
     but falls back to any if no leader confirms the read in time. any: reads one replica and may be stale. An \
     unconfirmed read is marked with the krita-stale and krita-applied-index headers, or with stale in the body.",
);
pub(super) const TIMEOUT: Parameter = Parameter::query(
    "timeout_ms",
    Kind::Number { min: 1, max: TIMEOUT_MS_MAX },
    "Request timeout in milliseconds. Default: the node's request_timeout_ms.",
);
pub(super) const IF_MATCH: Parameter = Parameter::header(
    "If-Match",
    Kind::Pattern(ENTITY_TAGS, 1),
    "Write only if the key has one of these versions, as returned in ETag, or with *, if it exists. \
                  Otherwise the response is 412, with the current version.",
);
pub(super) const IF_NONE_MATCH_PUT: Parameter = Parameter {
    name: "If-None-Match",
    description: "Write only if the key has none of these versions, or with *, if it does not exist. Otherwise the \
                  response is 412.",
    ..IF_MATCH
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
/// `*`, or a list of entity tags. Elements may be empty, and tags may be weak or come from another server.
const ENTITY_TAGS: &str = r#"^(\*|((W/)?"[^"]*" *)?(, *((W/)?"[^"]*" *)?)*)$"#;
pub(super) const IDEMPOTENCY_KEY: Parameter = Parameter::header(
    "Idempotency-Key",
    Kind::Text { min: 1, max: headers::KEY_BYTES_MAX },
    "A unique string, such as a UUID. The request is applied once, and every retry with the same key gets \
                  the first response, on any node, for 24 hours by default.",
);
pub(super) const IDEMPOTENCY_SCOPE: Parameter = Parameter {
    name: "Krita-Idempotency-Scope",
    kind: Kind::OneOf(&["token", "key", "unique"]),
    description: "With `key`, a write of one key or an atomic batch without sends saves a commit, and a different \
                  request with the same Idempotency-Key may be applied instead of failing with 422. `unique` extends \
                  that to other batches, jobs and leases. The default is `token`.",
    ..IDEMPOTENCY_KEY
};
/// A parameter of every operation that takes [`IDEMPOTENCY_KEY`].
pub(super) const IDEMPOTENCY_TTL: Parameter = Parameter::header(
    "Krita-Idempotency-TTL",
    Kind::Number { min: headers::TTL_SECONDS_MIN, max: headers::TTL_SECONDS_MAX },
    "For how many seconds the Idempotency-Key is remembered, instead of the setting idempotency_retain_ms.",
);
/// Likewise.
pub(super) const IDEMPOTENCY_CANCEL: Parameter = Parameter::header(
    "Krita-Idempotency-Cancel",
    Kind::OneOf(&["true", "false"]),
    "With true, a retry only returns the first response. If there is none, the write is canceled: this and every \
     other attempt fail with the outcome never_applied. During an upgrade, the write may be applied instead.",
);
pub(super) const REQUEST_ID: Parameter = Parameter::header(
    "Krita-Request-Id",
    Kind::Pattern(
        "^session=[0-9A-Fa-f]{1,16}, ?sequence=[1-9][0-9]{0,19}(, ?lowest_unacknowledged=[1-9][0-9]{0,19})?\
         (, ?register_until_ms=[0-9]{1,20})?(, ?coordinate_by_key=(true|false))?(, ?anchored=(true|false))?$",
        20,
    ),
    "Request id that makes a retried write apply only once: session=<hexadecimal>, sequence=<n>, \
                  lowest_unacknowledged=<n>, register_until_ms=<log time>, coordinate_by_key=true. \
                  With an anchor_key, and only then, add anchored=true. See docs/develop/rest.md.",
);
const VERBOSE: Parameter =
    Parameter::query("verbose", Kind::Flag, "Include the individual checks in the response.");

/// The error statuses of every operation that requires a token.
pub(super) const READ_ERRORS: &[u16] = &[400, 401, 403, 421, 429, 431, 500, 503, 504];
const KEY_ERRORS: &[u16] = &[400, 401, 403, 404, 406, 410, 412, 421, 429, 431, 500, 503, 504];
const WRITE_ERRORS: &[u16] =
    &[400, 401, 403, 408, 409, 412, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520];
const BATCH_ERRORS: &[u16] =
    &[400, 401, 403, 408, 409, 410, 412, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520];
const SETTLE_ERRORS: &[u16] = &[400, 401, 403, 421, 429, 431, 500, 503, 504, 507, 520];

/// All routes of the REST API.
pub(crate) fn routes() -> impl Iterator<Item = &'static Route> {
    ROUTES
        .iter()
        .chain(range_routes::ROUTES)
        .chain(snapshots::ROUTES)
        .chain(documents::ROUTES)
        .chain(contention_routes::ROUTES)
        .chain(watch_routes::ROUTES)
        .chain(management_routes::ROUTES)
        .chain(monitoring_routes::ROUTES)
        .chain(access_routes::ROUTES)
        .chain(expiry_routes::ROUTES)
        .chain(queue_routes::ROUTES)
        .chain(feeds::ROUTES)
        .chain(quotas::ROUTES)
        .chain(indexes::ROUTES)
}

const ROUTES: &[Route] = &[
    Route { path: "/v1/kv/{key}", operations: &[GET_KEY, HEAD_KEY, PUT_KEY, documents::PATCH, DELETE_KEY] },
    Route { path: "/v1/batch", operations: &[BATCH] },
    Route { path: "/v1/settle", operations: &[SETTLE] },
    Route { path: "/v1/openapi.json", operations: &[OPEN_API] },
    Route { path: "/metrics", operations: &[METRICS] },
    Route { path: "/livez", operations: &[LIVE] },
    Route { path: "/readyz", operations: &[READY] },
    Route { path: "/healthz", operations: &[HEALTHZ] },
    Route { path: "/healthcheck", operations: &[NODE_HEALTH] },
    Route { path: "/cluster/healthcheck", operations: &[CLUSTER_HEALTH] },
];

pub(super) const NOT_MODIFIED: ResponseSpec = ResponseSpec {
    status: 304,
    description: "Not modified: the key's version matches If-None-Match.",
    content: &[],
    has_etag: true,
};

pub(super) const GET_KEY: Operation = Operation {
    endpoint: Endpoint::GetKey,
    method: "GET",
    id: "getKey",
    summary: "Read a key",
    description: "Returns the value as raw bytes or, with Accept: application/json, as JSON with its key and version \
                  (values up to 4 MiB). If the key expires, the headers Krita-Expires-At-Ms and \
                  Krita-Expires-In-Ms have its deadline.",
    access: Access::Token,
    parameters: &[KEY, KEY_ENCODING, CONSISTENCY, TIMEOUT, IF_MATCH_GET, IF_NONE_MATCH_GET, SNAPSHOT],
    body: &[],
    responses: &[
        ResponseSpec {
            status: 200,
            description: "The value.",
            content: &[Content::raw(BYTES), Content::json::<Item<'_>>()],
            has_etag: true,
        },
        NOT_MODIFIED,
    ],
    errors: KEY_ERRORS,
};

const HEAD_KEY: Operation = Operation {
    method: "HEAD",
    id: "headKey",
    summary: "Check whether a key exists",
    description: "Same as GET, without the value.",
    responses: &[
        ResponseSpec { status: 200, description: "The key exists.", content: &[], has_etag: true },
        NOT_MODIFIED,
    ],
    ..GET_KEY
};

pub(super) const PUT_KEY: Operation = Operation {
    endpoint: Endpoint::PutKey,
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
    endpoint: Endpoint::DeleteKey,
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

const BATCH: Operation = Operation {
    endpoint: Endpoint::Batch,
    method: "POST",
    id: "batch",
    summary: "Run a batch or a transaction",
    description: "Runs several operations and returns one result for each. With atomic: true, the batch is a \
                  transaction across all shards. Otherwise it is not atomic: some operations can fail while \
                  others are applied.",
    access: Access::Token,
    parameters: &[CONSISTENCY, SNAPSHOT, TIMEOUT, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, REQUEST_ID],
    body: &[Content::json::<BatchBody>()],
    responses: &[
        ResponseSpec::json::<BatchResults<'_>>(200, "Every operation succeeded."),
        ResponseSpec::json::<BatchResults<'_>>(
            207,
            "Replaces 424 if the request has Krita-Attempt-Deadline.",
        ),
        ResponseSpec::json::<BatchResults<'_>>(
            424,
            "Some operations failed or have an unknown outcome: check each result.",
        ),
    ],
    errors: BATCH_ERRORS,
};

const SETTLE: Operation = Operation {
    endpoint: Endpoint::Settle,
    method: "POST",
    id: "settle",
    summary: "Resolve a write with an unknown outcome",
    description: "Reports whether the write with this Krita-Request-Id was applied. If it was not, it never will be.",
    access: Access::Token,
    parameters: &[
        Parameter {
            name: "key",
            location: Location::Query,
            is_required: true,
            kind: Kind::Text { min: 1, max: KEY_TEXT_MAX },
            description: "The key that was written. For an atomic batch, any of its keys.",
        },
        Parameter::query(
            "atomic",
            Kind::Flag,
            "Whether the write was an atomic batch. If omitted, the outcome may remain unknown.",
        ),
        Parameter::query(
            "anchor_key",
            Kind::Text { min: 1, max: KEY_TEXT_MAX },
            "Required if the write was an atomic batch with an anchor_key: that key.",
        ),
        KEY_ENCODING,
        TIMEOUT,
        Parameter { is_required: true, description: "The request id of the write.", ..REQUEST_ID },
    ],
    body: &[],
    responses: &[ResponseSpec::json::<Settled>(200, "The final outcome of the write.")],
    errors: SETTLE_ERRORS,
};

const OPEN_API: Operation = Operation {
    endpoint: Endpoint::OpenApi,
    method: "GET",
    id: "openApi",
    summary: "Get this OpenAPI document",
    description: "Returns the description of the REST API in OpenAPI 3.1 format.",
    access: Access::Open,
    parameters: &[],
    body: &[],
    responses: &[ResponseSpec::json::<Document>(200, "The document.")],
    errors: OPEN_ERRORS,
};

const METRICS: Operation = Operation {
    endpoint: Endpoint::Metrics,
    id: "metrics",
    summary: "Get this node's metrics",
    description: "Returns metrics in the Prometheus text format, version 0.0.4. In Prometheus, set the token as \
                  authorization credentials. The response covers all cores; for a core that does not respond, \
                  it repeats the last sample.",
    access: Access::Monitor,
    parameters: &[Parameter::query(
        "detail",
        Kind::OneOf(&["shards"]),
        "Also return metrics for each shard on this node.",
    )],
    responses: &[ResponseSpec {
        status: 200,
        description: "The metrics.",
        content: &[Content::raw("text/plain")],
        has_etag: false,
    }],
    errors: READ_ERRORS,
    ..OPEN_API
};

const OPEN_ERRORS: &[u16] = &[400, 401, 421, 429, 431];

const LIVE: Operation = Operation {
    endpoint: Endpoint::Live,
    method: "GET",
    id: "live",
    summary: "Check liveness",
    description: "Checks only this process and needs no quorum. Use it as a liveness probe.",
    access: Access::Open,
    parameters: &[VERBOSE],
    body: &[],
    responses: &[ResponseSpec::json::<Health<'_>>(200, "The process is alive.")],
    errors: OPEN_ERRORS,
};

/// The responses of a health probe.
const HEALTH_RESPONSES: &[ResponseSpec] =
    &[ResponseSpec::json::<Health<'_>>(200, "Healthy."), ResponseSpec::json::<Health<'_>>(503, "Unhealthy.")];

const READY: Operation = Operation {
    endpoint: Endpoint::Ready,
    id: "ready",
    summary: "Check readiness",
    description: "For load balancers. A node is ready once it has replayed its logs, accepts transactions and can \
                  serve most keys. A standby is not ready while it loads.",
    parameters: &[
        VERBOSE,
        Parameter {
            name: "caught_up",
            description: "Also require that the node has caught up with its cluster since it started, but ignore \
                          the load of a standby.",
            ..VERBOSE
        },
    ],
    responses: HEALTH_RESPONSES,
    ..LIVE
};

const NODE_HEALTH: Operation = Operation {
    endpoint: Endpoint::NodeHealth,
    id: "healthcheck",
    summary: "Check this node's health",
    description: "Checks whether this node is serving, and returns its state.",
    parameters: &[VERBOSE],
    ..READY
};

const HEALTHZ: Operation = Operation {
    endpoint: Endpoint::ClusterHealth,
    id: "healthz",
    summary: "Check the health of every member",
    description: "Queries every member and responds within 2 s. A member that does not respond is shown as \
                  unreachable. Also fails on a read-only site that is not following. With verbose, also returns \
                  the number of under-replicated shards.",
    parameters: &[VERBOSE],
    ..READY
};

const CLUSTER_HEALTH: Operation = Operation { id: "clusterHealthcheck", ..HEALTHZ };

/// The operation that a request matches, and the part of its path that matches the route's `{parameter}`.
#[derive(Debug)]
pub(crate) struct Matched<'a> {
    pub operation: &'static Operation,
    pub(crate) path_text: &'a str,
}

/// Matches a path against a route, and returns the text of the route's `{parameter}`. A key takes the rest of the path,
/// including slashes; any other parameter is one segment.
fn path_text<'a>(route: &Route, path: &'a str) -> Option<&'a str> {
    let Some((front, rest)) = route.path.split_once('{') else { return (path == route.path).then_some("") };
    let (name, back) = rest.split_once('}')?;
    let text = path.strip_prefix(front)?.strip_suffix(back)?;
    (name == "key" || !(text.is_empty() || text.contains('/'))).then_some(text)
}

/// Finds the operation for a path and a method.
pub(crate) fn find<'a>(path: &'a str, method: &str) -> Result<Matched<'a>, RestError> {
    let mut matches = routes().filter_map(|route| Some((route, path_text(route, path)?)));
    let Some((route, path_text)) = matches.next() else {
        let status = krita_net::http::StatusCode::NOT_FOUND;
        return Err(RestError::with_status(status, "unknown path; /v1/openapi.json lists all endpoints"));
    };
    let of_method = |wanted: &str| route.operations.iter().find(|operation| operation.method == wanted);
    // HEAD uses the handler of GET, and `serve` drops the body.
    let operation = of_method(method).or_else(|| of_method("GET").filter(|_| method == "HEAD"));
    operation
        .map(|operation| Matched { operation, path_text })
        .ok_or_else(|| RestError::method(&route.allow()))
}

/// Returns the first operation in the route table that has this endpoint.
#[cfg(test)]
pub(crate) fn operation_of(endpoint: Endpoint) -> &'static Operation {
    let mut operations = routes().flat_map(|route| route.operations);
    operations.find(|operation| operation.endpoint == endpoint).expect("every endpoint has a route")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_and_method_select_the_matching_operation() {
        let found =
            |path, method| find(path, method).map(|matched| (matched.operation.id, matched.path_text));
        assert_eq!(found("/v1/kv/a%2Fb/c", "PUT").unwrap(), ("putKey", "a%2Fb/c"));
        assert_eq!(found("/v1/kv/", "GET").unwrap(), ("getKey", ""));
        assert_eq!(found("/v1/kv/k", "HEAD").unwrap(), ("headKey", "k"));
        assert_eq!(found("/v1/scan", "HEAD").unwrap(), ("scan", ""));
        assert_eq!(found("/v1/nodes/node%203/drain", "POST").unwrap(), ("drainNode", "node%203"));
        assert_eq!(found("/v1/jobs/7", "DELETE").unwrap(), ("cancelJob", "7"));
        for (path, method, status, allow) in [
            ("/", "GET", 404, None),
            ("/v1/kv", "GET", 404, None),
            ("/v1/scan/", "GET", 404, None),
            ("/V1/scan", "GET", 404, None),
            ("/v1/nodes//drain", "POST", 404, None),
            ("/v1/nodes/a/b/drain", "POST", 404, None),
            ("/v1/jobs/", "GET", 404, None),
            ("/v1/scan", "POST", 405, Some("GET, HEAD")),
            ("/v1/kv/k", "POST", 405, Some("GET, HEAD, PUT, PATCH, DELETE")),
            ("/v1/batch", "get", 405, Some("POST")),
        ] {
            let response = find(path, method).unwrap_err().response();
            assert_eq!(response.status().as_u16(), status, "{method} {path}");
            let header = response.headers().get("allow").map(|value| value.to_str().unwrap());
            assert_eq!(header, allow, "{method} {path}");
        }
    }
}
