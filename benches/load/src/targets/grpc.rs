//! The driver for Krita's gRPC API. It uses only the published service, as a generated client does.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use krita_proto::v1;
use kritaclient::protocol::message::ServerError;
use kritaclient::{JobUpdate, NewJob};
use prost::Message as _;
use tonic::client::Grpc;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use super::hints::{Hints, LEADER_HEADER, Leader, ROUTING_HEADER, Route, server_name};
use super::native::{add_operations, count_query, put_if_unchanged, unchanged};
use super::safe_retries::{Failed, SafeRetries};
use super::{CONNECT_TIMEOUT, ClientSettings, with_timeout};
use crate::Failure;
use crate::accounts::Posting;
use crate::target::{Caller, Change, Effect, Fate, Found, Problem, Reply, Request, Target};

/// One thread's connections, spread over the nodes. A node forwards requests for the shards that it does not lead.
pub struct KritaGrpc {
    settings: ClientSettings,
    channels: Vec<Channel>,
    /// The connections that follow hints. There are about as many as `channels`, divided among the leaders.
    to_leaders: RefCell<BTreeMap<(Leader, usize), Channel>>,
    hints: Hints,
    retries: SafeRetries,
}

impl KritaGrpc {
    /// Connects to the nodes.
    ///
    /// # Errors
    /// A node cannot be reached, or the token contains characters that are not valid in an HTTP header.
    pub async fn connect(
        settings: &ClientSettings,
        connections: u32,
        thread: usize,
    ) -> Result<Self, Failure> {
        let mut channels = Vec::new();
        for number in 0..connections as usize {
            let address = settings.node(thread + number);
            let failed = |error: tonic::transport::Error| {
                Failure::new(format!("cannot connect to {address} over gRPC: {error}"))
            };
            channels
                .push(endpoint(settings, address, None).map_err(failed)?.connect().await.map_err(failed)?);
        }
        if settings.token.bearer().is_some_and(|bearer| bearer.parse::<MetadataValue<Ascii>>().is_err()) {
            return Err(Failure::new("the token contains characters that are not valid in an HTTP header"));
        }
        Ok(Self {
            settings: settings.clone(),
            channels,
            to_leaders: RefCell::default(),
            hints: Hints::new(settings),
            retries: SafeRetries::new(settings)?,
        })
    }

    fn channel(&self, Route { caller, leader }: Route) -> Result<Channel, Problem> {
        let Some(leader) = leader else {
            return Ok(self.channels[caller.worker as usize % self.channels.len()].clone());
        };
        let slot =
            (leader, caller.worker as usize % self.channels.len().div_ceil(self.hints.leader_count().max(1)));
        if let Some(channel) = self.to_leaders.borrow().get(&slot) {
            return Ok(channel.clone());
        }
        let endpoint = endpoint(&self.settings, self.settings.node(leader.node), Some(leader));
        let channel = endpoint.map_err(|_| Problem::refused("NOT_CONNECTED"))?.connect_lazy();
        self.to_leaders.borrow_mut().insert(slot, channel.clone());
        Ok(channel)
    }

    async fn client(&self, route: Route) -> Result<Grpc<Channel>, Problem> {
        let mut client = Grpc::new(self.channel(route)?).max_decoding_message_size(usize::MAX);
        client.ready().await.map_err(|_| Problem::refused("NOT_CONNECTED"))?;
        Ok(client)
    }

    fn request<Q>(&self, message: Q) -> tonic::Request<Q> {
        let mut request = tonic::Request::new(message);
        if let Some(Ok(token)) = self.settings.token.bearer().map(MetadataValue::<Ascii>::try_from) {
            request.metadata_mut().insert("authorization", token);
        }
        if let Some(precision) = self.hints.precision() {
            request.metadata_mut().insert(ROUTING_HEADER, MetadataValue::from_static(precision));
        }
        request
    }

    async fn call<Q, A>(&self, route: Route, path: &'static str, message: Q) -> Result<A, Status>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let client = self.client(route).await;
        let mut client = client.map_err(|problem| Status::unavailable(problem.name))?;
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        let response = client.unary(self.request(message), PathAndQuery::from_static(path), codec).await?;
        if let Some(hint) = response.metadata().get(LEADER_HEADER).and_then(|hint| hint.to_str().ok()) {
            self.hints.learn(hint);
        }
        Ok(response.into_inner())
    }

