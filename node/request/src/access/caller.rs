//! The sender of a request: its credentials, and the connection that the request arrived on. Plain data.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::fingerprint::{Fingerprint, FingerprintId, TokenTag};
use krita_node_security::auth::TokenDigest;
use krita_proto::v1::ServedBy;

use crate::access::JwtCaller;
use crate::tracer::Span;

/// The sender of a request. It holds no permissions: the authorizer looks them up for every request.
#[derive(Clone, Debug)]
pub enum Caller {
    /// This node or another one, acting for itself.
    Node,
    /// A client with the configured admin token, or any client of a node that has none.
    Admin(TokenDigest),
    /// A client with a token that the cluster stores.
    Token(TokenDigest),
    /// A client with a JWT that matches a stored token.
    Jwt(Rc<JwtCaller>),
    /// A client without a token. It may only use the public HTTP routes.
    Anonymous,
    /// Wraps one of the other variants with the connection that the request arrived on. Only remote callers appear in
    /// the audit log.
    Remote(Rc<RemoteCaller>),
}

/// A caller and its origin.
#[derive(Clone, Debug)]
pub struct RemoteCaller {
    pub(super) caller: Caller,
    pub(super) origin: Origin,
    /// See [`super::Authorizer::begin_batch`].
    pub(super) batch_began_ms: Cell<Option<u64>>,
    idempotency: Option<Box<Idempotency>>,
    /// See [`Caller::cancels`].
    cancels: bool,
    /// The span of a traced REST or gRPC request. It ends when the last copy of the caller is dropped.
    span: Option<Rc<Span>>,
    /// See [`Caller::units_spent`].
    units_spent: Cell<u64>,
    /// See [`Caller::begin_scan`].
    pub(super) is_scan: Cell<bool>,
    /// See [`Caller::leader_slot`].
    leader_slot: Option<Rc<Cell<Option<ServedBy>>>>,
}

/// The idempotency key of a REST or gRPC request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Idempotency {
    /// The key that the client sent, which has not been bound yet, and its retention in milliseconds if the client
    /// has chosen one.
    Key(FingerprintId, TokenTag, IdempotencyScope, Option<u32>),
    /// The request's writes carry this fingerprint. The key has been bound, unless that is waived or left to a leader.
    Bound(Fingerprint),
}

/// Among which requests the server must detect the reuse of an idempotency key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IdempotencyScope {
    /// All requests of the token, which takes a binding.
    Token,
    /// Only the requests that are recorded at the same position, such as the writes of one key.
    Key,
    /// Like `Key`, but also for the requests that `Key` always checks: plain batches, jobs and leases.
    Unique,
}

/// The connection that a request arrived on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Origin {
    /// The client's address, if it is known.
    pub address: Option<SocketAddr>,
    /// The front end, as the audit log names it.
    pub front_end: &'static str,
    /// True if the client's address already had `connections_per_address_max` connections when this one was opened.
    pub is_surplus: bool,
}

impl Caller {
    /// Returns this caller with its origin attached.
    pub fn at(self, origin: Origin) -> Self {
        Self::Remote(Rc::new(RemoteCaller {
            caller: self,
            origin,
            batch_began_ms: Cell::new(None),
            units_spent: Cell::new(0),
            is_scan: Cell::new(false),
            idempotency: None,
            cancels: false,
            span: None,
            leader_slot: None,
        }))
    }

    /// Returns this caller with an idempotency key attached. The caller must already have an origin.
    pub fn with_idempotency(&self, idempotency: Idempotency) -> Self {
        self.with_key(idempotency, self.cancels())
    }

    /// Like [`Self::with_idempotency`], and sets [`Self::cancels`].
    pub fn with_key(&self, idempotency: Idempotency, cancels: bool) -> Self {
        let Self::Remote(remote) = self else { unreachable!("only a client sends an idempotency key") };
        let idempotency = Some(Box::new(idempotency));
        Self::Remote(Rc::new(RemoteCaller { idempotency, cancels, ..RemoteCaller::clone(remote) }))
    }

