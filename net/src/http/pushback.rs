//! Makes the excess of an overloaded token wait before it costs anything.
//!
//! An HTTP exchange costs a third of a replicated put even if it is rejected, so a core that rejected three requests
//! for each one that it serves would do nothing else. While the service [pushes back](super::HttpService::pushes_back),
//! a [`Limit`] on the requests in flight therefore falls, until the service's queue is short again:
//!
//! - If a connection has carried only gRPC, the limit is its `SETTINGS_MAX_CONCURRENT_STREAMS`, so further calls wait
//!   in the client.
//! - All other connections of a token share a limit, its [`Gate`]. A request that exceeds it waits before its body is
//!   read. General HTTP libraries do not queue when their streams fall: httpx stops reading, Go opens connections, and
//!   Java throws.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;

use futures_channel::oneshot;
use krita_runtime::{Instant, Runtime, timeout};

use super::HttpVersion;
use super::frames::{Frames, SETTINGS};
use super::monitor::Timer;

/// A response without pushback raises a limit by this much, which is a quarter of the limit per round trip.
const GROWTH: f64 = 0.25;

/// One slow request must not block all others.
const LIMIT_MIN: f64 = 2.0;

/// A falling limit drops at once to the requests in flight plus this many, so that light use is not limited.
const HEADROOM: f64 = 8.0;

/// After this long without pushback, a limit is relaxed even if no request ends, because those in flight may wait for
/// one that it holds back. It is also the longest wait at a [`Gate`].
const RELAX_AFTER: Duration = Duration::from_secs(1);

/// An HTTP/2 client may have a long queue, so its limit is relaxed by this factor at a time.
const RELAX_FACTOR: f64 = 4.0;

const ACK: u8 = 1;
const MAX_CONCURRENT_STREAMS: u8 = 3;

/// A frame type that h2 ignores, as RFC 9113 requires of unknown ones.
const UNKNOWN_FRAME: u8 = 0xff;

/// How many requests may be in flight.
#[derive(Clone, Copy)]
struct Limit {
    requests: f64,
    relaxes_at: Instant,
}

impl Limit {
    /// The limit after a response for which the service has pushed back. No request takes its place, so the limit
    /// follows the requests in flight down until the queue has drained, and then is what keeps the core busy.
    fn lowered(limit: Option<Self>, in_flight: u32, now: Instant) -> Self {
        let requests = limit.map_or(f64::MAX, |it| it.requests - 1.0).min(f64::from(in_flight) + HEADROOM);
        Self { requests: requests.max(LIMIT_MIN), relaxes_at: now + RELAX_AFTER }
    }

    fn raised(self) -> Self {
        Self { requests: self.requests + GROWTH, ..self }
    }
}

/// The streams that one HTTP/2 connection advertises.
///
/// h2 cannot change that setting, so the connection writes the frame itself, and hides its acknowledgement from h2.
/// h2 still enforces only the original limit, so it refuses no stream that has crossed a lower one on the wire.
pub(super) struct StreamLimit {
    streams_max: u32,
    /// False over HTTP/1.1, and from the first request of a client that does not queue. There is no limit then.
    applies: Cell<bool>,
    /// It does not count long polls.
    limit: Cell<Option<Limit>>,
    advertised: Cell<u32>,
    timer: RefCell<Option<Timer>>,
    unacknowledged: Cell<u64>,
}

impl StreamLimit {
    pub(super) fn new(streams_max: u32, version: HttpVersion) -> Self {
        Self {
            streams_max,
            applies: Cell::new(version == HttpVersion::Two),
            limit: Cell::new(None),
            advertised: Cell::new(streams_max),
            timer: RefCell::default(),
            unacknowledged: Cell::new(0),
        }
    }

    /// Whether the streams of this connection may be limited.
    pub(super) fn applies(&self) -> bool {
        self.applies.get()
    }

    /// Restores the streams permanently. A proxy may have sent only gRPC until now.
    pub(super) fn abolish(&self) {
        self.applies.set(false);
        self.limit.set(None);
    }

    pub(super) fn lower(&self, in_flight: u32, now: Instant) {
        self.limit.update(|limit| Some(Limit::lowered(limit, in_flight, now)));
    }

    /// Begins to limit the streams when a request arrives, because the first response of a flood can take long.
    pub(super) fn freeze(&self, in_flight: u32, now: Instant) {
        self.limit.update(|limit| limit.or(Some(Limit::lowered(None, in_flight, now))));
    }

    pub(super) fn raise(&self) {
        self.limit.update(|limit| limit.map(Limit::raised));
    }

    /// Advertises the limit if it has changed by an eighth. `send` returns false if it cannot take the frame now.
    pub(super) fn poll_advertise(
        &self,
        clock: &Runtime,
        long_polls: u32,
        context: &mut Context<'_>,
        send: impl FnOnce(&[u8]) -> bool,
    ) {
        let requests = self.poll_limit(clock, context).map(|limit| limit.requests as u32);
        let streams = requests.map_or(self.streams_max, |it| self.streams_max.min(it + long_polls));
        if streams.abs_diff(self.advertised.get()) <= requests.unwrap_or(0) / 8 {
            return;
        }
        let head = [0, 0, 6, SETTINGS, 0, 0, 0, 0, 0, 0, MAX_CONCURRENT_STREAMS];
        if send(&[&head[..], &streams.to_be_bytes()].concat()) {
            self.advertised.set(streams);
            self.unacknowledged.update(|count| count + 1);
        }
    }

