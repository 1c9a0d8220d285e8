//! Runs the service on the simulated runtime against a fake backend, for unit tests.
//!
//! The tests of the protocols use this module too, so every build has it. The linker removes it from the server.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _, FutureExt as _};
use krita_net::{
    ConnectError, ConnectOptions, Connection, ConnectionOptions, MemoryBudget, RequestError, connect,
};
use krita_node_failure::Failure;
use krita_node_limits::governor::Governor;
use krita_node_limits::rates::{Class, Cost};
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_metadata::Rights;
use krita_node_request::access::testing::{Records, audit_log, encode, state_with_tokens};
use krita_node_request::access::{Auditor, Authorizer, Caller, Origin};
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_node_request::metrics::{CoreMetrics, TracedCore};
use krita_node_request::readiness::Readiness;
use krita_node_request::responder::Responder;
use krita_node_request::testing::{TestContext, run_with_config};
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::validated::ShardRequest;
use krita_node_request::validated::long_poll::LongPoll;
use krita_node_security::auth::TokenDigest;
use krita_proto::frame::{Frame, FrameKind, FrameMessage, PROTOCOL_VERSION};
use krita_proto::ring::slice_of;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::{Runtime, WallTime};

use crate::backend::{Backend, Management, MemberReply, PeerHandler};
use crate::chain::{Chain, Dependencies};
use crate::gateway::Gateway;
use crate::handles::Handles;
use crate::range_request::RangeRequest;

pub const ADMIN_TOKEN: &str = "admin";

/// A token that may read the keys that begin with `shop/`.
pub const READER_TOKEN: &str = "reader";

/// A token that may see the cluster's status, but no keys.
pub const MONITOR_TOKEN: &str = "monitor";

/// The only node that the fake backend accepts as a member.
pub const MEMBER: &str = "member";

pub const SHARD_COUNT: u32 = 4;

pub const LOG_TIME_MS: u64 = 1_000_000;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The front ends under test and their shared handles. Auditing of writes is enabled.
pub struct TestServer {
    pub backend: Rc<FakeBackend>,
    pub records: Records,
    pub authorizer: Rc<Authorizer>,
    pub chain: Rc<Chain>,
    pub metrics: Rc<CoreMetrics>,
    context: TestContext,
    memory: MemoryBudget,
    governor: Rc<Governor>,
    address: String,
}

/// Runs a test against the service. `settings` holds additional lines of the configuration file.
pub fn run(settings: &str, test: impl AsyncFnOnce(TestServer) + 'static) {
    let settings = format!("audit_file: /audit.log\naudit_writes: true\n{settings}");
    run_with_config(&settings, async move |context| {
        let runtime = context.runtime.clone();
        let authorizer = Rc::new(Authorizer::new(Some(TokenDigest::of(ADMIN_TOKEN)), || 0));
        authorizer.follow(&state_with_tokens(&[
            (READER_TOKEN, "shop/", Rights::READ),
            (MONITOR_TOKEN, "", Rights::MONITOR),
        ]));
        let ((log, records), config) = (audit_log(), context.node.config());
        let auditor =
            Rc::new(Auditor::new(log, &config.audit, authorizer.clone(), context.meta.clone(), || {
                WallTime(0)
            }));
        let clock = runtime.clone();
        let (metrics, memory) =
            (CoreMetrics::new(move || clock.now()), MemoryBudget::new(config.core_memory(1).in_flight));
        let chain = Chain::new(&Dependencies {
            runtime: &runtime,
            node: &context.node,
            lifecycle: &context.lifecycle,
            running: &context.running,
            meta: &context.meta,
            authorizer: &authorizer,
            auditor: &auditor,
            metrics: &metrics,
            memory: &memory,
        });
        let server = TestServer {
            backend: Rc::new(FakeBackend {
                ring: RefCell::new(Some(Arc::new(ShardRing::plain(SHARD_COUNT)))),
                ..FakeBackend::default()
            }),
            chain,
            governor: Governor::new(runtime.clone(), 1_024),
            address: config.bind_address.to_string(),
            records,
            authorizer,
            metrics,
            context,
            memory,
        };
        test(server).await;
    });
}

