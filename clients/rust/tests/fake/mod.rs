//! A cluster of fake nodes on loopback, with real sockets and frames, an in-memory store, and scripted faults.
//!
//! It deduplicates writes like a real node: a request id is applied once, and a retry gets the first response.

pub(crate) mod capacity;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use krita_proto::feature::FEATURE_PREVIOUS;
use krita_proto::frame::{self, BODY_BYTES_MAX, Flags, Frame, FrameKind, FrameReader};
use krita_proto::ring::{HashRange, Ring, slice_of};
use krita_proto::v1;
use kritaclient::{Client, ErrorCode, Options};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) const TOKEN: &str = "sesame";

/// The id of every snapshot. Its pages show the current data.
pub(crate) const SNAPSHOT_ID: u64 = 9;

/// A fault that affects one data request.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The node applies the request, then closes the connection without responding.
    ApplyAndClose,
    /// The node closes the connection without applying the request.
    Close,
    /// The node ignores the request.
    Silence,
    /// The node rejects the request with this error.
    Refuse(v1::Error),
}

pub(crate) fn refusal(code: ErrorCode) -> v1::Error {
    v1::Error { code: code as u32, message: "by script".to_owned(), ..Default::default() }
}

/// The error with which a shard rejects a session.
pub(crate) fn session_refusal() -> v1::Error {
    v1::Error { log_time_ms: 5_000_000, ..refusal(ErrorCode::UnknownOutcome) }
}

#[derive(Default)]
pub(crate) struct World {
    pub(crate) shard_count: u32,
    /// The shard map, or `None` for one shard per slice.
    pub(crate) ring: Option<Ring>,
    /// Replaces `ring` after the next data request.
    pub(crate) next_ring: Option<Ring>,
    /// The feature version that the nodes report.
    pub(crate) feature_version: u32,
    pub(crate) cluster_id: Bytes,
    pub(crate) restored_from: Bytes,
    /// The nodes' addresses, starting with node 1.
    pub(crate) addresses: Vec<String>,
    /// The node that leads every shard.
    pub(crate) leader: u32,
    /// Nodes other than the leader serve requests too, as real nodes do by forwarding them.
    pub(crate) forwards: bool,
    pub(crate) faults: VecDeque<Fault>,
    /// The fault for every data request once `faults` is empty.
    pub(crate) always: Option<Fault>,
    /// The node and kind of each data request, in order of arrival.
    pub(crate) requests: Vec<(u32, FrameKind)>,
    pub(crate) request_ids: Vec<v1::RequestId>,
    pub(crate) applied: u64,
    pub(crate) data: BTreeMap<Bytes, (Bytes, u64)>,
    answers: BTreeMap<(u64, u64), v1::WriteReply>,
    batch_results: BTreeMap<(u64, u64), Vec<v1::OperationResult>>,
    /// The number of accepted connections, and the number of future connections to close immediately.
    pub(crate) connections: u32,
    pub(crate) connections_refused: u32,
    /// The maximum number of gets in one batch. The values of a larger batch do not fit in one response.
    pub(crate) gets_max: Option<usize>,
    /// Transactions keep writing all keys, so no read can be proved.
    pub(crate) has_writers: bool,
    /// The maximum number of items per page, to simulate large values.
    pub(crate) page_items_max: Option<usize>,
    /// The scan id of each page request.
    pub(crate) scan_ids: Vec<u64>,
    /// The number of views that clients have released.
    pub(crate) releases: usize,
    /// The number of acquire requests that are waiting for a lock.
    pub(crate) waiters: watch::Sender<usize>,
    /// The replies to the next watch requests.
    pub(crate) pages: VecDeque<v1::WatchReply>,
    /// The watch requests that were served.
    pub(crate) watches: Vec<v1::Watch>,
    /// The replies to the next queries.
    pub(crate) query_pages: VecDeque<v1::QueryReply>,
    /// The number of requests in each bundle.
    pub(crate) bundles: Vec<usize>,
    /// The most responses in one reply to a bundle, to simulate slow shards.
    pub(crate) responses_max: Option<usize>,
    /// The responses to bundles that have not been sent yet. A ticket is a position in this list, plus one.
    unsent: Vec<VecDeque<v1::BundlePart>>,
    /// The queries that were served.
    pub(crate) queries: Vec<v1::Query>,
    /// If set, it limits each connection that is opened later.
    pub(crate) capacity: Option<capacity::Capacity>,
}

