//! The sender of a request: its credentials, and the connection that the request arrived on. Plain data.

use std::net::SocketAddr;
use std::rc::Rc;

use crate::base::auth::TokenDigest;
use crate::base::tenant::Tenant;

/// The sender of a request. It holds no permissions: the authorizer looks them up for every request.
#[derive(Clone, Debug)]
pub(crate) enum Caller {
    /// This node or another one, acting for itself.
    Node,
    /// A client with the configured admin token, or any client of a node that has none.
    Admin(TokenDigest),
    /// A client with a token that the cluster stores.
    Token(TokenDigest),
    /// A client without a token. It may only use the public HTTP routes.
    Anonymous,
    /// One of the above, with its origin. Only such callers appear in the audit log.
    Remote(Rc<RemoteCaller>),
}

/// A caller and its origin.
#[derive(Debug)]
pub(crate) struct RemoteCaller {
    pub(super) caller: Caller,
    pub(super) origin: Origin,
}

/// The connection that a request arrived on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Origin {
    /// The client's address, if it is known.
    pub(crate) address: Option<SocketAddr>,
    /// The front end, as the audit log names it.
    pub(crate) front_end: &'static str,
    /// The connection exceeds `connections_per_address_max`.
    pub(crate) is_surplus: bool,
}

impl Caller {
    /// The same caller with its origin.
    pub(crate) fn at(self, origin: Origin) -> Self {
        Self::Remote(Rc::new(RemoteCaller { caller: self, origin }))
    }

    /// The tenant whose share the caller's requests use.
    pub(crate) fn tenant(&self) -> Tenant {
        match self {
            Self::Node | Self::Anonymous => Tenant::default(),
            Self::Admin(_) => Tenant::ADMIN,
            Self::Token(digest) => Tenant::of_token(digest),
            Self::Remote(remote) => remote.caller.tenant(),
        }
    }
}

impl Origin {
    /// A connection that uses the native protocol.
    pub(crate) fn native(address: Option<SocketAddr>) -> Self {
        Self { address, front_end: "native", is_surplus: false }
    }
}
