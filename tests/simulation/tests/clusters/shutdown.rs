//! The checkpoints of a clean shutdown.

use krita_simulation::shutdown::{ENTRIES, Situation, replay_after};

#[test]
fn a_clean_shutdown_leaves_almost_nothing_to_replay() {
    // A leadership transfer adds an entry.
    assert!(replay_after(Situation::Healthy) <= 2);
}

#[test]
fn a_shutdown_keeps_the_log_for_a_replica_that_is_down() {
    assert!(replay_after(Situation::PeerDown) >= ENTRIES);
}

#[test]
fn a_hung_disk_does_not_prevent_a_shutdown() {
    // This panics unless the node stops in time and its log opens. The hung checkpoint may still reach the disk later,
    // so the number of entries to replay is not checked.
    replay_after(Situation::DiskHangs);
}
