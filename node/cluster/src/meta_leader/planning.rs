//! Runs the [`planner`] on the leader of shard 0 and starts the jobs that it proposes: periodically, and when an
//! operator requests a rebalance.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::planner::explain::Source;
use krita_node_metadata::planner::statistics::Statistics;
use krita_node_metadata::planner::{Finding, Input, Plan, Step};
use krita_node_metadata::zones::RoundTrips;
use krita_node_metadata::{
    META_SHARD, MetaState, NodeNumber, Reason, Setting, ShardNumber, Version, planner,
};
use krita_node_request::{LocalNode, MetaView};
use krita_node_shard::handles::{Handles, LogClock, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use super::decisions::{audit_event, step_text};
use super::health::{Health, HealthMonitor};
use crate::host::{AuditTrail, MetaGroup};

/// How long a node receives no replicas after its disk filled up during a move.
const FULL_NODE_BACKOFF: Duration = Duration::from_secs(600);

/// The pause after a plan is at least the interval, and at least this multiple of the time that planning took.
const PLAN_PAUSE_FACTOR: u32 = 20;
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Rebalancer {
    runtime: Runtime,
    node: Rc<LocalNode>,
    replicas: Rc<ReplicaSet>,
    clock: Rc<LogClock>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
    monitor: HealthMonitor,
}

/// The state of periodic planning between rounds.
#[derive(Default)]
pub(super) struct PlanSchedule {
    next_at: Instant,
    /// The applied index, the health, the recovering nodes and the distances for which the last plan was empty.
    empty_for: Option<(u64, Health, BTreeMap<NodeNumber, u64>, RoundTrips)>,
    /// The findings of the last plan, which have been logged.
    findings: Vec<Finding>,
    /// The nodes whose disks filled up during a move, and when. Cancelling the move frees the space, so without this
    /// record the next plan would repeat the move.
    full_nodes: BTreeMap<NodeNumber, Instant>,
}

impl PlanSchedule {
    /// Treats these nodes as full for [`FULL_NODE_BACKOFF`].
    pub(super) fn exclude(&mut self, nodes: impl Iterator<Item = NodeNumber>, now: Instant) {
        self.full_nodes.extend(nodes.map(|node| (node, now)));
    }

    fn mark_excluded(&mut self, health: &mut Health, now: Instant) {
        self.full_nodes.retain(|_, since| now.since(*since) < FULL_NODE_BACKOFF);
        for node in self.full_nodes.keys() {
            health.entry(*node).and_modify(|view| view.full = true);
        }
    }
}

impl Rebalancer {
    pub(crate) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            replicas: handles.replicas.clone(),
            clock: handles.clock.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
            monitor: HealthMonitor::new(handles),
        }
    }

    /// Plans as if the `balance` setting were on and no leader were pinned, and starts the steps unless this is a dry
    /// run.
    pub(crate) async fn rebalance(
        &self,
        group: &impl MetaGroup,
        dry_run: bool,
    ) -> Result<v1::ClusterChangeReply, Failure> {
        let state = group.require_leader()?;
        let mut health = self.monitor.health(&state, self.node.started_at());
        self.mark_unfit(&state, &mut health);
        let mut balanced = (*state).clone();
        balanced.settings.set.insert(Setting::Balance, (1, Version(0)));
        balanced.events = Default::default();
        let plan = self.plan(&balanced, &health, self.node.started_at());
        Ok(v1::ClusterChangeReply {
            steps: plan.steps.iter().map(|step| step_text(&state, step)).collect(),
            findings: plan.findings.iter().map(finding_text).collect(),
            changed: !dry_run && !start(group, &state, &plan.steps).await.is_empty(),
            ..Default::default()
        })
    }

    /// Plans if that is due, and starts the automatic steps. Returns whether any was started.
    pub(super) async fn plan_if_due(
        &self,
        group: &(impl MetaGroup + AuditTrail),
        health: &Health,
        leads_since: Instant,
        schedule: &mut PlanSchedule,
    ) -> bool {
        let began = self.runtime.now();
        let Some((_, state)) = group.leader_state().filter(|_| schedule.next_at <= began) else {
            return false;
        };
        let mut health = health.clone();
        schedule.mark_excluded(&mut health, began);
        self.mark_unfit(&state, &mut health);
        // An empty plan stays valid while its inputs are unchanged. Time is an input only while a member is down, and
        // measurements only if shards differ.
        let is_any_down = state.members().any(|member| member.down_since_ms != 0);
        let basis = (
            state.applied_index(),
            health.clone(),
            self.meta.observed().recovering.clone(),
            self.meta.observed().round_trips.clone(),
        );
        if !is_any_down && !Statistics::are_needed(&state) && schedule.empty_for.as_ref() == Some(&basis) {
            return false;
        }
        // The end of this pause changes none of those inputs.
        let is_paused = planner::pins::is_paused(&state, self.clock.now_ms());
        let mut plan = self.plan(&state, &health, leads_since);
        let balances = state.settings().get(Setting::Balance) != 0;
        plan.steps.retain(|step| is_automatic(step, balances));
        let now = self.runtime.now();
        schedule.next_at = now + PLAN_INTERVAL.max(now.since(began) * PLAN_PAUSE_FACTOR);
        if plan.findings != schedule.findings {
            log_findings(&plan.findings);
            schedule.findings.clone_from(&plan.findings);
        }
        schedule.empty_for = (plan.steps.is_empty() && !is_paused).then_some(basis);
        self.meta.waits().update(Source::Planner, plan.waits, self.clock.now_ms());
        let started = start(group, &state, &plan.steps).await;
        started.iter().filter_map(|step| audit_event(&state, step)).for_each(|event| group.audit(event));
        !started.is_empty()
    }

    /// Treats nodes that cannot write as full, because a replica that is moved there would never catch up.
    fn mark_unfit(&self, state: &MetaState, health: &mut Health) {
        let gossip = self.meta.gossip_view();
        for (_, view) in health.iter_mut().filter(|(node, _)| gossip.is_failing(node.0)) {
            view.full = true;
        }
        // This comes last, because it counts the nodes that remain.
        self.monitor.exclude_impaired(state, health);
    }

    fn plan(&self, state: &MetaState, health: &Health, leads_since: Instant) -> Plan {
        let cluster = self.replicas.cluster();
        let core_of = |shard: ShardNumber, node: NodeNumber| {
            let cluster = cluster.as_ref()?;
            match node.0 == cluster.node_number {
                true => cluster.core_of(shard).map(|core| core.0),
                false => self.peers.core_of_shard(node.0, shard),
            }
        };
        // This node's clock may be behind that of an earlier leader.
        let recorded_ms = state.members().map(|member| member.down_since_ms).max().unwrap_or(0);
        planner::plan(&Input {
            state,
            nodes: health,
            observed: &self.meta.observed(),
            now_ms: self.clock.now_ms().max(recorded_ms),
            watched_ms: self.runtime.now().since(leads_since).as_millis() as u64,
            steps_max: usize::try_from(state.settings().get(Setting::MovesMax)).unwrap_or(usize::MAX),
            core_of: Some(&core_of),
        })
    }
}

