//! Cross-shard transactions on real nodes: transfers between accounts while leaders are killed, and the same guarantees
//! through REST and the CLI.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{Cluster, StopOnDrop, run, wait_until};
use krita_tests::python;
use krita_tests::rest::Rest;
use krita_tests::source::root;
use kritaclient::blocking::{Client, Transaction};
use kritaclient::{Error, ErrorCode, IdempotencyKey, Once, Result, ScanOptions};

const ACCOUNTS: u64 = 12;
const OPENED_WITH: u64 = 100;
const TELLERS: u64 = 8;

/// The numbers of transfers and audits that must succeed after a kill, before the next kill.
const TRANSFERS_PER_KILL: u64 = 100;
const AUDITS_PER_KILL: u64 = 3;

/// The maximum number of writes. It is high enough that some of them have an unknown outcome.
const WRITES_MAX: u32 = 20_000;

const HEALTH_MAX: Duration = Duration::from_secs(60);

fn account(number: u64) -> String {
    format!("acct/{number}")
}

fn coins(t: &mut Transaction, account: &str) -> Result<u64> {
    let found = t.get(account.to_owned())?;
    Ok(found.map_or(0, |text| String::from_utf8_lossy(&text).parse().expect("only numbers are written")))
}

fn sum(client: &Client) -> Result<u64> {
    client.transact(|t| (0..ACCOUNTS).map(|number| coins(t, &account(number))).sum())
}

/// The errors that a leader's death can cause. The transaction is still applied entirely or not at all.
fn tolerated(error: &Error) -> bool {
    matches!(
        error,
        Error::UnknownOutcome(_)
            | Error::Unavailable(_)
            | Error::ConditionFailed { .. }
            | Error::Contention(_)
    )
}

/// Tellers that transfer coins between accounts, and an auditor that checks the total.
pub(crate) struct Bank {
    client: Client,
    transfers: AtomicU64,
    audits: AtomicU64,
}

impl Bank {
    pub(crate) fn open(cluster: &Cluster) -> Self {
        let client = Client::connect(cluster.client_options()).expect("the cluster is available");
        let opened = client.transact(|t| {
            (0..ACCOUNTS).for_each(|number| t.put(account(number), OPENED_WITH.to_string()));
            Ok(())
        });
        opened.expect("the accounts are opened");
        Self { client, transfers: AtomicU64::new(0), audits: AtomicU64::new(0) }
    }

    /// Runs the tellers and the auditor until `faults` returns, which must leave the cluster healthy.
    pub(crate) fn run_during(&self, faults: impl FnOnce()) {
        let ended = AtomicBool::new(false);
        let repeat = |successes: &AtomicU64, work: &dyn Fn(u64) -> Result<()>| {
            for round in (0..).take_while(|_| !ended.load(Ordering::Relaxed)) {
                match work(round) {
                    Ok(()) => drop(successes.fetch_add(1, Ordering::Relaxed)),
                    Err(error) => assert!(tolerated(&error), "{error}"),
                }
            }
        };
        thread::scope(|scope| {
            let _stop = StopOnDrop(&ended);
            for teller in 0..TELLERS {
                scope.spawn(move || repeat(&self.transfers, &|round| self.transfer(teller, round)));
            }
            scope.spawn(|| repeat(&self.audits, &|_| self.audit()));
            faults();
        });
        self.audit().expect("the cluster is available");
    }

    pub(crate) fn await_progress(&self) {
        let made = || (self.transfers.load(Ordering::Relaxed), self.audits.load(Ordering::Relaxed));
        let before = made();
        let progressed = wait_until("transfers and audits continue", HEALTH_MAX, || {
            let now = made();
            (now.0 > before.0 + TRANSFERS_PER_KILL && now.1 > before.1 + AUDITS_PER_KILL).then_some(())
        });
        progressed.unwrap_or_else(|error| panic!("{error}"));
    }

    fn transfer(&self, teller: u64, round: u64) -> Result<()> {
        // One number is even and the other odd, so the accounts differ.
        let [from, to] = [round * 7 + teller, round * 5 + 3 * teller + 1].map(|it| account(it % ACCOUNTS));
        self.client.transact(|t| {
            let has = coins(t, &from)?;
            let amount = has.min(1 + round % 9);
            t.put(from.clone(), (has - amount).to_string());
            if teller < TELLERS / 2 {
                let gets = coins(t, &to)?;
                t.put(to.clone(), (gets + amount).to_string());
            } else {
                t.add(to.clone(), amount.cast_signed());
            }
            Ok(())
        })
    }

    fn audit(&self) -> Result<()> {
        assert_eq!(sum(&self.client)?, ACCOUNTS * OPENED_WITH, "the reads are consistent");
        Ok(())
    }
}

