//! Creates and deletes the replicas of one core as their Raft groups change.
//!
//! **Creation.** A replica is created when its group's leader first sends it a message. A replica ID names its node,
//! and an ID that is newer than all that this node has had for the shard (`replica_registry`) is opened empty. It knows
//! no members, so it does not campaign until its leader has sent it the log or a snapshot. The first replica of a shard
//! that a split creates has no leader; `cluster::groups` requests it.
//!
//! **Removal.** A replica is removed once a configuration without it is committed. It learns that in one of three ways:
//!
//! - It applies that configuration.
//! - It missed it, because it was down, partitioned or quiescent, and another replica confirms the removal on request.
//! - A message arrives for a newer replica on the same node. A leader adds that only after the older one's removal.
//!
//! All replicas of a shard are removed once the shard map says that the shard is.
//!
//! A removed replica's data is **retained** while a snapshot has a view of it, unless the node needs a new replica of
//! the shard. A removed replica may hold back the log, so the delay is bounded.
//!
//! **Safety.** A confirmation cannot remove a member by mistake. The responder has applied the log at least up to the
//! entry that made the replica a member, and its committed configuration excludes the replica. So that entry was either
//! truncated or followed by a removal, and replica IDs are never reused. If the entry was truncated, the job that adds
//! the replica may still retry, so no removal is confirmed until that job has ended.
//!
//! The removal is durable before the data is deleted, and the ID is never opened again. A replica therefore cannot
//! forget its votes and promises and then make new ones.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use krita_engine::LogError;
use krita_node_failure::Failure;
use krita_node_metadata::{JobKind, ShardNumber, node_of, shard_of};
use krita_node_request::raft_wire::GroupMessage;
use krita_node_request::responder::Responder;
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::topology::replica_registry::ReplicaNote;
use krita_node_request::{Lifecycle, LocalNode};
use krita_node_telemetry::events;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use krita_raft::{Body, Configuration, Membership, ReplicaId};
use krita_runtime::{Runtime, TaskClass};

use crate::handles::{Handles, ReplicaSet, Serving};
use crate::peers::Peers;
use crate::replica::views::Views;
use crate::replica::{Replica, raft_time};
use crate::replication::snapshot_receiver::SnapshotReceiver;
use crate::replication::timing::RaftTiming;
use crate::storage::open::{Opened, ReplicaOpener, new_shard, recovered_fresh};

/// A core opens no replica while this many are being opened or removed.
const CHANGING_MAX: usize = 16;

/// The pause after a failed write.
const RETRY: Duration = Duration::from_millis(200);

/// How often a task checks whether the writes that it waits for have completed.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How often a task checks whether the snapshots of a removed replica have ended.
const RETAINED_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a removed replica is retained for its snapshots.
const RETAINED_MAX: Duration = Duration::from_secs(300);

/// How often replicas without contact to a leader ask whether they were removed.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);

/// The followers of quiescent groups also ask, but only once in this many rounds.
const QUIESCENT_EVERY: u64 = 6;

/// How many nodes are asked in addition to the group's known members.
const EXTRA_NODES: usize = 3;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The most queries in one message.
const QUERIES_MAX: usize = 4096;

/// Adds replicas to the core's replica set, and removes them.
pub struct ReplicaMembership {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    views: Rc<Views>,
    opener: Rc<ReplicaOpener>,
    timing: Rc<RaftTiming>,
    snapshot_receiver: Rc<SnapshotReceiver>,
    /// The shards whose replica is being opened, removed or retained.
    changing: RefCell<BTreeSet<ShardNumber>>,
    /// A task is writing a log's list of replicas.
    is_saving: Cell<bool>,
}