    async fn scan(&self, route: Route, start: Bytes, items: u32) -> Result<Reply, Problem> {
        let scan = v1::KeyScan {
            start,
            limit: u64::from(items),
            page_items: items,
            timeout_ms: route.timeout_ms(),
            ..Default::default()
        };
        let codec: ProstCodec<v1::KeyScan, v1::KeyScanReply> = ProstCodec::default();
        let path = PathAndQuery::from_static("/krita.v1.Krita/Scan");
        let mut client = self.client(route).await?;
        let stream = client.server_streaming(self.request(scan), path, codec).await;
        let mut stream = stream.map_err(|status| problem(&status))?.into_inner();
        let mut found = Vec::new();
        while let Some(page) = stream.message().await.map_err(|status| problem(&status))? {
            found.extend(page.items.into_iter().map(|item| (item.key, item.value)));
        }
        Ok(Reply::Items(found))
    }

    async fn batch(
        &self,
        route: Route,
        operations: Vec<v1::operation::Operation>,
    ) -> Result<Vec<v1::OperationResult>, Problem> {
        let operation = |operation| v1::Operation { operation: Some(operation) };
        let operations = operations.into_iter().map(operation).collect();
        let batch = v1::KeyBatch { operations, timeout_ms: route.timeout_ms(), ..Default::default() };
        let reply: v1::KeyBatchReply =
            self.call(route, "/krita.v1.Krita/Batch", batch).await.map_err(|status| problem(&status))?;
        results(reply)
    }

    async fn add(&self, route: Route, postings: &[Posting]) -> Result<Reply, Problem> {
        if let [Posting { key, delta, at_least }] = postings {
            let add =
                v1::KeyAdd { key: key.clone(), delta: *delta, at_least: *at_least, ..Default::default() };
            let attempt = async |id| {
                let add = v1::KeyAdd { request_id: Some(id), timeout_ms: route.timeout_ms(), ..add.clone() };
                self.call::<_, v1::KeyAddReply>(route, "/krita.v1.Krita/Add", add)
                    .await
                    .map_err(|it| failed(&it))
            };
            self.retries.send(route.caller, attempt).await?;
            return Ok(Reply::Posted { conflicts: 0 });
        }
        self.apply(route, v1::KeyBatch { operations: add_operations(postings), ..Default::default() }).await
    }

    /// Commits operations that have no reason to conflict.
    async fn apply(&self, route: Route, batch: v1::KeyBatch) -> Result<Reply, Problem> {
        match self.commit(route, batch).await? {
            true => Ok(Reply::Posted { conflicts: 0 }),
            false => Err(Problem::refused("FailedPrecondition")),
        }
    }

    /// Reads the balances for update, and writes them. The caller's timeout bounds the attempts.
    async fn read_modify_write(&self, route: Route, postings: &[Posting]) -> Result<Reply, Problem> {
        use v1::operation::Operation as Kind;
        let operation = |kind| v1::Operation { operation: Some(kind) };
        let get = |posting: &Posting| Kind::Get(v1::OperationGet { key: posting.key.clone(), shared: false });
        let (mut conflicts, mut began_ms) = (0, 0);
        loop {
            let lock =
                v1::LockRequest { owner: Some(v1::LockOwner { began_ms, id: 0 }), ..Default::default() };
            let operations = postings.iter().map(get).map(operation).collect();
            let read = v1::KeyBatch {
                operations,
                lock: Some(lock),
                timeout_ms: route.timeout_ms(),
                ..Default::default()
            };
            let reply: v1::KeyBatchReply = self
                .call(route, "/krita.v1.Krita/Batch", read)
                .await
                .map_err(|status| problem(&status).of_read())?;
            let lock_owner = reply.lock_owner;
            // Like the clients, keep the priority only from the third conflict on.
            began_ms = lock_owner.filter(|_| conflicts >= 2).map_or(0, |owner| owner.began_ms);
            let found = results(reply)?.into_iter().map(|result| {
                result.existed.then_some(Found { value: result.value, version: result.version })
            });
            let changes = Change::of_postings(postings, found.collect())?;
            let coordinator_key = changes.last().map(|change| change.key.clone()).unwrap_or_default();
            let operations = changes.into_iter().map(put_if_unchanged).map(operation).collect();
            if self
                .commit(route, v1::KeyBatch { operations, lock_owner, coordinator_key, ..Default::default() })
                .await?
            {
                return Ok(Reply::Posted { conflicts });
            }
            conflicts += 1;
        }
    }

