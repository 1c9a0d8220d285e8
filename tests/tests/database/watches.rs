//! Watches on a real cluster, without Krita's clients: native frames, gRPC and server-sent events.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{self, ALPN, Flags, Frame, FrameKind, FrameMessage, FrameReader, PROTOCOL_VERSION};
use krita_proto::keys::prefix_end;
use krita_proto::routing::CORE_DOMAIN;
use krita_proto::v1;
use krita_proto::v1::watch::From;
use krita_tests::calls;
use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::{Connection, Rest, await_token};
use krita_tests::run_scenarios;
use prost::Message as _;
use rustls_pki_types::ServerName;
use serde_json::{Value, json};

const WAIT_MAX: Duration = Duration::from_secs(60);
const JSON: (&str, &str) = ("Content-Type", "application/json");

#[test]
fn every_protocol_serves_watches() {
    let mut cluster = Cluster::start_automatic(3);
    let nodes: Vec<Rest> = cluster.numbers().map(|node| Rest::of(&cluster, node)).collect();
    run_scenarios! {
        native_cursor_resumes_a_transaction_on_another_node(&cluster, &nodes);
        unusable_starting_points_are_rejected(&cluster, &nodes);
        grpc_streams_the_initial_state_and_then_changes(&nodes);
        events_carry_binary_keys_and_large_values(&nodes);
        revoked_token_ends_its_stream(&cluster, &nodes);
        last_event_id_resumes_after_a_shutdown(&mut cluster, &nodes);
    }
}

fn native_cursor_resumes_a_transaction_on_another_node(cluster: &Cluster, nodes: &[Rest]) {
    let mut connections: Vec<_> = nodes.iter().map(|node| Native::open(cluster, node)).collect();
    let mut cursor = connections[0].poll(&watch("native/", None)).expect("the watch starts").cursor;
    let keys: Vec<_> = (0..6).map(|number| format!("native/{number}")).collect();
    let puts: Vec<_> = keys.iter().map(|key| json!({ "put": { "key": key, "value": "v" } })).collect();
    let transaction = json!({ "atomic": true, "operations": puts }).to_string();
    nodes[1].call("POST", "/v1/batch", &[JSON], transaction.as_bytes()).expect(200);
    let mut changes = Vec::new();
    while changes.len() < keys.len() {
        let request = v1::Watch { changes_max: 1, ..watch("native/", Some(From::Cursor(cursor))) };
        let reply = connections[changes.len() % nodes.len()].poll(&request).expect("the cursor is valid");
        cursor = reply.cursor;
        changes.extend(reply.changes);
    }
    for (at, change) in changes.iter().enumerate() {
        assert_eq!((&change.key, change.ends_transaction), (&Bytes::from(keys[at].clone()), at == 5));
        assert_eq!((change.version, change.transaction), (changes[0].version, changes[0].transaction));
    }
}

fn unusable_starting_points_are_rejected(cluster: &Cluster, nodes: &[Rest]) {
    let mut native = Native::open(cluster, &nodes[0]);
    let cursor = native.poll(&watch("one/", None)).expect("the watch starts").cursor;
    assert_eq!(native.poll(&watch("two/", Some(From::Cursor(cursor)))), Err(ErrorCode::InvalidArgument));
    assert_eq!(native.poll(&watch("one/", Some(From::AfterVersion(1)))), Err(ErrorCode::HistoryGone));
    nodes[1].get("/v1/watch?prefix=one/&after_version=1").expect(410);
    nodes[1].get("/v1/watch?prefix=one/&cursor=x").expect(400);
}