pub(crate) struct Fake {
    world: Arc<Mutex<World>>,
    /// While this is `false`, the nodes delay all handshakes.
    pub(crate) greets: watch::Sender<bool>,
    nodes: Vec<JoinHandle<()>>,
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.nodes.iter().for_each(JoinHandle::abort);
    }
}

impl Fake {
    pub(crate) async fn start(nodes: u32, shard_count: u32) -> Self {
        let world = Arc::new(Mutex::new(World {
            shard_count,
            leader: 1,
            feature_version: FEATURE_PREVIOUS,
            ..World::default()
        }));
        let (greets, greeting) = watch::channel(true);
        let mut tasks = Vec::new();
        for number in 1..=nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            world.lock().unwrap().addresses.push(listener.local_addr().unwrap().to_string());
            tasks.push(tokio::spawn(accept(number, listener, world.clone(), greeting.clone())));
        }
        Self { world, greets, nodes: tasks }
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }

    /// Stops a node, which closes its listener and its connections.
    pub(crate) async fn kill(&mut self, number: u32) {
        let task = &mut self.nodes[number as usize - 1];
        task.abort();
        let _aborted = task.await;
    }

    pub(crate) fn options(&self) -> Options {
        let mut options = Options::new("fake", self.world().addresses.clone()).insecure().token(TOKEN);
        options.timeout = Duration::from_secs(5);
        options.retry.attempt_timeout = Duration::from_secs(1);
        options.retry.pause_min = Duration::from_millis(1);
        options.retry.pause_max = Duration::from_millis(20);
        options
    }

    pub(crate) async fn client(&self) -> Client {
        Client::connect(self.options()).await.unwrap()
    }
}

async fn accept(
    number: u32,
    listener: TcpListener,
    world: Arc<Mutex<World>>,
    greeting: watch::Receiver<bool>,
) {
    // This set is dropped with the listener's task, which closes the connections.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        {
            let mut world = world.lock().unwrap();
            world.connections += 1;
            if let Some(rest) = world.connections_refused.checked_sub(1) {
                world.connections_refused = rest;
                continue;
            }
        }
        let (world, mut greeting) = (world.clone(), greeting.clone());
        connections.spawn(async move {
            // An error means that the test has ended.
            if greeting.wait_for(|greets| *greets).await.is_ok() {
                let capacity = world.lock().unwrap().capacity;
                match capacity {
                    Some(capacity) => capacity.serve(number, stream, world).await,
                    None => serve(number, stream, world).await,
                }
            }
        });
    }
}

async fn serve(number: u32, mut stream: TcpStream, world: Arc<Mutex<World>>) {
    let mut reader = FrameReader::new(BODY_BYTES_MAX);
    let mut outgoing = BytesMut::new();
    loop {
        while let Some(frame) = reader.next_frame().unwrap() {
            if !world.lock().unwrap().answer(number, &frame, &mut outgoing) {
                return;
            }
        }
        if stream.write_all_buf(&mut outgoing).await.is_err() {
            return;
        }
        match stream.read(reader.space()).await {
            Ok(bytes @ 1..) => reader.advance(bytes),
            Ok(0) | Err(_) => return,
        }
    }
}

impl World {
    /// Turns the nodes into those of a cluster that was restored from this one.
    pub(crate) fn restore(&mut self) {
        self.restored_from = std::mem::replace(&mut self.cluster_id, "restored".into());
    }

