//! The HTTP server of `kritactl ui`: it checks each connection and request, and forwards the request to a node.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use kritaclient::ErrorCode;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use super::guard::Guard;
use super::upstream::{Upstream, UpstreamError};

/// The most concurrent connections. Further ones wait to be accepted. A browser opens six.
const CONNECTIONS_MAX: usize = 256;

/// The pause after a connection could not be accepted, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long another user's connection may stay open to receive its error.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's response, which is streamed, or the proxy's own.
type Body = Either<Incoming, Full<Bytes>>;

/// Serves connections forever.
pub(super) async fn serve(listener: TcpListener, guard: Guard, upstream: Upstream) {
    let (upstream, slots) = (Arc::new(upstream), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
    loop {
        let slot = slots.clone().acquire_owned().await.expect("the semaphore is never closed");
        let Ok((stream, peer)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let upstream = upstream.clone();
        tokio::spawn(async move {
            serve_connection(stream, peer, guard, &upstream).await;
            drop(slot);
        });
    }
}

/// Serves one connection. Errors are ignored, because they affect only that connection's client.
async fn serve_connection(stream: TcpStream, peer: SocketAddr, guard: Guard, upstream: &Upstream) {
    // Disable Nagle's algorithm, so that small events are sent at once.
    let _ = stream.set_nodelay(true);
    let (mut server, stream) = (http1::Builder::new(), TokioIo::new(stream));
    server.timer(TokioTimer::new());
    if tokio::task::spawn_blocking(move || guard.is_own_connection(peer)).await.unwrap_or(false) {
        let service =
            service_fn(|request| async { Ok::<_, Infallible>(respond(guard, upstream, request).await) });
        let _ = server.serve_connection(stream, service).await;
    } else {
        let reason = "only the user who started kritactl ui may use it, and /proc/net/tcp must be readable";
        let service = service_fn(|_| async { Ok::<_, Infallible>(forbidden(reason)) });
        let rejection = server.keep_alive(false).serve_connection(stream, service);
        let _ = tokio::time::timeout(REJECTION_TIMEOUT, rejection).await;
    }
}

async fn respond(guard: Guard, upstream: &Upstream, request: Request<Incoming>) -> Response<Body> {
    if let Err(reason) = guard.check_request(request.headers()) {
        return forbidden(reason);
    }
    let mut response = match upstream.forward(request).await {
        Ok(response) => response.map(Either::Left),
        // 502 distinguishes this from a node that has no quorum.
        Err(UpstreamError::NotExecuted(reason)) => {
            error(StatusCode::BAD_GATEWAY, ErrorCode::Unavailable, &reason)
        }
        Err(UpstreamError::Interrupted(reason)) => {
            let code = ErrorCode::UnknownOutcome;
            error(StatusCode::from_u16(code.row().http).expect("the table has valid statuses"), code, &reason)
        }
    };
    // This header protects browsers that do not send Sec-Fetch-Site.
    response.headers_mut().insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    response
}

fn forbidden(reason: &str) -> Response<Body> {
    error(StatusCode::FORBIDDEN, ErrorCode::PermissionDenied, reason)
}

/// An error in the format of the REST API.
fn error(status: StatusCode, code: ErrorCode, message: &str) -> Response<Body> {
    let row = code.row();
    let body = json!({ "error": { "code": code as u32, "name": row.name, "message": message, "action": row.advice } });
    let response = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CACHE_CONTROL, "no-store")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    response.body(Either::Right(Full::from(format!("{body}\n")))).expect("the headers are valid")
}
