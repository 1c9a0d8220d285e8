//! etcd's leases, locks and watches. The field numbers are those of its `rpc.proto`, `kv.proto` and `v3lock.proto`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _};
use http::uri::PathAndQuery;
use krita_proto::keys::prefix_end;
use tonic_prost::ProstCodec;

use super::{Etcd, KeyValue, NO_LEASE};
use crate::Failure;
use crate::scenarios::Database;
use crate::target::{Caller, Problem};

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    ttl_seconds: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    id: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LockResponse {
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UnlockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UnlockResponse {}

#[derive(Clone, PartialEq, prost::Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<WatchCreateRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WatchCreateRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WatchResponse {
    #[prost(message, repeated, tag = "11")]
    events: Vec<Event>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Event {
    #[prost(message, optional, tag = "2")]
    pair: Option<KeyValue>,
}

/// A client and its lease.
pub(crate) struct Session {
    client: u32,
    lease: i64,
}

impl Etcd {
    /// Returns the lease that all puts of this thread share. A shared lease is etcd's cheapest way to expire keys.
    pub(super) async fn shared_lease(&self, ttl: Duration) -> Result<i64, Problem> {
        self.lease.get_or_try_init(|| self.grant(0, ttl)).await.copied()
    }

    async fn grant(&self, client: u32, ttl: Duration) -> Result<i64, Problem> {
        let request = LeaseGrantRequest { ttl_seconds: ttl.as_secs().cast_signed() };
        let response: LeaseGrantResponse =
            self.call(Caller::patient(client), "/etcdserverpb.Lease/LeaseGrant", request).await?;
        Ok(response.id)
    }
}

impl Database for Etcd {
    type Session = Session;
    type Lock = Bytes;

    async fn put(&self, client: u32, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.put_leased(Caller::patient(client), key, value, NO_LEASE).await.map(drop).map_err(failed)
    }

    async fn watch(
        &self,
        client: u32,
        prefix: Bytes,
    ) -> Result<LocalBoxStream<'static, Result<Vec<Bytes>, Failure>>, Failure> {
        let broken = |status: tonic::Status| Failure::new(format!("cannot watch etcd: {status}"));
        let create = WatchCreateRequest { range_end: prefix_end(&prefix), key: prefix };
        let requests = stream::iter([WatchRequest { create: Some(create) }]).chain(stream::pending());
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let codec: ProstCodec<WatchRequest, WatchResponse> = ProstCodec::default();
        let mut grpc = self.ready(client).await.map_err(failed)?.max_decoding_message_size(usize::MAX);
        let opened = grpc.streaming(tonic::Request::new(requests), path, codec).await;
        let mut responses = opened.map_err(broken)?.into_inner();
        // The first response confirms the watch.
        responses.message().await.map_err(broken)?;
        let values = |response: WatchResponse| {
            response.events.into_iter().filter_map(|event| Some(event.pair?.value)).collect()
        };
        Ok(responses.map(move |response| response.map(values).map_err(broken)).boxed_local())
    }

    async fn session(&self, client: u32, ttl: Duration) -> Result<Session, Failure> {
        Ok(Session { client, lease: self.grant(client, ttl).await.map_err(failed)? })
    }

    async fn lock(&self, session: &Session, key: Bytes) -> Result<Bytes, Failure> {
        let request = LockRequest { name: key, lease: session.lease };
        let response: LockResponse = self
            .call(Caller::patient(session.client), "/v3lockpb.Lock/Lock", request)
            .await
            .map_err(failed)?;
        Ok(response.key)
    }

    async fn unlock(&self, session: &Session, key: Bytes) -> Result<(), Failure> {
        let unlocked =
            self.call(Caller::patient(session.client), "/v3lockpb.Lock/Unlock", UnlockRequest { key }).await;
        unlocked.map(|UnlockResponse {}| ()).map_err(failed)
    }

    async fn lock_and_die(&self, key: Bytes, ttl: Duration) -> Result<(), Failure> {
        self.lock(&self.session(0, ttl).await?, key).await.map(drop)
    }
}

fn failed(problem: Problem) -> Failure {
    Failure::new(format!("a request to etcd failed: {}", problem.name))
}
