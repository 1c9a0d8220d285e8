//! Member records, and how they are merged.
//!
//! A [`Record`] is sent between nodes; a [`Member`] is what a node stores. Of two records of one node, the one with the
//! higher incarnation wins, and within one incarnation the one with the higher [`State`]. This is the join of a
//! lattice, so the order and the number of arrivals do not matter.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use krita_runtime::Instant;

/// 16 random bytes that permanently identify one data directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeUuid(pub [u8; 16]);

impl fmt::Debug for NodeUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for NodeUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// 16 random bytes that permanently identify one cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClusterId(pub [u8; 16]);

/// A node's description of itself. It is constant within one incarnation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Profile {
    /// The node's name, of at most [`NAME_BYTES_MAX`] bytes.
    pub node_id: String,
    /// The number that the cluster assigned to the node, from 1; 0 until it has one.
    pub node_number: u32,
    /// The address at which other nodes reach this node, of at most [`ADDRESS_BYTES_MAX`] bytes.
    pub address: String,
    /// The node's zone, used for replica placement, of at most [`NAME_BYTES_MAX`] bytes.
    pub zone: String,
    /// The node's capacity, relative to other nodes.
    pub capacity: u64,
    /// The node's software release, for display only, of at most [`NAME_BYTES_MAX`] bytes.
    pub software_version: String,
    /// The highest feature version that the node supports.
    pub feature_version: u32,
    /// A random number for each start of the process.
    pub boot_id: u64,
}

/// Longest name, zone or version, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Longest address, in bytes: a DNS name and a port.
pub const ADDRESS_BYTES_MAX: usize = 300;

impl Profile {
    /// Checks that the fields are within the limits of the wire format.
    pub fn check(&self) -> Result<(), &'static str> {
        let names = [&self.node_id, &self.zone, &self.software_version];
        if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            return Err("a name, zone or version is too long");
        }
        if self.address.is_empty() || self.address.len() > ADDRESS_BYTES_MAX {
            return Err("an address is empty or too long");
        }
        Ok(())
    }
}

/// A node's own assessment of its health.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Health {
    /// The node is healthy.
    #[default]
    Healthy,
    /// The node works, but something needs attention.
    Impaired,
    /// The node cannot do part of its work.
    Failing,
}

/// A node's frequently changing metrics. They are only hints; correctness does not depend on them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Vitals {
    /// The node's load, in thousandths of its capacity. It may exceed 1000.
    pub load_per_mille: u32,
    /// The number of bytes in the node's logs.
    pub stored_bytes: u64,
    /// The node's own assessment of its health.
    pub health: Health,
    /// The epoch of the shard map that the node uses.
    pub shard_map_epoch: u64,
    /// The epoch of the settings that the node uses.
    pub settings_epoch: u64,
}

/// Versioned vitals: the higher (incarnation, sequence) wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct StampedVitals {
    /// The node's incarnation when it published these vitals.
    pub incarnation: u64,
    /// The node's publication counter, which orders the vitals of one incarnation.
    pub sequence: u32,
    /// The vitals.
    pub vitals: Vitals,
}

/// A node's state according to gossip. Within one incarnation, a later variant overrides an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum State {
    /// The node is believed to be running.
    Alive,
    /// A probe of the node has failed. The node still has time to refute the suspicion.
    Suspect,
    /// The node did not refute a suspicion in time.
    Dead,
    /// The node announced that it is leaving.
    Left,
}

impl State {
    /// Whether the node is dead or has left, and so is no longer probed.
    pub const fn is_gone(self) -> bool {
        matches!(self, Self::Dead | Self::Left)
    }
}

/// The highest incarnation that a peer may claim, so that raising it cannot overflow.
pub const INCARNATION_MAX: u64 = 1 << 62;

/// Maximum number of accusers in a record.
pub const ACCUSERS_MAX: usize = 8;

/// The state of one node, as it is sent to others.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The node that this record describes.
    pub uuid: NodeUuid,
    /// The node's incarnation, which only the node itself raises. It is at most `INCARNATION_MAX + 1`.
    pub incarnation: u64,
    /// The node's state in this incarnation.
    pub state: State,
    /// The node's profile in this incarnation.
    pub profile: Arc<Profile>,
    /// The newest vitals that are known.
    pub vitals: StampedVitals,
    /// If the node is suspect, the nodes that could not reach it, up to [`ACCUSERS_MAX`].
    pub accusers: Vec<NodeUuid>,
    /// If the node is dead or has left, the time since that happened.
    pub gone_for: Duration,
}

