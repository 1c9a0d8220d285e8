//! Tests of the cluster components on one simulated core, with a fake in place of the rest of the node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_engine::{LogError, ShardId, Store};
use krita_net::gossip::{Health, Profile, Vitals};
use krita_node_failure::Failure;
use krita_node_metadata::identity::NodeUuid;
use krita_node_metadata::testing::{apply, description};
use krita_node_metadata::{Command, Join, MetaState, NodeDescription, Outcome};
use krita_node_request::core_messages::{NodeRequest, Serve};
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::view::{Sighting, Standing, View};
use krita_node_security::audit::AuditEvent;
use krita_node_shard::handles::testing::{self, TestContext};
use krita_proto::frame::RequestMessage;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::Term;
use krita_runtime::{CoreId, Instant, TaskClass};
use prost::Message;

use super::host::{
    AuditTrail, Checkpoints, CoreRequests, MembershipFollower, MetaGroup, ShardRequests, Splits, Startup,
};

mod bootstrap;
mod groups;
mod hold;
mod membership;
mod meta_leader;
mod meta_service;
mod recovery;
mod status;

/// Core 0 of node 1, whose data directory is empty.
pub(super) struct Fixture {
    context: TestContext,
    host: Rc<FakeHost>,
}

pub(super) fn run(test: impl AsyncFnOnce(Fixture) + 'static) {
    run_with_config("", test);
}

/// `settings` holds additional lines of the configuration file.
pub(super) fn run_with_config(settings: &str, test: impl AsyncFnOnce(Fixture) + 'static) {
    testing::run_with_config(settings, async |context| {
        context.runtime.create_directory(&context.node.config().data_directory).await.unwrap();
        test(Fixture { context, host: Rc::default() }).await;
    });
}

impl Deref for Fixture {
    type Target = TestContext;

    fn deref(&self) -> &TestContext {
        &self.context
    }
}

impl Fixture {
    /// Lets the other tasks run for this much simulated time.
    pub(super) async fn pass_seconds(&self, seconds: u64) {
        self.runtime.sleep(Duration::from_secs(seconds)).await;
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.runtime.spawn(TaskClass::Foreground, "component", task);
    }

    fn deadline(&self) -> Instant {
        self.runtime.now() + Duration::from_secs(1)
    }

    /// Serves in a cluster of this many nodes, as the leader of shard 0.
    async fn lead(&self, nodes: u8) {
        self.serve(nodes).await;
        self.host.led.replace(Some(self.cluster(nodes).state.clone()));
    }

    /// Publishes a gossip view in which these nodes are up.
    fn set_alive(&self, nodes: &[u8]) {
        let sighting = |number: u8| Sighting {
            standing: Standing::Up { since: self.runtime.now() },
            profile: Arc::new(Profile {
                node_number: number.into(),
                address: format!("node{number}:8080"),
                ..Profile::default()
            }),
            incarnation: 1,
            vitals: Vitals { health: Health::Healthy, ..Vitals::default() },
            unreached_since: None,
        };
        let nodes = nodes.iter().map(|number| (NodeUuid([*number; 16]), sighting(*number))).collect();
        self.meta.set_gossip_view(Arc::new(View { started_at: None, nodes }));
    }

    /// A cluster of this node alone, which node 2 has joined.
    fn grown_cluster(&self) -> Cluster {
        let cluster = self.cluster(1);
        let mut state = MetaState::clone(&cluster.state);
        apply(&mut state, &Command::Join(join(description(2)))).unwrap();
        cluster.with_state(&Arc::new(state)).unwrap()
    }
}

fn join(node: NodeDescription) -> Join {
    Join { cluster_name: "test".to_owned(), cluster_id: None, node }
}

/// Applies metadata commands immediately, and records all other calls.
#[derive(Default)]
struct FakeHost {
    /// The state of shard 0 while this node is its leader.
    led: RefCell<Option<Arc<MetaState>>>,
    /// Competing commands. One of them is applied just before each proposal.
    competing: RefCell<Vec<Command>>,
    proposals: Cell<u32>,
    barriers: Cell<u32>,
    /// Barriers wait while this is locked.
    barrier_gate: futures_util::lock::Mutex<()>,
    /// The encoded requests to shards. They all fail.
    requests: RefCell<Vec<Vec<u8>>>,
    version_floors: RefCell<BTreeMap<u32, u64>>,
    /// The encoded response of each core. The other cores do not respond.
    core_replies: RefCell<BTreeMap<u16, Vec<u8>>>,
    serve: RefCell<Option<Arc<Serve>>>,
    metadata_updates: Cell<u32>,
    audited: RefCell<Vec<AuditEvent>>,
    checkpoints: RefCell<Vec<ShardId>>,
}

