//! Gets a starting node into its cluster, then tells all cores to serve. Runs on core 0.
//!
//! The node resumes what its data directory records. An empty node joins the members in its `join` setting, or forms
//! a cluster with its `peers` (see `krita_node_metadata::identity::forming`). If a peer reports that the cluster was
//! formed without this data directory, the node is late or was wiped, and joins instead. With `wait_for_order`, an
//! empty node first waits for an operator's command.
//!
//! An empty data directory may be a missing volume, so a node forms a cluster only with the grant from `kritad init`,
//! or on command. Without either, it searches for its cluster. Every node uses up its grant after it has stored its
//! membership, and before it serves. A crash before that leaves a node that can finish the formation, and a node that
//! has acknowledged or voted for anything has no grant.
//!
//! With `auto_join`, all nodes have the same `peers`. A node that is not among them only joins.

use std::cell::RefCell;
use std::num::NonZeroU32;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_node_failure::{Failure, NodeFailure};
use krita_node_metadata::identity::forming::{Forming, FormingOptions};
use krita_node_metadata::identity::{ClusterRecord, ClusterState, Joined, Origin};
use krita_node_metadata::{MetaState, identity};
use krita_node_request::core_messages::{CoreMessage, Serve};
use krita_node_request::topology::cluster::{Cluster, META_LOG};
use krita_node_request::topology::{cluster, replica_registry};
use krita_node_request::{CoreMesh, Lifecycle, LocalNode};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_node_shard::storage::ownership::{self, FoundingShards};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass};

use self::commands::{Target, WAITING};
use self::phase::Phase;
use crate::duplicates::DuplicateDetector;
use crate::gossip::GossipService;
use crate::host::Startup;
use crate::joining::{Admitted, JoinClient};
use crate::links::NodeLinks;
use crate::promise::Promises;

mod commands;
mod forming;
mod phase;
mod search;

/// The number of slices of a cluster that is formed without the `shards` setting. Earlier releases default to the same
/// number of shards, so they can form a cluster with this release.
const SLICES_DEFAULT: u32 = 64;

/// The pause between two rounds of join requests.
const JOIN_INTERVAL: Duration = Duration::from_millis(500);

/// An unchanged state is logged once in this many rounds.
const LOG_EVERY_ROUNDS: u32 = 20;

/// The bootstrap of one node.
pub struct Bootstrap {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    mesh: Rc<CoreMesh>,
    peers: Rc<Peers>,
    join_client: JoinClient,
    duplicates: Rc<DuplicateDetector>,
    gossip: Rc<GossipService>,
    promises: Rc<Promises>,
    phase: RefCell<Phase>,
    /// The cluster that the node has set out to create or join, so that a command to do the same succeeds.
    command: RefCell<Option<Target>>,
    /// With `auto_join`, or while the node waits: the address of a cluster member that has connected to this node.
    connected_member: RefCell<Option<String>>,
}

/// What the bootstrap task does.
enum Plan {
    Form,
    /// Join through the members at these addresses.
    Join(Vec<String>),
    /// Resume the membership that the data directory records.
    Rejoin(Joined),
}

/// How the node became a member.
enum Membership {
    Founder(ClusterRecord),
    Joined(Admitted),
}

