//! Gathers the responses to the bundles of one native connection, on the connection's core.
//!
//! The native front end executes each request of a bundle like any other frame, with a [`Gathering`] as its sink. One
//! task per bundle then replies: when all responses are ready, or [`LINGER`] after the first. The sender fetches the
//! rest with a ticket, so a slow shard or a long poll delays the other requests only briefly.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::memory::UNMETERED_BYTES;
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_node_failure::Failure;
use krita_node_request::responder::{ReplySink, Responder};
use krita_proto::bundle::REQUESTS_MAX;
use krita_proto::frame::{Flags, Frame, FrameKind, KindRole};
use krita_proto::v1;
use krita_runtime::{Notify, Runtime, TaskClass, timeout};
use prost::Message as _;

use crate::backend::unexpected_frame;
use crate::in_flight::InFlight;

/// How long a response waits for the others of its bundle.
const LINGER: Duration = Duration::from_millis(5);

/// A bundle is abandoned if its ticket is not used within this time.
pub const TICKET_TTL: Duration = Duration::from_secs(10);

/// The most bytes of responses in one reply, unless it has only one.
pub const REPLY_BYTES_MAX: usize = 4 << 20;

/// The most requests in one connection's bundles that have not ended, and the most bytes of their waiting responses.
const OPEN_REQUESTS_MAX: usize = 16 * 1024;
const HELD_BYTES_MAX: usize = 64 << 20;

/// Who is at the other end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sender {
    Client,
    Node,
}

/// The bundles of one connection.
pub struct Bundles {
    in_flight: Rc<InFlight>,
    memory: MemoryBudget,
    /// The bundles that wait for their ticket.
    waiting: RefCell<BTreeMap<u64, Rc<Gathering>>>,
    open_requests: Cell<usize>,
    held_bytes: Cell<usize>,
}

/// The sink of one bundle's requests. A request's ticket is its position in the bundle.
pub struct Gathering {
    bundles: Rc<Bundles>,
    request_count: usize,
    keys_max: usize,
    /// The number of requests that have not responded.
    running: Cell<usize>,
    responses: RefCell<VecDeque<Held>>,
    /// The request that continues the bundle, until the bundle's task takes it.
    continuation: Cell<Option<Responder>>,
    /// The correlation id of the bundle, or of its latest continuation.
    correlation: Cell<u64>,
    is_abandoned: Cell<bool>,
    changed: Notify,
}

/// A response that waits for a reply.
struct Held {
    part: v1::BundlePart,
    _reservation: Option<Reservation>,
}

impl Bundles {
    pub fn new(in_flight: Rc<InFlight>, memory: MemoryBudget) -> Rc<Self> {
        let (waiting, open_requests, held_bytes) = Default::default();
        Rc::new(Self { in_flight, memory, waiting, open_requests, held_bytes })
    }

    /// Handles the bundle in the frame `correlation`. For a new bundle, returns its sink and its requests. The caller
    /// must count each request as open on the connection, and respond to it through the sink.
    pub fn on_bundle(
        self: &Rc<Self>,
        runtime: &Runtime,
        sender: Sender,
        mut bundle: v1::Bundle,
        correlation: u64,
        responder: Responder,
    ) -> Option<(Rc<Gathering>, Vec<Frame>)> {
        let admitted = take_requests(sender, &mut bundle).and_then(|requests| {
            match self.open_requests.get() + requests.len() <= OPEN_REQUESTS_MAX {
                true => Ok(requests),
                false => Err(Failure::shed("the connection has too many bundles in progress; retry later")),
            }
        });
        let requests = match admitted {
            Ok(requests) => requests,
            Err(failure) => {
                responder.fail(&failure);
                return None;
            }
        };
        if requests.is_empty() {
            self.resume(bundle.ticket, correlation, responder);
            return None;
        }
        self.open_requests.update(|count| count + requests.len());
        let gathering = Rc::new(Gathering {
            bundles: self.clone(),
            request_count: requests.len(),
            keys_max: bundle.keys_max as usize,
            running: Cell::new(requests.len()),
            responses: RefCell::default(),
            continuation: Cell::new(None),
            correlation: Cell::new(correlation),
            is_abandoned: Cell::new(false),
            changed: Notify::new(),
        });
        runtime.spawn(TaskClass::Foreground, "bundle", gathering.clone().run(runtime.clone(), responder));
        Some((gathering, requests))
    }