/// Proposes the steps of a plan for `state` in order. Returns those that changed the metadata.
async fn start(group: &impl MetaGroup, state: &MetaState, steps: &[Step]) -> Vec<Step> {
    let mut started = Vec::new();
    for step in steps {
        // An operator who has turned `balance` or `auto_shard` off expects no further step.
        if group.leader_state().is_none_or(|(_, current)| current.settings != state.settings) {
            break;
        }
        if group.try_command(&step.command()).await {
            tracing::debug!("started a planned step: {}", step_text(state, step));
            started.push(*step);
        }
    }
    started
}

/// Whether a step starts automatically. With the `balance` setting, all steps do. Without it, an operator may be
/// placing replicas manually. A step that only optimizes or shrinks a data shard's set of replicas then waits until the
/// operator requests a rebalance.
fn is_automatic(step: &Step, balances: bool) -> bool {
    match step {
        Step::Change(start) => match start.reason {
            Reason::Repair | Reason::Leaving | Reason::MetaGroup | Reason::Operator => true,
            // A missing replica is a risk; a surplus one is harmless.
            Reason::ReplicationFactor => balances || start.leaves.is_none() || start.shard == META_SHARD,
            Reason::Zones | Reason::Balance | Reason::Leftover => balances || start.shard == META_SHARD,
        },
        Step::Transfer(_) | Step::PreferLeader { .. } | Step::Activate { .. } | Step::Remove { .. } => true,
    }
}

