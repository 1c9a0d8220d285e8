//! Keys that a replica imports from another shard.

use krita_engine::Deadline;
use krita_proto::ring::HashRange;
use krita_proto::routing::value_checksum;

use super::*;
use crate::machine::command::transfer::{
    ImportBatch, KeyState, Purge, TakeOver, TransferAction, TransferId, TransferStep,
};

async fn transfer(shard: &Fixture, id: u64, action: TransferAction, puts: Vec<Operation>) {
    let step = TransferStep { id: TransferId(id), shard: SHARD, slice_count: 1, action };
    assert_eq!(shard.step(puts, Step::Transfer(step)).await, Outcome::Finished);
}

/// Makes the shard release the whole ring, and import it again with these keys.
async fn import(shard: &Fixture, keys: &[(&'static str, Bytes, KeyState)]) {
    transfer(shard, 1, TransferAction::Reset(None), Vec::new()).await;
    let purge = Purge { round: shard.applied(), next: Bytes::new(), keys: Vec::new() };
    transfer(shard, 1, TransferAction::Purge(purge), Vec::new()).await;
    transfer(shard, 2, TransferAction::Accept(HashRange::ALL), Vec::new()).await;
    let mut batch = ImportBatch::default();
    for (key, value, state) in keys {
        batch.put(Bytes::from(*key), value.clone(), value_checksum(key.as_bytes(), value), *state);
    }
    let (import, puts) = batch.finish(0, Bytes::new());
    transfer(shard, 2, import, puts).await;
}

async fn take_over(shard: &Fixture) {
    let take_over = TakeOver { imports: 1, version: 9, log_time_ms: 0, history: Default::default() };
    transfer(shard, 2, TransferAction::TakeOver(take_over), Vec::new()).await;
}

#[test]
fn imported_keys_keep_their_versions_and_count_once_they_are_owned() {
    run(async |shard| {
        let state = |version| KeyState { version, deadline: Deadline::NONE };
        let keys = [("large", vec![7; 1 << 20].into(), state(9)), ("small", "1".into(), state(4))];
        import(&shard, &keys).await;
        assert_eq!(shard.replica(|replica| replica.owned_keys_estimate()), 0);
        take_over(&shard).await;
        shard.checkpoint().await;
        assert_eq!(shard.replica(|replica| replica.owned_keys_estimate()), 2);
        for (key, value, state) in keys {
            let reply = shard.get(key).await;
            assert!(reply.value == value && reply.version == state.version);
        }
    });
}

#[test]
fn imported_lease_gets_its_full_ttl_from_the_take_over() {
    run(async |shard| {
        shard.start_sweeper();
        // The timers cover the log time of the imported lease, and have run out by the take-over.
        let deadline = Deadline { at_ms: shard.now_ms(), lease_ms: 1_000 };
        shard.write(put_with("earlier", Expiry::Lease { ttl_ms: 100 })).await;
        shard.pass(500).await;
        import(&shard, &[("lock", "1".into(), KeyState { version: 9, deadline })]).await;
        shard.pass(3_500).await;
        take_over(&shard).await;
        shard.pass(950).await;
        assert_eq!(shard.stored().await, 1);
        shard.pass(300).await;
        assert_eq!(shard.stored().await, 0);
    });
}
