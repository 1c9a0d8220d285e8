//! Collects the members' recent metrics. What a member cannot report, because it is down or has restarted, comes from
//! the copies that its keepers hold.

use std::collections::BTreeMap;

use krita_node_request::metrics::history::{HISTORY_MS, holders};
use krita_node_request::topology::cluster::Cluster;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use krita_runtime::join_all;

use super::survey;
use crate::gateway::Gateway;

/// The intervals of the selected members.
pub struct CollectedMetrics {
    /// At most one for each member and time, in any order.
    pub intervals: Vec<v1::MetricsInterval>,
    /// Likewise, from the members that responded.
    pub transactions: Vec<v1::TransactionInterval>,
    /// The names of the members that did not respond.
    pub missing: Vec<String>,
    /// The log time before the members were queried. They have collected each interval that ended well before it.
    pub time_ms: u64,
}

/// Collects the intervals after `since_ms`, of all members or of `only` one. They are those of the last hour, except
/// that a single member that is down has the hour before its failure.
pub async fn collect(
    gateway: &Gateway,
    cluster: &Cluster,
    only: Option<u32>,
    since_ms: u64,
) -> CollectedMetrics {
    let time_ms = gateway.management().log_time_ms();
    let recent_ms = since_ms.max(time_ms.saturating_sub(HISTORY_MS)).max(1);
    let members =
        || cluster.members().filter(move |member| only.is_none_or(|number| number == member.number));
    let own =
        survey(gateway, members(), v1::NodeStatus { metrics_since_ms: recent_ms, ..Default::default() })
            .await;
    let transactions =
        own.reports.iter().flat_map(|(_, status)| v1::Insights::of(status).intervals).collect();
    let mut reports: BTreeMap<u32, _> =
        own.reports.into_iter().map(|(member, status)| (member.number, status)).collect_tree();
    let histories = members().map(|member| {
        let status = reports.remove(&member.number);
        async move {
            let (own, copies_since_ms) = match status {
                Some(status) if time_ms.saturating_sub(status.uptime_ms) <= recent_ms => {
                    return status.metrics;
                }
                Some(status) => (status.metrics, recent_ms),
                None if only.is_some() => (Vec::new(), since_ms.max(1)),
                None => (Vec::new(), recent_ms),
            };
            let copies = copies(gateway, cluster, member.number, copies_since_ms).await;
            let by_time: BTreeMap<u64, _> =
                copies.into_iter().chain(own).map(|it| (it.at_ms, it)).collect_tree();
            by_time.into_values().collect()
        }
    });
    let intervals = join_all(histories).await.into_iter().flatten().collect();
    CollectedMetrics { intervals, transactions, missing: own.missing, time_ms }
}

/// The intervals of a member that its present and former keepers hold, with duplicates.
async fn copies(gateway: &Gateway, cluster: &Cluster, node: u32, since_ms: u64) -> Vec<v1::MetricsInterval> {
    let numbers: Vec<u32> = cluster.members().map(|member| member.number).collect();
    let asked = cluster.members().filter(|member| holders(&numbers, node).any(|it| it == member.number));
    let request = v1::NodeStatus { metrics_since_ms: since_ms, metrics_of_node: node, ..Default::default() };
    let reports = survey(gateway, asked, request).await.reports;
    reports.into_iter().flat_map(|(_, status)| status.copied_metrics).collect()
}
