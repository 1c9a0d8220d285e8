//! The shard map: which shard owns which hash range, and which replicas a shard has.
//!
//! A shard's own Raft configuration is authoritative. The map records it, ordered by its index in the shard's log. The
//! map adds the preferred leader, and an epoch that increases with every change that clients can see.

use std::collections::BTreeMap;
use std::sync::Arc;

use krita_proto::ordering::CollectTree as _;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardRing;
use krita_raft::ReplicaId;

use crate::placement::NODE_NUMBER_MAX;
use crate::types::{
    GENERATION_MAX, JobNumber, MAP_SHARDS_MAX, MEMBERS_MAX, META_SHARD, NodeNumber, ShardNumber, Version,
    generation_of, node_of, replica_id, shard_of,
};

/// The maximum number of replicas of a data shard: seven voters and a replacement for each.
pub(crate) const REPLICAS_MAX: usize = 14;

/// The maximum number of replicas of the meta group: one per member, plus a few that are being replaced.
pub(crate) const META_REPLICAS_MAX: usize = MEMBERS_MAX + REPLICAS_MAX;

/// A replica's role in its Raft group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Role {
    /// Counts for every quorum.
    Voter = 1,
    /// Receives the log but does not vote.
    Learner = 2,
    /// In a joint configuration: counts in the new half only.
    Incoming = 3,
    /// In a joint configuration: counts in the old half only.
    Outgoing = 4,
}

impl Role {
    /// The role's number in commands and snapshots.
    pub fn number(self) -> u8 {
        self as u8
    }

    /// The role with this number, if this version knows it.
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::Voter, Self::Learner, Self::Incoming, Self::Outgoing]
            .into_iter()
            .find(|role| role.number() == number)
    }

    /// Whether it votes in the new half of a joint configuration, or in a simple one.
    pub fn votes_next(self) -> bool {
        match self {
            Self::Voter | Self::Incoming => true,
            Self::Learner | Self::Outgoing => false,
        }
    }

    /// Whether it votes in the old half of a joint configuration, or in a simple one.
    pub fn voted_before(self) -> bool {
        match self {
            Self::Voter | Self::Outgoing => true,
            Self::Learner | Self::Incoming => false,
        }
    }

    /// Whether it votes in only one half of a joint configuration.
    pub fn is_half(self) -> bool {
        match self {
            Self::Incoming | Self::Outgoing => true,
            Self::Voter | Self::Learner => false,
        }
    }
}

/// One replica of a shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Replica {
    /// The replica's id, which encodes its node and is never reused.
    pub id: ReplicaId,
    /// Its role.
    pub role: Role,
}

impl Replica {
    /// The node that holds it.
    pub fn node(&self) -> NodeNumber {
        node_of(self.id)
    }
}

/// A shard's entry in the map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shard {
    /// The version at which the entry last changed.
    pub version: Version,
    /// The index, in the shard's own log, of the configuration that `replicas` records.
    pub configuration_index: u64,
    /// The start of the shard's hash range, which ends where the next shard's range begins. `None`: the shard owns
    /// nothing, like the meta group.
    pub arc_start: Option<u64>,
    /// The last generation number that was assigned to a replica of the shard. `generation_seen <= generation_given`.
    pub generation_given: u32,
    /// The highest generation that has been in the configuration. A new replica must have a higher one.
    pub generation_seen: u32,
    /// The replicas, sorted by id, each on a different node. Each half of the configuration has at least one voter.
    pub replicas: Vec<Replica>,
    /// The preferred leader: a replica that votes, or will vote after the joint configuration ends.
    pub preferred_leader: ReplicaId,
    /// The running job that changes the shard's replicas, if any.
    pub job: Option<JobNumber>,
    /// The running job that transfers a hash range to or from the shard, if any.
    pub transfer: Option<JobNumber>,
    /// For a shard that a split created: the node of its first replica, which may have moved since.
    pub first_node: Option<NodeNumber>,
}

