//! The cluster's members, their states, and the tombstones of removed members.

use crate::identity::NodeUuid;
use crate::refusal::Refusal;
use crate::state::MetaState;
use crate::types::{ADDRESS_BYTES_MAX, NAME_BYTES_MAX, NodeNumber, Version};

/// The maximum weight of a member.
pub(crate) const WEIGHT_MAX: u32 = 1 << 20;

/// A founding member's weight until it reports its own. It equals the default `capacity`, so that reporting the default
/// moves no replicas.
pub(crate) const WEIGHT_DEFAULT: u32 = 100;

/// The description that a node reports when it joins or starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeDescription {
    /// Its name.
    pub node_id: String,
    /// The UUID of its data directory.
    pub node_uuid: NodeUuid,
    /// Its advertised address.
    pub address: String,
    /// The node's zone. Replicas of a shard are spread over zones; the empty name is a zone like any other.
    pub zone: String,
    /// Its relative share of the replicas, in `1..=WEIGHT_MAX`.
    pub weight: u32,
    /// How many cores it runs on; at least 1.
    pub cores: u32,
    /// The lowest feature version that the node's software supports. `1 <= feature_min <= feature_max`.
    pub feature_min: u32,
    /// The highest feature version that the node's software supports.
    pub feature_max: u32,
}

/// A member's lifecycle state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MemberState {
    /// Admitted, but not yet caught up with the meta group. It holds no data.
    Joining = 1,
    /// In service: it holds its share of the replicas.
    Active = 2,
    /// Its leaderships and replicas move to other nodes, but it stays a member. It can be recommissioned.
    Draining = 3,
    /// Its leaderships and replicas move to other nodes, and then it is removed. Until then it can be recommissioned.
    Decommissioning = 4,
    /// Its data directory is permanently lost. It is removed once its replicas have been replaced, and cannot return.
    Retired = 5,
}

impl MemberState {
    /// The state's number in commands and snapshots.
    pub fn number(self) -> u32 {
        self as u32
    }

    /// The state with this number, if this version knows it.
    pub fn from_number(number: u32) -> Option<Self> {
        [Self::Joining, Self::Active, Self::Draining, Self::Decommissioning, Self::Retired]
            .into_iter()
            .find(|state| state.number() == number)
    }

    /// Whether the member is being removed from the cluster.
    pub fn is_leaving(self) -> bool {
        match self {
            Self::Decommissioning | Self::Retired => true,
            Self::Joining | Self::Active | Self::Draining => false,
        }
    }

    /// Whether a command may change a member from this state to `to`.
    pub(crate) fn may_become(self, to: Self) -> bool {
        match (self, to) {
            (Self::Joining | Self::Draining | Self::Decommissioning, Self::Active)
            | (Self::Joining | Self::Active | Self::Draining | Self::Decommissioning, Self::Retired)
            | (Self::Active, Self::Draining)
            | (Self::Joining | Self::Active | Self::Draining, Self::Decommissioning) => true,
            (_, Self::Joining | Self::Active | Self::Draining | Self::Decommissioning | Self::Retired) => {
                false
            }
        }
    }
}

/// One member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The member's number, which is never reused.
    pub number: NodeNumber,
    /// The version at which the member last changed.
    pub version: Version,
    /// See [`MemberState`].
    pub state: MemberState,
    /// When it was reported down, in log time (milliseconds since 1970); 0 = it is up.
    pub down_since_ms: u64,
    /// Its description.
    pub node: NodeDescription,
}

impl Member {
    /// Whether it is reported down or is retired, and so cannot vote.
    pub fn is_down(&self) -> bool {
        self.down_since_ms != 0 || self.state == MemberState::Retired
    }
}

impl MetaState {
    /// The highest feature version of each member that must support a version before the cluster uses it.
    pub fn supported_features(&self) -> impl Iterator<Item = (NodeNumber, u32)> {
        let members = self.members().filter(|member| member.state != MemberState::Retired);
        members.map(|member| (member.number, member.node.feature_max))
    }
}

/// The permanent record of a removed member. Its number and its UUID are never admitted again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tombstone {
    /// The number it had.
    pub number: NodeNumber,
    /// Its name, which another node may reuse.
    pub node_id: String,
    /// The UUID of its data directory.
    pub node_uuid: NodeUuid,
    /// The version at which the member was removed.
    pub removed_at: Version,
}

/// Validates the fields of a description. It does not check for conflicts with other members.
pub(crate) fn check_description(node: &NodeDescription) -> Result<(), Refusal> {
    let invalid = |what| Err(Refusal::Invalid(what));
    if node.node_id.is_empty() || node.node_id.len() > NAME_BYTES_MAX {
        return invalid("a node id must be 1 to 128 bytes");
    }
    if node.address.is_empty() || node.address.len() > ADDRESS_BYTES_MAX {
        return invalid("an address must be 1 to 262 bytes");
    }
    if node.zone.len() > NAME_BYTES_MAX {
        return invalid("a zone must be at most 128 bytes");
    }
    if node.weight == 0 || node.weight > WEIGHT_MAX {
        return invalid("a node's capacity must be 1 to 1048576");
    }
    if node.cores == 0 || node.cores > u32::from(u16::MAX) {
        return invalid("a node must have 1 to 65535 cores");
    }
    if node.feature_min == 0 || node.feature_min > node.feature_max {
        return invalid("the lowest feature version must be at least 1 and at most the highest");
    }
    Ok(())
}
