//! Serves the `Watch` long poll from the shards' change history. Each core has one [`Hub`].
//!
//! ```text
//!                  ┌─ up to date ─▶ tail: one reader and one buffer for many watchers ─┐
//! Watch ─▶ poll ───┼─ behind ─────▶ catch_up: a reader of the watcher's own range ─────┴─▶ History
//!                  └─ initial ────▶ scan
//! ```
//!
//! The cursor is the only state of a watch, so a slow or dead watcher holds nothing back, and any node can take over.
//! The front ends authorize and limit the requests, as for every long poll.

mod batches;
mod buffer;
mod catch_up;
mod cursor;
mod extensions;
mod index;
mod pacing;
mod placement;
mod poll;
mod range;
mod reply;
mod scan;
mod selection;
mod tail;
mod tails;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_node_request::metrics::table::Id;
use krita_node_security::cursor_key::CursorKey;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass};

use self::buffer::Page;
use self::catch_up::{CatchUp, Wanted};
use self::extensions::Extensions;
use self::range::{Scope, WatchRange};
pub use self::scan::ShardScanner;
use krita_node_failure::Failure;
use krita_node_limits::budget::{Budget, Share};
use krita_node_metadata::identity::ClusterId;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::tracer::StageRecorder;
use krita_node_request::validated::long_poll::RecordDelivery;

use self::tail::{Tail, VERSION_TIMEOUT};
use self::tails::Tails;
use crate::changes::history::interface::{History, HistoryError};

/// The units that concurrent scans and catch-up reads share. The size of a share sets their number, so a reload can
/// change it.
const READ_UNITS: u64 = 1_024;

/// The buffer size limit of a tail that serves a single request.
const PRIVATE_BUFFER_BYTES_MAX: usize = 256 << 10;

/// Serves the watches of one core.
pub struct Hub<H: History> {
    runtime: Runtime,
    history: H,
    metrics: Rc<CoreMetrics>,
    tails: RefCell<Tails>,
    /// The memory of the tails' buffers.
    memory: RefCell<Reservation>,
    catch_up: CatchUp<H>,
    extensions: RefCell<Extensions>,
    /// Limits concurrent scans and catch-up reads to `reads_max`.
    reads: Rc<Budget>,
    /// How many watchers the memory limit allows to scan or catch up at once; at least 1.
    reads_max: Box<dyn Fn() -> usize>,
}

/// What a request needs to know about the cluster.
#[derive(Clone, Copy)]
pub struct ClusterInfo {
    pub cursor_key: Option<CursorKey>,
    pub id: ClusterId,
    pub log_time_ms: u64,
    /// The log time at which hash tags were turned on; 0 if they are off, or have always been on.
    pub tags_since_ms: u64,
}

/// Why a step of a request has no result.
enum Interrupt {
    /// The tail was retired, so the request must continue with another one.
    Retired,
    /// The watch can continue once these shards are available.
    Paused(Vec<ShardNumber>),
    Failed(Box<Failure>),
}

