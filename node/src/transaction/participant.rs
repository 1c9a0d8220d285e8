//! Executes the steps of two-phase commit on the shards that this core leads.

use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::Instant;

use crate::base::failure::Failure;
use crate::machine::Outcome;
use crate::machine::command::step::{Decision, KeyRange, Step, TransactionId};
use crate::replica::command_operation;
use crate::replica::request::{ClientRequest, KeyOperation};
use crate::replica::responder::Responder;
use crate::replica::transaction::{IfUndecided, ScannedRange, StepAction, StepRequest};
use crate::transaction::finisher::Finisher;
use crate::transaction::freezes::{FROZEN_FIRST, Freezes};
use crate::transaction::host::{Host, HostExt as _};
use crate::transaction::prepare::is_write;
use crate::transaction::resolver::Resolver;
use crate::transaction::wire::step_reply;

/// How long a prepare with ranges waits for conflicting transactions.
const WAIT_MAX: Duration = Duration::from_millis(500);

type StepResult = Result<v1::TransactionStepReply, Failure>;

pub(crate) struct Participant<H: Host> {
    host: H,
    finisher: Rc<Finisher<H>>,
    resolver: Rc<Resolver<H>>,
    freezes: Rc<Freezes>,
}

impl<H: Host> Participant<H> {
    pub(super) fn new(
        host: H,
        finisher: Rc<Finisher<H>>,
        resolver: Rc<Resolver<H>>,
        freezes: Rc<Freezes>,
    ) -> Self {
        Self { host, finisher, resolver, freezes }
    }

    /// Executes one step and sends the response.
    pub(crate) async fn execute(
        self: Rc<Self>,
        shard: u32,
        request: StepRequest,
        deadline: Instant,
        responder: Responder,
    ) {
        let transaction = request.transaction;
        let finished = || step_reply(TransactionState::Finished, 0);
        let reply = match request.action {
            StepAction::Prepare { .. } | StepAction::Freeze if !self.host.admits(shard, &transaction) => {
                Ok(conflict())
            }
            StepAction::Prepare { operations, .. } if self.would_starve_scan(shard, &operations) => {
                Ok(conflict())
            }
            StepAction::Prepare { operations, ranges } if ranges.is_empty() => {
                self.prepare(shard, transaction, Step::Prepare(transaction), operations, deadline).await
            }
            StepAction::Prepare { operations, ranges } => {
                self.prepare_ranges(shard, transaction, operations, &ranges, deadline).await
            }
            StepAction::Freeze => self.freeze(shard, transaction, deadline).await,
            StepAction::Finish(decision) => {
                self.finisher.finish(shard, transaction, decision, deadline).await.map(|()| finished())
            }
            StepAction::Settle(if_undecided) => self.settle(shard, transaction, if_undecided, deadline).await,
            StepAction::AdvanceClock(version) => {
                self.host.execute_step(shard, Step::AdvanceClock(version), deadline).await.map(|_| finished())
            }
        };
        match reply {
            Ok(reply) => responder.message(&reply),
            Err(failure) => responder.fail(&failure),
        }
    }

    /// Blocks writes to the shard for a snapshot.
    async fn freeze(&self, shard: u32, transaction: TransactionId, deadline: Instant) -> StepResult {
        if shard == FROZEN_FIRST {
            let is_frozen = self
                .host
                .transactions(shard, |known| known.locks().freezers().any(|other| other != transaction));
            if is_frozen == Some(true) || !self.freezes.begin(transaction, self.host.now()) {
                return Ok(conflict());
            }
        }
        self.prepare(shard, transaction, Step::Freeze(transaction), Vec::new(), deadline).await
    }

    async fn prepare(
        &self,
        shard: u32,
        transaction: TransactionId,
        step: Step,
        operations: Vec<KeyOperation>,
        deadline: Instant,
    ) -> StepResult {
        match self.propose_prepare(shard, step, operations, deadline).await? {
            Outcome::Prepared { version } => Ok(step_reply(TransactionState::Prepared, version)),
            Outcome::Locked(holder) => {
                // The older transaction aborts the younger one. A freeze ends soon by itself.
                let is_freeze = self.host.transactions(shard, |known| known.locks().is_frozen_by(&holder));
                if transaction.is_older_than(&holder) && is_freeze != Some(true) {
                    self.resolver.resolve(shard, holder, IfUndecided::Abort);
                }
                Ok(conflict())
            }
            rejected => self.rejection(shard, &transaction, &rejected),
        }
    }

