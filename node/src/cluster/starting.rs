//! How a node comes to its cluster when it starts: it goes on with what is stored, forms one with its peers, or joins
//! one.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass};

use crate::base::failure::{Failure, NodeFailure};
use crate::cluster::joining::Admitted;
use crate::cluster::links::NodeLinks;
use crate::cluster::rivals::DOUBTFUL;
use crate::context::messages::{CoreMessage, Serve};
use crate::core::Core;
use crate::identity::forming::{Forming, FormingOptions};
use crate::identity::{self, ClusterId, ClusterRecord, ClusterState, Joined, Origin};
use crate::meta::MetaState;
use crate::peers::cluster::{self, Cluster, META_LOG};
use crate::peers::replica_notes;
use crate::replica::responder::Responder;
use crate::storage::ownership;

/// How often a node that forms asks again.
const FORMING_INTERVAL: Duration = Duration::from_millis(250);

/// How often forming's state goes to the log while nothing changes.
const FORMING_LOG_EVERY: u32 = 20;

/// How a node came to its cluster.
enum Start {
    /// It is one of those that formed it.
    Formed(ClusterRecord),
    /// It came later.
    Joined(Admitted),
}

impl<R: Runtime> Core<R> {
    /// Forms or joins the cluster, in a task of its own, then lets every core serve.
    pub(crate) async fn begin_forming(self: &Rc<Self>) -> Result<(), NodeFailure> {
        if let Some(reason) = self.replication.node_removal.recorded_reason().await? {
            self.publish_forming(reason, Vec::new());
            return Ok(());
        }
        let config = self.node.config();
        let stored = identity::load_cluster(&self.runtime, &config.data_directory)
            .await
            .map_err(|error| NodeFailure(error.to_string()))?;
        let stored = match stored {
            None => {
                ownership::refuse_orphan_logs(&self.runtime, config, identity::CLUSTER_FILE).await?;
                None
            }
            Some(Origin::Founder(state)) => Some(state),
            Some(Origin::Joined(joined)) => {
                self.check_joined(&joined)?;
                *self.first.joined.borrow_mut() = Some(joined);
                None
            }
        };
        if stored.is_none() && self.first.joined.borrow().is_none() && config.wait_for_order {
            self.wait_for_order();
            return Ok(());
        }
        self.begin_with(stored, config.peers.clone(), config.join.clone())
    }

    /// Goes on with what is stored, joins the cluster of the members `join`, or forms one with `peers`.
    pub(crate) fn begin_with(
        self: &Rc<Self>,
        stored: Option<ClusterState>,
        peers: Vec<String>,
        join: Vec<String>,
    ) -> Result<(), NodeFailure> {
        if stored.is_none() && (self.first.joined.borrow().is_some() || !join.is_empty()) {
            *self.first.join_at.borrow_mut() = join;
            self.spawn_start();
            return Ok(());
        }
        let config = self.node.config();
        let options = FormingOptions {
            cluster_name: config.cluster_name.clone(),
            advertised_address: config.advertised_address.clone(),
            initial_peers: peers,
            shard_count: config.shards,
            replication_factor: config.replication_factor,
        };
        self.first.doubtful_until.set(stored.is_none().then(|| self.runtime.now() + DOUBTFUL));
        let forming = Forming::new(options, self.node.identity().clone(), stored)
            .map_err(|error| NodeFailure(error.to_string()))?;
        *self.first.forming.borrow_mut() = Some(forming);
        self.spawn_start();
        Ok(())
    }

