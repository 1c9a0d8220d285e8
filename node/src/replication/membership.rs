//! Replicas that come and go on this node.
//!
//! *They come* when the leader of a group first speaks to them: a replica id names its node, and one that is newer
//! than all that this node has had of the shard (`replica_notes`) is opened empty. It knows no members, so it neither
//! campaigns nor counts; its leader fills it by the log or by a snapshot.
//!
//! *They go* when a configuration without them is committed. A replica that applies its own removal goes by itself.
//! One that missed it, because it was down, cut off, or is silent for want of traffic, asks those who may know, and
//! goes when told. One that hears of a newer replica of its own node goes too: leaders add a replica to a node only
//! once the older one is out (`orders`).
//!
//! Nothing that is told can take a member away by mistake: who answers has applied the log up to or beyond the entry by
//! which the replica believes itself to be a member, and the configuration there, which is committed, is without it. So
//! that entry was cut off, or followed by one that removed the replica; and since ids never come back, it is out for
//! good. One whose addition was cut off may still be added by the job that wants it, and is told nothing until that has
//! ended. That it is gone is durable before its data goes, so that its votes and promises
//! cannot be forgotten and then be made anew: the id is never opened again.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use krita_engine::LogError;
use krita_proto::v1;
use krita_raft::{Body, ReplicaId};
use krita_runtime::{Runtime, TaskClass};

use crate::base::failure::Failure;
use crate::base::wire::GroupMessage;
use crate::context::Serving;
use crate::core::Core;
use crate::meta::{JobKind, ShardNumber, node_of, shard_of};
use crate::peers::cluster::Cluster;
use crate::peers::replica_notes::Note;
use crate::replica::responder::Responder;
use crate::replica::{Replica, raft_time};
use crate::storage::open::{Opened, new_shard, recovered_fresh};

/// Most replicas of one core that are opened or removed at a time.
const CHANGING_MAX: usize = 16;

/// Pause after a failed write of notes.
const RETRY: Duration = Duration::from_millis(200);

/// Pause between checks whether a replica that is being removed still has writes in flight.
const REST_PAUSE: Duration = Duration::from_millis(5);

/// How often replicas that no leader speaks to ask about themselves.
const ASK_INTERVAL: Duration = Duration::from_secs(5);

/// Every so many rounds those ask too whose group is at rest, as far as they know: they may not be in it any more.
const QUIET_ROUNDS: u64 = 6;

/// Nodes that are asked beside those that the replica knows to have its group, how long they have to answer, and how
/// many questions go in one message.
const STRANGERS_ASKED: usize = 3;
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const QUESTIONS_MAX: usize = 4096;

impl<R: Runtime> Core<R> {
    /// A message is for a replica that is not here. If that is a new one of this node, it is opened; the message is
    /// lost, and its leader will say it again.
    pub(crate) fn on_message_to_stranger(
        self: &Rc<Self>,
        serving: &mut Serving<R>,
        node_number: u32,
        message: &GroupMessage,
    ) {
        let (to, from) = (message.message.to, message.message.from);
        let is_of_shard = shard_of(to).0 == message.shard && shard_of(from).0 == message.shard;
        let is_from_leader = matches!(message.message.body, Body::Append { .. } | Body::Heartbeat { .. });
        let is_ours = node_of(to).0 == serving.cluster.node_number && node_of(from).0 == node_number;
        if !is_of_shard
            || !is_from_leader
            || !is_ours
            || !serving.notes.may_open(to)
            || self.lifecycle.is_stopping()
        {
            return;
        }
        if let Some(older) = serving.replicas.get_mut(message.shard) {
            return self.retire(older, "this node has a newer replica of the shard");
        }
        let mut changing = self.changing.borrow_mut();
        if changing.len() < CHANGING_MAX && changing.insert(message.shard) {
            let core = self.clone();
            self.runtime.spawn(TaskClass::Foreground, "open-replica", async move {
                if let Err(reason) = core.open_joining(to).await {
                    tracing::warn!(
                        shard = shard_of(to).0,
                        replica = to.0,
                        reason,
                        "cannot open a new replica"
                    );
                    core.runtime.sleep(RETRY).await;
                }
                core.changing.borrow_mut().remove(&shard_of(to).0);
            });
        }
    }