    /// Locks the shard's part of the ranges, and returns a digest of each.
    async fn prepare_ranges(
        &self,
        shard: u32,
        transaction: TransactionId,
        operations: Vec<KeyOperation>,
        scanned: &[ScannedRange],
        deadline: Instant,
    ) -> StepResult {
        let ranges: Vec<KeyRange> = scanned.iter().map(|scanned| scanned.range.clone()).collect();
        let step = Step::PrepareRanges { transaction, ranges: ranges.clone() };
        let until = deadline.min(self.host.now() + WAIT_MAX);
        let version = loop {
            match self.propose_prepare(shard, step.clone(), operations.clone(), deadline).await? {
                Outcome::Prepared { version } => break version,
                Outcome::Locked(_)
                    if self.wound_or_wait(shard, transaction, &operations, &ranges, until).await => {}
                rejected => return self.rejection(shard, &transaction, &rejected),
            }
        };
        // The ranges are locked, so they cannot change while they are read.
        let digests = self.host.digest_ranges(shard, scanned).await?;
        let ranges =
            digests.into_iter().map(|found| v1::RangeContent { keys: found.keys, digest: found.digest });
        Ok(v1::TransactionStepReply {
            ranges: ranges.collect(),
            ..step_reply(TransactionState::Prepared, version)
        })
    }

    /// Aborts the younger conflicting transactions, and waits until any lock is released. Returns false on a timeout.
    async fn wound_or_wait(
        &self,
        shard: u32,
        id: TransactionId,
        operations: &[KeyOperation],
        ranges: &[KeyRange],
        deadline: Instant,
    ) -> bool {
        let keys = operations.iter().map(|operation| (&operation.key[..], is_write(operation)));
        let younger = self.host.transactions(shard, |known| {
            let holders = known.locks().conflicts(keys, ranges);
            let is_younger =
                |holder: &TransactionId| id.is_older_than(holder) && !known.locks().is_frozen_by(holder);
            (!holders.is_empty()).then(|| holders.into_iter().filter(is_younger).collect::<Vec<_>>())
        });
        let Some(younger) = younger.flatten() else { return true };
        let Some(release) = self.host.lock_release(shard, id, deadline) else { return true };
        younger.into_iter().for_each(|holder| self.resolver.resolve(shard, holder, IfUndecided::Abort));
        release.await.is_ok()
    }

    async fn propose_prepare(
        &self,
        shard: u32,
        step: Step,
        operations: Vec<KeyOperation>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        self.host.check_disk_space(shard, operations.iter())?;
        let operations = self.host.resolve_conditions(shard, operations, deadline).await?;
        let operations = operations.into_iter().filter_map(command_operation).collect();
        self.host.execute(shard, ClientRequest::default(), operations, step, deadline).await
    }

    /// The response to a prepare that locked nothing.
    fn rejection(&self, shard: u32, transaction: &TransactionId, outcome: &Outcome) -> StepResult {
        let failure = self.host.refusal(shard, outcome);
        match outcome {
            // The failure carries this shard's log time, from which the next attempt takes its deadline.
            Outcome::Over if failure.log_time_ms > transaction.deadline_ms => {
                let message = "the shard's log time is past the transaction's deadline".to_owned();
                Err(Failure { message, ..failure })
            }
            Outcome::Locked(_) | Outcome::Over | Outcome::NoRoom => Ok(conflict()),
            _ => Err(failure),
        }
    }

    /// Returns this shard's decision as the transaction's coordinator.
    async fn settle(
        &self,
        shard: u32,
        transaction: TransactionId,
        if_undecided: IfUndecided,
        deadline: Instant,
    ) -> StepResult {
        self.host.barrier(shard, deadline).await?;
        if let Some(commit) = self.host.transactions(shard, |known| known.commit_of(&transaction)).flatten() {
            return Ok(step_reply(TransactionState::Committed, commit.version()));
        }
        // A snapshot over a slow network takes longer than participants wait, but it has its own time limit.
        let may_abort = if_undecided == IfUndecided::Abort && !self.freezes.is_coordinating(&transaction);
        if !may_abort && self.host.log_time_ms(shard) <= transaction.deadline_ms {
            return Ok(step_reply(TransactionState::Undecided, 0));
        }
        match self.host.execute_step(shard, Step::Settle(transaction), deadline).await? {
            Outcome::Settled(Decision::Commit { version }) => {
                Ok(step_reply(TransactionState::Committed, version))
            }
            Outcome::Settled(Decision::Abort) => Ok(step_reply(TransactionState::GivenUp, 0)),
            _ => Err(Failure::overloaded("too many transactions are in progress")),
        }
    }

    fn would_starve_scan(&self, shard: u32, operations: &[KeyOperation]) -> bool {
        let now = self.host.now();
        self.host.inspect(shard, |shard| shard.has_starving_scan(operations, now)) == Some(true)
    }
}

fn conflict() -> v1::TransactionStepReply {
    step_reply(TransactionState::Conflict, 0)
}
