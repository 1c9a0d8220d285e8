//! The leader of the meta group carries out jobs, and keeps the shard map up to date: it asks the shards' leaders for
//! their groups, [`driver`] says what comes next, and it proposes or orders that. [`planner`] says which new jobs
//! should begin.
//!
//! Everything follows from the state and from what the shards say now. If an order is lost, or its sender loses the
//! leadership, the next round or leader makes it again.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::v1;
use krita_proto::v1::OrderOutcome;
use krita_runtime::{Instant, Runtime};

use crate::base::failure::Failure;
use crate::cluster::meta_leader::Health;
use crate::core::Core;
use crate::meta::driver::{self, Next, Waiting};
use crate::meta::{
    Command, Enters, Job, JobKind, JobNumber, META_SHARD, MetaState, NodeNumber, Reason, Setting,
    ShardNumber, Version, node_of,
};
use crate::planner::{self, Finding, Input, NodeView, Plan, Step};

/// Pause between rounds, while nothing happens and while something does.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(100);

/// How long a shard's leader may take to say who is in its group, and to carry out an order.
const LOOK_TIMEOUT: Duration = Duration::from_secs(2);
const ORDER_TIMEOUT: Duration = Duration::from_secs(4);

/// Shards without a job that are looked at in one round: an order that did not come from here shows then.
const FOLLOWED_MAX: usize = 16;

/// Jobs that are driven at a time, and steps of one of them in one round.
const DRIVEN_MAX: usize = 64;
const STEPS_MAX: usize = 8;

/// So long a node gets no replicas after one had no room there.
const ROOM_REST: Duration = Duration::from_secs(600);

/// A node whose disk has not answered for so long counts as down.
const HANGS_FOR_GOOD: Duration = Duration::from_secs(30);

/// Planning takes at most this part of a core's time.
const PLAN_SHARE: u32 = 20;
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// What a leader remembers between rounds. Losing it costs only time.
#[derive(Default)]
pub(crate) struct Rounds {
    /// The last round did something.
    pub(crate) is_busy: bool,
    /// The shard after the last one that was looked at.
    next_shard: u32,
    /// The first of the jobs that are driven next.
    next_job: JobNumber,
    plan_at: Instant,
    /// What the last plan was made of, if it was empty.
    nothing_for: Option<(u64, Health)>,
    findings: Vec<Finding>,
    /// Nodes whose disks were full before a replica was there, and when. What it took is free again soon, and the next
    /// plan would be the same.
    without_room: BTreeMap<NodeNumber, Instant>,
    /// Nodes whose disks do not answer, and since when.
    hanging: BTreeMap<NodeNumber, Instant>,
}

impl Rounds {
    /// Counts a node as down once its disk has not answered for long: it hears and speaks, but does nothing.
    pub(crate) fn count_hanging(
        &mut self,
        health: &mut Health,
        now: Instant,
        is_failing: impl Fn(NodeNumber) -> bool,
    ) {
        // A full disk answers.
        let hangs = |node: NodeNumber, known: &NodeView| known.alive && !known.full && is_failing(node);
        self.hanging.retain(|node, _| health.get(node).is_some_and(|known| hangs(*node, known)));
        for (node, known) in health.iter_mut().filter(|(node, known)| hangs(**node, known)) {
            let since = *self.hanging.entry(*node).or_insert(now);
            known.alive = now < since + HANGS_FOR_GOOD;
        }
    }

    /// How long until the next round.
    pub(crate) fn pause(&self) -> Duration {
        if self.is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }
    }

    /// The next few of the shards that no job changes.
    fn shards_to_follow(&mut self, state: &MetaState) -> Vec<ShardNumber> {
        // The map has two shards at least, see `ShardMap`.
        let count = state.map().data_shards() + 1;
        let mut shards = Vec::new();
        for _ in 0..count.min(FOLLOWED_MAX as u32) {
            let shard = ShardNumber(self.next_shard % count);
            self.next_shard = (shard.0 + 1) % count;
            if state.map().shard(shard).is_some_and(|shard| shard.job.is_none()) {
                shards.push(shard);
            }
        }
        shards
    }

    /// The next few of the jobs that run, each in turn.
    fn jobs_to_drive(&mut self, state: &MetaState) -> Vec<JobNumber> {
        let running: Vec<JobNumber> =
            state.jobs().filter(|job| !job.state.has_ended()).map(|job| job.number).collect();
        let first = running.partition_point(|job| *job < self.next_job);
        let jobs: Vec<JobNumber> =
            running[first..].iter().chain(&running[..first]).take(DRIVEN_MAX).copied().collect();
        self.next_job = jobs.last().map_or(JobNumber(0), |last| JobNumber(last.0 + 1));
        jobs
    }
}