    /// Creates an empty replica, which does not even know its group.
    async fn open_joining(self: &Rc<Self>, id: ReplicaId) -> Result<(), String> {
        let shard = shard_of(id).0;
        let place = || {
            let guard = self.replicas.serving();
            let serving = guard.as_ref()?;
            let log = serving.cluster.log_of(shard)?;
            let position = serving.logs.iter().position(|writer| writer.number == log)?;
            Some((serving.cluster.clone(), position, serving.logs[position].store.clone()))
        };
        let (cluster, position, store) = place().ok_or("its log is not open on this core")?;
        let new = new_shard(&cluster, id).ok_or("there is no such shard")?;
        let engine_shard = krita_engine::ShardId(shard);
        if !store.shards().contains(&engine_shard) {
            store.create_shards(vec![new.clone()]).await.map_err(|error| error.to_string())?;
        }
        self.note_replica(Note { replica: id, is_removed: false })
            .await
            .ok_or("the node is shutting down")?;
        let opened = Opened { shard: recovered_fresh(&new), is_new: true };
        let replica = self
            .opener
            .restore(&cluster, &store, position, opened, Vec::new(), self.timing())
            .map_err(|failure| failure.0)?;
        tracing::info!(shard, replica = id.0, "created a new, empty replica");
        if let Some(serving) = self.replicas.serving_mut().as_mut() {
            serving.replicas.insert(shard, replica);
        }
        Ok(())
    }

    /// Notes durably which replica of a shard is held, or held no more. `None`: the node ended before.
    async fn note_replica(&self, note: Note) -> Option<()> {
        let shard = shard_of(note.replica).0;
        self.replicas.serving_mut().as_mut()?.notes.note(note);
        while self.is_noting.get() {
            self.runtime.sleep(REST_PAUSE).await;
        }
        self.is_noting.set(true);
        let noted = self.store_notes(shard).await;
        self.is_noting.set(false);
        noted
    }

    async fn store_notes(&self, shard: u32) -> Option<()> {
        while !self.lifecycle.is_ending() {
            let (log, notes) = {
                let guard = self.replicas.serving();
                let serving = guard.as_ref()?;
                let log = serving.cluster.log_of(shard)?;
                (log, serving.notes.of(|shard| serving.cluster.log_of(shard) == Some(log)))
            };
            match notes.store(&self.runtime, self.node.config(), log).await {
                Ok(()) => return Some(()),
                Err(error) => tracing::warn!(log, %error, "cannot save the list of local replicas; retrying"),
            }
            self.runtime.sleep(RETRY).await;
        }
        None
    }

    /// Looks whether a replica has applied its own removal.
    pub(crate) fn watch_belonging(self: &Rc<Self>, replica: &mut Replica<R>) {
        if replica.has_been_removed() {
            self.retire(replica, "it was removed from its Raft group");
        }
    }

    /// Removes a replica that does not belong to its group, with its data.
    pub(crate) fn retire(self: &Rc<Self>, replica: &mut Replica<R>, reason: &'static str) {
        let shard = replica.shard;
        if replica.lifecycle().is_removing() {
            return;
        }
        // Its place is taken until the data is gone; one that is being opened is not here yet.
        self.changing.borrow_mut().insert(shard);
        replica.begin_removal();
        tracing::info!(shard, replica = replica.id.0, reason, "removing this replica");
        let (core, id) = (self.clone(), replica.id);
        self.runtime.spawn(TaskClass::Foreground, "drop-replica", async move {
            if core.drop_replica(shard, id).await.is_some() {
                core.changing.borrow_mut().remove(&shard);
                tracing::info!(shard, replica = id.0, "deleted the removed replica");
            }
        });
    }

    /// `None`: the node ended before; the next start goes on from what was noted.
    async fn drop_replica(self: &Rc<Self>, shard: u32, id: ReplicaId) -> Option<()> {
        self.note_replica(Note { replica: id, is_removed: true }).await?;
        // What it has on its way to the log must not meet a log without it.
        loop {
            self.abandon_incoming(|incoming| incoming.shard() == shard);
            let is_busy = self.replicas.inspect(shard, Replica::is_using_store)?;
            if !is_busy {
                break;
            }
            if self.lifecycle.is_ending() {
                return None;
            }
            self.runtime.sleep(REST_PAUSE).await;
        }
        let store = {
            let mut guard = self.replicas.serving_mut();
            let serving = guard.as_mut()?;
            let mut replica = serving.replicas.remove(shard)?;
            replica.fail_all(&Failure::unavailable("the replica was removed from its Raft group"));
            self.views.release_shard(shard);
            serving.departed.insert(shard, replica.source.others.borrow().clone());
            replica.store.clone()
        };
        loop {
            match store.remove_shard(krita_engine::ShardId(shard)).await {
                Ok(()) | Err(LogError::UnknownShard(_)) => return Some(()),
                Err(error) => {
                    tracing::warn!(shard, %error, "cannot delete the data of a removed replica yet")
                }
            }
            if self.lifecycle.is_ending() || store.poisoned().is_some() {
                return None;
            }
            self.runtime.sleep(RETRY).await;
        }
    }

