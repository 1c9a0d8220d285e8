//! Checks the puts of a transaction against the unique indexes, on its coordinator.
//!
//! A transaction claims its new values after the participants have prepared, so their locks make every challenge wait
//! for the decision. The coordinator's own keys are not locked: as for a plain write, a challenge fences them, which
//! voids the decision's clearance. That saves a log entry, and lets the transaction's adds stay in escrow. The
//! coordinator prepares too after several such losses, or to confirm a violation.
//!
//! It does not challenge the keys that it overwrites or deletes, which lets two keys swap values. Applying it fences
//! those keys instead. If two transactions challenge each other, one aborts after a short wait and retries.
//!
//! Each shard checks the indexes that are unique per hash tag for its own keys, usually within its one entry.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_json::Uniqueness;
use krita_node_failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::unique::Clearance;
use krita_node_machine::indexes::Definition;
use krita_node_machine::unique::{Demands, Enforced, UniqueValue};
use krita_node_request::rejection::too_many_values;
use krita_node_request::validated::{Action, Condition, KeyOperation, KeyOperationExt as _};
use krita_proto::error::ErrorCode;
use krita_proto::routing::TRANSACTION_BYTES_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::Instant;

use crate::transaction::claimant::{Claiming, Verdict, claim};
use crate::transaction::gets::get_all;
use crate::transaction::host::{LocalShards, UniqueChecks, timeout_ms};
use crate::transaction::prepare::{AttemptError, Request, ShardOperations, position_of};
use crate::transaction::wire::STEP_TIMEOUT;

/// With more keys than this, the coordinator locks them. A commit fences its keys, and a shard remembers few fences,
/// so large transactions would void each other's clearances.
const UNLOCKED_KEYS_MAX: usize = 16;

/// The unique values of one attempt.
#[derive(Default)]
pub(super) struct UniqueValues {
    /// `None` if the transaction puts no key that a unique index of the coordinator's shard covers.
    pub(super) clearance: Option<Clearance>,
    /// Whether it puts a key under an index that is unique per hash tag.
    is_per_tag: bool,
    /// Whether it is too large to prepare, which only a transaction on one shard may be.
    is_oversized: bool,
    /// The values of the indexes that span shards.
    demands: Demands,
}

/// Whether the shard must check these operations against an index that is unique per hash tag.
pub(super) fn has_values_per_tag<'a>(
    machine: &Machine,
    mut operations: impl Iterator<Item = &'a KeyOperation>,
) -> bool {
    machine.unique().is_active() && {
        let indexes = machine.enforced().only(Uniqueness::PerTag);
        operations.any(|it| it.action.value().is_some() && indexes.cover(&it.key))
    }
}

/// Waits for the proposed finishes that will fence the keys of these puts, and would void a clearance that begins now.
pub(super) async fn await_fences<'a>(
    host: &impl LocalShards,
    shard: ShardNumber,
    operations: impl Iterator<Item = &'a KeyOperation>,
    deadline: Instant,
) -> Result<(), Failure> {
    let will_be_fenced = host.with_shard(shard, |shard| {
        let machine = shard.machine();
        machine.unique().is_active()
            && operations.filter(|it| it.action.value().is_some()).any(|put| {
                let writer = machine.transactions().locks().writer(&put.key);
                writer.is_some_and(|id| shard.is_finishing(&id)) && machine.enforced().cover(&put.key)
            })
    })?;
    if will_be_fenced { Box::pin(host.await_proposals(shard, deadline)).await } else { Ok(()) }
}

/// Claims values, and returns the version to commit above. `position` finds a demand's operation in the request.
async fn claim_for(
    host: &impl UniqueChecks,
    request: &Request,
    demands: &Demands,
    position: impl Fn(usize) -> usize,
) -> Result<u64, AttemptError> {
    match claim(host, demands, request.deadline).await.map_err(setback)? {
        Verdict::Free { above, .. } => Ok(above),
        Verdict::Taken(conflicts) => {
            let demand = &conflicts[0].demand;
            Err(AttemptError::Violation { position: position(demand.operation), index: demand.value.index })
        }
    }
}

fn setback(failure: Failure) -> AttemptError {
    match matches!(
        failure.code,
        ErrorCode::ResourceExhausted | ErrorCode::InvalidArgument | ErrorCode::NotLeader
    ) {
        true => AttemptError::Fatal(failure),
        false => AttemptError::Retry(failure),
    }
}

