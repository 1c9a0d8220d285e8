//! Atomic adds: retries, bounds, log replay and transactions.

use krita_simulation::adds;

#[test]
fn a_retry_returns_the_first_sum() {
    adds::a_retry_returns_the_first_sum(1);
}

#[test]
fn pipelined_adds_stop_at_the_bound() {
    adds::pipelined_adds_stop_at_the_bound(1);
}

#[test]
fn transfers_are_atomic() {
    adds::transfers_are_atomic(1);
}

#[test]
fn the_session_records_the_error_of_a_participant() {
    adds::the_session_records_the_error_of_a_participant(1);
}

#[test]
fn batch_results_and_errors_have_the_right_position() {
    adds::batch_results_and_errors_have_the_right_position(1);
}

#[test]
fn adds_are_refused_on_a_full_disk() {
    adds::adds_are_refused_on_a_full_disk(1);
}