impl Shard {
    /// A shard in its initial configuration. `replicas` must be sorted.
    pub fn new(arc_start: Option<u64>, replicas: Vec<Replica>, preferred_leader: ReplicaId) -> Self {
        Self {
            version: Version(0),
            configuration_index: 0,
            arc_start,
            generation_given: 0,
            generation_seen: 0,
            replicas,
            preferred_leader,
            job: None,
            transfer: None,
            first_node: None,
        }
    }

    /// The replica on a node.
    pub fn replica_on(&self, node: NodeNumber) -> Option<Replica> {
        self.replicas.iter().copied().find(|replica| replica.node() == node)
    }

    /// The replica with this id.
    pub fn replica(&self, id: ReplicaId) -> Option<Replica> {
        self.replicas.iter().copied().find(|replica| replica.id == id)
    }

    /// Whether the shard is in a joint configuration.
    pub fn is_joint(&self) -> bool {
        self.replicas.iter().any(|replica| replica.role.is_half())
    }

    /// The voters, or those of the new half of a joint configuration.
    pub fn voters(&self) -> impl Iterator<Item = Replica> + '_ {
        self.replicas.iter().copied().filter(|replica| replica.role.votes_next())
    }
}

/// Why a configuration is invalid, or `None` if it is valid.
pub(crate) fn configuration_fault(shard: ShardNumber, replicas: &[Replica]) -> Option<&'static str> {
    let replicas_max = if shard == META_SHARD { META_REPLICAS_MAX } else { REPLICAS_MAX };
    if replicas.len() > replicas_max {
        return Some("too many replicas");
    }
    if replicas.windows(2).any(|pair| pair[0].id >= pair[1].id) {
        return Some("replicas are not sorted by distinct ids");
    }
    if replicas.iter().any(|replica| shard_of(replica.id) != shard || replica.node().0 == 0) {
        return Some("a replica belongs to a different shard");
    }
    let mut nodes: Vec<NodeNumber> = replicas.iter().map(Replica::node).collect();
    nodes.sort_unstable();
    if nodes.windows(2).any(|pair| pair[0] == pair[1]) {
        return Some("two replicas on one node");
    }
    let has_next = replicas.iter().any(|replica| replica.role.votes_next());
    let had_before = replicas.iter().any(|replica| replica.role.voted_before());
    if !has_next || !had_before {
        return Some("the shard has no voters");
    }
    None
}

/// All shards and the ring that they share.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardMap {
    /// The map's version. It increases with every change that clients can see, such as a change of replicas, roles or
    /// preferred leaders.
    pub epoch: u64,
    /// The shards by number, including the meta group. All numbers are below `next_number`.
    shards: BTreeMap<ShardNumber, Shard>,
    /// The lowest number that a split may assign. Numbers are never reused, and a skipped one counts as removed.
    next_number: ShardNumber,
    /// The hash range of each shard, derived from `shards`.
    ring: Arc<ShardRing>,
}

