//! The token on whose behalf a request runs, for per-token shares of scans, snapshots and range locks.
//!
//! The node that authenticates a request attributes it to a tenant, and names the tenant in the header when it forwards
//! the request. The field is only read on connections between nodes, so a client cannot choose its tenant.

use krita_node_security::auth::TokenDigest;

/// Identifies a token, with the same value on every node. The default stands for the cluster's own requests, and for
/// requests that an older node forwarded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Tenant(u64);

impl Tenant {
    /// The tenant of the configured admin token, and of every client of a cluster without tokens.
    pub const ADMIN: Self = Self(1);

    /// The tenant of a token that the cluster stores.
    pub fn of_token(digest: &TokenDigest) -> Self {
        Self(u64::from_le_bytes(digest.first_bytes()))
    }

    /// The tenant's number in a budget that tokens share. Only stored tokens are limited to a share; all other tenants
    /// have the number 0.
    pub fn owner(self) -> u64 {
        if self == Self::ADMIN { 0 } else { self.0 }
    }

    /// The tenant that another node has named in a message.
    pub fn from_wire(number: u64) -> Self {
        Self(number)
    }

    /// The tenant as a field of a message between nodes.
    pub fn to_wire(self) -> u64 {
        self.0
    }
}
