//! What every member says of its shards, asked at once: what could go without harm, and what could not.

use std::collections::{BTreeMap, BTreeSet};

use kritaclient::admin::node_of_replica;
use kritaclient::blocking::Client;
use kritaclient::{Error, v1};

use crate::failure::Failure;

/// Shards that a message names before it only counts them.
const NAMED_MAX: usize = 8;

/// A replica that lacks no more entries than this is up to date: some are always on their way.
const BEHIND_MAX: u64 = 1_000;

/// The number of a learner's role in the cluster's state: it does not vote.
const LEARNER: u8 = 2;

/// The members, and what those who answer say of themselves.
pub(super) struct Survey {
    map: v1::ClusterStatusReply,
    told: BTreeMap<u32, v1::NodeStatusReply>,
    /// The nodes that vote in shard 0, which the map does not have. Empty where its leader says itself whom it needs,
    /// and where nobody can tell.
    meta_nodes: Vec<u32>,
}

impl Survey {
    /// Asks every member. Fails if a member denies access, which must not be mistaken for a member that is down.
    pub(super) fn take(client: &Client) -> Result<Self, Error> {
        let map = client.cluster_status()?;
        let mut told = BTreeMap::new();
        for member in &map.members {
            let status = match client.member_status(member, &map.cluster_id) {
                Ok(status) => status,
                Err(error @ Error::Denied(_)) => return Err(error),
                Err(_) => continue,
            };
            // A new node without a number may have got the address since.
            if status.node.as_ref().is_some_and(|node| node.node_number == member.node_number) {
                told.insert(member.node_number, status);
            }
        }
        let mut survey = Self { told, map, meta_nodes: Vec::new() };
        if survey.leaders().any(|leader| leader.shard == 0 && !says_whom_it_needs(leader)) {
            survey.meta_nodes =
                client.read_cluster(false).map(|state| meta_nodes(&state)).unwrap_or_default();
        }
        Ok(survey)
    }

    /// The number of the member that is named by its node id or its number.
    pub(super) fn number_of(&self, named: &str) -> Result<u32, Failure> {
        let members = &self.map.members;
        let by_name = members.iter().find(|member| member.node_id == named);
        let by_number = || members.iter().find(|member| named.parse() == Ok(member.node_number));
        by_name.or_else(by_number).map(|member| member.node_number).ok_or_else(|| {
            let names: Vec<&str> = members.iter().map(|member| member.node_id.as_str()).collect();
            Failure::Refused(format!("unknown node {named}; the members are {}", names.join(", ")))
        })
    }

    /// Its name.
    pub(super) fn name_of(&self, number: u32) -> &str {
        let found = self.map.members.iter().find(|member| member.node_number == number);
        found.map_or("?", |member| &member.node_id)
    }

    /// Whether a member answers.
    pub(super) fn answers(&self, number: u32) -> bool {
        self.told.contains_key(&number)
    }

    /// How many shards have fewer copies than they should, as their leaders say.
    pub(super) fn under_replicated(&self) -> u32 {
        self.told.values().map(|status| status.shards_under_replicated).sum()
    }

    /// The shards that would stop if a node went now: by their leaders' word, or since nobody says that they lead them.
    /// The meta group, shard 0, is among them.
    pub(super) fn stopped_without(&self, number: u32) -> BTreeSet<u32> {
        let mut stopped: BTreeSet<u32> = self.map.places().map(|place| place.shard).collect();
        stopped.insert(0);
        for leader in self.leaders().filter(|leader| !self.is_needed(number, leader)) {
            stopped.remove(&leader.shard);
        }
        stopped
    }

    /// The commit index of each data shard that has a leader.
    pub(super) fn commit_indexes(&self) -> BTreeMap<u32, u64> {
        let of_data = self.leaders().filter(|leader| leader.shard != 0);
        // Sorted, so that a deposed leader's lower index is overwritten.
        let sorted: BTreeSet<(u32, u64)> =
            of_data.map(|leader| (leader.shard, leader.commit_index)).collect();
        sorted.into_iter().collect()
    }

    /// The shards that have a replica on this node, and whose other replicas that have applied `committed` are no
    /// majority. Without the node, writes to them would stall until a replica has caught up.
    pub(super) fn lagging_without(&self, number: u32, committed: &BTreeMap<u32, u64>) -> BTreeSet<u32> {
        let is_lagging = |place: &&v1::ShardPlace| {
            let Some(committed) = committed.get(&place.shard) else { return true };
            let replicas = place.nodes.iter().filter(|node| **node != number);
            let replicas = replicas.filter_map(|node| self.replica(*node, place.shard));
            let current = replicas.filter(|replica| !replica.suspect && replica.applied_index >= *committed);
            2 * current.count() <= place.nodes.len()
        };
        let held = self.map.places().filter(|place| place.nodes.contains(&number));
        held.filter(is_lagging).map(|place| place.shard).collect()
    }

