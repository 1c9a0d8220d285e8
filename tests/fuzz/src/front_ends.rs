//! Sends arbitrary bytes to a simulated node: before any handshake, as a client with all permissions, and as a peer.
//!
//! One node serves many inputs. It must respond or close the connection, and then continue to serve.

use std::cell::RefCell;
use std::path::Path;
use std::time::Duration;

use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_proto::frame::{FrameKind, PROTOCOL_VERSION};
use krita_proto::v1;
use krita_runtime::sim::{HostId, Simulation, SimulationOptions};
use krita_runtime::{Runtime, Stream, timeout};
use krita_simulation::process;
use prost::Message;

use crate::wire::framed;

const ADDRESS: &str = "one:8080";
const CLUSTER_NAME: &str = "demo";

/// How long to wait for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(50);

/// How long to wait for a response that must arrive.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Reading stops after this many bytes of a response.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A new node starts after this many inputs, because the simulation's memory grows with each input.
const INPUTS_MAX: u32 = 2_000;

pub(crate) struct FuzzedNode {
    simulation: Simulation,
    node: HostId,
    client: HostId,
    inputs: u32,
    boots: u64,
}

impl FuzzedNode {
    /// Starts a node and waits until it serves.
    pub(crate) fn new() -> Self {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let (node, client) = (simulation.add_host("one"), simulation.add_host("client"));
        let mut site = Self { simulation, node, client, inputs: 0, boots: 0 };
        site.boot();
        site
    }

    /// Cuts the node's power, starts it again, and waits until it serves.
    pub(crate) fn restart(&mut self) {
        self.simulation.crash(self.node);
        self.boot();
    }

    /// Lets simulated time pass.
    pub(crate) fn wait(&self, duration: Duration) {
        self.simulation.run_for(duration);
    }

    /// Sends a request after which the node closes the connection, and returns the whole response.
    pub(crate) fn call(&self, bytes: Vec<u8>) -> Vec<u8> {
        self.simulation
            .block_on(self.client, |runtime| async move { exchange(&runtime, bytes, CALL_TIMEOUT).await })
    }

    fn boot(&mut self) {
        let text = format!(
            "cluster_name: {CLUSTER_NAME}\nnode_id: one\npeers:\n  - address: \"{ADDRESS}\"\ndata_directory: /data\n\
             port: 8080\nadvertised_address: \"{ADDRESS}\"\ninsecure: true\nshards: 2\nsegment_bytes: 4MiB\n"
        );
        self.boots += 1;
        process::start_infallible(&self.simulation, self.node, 1, process::config(&text), self.boots);
        self.wait_until_it_serves();
    }

    fn wait_until_it_serves(&self) {
        self.simulation.block_on(self.client, |runtime| async move {
            for _ in 0..100 {
                let put =
                    "PUT /v1/kv/here HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\nconnection: close\r\n\r\n1";
                if exchange(&runtime, put.into(), RESPONSE_TIMEOUT).await.starts_with(b"HTTP/1.1 200") {
                    return;
                }
                runtime.sleep(Duration::from_millis(200)).await;
            }
            panic!("the node does not serve");
        });
    }

    pub(crate) fn send(&mut self, bytes: Vec<u8>) -> Vec<u8> {
        self.inputs += 1;
        self.simulation
            .block_on(self.client, |runtime| async move { exchange(&runtime, bytes, RESPONSE_TIMEOUT).await })
    }
}

/// Connects, sends the bytes, and returns what arrives until the timeout expires or the connection closes.
async fn exchange(runtime: &Runtime, bytes: Vec<u8>, limit: Duration) -> Vec<u8> {
    let Ok(mut stream) = runtime.connect(ADDRESS, RESPONSE_TIMEOUT).await else { return Vec::new() };
    let mut response = Vec::new();
    let talk = async {
        // The node may close before it has read everything.
        if stream.write_all(&bytes).await.is_ok() {
            read_response(&mut stream, &mut response).await;
        }
    };
    // The node leaves most connections open, so the exchange usually ends with a timeout.
    let _ = timeout(runtime, limit, talk).await;
    response
}

async fn read_response(stream: &mut Stream, response: &mut Vec<u8>) {
    let mut buffer = vec![0; 16 << 10];
    while response.len() < RESPONSE_BYTES_MAX {
        match stream.read(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(read) => response.extend_from_slice(&buffer[..read]),
        }
    }
}

