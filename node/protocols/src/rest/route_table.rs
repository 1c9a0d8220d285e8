//! The route table: every path, method, parameter and response of the REST API. Dispatch, query validation and the
//! OpenAPI document all use this table, so they cannot disagree.

use std::future::ready;

use super::bodies::batch::{BatchBody, BatchResults};
use super::bodies::document::Document;
use super::bodies::health::Health;
use super::bodies::kv::Settled;
use super::error::RestError;
use super::kv_routes::{DELETE_KEY, GET_KEY, HEAD_KEY, PUT_KEY};
use super::routes::{
    Access, CONSISTENCY, Class, Content, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, KEY_ENCODING, KEY_TEXT_MAX,
    Kind, Location, Operation, Parameter, READ_ERRORS, REQUEST_ID, ResponseSpec, Route, SNAPSHOT, TIMEOUT,
};
use super::{
    access_routes, batch, contention_routes, documents, expiry_routes, feeds, health, indexes, kv,
    management_routes, metrics, monitoring_routes, openapi, queue_routes, quotas, range_routes, snapshots,
    watch_routes,
};

const BATCH_ERRORS: &[u16] =
    &[400, 401, 403, 408, 409, 410, 412, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520];
const SETTLE_ERRORS: &[u16] = &[400, 401, 403, 421, 429, 431, 500, 503, 504, 507, 520];
const VERBOSE: Parameter =
    Parameter::query("verbose", Kind::Flag, "Include the individual checks in the response.");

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

const BATCH: Operation = Operation {
    handler: |call, body| Box::pin(batch::batch(call, body)),
    class: Class::Batch,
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
    handler: |call, _| Box::pin(kv::settle(call)),
    class: Class::Other,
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
    handler: |_, _| Box::pin(ready(Ok(openapi::serve(routes())))),
    class: Class::Other,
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
    handler: |call, _| Box::pin(metrics::metrics(call)),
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
    responses: &[ResponseSpec::of(200, "The metrics.", &[Content::raw("text/plain")])],
    errors: READ_ERRORS,
    ..OPEN_API
};

const OPEN_ERRORS: &[u16] = &[400, 401, 421, 429, 431];

const LIVE: Operation = Operation {
    handler: |call, _| Box::pin(ready(health::live(call))),
    id: "live",
    summary: "Check liveness",
    description: "Checks only this process and needs no quorum. Use it as a liveness probe.",
    parameters: &[VERBOSE],
    responses: &[ResponseSpec::json::<Health<'_>>(200, "The process is alive.")],
    ..OPEN_API
};

/// The responses of a health probe.
const HEALTH_RESPONSES: &[ResponseSpec] =
    &[ResponseSpec::json::<Health<'_>>(200, "Healthy."), ResponseSpec::json::<Health<'_>>(503, "Unhealthy.")];

const READY: Operation = Operation {
    handler: |call, _| Box::pin(health::ready(call)),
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
    handler: |call, _| Box::pin(health::node(call)),
    id: "healthcheck",
    summary: "Check this node's health",
    description: "Checks whether this node is serving, and returns its state.",
    parameters: &[VERBOSE],
    ..READY
};

const HEALTHZ: Operation = Operation {
    handler: |call, _| Box::pin(health::cluster(call)),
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

/// Returns the operation with this ID.
#[cfg(test)]
pub(crate) fn operation_of(id: &str) -> &'static Operation {
    let mut operations = routes().flat_map(|route| route.operations);
    operations.find(|operation| operation.id == id).expect("the route table has the operation")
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