/// A key in this slice.
pub fn key_on(slice: u32) -> Bytes {
    let mut keys = (0..1000).map(|number| Bytes::from(format!("shop/{number}")));
    keys.find(|key| slice_of(key, SHARD_COUNT) == slice).unwrap()
}

impl TestServer {
    pub fn runtime(&self) -> &Runtime {
        &self.context.runtime
    }

    pub fn handles(&self) -> Handles<'_> {
        let TestContext { runtime, node, lifecycle, running, meta, mesh, .. } = &self.context;
        let Self { chain, metrics, memory, .. } = self;
        Handles {
            governor: &self.governor,
            runtime,
            node,
            lifecycle,
            running,
            meta,
            mesh,
            chain,
            metrics,
            memory,
            tls: None,
        }
    }

    pub fn gateway(&self) -> Gateway {
        Gateway::new(self.chain.clone(), self.backend.clone())
    }

    /// Forms a cluster with two data shards, in which this node is node 1. The other nodes do not run.
    pub fn form_cluster(&self, nodes: u8) {
        self.backend.cluster.replace(Some(self.context.cluster(nodes)));
    }

    /// Gives the core the metadata of a cluster at the newest feature version.
    pub fn load_newest_metadata(&self) {
        self.context.meta.set(state_with_tokens(&[]));
    }

    /// Charges request units to a token that has a rate.
    pub fn charge(&self, caller: &Caller, units: u64) {
        self.chain.throttle.limiter(caller).unwrap().charge(Cost { units, class: Class::Ordinary }).finish(0);
    }

    /// A client with the admin token.
    pub fn admin(&self) -> Caller {
        Caller::Admin(TokenDigest::of(ADMIN_TOKEN)).at(Origin::native(None))
    }

    /// Opens a native connection.
    pub async fn connect(&self, mut hello: v1::Hello) -> Result<Connection, ConnectError> {
        if hello.client_level == 0 {
            hello.client_level = krita_proto::ring::CLIENT_LEVEL_HASH_TAGS;
        }
        let options = ConnectOptions {
            address: self.address.clone(),
            core: None,
            tls: None,
            timeout: CONNECT_TIMEOUT,
            connection: ConnectionOptions::default(),
        };
        Ok(connect(self.runtime(), &options, hello).await?.0)
    }

    /// Sends an HTTP/1.1 request without a body, such as `GET /livez`, and returns the whole response.
    pub async fn http(&self, request: &str, token: &str) -> String {
        self.http_with_headers(request, &format!("token: {token}\r\n")).await
    }

    /// Sends an HTTP/1.1 request without a body or a token, and returns the whole response.
    pub async fn http_without_token(&self, request: &str) -> String {
        self.http_with_headers(request, "").await
    }

    /// Sends an HTTP/1.1 request with these header lines, each of which must end with CRLF.
    pub async fn http_with_headers(&self, request: &str, headers: &str) -> String {
        self.http_with_body(request, headers, "").await
    }

    /// Sends an HTTP/1.1 request with a body. `headers` must include its length.
    pub async fn http_with_body(&self, request: &str, headers: &str, body: &str) -> String {
        let mut stream = self.runtime().connect(&self.address, CONNECT_TIMEOUT).await.unwrap();
        let text = format!("{request} HTTP/1.1\r\nhost: node1\r\n{headers}connection: close\r\n\r\n{body}");
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }
}

/// Records requests, and replies with scripted responses. A request without a scripted response gets no reply.
#[derive(Default)]
pub struct FakeBackend {
    pub lost: Cell<Option<ShardNumber>>,
    /// The IDs of the snapshots that were closed in the background.
    pub closed: RefCell<Vec<u64>>,
    ring: RefCell<Option<Arc<ShardRing>>>,
    cluster: RefCell<Option<Arc<Cluster>>>,
    responses: RefCell<VecDeque<(FrameKind, Bytes)>>,
    requests: RefCell<Vec<ShardRequest>>,
    long_polls: RefCell<Vec<Message>>,
    queries: RefCell<Vec<v1::Query>>,
    pending: RefCell<Vec<Responder>>,
    /// The number of requests of all kinds so far.
    pub reached: Cell<usize>,
}

