//! Claims idempotency keys without a log entry for each, on the leader: a single-key write carries its own claim if its
//! shard stores that claim, and the claims of other writes share an entry.
//!
//! Both are only optimizations for a new key that meets no obstacle. Any other key is claimed alone, by
//! [`IdempotencyRecords::claim`], so errors have one implementation.

use krita_node_api::metrics::idempotency::Claim;
use krita_node_api::rejection::refusal_of;
use krita_node_api::request::{ClientRequest, KeyOperationExt as _, Write};
use krita_node_api::responder::Responder;
use krita_node_base::events;
use krita_node_base::failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::receipt::{CLAIMS_MAX, Receipt, ReceiptStep};
use krita_node_machine::command::step::Step;
use krita_node_meta::Setting;
use krita_node_replica::replica::Replica;
use krita_proto::feature::Feature;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use super::{ClaimRouter, IdempotencyRecords, closed, not_recorded};
use crate::writes::batch_parts::Writes;

#[cfg(test)]
mod tests;

impl<R: Runtime> IdempotencyRecords<R> {
    /// Executes a write whose key is unclaimed, and responds.
    pub(crate) async fn claim_and_write(
        &self,
        core: &(impl Writes + ClaimRouter),
        shard: ShardNumber,
        write: Write,
        deadline: Instant,
        responder: Responder,
    ) {
        let receipt = *write.receipt.as_deref().expect("the router has checked");
        match self.look_up_at(shard, &receipt, write.anchor(self.replicas.placement(shard)), deadline).await {
            Err(failure) => return responder.fail(&failure),
            Ok(Some(outcome)) => return self.repeat(shard, &write, responder, &outcome),
            Ok(None) => {}
        }
        // Nothing is awaited between the last two checks and the proposal.
        if self.may_carry_claim(&write)
            && self.is_new_here(shard, &receipt).await
            && self.replicas.inspect(shard, |replica| self.has_capacity(replica, &receipt)) == Some(true)
            && core.is_unobstructed(shard, &write)
        {
            tracing::trace!(name: events::CLAIMED_WITH_WRITE, "proposing a write with its claim");
            self.metrics.idempotency.count_claim(Claim::New);
            self.leader.with_stamp(shard, |replica, stamp| {
                replica.proposer().propose_with_claim(stamp, write, deadline, responder);
            });
            return;
        }
        match self.sender.claim(core, receipt, deadline).await {
            Ok(()) => core.execute_alone(shard, write, deadline, responder),
            Err(failure) => responder.fail(&failure),
        }
    }

    /// Serves a request that `krita_node_api::request::receipt::encode_claims` has encoded.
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

    /// Claims the new keys with one entry, and returns their receipts. The state machine looks the keys up.
    async fn commit_claims(
        &self,
        shard: ShardNumber,
        receipts: &[Receipt],
        deadline: Instant,
    ) -> Result<Vec<Receipt>, Failure> {
        let admitted = self.replicas.inspect(shard, |replica| {
            let is_admitted = |receipt: &Receipt| {
                stores_claim(replica, receipt) && self.check_disk_space(replica, receipt.token).is_ok()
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

    /// Responds with a write's recorded outcome. The record shows which request has the key, so no claim is needed.
    fn repeat(&self, shard: ShardNumber, write: &Write, responder: Responder, outcome: &Outcome) {
        let is_reused = *outcome == Outcome::KeyReused;
        self.metrics.idempotency.count_claim(if is_reused { Claim::Reused } else { Claim::Repeated });
        self.replicas
            .with_replica(shard, |replica| replica.replier().reply_remembered(write, responder, outcome));
    }

    /// Whether a write's entry may have its claim. A write that first reads its key can fail without a log entry, and
    /// its key must then be claimed all the same.
    fn may_carry_claim(&self, write: &Write) -> bool {
        self.meta.feature() >= Feature::LeaderClaims.version()
            && matches!(&write.operations[..], [only] if !only.needs_resolving())
    }

    /// Whether the shard stores the key's claim, and has none yet.
    async fn is_new_here(&self, shard: ShardNumber, receipt: &Receipt) -> bool {
        self.replicas.inspect(shard, |replica| stores_claim(replica, receipt)) == Some(true)
            && matches!(self.outcome(shard, receipt, receipt.claim_position()).await, Ok(None))
    }

    /// Whether the token may claim a key even after all pending entries. The state machine checks no limit for a
    /// write's own claim.
    fn has_capacity(&self, replica: &Replica<R>, receipt: &Receipt) -> bool {
        let Some(machine) = replica.led_machine() else { return false };
        let pending_entries = replica.raft().last_index().0.saturating_sub(replica.applied().0);
        let records = machine.ledger().records_of(receipt.token) + pending_entries * CLAIMS_MAX as u64;
        records < self.meta.setting(Setting::IdempotencyRecordsMax)
            && self.check_disk_space(replica, receipt.token).is_ok()
    }
}

/// Whether the shard owns the position of a key's claim. The state machine of a plain shard would accept any position,
/// so this check is not only an optimization.
fn stores_claim<R: Runtime>(replica: &Replica<R>, receipt: &Receipt) -> bool {
    replica.source().owned.current().owns(HashRange::at(receipt.claim_position()))
}
