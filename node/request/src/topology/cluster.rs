//! What every core knows about its cluster: the members, the location of each shard's replicas, and which core and log
//! of this node own them. The value is immutable: when shard 0 applies a change, every core receives a new one
//! (`replication::metadata`). It may be outdated, so a shard's own Raft configuration is authoritative, and the shard
//! validates whatever was decided from the map.
//!
//! Shard 0, the meta group, is always in log 0 and therefore on core 0, which represents the node. It can be found
//! without a lookup, and it never moves between logs.

use std::sync::Arc;

use krita_node_metadata as meta;
use krita_node_metadata::identity::{ClusterRecord, Identity, Member, NodeUuid};
use krita_node_metadata::placement::{Candidate, PlacedReplica, ShardPlacement, place, place_on_cores};
use krita_node_metadata::{JobKind, META_SHARD, MemberState, MetaState, NodeNumber, Role, ShardNumber};
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_raft::{Configuration, ReplicaId};
use krita_runtime::CoreId;

use crate::topology::replica_registry::{ReplicaNote, ReplicaRegistry};

/// The log that holds the meta group, on every node.
pub const META_LOG: u16 = 0;

/// The cluster as this node sees it. Data shards are numbered from 1; 0 is the meta group.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub record: ClusterRecord,
    pub identity: Identity,
    /// This node's number in the record.
    pub node_number: u32,
    /// The metadata of the cluster at the time that it was formed, derived from the cluster record.
    pub genesis: Arc<MetaState>,
    /// The newest metadata that this node has applied.
    pub state: Arc<MetaState>,
    /// The replicas that this node held or had removed when it started.
    pub noted: Arc<ReplicaRegistry>,
    /// The log of this node that owns each shard, indexed by shard number, even if the node has no replica of the
    /// shard. It covers every number in `state` and in `noted`, including those of removed shards.
    pub shard_logs: Vec<Option<u16>>,
    /// The number of logs in the data directory. It is at least the number of cores.
    pub logs_total: u16,
    pub cores: u16,
    pub boot_id: u64,
    /// This node's address from its configuration. It is stored separately because, after a restart, `state` may not
    /// list this node yet.
    pub own_address: String,
}

impl Cluster {
    /// The number of slices, which never changes.
    pub fn slice_count(&self) -> u32 {
        self.record.shard_count
    }

    /// Which shard owns which hash range, as far as this node knows.
    pub fn ring(&self) -> &Arc<ShardRing> {
        self.state.map().ring()
    }

    /// Returns the core that the shard is assigned to on this node, even if the node has no replica of it. `None`:
    /// there is no such shard.
    pub fn core_of(&self, shard: ShardNumber) -> Option<CoreId> {
        self.log_of(shard).map(|log| self.core_of_log(log))
    }

    /// Returns the log that the shard is assigned to on this node, even if the node has no replica of it. `None`: there
    /// is no such shard.
    pub fn log_of(&self, shard: ShardNumber) -> Option<u16> {
        *self.shard_logs.get(shard.0 as usize)?
    }

    /// Returns the shards in `log` of which this node held a replica at startup.
    pub fn shards_of(&self, log: u16) -> impl Iterator<Item = ShardNumber> {
        let owned = (0..).zip(&self.shard_logs).filter(move |(_, owner)| **owner == Some(log));
        owned.map(|(shard, _)| ShardNumber(shard)).filter(|shard| self.noted.held(*shard).is_some())
    }

    /// The core that owns a log of this node.
    pub fn core_of_log(&self, log: u16) -> CoreId {
        CoreId(log % self.cores)
    }

    /// A copy with a newer state of the meta group; `None` if `state` is not newer.
    pub fn with_state(&self, state: &Arc<MetaState>) -> Option<Self> {
        let is_newer = state.applied_index() > self.state.applied_index();
        let mut cluster = is_newer.then(|| Self { state: state.clone(), ..self.clone() })?;
        cluster.assign_new_shards();
        Some(cluster)
    }

