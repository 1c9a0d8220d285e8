//! The driver for etcd's gRPC API (v3). It declares the few messages that it needs, with the field numbers of etcd's
//! `rpc.proto`. Reads are linearizable, which is etcd's default.

mod coordination;

use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use tokio::sync::OnceCell;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use super::{CONNECT_TIMEOUT, ClientSettings, with_timeout};
use crate::Failure;
use crate::accounts::Posting;
use crate::target::{Caller, Change, Found, Problem, Reply, Request, Target};

/// etcd's default limit on the operations in one transaction.
const TRANSACTION_OPERATIONS_MAX: usize = 128;

const NO_LEASE: i64 = 0;

#[derive(Clone, PartialEq, prost::Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
    #[prost(int64, tag = "3")]
    limit: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
    #[prost(int64, tag = "3")]
    lease: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

#[derive(Clone, PartialEq, prost::Message)]
struct RequestOp {
    #[prost(oneof = "RequestOpKind", tags = "1, 2")]
    request: Option<RequestOpKind>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum RequestOpKind {
    #[prost(message, tag = "1")]
    Range(RangeRequest),
    #[prost(message, tag = "2")]
    Put(PutRequest),
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeResponse>,
}

/// A condition on the revision of a key's last change. `result` 0 means "equal", and `target` 2 selects that revision.
#[derive(Clone, PartialEq, prost::Message)]
struct Compare {
    #[prost(int32, tag = "1")]
    result: i32,
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(int64, tag = "6")]
    mod_revision: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
    #[prost(message, repeated, tag = "3")]
    failure: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<ResponseOp>,
}

/// One thread's connections to an etcd cluster, spread over its nodes.
pub struct Etcd {
    channels: Vec<Channel>,
    lease: OnceCell<i64>,
}

impl Etcd {
    /// Connects to the nodes. TLS is not supported.
    ///
    /// # Errors
    /// A node cannot be reached.
    pub async fn connect(
        settings: &ClientSettings,
        connections: u32,
        thread: usize,
    ) -> Result<Self, Failure> {
        let mut channels = Vec::new();
        for number in 0..connections as usize {
            let address = settings.node(thread + number);
            let failed = |error: tonic::transport::Error| {
                Failure::new(format!("cannot connect to etcd at {address}: {error}"))
            };
            let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(failed)?;
            let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).tcp_nodelay(true);
            channels.push(endpoint.connect().await.map_err(failed)?);
        }
        Ok(Self { channels, lease: OnceCell::new() })
    }

    async fn ready(&self, worker: u32) -> Result<Grpc<Channel>, Problem> {
        let mut client = Grpc::new(self.channels[worker as usize % self.channels.len()].clone());
        client.ready().await.map_err(|_| Problem::refused("NOT_CONNECTED"))?;
        Ok(client)
    }

    async fn put_leased(
        &self,
        caller: Caller,
        key: Bytes,
        value: Bytes,
        lease: i64,
    ) -> Result<Reply, Problem> {
        let _: PutResponse =
            self.call(caller, "/etcdserverpb.KV/Put", PutRequest { key, value, lease }).await?;
        Ok(Reply::Done)
    }

    async fn call<Q, A>(&self, caller: Caller, path: &'static str, message: Q) -> Result<A, Problem>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let mut client = self.ready(caller.worker).await?;
        let path = PathAndQuery::from_static(path);
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        let mut request = tonic::Request::new(message);
        if let Some(timeout_ms) = caller.timeout_ms() {
            request.set_timeout(Duration::from_millis(timeout_ms.into()));
        }
        let response = client.unary(request, path, codec).await;
        response.map(tonic::Response::into_inner).map_err(|status| {
            let name = format!("{:?}", status.code());
            // etcd returns "too many requests" before it proposes a write.
            match status.code() {
                tonic::Code::ResourceExhausted => {
                    Problem { retry_after: Some(Duration::ZERO), ..Problem::refused(name) }
                }
                _ => Problem::unknown(name),
            }
        })
    }

    async fn range(&self, caller: Caller, range: RangeRequest) -> Result<Vec<KeyValue>, Problem> {
        let response: RangeResponse = self.call(caller, "/etcdserverpb.KV/Range", range).await?;
        Ok(response.kvs)
    }

    async fn transaction(&self, caller: Caller, transaction: TxnRequest) -> Result<TxnResponse, Problem> {
        self.call(caller, "/etcdserverpb.KV/Txn", transaction).await
    }

    async fn perform_unbounded(&self, caller: Caller, request: Request) -> Result<Reply, Problem> {
        match request {
            Request::Put { key, value } => self.put_leased(caller, key, value, NO_LEASE).await,
            Request::PutExpiring { key, value, ttl } => {
                self.put_leased(caller, key, value, self.shared_lease(ttl).await?).await
            }
            Request::Get { key } => {
                let found = self.range(caller, RangeRequest { key, ..Default::default() }).await?;
                Ok(Reply::Value(first_found(found)))
            }
            Request::Scan { start, items } => {
                // A range end of one zero byte means "to the last key".
                let range_end = Bytes::from_static(&[0]);
                let range = RangeRequest { key: start, range_end, limit: i64::from(items) };
                let found = self.range(caller, range).await?;
                Ok(Reply::Items(found.into_iter().map(|pair| (pair.key, pair.value)).collect()))
            }
            Request::PutMany(pairs) => {
                for part in pairs.chunks(TRANSACTION_OPERATIONS_MAX) {
                    let put = |(key, value): &(Bytes, Bytes)| PutRequest {
                        key: key.clone(),
                        value: value.clone(),
                        lease: NO_LEASE,
                    };
                    let success = part.iter().map(|pair| operation(RequestOpKind::Put(put(pair)))).collect();
                    self.transaction(caller, TxnRequest { success, ..Default::default() }).await?;
                }
                Ok(Reply::Done)
            }
            Request::GetMany(keys) => self.get_many(caller, &keys).await,
            Request::Swap { key, found, value } => {
                self.swap(caller, vec![Change { key, found, value }]).await
            }
            Request::SwapTogether(changes) => self.swap(caller, changes).await,
            Request::Commit(_) | Request::Count { .. } | Request::Receive { .. } => {
                Err(Problem::refused("KRITA_ONLY"))
            }
            Request::Add(_) => Err(Problem::refused("NO_ATOMIC_ADD")),
            Request::ReadModifyWrite(postings) => self.read_modify_write(caller, &postings).await,
        }
    }

    /// Replaces the values if none has changed since it was read.
    async fn swap(&self, caller: Caller, changes: Vec<Change>) -> Result<Reply, Problem> {
        let response = self.transaction(caller, swap_request(changes)).await?;
        Ok(if response.succeeded { Reply::Done } else { Reply::NotSwapped })
    }

    /// Reads all balances in one request, and swaps them. A failed swap returns the current balances, so each retry
    /// takes a single round trip. The caller's timeout bounds the attempts.
    async fn read_modify_write(&self, caller: Caller, postings: &[Posting]) -> Result<Reply, Problem> {
        let reads = reads(postings.iter().map(|posting| &posting.key));
        let mut response = self
            .transaction(caller, TxnRequest { success: reads.clone(), ..Default::default() })
            .await
            .map_err(Problem::of_read)?;
        let mut conflicts = 0;
        loop {
            let swap = swap_request(Change::of_postings(postings, read_results(response))?);
            response = self.transaction(caller, TxnRequest { failure: reads.clone(), ..swap }).await?;
            if response.succeeded {
                return Ok(Reply::Posted { conflicts });
            }
            conflicts += 1;
        }
    }

    async fn get_many(&self, caller: Caller, keys: &[Bytes]) -> Result<Reply, Problem> {
        let mut values = Vec::new();
        for part in keys.chunks(TRANSACTION_OPERATIONS_MAX) {
            let success = reads(part.iter());
            let response = self.transaction(caller, TxnRequest { success, ..Default::default() }).await?;
            values.extend(read_results(response).into_iter().map(|found| found.map(|found| found.value)));
        }
        Ok(Reply::Values(values))
    }
}