/// Sends an input to the node, which must continue to serve unless the input has shut it down.
fn send_input(bytes: Vec<u8>) -> Vec<u8> {
    thread_local! {
        static SITE: RefCell<Option<FuzzedNode>> = const { RefCell::new(None) };
    }
    SITE.with_borrow_mut(|site| {
        let spent =
            |site: &mut FuzzedNode| site.inputs >= INPUTS_MAX || !site.simulation.is_running(site.node);
        if site.as_mut().is_none_or(spent) {
            *site = None;
        }
        let site = site.get_or_insert_with(FuzzedNode::new);
        let response = site.send(bytes);
        if site.inputs % 50 == 0 && site.simulation.is_running(site.node) {
            site.wait_until_it_serves();
        }
        response
    })
}

/// The small files in the data directory of a node that serves.
pub(crate) fn small_files() -> Vec<Vec<u8>> {
    let site = FuzzedNode::new();
    let disk = site.simulation.disk(site.node);
    let files = disk.files().into_iter().filter(|path| path.parent() == Some(Path::new("/data")));
    files.filter_map(|path| disk.read(path)).filter(|file| (8..4096).contains(&file.len())).collect()
}

/// Sends arbitrary bytes on a new connection, before any handshake.
pub fn stranger(input: &[u8]) {
    send_input(input.to_vec());
}

/// Example inputs: the first bytes that a client of each protocol sends.
pub fn stranger_examples() -> Vec<Vec<u8>> {
    let http =
        "GET /v1/kv/here HTTP/1.1\r\nhost: x\r\naccept: */*\r\n\r\nGET /metrics HTTP/1.1\r\nhost: x\r\n\r\n";
    let chunked = "PUT /v1/kv/a%2Fb?timeout_ms=100 HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n\
                   3\r\nabc\r\n0\r\n\r\n";
    let proxy = "PROXY TCP4 10.0.0.1 10.0.0.2 4000 8080\r\nGET / HTTP/1.1\r\nhost: x\r\n\r\n";
    let get = v1::Get { key: "here".into(), ..Default::default() };
    vec![
        http.into(),
        chunked.into(),
        proxy.into(),
        call("/krita.v1.Krita/Get", &get.encode_to_vec()),
        [hello(None), framed(FrameKind::Get, &get)].concat(),
        [hello(Some(other_node())), framed(FrameKind::Identify, &v1::Identify::default())].concat(),
        // A truncated TLS ClientHello.
        [&[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3][..], &[7; 40]].concat(),
    ]
}

fn hello(node: Option<v1::NodeIdentity>) -> Vec<u8> {
    let hello = v1::Hello {
        client_level: krita_proto::ring::CLIENT_LEVEL_HASH_TAGS,
        protocol_version: PROTOCOL_VERSION,
        cluster_name: CLUSTER_NAME.to_owned(),
        node,
        ..Default::default()
    };
    framed(FrameKind::Hello, &hello)
}

fn other_node() -> v1::NodeIdentity {
    v1::NodeIdentity {
        node_id: "two".to_owned(),
        node_uuid: vec![2; 16].into(),
        node_number: 2,
        advertised_address: "two:8080".to_owned(),
        boot_id: 2,
        ..Default::default()
    }
}

/// Builds a frame from an input: one byte for the kind, one for the flags, and then the body.
fn frame(input: &[u8]) -> Vec<u8> {
    let Some(([kind, flags], body)) = input.split_first_chunk::<2>() else { return Vec::new() };
    let length = (body.len() as u32 + 12).to_le_bytes();
    [&length[..], &[*kind, *flags, 0, 0], &7_u64.to_le_bytes(), body].concat()
}

/// Sends an arbitrary request as a client with all permissions.
pub fn client(input: &[u8]) {
    send_input([hello(None), frame(input)].concat());
}

/// Encodes a request as an input: its kind, its flags and its message.
fn request(kind: FrameKind, message: &impl Message) -> Vec<u8> {
    [&[kind as u8, 0], &message.encode_to_vec()[..]].concat()
}

