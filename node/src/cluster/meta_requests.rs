//! Requests on the cluster's own state: what an admin reads and changes, and what nodes say of themselves. They go
//! where a write to a shard goes: to the leader of shard 0, wherever that is.
//!
//! A request says what is wanted, without versions: the leader makes the commands from its state, and makes them
//! again if the state has changed meanwhile.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use krita_proto::error::ErrorCode;
use krita_proto::routing::VALUE_BYTES_MAX;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change as Wire;
use krita_runtime::{Instant, Runtime};
use prost::Message;

use crate::base::auth::{TOKEN_RANDOM_BYTES, Token};
use crate::base::failure::Failure;
use crate::cluster::version_floor;
use crate::core::Core;
use crate::core::callers::Caller;
use crate::meta::change::MetaChange;
use crate::meta::change_access::AccessChange;
use crate::meta::permissions::Permissions;
use crate::meta::{
    Effect, FEATURE_MIN, Grant, META_SHARD, Member, MemberState, MetaState, NodeDescription, NodeNumber,
    Refusal, Rights,
};
use crate::peers::view::View;
use crate::replica::responder::Responder;

/// Attempts of a change while the state changes meanwhile.
const ATTEMPTS_MAX: u32 = 5;

/// A new cluster takes part in the newest feature version only once all nodes have described themselves: a change that
/// needs it waits for that.
const FEATURE_WITHIN: Duration = Duration::from_secs(4);
const FEATURE_LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// How long the leader may take to make sure that it knows all that was decided before a node joins.
const ADMIT_WITHIN: Duration = Duration::from_secs(2);

/// How often a node looks whether the cluster knows it as it is, and how long the answer may take.
const DESCRIBE_INTERVAL: Duration = Duration::from_secs(2);
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

fn refused(refusal: &Refusal) -> Failure {
    let code = match refusal {
        Refusal::Version { .. } | Refusal::RoleInUse(_) => ErrorCode::ConditionFailed,
        _ => ErrorCode::InvalidArgument,
    };
    Failure::new(code, refusal.to_string())
}

impl<R: Runtime> Core<R> {
    /// Answers with the cluster's state, once that is known to be no older than the request. This core leads shard 0,
    /// or did a moment ago.
    pub(crate) async fn read_meta(
        self: Rc<Self>,
        read: Box<v1::ClusterRead>,
        deadline: Instant,
        responder: Responder,
    ) {
        if let Err(failure) = self.barrier(META_SHARD.0, deadline).await {
            return responder.fail(&failure);
        }
        let Some((state, served_by)) = self.meta_here() else {
            return responder
                .fail(&Failure::not_ready("shard 0 (cluster metadata) is not open on this node"));
        };
        let mut message = state.to_message();
        if read.without_shards {
            message.shards.clear();
        }
        let shows_digests = read.with_digests && read.access_view.is_none();
        if let Some(view) = read.access_view {
            let administered = view.key_prefixes.into_iter();
            let administered: Vec<Grant> =
                administered.map(|key_prefix| Grant { key_prefix, rights: Rights::ADMINISTER }).collect();
            let viewer = Permissions::of(&administered);
            let is_seen = |change: AccessChange| {
                change.grants_at_stake(&state).is_some_and(|grants| viewer.govern(grants.iter()))
            };
            message.roles.retain(|role| is_seen(AccessChange::DeleteRole(role.name.clone())));
            message.tokens.retain(|token| is_seen(AccessChange::RevokeToken(token.name.clone())));
        }
        for token in message.tokens.iter_mut().filter(|_| !shows_digests) {
            token.digest.clear();
            token.previous_digest.clear();
            token.earlier.iter_mut().for_each(|secret| secret.digest.clear());
        }
        let reply = v1::ClusterReadReply { state: Some(message), served_by: Some(served_by) };
        if reply.encoded_len() > VALUE_BYTES_MAX {
            let message = "the cluster metadata is too large for one response: request it without the shards";
            return responder.fail(&Failure::new(ErrorCode::ResourceExhausted, message));
        }
        responder.message(&reply);
    }

    /// Carries out a change. This core leads shard 0, or did a moment ago.
    pub(crate) async fn change_meta(self: Rc<Self>, mut change: MetaChange, responder: Responder) {
        let secret = self.make_secret(&mut change);
        let changed = match change {
            MetaChange::Rebalance { dry_run } => self.rebalance(dry_run).await,
            MetaChange::AdvanceVersions(floor) => {
                version_floor::advance(&self, floor).await.map(|()| reply_of(Effect::Changed))
            }
            MetaChange::Join(_) => self.admit_one(&change).await,
            change => self.carry_out_change(&change).await,
        };
        match changed {
            Ok(reply) => responder.message(&v1::ClusterChangeReply {
                applied_index: self.meta_here().map_or(0, |(state, _)| state.applied_index()),
                served_by: self.meta_here().map(|(_, served_by)| served_by),
                secret: secret.map(|secret| secret.reveal().to_owned()).unwrap_or_default(),
                ..reply
            }),
            Err(failure) => responder.fail(&failure),
        }
    }

