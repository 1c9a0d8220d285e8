//! The HTTP front end of one core: serves HTTP connections, and passes each request to gRPC or REST by content type.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use krita_net::http::{
    Backlog, Done, HeaderMap, HttpConnection, HttpEnd, HttpOptions, HttpServer, HttpService, IncomingBody,
    Method, OutgoingBody, Request, Response, Uri, header,
};
use krita_node_failure::Failure;
use krita_node_limits::governor::{Governor, Resource};
use krita_node_limits::tenant::Tenant;
use krita_node_service::handles::Handles;
use krita_runtime::{Runtime, timeout};

use crate::headers::DEADLINE_HEADER;
use crate::http_auth::Authenticator;
use crate::rest::Rest;
use crate::rest::cors::Page;
use crate::{grpc, rest};

/// How long a core that shuts down waits for its last HTTP connections.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(2);

/// The HTTP connections of one core.
pub struct HttpFrontEnd {
    runtime: Runtime,
    server: Rc<HttpServer<Service>>,
}

impl HttpFrontEnd {
    pub(super) fn new(handles: &Handles<'_>, authenticator: Rc<Authenticator>) -> Self {
        let (runtime, service) = (handles.runtime.clone(), Service::new(handles, authenticator));
        let server =
            HttpServer::new(runtime.clone(), service, HttpOptions::default(), handles.memory.clone());
        Self { runtime, server }
    }

    /// Serves a connection until it ends. The box keeps REST and gRPC from being compiled in the caller's crate.
    pub(super) fn serve(&self, connection: HttpConnection) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            match self.server.serve(connection).await {
                Ok(()) => {}
                Err(end @ (HttpEnd::Protocol(_) | HttpEnd::Write(_) | HttpEnd::Idle | HttpEnd::Closing)) => {
                    tracing::debug!(%end, "HTTP connection ended");
                }
                Err(end) => tracing::info!(%end, "HTTP connection ended"),
            }
        })
    }

    /// Starts a graceful shutdown: requests in progress complete, and no new ones start.
    pub fn close(&self) {
        self.server.close();
    }

    /// Completes when no connection is left, or after a time limit.
    pub async fn closed(&self) {
        // Connections close by themselves in time. The timeout only covers connection tasks that are never scheduled.
        let _ = timeout(&self.runtime, CLOSE_WAIT_MAX, self.server.closed()).await;
    }
}

struct Service {
    rest: Rc<Rest>,
    governor: Rc<Governor>,
}

impl HttpService for Service {
    fn call(&self, request: Request<IncomingBody>) -> impl Future<Output = Response<OutgoingBody>> + 'static {
        let shared = self.rest.clone();
        async move {
            match grpc::is_grpc(request.headers().get(header::CONTENT_TYPE)) {
                true => grpc::serve(&shared.authenticator, request).await,
                // Box the REST future, which is much larger, so that gRPC calls do not copy it.
                false => Box::pin(rest::serve(&shared, request)).await,
            }
        }
    }

    fn pushes_back(&self, owner: u64, backlog: Backlog) -> bool {
        let governor = &self.governor;
        // The admin token has no owner of its own, like a client without a valid token.
        let is_known = owner != krita_net::memory::NO_OWNER;
        let tenant = if is_known { Tenant::from_wire(owner) } else { Tenant::ADMIN };
        let resource = match backlog {
            _ if governor.is_overloaded_by(tenant) => Resource::Cpu,
            Backlog::Long if is_known => Resource::Connection,
            // A client without a valid token must not be able to raise an alert.
            Backlog::Long => return true,
            Backlog::Short => return false,
        };
        governor.record_pushback(resource, tenant);
        true
    }

    fn is_new_work(&self, request: &Request<IncomingBody>) -> bool {
        let path = request.uri().path();
        grpc::is_new_work(path) || rest::is_new_work(request.method(), path)
    }

    fn client_queues_calls(&self, headers: &HeaderMap) -> bool {
        grpc::is_grpc(headers.get(header::CONTENT_TYPE))
    }

    fn owner_to_delay(&self, request: &Request<IncomingBody>) -> Option<u64> {
        // A client that abandons an attempt at a deadline needs a prompt rejection instead. Krita's clients do, and
        // lower their own limits by it.
        if request.headers().contains_key(DEADLINE_HEADER) {
            return None;
        }
        self.rest.authenticator.memory_owner(request.headers())
    }

    fn is_long_poll(&self, method: &Method, path: &str) -> bool {
        grpc::is_long_poll(path) || rest::is_long_poll(method, path)
    }

    fn too_many_streams(&self, uri: &Uri, headers: &HeaderMap) -> Response<OutgoingBody> {
        let failure = Failure::at_limit(
            "cannot accept the request: the core has too many open HTTP/2 streams; end some, or spread them over \
             more nodes",
        );
        self.refuse(failure, headers, self.rest.cors.page(uri, headers))
    }

    fn overloaded(&self, dropped: &Response<OutgoingBody>) -> Response<OutgoingBody> {
        let reason = "cannot send the response: the node's memory for responses in flight is full";
        let failure = match dropped.extensions().get::<Done>() {
            Some(Done) => Failure::unknown_outcome(reason),
            None => Failure::shed(reason),
        };
        self.refuse(failure, dropped.headers(), Page::of_response(dropped.headers()))
    }
}