/// Builds a transaction that replaces the values if none has changed since it was read.
fn swap_request(changes: Vec<Change>) -> TxnRequest {
    let unchanged = |change: &Change| {
        let version = change.found.as_ref().map_or(0, |found| found.version);
        let mod_revision = i64::try_from(version).unwrap_or(0);
        Compare { result: 0, target: 2, key: change.key.clone(), mod_revision }
    };
    let compare = changes.iter().map(unchanged).collect();
    let put = |Change { key, value, .. }| PutRequest { key, value, lease: NO_LEASE };
    let success = changes.into_iter().map(|change| operation(RequestOpKind::Put(put(change)))).collect();
    TxnRequest { compare, success, failure: Vec::new() }
}

fn reads<'a>(keys: impl Iterator<Item = &'a Bytes>) -> Vec<RequestOp> {
    let range = |key: &Bytes| RangeRequest { key: key.clone(), ..Default::default() };
    keys.map(|key| operation(RequestOpKind::Range(range(key)))).collect()
}

/// Extracts the values from the response to [`reads`].
fn read_results(response: TxnResponse) -> Vec<Option<Found>> {
    response.responses.into_iter().map(|response| first_found(response.range?.kvs)).collect()
}

fn first_found(pairs: Vec<KeyValue>) -> Option<Found> {
    let pair = pairs.into_iter().next()?;
    Some(Found { value: pair.value, version: u64::try_from(pair.mod_revision).unwrap_or(0) })
}

fn operation(request: RequestOpKind) -> RequestOp {
    RequestOp { request: Some(request) }
}

impl Target for Etcd {
    async fn perform(&self, caller: Caller, request: Request) -> Result<Reply, Problem> {
        with_timeout(caller, self.perform_unbounded(caller, request)).await
    }
}
