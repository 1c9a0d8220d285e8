//! Combines the members' reports with this node's copy of the metadata and with gossip. Pure functions and plain data.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::planner::preconditions;
use krita_node_metadata::{META_SHARD, MemberState, MetaState};
use krita_node_request::topology::cluster::Cluster;
use krita_proto::protection::Protection;
use krita_proto::v1::MetaSnapshot;
use krita_proto::{condition, v1, waits};

use super::probes::{Liveness, Observation, Report};

/// The cluster as one node sees it.
pub struct Overview {
    /// The node whose view this is.
    pub node_id: String,
    pub time_ms: u64,
    /// `None`: the node is not a member yet, or has not opened its logs.
    pub metadata: Option<Metadata>,
    pub members: Vec<MemberView>,
    pub shards: ShardCounts,
}

pub struct Metadata {
    pub feature_version: u32,
    /// The members, the jobs and the time of the last backup.
    pub summary: MetaSnapshot,
    /// The job numbers of the transfers that are waiting for their target shard to get its replicas.
    pub waiting_jobs: Vec<u64>,
    /// The age of this copy of the metadata, as in `NodeStatusReply.metadata_age_ms`; `None` if it is unknown.
    pub age_ms: Option<u64>,
    /// False if so many voters of shard 0 are known to be down that the rest is not a majority.
    pub has_quorum: bool,
}

pub struct MemberView {
    pub node_id: String,
    pub node_number: u32,
    pub address: String,
    pub zone: String,
    pub capacity: u32,
    pub membership: MemberState,
    /// The number of data shards of which the member has a replica.
    pub replicas: u32,
    pub liveness: Liveness,
    /// How long the member has been down according to gossip, if it is unreachable.
    pub down_for_ms: Option<u64>,
    pub version: Option<String>,
    /// The member's current problems, or why it is unreachable.
    pub problems: Vec<String>,
    pub report: Option<Report>,
}

/// Counts of data shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardCounts {
    pub total: u32,
    pub without_leader: u32,
    pub under_replicated: u32,
}

impl Overview {
    pub(super) fn new(
        cluster: &Cluster,
        mut observations: BTreeMap<u32, Observation>,
        sightings: &[v1::NodeSighting],
        time_ms: u64,
    ) -> Self {
        let state = &cluster.state;
        let members = state.members().map(|member| {
            // Retired members are not probed.
            let liveness = Liveness::Unreachable("the node is retired".to_owned());
            let observation = observations.remove(&member.number.0);
            let sighting = sightings.iter().find(|sighting| sighting.node_number == member.number.0);
            MemberView {
                node_id: member.node.node_id.clone(),
                node_number: member.number.0,
                address: member.node.address.clone(),
                zone: member.node.zone.clone(),
                capacity: member.node.weight,
                membership: member.state,
                ..MemberView::observed(
                    observation.unwrap_or(Observation { liveness, report: None }),
                    sighting,
                )
            }
        });
        let mut members: Vec<MemberView> = members.collect();
        assign_problems(&mut members);
        let placement = Placement::of(state, &members);
        for member in members.iter_mut().filter(|member| member.membership != MemberState::Retired) {
            member.replicas = placement.replicas.get(&member.node_number).copied().unwrap_or(0);
        }
        let own = members.iter().find(|member| member.node_number == cluster.node_number);
        let own_status = own.and_then(MemberView::current_status);
        let metadata = Metadata {
            feature_version: state.feature().0,
            summary: state.to_summary(),
            waiting_jobs: preconditions::jobs_without_voters(state),
            age_ms: own_status.map(|status| status.metadata_age_ms).filter(|age_ms| *age_ms != u64::MAX),
            has_quorum: placement.has_meta_quorum,
        };
        let shards = count_shards(state.map().data_shards(), placement.shards_without_quorum, &members);
        Self { node_id: cluster.identity.node_id.clone(), time_ms, metadata: Some(metadata), members, shards }
    }

    /// Whether shard 0 has a quorum, as far as this node can tell.
    pub(crate) fn has_quorum(&self) -> bool {
        self.metadata.as_ref().is_some_and(|metadata| metadata.has_quorum)
    }

    /// What the cluster waits for, according to the members that are up.
    pub fn waits(&self) -> Vec<&v1::ClusterWait> {
        let mut all = waits::of_cluster(self.members.iter().filter_map(MemberView::current_status));
        // The probes may notice the loss of the quorum before the members do.
        all.retain(|wait| self.has_quorum() || wait.kind == waits::NO_QUORUM);
        all
    }

    /// Whether the site protects the data, according to the members that are up.
    pub fn protection(&self) -> Option<Protection> {
        Protection::of_cluster(self.members.iter().filter_map(MemberView::current_status))
    }

