//! The HTTP front doors of a core: each request goes to gRPC or to REST, is let in by the rules of the native hello,
//! and asks the node by the same messages that native clients send.
//!
//! `admit_http` judges the token and the cluster's name; `ask` sends a message the way of a native frame and waits
//! for its answer. Neither face decodes, routes, reads or writes on its own.

use std::rc::{Rc, Weak};
use std::time::Duration;

use krita_net::http::{
    Extensions, HeaderMap, HeaderValue, HttpConnection, HttpEnd, HttpOptions, HttpPeer, HttpServer,
    HttpService, IncomingBody, OutgoingBody, Request, Response, header,
};
use krita_proto::error::ErrorCode;
use krita_runtime::{Runtime, timeout};

use crate::base::failure::Failure;
use crate::core::Core;
use crate::core::auditing::Origin;
use crate::core::callers::Caller;
use crate::server::{grpc, rest};

/// The header (or gRPC metadata) that carries a token without `authorization: Bearer`.
pub(crate) const TOKEN_HEADER: &str = "token";

/// The header (or gRPC metadata) by which a caller may name the cluster that it means.
pub(crate) const CLUSTER_HEADER: &str = "krita-cluster";

/// How long an ending core waits for the last HTTP connections.
const DOORS_CLOSED_WITHIN: Duration = Duration::from_secs(2);

/// One core's answers to HTTP.
pub(crate) struct Doors<R: Runtime> {
    /// The core holds its doors, so they do not hold the core.
    core: Weak<Core<R>>,
}

impl<R: Runtime> HttpService for Doors<R> {
    fn call(&self, request: Request<IncomingBody>) -> impl Future<Output = Response<OutgoingBody>> + 'static {
        let core = self.core.upgrade();
        async move {
            let Some(core) = core else { return rest::refused(Failure::not_ready("the node is stopping")) };
            match grpc::is_grpc(request.headers().get(header::CONTENT_TYPE)) {
                true => grpc::serve(core, request).await,
                false => rest::serve(core, request).await,
            }
        }
    }

    fn overloaded(&self, content_type: Option<&HeaderValue>, is_done: bool) -> Response<OutgoingBody> {
        let reason = "cannot send the response: the node's memory for responses in flight is full";
        let failure = match is_done {
            true => Failure::unknown_outcome(reason),
            false => Failure::overloaded(reason),
        };
        if grpc::is_grpc(content_type) { grpc::refused(failure) } else { rest::refused(failure) }
    }
}

impl<R: Runtime> Core<R> {
    /// Makes what serves this core's HTTP connections.
    pub(crate) fn open_doors(self: &Rc<Self>) {
        let doors = Doors { core: Rc::downgrade(self) };
        let server =
            HttpServer::new(self.runtime.clone(), doors, HttpOptions::default(), self.memory.clone());
        // A core starts once.
        let _ = self.http.set(server);
    }

    /// Serves a connection that speaks HTTP to its end.
    pub(crate) async fn serve_http(&self, connection: HttpConnection<R>) {
        let Some(server) = self.http.get() else { return };
        match server.serve(connection).await {
            Ok(()) => {}
            Err(end @ (HttpEnd::Protocol(_) | HttpEnd::Idle | HttpEnd::Closing)) => {
                tracing::debug!(%end, "HTTP connection ended");
            }
            Err(end) => tracing::info!(%end, "HTTP connection ended"),
        }
    }

    /// Tells HTTP clients that the node stops: what is under way is answered, nothing new is begun.
    pub(crate) fn begin_closing_doors(&self) {
        if let Some(server) = self.http.get() {
            server.close();
        }
    }

    /// Completes when no HTTP connection is left, or none should be waited for any longer.
    pub(crate) async fn doors_closed(&self) {
        if let Some(server) = self.http.get() {
            // Connections end themselves in time; this is for those whose tasks do not get to it.
            let _ = timeout(&self.runtime, DOORS_CLOSED_WITHIN, server.closed()).await;
        }
    }

    /// Whether a caller may come in, by the same rules as the native hello: `authorization: Bearer <token>` or
    /// `token: <token>`, and, if it is given, `krita-cluster: <name>`.
    pub(crate) async fn admit_http(&self, headers: &HeaderMap, origin: Origin) -> Result<Caller, Failure> {
        let ours = &self.node.config().cluster_name;
        if let Some(theirs) = headers.get(CLUSTER_HEADER)
            && theirs.as_bytes() != ours.as_bytes()
        {
            let theirs = String::from_utf8_lossy(theirs.as_bytes());
            let message = format!("this is cluster {ours:?}, not {theirs:?}");
            return Err(Failure::new(ErrorCode::WrongCluster, message));
        }
        self.admit_guest(token(headers).unwrap_or_default(), origin.address).await
    }
}

/// Where a caller over HTTP comes from.
pub(crate) fn origin(extensions: &Extensions) -> Origin {
    let peer = extensions.get::<HttpPeer>();
    Origin {
        address: peer.and_then(|peer| peer.address),
        door: "http",
        is_surplus: peer.is_some_and(|peer| peer.is_surplus),
    }
}

fn token(headers: &HeaderMap) -> Option<&str> {
    let bearer = headers.get(header::AUTHORIZATION).and_then(|value| {
        let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
    });
    bearer.or_else(|| headers.get(TOKEN_HEADER)?.to_str().ok())
}