    /// Handles one frame. Returns whether to keep the connection open.
    fn answer(&mut self, node: u32, frame: &Frame, out: &mut BytesMut) -> bool {
        let correlation = frame.correlation;
        match frame.kind {
            FrameKind::Hello => {
                let hello: v1::Hello = frame.decode().unwrap();
                if hello.token != TOKEN {
                    send(out, correlation, &refusal(ErrorCode::Unauthenticated));
                    return true;
                }
                let cluster_id = self.cluster_id.clone();
                let node = v1::NodeIdentity { cluster_id, node_number: node, ..Default::default() };
                let restored_from = self.restored_from.clone();
                let reply = krita_proto::v1::HelloReply {
                    lineage: Some(krita_proto::v1::Lineage { restored_from, ..Default::default() }),
                    protocol_version: 1,
                    log_time_ms: 1_000_000,
                    node: Some(node),
                    ..Default::default()
                };
                send(out, correlation, &reply);
                return true;
            }
            FrameKind::ClusterStatus => send(out, correlation, &self.status()),
            FrameKind::NodeStatus => {
                let node = v1::NodeIdentity {
                    node_number: node,
                    node_id: format!("node{node}"),
                    cluster_id: self.cluster_id.clone(),
                    ..Default::default()
                };
                let state = "serving".to_owned();
                send(
                    out,
                    correlation,
                    &v1::NodeStatusReply { node: Some(node), state, ..Default::default() },
                );
            }
            FrameKind::Bundle => return self.bundle(node, frame, out),
            _ => {
                let is_open = self.data_request(node, frame, out);
                self.ring = self.next_ring.take().or(self.ring.take());
                return is_open;
            }
        }
        true
    }

    /// Executes a bundle's requests like single ones, or continues a bundle.
    fn bundle(&mut self, node: u32, frame: &Frame, out: &mut BytesMut) -> bool {
        let v1::Bundle { requests, mut ticket, .. } = frame.decode().unwrap();
        if ticket == 0 {
            self.bundles.push(requests.len());
            let mut frames = BytesMut::new();
            for (position, request) in (0..).zip(requests) {
                if !self.data_request(node, &request.into_frame(Flags::NONE, position).unwrap(), &mut frames)
                {
                    return false;
                }
            }
            let mut reader = FrameReader::new(BODY_BYTES_MAX);
            reader.feed(&frames);
            let responses =
                std::iter::from_fn(|| reader.next_frame().unwrap()).map(|response| v1::BundlePart {
                    kind: response.kind as u32,
                    body: response.body,
                    request: response.correlation as u32,
                });
            self.unsent.push(responses.collect());
            ticket = self.unsent.len() as u64;
        }
        let unsent = &mut self.unsent[ticket as usize - 1];
        let count = unsent.len().min(self.responses_max.unwrap_or(usize::MAX));
        let responses = unsent.drain(..count).collect();
        let ticket = if unsent.is_empty() { 0 } else { ticket };
        send(out, frame.correlation, &v1::BundleReply { responses, ticket });
        true
    }

    fn data_request(&mut self, node: u32, frame: &Frame, out: &mut BytesMut) -> bool {
        self.requests.push((node, frame.kind));
        let correlation = frame.correlation;
        match self.faults.pop_front().or_else(|| self.always.clone()) {
            Some(Fault::ApplyAndClose) => {
                self.apply(node, frame, &mut BytesMut::new());
                false
            }
            Some(Fault::Close) => false,
            Some(Fault::Silence) => true,
            Some(Fault::Refuse(error)) => {
                send(out, correlation, &error);
                true
            }
            // Any node accepts a metadata change.
            None if node != self.leader && !self.forwards && frame.kind != FrameKind::ClusterChange => {
                let hint = Some(self.served_by(1));
                send(out, correlation, &v1::Error { hint, ..refusal(ErrorCode::NotLeader) });
                true
            }
            None => {
                self.apply(node, frame, out);
                true
            }
        }
    }