    /// Returns the overview of a node that has not joined a cluster. It contains only that node.
    pub(super) fn before_forming(
        node: v1::NodeIdentity,
        status: Result<v1::NodeStatusReply, String>,
        time_ms: u64,
    ) -> Self {
        let observation = match status {
            Ok(status) => {
                let report = Some(Report { age: Duration::ZERO, status: Rc::new(status) });
                Observation { liveness: Liveness::Up, report }
            }
            Err(reason) => Observation { liveness: Liveness::Unreachable(reason), report: None },
        };
        let (node_id, address) = (node.node_id, node.advertised_address);
        let mut members =
            vec![MemberView { node_id: node_id.clone(), address, ..MemberView::observed(observation, None) }];
        assign_problems(&mut members);
        Self { node_id, time_ms, metadata: None, members, shards: ShardCounts::default() }
    }
}

impl MemberView {
    /// The member's status, unless it is outdated.
    pub(crate) fn current_status(&self) -> Option<&v1::NodeStatusReply> {
        self.report.as_ref().filter(|_| self.liveness == Liveness::Up).map(|report| &*report.status)
    }

    /// Whether the member is healthy, by the same rule as `kritactl status`.
    pub fn is_healthy(&self) -> bool {
        self.current_status().is_some_and(condition::is_serving) && self.problems.is_empty()
    }

    pub(super) fn is_unreachable(&self) -> bool {
        matches!(self.liveness, Liveness::Unreachable(_))
    }

    /// Builds a member's view from its probe and from gossip. The fields that come from the metadata are not filled in.
    fn observed(Observation { liveness, report }: Observation, sighting: Option<&v1::NodeSighting>) -> Self {
        let is_unreachable = matches!(liveness, Liveness::Unreachable(_));
        let is_gone = |sighting: &&v1::NodeSighting| matches!(&*sighting.state, "suspect" | "dead" | "left");
        let version = report.as_ref().map(|report| &report.status.version);
        Self {
            node_id: String::new(),
            node_number: 0,
            address: String::new(),
            zone: String::new(),
            capacity: 0,
            membership: MemberState::Joining,
            replicas: 0,
            down_for_ms: sighting.filter(|_| is_unreachable).filter(is_gone).map(|sighting| sighting.for_ms),
            version: version.or(sighting.map(|it| &it.version)).filter(|it| !it.is_empty()).cloned(),
            problems: Vec::new(),
            liveness,
            report,
        }
    }
}

fn assign_problems(members: &mut [MemberView]) {
    let up: Vec<u32> =
        members.iter().filter(|it| it.liveness == Liveness::Up).map(|it| it.node_number).collect();
    for member in members {
        member.problems = match (&member.liveness, member.current_status()) {
            (Liveness::Unreachable(reason), _) => vec![reason.clone()],
            (Liveness::Up | Liveness::Unknown, None) => Vec::new(),
            (Liveness::Up | Liveness::Unknown, Some(status)) => {
                condition::own_problems(status, |number| !up.contains(&number))
            }
        };
    }
}

/// The counts that are derived from the shard map and the set of unreachable members.
struct Placement {
    /// The number of data replicas, by node number.
    replicas: BTreeMap<u32, u32>,
    shards_without_quorum: u32,
    has_meta_quorum: bool,
}

impl Placement {
    fn of(state: &MetaState, members: &[MemberView]) -> Self {
        let unreachable: Vec<u32> =
            members.iter().filter(|it| it.is_unreachable()).map(|it| it.node_number).collect();
        let mut placement =
            Self { replicas: BTreeMap::new(), shards_without_quorum: 0, has_meta_quorum: true };
        for (number, shard) in state.map().shards() {
            let left = shard.voters().filter(|voter| !unreachable.contains(&voter.node().0)).count();
            let has_quorum = 2 * left > shard.voters().count();
            if number == META_SHARD {
                placement.has_meta_quorum = has_quorum;
                continue;
            }
            placement.shards_without_quorum += u32::from(!has_quorum);
            for replica in &shard.replicas {
                *placement.replicas.entry(replica.node().0).or_default() += 1;
            }
        }
        placement
    }
}

fn count_shards(total: u32, without_quorum: u32, members: &[MemberView]) -> ShardCounts {
    let sum = |count: fn(&v1::NodeStatusReply) -> u32| {
        members.iter().filter_map(MemberView::current_status).map(count).fold(0, u32::saturating_add)
    };
    // The members report at different times, so a shard whose leadership is moving may appear to have no leader. Count
    // it as leaderless only if one of its replicas also reports that it has no leader.
    let unclaimed = total.saturating_sub(sum(|status| status.shards_led));
    let confirmed = sum(|status| status.shards_total.saturating_sub(status.shards_with_leader));
    ShardCounts {
        total,
        without_leader: unclaimed.min(confirmed).max(without_quorum),
        under_replicated: sum(|status| status.shards_under_replicated).min(total),
    }
}
