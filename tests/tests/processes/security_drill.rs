//! A shop runs with JWTs, encryption and a strict audit log, while a seeded operator edits, rotates, breaks and
//! restores issuers, keys and logs, and restarts nodes.
//!
//! No valid client may end, no invalid one may be served, every node that `may-stop` releases must start again, and
//! every acknowledged order must have its audit record.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::collections::BTreeSet;
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use krita_runtime::sim::Random;
use krita_tests::process::wait_until;
use krita_tests::rest::Rest;
use krita_tests::seeds;
use kritaclient::blocking::Client;
use kritaclient::{Error, WatchOptions};
use serde_json::{Value, json};

use crate::jwts::Provider;
use crate::safeguards::{ENCRYPTED, Site, WAIT_MAX};

#[derive(Clone, Copy, Debug)]
enum Step {
    EditIssuer,
    RotateSigningKey,
    BreakProvider,
    RotateMasterKey,
    OverwriteMasterKey,
    BreakLog,
    Restart,
    Restore,
}

const STEPS: [Step; 8] = [
    Step::EditIssuer,
    Step::RotateSigningKey,
    Step::BreakProvider,
    Step::RotateMasterKey,
    Step::OverwriteMasterKey,
    Step::BreakLog,
    Step::Restart,
    Step::Restore,
];

/// What the operator has done to one node.
#[derive(Default)]
struct Node {
    issuer_edits: usize,
    rotations: u64,
    has_wrong_key: bool,
    has_broken_log: bool,
}

impl Node {
    fn key(&self) -> u64 {
        1 + self.rotations
    }

    fn settings(&self, issuer: &str) -> String {
        let mut entry = json!({ "issuer": issuer, "audience": "krita" });
        match self.issuer_edits % 3 {
            1 => (entry["audience"], entry["name_claim"]) = (json!(["old", "krita"]), json!("sub")),
            2 => entry["jwks_url"] = json!(format!("{issuer}/jwks")),
            _ => {}
        }
        let file = if self.has_broken_log { "/dev/full" } else { "audit.log" };
        format!(
            "{ENCRYPTED}audit_file: {file}\naudit_writes: true\naudit_strict: true\njwt_issuers: [{entry}]\n"
        )
    }
}

struct Operator {
    site: Site,
    provider: Provider,
    nodes: [Node; 3],
}

impl Operator {
    fn take(&mut self, step: Step, number: u16) {
        let Self { site, provider, nodes } = self;
        let node = &mut nodes[usize::from(number) - 1];
        match step {
            Step::EditIssuer => node.issuer_edits += 1,
            Step::RotateSigningKey => {
                provider.ask("recover");
                provider.ask("rotate RS256");
                fs::write(site.file(1, "jwt.new"), provider.ask("issue")).unwrap();
                fs::rename(site.file(1, "jwt.new"), site.file(1, "jwt")).unwrap();
            }
            Step::BreakProvider => drop(provider.ask("fail")),
            Step::RotateMasterKey => {
                site.rotate_key(number, node.key() + 1, node.key());
                (node.rotations, node.has_wrong_key) = (node.rotations + 1, false);
            }
            Step::OverwriteMasterKey => {
                site.supply_keys(number, &[1_000]);
                node.has_wrong_key = true;
            }
            Step::BreakLog => node.has_broken_log = true,
            Step::Restore => {
                provider.ask("recover");
                site.supply_keys(number, &[node.key()]);
                (node.has_wrong_key, node.has_broken_log) = (false, false);
            }
            Step::Restart => {
                let verdict = || {
                    let verdict = site.control(&format!("node may-stop node{number} -o json"));
                    let verdict: Value = serde_json::from_slice(&verdict.stdout).ok()?;
                    (verdict["shards"] == json!([])).then(|| verdict["may_stop"] == true)
                };
                let may_stop = wait_until("the other nodes have caught up", WAIT_MAX, verdict).unwrap();
                assert_eq!(may_stop, !node.has_wrong_key);
                if may_stop {
                    assert_eq!(site.cluster.stop(number, WAIT_MAX), Some(0));
                    site.cluster.start_node(number);
                    let is_ready = || Rest::of(&site.cluster, number).connect().ok().map(drop);
                    wait_until("the node listens again", WAIT_MAX, is_ready).unwrap();
                }
            }
        }
        site.configure(number, &node.settings(&provider.issuer));
        site.await_status(number, "its status shows what is broken", |status| {
            status["state"] == "serving"
                && status["encryption"]["key_problem"].is_string() == node.has_wrong_key
                && status["problems"].to_string().contains("audit log") == node.has_broken_log
        });
        assert_eq!(site.check(number).code == Some(0), !node.has_wrong_key);
    }

