//! Scenarios for spread counters.

use krita_tests::process::wait_until;
use krita_tests::proxy::Messages::Replies;
use serde_json::{Value, json};

use super::driver::REPLY_MAX;
use super::{Phase, Session};

/// Payments on all shards add to one counter, with a token that is limited to a prefix.
pub(super) fn spread_fees(s: &Session<'_>) {
    s.connect_with_token_file();
    let (fees, account) = (s.key("fees"), s.key("account"));
    assert_eq!(s.call(total(&fees)), "0");
    for user in 0..16 {
        let debit = json!({"op": "add", "key": s.key(&format!("balance/{{{user}}}")), "delta": -3});
        s.call(transact(&[add(&fees, 1), debit, add(&fees, 2)]));
    }
    let mut once = add(&fees, 2);
    once["idempotency_key"] = json!(s.key("once"));
    s.start(add("elsewhere", 1)).fails(&["AccessError"]);
    s.start(total("elsewhere")).fails(&["AccessError"]);
    s.start(json!({"op": "move_total", "key": fees, "to": "elsewhere"})).fails(&["AccessError"]);
    s.connect();
    s.call(once.clone());
    s.start(once).fails(&["AlreadyApplied"]);
    assert_eq!(s.call(total(&fees)), "50");
    assert_eq!(s.stored(&fees), None);

    // A total in a transaction includes its own adds, and is read again after another client's add.
    let payout = s.start(transact(&[add(&fees, -10), total(&fees), json!({"op": "pause"})]));
    s.call(json!({"op": "await_pause"}));
    s.other.add_spread(fees.clone(), 5).unwrap();
    s.call(json!({"op": "resume"}));
    assert_eq!(payout.result(), json!(["45"]));

    // A scan includes the transaction's own adds too, and a delete of their cell discards them.
    let (scan, own) = (json!({"op": "scan", "prefix": fees}), format!("{fees}{{~own}}"));
    let seen = s.call(transact(&[add(&fees, 3), add(&fees, 4), scan, json!({"op": "delete", "key": own})]));
    let cells = seen[0].as_array().unwrap().iter();
    assert_eq!(cells.map(|cell| cell[1].as_str().unwrap().parse::<i64>().unwrap()).sum::<i64>(), 52);
    let cell = json!({"op": "get", "key": format!("{fees}{{~0}}")});
    s.start(transact(&[add(&fees, 1), cell])).fails(&["RequestError"]);

    for amount in ["45", "0"] {
        assert_eq!(s.call(json!({"op": "move_total", "key": fees, "to": account})), amount);
        assert_eq!(s.stored(&account).as_deref(), Some("45"));
    }
}

/// Only a whole total must fit in 64 bits, and a failure changes nothing.
pub(super) fn spread_limits(s: &Session<'_>) {
    let (fees, account) = (s.key("{limits}"), s.key("account"));
    let move_total = json!({"op": "move_total", "key": fees, "to": account});
    let fails_everywhere = |class: &str| {
        for command in [total(&fees), transact(&[total(&fees)]), move_total.clone()] {
            s.start(command).fails(&[class]);
        }
    };
    s.call(add(&fees, i64::MAX));
    assert_eq!(s.stored(&format!("{fees}{{~0}}")), Some(i64::MAX.to_string()));
    assert_eq!(s.start(add(&fees, 1)).fails(&["IntegerOverflow"])["key"], fees);
    s.other.put(format!("{fees}{{~1}}"), "1").unwrap();
    fails_everywhere("IntegerOverflow");
    s.other.put(format!("{fees}{{~2}}"), "1.0").unwrap();
    fails_everywhere("NotAnInteger");
    s.other.put(format!("{fees}{{~2}}"), "-2").unwrap();
    let highest = (i64::MAX - 1).to_string();
    assert_eq!(s.call(transact(&[total(&fees)])), json!([highest]));

    s.other.put(account.clone(), "2").unwrap();
    s.start(move_total.clone()).fails(&["IntegerOverflow"]);
    assert_eq!(s.call(total(&fees)), highest);
    s.other.delete(account).unwrap();
    assert_eq!(s.call(move_total), highest);
    s.start(add(&s.key("{open"), 1)).fails(&["RequestError"]);
}

/// A move whose reply is lost returns its first amount, and leaves later adds in the counter.
pub(super) fn retried_move(s: &Session<'_>) {
    let (fees, account) = (s.key("fees"), s.key("account"));
    let move_total = json!({"op": "move_total", "key": fees, "to": account});
    s.enter(Phase::Calm);
    s.call(move_total.clone());
    s.call(add(&fees, 7));
    s.enter(Phase::Losing(Replies));
    let call = s.start(move_total);
    let is_moved = || (s.rest.get(&format!("/v1/kv/{account}")).body == b"7").then_some(());
    wait_until("the total is moved", REPLY_MAX, is_moved).unwrap();
    let headers = [("Content-Type", "application/json")];
    s.rest.call("POST", &format!("/v1/add-spread/{fees}"), &headers, br#"{"delta":1}"#).expect(204);
    s.enter(Phase::Healed);
    assert_eq!(call.result(), "7");
    assert_eq!(s.call(total(&fees)), "1");
}

fn add(key: &str, delta: i64) -> Value {
    json!({"op": "add_spread", "key": key, "delta": delta.to_string()})
}

fn total(key: &str) -> Value {
    json!({"op": "get_total", "key": key})
}

fn transact(steps: &[Value]) -> Value {
    json!({"op": "transact", "steps": steps})
}
