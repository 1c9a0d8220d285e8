//! Once a call has succeeded, none of its attempts changes anything, and duplicates get one outcome.

use krita_simulation::late_attempts;
use krita_tests::seeds;

/// Any three consecutive seeds give every request each of the three faults. Seed 4 also evicts the change ids.
#[test]
fn late_and_duplicate_attempts_change_nothing() {
    seeds::all(&seeds::chosen(2..=4), ("late_attempts::", "KRITA_SEED"), |seed| {
        late_attempts::run(*seed);
        Ok(())
    });
}

#[test]
fn every_native_request_and_grpc_method_is_classified() {
    assert_eq!(late_attempts::unclassified(), Vec::<&str>::new());
}
