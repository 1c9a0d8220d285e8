//! REST callers that retry with idempotency keys under faults, with or without splits and merges.
//!
//! A caller sends each request to random nodes until it has a final response, often twice at once, and repeats old
//! requests. All final responses to one key must be equal except for their shard numbers, and in the end every counter
//! must have counted each successful request exactly once. Of two different requests that race for one key, exactly one
//! must be rejected.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use futures_util::io::{AsyncReadExt as _, AsyncWriteExt as _};
use krita_node::meta::Setting;
use krita_proto::counter;
use krita_runtime::{Runtime, timeout};

use crate::Counts;
use crate::scenario::client::Client;
use crate::scenario::{Harness, Phase, Running};
use crate::sharding::{Resharder, set};
use crate::trace::{self, EventLog};

const CALLERS: usize = 4;
const COUNTERS: usize = 6;

/// The number of adds that a caller sends at once, so that their claims can share an entry.
const BURST: usize = 12;

/// The retention of idempotency keys. It exceeds any clock error in the scenario.
const RETAIN_MS: u64 = 30 * 86_400_000;

/// Runs one seed; shards split and merge if it is odd. `shown`: the nodes' logs go to standard error.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let (event_log, resharder) = (EventLog::default(), Rc::new(Resharder::draw(seed)));
    let counts = trace::listen(&event_log, shown, || {
        let mut harness = Harness::new(seed, event_log.clone());
        if seed % 2 == 1 {
            harness = harness.resharded_by(resharder.clone());
        }
        if run_phases(&mut harness).is_continue() {
            harness.check_cluster();
        }
        harness.verdict()
    });
    let (mut counts, events) = (counts?, event_log.counts());
    counts.add("writes with their claim", events.claims_with_writes);
    counts.add("shared claims", events.shared_claims);
    Ok([counts, resharder.counts()].into_iter().sum())
}

/// What the callers share.
struct Ledger {
    addresses: Vec<String>,
    /// For each key, the sum of the deltas of all successful requests.
    expected: RefCell<BTreeMap<String, i64>>,
    /// Every request so far, with its first final response.
    history: RefCell<Vec<(Request, Response)>>,
}

#[derive(Clone, Debug)]
struct Request {
    key: String,
    /// The method and the path.
    target: String,
    content_type: &'static str,
    body: String,
    /// The keys that the request adds to if it succeeds, each with its delta.
    deltas: Vec<(String, i64)>,
    /// Whether an add may exceed its bound.
    is_bounded: bool,
}