impl UniqueValues {
    /// Finds the values that need claims. A participant that enforces a newer index rejects the attempt.
    pub(super) async fn of(
        host: &impl UniqueChecks,
        request: &Request,
        ring: &ShardRing,
    ) -> Result<Self, Failure> {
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
    pub(super) fn needs_locks(&self, request: &Request, own: &ShardOperations) -> bool {
        (self.needs_claims() || self.is_per_tag)
            && !self.is_oversized
            && (!request.may_race() || request.has_met_violation.get() || own.len() > UNLOCKED_KEYS_MAX)
    }

    /// The shards that store the claims.
    pub(super) fn shards(&self, ring: &ShardRing) -> impl Iterator<Item = ShardNumber> + Clone {
        self.demands.wanted().iter().map(|demand| ring.shard_at(demand.value.position))
    }

    /// Claims the values, and returns the version to commit above. The participants must have prepared.
    pub(super) async fn claim(
        &self,
        host: &impl UniqueChecks,
        request: &Request,
    ) -> Result<u64, AttemptError> {
        claim_for(host, request, &self.demands, |position| position).await
    }

    /// Like [`Self::claim`], if the coordinator has not locked its `own` keys. Also returns the decision's clearance.
    pub(super) async fn claim_unlocked(
        &self,
        host: &impl UniqueChecks,
        request: &Request,
        own: &ShardOperations,
        mut clearance: Clearance,
    ) -> Result<(Clearance, u64), AttemptError> {
        let operations = || own.iter().map(|(_, operation)| operation);
        if self.is_per_tag || self.needs_claims() {
            await_fences(host, request.shard, operations(), request.deadline).await.map_err(setback)?;
        }
        // The version precedes the claims, so any challenge of them fences the coordinator's keys after it.
        let (since, is_per_tag) = host.with_shard(request.shard, |shard| {
            (shard.machine().version(), has_values_per_tag(shard.machine(), operations()))
        })?;
        if is_per_tag || self.needs_claims() {
            clearance.since = since;
        }
        let mut above = 0;
        if is_per_tag {
            let claiming =
                if request.lost_races.get() == 0 { Claiming::InEntry } else { Claiming::Separately };
            let operations: Vec<KeyOperation> = operations().cloned().collect();
            let (local, left) =
                host.check_per_tag(request.shard, &operations, claiming).await.map_err(setback)?;
            clearance.claimed = local.claimed;
            above = claim_for(host, request, &left, |index| position_of(own, index)).await?;
        }
        Ok((clearance, above.max(self.claim(host, request).await?)))
    }

    async fn under(
        host: &impl UniqueChecks,
        request: &Request,
        ring: &ShardRing,
        enforced: &Enforced,
    ) -> Result<Self, Failure> {
        let operations = &request.transaction.operations;
        let mut values = Self::default();
        let global = &enforced.only(Uniqueness::Global);
        for (position, operation) in operations {
            let json = operation.action.value().map(|value| &value[..]);
            if json.is_some() && enforced.cover(&operation.key) {
                values.clearance = Some(Clearance::of_transaction(enforced.last_id()));
                values.is_per_tag |= enforced.covering(&operation.key).any(Definition::is_per_tag);
                // The key's shard would not know the operation's position in the request.
                let wide = enforced
                    .covering(&operation.key)
                    .filter(|it| it.is_per_tag() && it.fields.has_elements());
                UniqueValue::all(wide, &operation.key, json.unwrap_or_default())
                    .map_err(|_| too_many_values(*position))?;
            }
            if json.is_some() || operation.action == Action::Delete {
                let added = values.demands.add(global, *position, &operation.key, json);
                added.map_err(|_| too_many_values(*position))?;
            }
        }
        values.keep_unchanged(host, request, ring, global).await;
        let bytes: usize = operations.iter().map(|(_, operation)| operation.entry_bytes()).sum();
        values.is_oversized = bytes > TRANSACTION_BYTES_MAX;
        if values.is_oversized && request.has_met_violation.get() {
            return Err(Failure::invalid(format!(
                "a transaction with conditions or adds that sets a taken value of a unique index must have at most \
                 {TRANSACTION_BYTES_MAX} bytes of keys and values, not {bytes}"
            )));
        }
        Ok(values)
    }

    /// Reads the keys whose puts expect a version. A value that this version has needs no claim: if the put is applied,
    /// the key has had the value without interruption. If the read fails, all values are claimed.
    async fn keep_unchanged(
        &mut self,
        host: &impl UniqueChecks,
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
                held.insert(
                    key,
                    UniqueValue::all(enforced.covering(key), key, &stored.value).unwrap_or_default(),
                );
            }
        }
        self.demands
            .keep(|demand| held.get(&demand.key).is_some_and(|values| values.contains(&demand.value)));
    }
}
