//! Latency isolation, in virtual time: a hot key, a hot shard, unread responses and background work must not disturb
//! other clients. `processes/load.rs` has more such tests, on real processes.

use std::time::Duration;

use krita_simulation::heat::{self, Felt, Heat};
use krita_simulation::{background, unread};

/// The factor by which p99 latency may rise during a hot load or background work.
const SLOWER_MAX: u32 = 3;

#[test]
fn what_a_client_asks_for_and_never_reads_is_given_up() {
    // So few requests that they wait until their deadline. Four scans fill the send buffer. Depending on the order,
    // which the seed decides, a get then either closes the connection or waits.
    for scans in [3, 4] {
        unread::nothing_is_left_behind(7, scans, 4, Duration::from_secs(10));
    }
    // So many requests that the node closes the connection, which ends them all at once.
    for scans in 5..=7 {
        unread::nothing_is_left_behind(7, scans, 4, Duration::from_secs(1));
    }
}

fn hardly_felt(heat: Heat) {
    let felt = heat::run(1, heat).unwrap_or_else(|wrong| panic!("{wrong}"));
    println!("{felt:?}");
    let Felt { calm_p99, p99, calls, hot_calls } = felt;
    assert_eq!((calls.1, hot_calls.1), (0, 0), "a call failed");
    assert!(hot_calls.0 > 10 * calls.0, "the hot load was too light: {hot_calls:?} against {calls:?}");
    assert!(p99 <= calm_p99 * SLOWER_MAX, "p99 was {calm_p99:?}, and {p99:?} meanwhile");
}

#[test]
fn a_hot_key_is_hardly_felt_on_other_shards() {
    hardly_felt(Heat::Key);
}

#[test]
fn a_hot_shard_is_hardly_felt_on_others() {
    hardly_felt(Heat::Shard);
}

#[test]
fn reads_hardly_feel_compaction_and_snapshots() {
    let felt = background::run(1).unwrap_or_else(|wrong| panic!("{wrong}"));
    println!("{felt:?}");
    assert!(felt.moved_bytes > 1 << 20 && felt.replicas_made > 0, "there was no background work: {felt:?}");
    assert!(felt.reads * 10 >= felt.calm_reads * 9, "too few reads completed: {felt:?}");
    assert!(
        felt.p99 <= felt.calm_p99 * SLOWER_MAX,
        "p99 was {:?}, and {:?} meanwhile",
        felt.calm_p99,
        felt.p99
    );
}