fn grpc_streams_the_initial_state_and_then_changes(nodes: &[Rest]) {
    nodes[0].put("/v1/kv/grpc/old", &[], b"1").expect(200);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let scenario = async {
        let request = watch("grpc/", Some(From::Initial(true))).encode_to_vec();
        let response = calls::begin(&nodes[1], "/krita.v1.Krita/Watch", &request).await.expect("a response");
        let (mut body, mut received) = (response.into_body(), BytesMut::new());
        let mut next_change = async || loop {
            let length = received.get(1..5).map(|mut length| length.get_u32() as usize);
            match length.filter(|length| received.len() >= 5 + length) {
                None => received.extend(body.data().await.expect("the stream is open").expect("data")),
                Some(length) => {
                    let reply = v1::WatchReply::decode(&received.split_to(5 + length)[5..]).expect("a reply");
                    if let Some(change) = reply.changes.into_iter().next() {
                        return (change.kind(), change.key, change.initial, change.ends_transaction);
                    }
                }
            }
        };
        assert_eq!(next_change().await, (v1::ChangeKind::Put, "grpc/old".into(), true, true));
        nodes[2].call("DELETE", "/v1/kv/grpc/old", &[], b"").expect(200);
        assert_eq!(next_change().await, (v1::ChangeKind::Delete, "grpc/old".into(), false, true));
    };
    runtime.block_on(async { tokio::time::timeout(WAIT_MAX, scenario).await }).expect("the changes arrive");
}

fn events_carry_binary_keys_and_large_values(nodes: &[Rest]) {
    let mut events = Events::open(&nodes[0], "key=%FF%0A&initial=true", None);
    assert_eq!(events.next().name, "ready");
    for value in ["two\nlines".to_owned(), "x".repeat(300_000)] {
        let version = nodes[1].put("/v1/kv/%FF%0A", &[], value.as_bytes()).expect(200).version();
        let data = events.next().data;
        assert_eq!((&data["key"], &data["key_base64"]), (&Value::Null, &json!("/wo=")));
        assert!(data["value"] == value.as_str() && data["version"] == version);
    }
}

fn revoked_token_ends_its_stream(cluster: &Cluster, nodes: &[Rest]) {
    let grants = json!({ "grants": [{ "prefix": "secret/", "rights": ["read"] }] }).to_string();
    let token = nodes[0].call("POST", "/v1/tokens/watcher", &[JSON], grants.as_bytes()).expect(200).json();
    let token = token["secret"].as_str().expect("a secret");
    await_token(cluster, token);
    let reader = nodes[1].with_token(token);
    reader.get("/v1/watch?prefix=secret").expect(403);
    let mut events = Events::open(&reader, "prefix=secret/&progress_ms=60000", None);
    assert_eq!(events.next().name, "ready");
    nodes[0].call("DELETE", "/v1/tokens/watcher", &[], b"").expect(200);
    assert_eq!(events.next().data["error"]["name"], "UNAUTHENTICATED");
}

fn last_event_id_resumes_after_a_shutdown(cluster: &mut Cluster, nodes: &[Rest]) {
    let query = "prefix=resumed/&initial=true";
    let mut events = Events::open(&nodes[2], query, None);
    let ready = events.next();
    assert_eq!(cluster.stop(3, WAIT_MAX), Some(0));
    assert_eq!(events.next().data["error"]["name"], "NOT_READY");
    let version = nodes[0].put("/v1/kv/resumed/a", &[], b"1").expect(200).version();
    let mut events = Events::open(&nodes[1], query, Some(&ready.id));
    let change = std::iter::repeat_with(|| events.next()).find(|event| event.name != "ready");
    let data = change.expect("the stream is endless").data;
    assert_eq!((&data["version"], &data["initial"]), (&json!(version), &json!(false)));
}

fn watch(prefix: &'static str, from: Option<From>) -> v1::Watch {
    v1::Watch {
        start: prefix.into(),
        end: prefix_end(prefix.as_bytes()),
        from,
        wait_ms: 1_000,
        ..Default::default()
    }
}

/// A native connection with one request at a time.
struct Native {
    stream: rustls::StreamOwned<rustls::ClientConnection, TcpStream>,
    reader: FrameReader,
}

