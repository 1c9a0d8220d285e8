//! Counts the messages and requests on the simulated network.
//!
//! - A **message** is one frame between two nodes, of any kind. A reply is a message too.
//! - A **request** is a frame that expects a reply, from a client or a node, or a client's HTTP request. Handshakes,
//!   Raft messages and gossip are not requests, and neither is anything that stays between the cores of one node.
//!
//! Nodes also send requests for their own upkeep, so requests are attributed to operations. A request belongs to the
//! operation on a prefix if it contains that prefix. A request that contains none of the scenario's prefixes belongs to
//! the current operation, unless the idle cluster has sent requests of its kind. No rule names a kind of request, so a
//! new kind is counted, even if it wraps other requests.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krita_proto::frame::{FrameKind, HEADER_BYTES, KindRole};
use krita_runtime::sim::{Endpoint, HostId, Simulation, Socket, Tap};

use super::{OTHER_UNTAGGED, TAGGED, UNTAGGED};

/// A request that has waited this long for its reply is an open poll.
const POLL_AGE_MIN: Duration = Duration::from_millis(100);

/// The tap of a simulation whose connections are not encrypted.
pub(super) struct Traffic {
    simulation: Simulation,
    /// The host of the native clients.
    client: HostId,
    /// The host of the REST clients. They send each request in one write.
    rest_client: HostId,
    /// The start of an incomplete frame, by connection and direction.
    partial_frames: RefCell<BTreeMap<(u64, bool), Vec<u8>>>,
    /// The kinds of requests that the idle cluster sends.
    background: RefCell<BTreeSet<FrameKind>>,
    recording: RefCell<Recording>,
}

/// The traffic since [`Traffic::reset`].
#[derive(Default)]
struct Recording {
    messages: BTreeMap<Endpoint, Messages>,
    requests: Vec<Request>,
    /// The positions in `requests` of those without a reply, by connection and correlation ID.
    unanswered: BTreeMap<(u64, u64), usize>,
    /// The nodes' writes to the REST clients.
    http_responses: u64,
}

/// Numbers of messages of one core.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Messages {
    pub(super) sent: u64,
    pub(super) received: u64,
    /// The mesh messages that it received from the other cores of its node.
    pub(super) mesh: u64,
}

struct Request {
    /// `None` for an HTTP request.
    kind: Option<FrameKind>,
    /// The scenario's prefixes that it contains.
    prefixes: Vec<&'static str>,
    sent_at: Duration,
}

impl Traffic {
    pub(super) fn new(simulation: &Simulation, client: HostId, rest_client: HostId) -> Self {
        Self {
            simulation: simulation.clone(),
            client,
            rest_client,
            partial_frames: RefCell::default(),
            background: RefCell::default(),
            recording: RefCell::default(),
        }
    }

    /// Starts a new recording. The other methods refer to it.
    pub(super) fn reset(&self) {
        self.recording.take();
    }

    /// Treats the kinds of the recorded requests as background traffic, in place of any earlier ones.
    pub(super) fn learn_background(&self) {
        let kinds = self.recording.borrow().requests.iter().filter_map(|request| request.kind).collect();
        tracing::info!(?kinds, "background requests");
        self.background.replace(kinds);
    }

    /// For each number, the maximum over all cores.
    pub(super) fn messages_max(&self) -> Messages {
        self.recording.borrow().messages.values().fold(Messages::default(), |max, core| Messages {
            sent: max.sent.max(core.sent),
            received: max.received.max(core.received),
            mesh: max.mesh.max(core.mesh),
        })
    }

    /// The number of requests of the operation on `prefix`.
    pub(super) fn requests(&self, prefix: &str) -> usize {
        self.count("requests", prefix, self.recording.borrow().requests.iter())
    }

    /// The number of native requests that contain `prefix`.
    pub(super) fn frames_with(&self, prefix: &'static str) -> u64 {
        self.recording.borrow().requests.iter().filter(|request| request.prefixes.contains(&prefix)).count()
            as u64
    }

    /// The number of messages that all nodes have sent to each other.
    pub(super) fn messages_sent(&self) -> u64 {
        self.recording.borrow().messages.values().map(|core| core.sent).sum()
    }

