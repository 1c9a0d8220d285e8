//! The requests for a key range across all shards, which includes those for whole queues. The core that receives one
//! serves it, so it is never forwarded.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::access::{Authorizer, Caller};
use krita_node_request::message::Message;
use krita_node_request::queue::request::QueueRequest;
use krita_node_request::range::delete::RangeDelete;
use krita_node_request::range::query::ClientQuery;

/// An authorized request for one page.
#[derive(Clone)]
pub enum RangeRequest {
    Query(Rc<ClientQuery>),
    Delete(Rc<RangeDelete>),
    Queue(Rc<QueueRequest>),
}

impl RangeRequest {
    /// Validates and authorizes a request, with a `default` timeout. `None`: requests of this kind are not for a range.
    pub(super) fn authorize(
        authorizer: &Authorizer,
        caller: &Caller,
        message: &Message,
        default: Duration,
    ) -> Option<Result<Self, Failure>> {
        Some(match message {
            Message::Query(query) => {
                ClientQuery::authorize(authorizer, caller, query, default).map(Rc::new).map(Self::Query)
            }
            Message::DeleteRange(delete) => {
                RangeDelete::authorize(authorizer, caller, delete, default).map(Rc::new).map(Self::Delete)
            }
            Message::ListQueues(_) | Message::PeekJobs(_) | Message::GetJob(_) | Message::ChangeQueue(_) => {
                QueueRequest::authorize(authorizer, caller, message, default).map(Rc::new).map(Self::Queue)
            }
            _ => return None,
        })
    }

    /// The request's own timeout, or the default if it has none.
    pub(super) fn timeout(&self) -> Duration {
        match self {
            Self::Query(query) => query.timeout(),
            Self::Delete(delete) => delete.timeout,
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
