//! The long polls of one core's clients (`Wait`, `Acquire` and `Watch`), whatever their front end.
//!
//! A long poll is idle most of the time, so it does not count as a request in flight, and appears neither in the
//! latency metrics nor among the slow requests. It has its own limits and metrics. The chain has authorized it, but it
//! is authorized again every second while it waits, and before its response is sent. It ends early if its client
//! disconnects or loses its permission, or if the node shuts down.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_limits::quota::{Quota, QuotaSlot};
use krita_node_request::access::{Auditor, Authorizer, Caller};
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::tracer::StageRecorder;
use krita_node_request::validated::long_poll::{LONG_POLL_LIMITS, LongPoll, reject};
use krita_node_request::{Lifecycle, RunningConfig};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_runtime::{Instant, Notify, Runtime, TaskClass};
use prost::Message as _;

use crate::backend::{Backend, decode_failure};

/// How often the open polls are checked for revoked permissions, disconnected clients and expired deadlines.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between checks for a shutdown, which ends all open polls.
pub const SHUTDOWN_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A poll stops waiting this long before the deadline of its transport, so that its response arrives in time.
const TRANSPORT_MARGIN: Duration = Duration::from_millis(250);

/// Limits and supervises the long polls of one core.
pub(crate) struct LongPolls {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    running: Rc<RunningConfig>,
    authorizer: Rc<Authorizer>,
    auditor: Rc<Auditor>,
    metrics: Rc<CoreMetrics>,
    quota: Quota,
    /// The polls that await their response, by sequence number.
    open: RefCell<BTreeMap<u64, Weak<OpenPoll>>>,
    last_number: Cell<u64>,
    is_supervising: Cell<bool>,
}

impl LongPolls {
    pub(crate) fn new(
        runtime: Runtime,
        lifecycle: Rc<Lifecycle>,
        running: Rc<RunningConfig>,
        authorizer: Rc<Authorizer>,
        auditor: Rc<Auditor>,
        metrics: Rc<CoreMetrics>,
    ) -> Rc<Self> {
        Rc::new(Self {
            runtime,
            lifecycle,
            running,
            authorizer,
            auditor,
            metrics,
            quota: Quota::new(LONG_POLL_LIMITS),
            open: RefCell::default(),
            last_number: Cell::new(0),
            is_supervising: Cell::new(false),
        })
    }

    /// Executes and audits an authorized long poll, whose client waits no longer than `limit`, and sends the response
    /// to `sink` under `ticket`. Returns the poll's sequence number, or `None` if it was rejected.
    pub(crate) fn begin<B: Backend + ?Sized>(
        self: &Rc<Self>,
        backend: &B,
        caller: Caller,
        mut poll: LongPoll,
        limit: Option<Duration>,
        sink: Rc<dyn ReplySink>,
        ticket: u64,
    ) -> Option<u64> {
        if let Some(limit) = limit {
            poll.limit_wait(limit.saturating_sub(TRANSPORT_MARGIN));
        }
        self.metrics.long_polls.begin(poll.access().kind);
        let slot = match self.take_slot(&caller) {
            Ok(slot) => slot,
            Err(failure) => {
                self.record_end(&caller, &poll, Err(&failure));
                Responder::new(sink, ticket, false).fail(&failure);
                return None;
            }
        };
        self.last_number.update(|number| number + 1);
        let (tenant, deadline) = (caller.tenant(), self.runtime.now() + poll.duration_max());
        let open = Rc::new(OpenPoll {
            polls: self.clone(),
            number: self.last_number.get(),
            caller,
            poll: poll.clone(),
            deadline,
            sink,
            ticket,
            slot: RefCell::new(Some(slot)),
            abandonment: Notify::new(),
        });
        let number = open.number;
        self.open.borrow_mut().insert(number, Rc::downgrade(&open));
        if !self.is_supervising.replace(true) {
            self.runtime.spawn(TaskClass::Foreground, "long-polls", self.clone().supervise());
        }
        let responder = Responder::new(open, ticket, poll.changes_data()).until(deadline);
        backend.execute_long_poll(poll, tenant, responder);
        Some(number)
    }

