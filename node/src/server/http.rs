//! The HTTP front end of one core: serves HTTP connections, and passes each request to gRPC or REST by content type.

use std::rc::Rc;
use std::time::Duration;

use krita_net::http::{
    HeaderValue, HttpConnection, HttpEnd, HttpOptions, HttpServer, HttpService, IncomingBody, OutgoingBody,
    Request, Response, header,
};
use krita_runtime::{Runtime, timeout};

use crate::access::Origin;
use crate::base::failure::Failure;
use crate::server::gateway::Gateway;
use crate::server::{grpc, rest};

/// How long a core that shuts down waits for its last HTTP connections.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(2);

/// The HTTP connections of one core.
pub(crate) struct HttpFrontEnd<R: Runtime> {
    runtime: R,
    server: Rc<HttpServer<R, Service<R>>>,
}

impl<R: Runtime> HttpFrontEnd<R> {
    pub(super) fn new(gateway: Gateway<R>) -> Self {
        let (runtime, memory) = (gateway.runtime().clone(), gateway.memory().clone());
        let server =
            HttpServer::new(runtime.clone(), Service(Rc::new(gateway)), HttpOptions::default(), memory);
        Self { runtime, server }
    }

    /// Serves a connection until it ends.
    pub(super) async fn serve(&self, connection: HttpConnection<R>) {
        match self.server.serve(connection).await {
            Ok(()) => {}
            Err(end @ (HttpEnd::Protocol(_) | HttpEnd::Idle | HttpEnd::Closing)) => {
                tracing::debug!(%end, "HTTP connection ended");
            }
            Err(end) => tracing::info!(%end, "HTTP connection ended"),
        }
    }

    /// Starts a graceful shutdown: requests in progress complete, and no new ones start.
    pub(crate) fn close(&self) {
        self.server.close();
    }

    /// Completes when no connection is left, or after a time limit.
    pub(crate) async fn closed(&self) {
        // Connections close themselves in time; the limit is for tasks that do not get to run.
        let _ = timeout(&self.runtime, CLOSE_WAIT_MAX, self.server.closed()).await;
    }
}

/// The origin of an HTTP request.
pub(super) fn origin(body: &IncomingBody) -> Origin {
    let peer = body.peer();
    Origin { address: peer.address, front_end: "http", is_surplus: peer.is_surplus }
}

struct Service<R: Runtime>(Rc<Gateway<R>>);

impl<R: Runtime> HttpService for Service<R> {
    fn call(&self, request: Request<IncomingBody>) -> impl Future<Output = Response<OutgoingBody>> + 'static {
        let gateway = self.0.clone();
        async move {
            match grpc::is_grpc(request.headers().get(header::CONTENT_TYPE)) {
                true => grpc::serve(gateway, request).await,
                false => rest::serve(gateway, request).await,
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

#[cfg(test)]
mod tests {
    use krita_proto::frame::FrameKind;
    use krita_proto::v1;

    use crate::base::failure::Failure;
    use crate::server::testing::{ADMIN_TOKEN, READER_TOKEN, run};

    #[test]
    fn rest_get_returns_the_value_from_the_backend() {
        run("", async |server| {
            let reply = v1::GetReply { value: "blue".into(), version: 7, found: true, ..Default::default() };
            server.backend.respond(&reply);
            let response = server.http("GET /v1/kv/shop/1", READER_TOKEN).await;
            assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("blue"), "{response}");
            assert_eq!(server.backend.executed(), [FrameKind::Get]);
        });
    }

    #[test]
    fn denied_rest_request_is_audited_and_not_executed() {
        run("", async |server| {
            let response = server.http("DELETE /v1/kv/shop/1", READER_TOKEN).await;
            assert!(response.starts_with("HTTP/1.1 403"), "{response}");
            assert_eq!(server.backend.executed(), []);
            assert_eq!(server.records.take(), ["token:reader http delete PERMISSION_DENIED"]);
        });
    }

    #[test]
    fn browser_may_write_only_from_the_nodes_own_origin() {
        run("", async |server| {
            server.backend.respond(&v1::WriteReply::default());
            for (origin, status) in [("https://node1:1", 403), ("null", 403), ("https://node1", 200)] {
                let headers = format!("token: {ADMIN_TOKEN}\r\norigin: {origin}\r\n");
                let response = server.http_with_headers("DELETE /v1/kv/shop/1", &headers).await;
                assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{origin}: {response}");
            }
        });
    }

    #[test]
    fn rest_request_is_retried_through_an_election() {
        run("", async |server| {
            server.backend.respond(&Failure::unavailable("no leader").to_wire());
            server.backend.respond(&v1::WriteReply::default());
            let response = server.http("DELETE /v1/kv/shop/1", ADMIN_TOKEN).await;
            assert!(response.starts_with("HTTP/1.1 2"), "{response}");
            assert_eq!(server.backend.executed(), [FrameKind::Delete; 2]);
            assert_eq!(server.records.take(), ["admin http delete OK"]);
        });
    }
}
