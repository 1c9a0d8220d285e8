//! A cluster without random faults, on which a test performs one event after another. Every method panics if the
//! cluster does not respond in time.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use krita_node::meta::Setting;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::sim::Random;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};

use super::resharder::{await_jobs, owning_shards, pause, send, set};
use crate::Run;
use crate::client::Lane;
use crate::plan::Plan;
use crate::trace::{self, EventLog};

const SEED: u64 = 7;

/// The time limit of one step.
const STEP_WITHIN: Duration = Duration::from_secs(60);

/// The number of slices, and of shards at the start.
pub(super) const SLICES: u32 = 3;

pub(super) struct Scripted {
    pub(super) run: Run,
}

/// Runs a script on a new cluster of `nodes` nodes, which starts no moves by itself.
pub(super) fn run(nodes: usize, script: impl FnOnce(&mut Scripted)) {
    let plan = Plan {
        nodes,
        shards: SLICES,
        cores_max: 2,
        // A log that is short of space would end snapshots early.
        segment_bytes: 4 << 20,
        has_uneven_timeouts: false,
        wall_clock_error_max: Duration::from_millis(2),
        ..Plan::draw(&Random::new(SEED))
    };
    let event_log = EventLog::default();
    trace::listen(&event_log, krita_tests::seeds::one().is_some(), || {
        let mut cluster = Scripted { run: Run::with_plan(SEED, event_log.clone(), &plan, None) };
        (0..nodes).for_each(|position| cluster.run.cluster.boot(position));
        cluster.call(async |lane| {
            set(lane, Setting::Balance, 0).await;
            // The feature version rises in one step, so once snapshots work, the cluster has the newest version.
            let snapshot = take_snapshot(lane).await;
            release_snapshot(lane, &snapshot).await;
        });
        script(&mut cluster);
        assert_eq!(cluster.run.scene.violations.take(), Vec::<String>::new());
    });
}

impl Scripted {
    /// Runs a client script to completion.
    pub(super) fn call<T: 'static>(&mut self, script: impl AsyncFnOnce(&mut Lane) -> T + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let slot = result.clone();
        self.run.require_within(STEP_WITHIN, "a step does not end", |mut worker| async move {
            slot.replace(Some(script(&mut worker.lane).await));
        });
        result.take().expect("the step ends in time")
    }

    /// Lets time pass, and starts the nodes that are down.
    pub(super) fn pass(&mut self, duration: Duration) {
        let until = self.run.simulation.now() + duration;
        while self.run.simulation.now() < until {
            self.run.nemesis.settle(Duration::from_millis(100));
        }
    }

    /// Splits a shard, and returns the new shard's number.
    pub(super) fn split(&mut self, shard: u32) -> u32 {
        self.change(vec![Change::Split(v1::ClusterSplit { shard, position: None })]);
        self.call(owning_shards).pop().expect("a shard owns the ring")
    }

    pub(super) fn merge(&mut self, shard: u32, neighbour: u32) {
        self.change(vec![Change::Merge(v1::ClusterMerge { shard, neighbour })]);
    }

    /// Moves a shard's replica from one of the nodes in `from` to a node without a replica, and returns the
    /// destination.
    pub(super) fn move_replica(&mut self, shard: u32, from: &[u32]) -> u32 {
        let nodes = self.nodes();
        let moves = from.iter().flat_map(|&from_node| {
            nodes.iter().map(move |&to_node| Change::Move(v1::ClusterMove { shard, from_node, to_node }))
        });
        let Change::Move(moved) = self.change(moves.collect()) else { unreachable!("all are moves") };
        moved.to_node
    }

    /// Requests a leader transfer, which the cluster may reject.
    pub(super) fn lead(&mut self, shard: u32, node: u32) {
        self.call(async move |lane| send(lane, Change::Lead(v1::ClusterLead { shard, node })).await);
    }

    pub(super) fn nodes(&self) -> Vec<u32> {
        (1..).take(self.run.cluster.nodes.len()).collect()
    }

    /// Tries the changes until the cluster accepts one. Waits for its job to end, and returns that change.
    fn change(&mut self, changes: Vec<Change>) -> Change {
        self.call(async move |lane| {
            loop {
                for change in &changes {
                    if send(lane, change.clone()).await {
                        await_jobs(lane).await;
                        return change.clone();
                    }
                }
                pause(lane).await;
            }
        })
    }
}

pub(super) async fn take_snapshot(lane: &mut Lane) -> v1::MomentReply {
    loop {
        match lane
            .run(CallKind::Read, 1, Request::Moment(v1::Moment { shard: 1, ..Default::default() }))
            .await
        {
            Ok(Response::Moment(snapshot)) => return snapshot,
            Ok(_) | Err(_) => pause(lane).await,
        }
    }
}

pub(super) async fn release_snapshot(lane: &mut Lane, snapshot: &v1::MomentReply) {
    for (shard, &held_by) in (1..).zip(&snapshot.held_by) {
        let release =
            v1::Scan { shard, scan_id: snapshot.scan_id, held_by, release: true, ..Default::default() };
        lane.run(CallKind::Read, shard, Request::Scan(release)).await.expect("the snapshot is released");
    }
}
