//! A full follower recovers: see `krita_simulation::full_disks` for what is checked.

use krita_simulation::full_disks as scripts;
use krita_tests::seeds;

#[test]
fn follower_recovers_after_deletes() {
    seeds::chosen(seeds::sample(0..5, 0).chain([12]))
        .into_iter()
        .for_each(scripts::follower_recovers_after_deletes);
}

#[test]
fn follower_keeps_its_data_while_another_node_is_down() {
    seeds::chosen(0..1).into_iter().for_each(scripts::follower_keeps_its_data_while_another_node_is_down);
}

#[test]
fn snapshot_waits_for_space() {
    seeds::chosen(seeds::sample(0..5, 1)).into_iter().for_each(scripts::snapshot_waits_for_space);
}

#[test]
fn shard_without_a_quorum_retains_little() {
    seeds::chosen(seeds::sample(0..5, 1))
        .into_iter()
        .for_each(scripts::shard_without_a_quorum_retains_little);
}
