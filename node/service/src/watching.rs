//! Turns the `Watch` long poll into a stream, for gRPC and REST. Each poll is authorized and limited like a native one.
//!
//! The next poll starts once the client has taken the previous reply, so a slow client holds at most one reply.
//!
//! A stream with `until_now` first takes the range's current version, and ends at the first transaction boundary from
//! that version on. It therefore ends on a busy range too.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use krita_net::connection::FRAME_BYTES_PER_SECOND_MIN;
use krita_net::http::{BodySender, ReaderGone};
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_proto::v1;
use prost::Message as _;

use crate::gateway::Gateway;
use crate::watch_memory::{SMALL_CHUNK_BYTES, changes_per_small_chunk};

/// The default and the minimum interval between progress reports.
const PROGRESS_MS_DEFAULT: u32 = 10_000;
pub const PROGRESS_MS_MIN: u32 = 100;

/// How often a stream tries again to reserve memory for a single change.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The time that a client has to read a large chunk while another watch waits for memory. It gets one more second for
/// every [`FRAME_BYTES_PER_SECOND_MIN`] bytes.
const PAUSE_MAX: Duration = Duration::from_secs(10);
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Converts an encoded `WatchReply` into a chunk of the response body.
pub(super) type Render = fn(Bytes, Stage) -> Bytes;

/// Where a reply is in its stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The reply is part of the initial state, and more of that state follows.
    Initial,
    /// The reply completes the initial state. In a stream without an initial state, it is the first reply.
    Ready,
    Following,
}

/// A watch whose first reply has not been sent yet.
pub struct WatchStream {
    poller: Poller,
    first: Bytes,
}

/// Why a stream has ended.
pub enum End {
    ClientGone,
    /// A stream with `until_now` is complete. This is the position of its last reply.
    CaughtUp(v1::WatchReply),
    Failed(Failure),
}

struct Poller {
    gateway: Rc<Gateway>,
    caller: Caller,
    /// The next request.
    request: v1::Watch,
    /// The stage of the previous reply.
    stage: Stage,
    render: Render,
    /// A lower limit on the changes per reply, which overrides the request's `changes_max` while memory is scarce.
    reduced_changes_max: Option<u32>,
    /// With `until_now`: the version that the stream must resolve.
    until: Option<u64>,
    /// Set if the previous reply was the last.
    end: Option<End>,
}

/// The fields of a `WatchReply` that can be read without decoding keys and values.
#[derive(prost::Message)]
struct Progress {
    #[prost(message, repeated, tag = "1")]
    changes: Vec<ChangeOrder>,
    #[prost(string, tag = "2")]
    cursor: String,
    #[prost(uint64, tag = "3")]
    resolved_version: u64,
    #[prost(uint32, repeated, tag = "4")]
    unavailable_shards: Vec<u32>,
}

/// The fields of a `Change` that place it in the stream.
#[derive(prost::Message)]
struct ChangeOrder {
    #[prost(uint64, tag = "5")]
    version: u64,
    #[prost(bool, tag = "7")]
    ends_transaction: bool,
}

impl WatchStream {
    /// Executes the first poll without waiting for changes, so that an error can be returned as the HTTP or gRPC
    /// status. The request's `wait_ms` is the interval of progress reports.
    pub async fn open(
        gateway: Rc<Gateway>,
        caller: Caller,
        request: v1::Watch,
        render: Render,
    ) -> Result<Self, Failure> {
        let progress_ms = match request.wait_ms {
            _ if request.until_now => 0,
            0 => PROGRESS_MS_DEFAULT,
            wait_ms => wait_ms.max(PROGRESS_MS_MIN),
        };
        let request = v1::Watch { wait_ms: 0, ..request };
        let mut until = None;
        if request.until_now {
            let now = v1::Watch { from: None, ..request.clone() }.into();
            let reply = gateway.execute_encoded(&caller, now, None).await?;
            until = Some(Progress::of(&reply).resolved_version);
        }
        let stage = Stage::Initial;
        let mut poller =
            Poller { gateway, caller, request, stage, render, reduced_changes_max: None, until, end: None };
        let first = poller.next().await?;
        poller.request.wait_ms = progress_ms;
        Ok(Self { poller, first })
    }

