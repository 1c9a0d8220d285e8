//! Decides which writes a storage quota rejects. `krita_node_cluster::quotas` describes the design.
//!
//! A rejection holds only for a new request. The caller must make sure that no earlier copy of it was applied.
//!
//! A transaction that acknowledges a job is checked by its net effect on each exceeded quota, so that workers can drain
//! a backlog. It gets a [`Credit`] for each value that it removes on the condition of a version. That needs no lock: a
//! version has only one value, and only one transaction can remove it. A job of a group is removed only by the leader's
//! next step, so the leader remembers the ack in case a client deletes its result key before that step.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_metadata::Quotas;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use prost::Message as _;

use crate::MetaView;
use crate::queue::layout::{Area, Layout, parse};
use crate::queue::leased::is_extension;
use crate::queue::operations::queue_of;
use crate::rejection::shown;
use crate::validated::transaction::Transaction;
use crate::validated::{Action, Condition, KeyOperation};

/// How long it takes at most until a healthy cluster has measured a delete, in milliseconds.
const RETRY_AFTER_MS: u32 = 1_000;

/// The length of the longest counter, `i64::MIN`.
const COUNTER_BYTES_MAX: usize = 20;

/// About how many bytes a record of a queue takes besides the texts that the client has chosen.
const RECORD_BYTES: usize = 80;

/// The bytes that a transaction frees under a key if it commits.
#[derive(Debug)]
pub struct Credit {
    key: Bytes,
    bytes: usize,
}