/// Warns if data is unavailable or under-replicated.
fn log_findings(findings: &[Finding]) {
    let text = findings.iter().map(finding_text).collect::<Vec<_>>().join("; ");
    let is_serious =
        |finding: &Finding| matches!(finding, Finding::WithoutQuorum { .. } | Finding::NoRoom { .. });
    match findings {
        [] => tracing::info!("all replica placement problems are resolved"),
        findings if findings.iter().any(is_serious) => {
            tracing::warn!("shards are unavailable or under-replicated: {text}");
        }
        _ => tracing::info!("replica placement cannot be improved: {text}"),
    }
}

fn finding_text(finding: &Finding) -> String {
    match finding {
        Finding::WithoutQuorum { shards, first } => {
            format!("{shards} shards have no quorum, including shard {first}")
        }
        Finding::NoRoom { shards, first } => {
            format!("no node can take a new replica for {shards} shards, including shard {first}")
        }
        Finding::TooFewNodes { nodes, wanted } => {
            format!("only {nodes} nodes hold data, but each shard should have {wanted} replicas")
        }
        Finding::Uneven { nodes } => {
            format!("{nodes} nodes are unbalanced, and no single move would improve that")
        }
        Finding::NoSpaceForTransfer { shard } => {
            format!("a split or merge of shard {shard} waits for disk space")
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::testing::formed;
    use krita_node_metadata::{Enters, StartChange};

    use super::*;

    #[test]
    fn missing_replicas_are_added_without_the_balance_setting() {
        let state = formed(4, 8, 3);
        let replica = state.map().shard(ShardNumber(1)).expect("shard 1").replicas[0].id;
        let step = |enters, leaves, reason| {
            let (shard, expected) = (ShardNumber(1), Version(0));
            let (enters_as_learner, leaves_to_learner) = (false, false);
            Step::Change(StartChange {
                shard,
                expected,
                enters,
                enters_as_learner,
                leaves,
                leaves_to_learner,
                reason,
            })
        };
        let new = Enters::NewOn(NodeNumber(4));
        let starts = |step: Step| [false, true].map(|balances| is_automatic(&step, balances));
        assert_eq!(starts(step(new, None, Reason::ReplicationFactor)), [true, true]);
        assert_eq!(starts(step(Enters::Nobody, Some(replica), Reason::ReplicationFactor)), [false, true]);
        assert_eq!(starts(step(new, Some(replica), Reason::Repair)), [true, true]);
        assert_eq!(starts(step(new, Some(replica), Reason::Balance)), [false, true]);
    }

    #[test]
    fn planner_temporarily_excludes_a_node_whose_disk_filled_up() {
        let (mut schedule, start) = (PlanSchedule::default(), Instant::default());
        schedule.exclude([NodeNumber(2)].into_iter(), start);
        let mut is_full = |now| {
            let view = planner::NodeView { alive: true, full: false, impaired: false, follows_meta: true };
            let mut health = Health::from([(NodeNumber(2), view)]);
            schedule.mark_excluded(&mut health, now);
            health[&NodeNumber(2)].full
        };
        assert!(is_full(start + FULL_NODE_BACKOFF / 2));
        assert!(!is_full(start + FULL_NODE_BACKOFF));
    }
}
