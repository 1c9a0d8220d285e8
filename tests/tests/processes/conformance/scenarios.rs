//! Scenarios for failover, outages, closing, cancellation and error classes. They run on three nodes.

use std::time::Duration;

use krita_tests::process::wait_until;
use kritaclient::blocking::Lock;
use kritaclient::{Condition, IndexDefinition, Job, LockOptions, ReceiveOptions, parse_path};
use serde_json::{Value, json};

use super::driver::REPLY_MAX;
use super::{HOUR, MOMENT, Phase, Scenarios, Session, counters, reports, workers};

pub(super) const PHASES: &[Phase] = &[Phase::BeforeFailover, Phase::Failover, Phase::Outage, Phase::Recovery];

pub(super) const ALL: Scenarios = &[
    ("failover_inside_a_transaction", failover_inside_a_transaction),
    ("failover_during_commits", failover_during_commits),
    ("close", close),
    ("cancellation", cancellation),
    ("time_limits_in_an_outage", time_limits_in_an_outage),
    ("waits_outlast_an_outage", waits_outlast_an_outage),
    ("deleted_lock", deleted_lock),
    ("lock_lost_in_an_outage", lock_lost_in_an_outage),
    ("resumed_watch", resumed_watch),
    ("quiet_watch", reports::quiet_watch),
    ("watch_pages", reports::watch_pages),
    ("error_classes", error_classes),
    ("unique_violation", unique_violation),
    ("lost_job", lost_job),
    ("spread_fees", counters::spread_fees),
    ("ack_after_an_outage", workers::ack_after_an_outage),
];

/// The node dies between a transaction's read and its commit, and another client changes the key that was read.
fn failover_inside_a_transaction(s: &Session<'_>) {
    let (balance, queue) = (s.key("balance"), s.key("queue"));
    s.enter(Phase::BeforeFailover);
    let transaction = s.start(json!({"op": "transact", "steps": [
        {"op": "increment", "key": balance, "delta": 1},
        {"op": "send", "queue": queue, "body": "receipt"},
        {"op": "pause"},
    ]}));
    s.call(json!({"op": "await_pause"}));
    s.enter(Phase::Failover);
    s.other.put(balance.clone(), "100").unwrap();
    s.call(json!({"op": "resume"}));
    transaction.result();
    assert_eq!(s.stored(&balance).as_deref(), Some("101"));
    assert_eq!(s.counts(&queue).depth(), 1);
}

/// Every transaction succeeds and is applied once. Adds without reads would reveal a commit that is applied twice.
fn failover_during_commits(s: &Session<'_>) {
    let keys = ["a", "b", "c"].map(|name| s.key(name));
    let steps: Vec<Value> = keys.iter().map(|key| json!({"op": "add", "key": key, "delta": 1})).collect();
    let mut commits = 0_u32;
    let mut commit = || {
        s.call(json!({"op": "transact", "steps": steps}));
        commits += 1;
    };
    s.enter(Phase::BeforeFailover);
    s.repeat_until_next_phase(&mut commit);
    commit();
    for key in &keys {
        assert_eq!(s.stored(key), Some(commits.to_string()));
    }
}

fn close(s: &Session<'_>) {
    let (mine, taken) = (s.key("mine"), s.key("taken"));
    let _taken = acquire(s, &taken);
    s.call(json!({"op": "lock", "key": mine, "ttl": HOUR}));
    s.call(json!({"op": "watch", "prefix": s.key("watched/")}));
    let waits =
        [json!({"op": "lock", "key": taken, "ttl": HOUR}), json!({"op": "wait", "key": s.key("absent")})]
            .map(|command| s.start(command));
    let loops =
        [json!({"op": "next_change"}), json!({"op": "receive", "queue": s.key("queue"), "visibility": HOUR})]
            .map(|command| s.start(command));
    // Count the time only once the driver has read these commands.
    assert_eq!(s.call(json!({"op": "held"})), true);
    waits.iter().chain(&loops).for_each(|call| call.still_runs_after(MOMENT));

    s.call(json!({"op": "close"}));
    for call in waits {
        call.fails(&["UnavailableError"]);
    }
    for call in loops {
        assert_eq!(call.result(), Value::Null);
    }
    assert_eq!(s.call(json!({"op": "held"})), false);
    s.start(json!({"op": "release"})).fails(&["LockLost"]);
    drop(acquire(s, &mine));
}