impl<R: Runtime> Core<R> {
    /// Has the map follow the configurations of a few shards that no job changes. True if it did.
    pub(crate) async fn follow_shards(self: &Rc<Self>, state: &MetaState, rounds: &mut Rounds) -> bool {
        let looks = rounds.shards_to_follow(state).into_iter().map(|shard| async move {
            let view = self.look_at_shard(shard, LOOK_TIMEOUT).await.ok()?;
            driver::follow(state, shard, &view)
        });
        let mut has_followed = false;
        for command in join_all(looks).await.into_iter().flatten() {
            has_followed |= self.try_command(&command).await;
        }
        has_followed
    }

    /// Brings jobs on. True if one of them came further.
    pub(crate) async fn drive_jobs(
        self: &Rc<Self>,
        state: &MetaState,
        health: &Health,
        rounds: &mut Rounds,
    ) -> bool {
        let jobs = rounds.jobs_to_drive(state);
        let driven = join_all(jobs.iter().map(|job| self.drive_job(*job, health))).await;
        let now = self.runtime.now();
        let without_room = driven.iter().filter_map(|(_, without_room)| *without_room);
        rounds.without_room.extend(without_room.map(|node| (node, now)));
        driven.iter().any(|(has_moved, _)| *has_moved)
    }

    /// Whether it came further, and the node that has no room for it.
    async fn drive_job(self: &Rc<Self>, number: JobNumber, health: &Health) -> (bool, Option<NodeNumber>) {
        let view = self.meta.gossip_view();
        // One whose disk hangs answers, but would neither vote nor lead.
        let is_live = |node: NodeNumber| {
            health.get(&node).is_some_and(|known| known.alive && (known.full || !view.is_failing(node.0)))
        };
        let (mut has_moved, mut without_room) = (false, None);
        for _ in 0..STEPS_MAX {
            let shard = self.replication.metadata.leader_state().and_then(|(_, state)| {
                match state.job(number)?.kind {
                    JobKind::Change(change) => Some(change.shard),
                    JobKind::Drain(_) | JobKind::Decommission(_) => None,
                }
            });
            let view = match shard {
                Some(shard) => self.look_at_shard(shard, LOOK_TIMEOUT).await.ok(),
                None => None,
            };
            let Some((_, state)) = self.replication.metadata.leader_state() else { break };
            let Some(job) = state.job(number) else { break };
            let mut next = driver::next(&state, job, view.as_ref(), is_live);
            if let Some(full) = waits_for_room(&next, job, health) {
                without_room = Some(full);
                next = Next::Propose(Command::CancelJob { job: job.number, expected: job.version });
            }
            let is_done = match next {
                Next::Wait(waiting) => {
                    tracing::debug!(job = number.0, ?waiting, "job is waiting");
                    false
                }
                Next::Propose(command) => self.try_command(&command).await,
                Next::Order(order) => match self.order_shard(&order, ORDER_TIMEOUT).await {
                    Ok((_, outcome, reason)) => {
                        tracing::info!(job = number.0, ?order, ?outcome, reason, "sent a shard command");
                        outcome == OrderOutcome::Done
                    }
                    Err(failure) => {
                        tracing::debug!(
                            job = number.0,
                            ?order,
                            reason = failure.message,
                            "shard command failed"
                        );
                        false
                    }
                },
            };
            if !is_done {
                break;
            }
            has_moved = true;
        }
        (has_moved, without_room)
    }

    /// Plans if it is time to, and begins what is planned. True if something was begun.
    pub(crate) async fn plan_when_due(
        &self,
        health: &Health,
        leads_since: Instant,
        rounds: &mut Rounds,
    ) -> bool {
        let began = self.runtime.now();
        let Some((_, state)) = self.replication.metadata.leader_state().filter(|_| rounds.plan_at <= began)
        else {
            return false;
        };
        rounds.without_room.retain(|_, since| began.since(*since) < ROOM_REST);
        let mut health = health.clone();
        for node in rounds.without_room.keys() {
            health.entry(*node).and_modify(|view| view.full = true);
        }
        self.spare_hanging(&mut health);
        // Who is down may be down for too long a moment later; all else is in the state and in who answers.
        let is_anybody_down = state.members().any(|member| member.down_since_ms != 0);
        let basis = (state.applied_index(), health.clone());
        if !is_anybody_down && rounds.nothing_for.as_ref() == Some(&basis) {
            return false;
        }
        let mut plan = self.plan(&state, &health, leads_since);
        let balances = state.settings().get(Setting::Balance) != 0;
        plan.steps.retain(|step| begins_by_itself(step, balances));
        let now = self.runtime.now();
        rounds.plan_at = now + PLAN_INTERVAL.max(now.since(began) * PLAN_SHARE);
        if plan.findings != rounds.findings {
            tell_findings(&plan.findings);
            rounds.findings.clone_from(&plan.findings);
        }
        rounds.nothing_for = plan.steps.is_empty().then_some(basis);
        let mut has_begun = false;
        for step in &plan.steps {
            has_begun |= self.try_command(&step.command()).await;
        }
        has_begun
    }