impl Native {
    fn open(cluster: &Cluster, node: &Rest) -> Self {
        let socket = TcpStream::connect(("127.0.0.1", node.port())).expect("the node listens");
        socket.set_read_timeout(Some(WAIT_MAX)).expect("the timeout is not 0");
        let name = ServerName::try_from(format!("any.{CORE_DOMAIN}")).expect("a valid name");
        let session = rustls::ClientConnection::new(node.tls_for(ALPN), name).expect("a TLS session");
        let stream = rustls::StreamOwned::new(session, socket);
        let mut native = Self { stream, reader: FrameReader::new(frame::BODY_BYTES_MAX) };
        let hello = v1::Hello {
            client_level: krita_proto::ring::CLIENT_LEVEL_HASH_TAGS,
            protocol_version: PROTOCOL_VERSION,
            cluster_name: cluster.cluster_name().to_owned(),
            token: node.token().to_owned(),
            ..Default::default()
        };
        assert_eq!(native.request(&hello).kind, FrameKind::HelloReply);
        native
    }

    /// Retries while a shard has no leader, or the cluster has not raised its feature version.
    fn poll(&mut self, request: &v1::Watch) -> Result<v1::WatchReply, ErrorCode> {
        let result = wait_until("a final response", WAIT_MAX, || {
            let frame = self.request(request);
            if frame.kind != FrameKind::Error {
                return Some(Ok(frame.decode().expect("a reply")));
            }
            let code = ErrorCode::from_number(frame.decode::<v1::Error>().expect("an error").code);
            (!matches!(code, ErrorCode::Unavailable | ErrorCode::NotReady)).then_some(Err(code))
        });
        result.unwrap_or_else(|error| panic!("{error}"))
    }

    fn request(&mut self, message: &impl FrameMessage) -> Frame {
        let mut outgoing = BytesMut::new();
        frame::encode(&mut outgoing, Flags::NONE, 1, message).expect("a small frame");
        self.stream.write_all(&outgoing).expect("the connection is open");
        loop {
            if let Some(frame) = self.reader.next_frame().expect("a valid frame") {
                return frame;
            }
            let length = self.stream.read(self.reader.space()).expect("the node responds");
            assert_ne!(length, 0, "the node closed the connection");
            self.reader.advance(length);
        }
    }
}

/// A stream of server-sent events.
struct Events {
    connection: Connection,
    received: Vec<u8>,
}

struct Event {
    name: String,
    id: String,
    data: Value,
}

impl Events {
    fn open(node: &Rest, query: &str, last_id: Option<&str>) -> Self {
        let (token, last_id) = (node.token(), last_id.unwrap_or_default());
        let head = format!(
            "GET /v1/watch?{query} HTTP/1.1\r\nHost: krita\r\nToken: {token}\r\nLast-Event-ID: {last_id}\r\n\r\n"
        );
        let connection = wait_until("the stream starts", WAIT_MAX, || {
            let mut connection = node.connect().expect("the node listens");
            connection.send(head.as_bytes()).expect("the connection is open");
            let response = connection.receive(true).expect("the node responds");
            (response.status != 503).then(|| (response.expect(200), connection).1)
        });
        Self { connection: connection.unwrap_or_else(|error| panic!("{error}")), received: Vec::new() }
    }

    /// Returns the next event, skipping those that depend on timing.
    fn next(&mut self) -> Event {
        loop {
            let Some(end) = self.received.windows(2).position(|pair| pair == b"\n\n") else {
                let chunk = self.connection.chunk().expect("the stream is open");
                assert!(!chunk.is_empty(), "the stream has ended");
                self.received.extend(chunk);
                continue;
            };
            let text = String::from_utf8(self.received.drain(..end + 2).collect()).expect("events are text");
            let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
            if !matches!(field("event: "), "progress" | "paused") {
                let data = serde_json::from_str(field("data: ")).expect("the data is JSON");
                return Event { name: field("event: ").to_owned(), id: field("id: ").to_owned(), data };
            }
        }
    }
}