    fn spawn_start(self: &Rc<Self>) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "form", async move {
            if let Err(failure) = core.form_and_serve().await {
                core.lifecycle.fail(failure.0);
            }
        });
    }

    /// The configuration must not mean another cluster than the data directory.
    fn check_joined(&self, joined: &Joined) -> Result<(), NodeFailure> {
        let (own, wanted) = (&joined.record.cluster_name, &self.node.config().cluster_name);
        if own == wanted {
            return Ok(());
        }
        Err(NodeFailure(format!(
            "the data directory belongs to cluster \"{own}\", but cluster_name is \"{wanted}\": correct cluster_name \
             or data_directory"
        )))
    }

    async fn form_and_serve(self: &Rc<Self>) -> Result<(), NodeFailure> {
        let joined = self.first.joined.borrow().clone();
        let start = match joined {
            Some(joined) => Some(Start::Joined(Admitted { joined, state: None })),
            None if self.first.forming.borrow().is_none() => self.join_from_start().await?,
            None => self.form().await?,
        };
        let cluster = match start {
            None => return Ok(()),
            Some(Start::Formed(record)) => {
                let own = record.member_by_uuid(self.node.identity().node_uuid).ok_or_else(|| {
                    NodeFailure(
                        "this data directory is not a member of the cluster in its own cluster record"
                            .to_owned(),
                    )
                })?;
                let number = own.number;
                self.refuse_rivals(&record).await?;
                if record.members.len() == 1 {
                    self.recall_founding().await;
                }
                self.take_shares(record, number, None).await?
            }
            Some(Start::Joined(Admitted { joined, state })) => {
                self.take_shares(joined.record, joined.number, state).await?
            }
        };
        self.begin_gossip(&cluster)?;
        let serve = Arc::new(Serve { cluster, promised: self.recall_promise().await? });
        self.mesh.broadcast(|| CoreMessage::Serve(serve.clone()));
        self.begin_serving(serve);
        let core = self.clone();
        self.runtime.spawn(TaskClass::Background, "keep-in-touch", core.keep_in_touch());
        Ok(())
    }

    /// Joins the cluster that the configuration names.
    async fn join_from_start(self: &Rc<Self>) -> Result<Option<Start>, NodeFailure> {
        let addresses = self.first.join_at.borrow().clone();
        Ok(self.join(&addresses).await?.map(Start::Joined))
    }

    /// Until the cluster is formed: one round after the other. `None`: the node was told to stop.
    async fn form(self: &Rc<Self>) -> Result<Option<Start>, NodeFailure> {
        let links = Rc::new(NodeLinks::new(self));
        let mut rounds = 0;
        let mut last = String::new();
        loop {
            if let Some(record) = self.forming_step(&links).await? {
                tracing::info!(
                    cluster = record.cluster_name,
                    members = record.members.len(),
                    "cluster formed"
                );
                return Ok(Some(Start::Formed(record)));
            }
            // From here on no record is accepted: nothing is awaited between the look and the note.
            let formed = self.with_forming(|forming| forming.formed_without_this_node());
            if !formed.is_empty() {
                self.first.is_joining.set(true);
                links.stop();
                tracing::info!(
                    members = ?formed,
                    "the cluster was formed without this data directory; joining it as a new member"
                );
                return Ok(self.join(&formed).await?.map(Start::Joined));
            }
            let status = self.with_forming(|forming| forming.status());
            if status.text != last || rounds % FORMING_LOG_EVERY == 0 {
                tracing::info!(problems = ?status.problems, "{}", status.text);
                last.clone_from(&status.text);
            }
            rounds += 1;
            self.publish_forming(status.text, status.problems);
            if self.lifecycle.is_stopping() {
                self.stop_before_serving();
                return Ok(None);
            }
            self.runtime.sleep(FORMING_INTERVAL).await;
        }
    }

    /// One round of forming: persist what must be, then ask whom must be asked. The record, once it is final; whoever
    /// must then be told so is told in the background, and learns it by asking if that fails.
    async fn forming_step(
        self: &Rc<Self>,
        links: &Rc<NodeLinks<R>>,
    ) -> Result<Option<ClusterRecord>, NodeFailure> {
        let fresh = ClusterId::random(&self.runtime);
        let step = self.with_forming(|forming| forming.step(fresh));
        if let Some(state) = &step.persist {
            self.persist_cluster(state).await?;
        }
        if let Some(record) = self.with_forming(|forming| forming.formed().cloned()) {
            let links = links.clone();
            self.runtime.spawn(TaskClass::Foreground, "tell-formed", async move {
                links.ask_all(step.requests).await;
                links.stop();
            });
            return Ok(Some(record));
        }
        links.ask_all(step.requests).await;
        Ok(self.with_forming(|forming| forming.formed().cloned()))
    }

    async fn persist_cluster(&self, state: &identity::ClusterState) -> Result<(), NodeFailure> {
        identity::store_cluster(&self.runtime, &self.node.config().data_directory, state)
            .await
            .map_err(|error| NodeFailure(error.to_string()))?;
        self.with_forming(Forming::persisted);
        Ok(())
    }

    /// What this node has of the cluster's shards, and which of its cores owns which.
    async fn take_shares(
        &self,
        record: ClusterRecord,
        node_number: u32,
        state: Option<Arc<MetaState>>,
    ) -> Result<Cluster, NodeFailure> {
        let placements = cluster::placements(&record);
        let genesis = Arc::new(MetaState::formed(&record, &placements));
        let founding = cluster::founding_notes(&genesis, node_number);
        let files = replica_notes::load(&self.runtime, self.node.config()).await?;
        let mut noted = founding.clone();
        files.values().for_each(|notes| noted.merge(notes));
        let has_replica: Vec<bool> =
            (1..=record.shard_count).map(|shard| noted.held(shard).is_some()).collect();
        let cores = self.mesh.cores();
        let ownership = ownership::prepare(&self.runtime, self.node.config(), &has_replica, cores).await?;
        let shard_logs: Vec<Option<u16>> =
            std::iter::once(Some(META_LOG)).chain(ownership.shard_logs).collect();
        let log_of = |shard: u32| shard_logs.get(shard as usize).copied().flatten();
        replica_notes::carry_over(&self.runtime, self.node.config(), &files, (&noted, &founding), log_of)
            .await?;
        Ok(Cluster {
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
            own_address: self.node.config().advertised_address.clone(),
        })
    }

    pub(crate) fn with_forming<T>(&self, change: impl FnOnce(&mut Forming) -> T) -> T {
        change(self.first.forming.borrow_mut().as_mut().expect("core 0 has forming from its start"))
    }

    /// Another node asks who this one is.
    pub(crate) fn answer_identify(&self, responder: Responder) {
        let boot_id = self.node.input().boot_id;
        if let Some(joined) = &*self.first.joined.borrow() {
            let node = v1::NodeIdentity {
                cluster_id: joined.record.cluster_id.to_bytes(),
                node_number: joined.number,
                ..self.node.bare_identity()
            };
            let (record, formed) = (Some((&joined.record).into()), true);
            let reply = v1::IdentifyReply { node: Some(node), initial_peers: Vec::new(), record, formed };
            return responder.message(&reply);
        }
        match self.first.forming.borrow().as_ref() {
            Some(forming) => responder.message(&forming.on_identify(boot_id)),
            None => responder.fail(&Failure::not_ready("the node is starting")),
        }
    }

    /// Another node proposes or fixes the cluster's record.
    pub(crate) fn answer_form(self: &Rc<Self>, from: v1::NodeIdentity, form: v1::Form, responder: Responder) {
        if self.first.forming.borrow().is_none() {
            return responder
                .fail(&Failure::not_ready("the node is starting, or is not forming a new cluster"));
        }
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "answer-form", async move {
            if core.first.is_joining.get() {
                let reason = "is joining an existing cluster".to_owned();
                return responder.message(&v1::FormReply { accepted: false, reason });
            }
            let answer = core.with_forming(|forming| forming.on_form(&from, &form));
            if let Some(state) = &answer.persist
                && let Err(failure) = core.persist_cluster(state).await
            {
                // What is on disk is not known: promise nothing.
                core.lifecycle.fail(failure.0);
                return;
            }
            responder.message(&answer.reply);
        });
    }
}
