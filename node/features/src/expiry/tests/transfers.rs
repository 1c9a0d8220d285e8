//! Keys that a replica imports from another shard.

use krita_engine::Deadline;
use krita_node_machine::command::transfer::{
    ImportBatch, KeyState, LeaseTtls, Purge, TakeOver, TransferAction, TransferId, TransferStep,
};
use krita_proto::ring::HashRange;
use krita_proto::routing::value_checksum;

use super::*;

async fn transfer(shard: &Fixture, id: u64, action: TransferAction, puts: Vec<Operation>) {
    let step = TransferStep { id: TransferId(id), shard: SHARD, slice_count: 1, action };
    assert_eq!(shard.step(puts, Step::Transfer(step)).await, Outcome::Finished);
}

/// Makes the shard release the whole ring, and import it again with these keys.
async fn import(shard: &Fixture, keys: &[(&'static str, Bytes, KeyState)], lease_ttls: LeaseTtls) {
    transfer(shard, 1, TransferAction::Reset(None), Vec::new()).await;
    let purge = Purge { round: shard.applied(), next: Bytes::new(), keys: Vec::new() };
    transfer(shard, 1, TransferAction::Purge(purge), Vec::new()).await;
    transfer(shard, 2, TransferAction::Accept(HashRange::ALL), Vec::new()).await;
    shard.step(Vec::new(), Step::CheckpointLeases { after: 0, elapsed_ms: 0 }).await;
    send(shard, 0, keys, lease_ttls).await;
}

async fn send(
    shard: &Fixture,
    sequence: u64,
    keys: &[(&'static str, Bytes, KeyState)],
    lease_ttls: LeaseTtls,
) {
    let mut batch = ImportBatch::default();
    batch.set_lease_ttls(lease_ttls);
    for (key, value, state) in keys {
        batch.put(Bytes::from(*key), value.clone(), value_checksum(key.as_bytes(), value), *state);
    }
    let (import, puts) = batch.finish(sequence, Bytes::new());
    transfer(shard, 2, import, puts).await;
}

async fn take_over(shard: &Fixture, imports: u64) {
    let take_over =
        TakeOver { imports, version: 9, log_time_ms: 0, history: Default::default(), verified: Vec::new() };
    transfer(shard, 2, TransferAction::TakeOver(take_over), Vec::new()).await;
}

#[test]
fn imported_keys_keep_their_versions_and_are_counted_only_after_the_take_over() {
    run(async |shard| {
        let state = |version| KeyState { version, deadline: Deadline::NONE };
        let keys = [("large", vec![7; 1 << 20].into(), state(9)), ("small", "1".into(), state(4))];
        import(&shard, &keys, LeaseTtls::Full).await;
        assert_eq!(shard.replica(|replica| replica.state().owned_keys_estimate()), 0);
        take_over(&shard, 1).await;
        shard.checkpoint().await;
        assert_eq!(shard.replica(|replica| replica.state().owned_keys_estimate()), 2);
        for (key, value, state) in keys {
            let reply = shard.get(key).await;
            assert!(reply.value == value && reply.version == state.version);
        }
    });
}

/// The state of a lease of 1 s whose deadline has passed in the source's log time.
fn overdue_lease(shard: &Fixture) -> [(&'static str, Bytes, KeyState); 1] {
    let deadline = Deadline { at_ms: shard.now_ms(), lease_ms: 1_000 };
    [("lock", "1".into(), KeyState { version: 9, deadline })]
}

#[test]
fn imported_lease_gets_its_full_ttl_from_the_take_over() {
    run(async |shard| {
        // The timers and the lease clock cover the log time of the imported lease, and have expired by the take-over.
        let lease = overdue_lease(&shard);
        shard.write(put_with("earlier", Expiry::Lease { ttl_ms: 100 })).await;
        import(&shard, &lease, LeaseTtls::Full).await;
        shard.pass(3_500).await;
        take_over(&shard, 1).await;
        shard.start_sweeper();
        shard.pass(950).await;
        assert!(shard.get("lock").await.found);
        shard.pass(300).await;
        assert_eq!(shard.stored().await, 0);
    });
}

#[test]
fn remaining_ttl_counts_from_the_import() {
    run(async |shard| {
        import(&shard, &overdue_lease(&shard), LeaseTtls::Remaining).await;
        shard.start_sweeper();
        shard.pass(600).await;
        take_over(&shard, 1).await;
        shard.set_clock(shard.now_ms() + HOUR_MS);
        shard.pass(350).await;
        assert_eq!(shard.get("lock").await.version, 9);
        shard.pass(250).await;
        assert!(!shard.get("lock").await.found);
    });
}

#[test]
fn renewal_during_a_transfer_replaces_the_remaining_ttl() {
    run(async |shard| {
        let lease = overdue_lease(&shard);
        import(&shard, &lease, LeaseTtls::Remaining).await;
        shard.start_sweeper();
        shard.pass(800).await;
        // A renewal keeps the version, so the second import differs only in when it is applied.
        shard.checkpoint().await;
        send(&shard, 1, &lease, LeaseTtls::Remaining).await;
        take_over(&shard, 2).await;
        shard.set_clock(shard.now_ms() + HOUR_MS);
        shard.pass(900).await;
        assert_eq!(shard.get("lock").await.version, 9);
        shard.pass(400).await;
        assert!(!shard.get("lock").await.found);
    });
}
