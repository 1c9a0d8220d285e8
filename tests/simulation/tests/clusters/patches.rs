//! Merge patches on a simulated node.

use krita_simulation::patches;

#[test]
fn a_retry_returns_the_first_outcome() {
    patches::a_retry_returns_the_first_outcome(1);
}

#[test]
fn pipelined_patches_all_apply() {
    patches::pipelined_patches_all_apply(1);
}

#[test]
fn patches_are_rejected_on_a_full_disk() {
    patches::patches_are_rejected_on_a_full_disk(1);
}

#[test]
fn transactions_that_patch_one_key_all_commit() {
    patches::transactions_that_patch_one_key_all_commit(1);
}

#[test]
fn a_retried_transaction_patches_once() {
    patches::a_retried_transaction_patches_once(1);
}
