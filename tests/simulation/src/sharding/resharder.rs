//! An operator who splits and merges shards and cancels transfers during the faults, and then requires that all
//! transfers end and that new ones still succeed.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use krita_node::meta::Setting;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::meta_job::Kind;
use krita_runtime::sim::Random;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};

use crate::Counts;
use crate::client::Lane;
use crate::workload::Worker;

/// By default, the operator stops splitting once there are this many shards.
const SHARDS_MAX: usize = 9;

/// The numeric codes of `MetaJob.state` and `MetaTransfer.kind`.
const JOB_DONE: u32 = 3;
const JOB_CANCELLED: u32 = 4;
const SPLIT: u32 = 1;

pub(crate) struct Resharder {
    shards_max: usize,
    divides_slices: bool,
    /// Whether the cluster's own sharding policy starts transfers too.
    is_automatic: bool,
    activity: Cell<Activity>,
    counts: RefCell<Counts>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    Working,
    Stopping,
    Stopped,
    Finished,
}

impl Resharder {
    pub(crate) fn draw(seed: u64) -> Self {
        let random = Random::new(seed ^ 0x7370_6c69);
        let (divides_slices, is_automatic) = (random.chance(0.5), random.chance(0.25));
        Self {
            divides_slices,
            shards_max: SHARDS_MAX,
            is_automatic,
            activity: Cell::new(Activity::Working),
            counts: RefCell::default(),
        }
    }

    /// For a cluster with many shards, which the cluster's own policy would merge.
    pub(crate) fn up_to(self, shards_max: usize) -> Self {
        Self { shards_max, is_automatic: false, ..self }
    }

    pub(crate) fn counts(&self) -> Counts {
        self.counts.borrow().clone()
    }

    /// Sends random changes until [`Self::stop`] is called.
    pub(crate) async fn work(self: Rc<Self>, Worker { mut lane, scene, .. }: Worker) {
        // The run does not wait for this client to finish, so remove it from the count.
        scene.lanes.update(|lanes| lanes - 1);
        if self.is_automatic {
            set(&mut lane, Setting::AutoShard, 1).await;
        }
        while self.activity.get() == Activity::Working {
            let state = read_state(&mut lane).await;
            let has_split = transfers(&state).any(|(job, it)| job.state == JOB_DONE && it.kind == SPLIT);
            self.counts.borrow_mut().add("changes after a split", has_split.into());
            // Many of the changes are impossible, and the cluster rejects them.
            let change = self.choose(&lane.random, &state);
            send(&mut lane, change).await;
            lane.runtime.sleep(Duration::from_millis(lane.random.between(20, 600))).await;
        }
        self.activity.set(Activity::Stopped);
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.activity.get() == Activity::Finished
    }

    pub(crate) fn stop(&self) {
        if self.activity.get() == Activity::Working {
            self.activity.set(Activity::Stopping);
        }
    }

    /// Waits for the transfers to end, and then merges and splits once more. Without faults, both must succeed.
    pub(crate) async fn finish(self: Rc<Self>, Worker { mut lane, scene, .. }: Worker) {
        scene.lanes.update(|lanes| lanes - 1);
        while self.activity.get() != Activity::Stopped {
            pause(&lane).await;
        }
        self.activity.set(Activity::Finished);
        set(&mut lane, Setting::AutoShard, 0).await;
        if self.is_automatic {
            // A plan that preceded the change still starts its transfers, which must not be mistaken for ours.
            lane.runtime.sleep(Duration::from_secs(1)).await;
        }
        let mut state = await_transfers(&mut lane).await;
        self.count(&state);
        let shards = owners(&state);
        let mut splittable = shards[lane.random.index(shards.len())];
        if shards.len() > 1 {
            let merge = v1::ClusterMerge { shard: splittable, neighbour: 0 };
            state = complete(&mut lane, &state, Change::Merge(merge)).await;
            splittable = transfers(&state).last().map_or(splittable, |(_, transfer)| transfer.target);
        }
        // Give an explicit position, because a part of a divided slice may contain no slice boundary.
        let position = self.divides_slices.then(|| position_in(&lane.random, &state, splittable));
        let split = v1::ClusterSplit { shard: splittable, position };
        let after = complete(&mut lane, &state, Change::Split(split)).await;
        if owners(&after).len() != shards.len().max(2) {
            let last: Vec<_> = transfers(&after).collect();
            scene.violation(format!("a merge and a split did not succeed without faults: {last:?}"));
        }
    }

    fn choose(&self, random: &Random, state: &v1::MetaSnapshot) -> Change {
        let shards = owners(state);
        let shard = shards[random.index(shards.len())];
        let running: Vec<u64> =
            transfers(state).filter(|(job, _)| is_running(job)).map(|(job, _)| job.job).collect();
        if !running.is_empty() && random.chance(0.12) {
            return Change::CancelJob(running[random.index(running.len())]);
        }
        if shards.len() < self.shards_max && (shards.len() == 1 || random.chance(0.55)) {
            let position =
                (self.divides_slices && random.chance(0.7)).then(|| position_in(random, state, shard));
            return Change::Split(v1::ClusterSplit { shard, position });
        }
        let neighbour = if random.chance(0.5) { shards[random.index(shards.len())] } else { 0 };
        Change::Merge(v1::ClusterMerge { shard, neighbour })
    }

