//! Transactions over the native protocol. All but plain adds drive the client library's transaction state machine, so
//! they lock and retry exactly as an application's `transact` does.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::routing::coordinator_key;
use krita_proto::v1;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request as Wire, Response};
use kritaclient::protocol::queue::JobIds;
use kritaclient::protocol::routing::shard_for;
use kritaclient::protocol::transaction::{
    Context, Exchange, FunctionOutcome, Intent, Source, Step, Transaction,
};
use kritaclient::{Add, AddSpread, Condition, Error, ErrorCode, JobUpdate, NewJob, Record};

use super::{Native, Slot, add_operations, problem, timeout_ms};
use crate::accounts::Posting;
use crate::target::{Caller, Effect, Fate, Problem, Reply};
use crate::targets::retries::Outcome;

/// A transaction that releases its locks if it fails or is canceled, as one of the client library does.
struct Running<'a> {
    native: &'a Native,
    caller: Caller,
    transaction: Transaction,
}

impl Running<'_> {
    /// Does not wait for the responses. If a release is lost, its locks expire.
    fn send_releases(&mut self) {
        for release in self.transaction.take_releases() {
            let ring = self.native.ring();
            let (slice, request) = release.into_request_in(&ring);
            if let Ok(group) = self.native.group_of(shard_for(&ring, slice, &request))
                && let Slot::Open(link) =
                    &*group.slots[self.caller.worker as usize % group.slots.len()].borrow()
            {
                let _response = link.send(&request);
            }
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.transaction.abandon();
        self.send_releases();
    }
}

impl Native {
    pub(super) async fn add(&self, caller: Caller, postings: &[Posting]) -> Result<Reply, Problem> {
        let operations = add_operations(postings);
        let shard = coordinator_key(&operations).map_or(1, |key| self.slice_of(key));
        let request = match postings {
            [_] => Wire::Batch(v1::Batch { shard, operations, ..Default::default() }),
            _ => Wire::Transact(v1::Transact { shard, operations, ..Default::default() }),
        };
        self.write(caller, shard, request).await?.map_err(|error| problem(&error))?;
        Ok(Reply::Posted { conflicts: 0 })
    }

    pub(super) async fn read_modify_write(
        &self,
        caller: Caller,
        postings: &[Posting],
    ) -> Result<Reply, Problem> {
        self.transact(caller, async |transaction, number| {
            self.run_attempt(caller, transaction, number, postings).await
        })
        .await
    }

    pub(super) async fn commit(&self, caller: Caller, effects: &[Effect]) -> Result<Reply, Problem> {
        let function = async |transaction: &mut Transaction, number| {
            let attempt = transaction.attempt(number)?;
            for effect in effects.iter().cloned() {
                match effect {
                    Effect::Insert { key, value } => attempt.put(key, value, Condition::IfVersion(0)),
                    Effect::Add(Posting { key, delta, at_least: None }) => attempt.add(&Add::new(key, delta)),
                    Effect::Add(Posting { key, delta, at_least: Some(bound) }) => {
                        attempt.add(&Add::new(key, delta).at_least(bound))
                    }
                    Effect::AddSpread { key, delta } => attempt.add_spread(&AddSpread::new(key, delta)),
                    Effect::Send { queue, body } => {
                        let ids =
                            JobIds::new(self.clock.borrow().estimate(self.now()), self.runtime.random_u64());
                        attempt.send_job(&queue, NewJob::new(body), ids);
                    }
                    Effect::Ack { queue, receipt } => attempt.update_job(&queue, &receipt, &JobUpdate::Ack),
                }
            }
            Ok(())
        };
        self.transact(caller, function).await
    }

