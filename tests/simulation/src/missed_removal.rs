//! Changes of a Raft group's members, which must survive a restart of all nodes. A replica that missed its removal
//! deletes itself once its writes have ended. A lagging peer's outdated configuration never makes a replica delete
//! itself.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::shard_order::Action;
use krita_proto::v1::{MemberRole, OrderOutcome};
use krita_tests::data::key_on;
use kritaclient::protocol::message::Request;

use super::moves::{Mover, PAUSE, swap};
use super::single_node::NodeClient;
use super::trace::{self, EventLog};
use super::{Run, checks, installing};

const LIMIT: Duration = Duration::from_secs(60);

/// The duration of a slow write. It is long enough that a replica without a leader checks whether it was removed.
const SLOW_WRITE: Duration = Duration::from_secs(60);

/// Retries an admin command with the current configuration index until it succeeds.
pub(crate) async fn retry_command(mover: &mut Mover, shard: u32, action: Action) -> v1::ShardView {
    loop {
        if let Some(view) = mover.look(shard).await {
            let configuration_index = view.configuration_index;
            let action = Some(action.clone());
            let order = v1::ShardOrder { shard, configuration_index, action, ..Default::default() };
            let answer = mover.send(order).await;
            if let Some(view) = answer.filter(|view| view.outcome() == OrderOutcome::Done) {
                return view;
            }
        }
        mover.lane.runtime.sleep(PAUSE).await;
    }
}

/// Runs a script with a new mover, and returns its result.
pub(crate) fn script<T: 'static, F: Future<Output = T> + 'static>(
    run: &mut Run,
    of: impl FnOnce(Mover) -> F + 'static,
) -> T {
    let moves = run.moves.clone().expect("this run has movers");
    let extent = (run.cluster.plan.shards, run.cluster.nodes.len());
    let result = Rc::new(RefCell::new(None));
    let (scene, filled) = (run.scene.clone(), result.clone());
    run.require_within(LIMIT, "the script does not end", |worker| async move {
        let outcome = of(Mover::new(scene.clone(), worker.lane, moves, extent)).await;
        *filled.borrow_mut() = Some(outcome);
        scene.lanes.set(scene.lanes.get() - 1);
    });
    result.take().expect("the script ends in time")
}

/// Adds a learner. Returns its ID and the resulting configuration.
pub(crate) async fn add_learner(mover: &mut Mover) -> (u64, v1::ShardView) {
    let first = retry_command(mover, 1, Action::Look(v1::ShardLook {})).await;
    let Some(Action::AddLearner(enters)) = mover.add(&first) else { panic!("one node has no replica") };
    (enters, retry_command(mover, 1, Action::AddLearner(enters)).await)
}

/// Adds a learner. Returns the learner's ID, and a follower that the learner can replace.
async fn successor(mover: &mut Mover) -> (u64, v1::ShardMember) {
    let (enters, view) = add_learner(mover).await;
    let mut voters = view.members.iter().filter(|member| member.role() == MemberRole::Voter);
    (enters, *voters.find(|voter| voter.replica_id != view.leader).expect("there are three voters"))
}

