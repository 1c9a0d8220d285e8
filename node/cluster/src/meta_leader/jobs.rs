//! Executes jobs and keeps the shard map up to date. The leader of shard 0 asks a shard's leader for its Raft
//! configuration, [`driver`] decides the next step, and the leader proposes that step or sends it to the shard.
//!
//! Every step follows from the metadata and the shard's current configuration, so a lost one is repeated by the next
//! round or the next leader.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::driver::{Next, ShardOrder, ShardView, Waiting};
use krita_node_metadata::order::{Order, to_wire, view_of};
use krita_node_metadata::{
    Command, Job, JobKind, JobNumber, META_SHARD, MetaState, NodeNumber, ShardNumber, driver, node_of,
};
use krita_node_request::MetaView;
use krita_node_shard::handles::Handles;
use krita_node_shard::peers::Peers;
use krita_proto::v1::OrderOutcome;
use krita_runtime::join_all;

use super::health::Health;
use crate::host::{MetaGroup, ShardRequests, Splits};

/// How long a shard's leader has to return its configuration, and to execute a command.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);

/// The limits of one round: how many shards are compared with the map, how many jobs advance, and how many steps each
/// job takes.
const RECONCILED_MAX: usize = 16;
const JOBS_MAX: usize = 64;
const STEPS_MAX: usize = 8;

pub(super) struct JobDriver {
    peers: Rc<Peers>,
    meta: Rc<MetaView>,
}

/// Where the next round continues, so that all shards and jobs are visited in turn.
#[derive(Default)]
pub(super) struct JobCursor {
    next_shard: u32,
    next_job: JobNumber,
}

/// The result of one round for one job.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Progress {
    pub(super) has_advanced: bool,
    /// The job was cancelled because the disk of this node is full.
    pub(super) full_node: Option<NodeNumber>,
    /// The job, and what it waits for at the end of the round.
    pub(super) waiting: Option<(JobNumber, Waiting)>,
}

impl JobDriver {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self { peers: handles.peers.clone(), meta: handles.meta.clone() }
    }

    /// Copies the Raft configurations of a few shards that have no job into the map. This picks up changes that this
    /// leader did not make. Returns whether the map changed.
    pub(super) async fn reconcile_map(
        &self,
        host: &(impl MetaGroup + ShardRequests),
        state: &MetaState,
        cursor: &mut JobCursor,
    ) -> bool {
        let commands = cursor
            .next_shards(state)
            .into_iter()
            .map(|shard| async move { driver::follow(state, shard, &inspect(host, shard).await?) });
        let mut has_changed = false;
        for command in join_all(commands).await.into_iter().flatten() {
            has_changed |= host.try_command(&command).await;
        }
        has_changed
    }

    /// Advances the next running jobs concurrently.
    pub(super) async fn drive_all(
        &self,
        host: &(impl MetaGroup + ShardRequests + Splits),
        state: &MetaState,
        health: &Health,
        cursor: &mut JobCursor,
    ) -> Vec<Progress> {
        join_all(cursor.next_jobs(state).into_iter().map(|job| self.drive(host, job, health))).await
    }

    async fn drive(
        &self,
        host: &(impl MetaGroup + ShardRequests + Splits),
        number: JobNumber,
        health: &Health,
    ) -> Progress {
        let gossip = self.meta.gossip_view();
        // A node whose disk is stalled responds, but can neither vote nor lead.
        let is_live = |node: NodeNumber| {
            health.get(&node).is_some_and(|known| known.alive && (known.full || !gossip.is_failing(node.0)))
        };
        let is_impaired = |node: NodeNumber| self.peers.is_best_avoided(node.0);
        let mut progress = Progress::default();
        for _ in 0..STEPS_MAX {
            let shard = host.leader_state().and_then(|(_, state)| match state.job(number)?.kind {
                JobKind::Change(change) => Some(change.shard),
                JobKind::Drain(_) | JobKind::Decommission(_) | JobKind::Transfer(_) => None,
            });
            let view = match shard {
                Some(shard) => inspect(host, shard).await,
                None => None,
            };
            let Some((_, state)) = host.leader_state() else { break };
            let Some(job) = state.job(number) else { break };
            let mut next = driver::next(&state, job, view.as_ref(), is_live, is_impaired);
            if let Some(node) = full_destination(&next, job, health) {
                progress.full_node = Some(node);
                next = Next::Propose(Command::CancelJob { job: job.number, expected: job.version });
            }
            if let Next::Order(order) = &next
                && host.awaits_seed(&state, order.shard).await
            {
                next = Next::Wait(Waiting::ForSeed);
            }
            let mut failure =
                view.is_none().then(|| Failure::unavailable("the shard's leader does not respond"));
            let is_done = match next {
                Next::Wait(waiting) => {
                    tracing::debug!(job = number.0, ?waiting, "job is waiting");
                    progress.waiting = Some((number, waiting));
                    false
                }
                Next::Propose(command) => host.try_command(&command).await,
                Next::Order(order) => {
                    let executed = execute(host, number, &order).await;
                    let is_done = matches!(executed, Ok(OrderOutcome::Done));
                    failure = executed.err();
                    progress.waiting = (!is_done).then_some((number, Waiting::ForLeader));
                    is_done
                }
            };
            if let Some(shard) = shard {
                host.record_attempt("change the replicas", shard, failure.as_ref().map(Failure::logged));
            }
            if !is_done {
                break;
            }
            progress.has_advanced = true;
        }
        progress
    }
}

