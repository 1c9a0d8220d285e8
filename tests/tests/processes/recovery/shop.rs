//! A shop whose orders use idempotency keys, transactions, a unique index, a queue and TTLs, and its invariants.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::process::{StopOnDrop, wait_until};
use krita_tests::rest::{Connection, Response, Rest};
use kritaclient::ScanOptions;
use kritaclient::blocking::Client;
use serde_json::{Value, json};

use super::{OK, Site, WAIT_MAX, now_ms};

/// The counters that an order's plain batch increments. They are spread over the slices.
const SHARES: u64 = 5;

/// The keys under `shop/`, without that prefix.
pub(super) type State = BTreeMap<String, String>;

/// When a payment was first sent, and when it was acknowledged.
pub(super) type Times = (u64, u64);

/// A client of the first node.
pub(super) struct Shop {
    connection: Connection,
    version_floor: String,
}

impl Shop {
    pub(super) fn open(site: &Site) {
        site.control(&["index", "create", "refs", "--prefix", "shop/doc/", "--field", "ref", "--unique"])
            .expect(OK);
        site.client.wait_for_index("refs", WAIT_MAX).unwrap();
    }

    pub(super) fn at(site: &Site) -> Self {
        Self { connection: Rest::of(&site.cluster, 1).connect().unwrap(), version_floor: "0".to_owned() }
    }

    /// Sends a request until it has a final response.
    fn post(&mut self, path: &str, key: Option<&str>, body: &Value) -> Response {
        let floor = self.version_floor.clone();
        let mut headers = vec![("Content-Type", "application/json"), ("Krita-Version-Floor", &floor)];
        headers.extend(key.map(|key| ("Idempotency-Key", key)));
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let mut last = String::new();
        let send = || {
            let response = self.connection.call("POST", path, &headers, body.as_bytes()).unwrap();
            self.version_floor = response.header("krita-version-floor").unwrap_or(&floor).to_owned();
            last = String::from_utf8_lossy(&response.body).into_owned();
            let is_retryable = matches!(response.status, 429 | 500..)
                || response.status == 424 && !last.contains("read-only");
            (!is_retryable).then_some(response)
        };
        wait_until(path, WAIT_MAX, send).unwrap_or_else(|error| panic!("{error}: {last}"))
    }

    /// Returns false if the cluster is read-only.
    fn write(&mut self, path: &str, key: &str, body: &Value) -> bool {
        let response = self.post(path, Some(key), body);
        !String::from_utf8_lossy(&response.body).contains("read-only") && response.expect(200).status == 200
    }

    /// The payment of an order. It also hands the only seat over from the previous order.
    fn pay(&mut self, order: u64) -> bool {
        let operations = json!([
            add(&format!("paid/{order}"), 1),
            add("payer", -1),
            add("merchant", 1),
            { "put": { "key": format!("shop/doc/order/{order}"), "json": { "ref": order } } },
            { "put": { "key": format!("shop/doc/seat/{}", order + 1), "json": { "ref": "seat" } } },
            { "delete": { "key": format!("shop/doc/seat/{order}") } },
            { "put": { "key": format!("shop/receipt/{order}"), "value": "1", "ttl": 36_000 } },
            { "put": { "key": format!("cart/{order}"), "value": "1", "ttl": 1 } },
            { "send": { "queue": "ship", "value": order.to_string() } },
        ]);
        self.write("/v1/batch", &format!("pay-{order}"), &json!({ "atomic": true, "operations": operations }))
    }

    /// The other writes of an order: a single one, and a plain batch. A delete keeps the part of a batch that spans
    /// shards from running as a transaction.
    fn settle(&mut self, order: u64) -> bool {
        let mut operations =
            Vec::from_iter((0..SHARES).map(|share| add(&format!("share/{order}/{share}"), 1)));
        operations.extend((order % 2 == 1).then(|| json!({ "delete": { "key": format!("cart/{order}") } })));
        self.write(&format!("/v1/add/shop/tip/{order}"), &format!("tip-{order}"), &json!({ "delta": 1 }))
            && self.write("/v1/batch", &format!("share-{order}"), &json!({ "operations": operations }))
    }

    /// Takes one order. Returns false if the cluster is or becomes read-only.
    pub(super) fn order(&mut self, order: u64) -> bool {
        self.pay(order) && self.settle(order)
    }

    /// Ships up to `limit` orders, each together with the ack of its job.
    fn ship(&mut self, limit: usize) {
        let received = self.post(
            &format!("/v1/queues/ship/receive?limit={limit}&visibility=3&wait=0"),
            None,
            &Value::Null,
        );
        for job in received.json()["jobs"].as_array().into_iter().flatten() {
            let shipped = add(&format!("shipped/{}", job["value"].as_str().unwrap()), 1);
            let operations = json!([{ "ack": { "queue": "ship", "receipt": job["receipt"] } }, shipped]);
            self.post("/v1/batch", None, &json!({ "atomic": true, "operations": operations }));
        }
    }

