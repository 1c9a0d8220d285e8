//! How a node joins a cluster that exists.
//!
//! The node asks any member, again and again until it is admitted. That member asks the leader of the meta group,
//! whose state decides (`meta/apply_members.rs`). Asking twice joins once, since the data directory has a uuid. The
//! node stores its number and the cluster's record before it takes part. After that it is a member like any other,
//! and leaders give it replicas (`membership`).
//!
//! A node joins if its configuration says so (`join`), or if it was to form a cluster with peers of which one says that
//! the cluster is formed, without this data directory: it came late, or was wiped. In the latter case its old self,
//! which holds promises that this one has forgotten, is retired by the same command that admits the new one.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_proto::error::ErrorCode;
use krita_proto::routing::VALUE_BYTES_MAX;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change as Wire;
use krita_runtime::{Runtime, TaskClass};

use crate::base::failure::{Failure, NodeFailure};
use crate::cluster::acquaintances::Noted;
use crate::cluster::downgrade_guard::DowngradeGuard;
use crate::cluster::links::NodeLinks;
use crate::context::messages::CoreMessage;
use crate::core::Core;
use crate::core::callers::Caller;
use crate::identity::{self, ClusterRecord, Joined, NodeUuid};
use crate::meta::wire::{join_from_wire, node_to_wire};
use crate::meta::{META_SHARD, MetaState};
use crate::peers::cluster::Cluster;
use crate::replica::responder::Responder;

/// How far the clock of a node that joins may be from that of the member that it asks, in milliseconds.
const CLOCK_DIFFERENCE_MAX_MS: u64 = 30_000;

/// How often a node that is not admitted yet asks again, and how long an answer may take.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
const ASK_TIMEOUT: Duration = Duration::from_secs(6);

/// After this time without the leader of shard 0, others are asked who the members are.
const OUT_OF_TOUCH: Duration = Duration::from_secs(2);

/// How long the leader of the meta group has, when a member asks it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a member waits until it has applied what that leader decided, and how often it checks.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);
const FOLLOW_PAUSE: Duration = Duration::from_millis(10);

/// Rounds of asking between two lines in the log while nothing changes.
const LOG_EVERY: u32 = 20;

/// A node that was admitted.
pub(crate) struct Admitted {
    pub(crate) joined: Joined,
    /// The cluster's state as the leader of the meta group had it then, if it fitted the answer.
    pub(crate) state: Option<Arc<MetaState>>,
}

/// Checks what a node that wants to join says, apart from what the cluster's state decides.
fn check_join(join: &v1::Join, hello: &v1::NodeIdentity, now_ms: u64) -> Result<(), String> {
    let wire = join.join.clone().ok_or("the join request does not describe a node")?;
    let checked = join_from_wire(wire).map_err(|error| error.to_string())?;
    if hello.node_uuid != checked.node.node_uuid.0[..] {
        return Err("the join request names a different node than the connection handshake".to_owned());
    }
    let difference = join.wall_clock_ms.abs_diff(now_ms);
    if difference > CLOCK_DIFFERENCE_MAX_MS {
        return Err(format!(
            "the joining node's clock differs from this member's by {difference} ms (limit {CLOCK_DIFFERENCE_MAX_MS} \
             ms): synchronize the clocks with chrony or systemd-timesyncd"
        ));
    }
    Ok(())
}

/// Reads an answer: the cluster that admits the node, or why it does not.
fn read_reply(reply: &v1::JoinReply, cluster_name: &str) -> Result<Admitted, String> {
    if reply.node_number == 0 {
        return Err(reply.reason.clone());
    }
    let record = reply.record.as_ref().ok_or("its response has no cluster record")?;
    let record = ClusterRecord::try_from(record).map_err(|invalid| invalid.to_string())?;
    if record.cluster_name != cluster_name {
        return Err(format!("it belongs to cluster \"{}\"", record.cluster_name));
    }
    let state = match reply.state.is_empty() {
        true => None,
        false => Some(Arc::new(MetaState::decode(&reply.state).map_err(|error| error.to_string())?)),
    };
    Ok(Admitted { joined: Joined { number: reply.node_number, record }, state })
}

