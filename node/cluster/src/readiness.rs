//! Decides whether a load balancer should send requests to this node, for `/readyz` and the gRPC health service.
//!
//! A node is ready once it has replayed its logs, its cluster accepts transactions, and it can serve most keys. It does
//! not need a leader for every shard: with two of five nodes down, some shards have no quorum, but taking the survivors
//! out of service would make the other shards unreachable too.
//!
//! For the same reason, a stalled replica fails the check only if another replica of its shard makes progress. If none
//! does, the shard merely counts as unavailable.
//!
//! Each core reports on its own shards, and the core that received the probe passes the reports to [`decide`].

use std::collections::BTreeSet;
use std::rc::Rc;

use krita_node_request::core_messages::NodeRequest;
use krita_node_request::readiness::{Readiness, Wait};
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::{Handles, ReplicaSet, Serving};
use krita_node_shard::peers::Peers;
use krita_proto::condition;
use krita_proto::feature::Feature;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1::ClusterMode;
use krita_runtime::{CoreId, Runtime};

use crate::catch_up::CatchUp;
use crate::host::CoreRequests;

/// What one core reports about the shards that it owns, including those that have no replica on this node.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct CoreReport {
    /// The core has opened its logs, and the node is a member that is not stopping.
    #[prost(bool, tag = "1")]
    is_running: bool,
    #[prost(bool, tag = "2")]
    is_initializing: bool,
    /// The number of shards that are replaying their logs. Includes the meta group, whose state holds the tokens.
    #[prost(uint32, tag = "3")]
    replaying: u32,
    /// The number of data shards; `available + electing <= total`.
    #[prost(uint32, tag = "4")]
    total: u32,
    #[prost(uint32, tag = "5")]
    available: u32,
    #[prost(uint32, tag = "6")]
    electing: u32,
    /// A probe on this core has found that the node has caught up.
    #[prost(bool, tag = "7")]
    has_caught_up: bool,
    #[prost(bool, tag = "8")]
    is_impaired: bool,
    #[prost(bool, tag = "9")]
    is_standby_loading: bool,
    #[prost(message, optional, tag = "10")]
    stall: Option<StallReport>,
    #[prost(bool, tag = "11")]
    is_held: bool,
}

/// One of a core's stalled replicas.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct StallReport {
    #[prost(uint32, tag = "1")]
    shard: u32,
    /// A position in [`Wait::ALL`].
    #[prost(uint32, tag = "2")]
    wait: u32,
    /// Another replica of the shard makes progress.
    #[prost(bool, tag = "3")]
    is_alone: bool,
}

/// Derives the node's readiness from the reports of all its cores.
fn decide(cores: &[CoreReport]) -> Readiness {
    let sum = |count: fn(&CoreReport) -> u32| cores.iter().map(count).sum::<u32>();
    let (replaying, electing) = (sum(|core| core.replaying), sum(|core| core.electing));
    let (available, total) = (sum(|core| core.available), sum(|core| core.total));
    let mut stalls = cores.iter().filter_map(|core| core.stall);
    if !cores.iter().all(|core| core.is_running) {
        Readiness::NotRunning
    } else if cores.iter().any(|core| core.is_held) {
        Readiness::Held
    } else if let Some(stall) = stalls.find(|stall| stall.is_alone || 2 * available <= total) {
        Readiness::Stalled { shard: stall.shard, wait: Wait::ALL[stall.wait as usize] }
    } else if replaying > 0 {
        Readiness::Replaying { shards: replaying }
    } else if electing > 0 {
        Readiness::Electing { shards: electing }
    } else if 2 * available <= total {
        // Keys are placed by hash, so the share of available shards is also the share of available keys.
        Readiness::Unavailable { available, total }
    } else if cores.iter().any(|core| core.is_initializing) {
        Readiness::Initializing
    } else if cores.iter().any(|core| core.is_impaired) {
        Readiness::Impaired
    } else if cores.iter().any(|core| core.is_standby_loading) {
        Readiness::StandbyLoading
    } else {
        Readiness::Ready
    }
}

