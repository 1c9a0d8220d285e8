//! The bodies of `/v1/cluster/metrics`, `/v1/cluster/shards` and `/v1/nodes/{node}/may-stop`, each built from a
//! survey of the members.

use std::collections::{BTreeMap, BTreeSet};

use krita_node_metadata::ShardNumber;
use krita_node_request::metrics::interval::{self, INTERVAL_MS, UNKNOWN_BYTES, percentile_us};
use krita_node_request::topology::cluster::Cluster;
use krita_node_service::monitoring::MemberSurvey;
use krita_node_service::monitoring::metrics::CollectedMetrics;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::cluster::HashRange;

/// The time that nodes need after the end of an interval to collect its metrics. Until then, a sum over the nodes could
/// be incomplete.
const COLLECTION_MS: u64 = 500;

/// A latency is null in an interval without such requests.
#[derive(Serialize, JsonSchema)]
pub(crate) struct RecentMetrics {
    interval_ms: u64,
    /// The cluster's time, in milliseconds since 1970.
    time_ms: u64,
    /// Members that did not respond.
    missing_nodes: Vec<String>,
    /// When each interval ended, oldest first. There may be gaps.
    at_ms: Vec<u64>,
    /// The number of members that contributed.
    nodes: Vec<u32>,
    /// Reads and writes count the requests that were served, not those that failed or were redirected.
    reads_per_second: Vec<f64>,
    writes_per_second: Vec<f64>,
    /// Requests that failed through no fault of the client.
    errors_per_second: Vec<f64>,
    read_p50_us: Vec<Option<u64>>,
    read_p99_us: Vec<Option<u64>>,
    write_p50_us: Vec<Option<u64>>,
    write_p99_us: Vec<Option<u64>>,
    flush_p50_us: Vec<Option<u64>>,
    flush_p99_us: Vec<Option<u64>>,
    /// The commits of transactions that write. A member that is down is missing from these and the next five.
    commits_per_second: Vec<f64>,
    /// Attempts that failed because of another transaction.
    conflicts_per_second: Vec<f64>,
    lock_waits_per_second: Vec<f64>,
    shards_per_commit: Vec<Option<f64>>,
    /// From a transaction's first read for update, or else its commit request, to its commit.
    transaction_p50_us: Vec<Option<u64>>,
    transaction_p99_us: Vec<Option<u64>>,
    /// The mean over all cores.
    cpu_percent: Vec<f64>,
    /// Null if only nodes of earlier releases contributed.
    busiest_core_percent: Vec<Option<f64>>,
    /// The resident memory of the processes; null if it is unknown.
    memory_bytes: Vec<Option<u64>>,
    stored_bytes: Vec<u64>,
    free_bytes: Vec<Option<u64>>,
}

