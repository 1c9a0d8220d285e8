//! Turning on hash tags, and tags that outgrow a shard.

use krita_simulation::hash_tags;

#[test]
fn stored_tagged_key_is_listed_and_can_be_moved() {
    hash_tags::stored_tagged_key_is_listed_and_can_be_moved();
}

#[test]
fn key_that_is_written_during_an_attempt_is_never_lost() {
    hash_tags::key_that_is_written_during_an_attempt_is_never_lost();
}

#[test]
fn attempt_survives_a_crash() {
    hash_tags::attempt_survives_a_crash();
}

#[test]
fn oversized_tag_is_reported_and_not_split() {
    hash_tags::oversized_tag_is_reported_and_not_split();
}

#[test]
fn watch_of_a_tag_continues_when_tags_are_turned_on() {
    hash_tags::watch_of_a_tag_continues_when_tags_are_turned_on();
}

#[test]
fn new_leader_completes_the_attempt() {
    hash_tags::failover::new_leader_completes_the_attempt();
}

#[test]
fn replicas_agree_after_a_leader_change_during_a_short_attempt() {
    hash_tags::failover::replicas_agree_after_a_leader_change_during_a_short_attempt();
}

#[test]
fn attempt_waits_for_continuous_backup() {
    hash_tags::attempt_waits_for_continuous_backup();
}