pub struct ReadinessCheck {
    runtime: Runtime,
    cores: u16,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
    catch_up: CatchUp,
}

impl ReadinessCheck {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            cores: handles.mesh.cores(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
            catch_up: CatchUp::new(handles),
        }
    }

    /// Checks all cores of this node.
    pub async fn check(&self, cores: &impl CoreRequests) -> Readiness {
        self.reports(cores).await.map_or(Readiness::NotRunning, |reports| decide(&reports))
    }

    /// Like [`Self::check`], but the node must also have caught up since it started.
    ///
    /// This check paces rolling restarts, so it ignores the load of a standby. A load affects all nodes at once, and
    /// never ends while the follower is down, so it would block the very rollout that repairs the follower.
    pub async fn check_caught_up(&self, cores: &impl CoreRequests) -> Readiness {
        let Some(mut reports) = self.reports(cores).await else { return Readiness::NotRunning };
        reports.iter_mut().for_each(|core| core.is_standby_loading = false);
        let readiness = decide(&reports);
        let is_decided = readiness != Readiness::Ready || reports.iter().any(|core| core.has_caught_up);
        if is_decided || self.catch_up.check(cores).await { readiness } else { Readiness::CatchingUp }
    }

    /// The reports of all cores; `None` if one does not respond.
    async fn reports(&self, cores: &impl CoreRequests) -> Option<Vec<CoreReport>> {
        let mut reports = Vec::new();
        for core in (0..self.cores).map(CoreId) {
            // The other cores of a stopping node may have ended, and would only time out.
            if self.lifecycle.is_stopping() {
                return None;
            }
            reports.push(cores.query_core(core, NodeRequest::CoreReadiness).await?);
        }
        Some(reports)
    }

    /// This core's part of the check.
    pub fn core_report(&self) -> CoreReport {
        let guard = self.replicas.serving();
        let is_running = self.replicas.status().state == condition::SERVING && !self.lifecycle.is_stopping();
        let Some(serving) = guard.as_ref().filter(|_| is_running) else { return CoreReport::default() };
        // The key for cursors is the last protection that a new cluster turns on. An upgraded one stays ready.
        let is_unprotected = serving.cluster.genesis.feature().0 >= Feature::DefaultProtections.version()
            && serving.cluster.state.cursor_key.is_none();
        let mut report = CoreReport {
            is_running,
            is_held: self.meta.is_held(),
            is_initializing: serving.cluster.state.applied_index() == 0 || is_unprotected,
            replaying: replaying(serving),
            has_caught_up: self.catch_up.has_succeeded(),
            is_impaired: self.peers.health().impairment().is_some(),
            is_standby_loading: serving.cluster.state.standby.mode() == ClusterMode::Loading,
            stall: stall_report(serving),
            ..Default::default()
        };
        let (cluster, now, reachable) = (&serving.cluster, self.runtime.now(), self.reachable_nodes(serving));
        let here = Some(self.runtime.core());
        let owners = cluster.ring().shards().map(|(shard, _)| shard);
        for shard in owners.filter(|shard| cluster.core_of(*shard) == here) {
            let has_quorum = || {
                let voters = cluster.voting_nodes(shard);
                2 * voters.iter().filter(|node| reachable.contains(node)).count() > voters.len()
            };
            report.total += 1;
            match serving.replicas.get(shard).filter(|it| it.raft().configuration().is_voter(it.id())) {
                Some(replica) if replica.progress.is_unavailable() => {}
                Some(replica) if replica.group().is_led(now) => report.available += 1,
                Some(replica) => {
                    report.electing += u32::from(replica.awaits_first_leader(now) && has_quorum())
                }
                // This node forwards the shard's requests, and does not track its leader.
                None => report.available += u32::from(has_quorum()),
            }
        }
        report
    }

    /// What delays this core's startup, as a problem for the node's status.
    pub(super) fn startup_problem(&self, serving: &Serving) -> Option<String> {
        if self.meta.is_held() {
            return Some(self.meta.hold_reason());
        }
        let shards = replaying(serving);
        (shards > 0).then(|| format!("{} is {}", self.runtime.core(), Readiness::Replaying { shards }))
    }

    /// This node, and the members that it is connected to and that gossip has not declared down.
    fn reachable_nodes(&self, serving: &Serving) -> BTreeSet<u32> {
        let view = self.meta.gossip_view();
        let others = serving.cluster.others().filter(|member| {
            let is_down = view.standing(member.node_uuid).is_some_and(|it| it.down_since().is_some());
            self.peers.is_connected(member.number) && !is_down
        });
        others.map(|member| member.number).chain([serving.cluster.node_number]).collect_tree()
    }
}

