//! The gRPC front end: `krita.v1.Krita`, health checking and reflection, over HTTP/2. Every core serves it.
//!
//! Most methods use the messages of the native protocol, so `data` only decodes their requests. Batches and scans
//! across shards have their own messages, which `batches` and `scanning` execute.
//! `framing` handles the message prefix and the headers, and `status` encodes errors.
//!
//! Requests may be compressed with gzip, which some clients do by default. Responses are never compressed. This module
//! only translates the protocol, and contains no database logic.

mod counters;
mod cursor;
mod data;
mod framing;
mod health;
mod indexes;
mod queues;
mod reflection;
mod snapshots;
mod status;
mod watch;

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

use krita_net::http::{
    HeaderMap, HeaderValue, IncomingBody, MemoryOwner, Method, OutgoingBody, Request, Response, StatusCode,
    Uri, Version, header,
};
use krita_node_failure::Failure;
use krita_node_limits::rates::Rejection;
use krita_node_request::access::{Caller, Origin};
use krita_node_security::audit::AuditEvent;
use krita_node_service::gateway::Gateway;
use krita_node_service::throttle::Unread;
use krita_proto::frame::BODY_BYTES_MAX;
use krita_proto::v1;
use krita_runtime::{Instant, timeout};

use self::data::decode;
use self::framing::Encoding;
use self::status::Status;
use crate::connection_gate::too_many_connections;
use crate::headers::{self, DEADLINE_HEADER};
use crate::http_auth::{Authenticator, origin};
use crate::routing::Routing;

/// The name of Krita's own service.
const KRITA_SERVICE: &str = "krita.v1.Krita";

/// The content type that identifies a gRPC request.
pub(crate) const CONTENT_TYPE: &str = "application/grpc";

/// The maximum time that is subtracted from a call's deadline, so that the response reaches the client in time.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(50);

/// The body of a call, until its handler takes it. Dropping an unread body would reset its stream, which counts toward
/// the core's limit on resets.
type RequestBody = Option<IncomingBody>;

/// What a handler returns.
type GrpcResult = Result<Response<OutgoingBody>, Status>;

/// The context of one call: everything except its messages.
struct Call {
    gateway: Rc<Gateway>,
    authenticator: Rc<Authenticator>,
    headers: HeaderMap,
    uri: Uri,
    origin: Origin,
    memory_owner: MemoryOwner,
    /// The client, once it is authenticated.
    caller: OnceCell<Caller>,
    encoding: Encoding,
    /// When the caller stops waiting.
    deadline: Option<Instant>,
    routing: Option<Routing>,
    /// The client's version floor. It is taken once the client is authenticated, and only then is it answered.
    floor: Option<Rc<Cell<Option<u64>>>>,
}

impl Call {
    /// Authenticates the client, and attaches its span and its idempotency key.
    async fn admit(&self) -> Result<Caller, Status> {
        if self.origin.is_surplus {
            return Err(too_many_connections().into());
        }
        let admitted =
            self.authenticator.authenticate(&self.headers, self.origin).await.inspect_err(|failure| {
                let (token, event) = (headers::token(&self.headers), || AuditEvent::new(self.uri.path(), ""));
                self.gateway.chain().record_rejected_token(
                    token.unwrap_or_default(),
                    self.origin,
                    event,
                    failure,
                );
            });
        let mut caller = admitted?.at(self.origin);
        if let Some(routing) = &self.routing {
            routing.attach_to(&mut caller);
        }
        if let Some(floor) = self.floor.as_deref().and_then(Cell::take) {
            self.gateway.floors().admit(floor).await;
        }
        let method = || self.uri.path().trim_start_matches('/').to_owned().into();
        self.authenticator.begin_span(&mut caller, &self.headers, "grpc", method);
        self.memory_owner.set(caller.memory_owner());
        self.caller.get_or_init(|| caller.clone());
        Ok(headers::attach_key(&self.gateway, caller, &self.headers)?)
    }

    /// Admits the client, and then reads and decodes the call's only message.
    async fn receive<M: prost::Message + Default>(
        &self,
        body: &mut RequestBody,
    ) -> Result<(Caller, M), Status> {
        let caller = self.admit().await?;
        Ok((caller, framing::decode_request(self, body, BODY_BYTES_MAX).await?))
    }

    /// Runs `work`, and drops it at the call's deadline.
    async fn until_deadline<T>(&self, work: impl Future<Output = T>) -> Result<T, Failure> {
        match self.left() {
            Some(left) => timeout(self.gateway.runtime(), left, work).await.map_err(|_| Failure::deadline()),
            None => Ok(work.await),
        }
    }