    /// Sends replies until the client disconnects, a poll fails, or the stream has caught up.
    pub async fn forward(self, sender: &mut BodySender) -> End {
        let Self { mut poller, first: mut chunk } = self;
        sender.allow_pauses();
        while send(&poller.gateway, poller.caller.memory_owner(), sender, chunk).await.is_ok() {
            if let Some(end) = poller.end.take() {
                return end;
            }
            chunk = match select(pin!(poller.next()), pin!(sender.reader_gone())).await {
                Either::Left((Ok(chunk), _)) => chunk,
                Either::Left((Err(failure), _)) => return End::Failed(failure),
                Either::Right(_) => break,
            };
        }
        End::ClientGone
    }
}

/// Sends a chunk. Aborts the stream if its client has stopped reading while the stream holds memory that another watch
/// needs.
async fn send(
    gateway: &Gateway,
    owner: u64,
    sender: &mut BodySender,
    chunk: Bytes,
) -> Result<(), ReaderGone> {
    if chunk.len() <= SMALL_CHUNK_BYTES {
        return sender.send(chunk).await;
    }
    let (runtime, seconds) = (gateway.runtime(), (chunk.len() / FRAME_BYTES_PER_SECOND_MIN) as u64);
    let eviction = async {
        runtime.sleep(PAUSE_MAX + Duration::from_secs(seconds)).await;
        while !gateway.watch_memory().is_short(owner, runtime.now()) {
            runtime.sleep(PAUSE_CHECK_INTERVAL).await;
        }
    };
    if let Either::Left((sent, _)) = select(pin!(sender.send(chunk)), pin!(eviction)).await {
        return sent;
    }
    sender.abort();
    Err(ReaderGone)
}

impl Poller {
    async fn next(&mut self) -> Result<Bytes, Failure> {
        loop {
            let changes_max = match (self.reduced_changes_max, self.request.changes_max) {
                (None, requested) => requested,
                (Some(reduced), 0) => reduced,
                (Some(reduced), requested) => reduced.min(requested),
            };
            let request = v1::Watch { changes_max, ..self.request.clone() }.into();
            let reply = match self.gateway.execute_encoded(&self.caller, request, None).await {
                Ok(reply) => reply,
                // A stream outlasts a reload of its JWT's keys, because not every client reconnects.
                Err(_) if self.gateway.chain().await_keys(&self.caller).await => continue,
                Err(failure) => return Err(failure),
            };
            if let Some(chunk) = self.accept(reply) {
                return Ok(chunk);
            }
            if changes_max == 1 {
                self.gateway.runtime().sleep(MEMORY_RETRY_INTERVAL).await;
            }
        }
    }

    /// Renders a reply as a chunk, and advances the cursor past it. `None`: there is no memory for the chunk, so the
    /// changes must be read again.
    fn accept(&mut self, reply: Bytes) -> Option<Bytes> {
        let progress = Progress::of(&reply);
        let stage = match self.stage {
            Stage::Initial if progress.resolved_version == 0 => Stage::Initial,
            Stage::Initial => Stage::Ready,
            Stage::Ready | Stage::Following => Stage::Following,
        };
        let (chunk, changes) = ((self.render)(reply, stage), progress.changes.len());
        let (memory, reduced) = (self.gateway.watch_memory(), changes_per_small_chunk(changes, chunk.len()));
        let owner = self.caller.memory_owner();
        let chunk = memory.reserve(owner, chunk, changes, self.gateway.runtime().now());
        let is_scarce =
            chunk.is_none() || (self.reduced_changes_max.is_some() && !memory.has_capacity(owner));
        self.reduced_changes_max = is_scarce.then_some(reduced);
        let chunk = chunk?;
        self.stage = stage;
        self.end = self.until.as_mut().and_then(|until| progress.end(until));
        self.request.from = Some(v1::watch::From::Cursor(progress.cursor));
        Some(chunk)
    }
}

impl Progress {
    fn of(reply: &[u8]) -> Self {
        Self::decode(reply).expect("this core has encoded the reply")
    }

    /// Whether this reply ends a stream that must resolve `until`. A transaction that it leaves open raises `until`.
    fn end(&self, until: &mut u64) -> Option<End> {
        let open = self.changes.last().filter(|last| !last.ends_transaction);
        *until = open.map_or(0, |last| last.version).max(*until);
        let Self { cursor, resolved_version, unavailable_shards: shards, .. } = self;
        if *resolved_version >= *until {
            let (cursor, resolved_version) = (cursor.clone(), *resolved_version);
            return Some(End::CaughtUp(v1::WatchReply { cursor, resolved_version, ..Default::default() }));
        }
        (!shards.is_empty()).then(|| {
            End::Failed(Failure::unavailable(format!("cannot catch up: shards {shards:?} are unavailable")))
        })
    }
}