    /// The number of mesh messages on all nodes.
    pub(super) fn mesh_messages(&self) -> u64 {
        self.recording.borrow().messages.values().map(|core| core.mesh).sum()
    }

    /// The number of the nodes' writes to HTTP connections.
    pub(super) fn http_responses(&self) -> u64 {
        self.recording.borrow().http_responses
    }

    /// How many of the operation's requests are open polls now.
    pub(super) fn open_polls(&self, prefix: &str) -> usize {
        let (recording, now) = (self.recording.borrow(), self.simulation.now());
        let unanswered = recording.unanswered.values().map(|position| &recording.requests[*position]);
        self.count("open polls", prefix, unanswered.filter(|request| request.sent_at + POLL_AGE_MIN <= now))
    }

    fn count<'a>(&self, what: &str, prefix: &str, requests: impl Iterator<Item = &'a Request>) -> usize {
        let background = self.background.borrow();
        let belongs = |request: &&Request| match request.prefixes.is_empty() {
            true => request.kind.is_none_or(|kind| !background.contains(&kind)),
            false => request.prefixes.contains(&prefix),
        };
        let mut by_kind = BTreeMap::<&str, usize>::new();
        for request in requests.filter(belongs) {
            *by_kind.entry(request.kind.map_or("HTTP", FrameKind::name)).or_default() += 1;
        }
        tracing::info!(prefix, ?by_kind, "{what}");
        by_kind.values().sum()
    }

    /// Records the complete frames at the start of `bytes`, and returns the rest.
    fn record_frames<'a>(&self, socket: Socket, mut bytes: &'a [u8]) -> &'a [u8] {
        while let Some(&[a, b, c, d, kind, _, _, _, ref correlation @ ..]) =
            bytes.first_chunk::<HEADER_BYTES>()
        {
            let length = 4 + u32::from_le_bytes([a, b, c, d]) as usize;
            let kind = FrameKind::from_number(kind).expect("a stream consists of frames");
            let Some((frame, rest)) = bytes.split_at_checked(length) else { break };
            self.record_frame(socket, kind, u64::from_le_bytes(*correlation), frame);
            bytes = rest;
        }
        bytes
    }

    fn record_frame(&self, socket: Socket, kind: FrameKind, correlation: u64, frame: &[u8]) {
        let mut recording = self.recording.borrow_mut();
        if socket.local.host != self.client && socket.remote.host != self.client {
            recording.messages.entry(socket.local).or_default().sent += 1;
            recording.messages.entry(socket.remote).or_default().received += 1;
        }
        match kind.role() {
            KindRole::Request if !matches!(kind, FrameKind::Hello | FrameKind::Probe) => {
                let contains =
                    |prefix: &&str| frame.windows(prefix.len()).any(|window| window == prefix.as_bytes());
                let prefixes = [TAGGED, UNTAGGED, OTHER_UNTAGGED].into_iter().filter(contains).collect();
                let position = recording.requests.len();
                recording.unanswered.insert((socket.connection, correlation), position);
                recording.requests.push(Request {
                    kind: Some(kind),
                    prefixes,
                    sent_at: self.simulation.now(),
                });
            }
            KindRole::Reply => {
                recording.unanswered.remove(&(socket.connection, correlation));
            }
            KindRole::Request | KindRole::OneWay => {}
        }
    }
}

impl Tap for Traffic {
    fn on_write(&self, socket: Socket, bytes: &[u8]) {
        if socket.local.host == self.rest_client {
            let request = Request { kind: None, prefixes: Vec::new(), sent_at: self.simulation.now() };
            self.recording.borrow_mut().requests.push(request);
        } else if socket.remote.host == self.rest_client {
            self.recording.borrow_mut().http_responses += 1;
        } else {
            let direction = (socket.connection, socket.is_outbound);
            let mut partial_frames = self.partial_frames.borrow_mut();
            let joined = partial_frames.remove(&direction).map(|start| [&start[..], bytes].concat());
            let rest = self.record_frames(socket, joined.as_deref().unwrap_or(bytes));
            if !rest.is_empty() {
                partial_frames.insert(direction, rest.to_vec());
            }
        }
    }

    fn on_mesh_message(&self, to: Endpoint) {
        self.recording.borrow_mut().messages.entry(to).or_default().mesh += 1;
    }
}
