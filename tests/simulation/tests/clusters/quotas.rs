//! Storage quotas: faults, transfers and retries.

use krita_simulation::quotas;
use krita_tests::seeds;

#[test]
fn usage_survives_failures_and_transfers() {
    for seed in seeds::chosen(1..2) {
        quotas::usage_survives_failures_and_transfers(seed);
    }
}

#[test]
fn retry_returns_the_first_outcome() {
    quotas::retry_returns_the_first_outcome();
}

#[test]
fn retry_agrees_with_a_copy_that_waits_for_a_lock() {
    quotas::retry_agrees_with_a_copy_that_waits_for_a_lock();
}

#[test]
fn waiting_put_outlasts_the_rejection_of_another_write() {
    quotas::waiting_put_outlasts_the_rejection_of_another_write();
}

#[test]
fn waiting_retry_returns_the_outcome_of_its_idempotency_key() {
    quotas::waiting_retry_returns_the_outcome_of_its_idempotency_key();
}

#[test]
fn divided_batch_is_rejected_as_a_whole() {
    quotas::divided_batch_is_rejected_as_a_whole();
}

#[test]
fn divided_batch_loses_only_its_rejected_write() {
    quotas::divided_batch_loses_only_its_rejected_write();
}
