//! Transactions that have scanned: what they saw must be all that the ranges hold when they are decided, or they end
//! with a condition that failed. `machine::transactions` says how ranges are kept meanwhile.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::{Instant, Runtime, timeout};

use crate::base::failure::Failure;
use crate::core::Core;
use crate::core::turns::Turn;
use crate::machine::Outcome;
use crate::machine::command::step::{Decision, KeyRange, SHARDS_MAX, Step, TransactionId};
use crate::replica::blocked::Blocked;
use crate::replica::command_operation;
use crate::replica::reads::{AsOf, content_of};
use crate::replica::request::{Action, KeyOperation};
use crate::replica::transaction::{ScannedRange, Transaction};
use crate::requests::steps::reply;
use crate::requests::transactions::{Attempt, Part, Prepared, too_many_shards};

/// How long one shard waits for other transactions to end.
const WAIT_MAX: Duration = Duration::from_millis(500);

impl<R: Runtime> Core<R> {
    /// Waits for its turn among those that this core carries through. An error: it has ended by that.
    pub(super) async fn take_turn(
        self: &Rc<Self>,
        shard: u32,
        transaction: &Transaction,
        deadline: Instant,
    ) -> Result<Turn, Attempt> {
        let ranges = transaction.ranges.iter().map(|(_, scanned)| scanned.range.clone()).collect();
        let changes = transaction.operations.iter().filter(|(_, operation)| is_change(operation));
        let changes = changes.map(|(_, operation)| operation.key.clone()).collect();
        let left = deadline.since(self.runtime.now());
        match timeout(&self.runtime, left, self.driving.turns.take(ranges, changes)).await {
            Ok((turn, false)) => Ok(turn),
            Ok((_, true)) => {
                let place = transaction.ranges.first().map_or(0, |(place, _)| *place);
                let request = transaction.request;
                // If this is a copy of what was applied before, it is told that.
                Err(self.refused(shard, request, &Part::new(), (place, 0), deadline).await)
            }
            Err(_) => {
                let message = "timed out waiting for conflicting transactions; nothing was applied";
                Err(Attempt::Failed(Failure::overloaded(message)))
            }
        }
    }

    /// Carries a transaction through whose ranges concern all shards. The one that decides prepares its part like the
    /// others, and frees it with its decision.
    pub(super) async fn attempt_with_ranges(
        self: &Rc<Self>,
        id: TransactionId,
        transaction: &Transaction,
        mut parts: BTreeMap<u32, Part>,
        shard_count: u32,
        deadline: Instant,
    ) -> Attempt {
        let (shard, request) = (id.home, transaction.request);
        for shard in 1..=shard_count {
            parts.entry(shard).or_default();
        }
        let changes_any = |part: &Part| part.iter().any(|(_, operation)| is_change(operation));
        // Shards that have nothing to apply need not know the decision.
        let changed = parts.iter().filter(|(other, part)| **other != shard && changes_any(part));
        let changed: Vec<u32> = changed.map(|(shard, _)| *shard).collect();
        if changed.len() > SHARDS_MAX {
            return Attempt::Failed(too_many_shards());
        }
        let prepared = self.prepare_others(id, &parts, &transaction.ranges).await;
        let home = parts.remove(&shard).unwrap_or_default();
        let others = || parts.keys().copied();
        let all = || others().chain([shard]).collect();
        let above = match prepared {
            Prepared::All { above } => above,
            Prepared::Refused { place, current_version } => {
                self.tell_others(id, all(), Decision::Abort);
                return self.refused(shard, request, &home, (place, current_version), deadline).await;
            }
            Prepared::Not(attempt) => {
                self.tell_others(id, all(), Decision::Abort);
                return attempt;
            }
        };
        // Its conditions hold, since its keys are kept.
        let operations = home
            .iter()
            .filter(|(_, operation)| is_change(operation))
            .map(|(_, operation)| command_operation(KeyOperation { condition: None, ..operation.clone() }));
        let step = Step::Decide { transaction: id, others: changed, above };
        match self.propose_step(shard, request, operations.flatten().collect(), step, deadline).await {
            Ok(outcome) => {
                // If not, an earlier copy of the request was applied, or none, and this shard has yet to free its part.
                let decision = self.commit_of(shard, &id).unwrap_or(Decision::Abort);
                match self.keeps_ranges(shard, &id) {
                    true => self.tell_others(id, all(), Decision::Abort),
                    false => self.tell_others(id, others().collect(), decision),
                }
                self.ended(shard, &home, &outcome)
            }
            // Whoever leads the shard next may still decide: the others will ask.
            Err(failure) if failure.code == ErrorCode::UnknownOutcome => Attempt::Failed(failure),
            Err(failure) => {
                self.tell_others(id, all(), Decision::Abort);
                Attempt::Failed(failure)
            }
        }
    }

