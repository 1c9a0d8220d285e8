//! Stores arbitrary values in a simulated node, and then uses every feature that interprets them.
//!
//! A panic in that code would repeat on every replica and after every restart. So the node also builds indexes on the
//! values, writes checkpoints, and replays its log.

use std::cell::RefCell;
use std::time::Duration;

use krita_json::{Filter, Path, RawJson, Scalar, is_json};
use krita_proto::v1;
use prost::Message as _;

use crate::front_ends::FuzzedNode;

/// An index of each kind: its name and the rest of its declaration.
const INDEXES: [(&str, &str); 8] = [
    ("scalar", r#""prefix": "d/", "field": "a""#),
    ("compound", r#""prefix": "d/", "fields": ["a", "t"]"#),
    ("elements", r#""prefix": "d/", "field": "tags[]""#),
    ("nested", r#""prefix": "d/", "fields": ["b.d[].e", "t"]"#),
    ("per_tag", r#""prefix": "d/", "fields": ["t", "b.c"], "per_tag": true"#),
    ("unique", r#""prefix": "u/", "field": "tags[]", "unique": true"#),
    ("probed", r#""prefix": "u/", "field": "a", "unique": true, "per_tag": true"#),
    ("claimed", r#""prefix": "u/", "field": "b.d[]", "unique": true, "per_tag": true"#),
];

/// The node holds the documents of this many inputs.
const KEYS: u32 = 4;

/// The node restarts when it first has all its documents, and then after this many inputs.
const RESTART_INTERVAL: u32 = 64;

/// A new node starts after this many inputs, because the simulation's memory grows with each input.
const INPUTS_MAX: u32 = 4 * RESTART_INTERVAL;

/// The keys that [`records`] overwrites: an area of a queue's partition, and an item that is valid in that area.
const AREAS: [(&str, &str); 24] = [
    ("new", ID),
    ("ready", PLACE),
    ("delayed", "000000000001000000000000010001"),
    ("blocked", "67-000000000000010001"),
    ("claimed", PLACE),
    ("timer", PLACE),
    ("result", PLACE),
    ("dead", "0000000000000100010123456789abcdef0123456789abcdef"),
    ("group", "67"),
    ("order", "67"),
    ("dedup", "67-64"),
    ("counts", ""),
    ("settings", ""),
    ("full", ""),
    ("paused", ""),
    ("index", ""),
    ("id", ID),
    ("edit", ID),
    ("alias", ID),
    ("members", ""),
    ("gate", ""),
    ("sent", "00000000000001"),
    ("lease", "0000"),
    ("tally", ""),
];
const ID: &str = "0123456789abcdef0123456789abcdef";
const PLACE: &str = "000000000000010001";

/// Runs an input that consists of a filter, a list of fields, a patch, increments, a number and a value, with a zero
/// byte after each but the last.
pub fn documents(input: &[u8]) {
    let mut parts = input.splitn(6, |byte| *byte == 0);
    let [filter, fields, patch, increments, number] =
        [(); 5].map(|()| String::from_utf8_lossy(parts.next().unwrap_or_default()));
    let value = parts.next().unwrap_or_default();
    with_node(Node::with_indexes, |node| {
        let key = format!("d/{{t}}{}", node.inputs % KEYS);
        let version = node.store(&key, value);
        node.search(&key, value, &filter, &fields);
        let watch =
            format!("prefix=d/&previous=true&after_version={}&where={}", version - 1, escaped(&filter));
        node.node.send(request("GET", &format!("/v1/watch?{watch}"), b""));
        if node.inputs % RESTART_INTERVAL == KEYS {
            node.rebuild_and_restart();
            node.search(&key, value, &filter, &fields);
        }
        let increments = if increments.is_empty() {
            String::new()
        } else {
            format!("?increment={}", escaped(&increments))
        };
        node.call("PATCH", &format!("/v1/json/{}{increments}", escaped(&key)), patch.as_bytes());
        node.count(value, &number);
    });
}

/// Example inputs: documents at which parsers disagree, an ordinary one, and a counter.
pub fn document_examples() -> Vec<Vec<u8>> {
    let deep = format!(r#"{{"a": 1, "tags": [{}{}, "red"]}}"#, "[".repeat(600), "]".repeat(600));
    let ordinary = r#"{"a": -12.50, "t": "2026-02-28T23:30:00.50-01:00", "tags": ["red", 7, null],
        "b": {"c": "x", "d": [1, {"e": true}, {"e": 2}]}}"#;
    let examples = [
        [
            r#"tags contains "red""#,
            "tags[], a",
            r#"{"b": {"$serde_json::private::RawValue": "1"}}"#,
            "a=1",
            "1",
            r#"{"tags": [{"$serde_json::private::RawValue": "{}"}, "red"], "a": 1}"#,
        ],
        [
            r#"a > 1e400 and b.c = "\ud800""#,
            "a, b.c",
            r#"{"\ud800": 1e-999999999}"#,
            "",
            "0.5",
            r#"{"a": 1e999999999, "\udc00": 0, "b": {"c": "\ud800", "d": [{"e": "\udfff"}]}, "t": ""}"#,
        ],
        [r#"tags[] != 1 or a in (1, "x")"#, "tags[], tags[][]", "[]", "", "-1", &deep],
        [
            r#"a = -12.5 and t >= time "2026-03-01T00:00:00Z""#,
            "t, a",
            r#"{"t": null}"#,
            "a=0.5,at_most=9",
            "5",
            ordinary,
        ],
        [r#"b.d[].e = true and t starts_with "2026""#, "b.d[].e, b.d[]", "{}", "b.n=-1", "60", ordinary],
        ["not exists a", ".", "null", "", "1", "9223372036854775807"],
    ];
    examples.map(|parts| parts.join("\0").into_bytes()).to_vec()
}

/// Overwrites a record of a queue that is in use, as a plain put can. The first byte selects the area, the second one
/// selects the key and the time of the put, and the rest is the value.
pub fn records(input: &[u8]) {
    let Some(([area, choice], value)) = input.split_first_chunk() else { return };
    let (area, item) = AREAS[usize::from(*area) % AREAS.len()];
    with_node(Node::new, |node| {
        let queue = format!("q{}", node.inputs);
        let call = |method: &str, path: &str, body: &str| {
            node.call(method, &format!("/v1/queues/{queue}{path}"), body.as_bytes())
        };
        let jobs = r#"{"jobs": [{"value": "1"}, {"value": "2"}, {"value": "3", "delay": 1},
            {"value": "4", "group": "g", "deduplication_id": "d"}, {"value": "5", "group": "g"}]}"#;
        assert_eq!(call("POST", "/jobs", jobs).status, 200);
        let received = call("POST", "/receive?limit=2&visibility=1", "");
        let receipts: Vec<_> = received.each("jobs", "receipt").into_iter().map(RawJson::as_str).collect();
        let receipts = format!(r#"{{"receipts": [{}]}}"#, receipts.join(","));

        let listed = node.call("GET", &format!("/v1/scan?prefix={queue}/&keys_only=true"), b"");
        let keys: Vec<_> = listed.each("items", "key").into_iter().filter_map(RawJson::to_text).collect();
        let partitions = keys.iter().filter_map(|key| key.split_once("}/"));
        let added = partitions.map(|(start, _)| format!("{start}}}/{area}/{item}.kq"));
        let stored = keys.iter().filter(|key| key.contains(&format!("}}/{area}/"))).map(ToString::to_string);
        let mut targets: Vec<String> =
            if choice % 2 == 0 { stored.chain(added).collect() } else { added.collect() };
        targets.sort();
        targets.dedup();
        assert!(!targets.is_empty(), "a scan lists the keys of a queue");
        for key in &targets {
            node.call("PUT", &format!("/v1/kv/{}", escaped(key)), value);
        }

        call("POST", if choice & 2 == 0 { "/nack" } else { "/ack" }, &receipts);
        node.node.wait(Duration::from_millis(if choice & 4 == 0 { 0 } else { 1_100 }));
        call("POST", "/receive?limit=9&timeout_ms=200", "");
        let state = ["ready", "delayed", "blocked", "in_flight", "dead"][usize::from(choice / 8) % 5];
        call("GET", &format!("/jobs?state={state}&timeout_ms=200"), "");
        call("GET", &format!("/job?id={ID}&timeout_ms=200"), "");
        let finish = |method: &str, path: &str, body: &str| {
            let mut cursor = "start".to_owned();
            // A corrupt record may keep a change from finishing.
            for _ in 0..8 {
                let response = call(method, &format!("{path}&cursor={}", escaped(&cursor)), body);
                let Some(next) = response.field("cursor").and_then(RawJson::to_text) else { break };
                cursor = next.to_string();
            }
        };
        finish("POST", "/redrive?timeout_ms=200", "{}");
        call("GET", "?timeout_ms=200", "");
        finish("DELETE", "?timeout_ms=500", "");
    });
}

/// Example inputs: a plausible record for each area.
pub fn record_examples() -> Vec<Vec<u8>> {
    let job = v1::StoredJob {
        id: ID.to_owned(),
        body: "1".into(),
        attempts: 1,
        group: "g".to_owned(),
        deduplication_id: "d".to_owned(),
        sent_at_ms: 1,
        ready_at_ms: 1,
        arrival_version: 1,
        ..Default::default()
    };
    let value_of = |area| match area {
        "result" | "edit" => {
            let nack = v1::OperationNack { delay_ms: Some(1), error: "e".to_owned(), ..Default::default() };
            v1::QueueResult { nack: Some(nack) }.encode_to_vec()
        }
        "counts" => {
            v1::QueueCounts { ready: u64::MAX, delayed: 1, blocked: 1, in_flight: 1, dead: 1 }.encode_to_vec()
        }
        "settings" => v1::QueueSettings::DEFAULTS.encode_to_vec(),
        "members" => {
            let member = v1::QueueMember { partition: 8, idle_until_ms: 1, stamp: 1, leaves: false };
            v1::QueueMembers { members: vec![member] }.encode_to_vec()
        }
        "lease" => {
            let leased = v1::LeasedJob { name: 1, version: 1, prefetched: true, receive_id: 1 };
            v1::QueueLease { jobs: vec![leased] }.encode_to_vec()
        }
        "tally" => v1::QueueTally { below: 2, jobs: 1 }.encode_to_vec(),
        "id" | "index" => format!("ready/{PLACE}.kq").into_bytes(),
        "group" | "gate" => PLACE.into(),
        "dedup" | "alias" => ID.into(),
        _ => job.encode_to_vec(),
    };
    (0_u8..).zip(AREAS).map(|(number, (area, _))| [&[number, number][..], &value_of(area)].concat()).collect()
}

fn with_node(start: fn() -> Node, run: impl FnOnce(&mut Node)) {
    thread_local! {
        static NODE: RefCell<Option<Node>> = const { RefCell::new(None) };
    }
    NODE.with_borrow_mut(|node| {
        drop(node.take_if(|node| node.inputs == INPUTS_MAX));
        let node = node.get_or_insert_with(start);
        node.inputs += 1;
        run(node);
    });
}

struct Node {
    node: FuzzedNode,
    inputs: u32,
}

struct Response {
    status: u16,
    body: Vec<u8>,
}

impl Node {
    fn new() -> Self {
        Self { node: FuzzedNode::new(), inputs: 0 }
    }

    fn with_indexes() -> Self {
        let node = Self::new();
        node.succeed("PUT", "/v1/feeds?prefix=d/", br#"{"retain_ms": 60000}"#);
        node.create_indexes();
        node
    }

    fn create_indexes(&self) {
        for (name, rest) in INDEXES {
            self.succeed("POST", "/v1/indexes", format!(r#"{{"name": "{name}", {rest}}}"#).as_bytes());
        }
        let is_settled = |_| {
            self.node.wait(Duration::from_millis(200));
            let listed = self.succeed("GET", "/v1/indexes", b"");
            listed.each("indexes", "ready").iter().all(|ready| ready.as_str() == "true")
        };
        assert!((0..100).any(is_settled), "an index is never ready");
    }

    /// Makes the node interpret its documents again: in a replay of its log, in builds, and in a checkpoint.
    fn rebuild_and_restart(&mut self) {
        self.node.restart();
        for (name, _) in INDEXES {
            self.succeed("DELETE", &format!("/v1/indexes/{name}"), b"");
        }
        self.create_indexes();
        self.succeed("POST", "/v1/nodes/one/compact", b"");
    }

    /// Writes a value in every way, and returns the version of its first put.
    fn store(&self, key: &str, value: &[u8]) -> u64 {
        let path = format!("/v1/kv/{}", escaped(key));
        let put = self.succeed("PUT", &path, value);
        self.call("PUT", &format!("/v1/kv/{}", escaped(&key.replacen('d', "u", 1))), value);
        if let Ok(json) = RawJson::parse(value).map(RawJson::as_str) {
            let batch = format!(
                r#"{{"atomic": true, "operations": [{{"json": {json}, "op": "put", "key": "{key}"}},
                    {{"send": {{"queue": "q", "json": {json}}}}}]}}"#
            );
            self.succeed("POST", "/v1/batch", batch.as_bytes());
            assert_eq!(self.succeed("GET", &path, b"").body, json.as_bytes());
            let received = self.succeed("POST", "/v1/queues/q/receive?wait=1&visibility=24h", b"");
            assert_eq!(
                received.each("jobs", "value").pop().and_then(RawJson::to_text).as_deref(),
                Some(json)
            );
        }
        put.field("version").and_then(|version| version.as_str().parse().ok()).expect("a put has a version")
    }

    /// Runs queries and aggregates. No index may change their results.
    fn search(&self, key: &str, value: &[u8], filter: &str, fields: &str) {
        let parsed = Filter::parse(filter).ok();
        let filter = if parsed.is_some() { quoted(filter) } else { quoted("true") };
        let run = |path: &str, result: &str, options: &str| {
            let [indexed, scanned] = [false, true].map(|scans| {
                let body = format!(
                    r#"{{"prefix": "d/{{t}}", "where": {filter}, "without_index": {scans}{options}}}"#
                );
                self.call("POST", path, body.as_bytes())
            });
            assert_eq!(indexed.field(result), scanned.field(result), "an index changes the {result}");
            indexed
        };
        let found = run("/v1/query", "items", "");
        let is_found = found.each("items", "key").iter().any(|found| found.to_text().as_deref() == Some(key));
        assert_eq!(is_found, parsed.map_or_else(|| is_json(value), |filter| filter.matches(value)));

        let paths = Path::parse_list(fields).unwrap_or_default();
        let fields: Vec<String> = paths.iter().map(|path| quoted(&path.to_string())).collect();
        let (first, all) = (fields.first().cloned().unwrap_or_default(), fields.join(","));
        let measures = format!(r#", "group_by": [{first}], "sum": [{all}], "min": [{all}], "avg": [{all}]"#);
        run("/v1/aggregate", "groups", &measures);
        let (order, reverse) = (["a", "t"][self.inputs as usize % 2], self.inputs.is_multiple_of(3));
        let ordered = format!(
            r#"{{"prefix": "d/{{t}}", "where": {filter}, "order_by": "{order}", "reverse": {reverse},
                "select": ["a", "b.c", "tags"], "check_types": true}}"#
        );
        let Response { status, body } = self.call("POST", "/v1/query", ordered.as_bytes());
        let body = String::from_utf8_lossy(&body);
        assert!(status == 200 || body.contains("differs from another only after"), "{body}");
    }

    /// Uses the value as a counter and as a cell of a spread counter, and the number as a delta and as a TTL.
    fn count(&self, value: &[u8], number: &str) {
        let (delta, ttl) = (format!(r#"{{"delta": {number}}}"#), escaped(number));
        self.call("PUT", &format!("/v1/kv/d%2Fcounter?ttl={ttl}"), value);
        self.call("POST", "/v1/add/d%2Fcounter", delta.as_bytes());
        self.call("PUT", &format!("/v1/kv/{}", escaped("spread{~0}")), value);
        self.call("POST", "/v1/add-spread/spread", delta.as_bytes());
        self.call("POST", "/v1/move-total/spread", br#"{"to": "d/counter"}"#);
    }

    fn succeed(&self, method: &str, path: &str, body: &[u8]) -> Response {
        let response = self.call(method, path, body);
        assert_eq!(response.status, 200, "{method} {path}: {}", response.body.escape_ascii());
        response
    }

    /// Sends a request. The node may reject it, but must respond, and must not report an internal error.
    fn call(&self, method: &str, path: &str, body: &[u8]) -> Response {
        let bytes = self.node.call(request(method, path, body));
        let end = bytes.windows(4).position(|it| it == b"\r\n\r\n").expect("the node responds");
        let (head, body) = (String::from_utf8_lossy(&bytes[..end]), bytes[end + 4..].to_vec());
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("it has a status");
        assert_ne!(status, 500, "{method} {path}: {}", body.escape_ascii());
        assert!(
            !head.contains("application/json") || is_json(&body),
            "{method} {path}: {}",
            body.escape_ascii()
        );
        Response { status, body }
    }
}

impl Response {
    fn field(&self, name: &str) -> Option<RawJson<'_>> {
        member(RawJson::parse(&self.body).ok()?, name)
    }

    /// The member `name` of each element of the array `list`.
    fn each(&self, list: &str, name: &str) -> Vec<RawJson<'_>> {
        let elements = self.field(list).and_then(RawJson::elements).unwrap_or_default();
        elements.into_iter().filter_map(|element| member(element, name)).collect()
    }
}

fn member<'a>(object: RawJson<'a>, name: &str) -> Option<RawJson<'a>> {
    let mut members = object.members()?.into_iter();
    members.find(|(known, _)| known.to_text().as_deref() == Some(name)).map(|(_, value)| value)
}

fn request(method: &str, path: &str, body: &[u8]) -> Vec<u8> {
    let media_type =
        if path.starts_with("/v1/kv/") { "application/octet-stream" } else { "application/json" };
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-type: {media_type}\r\n\
         content-length: {}\r\n\r\n",
        body.len()
    );
    [head.as_bytes(), body].concat()
}

fn quoted(text: &str) -> String {
    Scalar::from(text).to_string()
}

/// Percent-encodes the start of `text`, so that the request stays within the limit on headers.
fn escaped(text: &str) -> String {
    text.bytes().take(2_000).flat_map(|byte| format!("%{byte:02x}").into_bytes()).map(char::from).collect()
}
