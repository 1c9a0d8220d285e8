//! The token on whose behalf a request runs, for per-token shares of scans, snapshots and range locks.
//!
//! The node that authenticates a request attributes it to a tenant. When it forwards the request, it appends the tenant
//! to the encoded message as `Header.tenant`, which older nodes skip. The last occurrence of a protobuf
//! field wins, and the field is only read on connections between nodes, so a client cannot choose its tenant.

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use crate::auth::TokenDigest;

/// Identifies a token, with the same value on every node. The default stands for the cluster's own requests, and for
/// requests that an older node forwarded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Tenant(u64);

/// `Header.tenant` alone. Decoding the whole header would let a client hide its tenant behind a malformed field.
#[derive(Clone, PartialEq, prost::Message)]
struct Attribution {
    #[prost(fixed64, optional, tag = "1000")]
    tenant: Option<u64>,
}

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

    /// The tenant that the forwarding node appended to `body`.
    pub fn of_forwarded(body: &[u8]) -> Self {
        Self(Attribution::decode(body).ok().and_then(|found| found.tenant).unwrap_or_default())
    }

    /// The encoded request `body` with this tenant appended.
    pub fn append_to(self, body: &[u8]) -> Bytes {
        let attribution = Attribution { tenant: Some(self.0) };
        let mut appended = BytesMut::with_capacity(body.len() + attribution.encoded_len());
        appended.extend_from_slice(body);
        attribution.encode_raw(&mut appended);
        appended.freeze()
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::v1;

    use super::*;

    fn scan() -> v1::Scan {
        v1::Scan { shard: 3, start: "a".into(), scan_id: 7, ..Default::default() }
    }

    #[test]
    fn forwarded_request_carries_its_tenant_and_still_decodes() {
        let tenant = Tenant::of_token(&TokenDigest::of("app"));
        let body = tenant.append_to(&scan().encode_to_vec());
        assert_eq!(Tenant::of_forwarded(&body), tenant);
        assert_eq!(v1::Scan::decode(body), Ok(scan()));
    }

    #[test]
    fn request_from_an_older_node_has_the_default_tenant() {
        assert_eq!(Tenant::of_forwarded(&scan().encode_to_vec()), Tenant::default());
    }

    #[test]
    fn forwarding_node_overrides_a_tenant_set_by_the_client() {
        let claimed = Tenant::ADMIN.append_to(&scan().encode_to_vec());
        assert_eq!(Tenant::of_forwarded(&Tenant::default().append_to(&claimed)), Tenant::default());
    }
}