#[test]
fn transfers_preserve_the_total_during_leader_kills() {
    let mut cluster = Cluster::start(3);
    let bank = Bank::open(&cluster);
    bank.run_during(|| {
        for node in [1, 2, 3] {
            cluster.kill(node);
            bank.await_progress();
            cluster.start_node(node);
            cluster.await_health(HEALTH_MAX);
        }
    });
    cluster.await_equal_replicas(&bank.client, HEALTH_MAX);
}

#[test]
fn atomic_batches_work_through_rest_and_the_cli() {
    let cluster = Cluster::start(3);
    let rest = Rest::of(&cluster, 2);
    let put = |value: &str, condition: &str| {
        let keys = ["color/red", "color/green", "color/blue"];
        let puts = keys.map(|key| {
            format!(
                r#"{{"put": {{"key": "{key}", "value": "{value}"{}}}}}"#,
                if key == "color/blue" { condition } else { "" }
            )
        });
        let check = r#"{"check": {"key": "absent", "if_version": 0}}"#;
        format!(r#"{{"atomic": true, "operations": [{}, {check}]}}"#, puts.join(", "))
    };
    let json = [("content-type", "application/json")];
    let batch = |body: String| rest.call("POST", "/v1/batch", &json, body.as_bytes());
    let applied = batch(put("1", "")).expect(200).json();
    assert_eq!((&applied["complete"], applied["results"].as_array().map(Vec::len)), (&true.into(), Some(4)));
    let refused = batch(put("2", r#", "if_version": 0"#)).expect(412).json();
    assert_eq!(
        (refused["error"]["name"].as_str(), refused["error"]["operation"].as_u64()),
        (Some("CONDITION_FAILED"), Some(2))
    );
    let values = || cluster.client(1, &["scan", "color/", "-o", "json"]).text();
    assert_eq!(values().matches(r#""value":"1""#).count(), 3, "{}", values());

    let lines = "{\"op\":\"put\",\"key\":\"color/red\",\"value\":\"3\"}\n{\"op\":\"delete\",\"key\":\"color/green\"}\n";
    let result =
        cluster.client_with_input(1, &["batch", "--atomic", "-o", "json"], lines.as_bytes()).expect(0);
    assert_eq!(result.json()["applied"], 2);
    assert_eq!(values().matches(r#""value""#).count(), 2, "{}", values());
    let get = "{\"op\":\"get\",\"key\":\"color/red\"}\n";
    cluster.client_with_input(1, &["batch", "--atomic"], get.as_bytes()).expect(1);
    let lines = "{\"op\":\"check\",\"key\":\"color/blue\",\"if_version\":1}\n".to_owned() + lines;
    let refused = cluster.client_with_input(1, &["batch", "--atomic"], lines.as_bytes()).expect(1);
    assert!(refused.stderr.contains("color/blue: the key's current version is"), "{}", refused.stderr);

    error_from_inconsistent_reads_is_retried(
        &Client::connect(cluster.client_options()).expect("the cluster is available"),
    );
    idempotency_key_commits_once(&cluster);
}

/// The CLI commits a key while a transaction with the same key is running.
fn idempotency_key_commits_once(cluster: &Cluster) {
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let debit = || cluster.client(1, &["add", "once", "-5", "--at-least", "0", "--idempotency-key", "debit"]);
    debit().expect(1);
    assert_eq!(client.was_applied("debit"), Ok(false));
    let unprefixed = client.transact_once(IdempotencyKey::new("deposit").prefix(""), |_| Ok(()));
    assert!(matches!(unprefixed, Err(Error::InvalidRequest(_))), "{unprefixed:?}");
    for expected in [Once::Applied(()), Once::AlreadyApplied] {
        let deposited = client.transact_once("deposit", |t| {
            t.add("once", 5);
            Ok(())
        });
        assert_eq!(deposited, Ok(expected));
    }
    let raced = client.transact_once("debit", |t| {
        assert_eq!(debit().expect(0).text(), "OK applied");
        t.add("once", -5);
        Ok(())
    });
    assert!(matches!(raced, Err(Error::KeyReused(_))), "{raced:?}");
    assert_eq!(debit().expect(0).text(), "OK already applied");
    cluster.client(1, &["add", "once", "900", "--idempotency-key", "debit"]).expect(1);
    assert_eq!(cluster.client(1, &["get", "once"]).text(), "0");
}

/// A transfer commits between a transaction's two reads. The inconsistent reads cause an error, which must lead to a
/// retry.
fn error_from_inconsistent_reads_is_retried(client: &Client) {
    let set = |from: &str, to: &str| {
        client.transact(|t| {
            t.put("from", from.to_owned());
            t.put("to", to.to_owned());
            Ok(())
        })
    };
    set("0", "100").expect("it is applied");
    let mut runs = 0;
    let counted = client.transact(|t| {
        let from = coins(t, "from")?;
        if runs == 0 {
            set("100", "0")?;
        }
        runs += 1;
        match from + coins(t, "to")? {
            0 => Err(Error::new(ErrorCode::InvalidArgument, "no coins at all")),
            coins => Ok(coins),
        }
    });
    assert_eq!((counted, runs), (Ok(100), 2));
}

/// Twelve players concurrently join a game for four. Each scans the players, and joins only if there are fewer than
/// four.
#[test]
fn range_checks_prevent_phantoms() {
    let cluster = Cluster::start(3);
    let client = Client::connect(cluster.client_options().timeout(Duration::from_secs(60)))
        .expect("the cluster is available");
    let join = |client: &Client, name: String| {
        client.transact(|t| {
            let has_space = t.scan(ScanOptions::prefix("game/").keys_only())?.len() < 4;
            if has_space {
                t.put(format!("game/{name}"), "here");
            }
            Ok(has_space)
        })
    };
    let joined = thread::scope(|scope| {
        let players = (0..12).map(|number| {
            let client = client.clone();
            scope.spawn(move || join(&client, number.to_string()).unwrap_or_else(|error| panic!("{error}")))
        });
        let players: Vec<_> = players.collect();
        players.into_iter().filter_map(|player| player.join().ok()).filter(|joined| *joined).count()
    });
    let there = client.scan(ScanOptions::prefix("game/")).count();
    assert_eq!((joined, there), (4, 4));

    let rest = Rest::of(&cluster, 2);
    let page = || rest.call("GET", "/v1/scan?prefix=game/&limit=10", &[], b"").expect(200).json();
    let before = page()["check_range"].clone();
    assert_eq!(before["keys"], 4);
    let operations = |range: &serde_json::Value| {
        format!(r#"[{{"put": {{"key": "game/over", "value": "yes"}}}}, {{"check_range": {range}}}]"#)
    };
    let batch = |range| {
        let body = format!(r#"{{"atomic": true, "operations": {}}}"#, operations(range));
        rest.call("POST", "/v1/batch", &[("content-type", "application/json")], body.as_bytes())
    };
    let alone = format!(r#"{{"operations": {}}}"#, operations(&before));
    rest.call("POST", "/v1/batch", &[("content-type", "application/json")], alone.as_bytes()).expect(400);
    batch(&before).expect(200);
    let refused = batch(&before).expect(412).json();
    assert_eq!(refused["error"]["operation"], 1, "{refused}");
    let command = |range| cluster.client_with_input(1, &["batch", "--atomic"], operations(range).as_bytes());
    command(&before).expect(1);
    command(&page()["check_range"]).expect(0);
}

/// A very short timeout gives many writes an unknown outcome. A settled outcome is final, even if the write is still in
/// flight.
#[test]
fn settle_makes_an_unknown_outcome_final() {
    let cluster = Cluster::start(3);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let impatient = client.with_timeout(Duration::from_millis(2));
    let mut settled = Vec::new();
    for number in 0..WRITES_MAX {
        let key = format!("impatient/{number}");
        if let Err(error @ Error::UnknownOutcome(_)) = impatient.put(key.clone(), "v") {
            settled.push((key, client.resolve(&error).unwrap_or_else(|error| panic!("{error}"))));
        }
        if settled.len() == 40 {
            break;
        }
    }
    assert!(!settled.is_empty(), "no write ended without an answer");
    cluster.await_equal_replicas(&client, HEALTH_MAX);
    for (key, version) in settled {
        let found = client.get(key.clone()).expect("the cluster is available").map(|entry| entry.version);
        assert_eq!(found, version, "{key}");
    }
    let known = client
        .put("k", "v")
        .map(|_| ())
        .and_then(|()| client.resolve(&Error::new(ErrorCode::Internal, "")).map(|_| ()));
    assert!(matches!(known, Err(Error::InvalidRequest(_))), "{known:?}");
}

/// Runs the example program as documented, and kills a node meanwhile.
#[test]
fn ledger_example_balances_despite_a_node_kill() {
    let Some(python) = python::with_package() else { return };
    let mut cluster = Cluster::start(3);
    let mut ledger = std::process::Command::new(python);
    ledger.arg(root().join("clients/python/examples/ledger.py")).args(["--seconds", "8"]);
    ledger.env("KRITA_HOST", "127.0.0.1").env("KRITA_PORT", cluster.port(1).to_string());
    ledger.env("KRITA_CLUSTER_NAME", cluster.cluster_name()).env("KRITA_TOKEN", cluster.token());
    ledger.env("KRITA_TLS_CERT_PATH", cluster.certificates());
    let result = thread::scope(|scope| {
        let ledger = scope.spawn(|| run(&mut ledger, &[]));
        let is_open = wait_until("the accounts are opened", HEALTH_MAX, || {
            (cluster.client(1, &["get", "ledger/ann"]).code == Some(0)).then_some(())
        });
        is_open.unwrap_or_else(|error| panic!("{error}"));
        cluster.kill(3);
        ledger.join().expect("it ends")
    });
    let text = result.expect(0).text();
    assert!(text.contains("every report added up"), "{text}");
}
