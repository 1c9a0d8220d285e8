//! Scenarios for values, transactions, idempotency keys and tokens. They need no fault.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::slice;
use std::time::Duration;

use krita_runtime::sim::Random;
use krita_tests::process::wait_until;
use krita_tests::seeds;
use kritaclient::{AtomicBatch, BatchOperation, Condition, NewJob, Once, Operation, TokenPermissions};
use serde_json::{Value, json};

use super::costs::Metrics;
use super::driver::{REPLY_MAX, hex};
use super::{CLIENT_TIMEOUT, HOUR, MOMENT, Phase, Scenarios, Session, counters};

pub(super) const ALL: Scenarios = &[
    ("integer_limits", integer_limits),
    ("spread_limits", counters::spread_limits),
    ("binary_keys", binary_keys),
    ("pages", pages),
    ("patch_creates_on_request", patch_creates_on_request),
    ("plain_batch", plain_batch),
    ("range_delete", range_delete),
    ("random_transactions", random_transactions),
    ("idempotency_keys", idempotency_keys),
    ("idempotency_keys_name_one_request", idempotency_keys_name_one_request),
    ("racing_idempotency_keys", racing_idempotency_keys),
    ("overload", overload),
    ("token_rotation", token_rotation),
    ("hanging_token_source", hanging_token_source),
];

/// A failed condition fails only its own operation, although the hash tag puts all keys in one slice.
fn plain_batch(s: &Session<'_>) {
    if ["go", "java"].contains(&s.driver.name) {
        return;
    }
    let keys = ["a", "b", "c", "d"].map(|name| s.key(&format!("{{batch}}{name}")));
    s.other.put(keys[1].clone(), "old").unwrap();
    let steps = json!([
        {"key": keys[0], "value": "new"},
        {"key": keys[1], "value": "new", "if_version": 0},
        {"key": keys[2], "value": "new", "if_version": 0},
        {"key": keys[3], "value": "new", "if_version": 1},
    ]);
    let errors = s.call(json!({"op": "batch", "steps": steps}));
    assert_eq!(errors, json!([null, "ConditionFailed", null, "ConditionFailed"]));
    assert_eq!(json!(keys.map(|key| s.stored(&key))), json!(["new", "old", "new", null]));
}

/// A range delete spares held locks, and deletes queues only on request.
fn range_delete(s: &Session<'_>) {
    let (queue, lock) = (s.key("in/queue"), s.key("in/lock"));
    for name in ["in/a", "in/~b", "outside"] {
        s.other.put(s.key(name), "old").unwrap();
    }
    s.other.queue(&queue).send(NewJob::new("job")).unwrap();
    s.call(json!({"op": "lock", "key": lock, "ttl": HOUR}));
    let delete = |prefix: &str, queues| json!({"op": "delete_prefix", "prefix": prefix, "queues": queues});
    s.start(delete("", false)).fails(&["RequestError"]);
    // The count is too low if the client has repeated a request.
    assert!(s.call(delete(&s.key("in/"), false)).as_u64().unwrap() <= 2);
    assert_eq!((s.stored(&s.key("in/a")), s.stored(&s.key("in/~b"))), (None, None));
    assert_eq!(s.counts(&queue).depth(), 1);
    s.call(delete(&s.key("in/"), true));
    assert_eq!(s.counts(&queue).depth(), 0);
    assert!(s.stored(&s.key("outside")).is_some());
    assert_eq!(s.call(json!({"op": "release"})), true);
}

