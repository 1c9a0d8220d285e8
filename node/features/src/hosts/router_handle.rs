//! Lets the components of a core send requests of their own. The router calls those components, so it is built after
//! them, in `routing`, and they reach it only through a [`RouterHandle`].

use std::cell::{OnceCell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::message::Message;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::ShardRequest;
use krita_node_service::backend::Backend;
use krita_node_service::chain::Chain;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_proto::frame::{FrameKind, RequestMessage};
use krita_proto::sharding::ShardRing;
use krita_runtime::{CoreId, Runtime, timeout};

use crate::queues::Requests;
use crate::transaction::{body_of, decode_reply};

pub trait Router {
    /// Passes the request to the core that owns its shard, or to another node.
    fn send_to_shard(self: Rc<Self>, request: ShardRequest, responder: Responder);

    /// Passes the request to a core of this node, which may be this one.
    fn send_to_core(self: Rc<Self>, core: CoreId, request: NodeRequest, responder: Responder);

    /// The router as the front ends see it.
    fn backend(self: Rc<Self>) -> Box<dyn Backend>;
}

pub struct RouterHandle {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    chain: Rc<Chain>,
    /// Weak, because the router owns the components that hold this handle.
    router: OnceCell<Weak<dyn Router>>,
}

/// Passes a response to a task of this core.
struct LocalSink(RefCell<Option<oneshot::Sender<(FrameKind, Bytes)>>>);

impl RouterHandle {
    pub fn new(handles: &Handles<'_>, chain: Rc<Chain>) -> Rc<Self> {
        let (runtime, replicas) = (handles.runtime.clone(), handles.replicas.clone());
        Rc::new(Self { runtime, replicas, chain, router: OnceCell::new() })
    }

    pub fn connect(&self, router: &Rc<impl Router + 'static>) {
        assert!(self.router.set(Rc::downgrade(router) as Weak<dyn Router>).is_ok(), "a core has one router");
    }

    /// Executes a request once, as a native client with all permissions would. Its `timeout_ms` bounds the wait.
    ///
    /// If the future is dropped, a write may still be applied.
    pub async fn ask<M: RequestMessage + Clone + Into<Message>>(
        &self,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        self.chain.ask(&*self.router()?.backend(), request).await
    }

    /// Sends a decoded request, and returns the kind and the body of its response.
    pub async fn answer_to(&self, request: ShardRequest) -> Result<(FrameKind, Bytes), Failure> {
        self.chain.await_dispatch(request, |request, responder| self.send(request, responder)).await
    }

    pub fn send(&self, request: ShardRequest, responder: Responder) {
        match self.router() {
            Ok(router) => router.send_to_shard(request, responder),
            Err(failure) => responder.fail(&failure),
        }
    }

    /// Sends a request to a core, which may be this one, and waits for its response.
    pub async fn ask_core<M: prost::Message + Default>(
        &self,
        core: CoreId,
        request: NodeRequest,
        limit: Duration,
    ) -> Result<M, Failure> {
        let (sender, receiver) = oneshot::channel();
        let sink = Rc::new(LocalSink(RefCell::new(Some(sender))));
        self.router()?.send_to_core(core, request, Responder::new(sink, 0, false));
        match timeout(&self.runtime, limit, receiver).await {
            Ok(Ok(response)) => decode_reply(body_of(response)?),
            Ok(Err(_)) | Err(_) => Err(Failure::unavailable(format!("{core} did not respond"))),
        }
    }

    fn router(&self) -> Result<Rc<dyn Router>, Failure> {
        let router = self.router.get().expect("the router is connected before any task starts");
        router.upgrade().ok_or_else(|| Failure::not_ready("the node is shutting down"))
    }
}

impl Requests for Rc<RouterHandle> {
    fn ring(&self) -> Result<Arc<ShardRing>, Failure> {
        Ok(self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?.ring().clone())
    }

    async fn execute<M: RequestMessage + Clone + Into<Message>>(
        &self,
        request: M,
    ) -> Result<M::Reply, Failure> {
        self.ask(&request).await
    }
}

impl ReplySink for LocalSink {
    fn reply(&self, _: u64, kind: FrameKind, body: Bytes) {
        if let Some(sender) = self.0.take() {
            // The task may have timed out.
            let _ = sender.send((kind, body));
        }
    }

    fn is_open(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|sender| !sender.is_canceled())
    }
}
