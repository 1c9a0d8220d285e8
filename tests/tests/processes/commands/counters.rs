//! Scenarios for `kritaclient add`, and for adds in batches and transactions.

use super::{FAILED, OK, World, json_of};

pub(super) fn add_prints_the_sum(world: &World) {
    assert_eq!(world.client(&["add", "visits", "5"]).expect(OK).text(), "5");
    assert_eq!(world.client(&["add", "visits", "-7", "--dry-run", "-o", "json"]).expect(OK).stderr, "");
    assert_eq!(json_of(&world.client(&["add", "visits", "-2", "-o", "json"]).expect(OK))["value"], 3);
}

pub(super) fn rejected_add_changes_nothing(world: &World) {
    world.client(&["put", "stock", "1"]).expect(OK);
    for dry_run in [&[][..], &["--dry-run"]] {
        let rejected =
            world.client(&[&["add", "stock", "-2", "--at-least", "0"], dry_run].concat()).expect(FAILED);
        assert!(rejected.stderr.contains("OUT_OF_BOUNDS"), "{rejected:?}");
    }
    assert_eq!(world.client(&["get", "stock"]).expect(OK).text(), "1");
}

pub(super) fn batch_returns_requested_sums(world: &World) {
    let line = br#"{"op":"add","key":"batched","delta":4,"return_value":true}"#;
    assert_eq!(json_of(&world.client_with_input(&["batch", "-o", "json"], line).expect(OK))["value"], 4);
}

pub(super) fn atomic_batch_applies_all_adds_or_none(world: &World) {
    world.client(&["put", "balance/ann", "7"]).expect(OK);
    let payment = b"op,key,delta,at_least\nadd,balance/ann,-5,0\nadd,balance/shop,5,\n";
    world.client_with_input(&["batch", "--atomic"], payment).expect(OK);
    let rejected = world.client_with_input(&["batch", "--atomic"], payment).expect(FAILED);
    assert!(
        rejected.stderr.contains("OUT_OF_BOUNDS") && rejected.stderr.contains("balance/ann"),
        "{rejected:?}"
    );
    assert_eq!(world.client(&["scan", "balance/"]).expect(OK).text(), "balance/ann\t2\nbalance/shop\t5");
}
