//! Native requests in the audit log: one that is watched is noted when it is answered, others when they are refused.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::Bytes;
use krita_net::{MemoryBudget, Reservation};
use krita_proto::frame::{Frame, FrameKind};
use krita_runtime::Runtime;

use crate::base::audit::Deed;
use crate::base::budget::{Budget, Share};
use crate::base::failure::Failure;
use crate::core::Core;
use crate::core::auditing::Origin;
use crate::core::callers::Caller;
use crate::core::deeds::Described;
use crate::replica::responder::ReplySink;
use crate::requests::ask::decode_failure;

/// Where callers by the native protocol come from.
pub(crate) fn native(address: Option<SocketAddr>) -> Origin {
    Origin { address, door: "native", is_surplus: false }
}

/// Passes the answer to one request on, and notes it.
pub(crate) struct AuditedSink<R: Runtime> {
    core: Rc<Core<R>>,
    inner: Rc<dyn ReplySink>,
    caller: Caller,
    described: RefCell<Option<Described>>,
}

impl<R: Runtime> AuditedSink<R> {
    pub(crate) fn new(
        core: &Rc<Core<R>>,
        caller: Caller,
        frame: &Frame,
        inner: Rc<dyn ReplySink>,
    ) -> Rc<Self> {
        // Now: the frame with its values is not kept for this.
        let described = RefCell::new(Some(core.describe(frame.kind, &frame.body)));
        Rc::new(Self { core: core.clone(), inner, caller, described })
    }
}

impl<R: Runtime> ReplySink for AuditedSink<R> {
    fn reply(&self, ticket: u64, kind: FrameKind, body: Bytes) {
        if let Some(described) = self.described.borrow_mut().take() {
            let failure = (kind == FrameKind::Error).then(|| decode_failure(&body));
            self.core.audit(&self.caller, described, failure.as_ref());
        }
        self.inner.reply(ticket, kind, body);
    }

    fn is_open(&self) -> bool {
        self.inner.is_open()
    }

    fn budgets(&self) -> Option<(&Rc<Budget>, &MemoryBudget)> {
        self.inner.budgets()
    }

    fn hold(&self, ticket: u64, share: Share, reservation: Option<Reservation>) {
        self.inner.hold(ticket, share, reservation);
    }

    fn admit(&self, ticket: u64, bytes: usize) -> bool {
        self.inner.admit(ticket, bytes)
    }
}

impl<R: Runtime> Core<R> {
    /// Notes that a connection was turned away. `who` is what it called itself.
    pub(crate) fn audit_stranger(
        &self,
        address: Option<SocketAddr>,
        what: &str,
        who: &str,
        failure: &Failure,
    ) {
        let deed = || Deed::new(what, who.chars().take(128).collect::<String>());
        // It is told already.
        let _refused =
            self.judged(&Caller::Stranger.at(native(address)), deed, Err::<(), _>(failure.clone()));
    }
}
