//! Scenarios for what reports and statements need: snapshots, cursors, aggregates and indexes.

use krita_tests::seeds;
use serde_json::{Value, json};

use super::{Phase, Scenarios, Session};

pub(super) const ALL: Scenarios = &[
    ("trial_balance", trial_balance),
    ("statement", statement),
    ("turnover", turnover),
    ("failed_index", failed_index),
    ("empty_arguments", empty_arguments),
];

/// An empty variable is an error, and never stands for all keys or for no filter.
fn empty_arguments(s: &Session<'_>) {
    let key = s.key("kept");
    s.other.put(key.clone(), "1").unwrap();
    for command in [
        json!({"op": "delete_prefix", "prefix": "", "queues": false}),
        json!({"op": "delete_range", "key": key, "to": ""}),
        json!({"op": "delete_range", "key": "", "to": s.key("z")}),
        json!({"op": "query", "prefix": s.key(""), "where": ""}),
    ] {
        assert!(s.start(command.clone()).outcome().is_err(), "{command}");
    }
    assert_eq!(s.call(json!({"op": "delete_range", "key": key, "to": s.key("z")})), 1);
}

/// A snapshot hides later writes on every page. In the long suite, it has more keys than a transaction may scan.
fn trial_balance(s: &Session<'_>) {
    let accounts = if seeds::is_long() { 100_100 } else { 1_100 };
    let key = |number: u32| s.key(&format!("{number:06}"));
    let puts: Vec<_> = (0..accounts).map(|number| (key(number).into(), "1".into())).collect();
    for chunk in puts.chunks(2_000) {
        s.other.put_many(chunk.to_vec()).into_iter().collect::<Result<Vec<_>, _>>().unwrap();
    }
    s.call(json!({"op": "snapshot", "prefix": s.key("")}));
    s.other.delete(key(0)).unwrap();
    s.other.put(key(accounts - 1), "1000").unwrap();
    s.other.put(key(accounts), "5").unwrap();
    assert_eq!(s.call(json!({"op": "snapshot_sum", "prefix": s.key("")})), accounts.to_string());
    assert_eq!(s.call(json!({"op": "snapshot_get", "key": key(0)})), "1");
    assert_eq!(s.call(json!({"op": "snapshot_get", "key": key(accounts)})), Value::Null);
    s.call(json!({"op": "close_snapshot"}));
}

/// A cursor continues a query in either order and in another client, even between equal values.
fn statement(s: &Session<'_>) {
    for (name, day) in [("a", 3), ("b", 2), ("c", 2), ("d", 2), ("e", 0), ("f", 1)] {
        s.other.put(s.key(name), json!({"day": day}).to_string()).unwrap();
    }
    for _ in 0..2 {
        s.call(json!({"op": "create_index", "name": s.token_name(), "prefix": s.key(""), "field": "day"}));
    }
    assert!(s.rest.get(&format!("/v1/indexes/{}", s.token_name())).json()["ready"] == true);
    for (reverse, pages) in [(false, ["fb", "cd", "a"]), (true, ["ad", "cb", "f"])] {
        let mut command = json!({
            "op": "page", "prefix": s.key(""), "where": "day > 0", "field": "day", "reverse": reverse, "limit": 2,
        });
        for names in pages {
            let page = s.call(command.clone());
            assert_eq!(
                page["keys"],
                json!(names.chars().map(|it| s.key(&it.to_string())).collect::<Vec<_>>())
            );
            command["cursor"] = page["cursor"].clone();
        }
        assert_eq!(command["cursor"], "");
        s.connect();
    }
    // A match without the field comes last in either order.
    s.other.put(s.key("0"), "{}").unwrap();
    for (reverse, names) in [(false, "ef0"), (true, "fe0")] {
        let page = s.call(json!({
            "op": "page", "prefix": s.key(""), "where": "not day > 1", "field": "day", "reverse": reverse, "limit": 9,
        }));
        assert_eq!(page["keys"], json!(names.chars().map(|it| s.key(&it.to_string())).collect::<Vec<_>>()));
    }
}

/// No sum passes through a floating-point number or a 64-bit integer.
fn turnover(s: &Session<'_>) {
    let transfers = [("USD", i64::MAX), ("EUR", (1 << 53) + 1), ("USD", 2), ("EUR", -1)];
    for (number, (currency, amount)) in transfers.into_iter().enumerate() {
        s.other
            .put(s.key(&number.to_string()), json!({"currency": currency, "amount": amount}).to_string())
            .unwrap();
    }
    let mut command = json!({
        "op": "aggregate", "prefix": s.key(""), "where": "amount > 0", "name": "currency", "field": "amount",
    });
    let sums = json!([["EUR", 1, "9007199254740993"], ["USD", 2, "9223372036854775809"]]);
    assert_eq!(s.call(command.clone()), sums);
    // An amount that cannot be added is never left out.
    s.other.put(s.key("text"), r#"{"currency":"EUR","amount":"990.00"}"#).unwrap();
    command["where"] = json!(r#"currency = "EUR""#);
    s.start(command).fails(&["RequestError"]);
}

/// A unique index holds once its creation has returned. One that cannot hold fails every creation.
fn failed_index(s: &Session<'_>) {
    for name in ["ann", "bob"] {
        s.other.put(s.key(name), r#"{"iban":"same"}"#).unwrap();
    }
    let create = json!({
        "op": "create_index", "name": s.token_name(), "prefix": s.key(""), "field": "iban", "unique": true,
    });
    for _ in 0..2 {
        s.start(create.clone()).fails(&["IndexBuildFailed"]);
    }
    s.other.drop_index(&s.token_name()).unwrap();
    s.other.delete(s.key("bob")).unwrap();
    s.call(create);
    let duplicate = s.other.put(s.key("bob"), r#"{"iban":"same"}"#);
    assert!(matches!(duplicate, Err(kritaclient::Error::UniqueViolation { .. })), "{duplicate:?}");
}

/// The cursor of a quiet range advances, so it does not expire with the history, and it skips no change.
pub(super) fn quiet_watch(s: &Session<'_>) {
    let prefix = s.key("quiet/");
    // The driver does not wait for the start of the watch before this put.
    s.call(json!({"op": "watch", "prefix": prefix, "put": s.key("quiet/1")}));
    let last = s.call(json!({"op": "next_change"}))["cursor"].clone();
    s.other.put(s.key("busy"), "").unwrap();
    let idle = s.start(json!({"op": "idle_cursor", "after": last}));
    s.enter(Phase::Failover);
    let cursor = idle.result();
    assert!(cursor.is_string() && cursor != last, "{cursor}");
    s.other.put(s.key("quiet/2"), "").unwrap();
    s.call(json!({"op": "watch", "prefix": prefix, "after": cursor}));
    assert_eq!(s.call(json!({"op": "next_change"}))["key"], s.key("quiet/2"));
}

/// A page has all of a transaction that needs two replies, and catching up ends after a write outside the range.
pub(super) fn watch_pages(s: &Session<'_>) {
    s.call(json!({"op": "watch", "prefix": s.key("legs/")}));
    let put = |leg: u32| json!({"op": "put", "key": s.key(&format!("legs/{leg}")), "value": ""});
    s.call(json!({"op": "transact", "steps": Vec::from_iter((0..1_001).map(put))}));
    s.other.put(s.key("outside"), "").unwrap();
    let sizes = s.call(json!({"op": "catch_up"}));
    assert_eq!(Vec::from_iter(sizes.as_array().unwrap().iter().filter(|size| **size != 0)), [&json!(1_001)]);
}
