//! Checks the puts of a transaction against the unique indexes, on its coordinator.
//!
//! A transaction claims its new values after the participants have prepared, so their locks make every challenge wait
//! for the decision. The coordinator's own keys are not locked: as for a plain write, a challenge fences them, which
//! voids the decision's clearance. That saves a log entry, and lets the transaction's adds stay in escrow. The
//! coordinator prepares too after several such losses, or to confirm a violation.
//!
//! It does not challenge the keys that it overwrites or deletes, which lets two keys swap values. Applying it fences
//! those keys instead. If two transactions challenge each other, one aborts after a short wait and retries.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_node_api::rejection::too_many_values;
use krita_node_api::request::{Action, Condition, KeyOperationExt as _};
use krita_node_base::failure::Failure;
use krita_node_machine::command::unique::Clearance;
use krita_node_machine::unique::{Demands, Enforced, UniqueValue};
use krita_proto::error::ErrorCode;
use krita_proto::routing::TRANSACTION_BYTES_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;

use crate::transaction::claimant::{Verdict, claim};
use crate::transaction::gets::get_all;
use crate::transaction::host::{Host, HostExt as _, timeout_ms};
use crate::transaction::prepare::{AttemptError, Part, Request};
use crate::transaction::wire::STEP_TIMEOUT;

/// With more keys than this, the coordinator locks them. A commit fences its keys, and a shard remembers few fences,
/// so large transactions would void each other's clearances.
const UNLOCKED_KEYS_MAX: usize = 16;

/// The unique values of one attempt.
#[derive(Default)]
pub(super) struct UniqueValues {
    /// `None` if the transaction puts no key that a unique index of the coordinator's shard covers.
    pub(super) clearance: Option<Clearance>,
    demands: Demands,
}

impl UniqueValues {
    /// Finds the values that need claims. A participant that enforces a newer index rejects the attempt.
    pub(super) async fn of(host: &impl Host, request: &Request, ring: &ShardRing) -> Result<Self, Failure> {
        let enforced = host.with_shard(request.shard, |shard| {
            shard.machine().unique().is_active().then(|| shard.machine().enforced())
        })?;
        match enforced {
            // Boxed, so that other transactions do not pay for the size of its future.
            Some(enforced) => Box::pin(Self::under(host, request, ring, &enforced)).await,
            None => Ok(Self::default()),
        }
    }

    pub(super) fn needs_claims(&self) -> bool {
        !self.demands.wanted().is_empty()
    }

    /// Whether the coordinator must lock its `own` keys before the claims.
    pub(super) fn needs_locks(&self, request: &Request, own: &Part) -> bool {
        self.needs_claims() && (!request.may_race() || own.len() > UNLOCKED_KEYS_MAX)
    }

    /// The shards that store the claims.
    pub(super) fn shards(&self, ring: &ShardRing) -> impl Iterator<Item = ShardNumber> + Clone {
        self.demands.wanted().iter().map(|demand| ring.shard_at(demand.value.position))
    }

    /// Claims the values, and returns the version to commit above. The participants must have prepared.
    pub(super) async fn claim(&self, host: &impl Host, request: &Request) -> Result<u64, AttemptError> {
        match claim(host, &self.demands, request.deadline).await {
            Ok(Verdict::Free { above, .. }) => Ok(above),
            Ok(Verdict::Taken(conflicts)) => {
                let demand = &conflicts[0].demand;
                Err(AttemptError::Violation { position: demand.operation, index: demand.value.index })
            }
            Err(failure) if failure.code == ErrorCode::ResourceExhausted => Err(AttemptError::Fatal(failure)),
            Err(failure) => Err(AttemptError::Retry(failure)),
        }
    }

    async fn under(
        host: &impl Host,
        request: &Request,
        ring: &ShardRing,
        enforced: &Enforced,
    ) -> Result<Self, Failure> {
        let operations = &request.transaction.operations;
        let mut values = Self::default();
        for (position, operation) in operations {
            let json = operation.action.value().map(|value| &value[..]);
            if json.is_some() && enforced.cover(&operation.key) {
                values.clearance = Some(Clearance::of_transaction(enforced.last_id()));
            }
            if json.is_some() || operation.action == Action::Delete {
                let added = values.demands.add(enforced, *position, &operation.key, json);
                added.map_err(|_| too_many_values(*position))?;
            }
        }
        values.keep_unchanged(host, request, ring, enforced).await;
        let bytes: usize = operations.iter().map(|(_, operation)| operation.entry_bytes()).sum();
        if values.needs_claims() && bytes > TRANSACTION_BYTES_MAX {
            return Err(Failure::invalid(format!(
                "a transaction that sets a value of a unique index must have at most {TRANSACTION_BYTES_MAX} bytes of \
                 keys and values, not {bytes}"
            )));
        }
        Ok(values)
    }

    /// Reads the keys whose puts expect a version. A value that this version has needs no claim: if the put is applied,
    /// the key has had the value without interruption. If the read fails, all values are claimed.
    async fn keep_unchanged(
        &mut self,
        host: &impl Host,
        request: &Request,
        ring: &ShardRing,
        enforced: &Enforced,
    ) {
        let mut expected: BTreeMap<&Bytes, u64> = BTreeMap::new();
        for (_, operation) in &request.transaction.operations {
            if let Some(Condition::Version(version) | Condition::Unchanged(version)) = operation.condition
                && version != 0
                && operation.action.value().is_some()
                && enforced.cover(&operation.key)
            {
                expected.insert(&operation.key, version);
            }
        }
        if expected.is_empty() || !self.needs_claims() {
            return;
        }
        let keys: Vec<&Bytes> = expected.keys().copied().collect();
        let timeout_ms = timeout_ms(STEP_TIMEOUT.min(request.deadline.since(host.now())));
        let template = v1::Batch { timeout_ms, ..v1::Batch::default() };
        let reply = get_all(ring, &keys, template, |batch| async move { host.get(&batch).await }).await;
        let mut held = BTreeMap::new();
        for ((key, version), stored) in expected.into_iter().zip(reply.unwrap_or_default().results) {
            if stored.version == version {
                held.insert(key, UniqueValue::all(enforced.covering(key), &stored.value).unwrap_or_default());
            }
        }
        self.demands
            .keep(|demand| held.get(&demand.key).is_some_and(|values| values.contains(&demand.value)));
    }
}
