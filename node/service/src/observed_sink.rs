//! Shows the response to a native request to the audit log or to a token's rate. Owned by the connection's core.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use krita_node_request::responder::ReplySink;
use krita_proto::frame::FrameKind;

/// Wraps the sink of one request, so that `observer` sees the response before `inner` sends it.
pub(super) fn observe_response(
    inner: Rc<dyn ReplySink>,
    observer: impl FnOnce(FrameKind, &Bytes) + 'static,
) -> Rc<dyn ReplySink> {
    Rc::new(ObservedSink { inner, observer: Cell::new(Some(observer)) })
}

struct ObservedSink<F> {
    inner: Rc<dyn ReplySink>,
    /// `None` once the response has been sent.
    observer: Cell<Option<F>>,
}

impl<F: FnOnce(FrameKind, &Bytes)> ReplySink for ObservedSink<F> {
    fn reply(&self, ticket: u64, kind: FrameKind, body: Bytes) {
        if let Some(observer) = self.observer.take() {
            observer(kind, &body);
        }
        self.inner.reply(ticket, kind, body);
    }

    fn inner(&self) -> Option<&dyn ReplySink> {
        Some(&*self.inner)
    }
}