/// A patch does not bring a deleted key back as a fragment.
fn patch_creates_on_request(s: &Session<'_>) {
    let key = s.key("document");
    let patch = |op: &str| json!({"op": "transact", "steps": [{"op": op, "key": key}]});
    s.start(patch("patch")).fails(&["WriteConditionFailed", "ConditionFailed"]);
    assert_eq!(s.stored(&key), None);
    s.call(patch("patch_or_create"));
    s.call(patch("patch"));
    assert_eq!(s.stored(&key).as_deref(), Some(r#"{"n":1}"#));
}

/// No delta, bound or sum passes through a floating-point number.
fn integer_limits(s: &Session<'_>) {
    let add = |key: &str, delta: i64| json!({"op": "add", "key": key, "delta": delta.to_string()});
    for (limit, step) in [(i64::MAX, 1), (i64::MIN, -1)] {
        let key = s.key(&limit.to_string());
        assert_eq!(s.call(add(&key, limit - step)), (limit - step).to_string());
        let read = s.call(json!({"op": "transact", "steps": [add(&key, step), {"op": "get", "key": key}]}));
        assert_eq!(read, json!([limit.to_string()]));
        for command in [add(&key, step), json!({"op": "transact", "steps": [add(&key, step)]})] {
            assert_eq!(s.start(command).fails(&["IntegerOverflow"])["key"], key);
        }
        assert_eq!(s.stored(&key), Some(limit.to_string()));
    }
    let mut bounded = add(&s.key(&i64::MAX.to_string()), -1);
    bounded["at_least"] = json!((i64::MAX - 1).to_string());
    assert_eq!(s.call(bounded.clone()), bounded["at_least"]);
    s.start(bounded).fails(&["OutOfBounds"]);
}

/// Keys survive URLs and JSON, and sort as unsigned bytes, unlike UTF-16.
fn binary_keys(s: &Session<'_>) {
    let key = |name: &[u8]| [s.key("").as_bytes(), name].concat();
    let scan = |name: &[u8]| json!({"op": "scan", "hex": true, "prefix": hex(&key(name))});
    let names: [&[u8]; 10] = [
        b"",
        b"\0",
        b"%2F +?#&\"\\",
        b"..",
        b"/./",
        b"\x80",
        b"\xef\xbf\xbd",
        b"\xf0\x9f\x92\xb0",
        b"\xff",
        b"\xff\xff",
    ];
    let (mut items, mut steps) = (Vec::new(), Vec::new());
    for name in names {
        let command = |op: &str| json!({"op": op, "hex": true, "key": hex(&key(name)), "value": hex(name)});
        s.call(command("put"));
        assert_eq!(s.other.get(key(name)).unwrap().expect("the key is stored").value, name);
        assert_eq!(s.call(command("get")), hex(name));
        s.call(command("delete"));
        assert_eq!(s.call(command("get")), Value::Null);
        items.push([hex(&key(name)), hex(name)]);
        steps.push(command("put"));
    }
    steps.push(scan(b""));
    assert_eq!(s.call(json!({"op": "transact", "steps": steps})), json!([items]));
    assert_eq!(s.call(scan(b"")), json!(items));
    assert_eq!(s.call(scan(b"\xff")), json!(items[8..]));
}

/// Scans and queries continue after their first page, at the same point in time, and leave no view open.
fn pages(s: &Session<'_>) {
    let item = |n: u32| (s.key(&format!("{n:04}")), json!({"n": n}).to_string());
    let items: Vec<_> = (0..1_100).map(item).collect();
    for chunk in items.chunks(275) {
        let puts: Vec<_> =
            chunk.iter().map(|(key, value)| json!({"op": "put", "key": key, "value": value})).collect();
        s.call(json!({"op": "transact", "steps": puts}));
    }
    assert_eq!(s.call(json!({"op": "scan", "prefix": s.key("")})), json!(items));
    let keys: Vec<_> = items[2..].iter().map(|(key, _)| key).collect();
    assert_eq!(s.call(json!({"op": "query", "prefix": s.key(""), "where": "n >= 2"})), json!(keys));

    let (last, old) = items.last().unwrap();
    let run = |value: &str, per_key: bool, stop: bool| {
        s.call(json!({
            "op": "loop", "prefix": s.key(""), "key": last, "value": value, "per_key": per_key, "stop": stop,
        }))
    };
    assert_eq!(run("hidden", false, false), json!(old));
    assert_eq!(run("seen", true, false), "seen");
    assert_eq!(run("unread", false, true), json!(items[0].1));
    // The gauge counts the views of all scenarios.
    s.enter(Phase::Calm);
    let views = || Metrics::of(slice::from_ref(&s.rest)).sum("krita_scan_views", "");
    wait_until("no view is open", REPLY_MAX, || (views() < 1.0).then_some(())).unwrap();
}

/// All clients run the same seeds, and must agree with one model, and thus with the Rust client.
fn random_transactions(s: &Session<'_>) {
    let items = |model: &BTreeMap<String, i64>| -> Value {
        model.iter().map(|(key, value)| json!([key, value.to_string()])).collect()
    };
    for seed in seeds::chosen(seeds::sample(0..100, 2)) {
        let (random, prefix) = (Random::new(seed), s.key(&format!("{seed}/")));
        let mut model: BTreeMap<String, i64> = BTreeMap::new();
        for _ in 0..8 {
            let (mut steps, mut reads) = (Vec::new(), Vec::new());
            for _ in 0..random.between(1, 10) {
                let op = ["put", "delete", "add", "increment", "get", "scan"][random.index(6)];
                let (key, number) = (format!("{prefix}{}", random.below(4)), random.below(19) as i64 - 9);
                let value = number.to_string();
                steps.push(json!({"op": op, "key": key, "prefix": prefix, "value": value, "delta": number}));
                match op {
                    "put" => *model.entry(key).or_default() = number,
                    "delete" => model.retain(|other, _| *other != key),
                    "get" => reads.push(json!(model.get(&key).map(i64::to_string))),
                    "scan" => reads.push(items(&model)),
                    _ => *model.entry(key).or_default() += number,
                }
            }
            let command = json!({"op": "transact", "steps": steps});
            assert_eq!(s.call(command.clone()), json!(reads), "seed {seed}: {command}");
            assert_eq!(
                s.call(json!({"op": "scan", "prefix": prefix})),
                items(&model),
                "seed {seed}: {command}"
            );
        }
    }
}

/// A failure does not use up a key. A success is visible to every client, even if a repetition would fail.
fn idempotency_keys(s: &Session<'_>) {
    let balance = s.key("balance");
    let debit = json!({"op": "add", "key": balance, "delta": -1, "at_least": 0});
    for mut command in [json!({"op": "transact", "steps": [debit]}), debit] {
        let key = s.key(command["op"].as_str().unwrap());
        command["idempotency_key"] = json!(key);
        let was_applied = || s.call(json!({"op": "was_applied", "idempotency_key": key}));
        s.start(command.clone()).fails(&["OutOfBounds"]);
        assert_eq!(was_applied(), false);
        s.other.put(balance.clone(), "1").unwrap();
        s.call(command.clone());

        s.connect();
        assert_eq!(was_applied(), true);
        assert!(s.other.was_applied(key.as_str()).unwrap());
        s.start(command).fails(&["AlreadyApplied"]);
        s.start(json!({"op": "put", "key": balance, "value": "9", "idempotency_key": key}))
            .fails(&["KeyReused"]);
        assert_eq!(s.stored(&balance).as_deref(), Some("0"));
    }
}

/// A key names one request, whichever client has sent it first, and however that client spells its JSON.
fn idempotency_keys_name_one_request(s: &Session<'_>) {
    let (balance, document) = (s.key("balance"), s.key("document"));
    let request = json!({"to": "Zoë \"Z\"", "amount": -12.5, "legs": [100, 0, true, null]});
    let pay = |key: &str, request: &Value| {
        let steps = json!([{"op": "add", "key": balance, "delta": 1}, {"op": "get", "key": balance}]);
        json!({"op": "transact", "idempotency_key": s.key(key), "request": request, "steps": steps})
    };
    for _ in 0..2 {
        assert_eq!(s.call(pay("first", &request)), json!(["1"]));
    }
    let repeat = s.other.transact_request(s.key("first"), &request, |_| Ok(Value::Null));
    assert_eq!(repeat, Ok(Once::Applied(json!(["1"]))));
    s.other.transact_request(s.key("second"), &request, |_| Ok(json!(["other"]))).unwrap();
    assert_eq!(s.call(pay("second", &request)), json!(["other"]));
    s.start(pay("second", &json!({"amount": 900}))).fails(&["KeyReused"]);
    // Release 0.4.0 stored no digest.
    s.other.put(format!("~idempotency/{}", s.key("old")), "1").unwrap();
    s.start(pay("old", &request)).fails(&["AlreadyApplied"]);
    assert_eq!(s.stored(&balance).as_deref(), Some("1"));

    let mut batch = AtomicBatch::default();
    let (key, value) = (document.clone().into(), r#"{"b": 1.50, "a": 1e2}"#.into());
    batch.operations.push(BatchOperation::Basic(Operation::Put { key, value, condition: Condition::None }));
    s.other.commit_once(s.key("put"), batch).unwrap();
    let put =
        |value: &str| json!({"op": "put", "key": document, "value": value, "idempotency_key": s.key("put")});
    s.start(put(r#"{"a":100,"b":1.5}"#)).fails(&["AlreadyApplied"]);
    s.start(put(r#"{"a":100,"b":15}"#)).fails(&["KeyReused"]);
    let mut conditional = put(r#"{"a":100,"b":1.5}"#);
    conditional["if_version"] = json!(0);
    s.start(conditional).fails(&["KeyReused"]);

    // A client that reads the sum commits a put, which must still stand for the add.
    let debit = json!({"key": balance, "delta": -1, "at_least": 0});
    let once = json!({"key": format!("~idempotency/{}", s.key("add")), "result": [0]});
    let batch = json!({"atomic": true, "operations": [{"once": once}, {"add": debit}]});
    let (headers, body) = ([("Content-Type", "application/json")], batch.to_string());
    let post = |token: &str| s.rest.with_token(token).call("POST", "/v1/batch", &headers, body.as_bytes());
    post(s.rest.token()).expect(200);
    assert_eq!(post(s.rest.token()).expect(409).json()["error"]["result_json"], "[0]");
    let key = s.key("add");
    let add =
        |low: i64| json!({"op": "add", "key": balance, "delta": -1, "at_least": low, "idempotency_key": key});
    s.start(add(0)).fails(&["AlreadyApplied"]);
    s.start(add(-5)).fails(&["KeyReused"]);
    assert_eq!(s.stored(&balance).as_deref(), Some("0"));

    // The marker holds a result, so a token that cannot read it must not learn about it.
    let permissions = TokenPermissions {
        read: vec![balance.clone().into()],
        write: vec![balance.clone().into(), "~idempotency/".into()],
        ..TokenPermissions::default()
    };
    let secret = s.other.create_token(&s.token_name(), permissions).unwrap();
    let denied = wait_until("the node knows the token", REPLY_MAX, || {
        let name = post(&secret).json()["error"]["name"].take();
        (name != "UNAUTHENTICATED").then_some(name)
    });
    assert_eq!(denied.unwrap(), "PERMISSION_DENIED");
}

/// The loser of a race learns that the work is done, and not that the money is gone.
fn racing_idempotency_keys(s: &Session<'_>) {
    let (balance, key) = (s.key("balance"), s.key("order"));
    s.other.put(balance.clone(), "1").unwrap();
    let debit = json!({"op": "add", "key": balance, "delta": -1, "at_least": 0});
    let loser = s.start(json!({"op": "transact", "idempotency_key": key, "steps": [debit, {"op": "pause"}]}));
    s.call(json!({"op": "await_pause"}));
    s.call(json!({"op": "transact", "idempotency_key": key, "steps": [debit]}));
    s.call(json!({"op": "resume"}));
    loser.fails(&["AlreadyApplied"]);
    assert_eq!(s.stored(&balance).as_deref(), Some("0"));
}

/// While a node rejects requests, a short call fails as not applied, and those that can wait are applied once. A
/// token's rate causes the rejections, because it affects no other scenario.
fn overload(s: &Session<'_>) {
    let counter = s.key("counter");
    s.connect_with_token_file();
    s.other.set_token_rate(&s.token_name(), NonZeroU32::new(10).unwrap()).unwrap();
    let rejected = wait_until("the rate applies", REPLY_MAX, || {
        // This costs three seconds of the rate.
        s.call(json!({"op": "put", "key": s.key("large"), "value": "x".repeat(120_000)}));
        s.start(json!({"op": "get", "key": counter, "timeout": 1})).outcome().err()
    });
    assert_eq!(rejected.unwrap()["class"], "UnavailableError");
    let add = json!({"op": "add", "key": counter, "delta": 1});
    let transact = json!({"op": "transact", "steps": [add]});
    for call in [&add, &transact, &add, &transact].map(|command| s.start(command.clone())) {
        call.result();
    }
    assert_eq!(s.stored(&counter).as_deref(), Some("4"));
}

/// Calls, a watch, a lock and a worker outlast their secret. A revoked token ends the retries.
fn token_rotation(s: &Session<'_>) {
    const KEEP: Duration = Duration::from_secs(4);
    const TTL: Duration = Duration::from_secs(8);
    let (counter, queue) = (s.key("counter"), s.key("queue"));
    let old = s.connect_with_token_file();
    s.call(json!({"op": "watch", "prefix": counter}));
    s.call(json!({"op": "lock", "key": s.key("lock"), "ttl": TTL.as_secs()}));
    let worker =
        s.start(json!({"op": "work", "queue": queue, "visibility": HOUR, "concurrency": 1, "settle": true}));
    let (change, wait) =
        (s.start(json!({"op": "next_change"})), s.start(json!({"op": "wait", "key": counter})));

    s.rotate_token(KEEP);
    s.start(json!({"op": "await_loss"})).still_runs_after(KEEP + TTL);
    s.rest.with_token(&old).get("/v1/cluster").expect(401);
    s.call(
        json!({"op": "transact", "fenced": true, "steps": [{"op": "send", "queue": queue, "body": counter}]}),
    );
    assert_eq!(change.result()["value"], "1");
    assert_eq!(wait.result(), "1");
    assert_eq!(s.call(json!({"op": "release"})), true);
    s.call(json!({"op": "stop_work"}));
    worker.result();

    s.other.revoke_token(&s.token_name()).unwrap();
    let get = || s.start(json!({"op": "get", "key": counter})).outcome().err();
    assert_eq!(wait_until("the token is revoked", REPLY_MAX, get).unwrap()["class"], "AccessError");
}

/// Neither the call that asks the source nor a later one waits for it beyond its time limit or its cancellation.
fn hanging_token_source(s: &Session<'_>) {
    let (key, name) = (s.key("key"), s.token_name());
    let permissions = TokenPermissions { read: vec![key.clone().into()], ..TokenPermissions::default() };
    let secret = s.other.create_token(&name, permissions).unwrap();
    s.connect_by(&json!({"op": "connect", "timeout": CLIENT_TIMEOUT.as_secs(), "only_token": secret}));
    s.other.revoke_token(&name).unwrap();

    let get = || s.start(json!({"op": "get", "key": key, "timeout": 1}));
    let error = wait_until("the token is revoked", REPLY_MAX, || get().outcome().err()).unwrap();
    assert_eq!(error["class"], "UnavailableError");
    get().fails(&["UnavailableError"]);
    let wait = s.start(json!({"op": "wait", "key": key, "cancelable": true}));
    wait.still_runs_after(MOMENT);
    s.call(json!({"op": "cancel"}));
    wait.fails(&["Canceled"]);
}
