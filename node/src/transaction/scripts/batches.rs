//! Tests of batched decisions, which the scripts cannot show: they list entries, and not requests.

use std::rc::Rc;
use std::time::Duration;

use krita_node_machine::command::step::{Decision, KeyRange, TransactionId};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::sim::{Simulation, SimulationOptions};

use super::fake_cluster::FakeCluster;
use super::{Client, operation};
use crate::transaction::finisher::Finisher;
use crate::transaction::host::{Host as _, HostExt as _};
use crate::transaction::wire::{STEP_TIMEOUT, send_step, step_message};

const PARTICIPANT: ShardNumber = ShardNumber(2);
const COMMIT: Decision = Decision::Commit { version: 0 };

pub(super) fn run(test: impl AsyncFnOnce(Rc<FakeCluster>) + 'static) {
    let simulation = Simulation::new(1, SimulationOptions::default());
    let host = simulation.add_host("cluster");
    simulation.block_on(host, |runtime| async move {
        test(FakeCluster::start(runtime, Box::new(|_, _, _| {}))).await;
    });
}

/// Prepares a transaction that puts its own number.
async fn prepare(cluster: &Rc<FakeCluster>, number: u64) -> TransactionId {
    let host = cluster.host(1);
    let deadline_ms = host.clock_ms() + 5_000;
    let id = TransactionId { deadline_ms, number, coordinator: ShardNumber(1), ..TransactionId::default() };
    let operations = vec![operation(&Client::default(), &format!("put:k{number}@2={number}"))];
    let step = v1::transaction_step::Step::Prepare(v1::TransactionPart { operations, ..Default::default() });
    let vote = send_step(&host, step_message(PARTICIPANT, &id, step, STEP_TIMEOUT)).await.unwrap();
    assert_eq!(vote.state(), v1::TransactionState::Prepared);
    id
}

/// Commits two transactions and aborts one, all at once. Returns the number of requests that this took.
async fn finish_three(cluster: &Rc<FakeCluster>) -> usize {
    let ids = [prepare(cluster, 1).await, prepare(cluster, 2).await, prepare(cluster, 3).await];
    cluster.shard(2).steps.set(0);
    let finisher = Rc::new(Finisher::new(cluster.host(1), Rc::default()));
    for (id, decision) in ids.into_iter().zip([COMMIT, Decision::Abort, COMMIT]) {
        finisher.broadcast(id, vec![PARTICIPANT], decision);
    }
    cluster.runtime.sleep(Duration::from_millis(50)).await;
    assert_eq!(cluster.host(2).transactions(PARTICIPANT, |known| known.prepared().count()), Some(0));
    let items = cluster.items(2, &KeyRange { start: "k".into(), end: "l".into() });
    assert_eq!(items.iter().map(|item| &item.value[..]).collect::<Vec<_>>(), [b"1", b"3"]);
    cluster.shard(2).steps.get()
}

#[test]
fn decisions_for_one_shard_share_a_request() {
    run(async |cluster| assert_eq!(finish_three(&cluster).await, 1));
}

#[test]
fn earlier_release_receives_each_decision_of_a_batch_again() {
    run(async |cluster| {
        cluster.shard(2).is_earlier_release.set(true);
        assert_eq!(finish_three(&cluster).await, 1 + 3);
    });
}

#[test]
fn leader_that_is_behind_finishes_only_what_it_has_prepared() {
    run(async |cluster| {
        let known = prepare(&cluster, 1).await;
        let unknown = TransactionId { number: 2, ..known };
        cluster.shard(2).is_behind.set(true);
        let finisher = Finisher::new(cluster.host(2), Rc::default());
        let deadline = cluster.runtime.now() + STEP_TIMEOUT;
        assert!(finisher.finish(PARTICIPANT, &[(known, COMMIT), (unknown, COMMIT)], deadline).await.is_err());
        assert!(finisher.finish(PARTICIPANT, &[(known, COMMIT)], deadline).await.is_ok());
    });
}

#[test]
fn transaction_that_no_coordinator_works_on_is_aborted_after_a_second() {
    run(async |cluster| {
        let orphan = prepare(&cluster, 1).await;
        cluster.runtime.sleep(Duration::from_millis(1_100)).await;
        assert_eq!(
            cluster.host(2).transactions(PARTICIPANT, |known| known.is_prepared(&orphan)),
            Some(false)
        );
    });
}