impl ShardMap {
    /// Builds a map from one entry per shard number, which is `None` for a removed shard. `Err` says what is invalid.
    pub fn new(epoch: u64, slice_count: u32, entries: Vec<Option<Shard>>) -> Result<Self, &'static str> {
        if entries.len() < 2 || entries.len() > MAP_SHARDS_MAX {
            return Err("number of shards out of range");
        }
        let next_number = ShardNumber(entries.len() as u32);
        let numbered = (0..).map(ShardNumber).zip(entries);
        let shards = numbered.filter_map(|(number, shard)| Some((number, shard?))).collect_tree();
        let ring = Arc::new(ring_of(slice_count, &shards).ok_or(NOT_A_PARTITION)?);
        let map = Self { epoch, shards, next_number, ring };
        map.fault().map_or(Ok(map), Err)
    }

    /// The invariant that the map breaks, if any.
    pub fn fault(&self) -> Option<&'static str> {
        if self.shard(META_SHARD).is_none() {
            return Some("shard 0 is missing");
        }
        if self.derived_ring().as_ref() != Some(&*self.ring) {
            return Some(NOT_A_PARTITION);
        }
        self.shards().find_map(|(number, shard)| check_shard(number, shard).err())
    }

    /// The map's version. It increases with every change that clients can see.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The number of data shards, including those that own nothing. It is not the highest shard number.
    pub fn data_shards(&self) -> u32 {
        // The cast is safe: there are at most MAP_SHARDS_MAX shards.
        (self.shards.len() - 1) as u32
    }

    /// The numbers of all data shards, ascending, including those that own nothing.
    pub fn data_shard_numbers(&self) -> impl Iterator<Item = ShardNumber> + '_ {
        self.shards.keys().copied().skip(1)
    }

    /// The lowest number that a split may assign. This map has no information about shards with this or a higher
    /// number.
    pub fn next_number(&self) -> ShardNumber {
        self.next_number
    }

    /// Whether the shard existed and was removed. Removal is permanent, so a true result is correct even from a stale
    /// map.
    pub fn is_removed(&self, number: ShardNumber) -> bool {
        number < self.next_number && !self.shards.contains_key(&number)
    }

    /// One shard; `None` if it is removed or not yet known.
    pub fn shard(&self, number: ShardNumber) -> Option<&Shard> {
        self.shards.get(&number)
    }

    /// The meta group.
    pub(crate) fn meta_group(&self) -> &Shard {
        &self.shards[&META_SHARD]
    }

    /// Mutable access to a shard that the caller knows to exist. The caller must not change its `arc_start`.
    pub(crate) fn shard_mut(&mut self, number: ShardNumber) -> &mut Shard {
        self.shards.get_mut(&number).expect("the shard is in the map")
    }

    /// All shards with their numbers, ascending, so the meta group is first.
    pub fn shards(&self) -> impl Iterator<Item = (ShardNumber, &Shard)> {
        self.shards.iter().map(|(number, shard)| (*number, shard))
    }

    /// A shard's hash range; `None` if it owns nothing.
    pub fn range_of(&self, number: ShardNumber) -> Option<HashRange> {
        let rest = HashRange::new(self.shard(number)?.arc_start?, u64::MAX)?;
        self.ring.parts(rest).next().map(|(_, range)| range)
    }

    /// The shards whose ranges are adjacent to this shard's, in the order of the ring. The ring does not wrap around.
    pub fn neighbours(&self, number: ShardNumber) -> impl Iterator<Item = ShardNumber> + '_ {
        let outside =
            self.range_of(number).map(|range| [range.first().checked_sub(1), range.last().checked_add(1)]);
        outside.into_iter().flatten().flatten().map(|position| self.shard_at(position))
    }

    /// Adds a shard that owns nothing, with one voter on `node`.
    pub(crate) fn add_shard(&mut self, number: ShardNumber, node: NodeNumber) {
        assert!(number >= self.next_number, "numbers are never reused");
        let id = replica_id(number, node, 0);
        let shard = Shard::new(None, vec![Replica { id, role: Role::Voter }], id);
        self.shards.insert(number, Shard { first_node: Some(node), ..shard });
        self.next_number = ShardNumber(number.0 + 1);
        self.epoch += 1;
    }

    /// Moves `range` from the source to the target. It must be all or one end of the source's range, and adjacent to
    /// the target's range if the target has one.
    pub(crate) fn move_range(&mut self, range: HashRange, source: ShardNumber, target: ShardNumber) {
        let owned = self.range_of(source).expect("the source owns the range");
        if owned.first() == range.first() {
            self.shard_mut(source).arc_start = (owned != range).then(|| range.last() + 1);
        }
        let shard = self.shard_mut(target);
        shard.arc_start = Some(shard.arc_start.map_or(range.first(), |start| start.min(range.first())));
        self.ring = Arc::new(self.derived_ring().expect("the ranges cover the ring"));
        assert_eq!(self.ring.owner_of(range), Some(target), "the target owns the range");
        self.epoch += 1;
    }

    /// Sets how keys get their positions. A new map has [`KeyPlacement::WholeKey`].
    pub(crate) fn set_placement(&mut self, placement: KeyPlacement) {
        self.ring = Arc::new(ShardRing::clone(&self.ring).with_placement(placement));
    }

    /// The ring that the shards' ranges form; `None` if they do not partition it.
    fn derived_ring(&self) -> Option<ShardRing> {
        Some(ring_of(self.ring.slice_count(), &self.shards)?.with_placement(self.ring.placement()))
    }

    /// Removes a data shard that owns nothing.
    pub fn remove_shard(&mut self, number: ShardNumber) {
        let removed = self.shards.remove(&number);
        assert!(number != META_SHARD && removed.is_some_and(|shard| shard.arc_start.is_none()));
        self.epoch += 1;
    }

    /// The data shard whose hash range contains a ring position.
    pub fn shard_at(&self, position: u64) -> ShardNumber {
        self.ring.shard_at(position)
    }

    /// Which shard owns which hash range.
    pub fn ring(&self) -> &Arc<ShardRing> {
        &self.ring
    }

    /// The total number of replicas that a node holds, and the number of these that belong to the meta group.
    pub fn held_by(&self, node: NodeNumber) -> (u64, u64) {
        let holds = |shard: &&Shard| shard.replica_on(node).is_some();
        let meta = u64::from(self.meta_group().replica_on(node).is_some());
        (self.shards.values().filter(holds).count() as u64, meta)
    }
}

