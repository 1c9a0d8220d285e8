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
    /// The address at which others reach it. At most [`ADDRESS_BYTES_MAX`].
    pub address: String,
    /// Its zone, for placement. At most [`NAME_BYTES_MAX`].
    pub zone: String,
    /// The node's capacity, relative to other nodes.
    pub capacity: u64,
    /// The release that it runs, for display. At most [`NAME_BYTES_MAX`].
    pub software_version: String,
    /// The highest feature version that it understands.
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
    /// It is healthy.
    #[default]
    Healthy,
    /// It works, but something needs attention.
    Impaired,
    /// It cannot do a part of its work.
    Failing,
}

/// A node's frequently changing metrics. They are only hints; correctness does not depend on them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Vitals {
    /// How busy it is, in thousandths of its capacity; may exceed 1000.
    pub load_per_mille: u32,
    /// How many bytes its logs hold.
    pub stored_bytes: u64,
    /// Its own assessment of its health.
    pub health: Health,
    /// The epoch of the shard map that it follows.
    pub shard_map_epoch: u64,
    /// The epoch of the settings that it follows.
    pub settings_epoch: u64,
}

/// Versioned vitals: the higher (incarnation, sequence) wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct StampedVitals {
    /// The node's incarnation when it published them.
    pub incarnation: u64,
    /// How many times the node had published vitals by then.
    pub sequence: u32,
    /// The vitals.
    pub vitals: Vitals,
}

/// A node's state according to gossip. Within one incarnation, a later variant overrides an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum State {
    /// It is believed to be running.
    Alive,
    /// A probe of it has failed. It has time to refute the suspicion.
    Suspect,
    /// It did not refute a suspicion in time.
    Dead,
    /// It announced that it is leaving.
    Left,
}

impl State {
    /// Whether it is dead or has left, and so is no longer probed.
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
    /// The node that it describes.
    pub uuid: NodeUuid,
    /// The incarnation, which only the node itself raises. `<= INCARNATION_MAX + 1`.
    pub incarnation: u64,
    /// Its state in that incarnation.
    pub state: State,
    /// Its profile in that incarnation.
    pub profile: Arc<Profile>,
    /// The newest vitals that are known.
    pub vitals: StampedVitals,
    /// For a suspect: the nodes that could not reach it. At most [`ACCUSERS_MAX`].
    pub accusers: Vec<NodeUuid>,
    /// For a dead or left node: how long it has been gone.
    pub gone_for: Duration,
}

impl Record {
    /// An upper bound of its encoded size.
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
    /// An upper bound of its encoded size.
    pub(super) const BYTES_MAX: usize = 18 + 11 * 4 + 6 * 2 + 6;
}

/// What a node knows of another.
#[derive(Clone, Debug)]
pub struct Member {
    /// The node.
    pub uuid: NodeUuid,
    /// Its highest known incarnation.
    pub incarnation: u64,
    /// Its state in that incarnation.
    pub state: State,
    /// Its profile in that incarnation.
    pub profile: Arc<Profile>,
    /// The newest vitals that are known.
    pub vitals: StampedVitals,
    /// When this node last received a message from it.
    pub last_seen_at: Option<Instant>,
    /// When it died or left, if it has.
    pub gone_at: Option<Instant>,
    /// The time since which the member has answered this node's probes only through helpers.
    pub unreached_since: Option<Instant>,
}

/// What merging a record has changed.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Change {
    /// The node's state before; `None` if it was unknown.
    pub(super) before: Option<State>,
    /// Whether its incarnation or state has changed.
    pub(super) status: bool,
    pub(super) profile: bool,
    pub(super) vitals: bool,
    /// The record is older than what is known already.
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

    /// Merges a record. The order and the number of arrivals do not matter.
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

    /// Adopts vitals if they are newer. Returns whether they were.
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