    /// A node whose disk hangs would take a replica, and never have it.
    fn spare_hanging(&self, health: &mut Health) {
        let view = self.meta.gossip_view();
        for (_, known) in health.iter_mut().filter(|(node, _)| view.is_failing(node.0)) {
            known.full = true;
        }
    }

    fn plan(&self, state: &MetaState, health: &Health, leads_since: Instant) -> Plan {
        let cluster = self.replicas.serving().as_ref().map(|serving| serving.cluster.clone());
        let core_of = |shard: ShardNumber, node: NodeNumber| {
            let cluster = cluster.as_ref()?;
            match node.0 == cluster.node_number {
                true => cluster.core_of(shard.0).map(|core| core.0),
                false => self.peers.core_of_shard(node.0, shard.0),
            }
        };
        // Log time: no earlier than what the state has seen.
        let seen_ms = state.members().map(|member| member.down_since_ms).max().unwrap_or(0);
        planner::plan(&Input {
            state,
            nodes: health,
            now_ms: self.clock.now_ms().max(seen_ms),
            watched_ms: self.runtime.now().since(leads_since).as_millis() as u64,
            steps_max: usize::try_from(state.settings().get(Setting::MovesMax)).unwrap_or(usize::MAX),
            core_of: Some(&core_of),
        })
    }

    /// Balances the cluster now, for an admin, whatever the settings say.
    pub(crate) async fn rebalance(&self, dry_run: bool) -> Result<v1::ClusterChangeReply, Failure> {
        let (_, state) = self
            .replication
            .metadata
            .leader_state()
            .ok_or_else(|| Failure::unavailable("the leader of shard 0 has changed"))?;
        let mut health = self.health(&state, self.node.started_at());
        self.spare_hanging(&mut health);
        let mut balanced = (*state).clone();
        balanced.settings.set.insert(Setting::Balance, (1, Version(0)));
        let plan = self.plan(&balanced, &health, self.node.started_at());
        let mut reply = v1::ClusterChangeReply {
            steps: plan.steps.iter().map(step_text).collect(),
            findings: plan.findings.iter().map(finding_text).collect(),
            ..Default::default()
        };
        if !dry_run {
            for step in &plan.steps {
                reply.changed |= self.try_command(&step.command()).await;
            }
        }
        Ok(reply)
    }
}

/// The node whose disk is full, if that is what a job waits for. It would keep its shard from any other change, also
/// from one that replaces a lost replica.
fn waits_for_room(next: &Next, job: &Job, health: &Health) -> Option<NodeNumber> {
    let (Next::Wait(Waiting::ForCatchUp), JobKind::Change(change)) = (next, job.kind) else { return None };
    let enters = node_of(change.enters?);
    // Every member follows the meta group, whether or not it has room for data.
    (change.shard != META_SHARD && health.get(&enters)?.full).then_some(enters)
}

/// Whether a step is begun without anybody asking for it. With the setting `balance` all are. Without it, what evens
/// out, spreads, tidies or gives up replicas of data shards waits for a request to rebalance: an admin may be changing
/// shards by orders of their own.
fn begins_by_itself(step: &Step, balances: bool) -> bool {
    match step {
        Step::Change(start) => match start.reason {
            Reason::Repair | Reason::Leaving | Reason::MetaGroup | Reason::Operator => true,
            // As many replicas as are wanted is safety; one too many is not worth a surprise.
            Reason::ReplicationFactor => balances || start.leaves.is_none() || start.shard == META_SHARD,
            Reason::Zones | Reason::Balance | Reason::Leftover => balances || start.shard == META_SHARD,
        },
        Step::PreferLeader { .. } | Step::Activate { .. } | Step::Remove { .. } => true,
    }
}

