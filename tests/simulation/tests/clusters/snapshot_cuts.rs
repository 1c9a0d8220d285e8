//! Snapshots next to writers and unavailable shards: see `krita_simulation::snapshot_cuts`.

use krita_simulation::snapshot_cuts;
use krita_tests::seeds;

#[test]
fn snapshot_has_a_prefix_of_consecutive_puts() {
    seeds::chosen(1..2).into_iter().for_each(snapshot_cuts::snapshot_has_a_prefix_of_consecutive_puts);
}

#[test]
fn unavailable_shard_affects_only_its_own_keys() {
    seeds::chosen(1..2).into_iter().for_each(snapshot_cuts::unavailable_shard_affects_only_its_own_keys);
}

#[test]
fn snapshot_inside_a_tag_needs_only_its_shard() {
    seeds::chosen(1..2).into_iter().for_each(snapshot_cuts::snapshot_inside_a_tag_needs_only_its_shard);
}