impl FakeHost {
    fn state(&self) -> Arc<MetaState> {
        self.led.borrow().clone().expect("this node leads")
    }

    fn apply(&self, command: &Command) -> Outcome {
        apply(Arc::make_mut(self.led.borrow_mut().as_mut().expect("this node leads")), command)
    }

    fn set_core_reply(&self, core: u16, reply: &impl Message) {
        self.core_replies.borrow_mut().insert(core, reply.encode_to_vec());
    }

    fn take_changes(&self) -> Vec<v1::cluster_change::Change> {
        let decode = |bytes: &Vec<u8>| v1::ClusterChange::decode(&bytes[..]).unwrap().change.unwrap();
        self.requests.take().iter().map(decode).collect()
    }
}

impl MetaGroup for Rc<FakeHost> {
    fn least_free_bytes(&self, _: &MetaState) -> Option<u64> {
        None
    }
    fn leader_state(&self) -> Option<(Term, Arc<MetaState>)> {
        Some((Term(1), self.led.borrow().clone()?))
    }

    fn local_state(&self) -> Option<(Arc<MetaState>, v1::ServedBy)> {
        Some((self.led.borrow().clone()?, v1::ServedBy::default()))
    }

    async fn read_barrier(&self, _: Instant) -> Result<(), Failure> {
        drop(self.barrier_gate.lock().await);
        self.barriers.set(self.barriers.get() + 1);
        self.leader_state().map(drop).ok_or_else(|| Failure::unavailable("not the leader"))
    }

    fn record_attempt(&self, _: &'static str, _: ShardNumber, _: Option<&str>) {}

    async fn propose_once(
        &self,
        command: &Command,
        record: Option<v1::MetaChangeRecord>,
    ) -> Result<Outcome, Failure> {
        self.proposals.set(self.proposals.get() + 1);
        if let Some(competing) = self.competing.borrow_mut().pop() {
            self.apply(&competing).expect("the competing command wins");
        }
        let checked = self.state().check_proposal(command);
        Ok(checked.and_then(|()| {
            let Some(record) = record else { return self.apply(command) };
            let mut led = self.led.borrow_mut();
            let state = Arc::make_mut(led.as_mut().expect("this node leads"));
            state.apply_once(state.applied_index() + 1, command, record)
        }))
    }
}

impl Splits for Rc<FakeHost> {
    async fn awaits_seed(&self, _: &MetaState, _: ShardNumber) -> bool {
        false
    }
}

impl ShardRequests for Rc<FakeHost> {
    async fn send_request<M: RequestMessage + Clone + Into<krita_node_request::message::Message>>(
        &self,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        self.requests.borrow_mut().push(request.encode_to_vec());
        Err(Failure::unavailable("no leader"))
    }

    async fn advance_versions(
        &self,
        (shard, _): (ShardNumber, HashRange),
        floor: u64,
        _: Duration,
    ) -> Result<(), Failure> {
        self.version_floors.borrow_mut().insert(shard.0, floor);
        Ok(())
    }
}

impl AuditTrail for Rc<FakeHost> {
    fn audit(&self, event: AuditEvent) {
        self.audited.borrow_mut().push(event);
    }
}

impl CoreRequests for Rc<FakeHost> {
    async fn query_core<M: Message + Default>(&self, core: CoreId, _: NodeRequest) -> Option<M> {
        self.core_replies.borrow().get(&core.0).map(|bytes| M::decode(&bytes[..]).unwrap())
    }
}

impl Startup for Rc<FakeHost> {
    fn start_serving(&self, serve: Arc<Serve>) {
        self.serve.replace(Some(serve));
    }
}

impl MembershipFollower for Rc<FakeHost> {
    fn on_new_metadata(&self) {
        self.metadata_updates.set(self.metadata_updates.get() + 1);
    }

    fn is_node_removed(&self) -> bool {
        false
    }
}

impl Checkpoints for Rc<FakeHost> {
    async fn checkpoint_now(&self, _: &Store, shard: ShardId) -> Result<(), LogError> {
        self.checkpoints.borrow_mut().push(shard);
        Err(LogError::Refused("the replica is busy".to_owned()))
    }
}