impl<R: Runtime> Core<R> {
    /// Asks the members at these addresses, one after the other and again and again, until one says that this node is
    /// admitted, which is then durable. `None`: the node was told to stop.
    pub(crate) async fn join(self: &Rc<Self>, addresses: &[String]) -> Result<Option<Admitted>, NodeFailure> {
        let links = NodeLinks::new(self);
        let (mut rounds, mut last) = (0_u32, Vec::new());
        loop {
            let mut problems = Vec::new();
            for address in addresses {
                match self.ask_to_join(&links, address).await {
                    Ok(admitted) => {
                        self.note_joined(&admitted.joined).await?;
                        links.stop();
                        return Ok(Some(admitted));
                    }
                    Err(problem) => problems.push(format!("{address}: {problem}")),
                }
                if self.lifecycle.is_stopping() {
                    links.stop();
                    self.stop_before_serving();
                    return Ok(None);
                }
            }
            if problems != last || rounds % LOG_EVERY == 0 {
                tracing::warn!(?problems, "cannot join the cluster yet; retrying");
            }
            rounds += 1;
            let text = format!("joining: not admitted yet: {}", problems.join(", "));
            self.publish_forming(text, problems.clone());
            last = problems;
            self.runtime.sleep(ASK_INTERVAL).await;
        }
    }

    async fn ask_to_join(&self, links: &NodeLinks<R>, address: &str) -> Result<Admitted, String> {
        let reply = self.request_join(links, address).await?;
        let admitted = read_reply(&reply, &self.node.config().cluster_name)?;
        let namesake = admitted.joined.record.member_by_number(admitted.joined.number);
        match namesake.filter(|founder| founder.node_uuid != self.node.identity().node_uuid) {
            Some(founder) => Err(format!("it assigned a node number that belongs to {}", founder.node_id)),
            None => Ok(admitted),
        }
    }

    async fn request_join(&self, links: &NodeLinks<R>, address: &str) -> Result<v1::JoinReply, String> {
        let config = self.node.config();
        let known = self.replicas.serving().as_ref().map(|serving| serving.cluster.record.cluster_id);
        let request = v1::Join {
            join: Some(v1::MetaJoin {
                cluster_name: config.cluster_name.clone(),
                // A member of one cluster never joins another.
                cluster_id: known.map(|id| id.to_bytes()).unwrap_or_default(),
                node: Some(node_to_wire(&self.own_description())),
            }),
            wall_clock_ms: self.runtime.wall_clock().0,
        };
        let deadline = self.runtime.now() + ASK_TIMEOUT;
        links.link(address).request(&request, deadline).await.map_err(|error| error.to_string())
    }

    async fn note_joined(&self, joined: &Joined) -> Result<(), NodeFailure> {
        tracing::info!(
            cluster = joined.record.cluster_name,
            node_number = joined.number,
            "joined the cluster"
        );
        identity::store_joined(&self.runtime, &self.node.config().data_directory, joined)
            .await
            .map_err(|error| NodeFailure(error.to_string()))?;
        *self.first.joined.borrow_mut() = Some(joined.clone());
        Ok(())
    }

    /// Core 0: asks others who belongs to the cluster, whenever its own replica of shard 0 cannot tell. After a restart
    /// that may have applied nothing yet, and so know the founders alone, while its group is among nodes that joined
    /// later: neither would ever hear the other. Whom to ask, gossip, the configuration and earlier notes say.
    pub(crate) async fn keep_in_touch(self: Rc<Self>) {
        let (mut lost_since, mut noted) = (None, Noted::default());
        let mut guard = DowngradeGuard::default();
        while !self.lifecycle.is_ending()
            && !self.lifecycle.is_stopping()
            && !self.replication.node_removal.is_removed()
        {
            self.runtime.sleep(ASK_INTERVAL).await;
            let directory = &self.node.config().data_directory;
            guard.follow(&self.runtime, directory, self.node.identity(), self.meta.feature()).await;
            let now = self.runtime.now();
            if self.peers.take_told_removed() {
                self.ask_who_belongs(|| false).await;
                continue;
            }
            lost_since = match (self.is_in_touch(), lost_since) {
                (true, _) => {
                    self.note_acquaintances(&mut noted).await;
                    None
                }
                (false, None) => Some(now),
                (false, Some(since)) if now < since + OUT_OF_TOUCH => Some(since),
                (false, Some(_)) => {
                    self.ask_who_belongs(|| self.is_in_touch()).await;
                    None
                }
            };
        }
    }

    /// Whether the leader of shard 0 is heard, and this node a member by what is known here.
    fn is_in_touch(&self) -> bool {
        let guard = self.replicas.serving();
        let Some(serving) = guard.as_ref() else { return true };
        let is_member = serving.cluster.has_member(serving.cluster.node_number);
        let replica = serving.replicas.get(META_SHARD.0);
        is_member && replica.is_some_and(|replica| replica.is_leader() || replica.leader_node().is_some())
    }

