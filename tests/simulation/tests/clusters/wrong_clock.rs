//! Correcting a wrong clock blocks no transaction and causes no wrong response.

use krita_simulation::{boot_order, wrong_clock};
use krita_tests::seeds;

#[test]
fn one_wrong_clock_expires_no_key_in_any_boot_order() {
    let seeds = seeds::chosen(0..12);
    let runs = seeds::all(&seeds, ("wrong_clock::one", "KRITA_SEED"), |seed| boot_order::run(*seed));
    assert!(runs.iter().all(|counts| counts.get("surviving keys") >= 20));
}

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
