//! Reads that no quorum confirms now: pages of what is held for a scan, which was confirmed when it was taken; reads
//! of callers who take what any replica has applied; and those that fall back to that because no leader is reached.
//!
//! Whatever is answered without a quorum says so, with the log entry up to which it is.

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

/// Between attempts to reach a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The log tells of reads that fell back no more often than this.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// For so long after a read had to fall back the next ones look for a leader no longer than this.
const OUTAGE_MEMORY: Duration = Duration::from_secs(5);
const OUTAGE_PATIENCE: Duration = Duration::from_millis(500);

/// How a request may be answered here without asking a quorum.
pub(crate) enum Unconfirmed {
    /// Not at all.
    No(ShardRequest),
    /// From what is held for the scan.
    Held(Box<Scan>),
    /// There was only something to let go of.
    Released,
    /// From what is applied here.
    Any(ShardOperation),
    /// By the node that holds what it wants.
    HeldBy(u32, ShardRequest),
    /// Nobody holds that any more.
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
            // Everybody may let go of a scan, whatever they may read: so no way leads from here to a page.
            let is_last = request.forwarded || scan.scan_id == 0 || (takes_any && scan.held_by == 0);
            if scan.release && (is_here || replica.is_leader() || is_last) {
                self.views.release(request.shard, scan.scan_id);
                return Unconfirmed::Released;
            }
            // The leader may have shown a scan that is resumed a later state than this replica holds.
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

    /// Whether the read, if no leader confirms it, is answered by any replica.
    pub(crate) fn falls_back(&self, request: &ShardRequest) -> bool {
        let may = match request.consistency {
            v1::Consistency::Linearizable => self.reads_fall_back.get(),
            v1::Consistency::Available => true,
            v1::Consistency::Any => false,
        };
        may && !request.forwarded && !request.is_release()
    }

    /// Tries to have the read confirmed for most of its time, and then takes what any replica has applied.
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
        // A leader that has taken the read may be slow: it has all that time. Only the search for one may be shorter.
        let search_until = until.min(began + self.patience());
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
        self.note_fall_back(request.shard, &failure);
        let left = deadline.since(self.runtime.now()).max(RETRY_INTERVAL);
        let any = request.with_consistency(v1::Consistency::Any)?;
        self.answer_to(ShardRequest { timeout: left, ..any }).await
    }

    /// How long a leader is looked for at most. While reads fall back all the time the next one need not wait as long
    /// as the first: a scan of many shards would never end.
    fn patience(&self) -> Duration {
        let now = self.runtime.now();
        let has_just_failed = self.fell_back_at.get().is_some_and(|last| now.since(last) < OUTAGE_MEMORY);
        if has_just_failed { OUTAGE_PATIENCE } else { Duration::MAX }
    }

    fn note_fall_back(&self, shard: u32, failure: &Failure) {
        metrics::count(&self.metrics.reads_fallen_back);
        let now = self.runtime.now();
        if self.fell_back_at.get().is_none_or(|last| now.since(last) >= LOG_INTERVAL) {
            self.fell_back_at.set(Some(now));
            tracing::warn!(shard, reason = failure.message, "serving a possibly stale read without a quorum");
        }
    }
}

impl<R: Runtime> Replica<R> {
    /// Why what is applied here cannot be read without asking anybody, if so.
    pub(crate) fn unreadable(&self) -> Option<Failure> {
        if let Some(reason) = &self.stopped {
            return Some(Failure::unavailable(reason.clone()));
        }
        if self.applied.0 == 0 {
            return Some(Failure::unavailable("this replica has no data yet: try another node"));
        }
        let is_whole = !self.is_quarantined() && !self.hold_output && !self.belonging.is_leaving;
        (!is_whole).then(|| Failure::unavailable("this replica is being repaired: try another node"))
    }

    /// Answers a page of a scan from what is held for it: what was confirmed once stays so.
    pub(crate) fn serve_held(&self, scan: Box<Scan>, responder: Responder) {
        reads::serve_held(&self.source, self.served_by, scan, responder);
    }

    /// Answers a read from what is applied here, whoever leads.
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