/// A canceled call does not keep the lock or the job that it was waiting for, and the client remains usable.
fn cancellation(s: &Session<'_>) {
    let (key, queue) = (s.key("lock"), s.key("queue"));
    let lock = json!({"op": "lock", "key": key, "ttl": HOUR});
    let receive = json!({"op": "receive", "queue": queue, "visibility": HOUR});
    let cancel = |mut command: Value| {
        command["cancelable"] = json!(true);
        let call = s.start(command);
        call.still_runs_after(MOMENT);
        s.call(json!({"op": "cancel"}));
        call.fails(&["Canceled"]);
    };
    cancel(json!({"op": "wait", "key": s.key("absent")}));

    let taken = acquire(s, &key);
    cancel(lock.clone());
    assert!(taken.release().unwrap());
    assert!(s.call(lock).is_u64());

    cancel(receive.clone());
    s.other.queue(queue).send("job").unwrap();
    assert_eq!(s.call(receive), json!({"body": "job", "attempts": 1}));
}

/// Calls end at their time limit, and the class of a write's error tells the truth about its effect.
fn time_limits_in_an_outage(s: &Session<'_>) {
    let (read, written) = (s.key("read"), s.key("written"));
    s.call(json!({"op": "put", "key": s.key("before"), "value": "1"}));
    s.enter(Phase::Outage);
    let put = s.start(json!({"op": "put", "key": written, "value": "1", "timeout": 1}));
    // A leader serves reads until its lease ends.
    let get = || s.start(json!({"op": "get", "key": read, "timeout": 1})).outcome().err();
    assert_eq!(wait_until("reads fail", REPLY_MAX, get).unwrap()["class"], "UnavailableError");
    let put = put.fails(&["UnavailableError", "OutcomeUnknown"]);
    let increment = json!({"op": "increment", "key": read, "delta": 1});
    let transaction = s.start(json!({"op": "transact", "steps": [increment], "timeout": 1}));
    s.start(json!({"op": "wait", "key": read, "timeout": 1})).fails(&["UnavailableError"]);
    transaction.fails(&["UnavailableError"]);

    s.enter(Phase::Recovery);
    let is_applied = put["class"] == "OutcomeUnknown" && s.call(json!({"op": "resolve"})) == true;
    assert_eq!(s.stored(&written).is_some(), is_applied, "{put}");
    assert_eq!(s.stored(&read), None);
}

/// The client's timeout does not limit a call that waits, even if the outage began before the call.
fn waits_outlast_an_outage(s: &Session<'_>) {
    let (key, queue) = (s.key("key"), s.key("queue"));
    let connect = || s.start(json!({"op": "connect", "timeout": 2})).outcome().ok();
    wait_until("the client connects", REPLY_MAX, connect).unwrap();
    s.enter(Phase::Outage);
    let wait = s.start(json!({"op": "wait", "key": key}));
    let lock = s.start(json!({"op": "lock", "key": s.key("lock"), "ttl": HOUR}));
    let receive = s.start(json!({"op": "receive", "queue": queue, "visibility": 5}));
    let limited = s.start(json!({"op": "lock", "key": s.key("limited"), "ttl": HOUR, "timeout": 1}));
    lock.still_runs_after(Duration::from_secs(3));
    limited.fails(&["UnavailableError", "OutcomeUnknown"]);

    s.enter(Phase::Recovery);
    s.other.put(key, "here").unwrap();
    s.other.queue(queue).send("job").unwrap();
    assert_eq!(wait.result(), "here");
    assert!(lock.result().is_u64());
    assert_eq!(receive.result()["body"], "job");
}

