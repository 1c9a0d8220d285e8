//! Builds the history components of a core, and connects its readers to the other cores and the request router.

use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_api::access::Caller;
use krita_node_api::context::messages::NodeRequest;
use krita_node_base::failure::Failure;
use krita_proto::feature::Feature;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::changes::history::{HistoryClient, HistoryService, HistoryUpkeep, Host};
use crate::changes::watch::Hub;
use crate::context::Handles;
use crate::context::fan_out::Destination;
use crate::core::Core;
use crate::core::shard_cores::ShardCores;

pub(crate) struct HistoryComponents<R: Runtime> {
    pub(crate) hub: Rc<Hub<R, HistoryClient<ShardCores<R>>>>,
    pub(crate) service: Rc<HistoryService<R>>,
    pub(crate) upkeep: Rc<HistoryUpkeep<R>>,
}

impl<R: Runtime> HistoryComponents<R> {
    /// Returns a function that builds the components once a reference to the core exists.
    pub(super) fn prepare(handles: &Handles<'_, R>) -> impl FnOnce(Weak<Core<R>>) -> Self + use<R> {
        let (service, upkeep) = (Rc::new(HistoryService::new(handles)), Rc::new(HistoryUpkeep::new(handles)));
        let (runtime, metrics) = (handles.runtime.clone(), handles.metrics.clone());
        let host = ShardCores::prepare(handles);
        move |core| Self { hub: Hub::new(runtime, HistoryClient::new(host(core)), metrics), service, upkeep }
    }
}

impl<R: Runtime> Host for ShardCores<R> {
    type Runtime = R;

    fn runtime(&self) -> &R {
        &self.runtime
    }

    fn ring(&self) -> Arc<ShardRing> {
        self.replicas.serving_ring()
    }

    async fn send(
        &self,
        node: u32,
        request: v1::ReadHistory,
        limit: Duration,
    ) -> Result<v1::ReadHistoryReply, Failure> {
        if self.meta.feature() < Feature::Watch.version() {
            return Err(Failure::needs_upgrade("watches"));
        }
        let shard = request.positions.first().map_or(0, |position| position.shard);
        self.request(
            Destination { node, shard: ShardNumber(shard) },
            request,
            NodeRequest::ReadHistory,
            limit,
        )
        .await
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