    fn resume(&self, ticket: u64, correlation: u64, responder: Responder) {
        let Some(gathering) = self.waiting.borrow_mut().remove(&ticket) else {
            let message =
                "cannot continue the bundle: its ticket has expired, or belongs to another connection";
            return responder.fail(&Failure::unknown_outcome(message));
        };
        gathering.correlation.set(correlation);
        gathering.continuation.set(Some(responder));
        gathering.changed.notify();
    }
}

impl Gathering {
    /// Replies until all responses are sent, or the sender stops fetching them.
    async fn run(self: Rc<Self>, runtime: Runtime, mut responder: Responder) {
        loop {
            self.until(|| (!self.responses.borrow().is_empty()).then_some(())).await;
            let _ = timeout(&runtime, LINGER, self.until(|| self.is_reply_due().then_some(()))).await;
            let responses = self.take_responses();
            if self.running.get() == 0 && self.responses.borrow().is_empty() {
                return self.send(responder, responses, 0);
            }
            // A ticket is random, so that it names no other bundle if its sender has reconnected.
            let ticket = runtime.random_u64().max(1);
            self.bundles.waiting.borrow_mut().insert(ticket, self.clone());
            self.send(responder, responses, ticket);
            match timeout(&runtime, TICKET_TTL, self.until(|| self.continuation.take())).await {
                Ok(next) => responder = next,
                Err(_) => {
                    self.bundles.waiting.borrow_mut().remove(&ticket);
                    self.is_abandoned.set(true);
                    while self.pop_response().is_some() {}
                    return;
                }
            }
        }
    }

    async fn until<T>(&self, check: impl Fn() -> Option<T>) -> T {
        loop {
            if let Some(found) = check() {
                return found;
            }
            self.changed.notified().await;
        }
    }

    fn is_reply_due(&self) -> bool {
        self.running.get() == 0
            || self.responses.borrow().iter().map(|held| held.part.body.len()).sum::<usize>()
                >= REPLY_BYTES_MAX
    }

    fn take_responses(&self) -> Vec<v1::BundlePart> {
        let next_bytes = || self.responses.borrow().front().map(|held| held.part.body.len());
        let (mut responses, mut bytes) = (Vec::new(), 0);
        while let Some(next) =
            next_bytes().filter(|next| responses.is_empty() || bytes + next <= REPLY_BYTES_MAX)
        {
            bytes += next;
            responses.extend(self.pop_response());
        }
        if self.keys_max != 0 {
            drop_later_keys(&mut responses, self.keys_max);
        }
        responses
    }

    fn pop_response(&self) -> Option<v1::BundlePart> {
        let held = self.responses.borrow_mut().pop_front()?;
        self.bundles.held_bytes.update(|bytes| bytes - held.part.body.len());
        Some(held.part)
    }

    fn send(&self, responder: Responder, responses: Vec<v1::BundlePart>, ticket: u64) {
        let body = v1::BundleReply { responses, ticket }.encode_to_vec();
        let body = match body.len() {
            // The reply may have to wait for space in the connection's queue.
            bytes if bytes > UNMETERED_BYTES => {
                self.bundles.memory.charge(Lane::of_response(bytes), bytes).attach(body)
            }
            _ => body.into(),
        };
        responder.body(FrameKind::BundleReply, body);
    }
}

