//! Reads that are answered without a quorum, on the core that received them or owns their shard:
//!
//! - pages of a scan from its pinned view, which a quorum confirmed when it was pinned;
//! - stale reads, for clients that accept any replica's applied state;
//! - reads that fall back to a stale read because no leader can be reached.
//!
//! A stale reply is marked, and reports the version that it reflects. A linearizable get never comes here.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass};

use crate::base::failure::Failure;
use crate::core::Core;
use crate::metrics;
use crate::replica::reads::{self, Confirmed, Read};
use crate::replica::request::{RESUMED, Scan, ShardOperation, ShardRequest};
use crate::replica::responder::Responder;
use crate::replica::views::ViewKind;
use crate::replica::{Replica, gets_of};
use crate::requests::ask::decode_failure;

/// The pause between attempts to reach a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The minimum interval between log lines about reads that fell back.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// For `OUTAGE_DURATION` after a read fell back, the search for a leader is limited to `OUTAGE_SEARCH_MAX`.
const OUTAGE_DURATION: Duration = Duration::from_secs(5);
const OUTAGE_SEARCH_MAX: Duration = Duration::from_millis(500);

/// How a request may be answered here without asking a quorum.
pub(crate) enum Unconfirmed {
    /// It needs a quorum.
    No(ShardRequest),
    /// From the scan's pinned view.
    Held(Box<Scan>),
    /// It only released a pinned view.
    Released,
    /// From this replica's applied state.
    Any(ShardOperation),
    /// By the node that has the pinned view.
    HeldBy(u32, ShardRequest),
    /// The pinned view no longer exists.
    Ended,
}

impl<R: Runtime> Core<R> {
    /// How this replica may answer the request without asking a quorum.
    pub(crate) fn answer_unconfirmed(&self, replica: &Replica<R>, request: ShardRequest) -> Unconfirmed {
        let takes_any = request.consistency == v1::Consistency::Any && request.is_read();
        if let ShardOperation::Scan(scan) = &request.operation
            && (scan.scan_id != 0 || scan.release)
        {
            let is_here = self.views.has(request.shard, scan, ViewKind::Any);
            // A release needs no read permission, so it must never return a page.
            let is_last = request.forwarded || scan.scan_id == 0 || (takes_any && scan.held_by == 0);
            if scan.release && (is_here || replica.is_leader() || is_last) {
                self.views.release(request.shard, scan.scan_id);
                return Unconfirmed::Released;
            }
            // A resumed scan may have seen a newer state on the leader than the view that is pinned here.
            let is_known = scan.applied_index != RESUMED;
            let is_held = is_known && self.views.has(request.shard, scan, ViewKind::Confirmed);
            if is_held && !takes_any && replica.unreadable().is_none() {
                return Unconfirmed::Held(scan.clone());
            }
            match scan.held_by {
                0 => {}
                here if here == replica.served_by.node_number => return Unconfirmed::Ended,
                node if !request.forwarded => return Unconfirmed::HeldBy(node, request),
                _ => {}
            }
        }
        match takes_any && replica.unreadable().is_none() {
            true => Unconfirmed::Any(request.operation),
            false => Unconfirmed::No(request),
        }
    }

    /// Tries a linearizable read for three quarters of the timeout, and then a stale read.
    pub(crate) fn read_or_fall_back(self: &Rc<Self>, request: ShardRequest, responder: Responder) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "read-or-fall-back", async move {
            match core.confirmed_or_any(request).await {
                Ok((kind, body)) => responder.body(kind, body),
                Err(failure) => responder.fail(&failure),
            }
        });
    }

    async fn confirmed_or_any(self: &Rc<Self>, request: ShardRequest) -> Result<(FrameKind, Bytes), Failure> {
        let began = self.runtime.now();
        let (deadline, until) = (began + request.timeout, began + request.timeout * 3 / 4);
        // A slow leader gets all of that time. Only the search for a leader may be shorter.
        let search_until = until.min(began + self.leader_search_max());
        let confirmed = request.clone().with_consistency(v1::Consistency::Linearizable)?;
        let failure = loop {
            let left = until.since(self.runtime.now());
            let failure = match self.answer_to(ShardRequest { timeout: left, ..confirmed.clone() }).await {
                Ok((FrameKind::Error, body)) => decode_failure(&body),
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            if !failure.is_passing() && failure.code != ErrorCode::DeadlineExceeded {
                return Err(failure);
            }
            if self.runtime.now() + RETRY_INTERVAL >= search_until {
                break failure;
            }
            self.runtime.sleep(RETRY_INTERVAL).await;
        };
        self.record_fallback(request.shard, &failure);
        let left = deadline.since(self.runtime.now()).max(RETRY_INTERVAL);
        let any = request.with_consistency(v1::Consistency::Any)?;
        self.answer_to(ShardRequest { timeout: left, ..any }).await
    }

    /// The time limit for finding a leader. It is short during an outage, or a scan of many shards would never end.
    fn leader_search_max(&self) -> Duration {
        let now = self.runtime.now();
        let has_just_failed = self.fell_back_at.get().is_some_and(|last| now.since(last) < OUTAGE_DURATION);
        if has_just_failed { OUTAGE_SEARCH_MAX } else { Duration::MAX }
    }

    fn record_fallback(&self, shard: u32, failure: &Failure) {
        metrics::count(&self.metrics.reads_fallen_back);
        let now = self.runtime.now();
        if self.fell_back_at.get().is_none_or(|last| now.since(last) >= LOG_INTERVAL) {
            self.fell_back_at.set(Some(now));
            tracing::warn!(shard, reason = failure.message, "serving a possibly stale read without a quorum");
        }
    }
}

impl<R: Runtime> Replica<R> {
    /// The error for a stale read, if this replica cannot serve one.
    pub(crate) fn unreadable(&self) -> Option<Failure> {
        if let Some(failure) = self.stopped_failure() {
            return Some(failure);
        }
        if self.applied.0 == 0 {
            return Some(Failure::unavailable("this replica has no data yet: try another node"));
        }
        (!self.lifecycle().may_serve())
            .then(|| Failure::unavailable("this replica is being repaired: try another node"))
    }

    /// Answers a page of a scan from its pinned view.
    pub(crate) fn serve_held(&self, scan: Box<Scan>, responder: Responder) {
        reads::serve_held(&self.source, self.served_by, scan, responder);
    }

    /// Answers a stale read from the applied state.
    pub(crate) fn serve_unconfirmed(&self, operation: ShardOperation, responder: Responder) {
        let confirmed = Confirmed::No { applied_index: self.source.version_at(self.applied.0) };
        let read = match operation {
            ShardOperation::Get { key } => Read::Get { key, responder },
            ShardOperation::Scan(scan) => Read::Scan { scan, responder },
            ShardOperation::Write(write) => {
                let gets = gets_of(&write, responder);
                return reads::complete_batch(&self.source, self.served_by, confirmed, gets);
            }
            ShardOperation::Verify
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::MetaChange(_)
            | ShardOperation::Transact(_)
            | ShardOperation::Settle(_)
            | ShardOperation::Moment(_)
            | ShardOperation::Step(_) => unreachable!("only reads of keys are answered by any replica"),
        };
        reads::serve(&self.source, self.served_by, confirmed, read);
    }
}