    /// Expects that a node serves none of the JWTs that are wrong in one way each.
    fn try_invalid_jwts(&mut self, number: u16) {
        let invalid: Vec<(String, String)> = serde_json::from_str(&self.provider.ask("invalid")).unwrap();
        let rest = &Rest::of(&self.site.cluster, number);
        std::thread::scope(|scope| {
            for (reason, jwt) in &invalid {
                scope.spawn(move || {
                    let call =
                        || rest.with_token(jwt).connect()?.call("PUT", "/v1/kv/shop/forged", &[], b"1");
                    let status = wait_until("the node responds", WAIT_MAX, || call().ok()).unwrap().status;
                    assert!([401, 429, 503].contains(&status), "{reason}: {status}");
                });
            }
        });
    }
}

/// Ends the shop's threads, also if the operator panics.
struct Closing<'a>(&'a AtomicBool);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Places orders, and returns the acknowledged ones. An outage may fail a call, but no denial may.
fn place_orders(client: &Client, is_closed: &AtomicBool, placed: &AtomicUsize) -> BTreeSet<String> {
    let mut orders = BTreeSet::new();
    for key in (0..1_000_000).map(|number| format!("shop/order/{number}")) {
        if is_closed.load(Ordering::Relaxed) {
            break;
        }
        match client.put(key.clone(), "paid") {
            Ok(_) => placed.store(orders.len() + usize::from(orders.insert(key)), Ordering::Relaxed),
            Err(error) => assert!(!matches!(error, Error::Denied(_)), "{error}"),
        }
        // At full speed, the audit log would rotate away the records that the drill checks.
        std::thread::sleep(Duration::from_millis(20));
    }
    orders
}

fn drill(seed: u64) {
    let Some(provider) = Provider::start() else { return };
    let settings = Node::default().settings(&provider.issuer);
    let mut operator = Operator { site: Site::start(&[&*settings; 3]), provider, nodes: Default::default() };
    let issuer = &operator.provider.issuer;
    for line in [
        &*format!("token create shop --issuer {issuer} --subject pay --read shop/ --write shop/"),
        "cluster set require_encryption on --yes",
        "cluster set require_audit on --yes",
    ] {
        operator.site.control(line).expect(0);
    }
    operator.take(Step::RotateSigningKey, 1);
    let options = operator.site.cluster.client_options().token_file(operator.site.file(1, "jwt")).unwrap();
    let client = Client::connect(options).unwrap();
    let mut watched = WatchOptions::prefix("shop/order/");
    watched.progress_interval = Duration::from_millis(250);
    let mut watch = client.watch(watched).unwrap();
    watch.next_page().unwrap();

    let (is_closed, placed, seen) = (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    let orders = std::thread::scope(|scope| {
        let closing = Closing(&is_closed);
        let shop = scope.spawn(|| place_orders(&client, &is_closed, &placed));
        scope.spawn(|| {
            while !is_closed.load(Ordering::Relaxed) {
                seen.fetch_add(
                    watch.next_page().expect("the watch does not end").changes.len(),
                    Ordering::Relaxed,
                );
            }
        });
        let random = Random::new(seed);
        let mut steps = [STEPS, STEPS].concat();
        while !steps.is_empty() {
            let (step, node) = (steps.swap_remove(random.index(steps.len())), 1 + random.below(3) as u16);
            println!("seed {seed}: {step:?} on node{node}");
            operator.take(step, node);
            if matches!(step, Step::Restart | Step::EditIssuer) {
                operator.try_invalid_jwts(node);
            }
        }
        (1..=3).for_each(|node| operator.take(Step::Restore, node));
        operator.take(Step::Restart, 1 + random.below(3) as u16);
        let before = placed.load(Ordering::Relaxed);
        let has_recovered =
            || (placed.load(Ordering::Relaxed).min(seen.load(Ordering::Relaxed)) > before).then_some(());
        wait_until("the shop and its watch continue", WAIT_MAX, has_recovered).unwrap();
        drop(closing);
        shop.join().unwrap()
    });

    assert_eq!(client.get("shop/forged").unwrap(), None);
    let Site { cluster, .. } = &mut operator.site;
    let mut recorded = BTreeSet::new();
    for node in 1..=3 {
        assert_eq!(cluster.stop(node, WAIT_MAX), Some(0));
        for file in ["../audit.log", "audit-unwritten"] {
            let text = fs::read_to_string(cluster.data_directory(node).join(file)).unwrap_or_default();
            let records = text.lines().map(|line| line.parse::<Value>().unwrap());
            recorded.extend(records.filter_map(|it| Some(it["key"].as_str()?.to_owned())));
        }
    }
    assert_eq!(Vec::from_iter(orders.difference(&recorded)), [""; 0], "of {} orders", orders.len());
}

#[test]
fn security_survives_its_operator() {
    seeds::chosen([1]).into_iter().for_each(drill);
}