    /// Applies the token's rate to a message of which only the size is known.
    fn admit_unread(&self, bytes: usize) -> Result<(), Box<Rejection>> {
        let Some(caller) = self.caller.get() else { return Ok(()) };
        let content = match self.uri.path() {
            "/krita.v1.Krita/Batch" | "/krita.v1.Krita/UpdateJobs" => Unread::MaybeEssential,
            _ => Unread::Ordinary,
        };
        self.gateway.chain().admit_unread(caller, content, bytes)
    }

    /// The time until the deadline, minus a margin for the response to arrive. Without the margin, the client's library
    /// would cancel the call first, and the client would not learn the outcome of a write.
    fn left(&self) -> Option<Duration> {
        let left = self.deadline?.since(self.gateway.runtime().now());
        Some(left - (left / 10).min(RESPONSE_MARGIN_MAX))
    }
}

/// Whether a request is gRPC, by its content type.
pub(crate) fn is_grpc(content_type: Option<&HeaderValue>) -> bool {
    let Some(rest) = content_type.and_then(|value| value.as_bytes().strip_prefix(CONTENT_TYPE.as_bytes()))
    else {
        return false;
    };
    matches!(rest.first(), None | Some(b'+' | b';'))
}

/// Whether the method at this path is a long poll, which waits for a change.
pub(crate) fn is_long_poll(path: &str) -> bool {
    matches!(
        path,
        "/krita.v1.Krita/Wait"
            | "/krita.v1.Krita/Acquire"
            | "/krita.v1.Krita/ReceiveJobs"
            | "/krita.v1.Krita/Watch"
            | "/grpc.health.v1.Health/Watch"
    )
}

/// Whether the method at this path asks for new work. Health checks, renewals, settles and acks do not.
pub(crate) fn is_new_work(path: &str) -> bool {
    let method = path.strip_prefix("/krita.v1.Krita/");
    method.is_some_and(|it| !matches!(it, "Renew" | "Settle" | "UpdateJobs" | "Status" | "NodeStatus"))
}

/// The response to a call that has failed.
pub(crate) fn refused(failure: Failure) -> Response<OutgoingBody> {
    Status::from(failure).trailers_only()
}

/// Serves one gRPC request.
pub(crate) async fn serve(
    authenticator: &Rc<Authenticator>,
    request: Request<IncomingBody>,
) -> Response<OutgoingBody> {
    let gateway = &authenticator.gateway;
    let (head, body) = request.into_parts();
    // A client that does not use POST over HTTP/2 cannot read a gRPC status, so it gets an HTTP status.
    if head.version != Version::HTTP_2 {
        return plain(StatusCode::HTTP_VERSION_NOT_SUPPORTED);
    }
    if head.method != Method::POST {
        let mut response = plain(StatusCode::METHOD_NOT_ALLOWED);
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
        return response;
    }
    let (mut floor, wants_time) = (None, head.headers.contains_key(DEADLINE_HEADER));
    let (origin, memory_owner, mut body) = (origin(&body), body.memory_owner(), Some(body));
    let outcome = async {
        framing::require_protobuf(&head.headers)?;
        let encoding = Encoding::of(&head.headers)?;
        let left = headers::time_left(gateway, &head.headers)?;
        let timeout = framing::timeout(&head.headers)?.into_iter().chain(left).min();
        let deadline = timeout.map(|timeout| gateway.runtime().now() + timeout);
        let routing = Routing::requested(&head.headers)?;
        floor = headers::version_floor(&head.headers)?.map(|floor| Rc::new(Cell::new(Some(floor))));
        let call = Call {
            gateway: gateway.clone(),
            authenticator: authenticator.clone(),
            headers: head.headers,
            uri: head.uri,
            origin,
            memory_owner,
            caller: OnceCell::new(),
            encoding,
            deadline,
            routing: routing.clone(),
            floor: floor.clone(),
        };
        let mut response = dispatch(call, &mut body).await?;
        if let Some(routing) = routing {
            routing.add_hint(gateway, response.headers_mut());
        }
        Ok(response)
    };
    let mut response = outcome.await.unwrap_or_else(|status: Status| status.trailers_only());
    if let Some(unread) = body {
        unread.discard();
    }
    if floor.is_some_and(|floor| floor.get().is_none()) {
        headers::report_floor(gateway, response.headers_mut());
    }
    if wants_time {
        headers::report_time(gateway, response.headers_mut());
    }
    response
}

