//! Reads that a replica answers without a quorum, on its own core:
//!
//! - pages of a snapshot from its pinned view, which a quorum confirmed when it was pinned;
//! - stale reads, for clients that accept any replica's applied state.
//!
//! A stale reply is marked, and reports the version that it reflects. A linearizable get never comes here.

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{Scan, ShardOperation, ShardRequest};
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::replica::expiry::{Basis, ReadTime};
use crate::replica::group::Group;
use crate::replica::lifecycle::ReplicaLifecycle;
use crate::replica::reads::{self, BatchGets, Confirmed, Read, index_failure, snapshot_ended};
use crate::replica::source::ShardView;
use crate::replica::state::ShardState;

/// How a request can be served without contacting a quorum.
pub enum Unconfirmed {
    /// The request needs a quorum.
    No(ShardRequest),
    /// The request is served from its snapshot's view.
    Pinned(Box<Scan>),
    /// The request only released a pinned view, and is complete.
    Released,
    /// The request is served from this replica's applied state.
    Any(ShardOperation),
    /// The pinned view no longer exists.
    Ended,
}

/// The parts of a replica that these reads need.
pub struct UnconfirmedReads<'a> {
    pub(super) group: &'a Group,
    pub(super) state: &'a ShardState,
    pub(super) lifecycle: &'a ReplicaLifecycle,
}

impl UnconfirmedReads<'_> {
    /// Decides whether this replica can serve the request without a quorum. Performs a release immediately.
    pub fn classify(&self, request: ShardRequest) -> Unconfirmed {
        let accepts_stale = request.consistency == v1::Consistency::Any && request.is_read();
        if let ShardOperation::Scan(scan) = &request.operation
            && (scan.of_moment || scan.release)
        {
            let is_here = self.state.source.views.shard_of(scan) == Some(request.shard);
            // A release needs no read permission, so it must never return a page.
            let is_last = request.forwarded || scan.scan_id == 0 || (accepts_stale && scan.held_by == 0);
            if scan.release && (is_here || self.group.is_leader() || is_last) {
                self.state.source.views.release(request.shard, scan);
                return Unconfirmed::Released;
            }
            if !scan.release
                && self.state.source.views.has(request.shard, scan)
                && self.lifecycle.may_serve_views()
            {
                return Unconfirmed::Pinned(scan.clone());
            }
            // Only the leader may pin a snapshot's view.
            let is_holder = scan.held_by == self.group.served_by().node_number;
            return if is_holder { Unconfirmed::Ended } else { Unconfirmed::No(request) };
        }
        match accepts_stale && self.unreadable().is_none() && self.owns_all_of(&request.operation) {
            true => Unconfirmed::Any(request.operation),
            false => Unconfirmed::No(request),
        }
    }

    /// Whether the applied state owns all keys of a read. If not, the leader's newer state may.
    fn owns_all_of(&self, read: &ShardOperation) -> bool {
        let ownership = self.state.source.owned.current();
        if let ShardOperation::Get { key } = read {
            ownership.owns_key(key)
        } else if let ShardOperation::Write(gets) = read {
            gets.operations.iter().all(|get| ownership.owns_key(&get.key))
        } else {
            matches!(read, ShardOperation::Scan(scan) if ownership.owns(scan.part))
        }
    }

    /// The error for a stale read, if this replica cannot serve one.
    fn unreadable(&self) -> Option<Failure> {
        if let Some(failure) = self.lifecycle.stopped_failure() {
            return Some(failure);
        }
        if self.state.applied.0 == 0 {
            return Some(Failure::unavailable("this replica has no data yet: try another node"));
        }
        (!self.lifecycle.may_serve())
            .then(|| Failure::unavailable("this replica is being repaired: try another node"))
    }

    /// Answers a page of a snapshot from its pinned view.
    pub fn serve_pinned(&self, scan: Box<Scan>, responder: Responder) {
        reads::serve_pinned(&self.state.source, self.group.served_by(), scan, responder);
    }

    /// Answers a stale read from the applied state.
    pub fn serve_stale(&self, operation: ShardOperation, responder: Responder) {
        let confirmed = Confirmed::No { applied_index: self.state.source.version_at(self.state.applied.0) };
        let time = ReadTime::stale(self.state.machine.log_time_ms());
        let read = match operation {
            ShardOperation::Get { key } => Read::Get { key, responder },
            ShardOperation::Scan(scan) => Read::Scan { scan, responder },
            ShardOperation::Write(write) => {
                let gets = BatchGets::of(&write, responder);
                return reads::complete_batch(
                    &self.state.source,
                    self.group.served_by(),
                    confirmed,
                    time,
                    gets,
                    Vec::new(),
                );
            }
            ShardOperation::Verify
            | ShardOperation::Index(_)
            | ShardOperation::UniqueClaims(_)
            | ShardOperation::Queue(_)
            | ShardOperation::QuotaUsage
            | ShardOperation::Backup(_)
            | ShardOperation::Transfer(_)
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::MetaChange(_)
            | ShardOperation::Transact(_)
            | ShardOperation::Settle(_)
            | ShardOperation::Snapshot(_)
            | ShardOperation::Binding(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Round(_)
            | ShardOperation::Step(_) => unreachable!("only reads of keys are answered by any replica"),
        };
        reads::serve(&self.state.source, self.group.served_by(), confirmed, time, read);
    }

    /// Pins the applied state, for a stale read.
    pub fn pin_applied(&self) -> Result<ShardView, Failure> {
        self.unreadable().map_or(Ok(()), Err)?;
        self.state
            .source
            .pinned(ReadTime::stale(self.state.machine.log_time_ms()))
            .map_err(|error| index_failure(&error))
    }

    /// Pins a range that the transaction with this number has locked. Returns `None` unless this replica has applied
    /// that lock, and not its end. The range cannot change in between, so the view needs no quorum, and does not wait
    /// for the transaction's own writes.
    pub fn pin_locked(&self, transaction: u64, range: &KeyRange) -> Option<ShardView> {
        let is_locked = self.state.machine.transactions()?.prepared().any(|id| id.number == transaction);
        if !is_locked || self.unreadable().is_some() {
            return None;
        }
        self.state.source.pinned(self.state.time_of_range(Basis::Lock(transaction), range)).ok()
    }

    /// The view of one part of a cluster-wide snapshot, which `version` identifies as in a scan.
    pub fn snapshot_view(
        &self,
        now: Instant,
        scan_id: u64,
        version: u64,
        part: HashRange,
    ) -> Result<Rc<ShardView>, Failure> {
        let scan = Scan { part, scan_id, applied_index: version, of_moment: true, ..Scan::default() };
        let view = self.state.source.views.find(self.group.shard(), &scan, now);
        view.filter(|view| view.version == version && self.lifecycle.may_serve_views())
            .ok_or_else(snapshot_ended)
    }
}