    /// Assigns a log to each shard of `state` that has none yet.
    pub fn assign_new_shards(&mut self) {
        let (new, logs) = (self.shard_logs.len() as u32..self.state.map().next_number().0, self.logs_total);
        self.shard_logs.extend(new.map(|shard| Some(default_log(ShardNumber(shard), logs))));
    }

    /// The version of the shard map, which grows with every change.
    pub fn epoch(&self) -> u64 {
        self.state.map().epoch()
    }

    /// Where the shard's replicas were when the cluster was formed.
    pub(crate) fn first_placement(&self, shard: ShardNumber) -> Option<ShardPlacement> {
        self.genesis.map().shard(shard).map(|of| placement_of(shard, of))
    }

    /// The nodes that have a voter of the shard, starting with the preferred leader.
    pub fn voting_nodes(&self, shard: ShardNumber) -> Vec<u32> {
        let Some(of) = self.state.map().shard(shard) else { return Vec::new() };
        let mut voters: Vec<&meta::Replica> =
            of.replicas.iter().filter(|replica| replica.role != Role::Learner).collect();
        voters.sort_by_key(|replica| (replica.id != of.preferred_leader, replica.node()));
        voters.into_iter().map(|replica| replica.node().0).collect()
    }

    /// The replica that should lead the shard.
    pub fn preferred_leader(&self, shard: ShardNumber) -> Option<ReplicaId> {
        self.state.map().shard(shard).map(|of| of.preferred_leader)
    }

    /// Returns the preferred leader, or `None` if a job is removing that replica. Otherwise the replica would take
    /// leadership back after handing it over.
    pub fn leader_to_be(&self, shard: ShardNumber) -> Option<ReplicaId> {
        let of = self.state.map().shard(shard)?;
        let leaves = of.job.and_then(|job| self.state.job(job)).and_then(|job| match job.kind {
            JobKind::Change(change) => change.leaves,
            JobKind::Drain(_) | JobKind::Decommission(_) | JobKind::Transfer(_) => None,
        });
        (leaves != Some(of.preferred_leader)).then_some(of.preferred_leader)
    }

    /// The members of a shard's group when the cluster was formed; `None` for a shard that was created later.
    pub fn first_configuration(&self, shard: ShardNumber) -> Option<Configuration> {
        if shard == META_SHARD {
            return Some(first_meta_configuration(&self.genesis));
        }
        let placement = self.first_placement(shard)?;
        Some(Configuration::new(placement.replicas.iter().map(|replica| ReplicaId(replica.replica_id)), []))
    }

    /// Whether this node's replica was the only voter when the shard's group was created, so that no other replica has
    /// its data. A shard that a split created is assumed to have the cluster's initial replication factor.
    pub fn began_alone(&self, shard: ShardNumber) -> bool {
        if shard.0 > self.record.founding_shards() {
            let is_first = self.noted.held(shard).is_some_and(|replica| meta::generation_of(replica) == 0);
            return is_first && self.record.replication_factor == 1;
        }
        let own = self.first_placement(shard).and_then(|placement| {
            placement.replicas.into_iter().find(|replica| replica.node_number == self.node_number)
        });
        let configuration = self.first_configuration(shard);
        configuration.zip(own).is_some_and(|(all, own)| all.is_sole_voter(ReplicaId(own.replica_id)))
    }

    /// The member with this number, unless it is retired.
    pub fn member(&self, node_number: u32) -> Option<Member> {
        self.state.member(NodeNumber(node_number)).filter(|member| is_unretired(member)).map(as_member)
    }

    /// Whether a member has this number and is not retired.
    pub fn has_member(&self, node_number: u32) -> bool {
        self.state.member(NodeNumber(node_number)).is_some_and(is_unretired)
    }

    /// The number of the member with this data directory.
    pub fn number_of(&self, node_uuid: NodeUuid) -> Option<u32> {
        let mut members = self.state.members().filter(|member| is_unretired(member));
        members.find(|member| member.node.node_uuid == node_uuid).map(|member| member.number.0)
    }

