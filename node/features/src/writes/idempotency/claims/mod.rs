//! Claims idempotency keys without a log entry for each, on the leader: a single-key write carries its own claim if its
//! shard stores that claim, and the claims of other writes share an entry.
//!
//! Both are only optimizations for a new key that meets no obstacle. Any other key is claimed alone, by
//! [`IdempotencyRecords::claim`], so errors have one implementation.

use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::receipt::{CLAIMS_MAX, Receipt, ReceiptStep};
use krita_node_machine::command::step::Step;
use krita_node_metadata::Setting;
use krita_node_request::metrics::idempotency::Claim;
use krita_node_request::rejection::refusal_of;
use krita_node_request::validated::ClientRequest;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::receipts::record_in_memory;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Instant;

use super::{IdempotencyRecords, closed, not_recorded};
use crate::transaction::RequestSender;

#[cfg(test)]
mod tests;

impl IdempotencyRecords {
    /// Whether an entry that is proposed now may claim this key: the shard stores the claim, has none yet, and has
    /// capacity for it.
    pub(crate) async fn may_claim_with_write(&self, shard: ShardNumber, receipt: &Receipt) -> bool {
        self.replicas.inspect(shard, |replica| stores_claim(replica, receipt)) == Some(true)
            && matches!(self.outcome(shard, receipt, receipt.claim_position()).await, Ok(None))
            && self.replicas.inspect(shard, |replica| self.has_capacity(replica, receipt)) == Some(true)
    }

    /// Claims a key on the shard that stores its claim, which any node may lead.
    pub(crate) async fn claim_anywhere(
        &self,
        host: &impl RequestSender,
        receipt: Receipt,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.sender.claim(host, receipt, deadline).await
    }

    /// Serves a batch without operations, which claims the keys of its receipts.
    pub(crate) async fn serve_claims(
        &self,
        shard: ShardNumber,
        receipts: &[Receipt],
        deadline: Instant,
    ) -> Result<v1::BatchReply, Failure> {
        if let [only] = receipts {
            return self.claim(shard, *only, deadline).await.map(|()| v1::BatchReply::default());
        }
        let stored = self.commit_claims(shard, receipts, deadline).await?;
        let result =
            |receipt| v1::OperationResult { existed: stored.contains(receipt), ..Default::default() };
        Ok(v1::BatchReply { results: receipts.iter().map(result).collect(), ..Default::default() })
    }

    /// Claims the new keys with one entry, and returns their receipts. The state machine looks the keys up; this
    /// function only omits those with a record in memory, so that used keys alone cause no entry.
    async fn commit_claims(
        &self,
        shard: ShardNumber,
        receipts: &[Receipt],
        deadline: Instant,
    ) -> Result<Vec<Receipt>, Failure> {
        let admitted = self.replicas.inspect(shard, |replica| {
            let is_admitted = |receipt: &Receipt| {
                let record = record_in_memory(replica.store(), replica.engine_shard(), receipt.claim_key());
                record.flatten().is_none()
                    && stores_claim(replica, receipt)
                    && self.admit_claim(replica, receipt.token).is_ok()
            };
            receipts.iter().copied().filter(is_admitted).collect::<Vec<_>>()
        });
        let mut receipts = admitted.ok_or_else(closed)?;
        receipts.sort_unstable_by_key(Receipt::claim_key);
        receipts.dedup_by_key(|receipt| receipt.claim_key());
        if receipts.is_empty() {
            return Ok(receipts);
        }
        let records_max = self.meta.setting(Setting::IdempotencyRecordsMax);
        let step = Step::Receipt(ReceiptStep::Claims { records_max, receipts: receipts.clone() });
        let outcome =
            self.commit(shard, ClientRequest::default(), step, deadline).await.map_err(not_recorded)?;
        let Outcome::Parts(outcomes) = &outcome else { return Err(refusal_of(&outcome, 0)) };
        let mut outcomes = outcomes.iter();
        receipts.retain(|_| outcomes.next() == Some(&Outcome::Finished));
        receipts.iter().for_each(|_| self.metrics.idempotency.count_claim(Claim::New));
        Ok(receipts)
    }

    /// Whether the token may claim a key even after all pending entries. The state machine checks no limit for a
    /// write's own claim.
    fn has_capacity(&self, replica: &Replica, receipt: &Receipt) -> bool {
        let Some(machine) = replica.led_machine() else { return false };
        let pending_entries = replica.raft().last_index().0.saturating_sub(replica.applied().0);
        let records = machine.ledger().records_of(receipt.token) + pending_entries * CLAIMS_MAX as u64;
        records < self.meta.setting(Setting::IdempotencyRecordsMax)
            && self.admit_claim(replica, receipt.token).is_ok()
    }
}

/// Whether the shard owns the position of a key's claim. The state machine of a plain shard would accept any position,
/// so this check is not only an optimization.
fn stores_claim(replica: &Replica, receipt: &Receipt) -> bool {
    replica.source().owned.current().owns(HashRange::at(receipt.claim_position()))
}
