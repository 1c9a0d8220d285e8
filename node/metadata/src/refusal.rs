//! The outcome of a command: its effect, or the reason why it was refused.

use krita_raft::ReplicaId;

use crate::member::MemberState;
use crate::settings::Setting;
use crate::types::{JobNumber, NodeNumber, ShardNumber, Version};
use crate::wire::CommandError;

/// What applying a command did. A refused command changed nothing but the applied index.
pub type Outcome = Result<Effect, Refusal>;

/// The effect of an accepted command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The object was changed, and its version is now the command's index.
    Changed,
    /// There was nothing to change.
    Unchanged,
    /// A node became a member.
    Joined {
        /// Its number.
        number: NodeNumber,
        /// The number of the retired member that this node replaces, if any. That member has the same name, and its
        /// data directory is lost.
        retired: Option<NodeNumber>,
    },
    /// The node was already a member.
    AlreadyMember {
        /// Its number.
        number: NodeNumber,
    },
    /// A job was started.
    JobStarted {
        /// Its number.
        job: JobNumber,
        /// The replica that a change adds or promotes.
        enters: Option<ReplicaId>,
    },
}

/// Why a command was refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The object has changed since the sender read it. The sender should read it again.
    #[error("the object was changed concurrently: its version is {current}, not {expected}")]
    Version {
        /// The version that the sender expected.
        expected: Version,
        /// The current version; 0 = absent, or never changed.
        current: Version,
    },
    /// The id of the command's request is not new. The sender should look it up.
    #[error("another attempt of this change may have been applied")]
    Repeated,
    /// The cluster has not enabled the feature yet.
    #[error(
        "this requires feature version {needed}, but the cluster is at {active}: upgrade every node and check \
         feature_version_max"
    )]
    Feature {
        /// The feature version that the command requires.
        needed: u32,
        /// The cluster's feature version.
        active: u32,
    },
    /// A field breaks a limit.
    #[error("{0}")]
    Invalid(&'static str),
    /// The command's own encoding cannot be decoded.
    #[error("{0}")]
    Unreadable(CommandError),
    /// The limit on objects of this kind has been reached.
    #[error("the cluster has reached its limit of {0}")]
    Full(&'static str),
    /// The node is configured for another cluster.
    #[error("the node is configured for cluster \"{wanted}\", but this is cluster \"{own}\"")]
    WrongClusterName {
        /// The cluster name that the node is configured with.
        wanted: String,
        /// This cluster's name.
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
        /// The member that has it.
        holder: NodeNumber,
    },
    /// Another member is at this address.
    #[error("node {holder} already has the address {address}")]
    AddressInUse {
        /// The address.
        address: String,
        /// The member that has it.
        holder: NodeNumber,
    },
    /// The data directory belonged to a member that was removed or retired.
    #[error(
        "this data directory belonged to node {0}, which was removed or retired and cannot rejoin: start the node with \
         an empty data directory"
    )]
    DirectoryRemoved(NodeNumber),
    /// The data directory belongs to a member with another name.
    #[error("this data directory belongs to node {number}, \"{node_id}\"")]
    DirectoryRenamed {
        /// The member that owns it.
        number: NodeNumber,
        /// Its name.
        node_id: String,
    },
    /// The software is too old or too new for the cluster.
    #[error("the node supports feature versions {lowest} to {highest}, but the cluster is at {active}")]
    VersionOutOfBounds {
        /// The lowest feature version that the node supports.
        lowest: u32,
        /// The highest feature version that the node supports.
        highest: u32,
        /// The cluster's feature version.
        active: u32,
    },
    /// No member has this number.
    #[error("there is no node {0}")]
    UnknownMember(NodeNumber),
    /// Only a member that is down can be retired.
    #[error("cannot retire node {0}: it is up, and only a node that is known to be down can be retired")]
    NotDown(NodeNumber),
    /// The member's state does not allow this transition.
    #[error("node {number} is {from:?} and cannot become {to:?}")]
    Transition {
        /// The member.
        number: NodeNumber,
        /// Its current state.
        from: MemberState,
        /// The requested state.
        to: MemberState,
    },
    /// The member still holds replicas.
    #[error("node {number} still holds {replicas} replicas")]
    StillHolds {
        /// The member.
        number: NodeNumber,
        /// The number of replicas that it holds.
        replicas: u64,
    },
    /// Too few nodes would be left to hold all replicas.
    #[error("only {left} active nodes would remain, but each shard needs {needed} replicas")]
    TooFewLeft {
        /// The number of other active members.
        left: u64,
        /// The number of members that the replication factor requires.
        needed: u64,
    },
    /// The setting does not allow this value.
    #[error("{} must be {}, not {value}", .setting.name(), .setting.allowed_values())]
    SettingValue {
        /// The setting.
        setting: Setting,
        /// The requested value.
        value: u64,
    },
    /// No shard has this number.
    #[error("there is no shard {0}")]
    UnknownShard(ShardNumber),
    /// The shard already has a running replica change, and allows only one at a time.
    #[error("job {0} is already changing this shard")]
    ShardBusy(JobNumber),
    /// The shard is already in a transfer, and can take part in only one at a time.
    #[error("job {job} is already splitting or merging shard {shard}: wait for it, or cancel it")]
    Transferring {
        /// The shard.
        shard: ShardNumber,
        /// The transfer.
        job: JobNumber,
    },
    /// The split would divide a slice, which an upgraded cluster allows only once its leader has said so.
    #[error("cannot split shard {0} at this position: the upgrade of the cluster has not finished; retry")]
    InsideSlice(ShardNumber),
    /// The change does not fit the shard's configuration.
    #[error("shard {shard}: {what}")]
    Configuration {
        /// The shard.
        shard: ShardNumber,
        /// A description of the mismatch.
        what: &'static str,
    },
    /// The shard would have too few live voters before or after the change.
    #[error("shard {shard} would have {live} live voters, but needs {quorum} for a quorum")]
    QuorumAtRisk {
        /// The shard.
        shard: ShardNumber,
        /// Voters that are not known to be down.
        live: u64,
        /// The number of voters in a majority.
        quorum: u64,
    },
    /// The map knows a newer configuration of the shard.
    #[error("shard {shard} already has a newer configuration, from log index {known}")]
    Stale {
        /// The shard.
        shard: ShardNumber,
        /// The index of the configuration in the map.
        known: u64,
    },
    /// No running job has this number.
    #[error("there is no job {0}")]
    UnknownJob(JobNumber),
    /// The job's state does not allow the command.
    #[error("job {job} does not allow this now: {why}")]
    Job {
        /// The job.
        job: JobNumber,
        /// The reason.
        why: &'static str,
    },
    /// No role or token has this name.
    #[error("there is no {0} with this name")]
    UnknownName(&'static str),
    /// A token refers to the role.
    #[error("the role is still assigned to token \"{0}\"")]
    RoleInUse(String),
}
