//! The chain's rules for what is not one message: a batch before it is divided, a body before it is read, a route that
//! reports the node's own state, and a sender that is turned away. Each denial is audited here.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_limits::rates::Rejection;
use krita_node_machine::command::fingerprint::TokenTag;
use krita_node_metadata::Rights;
use krita_node_request::access::events::{Described, describe_batch, of_batch};
use krita_node_request::access::{Caller, Idempotency, IdempotencyScope, Origin, Principal};
use krita_node_request::message::Message;
use krita_node_request::operation::{KeyAccess, OperationKind};
use krita_node_security::audit::AuditEvent;
use krita_node_security::jwt::JwtError;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_runtime::TaskClass;

use super::Chain;
use crate::idempotency;
use crate::throttle::Unread;

/// The maximum wait for the node to fetch an issuer's new key, and the interval between checks for it. A client
/// must learn of a rejection within its connect timeout, which is 2 s by default.
pub const NEW_KEY_WAIT_MAX: Duration = Duration::from_millis(1400);
pub const NEW_KEY_INTERVAL: Duration = Duration::from_millis(100);

impl Chain {
    /// See [`Authorizer::authenticate`](krita_node_request::access::Authorizer::authenticate).
    pub fn authenticate(&self, token: &str) -> Result<Caller, Failure> {
        self.authorizer.authenticate(token)
    }

    /// Whether a client without a token is rejected.
    pub fn requires_token(&self) -> bool {
        self.authorizer.requires_token()
    }

    /// Whether a rejected token was really issued, so that its sender is not guessing.
    pub fn is_genuine(&self, token: &str) -> bool {
        self.authorizer.is_genuine(token)
    }

    /// Why this core rejects a JWT now, if it does.
    pub fn jwt_error(&self, token: &str) -> Option<JwtError> {
        self.authorizer.jwt_error(token)
    }

    /// Charges and counts a malformed gRPC message like a native one, and returns the error for its client. `kind` is
    /// set if the method has a native message.
    pub async fn refuse_message(
        &self,
        caller: &Caller,
        (kind, bytes): (Option<FrameKind>, usize),
        mut failure: Failure,
    ) -> Failure {
        if let Err(rejection) = self.throttle.admit_undecoded(caller, bytes) {
            failure = self.delay(rejection).await;
        }
        if let Some(kind) = kind {
            self.metrics.meter(kind, std::iter::empty()).set_error(Some(failure.code));
        }
        failure
    }

    /// Rejects a large request before its body is read, if its token could not run it now.
    pub fn admit_unread(&self, caller: &Caller, content: Unread, bytes: usize) -> Result<(), Box<Rejection>> {
        self.throttle.admit_unread(caller, content, bytes)
    }

    /// Returns the error of a rejection once its delay has passed.
    pub async fn delay(&self, rejection: Box<Rejection>) -> Failure {
        if !rejection.delay.is_zero() {
            self.runtime.sleep(rejection.delay).await;
        }
        rejection.failure()
    }

    /// Applies the rate to a batch as a whole. Its parts are charged as they run.
    pub(crate) async fn admit_batch(
        &self,
        caller: &Caller,
        operations: &[v1::Operation],
        lock: Option<&v1::LockRequest>,
        ring: &ShardRing,
    ) -> Result<(), Failure> {
        match self.throttle.admit_batch(caller, operations, lock, ring) {
            Ok(()) => Ok(()),
            Err(rejection) => Err(Box::pin(self.delay(rejection)).await),
        }
    }

    /// Checks the expiry of the caller's token as of now, for all parts of its batch.
    pub fn begin_batch(&self, caller: &Caller) {
        self.authorizer.begin_batch(caller);
    }

    /// Authorizes a batch as a whole, before any shard is contacted.
    pub(crate) fn authorize_batch(
        &self,
        caller: &Caller,
        operations: &[v1::Operation],
    ) -> Result<(), Failure> {
        let allowed = self.authorizer.authorize_batch(caller, operations);
        self.auditor.record_if_denied(caller, || of_batch(operations), allowed)
    }

    /// Authorizes one operation of a request. Pass a denial to [`Self::record_denial`].
    pub(crate) fn authorize_access(&self, caller: &Caller, access: KeyAccess<'_>) -> Result<(), Failure> {
        self.authorizer.authorize_access(caller, access)
    }

    pub(crate) fn audits_batches(&self) -> bool {
        self.auditor.records_all(FrameKind::Batch)
    }

    /// Audits the operations of a batch that have the same outcome.
    pub(crate) fn record_batch(
        &self,
        caller: &Caller,
        operations: &[v1::Operation],
        failure: Option<&Failure>,
    ) {
        self.auditor.record(caller, describe_batch(operations), failure);
    }

