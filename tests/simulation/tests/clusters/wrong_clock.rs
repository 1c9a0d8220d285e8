//! Correcting a wrong clock blocks no transaction and causes no wrong response.

use krita_simulation::wrong_clock;

#[test]
fn corrected_fast_clock_delays_no_transaction() {
    wrong_clock::corrected_fast_clock_delays_no_transaction(1);
}

#[test]
fn clock_jump_never_settles_an_applied_write_as_not_applied() {
    wrong_clock::clock_jump_never_settles_an_applied_write_as_not_applied(1);
}

#[test]
fn lost_first_write_is_settled_by_log_time() {
    wrong_clock::lost_first_write_is_settled_by_log_time(1);
}
