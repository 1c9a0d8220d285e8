//! Builds the history components of a core, and connects its readers to the peers, the mesh and the request router.

use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use krita_net::RequestError;
use krita_proto::v1;
use krita_runtime::{CoreId, Runtime};

use crate::access::Caller;
use crate::base::failure::Failure;
use crate::context::messages::NodeRequest;
use crate::context::{Handles, MetaView, ReplicaSet};
use crate::core::Core;
use crate::history::{HistoryClient, HistoryService, HistoryUpkeep, Host};
use crate::meta::WATCH_SINCE;
use crate::peers::Peers;
use crate::watch::Hub;

/// How often a request checks that its node is still heard. A long poll would otherwise outlast an election.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const SILENCE_RECENT: Duration = Duration::from_secs(30);

pub(crate) struct HistoryComponents<R: Runtime> {
    pub(crate) hub: Rc<Hub<R, HistoryClient<HistoryHost<R>>>>,
    pub(crate) service: Rc<HistoryService<R>>,
    pub(crate) upkeep: Rc<HistoryUpkeep<R>>,
}

/// The [`Host`] of a real core.
pub(crate) struct HistoryHost<R: Runtime> {
    runtime: R,
    replicas: Rc<ReplicaSet<R>>,
    meta: Rc<MetaView>,
    peers: Rc<Peers<R>>,
    /// Weak, because the core owns the client that holds this.
    core: Weak<Core<R>>,
}

impl<R: Runtime> HistoryComponents<R> {
    /// Returns a function that builds them once the core's address is known.
    pub(super) fn prepare(handles: &Handles<'_, R>) -> impl FnOnce(Weak<Core<R>>) -> Self + use<R> {
        let (service, upkeep) = (Rc::new(HistoryService::new(handles)), Rc::new(HistoryUpkeep::new(handles)));
        let (runtime, replicas) = (handles.runtime.clone(), handles.replicas.clone());
        let (meta, peers, metrics) = (handles.meta.clone(), handles.peers.clone(), handles.metrics.clone());
        move |core| Self {
            hub: Hub::new(
                runtime.clone(),
                HistoryClient::new(HistoryHost { runtime, replicas, meta, peers, core }),
                metrics,
            ),
            service,
            upkeep,
        }
    }
}

impl<R: Runtime> HistoryHost<R> {
    fn core(&self) -> Result<Rc<Core<R>>, Failure> {
        self.core.upgrade().ok_or_else(|| Failure::not_ready("the node is shutting down"))
    }

    fn is_local(&self, node: u32) -> bool {
        self.replicas.serving().as_ref().is_some_and(|serving| serving.cluster.node_number == node)
    }

    /// Completes if the node has recently fallen silent. A core that shares no shard with it never hears from it.
    async fn await_silence(&self, node: u32) {
        loop {
            self.runtime.sleep(SILENCE_CHECK_INTERVAL).await;
            let was_heard =
                self.peers.heard_at(node).is_some_and(|at| self.runtime.now() < at + SILENCE_RECENT);
            if was_heard && self.peers.is_silent(node) {
                return;
            }
        }
    }
}

impl<R: Runtime> Host for HistoryHost<R> {
    type Runtime = R;

    fn runtime(&self) -> &R {
        &self.runtime
    }

    fn shard_count(&self) -> u32 {
        self.replicas.cluster().expect("watches are accepted only once the core serves").shard_count()
    }

    fn voters(&self, shard: u32) -> Vec<u32> {
        self.replicas.cluster().map(|cluster| cluster.voting_nodes(shard)).unwrap_or_default()
    }

    fn core_of(&self, node: u32, shard: u32) -> u16 {
        let core = match self.replicas.serving().as_ref() {
            Some(serving) if serving.cluster.node_number == node => {
                serving.cluster.core_of(shard).map(|core| core.0)
            }
            Some(_) | None => self.peers.core_of_shard(node, shard),
        };
        core.unwrap_or(0)
    }

    async fn send(
        &self,
        node: u32,
        request: v1::ReadHistory,
        limit: Duration,
    ) -> Result<v1::ReadHistoryReply, Failure> {
        if self.meta.feature() < WATCH_SINCE {
            return Err(Failure::needs_upgrade("watches"));
        }
        let shard = request.positions.first().map_or(0, |position| position.shard);
        if self.is_local(node) {
            let (core, to) = (self.core()?, CoreId(self.core_of(node, shard)));
            return core.ask_core(to, NodeRequest::ReadHistory(Box::new(request)), limit).await;
        }
        match select(pin!(self.peers.request(node, shard, &request, limit)), pin!(self.await_silence(node)))
            .await
        {
            Either::Left((Ok(reply), _)) => Ok(reply),
            Either::Left((Err(RequestError::Refused(error)), _)) => Err(Failure::from_wire(*error)),
            Either::Left((Err(error), _)) => {
                Err(Failure::unavailable(format!("cannot reach node {node}: {error}")))
            }
            Either::Right(_) => Err(Failure::unavailable(format!("node {node} has stopped responding"))),
        }
    }

    async fn get(&self, key: Bytes) -> Result<v1::GetReply, Failure> {
        let core = self.core()?;
        let reply = core.ask(&Caller::Node, &v1::Get { key, ..Default::default() }).await?;
        match reply.stale {
            true => Err(Failure::unavailable("no leader confirmed the read")),
            false => Ok(reply),
        }
    }
}
