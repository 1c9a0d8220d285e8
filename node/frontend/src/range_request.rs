//! The requests for a key range across all shards, which includes those for whole queues. The core that receives one
//! serves it, so it is never forwarded.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_api::access::{Authorizer, Caller};
use krita_node_api::queue::request::QueueRequest;
use krita_node_api::range::delete::RangeDelete;
use krita_node_api::range::query::ClientQuery;
use krita_node_base::failure::Failure;
use krita_proto::frame::FrameKind;

/// An authorized request for one page.
#[derive(Clone)]
pub enum RangeRequest {
    Query(Rc<ClientQuery>),
    Delete(Rc<RangeDelete>),
    Queue(Rc<QueueRequest>),
}

impl RangeRequest {
    /// Decodes, validates and authorizes a request. `None`: requests of this kind are not for a range.
    pub(super) fn authorize(
        authorizer: &Authorizer,
        caller: &Caller,
        kind: FrameKind,
        body: &Bytes,
        timeout_default: Duration,
    ) -> Option<Result<Self, Failure>> {
        match kind {
            FrameKind::Query => Some(
                ClientQuery::authorize(authorizer, caller, body, timeout_default)
                    .map(Rc::new)
                    .map(Self::Query),
            ),
            FrameKind::DeleteRange => Some(
                RangeDelete::authorize(authorizer, caller, body, timeout_default)
                    .map(Rc::new)
                    .map(Self::Delete),
            ),
            FrameKind::ListQueues | FrameKind::PeekJobs | FrameKind::GetJob | FrameKind::ChangeQueue => Some(
                QueueRequest::authorize(authorizer, caller, kind, body, timeout_default)
                    .map(Rc::new)
                    .map(Self::Queue),
            ),
            _ => None,
        }
    }

    /// The request's own timeout, or the default if it has none.
    pub(super) fn timeout(&self) -> Duration {
        match self {
            Self::Query(query) => query.timeout(),
            Self::Delete(delete) => delete.timeout(),
            Self::Queue(request) => request.timeout,
        }
    }

    /// Whether a lost response leaves the outcome unknown.
    pub(super) fn changes_data(&self) -> bool {
        match self {
            Self::Query(_) => false,
            Self::Delete(_) => true,
            Self::Queue(request) => request.changes_data(),
        }
    }
}
