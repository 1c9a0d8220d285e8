//! The proofs of gets and scans beside expiring keys, locks and changes of ownership.

use futures_util::future::join;
use krita_node_machine::command::transfer::{TransferAction, TransferId, TransferStep};
use krita_node_shard::handles::Prover;
use krita_node_shard::replica::pages::page_for_proof;
use krita_node_shard::replica::proofs::Scope;
use krita_node_shard::replica::reads::results_of;
use krita_node_shard::replica::source::{ReadSource, ShardView};
use krita_proto::marks::ALWAYS_CHANGED;
use krita_proto::ring::HashRange;

use super::*;

fn prover<'a>(shard: &'a Fixture, scope: Scope<'a>) -> Prover<'a> {
    let context = &shard.context;
    let deadline = context.runtime.now() + TIMEOUT;
    Prover {
        runtime: &context.runtime,
        replicas: &context.replicas,
        meta: &context.meta,
        shard: SHARD,
        scope,
        deadline,
    }
}

async fn proof_of_get(shard: &Fixture, key: &'static str) -> v1::ReadProof {
    try_proof_of_get(shard, key).await.unwrap()
}

async fn try_proof_of_get(shard: &Fixture, key: &'static str) -> Result<v1::ReadProof, Failure> {
    let gets = [operation(key, Action::Get)];
    let (responder, _pending) = shard.responder();
    let read = async |source: &Rc<ReadSource>, view: &ShardView| {
        results_of(source, &view.time, &gets, &responder).await
    };
    let (_, proof) = prover(shard, Scope::Gets(&gets)).run(read).await?;
    Ok(proof)
}

async fn proof_of_scan(shard: &Fixture, items_max: u32) -> v1::ReadProof {
    let Ok(ShardOperation::Scan(scan)) =
        decode(&v1::Scan { shard: SHARD.0, items_max, ..Default::default() })
    else {
        panic!("a valid scan")
    };
    let range = scan.range();
    let (responder, _pending) = shard.responder();
    let read = async |source: &Rc<ReadSource>, view: &ShardView| {
        page_for_proof(source, &scan, view, &responder).await
    };
    let (_, proof) = prover(shard, Scope::Range(&range)).run(read).await.unwrap();
    proof
}

#[test]
fn check_of_a_version_reads_no_value() {
    run(async |shard| {
        let version = shard.write(operation("a", Action::Put(vec![7; 100_000].into()))).await.version;
        for (condition, bytes) in [(None, 100_000), (Some(Condition::Present), 0)] {
            let gets = ["a", "absent"]
                .map(|key| KeyOperation { condition: condition.clone(), ..operation(key, Action::Get) });
            let (responder, _pending) = shard.responder();
            let read = async |source: &Rc<ReadSource>, view: &ShardView| {
                results_of(source, &view.time, &gets, &responder).await
            };
            let (results, _) = prover(&shard, Scope::Gets(&gets)).run(read).await.unwrap();
            let found = Vec::from_iter(results.iter().map(|it| (it.existed, it.version, it.value.len())));
            assert_eq!(found, [(true, version, bytes), (false, 0, 0)]);
        }
    });
}

#[test]
fn proof_names_the_last_change_of_what_was_read() {
    run(async |shard| {
        shard.write(put("a")).await;
        let first = proof_of_get(&shard, "a").await;
        assert_eq!((first.changed_at, first.applied_index), (shard.applied(), shard.applied()));
        shard.write(put("b")).await;
        assert_eq!(
            proof_of_get(&shard, "a").await,
            v1::ReadProof { applied_index: shard.applied(), ..first }
        );

        let action = TransferAction::Reset(Some(HashRange::ALL));
        let step = TransferStep { id: TransferId(1), shard: SHARD, slice_count: 2, action };
        shard.step(Vec::new(), Step::Transfer(step)).await;
        assert_eq!(proof_of_get(&shard, "a").await.changed_at, shard.applied(), "the ownership has changed");
    });
}

#[test]
fn late_finish_of_an_old_version_is_newer_than_the_mark() {
    run(async |shard| {
        let transaction = shard.prepare(1, put("b")).await;
        let old_version = shard.write(put("a")).await.version;
        shard.write(put("a")).await;
        let mark = proof_of_get(&shard, "a").await.applied_index;
        shard.commit_at(transaction, old_version).await;
        assert!(proof_of_get(&shard, "b").await.changed_at > mark);
    });
}

#[test]
fn leader_that_is_deposed_while_it_waits_issues_no_mark() {
    run(async |shard| {
        shard.prepare(1, put("a")).await;
        let depose = async {
            shard.pass(10).await;
            // The replica cannot store a vote, so it does not lead again.
            shard.log.set(Log::Stalled);
            let now = raft_time(shard.context.runtime.now());
            shard.replica(|replica| replica.raft_mut().step_down(now));
        };
        let (proof, ()) = join(try_proof_of_get(&shard, "a"), depose).await;
        assert_eq!(proof.unwrap_err().code, ErrorCode::Unavailable);
    });
}

#[test]
fn expired_key_that_is_still_stored_is_always_changed() {
    run(async |shard| {
        shard.write(put_for("a", 100)).await;
        assert_ne!(proof_of_get(&shard, "a").await.changed_at, ALWAYS_CHANGED);
        shard.pass(200).await;
        assert_eq!(proof_of_get(&shard, "a").await.changed_at, ALWAYS_CHANGED);
        assert_eq!(proof_of_scan(&shard, 9).await.changed_at, ALWAYS_CHANGED);
    });
}

#[test]
fn prepared_write_unsettles_only_the_reads_that_reach_its_key() {
    run(async |shard| {
        shard.write_all(vec![put("a"), put("c")]).await.unwrap();
        shard.prepare(1, put("b")).await;
        assert!(!proof_of_get(&shard, "a").await.unsettled && !proof_of_scan(&shard, 1).await.unsettled);
        assert!(proof_of_get(&shard, "b").await.unsettled && proof_of_scan(&shard, 2).await.unsettled);
    });
}

#[test]
fn read_of_a_hot_counter_is_unsettled_without_a_wait() {
    run(async |shard| {
        shard.reserve_increment(1, "a").await;
        shard.reserve_increment(2, "a").await;
        let began = shard.context.runtime.now();
        assert!(proof_of_scan(&shard, 9).await.unsettled);
        assert_eq!(shard.context.runtime.now(), began);
    });
}