impl Service {
    fn new(handles: &Handles<'_>, authenticator: Rc<Authenticator>) -> Self {
        Self { rest: Rc::new(Rest::new(handles, authenticator)), governor: handles.governor.clone() }
    }

    /// Returns an error response. `headers`, from the request or from a response, determine whether it is gRPC or REST.
    fn refuse(&self, failure: Failure, headers: &HeaderMap, page: Page<'_>) -> Response<OutgoingBody> {
        if grpc::is_grpc(headers.get(header::CONTENT_TYPE)) {
            return grpc::refused(failure);
        }
        let mut response = rest::refused(failure);
        self.rest.cors.add_headers(page, response.headers_mut());
        response
    }
}

#[cfg(test)]
mod tests {
    use krita_node_request::validated::long_poll::LONG_POLL_LIMITS;
    use krita_node_service::testing::{ADMIN_TOKEN, READER_TOKEN, TestServer};
    use krita_proto::frame::FrameKind;
    use krita_proto::v1;

    use super::*;
    use crate::testing::run;

    fn service(server: &TestServer) -> Service {
        let (handles, gateway) = (server.handles(), Rc::new(server.gateway()));
        Service::new(
            &handles,
            Authenticator::new(&handles, gateway, Rc::new(crate::testing::connection_gate(server))),
        )
    }

    #[test]
    fn long_polls_of_one_token_cannot_occupy_every_stream() {
        let options = HttpOptions::default();
        assert!(LONG_POLL_LIMITS.per_token + options.requests_max as usize <= options.streams_max as usize);
    }

    #[test]
    fn only_waits_acquires_and_watches_are_long_polls() {
        run("", async |server| {
            let service = service(&server);
            let is_long_poll = |request: &str| {
                let (method, path) = request.split_once(' ').unwrap();
                service.is_long_poll(&method.parse().unwrap(), path)
            };
            for method in ["Wait", "Acquire", "Watch"] {
                assert!(is_long_poll(&format!("POST /krita.v1.Krita/{method}")), "{method}");
            }
            assert!(["GET /v1/wait/a", "GET /v1/watch", "POST /v1/leases/a"].into_iter().all(is_long_poll));
            assert!(
                !["POST /krita.v1.Krita/Renew", "PUT /v1/leases/a", "GET /v1/kv/a"]
                    .into_iter()
                    .any(is_long_poll)
            );
        });
    }

    #[test]
    fn only_new_work_on_data_waits_for_its_tokens_limit() {
        let is_new_work = |request: &str| {
            let (method, path) = request.split_once(' ').unwrap();
            grpc::is_new_work(path) || rest::is_new_work(&method.parse().unwrap(), path)
        };
        assert!(is_new_work("POST /krita.v1.Krita/Put"));
        assert!(
            !is_new_work("POST /krita.v1.Krita/Renew") && !is_new_work("POST /grpc.health.v1.Health/Check")
        );
        for request in ["GET /v1/kv/a", "PUT /v1/kv/a", "POST /v1/batch", "POST /v1/queues/q/jobs"] {
            assert!(is_new_work(request), "{request}");
        }
        for request in
            ["GET /readyz", "GET /metrics", "PUT /v1/leases/a", "POST /v1/queues/q/ack", "GET /other"]
        {
            assert!(!is_new_work(request), "{request}");
        }
    }

    #[test]
    fn long_backlog_of_a_connection_is_reported_only_for_a_token() {
        run("", async |server| {
            let service = service(&server);
            let pressure = || service.governor.statistics().pressure.map(|it| it.resource);
            assert!(!service.pushes_back(Tenant::from_wire(7).owner(), Backlog::Short));
            assert!(service.pushes_back(krita_net::memory::NO_OWNER, Backlog::Long));
            assert_eq!(pressure(), None);
            assert!(service.pushes_back(Tenant::from_wire(7).owner(), Backlog::Long));
            assert_eq!(pressure(), Some(Resource::Connection));
        });
    }

    #[test]
    fn overload_errors_have_cors_headers_for_an_allowed_origin() {
        run("cors_origins: [https://shop.example]\n", async |server| {
            let service = service(&server);
            let request = HeaderMap::from_iter([(header::ORIGIN, "https://shop.example".parse().unwrap())]);
            let rejected = service.too_many_streams(&Uri::from_static("/v1/watch"), &request);
            for response in [service.overloaded(&rejected), rejected] {
                assert_eq!(response.status(), 429);
                assert_eq!(response.headers()[header::ACCESS_CONTROL_ALLOW_ORIGIN], "https://shop.example");
                assert_eq!(response.headers()[header::VARY], "Origin");
            }
        });
    }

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
    fn rest_request_is_retried_during_a_leader_election() {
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
