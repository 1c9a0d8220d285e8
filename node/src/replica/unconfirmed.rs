//! Reads that a replica answers without a quorum, on its own core:
//!
//! - pages of a scan from its pinned view, which a quorum confirmed when it was pinned;
//! - stale reads, for clients that accept any replica's applied state.
//!
//! A stale reply is marked, and reports the version that it reflects. A linearizable get never comes here.

use krita_node_api::request::{RESUMED, Scan, ShardOperation, ShardRequest};
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::replica::expiry::ReadTime;
use crate::replica::reads::{self, Confirmed, Read};
use crate::replica::views::ViewKind;
use crate::replica::{Replica, gets_of};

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
    /// The pinned view no longer exists.
    Ended,
}

impl<R: Runtime> Replica<R> {
    /// How this replica may answer the request without asking a quorum.
    pub(crate) fn answer_unconfirmed(&self, request: ShardRequest) -> Unconfirmed {
        let takes_any = request.consistency == v1::Consistency::Any && request.is_read();
        if let ShardOperation::Scan(scan) = &request.operation
            && (scan.scan_id != 0 || scan.release)
        {
            let is_here = self.source.views.shard_of(scan) == Some(request.shard);
            // A release needs no read permission, so it must never return a page.
            let is_last = request.forwarded || scan.scan_id == 0 || (takes_any && scan.held_by == 0);
            if scan.release && (is_here || self.is_leader() || is_last) {
                self.source.views.release(request.shard, scan);
                return Unconfirmed::Released;
            }
            // A resumed scan may have seen a newer state on the leader than the view that is pinned here.
            let is_known = scan.applied_index != RESUMED;
            let is_held = is_known && self.source.views.has(request.shard, scan, ViewKind::Confirmed);
            if is_held && !takes_any && self.lifecycle.may_serve_views() {
                return Unconfirmed::Held(scan.clone());
            }
            if scan.held_by == self.served_by.node_number {
                return Unconfirmed::Ended;
            }
        }
        match takes_any && self.unreadable().is_none() && self.owns_all_of(&request.operation) {
            true => Unconfirmed::Any(request.operation),
            false => Unconfirmed::No(request),
        }
    }

    /// Whether the applied state has everything that a read wants. If not, the leader's may.
    fn owns_all_of(&self, read: &ShardOperation) -> bool {
        let ownership = self.source.owned.current();
        if let ShardOperation::Get { key } = read {
            ownership.owns_key(key)
        } else if let ShardOperation::Write(gets) = read {
            gets.operations.iter().all(|get| ownership.owns_key(&get.key))
        } else {
            matches!(read, ShardOperation::Scan(scan) if ownership.owns(scan.part))
        }
    }

    /// The error for a stale read, if this replica cannot serve one.
    pub(super) fn unreadable(&self) -> Option<Failure> {
        if let Some(failure) = self.stopped_failure() {
            return Some(failure);
        }
        if self.applied.0 == 0 {
            return Some(Failure::unavailable("this replica has no data yet: try another node"));
        }
        (!self.lifecycle.may_serve())
            .then(|| Failure::unavailable("this replica is being repaired: try another node"))
    }

    /// Answers a page of a scan from its pinned view.
    pub(crate) fn serve_held(&self, scan: Box<Scan>, responder: Responder) {
        reads::serve_held(&self.source, self.served_by, scan, responder);
    }

    /// Answers a stale read from the applied state.
    pub(crate) fn serve_unconfirmed(&self, operation: ShardOperation, responder: Responder) {
        let confirmed = Confirmed::No { applied_index: self.source.version_at(self.applied.0) };
        let time = ReadTime::stale(self.machine.log_time_ms());
        let read = match operation {
            ShardOperation::Get { key } => Read::Get { key, responder },
            ShardOperation::Scan(scan) => Read::Scan { scan, responder },
            ShardOperation::Write(write) => {
                let gets = gets_of(&write, responder);
                return reads::complete_batch(&self.source, self.served_by, confirmed, time, gets);
            }
            ShardOperation::Verify
            | ShardOperation::Index(_)
            | ShardOperation::Transfer(_)
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::MetaChange(_)
            | ShardOperation::Transact(_)
            | ShardOperation::Settle(_)
            | ShardOperation::Moment(_)
            | ShardOperation::Claim(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Round(_)
            | ShardOperation::Step(_) => unreachable!("only reads of keys are answered by any replica"),
        };
        reads::serve(&self.source, self.served_by, confirmed, time, read);
    }
}