impl FakeBackend {
    /// Appends a scripted response to the queue of responses.
    pub fn respond<M: FrameMessage>(&self, message: &M) {
        self.responses.borrow_mut().push_back((M::KIND, encode(message)));
    }

    /// Puts a scripted response at the front of the queue, so that the next request gets it.
    pub fn respond_first<M: FrameMessage>(&self, message: &M) {
        self.responses.borrow_mut().push_front((M::KIND, encode(message)));
    }

    /// The shards to which the requests so far were routed.
    pub fn shards(&self) -> Vec<u32> {
        self.requests.borrow().iter().map(|request| request.shard.0).collect()
    }

    /// The kinds of the shard requests so far.
    pub fn executed(&self) -> Vec<FrameKind> {
        self.requests.borrow().iter().map(ShardRequest::kind).collect()
    }

    /// The fingerprints of the shard requests so far.
    pub fn fingerprints(&self) -> Vec<Option<Fingerprint>> {
        self.requests
            .borrow()
            .iter()
            .map(|request| Some(request.identity.as_ref()?.fingerprints[0]))
            .collect()
    }

    /// Whether each shard request so far has left the binding of its idempotency key to the leader.
    pub fn unbound(&self) -> Vec<bool> {
        self.requests
            .borrow()
            .iter()
            .map(|request| request.binding() == v1::IdempotencyClaim::Unclaimed)
            .collect()
    }

    /// The shard requests of one kind so far.
    pub fn messages<M: FrameMessage>(&self) -> Vec<M> {
        self.requests.borrow().iter().filter_map(|request| of_kind(&request.message())).collect()
    }

    /// The long polls of one kind so far.
    pub fn long_polls<M: FrameMessage>(&self) -> Vec<M> {
        self.long_polls.borrow().iter().filter_map(of_kind).collect()
    }

    /// Returns the queries received so far. In them and in scripted replies, a cursor is just the last key of the
    /// previous page.
    pub fn queries(&self) -> Vec<v1::Query> {
        self.queries.borrow().clone()
    }

    /// Takes the responders of the requests that had no scripted response.
    pub fn take_parked(&self) -> Vec<Responder> {
        self.pending.take()
    }

    pub fn set_ring(&self, ring: Option<ShardRing>) {
        self.ring.replace(ring.map(Arc::new));
    }

    fn reply(&self, responder: Responder) {
        self.reached.update(|count| count + 1);
        match self.responses.borrow_mut().pop_front() {
            Some((kind, body)) => responder.body(kind, body),
            None => self.pending.borrow_mut().push(responder),
        }
    }
}

fn of_kind<M: FrameMessage>(message: &Message) -> Option<M> {
    let mut body = Vec::new();
    message.encode(&mut body);
    (message.kind() == M::KIND).then(|| M::decode(&body[..]).unwrap())
}

impl Backend for Rc<FakeBackend> {
    fn now_ms(&self) -> u64 {
        Management::log_time_ms(self)
    }

    fn is_lost(&self, shard: ShardNumber) -> bool {
        self.lost.get() == Some(shard)
    }

    fn ring(&self) -> Option<Arc<ShardRing>> {
        self.ring.borrow().clone()
    }

    fn validate(
        &self,
        request: &Request,
        timeout_default: Duration,
    ) -> Option<Result<ShardRequest, Failure>> {
        match self.ring() {
            Some(ring) => ShardRequest::validate(request, &ring, timeout_default),
            None => ShardRequest::has_kind(request.message.kind()).then(|| Err(self.not_serving())),
        }
    }

    fn boxed(&self) -> Box<dyn Backend> {
        Box::new(self.clone())
    }

    fn not_serving(&self) -> Failure {
        Failure::not_ready("starting")
    }

    fn execute(&self, request: ShardRequest, responder: Responder) {
        self.requests.borrow_mut().push(request);
        self.reply(responder);
    }