    fn count(&self, state: &v1::MetaSnapshot) {
        let mut counts = self.counts.borrow_mut();
        for (job, transfer) in transfers(state) {
            let event = match job.state {
                JOB_DONE if transfer.kind == SPLIT => "splits",
                JOB_DONE => "merges",
                JOB_CANCELLED => "cancelled transfers",
                _ => "failed transfers",
            };
            counts.add(event, 1);
        }
        counts.add("runs with divided slices", self.divides_slices.into());
    }
}

impl fmt::Display for Resharder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "divided slices: {}, auto_shard: {}", self.divides_slices, self.is_automatic)
    }
}

/// The numbers of the shards that own a hash range now.
pub(crate) async fn owning_shards(lane: &mut Lane) -> Vec<u32> {
    owners(&read_state(lane).await)
}

fn owners(state: &v1::MetaSnapshot) -> Vec<u32> {
    data_shards(state).filter(|(_, shard)| !shard.owns_nothing).map(|(number, _)| number).collect()
}

fn data_shards(state: &v1::MetaSnapshot) -> impl Iterator<Item = (u32, &v1::MetaShard)> {
    (0..).zip(&state.shards).skip(1).filter(|(_, shard)| !shard.replica_ids.is_empty())
}

/// Returns the transfer jobs, in ascending order of job number.
fn transfers(state: &v1::MetaSnapshot) -> impl Iterator<Item = (&v1::MetaJob, &v1::MetaTransfer)> {
    state.jobs.iter().filter_map(|job| match &job.kind {
        Some(Kind::Transfer(transfer)) => Some((job, transfer)),
        _ => None,
    })
}

fn is_running(job: &v1::MetaJob) -> bool {
    job.state < JOB_DONE
}

/// A position in the middle half of a shard's range.
fn position_in(random: &Random, state: &v1::MetaSnapshot, shard: u32) -> u64 {
    let first = state.shards[shard as usize].arc_start;
    let starts =
        data_shards(state).filter(|(_, shard)| !shard.owns_nothing).map(|(_, shard)| shard.arc_start);
    let quarter = (starts.filter(|start| *start > first).min().unwrap_or(u64::MAX) - first) / 4;
    first + quarter + random.below(2 * quarter + 1)
}

/// Repeats a change until it has started a transfer, and waits for that transfer to end.
async fn complete(lane: &mut Lane, before: &v1::MetaSnapshot, change: Change) -> v1::MetaSnapshot {
    let newest = |state: &v1::MetaSnapshot| transfers(state).map(|(job, _)| job.job).max();
    loop {
        send(lane, change.clone()).await;
        let state = await_transfers(lane).await;
        if newest(&state) > newest(before) {
            return state;
        }
        pause(lane).await;
    }
}

/// Waits until no transfer runs, and every shard owns a range.
async fn await_transfers(lane: &mut Lane) -> v1::MetaSnapshot {
    loop {
        let state = read_state(lane).await;
        let is_transferring = transfers(&state).any(|(job, _)| is_running(job));
        if !is_transferring && data_shards(&state).all(|(_, shard)| !shard.owns_nothing) {
            return state;
        }
        pause(lane).await;
    }
}

/// Waits until no job runs.
pub(super) async fn await_jobs(lane: &mut Lane) {
    while read_state(lane).await.jobs.iter().any(is_running) {
        pause(lane).await;
    }
}

/// Whether the shard is in the map, even if it owns nothing.
pub(super) async fn has_shard(lane: &mut Lane, shard: u32) -> bool {
    data_shards(&read_state(lane).await).any(|(number, _)| number == shard)
}

pub(crate) async fn read_state(lane: &mut Lane) -> v1::MetaSnapshot {
    loop {
        match lane.run(CallKind::Read, 1, Request::ClusterRead(v1::ClusterRead::default())).await {
            Ok(Response::ClusterRead(reply)) => return reply.state.expect("a reply has the state"),
            Ok(other) => panic!("unexpected response to a read of the metadata: {other:?}"),
            Err(_) => pause(lane).await,
        }
    }
}

pub(crate) async fn set(lane: &mut Lane, setting: Setting, value: u64) {
    while !send(lane, Change::Setting(v1::ClusterSetting { setting: setting.number(), value })).await {
        pause(lane).await;
    }
}

/// Returns whether the change was acknowledged.
pub(crate) async fn send(lane: &mut Lane, change: Change) -> bool {
    let request =
        Request::ClusterChange(v1::ClusterChange { change: Some(change.clone()), ..Default::default() });
    let error = lane.run(CallKind::Read, 1, request).await.err();
    tracing::info!(?change, error = error.as_ref().map(ToString::to_string), "resharder");
    error.is_none()
}

pub(super) async fn pause(lane: &Lane) {
    lane.runtime.sleep(Duration::from_millis(200)).await;
}
