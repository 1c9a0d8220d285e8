//! Attributes each request to a tenant: the token against whose quota it counts. Also builds the body that passes
//! the tenant and the time left to another node.

use bytes::Bytes;
use krita_net::memory::UNMETERED_BYTES;
use krita_node_base::tenant::Tenant;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use prost::Message as _;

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
        let body = self.body_with_time_left().unwrap_or_else(|| self.body.clone());
        match self.carries_tenant() && self.tenant != Tenant::default() {
            true => self.tenant.append_to(&body),
            false => body,
        }
    }

    /// Appends a second `timeout_ms`, which overrides the first in every release. Returns `None` if the request has
    /// used too little of its time to be worth a copy, or is not for keys.
    fn body_with_time_left(&self) -> Option<Bytes> {
        if self.timeout >= self.stated_timeout - self.stated_timeout / 64 {
            return None;
        }
        // 0 would mean the default.
        let timeout_ms = (self.timeout.as_millis() as u32).max(1);
        macro_rules! field_of {
            ($($kind:ident),*) => {
                match self.kind {
                    $(FrameKind::$kind => v1::$kind { timeout_ms, ..Default::default() }.encode_to_vec(),)*
                    _ => return None,
                }
            };
        }
        let field = field_of!(Get, Put, Delete, Batch, Scan, Transact, TransactionStep, QueuePartition);
        Some([&self.body[..], &field].concat().into())
    }

    /// Whether the node that serves the request needs its tenant.
    fn carries_tenant(&self) -> bool {
        match &self.operation {
            ShardOperation::Scan(_)
            | ShardOperation::Snapshot(_)
            | ShardOperation::Round(_)
            | ShardOperation::Get { .. }
            | ShardOperation::Lock(_) => true,
            // Appending the tenant would copy a large body outside the memory budget.
            ShardOperation::Write(_) | ShardOperation::Transact(_) => self.body.len() <= UNMETERED_BYTES,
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krita_proto::sharding::ShardRing;

    use super::*;

    #[test]
    fn forwarded_body_states_the_time_left() {
        let put = v1::Put { key: "a".into(), timeout_ms: 2_000, ..Default::default() };
        let body = put.encode_to_vec().into();
        let request =
            ShardRequest::decode(FrameKind::Put, &body, false, &ShardRing::plain(1), Duration::ZERO);
        let mut request = request.unwrap().unwrap();
        assert_eq!(request.forwarded_body(), body);
        for (left_ms, timeout_ms) in [(700, 700), (0, 1)] {
            request.timeout = Duration::from_millis(left_ms);
            assert_eq!(v1::Put::decode(request.forwarded_body()), Ok(v1::Put { timeout_ms, ..put.clone() }));
        }
    }
}