    /// Asks one after the other until `is_enough`, or this node is told that it was removed.
    async fn ask_who_belongs(self: &Rc<Self>, is_enough: impl Fn() -> bool) {
        if let Some(state) = self.recalled_acquaintances().await {
            self.adopt_meta_state(&state);
        }
        let config = self.node.config();
        let mut addresses = [config.join.as_slice(), config.peers.as_slice()].concat();
        if let Some(serving) = self.replicas.serving().as_ref() {
            addresses.extend(serving.cluster.others().map(|member| member.address));
        }
        addresses.extend(self.meta.gossip_view().live_addresses());
        addresses.sort_unstable();
        addresses.dedup();
        addresses.retain(|address| *address != config.advertised_address);
        let links = NodeLinks::new(self);
        for address in &addresses {
            if is_enough()
                || self.replication.node_removal.is_removed()
                || self.lifecycle.is_ending()
                || self.lifecycle.is_stopping()
            {
                break;
            }
            let reply = self.request_join(&links, address).await;
            match reply.and_then(|reply| self.state_told(&reply)) {
                Ok(state) => self.adopt_meta_state(&state),
                Err(problem) => tracing::debug!(address, problem, "cannot fetch the cluster membership"),
            }
        }
        links.stop();
    }

    /// The state in an answer, which must be one of this cluster; also one that has no place for this node.
    fn state_told(&self, reply: &v1::JoinReply) -> Result<Arc<MetaState>, String> {
        let own =
            self.replicas.serving().as_ref().map(|serving| serving.cluster.record.cluster_id.to_bytes());
        let told = reply.record.as_ref().map(|record| record.cluster_id.clone());
        if own.is_none() || own != told || reply.state.is_empty() {
            return Err(format!("it returned no metadata for this cluster: {}", reply.reason));
        }
        MetaState::decode(&reply.state).map(Arc::new).map_err(|error| error.to_string())
    }

    /// Goes by a state of the meta group that another member has told or this one has noted, if it is newer.
    fn adopt_meta_state(self: &Rc<Self>, state: &Arc<MetaState>) {
        let known = self.meta.applied_index();
        if state.applied_index() <= known {
            return;
        }
        tracing::info!(
            applied = state.applied_index(),
            "the local replica of shard 0 had outdated cluster membership; using a newer copy"
        );
        self.mesh.broadcast(|| CoreMessage::Meta(state.clone()));
        self.meta.set(state.clone());
        self.replication.metadata.reload(&**self);
    }

    /// Answers a node that asks to be admitted. Core 0 only.
    pub(crate) fn answer_join(
        self: &Rc<Self>,
        hello: &v1::NodeIdentity,
        join: v1::Join,
        responder: Responder,
    ) {
        let Some(cluster) = self.replicas.serving().as_ref().map(|serving| serving.cluster.clone()) else {
            return responder.fail(&self.replicas.not_serving());
        };
        let is_same =
            join.join.as_ref().is_some_and(|join| join.cluster_id == cluster.record.cluster_id.to_bytes());
        let uuid = NodeUuid::from_bytes(&hello.node_uuid);
        let member = uuid.and_then(|uuid| cluster.number_of(uuid));
        // One of us, who wants to know who the others are: that may be what keeps shard 0 from having a leader.
        if let Some(number) = member.filter(|_| is_same) {
            return responder.message(&admission(&cluster, number));
        }
        if is_same && uuid.is_some_and(|uuid| cluster.state.has_left(uuid)) {
            let reason =
                "the joining node's data directory was removed from the cluster or retired".to_owned();
            return responder.message(&v1::JoinReply { reason, ..told(&cluster) });
        }
        if let Err(reason) = check_join(&join, hello, self.runtime.wall_clock().0) {
            return responder.message(&refuse(&hello.node_id, reason));
        }
        let (core, name) = (self.clone(), hello.node_id.clone());
        self.runtime.spawn(TaskClass::Foreground, "join", async move {
            match core.admit_node(join).await {
                Ok(reply) => responder.message(&reply),
                Err(failure) if failure.code == ErrorCode::InvalidArgument => {
                    responder.message(&refuse(&name, failure.message));
                }
                Err(failure) => responder.fail(&failure),
            }
        });
    }

