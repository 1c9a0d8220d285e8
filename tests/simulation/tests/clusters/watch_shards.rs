//! How a watch reaches its shards: see `krita_simulation::watch_shards` for what is checked.

use krita_simulation::watch_shards as scripts;
use krita_tests::seeds;

fn for_each_seed(script: fn(u64)) {
    seeds::chosen(0..1).into_iter().for_each(script);
}

#[test]
fn range_watch_outlasts_restarts_of_its_relays() {
    for_each_seed(scripts::range_watch_outlasts_restarts_of_its_relays);
}

#[test]
fn tagged_watch_outlasts_the_loss_of_other_shards() {
    for_each_seed(scripts::tagged_watch_outlasts_the_loss_of_other_shards);
}

#[test]
fn tagged_watch_follows_a_split_and_a_merge() {
    for_each_seed(scripts::tagged_watch_follows_a_split_and_a_merge);
}
