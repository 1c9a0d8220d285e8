//! Step 6 of the chain: binds or cancels the idempotency key of an authorized write. An invalid or denied request
//! therefore neither consumes its key nor counts against the limit on keys.

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_request::access::Caller;
use krita_node_request::header::Request;
use krita_node_request::validated::ShardOperation;
use krita_node_request::validated::long_poll::{LongPoll, to_milliseconds};
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::SliceNumber;
use krita_proto::v1;

use super::{Chain, Scope, Work};
use crate::backend::Backend;
use crate::deadline::Deadline;

impl Chain {
    /// Binds the key of a fingerprint for its request.
    pub(crate) async fn bind(
        self: &Rc<Self>,
        backend: &dyn Backend,
        fingerprint: Fingerprint,
        deadline: Deadline,
    ) -> Result<(), Failure> {
        let batch =
            v1::Batch { timeout_ms: to_milliseconds(deadline.left(&self.runtime)?), ..Default::default() };
        let request = Request::new(Caller::Node, batch).with_fingerprint(Some(fingerprint));
        self.execute_for_node(backend, &request, Scope::Part).await.map(drop)
    }

    /// Binds the request's key if that is this node's task, and cancels the write if the caller asks for that.
    pub(super) async fn deduplicate(
        self: &Rc<Self>,
        backend: &dyn Backend,
        request: &Request,
        work: &mut Work,
        binding_timeout_ms: Option<u32>,
    ) -> Result<(), Failure> {
        let Some(fingerprint) = request.header.fingerprint() else { return Ok(()) };
        let mut limit = request.header.limit;
        if let Some(timeout_ms) = binding_timeout_ms {
            let (began, deadline) = (self.runtime.now(), self.deadline(timeout_ms, limit));
            self.bind(backend, fingerprint, deadline).await?;
            match work {
                // The time that a long poll waits does not count against its timeout.
                Work::LongPoll(_, of_poll) => {
                    limit = limit.map(|limit| limit.saturating_sub(self.runtime.now().since(began)));
                    *of_poll = limit;
                }
                Work::Shard(validated) => {
                    validated.timeout = deadline.left(&self.runtime)?;
                    limit = Some(validated.timeout);
                }
                Work::Range(..) | Work::Node => unreachable!("only a write to one shard has a fingerprint"),
            }
        }
        // A standby must not decide, because its follower may still copy the write.
        let is_writable =
            || self.meta.state().as_ref().is_some_and(|state| state.standby.admit(0, 0).is_ok());
        if !request.header.caller.cancels() || !is_writable() {
            return Ok(());
        }
        // A cancel records a refusal at the write's anchor, unless a record is there. The write then runs like any
        // retry: it finds the record, and responds with that.
        let ring = backend.ring().ok_or_else(|| backend.not_serving())?;
        let Some(anchor) = anchor_of(work, ring.placement()) else { return Ok(()) };
        let settle = v1::Settle {
            shard: SliceNumber::at(anchor, ring.slice_count()).0,
            position: Some(anchor),
            timeout_ms: to_milliseconds(self.deadline(0, limit).left(&self.runtime)?),
            ..Default::default()
        };
        let request = Request::new(Caller::Node, settle).with_fingerprint(Some(fingerprint));
        self.execute_for_node(backend, &request, Scope::Part).await.map(drop)
    }
}

/// The position of a write's record. `None` for a part of a batch that only reads.
fn anchor_of(work: &Work, placement: KeyPlacement) -> Option<u64> {
    match work {
        Work::Shard(validated) => match &validated.operation {
            ShardOperation::Write(write) if write.changes_data() => Some(write.anchor(placement)),
            ShardOperation::Transact(transaction) if transaction.changes_data() => Some(transaction.position),
            _ => None,
        },
        Work::LongPoll(poll, _) if let LongPoll::Acquire(acquire, _) = &**poll => {
            Some(placement.position(&acquire.key))
        }
        Work::LongPoll(..) | Work::Range(..) | Work::Node => None,
    }
}
