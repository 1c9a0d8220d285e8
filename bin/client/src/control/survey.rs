//! Collects the replica states of all members, to decide whether a node can be stopped or retired safely.

use std::collections::{BTreeMap, BTreeSet};

use kritaclient::admin::node_of_replica;
use kritaclient::blocking::Client;
use kritaclient::{Error, v1};

use crate::failure::Failure;

/// The most shard numbers that a message lists. For the rest, it gives only a count.
const NAMED_MAX: usize = 8;

/// A replica that lags by fewer than this many entries counts as up to date, because some entries are always in flight.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// A learner's value in `MetaShard.roles`. A learner does not vote.
const LEARNER: u8 = 2;

/// The shard map, and the status of each member that responded.
pub(super) struct Survey {
    map: v1::ClusterStatusReply,
    reports: BTreeMap<u32, v1::NodeStatusReply>,
    /// The voters of shard 0, which the shard map does not list. The list is empty if the voters cannot be read. It is
    /// also empty if the leader of shard 0 reports `needed_nodes`, because it is then not needed.
    meta_nodes: Vec<u32>,
}

impl Survey {
    /// Queries every member. Fails if a member denies access, which must not be mistaken for a member that is down.
    pub(super) fn take(client: &Client) -> Result<Self, Error> {
        let map = client.cluster_status()?;
        let mut reports = BTreeMap::new();
        for member in &map.members {
            let status = match client.member_status(member, &map.cluster_id) {
                Ok(status) => status,
                Err(error @ Error::Denied(_)) => return Err(error),
                Err(_) => continue,
            };
            // Check the node number, because a new node that has no number yet may have taken over the address.
            if status.node.as_ref().is_some_and(|node| node.node_number == member.node_number) {
                reports.insert(member.node_number, status);
            }
        }
        let mut survey = Self { reports, map, meta_nodes: Vec::new() };
        if survey.leaders().any(|leader| leader.shard == 0 && !reports_needed_nodes(leader)) {
            survey.meta_nodes =
                client.read_cluster(false).map(|state| meta_nodes(&state)).unwrap_or_default();
        }
        Ok(survey)
    }

    /// Resolves a node ID or number to the member's number.
    pub(super) fn number_of(&self, named: &str) -> Result<u32, Failure> {
        let members = &self.map.members;
        let by_name = members.iter().find(|member| member.node_id == named);
        let by_number = || members.iter().find(|member| named.parse() == Ok(member.node_number));
        by_name.or_else(by_number).map(|member| member.node_number).ok_or_else(|| {
            let names: Vec<&str> = members.iter().map(|member| member.node_id.as_str()).collect();
            Failure::Refused(format!("unknown node {named}; the members are {}", names.join(", ")))
        })
    }

    /// The node ID of a member.
    pub(super) fn name_of(&self, number: u32) -> &str {
        let found = self.map.members.iter().find(|member| member.node_number == number);
        found.map_or("?", |member| &member.node_id)
    }

    /// Whether a member responded.
    pub(super) fn responds(&self, number: u32) -> bool {
        self.reports.contains_key(&number)
    }

    /// The number of under-replicated shards, as reported by their leaders.
    pub(super) fn under_replicated(&self) -> u32 {
        self.reports.values().map(|status| status.shards_under_replicated).sum()
    }

    /// The shards, including shard 0, that would be unavailable if the node stopped now: those that need it for a
    /// quorum, and those without a leader.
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
        // Sort the indexes, so that a deposed leader's lower index is overwritten by the current leader's.
        let sorted: BTreeSet<(u32, u64)> =
            of_data.map(|leader| (leader.shard, leader.commit_index)).collect();
        sorted.into_iter().collect()
    }

    /// Returns the node's shards in which the other replicas that have applied `committed` do not form a majority. If
    /// the node stopped, writes to those shards would stall until a replica has caught up.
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
        self.reports.values().flat_map(|status| &status.shards).filter(|shard| shard.role == "leader")
    }

    /// Whether a shard needs the node for its quorum. If the leader does not report that, the node is needed unless the
    /// other responsive, up-to-date voters form a majority.
    fn is_needed(&self, number: u32, leader: &v1::ShardStatus) -> bool {
        if reports_needed_nodes(leader) {
            return leader.needed_nodes.contains(&number);
        }
        let place = self.map.places().find(|place| place.shard == leader.shard);
        let voters = place.map_or(&self.meta_nodes, |place| &place.nodes);
        let is_current = |replica: &v1::ShardStatus| {
            !replica.suspect && replica.last_index + LAG_ENTRIES_MAX > leader.commit_index
        };
        let others = voters.iter().filter(|node| **node != number);
        let current =
            others.filter(|node| self.replica(**node, leader.shard).is_some_and(is_current)).count();
        2 * current <= voters.len()
    }

    /// A node's replica of a shard, if the node responded and has one.
    fn replica(&self, node: u32, shard: u32) -> Option<&v1::ShardStatus> {
        self.reports.get(&node)?.shards.iter().find(|replica| replica.shard == shard)
    }

    /// Returns the node's shards in which the other intact, reachable replicas do not form a majority. If the node were
    /// retired, those shards would lose their quorum permanently.
    pub(super) fn lost_without(&self, number: u32) -> BTreeSet<u32> {
        let has = |node: &u32, shard| self.replica(*node, shard).is_some_and(|replica| !replica.suspect);
        let is_lost = |place: &&v1::ShardPlace| {
            let left = place.nodes.iter().filter(|node| **node != number && has(node, place.shard)).count();
            place.nodes.contains(&number) && 2 * left <= place.nodes.len()
        };
        self.map.places().filter(is_lost).map(|place| place.shard).collect()
    }
}