    fn keeps_ranges(&self, shard: u32, id: &TransactionId) -> bool {
        self.look_at_transactions(shard, |known| known.keeps_ranges(id)) == Some(true)
    }

    /// Keeps this shard's part of the ranges, and tells what is there.
    pub(super) async fn prepare_ranges(
        self: &Rc<Self>,
        shard: u32,
        transaction: TransactionId,
        operations: Vec<KeyOperation>,
        scanned: &[ScannedRange],
        deadline: Instant,
    ) -> Result<v1::TransactionStepReply, Failure> {
        let ranges: Vec<KeyRange> = scanned.iter().map(|scanned| scanned.range.clone()).collect();
        let step = Step::PrepareRanges { transaction, ranges };
        let until = deadline.min(self.runtime.now() + WAIT_MAX);
        let version = loop {
            match self.propose_preparing(shard, step.clone(), operations.clone(), deadline).await? {
                Outcome::Prepared { version } => break version,
                Outcome::Locked(_) if self.outlast_rivals(shard, &step, &operations, until).await => {}
                refused => return self.not_prepared(shard, &transaction, &refused),
            }
        };
        // From here on nobody changes them but this transaction's end.
        let source = self.replicas.inspect(shard, |replica| replica.source.clone());
        let source = source.ok_or_else(|| Failure::unavailable("the shard has moved; retry"))?;
        let as_of = AsOf::now(&source);
        let mut contents = Vec::with_capacity(scanned.len());
        for ScannedRange { range, seen } in scanned {
            let found = content_of(&source, as_of, range, seen.keys).await?;
            contents.push(v1::RangeContent { keys: found.keys, digest: found.digest });
        }
        Ok(v1::TransactionStepReply { ranges: contents, ..reply(TransactionState::Prepared, version) })
    }
}

impl<R: Runtime> Core<R> {
    /// Waits until one of those that stand in the way of this step has ended. False: that takes too long.
    ///
    /// Who has scanned takes part on all shards, and so meets everybody: if it gave way each time, it would never come
    /// to its end. So it waits for those that began before it, and has the others given up ("wound-wait"): no two wait
    /// for each other.
    async fn outlast_rivals(
        self: &Rc<Self>,
        shard: u32,
        step: &Step,
        operations: &[KeyOperation],
        deadline: Instant,
    ) -> bool {
        let Step::PrepareRanges { transaction: id, ranges } = step else { return false };
        let keys = || operations.iter().map(|operation| (&operation.key[..], is_change(operation)));
        let waits = self.replicas.with_replica(shard, |replica| {
            let transactions = replica.machine.transactions()?;
            let rivals = transactions.rivals(keys(), ranges);
            if rivals.is_empty() {
                return None;
            }
            // A frozen shard is free in a moment.
            let is_younger =
                |rival: &TransactionId| id.is_older_than(rival) && !transactions.is_freezing(rival);
            let younger: Vec<TransactionId> = rivals.into_iter().filter(is_younger).collect();
            let (wake, woken) = oneshot::channel();
            replica.block(Blocked::Transaction { id: *id, wake, deadline });
            Some((younger, woken))
        });
        let Some((younger, woken)) = waits.flatten() else { return true };
        younger.into_iter().for_each(|rival| self.begin_settling(shard, rival, true));
        woken.await.is_ok()
    }
}

fn is_change(operation: &KeyOperation) -> bool {
    match operation.action {
        Action::Put(_) | Action::Delete => true,
        Action::Get | Action::Check => false,
    }
}

pub(super) fn to_wire(scanned: &ScannedRange) -> v1::OperationCheckRange {
    let ScannedRange { range: KeyRange { start, end }, seen } = scanned.clone();
    v1::OperationCheckRange { start, end, keys: seen.keys, digest: seen.digest }
}

/// A failure as its client is told, if it is about a range: that has no version.
pub(super) fn told(ranges: &[(usize, ScannedRange)], failure: Failure) -> Failure {
    let is_of_range = failure.code == ErrorCode::ConditionFailed
        && ranges.iter().any(|(place, _)| *place == failure.operation as usize);
    match is_of_range {
        true => {
            let message =
                "keys in the range have changed since it was scanned; nothing was applied".to_owned();
            Failure { message, ..failure }
        }
        false => failure,
    }
}