impl JobCursor {
    /// Returns the next few shards to compare with the map. Shards that have a job are skipped.
    fn next_shards(&mut self, state: &MetaState) -> Vec<ShardNumber> {
        let shards = || state.map().shards();
        let first = shards().take_while(|(number, _)| number.0 < self.next_shard).count();
        let visited: Vec<_> = shards().skip(first).chain(shards().take(first)).take(RECONCILED_MAX).collect();
        self.next_shard = visited.last().map_or(0, |(last, _)| last.0 + 1);
        visited.into_iter().filter(|(_, shard)| shard.job.is_none()).map(|(number, _)| number).collect()
    }

    /// The next few running jobs.
    fn next_jobs(&mut self, state: &MetaState) -> Vec<JobNumber> {
        let running: Vec<JobNumber> =
            state.jobs().filter(|job| !job.state.has_ended()).map(|job| job.number).collect();
        let first = running.partition_point(|job| *job < self.next_job);
        let jobs: Vec<JobNumber> =
            running[first..].iter().chain(&running[..first]).take(JOBS_MAX).copied().collect();
        self.next_job = jobs.last().map_or(JobNumber(0), |last| JobNumber(last.0 + 1));
        jobs
    }
}

/// The shard's Raft configuration, if its leader responds.
async fn inspect(shards: &impl ShardRequests, shard: ShardNumber) -> Option<ShardView> {
    view_of(&shards.send_request(&to_wire(shard, Order::Look, INSPECT_TIMEOUT)).await.ok()?)
}

/// Sends a command to the leader of its shard. Repeating it is safe.
async fn execute(
    shards: &impl ShardRequests,
    job: JobNumber,
    order: &ShardOrder,
) -> Result<OrderOutcome, Failure> {
    let ShardOrder { shard, configuration_index, action } = *order;
    let request = to_wire(shard, Order::Act { configuration_index, action }, COMMAND_TIMEOUT);
    let reply = shards.send_request(&request).await.and_then(|reply| match view_of(&reply) {
        Some(_) => Ok(reply),
        None => Err(Failure::unavailable(
            "the shard leader sent a response that this version does not understand",
        )),
    });
    let reply = reply.inspect_err(|failure| {
        tracing::debug!(job = job.0, ?order, reason = failure.message, "shard command failed");
    })?;
    let outcome = reply.outcome();
    tracing::debug!(job = job.0, ?order, ?outcome, reason = reply.reason, "sent a shard command");
    Ok(outcome)
}

/// Returns the job's destination node if the new replica cannot catch up because that node's disk is full. Such a job
/// would block every other change of its shard, including the replacement of a lost replica.
fn full_destination(next: &Next, job: &Job, health: &Health) -> Option<NodeNumber> {
    let (Next::Wait(Waiting::ForCatchUp), JobKind::Change(change)) = (next, job.kind) else { return None };
    let destination = node_of(change.enters?);
    // Every member replicates shard 0, even with a full disk.
    (change.shard != META_SHARD && health.get(&destination)?.full).then_some(destination)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use krita_node_metadata::planner::NodeView;
    use krita_node_metadata::testing::{apply, formed};
    use krita_node_metadata::{Enters, Reason, StartChange};

    use super::*;

    /// Job 1 moves a replica of shard 7 to the returned node.
    fn state_with_a_move() -> (MetaState, NodeNumber) {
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
        (state, to)
    }

    #[test]
    fn replica_move_blocked_by_a_full_destination_disk_is_detected() {
        let (state, to) = state_with_a_move();
        let job = state.job(JobNumber(1)).expect("it runs");
        let view = |full| NodeView { alive: true, full, impaired: false, follows_meta: true };
        let waits = Next::Wait(Waiting::ForCatchUp);
        assert_eq!(full_destination(&waits, job, &[(to, view(false))].into()), None);
        assert_eq!(full_destination(&waits, job, &[(to, view(true))].into()), Some(to));
        assert_eq!(full_destination(&Next::Wait(Waiting::ForLeader), job, &[(to, view(true))].into()), None);
    }

    #[test]
    fn shards_without_a_job_and_running_jobs_are_visited_in_turn() {
        let (state, _) = state_with_a_move();
        let mut cursor = JobCursor::default();
        let mut seen: BTreeMap<ShardNumber, usize> = BTreeMap::new();
        for _ in 0..41 {
            let shards = cursor.next_shards(&state);
            assert!(shards.len() <= RECONCILED_MAX);
            shards.into_iter().for_each(|shard| *seen.entry(shard).or_default() += 1);
        }
        assert_eq!(seen.len(), 40, "all but shard 7, including shard 0");
        assert!(seen.values().all(|times| *times == RECONCILED_MAX));
        assert_eq!(cursor.next_jobs(&state), [JobNumber(1)]);
        assert_eq!(cursor.next_jobs(&state), [JobNumber(1)]);
    }
}