/// Whether the leader reports `needed_nodes`. Older releases always leave that list empty.
fn reports_needed_nodes(leader: &v1::ShardStatus) -> bool {
    leader.copies_wanted > 0
}

/// The nodes that vote in shard 0.
fn meta_nodes(state: &v1::MetaSnapshot) -> Vec<u32> {
    let replicas =
        state.shards.first().into_iter().flat_map(|shard| shard.replica_ids.iter().zip(&shard.roles));
    replicas.filter(|(_, role)| **role != LEARNER).map(|(id, _)| node_of_replica(*id)).collect()
}

/// Formats a set of shards: the first few numbers, and a count of the rest.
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

    /// A survey of three nodes, of which the third is down. Shard 1 is on all three, and shard 2 on the last two.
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
        Survey { map, reports: [(1, one), (2, two)].into(), meta_nodes: Vec::new() }
    }

    /// Three nodes of an earlier release. Each has replicas of shards 0 and 1, and the first node leads both shards.
    fn older_release(down: &[u32]) -> Survey {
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
            reports: [1, 2, 3]
                .into_iter()
                .filter(|it| !down.contains(it))
                .map(|it| (it, status(it)))
                .collect(),
            meta_nodes: vec![1, 2, 3],
        }
    }

    #[test]
    fn quorum_is_computed_from_replica_states_if_the_leader_runs_an_older_release() {
        let stopped = |survey: &Survey| [1, 2, 3].map(|number| survey.stopped_without(number).len());
        assert_eq!(stopped(&older_release(&[])), [0, 0, 0], "any one node may stop");
        assert_eq!(stopped(&older_release(&[3])), [2, 2, 0], "one is down already");
        for (last_index, suspect, expected) in
            [(4_001, false, [0, 0, 0]), (4_000, false, [1, 1, 0]), (5_000, true, [1, 1, 0])]
        {
            let mut survey = older_release(&[]);
            let replica = &mut survey.reports.get_mut(&3).expect("it responds").shards[1];
            (replica.last_index, replica.suspect) = (last_index, suspect);
            assert_eq!(stopped(&survey), expected, "shard 1 on node 3: {last_index} {suspect}");
        }
        let unknown = Survey { meta_nodes: Vec::new(), ..older_release(&[]) };
        assert_eq!(unknown.stopped_without(1), [0].into(), "the voters of shard 0 are unknown");
    }

    #[test]
    fn a_replica_that_lacks_one_committed_entry_is_lagging() {
        let mut survey = older_release(&[]);
        for (node, status) in &mut survey.reports {
            status.shards[1].applied_index = if *node == 3 { 4_999 } else { 5_000 };
        }
        let committed = survey.commit_indexes();
        assert_eq!([1, 2, 3, 4].map(|node| survey.lagging_without(node, &committed).len()), [1, 1, 0, 0]);
        // Entries that commit after the first survey do not count: under load some are always in flight.
        survey.reports.get_mut(&3).expect("it responds").shards[1].applied_index = 5_000;
        survey.reports.get_mut(&1).expect("it responds").shards[1].commit_index = 5_100;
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
    fn shard_counts_as_unavailable_if_it_needs_the_stopped_node_or_has_no_leader() {
        let survey = survey();
        assert_eq!(survey.stopped_without(1), [0, 1, 2].into());
        assert_eq!(survey.stopped_without(2), [1, 2].into());
        assert_eq!(survey.stopped_without(3), [2].into(), "shard 2 has no leader");
        assert_eq!(survey.under_replicated(), 2);
    }

    #[test]
    fn shard_is_lost_without_a_surviving_majority() {
        let survey = survey();
        assert_eq!(survey.lost_without(3), [2].into(), "shard 1 has two of three");
        assert_eq!(survey.lost_without(2), [1, 2].into());
        assert_eq!((survey.number_of("n3").ok(), survey.number_of("2").ok()), (Some(3), Some(2)));
        assert!(survey.number_of("n4").is_err());
    }

    #[test]
    fn survey_includes_rangeless_shards_and_does_not_mistake_slices_for_shards() {
        let mut survey = survey();
        let place = |shard| v1::ShardPlace { shard, nodes: vec![1, 2, 3], ..Default::default() };
        survey.map.ranges.push(v1::ShardRange { hash_range: None, place: Some(place(1)) });
        assert!(survey.stopped_without(3).is_empty(), "slice 2 is no shard");
        survey.map.empty_shards.push(place(9));
        assert_eq!(survey.stopped_without(3), [9].into());
    }

    #[test]
    fn long_shard_list_is_abbreviated() {
        assert_eq!(listed(&[3].into()), "shard 3");
        assert_eq!(listed(&(1..=12).collect()), "shards 1, 2, 3, 4, 5, 6, 7, 8 and 4 more");
    }
}