/// Example inputs for most kinds of client requests.
pub fn client_examples() -> Vec<Vec<u8>> {
    let key = || bytes::Bytes::from_static(b"here");
    let request_id =
        Some(v1::RequestId { session: 5, sequence: 1, lowest_unacknowledged: 1, ..Default::default() });
    let put = v1::OperationPut { key: key(), value: "1".into(), condition: None };
    let operation = v1::Operation { operation: Some(v1::operation::Operation::Put(put)) };
    let operations = vec![operation];
    let all = [
        request(FrameKind::Put, &v1::Put { key: key(), value: "2".into(), request_id, ..Default::default() }),
        request(FrameKind::Delete, &v1::Delete { key: key(), ..Default::default() }),
        request(FrameKind::Get, &v1::Get { key: key(), ..Default::default() }),
        request(
            FrameKind::Batch,
            &v1::Batch { shard: 1, operations: operations.clone(), ..Default::default() },
        ),
        request(FrameKind::Transact, &v1::Transact { shard: 1, operations, ..Default::default() }),
        request(FrameKind::Scan, &v1::Scan { shard: 1, items_max: 9, ..Default::default() }),
        request(FrameKind::Settle, &v1::Settle { key: key(), request_id, ..Default::default() }),
        request(FrameKind::Moment, &v1::Moment { shard: 1, ..Default::default() }),
        request(FrameKind::ClusterStatus, &v1::ClusterStatus::default()),
        request(FrameKind::NodeStatus, &v1::NodeStatus::default()),
        request(FrameKind::Verify, &v1::Verify { shard: 1, ..Default::default() }),
        request(FrameKind::ClusterRead, &v1::ClusterRead::default()),
        request(FrameKind::ClusterChange, &v1::ClusterChange::default()),
        request(FrameKind::ShardOrder, &v1::ShardOrder { shard: 1, ..Default::default() }),
    ];
    all.to_vec()
}

/// Sends an arbitrary frame as a peer node.
pub fn node(input: &[u8]) {
    send_input([hello(Some(other_node())), frame(input)].concat());
}

/// Example inputs for some of the requests between nodes.
pub fn node_examples() -> Vec<Vec<u8>> {
    let join = v1::MetaJoin { cluster_name: CLUSTER_NAME.to_owned(), ..Default::default() };
    let join = v1::Join { join: Some(join), ..Default::default() };
    let fetch = v1::FetchValue { shard: 1, key: "here".into(), version: 2, repair: None };
    let repair = v1::RepairRequest {
        range: Some(v1::SpaceRange { shard: 1, space: 0, start: "a".into(), end: "z".into() }),
        index_min: 1,
        index_max: u64::MAX,
        filter: vec![0xff; 8 + 64].into(),
        is_salvage: true,
        ..Default::default()
    };
    let repair = v1::FetchValue { shard: 1, repair: Some(repair), ..Default::default() };
    let begin = v1::SnapshotBegin { shard: 1, from: 2, to: 1, term: 2, ..Default::default() };
    let read = v1::ReadHistory {
        mode: v1::HistoryMode::Fetch.into(),
        positions: vec![v1::HistoryPosition { shard: 1, version: 1, ..Default::default() }],
        ..Default::default()
    };
    let relayed = v1::RelayedRead { number: 1, request: Some(read.clone()) };
    vec![
        request(FrameKind::Identify, &v1::Identify::default()),
        request(FrameKind::Form, &v1::Form::default()),
        request(FrameKind::Join, &join),
        request(FrameKind::FetchValue, &fetch),
        request(FrameKind::CompareHashes, &v1::CompareHashes::default()),
        request(FrameKind::AskMembership, &v1::AskMembership::default()),
        request(FrameKind::ReadHistory, &read),
        request(FrameKind::RelayHistory, &v1::RelayHistory { session: 1, reads: vec![relayed] }),
        request(FrameKind::SnapshotBegin, &begin),
        request(FrameKind::RaftBurst, &v1::RaftBurst { boot_id: 2, ..Default::default() }),
        request(FrameKind::FetchValue, &repair),
    ]
}

const METHODS: [&str; 8] = [
    "/krita.v1.Krita/Put",
    "/krita.v1.Krita/Get",
    "/krita.v1.Krita/Delete",
    "/krita.v1.Krita/Batch",
    "/krita.v1.Krita/Scan",
    "/krita.v1.Krita/Settle",
    "/grpc.health.v1.Health/Check",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
];

