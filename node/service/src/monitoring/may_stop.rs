//! Runs the check of `kritactl node may-stop` on a node, for the REST API.

use std::collections::BTreeSet;

use krita_node_failure::Failure;
use krita_node_metadata::META_SHARD;
use krita_node_request::topology::cluster::Cluster;
use krita_proto::ordering::CollectTree as _;
use krita_proto::survey::{RECHECK_INTERVAL, StopCheck, Survey};
use krita_proto::v1;

use super::survey;
use crate::gateway::Gateway;

/// Returns the shards that would have no up-to-date majority if the node stopped, the names of the members that did not
/// respond, and why the node might not start again.
pub async fn check(
    gateway: &Gateway,
    cluster: &Cluster,
    node: u32,
) -> Result<(BTreeSet<u32>, Vec<String>, Option<String>), Failure> {
    let mut check = None;
    loop {
        let map = gateway.execute_as_node(&v1::ClusterStatus {}).await?;
        let members =
            survey(gateway, cluster.members(), v1::NodeStatus { shards: true, ..Default::default() }).await;
        let reports =
            members.reports.into_iter().map(|(member, status)| (member.number, status)).collect_tree();
        let survey = Survey { map, reports, meta_nodes: cluster.voting_nodes(META_SHARD) };
        if let Some(shards) =
            check.get_or_insert_with(|| StopCheck::new(node, &survey)).interrupted_shards(&survey)
        {
            return Ok((shards, members.missing, survey.restart_problem(node)));
        }
        gateway.runtime().sleep(RECHECK_INTERVAL).await;
    }
}
