//! Tests the checkpoints that a node writes during a clean shutdown.

use krita_simulation::shutdown::{ENTRIES, Situation, replay_after};

#[test]
fn a_clean_shutdown_leaves_almost_nothing_to_replay() {
    // The bound is not zero, because a leadership transfer adds an entry.
    assert!(replay_after(Situation::Healthy) <= 2);
}

#[test]
fn shutdown_retains_the_log_entries_that_an_offline_replica_needs() {
    assert!(replay_after(Situation::PeerDown) >= ENTRIES);
}

#[test]
fn a_hung_disk_does_not_prevent_a_shutdown() {
    // This panics unless the node stops in time and its log opens. The hung checkpoint may still reach the disk later,
    // so the number of entries to replay is not checked.
    replay_after(Situation::DiskHangs);
}
