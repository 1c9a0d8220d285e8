//! Builds the handles of core 0 on the simulated runtime, for unit tests of components.
//!
//! The tests of `krita-node` use this module too, so every build has it. The linker removes it from the server.

use std::ops::{Deref, DerefMut};
use std::rc::Rc;
use std::time::Duration;

use krita_net::MemoryBudget;
use krita_node_limits::governor::Governor;
use krita_node_request::testing;
use krita_proto::sharding::ShardNumber;
use krita_raft::Timing;
use krita_runtime::{TaskClass, timeout};

use crate::handles::{Handles, LogClock, ReplicaSet};
use crate::peers::Peers;
use crate::replica::applying::Applied;
use crate::replica::proposer::Admitted;
use crate::replica::raft_time;
use crate::replica::source::Counters;
use crate::replica::views::Views;
use crate::replication::Replication;
use crate::replication::suspects::SuspectTracker;
use crate::storage::open::ReplicaOpener;

pub use testing::Responses;

/// Lets a test propose operations that bypass the write pipeline.
pub const ADMITTED: Admitted = Admitted(());

/// The handles of core 0 of a node with two cores, which does not serve yet.
pub struct TestContext {
    shared: testing::TestContext,
    pub replicas: Rc<ReplicaSet>,
    pub clock: Rc<LogClock>,
    pub peers: Rc<Peers>,
    pub counters: Rc<Counters>,
    pub views: Rc<Views>,
    pub governor: Rc<Governor>,
    pub opener: Rc<ReplicaOpener>,
}

impl Deref for TestContext {
    type Target = testing::TestContext;

    fn deref(&self) -> &Self::Target {
        &self.shared
    }
}

impl DerefMut for TestContext {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.shared
    }
}

impl TestContext {
    pub fn handles(&self) -> Handles<'_> {
        let Self { shared, replicas, clock, peers, counters, views, .. } = self;
        let testing::TestContext { runtime, node, lifecycle, mesh, meta, running, metrics, .. } = shared;
        Handles {
            runtime,
            node,
            lifecycle,
            replicas,
            clock,
            mesh,
            meta,
            running,
            peers,
            counters,
            views,
            metrics,
            governor: &self.governor,
            memory: peers.budget(),
        }
    }

    /// Opens the log and the replicas of `cluster` on the simulated disk, and starts serving. No task ticks the
    /// replicas or emits their output.
    pub async fn serve(&self, nodes: u8) {
        let (cluster, config) = (self.cluster(nodes), self.node.config());
        self.runtime.create_directory(&config.data_directory).await.expect("the disk works");
        let timing = || Timing {
            election_timeout: config.election_timeout,
            heartbeat_interval: config.heartbeat_interval,
            lease: config.lease(),
            clock_drift_max: config.clock_drift_max(),
        };
        let serving = self
            .opener
            .open_logs(cluster.clone(), timing, async |_: u16| false)
            .await
            .expect("the log opens")
            .expect("nothing stops the node");
        self.meta.set(cluster.state.clone());
        self.peers.begin(&cluster);
        self.replicas.start_serving(serving);
    }

    /// Spawns a task that does for the data shards what `core::emit` and `core::tick` do.
    pub fn drive_data_shards(&self, replication: Replication) {
        let (runtime, replicas) = (self.runtime.clone(), self.replicas.clone());
        self.runtime.spawn(TaskClass::Foreground, "emit", async move {
            loop {
                replicas.take_dirty();
                if let Some(serving) = replicas.serving_mut().as_mut() {
                    for replica in
                        serving.replicas.values_mut().filter(|replica| replica.shard() != ShardNumber(0))
                    {
                        replica.is_dirty = false;
                        replica.raft_mut().tick(raft_time(runtime.now()));
                        while let Some(mut ready) = replica.ready(runtime.now()) {
                            replication.group_commit.append(replica, &mut serving.logs[0], &mut ready);
                        }
                        match replica.apply() {
                            Applied::All | Applied::Held => {}
                            Applied::More => replicas.mark_dirty(replica),
                            Applied::Load { from, through } => {
                                replication.log_reader.load_to_apply(replica, from, through)
                            }
                            Applied::Wait(wanted) => replication.log_reader.fetch_to_apply(replica, wanted),
                        }
                        if replica.retry_blocked(runtime.now()) {
                            replicas.mark_dirty(replica);
                        }
                    }
                    replication.group_commit.start_write(&mut serving.logs[0], 0);
                }
                timeout(&runtime, Duration::from_millis(250), replicas.round_requested()).await.ok();
            }
        });
    }

    /// A tracker for the suspect replicas of this core.
    pub fn suspects(&self) -> Rc<SuspectTracker> {
        Rc::new(SuspectTracker::new(
            self.runtime.clone(),
            self.lifecycle.clone(),
            self.replicas.clone(),
            self.peers.clone(),
        ))
    }

    /// The store of the log that [`Self::serve`] opened.
    pub fn store(&self) -> krita_engine::Store {
        self.replicas.serving().as_ref().expect("the core serves").logs[0].store.clone()
    }
}

/// Runs a test on core 0 with the default configuration.
pub fn run(test: impl AsyncFnOnce(TestContext) + 'static) {
    run_with_config("", test);
}

/// Runs a test on core 0. `settings` holds additional lines of the configuration file.
pub fn run_with_config(settings: &str, test: impl AsyncFnOnce(TestContext) + 'static) {
    testing::run_with_config(settings, async move |shared| {
        let testing::TestContext { runtime, node, running, .. } = &shared;
        let peers = Rc::new(Peers::new(runtime, node.input(), None, MemoryBudget::new(64 << 20)));
        let (counters, views) = (Rc::new(Counters::default()), Rc::new(Views::new(peers.budget())));
        let clock = Rc::new(LogClock::new(runtime.clone(), node));
        let opener = Rc::new(ReplicaOpener::new(
            runtime.clone(),
            node.clone(),
            running.clone(),
            peers.clone(),
            counters.clone(),
            views.clone(),
            clock.clone(),
        ));
        let replicas = Rc::new(ReplicaSet::default());
        let governor = Governor::new(runtime.clone(), 1_024);
        test(TestContext { shared, replicas, clock, peers, counters, views, governor, opener }).await;
    });
}
