//! What goes into the audit log: every refusal, every administrative act, and every write if that is wanted. Requests
//! are noted by the core that has the caller's connection, when they have been answered.
//!
//! With the log switched off, a request costs a look at one flag.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_runtime::Runtime;

use crate::base::audit::{AuditLog, AuditRecord, Deed};
use crate::base::failure::Failure;
use crate::config::Config;
use crate::core::Core;
use crate::core::callers::Caller;
use crate::core::deeds::{Described, describe};
use crate::operation::{Audit, OperationKind};

/// Where a caller comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Origin {
    /// The other end of the connection.
    pub(crate) address: Option<SocketAddr>,
    /// The protocol, as the log calls it.
    pub(crate) door: &'static str,
    /// The address has more connections than it may; this is one of those that are too many.
    pub(crate) is_surplus: bool,
}

/// A caller whose requests may be noted.
#[derive(Debug)]
pub(crate) struct Guest {
    pub(crate) caller: Caller,
    pub(crate) origin: Origin,
}

impl Caller {
    /// The caller with the place that it calls from.
    pub(crate) fn at(self, origin: Origin) -> Self {
        Self::Guest(Rc::new(Guest { caller: self, origin }))
    }
}

/// What one core notes.
pub(crate) struct Auditing {
    log: AuditLog,
    is_on: Cell<bool>,
    notes_writes: Cell<bool>,
}

impl Auditing {
    pub(crate) fn new(log: AuditLog, config: &Config) -> Self {
        let auditing = Self { log, is_on: Cell::new(false), notes_writes: Cell::new(false) };
        auditing.follow(config);
        auditing
    }

    /// Goes by another configuration.
    pub(crate) fn follow(&self, config: &Config) {
        self.is_on.set(config.audit.file.is_some());
        self.notes_writes.set(config.audit.writes);
    }

    /// Whether requests of this kind are noted however they end.
    #[inline]
    pub(crate) fn watches(&self, kind: FrameKind) -> bool {
        self.is_on.get() && self.is_watched(kind)
    }

    fn is_watched(&self, kind: FrameKind) -> bool {
        match OperationKind::of_frame(kind).map(OperationKind::audit) {
            Some(Audit::Admin) => true,
            Some(Audit::Write) => self.notes_writes.get(),
            Some(Audit::Read) | None => false,
        }
    }

    /// Records that were dropped on this node.
    pub(crate) fn dropped(&self) -> u64 {
        self.log.dropped()
    }
}

/// Whether somebody was turned away, rather than that something went wrong.
fn is_refusal(failure: &Failure) -> bool {
    matches!(failure.code, ErrorCode::Unauthenticated | ErrorCode::PermissionDenied | ErrorCode::WrongCluster)
}

impl<R: Runtime> Core<R> {
    /// What a request asks for, to be noted when it has been answered.
    pub(crate) fn describe(&self, kind: FrameKind, body: &Bytes) -> Described {
        describe(kind, body, self.meta.state().as_deref())
    }

    /// Notes how a request of a guest ended. `None`: well.
    pub(crate) fn audit_outcome(
        &self,
        caller: &Caller,
        kind: FrameKind,
        body: &Bytes,
        failure: Option<&Failure>,
    ) {
        let is_refused = self.auditing.is_on.get() && failure.is_some_and(is_refusal);
        if is_refused || self.auditing.watches(kind) {
            self.audit(caller, self.describe(kind, body), failure);
        }
    }

    /// Passes on whether somebody may do something, and notes it if not.
    pub(crate) fn judged<T>(
        &self,
        caller: &Caller,
        deed: impl FnOnce() -> Deed,
        judgement: Result<T, Failure>,
    ) -> Result<T, Failure> {
        if let Err(failure) = &judgement
            && self.auditing.is_on.get()
            && is_refusal(failure)
        {
            self.audit(caller, Described { deed: deed(), changes: false }, Some(failure));
        }
        judgement
    }

    /// Notes what a guest did, or was refused.
    pub(crate) fn audit(&self, caller: &Caller, described: Described, failure: Option<&Failure>) {
        let Described { deed, changes } = described;
        let refusal = failure.filter(|failure| is_refusal(failure));
        // What this node does for its own ends has no origin.
        let Caller::Guest(guest) = caller else { return };
        if !changes && refusal.is_none() {
            return;
        }
        self.auditing.log.take(AuditRecord {
            at: self.runtime.wall_clock(),
            who: self.callers.name_of(&guest.caller, self.clock.now_ms()),
            address: guest.origin.address,
            door: guest.origin.door,
            deed,
            outcome: failure.map_or("OK", |failure| failure.code.row().name),
            // Other errors may repeat what was sent.
            reason: refusal.map(|failure| failure.message.clone()).unwrap_or_default(),
        });
    }
}