    fn apply(&mut self, _node: u32, frame: &Frame, out: &mut BytesMut) {
        let correlation = frame.correlation;
        match frame.kind {
            FrameKind::Put => {
                let put: v1::Put = frame.decode().unwrap();
                let reply = self.write_once(put.request_id, |world, version| {
                    world.data.insert(put.key.clone(), (put.value.clone(), version)).is_some()
                });
                send(out, correlation, &reply);
            }
            FrameKind::Delete => {
                let delete: v1::Delete = frame.decode().unwrap();
                let reply =
                    self.write_once(delete.request_id, |world, _| world.data.remove(&delete.key).is_some());
                send(out, correlation, &reply);
            }
            FrameKind::Get | FrameKind::Wait => {
                let key = frame.decode().map(|get: v1::Get| get.key);
                let key = key.or_else(|_| frame.decode().map(|wait: v1::Wait| wait.key));
                let found = self.data.get(&key.unwrap()).cloned();
                let served_by = Some(self.served_by(1));
                let (value, version) = found.clone().unwrap_or_default();
                let reply =
                    v1::GetReply { found: found.is_some(), value, version, served_by, ..Default::default() };
                send(out, correlation, &reply);
            }
            FrameKind::ClusterChange => {
                let secret = "new".to_owned();
                send(out, correlation, &v1::ClusterChangeReply { secret, ..Default::default() });
            }
            FrameKind::Settle => {
                let settle: v1::Settle = frame.decode().unwrap();
                let id = settle.request_id.expect("the request names a write");
                let version = self.answers.get(&(id.session, id.sequence)).map(|answer| answer.version);
                let (applied, version) = (version.is_some(), version.unwrap_or_default());
                send(out, correlation, &v1::SettleReply { applied, version, ..Default::default() });
            }
            FrameKind::Watch => {
                self.watches.push(frame.decode().unwrap());
                send(out, correlation, &self.pages.pop_front().expect("the test has scripted a page"));
            }
            FrameKind::Query => {
                self.queries.push(frame.decode().unwrap());
                send(out, correlation, &self.query_pages.pop_front().expect("the test has scripted a page"));
            }
            FrameKind::ListIndexes => send(out, correlation, &v1::ListIndexesReply::default()),
            FrameKind::Acquire => self.acquire(frame.decode().unwrap(), correlation, out),
            FrameKind::Scrub => send(out, correlation, &v1::ScrubReply::default()),
            FrameKind::Transact if self.has_writers => {
                let v1::Transact { operations, from_snapshot, .. } = frame.decode().unwrap();
                assert!(from_snapshot, "the client has made the attempts");
                let get = |get| self.execute(&v1::Batch { operations: vec![get], ..Default::default() });
                let results = operations.into_iter().map(get).flat_map(Result::unwrap).collect();
                send(out, correlation, &v1::TransactReply { results, ..Default::default() });
            }
            FrameKind::Batch => self.batch(&frame.decode().unwrap(), correlation, out),
            FrameKind::Moment => {
                let (applied_index, held_by) = (1..=self.shard_count).map(|_| (1, self.leader)).unzip();
                let (scan_id, life_ms) = (SNAPSHOT_ID, 300_000);
                let reply =
                    v1::MomentReply { scan_id, applied_index, held_by, life_ms, ..Default::default() };
                send(out, correlation, &reply);
            }
            FrameKind::Scan => self.scan(&frame.decode().unwrap(), correlation, out),
            other => panic!("a client does not send {other}"),
        }
    }

    /// Grants the lock if its key does not exist. A request that would have to wait is never answered.
    fn acquire(&mut self, acquire: v1::Acquire, correlation: u64, out: &mut BytesMut) {
        let is_repeated =
            acquire.request_id.is_some_and(|id| self.answers.contains_key(&(id.session, id.sequence)));
        if is_repeated || !self.data.contains_key(&acquire.key) {
            let grant = |world: &mut Self, version| {
                world.data.insert(acquire.key, (acquire.value, version)).is_some()
            };
            let version = self.write_once(acquire.request_id, grant).version;
            send(out, correlation, &v1::AcquireReply { acquired: true, version, ..Default::default() });
        } else if acquire.wait_ms == 0 {
            send(out, correlation, &v1::AcquireReply::default());
        } else {
            self.waiters.send_modify(|waiters| *waiters += 1);
        }
    }

    fn write_once(
        &mut self,
        id: Option<v1::RequestId>,
        write: impl FnOnce(&mut Self, u64) -> bool,
    ) -> v1::WriteReply {
        let id = id.expect("every write carries an id");
        assert!(id.session != 0 && id.sequence >= id.lowest_unacknowledged && id.lowest_unacknowledged > 0);
        assert!(id.sequence - id.lowest_unacknowledged < kritaclient::protocol::session::WINDOW);
        self.request_ids.push(id);
        if let Some(first) = self.answers.get(&(id.session, id.sequence)) {
            return first.clone();
        }
        self.applied += 1;
        let version = self.applied;
        let existed = write(self, version);
        let reply =
            v1::WriteReply { version, existed, served_by: Some(self.served_by(1)), trace: Vec::new() };
        self.answers.insert((id.session, id.sequence), reply.clone());
        reply
    }

