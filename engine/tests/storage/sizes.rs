//! A shard's estimated size counts each key once, however many layers hold it.

use std::time::Duration;

use crate::common::*;
use crate::deletes::{Shard, roomy};

/// The length of `deletes::key` with a prefix of one letter.
const KEY_BYTES: u64 = 10;

#[track_caller]
fn assert_size(shard: &Shard, live: u64) {
    let bytes = shard.store.data_bytes(SHARD);
    assert!(bytes.abs_diff(live) <= live / 20, "{bytes} bytes are reported, and {live} are live");
}

/// Takes a checkpoint, and opens the store again.
fn restart(shard: Shard) -> Shard {
    shard.checkpoint();
    let Shard { world, store } = shard;
    drop(store);
    world.simulation.crash(world.host);
    let (store, _) = open_with(&world, roomy()).unwrap();
    Shard { world, store }
}

#[test]
fn shard_size_estimate_tracks_puts_and_deletes() {
    for value_bytes in [300, 3_000] {
        let (shard, item_bytes) = (Shard::new(roomy()), KEY_BYTES + value_bytes as u64);
        shard.put("k", 0..1_000, value_bytes);
        assert_size(&shard, 1_000 * item_bytes);
        shard.checkpoint();
        assert_size(&shard, 1_000 * item_bytes);
        shard.delete("k", 0..500);
        assert_size(&shard, 500 * item_bytes);
        shard.delete("k", 500..1_000);
        assert_size(&shard, 0);
    }
}

#[test]
fn size_estimate_counts_an_overwritten_key_once() {
    for value_bytes in [20, 300, 3_000] {
        let (shard, live) =
            (Shard::with_keys(roomy(), 2_000, value_bytes), 2_000 * (KEY_BYTES + value_bytes as u64));
        shard.put("k", 0..400, value_bytes);
        assert_size(&shard, live);
        shard.checkpoint();
        shard.put("k", 0..2_000, value_bytes);
        assert_size(&shard, live);
        shard.checkpoint();
        shard.settle();
        assert_size(&shard, live);
    }
}

#[test]
fn size_estimate_counts_a_large_value_once_even_after_a_restart() {
    let shard = Shard::with_keys(roomy(), 5_000, 100);
    let live = 5_000 * (KEY_BYTES + 100) + 900_000;
    for _ in 0..3 {
        shard.put("m", 0..1, 900_000);
        assert_size(&shard, live);
        shard.checkpoint();
    }
    let shard = restart(shard);
    assert!(shard.store.statistics().runs > 2, "the value is in several runs");
    assert!(shard.store.data_bytes(SHARD) <= live, "without samples, the estimate errs low");
    shard.run(async |store| store.sample_runs().await);
    assert_size(&shard, live);
    shard.delete("m", 0..1);
    assert_size(&shard, live - 900_000);
}

#[test]
fn upper_size_estimate_includes_all_runs_after_a_restart() {
    let shard = Shard::new(roomy());
    for prefix in ["k", "l", "m"] {
        shard.put(prefix, 0..100, 3_000);
        shard.checkpoint();
    }
    let shard = restart(shard);
    assert!(shard.store.data_bytes_high(SHARD) >= 300 * 3_000);
    shard.run(async |store| store.sample_runs().await);
    assert_eq!(shard.store.data_bytes_high(SHARD), shard.store.data_bytes(SHARD));
}

#[test]
fn size_estimate_counts_a_relocated_value_once() {
    let shard = Shard::with_keys(roomy(), 1, 900_000);
    for _ in 0..400 {
        shard.put("m", 0..1, 100_000);
        shard.wait(Duration::from_millis(100));
    }
    assert!(shard.settle().relocated_values > 0);
    assert_size(&shard, 1_000_000);
}

#[test]
fn size_estimate_excludes_old_versions_retained_for_a_view() {
    let shard = Shard::new(roomy());
    shard.put("k", 0..100, 3_000);
    let _view = shard.store.pinned(SHARD).unwrap();
    shard.put("k", 0..100, 3_000);
    assert_size(&shard, 100 * (KEY_BYTES + 3_000));
}