/// Replaces a voter, removes it while its node is paused, and then cuts the power of all nodes.
///
/// # Panics
/// If the new configuration is lost, or the removed replica stays.
pub fn run() {
    let event_log = EventLog::default();
    trace::listen(&event_log, false, || {
        let mut run = Run::new(3, event_log.clone(), crate::Variant::Moves);
        (0..run.cluster.nodes.len()).for_each(|position| run.cluster.boot_on(position, 1));
        let (leaves, position) = script(&mut run, |mut mover| async move {
            let (enters, leaves) = successor(&mut mover).await;
            retry_command(&mut mover, 1, swap(enters, leaves.replica_id)).await;
            (leaves.replica_id, leaves.node_number as usize - 1)
        });
        // The paused node misses the removal, and restarts with the old configuration.
        run.cluster.pause(position);
        let removed = script(&mut run, move |mut mover| async move {
            let view = retry_command(&mut mover, 1, Action::RemoveLearner(leaves)).await;
            mover.lane.runtime.sleep(Duration::from_secs(8)).await;
            view
        });
        (0..run.cluster.nodes.len()).for_each(|position| run.cluster.power_cut(position));
        let found = script(&mut run, |mut mover| async move {
            retry_command(&mut mover, 1, Action::Look(v1::ShardLook {})).await
        });
        assert_eq!(found.configuration_index, removed.configuration_index);
        let ids = |view: &v1::ShardView| {
            view.members.iter().map(|member| (member.replica_id, member.role)).collect::<Vec<_>>()
        };
        assert_eq!(ids(&found), ids(&removed));
        assert!(found.members.iter().all(|member| member.replica_id != leaves) && found.members.len() == 3);
        let statuses = run.wait_for_equality();
        assert_eq!(checks::difference(&statuses), None);
        assert_eq!((event_log.counts().opened, event_log.counts().dropped), (1, 1));
        assert_eq!(event_log.counts().missed_removals, 1);
        assert!(run.scene.violations.take().is_empty());
    });
}

/// Moves a follower, and at once makes the new replica the leader. The removed replica still follows the old leader,
/// and every request to its node must succeed without a retry.
///
/// # Panics
/// If a request fails.
pub fn run_with_moved_leader() {
    let event_log = EventLog::default();
    trace::listen(&event_log, false, || {
        let mut run = Run::new(3, event_log.clone(), crate::Variant::Moves);
        (0..run.cluster.nodes.len()).for_each(|position| run.cluster.boot_on(position, 1));
        let (enters, leaves) = script(&mut run, |mut mover| async move {
            let (enters, leaves) = successor(&mut mover).await;
            retry_command(&mut mover, 1, swap(enters, leaves.replica_id)).await;
            mover.lane.runtime.sleep(Duration::from_secs(1)).await;
            (enters, leaves)
        });
        let position = leaves.node_number as usize - 1;
        run.cluster.pause(position);
        script(&mut run, move |mut mover| async move {
            retry_command(&mut mover, 1, Action::RemoveLearner(leaves.replica_id)).await;
            retry_command(&mut mover, 1, Action::TransferLeader(enters)).await;
            mover.lane.runtime.sleep(Duration::from_millis(100)).await;
        });
        run.cluster.resume(position);
        let (address, shards) = (run.cluster.nodes[position].address.clone(), run.cluster.plan.shards);
        script(&mut run, move |mover| async move {
            let runtime = mover.lane.runtime.clone();
            let mut node = NodeClient::reach(&runtime, &address).await.expect("the node serves");
            let key = key_on("moved", 1, shards, 0);
            for _ in 0..20 {
                let put = Request::Put(v1::Put { key: key.clone(), ..Default::default() });
                node.link.call(&runtime, &put, LIMIT).await.expect("the node finds the leader");
                runtime.sleep(Duration::from_millis(100)).await;
            }
        });
    });
}

/// Removes a replica while its node's log has a slow write in flight, and more of the replica's writes are queued.
///
/// # Panics
/// If the node fails, or the replica stays.
pub fn run_with_slow_write() {
    let event_log = EventLog::default();
    trace::listen(&event_log, false, || {
        let mut run = Run::new(3, event_log.clone(), crate::Variant::Moves);
        (0..run.cluster.nodes.len()).for_each(|position| run.cluster.boot_on(position, 1));
        let (enters, leaves) = script(&mut run, |mut mover| async move { successor(&mut mover).await });
        let host = run.cluster.nodes[leaves.node_number as usize - 1].host;
        let disk = run.simulation.disk(host);
        disk.slow(SLOW_WRITE);
        script(&mut run, move |mut mover| async move {
            retry_command(&mut mover, 1, swap(enters, leaves.replica_id)).await
        });
        // Restore the disk's speed. The write that is already in flight keeps its delay.
        disk.slow(Duration::ZERO);
        script(&mut run, move |mut mover| async move {
            retry_command(&mut mover, 1, Action::RemoveLearner(leaves.replica_id)).await
        });
        run.nemesis.settle(SLOW_WRITE * 3 / 4);
        assert_eq!(
            (event_log.counts().missed_removals, event_log.counts().dropped),
            (1, 0),
            "the deletion waits for the replica's writes"
        );
        run.nemesis.settle(SLOW_WRITE);
        assert_eq!(run.scene.violations.take(), Vec::<String>::new());
        assert_eq!(event_log.counts().dropped, 1);
    });
}

