//! The sweeper's work on keys with a TTL.

use krita_node_machine::command::{DueKey, Sweep, WriteCommand, regions_of, stores_values};

use super::*;

#[test]
fn sweeper_deletes_only_what_is_due_and_then_writes_nothing() {
    run(async |shard| {
        shard.start_sweeper();
        shard.write_all(["due", "cleared", "extended"].map(|key| put_for(key, 500)).into()).await.unwrap();
        shard
            .write_all(vec![put("cleared"), put_for("extended", 60_000), put_for("due", 600)])
            .await
            .unwrap();
        shard.pass(1_000).await;
        assert_eq!((shard.stored().await, shard.queued(Queue::Ttls).await), (2, 1));
        let applied = shard.applied();
        shard.pass(50_000).await;
        assert_eq!(shard.applied(), applied, "an idle group stays quiescent");
        shard.pass(10_000).await;
        assert_eq!((shard.stored().await, shard.queued(Queue::Ttls).await), (1, 0));
    });
}

#[test]
fn key_with_a_deadline_before_the_trimmed_queue_start_is_still_swept() {
    run(async |shard| {
        shard.start_sweeper();
        for put in [put_for("a", 100), put_with("b", Expiry::At { at_ms: 1 })] {
            shard.write(put).await;
            shard.pass(1_000).await;
            assert_eq!(shard.stored().await, 0);
        }
    });
}

#[test]
fn mass_expiry_delays_no_read_and_skips_a_locked_key() {
    run(async |shard| {
        shard.fill(10_000, Expiry::At { at_ms: shard.now_ms() + 2_000 }).await;
        shard.checkpoint().await;
        let holder = shard.prepare(1, operation("k00001", Action::Check)).await;
        shard.pass(2_000).await;
        shard.start_sweeper();
        shard.pass(100).await;
        assert!((2_000..10_000).contains(&shard.stored().await));
        let began_ms = shard.now_ms();
        assert!(!shard.get("k09999").await.found && shard.now_ms() - began_ms < 20);
        shard.pass(2_000).await;
        assert_eq!(shard.stored().await, 1, "an idle core sweeps at full speed");
        shard.commit(holder).await;
        shard.pass(1_500).await;
        assert_eq!((shard.stored().await, shard.queued(Queue::Ttls).await), (0, 0));
    });
}

#[test]
fn erasure_removes_the_item_of_a_key_only_if_that_is_gone() {
    run(async |shard| {
        let at_ms = shard.now_ms() + 60_000;
        shard
            .write_all(["gone", "live"].map(|key| put_with(key, Expiry::At { at_ms })).into())
            .await
            .unwrap();
        shard.write(put("gone")).await;
        shard.write(operation("gone", Action::Delete)).await;
        assert_eq!(shard.queued(Queue::Ttls).await, 2);
        let keys = ["gone", "live"].map(|key| DueKey { key: key.into(), remaining_ms: 0 }).into();
        let sweep = Step::Expire(Sweep { keys, orphans_ms: vec![at_ms; 2], ..Sweep::default() });
        let command = WriteCommand::of_step(9, Default::default(), Vec::new(), sweep.clone()).unwrap();
        assert_eq!(WriteCommand::decode(&command.encode()).as_ref(), Ok(&command));
        shard.step(Vec::new(), sweep).await;
        assert_eq!((shard.stored().await, shard.queued(Queue::Ttls).await), (1, 1));
    });
}

#[test]
fn snapshot_freeze_postpones_sweeps() {
    run(async |shard| {
        shard.start_sweeper();
        shard.write(put_for("a", 500)).await;
        let freezer = shard.transaction(1);
        shard.step(Vec::new(), Step::Freeze(freezer)).await;
        shard.pass(1_000).await;
        assert_eq!(shard.stored().await, 1);
        shard.commit(freezer).await;
        shard.pass(200).await;
        assert_eq!(shard.stored().await, 0);
    });
}

#[test]
fn expiry_commands_round_trip_and_need_disk_space_only_if_they_store_values() {
    let keys = vec![DueKey { key: "a".into(), remaining_ms: 0 }, DueKey { key: "b".into(), remaining_ms: 7 }];
    let sweep = Step::Expire(Sweep {
        queue: Queue::Leases,
        checked_ms: 5,
        below: "c".into(),
        keys,
        ..Sweep::default()
    });
    let encode = |command: WriteCommand| {
        assert_eq!(WriteCommand::decode(&command.encode()).as_ref(), Ok(&command));
        command.encode()
    };
    assert!(!stores_values(&encode(
        WriteCommand::of_step(9, Default::default(), Vec::new(), sweep).unwrap()
    )));
    let addition = Addition::new(1, None, None);
    let actions = [
        Action::PutExpiring("v".into(), Expiry::After { ttl_ms: 1 }),
        Action::PutExpiring("v".into(), Expiry::At { at_ms: 2 }),
        Action::PutExpiring("v".into(), Expiry::Keep),
        Action::PutExpiring("v".into(), Expiry::Lease { ttl_ms: 3 }),
        Action::Add { addition, return_value: false, ttl_ms: Some(4) },
        Action::Touch { ttl_ms: Some(5) },
        Action::Touch { ttl_ms: None },
        Action::Renew { ttl_ms: 6 },
    ];
    for action in actions {
        let write = |operations: Vec<KeyOperation>| {
            let operations = ADMITTED.convert(operations);
            encode(WriteCommand::new(9, Default::default(), operations).unwrap())
        };
        assert_eq!(stores_values(&write(vec![operation("a", action.clone())])), action.stores_value());
        let regions = regions_of(&write(vec![operation("a", action.clone()), put("b")]));
        assert_eq!(regions.len(), 1 + usize::from(action.value().is_some()), "compaction finds every value");
    }
}
