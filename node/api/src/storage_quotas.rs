//! Decides which writes a storage quota rejects. `krita_node::quotas` describes the design.
//!
//! A rejection holds only for a new request. The caller must make sure that no earlier copy of it was applied.

use krita_node_base::failure::Failure;
use krita_node_meta::Quotas;
use krita_proto::error::ErrorCode;
use krita_proto::v1;

use crate::context::MetaView;
use crate::queue::layout::{Area, parse};
use crate::rejection::shown;
use crate::request::KeyOperation;
use crate::request::transaction::Transaction;

/// How long it takes at most until a healthy cluster has measured a delete, in milliseconds.
const RETRY_AFTER_MS: u32 = 1_000;

/// The first exceeded quota under which one of the operations stores a value.
#[inline]
pub fn exceeded<'a>(
    meta: &MetaView,
    operations: impl Iterator<Item = &'a KeyOperation>,
) -> Option<v1::MetaQuota> {
    let state = meta.state();
    let quotas = &state.as_ref()?.quotas;
    if quotas.is_any_exceeded() { first_exceeded(quotas, operations) } else { None }
}

impl Transaction {
    /// The operations to which quotas apply. The result that an ack or a nack stores is exempt, because a tenant must
    /// be able to drain its queues. A client's own put of such a key is not.
    pub fn quota_operations(&self) -> impl Iterator<Item = &KeyOperation> + Clone {
        self.operations.iter().enumerate().filter_map(|(index, (_, operation))| {
            let is_result = index > 0
                && self.is_part_of_next(index - 1)
                && parse(&operation.key).is_some_and(|key| matches!(key.area, Area::Result | Area::Edit));
            (!is_result).then_some(operation)
        })
    }
}

#[inline(never)]
fn first_exceeded<'a>(
    quotas: &Quotas,
    operations: impl Iterator<Item = &'a KeyOperation>,
) -> Option<v1::MetaQuota> {
    let mut storing = operations.filter(|operation| operation.action.stores_value());
    storing.find_map(|operation| quotas.exceeded_for(&operation.key)).cloned()
}

/// The error for a write that `quota` rejects.
pub fn failure(quota: &v1::MetaQuota) -> Failure {
    let message = format!(
        "cannot store a value: the prefix {} uses {} bytes, and its quota is {} bytes; nothing was applied",
        shown(&quota.prefix),
        quota.used_bytes,
        quota.limit_bytes
    );
    Failure { retry_after_ms: RETRY_AFTER_MS, ..Failure::new(ErrorCode::QuotaExceeded, message) }
}

#[cfg(test)]
mod tests {
    use krita_node_meta::QuotaCommand;
    use krita_proto::placement::KeyPlacement;
    use krita_proto::v1::operation::Operation as Kind;

    use super::*;
    use crate::queue::operations::translate;
    use crate::request::{Action, ClientRequest};

    fn is_rejected(operations: Vec<(usize, KeyOperation)>) -> bool {
        let mut quotas = Quotas::default();
        quotas.apply(1, &QuotaCommand::Set { prefix: "a/".into(), limit_bytes: 0 }).unwrap();
        let (ranges, request) = (Vec::new(), ClientRequest::default());
        let transaction = Transaction {
            operations,
            ranges,
            request,
            position: 0,
            lock_owner: None,
            standby_epoch: 0,
            waives_claim: false,
        };
        first_exceeded(&quotas, transaction.quota_operations()).is_some()
    }

    fn job(kind: Kind) -> Vec<(usize, KeyOperation)> {
        translate(&[(0, v1::Operation { operation: Some(kind) })], KeyPlacement::HashTag).unwrap()
    }

    #[test]
    fn only_operations_that_store_a_value_under_the_prefix_are_rejected() {
        let cases = [
            ("a/1", Action::Put("v".into()), true),
            ("b/1", Action::Put("v".into()), false),
            ("a/1", Action::Delete, false),
            ("a/1", Action::Touch { ttl_ms: Some(1) }, false),
            ("a/1", Action::Renew { ttl_ms: 1 }, false),
        ];
        for (key, action, expected) in cases {
            assert_eq!(
                is_rejected(vec![(0, KeyOperation { key: key.into(), condition: None, action })]),
                expected
            );
        }
    }

    #[test]
    fn nack_is_exempt_but_a_send_and_a_put_of_the_same_key_are_not() {
        let receipt = format!("3-{:018x}-7", 1);
        let nack = job(Kind::Nack(v1::OperationNack { queue: "a/q".into(), receipt, ..Default::default() }));
        assert!(!is_rejected(nack.clone()));
        assert!(is_rejected(nack.into_iter().map(|(_, operation)| operation).enumerate().collect()));
        let send = v1::OperationSend { queue: "a/q".into(), id: format!("{:032x}", 1), ..Default::default() };
        assert!(is_rejected(job(Kind::Send(send))));
    }
}
