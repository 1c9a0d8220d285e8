//! Scenarios for `kritaclient query`, `patch`, reverse scans, counts and range deletes, and for `kritactl index`.

use serde_json::json;

use super::{FAILED, OK, USAGE, World, json_of};

/// Stores `pay/1` to `pay/5`, whose amounts decrease, and `pay/note`, which is not JSON.
fn store_payments(world: &World) {
    for number in 1..=5 {
        let value = format!(r#"{{"payer": "p{number}", "amount": {}.10}}"#, 10 - number);
        world.client(&["put", &format!("pay/{number}"), &value]).expect(OK);
    }
    world.client(&["put", "pay/note", "text"]).expect(OK);
}

pub(super) fn query_filters_selects_and_pages(world: &World) {
    store_payments(world);
    let query = ["query", "pay/", "--where", "amount < 9", "--select", "payer,amount", "--limit", "3"];
    let first = world.client(&query).expect(OK);
    assert_eq!(first.text(), "pay/2\tp2\t8.10\npay/3\tp3\t7.10\npay/4\tp4\t6.10");
    let cursor = first.stderr.split_whitespace().last().expect("the note ends with the cursor");
    let rest = world.client(&[&query[..], &["--cursor", cursor]].concat()).expect(OK);
    assert_eq!((rest.text().as_str(), rest.stderr.as_str()), ("pay/5\tp5\t5.10", ""));
    assert_eq!(world.client(&["query", "pay/", "--where", "exists payer", "--count"]).expect(OK).text(), "5");
    assert!(world.client(&["query", "--where", "amount <"]).expect(USAGE).stderr.trim_end().ends_with('^'));
}

pub(super) fn index_orders_a_query_until_it_is_dropped(world: &World) {
    store_payments(world);
    let create = ["index", "create", "by_amount", "--prefix", "pay/", "--field", "amount", "-o", "json"];
    assert_eq!(json_of(&world.ctl(&create).expect(OK))["state"], "ready");
    let smallest = ["query", "pay/", "--order-by", "amount", "--keys-only", "--limit", "2", "--explain"];
    let found = world.client(&smallest).expect(OK);
    assert!(found.text() == "pay/5\npay/4" && found.stderr.contains("index: by_amount"), "{found:?}");
    let named =
        ["query", "pay/", "--where", "amount = \"9.10\"", "--index", "by_amount", "--count", "--explain"];
    let notes = world.client(&named).expect(OK).stderr;
    assert!(notes.contains("needs strings in amount") && notes.contains("the query names it"), "{notes}");
    let verified = json_of(&world.ctl(&["verify", "-o", "json"]).expect(OK));
    assert_eq!((&verified["indexes"][0]["keys"], &verified["indexes"][0]["missing"]), (&json!(6), &json!(0)));
    world.ctl(&["index", "drop", "by_amount"]).expect(USAGE);
    world.ctl(&["index", "drop", "by_amount", "--yes"]).expect(OK);
    world.ctl(&["index", "show", "by_amount"]).expect(FAILED);
}

pub(super) fn import_names_the_key_that_violates_a_unique_index(world: &World) {
    world.client(&["put", "member/ann", r#"{"id": 7}"#]).expect(OK);
    world.ctl(&["index", "create", "by_id", "--prefix", "member/", "--field", "id", "--unique"]).expect(OK);
    let line = |id: u32| json!({ "key": format!("member/{id}"), "value": json!({ "id": id }).to_string() });
    let lines: Vec<String> = (0..40).map(|id| line(id).to_string() + "\n").collect();
    let error = world.client_with_input(&["import", "-"], lines.concat().as_bytes()).expect(FAILED).stderr;
    assert!(
        error.contains("member/7: ") && error.contains("by_id") && !error.contains("member/ann"),
        "{error}"
    );
    assert_eq!(world.client(&["scan", "member/", "--count"]).expect(OK).text(), "40");
    world.ctl(&["index", "drop", "by_id", "--yes"]).expect(OK);
    world.client(&["delete", "--start", "member/", "--end", "member0", "--yes"]).expect(OK);
}

pub(super) fn range_is_reversed_counted_and_deleted(world: &World) {
    store_payments(world);
    let last = world.client(&["list-keys", "pay/", "--reverse", "--limit", "2"]).expect(OK);
    assert_eq!(last.text(), "pay/note\npay/5");
    let deleted =
        world.client(&["delete", "--start", "pay/2", "--end", "pay/5", "--yes", "-o", "json"]).expect(OK);
    assert_eq!(deleted.json()["keys"], 3);
    assert_eq!(world.client(&["scan", "pay/", "--count"]).expect(OK).text(), "3");
}

pub(super) fn patch_keeps_other_fields_exact(world: &World) {
    store_payments(world);
    world.client(&["patch", "pay/1", r#"{"payer": null}"#, "--if-version", "1"]).expect(FAILED);
    world.client_with_input(&["patch", "pay/1", "-"], br#"{"payer": null, "paid": true}"#).expect(OK);
    let patched = world.client(&["get", "pay/1", "-o", "json", "--as-json"]).expect(OK).text();
    assert!(patched.ends_with(r#""json":{"amount":9.10,"paid":true}}"#), "{patched}");
    for dry_run in [&[][..], &["--dry-run"]] {
        let rejected = world.client(&[&["patch", "pay/note", "{}"], dry_run].concat()).expect(FAILED);
        assert!(rejected.stderr.contains("NOT_JSON"), "{rejected:?}");
    }
}