    fn execute_long_poll(&self, poll: LongPoll, _: Tenant, responder: Responder) {
        self.long_polls.borrow_mut().push(poll.message());
        self.reply(responder);
    }

    fn execute_on_range(&self, request: RangeRequest, _: Duration, responder: Responder) {
        if let RangeRequest::Query(query) = request {
            self.queries.borrow_mut().push(query.to_scripted());
            if let Some((FrameKind::QueryReply, body)) = self.responses.borrow_mut().front_mut() {
                let reply = <v1::QueryReply as prost::Message>::decode(body.clone()).unwrap();
                *body = encode(&v1::QueryReply { cursor: query.cursor_of_scripted(reply.cursor), ..reply });
            }
        }
        self.reply(responder);
    }

    fn execute_on_node(&self, _: NodeRequest, responder: Responder) {
        self.reply(responder);
    }

    fn cluster_status(&self, responder: Responder) {
        self.reply(responder);
    }

    fn member_command(
        &self,
        node_number: u32,
        _: v1::NodeOrder,
        _: Duration,
    ) -> MemberReply<'_, v1::NodeOrder> {
        unreachable_member(node_number)
    }

    fn trace_place(&self) -> Option<TracedCore> {
        None
    }

    fn close_snapshot(&self, snapshot: &v1::MomentReply) {
        self.closed.borrow_mut().push(snapshot.scan_id);
    }

    fn release_locks(&self, _: v1::LockOwner, _: krita_proto::ring::HashRange) {}

    fn reads_fall_back(&self) -> bool {
        false
    }
}

impl Management for Rc<FakeBackend> {
    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.borrow().clone()
    }

    fn log_time_ms(&self) -> u64 {
        LOG_TIME_MS
    }

    fn sightings(&self) -> Vec<v1::NodeSighting> {
        Vec::new()
    }

    fn readiness(&self) -> LocalBoxFuture<'_, Readiness> {
        async { Readiness::Ready }.boxed_local()
    }

    fn caught_up_readiness(&self) -> LocalBoxFuture<'_, Readiness> {
        self.readiness()
    }

    fn metrics_text(&self, _: bool) -> LocalBoxFuture<'_, String> {
        async { String::new() }.boxed_local()
    }

    fn member_cluster_status(&self, node_number: u32, _: Duration) -> MemberReply<'_, v1::ClusterStatus> {
        unreachable_member(node_number)
    }

    fn learn_version(&self, _: u32, _: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn member_status(
        &self,
        node_number: u32,
        _: v1::NodeStatus,
        _: Duration,
    ) -> MemberReply<'_, v1::NodeStatus> {
        unreachable_member(node_number)
    }
}

fn unreachable_member<T>(node_number: u32) -> LocalBoxFuture<'static, Result<T, RequestError>> {
    async move { Err(RequestError::NotSent(format!("node {node_number} is not a cluster member"))) }
        .boxed_local()
}

impl PeerHandler for Rc<FakeBackend> {
    fn locate_member(&self, _: u32, _: u16) -> Option<krita_net::ConnectOptions> {
        None
    }

    fn on_peer_hello(&self, _: &v1::NodeIdentity) {}

    fn validate_peer(&self, _: &v1::NodeIdentity) -> Result<(), Failure> {
        Ok(())
    }

    fn on_remembered_logs(&self, _: &v1::NodeIdentity, _: &v1::RememberedLogs) {}

    fn hello_reply(&self, _: Option<&v1::NodeIdentity>) -> v1::HelloReply {
        v1::HelloReply { protocol_version: PROTOCOL_VERSION, ..Default::default() }
    }

    fn member_number(&self, peer: &v1::NodeIdentity, _: Option<u32>) -> Option<u32> {
        (peer.node_id == MEMBER).then_some(2)
    }

    fn on_raft_burst(&self, _: u32, _: Frame) {}

    fn on_step_batch(&self, _: u32, _: Frame) {}

    fn on_gossip(&self, _: &v1::NodeIdentity, _: Frame) {}

    fn on_peer_request(&self, _: &v1::NodeIdentity, _: Option<u32>, _: Frame, responder: Responder) {
        self.reply(responder);
    }
}