    fn batch(&mut self, batch: &v1::Batch, correlation: u64, out: &mut BytesMut) {
        if batch.parts.is_empty() {
            return match self.execute(batch) {
                Ok(results) => {
                    let proof = batch.prove.then(|| self.proof_of(batch.operations[0].key().unwrap()));
                    send(out, correlation, &v1::BatchReply { results, proof, ..Default::default() });
                }
                Err(error) => send(out, correlation, &*error),
            };
        }
        // The owner of the first key serves the request.
        let ring = self.ring.clone().expect("only a shard with several slices gets parts");
        let owner = |operation: &v1::Operation| ring.shard_of(operation.key().unwrap());
        let (mut rest, mut parts) = (batch.operations.iter().cloned(), Vec::new());
        for v1::BatchPart { operations, request_id, .. } in &batch.parts {
            let operations: Vec<_> = rest.by_ref().take(*operations as usize).collect();
            let result = match operations.iter().all(|other| owner(other) == owner(&batch.operations[0])) {
                true => {
                    self.execute(&v1::Batch { operations, request_id: *request_id, ..Default::default() })
                }
                false => Err(Box::new(refusal(ErrorCode::NotLeader))),
            };
            parts.push(match result {
                Ok(results) => v1::BatchPartReply { results, ..Default::default() },
                Err(error) => v1::BatchPartReply { error: Some(*error), ..Default::default() },
            });
        }
        send(out, correlation, &v1::BatchReply { parts, ..Default::default() });
    }

    fn proof_of(&self, key: &[u8]) -> v1::ReadProof {
        let shard = self.ring.as_ref().map_or(slice_of(key, self.shard_count), |ring| ring.shard_of(key));
        let (applied_index, unsettled) = (self.applied, self.has_writers);
        v1::ReadProof { shard, term: 1, applied_index, changed_at: applied_index, unsettled }
    }

    fn execute(&mut self, batch: &v1::Batch) -> Result<Vec<v1::OperationResult>, Box<v1::Error>> {
        use v1::operation::Operation as Wire;
        let keys = batch.operations.iter().map(|operation| match operation.operation.as_ref().unwrap() {
            Wire::Put(put) => (&put.key, put.condition.is_some()),
            Wire::Delete(delete) => (&delete.key, delete.condition.is_some()),
            Wire::Get(get) => (&get.key, false),
            Wire::Check(check) => (&check.key, true),
            Wire::Add(add) => (&add.key, false),
            Wire::PutExpiring(_)
            | Wire::Touch(_)
            | Wire::Renew(_)
            | Wire::Patch(_)
            | Wire::PatchExtended(_) => {
                unreachable!("no test sends it")
            }
            Wire::Send(_) | Wire::Ack(_) | Wire::Nack(_) | Wire::Extend(_) => {
                unreachable!("the fake has no queues")
            }
            Wire::CheckRange(_) => unreachable!("only transactions check ranges"),
        });
        let keys: Vec<_> = keys.collect();
        if self.gets_max.is_some_and(|most| keys.len() > most) {
            return Err(Box::new(refusal(ErrorCode::InvalidArgument)));
        }
        let distinct: BTreeSet<_> = keys.iter().map(|(key, _)| *key).collect();
        assert_eq!(distinct.len(), keys.len());
        let spans_slices = batch.shard == 0;
        assert!(spans_slices || keys.iter().all(|(key, _)| slice_of(key, self.shard_count) == batch.shard));
        let owner = |key: &&Bytes| self.ring.as_ref().map(|ring| ring.shard_of(key));
        if distinct.iter().map(owner).collect::<BTreeSet<_>>().len() > 1 {
            return Err(Box::new(refusal(ErrorCode::RangeMoved)));
        }
        if let Some(first) =
            batch.request_id.and_then(|id| self.batch_results.get(&(id.session, id.sequence)))
        {
            return Ok(first.clone());
        }
        // Every condition in these tests fails.
        if let Some(operation) = keys.iter().position(|(_, has_condition)| *has_condition) {
            let operation = operation as u32;
            let error = v1::Error { operation, current_version: 9, ..refusal(ErrorCode::ConditionFailed) };
            return Err(Box::new(error));
        }
        let mut results = Vec::new();
        for operation in &batch.operations {
            results.push(match operation.operation.clone().unwrap() {
                Wire::Put(put) => {
                    self.applied += 1;
                    self.data.insert(put.key, (put.value, self.applied));
                    v1::OperationResult {
                        version: self.applied,
                        existed: false,
                        value: Bytes::new(),
                        deadline: None,
                    }
                }
                Wire::Delete(delete) => {
                    let existed = self.data.remove(&delete.key).is_some();
                    v1::OperationResult { version: 0, existed, value: Bytes::new(), deadline: None }
                }
                Wire::PutExpiring(_)
                | Wire::Touch(_)
                | Wire::Renew(_)
                | Wire::Patch(_)
                | Wire::PatchExtended(_) => {
                    unreachable!("no test sends it")
                }
                Wire::Send(_) | Wire::Ack(_) | Wire::Nack(_) | Wire::Extend(_) => {
                    unreachable!("the fake has no queues")
                }
                Wire::Check(_) | Wire::CheckRange(_) => unreachable!("its condition does not hold"),
                Wire::Add(_) => unreachable!("no test sends an add"),
                Wire::Get(get) => match self.data.get(&get.key).cloned() {
                    Some((value, version)) => {
                        v1::OperationResult { version, existed: true, value, deadline: None }
                    }
                    None => v1::OperationResult::default(),
                },
            });
        }
        if let Some(id) = batch.request_id {
            let answer = v1::WriteReply { version: self.applied, ..Default::default() };
            self.answers.insert((id.session, id.sequence), answer);
            self.batch_results.insert((id.session, id.sequence), results.clone());
        }
        Ok(results)
    }