impl Request {
    fn add(key: String, counter: usize, delta: i64) -> Self {
        Self {
            key,
            target: format!("POST /v1/add/counter/{counter}"),
            content_type: "application/json",
            body: format!(r#"{{"delta":{delta}}}"#),
            deltas: vec![(format!("counter/{counter}"), delta)],
            is_bounded: false,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Response {
    Success(String),
    /// An error response, with its HTTP status.
    Error(u16),
}

fn run_phases(harness: &mut Harness) -> ControlFlow<()> {
    let addresses = harness.run.cluster.addresses();
    let ledger = Rc::new(Ledger { addresses, expected: RefCell::default(), history: RefCell::default() });
    harness.start();
    harness.require("the retention cannot be set", |(), client| set_retention(client), ())?;
    let running = Running::default();
    for number in 0..CALLERS {
        harness.spawn(&running, |client| ledger.clone().work(number, client));
    }
    harness.run_faults()?;
    harness.world.phase.set(Phase::Quiet);
    harness.await_end(&running, "a request gets no final response")?;
    harness.run.finish_resharding();
    harness.require("the counters cannot be read", Ledger::check, ledger)
}

async fn set_retention(mut client: Client) {
    set(&mut client.worker.lane, Setting::IdempotencyRetainMs, RETAIN_MS).await;
    client.sleep(Duration::from_secs(1)).await;
}

impl Ledger {
    async fn work(self: Rc<Self>, caller: usize, client: Client) {
        for sequence in 0.. {
            if client.phase() == Phase::Quiet {
                return;
            }
            let request = self.draw(&client, caller, sequence);
            if client.random().chance(0.1) {
                let counter = client.random().index(COUNTERS);
                let adds =
                    (0..BURST).map(|number| Request::add(format!("{}-{number}", request.key), counter, 1));
                join_all(adds.map(|add| self.execute(&client, add))).await;
            }
            self.execute(&client, request).await;
            if client.random().chance(0.4) {
                self.repeat_an_old_request(&client).await;
            }
            client.pause(0, 150).await;
        }
    }

    /// Sends a request with a new key, and records its response.
    async fn execute(&self, client: &Client, request: Request) {
        let (request, response) = if client.random().chance(0.25) {
            self.race_for_the_key(client, request).await
        } else {
            let response = self.send_with_duplicate(client, &request).await;
            (request, response)
        };
        match response {
            Response::Success(_) => {
                client.count("successful requests");
                for (key, delta) in &request.deltas {
                    *self.expected.borrow_mut().entry(key.clone()).or_default() += delta;
                }
            }
            Response::Error(409) if request.is_bounded => client.count("rejected transfers"),
            Response::Error(status) => client.violation(format!("status {status} for {request:?}")),
        }
        self.history.borrow_mut().push((request, response));
    }

    /// Sends a request, and a different one with the same key at the same time. Returns the one that gets the key.
    async fn race_for_the_key(&self, client: &Client, request: Request) -> (Request, Response) {
        client.count("races for a key");
        let other = Request::add(request.key.clone(), client.random().index(COUNTERS), 7);
        match join(self.send(client, &request), self.send(client, &other)).await {
            (Response::Error(422), response) => (other, response),
            (response, Response::Error(422)) => (request, response),
            (first, second) => {
                client.violation(format!("{request:?} got {first:?}, and {other:?} got {second:?}"));
                (request, first)
            }
        }
    }

    fn draw(&self, client: &Client, caller: usize, sequence: usize) -> Request {
        let (random, key) = (client.random(), format!("{caller}-{sequence}"));
        let first = random.index(COUNTERS);
        let second = (first + 1 + random.index(COUNTERS - 1)) % COUNTERS;
        let [a, b] = [first, second].map(|number| format!("counter/{number}"));
        let request = |target: &str, body: String, deltas| Request {
            key: key.clone(),
            target: target.to_owned(),
            content_type: "application/json",
            body,
            deltas,
            is_bounded: false,
        };
        let add = |key: &str, rest: &str| format!(r#"{{"add":{{"key":"{key}","delta":{rest}}}}}"#);
        let own = format!("caller/{caller}");
        match random.index(8) {
            0 | 1 => request(&format!("POST /v1/add/{a}"), r#"{"delta":1}"#.to_owned(), vec![(a, 1)]),
            2..=4 => {
                let (debit, credit) = (add(&a, r#"-5,"at_least":0"#), add(&b, "5"));
                let body = format!(r#"{{"atomic":true,"operations":[{debit},{credit}]}}"#);
                Request { is_bounded: true, ..request("POST /v1/batch", body, vec![(a, -5), (b, 5)]) }
            }
            5 if random.chance(0.5) => {
                // A transaction cannot return the results of these adds, so in a divided slice the node applies them
                // one by one.
                let deltas: Vec<_> = (0..COUNTERS).map(|number| (format!("counter/{number}"), 1)).collect();
                let adds: Vec<_> =
                    deltas.iter().map(|(key, _)| add(key, r#"1,"return_value":true"#)).collect();
                let others =
                    format!(r#"{{"delete":{{"key":"document"}}}},{{"get":{{"key":"absent/{key}"}}}}"#);
                request(
                    "POST /v1/batch",
                    format!(r#"{{"operations":[{},{others}]}}"#, adds.join(",")),
                    deltas,
                )
            }
            5 => {
                let body = format!(r#"{{"operations":[{},{}]}}"#, add(&a, "1"), add(&b, "1"));
                request("POST /v1/batch", body, vec![(a, 1), (b, 1)])
            }
            6 => {
                // The condition holds only the first time that the request is applied.
                let body = match self.expected.borrow().get(&own) {
                    Some(value) => format!(r#"{{"value":"{}","if_value":"{value}"}}"#, value + 1),
                    None => r#"{"value":"1","if_version":0}"#.to_owned(),
                };
                request(&format!("PUT /v1/kv/{own}"), body, vec![(own, 1)])
            }
            _ if random.chance(0.5) => {
                let patch = request(
                    "PATCH /v1/json/document?create=true",
                    format!(r#"{{"by":"{key}"}}"#),
                    Vec::new(),
                );
                Request { content_type: "application/merge-patch+json", ..patch }
            }
            _ => {
                let acquire =
                    request(&format!("POST /v1/leases/lease/{key}?ttl=30s"), String::new(), Vec::new());
                Request { content_type: "application/octet-stream", ..acquire }
            }
        }
    }

    async fn send_with_duplicate(&self, client: &Client, request: &Request) -> Response {
        if client.random().chance(0.5) {
            return self.send(client, request).await;
        }
        client.count("concurrent duplicates");
        let (first, second) = join(self.send(client, request), self.send(client, request)).await;
        if first != second {
            client.violation(format!("{request:?} got {first:?} and {second:?}"));
        }
        first
    }

    async fn repeat_an_old_request(&self, client: &Client) {
        let (mut request, mut expected) = client.pick(&self.history.borrow()[..]);
        if client.random().chance(0.2) {
            request = Request::add(request.key, client.random().index(COUNTERS), 1_000);
            expected = Response::Error(422);
            client.count("reused keys");
        }
        let response = self.send(client, &request).await;
        client.count("repeated requests");
        if response != expected {
            client.violation(format!("a repetition of {request:?} got {response:?}, not {expected:?}"));
        }
    }

    /// Retries until the response is final.
    async fn send(&self, client: &Client, request: &Request) -> Response {
        loop {
            // Some timeouts are very short, so that the caller retries while its write is still in flight.
            let patience = Duration::from_millis(client.pick(&[3, 20, 3_000, 3_000]));
            let attempt = exchange(client, client.pick(&self.addresses), request);
            match timeout(&client.worker.lane.runtime, patience, attempt).await.ok().flatten() {
                Some((200, body)) => return Response::Success(without_shards(&body)),
                Some((409, _)) if request.target.contains("/leases/") => {}
                Some((424 | 429 | 500.., _)) | None => {}
                Some((status, _)) => return Response::Error(status),
            }
            client.count("retries");
            client.pause(0, 100).await;
        }
    }

    async fn check(self: Rc<Self>, mut client: Client) {
        for _ in 0..40 {
            self.repeat_an_old_request(&client).await;
        }
        for (key, expected) in self.expected.take() {
            let key = Bytes::from(key);
            let stored = loop {
                match client.get(&key).await {
                    Ok(reply) => break counter::parse(&reply.value),
                    Err(_) => client.pause(50, 100).await,
                }
            };
            if stored != Some(expected) {
                client.violation(format!("{key:?} is {stored:?}, but its requests add up to {expected}"));
            }
        }
    }
}

async fn exchange(client: &Client, address: String, request: &Request) -> Option<(u16, String)> {
    let Request { key, target, content_type, body, .. } = request;
    let head = format!("{target} HTTP/1.1\r\nidempotency-key: {key}\r\ncontent-type: {content_type}");
    send_http(&client.worker.lane.runtime, &address, &head, body).await
}

/// Removes the shard number from each result of a batch. It names the key's shard when the attempt began, so a split or
/// a merge changes it between two attempts.
pub(crate) fn without_shards(body: &str) -> String {
    const FIELD: &str = r#"{"shard":"#;
    let pieces = body.split(FIELD).map(|piece| piece.trim_start_matches(|it: char| it.is_ascii_digit()));
    pieces.collect::<Vec<_>>().join(FIELD)
}

/// Returns the status and the body; `None` if the connection failed. `head` has the request line and some headers.
pub(crate) async fn send_http(
    runtime: &Runtime,
    address: &str,
    head: &str,
    body: &str,
) -> Option<(u16, String)> {
    let text =
        format!("{head}\r\nhost: node\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len());
    let mut stream = runtime.connect(address, Duration::from_secs(1)).await.ok()?;
    stream.write_all(text.as_bytes()).await.ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    (status == 204 || body.ends_with("}\n")).then(|| (status, body.to_owned()))
}
