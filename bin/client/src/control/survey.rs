//! Collects the replica states of all members. [`krita_proto::survey`] decides from them whether a node can be stopped
//! or retired safely.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use krita_proto::survey;
use kritaclient::admin::node_of_replica;
use kritaclient::blocking::Client;
use kritaclient::{Error, v1};

use crate::failure::{Result, refused};

/// The most shard numbers that a message lists. For the rest, it gives only a count.
const NAMED_MAX: usize = 8;

/// A learner's value in `MetaShard.roles`. A learner does not vote.
const LEARNER: u8 = 2;

/// A survey that a client has taken.
pub(super) struct Survey(survey::Survey);

impl Deref for Survey {
    type Target = survey::Survey;

    fn deref(&self) -> &survey::Survey {
        &self.0
    }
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
        let mut survey = survey::Survey { reports, map, meta_nodes: Vec::new() };
        if survey.needs_meta_nodes() {
            survey.meta_nodes =
                client.read_cluster(false).map(|state| meta_nodes(&state)).unwrap_or_default();
        }
        Ok(Self(survey))
    }

    /// Resolves a node ID or number to the member's number.
    pub(super) fn number_of(&self, named: &str) -> Result<u32> {
        let members = &self.map.members;
        let by_name = members.iter().find(|member| member.node_id == named);
        let by_number = || members.iter().find(|member| named.parse() == Ok(member.node_number));
        by_name.or_else(by_number).map(|member| member.node_number).ok_or_else(|| {
            let names: Vec<&str> = members.iter().map(|member| member.node_id.as_str()).collect();
            refused!("unknown node {named}; the members are {}", names.join(", "))
        })
    }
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

    #[test]
    fn member_is_found_by_name_or_number() {
        let member = |node_number| v1::Member {
            node_number,
            node_id: format!("n{node_number}"),
            ..Default::default()
        };
        let map = v1::ClusterStatusReply { members: [1, 2, 3].map(member).to_vec(), ..Default::default() };
        let survey = Survey(survey::Survey { map, reports: BTreeMap::new(), meta_nodes: Vec::new() });
        assert_eq!((survey.number_of("n3").ok(), survey.number_of("2").ok()), (Some(3), Some(2)));
        assert!(survey.number_of("n4").is_err());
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
    fn long_shard_list_is_abbreviated() {
        assert_eq!(listed(&[3].into()), "shard 3");
        assert_eq!(listed(&(1..=12).collect()), "shards 1, 2, 3, 4, 5, 6, 7, 8 and 4 more");
    }
}