    /// Takes orders from number `first` on, while `meanwhile` runs and the cluster admits writes. `meanwhile` gets a
    /// function that waits for some more orders. Returns the times of the acknowledged payments.
    pub(super) fn run(mut self, first: u64, meanwhile: impl FnOnce(&dyn Fn())) -> Vec<Times> {
        let (has_ended, count) = (AtomicBool::new(false), AtomicU64::new(0));
        thread::scope(|scope| {
            let orders = scope.spawn(|| {
                let mut times = Vec::new();
                for order in (first..).take_while(|_| !has_ended.load(Ordering::Relaxed)) {
                    let began_ms = now_ms();
                    if !self.pay(order) {
                        break;
                    }
                    times.push((began_ms, now_ms()));
                    if self.settle(order) && order % 2 == 1 {
                        self.ship(1);
                    }
                    count.fetch_add(1, Ordering::Relaxed);
                    // The pace keeps the shop small enough to restore many times.
                    thread::sleep(Duration::from_millis(150));
                }
                times
            });
            let stop = StopOnDrop(&has_ended);
            meanwhile(&|| {
                let wanted = count.load(Ordering::Relaxed) + 4;
                let has_more =
                    || (count.load(Ordering::Relaxed) >= wanted || orders.is_finished()).then_some(());
                wait_until("orders arrive", WAIT_MAX, has_more).unwrap();
            });
            drop(stop);
            orders.join().unwrap()
        })
    }

    /// Sends all orders again, and checks that each has then had its effects exactly once.
    pub(super) fn retry_all(&mut self, client: &Client, orders: u64) {
        for order in 0..orders {
            assert!(self.order(order), "the cluster is read-only");
        }
        let all_shipped = || {
            self.ship(20);
            (client.count(ScanOptions::prefix("shop/shipped/")).unwrap() >= orders).then_some(())
        };
        wait_until("every order is shipped", WAIT_MAX, all_shipped).unwrap();
        let state = read(client);
        assert_eq!([check(&state), count(&state, "tip/"), count(&state, "share/") / SHARES], [orders; 3]);
        let duplicate = client.put("shop/doc/other", r#"{"ref":"seat"}"#);
        assert!(matches!(duplicate, Err(kritaclient::Error::UniqueViolation { .. })), "{duplicate:?}");
        assert!(client.get_record("shop/receipt/0").unwrap().unwrap().deadline.is_some());
        self.post("/v1/add/shop/other", Some("tip-0"), &json!({ "delta": 1 })).expect(422);
    }
}

fn add(key: &str, delta: i64) -> Value {
    json!({ "add": { "key": format!("shop/{key}"), "delta": delta } })
}

pub(super) fn read(client: &Client) -> State {
    let (text, snapshot) =
        (|bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned(), client.snapshot().unwrap());
    let items = snapshot.scan(ScanOptions::prefix("shop/")).map(Result::unwrap);
    items.map(|item| (text(&item.key["shop/".len()..]), text(&item.value))).collect()
}

fn count(state: &State, prefix: &str) -> u64 {
    state.keys().filter(|key| key.starts_with(prefix)).count() as u64
}

/// Checks that a state is one that the shop really had, and returns its number of payments.
pub(super) fn check(state: &State) -> u64 {
    let (paid, balance) =
        (count(state, "paid/"), |key| state.get(key).map_or(0, |it| it.parse::<i64>().unwrap()));
    assert_eq!([-balance("payer"), balance("merchant")], [paid as i64; 2], "{state:?}");
    assert_eq!([count(state, "doc/order/"), count(state, "receipt/")], [paid; 2], "{state:?}");
    assert!(
        count(state, "share/") >= paid.saturating_sub(1) * SHARES,
        "a payment lacks earlier writes: {state:?}"
    );
    let seats = Vec::from_iter(state.keys().filter_map(|key| key.strip_prefix("doc/seat/")));
    assert_eq!(seats, Vec::from_iter((paid > 0).then(|| paid.to_string())));
    for (key, value) in state {
        let Some((kind @ ("paid" | "tip" | "share" | "shipped"), order)) = key.split_once('/') else {
            continue;
        };
        assert_eq!(value, "1", "{key} was applied more than once");
        let order: u64 = order.split('/').next().unwrap().parse().unwrap();
        let has_cause = order < paid && (kind != "share" || state.contains_key(&format!("tip/{order}")));
        assert!(has_cause, "{key} lacks its cause among {paid} payments");
    }
    paid
}
