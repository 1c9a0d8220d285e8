//! Sends a request for several shards to the core that owns them, through the mesh or to another node, and connects the
//! bundler to the links. History readers, queries and other fan-outs use it.

use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use krita_net::RequestError;
use krita_node_failure::Failure;
use krita_node_request::core_messages::NodeRequest;
use krita_node_shard::handles::bundler::{Links, Response};
use krita_node_shard::handles::fan_out::{Destination, Topology};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_node_shard::peers::requests::encode_for_core;
use krita_proto::frame::{FrameKind, RequestMessage};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{CoreId, Runtime};

use crate::event_loop::Core;

/// How often a request checks whether its destination node has gone silent. A long poll would otherwise keep waiting on
/// that node after an election.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Sends requests from this core to any core of the cluster.
#[derive(Clone)]
pub(crate) struct ShardCores {
    pub(crate) runtime: Runtime,
    pub(crate) replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    /// Weak, because the core owns the components that hold this.
    core: Weak<Core>,
}

impl ShardCores {
    pub(super) fn new(handles: &Handles<'_>, core: Weak<Core>) -> Self {
        let (runtime, replicas) = (handles.runtime.clone(), handles.replicas.clone());
        Self { runtime, replicas, peers: handles.peers.clone(), core }
    }

    pub(crate) fn core(&self) -> Result<Rc<Core>, Failure> {
        self.core.upgrade().ok_or_else(|| Failure::not_ready("the node is shutting down"))
    }

    /// Sends a request to the node's core that owns the shard. `local` wraps the request if that core is on this node.
    /// The requests that a task starts together for the cores of another node share a bundle.
    pub(crate) async fn request<Q: RequestMessage>(
        &self,
        to: Destination,
        request: Q,
        local: impl FnOnce(Box<Q>) -> NodeRequest,
        limit: Duration,
    ) -> Result<Q::Reply, Failure> {
        let remote = self.peers.core_of_shard(to.node, to.shard).filter(|_| !self.is_local(to.node));
        let Some(core) = remote else { return self.request_alone(to, request, local, limit).await };
        let response = self.core()?.bundler.send(to, Q::KIND, encode_for_core(core, &request).into(), limit);
        let reply = response.await.and_then(|frame| match frame.kind {
            FrameKind::Error => Err(RequestError::Refused(Box::new(frame.decode()?))),
            _ => Ok(frame.decode()?),
        });
        reply.map_err(|error| failure_of(to.node, error))
    }

    /// Like [`Self::request`], but never in a bundle, where its response could wait a few milliseconds for others.
    pub(crate) async fn request_alone<Q: RequestMessage>(
        &self,
        Destination { node, shard }: Destination,
        request: Q,
        local: impl FnOnce(Box<Q>) -> NodeRequest,
        limit: Duration,
    ) -> Result<Q::Reply, Failure> {
        if self.is_local(node) {
            let (core, to) = (self.core()?, CoreId(self.core_of(node, shard)));
            return core.router.ask_core(to, local(Box::new(request)), limit).await;
        }
        self.request_core(node, self.peers.core_of_shard(node, shard), &request, limit).await
    }

    /// The core of another node that relays this core's requests. `None` unless that node has several cores.
    pub(super) fn relay_core(&self, node: u32) -> Option<u16> {
        let cores = self.peers.cores_of(node).filter(|cores| *cores > 1 && !self.is_local(node))?;
        Some(self.runtime.core().0 % cores)
    }

    /// Sends a request to a core of another node. `None` means any core.
    pub(crate) async fn request_core<Q: RequestMessage>(
        &self,
        node: u32,
        core: Option<u16>,
        request: &Q,
        limit: Duration,
    ) -> Result<Q::Reply, Failure> {
        let reply = self.unless_silent(node, self.peers.request_core(node, core, request, limit)).await;
        reply.map_err(|error| failure_of(node, error))
    }

    pub(crate) fn is_local(&self, node: u32) -> bool {
        self.replicas.serving().as_ref().is_some_and(|serving| serving.cluster.node_number == node)
    }

    /// Waits for a response, but not from a node that has stopped responding.
    async fn unless_silent<T>(
        &self,
        node: u32,
        response: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        match select(pin!(response), pin!(self.await_silence(node))).await {
            Either::Left((response, _)) => response,
            Either::Right(_) => Err(RequestError::Lost("the node has stopped responding".to_owned())),
        }
    }

    /// Completes once the node has stopped responding.
    async fn await_silence(&self, node: u32) {
        loop {
            self.runtime.sleep(SILENCE_CHECK_INTERVAL).await;
            if self.peers.has_stopped_responding(node) {
                return;
            }
        }
    }
}

fn failure_of(node: u32, error: RequestError) -> Failure {
    match error {
        RequestError::Refused(error) => Failure::from_wire(*error),
        error => Failure::unavailable(format!("cannot reach node {node}: {error}")),
    }
}

impl Links for ShardCores {
    async fn forward(&self, to: Destination, kind: FrameKind, body: &Bytes, limit: Duration) -> Response {
        self.unless_silent(to.node, self.peers.forward(to.node, to.shard, kind, body, limit)).await
    }

    async fn send_bundle(
        &self,
        node: u32,
        bundle: &v1::Bundle,
        limit: Duration,
    ) -> Result<v1::BundleReply, RequestError> {
        self.unless_silent(node, self.peers.request_any_core(node, bundle, limit)).await
    }
}

impl Topology for ShardCores {
    fn voters(&self, shard: ShardNumber) -> Vec<u32> {
        self.replicas.cluster().map(|cluster| cluster.voting_nodes(shard)).unwrap_or_default()
    }

    fn core_of(&self, node: u32, shard: ShardNumber) -> u16 {
        let core = match self.replicas.serving().as_ref() {
            Some(serving) if serving.cluster.node_number == node => {
                serving.cluster.core_of(shard).map(|core| core.0)
            }
            Some(_) | None => self.peers.core_of_shard(node, shard),
        };
        core.unwrap_or(0)
    }
}