    fn leaders(&self) -> impl Iterator<Item = &v1::ShardStatus> {
        self.told.values().flat_map(|status| &status.shards).filter(|shard| shard.role == "leader")
    }

    /// Whether a shard would stop without the node. Where its leader does not say so, the others that answer and are up
    /// to date must be a majority.
    fn is_needed(&self, number: u32, leader: &v1::ShardStatus) -> bool {
        if says_whom_it_needs(leader) {
            return leader.needed_nodes.contains(&number);
        }
        let place = self.map.places().find(|place| place.shard == leader.shard);
        let voters = place.map_or(&self.meta_nodes, |place| &place.nodes);
        let is_current = |replica: &v1::ShardStatus| {
            !replica.suspect && replica.last_index + BEHIND_MAX > leader.commit_index
        };
        let others = voters.iter().filter(|node| **node != number);
        let current =
            others.filter(|node| self.replica(**node, leader.shard).is_some_and(is_current)).count();
        2 * current <= voters.len()
    }

    /// What a node that answers says of its replica of a shard.
    fn replica(&self, node: u32, shard: u32) -> Option<&v1::ShardStatus> {
        self.told.get(&node)?.shards.iter().find(|replica| replica.shard == shard)
    }

    /// The shards of which a node has a replica and most others are gone: without it they could never go on whole.
    pub(super) fn lost_without(&self, number: u32) -> BTreeSet<u32> {
        let has = |node: &u32, shard| self.replica(*node, shard).is_some_and(|replica| !replica.suspect);
        let is_lost = |place: &&v1::ShardPlace| {
            let left = place.nodes.iter().filter(|node| **node != number && has(node, place.shard)).count();
            place.nodes.contains(&number) && 2 * left <= place.nodes.len()
        };
        self.map.places().filter(is_lost).map(|place| place.shard).collect()
    }
}

/// Earlier releases do not: their empty list of needed nodes means nothing.
fn says_whom_it_needs(leader: &v1::ShardStatus) -> bool {
    leader.copies_wanted > 0
}

/// The nodes that vote in shard 0.
fn meta_nodes(state: &v1::MetaSnapshot) -> Vec<u32> {
    let replicas =
        state.shards.first().into_iter().flat_map(|shard| shard.replica_ids.iter().zip(&shard.roles));
    replicas.filter(|(_, role)| **role != LEARNER).map(|(id, _)| node_of_replica(*id)).collect()
}

