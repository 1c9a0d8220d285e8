//! Correcting a wrong clock blocks no transaction and causes no wrong response.

use krita_simulation::wrong_clock;

#[test]
fn nobody_waits_for_a_clock_that_was_fast() {
    wrong_clock::nobody_waits_for_a_clock_that_was_fast(1);
}

#[test]
fn no_write_is_denied_after_a_step_of_log_time() {
    wrong_clock::no_write_is_denied_after_a_step_of_log_time(1);
}

#[test]
fn a_first_write_that_never_came_is_settled_whoever_leads() {
    wrong_clock::a_first_write_that_never_came_is_settled_whoever_leads(1);
}
