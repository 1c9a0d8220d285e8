//! How a command ends: what it did, or why it did nothing.

use krita_raft::ReplicaId;

use crate::member::MemberState;
use crate::settings::Setting;
use crate::types::{JobNumber, NodeNumber, ShardNumber, Version};
use crate::wire::CommandError;

/// What applying a command did. A refused command changed nothing but the applied index.
pub type Outcome = Result<Effect, Refusal>;

/// What a command that was not refused did.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The object has the command's index as its version now.
    Changed,
    /// All was so already.
    Unchanged,
    /// A node is a member now.
    Joined {
        /// Its number.
        number: NodeNumber,
        /// The member of the same name whose data directory this node no longer has.
        retired: Option<NodeNumber>,
    },
    /// The node was a member before.
    AlreadyMember {
        /// Its number.
        number: NodeNumber,
    },
    /// A job is under way.
    JobStarted {
        /// Its number.
        job: JobNumber,
        /// The replica that a change adds or promotes.
        enters: Option<ReplicaId>,
    },
}

/// Why a command did nothing.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The object changed since the sender looked: look again.
    #[error("the object was changed concurrently: its version is {current}, not {expected}")]
    Version {
        /// What the sender expected.
        expected: Version,
        /// What it is; 0 = absent, or never changed.
        current: Version,
    },
    /// The cluster does not take part in the feature yet.
    #[error(
        "this requires feature version {needed}, but the cluster is at {active}: upgrade every node and check \
         feature_version_max"
    )]
    Feature {
        /// What the command needs.
        needed: u32,
        /// What is in force.
        active: u32,
    },
    /// A field breaks a limit.
    #[error("{0}")]
    Invalid(&'static str),
    /// It could not be read again.
    #[error("{0}")]
    Unreadable(CommandError),
    /// As many as there may be.
    #[error("the cluster has reached its limit of {0}")]
    Full(&'static str),
    /// The node means another cluster.
    #[error("the node is configured for cluster \"{wanted}\", but this is cluster \"{own}\"")]
    WrongClusterName {
        /// What the node wants to join.
        wanted: String,
        /// This cluster.
        own: String,
    },
    /// The node belongs to a cluster of the same name that is not this one.
    #[error("the node belongs to a different cluster with the same name: its cluster id differs")]
    WrongClusterId,
    /// Another member has this name.
    #[error("node {holder} is already named \"{node_id}\" and is not known to be down")]
    DuplicateNodeId {
        /// The name.
        node_id: String,
        /// Who has it.
        holder: NodeNumber,
    },
    /// Another member is at this address.
    #[error("node {holder} already has the address {address}")]
    AddressInUse {
        /// The address.
        address: String,
        /// Who is there.
        holder: NodeNumber,
    },
    /// The data directory belongs to a member of another name or was removed.
    #[error(
        "this data directory belonged to node {0}, which was removed or retired and cannot rejoin: start the node with \
         an empty data directory"
    )]
    DirectoryRemoved(NodeNumber),
    /// A data directory does not change its name.
    #[error("this data directory belongs to node {number}, \"{node_id}\"")]
    DirectoryRenamed {
        /// Whose it is.
        number: NodeNumber,
        /// Its name.
        node_id: String,
    },
    /// The software is too old or too new for the cluster.
    #[error("the node supports feature versions {lowest} to {highest}, but the cluster is at {active}")]
    VersionOutOfBounds {
        /// The node's lowest.
        lowest: u32,
        /// The node's highest.
        highest: u32,
        /// The cluster's.
        active: u32,
    },
    /// No member has this number.
    #[error("there is no node {0}")]
    UnknownMember(NodeNumber),
    /// A member that is up has its data directory.
    #[error("cannot retire node {0}: it is up, and only a node that is known to be down can be retired")]
    NotDown(NodeNumber),
    /// The state cannot follow the state that is.
    #[error("node {number} is {from:?} and cannot become {to:?}")]
    Transition {
        /// The member.
        number: NodeNumber,
        /// What it is.
        from: MemberState,
        /// What was asked.
        to: MemberState,
    },
    /// The member still holds replicas.
    #[error("node {number} still holds {replicas} replicas")]
    StillHolds {
        /// The member.
        number: NodeNumber,
        /// How many.
        replicas: u64,
    },
    /// Too few nodes would be left to hold all replicas.
    #[error("only {left} active nodes would remain, but each shard needs {needed} replicas")]
    TooFewLeft {
        /// Active members without this one.
        left: u64,
        /// What the replication factor needs.
        needed: u64,
    },
    /// No setting has this number, or not this value.
    #[error("{} must be {}, not {value}", .setting.name(), .setting.allowed_values())]
    SettingValue {
        /// Which.
        setting: Setting,
        /// What was asked.
        value: u64,
    },
    /// No shard has this number.
    #[error("there is no shard {0}")]
    UnknownShard(ShardNumber),
    /// One change at a time.
    #[error("job {0} is already changing this shard")]
    ShardBusy(JobNumber),
    /// A shard takes part in one transfer at a time.
    #[error("job {job} is already splitting or merging shard {shard}: wait for it, or cancel it")]
    Transferring {
        /// Which shard.
        shard: ShardNumber,
        /// The transfer.
        job: JobNumber,
    },
    /// Clients of level 1 could not follow the split.
    #[error("cannot split shard {0} inside a slice: upgrade all clients, then set client_level_min to 2")]
    InsideSlice(ShardNumber),
    /// The change does not fit the shard's configuration.
    #[error("shard {shard}: {what}")]
    Configuration {
        /// Which shard.
        shard: ShardNumber,
        /// What does not fit.
        what: &'static str,
    },
    /// Too few live voters before or after the change.
    #[error("shard {shard} would have {live} live voters, but needs {quorum} for a quorum")]
    QuorumAtRisk {
        /// Which shard.
        shard: ShardNumber,
        /// Voters that are not known to be down.
        live: u64,
        /// A majority.
        quorum: u64,
    },
    /// The map knows a newer configuration of the shard.
    #[error("shard {shard} already has a newer configuration, from log index {known}")]
    Stale {
        /// Which shard.
        shard: ShardNumber,
        /// The configuration index that the map follows.
        known: u64,
    },
    /// No job has this number, or none any more.
    #[error("there is no job {0}")]
    UnknownJob(JobNumber),
    /// The job cannot end like this now.
    #[error("job {job} does not allow this now: {why}")]
    Job {
        /// Which job.
        job: JobNumber,
        /// Why not.
        why: &'static str,
    },
    /// No role or token has this name.
    #[error("there is no {0} with this name")]
    UnknownName(&'static str),
    /// A token refers to the role.
    #[error("the role is still assigned to token \"{0}\"")]
    RoleInUse(String),
}
