//! Connects the waiters to this core's replicas and its request router.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_features::changes::waiters::Host;
use krita_node_features::hosts::router_handle::RouterHandle;
use krita_node_features::writes::Stages;
use krita_node_request::RunningConfig;
use krita_node_request::header::Request;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{ShardRequest, Write};
use krita_node_shard::handles::{LogClock, ReplicaSet};
use krita_node_shard::replica::subscriptions::Subscription;
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, Notify, Runtime};

/// The [`Host`] of a real core.
#[derive(Clone)]
pub(crate) struct WaiterHost {
    pub(super) runtime: Runtime,
    pub(super) running: Rc<RunningConfig>,
    pub(super) replicas: Rc<ReplicaSet>,
    pub(super) clock: Rc<LogClock>,
    pub(super) metrics: Rc<CoreMetrics>,
    pub(super) router: Rc<RouterHandle>,
    pub(super) stages: Rc<Stages>,
}

impl Host for WaiterHost {
    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn metrics(&self) -> &CoreMetrics {
        &self.metrics
    }

    fn long_polls_max(&self) -> usize {
        self.running.counts().long_polls
    }

    fn relayed_rounds_max(&self) -> usize {
        self.running.counts().relayed_rounds(self.running.cores())
    }

    fn clock_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn validate(&self, round: &Request) -> Result<ShardRequest, Failure> {
        // The message has a timeout, so the default is not used.
        self.replicas.validate(round, Duration::ZERO).expect("a round is a request to a shard")
    }

    fn is_on_other_core(&self, shard: ShardNumber) -> bool {
        let owner = self.replicas.serving().as_ref().and_then(|serving| serving.cluster.core_of(shard));
        owner.is_some_and(|core| core != self.runtime.core())
    }

    fn dispatch(&self, request: ShardRequest, responder: Responder) {
        self.router.send(request, responder);
    }

    fn subscribe(&self, shard: ShardNumber, key: &Bytes, wake: &Notify) -> Option<Subscription> {
        self.replicas.inspect(shard, |replica| replica.subscriptions().subscribe(key.clone(), wake.clone()))
    }

    async fn await_outcome(
        &self,
        shard: ShardNumber,
        write: &Write,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        self.stages.deduplicator.await_outcome(shard, write, deadline).await
    }

    fn placement(&self, shard: ShardNumber) -> KeyPlacement {
        self.replicas.placement(shard)
    }
}