    /// Returns a guard for the task that awaits a poll.
    pub(crate) fn check_on_drop(&self, number: u64) -> Awaited<'_> {
        Awaited { polls: self, number }
    }

    fn take_slot(&self, caller: &Caller) -> Result<QuotaSlot, Failure> {
        if self.is_stopping() {
            return Err(shutting_down());
        }
        let slot = self.quota.take_within(caller.tenant(), self.running.counts().long_polls);
        slot.map_err(|exceeded| reject(&self.metrics, exceeded, "one core serves"))
    }

    fn record_end(&self, caller: &Caller, poll: &LongPoll, outcome: Result<&Bytes, &Failure>) {
        self.metrics.long_polls.end(poll.access().kind, outcome.err().map(|failure| failure.code));
        if outcome.is_err() || poll.changes_data() || self.auditor.records_reads() {
            self.auditor.record_request(caller, &poll.message(), outcome);
        }
    }

    /// Periodically ends the polls that must stop waiting. Runs while any poll is open.
    async fn supervise(self: Rc<Self>) {
        let mut check_at = self.runtime.now() + CHECK_INTERVAL;
        while !self.open.borrow().is_empty() && !self.lifecycle.is_ending() {
            self.runtime.sleep(SHUTDOWN_CHECK_INTERVAL).await;
            let now = self.runtime.now();
            if now >= check_at || self.is_stopping() {
                check_at = now + CHECK_INTERVAL;
                let open: Vec<_> = self.open.borrow().values().filter_map(Weak::upgrade).collect();
                open.iter().for_each(|poll| poll.check());
            }
        }
        self.is_supervising.set(false);
    }

    fn is_stopping(&self) -> bool {
        self.lifecycle.is_stopping() || self.lifecycle.is_ending()
    }
}

fn shutting_down() -> Failure {
    Failure::not_ready("this node is shutting down; retry on another node")
}

/// An admitted long poll. It receives the backend's response and passes it to the client.
struct OpenPoll {
    polls: Rc<LongPolls>,
    number: u64,
    caller: Caller,
    poll: LongPoll,
    deadline: Instant,
    sink: Rc<dyn ReplySink>,
    ticket: u64,
    /// The poll's slot in the quota, or `None` once the response has been sent.
    slot: RefCell<Option<QuotaSlot>>,
    abandonment: Notify,
}

impl OpenPoll {
    fn authorize(&self) -> Result<(), Failure> {
        self.polls.authorizer.authorize_access(&self.caller, self.poll.access())
    }

    /// Fails if the poll must stop waiting.
    fn may_wait(&self) -> Result<(), Failure> {
        self.authorize()?;
        if self.polls.is_stopping() {
            return Err(shutting_down());
        }
        // Allow a grace period after the deadline, so that the backend can report why it is late.
        if self.polls.runtime.now() >= self.deadline + CHECK_INTERVAL {
            return Err(Failure::deadline());
        }
        self.sink
            .is_open()
            .ok_or_else(|| Failure::unavailable("the client is no longer waiting for the response"))
    }

    fn check(&self) {
        let Err(failure) = self.may_wait() else { return };
        // End only a read here. For a write, wait for the backend's response, because only the backend knows whether it
        // was applied.
        if !self.poll.changes_data() {
            self.fail(&failure);
        }
        self.abandonment.notify();
    }

    fn fail(&self, failure: &Failure) {
        self.finish(FrameKind::Error, failure.to_wire().encode_to_vec().into(), Some(failure));
    }

    /// Sends the response, unless one has already been sent.
    fn finish(&self, kind: FrameKind, body: Bytes, failure: Option<&Failure>) {
        if self.slot.take().is_none() {
            return;
        }
        self.polls.open.borrow_mut().remove(&self.number);
        self.polls.record_end(&self.caller, &self.poll, failure.map_or(Ok(&body), Err));
        self.sink.reply(self.ticket, kind, body);
    }

    fn has_responded(&self) -> bool {
        self.slot.borrow().is_none()
    }
}

impl ReplySink for OpenPoll {
    fn reply(&self, _ticket: u64, kind: FrameKind, body: Bytes) {
        // A denial would claim that a write was not applied, and leave its lock or its jobs without a holder.
        if !self.poll.changes_data()
            && let Err(denial) = self.authorize()
        {
            return self.fail(&denial);
        }
        if kind != FrameKind::Error {
            return self.finish(kind, body, None);
        }
        let failure = decode_failure(&body);
        // The backend knows that the poll was abandoned, but not why, so replace its error with the actual reason.
        let reason = self.may_wait().err().filter(|_| failure.code != ErrorCode::UnknownOutcome);
        self.fail(&reason.unwrap_or(failure));
    }

    fn stage_recorder(&self) -> StageRecorder {
        self.sink.stage_recorder()
    }

    fn is_open(&self) -> bool {
        !self.has_responded() && self.may_wait().is_ok()
    }

    fn abandonment(&self) -> Option<&Notify> {
        Some(&self.abandonment)
    }

    fn admit(&self, _ticket: u64, bytes: usize) -> bool {
        self.has_responded() || self.sink.admit(self.ticket, bytes)
    }
}

/// Abandons a task's poll as soon as the task is cancelled, so that cancelled polls do not fill the quota until the
/// next check.
pub(crate) struct Awaited<'a> {
    polls: &'a LongPolls,
    number: u64,
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        let poll = self.polls.open.borrow().get(&self.number).and_then(Weak::upgrade);
        if let Some(poll) = poll {
            poll.check();
        }
    }
}
