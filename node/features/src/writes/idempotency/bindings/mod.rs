//! Binds idempotency keys without a log entry for each, on the leader: a single-key write carries its own binding if
//! its shard stores that binding, and the bindings of other writes share an entry.
//!
//! Both are only optimizations for a new key that meets no obstacle. Any other key is bound alone, by
//! [`IdempotencyRecords::bind`], so errors have one implementation.

use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::fingerprint::{BINDINGS_MAX, Fingerprint, IdempotencyStep};
use krita_node_machine::command::step::Step;
use krita_node_metadata::Setting;
use krita_node_request::metrics::idempotency::Binding;
use krita_node_request::rejection::refusal_of;
use krita_node_request::validated::ClientRequest;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::idempotency_records::record_in_memory;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Instant;

use super::{IdempotencyRecords, closed, not_recorded};
use crate::transaction::RequestSender;

#[cfg(test)]
mod tests;

impl IdempotencyRecords {
    /// Whether an entry that is proposed now may bind this key: the shard stores the binding, has none yet, and has
    /// capacity for it.
    pub(crate) async fn may_bind_with_write(&self, shard: ShardNumber, fingerprint: &Fingerprint) -> bool {
        self.replicas.inspect(shard, |replica| stores_binding(replica, fingerprint)) == Some(true)
            && matches!(self.outcome(shard, fingerprint, fingerprint.binding_position()).await, Ok(None))
            && self.replicas.inspect(shard, |replica| self.has_capacity(replica, fingerprint)) == Some(true)
    }

    /// Binds a key on the shard that stores its binding, which any node may lead.
    pub(crate) async fn bind_anywhere(
        &self,
        host: &impl RequestSender,
        fingerprint: Fingerprint,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.sender.bind(host, fingerprint, deadline).await
    }

    /// Serves a batch without operations, which binds the keys of its fingerprints.
    pub(crate) async fn serve_bindings(
        &self,
        shard: ShardNumber,
        fingerprints: &[Fingerprint],
        deadline: Instant,
    ) -> Result<v1::BatchReply, Failure> {
        if let [only] = fingerprints {
            return self.bind(shard, *only, deadline).await.map(|()| v1::BatchReply::default());
        }
        let stored = self.commit_bindings(shard, fingerprints, deadline).await?;
        let result =
            |fingerprint| v1::OperationResult { existed: stored.contains(fingerprint), ..Default::default() };
        Ok(v1::BatchReply { results: fingerprints.iter().map(result).collect(), ..Default::default() })
    }

    /// Binds the new keys with one entry, and returns their fingerprints. The state machine looks the keys up; this
    /// function only omits those with a record in memory, so that used keys alone cause no entry.
    async fn commit_bindings(
        &self,
        shard: ShardNumber,
        fingerprints: &[Fingerprint],
        deadline: Instant,
    ) -> Result<Vec<Fingerprint>, Failure> {
        let admitted = self.replicas.inspect(shard, |replica| {
            let is_admitted = |fingerprint: &Fingerprint| {
                let record =
                    record_in_memory(replica.store(), replica.engine_shard(), fingerprint.binding_key());
                record.flatten().is_none()
                    && stores_binding(replica, fingerprint)
                    && self.admit_binding(replica, fingerprint.token).is_ok()
            };
            fingerprints.iter().copied().filter(is_admitted).collect::<Vec<_>>()
        });
        let mut fingerprints = admitted.ok_or_else(closed)?;
        fingerprints.sort_unstable_by_key(Fingerprint::binding_key);
        fingerprints.dedup_by_key(|fingerprint| fingerprint.binding_key());
        if fingerprints.is_empty() {
            return Ok(fingerprints);
        }
        let records_max = self.meta.setting(Setting::IdempotencyRecordsMax);
        let step =
            Step::Fingerprint(IdempotencyStep::Bindings { records_max, fingerprints: fingerprints.clone() });
        let outcome =
            self.commit(shard, ClientRequest::default(), step, deadline).await.map_err(not_recorded)?;
        let Outcome::Parts(outcomes) = &outcome else { return Err(refusal_of(&outcome, 0)) };
        let mut outcomes = outcomes.iter();
        fingerprints.retain(|_| outcomes.next() == Some(&Outcome::Finished));
        fingerprints.iter().for_each(|_| self.metrics.idempotency.count_binding(Binding::New));
        Ok(fingerprints)
    }

    /// Whether the token may bind a key even after all pending entries. The state machine checks no limit for a
    /// write's own binding.
    fn has_capacity(&self, replica: &Replica, fingerprint: &Fingerprint) -> bool {
        let Some(machine) = replica.led_machine() else { return false };
        let pending_entries = replica.raft().last_index().0.saturating_sub(replica.applied().0);
        let records = machine.ledger().records_of(fingerprint.token) + pending_entries * BINDINGS_MAX as u64;
        records < self.meta.setting(Setting::IdempotencyRecordsMax)
            && self.admit_binding(replica, fingerprint.token).is_ok()
    }
}

/// Whether the shard owns the position of a key's binding. The state machine of a plain shard would accept any
/// position, so this check is not only an optimization.
fn stores_binding(replica: &Replica, fingerprint: &Fingerprint) -> bool {
    replica.source().owned.current().owns(HashRange::at(fingerprint.binding_position()))
}