    /// Runs `function` with the number of each attempt, until one commits.
    async fn transact(
        &self,
        caller: Caller,
        function: impl AsyncFn(&mut Transaction, u32) -> kritaclient::Result<()>,
    ) -> Result<Reply, Problem> {
        let transaction = Transaction::new(self.now(), timeout_ms(caller));
        let mut running = Running { native: self, caller, transaction };
        let (mut step, mut conflicts) = (Step::Run(0), 0);
        let result = loop {
            let transaction = &mut running.transaction;
            step = match step {
                Step::Run(number) => {
                    conflicts = number.into();
                    if let Err(error) = function(transaction, number).await {
                        Step::Done(Err(error))
                    } else {
                        self.decide(caller, |context| {
                            transaction.function_ended(FunctionOutcome::Returned, context)
                        })
                    }
                }
                Step::Send(exchange) => match self.exchange(caller, exchange).await {
                    Err(error @ Error::Unavailable(_)) if !caller.may_retry() => Step::Done(Err(error)),
                    response => self.decide(caller, |context| transaction.received(response, context)),
                },
                Step::Sleep(milliseconds) => {
                    self.runtime.sleep(Duration::from_millis(milliseconds)).await;
                    self.decide(caller, |context| transaction.slept(context))
                }
                Step::Snapshot { .. } => {
                    unreachable!("only a transaction that writes nothing takes a snapshot")
                }
                Step::Done(result) => break result,
            };
            running.send_releases();
        };
        result.map(|()| Reply::Posted { conflicts }).map_err(|error| {
            let fate = if matches!(error, Error::UnknownOutcome(_)) { Fate::Unknown } else { Fate::Rejected };
            Problem::new(error.code().name(), fate)
        })
    }

    /// Runs one attempt of the transaction: reads all balances together, and writes the new ones.
    async fn run_attempt(
        &self,
        caller: Caller,
        transaction: &mut Transaction,
        number: u32,
        postings: &[Posting],
    ) -> kritaclient::Result<()> {
        let keys: Vec<Bytes> = postings.iter().map(|posting| posting.key.clone()).collect();
        let intent = if self.settings.reads_for_update { Intent::Update } else { Intent::Read };
        let mut plan = self.decide(caller, |context| transaction.plan_get(number, &keys, intent, context))?;
        while let Some(lock) =
            self.decide(caller, |context| transaction.next_lock(number, &mut plan, context))?
        {
            let response = self.exchange(caller, lock).await;
            transaction.lock_received(number, &mut plan, response)?;
        }
        let attempt = transaction.attempt(number)?;
        let missing = attempt.missing(&keys);
        let entries = join_all(missing.iter().map(|key| self.entry(caller, key.clone()))).await;
        attempt.fetched(missing, entries.into_iter().collect::<Result<_, _>>()?, Source::Separate);
        for posting in postings {
            let stored = attempt.get(&posting.key)?;
            let balance = posting.applied_to(stored.as_ref().map(|entry| &entry.value[..]));
            let balance =
                balance.ok_or_else(|| Error::new(ErrorCode::NotAnInteger, "not a valid balance"))?;
            attempt.put(posting.key.clone(), balance, Condition::None);
        }
        Ok(())
    }

    async fn entry(&self, caller: Caller, key: Bytes) -> kritaclient::Result<Option<Record>> {
        let found = self.get(caller, key).await.map_err(client_error)?;
        Ok(found.map(|found| Record::new(found.value, found.version)))
    }

    async fn exchange(&self, caller: Caller, exchange: Exchange) -> kritaclient::Result<Response> {
        let kind = exchange.kind();
        let (shard, request) = exchange.into_wire_in(&self.ring(), || self.runtime.random_u64());
        let outcome: Outcome = match kind {
            CallKind::Read => self.read(caller, shard, request).await,
            CallKind::Write { .. } => self.write(caller, shard, request).await,
        };
        outcome.map_err(client_error)?.map_err(|error| error.to_error())
    }

    /// Calls the state machine. Each worker represents a separate client, so it tracks hot keys independently.
    fn decide<T>(&self, caller: Caller, decide: impl FnOnce(&mut Context<'_>) -> T) -> T {
        decide(&mut Context {
            now: self.now(),
            random: self.runtime.random_u64(),
            ring: Some(&self.ring()),
            hot_keys: self.hot_keys.borrow_mut().entry(caller.worker).or_default(),
        })
    }
}

fn client_error(problem: Problem) -> Error {
    Error::new(
        if problem.is_unknown() { ErrorCode::UnknownOutcome } else { ErrorCode::Unavailable },
        problem.name,
    )
}
