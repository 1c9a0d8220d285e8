//! The server side of `Join`. Runs on core 0 of any member.
//!
//! The member validates the request and forwards it to the leader of shard 0, whose state machine decides
//! (`node/metadata/src/apply_members.rs`). If the node was wiped, the same command retires its old identity, whose
//! votes it has forgotten. A node that is or was a member receives this member's copy of the metadata instead; see
//! `refresh`.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::identity::NodeUuid;
use krita_node_metadata::wire::join_from_wire;
use krita_node_request::LocalNode;
use krita_node_request::responder::Responder;
use krita_node_request::topology::cluster::Cluster;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_proto::error::ErrorCode;
use krita_proto::routing::VALUE_BYTES_MAX;
use krita_proto::safeguards::Safeguards;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::{Runtime, TaskClass};

use crate::host::ShardRequests;

/// The largest accepted difference between the clocks of the joining node and this member.
const CLOCK_DIFFERENCE_MAX_MS: u64 = 30_000;

/// How long the leader of shard 0 has to decide.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);

/// How long this member waits to apply the leader's decision locally, and how often it checks.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct JoinService {
    runtime: Runtime,
    node: Rc<LocalNode>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
}

impl JoinService {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
        }
    }

    /// Answers a join request. `sender` is the identity from the connection's handshake.
    pub fn answer(
        self: &Rc<Self>,
        shards: impl ShardRequests + 'static,
        sender: &v1::NodeIdentity,
        join: v1::Join,
        responder: Responder,
    ) {
        let Some(cluster) = self.replicas.cluster() else {
            // Leave out this node's status. It may quote the sender's, which would then quote this response in turn.
            return responder.fail(&Failure::not_ready("this node is not ready: it is not a running member"));
        };
        let is_connected = |number| number == cluster.node_number || self.peers.is_connected(number);
        if let Some(reply) = reply_to_known_node(&cluster, sender, &join, is_connected) {
            return responder.message(&reply);
        }
        let (own, missing) = (&self.node.input().safeguards, Safeguards(join.missing_safeguards));
        let validated = validate(&join, sender, self.runtime.wall_clock().0);
        if let Err(reason) = validated.and_then(|()| own.requirement().check(&sender.node_id, missing)) {
            return responder.message(&reject(&sender.node_id, reason));
        }
        if let Some(lacked) = missing.unmet(Safeguards(!own.missing().0)) {
            tracing::warn!(
                node = sender.node_id,
                safeguard = lacked.name(),
                "a joining node lacks a safeguard of this one"
            );
        }
        let (join_service, name) = (self.clone(), sender.node_id.clone());
        self.runtime.spawn(TaskClass::Foreground, "join", async move {
            match join_service.admit(&shards, join).await {
                Ok(reply) => responder.message(&reply),
                Err(failure) if failure.code == ErrorCode::InvalidArgument => {
                    responder.message(&reject(&name, failure.message));
                }
                Err(failure) => responder.fail(&failure),
            }
        });
    }

    async fn admit(&self, shards: &impl ShardRequests, join: v1::Join) -> Result<v1::JoinReply, Failure> {
        let change = v1::ClusterChange {
            change: join.join.map(Change::Join),
            id: None,
            timeout_ms: LEADER_TIMEOUT.as_millis() as u32,
        };
        let number = shards.send_request(&change).await?.node_number;
        if number == 0 {
            return Err(Failure::unavailable("shard 0 did not assign a node number"));
        }
        tracing::info!(number, "admitted a node to the cluster");
        let deadline = self.runtime.now() + APPLY_TIMEOUT;
        loop {
            let cluster = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?;
            if cluster.has_member(number) || self.runtime.now() >= deadline {
                return Ok(accept(&cluster, number));
            }
            self.runtime.sleep(APPLY_POLL_INTERVAL).await;
        }
    }
}

/// Builds the response to a current or former member. This must not need the leader of shard 0, because the sender's
/// outdated membership may be the reason why there is no leader.
fn reply_to_known_node(
    cluster: &Cluster,
    sender: &v1::NodeIdentity,
    join: &v1::Join,
    is_connected: impl Fn(u32) -> bool,
) -> Option<v1::JoinReply> {
    if join.join.as_ref()?.cluster_id != cluster.record.cluster_id.to_bytes() {
        return None;
    }
    let uuid = NodeUuid::from_bytes(&sender.node_uuid)?;
    if let Some(number) = cluster.number_of(uuid) {
        return Some(accept(cluster, number));
    }
    cluster.state.has_left(uuid).then(|| v1::JoinReply {
        reason: "the joining node's data directory was removed from the cluster or retired".to_owned(),
        may_erase: cluster
            .state
            .has_quorums_without(|member| member.is_down() || !is_connected(member.number.0)),
        ..metadata_reply(cluster)
    })
}

/// Checks the parts of a request that do not depend on the cluster metadata.
fn validate(join: &v1::Join, sender: &v1::NodeIdentity, now_ms: u64) -> Result<(), String> {
    let wire = join.join.clone().ok_or("the join request does not describe a node")?;
    let checked = join_from_wire(wire).map_err(|error| error.to_string())?;
    if sender.node_uuid != checked.node.node_uuid.0[..] {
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

/// Builds a response with the member's number. It includes the metadata unless the local copy predates the admission.
fn accept(cluster: &Cluster, number: u32) -> v1::JoinReply {
    let mut reply = metadata_reply(cluster);
    if !cluster.has_member(number) {
        reply.state.clear();
    }
    v1::JoinReply { node_number: number, ..reply }
}

/// The formation record, and the metadata if it fits into a response.
fn metadata_reply(cluster: &Cluster) -> v1::JoinReply {
    let state = Some(cluster.state.encode()).filter(|state| state.len() <= VALUE_BYTES_MAX);
    let (record, state) = (Some((&cluster.record).into()), state.unwrap_or_default());
    v1::JoinReply { record, state, ..Default::default() }
}

fn reject(name: &str, reason: String) -> v1::JoinReply {
    tracing::warn!(node = name, reason, "rejected a join request");
    v1::JoinReply { reason, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn sender(uuid: u8) -> v1::NodeIdentity {
        v1::NodeIdentity { node_uuid: vec![uuid; 16].into(), ..Default::default() }
    }

    fn join(uuid: u8, wall_clock_ms: u64) -> v1::Join {
        let node =
            v1::MetaNode { node_id: "n9".into(), node_uuid: vec![uuid; 16].into(), ..Default::default() };
        let join = v1::MetaJoin { cluster_name: "c".into(), node: Some(node), ..Default::default() };
        v1::Join { join: Some(join), wall_clock_ms, missing_safeguards: 0 }
    }

    #[test]
    fn join_is_rejected_for_a_wrong_identity_or_a_skewed_clock() {
        assert!(validate(&join(9, NOW_MS + 29_000), &sender(9), NOW_MS).is_ok());
        let late = validate(&join(9, NOW_MS - 31_000), &sender(9), NOW_MS).expect_err("its clock is off");
        assert!(late.contains("31000 ms"), "{late}");
        assert!(validate(&join(9, NOW_MS), &sender(8), NOW_MS).is_err(), "another node");
        assert!(validate(&v1::Join::default(), &sender(8), NOW_MS).is_err(), "no node");
        let mut odd = join(9, NOW_MS);
        odd.join.as_mut().expect("it is there").cluster_id = vec![1; 3].into();
        assert!(validate(&odd, &sender(9), NOW_MS).is_err(), "no cluster id");
    }
}
