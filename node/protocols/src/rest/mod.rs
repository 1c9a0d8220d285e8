//! The REST front end: `/v1/...` and the health probes. Every core serves it.
//!
//! A request is matched against `route_table` and authenticated, and its query is validated against the same
//! table. A handler then translates it into the message that a native client would send (`Gateway::execute`). Limits,
//! routing, conditions and deduplication are therefore the same for all protocols. The modules here only translate:
//!
//! - `query`, `durations`, `conditions`: parse the URL and the headers. `bodies`: the JSON types.
//! - `unused`: rejects requests that would be partly ignored.
//! - `kv`, `counters`, `documents`, `batch`, `scan`, `ranges`, `snapshots`, `indexes`, `watch`, `locks`: data.
//! - `access`: roles and tokens. `cors`: which web pages may call.
//! - `management`, `changes`, `dry_run`, `health`, `metrics`, `monitoring`: the cluster.
//! - `console`: the files of the admin console, which are not in the table.
//! - `response`, `error`: build the responses. `openapi`: generates the OpenAPI document from the table.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::http::{
    HeaderMap, HeaderValue, IncomingBody, Method, OutgoingBody, Request, Response, StatusCode, Uri, Version,
    header,
};
use krita_node_failure::Failure;
use krita_node_metadata::Rights;
use krita_node_request::access::{Caller, Origin};
use krita_node_security::audit::AuditEvent;
use krita_node_service::gateway::Gateway;
use krita_node_service::handles::Handles;
use krita_node_service::throttle::Unread;
use krita_proto::error::ErrorCode;
use krita_proto::frame::BODY_BYTES_MAX;

use self::console::Console;
use self::cors::Cors;
use self::error::RestError;
use self::query::{Plus, Query, decimal, percent_decode};
use self::route_table::Matched;
use self::routes::{Access, Class, Operation};
use crate::connection_gate::too_many_connections;
use crate::headers::{
    DEADLINE_HEADER, TOKEN_HEADER, attach_key, report_floor, report_time, time_left, token, version_floor,
};
use crate::http_auth::{Authenticator, origin};
use crate::routing::Routing;

mod access;
mod access_routes;
#[cfg(test)]
mod anchor_tests;
mod batch;
mod bodies;
mod changes;
mod compaction;
mod conditions;
mod console;
mod contention_routes;
pub(super) mod cors;
mod counters;
mod documents;
mod dry_run;
mod durations;
mod error;
mod expiry_routes;
mod feeds;
mod health;
mod indexes;
mod kv;
mod kv_routes;
mod leases;
mod locks;
mod management;
mod management_routes;
mod metrics;
mod monitoring;
mod monitoring_routes;
mod openapi;
mod query;
#[cfg(test)]
mod query_tests;
mod queue_routes;
mod queues;
mod quotas;
mod range_routes;
mod ranges;
mod response;
mod route_table;
mod routes;
mod scan;
mod snapshots;
mod unused;
mod watch;
mod watch_routes;

/// What a handler returns.
type RestResult = Result<Response<OutgoingBody>, RestError>;

/// The body of a request, until a handler takes it.
type RequestBody = Option<IncomingBody>;

/// What the REST requests of one core share.
pub(crate) struct Rest {
    pub(crate) authenticator: Rc<Authenticator>,
    pub(crate) cors: Cors,
    console: Console,
}

impl Rest {
    pub(crate) fn new(handles: &Handles<'_>, authenticator: Rc<Authenticator>) -> Self {
        let console = Console::new(handles.node.input().build.console, handles.running.clone());
        Self { authenticator, cors: Cors::new(handles.running.clone()), console }
    }
}

/// An authenticated request with a well-formed query.
pub(crate) struct Call<'a> {
    gateway: &'a Rc<Gateway>,
    pub(crate) headers: &'a HeaderMap,
    pub query: Query,
    /// The part of the path that matches the route's `{parameter}`, still percent-encoded.
    path_text: &'a str,
    pub caller: Caller,
    /// The caller has the monitor permission.
    pub(crate) may_monitor: bool,
    /// How long the client waited for the response when the request arrived, if it has stated a deadline.
    limit: Option<Duration>,
}

impl Call<'_> {
    /// Decodes the key in the URL path.
    pub(crate) fn key(&self) -> Result<Bytes, RestError> {
        let bytes = percent_decode(self.path_text, Plus::IsItself)?;
        self.query.key_encoding()?.decode(bytes, "the key")
    }

    /// The response to a failed write of the key in the path.
    pub(crate) fn key_error(&self, failure: Failure) -> RestError {
        RestError::naming_key(failure, |_| self.key().ok())
    }

    /// Returns the name that matches the route's `{parameter}`, such as a role or node name.
    pub(crate) fn named(&self) -> Result<String, RestError> {
        let bytes = percent_decode(self.path_text, Plus::IsItself)?;
        String::from_utf8(bytes).map_err(|_| RestError::invalid("the name in the path must be UTF-8"))
    }

    /// Returns the number that matches the route's `{parameter}`, such as a shard or job number.
    pub(crate) fn number(&self) -> Result<u32, RestError> {
        let named = self.named()?;
        decimal(&named)
            .ok_or_else(|| RestError::invalid(format!("expected a number in the path, not {named:?}")))
    }
}

