//! Tests the claims of a partition whose steps a full disk delays.

use krita_engine::Headroom;
use krita_node_replica::peers::free_space::FreeSpace;

use super::*;

fn set_headroom(test: &Test, headroom: Headroom) {
    test.shard.context.peers.set_own_space(FreeSpace { headroom, free_bytes: 1 << 30 });
}

#[test]
fn timeout_on_a_full_disk_costs_no_attempt() {
    run(async |test| {
        test.send([job("a", "")]).await.unwrap();
        assert_eq!(test.receive(1, 0).await[0].attempts, 1);
        set_headroom(&test, Headroom::Full);
        test.shard.pass(11_000).await;
        set_headroom(&test, Headroom::Ample);
        assert_eq!(test.receive(1, 2_000).await[0].attempts, 1);
        test.shard.pass(11_000).await;
        assert_eq!(test.receive(1, 2_000).await[0].attempts, 2);
    });
}

#[test]
fn ack_holds_after_a_client_has_deleted_its_result() {
    run(async |test| {
        test.send([job("a", "g"), job("b", "g")]).await.unwrap();
        let jobs = test.receive(1, 0).await;
        // This delays only the leader's step, because the fake router admits everything.
        set_headroom(&test, Headroom::Full);
        test.commit(vec![ack(&jobs[0])]).await.unwrap();
        let is_result = |key: &Bytes| parse(key).is_some_and(|key| key.area == Area::Result);
        let result = test.stored_keys().await.into_iter().find(is_result).unwrap();
        test.shard.write_all(vec![operation(result, Action::Delete)]).await.unwrap();
        set_headroom(&test, Headroom::Ample);
        assert_eq!(test.drain().await, ["b"]);
    });
}
