//! Tests of how steps travel, which the scripts cannot show: they list entries, and not messages.

use std::rc::Rc;
use std::time::Duration;

use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::{Decision, KeyRange, TransactionId};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::join_all;
use krita_runtime::sim::{Simulation, SimulationOptions};

use super::fake_cluster::FakeCluster;
use super::{Client, operation};
use crate::transaction::finisher::Finisher;
use crate::transaction::host::{Environment as _, LocalShards as _};
use crate::transaction::outbox::Outbox;
use crate::transaction::wire::{STEP_TIMEOUT, send, send_step, step_message};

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

/// Commits a transaction that puts its number on shard 1, its coordinator, and on the participant.
async fn commit(cluster: &Rc<FakeCluster>, number: u64) {
    let put =
        |key: &str, shard| operation(&Client::default(), &format!("put:{key}{number}@{shard}={number}"));
    let request = v1::Transact { shard: 1, operations: vec![put("a", 1), put("k", 2)], ..Default::default() };
    send(&cluster.host(0), request, Tenant::default()).await.unwrap();
}

/// The values on the participant after a pause, by which it must have finished all transactions.
async fn finished_values(cluster: &Rc<FakeCluster>, pause_ms: u64) -> String {
    cluster.runtime.sleep(Duration::from_millis(pause_ms)).await;
    assert_eq!(cluster.host(2).transactions(PARTICIPANT, |known| known.prepared().count()), Some(0));
    let items = cluster.items(2, &KeyRange { start: "k".into(), end: "l".into() });
    items.iter().map(|item| item.value.escape_ascii().to_string()).collect()
}

fn decisions(cluster: &Rc<FakeCluster>) -> usize {
    cluster.host(1).transactions(ShardNumber(1), |known| known.decided().count()).unwrap()
}

#[test]
fn steps_of_a_round_share_a_batch_and_each_gets_its_response() {
    run(async |cluster| {
        let id = |number| TransactionId {
            number,
            deadline_ms: cluster.host(1).clock_ms() + 5_000,
            ..Default::default()
        };
        let prepares =
            ["put:k1@2=1", "add:k2@2=-1", "put:k3@2=3"].into_iter().zip(1..).map(|(word, number)| {
                let part = v1::TransactionPart {
                    operations: vec![operation(&Client::default(), word)],
                    ..Default::default()
                };
                let step = step_message(
                    PARTICIPANT,
                    &id(number),
                    v1::transaction_step::Step::Prepare(part),
                    STEP_TIMEOUT,
                );
                cluster.service(1).outbox.call(step)
            });
        let votes = join_all(prepares).await;
        assert_eq!(votes.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false, true]);
        assert_eq!((cluster.shard(2).batches.get(), cluster.shard(2).requests.get()), (1, 0));
    });
}

#[test]
fn coordinator_forgets_its_decisions_without_a_request() {
    run(async |cluster| {
        join_all((1..=3).map(|number| commit(&cluster, number))).await;
        assert_eq!(finished_values(&cluster, 50).await, "123");
        assert_eq!((decisions(&cluster), cluster.shard(2).requests.get()), (0, 0));
    });
}

#[test]
fn step_is_sent_again_if_its_batch_or_its_response_is_lost() {
    for shard in [1, 2] {
        run(async move |cluster| {
            cluster.shard(shard).loses_batches.set(true);
            commit(&cluster, 1).await;
            assert_eq!(finished_values(&cluster, 1_100).await, "1");
            assert_eq!((decisions(&cluster), cluster.shard(2).requests.get()), (0, 2));
        });
    }
}

#[test]
fn misdirected_step_is_sent_again_and_the_next_follows_the_hint() {
    run(async |cluster| {
        cluster.shard(2).seems_led_by.set(Some(3));
        let began = cluster.runtime.now();
        commit(&cluster, 1).await;
        assert!(cluster.runtime.now().since(began) < Duration::from_millis(10));
        assert_eq!(finished_values(&cluster, 50).await, "1");
        assert_eq!((cluster.shard(3).batches.get(), cluster.shard(2).requests.get()), (1, 1));
    });
}

#[test]
fn coordinator_keeps_a_decision_that_a_participant_has_not_acknowledged() {
    run(async |cluster| {
        cluster.shard(1).is_stalled.set(true);
        let cut = async {
            cluster.runtime.sleep(Duration::from_millis(20)).await;
            cluster.shard(2).is_cut_off.set(true);
            cluster.shard(1).is_stalled.set(false);
        };
        futures_util::future::join(commit(&cluster, 1), cut).await;
        cluster.runtime.sleep(Duration::from_secs(3)).await;
        assert_eq!(decisions(&cluster), 1);
        cluster.shard(2).is_cut_off.set(false);
        assert_eq!(finished_values(&cluster, 100).await, "1");
    });
}

#[test]
fn leader_that_is_behind_acknowledges_no_commit_of_a_batch_without_its_prepare() {
    run(async |cluster| {
        cluster.shard(2).is_behind.set(true);
        let commit = v1::transaction_step::Step::Commit(true);
        let step = step_message(PARTICIPANT, &TransactionId::default(), commit, STEP_TIMEOUT);
        assert!(cluster.service(1).outbox.call(step).await.is_err());
    });
}

#[test]
fn leader_that_is_behind_finishes_only_what_it_has_prepared() {
    run(async |cluster| {
        let known = prepare(&cluster, 1).await;
        let unknown = TransactionId { number: 2, ..known };
        cluster.shard(2).is_behind.set(true);
        let finisher = Finisher::new(cluster.host(2), Rc::new(Outbox::new(cluster.host(2))));
        let deadline = cluster.runtime.now() + STEP_TIMEOUT;
        assert!(finisher.finish(PARTICIPANT, unknown, COMMIT, deadline).await.is_err());
        assert!(finisher.finish(PARTICIPANT, known, COMMIT, deadline).await.is_ok());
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