    /// Has replicas that no leader speaks to ask whether they still belong to their groups.
    pub(crate) async fn ask_whether_removed(self: Rc<Self>) {
        for round in 1_u64.. {
            self.runtime.sleep(ASK_INTERVAL).await;
            if self.lifecycle.is_ending() {
                return;
            }
            let requests = self.membership_requests(round.is_multiple_of(QUIET_ROUNDS));
            let asked = requests.into_iter().map(|((node, _), (shard, request))| {
                let core = self.clone();
                async move { core.peers.request(node, shard, &request, ASK_TIMEOUT).await }
            });
            for reply in futures_util::future::join_all(asked).await.into_iter().flatten() {
                reply.removed.iter().for_each(|removed| self.on_told_removed(removed));
            }
        }
    }

    /// By node and core: a shard there, and the questions.
    fn membership_requests(&self, is_quiet_asked: bool) -> BTreeMap<(u32, u16), (u32, v1::AskMembership)> {
        let now = self.runtime.now();
        let guard = self.replicas.serving();
        let mut requests: BTreeMap<(u32, u16), (u32, v1::AskMembership)> = BTreeMap::new();
        let Some(serving) = guard.as_ref() else { return requests };
        let members: Vec<u32> = serving.cluster.others().map(|member| member.number).collect();
        for replica in serving.replicas.values() {
            let Some(question) = replica.removal_query(now, is_quiet_asked) else { continue };
            let mut nodes: BTreeSet<u32> = replica.source.others.borrow().iter().copied().collect();
            // Those that it knows may have left the group, too.
            let start = self.runtime.random_u64() as usize;
            let strangers = members.iter().cycle().skip(start % members.len().max(1)).take(members.len());
            nodes.extend(
                strangers.copied().filter(|node| self.peers.is_connected(*node)).take(STRANGERS_ASKED),
            );
            for node in nodes {
                let core = self.peers.core_of_shard(node, replica.shard).unwrap_or(0);
                let (_, request) =
                    requests.entry((node, core)).or_insert((replica.shard, Default::default()));
                if request.questions.len() < QUESTIONS_MAX {
                    request.questions.push(question);
                }
            }
        }
        requests
    }

    /// Another node's replicas ask whether they have been removed.
    pub(crate) fn on_ask_membership(self: &Rc<Self>, asked: v1::AskMembership, responder: Responder) {
        let (mut removed, mut unheard) = (Vec::new(), Vec::new());
        if let Some(serving) = self.replicas.serving().as_ref() {
            for question in asked.questions.iter().take(QUESTIONS_MAX) {
                let Some(replica) = serving.replicas.get(question.shard) else { continue };
                if replica.is_query_from_empty_member(question) {
                    unheard.push(question.shard);
                }
                removed.extend(
                    replica.confirm_removal(question).filter(|_| !is_awaited(&serving.cluster, question)),
                );
            }
        }
        let now = raft_time(self.runtime.now());
        for shard in unheard {
            self.replicas.with_replica(shard, |replica| replica.raft.wake(now));
        }
        responder.message(&v1::AskMembershipReply { removed });
    }

    /// Someone knows that a replica has been removed. It may have learnt more than it asked with, meanwhile.
    fn on_told_removed(self: &Rc<Self>, removed: &v1::RemovedReplica) {
        let now = self.runtime.now();
        self.replicas.with_replica(removed.shard, |replica| {
            if replica.accepts_removal(now, removed) {
                self.retire(replica, "it was removed from its Raft group while it was unreachable");
            }
        });
    }
}

/// Whether a job that runs is to bring the replica into its group.
fn is_awaited(cluster: &Cluster, question: &v1::MembershipQuestion) -> bool {
    let state = &cluster.state;
    let job = state.map().shard(ShardNumber(question.shard)).and_then(|shard| state.job(shard.job?));
    job.is_some_and(|job| match job.kind {
        JobKind::Change(change) => change.enters == Some(ReplicaId(question.replica_id)),
        JobKind::Drain(_) | JobKind::Decommission(_) => false,
    })
}