impl Bootstrap {
    pub fn new(
        handles: &Handles<'_>,
        duplicates: Rc<DuplicateDetector>,
        gossip: Rc<GossipService>,
        promises: Rc<Promises>,
    ) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            mesh: handles.mesh.clone(),
            peers: handles.peers.clone(),
            join_client: JoinClient::new(handles),
            duplicates,
            gossip,
            promises,
            phase: RefCell::default(),
            command: RefCell::default(),
            connected_member: RefCell::default(),
        }
    }

    /// Reads the data directory and continues in a background task.
    ///
    /// # Errors
    /// The directory cannot be read, or contradicts the configuration.
    pub async fn start(self: &Rc<Self>, host: impl Startup + 'static) -> Result<(), NodeFailure> {
        let config = self.node.config();
        let stored = identity::load_cluster(&self.runtime, &config.data_directory)
            .await
            .map_err(|error| NodeFailure(error.to_string()))?;
        let is_listed = config.peers.is_empty() || config.peers.contains(&config.advertised_address);
        let plan = match stored {
            Some(Origin::Founder(state)) => {
                let peers = if is_listed { config.peers.clone() } else { Vec::new() };
                self.command.replace((!state.formed).then(|| Target::Create(peers.clone())));
                self.prepare_forming(peers, Some(state))?
            }
            Some(Origin::Joined(joined)) => {
                check_cluster_name(&joined, &config.cluster_name)?;
                self.phase.borrow_mut().complete_join(joined.clone());
                Plan::Rejoin(joined)
            }
            None => {
                ownership::refuse_orphan_logs(&self.runtime, config, identity::CLUSTER_FILE).await?;
                if config.wait_for_order {
                    tracing::info!("{WAITING}");
                    self.await_command(WAITING.to_owned());
                    return Ok(());
                }
                if !config.join.is_empty() || !is_listed {
                    self.prepare(Target::Join(config.other_nodes().cloned().collect()))?
                } else if self.node.input().grant.is_some() {
                    self.prepare(Target::Create(config.peers.clone()))?
                } else {
                    self.search_for_cluster(host);
                    return Ok(());
                }
            }
        };
        self.spawn(plan, host);
        Ok(())
    }

    /// The response to a peer that asks who this node is.
    pub fn identify(&self) -> Result<v1::IdentifyReply, Failure> {
        self.phase.borrow().identify(self.node.bare_identity())
    }

    /// Records an authenticated node that has connected before this one serves. A member connects to the addresses of
    /// all other members, so a node with an empty disk learns of its cluster even from members that are not in `peers`.
    pub fn on_peer(&self, peer: &v1::NodeIdentity) {
        let listens = self.node.config().auto_join || self.is_awaiting_command();
        if listens && !peer.cluster_id.is_empty() {
            self.connected_member.replace(Some(peer.advertised_address.clone()));
        }
    }

    /// Reports that the cluster has removed this node, until the node is stopped.
    pub fn stay_removed(self: &Rc<Self>, reason: String) {
        self.publish_status(reason, Vec::new());
        self.shut_down_on_request(|_| true);
    }

    /// Sets the status that every core reports until it serves.
    pub(crate) fn publish_status(&self, state: String, problems: Vec<String>) {
        self.mesh
            .broadcast(|| CoreMessage::FormingStatus { state: state.clone(), problems: problems.clone() });
        self.replicas.set_status(state, problems);
    }

    /// Shuts down all cores. None of them serves yet.
    fn shut_down(&self) {
        self.mesh.broadcast(|| CoreMessage::Finish);
        self.lifecycle.finish();
    }

    /// Enters the phase in which an empty node creates or joins the `target` cluster. An error leaves the phase
    /// unchanged.
    fn prepare(&self, target: Target) -> Result<Plan, NodeFailure> {
        let plan = match target.clone() {
            Target::Create(peers) => self.prepare_forming(peers, None)?,
            Target::Join(members) => {
                self.phase.borrow_mut().start_joining();
                Plan::Join(members)
            }
        };
        self.command.replace(Some(target));
        Ok(plan)
    }

    /// The addresses through which this empty node must join, because a cluster exists without it; empty if it knows of
    /// none. `members` are the peers that have reported such a cluster.
    fn members_to_join(&self, mut members: Vec<String>) -> Vec<String> {
        let config = self.node.config();
        members.extend(self.connected_member.take().filter(|_| config.auto_join));
        if config.auto_join && !members.is_empty() {
            // The members that are known so far may fail before they have admitted this node.
            members.extend(config.other_nodes().cloned());
        }
        members.sort_unstable();
        members.dedup();
        members
    }

    /// Stops forming or searching, because these members have a cluster.
    fn join_existing_cluster(&self, members: &[String]) {
        self.phase.borrow_mut().start_joining();
        self.command.take();
        tracing::info!(
            members = members.join(", "),
            "the cluster was formed without this data directory; joining it as a new member"
        );
    }

    fn prepare_forming(&self, peers: Vec<String>, stored: Option<ClusterState>) -> Result<Plan, NodeFailure> {
        let config = self.node.config();
        let options = FormingOptions {
            cluster_name: config.cluster_name.clone(),
            advertised_address: config.advertised_address.clone(),
            initial_peers: peers,
            shard_count: config.shards.unwrap_or(SLICES_DEFAULT),
            auto_shard_cores: NonZeroU32::new(self.mesh.cores().into()).filter(|_| config.shards.is_none()),
            balances_cores: true,
            supports_hash_tags: config.forms_with_hash_tags,
            feature_max: config.feature_version_max,
            replication_factor: config.replication_factor,
        };
        if stored.is_none() {
            self.duplicates.start_probation();
        }
        let forming = Forming::new(options, self.node.identity().clone(), stored)
            .map_err(|error| NodeFailure(error.to_string()))?;
        *self.phase.borrow_mut() = Phase::Forming(Box::new(forming));
        Ok(Plan::Form)
    }

    fn spawn(self: &Rc<Self>, plan: Plan, host: impl Startup + 'static) {
        let bootstrap = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "form", async move {
            if let Err(failure) = bootstrap.run(plan, &host).await {
                bootstrap.lifecycle.fail(failure.0);
            }
        });
    }

    async fn run(self: &Rc<Self>, plan: Plan, host: &impl Startup) -> Result<(), NodeFailure> {
        let membership = match plan {
            Plan::Form => self.form().await?,
            Plan::Join(members) => self.join(&members).await?,
            Plan::Rejoin(joined) => Some(Membership::Joined(Admitted { joined, state: None })),
        };
        let cluster = match membership {
            None => return Ok(()),
            Some(Membership::Founder(record)) => {
                let own = record.member_by_uuid(self.node.identity().node_uuid).ok_or_else(|| {
                    NodeFailure(
                        "this data directory is not a member of the cluster in its own cluster record"
                            .to_owned(),
                    )
                })?;
                let number = own.number;
                self.duplicates.check_formed(&record).await?;
                self.assign_shards(record, number, None).await?
            }
            Some(Membership::Joined(Admitted { joined, state })) => {
                self.assign_shards(joined.record, joined.number, state).await?
            }
        };
        if let Some(grant) = &self.node.input().grant {
            grant
                .use_up()
                .map_err(|error| NodeFailure(format!("cannot record the node's first start: {error}")))?;
        }
        self.gossip.start(&cluster)?;
        let promised = self.promises.recover().await?;
        let serve = Arc::new(Serve { cluster, promised, is_released: Arc::default() });
        self.mesh.broadcast(|| CoreMessage::Serve(serve.clone()));
        host.start_serving(serve);
        Ok(())
    }

    /// Asks the members in turn until one admits this node, and persists the admission. Returns `None` if the node was
    /// stopped first.
    async fn join(&self, members: &[String]) -> Result<Option<Membership>, NodeFailure> {
        let links = NodeLinks::new(&self.peers, &self.node);
        let (mut rounds, mut last_problems) = (0_u32, Vec::new());
        loop {
            let mut problems = Vec::new();
            for address in members.iter().take_while(|_| !self.lifecycle.is_stopping()) {
                match self.join_client.join(&links, address).await {
                    Ok(admitted) => {
                        self.persist_admission(&admitted.joined).await?;
                        links.stop();
                        return Ok(Some(Membership::Joined(admitted)));
                    }
                    Err(problem) => problems.push(format!("{address}: {problem}")),
                }
            }
            if self.lifecycle.is_stopping() {
                links.stop();
                self.shut_down();
                return Ok(None);
            }
            if problems != last_problems || rounds % LOG_EVERY_ROUNDS == 0 {
                tracing::warn!(problems = problems.join("; "), "cannot join the cluster yet; retrying");
            }
            rounds += 1;
            let state = format!("joining: not admitted yet: {}", problems.join(", "));
            self.publish_status(state, problems.clone());
            last_problems = problems;
            self.runtime.sleep(JOIN_INTERVAL).await;
        }
    }

    async fn persist_admission(&self, joined: &Joined) -> Result<(), NodeFailure> {
        tracing::info!(
            cluster = joined.record.cluster_name,
            node_number = joined.number,
            "joined the cluster"
        );
        identity::store_joined(&self.runtime, &self.node.config().data_directory, joined)
            .await
            .map_err(|error| NodeFailure(error.to_string()))?;
        self.phase.borrow_mut().complete_join(joined.clone());
        Ok(())
    }

    /// Determines which replicas this node has, and assigns every shard to one of its logs.
    async fn assign_shards(
        &self,
        record: ClusterRecord,
        node_number: u32,
        state: Option<Arc<MetaState>>,
    ) -> Result<Cluster, NodeFailure> {
        let config = self.node.config();
        let placements = cluster::placements(&record);
        let genesis = Arc::new(MetaState::formed(&record, &placements));
        let founding = cluster::founding_registry(&genesis, node_number);
        let files = replica_registry::load(&self.runtime, config).await?;
        let mut noted = founding.clone();
        files.values().for_each(|notes| noted.merge(notes));
        // The node may have replicas of shards that were created later, which `genesis` does not know.
        let last_shard = record.founding_shards().max(noted.last_shard().0);
        let has_replica: Vec<bool> =
            (1..=last_shard).map(|shard| noted.held(ShardNumber(shard)).is_some()).collect();
        let cores = self.mesh.cores();
        let first_shards = match record.balances_cores() {
            true => FoundingShards::InDefaultLogs(record.founding_shards()),
            false => FoundingShards::Spread(record.founding_shards()),
        };
        let ownership = ownership::prepare(&self.runtime, config, first_shards, &has_replica, cores).await?;
        let shard_logs: Vec<Option<u16>> =
            std::iter::once(Some(META_LOG)).chain(ownership.shard_logs).collect();
        let log_of = |shard: ShardNumber| shard_logs.get(shard.0 as usize).copied().flatten();
        replica_registry::carry_over(&self.runtime, config, &files, (&noted, &founding), log_of).await?;
        let mut cluster = Cluster {
            record,
            identity: self.node.identity().clone(),
            node_number,
            state: state.unwrap_or_else(|| genesis.clone()),
            genesis,
            noted: Arc::new(noted),
            shard_logs,
            logs_total: ownership.logs_total,
            cores,
            boot_id: self.node.input().boot_id,
            own_address: config.advertised_address.clone(),
        };
        cluster.assign_new_shards();
        Ok(cluster)
    }
}

/// Fails unless the configuration names the cluster that the data directory belongs to.
fn check_cluster_name(joined: &Joined, configured: &str) -> Result<(), NodeFailure> {
    let stored = &joined.record.cluster_name;
    if stored == configured {
        return Ok(());
    }
    Err(NodeFailure(format!(
        "the data directory belongs to cluster \"{stored}\", but cluster_name is \"{configured}\": correct \
         cluster_name or data_directory"
    )))
}