/// Shards for people: the first of them by number, the others counted.
pub(super) fn listed(shards: &BTreeSet<u32>) -> String {
    let named: Vec<String> = shards.iter().take(NAMED_MAX).map(u32::to_string).collect();
    let word = if shards.len() == 1 { "shard" } else { "shards" };
    match shards.len().saturating_sub(NAMED_MAX) {
        0 => format!("{word} {}", named.join(", ")),
        more => format!("{word} {} and {more} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three nodes of which the third is down; shard 1 is on all of them, shard 2 on the last two.
    fn survey() -> Survey {
        let member = |number: u32| v1::Member {
            node_number: number,
            node_id: format!("n{number}"),
            ..Default::default()
        };
        let place =
            |shard, nodes: &[u32]| v1::ShardPlace { shard, nodes: nodes.to_vec(), ..Default::default() };
        let replica = |shard, role: &str, needed: &[u32]| v1::ShardStatus {
            shard,
            role: role.to_owned(),
            needed_nodes: needed.to_vec(),
            copies_wanted: if role == "leader" { 3 } else { 0 },
            ..Default::default()
        };
        let status =
            |shards| v1::NodeStatusReply { shards, shards_under_replicated: 1, ..Default::default() };
        let map = v1::ClusterStatusReply {
            members: [1, 2, 3].map(member).to_vec(),
            shards: vec![place(1, &[1, 2, 3]), place(2, &[2, 3])],
            ..Default::default()
        };
        let one = status(vec![replica(0, "leader", &[1]), replica(1, "leader", &[1, 2])]);
        let two = status(vec![
            replica(0, "follower", &[]),
            replica(1, "follower", &[]),
            replica(2, "candidate", &[]),
        ]);
        Survey { map, told: [(1, one), (2, two)].into(), meta_nodes: Vec::new() }
    }

    /// Three nodes of an earlier release, of which the first leads shard 0 and shard 1; all of them have both.
    fn early(down: &[u32]) -> Survey {
        let replica = |node, shard| v1::ShardStatus {
            shard,
            role: if node == 1 { "leader" } else { "follower" }.to_owned(),
            last_index: 5_000,
            commit_index: 5_000,
            ..Default::default()
        };
        let status = |node| v1::NodeStatusReply {
            shards: vec![replica(node, 0), replica(node, 1)],
            ..Default::default()
        };
        let place = v1::ShardPlace { shard: 1, nodes: vec![1, 2, 3], ..Default::default() };
        Survey {
            map: v1::ClusterStatusReply { shards: vec![place], ..Default::default() },
            told: [1, 2, 3].into_iter().filter(|it| !down.contains(it)).map(|it| (it, status(it))).collect(),
            meta_nodes: vec![1, 2, 3],
        }
    }

    #[test]
    fn where_an_earlier_release_leads_the_replicas_are_counted() {
        let stopped = |survey: &Survey| [1, 2, 3].map(|number| survey.stopped_without(number).len());
        assert_eq!(stopped(&early(&[])), [0, 0, 0], "any one may go");
        assert_eq!(stopped(&early(&[3])), [2, 2, 0], "one is down already");
        for (last_index, suspect, expected) in
            [(4_001, false, [0, 0, 0]), (4_000, false, [1, 1, 0]), (5_000, true, [1, 1, 0])]
        {
            let mut survey = early(&[]);
            let replica = &mut survey.told.get_mut(&3).expect("it answers").shards[1];
            (replica.last_index, replica.suspect) = (last_index, suspect);
            assert_eq!(stopped(&survey), expected, "shard 1 on node 3: {last_index} {suspect}");
        }
        let unknown = Survey { meta_nodes: Vec::new(), ..early(&[]) };
        assert_eq!(unknown.stopped_without(1), [0].into(), "nobody knows who votes in shard 0");
    }

    #[test]
    fn a_replica_that_lacks_one_committed_entry_is_lagging() {
        let mut survey = early(&[]);
        for (node, status) in &mut survey.told {
            status.shards[1].applied_index = if *node == 3 { 4_999 } else { 5_000 };
        }
        let committed = survey.commit_indexes();
        assert_eq!([1, 2, 3, 4].map(|node| survey.lagging_without(node, &committed).len()), [1, 1, 0, 0]);
        // Entries that commit after the first survey do not count: under load some are always in flight.
        survey.told.get_mut(&3).expect("it responds").shards[1].applied_index = 5_000;
        survey.told.get_mut(&1).expect("it responds").shards[1].commit_index = 5_100;
        assert!(survey.lagging_without(1, &committed).is_empty());
    }

    #[test]
    fn learners_do_not_vote_in_shard_0() {
        let meta = v1::MetaShard {
            replica_ids: vec![1, (1 << 16) | 2, 3],
            roles: vec![1, 1, LEARNER].into(),
            ..Default::default()
        };
        let shards = vec![meta, v1::MetaShard::default()];
        assert_eq!(meta_nodes(&v1::MetaSnapshot { shards, ..Default::default() }), [1, 2]);
    }

    #[test]
    fn a_shard_stops_where_its_leader_says_so_or_has_none() {
        let survey = survey();
        assert_eq!(survey.stopped_without(1), [0, 1, 2].into());
        assert_eq!(survey.stopped_without(2), [1, 2].into());
        assert_eq!(survey.stopped_without(3), [2].into(), "nobody leads it");
        assert_eq!(survey.under_replicated(), 2);
    }

    #[test]
    fn a_shard_is_lost_where_no_majority_is_left() {
        let survey = survey();
        assert_eq!(survey.lost_without(3), [2].into(), "shard 1 has two of three");
        assert_eq!(survey.lost_without(2), [1, 2].into());
        assert_eq!((survey.number_of("n3").ok(), survey.number_of("2").ok()), (Some(3), Some(2)));
        assert!(survey.number_of("n4").is_err());
    }

    #[test]
    fn shards_count_by_their_own_numbers_even_without_a_range() {
        let mut survey = survey();
        let place = |shard| v1::ShardPlace { shard, nodes: vec![1, 2, 3], ..Default::default() };
        survey.map.ranges.push(v1::ShardRange { hash_range: None, place: Some(place(1)) });
        assert!(survey.stopped_without(3).is_empty(), "slice 2 is no shard");
        survey.map.empty_shards.push(place(9));
        assert_eq!(survey.stopped_without(3), [9].into());
    }

    #[test]
    fn many_shards_are_counted() {
        assert_eq!(listed(&[3].into()), "shard 3");
        assert_eq!(listed(&(1..=12).collect()), "shards 1, 2, 3, 4, 5, 6, 7, 8 and 4 more");
    }
}