impl<H: History + 'static> Hub<H> {
    pub fn new(
        runtime: Runtime,
        history: H,
        metrics: Rc<CoreMetrics>,
        memory: &MemoryBudget,
        reads_max: impl Fn() -> usize + 'static,
    ) -> Rc<Self> {
        let memory = RefCell::new(memory.empty(Lane::Changes));
        let (tails, catch_up, reads) = (RefCell::default(), CatchUp::new(), Budget::new(READ_UNITS));
        Rc::new(Self {
            runtime,
            history,
            metrics,
            tails,
            memory,
            catch_up,
            extensions: RefCell::default(),
            reads,
            reads_max: Box::new(reads_max),
        })
    }

    /// Serves an authorized request, and returns the encoded `WatchReply`. The caller enforces the request's timeout by
    /// dropping the future.
    ///
    /// # Errors
    /// `InvalidArgument`, `HistoryGone`, or `Unavailable` if a watch cannot start. A watch that already has a cursor
    /// pauses instead of failing with `Unavailable`.
    pub async fn poll(
        self: &Rc<Self>,
        scanner: &impl ShardScanner,
        cluster: ClusterInfo,
        request: v1::Watch,
        record_delivery: RecordDelivery,
        stages: &StageRecorder,
    ) -> Result<Bytes, Failure> {
        let reply = poll::poll(self, scanner, cluster, request, record_delivery, stages).await?;
        self.metrics.add(Id::WatchChanges, reply.changes.len() as u64);
        Ok(reply.encode())
    }

    /// Makes the shards record the previous values of a range, for a watch that starts.
    async fn record_previous(&self, scope: Scope, range: &WatchRange) -> Result<(), HistoryError> {
        let deadline = self.runtime.now() + VERSION_TIMEOUT;
        self.history.record_previous(range.part(scope), range.to_key_range(), deadline).await
    }

    /// Like [`Self::record_previous`], for a watch that continues: only if it is due, and in the background.
    fn extend_previous(self: &Rc<Self>, scope: Scope, range: &Rc<WatchRange>) {
        if !self.extensions.borrow_mut().begin(range, self.runtime.now()) {
            return;
        }
        let (hub, range) = (self.clone(), range.clone());
        self.runtime.spawn(TaskClass::Foreground, "watch-previous", async move {
            if hub.record_previous(scope, &range).await.is_err() {
                hub.extensions.borrow_mut().failed(&range);
            }
        });
    }

    /// The tail for a watch of this range. It is started if necessary.
    fn tail(self: &Rc<Self>, scope: Scope, range: &WatchRange) -> Rc<Tail> {
        let (mut tails, now) = (self.tails.borrow_mut(), self.runtime.now());
        if let Some(tail) = tails.find(scope, range) {
            tail.mark_used(now);
            return tail;
        }
        let tail = tails.add(scope, range, now);
        drop(tails);
        self.runtime.spawn(TaskClass::Foreground, "watch-tail", self.clone().run_tail(tail.clone()));
        tail
    }

    /// Starts a tail that is not shared. The caller must retire it.
    fn private_tail(self: &Rc<Self>, scope: Scope, range: &WatchRange) -> Rc<Tail> {
        let tail = Rc::new(Tail::new(scope, range.clone(), self.runtime.now()));
        let (hub, running) = (self.clone(), tail.clone());
        self.runtime.spawn(TaskClass::Foreground, "watch-tail", async move {
            running.run(&hub.runtime, &hub.history, || running.shrink_to(PRIVATE_BUFFER_BYTES_MAX)).await;
            running.retire();
        });
        tail
    }

    async fn run_tail(self: Rc<Self>, tail: Rc<Tail>) {
        self.limit_memory();
        tail.run(&self.runtime, &self.history, || self.limit_memory()).await;
        self.tails.borrow_mut().remove(&tail);
        self.limit_memory();
    }

    /// Enforces the bounds on buffers and kept readers, and updates the gauges.
    fn limit_memory(&self) {
        let tails = self.tails.borrow();
        let mut memory = self.memory.borrow_mut();
        let bytes = tails.limit_memory(memory.capacity());
        memory.set(bytes);
        self.metrics.cell(Id::WatchBufferBytes).set(bytes as u64);
        self.metrics.cell(Id::WatchTails).set(tails.iter().count() as u64);
        self.metrics
            .cell(Id::WatchTailsPaused)
            .set(tails.iter().filter(|tail| tail.is_paused()).count() as u64);
        self.catch_up.drop_unused(self.runtime.now());
    }

    async fn catch_up(&self, tail: &Tail, wanted: Wanted<'_>) -> Result<Page, Interrupt> {
        let _turn = self.turn_to_read(tail).await?;
        self.metrics.add(Id::WatchCatchUpReads, 1);
        self.catch_up.page(&self.runtime, &self.history, tail, wanted, (self.reads_max)()).await
    }

    /// Waits until a watcher may read from the shards. A paused watch gets no turn, because its read would fail.
    async fn turn_to_read(&self, tail: &Tail) -> Result<Share, Interrupt> {
        let turn = self.reads.take(READ_UNITS / (self.reads_max)() as u64).await;
        if tail.is_retired() {
            return Err(Interrupt::Retired);
        }
        if tail.is_paused() { Err(Interrupt::Paused(tail.unavailable())) } else { Ok(turn) }
    }
}

impl From<Failure> for Interrupt {
    fn from(failure: Failure) -> Self {
        Self::Failed(Box::new(failure))
    }
}

impl From<HistoryError> for Interrupt {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::Gone(failure) => failure.into(),
            HistoryError::Unavailable { shards, .. } => Self::Paused(shards),
        }
    }
}