    /// Has the leader of the meta group, whichever node that is, admit the node; it decides by the cluster's state.
    async fn admit_node(self: &Rc<Self>, join: v1::Join) -> Result<v1::JoinReply, Failure> {
        let change = v1::ClusterChange {
            change: join.join.map(Wire::Join),
            timeout_ms: LEADER_TIMEOUT.as_millis() as u32,
        };
        let number = self.ask(&Caller::Node, &change).await?.node_number;
        if number == 0 {
            return Err(Failure::unavailable("shard 0 did not assign a node number"));
        }
        tracing::info!(number, "admitted a node to the cluster");
        let until = self.runtime.now() + FOLLOW_TIMEOUT;
        let cluster = loop {
            let cluster = self.replicas.serving().as_ref().map(|serving| serving.cluster.clone());
            let cluster = cluster.ok_or_else(|| self.replicas.not_serving())?;
            if cluster.has_member(number) || self.runtime.now() >= until {
                break cluster;
            }
            self.runtime.sleep(FOLLOW_PAUSE).await;
        };
        Ok(admission(&cluster, number))
    }
}

/// What a member is told: its number, how the cluster was formed, and the state of it as it is known here.
fn admission(cluster: &Cluster, number: u32) -> v1::JoinReply {
    let mut reply = told(cluster);
    if !cluster.has_member(number) {
        reply.state.clear();
    }
    v1::JoinReply { node_number: number, ..reply }
}

/// What is known of the cluster here.
fn told(cluster: &Cluster) -> v1::JoinReply {
    let state = Some(cluster.state.encode()).filter(|state| state.len() <= VALUE_BYTES_MAX);
    let (record, state) = (Some((&cluster.record).into()), state.unwrap_or_default());
    v1::JoinReply { record, state, ..Default::default() }
}

fn refuse(name: &str, reason: String) -> v1::JoinReply {
    tracing::warn!(node = name, reason, "rejected a join request");
    v1::JoinReply { reason, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::tests::formed;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn hello(uuid: u8) -> v1::NodeIdentity {
        v1::NodeIdentity { node_uuid: vec![uuid; 16].into(), ..Default::default() }
    }

    fn join(uuid: u8, wall_clock_ms: u64) -> v1::Join {
        let node =
            v1::MetaNode { node_id: "n9".into(), node_uuid: vec![uuid; 16].into(), ..Default::default() };
        let join = v1::MetaJoin { cluster_name: "c".into(), node: Some(node), ..Default::default() };
        v1::Join { join: Some(join), wall_clock_ms }
    }

    #[test]
    fn who_asks_must_be_who_it_says_and_know_the_time() {
        assert!(check_join(&join(9, NOW_MS + 29_000), &hello(9), NOW_MS).is_ok());
        let late = check_join(&join(9, NOW_MS - 31_000), &hello(9), NOW_MS).expect_err("its clock is off");
        assert!(late.contains("31000 ms"), "{late}");
        assert!(check_join(&join(9, NOW_MS), &hello(8), NOW_MS).is_err(), "another node");
        assert!(check_join(&v1::Join::default(), &hello(8), NOW_MS).is_err(), "nobody");
        let mut odd = join(9, NOW_MS);
        odd.join.as_mut().expect("it is there").cluster_id = vec![1; 3].into();
        assert!(check_join(&odd, &hello(9), NOW_MS).is_err(), "no cluster id");
    }

    #[test]
    fn an_answer_is_checked_before_it_is_believed() {
        let members = (1..=2).map(|number| v1::Member {
            node_number: number,
            node_id: format!("n{number}"),
            node_uuid: vec![number as u8; 16].into(),
            address: format!("h{number}:8080"),
        });
        let record = v1::ClusterRecord {
            cluster_name: "c".into(),
            cluster_id: vec![7; 16].into(),
            members: members.collect(),
            shard_count: 8,
            replication_factor: 2,
        };
        let state = formed(3, 8, 3).encode();
        let good = v1::JoinReply { node_number: 3, reason: String::new(), record: Some(record), state };
        let admitted = read_reply(&good, "c").expect("it fits");
        assert_eq!(admitted.joined.number, 3);
        assert!(admitted.state.is_some());
        for (bad, why) in [
            (v1::JoinReply { node_number: 0, reason: "no".into(), ..good.clone() }, "refused"),
            (v1::JoinReply { record: None, ..good.clone() }, "no record"),
            (v1::JoinReply { state: vec![1, 2, 3].into(), ..good.clone() }, "no state"),
        ] {
            assert!(read_reply(&bad, "c").is_err(), "{why}");
        }
        assert!(read_reply(&good, "d").is_err(), "another cluster");
    }
}
