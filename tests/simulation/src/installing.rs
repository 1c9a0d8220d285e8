//! A replica on a slow disk installs a Raft snapshot while its group keeps changing leaders. Each new term must be
//! persisted, and that write has to wait for the installation.

use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::MemberRole;
use krita_proto::v1::shard_order::Action;
use krita_tests::data;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::Request;

use super::Run;
use super::missed_removal::{add_learner, retry_command, script};
use super::moves::Mover;
use super::trace::{self, EventLog};

/// The number of writes to one key: far more than the log retains for a new replica.
const WRITES: usize = 200;
const VALUE_BYTES: usize = 4_000;

/// The delay that is added to each operation of the new replica's disk.
const DISK_DELAY: Duration = Duration::from_millis(250);

/// The number of leader transfers, and the range of the pauses between them.
const LEADERS: usize = 20;
const PAUSE_MS: (u64, u64) = (200, 800);

pub(crate) async fn fill(mover: &mut Mover, shards: u32) {
    let key = data::key_on("installed", 1, shards, 0);
    for round in 0..WRITES {
        let value = data::value(&key, &round.to_string(), VALUE_BYTES);
        let put = Request::Put(v1::Put { key: key.clone(), value, ..Default::default() });
        let kind = CallKind::Write { condition_is_remembered: true };
        mover.lane.run(kind, 1, put).await.unwrap_or_else(|error| panic!("{error}"));
    }
}

/// Adds a learner, and transfers the leadership to each voter in turn.
async fn elect(mut mover: Mover) {
    let (_, view) = add_learner(&mut mover).await;
    let voters: Vec<_> = view.members.iter().filter(|member| member.role() == MemberRole::Voter).collect();
    for voter in voters.iter().cycle().take(LEADERS) {
        let action = Some(Action::TransferLeader(voter.replica_id));
        let configuration_index = view.configuration_index;
        mover.send(v1::ShardOrder { shard: 1, configuration_index, action, ..Default::default() }).await;
        let pause = mover.lane.random.between(PAUSE_MS.0, PAUSE_MS.1);
        mover.lane.runtime.sleep(Duration::from_millis(pause)).await;
    }
}

/// Runs one seed.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64) -> Result<(), String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, false, || {
        let mut run = Run::new(seed, event_log.clone(), crate::Variant::Moves);
        (0..run.cluster.nodes.len()).for_each(|position| run.cluster.boot_on(position, 1));
        let shards = run.cluster.plan.shards;
        let group = script(&mut run, move |mut mover| async move {
            fill(&mut mover, shards).await;
            retry_command(&mut mover, 1, Action::Look(v1::ShardLook {})).await
        });
        let is_free =
            |node: &usize| group.members.iter().all(|member| member.node_number as usize != node + 1);
        let disks = (0..run.cluster.nodes.len()).filter(is_free).map(|node| run.cluster.nodes[node].host);
        let disks: Vec<_> = disks.map(|host| run.simulation.disk(host)).collect();
        disks.iter().for_each(|disk| disk.slow(DISK_DELAY));
        script(&mut run, elect);
        disks.iter().for_each(|disk| disk.slow(Duration::ZERO));
        run.nemesis.settle(Duration::from_secs(10));
        if event_log.counts().snapshots_installed == 0 {
            run.scene.violation("no snapshot was installed".to_owned());
        }
        let violations = run.scene.violations.take();
        if violations.is_empty() { Ok(()) } else { Err(violations.join("\n")) }
    })
}