    /// All members that are not retired, by number.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.state.members().filter(|member| is_unretired(member)).map(as_member)
    }

    /// All members but this node.
    pub fn others(&self) -> impl Iterator<Item = Member> {
        self.members().filter(|member| member.number != self.node_number)
    }

    /// Returns the core of this node that owns each shard, in the form of `HelloReply.shard_cores`.
    pub fn shard_cores(&self) -> Vec<u32> {
        let is_default = |shard: ShardNumber| self.log_of(shard) == Some(default_log(shard, self.logs_total));
        // Omit the shards at the end of the list that are in their default log, because peers can compute their cores.
        // Always list the initial shards: earlier releases cannot compute cores, and know only those shards.
        let founding = self.record.founding_shards();
        let last =
            (founding + 1..self.shard_logs.len() as u32).rfind(|shard| !is_default(ShardNumber(*shard)));
        (1..=last.unwrap_or(founding))
            .map(|shard| self.core_of(ShardNumber(shard)).map_or(u32::MAX, |core| u32::from(core.0)))
            .collect()
    }

    /// This node's identity, for a hello.
    pub fn identity(&self) -> v1::NodeIdentity {
        v1::NodeIdentity {
            node_id: self.identity.node_id.clone(),
            node_uuid: self.identity.node_uuid.to_bytes(),
            cluster_id: self.record.cluster_id.to_bytes(),
            node_number: self.node_number,
            advertised_address: self
                .member(self.node_number)
                .map_or_else(|| self.own_address.clone(), |member| member.address),
            boot_id: self.boot_id,
        }
    }
}

/// Returns the log of a data shard that is not listed in the node's ownership file. Every core and every peer computes
/// the same answer, so a new shard needs no coordination.
pub fn default_log(shard: ShardNumber, logs_total: u16) -> u16 {
    // The remainder is below `logs_total`.
    ((shard.0 - 1) % u32::from(logs_total)) as u16
}

/// The initial placement of every data shard. All nodes compute the same result.
pub fn placements(record: &ClusterRecord) -> Vec<ShardPlacement> {
    if record.balances_cores() {
        return place_on_cores(&record.founder_cores, record.founding_shards(), record.replication_factor);
    }
    let candidates: Vec<Candidate> = record
        .members
        .iter()
        .map(|member| Candidate { node_number: member.number, node_uuid: member.node_uuid.0 })
        .collect();
    place(&candidates, record.founding_shards(), record.replication_factor)
}

fn placement_of(shard: ShardNumber, of: &meta::Shard) -> ShardPlacement {
    let mut replicas: Vec<PlacedReplica> = of
        .replicas
        .iter()
        .map(|replica| PlacedReplica { node_number: replica.node().0, replica_id: replica.id.0 })
        .collect();
    replicas.sort_by_key(|replica| (replica.replica_id != of.preferred_leader.0, replica.node_number));
    ShardPlacement { shard, replicas }
}

/// A retired member's data directory is lost, so no node can have its identity again.
fn is_unretired(member: &meta::Member) -> bool {
    member.state != MemberState::Retired
}

fn as_member(member: &meta::Member) -> Member {
    Member {
        number: member.number.0,
        node_id: member.node.node_id.clone(),
        node_uuid: member.node.node_uuid,
        address: member.node.address.clone(),
    }
}

fn first_meta_configuration(genesis: &MetaState) -> Configuration {
    let shard = genesis.map().shard(META_SHARD).expect("every map has the meta group");
    let of = |role: Role| shard.replicas.iter().filter(move |replica| replica.role == role);
    Configuration::new(of(Role::Voter).map(|replica| replica.id), of(Role::Learner).map(|replica| replica.id))
}

/// The replicas that a node holds when the cluster is formed.
pub fn founding_registry(genesis: &MetaState, node_number: u32) -> ReplicaRegistry {
    let mut notes = ReplicaRegistry::default();
    let replicas = genesis.map().shards().flat_map(|(_, shard)| &shard.replicas);
    for replica in replicas.filter(|replica| replica.node().0 == node_number) {
        notes.note(ReplicaNote { replica: replica.id, is_removed: false });
    }
    notes
}