/// The holder has not noticed the loss yet, so only the commit's own check can stop the write.
fn deleted_lock(s: &Session<'_>) {
    let (key, counter) = (s.key("lock"), s.key("counter"));
    let fenced =
        json!({"op": "transact", "fenced": true, "steps": [{"op": "add", "key": counter, "delta": 1}]});
    let number = s.call(json!({"op": "lock", "key": key, "ttl": HOUR})).as_u64().unwrap();
    s.call(fenced.clone());
    assert_eq!(s.call(json!({"op": "held"})), true);

    let put = json!({"op": "put", "key": key, "value": "1"});
    let beside = json!({"op": "put", "key": s.key("beside"), "value": "1"});
    for plain in [json!({"op": "transact", "steps": [beside, put]}), put, json!({"op": "delete", "key": key})]
    {
        assert_eq!(s.start(plain).fails(&["RequestError"])["lock_held"], true);
    }
    assert_eq!(s.stored(&s.key("beside")), None);
    s.other.delete_with(key.clone(), Condition::IfVersion(number).into()).unwrap();
    let successor = acquire(s, &key);
    assert!(successor.fence().number() > number);
    s.start(fenced).fails(&["LockLost"]);
    assert_eq!(s.stored(&counter).as_deref(), Some("1"));
    assert_eq!(s.call(json!({"op": "held"})), false);
    s.start(json!({"op": "release"})).fails(&["LockLost"]);
    // A single attempt can time out on a busy machine.
    let try_lock = || s.start(json!({"op": "lock", "key": key, "ttl": HOUR, "timeout": 0})).outcome().ok();
    assert_eq!(wait_until("an attempt ends", REPLY_MAX, try_lock).unwrap(), Value::Null);
    assert!(successor.release().unwrap());
}

/// The holder notices the loss without the cluster's help, and the lock stays lost.
///
/// The client makes its first call after the failover, so it must have discovered the other nodes while it was idle.
fn lock_lost_in_an_outage(s: &Session<'_>) {
    let (key, counter) = (s.key("lock"), s.key("counter"));
    s.enter(Phase::Failover);
    let number = s.call(json!({"op": "lock", "key": key, "ttl": 3})).as_u64().unwrap();
    s.enter(Phase::Outage);
    s.call(json!({"op": "await_loss"}));

    s.enter(Phase::Recovery);
    let add = json!({"op": "add", "key": counter, "delta": 1});
    s.start(json!({"op": "transact", "fenced": true, "steps": [add]})).fails(&["LockLost"]);
    assert_eq!(s.stored(&counter), None);
    assert_eq!(s.call(json!({"op": "held"})), false);
    s.start(json!({"op": "release"})).fails(&["LockLost"]);
    assert!(acquire(s, &key).fence().number() > number);
}

/// A watch has no gaps or repeats after a failover, after an outage, and when it is reopened at a cursor.
fn resumed_watch(s: &Session<'_>) {
    let put = |name: &str| s.other.put(s.key(name), name.to_owned()).unwrap();
    let next = || s.start(json!({"op": "next_change"}));
    let expect = |change: Value, kind: &str, name: &str| {
        let expected = json!([kind, s.key(name), (kind == "put").then_some(name)]);
        assert_eq!(json!([change["kind"], change["key"], change["value"]]), expected);
        change["cursor"].clone()
    };
    s.call(json!({"op": "watch", "prefix": s.key("")}));
    put("first");
    let cursor = expect(next().result(), "put", "first");
    put("unread");
    s.enter(Phase::Failover);
    put("after_failover");
    expect(next().result(), "put", "unread");
    expect(next().result(), "put", "after_failover");
    s.enter(Phase::Outage);
    let waiting = next();
    s.enter(Phase::Recovery);
    s.other.delete(s.key("first")).unwrap();
    expect(waiting.result(), "delete", "first");

    s.call(json!({"op": "watch", "prefix": s.key(""), "after": cursor}));
    for (kind, name) in [("put", "unread"), ("put", "after_failover"), ("delete", "first")] {
        expect(next().result(), kind, name);
    }
}