const NOT_A_PARTITION: &str = "the shards' hash ranges do not partition the ring";

fn ring_of(slice_count: u32, shards: &BTreeMap<ShardNumber, Shard>) -> Option<ShardRing> {
    let starts = shards.iter().filter_map(|(number, shard)| Some((shard.arc_start?, *number)));
    ShardRing::new(slice_count, starts.collect())
}

fn check_shard(number: ShardNumber, shard: &Shard) -> Result<(), &'static str> {
    if let Some(fault) = configuration_fault(number, &shard.replicas) {
        return Err(fault);
    }
    if shard.generation_given > GENERATION_MAX || shard.generation_seen > shard.generation_given {
        return Err("a shard's replica generations are inconsistent");
    }
    if shard.replicas.iter().any(|replica| generation_of(replica.id) > shard.generation_seen) {
        return Err("a replica's generation is higher than any recorded");
    }
    if shard.first_node.is_some_and(|node| !(1..=NODE_NUMBER_MAX).contains(&node.0)) {
        return Err("the node of a shard's first replica is out of range");
    }
    let leads = shard.replica(shard.preferred_leader);
    if !leads.is_some_and(|replica| replica.role.votes_next()) {
        return Err("the preferred leader is not a voter");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_configuration_requires_a_voter_and_distinct_nodes() {
        let replica = |node, generation, role| Replica {
            id: replica_id(ShardNumber(1), NodeNumber(node), generation),
            role,
        };
        let fault = |replicas: &[Replica]| configuration_fault(ShardNumber(1), replicas);
        assert_eq!(fault(&[replica(1, 0, Role::Voter), replica(2, 0, Role::Learner)]), None);
        assert_eq!(fault(&[replica(1, 0, Role::Outgoing), replica(2, 0, Role::Incoming)]), None);
        assert_eq!(fault(&[replica(1, 0, Role::Learner)]), Some("the shard has no voters"));
        assert_eq!(fault(&[replica(1, 0, Role::Incoming)]), Some("the shard has no voters"));
        assert_eq!(fault(&[]), Some("the shard has no voters"));
        let twice = [replica(1, 0, Role::Voter), replica(1, 1, Role::Voter)];
        assert_eq!(fault(&twice), Some("two replicas on one node"));
        assert_eq!(
            configuration_fault(ShardNumber(2), &[replica(1, 0, Role::Voter)]),
            Some("a replica belongs to a different shard")
        );
    }
}