    fn poll_limit(&self, clock: &Runtime, context: &mut Context<'_>) -> Option<Limit> {
        let mut timer = self.timer.borrow_mut();
        while let Some(limit) = self.limit.get() {
            let sleep = timer.get_or_insert_with(|| clock.sleep(limit.relaxes_at.since(clock.now())));
            if sleep.as_mut().poll(context).is_pending() {
                return Some(limit);
            }
            *timer = None;
            let now = clock.now();
            if limit.relaxes_at <= now {
                let relaxed =
                    Limit { requests: limit.requests * RELAX_FACTOR, relaxes_at: now + RELAX_AFTER };
                self.limit.set(Some(relaxed).filter(|it| it.requests < f64::from(self.streams_max)));
            }
        }
        None
    }

    /// Follows the frames in all bytes that the connection receives, and makes h2 ignore the acknowledgements that it
    /// does not expect. They are all alike, so it does not matter which of them h2 sees.
    pub(super) fn hide_acknowledgements(&self, frames: &mut Frames, bytes: &mut [u8]) {
        while let Some((at, length)) = frames.next_type(bytes) {
            // If the flags arrive in the next read, assume them: a client has no reason to send no settings.
            let is_acknowledgement = (bytes[at], length) == (SETTINGS, 0)
                && bytes.get(at + 1).is_none_or(|flags| flags & ACK != 0);
            if is_acknowledgement && self.unacknowledged.get() > 0 {
                self.unacknowledged.update(|count| count - 1);
                bytes[at] = UNKNOWN_FRAME;
            }
        }
    }
}

/// The shared limits of one core, by their [owner](super::MemoryOwner). Usually there is none.
#[derive(Default)]
pub(super) struct Gates(RefCell<BTreeMap<u64, Rc<Gate>>>);

/// Each waiter is a connection or an admitted stream, which bounds their number.
struct Gate {
    limit: Cell<Limit>,
    in_flight: Cell<u32>,
    waiting: RefCell<VecDeque<oneshot::Sender<Pass>>>,
}

/// Counts a request toward its gate's limit, until it is dropped.
pub(super) struct Pass(Rc<Gate>);

impl Gates {
    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub(super) fn lower(&self, owner: u64, now: Instant) {
        let mut gates = self.0.borrow_mut();
        let gate = gates.entry(owner).or_insert_with(|| {
            let limit = Cell::new(Limit::lowered(None, 0, now));
            Rc::new(Gate { limit, in_flight: Cell::new(0), waiting: RefCell::default() })
        });
        gate.limit.update(|limit| Limit::lowered(Some(limit), gate.in_flight.get(), now));
    }

    /// Raises the owner's limit, and removes those that are no longer needed.
    pub(super) fn raise(&self, owner: u64, now: impl Fn() -> Instant) {
        self.0.borrow_mut().retain(|its_owner, gate| {
            if *its_owner == owner {
                gate.limit.update(Limit::raised);
            }
            gate.is_needed(now())
        });
    }

    /// Waits until a request of this owner may start. `None`: it is not counted.
    pub(super) async fn enter(&self, owner: u64, clock: &Runtime) -> Option<Pass> {
        let gate = self.0.borrow().get(&owner).filter(|gate| gate.is_needed(clock.now()))?.clone();
        let (sender, pass) = oneshot::channel();
        while gate.waiting.borrow_mut().pop_front_if(|it| it.is_canceled()).is_some() {}
        gate.waiting.borrow_mut().push_back(sender);
        gate.admit();
        timeout(clock, RELAX_AFTER, pass).await.ok()?.ok()
    }
}

impl Gate {
    fn is_needed(&self, now: Instant) -> bool {
        now < self.limit.get().relaxes_at || !self.waiting.borrow().is_empty()
    }

    fn admit(self: &Rc<Self>) {
        while f64::from(self.in_flight.get() + 1) <= self.limit.get().requests {
            let Some(next) = self.waiting.borrow_mut().pop_front() else { return };
            // Otherwise the returned pass would call this function again, once for each such waiter.
            if !next.is_canceled() {
                self.in_flight.update(|count| count + 1);
                drop(next.send(Pass(self.clone())));
            }
        }
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        self.0.in_flight.update(|count| count - 1);
        self.0.admit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unexpected_acknowledgements_are_hidden_wherever_a_read_ends() {
        let ack = |kind| vec![0, 0, 0, kind, ACK, 0, 0, 0, 0];
        // The payload of this DATA frame looks like acknowledgements.
        let data = [vec![0, 1, 14, 0, 0, 0, 0, 0, 1], ack(SETTINGS).repeat(30)].concat();
        let stream = |kind| [vec![b'P'; 24], data.clone(), ack(kind), ack(kind), ack(SETTINGS)].concat();
        for read_bytes in 1..=stream(SETTINGS).len() {
            let (limit, mut frames) = (StreamLimit::new(100, HttpVersion::Two), Frames::of_client());
            limit.unacknowledged.set(2);
            let mut bytes = stream(SETTINGS);
            bytes.chunks_mut(read_bytes).for_each(|read| limit.hide_acknowledgements(&mut frames, read));
            assert_eq!(bytes, stream(UNKNOWN_FRAME), "{read_bytes}");
        }
    }
}
