//! Deadlines in slots: touches and renewals, their races with compaction and repair, and mass expiry.

use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Change, CorruptionReport, Deadline, Index, KeyState, Options, StateNow, Store};

use crate::common::contents::*;
use crate::common::*;
use crate::deletes::{Shard, key, roomy};

const LEASE: Deadline = Deadline { at_ms: 1_800_000_000_000, lease_ms: 5_000 };

/// Options without a block cache, so that only prefetching brings a slot into memory.
fn uncached() -> Options {
    Options { block_cache_bytes: 0, value_cache_bytes: 0, ..roomy() }
}

async fn touch(store: &Store, key: Bytes) {
    store.prefetch_slots(SHARD, vec![key.clone()]).await.unwrap();
    apply_changes(store, vec![Change::Touch { key, deadline: LEASE }]).await;
}

#[test]
fn touch_changes_the_key_version_but_renewal_does_not() {
    for value_bytes in [10, 1_000] {
        let shard = Shard::with_keys(uncached(), 2, value_bytes);
        assert_eq!(shard.world.format_version(), 4);
        shard.run(async |store| {
            store.prefetch_slots(SHARD, vec![key("k", 0), key("k", 1)]).await.unwrap();
            let touch = Change::Touch { key: key("k", 0), deadline: LEASE };
            apply_changes(&store, vec![touch, Change::Renew { key: key("k", 1), deadline: LEASE }]).await;
            checkpoint(&store).await;
        });
        assert_eq!(shard.world.format_version(), 5);
        shard.run(async move |store| {
            store.prefetch(SHARD, vec![key("k", 0), key("k", 1)]).await.unwrap();
            let known =
                |version| StateNow::Known(Some(KeyState { version: Index(version), deadline: LEASE }));
            assert_eq!([0, 1].map(|number| store.state_now(SHARD, &key("k", number))), [known(2), known(1)]);
            assert!(content(&store, SHARD).await.values().all(|(_, value)| *value == vec![7; value_bytes]));
        });
    }
}

#[test]
fn prefetched_slots_stay_in_memory_until_the_next_prefetch() {
    Shard::with_keys(uncached(), 5_000, 8).run(async |store| {
        let keys: Vec<Bytes> = (0..5_000).map(|number| key("k", number)).collect();
        store.prefetch_slots(SHARD, keys.clone()).await.unwrap();
        assert!(keys.iter().all(|key| store.slot_now(SHARD, key).is_some()));
        store.prefetch_slots(SHARD, Vec::new()).await.unwrap();
        assert_eq!(store.slot_now(SHARD, &keys[0]), None);
    });
}

#[test]
fn prefetched_slot_is_updated_when_compaction_moves_its_value() {
    let shard = Shard::with_keys(uncached(), 30, 400_000);
    shard.run(async |store| store.prefetch_slots(SHARD, vec![key("k", 0)]).await.unwrap());
    let before = shard.store.slot_now(SHARD, &key("k", 0)).unwrap();
    shard.delete("k", 1..30);
    shard.compact().unwrap();
    assert_ne!(shard.store.slot_now(SHARD, &key("k", 0)).unwrap().content, before.content);
    shard.run(async |store| {
        apply_changes(&store, vec![Change::Renew { key: key("k", 0), deadline: LEASE }]).await;
        assert_eq!(content(&store, SHARD).await[&key("k", 0)].1.len(), 400_000);
    });
}

/// A touch and a checkpoint can happen between compaction's lookup of a key and its update of the slot.
#[test]
fn compaction_moves_a_value_whose_deadline_changes_concurrently() {
    let shard = Shard::with_keys(uncached(), 120, 100_000);
    shard.delete("k", (0..120).filter(|number| number % 4 != 0));
    shard.checkpoint();
    let store = shard.store.clone();
    shard.world.simulation.spawn_on(shard.world.host, |_| async move {
        store.merge_all_runs(SHARD).await.unwrap();
        store.compact_log().await.unwrap();
    });
    let keys: Vec<Bytes> = (0..120).step_by(4).map(|number| key("k", number)).collect();
    shard.run(async move |store| {
        loop {
            let deadline = Deadline { at_ms: store.applied(SHARD).unwrap().0, lease_ms: 0 };
            store.prefetch_slots(SHARD, keys.clone()).await.unwrap();
            let touches = keys.iter().map(|key| Change::Touch { key: key.clone(), deadline });
            apply_changes(&store, touches.collect()).await;
            checkpoint(&store).await;
            let expected = KeyState { version: store.applied(SHARD).unwrap(), deadline };
            let slots = store.scan(SHARD, b"", None, usize::MAX).await.unwrap();
            assert!(slots.iter().all(|(_, slot)| slot.state() == expected));
            if store.statistics().segments_compacted >= 2 {
                break;
            }
        }
    });
    shard.settle();
    assert_eq!(shard.keys().len(), 30);
}

#[test]
fn repair_preserves_a_deadline_set_after_the_corruption_was_found() {
    let shard = Shard::with_keys(uncached(), 1, 9_000);
    let disk = shard.world.simulation.disk(shard.world.host);
    shard.run(async move |store| {
        let key = key("k", 0);
        let slot = store.get(SHARD, &key).await.unwrap().unwrap();
        disk.flip_bit(crate::images::SEGMENT, u64::from(slot.extents()[0].offset) + 5_000, 1);
        touch(&store, key.clone()).await;
        checkpoint(&store).await;
        assert!(store.value(SHARD, &key, &slot).await.is_err());
        let reports = store.take_corruption_reports();
        assert!(matches!(&reports[..], [CorruptionReport::Value { slot, .. }] if slot.version == Index(2)));
        assert!(store.repair_value(SHARD, &key, &slot, vec![7; 9_000].into()).await.unwrap());
        let state = Contents::read(&store, SHARD).await.state(&key);
        assert_eq!(state, Some(KeyState { version: Index(2), deadline: LEASE }));
    });
}

/// Applies the changes that an expiry sweeper makes: it deletes the keys in queue order, and trims the queue.
#[test]
fn mass_expiry_frees_disk_space_within_five_minutes() {
    let keys: u64 = if std::env::var("KRITA_LONG").is_ok() { 1_000_000 } else { 10_000 };
    let (space, batches) = (SPACES[0], move || (0..keys).step_by(1_000).map(|first| first..first + 1_000));
    let shard = Shard::new(roomy());
    for numbers in batches() {
        shard.put("k", numbers.clone(), 100);
        let insert = move |number| Change::Insert { space, key: key("k", number), value: Bytes::new() };
        shard.run(async move |store| apply_changes(&store, numbers.map(insert).collect()).await);
        shard.wait(Duration::ZERO);
    }
    shard.checkpoint();
    for numbers in batches() {
        let trim = Change::Trim { space, below: key("k", numbers.end) };
        let changes = numbers.map(|number| Change::Delete { key: key("k", number) }).chain([trim]);
        shard.run(async move |store| apply_changes(&store, changes.collect()).await);
        shard.wait(Duration::from_millis(50));
    }
    shard.settle();
    let after = shard.settle();
    assert_eq!((after.run_bytes, after.memtable_bytes), (0, 0));
    assert!(after.segments <= 5 && shard.world.files("run-").is_empty(), "{after:?}");
}
