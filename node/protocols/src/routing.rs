//! Routing hints for REST and gRPC clients, which `docs/develop/routing.md` describes. Each call has its own state.
//!
//! A hint is taken from the reply of a leader, so it was true a moment ago. It needs no permission beyond that of the
//! call, because every token may read the shard map.

use std::cell::Cell;
use std::rc::Rc;

use krita_net::http::{HeaderMap, HeaderName, HeaderValue};
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_service::gateway::Gateway;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

/// The request header that asks for hints, and the response header with a hint.
const ROUTING_HEADER: HeaderName = HeaderName::from_static("krita-routing");
const LEADER_HEADER: HeaderName = HeaderName::from_static("krita-leader");

/// A call's request for a hint.
#[derive(Clone)]
pub(super) struct Routing {
    precision: Precision,
    leader: Rc<Cell<Option<v1::ServedBy>>>,
}

/// What the client is able to choose when it connects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Precision {
    Node,
    Core,
}

impl Routing {
    /// Parses the request's header. `None` if the client wants no hints.
    #[inline]
    pub(super) fn requested(headers: &HeaderMap) -> Result<Option<Self>, Failure> {
        let precision = match headers.get(ROUTING_HEADER).map(HeaderValue::as_bytes) {
            None => return Ok(None),
            Some(b"node") => Precision::Node,
            Some(b"core") => Precision::Core,
            Some(_) => return Err(Failure::invalid("the Krita-Routing header must be node or core")),
        };
        Ok(Some(Self { precision, leader: Rc::default() }))
    }

    /// Makes the gateway report the leader that serves this caller, who has just been admitted.
    pub(super) fn attach_to(&self, caller: &mut Caller) {
        caller.set_leader_slot(self.leader.clone());
    }

    /// Adds a hint to the response, if the client could have sent its call to a better place.
    pub(super) fn add_hint(&self, gateway: &Gateway, headers: &mut HeaderMap) {
        if let Some(hint) = self.hint(gateway) {
            headers.insert(LEADER_HEADER, hint);
        }
    }

    fn hint(&self, gateway: &Gateway) -> Option<HeaderValue> {
        let v1::ServedBy { node_number, core, shard_number, .. } = self.leader.get()?;
        let cluster = gateway.management().cluster()?;
        let is_best_core = self.precision == Precision::Node || core == u32::from(gateway.runtime().core().0);
        if node_number == cluster.node_number && is_best_core {
            return None;
        }
        let (ring, address) = (cluster.ring(), cluster.member(node_number)?.address);
        let range = ring.range_of(ShardNumber(shard_number))?;
        let (first, last, hash_tags) = (range.first(), range.last(), ring.placement().uses_tags());
        let hint = format!(
            "address={address}, node={node_number}, core={core}, first={first:016x}, last={last:016x}, \
             hash_tags={hash_tags}"
        );
        HeaderValue::try_from(hint).ok()
    }
}

#[cfg(test)]
mod tests {
    use krita_node_service::testing::{ADMIN_TOKEN, READER_TOKEN, TestServer};

    use super::*;
    use crate::testing::run;

    /// Gets an absent key from node 1, core 0, and returns the hint. Shard 2 serves the read on `node` and `core`.
    async fn hint(
        server: &TestServer,
        routing: &str,
        (node, core): (u32, u32),
        stale: bool,
    ) -> Option<String> {
        let served_by = Some(v1::ServedBy { node_number: node, core, shard_number: 2, ..Default::default() });
        server.backend.respond(&v1::GetReply { served_by, stale, ..Default::default() });
        let headers = format!("token: {READER_TOKEN}\r\n{routing}");
        let response = server.http_with_headers("GET /v1/kv/shop/1", &headers).await;
        assert!(response.starts_with("HTTP/1.1 404"), "{response}");
        response.lines().find_map(|line| line.strip_prefix("krita-leader: ")).map(str::to_owned)
    }

    const BY_NODE: &str = "krita-routing: node\r\n";
    const BY_CORE: &str = "krita-routing: core\r\n";

    #[test]
    fn hint_names_the_leader_and_its_hash_range() {
        run("", async |server| {
            server.form_cluster(3);
            let expected = "address=node3:8080, node=3, core=1, first=8000000000000000, \
                            last=ffffffffffffffff, hash_tags=false";
            assert_eq!(hint(&server, BY_NODE, (3, 1), false).await.as_deref(), Some(expected));
        });
    }

    #[test]
    fn hint_is_sent_only_if_it_was_requested_and_saves_a_hop() {
        run("", async |server| {
            server.form_cluster(3);
            assert_eq!(hint(&server, "", (3, 1), false).await, None);
            assert_eq!(hint(&server, BY_NODE, (1, 1), false).await, None);
            assert_eq!(hint(&server, BY_CORE, (1, 0), false).await, None);
            assert!(hint(&server, BY_CORE, (1, 1), false).await.is_some());
        });
    }

    #[test]
    fn atomic_batch_names_the_leader_of_its_coordinator() {
        run("", async |server| {
            server.form_cluster(3);
            let served_by = Some(v1::ServedBy { node_number: 3, shard_number: 2, ..Default::default() });
            server.backend.respond(&v1::TransactReply { served_by, ..Default::default() });
            let body = r#"{"atomic": true, "operations": [{"put": {"key": "a", "value": "1"}}]}"#;
            let content = format!("content-type: application/json\r\ncontent-length: {}\r\n", body.len());
            let headers = format!("token: {ADMIN_TOKEN}\r\n{BY_NODE}{content}");
            let response = server.http_with_body("POST /v1/batch", &headers, body).await;
            assert!(response.contains("krita-leader: address=node3:8080"), "{response}");
        });
    }

    #[test]
    fn stale_read_gives_no_hint() {
        run("", async |server| {
            server.form_cluster(3);
            assert_eq!(hint(&server, BY_NODE, (3, 1), true).await, None);
        });
    }

    #[test]
    fn denied_or_malformed_request_gets_no_hint() {
        run("", async |server| {
            server.form_cluster(3);
            for (routing, status) in [(BY_NODE, 403), ("krita-routing: yes\r\n", 400)] {
                let headers = format!("token: {READER_TOKEN}\r\n{routing}");
                let response = server.http_with_headers("GET /v1/kv/other", &headers).await;
                assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
                assert!(!response.contains("krita-leader"), "{response}");
            }
        });
    }
}