/// An unused HTTP/1 body of up to this size is read and discarded. Otherwise the connection would close while the
/// client is still writing, and the client would lose the response.
const DRAINED_BYTES_MAX: u64 = BODY_BYTES_MAX as u64;

/// The maximum size of an unused body that is drained for a client without a valid token, instead of
/// [`DRAINED_BYTES_MAX`].
const DRAINED_UNAUTHENTICATED_BYTES_MAX: u64 = 64 * 1024;

/// Serves one request that is not gRPC.
pub(crate) async fn serve(rest: &Rest, request: Request<IncomingBody>) -> Response<OutgoingBody> {
    let gateway = &rest.authenticator.gateway;
    let (head, body) = request.into_parts();
    let origin = origin(&body);
    let mut body = Some(body);
    let page = rest.cors.page(&head.uri, &head.headers);
    let request = RequestHead { method: &head.method, uri: &head.uri, headers: &head.headers, origin, page };
    let (mut routing, mut floor) = (None, None);
    let mut response = match handle(rest, request, &mut body, &mut routing, &mut floor).await {
        Ok(response) => response,
        Err(error) => watch::reconnect_later(request, &error).unwrap_or_else(|| error.response()),
    };
    if let Some(routing) = routing {
        routing.add_hint(gateway, response.headers_mut());
    }
    if floor.is_some() {
        report_floor(gateway, response.headers_mut());
    }
    if head.headers.contains_key(DEADLINE_HEADER) {
        report_time(gateway, response.headers_mut());
    }
    rest.cors.add_headers(page, response.headers_mut());
    if head.method == Method::HEAD {
        // The response to HEAD must have no body, and the HTTP/2 server does not remove it by itself.
        *response.body_mut() = OutgoingBody::empty();
    }
    let is_read = match body {
        Some(body) if head.version == Version::HTTP_2 => {
            body.discard();
            true
        }
        Some(body) => {
            let is_unauthenticated = response.status() == StatusCode::UNAUTHORIZED;
            let bytes_max =
                if is_unauthenticated { DRAINED_UNAUTHENTICATED_BYTES_MAX } else { DRAINED_BYTES_MAX };
            drain(body, &head.headers, bytes_max).await
        }
        None => !matches!(response.status(), StatusCode::PAYLOAD_TOO_LARGE | StatusCode::REQUEST_TIMEOUT),
    };
    // A load balancer may lead the client's next connection to the right cluster.
    let is_misdirected = response.status() == StatusCode::MISDIRECTED_REQUEST;
    if (!is_read || is_misdirected) && head.version < Version::HTTP_2 {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Reads and discards the rest of a body, unless its length is unknown or above `bytes_max`, or the client is waiting
/// for `100 Continue`. Returns whether the body was read to its end.
async fn drain(mut body: IncomingBody, headers: &HeaderMap, bytes_max: u64) -> bool {
    if body.is_end() {
        return true;
    }
    let is_small = body.announced_length().is_some_and(|length| length <= bytes_max);
    if !is_small || headers.contains_key(header::EXPECT) {
        return false;
    }
    loop {
        match body.chunk().await {
            Ok(Some(_)) => {}
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// Whether the route is a long poll, which waits for a change.
pub(crate) fn is_long_poll(method: &Method, path: &str) -> bool {
    path == "/v1/watch"
        || path.starts_with("/v1/wait/")
        || (path.starts_with("/v1/leases/") && method == Method::POST)
        || (path.starts_with("/v1/queues/") && path.ends_with("/receive") && method == Method::POST)
}

/// Whether the route asks for new work on data. Probes, administration, renewals, acks and releases do not.
pub(crate) fn is_new_work(method: &Method, path: &str) -> bool {
    let found = route_table::find(path, method.as_str());
    found.is_ok_and(|found| matches!(found.operation.class, Class::NewWork | Class::Batch))
}

/// The response to a request that is rejected before it is routed.
pub(crate) fn refused(failure: Failure) -> Response<OutgoingBody> {
    RestError::from(failure).response()
}

/// The head of a request.
#[derive(Clone, Copy)]
struct RequestHead<'a> {
    method: &'a Method,
    uri: &'a Uri,
    headers: &'a HeaderMap,
    origin: Origin,
    page: cors::Page<'a>,
}

impl RequestHead<'_> {
    /// Returns the event for the audit log. It omits the URL's query string, in which a client may have put a token.
    fn event(&self) -> AuditEvent {
        AuditEvent::new(format!("{} {}", self.method, self.uri.path()), "")
    }
}

/// Sets `routing` if the request asks for a hint, and `floor` if it has one. An error response answers them too.
async fn handle(
    rest: &Rest,
    request: RequestHead<'_>,
    body: &mut RequestBody,
    routing: &mut Option<Routing>,
    floor: &mut Option<u64>,
) -> RestResult {
    let RequestHead { method, uri, headers, origin, page } = request;
    let (authenticator, gateway) = (&rest.authenticator, &rest.authenticator.gateway);
    let chain = gateway.chain();
    let deny_origin = |failure: Failure| {
        chain.record_denial(&Caller::Anonymous.at(origin), || request.event(), &failure);
        RestError::origin(failure)
    };
    authenticator.check_host(uri, headers, origin).map_err(deny_origin)?;
    if let Some(path) = console::file_path(uri.path()) {
        return match origin.is_surplus {
            true => Err(too_many_connections().into()),
            false => rest.console.serve(method, path, headers),
        };
    }
    if cors::is_preflight(method, headers) {
        page.authorize(method).map_err(deny_origin)?;
        return Ok(cors::preflight_response(headers));
    }
    let Matched { operation, path_text } = route_table::find(uri.path(), method.as_str())?;
    // Open routes, such as health probes, are served even beyond the connection limit.
    if origin.is_surplus && operation.access != Access::Open {
        return Err(too_many_connections().into());
    }
    page.authorize(method).map_err(deny_origin)?;
    let admitted = admit(authenticator, operation, headers, origin).await.inspect_err(|failure| {
        chain.record_rejected_token(token(headers).unwrap_or_default(), origin, || request.event(), failure);
    });
    let mut caller = admitted?.at(origin);
    // A client without a token must not be able to create spans, or to exchange floors.
    if operation.access != Access::Open {
        authenticator.begin_span(&mut caller, headers, "rest", || operation.id.into());
        *floor = version_floor(headers)?;
    }
    if let Some(floor) = *floor {
        gateway.floors().admit(floor).await;
    }
    let limit = time_left(gateway, headers)?;
    *routing = Routing::requested(headers)?;
    if let Some(routing) = routing {
        routing.attach_to(&mut caller);
    }
    if let Some(body) = body {
        body.memory_owner().set(caller.memory_owner());
        let bytes = body.announced_length().unwrap_or(0).min(DRAINED_BYTES_MAX) as usize;
        let content = match operation.class {
            Class::Batch | Class::Completion => Unread::MaybeEssential,
            Class::NewWork | Class::RangeDelete | Class::MetadataChange | Class::Other => Unread::Ordinary,
        };
        if let Err(rejection) = chain.admit_unread(&caller, content, bytes) {
            return Err(Box::pin(chain.delay(rejection)).await.into());
        }
    }
    if operation.access == Access::Monitor {
        chain.authorize_monitor(&caller, || request.event())?;
    }
    let may_monitor = chain.may_everywhere(&caller, Rights::MONITOR);
    if !operation.body.is_empty() {
        conditions::require_no_coding(headers)?;
    }
    let query = Query::parse(uri.query(), operation)?;
    unused::reject_headers(headers, operation)?;
    unused::reject_body(body, operation).await?;
    let caller = match operation.has_header(routes::IDEMPOTENCY_KEY.name) {
        true => attach_key(gateway, caller, headers)?,
        false => caller,
    };
    let call = Call { gateway, headers, query, path_text, caller, may_monitor, limit };
    match (operation.handler)(&call, body).await {
        Err(error) if operation.method == "DELETE" && operation.class == Class::MetadataChange => {
            Box::pin(changes::recall_removal(&call, error)).await
        }
        result => result,
    }
}

/// Authenticates the client. An open route accepts a request without a token. An invalid token is an error on every
/// route, so that a misconfigured probe reports an authentication error instead of an unhealthy node.
async fn admit(
    authenticator: &Authenticator,
    operation: &Operation,
    headers: &HeaderMap,
    origin: Origin,
) -> Result<Caller, Failure> {
    let failure = match authenticator.authenticate(headers, origin).await {
        Ok(caller) => return Ok(caller),
        Err(failure) => failure,
    };
    let has_token = headers.contains_key(header::AUTHORIZATION) || headers.contains_key(TOKEN_HEADER);
    let is_unauthenticated = failure.code == ErrorCode::Unauthenticated && !has_token;
    match operation.access == Access::Open && is_unauthenticated {
        true => Ok(Caller::Anonymous),
        false => Err(failure),
    }
}