fn error_classes(s: &Session<'_>) {
    let (word, stock, unwritten) = (s.key("word"), s.key("stock"), s.key("unwritten"));
    let version = s.other.put(word.clone(), "text").unwrap().version;
    let put = json!({"op": "put", "key": unwritten, "value": "1"});
    let after_a_put = |step: &Value| json!({"op": "transact", "steps": [put, step]});

    let create = json!({"op": "put", "key": word, "value": "other", "if_version": 0});
    let error = s.start(after_a_put(&create)).fails(&["WriteConditionFailed"]);
    assert_eq!((&error["key"], &error["current_version"]), (&json!(word), &json!(version)));
    assert_eq!(s.start(create).fails(&["ConditionFailed"])["current_version"], version);

    for (add, class) in [
        (json!({"op": "add", "key": stock, "delta": -1, "at_least": 0}), "OutOfBounds"),
        (json!({"op": "add", "key": word, "delta": 1}), "NotAnInteger"),
    ] {
        for command in [after_a_put(&add), add.clone()] {
            assert_eq!(s.start(command).fails(&[class])["key"], add["key"]);
        }
    }
    assert_eq!(s.stored(&unwritten), None);

    s.start(json!({"op": "put", "key": "k".repeat(100_000), "value": "1"})).fails(&["RequestError"]);
    // A client may present its token when it connects, or with its first request.
    let connected = s.start(json!({"op": "connect", "timeout": 30, "token": "wrong"})).outcome();
    let read = connected.and_then(|_| s.start(json!({"op": "get", "key": word})).outcome());
    assert_eq!(read.unwrap_err()["class"], "AccessError");
}

fn unique_violation(s: &Session<'_>) {
    let (index, counter) = (format!("{}_email", s.driver.name), s.key("count"));
    let definition = IndexDefinition::new(s.key("user/"), [parse_path("email").unwrap()]).unique();
    s.other.create_index_with(&index, definition).unwrap();
    s.other.wait_for_index(&index, REPLY_MAX).unwrap();
    let put = |user: &str| json!({"op": "put", "key": s.key(user), "value": r#"{"email":"a@example.com"}"#});
    s.call(put("user/ann"));
    let count = json!({"op": "add", "key": counter, "delta": 1});
    for command in [put("user/bob"), json!({"op": "transact", "steps": [count, put("user/bob")]})] {
        assert_eq!(s.start(command).fails(&["UniqueViolation"])["index"], json!(index));
    }
    assert_eq!((s.stored(&s.key("user/bob")), s.stored(&counter)), (None, None));
}

/// A worker whose job has gone to another worker can neither acknowledge it nor commit its effects.
fn lost_job(s: &Session<'_>) {
    let (queue, counter) = (s.key("queue"), s.key("done"));
    let ack = json!({"op": "ack", "queue": queue});
    let complete = json!({"op": "transact", "steps": [{"op": "add", "key": counter, "delta": 1}, ack]});
    s.other.queue(queue.clone()).send("slow").unwrap();
    s.call(json!({"op": "receive", "queue": queue, "visibility": 1}));
    assert!(receive(s, &queue).attempts > 1);
    s.start(complete.clone()).fails(&["JobLost"]);
    s.start(ack).fails(&["JobLost"]);
    assert_eq!(s.stored(&counter), None);

    s.other.queue(queue.clone()).send("quick").unwrap();
    assert_eq!(s.call(json!({"op": "receive", "queue": queue, "visibility": HOUR}))["body"], "quick");
    s.call(complete.clone());
    s.start(complete).fails(&["JobLost"]);
    assert_eq!(s.stored(&counter).as_deref(), Some("1"));
}

/// Acquires a lock through the other client.
fn acquire(s: &Session<'_>, key: &str) -> Lock {
    let options = LockOptions::new(Duration::from_secs(HOUR)).wait(REPLY_MAX);
    s.other.lock_with(key.to_owned(), options).unwrap().expect("the lock is released")
}

/// Receives a job through the other client.
fn receive(s: &Session<'_>, queue: &str) -> Job {
    let options = ReceiveOptions::default().visibility(Duration::from_secs(HOUR));
    s.other.queue(queue).receive(options).next_batch(1, REPLY_MAX).unwrap().pop().expect("a job is delivered")
}