impl Credit {
    /// The credit for one of [`Transaction::removals`], whose version has this value.
    pub fn new(key: &Bytes, value: &Bytes) -> Self {
        let bytes = match queue_of(key, &[Area::Claimed, Area::Sent]) {
            Some(queue) => v1::StoredJob::decode(value.clone()).map_or(0, |job| job_bytes(&queue, &job)),
            None => key.len() + value.len(),
        };
        Self { key: key.clone(), bytes }
    }
}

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
    /// The first exceeded quota under which the transaction may store more than it frees.
    #[inline]
    pub fn exceeded_quota(&self, meta: &MetaView, credits: &[Credit]) -> Option<v1::MetaQuota> {
        let state = meta.state();
        let quotas = &state.as_ref()?.quotas;
        if quotas.is_any_exceeded() { self.first_grown(quotas, credits) } else { None }
    }

    /// The position, key and version of each value that earns a credit. Empty unless a job is acknowledged.
    pub fn removals(&self) -> Vec<(usize, &Bytes, u64)> {
        let acknowledged: BTreeSet<&Bytes> = self.acknowledged_keys().collect_tree();
        if acknowledged.is_empty() {
            return Vec::new();
        }
        let mut removals = Vec::new();
        for (position, KeyOperation { key, condition, action }) in &self.operations {
            // The other keys of a queue earn nothing, because its leader creates them whatever the quota.
            let is_replaced = matches!(action, Action::Put(_) | Action::PutExpiring(..) | Action::Delete)
                && parse(key).is_none()
                && Layout::of_registration(key).is_none();
            if let Some(Condition::Version(version) | Condition::Unchanged(version)) = condition
                && *version != 0
                && (is_replaced || acknowledged.contains(key))
            {
                removals.push((*position, key, *version));
            }
        }
        removals
    }

    #[inline(never)]
    fn first_grown(&self, quotas: &Quotas, credits: &[Credit]) -> Option<v1::MetaQuota> {
        if credits.is_empty() {
            return first_exceeded(quotas, self.quota_operations());
        }
        let mut balances = BTreeMap::<usize, usize>::new();
        for credit in credits {
            for at in quotas.covering(&credit.key) {
                *balances.entry(at).or_default() += credit.bytes;
            }
        }
        for operation in self.quota_operations().filter(|it| it.action.stores_value()) {
            for at in quotas.covering(&operation.key).filter(|at| quotas.all()[*at].is_exceeded()) {
                let balance = balances.entry(at).or_default();
                match stored_bytes(operation).and_then(|bytes| balance.checked_sub(bytes)) {
                    Some(rest) => *balance = rest,
                    None => return Some(quotas.all()[at].clone()),
                }
            }
        }
        None
    }

    /// The operations to which quotas apply. What an ack, a nack or an extension stores is exempt, because a tenant
    /// must be able to drain its queues. A client's own put of such a key is not.
    fn quota_operations(&self) -> impl Iterator<Item = &KeyOperation> + Clone {
        self.operations.iter().enumerate().filter_map(|(index, (_, operation))| {
            let is_result = index > 0
                && self.is_part_of_next(index - 1)
                && parse(&operation.key).is_some_and(|key| matches!(key.area, Area::Result | Area::Edit));
            let is_exempt = is_result || (self.is_part_of_next(index) && is_extension(operation));
            (!is_exempt).then_some(operation)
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

/// The size of a job, which is the same in every state. If a claim's larger record counted, a job that replaces itself
/// could store the difference in each round.
fn job_bytes(queue: &str, job: &v1::StoredJob) -> usize {
    RECORD_BYTES + queue.len() + job.body.len() + job.group.len()
}

/// The bytes that an operation stores; `None` if no credit may pay for it.
fn stored_bytes(KeyOperation { key, action, .. }: &KeyOperation) -> Option<usize> {
    if parse(key).is_none() {
        // The coordinator has replaced each patch with a put of its result.
        return (!action.is_patch())
            .then(|| key.len() + action.value().map_or(COUNTER_BYTES_MAX, Bytes::len));
    }
    // A client's own put of a claim or a timer could earn a credit twice.
    let queue = queue_of(key, &[Area::New, Area::Sent])?;
    let value = action.value()?;
    let job = v1::StoredJob::decode(value.clone()).ok()?;
    // A deduplication id outlasts its job, in hexadecimal.
    let remembered = match job.deduplication_id.len() {
        0 => 0,
        length => RECORD_BYTES + queue.len() + 2 * (job.group.len() + length),
    };
    Some((job_bytes(&queue, &job) + remembered).max(value.len()))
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
    use krita_node_metadata::QuotaCommand;
    use krita_proto::placement::KeyPlacement;
    use krita_proto::v1::operation::Operation as Kind;

    use super::*;
    use crate::queue::operations::translate;
    use crate::validated::ClientRequest;

    /// Each stored value is a job with a body of 1,000 bytes.
    fn is_rejected(operations: Vec<(usize, KeyOperation)>) -> bool {
        let mut quotas = Quotas::default();
        quotas.apply(1, &QuotaCommand::Set { prefix: "a/".into(), limit_bytes: 0 }).unwrap();
        quotas.apply(2, &QuotaCommand::Set { prefix: "a/inner/".into(), limit_bytes: 0 }).unwrap();
        let (ranges, request) = (Vec::new(), ClientRequest::default());
        let transaction = Transaction {
            operations,
            ranges,
            request,
            position: 0,
            lock_owner: None,
            standby_epoch: 0,
            waives_binding: false,
            from_snapshot: false,
            counters: Default::default(),
            once: None,
        };
        let stored = v1::StoredJob { body: vec![0; 1_000].into(), attempts: 1, ..Default::default() };
        let stored = Bytes::from(stored.encode_to_vec());
        let credits: Vec<_> =
            transaction.removals().into_iter().map(|(_, key, _)| Credit::new(key, &stored)).collect();
        transaction.first_grown(&quotas, &credits).is_some()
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

    #[test]
    fn ack_pays_for_as_many_bytes_as_it_frees_under_each_quota() {
        let put = |key: &[u8], bytes: usize, condition| {
            let action = Action::Put(Bytes::from(vec![0_u8; bytes]));
            vec![(1, KeyOperation { key: Bytes::copy_from_slice(key), condition, action })]
        };
        let send = |bytes: usize| {
            let body = Bytes::from(vec![0_u8; bytes]);
            let id = format!("{:032x}", 1);
            job(Kind::Send(v1::OperationSend { queue: "a/q".into(), id, body, ..Default::default() }))
        };
        let timer = Layout::new("a/q", 0).key(Area::Timer, &format!("{:018x}", 2));
        let cases = [
            ("a/q", put(b"a/1", 1_000, None), false),
            ("a/q", put(b"a/1", 2_000, None), true),
            ("a/q", put(b"a/1", 2_000, Some(Condition::Version(5))), false),
            ("a/q", put(b"a/1", 2_000, Some(Condition::Version(0))), true),
            ("a/q", put(b"a/inner/1", 1, None), true),
            ("b/q", put(b"a/1", 1, None), true),
            ("a/q", put(&timer[..], 0, None), true),
            ("a/q", send(1_000), false),
            ("a/q", send(1_001), true),
            ("a/q", [send(1_000), put(b"a/1", 0, None)].concat(), true),
        ];
        for (case, (queue, mut operations, expected)) in cases.into_iter().enumerate() {
            let ack = v1::OperationAck { queue: queue.into(), receipt: format!("3-{:018x}-7", 1) };
            operations.extend(job(Kind::Ack(ack)).into_iter().map(|(_, operation)| (2, operation)));
            assert_eq!(is_rejected(operations), expected, "case {case}");
        }
    }
}
