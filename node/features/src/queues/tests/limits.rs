//! Tests the claims of a partition whose steps a full disk delays.

use krita_engine::Headroom;
use krita_node_request::validated::{Condition, KeyOperation};
use krita_node_shard::peers::free_space::FreeSpace;
use krita_node_shard::write_rules::Origin;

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
fn participant_admits_the_extension_of_a_leased_job_on_a_full_disk() {
    run(async |test| {
        test.send([job("a", "")]).await.unwrap();
        let transaction = decode(vec![super::plain::extend(&test.receive(1, 0).await[0], 1_000)]);
        // A prepare has only the conditions that a client can send.
        let as_prepared = |(_, operation): (usize, KeyOperation)| match operation.condition {
            Some(Condition::Unchanged(version)) => {
                KeyOperation { condition: Some(Condition::Version(version)), ..operation }
            }
            _ => operation,
        };
        let mut operations: Vec<_> = transaction.operations.into_iter().map(as_prepared).collect();
        set_headroom(&test, Headroom::Full);
        let write_rules =
            WriteRules::new(&test.shard.context.handles(), test.shard.replication.disk_space.clone());
        let check = |operations: &[KeyOperation]| {
            let checked =
                test.shard.replica(|it| write_rules.check(it, Origin::Participant, operations.iter()));
            checked.map_err(|failure| failure.code)
        };
        assert_eq!(check(&operations), Ok(()));
        operations[0].key = "other".into();
        assert_eq!(check(&operations), Err(ErrorCode::ResourceExhausted));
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
