//! Turns the `Watch` long poll into a stream, for gRPC and REST. Each poll is authorized and limited like a native one.
//!
//! The next poll starts once the client has taken the previous reply, so a slow client holds at most one reply.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use krita_net::Lane;
use krita_net::http::BodySender;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_runtime::Runtime;
use prost::Message as _;

use crate::access::Caller;
use crate::base::failure::Failure;
use crate::server::gateway::Gateway;

/// The interval of progress reports if the request has none, and the shortest one.
const PROGRESS_MS_DEFAULT: u32 = 10_000;
pub(super) const PROGRESS_MS_MIN: u32 = 100;

/// A chunk up to this size needs no reservation in the memory budget.
const SMALL_CHUNK_BYTES: usize = 8 << 10;

/// While the memory budget is full, a stream retries at this interval, with at most this many changes.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const CHANGES_WITHOUT_MEMORY: u32 = 8;

/// Converts an encoded `WatchReply` into a chunk of the response body.
pub(super) type Render = fn(Bytes, Stage) -> Bytes;

/// Where a reply is in its stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// More of the initial state follows.
    Initial,
    /// The reply ends the initial state, or is the first reply of a stream without one.
    Ready,
    Following,
}

/// A watch whose first reply has not been sent yet.
pub(super) struct WatchStream<R: Runtime> {
    poller: Poller<R>,
    first: Bytes,
}

/// Why a stream has ended.
pub(super) enum End {
    ClientGone,
    Failed(Failure),
}

struct Poller<R: Runtime> {
    gateway: Rc<Gateway<R>>,
    caller: Caller,
    /// The next request.
    request: v1::Watch,
    /// That of the previous reply.
    stage: Stage,
    render: Render,
}

/// The fields of a `WatchReply` that can be read without decoding its changes.
#[derive(prost::Message)]
struct Progress {
    #[prost(string, tag = "2")]
    cursor: String,
    #[prost(uint64, tag = "3")]
    resolved_version: u64,
}

impl<R: Runtime> WatchStream<R> {
    /// Executes the first poll without waiting for changes, so that its error can be the status of the response. The
    /// request's `wait_ms` is the interval of progress reports.
    pub(super) async fn open(
        gateway: Rc<Gateway<R>>,
        caller: Caller,
        request: v1::Watch,
        render: Render,
    ) -> Result<Self, Failure> {
        let progress_ms = match request.wait_ms {
            0 => PROGRESS_MS_DEFAULT,
            wait_ms => wait_ms.max(PROGRESS_MS_MIN),
        };
        let request = v1::Watch { wait_ms: 0, ..request };
        let mut poller = Poller { gateway, caller, request, stage: Stage::Initial, render };
        let first = poller.next().await?;
        poller.request.wait_ms = progress_ms;
        Ok(Self { poller, first })
    }

    /// Sends replies until the client disconnects or a poll fails.
    pub(super) async fn forward(self, sender: &mut BodySender) -> End {
        let Self { mut poller, first: mut chunk } = self;
        while sender.send(chunk).await.is_ok() {
            chunk = match select(pin!(poller.next()), pin!(sender.reader_gone())).await {
                Either::Left((Ok(chunk), _)) => chunk,
                Either::Left((Err(failure), _)) => return End::Failed(failure),
                Either::Right(_) => break,
            };
        }
        End::ClientGone
    }
}

impl<R: Runtime> Poller<R> {
    async fn next(&mut self) -> Result<Bytes, Failure> {
        let mut changes_max = self.request.changes_max;
        loop {
            let request = v1::Watch { changes_max, ..self.request.clone() }.encode_to_vec().into();
            let reply = self.gateway.execute_encoded(&self.caller, FrameKind::Watch, request, None).await?;
            if let Some(chunk) = self.accept(reply) {
                return Ok(chunk);
            }
            changes_max = if changes_max == 0 { CHANGES_WITHOUT_MEMORY } else { 1 };
            self.gateway.runtime().sleep(MEMORY_RETRY_INTERVAL).await;
        }
    }

    /// Renders a reply, and advances past it. `None`: there is no memory for it, so it must be read again.
    fn accept(&mut self, reply: Bytes) -> Option<Bytes> {
        let progress = Progress::decode(&reply[..]).expect("this core has encoded the reply");
        let stage = match self.stage {
            Stage::Initial if progress.resolved_version == 0 => Stage::Initial,
            Stage::Initial => Stage::Ready,
            Stage::Ready | Stage::Following => Stage::Following,
        };
        let mut chunk = (self.render)(reply, stage);
        if chunk.len() > SMALL_CHUNK_BYTES {
            chunk =
                self.gateway.memory().try_reserve(Lane::of_response(chunk.len()), chunk.len())?.attach(chunk);
        }
        self.stage = stage;
        self.request.from = Some(v1::watch::From::Cursor(progress.cursor));
        Some(chunk)
    }
}