/// A frame of HTTP/2.
fn http2(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes a connection with one gRPC call. `message` includes its length prefix.
fn call_of(method: &str, message: &[u8]) -> Vec<u8> {
    let field = |name: &str, value: &str| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    let headers = [
        field(":method", "POST"),
        field(":scheme", "http"),
        field(":path", method),
        field(":authority", "node"),
        field("content-type", "application/grpc"),
        field("grpc-encoding", "gzip"),
        field("te", "trailers"),
    ];
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let mut frames = vec![preface, http2(4, 0, 0, &[]), http2(1, 4, 1, &headers.concat())];
    frames.extend(message.chunks(16 << 10).map(|piece| http2(0, 0, 1, piece)));
    frames.push(http2(0, 1, 1, &[]));
    frames.concat()
}

fn call(method: &str, message: &[u8]) -> Vec<u8> {
    call_of(method, &[&[0][..], &(message.len() as u32).to_be_bytes(), message].concat())
}

/// Sends a gRPC call. The first input byte selects the method, and the rest is the body, including its length prefix.
pub fn grpc(input: &[u8]) {
    let Some((method, body)) = input.split_first() else { return };
    send_input(call_of(METHODS[usize::from(*method) % METHODS.len()], body));
}

/// Example inputs: a call of each method, and one compressed call.
pub fn grpc_examples() -> Vec<Vec<u8>> {
    let key = || bytes::Bytes::from_static(b"here");
    let put = v1::Put { key: key(), value: "3".into(), ..Default::default() };
    let batch = v1::KeyBatch {
        operations: vec![v1::Operation {
            operation: Some(v1::operation::Operation::Get(v1::OperationGet { key: key(), shared: false })),
        }],
        ..Default::default()
    };
    let messages = [
        put.encode_to_vec(),
        v1::Get { key: key(), ..Default::default() }.encode_to_vec(),
        v1::Delete { key: key(), ..Default::default() }.encode_to_vec(),
        batch.encode_to_vec(),
        v1::KeyScan { prefix: key(), limit: 2, page_items: 1, ..Default::default() }.encode_to_vec(),
    ];
    let body = |(method, message): (usize, &Vec<u8>)| {
        [&[method as u8, 0][..], &(message.len() as u32).to_be_bytes(), message].concat()
    };
    let mut examples: Vec<Vec<u8>> = messages.iter().enumerate().map(body).collect();
    // Wrap the get request in gzip format, as one uncompressed block.
    let get = &messages[1];
    let length = (get.len() as u16).to_le_bytes();
    let not_length = (!(get.len() as u16)).to_le_bytes();
    let head = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255, 1];
    let zipped = [&head[..], &length, &not_length, get, &[0; 4], &(get.len() as u32).to_le_bytes()].concat();
    examples.push([&[1, 1][..], &(zipped.len() as u32).to_be_bytes(), &zipped].concat());
    examples
}

/// Sends a REST request. The input has the request line without the version, headers, an empty line and a body. This
/// function adds the content length.
pub fn rest(input: &[u8]) {
    let end = input.windows(2).position(|pair| pair == b"\n\n").unwrap_or(input.len());
    let (head, body) = (&input[..end], input.get(end + 2..).unwrap_or_default());
    let mut lines = head.split(|byte| *byte == b'\n');
    let mut request =
        [lines.next().unwrap_or_default(), b" HTTP/1.1\r\nhost: x\r\nconnection: close\r\n"].concat();
    for line in lines {
        request.extend([line, b"\r\n"].concat());
    }
    request.extend(format!("content-length: {}\r\n\r\n", body.len()).into_bytes());
    request.extend_from_slice(body);
    send_input(request);
}

/// Example inputs: requests for keys, batches, scans, conditions and cluster administration.
pub fn rest_examples() -> Vec<Vec<u8>> {
    let texts = [
        "GET /v1/kv/here?consistency=any&timeout_ms=100\naccept: application/json\n\n",
        "PUT /v1/kv/aGVyZQ?key_encoding=base64url\nif-match: \"7\"\n\n12",
        "PUT /v1/kv/a%2Fb\nkrita-request-id: session=5,sequence=1,register_until_ms=9\n\n12",
        "DELETE /v1/kv/gone\nif-none-match: *\n\n",
        "GET /v1/scan?prefix=h&limit=2&keys_only=true\n\n",
        "POST /v1/batch\ncontent-type: application/json\n\n{\"operations\":[{\"put\":{\"key\":\"a\",\"value\":\"1\"}},\
         {\"get\":{\"key_base64\":\"/w==\"}}]}",
        "POST /v1/roles/shop\ncontent-type: application/json\n\n{\"grants\":[{\"prefix\":\"a\",\
         \"rights\":[\"read\"]}]}",
        "POST /v1/tokens/till\ncontent-type: application/json\n\n{\"roles\":[\"shop\"],\"lifetime_ms\":1000}",
        "GET /v1/tokens\n\n",
        "GET /v1/openapi.json\n\n",
        "GET /v1/cluster\n\n",
        "PUT /v1/cluster/settings/replication_factor\ncontent-type: application/json\n\n{\"value\":3}",
    ];
    texts.map(|text| text.as_bytes().to_vec()).to_vec()
}