impl RecentMetrics {
    pub(crate) fn new(
        CollectedMetrics { intervals, transactions, missing, time_ms }: CollectedMetrics,
    ) -> Self {
        let mut points: BTreeMap<u64, (u32, v1::MetricsInterval, v1::TransactionInterval)> = BTreeMap::new();
        for part in intervals.iter().filter(|part| part.at_ms.saturating_add(COLLECTION_MS) <= time_ms) {
            let (nodes, sum, _) = points.entry(part.at_ms).or_default();
            *nodes += 1;
            interval::add(sum, part);
        }
        for part in &transactions {
            points.entry(part.at_ms).and_modify(|(_, _, sum)| interval::add_transactions(sum, part));
        }
        let sums = || points.values().map(|(_, sum, _)| sum);
        let transactions = || points.values().map(|(_, _, sum)| sum);
        let rate = |count: u64| count as f64 * 1e3 / INTERVAL_MS as f64;
        let percent = |busy_us: u64| (busy_us / INTERVAL_MS).min(1_000) as f64 / 10.0;
        let known = |value: u64| (value != 0).then_some(value);
        Self {
            interval_ms: INTERVAL_MS,
            time_ms,
            missing_nodes: missing,
            at_ms: points.keys().copied().collect(),
            nodes: points.values().map(|(nodes, ..)| *nodes).collect(),
            reads_per_second: sums().map(|sum| rate(sum.reads)).collect(),
            writes_per_second: sums().map(|sum| rate(sum.writes)).collect(),
            errors_per_second: sums().map(|sum| rate(sum.errors)).collect(),
            read_p50_us: sums().map(|sum| percentile_us(&sum.read_times, 50)).collect(),
            read_p99_us: sums().map(|sum| percentile_us(&sum.read_times, 99)).collect(),
            write_p50_us: sums().map(|sum| percentile_us(&sum.write_times, 50)).collect(),
            write_p99_us: sums().map(|sum| percentile_us(&sum.write_times, 99)).collect(),
            flush_p50_us: sums().map(|sum| percentile_us(&sum.flush_times, 50)).collect(),
            flush_p99_us: sums().map(|sum| percentile_us(&sum.flush_times, 99)).collect(),
            commits_per_second: transactions().map(|sum| rate(sum.commits)).collect(),
            conflicts_per_second: transactions().map(|sum| rate(sum.conflicts)).collect(),
            lock_waits_per_second: transactions().map(|sum| rate(sum.lock_waits)).collect(),
            shards_per_commit: transactions()
                .map(|sum| known(sum.commits).map(|it| sum.shards as f64 / it as f64))
                .collect(),
            transaction_p50_us: transactions().map(|sum| percentile_us(&sum.times, 50)).collect(),
            transaction_p99_us: transactions().map(|sum| percentile_us(&sum.times, 99)).collect(),
            cpu_percent: sums().map(|sum| percent(sum.busy_us / u64::from(sum.cores.max(1)))).collect(),
            busiest_core_percent: sums().map(|sum| known(sum.busiest_core_us).map(percent)).collect(),
            memory_bytes: sums().map(|sum| known(sum.memory_bytes)).collect(),
            stored_bytes: sums().map(|sum| sum.stored_bytes).collect(),
            free_bytes: sums()
                .map(|sum| (sum.free_bytes != UNKNOWN_BYTES).then_some(sum.free_bytes))
                .collect(),
        }
    }
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct MayStop {
    pub node_id: String,
    pub node_number: u32,
    pub may_stop: bool,
    /// The shards that would have no up-to-date majority without the node. Shard 0 stores the cluster's metadata.
    pub shards: BTreeSet<u32>,
    /// Members that did not respond.
    pub missing_nodes: Vec<String>,
    /// Why the node's master key might not open its data again. Absent if there is no such problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub restart_problem: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct ShardReports {
    /// Members that did not respond.
    missing_nodes: Vec<String>,
    shards: Vec<ShardReport>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct ShardReport {
    shard: u32,
    /// Null for the target of a split before it takes over, and for a shard that was merged into another.
    hash_range: Option<HashRange>,
    /// The numbers of the nodes with a voting replica.
    nodes: Vec<u32>,
    /// Null if no member that responded leads the shard.
    leader_node: Option<u32>,
    /// The replicas that are reachable and up to date; null without a leader.
    copies: Option<u32>,
    copies_wanted: Option<u32>,
    /// An estimate; null if no replica responded.
    keys: Option<u64>,
    /// An estimate for one replica.
    bytes: Option<u64>,
    reads_per_second: u64,
    /// A batch counts as one write.
    writes_per_second: u64,
}

impl ShardReports {
    pub(crate) fn new(cluster: &Cluster, survey: MemberSurvey) -> Self {
        let mut replicas: BTreeMap<ShardNumber, Vec<(u32, &v1::ShardStatus)>> = BTreeMap::new();
        for (member, status) in &survey.reports {
            for replica in &status.shards {
                replicas.entry(ShardNumber(replica.shard)).or_default().push((member.number, replica));
            }
        }
        let ranges: BTreeMap<ShardNumber, _> = cluster.ring().shards().collect_tree();
        let report = |shard: ShardNumber| {
            let replicas = replicas.get(&shard).map_or(&[][..], Vec::as_slice);
            let statuses = || replicas.iter().map(|(_, replica)| *replica);
            let leaders = replicas.iter().filter(|(node, replica)| replica.leader_node == *node);
            // Choose the leader with the highest term, because a deposed leader may still report that it leads.
            let leader = leaders.map(|(_, replica)| *replica).max_by_key(|replica| replica.term);
            let newest = leader.or_else(|| statuses().max_by_key(|replica| replica.applied_index));
            ShardReport {
                shard: shard.0,
                hash_range: ranges.get(&shard).copied().map(HashRange::from),
                nodes: cluster
                    .voting_nodes(shard)
                    .into_iter()
                    .filter(|node| cluster.has_member(*node))
                    .collect(),
                leader_node: leader.map(|leader| leader.leader_node),
                copies: leader.map(|leader| leader.copies),
                copies_wanted: leader.map(|leader| leader.copies_wanted),
                keys: newest.map(|replica| replica.keys),
                bytes: newest.map(|replica| replica.data_bytes),
                reads_per_second: statuses().map(|it| it.reads_per_second).fold(0, u64::saturating_add),
                writes_per_second: leader.map_or(0, |leader| leader.writes_per_second),
            }
        };
        Self {
            shards: cluster.state.map().data_shard_numbers().map(report).collect(),
            missing_nodes: survey.missing,
        }
    }
}