impl ReplySink for Gathering {
    fn reply(&self, position: u64, kind: FrameKind, body: Bytes) {
        let Bundles { in_flight, memory, held_bytes, .. } = &*self.bundles;
        // A waiting response does not count as an open request, or the connection could stop reading its ticket.
        in_flight.end();
        self.running.update(|count| count - 1);
        if self.is_abandoned.get() {
            return;
        }
        let bytes = body.len();
        held_bytes.update(|held| held + bytes);
        let reservation =
            (held_bytes.get() > UNMETERED_BYTES).then(|| memory.charge(Lane::of_response(bytes), bytes));
        let part = v1::BundlePart { kind: kind as u32, body, request: position as u32 };
        self.responses.borrow_mut().push_back(Held { part, _reservation: reservation });
        self.changed.notify();
    }

    fn is_open(&self) -> bool {
        let in_flight = &self.bundles.in_flight;
        !self.is_abandoned.get() && in_flight.is_open() && !in_flight.is_canceled(self.correlation.get())
    }

    fn admit(&self, _: u64, bytes: usize) -> bool {
        let Bundles { in_flight, memory, held_bytes, .. } = &*self.bundles;
        let unsent = held_bytes.get() + in_flight.unsent_bytes() + bytes;
        unsent <= UNMETERED_BYTES
            || (unsent <= HELD_BYTES_MAX && memory.has_capacity(Lane::of_response(bytes), bytes))
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        self.bundles.open_requests.update(|count| count - self.request_count);
    }
}

/// Validates a bundle, and takes its requests out of it. A bundle without requests has a ticket.
fn take_requests(sender: Sender, bundle: &mut v1::Bundle) -> Result<Vec<Frame>, Failure> {
    if bundle.requests.is_empty() == (bundle.ticket == 0) || bundle.requests.len() > REQUESTS_MAX {
        return Err(Failure::invalid(format!(
            "a bundle must have either 1 to {REQUESTS_MAX} requests, or a ticket"
        )));
    }
    let parts = (0..).zip(std::mem::take(&mut bundle.requests));
    parts.map(|(position, part)| request_of(sender, position, part)).collect()
}

fn request_of(sender: Sender, position: u64, part: v1::BundlePart) -> Result<Frame, Failure> {
    let (number, flags) = (part.kind, if sender == Sender::Node { Flags::FORWARDED } else { Flags::NONE });
    let unknown = || Failure::invalid(format!("frame kind {number} is not known to this version"));
    let request = part.into_frame(flags, position).ok_or_else(unknown)?;
    let is_allowed = match sender {
        Sender::Client => matches!(request.kind, FrameKind::Scan | FrameKind::Batch),
        Sender::Node => {
            request.kind.role() == KindRole::Request
                && !matches!(request.kind, FrameKind::Hello | FrameKind::Bundle)
        }
    };
    if is_allowed { Ok(request) } else { Err(unexpected_frame(request.kind)) }
}

/// Removes from the pages of a scan all but the first `keys_max` keys. A shortened page is marked as its shard's last,
/// because the scan ends before it could need another.
fn drop_later_keys(responses: &mut [v1::BundlePart], keys_max: usize) {
    let responses = responses.iter_mut().filter(|response| response.kind == FrameKind::ScanReply as u32);
    let pages: Vec<(v1::ScanReply, &mut v1::BundlePart)> = responses
        .filter_map(|response| Some((v1::ScanReply::decode(response.body.clone()).ok()?, response)))
        .collect();
    let mut keys: Vec<&Bytes> =
        pages.iter().flat_map(|(page, _)| &page.items).map(|item| &item.key).collect();
    if keys.len() <= keys_max {
        return;
    }
    keys.sort_unstable();
    let last = keys[keys_max - 1].clone();
    for (mut page, response) in pages {
        let kept = page.items.partition_point(|item| item.key <= last);
        if kept < page.items.len() {
            page.items.truncate(kept);
            response.body = v1::ScanReply { more: false, ..page }.encode_to_vec().into();
        }
    }
}