    fn scan(&mut self, scan: &v1::Scan, correlation: u64, out: &mut BytesMut) {
        let range = scan.hash_range.as_ref().and_then(HashRange::from_wire).expect("a scan names its range");
        if self.ring.as_ref().is_some_and(|ring| ring.owner_of(range).is_none()) {
            return send(out, correlation, &refusal(ErrorCode::RangeMoved));
        }
        let mut items: Vec<_> = self
            .data
            .range(scan.start.clone()..)
            .filter(|(key, _)| scan.end.is_empty() || **key < scan.end)
            .filter(|(key, _)| range.contains_key(key))
            .take(scan.items_max as usize + 1)
            .map(|(key, (value, version))| {
                let value = if scan.keys_only { Bytes::new() } else { value.clone() };
                v1::ScanItem { key: key.clone(), value, version: *version, ..v1::ScanItem::default() }
            })
            .collect();
        let items_max = self.page_items_max.unwrap_or(usize::MAX).min(scan.items_max as usize);
        let more = items.len() > items_max;
        items.truncate(items_max);
        if scan.release {
            self.releases += 1;
        } else {
            self.scan_ids.push(scan.scan_id);
        }
        // Every write counts as a change of every range.
        let shard = self.ring.as_ref().and_then(|ring| ring.owner_of(range)).unwrap_or(scan.shard);
        let (applied_index, changed_at) = (self.applied, self.applied);
        let proof = v1::ReadProof { shard, term: 1, applied_index, changed_at, unsettled: false };
        let proof = scan.prove.then_some(proof);
        send(out, correlation, &v1::ScanReply { items, more, proof, ..Default::default() });
    }

    fn status(&self) -> v1::ClusterStatusReply {
        let members = self.addresses.iter().zip(1..).map(|(address, node_number)| v1::Member {
            node_number,
            node_id: format!("node{node_number}"),
            address: address.clone(),
            ..Default::default()
        });
        let nodes: Vec<u32> = (1..=self.addresses.len() as u32).collect();
        let place = |shard| v1::ShardPlace {
            shard,
            nodes: nodes.clone(),
            leader_node: self.leader,
            leader_core_plus_one: 1,
        };
        let ranges = self.ring.iter().flat_map(Ring::shards).map(|(shard, range)| v1::ShardRange {
            hash_range: Some(range.to_wire()),
            place: Some(place(shard)),
        });
        v1::ClusterStatusReply {
            cluster_id: self.cluster_id.clone(),
            epoch: 1,
            feature_version: self.feature_version,
            members: members.collect(),
            shards: (1..=self.shard_count).map(place).collect(),
            ranges: ranges.collect(),
            ..Default::default()
        }
    }

    fn served_by(&self, shard: u32) -> v1::ServedBy {
        v1::ServedBy { shard, node_number: self.leader, core: 0, epoch: 1, shard_number: 0 }
    }
}

fn send<M: frame::FrameMessage>(out: &mut BytesMut, correlation: u64, message: &M) {
    frame::encode(out, Flags::NONE, correlation, message).unwrap();
}