/// Deletes the runs of a voter whose initial snapshot predates its addition to the group. Only a Raft snapshot repairs
/// that. It must keep the voter, although the leader's last checkpoint has a configuration without it.
///
/// # Panics
/// If the replica is deleted, or is not repaired.
pub fn run_with_old_snapshot() {
    let event_log = EventLog::default();
    trace::listen(&event_log, false, || {
        let mut run = Run::new(3, event_log.clone(), crate::Variant::Moves);
        (0..run.cluster.nodes.len()).for_each(|position| run.cluster.boot_on(position, 1));
        let shards = run.cluster.plan.shards;
        script(&mut run, move |mut mover| async move { installing::fill(&mut mover, shards).await });
        // Let the pending checkpoints finish, so that no new one starts soon.
        run.nemesis.settle(Duration::from_secs(10));
        let position = script(&mut run, move |mut mover| async move {
            let (enters, leaves) = successor(&mut mover).await;
            retry_command(&mut mover, 1, swap(enters, leaves.replica_id)).await;
            let view = retry_command(&mut mover, 1, Action::RemoveLearner(leaves.replica_id)).await;
            let came = view.members.iter().find(|member| member.replica_id == enters);
            came.expect("the new replica is a voter").node_number as usize - 1
        });
        run.nemesis.settle(Duration::from_secs(1));
        run.cluster.kill(position);
        let disk = run.simulation.disk(run.cluster.nodes[position].host);
        let mut runs = disk.files();
        runs.retain(|path| path.to_string_lossy().contains("/run-1-"));
        assert!(!runs.is_empty(), "the snapshot has produced a run");
        runs.iter().for_each(|path| disk.remove(path));
        let before = event_log.counts();
        run.cluster.boot_on(position, 1);
        run.nemesis.settle(Duration::from_secs(20));
        let counts = event_log.counts();
        assert_eq!(counts.snapshots_installed, before.snapshots_installed + 1);
        assert_eq!((counts.opened, counts.dropped), (before.opened, before.dropped));
        assert_eq!(checks::difference(&run.wait_for_equality()), None);
    });
}

/// Adds a replica that can reach only one peer. That peer lags and does not know the new replica, which must not treat
/// this as its removal.
///
/// # Panics
/// If the replica is deleted.
pub fn run_with_lagging_peer() {
    let event_log = EventLog::default();
    trace::listen(&event_log, false, || {
        let mut run = Run::new(3, event_log.clone(), crate::Variant::Moves);
        let nodes = 0..run.cluster.nodes.len();
        nodes.clone().for_each(|position| run.cluster.boot_on(position, 1));
        let position = |member: &v1::ShardMember| member.node_number as usize - 1;
        let behind = script(&mut run, move |mut mover| async move {
            let view = retry_command(&mut mover, 1, Action::Look(v1::ShardLook {})).await;
            let behind = view.members.iter().find(|member| member.replica_id != view.leader);
            position(behind.expect("there are three voters"))
        });
        run.cluster.pause(behind);
        let added = script(&mut run, move |mut mover| async move {
            let (added, view) = add_learner(&mut mover).await;
            // Let the new replica learn its group's members.
            mover.lane.runtime.sleep(Duration::from_secs(1)).await;
            position(view.members.iter().find(|member| member.replica_id == added).expect("it was added"))
        });
        nodes.filter(|node| *node != behind && *node != added).for_each(|node| run.cluster.pause(node));
        run.cluster.resume(behind);
        run.nemesis.settle(SLOW_WRITE);
        assert_eq!((event_log.counts().opened, event_log.counts().dropped), (1, 0));
        assert_eq!(run.scene.violations.take(), Vec::<String>::new());
    });
}
