//! Attributes each request to a tenant: the token against whose quota it counts.

use bytes::Bytes;
use krita_node_base::tenant::Tenant;

use crate::request::{ShardOperation, ShardRequest};

impl ShardRequest {
    /// Attributes the request to a tenant.
    #[inline]
    pub fn set_tenant(&mut self, tenant: Tenant) {
        self.tenant = tenant;
        if let ShardOperation::Scan(scan) = &mut self.operation {
            scan.tenant = tenant;
        }
    }

    /// Attributes a forwarded request to the tenant that the forwarding node appended to its body.
    pub fn set_forwarded_tenant(&mut self) {
        if self.carries_tenant() {
            self.set_tenant(Tenant::of_forwarded(&self.body));
        }
    }

    /// The body to send when the request is forwarded to another node.
    pub fn forwarded_body(&self) -> Bytes {
        match self.carries_tenant() && self.tenant != Tenant::default() {
            true => self.tenant.append_to(&self.body),
            false => self.body.clone(),
        }
    }

    /// Whether the node that serves the request needs its tenant.
    fn carries_tenant(&self) -> bool {
        match &self.operation {
            ShardOperation::Scan(_)
            | ShardOperation::Snapshot(_)
            | ShardOperation::Round(_)
            | ShardOperation::Get { .. }
            | ShardOperation::Write(_)
            | ShardOperation::Transact(_)
            | ShardOperation::Lock(_) => true,
            ShardOperation::Verify
            | ShardOperation::Index(_)
            | ShardOperation::UniqueClaims(_)
            | ShardOperation::Queue(_)
            | ShardOperation::QuotaUsage
            | ShardOperation::Backup(_)
            | ShardOperation::Transfer(_)
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::MetaChange(_)
            | ShardOperation::Claim(_)
            | ShardOperation::Step(_)
            | ShardOperation::Settle(_) => false,
        }
    }
}