    /// Nodes join one after the other: what one takes with it, the next must know.
    async fn admit_one(&self, change: &MetaChange) -> Result<v1::ClusterChangeReply, Failure> {
        if self.first.is_admitting.replace(true) {
            return Err(Failure::unavailable("another node is joining the cluster: retry"));
        }
        let confirmed = self.barrier(META_SHARD.0, self.runtime.now() + ADMIT_WITHIN).await;
        let admitted = match confirmed {
            Ok(_) => self.carry_out_change(change).await,
            Err(failure) => Err(failure),
        };
        self.first.is_admitting.set(false);
        admitted
    }

    /// The secret of a new token, if whoever asks for the token has made none.
    fn make_secret(&self, change: &mut MetaChange) -> Option<Token> {
        let MetaChange::Access(change) = change else { return None };
        let digest = change.missing_digest()?;
        let mut random = [0; TOKEN_RANDOM_BYTES];
        for part in random.chunks_mut(size_of::<u64>()) {
            part.copy_from_slice(&self.runtime.random_u64().to_le_bytes());
        }
        let secret = Token::generate(&random);
        *digest = secret.digest().to_bytes();
        Some(secret)
    }

    pub(crate) async fn carry_out_change(
        &self,
        change: &MetaChange,
    ) -> Result<v1::ClusterChangeReply, Failure> {
        let mut last = Failure::unavailable("the cluster metadata changed concurrently too often: retry");
        let feature_until = self.runtime.now() + FEATURE_WITHIN;
        let (mut attempts, mut is_confirmed) = (0, false);
        while attempts < ATTEMPTS_MAX {
            let (_, state) = self
                .replication
                .metadata
                .leader_state()
                .ok_or_else(|| Failure::unavailable("the leader of shard 0 has changed"))?;
            // Who means another cluster is told that.
            if let MetaChange::Join(join) = change
                && join.cluster_name == state.cluster_name()
            {
                refuse_twin(&state, &join.node, &self.meta.gossip_view())?;
                refuse_loss(&state, &join.node)?;
            }
            let Some(command) = change.command(&state, self.clock.now_ms())? else {
                // A new or deposed leader may have a stale state, in which a revoke finds nothing to remove.
                if !is_confirmed {
                    self.barrier(META_SHARD.0, self.runtime.now() + ADMIT_WITHIN).await?;
                    is_confirmed = true;
                    continue;
                }
                return Ok(v1::ClusterChangeReply::default());
            };
            if matches!(change, MetaChange::Trial(..)) {
                let apply = |()| MetaState::clone(&state).apply(state.applied_index() + 1, &command);
                let tried = state.check_proposal(&command).and_then(apply);
                return tried.map(|_| v1::ClusterChangeReply::default()).map_err(|refusal| refused(&refusal));
            }
            match self.propose_meta(&command).await? {
                Ok(effect) => return Ok(reply_of(effect)),
                Err(refusal @ Refusal::Version { .. }) => {
                    last = refused(&refusal);
                    attempts += 1;
                }
                Err(Refusal::Feature { .. }) if self.runtime.now() < feature_until => {
                    self.runtime.sleep(FEATURE_LOOK_INTERVAL).await;
                }
                Err(refusal) => return Err(refused(&refusal)),
            }
        }
        Err(last)
    }

    /// The state as this core's replica of shard 0 has it, and how answers name this core.
    fn meta_here(&self) -> Option<(Arc<MetaState>, v1::ServedBy)> {
        let guard = self.replicas.serving();
        let replica = guard.as_ref()?.replicas.get(META_SHARD.0)?;
        Some((replica.machine.meta_state()?.clone(), replica.served_by))
    }

