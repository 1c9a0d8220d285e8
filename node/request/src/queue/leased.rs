//! The operations on a job that is leased under the key of its send.
//!
//! Its receipt has the version of that key, and is valid in one of two ways:
//!
//! - The key still has that version, and the timer of the lease exists. The jobs of a lease share that timer.
//! - The job has a timer of its own, whose value is that version. An extension creates it.
//!
//! An extension or a nack touches the job's key, which ends the first way permanently. Conditions cannot express the
//! choice, so the translation assumes the first way, on [`Condition::Unchanged`] that the job has no timer. After a
//! failed attempt, the coordinator reads the keys and [chooses](LeasedUpdate::resolve). Both forms have the same keys,
//! and so the same ranks.

use bytes::Bytes;
use krita_node_machine::command::Expiry;

use crate::queue::layout::{Area, Layout, LeaseClaim, parse};
use crate::queue::operations::EXISTS;
use crate::validated::transaction::Transaction;
use crate::validated::{Action, Condition, KeyOperation};

/// What a worker does with a leased job.
pub(super) enum Update {
    Ack,
    /// The put of this result.
    Nack(Action),
    Extend {
        visibility_ms: u32,
    },
}

/// Translates an update. Only a request's first job of a lease has `checks_lease`, because no key may occur twice.
pub(super) fn translate(
    layout: &Layout,
    claim: LeaseClaim,
    version: u64,
    update: Update,
    checks_lease: bool,
) -> Vec<KeyOperation> {
    let touch = Action::Touch { ttl_ms: None };
    let (timer, job, result) = match update {
        Update::Ack => (Action::Check, Action::Delete, None),
        Update::Nack(result) => (Action::Check, touch, Some(result)),
        Update::Extend { visibility_ms } => {
            let expiry = Expiry::After { ttl_ms: visibility_ms.into() };
            (Action::PutExpiring(Bytes::copy_from_slice(&version.to_be_bytes()), expiry), touch, None)
        }
    };
    let (item, on) = (claim.to_string(), |key, action, condition| KeyOperation { key, action, condition });
    // The job's timer comes first, so that a failure of the other conditions is final.
    let operations = [
        Some(on(layout.key(Area::Timer, &item), timer, Some(Condition::Unchanged(0)))),
        checks_lease.then(|| on(layout.lease_timer(claim.slot), Action::Check, Some(EXISTS))),
        Some(on(layout.sent_key(claim.name), job, Some(Condition::Version(version)))),
        result.map(|result| on(layout.key(Area::Result, &item), result, None)),
    ];
    operations.into_iter().flatten().collect()
}

/// Whether the operation stores the timer of a leased job. Like any extension, it needs no free space. The condition
/// does not tell, because a prepare and a decision change it.
pub fn is_extension(operation: &KeyOperation) -> bool {
    matches!(&operation.action, Action::PutExpiring(value, _) if value.len() == size_of::<u64>())
        && parse(&operation.key).is_some_and(|key| key.area == Area::Timer)
}

/// An ack, a nack or an extension of a leased job, within a transaction.
pub struct LeasedUpdate {
    /// The position in the request.
    pub position: usize,
    /// The keys that decide whether the receipt is valid: the job's timer, the timer of its lease, and the job.
    pub keys: [Bytes; 3],
    version: u64,
    /// The indexes of the operations on those keys. Another job may have the check of the lease.
    timer: usize,
    lease: usize,
    job: usize,
}

impl Transaction {
    /// The updates of leased jobs. The transaction must be as it was decoded.
    pub fn leased_updates(&self) -> Vec<LeasedUpdate> {
        let mut updates: Vec<LeasedUpdate> = Vec::new();
        let slot_of = |claim: &str| LeaseClaim::parse(claim).map(|it| it.slot);
        for (timer, (position, operation)) in self.operations.iter().enumerate() {
            let Some(key) =
                parse(&operation.key).filter(|_| operation.condition == Some(Condition::Unchanged(0)))
            else {
                continue;
            };
            let checks_lease = self.operations[timer + 1].1.condition == Some(EXISTS);
            let job = timer + 1 + usize::from(checks_lease);
            let KeyOperation { key: job_key, condition: Some(Condition::Version(version)), .. } =
                &self.operations[job].1
            else {
                unreachable!("only the translation above has this condition");
            };
            let shares_lease = |earlier: &&LeasedUpdate| {
                parse(&earlier.keys[1])
                    .is_some_and(|it| it.prefix == key.prefix && slot_of(it.item) == slot_of(key.item))
            };
            let lease = match checks_lease {
                true => timer + 1,
                false => {
                    updates.iter().rev().find(shares_lease).expect("an earlier job checks the lease").lease
                }
            };
            let keys = [&operation.key, &self.operations[lease].1.key, job_key].map(Bytes::clone);
            updates.push(LeasedUpdate { position: *position, keys, version: *version, timer, lease, job });
        }
        updates
    }
}

impl LeasedUpdate {
    /// Makes the operations depend on what an atomic read of [`Self::keys`] has found: their versions, 0 if they are
    /// absent, and the value of the first. Returns false if the receipt is no longer valid. Resolve the updates in
    /// order.
    pub fn resolve(
        &self,
        operations: &mut [(usize, KeyOperation)],
        [timer, lease, job]: [u64; 3],
        timer_value: &[u8],
    ) -> bool {
        let unchanged = |version| Some(Condition::Unchanged(version));
        operations[self.job].1.condition = unchanged(job);
        operations[self.timer].1.condition = unchanged(timer);
        if timer == 0 {
            operations[self.lease].1.condition = unchanged(lease);
            return lease != 0 && job == self.version;
        }
        if self.lease == self.timer + 1 {
            operations[self.lease].1.condition = None;
        }
        let action = &mut operations[self.timer].1.action;
        if *action == Action::Check {
            *action = Action::Delete;
        }
        job != 0 && timer_value == self.version.to_be_bytes()
    }
}