/// Prefers a replica that is stalled alone.
fn stall_report(serving: &Serving) -> Option<StallReport> {
    let stalls = serving.replicas.values().filter_map(|replica| {
        let wait = replica.progress.stalled()?.wait as u32;
        Some(StallReport { shard: replica.shard().0, wait, is_alone: replica.progress.is_stalled_alone() })
    });
    stalls.min_by_key(|stall| !stall.is_alone)
}

fn replaying(serving: &Serving) -> u32 {
    serving.replicas.values().map(|replica| u32::from(replica.is_replaying())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn core(available: u32, total: u32) -> CoreReport {
        CoreReport { is_running: true, available, total, ..Default::default() }
    }

    #[test]
    fn node_is_ready_while_most_of_its_shards_are_available() {
        assert_eq!(decide(&[core(32, 32), core(32, 32)]), Readiness::Ready);
        assert_eq!(decide(&[core(30, 32), core(3, 32)]), Readiness::Ready);
        assert_eq!(decide(&[core(1, 1), core(0, 0)]), Readiness::Ready);
        assert_eq!(decide(&[core(30, 32), core(2, 32)]), Readiness::Unavailable { available: 32, total: 64 });
    }

    #[test]
    fn node_is_not_ready_until_every_core_runs() {
        assert_eq!(decide(&[core(32, 32), CoreReport::default()]), Readiness::NotRunning);
    }

    #[test]
    fn stall_of_all_replicas_of_one_shard_leaves_the_nodes_ready() {
        let stalled = |is_alone, available| {
            let stall = Some(StallReport { shard: 7, wait: Wait::Checkpoint as u32, is_alone });
            decide(&[CoreReport { stall, ..core(available, 4) }])
        };
        let named = Readiness::Stalled { shard: 7, wait: Wait::Checkpoint };
        assert_eq!(
            [stalled(true, 4), stalled(false, 3), stalled(false, 2)],
            [named, Readiness::Ready, named]
        );
    }

    #[test]
    fn node_is_not_ready_during_log_replay() {
        let replaying = CoreReport { replaying: 1, ..core(32, 32) };
        assert_eq!(decide(&[core(32, 32), replaying]), Readiness::Replaying { shards: 1 });
    }

    #[test]
    fn node_is_not_ready_during_the_first_elections() {
        assert_eq!(decide(&[CoreReport { electing: 1, ..core(31, 32) }]), Readiness::Electing { shards: 1 });
    }

    #[test]
    fn node_is_not_ready_without_metadata() {
        let initializing = CoreReport { is_initializing: true, ..core(32, 32) };
        assert_eq!(decide(&[core(32, 32), initializing]), Readiness::Initializing);
    }

    #[test]
    fn hold_is_reported_instead_of_the_outage_that_it_causes() {
        let held = CoreReport { is_held: true, replaying: 2, ..core(0, 32) };
        assert_eq!(decide(&[core(32, 32), held]), Readiness::Held);
    }
}