impl ReplicaMembership {
    pub(super) fn new(
        handles: &Handles<'_>,
        opener: Rc<ReplicaOpener>,
        timing: Rc<RaftTiming>,
        snapshot_receiver: Rc<SnapshotReceiver>,
    ) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
            views: handles.views.clone(),
            opener,
            timing,
            snapshot_receiver,
            changing: RefCell::default(),
            is_saving: Cell::new(false),
        }
    }

    /// Handles a message for a replica that this core does not have, and creates the replica if it is a new one of this
    /// node. The message is dropped; the leader will resend it.
    pub fn on_message_for_unknown(
        self: &Rc<Self>,
        serving: &mut Serving,
        node_number: u32,
        message: &GroupMessage,
    ) {
        let (to, from) = (message.message.to, message.message.from);
        let is_of_shard = shard_of(to) == message.shard && shard_of(from) == message.shard;
        let is_from_leader = matches!(message.message.body, Body::Append { .. } | Body::Heartbeat { .. });
        let is_ours = node_of(to).0 == serving.cluster.node_number && node_of(from).0 == node_number;
        let is_in_map = serving.cluster.state.map().shard(message.shard).is_some();
        if !is_of_shard
            || !is_in_map
            || !is_from_leader
            || !is_ours
            || !serving.notes.may_open(to)
            || self.lifecycle.is_stopping()
        {
            return;
        }
        if let Some(older) = serving.replicas.get_mut(message.shard) {
            return self.remove(older, "this node has a newer replica of the shard");
        }
        self.spawn_creation(serving, to, Membership::default());
    }

    /// Creates the first replica of a new shard, as the only voter of its group, unless this node has had it before.
    pub fn create_first(self: &Rc<Self>, serving: &Serving, id: ReplicaId) {
        if serving.notes.may_open(id) {
            self.spawn_creation(serving, id, Membership::first(Configuration::new([id], [])));
        }
    }

    /// Starts a task that creates a replica. Does nothing while too many replicas are being opened or removed; the
    /// caller retries.
    fn spawn_creation(self: &Rc<Self>, serving: &Serving, id: ReplicaId, members: Membership) {
        let shard = shard_of(id);
        if serving.retained.get(shard).is_some() {
            // Drop the views of the retained replica, because the group's redundancy matters more than a cluster-wide
            // snapshot.
            return self.views.release_shard(shard);
        }
        let mut changing = self.changing.borrow_mut();
        if changing.len() < CHANGING_MAX + serving.retained.len() && changing.insert(shard) {
            let membership = self.clone();
            self.runtime.spawn(TaskClass::Foreground, "open-replica", async move {
                let created = membership.create(id, &members).await;
                membership.replicas.task_failures().record(
                    membership.runtime.now(),
                    "create a replica",
                    Some(shard.0),
                    created.as_ref().err(),
                );
                if let Err(reason) = created {
                    tracing::warn!(shard = shard.0, replica = id.0, reason, "cannot open a new replica");
                    membership.runtime.sleep(RETRY).await;
                }
                membership.changing.borrow_mut().remove(&shard);
            });
        }
    }

    /// Creates an empty replica.
    async fn create(&self, id: ReplicaId, members: &Membership) -> Result<(), String> {
        let shard = shard_of(id);
        let place = || {
            let guard = self.replicas.serving();
            let serving = guard.as_ref()?;
            let log = serving.cluster.log_of(shard)?;
            let position = serving.logs.iter().position(|writer| writer.number == log)?;
            Some((serving.cluster.clone(), position, serving.logs[position].store.clone()))
        };
        let (cluster, position, store) = place().ok_or("its log is not open on this core")?;
        let new = new_shard(&cluster, id, members).ok_or("there is no such shard")?;
        let engine_shard = krita_engine::ShardId(shard.0);
        if !store.shards().contains(&engine_shard) {
            store.create_shards(vec![new.clone()]).await.map_err(|error| error.to_string())?;
        }
        self.record(ReplicaNote { replica: id, is_removed: false })
            .await
            .ok_or("the node is shutting down")?;
        let opened = Opened { shard: recovered_fresh(&new), is_new: true };
        let replica = self
            .opener
            .restore(&cluster, &store, position, opened, Vec::new(), self.timing.current())
            .map_err(|failure| failure.0)?;
        tracing::debug!(name: events::REPLICA_CREATED, shard = shard.0, replica = id.0, "created a new, empty replica");
        if let Some(serving) = self.replicas.serving_mut().as_mut() {
            serving.replicas.insert(shard, replica);
            serving.created.insert(shard);
        }
        Ok(())
    }

    /// Records durably that a replica was created or removed. Returns `None` if the core ended first.
    async fn record(&self, note: ReplicaNote) -> Option<()> {
        let shard = shard_of(note.replica);
        self.replicas.serving_mut().as_mut()?.notes.note(note);
        while self.is_saving.get() {
            self.runtime.sleep(POLL_INTERVAL).await;
        }
        self.is_saving.set(true);
        let saved = self.save_list(shard).await;
        self.is_saving.set(false);
        saved
    }

    async fn save_list(&self, shard: ShardNumber) -> Option<()> {
        while !self.lifecycle.is_ending() {
            let (log, notes) = {
                let guard = self.replicas.serving();
                let serving = guard.as_ref()?;
                let log = serving.cluster.log_of(shard)?;
                (log, serving.notes.of(|shard| serving.cluster.log_of(shard) == Some(log)))
            };
            let saved = notes.store(&self.runtime, self.node.config(), log).await;
            self.replicas.task_failures().record(
                self.runtime.now(),
                "save the list of replicas",
                None,
                saved.as_ref().err(),
            );
            match saved {
                Ok(()) => return Some(()),
                Err(error) => tracing::warn!(log, %error, "cannot save the list of local replicas; retrying"),
            }
            self.runtime.sleep(RETRY).await;
        }
        None
    }

    /// Removes a replica if it has applied a configuration that excludes it.
    pub fn remove_if_excluded(self: &Rc<Self>, replica: &mut Replica) {
        if replica.group_mut().has_been_removed() {
            self.remove(replica, "it was removed from its Raft group");
        }
    }

    /// Removes the replicas of the shards that the map says were removed.
    pub fn drop_removed_shards(self: &Rc<Self>, serving: &mut Serving) {
        let map = serving.cluster.state.map();
        serving.departed.retain(|shard, _| !map.is_removed(*shard));
        for replica in serving.replicas.values_mut().filter(|it| map.is_removed(it.shard())) {
            self.remove(replica, "its shard was removed");
        }
    }

    /// Takes a replica out of service, and deletes its data in the background.
    fn remove(self: &Rc<Self>, replica: &mut Replica, reason: &'static str) {
        let shard = replica.shard();
        if replica.lifecycle().is_removing() {
            return;
        }
        // No new replica of the shard may be opened until the data is deleted.
        self.changing.borrow_mut().insert(shard);
        replica.lifecycle_mut().begin_removal();
        tracing::info!(shard = shard.0, replica = replica.id().0, reason, "removing this replica");
        let (membership, id) = (self.clone(), replica.id());
        self.runtime.spawn(TaskClass::Foreground, "drop-replica", async move {
            if membership.delete(shard, id).await.is_some() {
                membership.changing.borrow_mut().remove(&shard);
                tracing::debug!(
                    name: events::REPLICA_DELETED,
                    shard = shard.0,
                    replica = id.0,
                    "deleted the removed replica"
                );
            }
        });
    }

    /// Records a replica's removal and deletes its data. Returns `None` if the core shut down first. The next start
    /// then completes a removal that was recorded.
    async fn delete(&self, shard: ShardNumber, id: ReplicaId) -> Option<()> {
        self.record(ReplicaNote { replica: id, is_removed: true }).await?;
        // The replica's pending writes must complete while the log still has the shard.
        loop {
            self.snapshot_receiver.abort_shards(&[shard]);
            let is_busy = self.replicas.inspect(shard, Replica::is_using_store)?;
            if !is_busy {
                break;
            }
            if self.lifecycle.is_ending() {
                return None;
            }
            self.runtime.sleep(POLL_INTERVAL).await;
        }
        {
            let mut guard = self.replicas.serving_mut();
            let serving = guard.as_mut()?;
            let mut replica = serving.replicas.remove(shard)?;
            replica.fail_all(&Failure::unavailable("the replica was removed from its Raft group"));
            serving.departed.insert(shard, replica.source().others.borrow().clone());
            serving.retained.insert(shard, replica);
        }
        let retained_until = self.runtime.now() + RETAINED_MAX;
        while self.views.has_snapshot_of(shard) && self.runtime.now() < retained_until {
            if self.lifecycle.is_ending() {
                return None;
            }
            self.runtime.sleep(RETAINED_POLL_INTERVAL).await;
        }
        self.views.release_shard(shard);
        let store = self.replicas.serving_mut().as_mut()?.retained.remove(shard)?.store().clone();
        loop {
            let removed = store.remove_shard(krita_engine::ShardId(shard.0)).await;
            self.replicas.task_failures().record(
                self.runtime.now(),
                "delete a replica",
                Some(shard.0),
                removed.as_ref().err(),
            );
            match removed {
                Ok(()) | Err(LogError::UnknownShard(_)) => return Some(()),
                Err(error) => {
                    tracing::warn!(shard = shard.0, %error, "cannot delete the data of a removed replica yet")
                }
            }
            if self.lifecycle.is_ending() || store.poisoned().is_some() {
                return None;
            }
            self.runtime.sleep(RETRY).await;
        }
    }

    /// Periodically asks other nodes whether the replicas without contact to a leader were removed. Runs until the core
    /// shuts down.
    pub async fn query_removals(self: Rc<Self>) {
        for round in 1_u64.. {
            self.runtime.sleep(QUERY_INTERVAL).await;
            if self.lifecycle.is_ending() {
                return;
            }
            let requests = self.queries(round.is_multiple_of(QUIESCENT_EVERY));
            let replies = requests.into_iter().map(|((node, _), (shard, request))| {
                let membership = self.clone();
                async move { membership.peers.request(node, shard, &request, QUERY_TIMEOUT).await }
            });
            for reply in krita_runtime::join_all(replies).await.into_iter().flatten() {
                reply.removed.iter().for_each(|removed| self.on_removal_confirmed(removed));
            }
        }
    }

    /// The queries by node and core, each with a shard that routes the request to that core.
    fn queries(&self, includes_quiescent: bool) -> BTreeMap<(u32, u16), (ShardNumber, v1::AskMembership)> {
        let now = self.runtime.now();
        let guard = self.replicas.serving();
        let mut requests: BTreeMap<(u32, u16), (ShardNumber, v1::AskMembership)> = BTreeMap::new();
        let Some(serving) = guard.as_ref() else { return requests };
        let members: Vec<u32> = serving.cluster.others().map(|member| member.number).collect();
        for replica in serving.replicas.values() {
            let Some(question) = replica.group().removal_query(replica.lifecycle(), now, includes_quiescent)
            else {
                continue;
            };
            let mut nodes: BTreeSet<u32> = replica.source().others.borrow().iter().copied().collect_tree();
            // Ask other nodes too, because the members that the replica knows may also have left the group.
            let start = self.runtime.random_u64() as usize;
            let extra = members.iter().cycle().skip(start % members.len().max(1)).take(members.len());
            nodes.extend(extra.copied().filter(|node| self.peers.is_connected(*node)).take(EXTRA_NODES));
            for node in nodes {
                let core = self.peers.core_of_shard(node, replica.shard()).unwrap_or(0);
                let (_, request) =
                    requests.entry((node, core)).or_insert((replica.shard(), Default::default()));
                if request.questions.len() < QUERIES_MAX {
                    request.questions.push(question);
                }
            }
        }
        requests
    }

    /// Answers another node that asks whether its replicas were removed.
    pub fn on_query(&self, request: v1::AskMembership, responder: Responder) {
        let (mut removed, mut with_empty_member) = (Vec::new(), Vec::new());
        if let Some(serving) = self.replicas.serving().as_ref() {
            for question in request.questions.iter().take(QUERIES_MAX) {
                let Some(replica) = serving.replicas.get(ShardNumber(question.shard)) else { continue };
                if replica.group().is_query_from_empty_member(question) {
                    with_empty_member.push(ShardNumber(question.shard));
                }
                removed.extend(
                    replica
                        .group()
                        .confirm_removal(replica.lifecycle(), replica.applied(), question)
                        .filter(|_| !is_being_added(&serving.cluster, question)),
                );
            }
        }
        let now = raft_time(self.runtime.now());
        for shard in with_empty_member {
            self.replicas.with_replica(shard, |replica| replica.raft_mut().wake(now));
        }
        responder.message(&v1::AskMembershipReply { removed });
    }

    /// Handles another replica's confirmation that a local one was removed.
    fn on_removal_confirmed(self: &Rc<Self>, removed: &v1::RemovedReplica) {
        let now = self.runtime.now();
        self.replicas.with_replica(ShardNumber(removed.shard), |replica| {
            if replica.group().accepts_removal(now, removed) && !replica.lifecycle().is_removing() {
                tracing::debug!(name: events::REMOVAL_MISSED, shard = removed.shard, "this replica missed its removal");
                self.remove(replica, "it was removed from its Raft group while it was unreachable");
            }
        });
    }
}

/// Whether a running job will add the replica to its group.
fn is_being_added(cluster: &Cluster, question: &v1::MembershipQuestion) -> bool {
    let state = &cluster.state;
    let job = state.map().shard(ShardNumber(question.shard)).and_then(|shard| state.job(shard.job?));
    job.is_some_and(|job| match job.kind {
        JobKind::Change(change) => change.enters == Some(ReplicaId(question.replica_id)),
        JobKind::Drain(_) | JobKind::Decommission(_) | JobKind::Transfer(_) => false,
    })
}