    /// Core 0: has the cluster know this node as it is: its address, cores and the versions that it takes part in.
    pub(crate) async fn describe_itself(self: Rc<Self>) {
        while !self.lifecycle.is_ending() && !self.lifecycle.is_stopping() {
            // A new cluster is not ready until all members have described themselves.
            let is_awaited = self.meta.feature() == FEATURE_MIN && self.changed_description().is_some();
            self.runtime.sleep(if is_awaited { FEATURE_LOOK_INTERVAL } else { DESCRIBE_INTERVAL }).await;
            let Some(own) = self.changed_description() else { continue };
            let change = v1::ClusterChange {
                change: Some(Wire::Describe(crate::meta::wire::node_to_wire(&own))),
                timeout_ms: DESCRIBE_TIMEOUT.as_millis() as u32,
            };
            if let Err(failure) = self.ask(&Caller::Node, &change).await {
                tracing::debug!(
                    reason = failure.message,
                    "cannot update this node's entry in the cluster metadata yet"
                );
            }
        }
    }

    /// This node as it is, if the state that it knows has it otherwise.
    fn changed_description(&self) -> Option<NodeDescription> {
        let guard = self.replicas.serving();
        let cluster = &guard.as_ref()?.cluster;
        let known = &cluster.state.member(NodeNumber(cluster.node_number))?.node;
        let own = self.own_description();
        (own != *known).then_some(own)
    }

    /// This node as it describes itself to the cluster.
    pub(crate) fn own_description(&self) -> NodeDescription {
        let config = self.node.config();
        NodeDescription {
            node_id: self.node.identity().node_id.clone(),
            node_uuid: self.node.identity().node_uuid,
            address: config.advertised_address.clone(),
            zone: config.zone.clone(),
            weight: config.capacity,
            cores: u32::from(self.mesh.cores()),
            feature_min: FEATURE_MIN,
            feature_max: config.feature_version_max,
        }
    }
}

/// A node with a member's name and address and another data directory is that member wiped, whose old self is then
/// retired. But as long as that answers, two nodes run with one configuration, and the wrong one would go. A wiped node
/// is admitted a few seconds after its old self was last heard.
fn refuse_twin(state: &MetaState, node: &NodeDescription, view: &View) -> Result<(), Failure> {
    let is_twin = |member: &&Member| {
        let standing = view.standing(member.node.node_uuid);
        member.state != MemberState::Retired
            && (&member.node.node_id, &member.node.address) == (&node.node_id, &node.address)
            && member.node.node_uuid != node.node_uuid
            && standing.is_some_and(|standing| standing.down_since().is_none())
    };
    match state.members().find(is_twin) {
        None => Ok(()),
        Some(twin) => Err(Failure::invalid(format!(
            "member {} is also named \"{}\" at {} and is still responding: give this node a unique node_id and \
             address. If this node is that member and has lost its data, it will be admitted within seconds",
            twin.number, node.node_id, node.address
        ))),
    }
}

/// A wiped node's old self is retired for ever. Where that would take a shard's majority, the disk may only be missing,
/// and must stay good for use until an operator says that it is gone.
fn refuse_loss(state: &MetaState, node: &NodeDescription) -> Result<(), Failure> {
    let is_itself = |number: NodeNumber| {
        state.member(number).is_none_or(|member| member.node.node_uuid == node.node_uuid)
    };
    let old = match state.old_self(node) {
        Ok(Some(old)) if !is_itself(old) => old,
        // Refused here and not when it is applied: by then the holder of the name may have been reported to be down,
        // and would be taken for the old self.
        Err(ref refusal @ Refusal::DuplicateNodeId { holder, .. }) if !is_itself(holder) => {
            return Err(refused(refusal));
        }
        Ok(_) | Err(_) => return Ok(()),
    };
    let loss = state.loss_with(old, |member| member.state == MemberState::Retired);
    if loss.shards.is_empty() {
        return Ok(());
    }
    let lost: Vec<String> = loss.nodes.iter().map(|number| format!("--lost {number}")).collect();
    Err(Failure::invalid(format!(
        "{} has an empty data directory, and without its old data {} shards would permanently lose their quorum. If \
         the disk is just not mounted, mount it and restart the node; if the disk is lost, run kritactl shard recover \
         {} to continue with the remaining replicas",
        node.node_id,
        loss.shards.len(),
        lost.join(" "),
    )))
}

fn reply_of(effect: Effect) -> v1::ClusterChangeReply {
    let changed = v1::ClusterChangeReply { changed: true, ..Default::default() };
    match effect {
        Effect::Changed => changed,
        Effect::Unchanged => v1::ClusterChangeReply::default(),
        Effect::Joined { number, .. } => v1::ClusterChangeReply { node_number: number.0, ..changed },
        Effect::AlreadyMember { number } => {
            v1::ClusterChangeReply { node_number: number.0, ..Default::default() }
        }
        Effect::JobStarted { job, .. } => v1::ClusterChangeReply { job: job.0, ..changed },
    }
}