#[cfg(test)]
mod tests {
    use krita_net::Lane;
    use krita_net::http::OutgoingBody;
    use krita_net::memory::NO_OWNER;
    use krita_node_request::access::testing::{FakeVerifier, state_with_jwt_tokens};
    use krita_node_security::jwt::JwtError;
    use krita_proto::error::ErrorCode;
    use krita_runtime::timeout;

    use super::*;
    use crate::testing::run;

    /// A reply with this many changes of 1,000 bytes.
    fn reply(changes: usize) -> v1::WatchReply {
        let change = v1::Change { key: vec![b'k'; 1_000].into(), ..Default::default() };
        v1::WatchReply { changes: vec![change; changes], resolved_version: 1, ..Default::default() }
    }

    #[test]
    fn watch_sends_small_replies_while_other_watches_hold_the_memory() {
        run("", async |server| {
            let gateway = Rc::new(server.gateway());
            let held = gateway
                .chain()
                .memory
                .charge(Lane::SmallResponses, gateway.chain().memory.statistics().limit_bytes / 2);
            [100, 6, 6, 6, 100].into_iter().for_each(|changes| server.backend.respond(&reply(changes)));
            let stream = WatchStream::open(gateway, server.admin(), v1::Watch::default(), |reply, _| reply);
            let mut poller = stream.await.unwrap().poller;
            poller.next().await.unwrap();
            drop(held);
            poller.next().await.unwrap();
            poller.next().await.unwrap();
            let polls = server.backend.long_polls::<v1::Watch>();
            assert_eq!(Vec::from_iter(polls.iter().map(|poll| poll.changes_max)), [0, 6, 6, 6, 0]);
        });
    }

    #[test]
    fn stream_waits_briefly_for_the_keys_of_its_jwt() {
        for (verdict, expected) in [
            (None, None),
            (Some(JwtError::NoKey("has no key")), Some(ErrorCode::Unauthenticated)),
            (Some(JwtError::KeysNotCurrent), Some(ErrorCode::NotReady)),
        ] {
            run("", async move |server| {
                let verifier = FakeVerifier::install(&server.authorizer);
                server.authorizer.follow(&state_with_jwt_tokens(&[("pay", "sub", "pay")]));
                let caller = server.authorizer.authenticate(r#"..{"iss":"i","sub":"pay","exp":1}"#).unwrap();
                (0..2).for_each(|_| server.backend.respond(&reply(1)));
                let stream =
                    WatchStream::open(Rc::new(server.gateway()), caller, v1::Watch::default(), |it, _| it);
                let mut poller = stream.await.unwrap().poller;
                verifier.change(Some(JwtError::KeysNotCurrent));
                let load = async {
                    server.runtime().sleep(Duration::from_secs(1)).await;
                    verifier.change(verdict);
                };
                let (next, ()) = futures_util::future::join(poller.next(), load).await;
                assert_eq!(next.err().map(|failure| failure.code), expected);
            });
        }
    }

    #[test]
    fn paused_watch_is_ended_only_when_another_needs_its_memory() {
        run("", async |server| {
            let (gateway, runtime) = (server.gateway(), server.runtime());
            let (memory, chunk) = (gateway.watch_memory(), Bytes::from(vec![0; 64 << 10]));
            let (mut sender, _unread) = OutgoingBody::channel();
            let reserved = memory.reserve(NO_OWNER, chunk.clone(), 1, runtime.now()).unwrap();
            let mut sending = pin!(send(&gateway, NO_OWNER, &mut sender, reserved));
            assert!(timeout(runtime, 60 * PAUSE_MAX, &mut sending).await.is_err());

            let held = gateway
                .chain()
                .memory
                .charge(Lane::SmallResponses, gateway.chain().memory.statistics().limit_bytes);
            assert!(memory.reserve(NO_OWNER, chunk, 1, runtime.now()).is_none());
            assert_eq!(sending.await, Err(ReaderGone));
            assert_eq!(gateway.chain().memory.used_bytes(Lane::SmallResponses), held.bytes());
        });
    }
}