impl Record {
    /// Returns an upper bound on the record's encoded size.
    pub(super) fn bytes_max(&self) -> usize {
        // The fixed-size parts: a UUID, six numbers in the profile and the record, the vitals, and the protobuf tags
        // and lengths.
        const FIXED: usize = 18 + 11 * 4 + 6 * 2 + 9 + 2 + 11 * 5 + 6 + 4 * 4 + 12;
        let profile = &self.profile;
        let texts = [&profile.node_id, &profile.address, &profile.zone, &profile.software_version];
        FIXED + texts.iter().map(|text| text.len()).sum::<usize>() + 18 * self.accusers.len()
    }
}

/// New vitals of a node that the receiver probably knows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VitalsNews {
    /// The node.
    pub uuid: NodeUuid,
    /// The vitals.
    pub vitals: StampedVitals,
}

impl VitalsNews {
    /// An upper bound on the encoded size of one `VitalsNews`.
    pub(super) const BYTES_MAX: usize = 18 + 11 * 4 + 6 * 2 + 6;
}

/// This node's view of another node.
#[derive(Clone, Debug)]
pub struct Member {
    /// The node.
    pub uuid: NodeUuid,
    /// The member's highest known incarnation.
    pub incarnation: u64,
    /// The member's state in that incarnation.
    pub state: State,
    /// The member's profile in that incarnation.
    pub profile: Arc<Profile>,
    /// The newest vitals that are known.
    pub vitals: StampedVitals,
    /// When this node last received a message from the member.
    pub last_seen_at: Option<Instant>,
    /// When the member died or left, if it is gone.
    pub gone_at: Option<Instant>,
    /// The time since which the member has answered this node's probes only through helpers.
    pub unreached_since: Option<Instant>,
}

/// What merging a record has changed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Change {
    /// The node's state before the merge; `None` if the node was unknown.
    pub(super) before: Option<State>,
    /// Whether the node's incarnation or state has changed.
    pub(super) status: bool,
    pub(super) profile: bool,
    pub(super) vitals: bool,
    /// True if the merged record is older than the stored one.
    pub(super) stale: bool,
}

impl Member {
    pub(super) fn new(now: Instant, record: &Record) -> Self {
        Self {
            uuid: record.uuid,
            incarnation: record.incarnation,
            state: record.state,
            profile: record.profile.clone(),
            vitals: record.vitals,
            last_seen_at: None,
            gone_at: record.state.is_gone().then(|| now - record.gone_for),
            unreached_since: None,
        }
    }

    /// Merges a record into this member. Merging is commutative and idempotent.
    pub(super) fn merge(&mut self, now: Instant, record: &Record) -> Change {
        debug_assert_eq!(self.uuid, record.uuid);
        let mut change = Change { before: Some(self.state), ..Change::default() };
        let (known, received) = ((self.incarnation, self.state), (record.incarnation, record.state));
        let gone_at = record.state.is_gone().then(|| now - record.gone_for);
        change.stale = received < known;
        if received > known {
            change.status = true;
            self.state = record.state;
            self.gone_at = gone_at;
        } else if received == known {
            self.gone_at = self.gone_at.min(gone_at);
        }
        // A node has one profile per incarnation. If two differ anyway, all nodes choose the greater one.
        let newer = record.incarnation > self.incarnation;
        if newer || (record.incarnation == self.incarnation && record.profile > self.profile) {
            change.profile = record.profile != self.profile;
            self.profile = record.profile.clone();
        }
        self.incarnation = self.incarnation.max(record.incarnation);
        change.vitals = self.merge_vitals(record.vitals);
        change
    }

    /// Adopts `vitals` if they are newer than the stored ones. Returns true if they were adopted.
    pub(super) fn merge_vitals(&mut self, vitals: StampedVitals) -> bool {
        let newer = vitals > self.vitals;
        if newer {
            self.vitals = vitals;
        }
        newer
    }

    /// The record to send for this member.
    pub(super) fn record(&self, now: Instant, accusers: Vec<NodeUuid>) -> Record {
        Record {
            uuid: self.uuid,
            incarnation: self.incarnation,
            state: self.state,
            profile: self.profile.clone(),
            vitals: self.vitals,
            accusers: if self.state == State::Suspect { accusers } else { Vec::new() },
            gone_for: self.gone_at.map_or(Duration::ZERO, |gone_at| now.since(gone_at)),
        }
    }
}
