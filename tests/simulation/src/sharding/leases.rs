//! Checks that the leases of dead holders expire, although restarts, moves and transfers occur at intervals shorter
//! than the TTL. Each public function is a test, and panics if it fails.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_tests::data::key_on;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};

use super::resharder::pause;
use super::scripted::{self, SLICES, Scripted};
use crate::checks;
use crate::client::{Lane, Shared};

const TTL: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);
const HOUR_MS: i64 = 3_600_000;
const WRITE: CallKind = CallKind::Write { condition_is_remembered: true };

/// Checks that leases expire although one node is killed, stopped or loses power every second. The node's wall clock
/// jumps forward each time.
pub fn lease_ends_despite_restarts_every_second() {
    scripted::run(1, |cluster| {
        require_end(cluster, TTL, 4 * SECOND, |cluster, round| {
            restart_all(cluster, round, HOUR_MS);
            cluster.pass(SECOND);
        });
    });
}

/// Checks that transfers do not extend leases. Each lease is in a hash range that keeps moving, or on a shard that
/// keeps receiving a range.
pub fn transfers_extend_no_lease() {
    scripted::run(1, |cluster| {
        cluster.merge(2, 1);
        require_end(cluster, TTL, 3 * SECOND / 2, |cluster, _| {
            // Slice 2 moves to a new shard and back.
            let new = cluster.split(1);
            cluster.merge(new, 1);
        });
    });
}

/// Checks that leases expire while three events alternate: a restart of all nodes, a transfer, and a move after which
/// the new replica leads.
pub fn lease_ends_despite_a_mix_of_events() {
    scripted::run(4, |cluster| {
        cluster.merge(2, 1);
        require_end(cluster, 2 * TTL, 4 * SECOND, |cluster, round| {
            let new = cluster.split(1);
            restart_all(cluster, round, 0);
            cluster.pass(2 * SECOND);
            cluster.merge(new, 1);
            let node = cluster.move_replica(3, &cluster.nodes());
            cluster.lead(3, node);
        });
    });
}

/// A shard writes only a few lease checkpoints, however many leases it has, and none after the last release.
pub fn checkpoints_end_with_the_last_lease() {
    scripted::run(1, |cluster| {
        let keys = || (0..50).map(|number| key_on("lock/", 1, SLICES, number));
        let versions = cluster.call(async move |lane| {
            let mut versions = Vec::new();
            for key in keys() {
                versions.push(acquire(lane, key, 60 * TTL).await);
            }
            versions
        });
        assert!((1..=25).contains(&entries_during(cluster, 5 * SECOND)));
        cluster.call(async move |lane| {
            for (key, version) in keys().zip(versions) {
                let condition =
                    Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) });
                let delete = Request::Delete(v1::Delete { key, condition, ..Default::default() });
                lane.run(WRITE, 1, delete).await.expect("the lease is released");
            }
        });
        assert_eq!(entries_during(cluster, 5 * SECOND), 0);
    });
}

/// Grants a lease in each slice, and repeats an event until all leases have ended. No lease may end early, or more than
/// `delay_max` late.
fn require_end(
    cluster: &mut Scripted,
    ttl: Duration,
    delay_max: Duration,
    mut event: impl FnMut(&mut Scripted, u32),
) {
    let (key, limit) = (|slice| key_on("lock/", slice, SLICES, 0), ttl + delay_max);
    let (simulation, host) = (cluster.run.simulation.clone(), cluster.run.clients[0]);
    let (began, ages) = (simulation.now(), Rc::new(RefCell::new(Vec::new())));
    cluster.call(async move |lane| {
        for slice in 1..=SLICES {
            acquire(lane, key(slice), ttl).await;
        }
    });
    for slice in 1..=SLICES {
        let mut lane = cluster.run.worker(host, slice.into(), Shared::new(&simulation.runtime(host))).lane;
        let (clock, ages) = (simulation.clone(), ages.clone());
        simulation.spawn_on(host, move |_| async move {
            let get = Request::Get(v1::Get { key: key(slice), ..Default::default() });
            let is_absent = |response| matches!(response, Response::Get(reply) if !reply.found);
            while !lane.run_within(CallKind::Read, slice, get.clone(), 300).await.is_ok_and(is_absent) {
                pause(&lane).await;
            }
            ages.borrow_mut().push(clock.now() - began);
        });
    }
    for round in 0.. {
        if ages.borrow().len() == SLICES as usize || simulation.now() > began + limit {
            break;
        }
        event(cluster, round);
    }
    let ages = ages.take();
    println!("the leases ended after {ages:?}");
    let in_time = ages.iter().filter(|age| (ttl..=limit).contains(*age)).count();
    assert_eq!(in_time, SLICES as usize, "leases of {ttl:?} ended after {ages:?}");
}

/// Returns the lease's version.
async fn acquire(lane: &mut Lane, key: Bytes, ttl: Duration) -> u64 {
    let slice = crate::placement::slice_of(&key, SLICES);
    let acquire = v1::Acquire { key, ttl_ms: ttl.as_millis() as u64, ..Default::default() };
    match lane.run(WRITE, slice, Request::Acquire(acquire)).await {
        Ok(Response::Acquire(reply)) if reply.acquired => reply.version,
        other => panic!("{other:?}"),
    }
}

/// Takes every node down, and makes its wall clock jump. The nodes restart when the test next lets time pass.
fn restart_all(cluster: &Scripted, round: u32, step_ms: i64) {
    let cluster = &cluster.run.cluster;
    for (position, node) in cluster.nodes.iter().enumerate() {
        match round % 3 {
            0 => cluster.kill(position),
            1 => cluster.power_cut(position),
            _ => cluster.stop(position),
        }
        cluster.simulation.step_wall_clock(node.host, step_ms);
    }
}

/// Returns how many entries the first node applies to its data shards during `duration`.
fn entries_during(cluster: &mut Scripted, duration: Duration) -> u64 {
    let applied = |cluster: &mut Scripted| {
        let addresses = cluster.run.cluster.addresses();
        cluster.call(async move |lane| {
            let statuses = Rc::new(RefCell::new(checks::Statuses::new()));
            checks::fetch_statuses(&lane.runtime, &addresses, &statuses).await;
            let shards = statuses.take().remove(&0).expect("the node responds").shards;
            shards.iter().filter(|shard| shard.shard != 0).map(|shard| shard.applied_index).sum::<u64>()
        })
    };
    let before = applied(cluster);
    cluster.pass(duration - SECOND / 5);
    applied(cluster) - before
}