async fn dispatch(call: Call, body: &mut RequestBody) -> GrpcResult {
    // The combined future is as large as the largest handler's, and every call copies it, so the large handlers are
    // boxed.
    match call.uri.path() {
        "/krita.v1.Krita/Put" => data::native(&call, decode::<v1::Put>, body).await,
        "/krita.v1.Krita/Get" => data::native(&call, decode::<v1::Get>, body).await,
        "/krita.v1.Krita/Delete" => data::native(&call, decode::<v1::Delete>, body).await,
        "/krita.v1.Krita/Add" => data::add(&call, body).await,
        "/krita.v1.Krita/AddSpread" => Box::pin(counters::add_spread(&call, body)).await,
        "/krita.v1.Krita/GetTotal" => Box::pin(counters::get_total(&call, body)).await,
        "/krita.v1.Krita/MoveTotal" => Box::pin(counters::move_total(&call, body)).await,
        "/krita.v1.Krita/PutExpiring" => data::put_expiring(&call, body).await,
        "/krita.v1.Krita/Touch" => data::touch(&call, body).await,
        "/krita.v1.Krita/Acquire" => data::native(&call, decode::<v1::Acquire>, body).await,
        "/krita.v1.Krita/Renew" => data::renew(&call, body).await,
        "/krita.v1.Krita/Wait" => data::native(&call, decode::<v1::Wait>, body).await,
        "/krita.v1.Krita/ListLocks" => data::native(&call, decode::<v1::ListLocks>, body).await,
        "/krita.v1.Krita/Settle" => Box::pin(data::settle(&call, body)).await,
        "/krita.v1.Krita/Status" => data::status(&call, body).await,
        "/krita.v1.Krita/NodeStatus" => data::native(&call, decode::<v1::NodeStatus>, body).await,
        "/krita.v1.Krita/Batch" => Box::pin(data::batch(&call, body)).await,
        "/krita.v1.Krita/Scan" => Box::pin(data::scan(call, body)).await,
        "/krita.v1.Krita/Query" => Box::pin(data::query(&call, body)).await,
        "/krita.v1.Krita/Aggregate" => Box::pin(data::aggregate(&call, body)).await,
        "/krita.v1.Krita/DeleteRange" => Box::pin(data::delete_range(&call, body)).await,
        "/krita.v1.Krita/Patch" => data::patch(&call, body).await,
        "/krita.v1.Krita/PatchExtended" => data::patch_extended(&call, body).await,
        "/krita.v1.Krita/ListIndexes" => data::native(&call, decode::<v1::ListIndexes>, body).await,
        "/krita.v1.Krita/CreateIndex" => Box::pin(indexes::create(&call, body)).await,
        "/krita.v1.Krita/DropIndex" => Box::pin(indexes::remove(&call, body)).await,
        "/krita.v1.Krita/SendJobs" => Box::pin(queues::send(&call, body)).await,
        "/krita.v1.Krita/ReceiveJobs" => data::native(&call, decode::<v1::ReceiveJobs>, body).await,
        "/krita.v1.Krita/UpdateJobs" => Box::pin(queues::update(&call, body)).await,
        "/krita.v1.Krita/ListQueues" => data::native(&call, decode::<v1::ListQueues>, body).await,
        "/krita.v1.Krita/GetJob" => data::native(&call, decode::<v1::GetJob>, body).await,
        "/krita.v1.Krita/ChangeJob" => Box::pin(queues::change_job(&call, body)).await,
        "/krita.v1.Krita/PeekJobs" => data::native(&call, decode::<v1::PeekJobs>, body).await,
        "/krita.v1.Krita/ChangeQueue" => Box::pin(data::change_queue(&call, body)).await,
        "/krita.v1.Krita/OpenSnapshot" => Box::pin(snapshots::open(&call, body)).await,
        "/krita.v1.Krita/GetSnapshot" => Box::pin(snapshots::get(&call, body)).await,
        "/krita.v1.Krita/QuerySnapshot" => Box::pin(snapshots::query(&call, body)).await,
        "/krita.v1.Krita/CloseSnapshot" => Box::pin(snapshots::close(&call, body)).await,
        "/krita.v1.Krita/Watch" => Box::pin(watch::watch(call, body)).await,
        "/grpc.health.v1.Health/Check" => Box::pin(health::check(&call, body)).await,
        "/grpc.health.v1.Health/Watch" => Box::pin(health::watch(call, body)).await,
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
        | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" => reflection::serve(call, body),
        other => Err(Status::unimplemented(format!("unknown method {other:?}"))),
    }
}

/// A response whose body carries the messages and the status.
fn with_body(body: OutgoingBody) -> Response<OutgoingBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
    response
}

fn plain(status: StatusCode) -> Response<OutgoingBody> {
    let mut response = Response::new(OutgoingBody::empty());
    *response.status_mut() = status;
    response
}
