//! Latency isolation, in virtual time: a hot key, a hot shard, unread responses and background work must not disturb
//! other clients. `processes/load.rs` has more such tests, on real processes.

use std::time::Duration;

use krita_simulation::hot_load::{self, HotLoadLatency, HotSpot};
use krita_simulation::{background, unread};

/// The factor by which p99 latency may rise during a hot load or background work.
const SLOWER_MAX: u32 = 3;

#[test]
fn requests_with_unread_responses_are_dropped() {
    // With so few requests, each is dropped only at its deadline. Four scans fill the send buffer. A get then either
    // makes the node close the connection or waits, depending on the order that the seed decides.
    for scans in [3, 4] {
        unread::requests_are_dropped(7, scans, 4, Duration::from_secs(10));
    }
    // With this many requests, the node closes the connection, which ends them all at once.
    for scans in 5..=7 {
        unread::requests_are_dropped(7, scans, 4, Duration::from_secs(1));
    }
}

fn assert_isolated(hot_spot: HotSpot) {
    let latency = hot_load::run(1, hot_spot).unwrap_or_else(|error| panic!("{error}"));
    println!("{latency:?}");
    let HotLoadLatency { calm_p99, p99, calls, hot_calls } = latency;
    assert_eq!((calls.1, hot_calls.1), (0, 0), "a call failed");
    assert!(hot_calls.0 > 10 * calls.0, "the hot load was too light: {hot_calls:?} against {calls:?}");
    assert!(p99 <= calm_p99 * SLOWER_MAX, "p99 was {calm_p99:?}, and {p99:?} meanwhile");
}

#[test]
fn hot_key_barely_slows_other_shards() {
    assert_isolated(HotSpot::Key);
}

#[test]
#[ignore = "long suite"]
fn hot_shard_barely_slows_other_shards() {
    assert_isolated(HotSpot::Shard);
}

#[test]
#[ignore = "long suite"]
fn compaction_and_snapshots_barely_slow_reads() {
    let latency = background::run(1).unwrap_or_else(|error| panic!("{error}"));
    println!("{latency:?}");
    assert!(
        latency.moved_bytes > 1 << 20 && latency.replicas_made > 0,
        "there was no background work: {latency:?}"
    );
    assert!(latency.reads * 10 >= latency.calm_reads * 9, "too few reads completed: {latency:?}");
    assert!(
        latency.p99 <= latency.calm_p99 * SLOWER_MAX,
        "p99 was {:?}, and {:?} meanwhile",
        latency.calm_p99,
        latency.p99
    );
}