    /// Sends a transaction with safe retries. Returns false if a condition failed.
    async fn commit(&self, route: Route, batch: v1::KeyBatch) -> Result<bool, Problem> {
        let attempt = async |id| {
            let batch = v1::KeyBatch {
                atomic: true,
                request_id: Some(id),
                timeout_ms: route.timeout_ms(),
                ..batch.clone()
            };
            match self.call::<_, v1::KeyBatchReply>(route, "/krita.v1.Krita/Batch", batch).await {
                Ok(_) => Ok(true),
                Err(status) if status.code() == Code::FailedPrecondition => Ok(false),
                Err(status) => Err(failed(&status)),
            }
        };
        self.retries.send(route.caller, attempt).await
    }

    async fn perform_unbounded(&self, route: Route, request: Request) -> Result<Reply, Problem> {
        use v1::operation::Operation as Kind;
        match request {
            Request::Put { key, value } => {
                let put = v1::Put { key, value, timeout_ms: route.timeout_ms(), ..Default::default() };
                let reply: Result<v1::WriteReply, Status> =
                    self.call(route, "/krita.v1.Krita/Put", put).await;
                reply.map(|_| Reply::Done).map_err(|status| problem(&status))
            }
            Request::Get { key } => {
                let get = v1::Get { key, timeout_ms: route.timeout_ms(), ..Default::default() };
                let reply: Result<v1::GetReply, Status> = self.call(route, "/krita.v1.Krita/Get", get).await;
                let reply = reply.map_err(|status| problem(&status))?;
                let found = Found { value: reply.value, version: reply.version };
                Ok(Reply::Value(reply.found.then_some(found)))
            }
            Request::PutExpiring { .. } => Err(Problem::refused("NO_TTL")),
            Request::Add(postings) => self.add(route, &postings).await,
            Request::ReadModifyWrite(postings) => self.read_modify_write(route, &postings).await,
            Request::Commit(effects) => {
                let mut spread_adds = Vec::new();
                let operations = effects.into_iter().map(|it| operation_of(it, &mut spread_adds)).collect();
                self.apply(route, v1::KeyBatch { operations, spread_adds, ..Default::default() }).await
            }
            Request::Count { prefix, filter, cursor } => {
                let query =
                    v1::Query { timeout_ms: route.timeout_ms(), ..count_query(prefix, &filter, cursor) };
                let page = self.call(route, "/krita.v1.Krita/Query", query).await;
                let v1::QueryReply { count, cursor, .. } = page.map_err(|status| problem(&status))?;
                Ok(Reply::Counted { count, cursor })
            }
            Request::Receive { queue } => {
                let receive = v1::ReceiveJobs {
                    queue: queue.into(),
                    timeout_ms: route.timeout_ms(),
                    ..Default::default()
                };
                let reply = self.call(route, "/krita.v1.Krita/ReceiveJobs", receive).await;
                let mut reply: v1::ReceiveJobsReply = reply.map_err(|status| problem(&status))?;
                Ok(Reply::Receipt(reply.jobs.pop().map(|job| job.receipt)))
            }
            Request::Scan { start, items } => self.scan(route, start, items).await,
            Request::PutMany(pairs) => {
                let put = |(key, value)| Kind::Put(v1::OperationPut { key, value, condition: None });
                self.batch(route, pairs.into_iter().map(put).collect()).await.map(|_| Reply::Done)
            }
            Request::GetMany(keys) => {
                let get = |key| Kind::Get(v1::OperationGet { key, shared: false });
                let results = self.batch(route, keys.into_iter().map(get).collect()).await?;
                let value = |result: v1::OperationResult| result.existed.then_some(result.value);
                Ok(Reply::Values(results.into_iter().map(value).collect()))
            }
            Request::Swap { key, found, value } => {
                let condition = Some(unchanged(found.as_ref()));
                let put =
                    v1::Put { key, value, timeout_ms: route.timeout_ms(), condition, ..Default::default() };
                swapped::<v1::WriteReply>(self.call(route, "/krita.v1.Krita/Put", put).await)
            }
            Request::SwapTogether(changes) => {
                let operation = |change| v1::Operation { operation: Some(put_if_unchanged(change)) };
                let operations = changes.into_iter().map(operation).collect();
                let batch = v1::KeyBatch {
                    operations,
                    timeout_ms: route.timeout_ms(),
                    atomic: true,
                    ..Default::default()
                };
                swapped::<v1::KeyBatchReply>(self.call(route, "/krita.v1.Krita/Batch", batch).await)
            }
        }
    }
}