fn step_text(step: &Step) -> String {
    match step {
        Step::Change(start) => {
            let enters = match start.enters {
                Enters::Nobody => String::new(),
                Enters::NewOn(node) => format!(", to node {node}"),
                Enters::Existing(id) => format!(", to node {}", node_of(id)),
            };
            let leaves = start.leaves.map(|id| format!(", from node {}", node_of(id)));
            format!("shard {}{}{enters}: {:?}", start.shard, leaves.unwrap_or_default(), start.reason)
        }
        Step::PreferLeader { shard, replica, .. } => {
            format!("transfer leadership of shard {shard} to node {}", node_of(*replica))
        }
        Step::Activate { number, .. } => format!("activate node {number}"),
        Step::Remove { number, .. } => format!("remove node {number}"),
    }
}

/// What keeps data from having its copies is worth a warning.
fn tell_findings(findings: &[Finding]) {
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
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::meta::StartChange;
    use crate::meta::tests::{apply, formed};

    #[test]
    fn replicas_that_are_missing_come_by_themselves() {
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
        let begins = |step: Step| [false, true].map(|balances| begins_by_itself(&step, balances));
        assert_eq!(begins(step(new, None, Reason::ReplicationFactor)), [true, true]);
        assert_eq!(begins(step(Enters::Nobody, Some(replica), Reason::ReplicationFactor)), [false, true]);
        assert_eq!(begins(step(new, Some(replica), Reason::Repair)), [true, true]);
        assert_eq!(begins(step(new, Some(replica), Reason::Balance)), [false, true]);
    }

    #[test]
    fn a_disk_that_hangs_for_long_counts_as_a_node_that_is_down() {
        let (mut rounds, began) = (Rounds::default(), Instant::default());
        let mut alive = |after: Duration, full: bool, fails: bool| {
            let mut health =
                Health::from([(NodeNumber(4), NodeView { alive: true, full, follows_meta: true })]);
            rounds.count_hanging(&mut health, began + after, |_| fails);
            health[&NodeNumber(4)].alive
        };
        let second = Duration::from_secs(1);
        assert!(alive(second, false, true));
        assert!(alive(HANGS_FOR_GOOD, false, true));
        assert!(!alive(HANGS_FOR_GOOD + second, false, true));
        assert!(alive(HANGS_FOR_GOOD + 2 * second, false, false), "it answers again");
        assert!(alive(HANGS_FOR_GOOD + 3 * second, false, true));
        assert!(alive(3 * HANGS_FOR_GOOD, true, true), "a full disk answers");
    }

    #[test]
    fn every_shard_is_looked_at_in_turn_but_those_with_a_job_that_may_end() {
        let mut state = formed(4, 40, 3);
        let shard = state.map().shard(ShardNumber(7)).expect("shard 7");
        let to =
            (1..=4).map(NodeNumber).find(|node| shard.replica_on(*node).is_none()).expect("one has none");
        let start = Command::StartChange(StartChange {
            shard: ShardNumber(7),
            expected: shard.version,
            enters: Enters::NewOn(to),
            enters_as_learner: false,
            leaves: Some(shard.replicas[0].id),
            leaves_to_learner: false,
            reason: Reason::Operator,
        });
        apply(&mut state, &start).expect("accepted");
        let job = state.job(JobNumber(1)).expect("it runs");
        let view = |full| NodeView { alive: true, full, follows_meta: true };
        let waits = Next::Wait(Waiting::ForCatchUp);
        assert_eq!(waits_for_room(&waits, job, &[(to, view(false))].into()), None);
        assert_eq!(waits_for_room(&waits, job, &[(to, view(true))].into()), Some(to));
        assert_eq!(waits_for_room(&Next::Wait(Waiting::ForLeader), job, &[(to, view(true))].into()), None);

        let mut rounds = Rounds::default();
        let mut seen: BTreeMap<ShardNumber, usize> = BTreeMap::new();
        for _ in 0..41 {
            let shards = rounds.shards_to_follow(&state);
            assert!(shards.len() <= FOLLOWED_MAX);
            shards.into_iter().for_each(|shard| *seen.entry(shard).or_default() += 1);
        }
        assert_eq!(seen.len(), 40, "all but shard 7, the meta group among them");
        assert!(seen.values().all(|times| *times == FOLLOWED_MAX));
        assert_eq!(rounds.jobs_to_drive(&state), [JobNumber(1)]);
        assert_eq!(rounds.jobs_to_drive(&state), [JobNumber(1)]);
    }
}