    /// Requires the monitor permission, for a report of the node's own state.
    pub fn authorize_monitor(
        &self,
        caller: &Caller,
        event: impl FnOnce() -> AuditEvent,
    ) -> Result<(), Failure> {
        self.auditor.record_if_denied(
            caller,
            event,
            self.authorizer.authorize_everywhere(caller, Rights::MONITOR),
        )
    }

    /// Whether the caller has a permission on all keys, by which a report may show it more.
    pub fn may_everywhere(&self, caller: &Caller, required: Rights) -> bool {
        self.authorizer.authorize_everywhere(caller, required).is_ok()
    }

    /// Whether a report may show this key to the caller.
    pub fn may_read(&self, caller: &Caller, key: &Bytes) -> bool {
        self.authorize_access(caller, KeyAccess::key(OperationKind::Get, key)).is_ok()
    }

    /// The caller's identity, or `None` if it has no valid token.
    pub fn principal(&self, caller: &Caller) -> Option<Principal> {
        self.authorizer.principal(caller)
    }

    /// Waits briefly while the node cannot tell whether an admitted caller's JWT is still valid. Returns whether it had
    /// to wait, and can tell now.
    pub(crate) async fn await_keys(&self, caller: &Caller) -> bool {
        let (until, mut has_waited) = (self.runtime.now() + NEW_KEY_WAIT_MAX, false);
        while self.authorizer.permissions(caller).is_err_and(|it| it.code == ErrorCode::NotReady) {
            if self.runtime.now() >= until {
                return false;
            }
            self.runtime.sleep(NEW_KEY_INTERVAL).await;
            has_waited = true;
        }
        has_waited
    }

    /// The tag under which the idempotency records of the caller's token are counted.
    pub(crate) fn tag_of(&self, caller: &Caller) -> TokenTag {
        TokenTag::of(&self.authorizer.name_of(caller))
    }

    /// Scopes an idempotency key to the caller's token.
    pub fn key_of(
        &self,
        caller: &Caller,
        key: &str,
        scope: IdempotencyScope,
        retain_ms: Option<u32>,
    ) -> Idempotency {
        let name = self.authorizer.name_of(caller);
        Idempotency::Key(idempotency::id_of(&name, key), TokenTag::of(&name), scope, retain_ms)
    }

    /// Authorizes, runs and audits an admin command that may be for another member. `start` validates it, and returns
    /// its work. That runs in a task of its own, so that it is audited even if the client disconnects.
    pub(crate) async fn command<
        T: 'static,
        E: From<Failure>,
        F: Future<Output = Result<T, Failure>> + 'static,
    >(
        self: &Rc<Self>,
        caller: &Caller,
        message: Message,
        described: Described,
        start: impl FnOnce() -> Result<F, E>,
    ) -> Result<T, E> {
        let kind = message.kind();
        let allowed = self.authorizer.authorize_node_request(caller, kind);
        self.auditor.record_if_denied(caller, || described.event.clone(), allowed)?;
        self.auditor.admit(&message)?;
        let (work, auditor, caller) = (start()?, self.auditor.clone(), caller.clone());
        let (sender, receiver) = oneshot::channel();
        self.runtime.spawn(TaskClass::Foreground, "command", async move {
            let outcome = work.await;
            if auditor.records_all(kind) {
                auditor.record(&caller, described, outcome.as_ref().err());
            }
            // An error means that the client has disconnected.
            let _ = sender.send(outcome);
        });
        Ok(receiver.await.map_err(|_| Failure::unavailable("the node is shutting down"))??)
    }

    /// Audits a failure if it is a denial.
    pub fn record_denial(&self, caller: &Caller, event: impl FnOnce() -> AuditEvent, failure: &Failure) {
        self.auditor.record_denial(caller, event, failure);
    }

    /// Audits the rejection of a request's token.
    pub fn record_rejected_token(
        &self,
        token: &str,
        origin: Origin,
        event: impl FnOnce() -> AuditEvent,
        failure: &Failure,
    ) {
        self.record_denial(&self.authorizer.rejected(token).at(origin), event, failure);
    }

    /// Audits the rejection of a native connection. Without a `hello`, its certificate was not that of a node.
    pub fn record_rejected_connection(
        &self,
        hello: Option<&v1::Hello>,
        address: Option<SocketAddr>,
        failure: &Failure,
    ) {
        let (caller, what, client) = match hello {
            Some(hello) => (self.authorizer.rejected(&hello.token), "connect", hello.client.as_str()),
            None => (Caller::Anonymous, "connect as a node", ""),
        };
        self.auditor.record_denied_connection(caller, address, what, client, failure);
    }
}