/// A spread add goes to `spread_adds`, and leaves an empty operation in its place.
fn operation_of(effect: Effect, spread_adds: &mut Vec<v1::OperationAddSpread>) -> v1::Operation {
    match effect {
        Effect::Insert { key, value } => {
            v1::Operation { operation: Some(put_if_unchanged(Change { key, found: None, value })) }
        }
        Effect::Add(Posting { key, delta, at_least }) => {
            let add = v1::OperationAdd { key, delta, at_least, ..Default::default() };
            v1::Operation { operation: Some(v1::operation::Operation::Add(add)) }
        }
        Effect::AddSpread { key, delta } => {
            spread_adds.push(v1::OperationAddSpread { key, delta, ttl_ms: None });
            v1::Operation::default()
        }
        Effect::Send { queue, body } => {
            NewJob::new(body).into_operation(&queue, String::new()).expect("the job has no group or id")
        }
        Effect::Ack { queue, receipt } => JobUpdate::Ack.to_operation(&queue, &receipt),
    }
}

fn swapped<R>(reply: Result<R, Status>) -> Result<Reply, Problem> {
    match reply {
        Ok(_) => Ok(Reply::Done),
        // This is CONDITION_FAILED. WRONG_CLUSTER has the same gRPC code, but this driver sends no cluster name.
        Err(status) if status.code() == Code::FailedPrecondition => Ok(Reply::NotSwapped),
        Err(status) => Err(problem(&status)),
    }
}

fn endpoint(
    settings: &ClientSettings,
    address: &str,
    leader: Option<Leader>,
) -> Result<Endpoint, tonic::transport::Error> {
    let scheme = if settings.ca_pem.is_some() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))?;
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).tcp_nodelay(true);
    let Some(ca_pem) = &settings.ca_pem else { return Ok(endpoint) };
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca_pem));
    endpoint.tls_config(tls.domain_name(server_name(leader)))
}

fn results(reply: v1::KeyBatchReply) -> Result<Vec<v1::OperationResult>, Problem> {
    let result = |outcome: v1::KeyOutcome| match outcome.outcome {
        Some(v1::key_outcome::Outcome::Result(result)) => Ok(result),
        Some(v1::key_outcome::Outcome::Error(error)) => Err(problem_of_node(error)),
        None => Err(Problem::unexpected_response()),
    };
    reply.outcomes.into_iter().map(result).collect()
}

fn failed(status: &Status) -> Failed {
    use Code::{DeadlineExceeded, ResourceExhausted, Unavailable, Unknown};
    let is_retryable = matches!(status.code(), Unavailable | Unknown | DeadlineExceeded | ResourceExhausted);
    Failed { problem: problem(status), is_retryable }
}

/// google.rpc.Status, without its code and message.
#[derive(Clone, PartialEq, prost::Message)]
struct StatusDetails {
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// google.protobuf.Any.
#[derive(Clone, PartialEq, prost::Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// Converts a gRPC status to a problem. Only a node's own error can prove that a write was not applied. A status
/// without one comes from the gRPC library, for example after a broken stream.
fn problem(status: &Status) -> Problem {
    let name = format!("{:?}", status.code());
    let details = StatusDetails::decode(status.details()).unwrap_or_default().details;
    let error = details.into_iter().find(|detail| detail.type_url.ends_with("/krita.v1.Error"));
    match error.and_then(|error| v1::Error::decode(error.value).ok()) {
        Some(error) => Problem { name, ..problem_of_node(error) },
        None => Problem::new(name, Fate::Unknown),
    }
}

fn problem_of_node(error: v1::Error) -> Problem {
    let error = ServerError::new(error);
    let advised = Duration::from_millis(error.message.retry_after_ms.into());
    Problem { retry_after: error.code.row().retryable.then_some(advised), ..super::native::problem(&error) }
}

impl Target for KritaGrpc {
    async fn perform(&self, caller: Caller, request: Request) -> Result<Reply, Problem> {
        let route = self.hints.route(caller, &request);
        with_timeout(caller, self.perform_unbounded(route, request))
            .await
            .inspect_err(|_| self.hints.forget(route))
    }
}