    /// Attaches the span of the caller's request. The caller must have an origin, and must not have been cloned.
    pub fn set_span(&mut self, span: Span) {
        let Self::Remote(remote) = self else { unreachable!("only a client's request has a span") };
        Rc::get_mut(remote).expect("the caller has just been admitted").span = Some(Rc::new(span));
    }

    /// The span of the caller's request.
    #[inline]
    pub fn span(&self) -> Option<&Rc<Span>> {
        if let Self::Remote(remote) = self { remote.span.as_ref() } else { None }
    }

    /// Requests a routing hint. The caller must have an origin, and must not have been cloned.
    pub fn set_leader_slot(&mut self, slot: Rc<Cell<Option<ServedBy>>>) {
        let Self::Remote(remote) = self else { unreachable!("only a client requests routing hints") };
        Rc::get_mut(remote).expect("the caller has just been admitted").leader_slot = Some(slot);
    }

    /// Where to record the leader that has served the caller's request, if the caller wants a routing hint.
    #[inline]
    pub fn leader_slot(&self) -> Option<&Cell<Option<ServedBy>>> {
        if let Self::Remote(remote) = self { remote.leader_slot.as_deref() } else { None }
    }

    /// The idempotency key of the caller's request.
    #[inline]
    pub fn idempotency(&self) -> Option<&Idempotency> {
        if let Self::Remote(remote) = self { remote.idempotency.as_deref() } else { None }
    }

    /// Whether the request repeats a write only to learn its outcome, and cancels the write if it has none yet.
    pub fn cancels(&self) -> bool {
        matches!(self, Self::Remote(remote) if remote.cancels)
    }

    /// The request units that the caller's REST or gRPC request has cost so far. It is 0 until the request is admitted,
    /// and for a token without a rate.
    pub fn units_spent(&self) -> u64 {
        if let Self::Remote(remote) = self { remote.units_spent.get() } else { 0 }
    }

    /// Adds to [`Self::units_spent`].
    pub fn spend(&self, units: u64) {
        if let Self::Remote(remote) = self {
            remote.units_spent.update(|spent| spent + units);
        }
    }

    /// Marks the caller's REST or gRPC request as a scan, so that the audit log records its queries under that name.
    pub fn begin_scan(&self) {
        if let Self::Remote(remote) = self {
            remote.is_scan.set(true);
        }
    }

    /// The digest of the caller's secret, if the cluster stores its token.
    pub fn token_digest(&self) -> Option<TokenDigest> {
        match self {
            Self::Token(digest) => Some(*digest),
            Self::Jwt(jwt) => Some(jwt.digest()),
            Self::Remote(remote) => remote.caller.token_digest(),
            Self::Node | Self::Admin(_) | Self::Anonymous => None,
        }
    }

    /// The subject of the caller's JWT.
    pub fn subject(&self) -> Option<&str> {
        self.jwt()?.subject.as_deref()
    }

    pub(super) fn jwt(&self) -> Option<&JwtCaller> {
        match self {
            Self::Jwt(jwt) => Some(jwt.as_ref()),
            Self::Remote(remote) => remote.caller.jwt(),
            Self::Node | Self::Admin(_) | Self::Token(_) | Self::Anonymous => None,
        }
    }

    /// The caller's number in the memory budget. Only stored tokens are limited to a share.
    pub fn memory_owner(&self) -> u64 {
        self.tenant().owner()
    }

    /// The tenant against whose quota the caller's requests count.
    pub fn tenant(&self) -> Tenant {
        match self {
            Self::Node | Self::Anonymous => Tenant::default(),
            Self::Admin(_) => Tenant::ADMIN,
            Self::Token(digest) => Tenant::of_token(digest),
            Self::Jwt(jwt) => Tenant::of_token(&jwt.digest()),
            Self::Remote(remote) => remote.caller.tenant(),
        }
    }
}

impl Origin {
    /// A connection that uses the native protocol.
    pub fn native(address: Option<SocketAddr>) -> Self {
        Self { address, front_end: "native", is_surplus: false }
    }
}
