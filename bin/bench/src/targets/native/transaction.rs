//! Payments over the native protocol. Read-modify-write drives the client library's transaction state machine, so it
//! locks and retries exactly as an application's `transact` does.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::released::v1;
use krita_proto::routing::coordinator_key;
use kritaclient::core::call::CallKind;
use kritaclient::core::message::{Request as Wire, Response};
use kritaclient::core::transaction::{Context, Exchange, FunctionOutcome, Intent, Source, Step, Transaction};
use kritaclient::{Condition, Error, ErrorCode, Record};

use super::{Native, add_operations, problem, timeout_ms};
use crate::accounts::Posting;
use crate::target::{Problem, Reply};
use crate::targets::retries::Outcome;

impl Native {
    pub(super) async fn add(&self, worker: u32, postings: &[Posting]) -> Result<Reply, Problem> {
        let operations = add_operations(postings);
        let shard = coordinator_key(&operations).map_or(1, |key| self.slice_of(key));
        let timeout_ms = timeout_ms();
        let request = match postings {
            [_] => Wire::Batch(v1::Batch { shard, operations, timeout_ms, ..Default::default() }),
            _ => Wire::Transact(v1::Transact { shard, operations, timeout_ms, ..Default::default() }),
        };
        self.write(worker, shard, request).await?.map_err(|error| problem(&error))?;
        Ok(Reply::Posted { conflicts: 0 })
    }

    pub(super) async fn read_modify_write(
        &self,
        worker: u32,
        postings: &[Posting],
    ) -> Result<Reply, Problem> {
        let transaction = &mut Transaction::new(self.now(), timeout_ms().into());
        let (mut step, mut conflicts) = (Step::Run(0), 0);
        let result = loop {
            step = match step {
                Step::Run(number) => {
                    conflicts = number.into();
                    if let Err(error) = self.run_attempt(worker, transaction, number, postings).await {
                        transaction.abandon();
                        Step::Done(Err(error))
                    } else {
                        self.decide(worker, |context| {
                            transaction.function_ended(FunctionOutcome::Returned, context)
                        })
                    }
                }
                Step::Send(exchange) => {
                    let response = self.exchange(worker, exchange).await;
                    self.decide(worker, |context| transaction.received(response, context))
                }
                Step::Sleep(milliseconds) => {
                    self.runtime.sleep(Duration::from_millis(milliseconds)).await;
                    self.decide(worker, |context| transaction.slept(context))
                }
                Step::Snapshot { .. } => {
                    unreachable!("only a transaction that writes nothing takes a snapshot")
                }
                Step::Done(result) => break result,
            };
            join_all(transaction.take_releases().into_iter().map(|release| self.exchange(worker, release)))
                .await;
        };
        result.map(|()| Reply::Posted { conflicts }).map_err(|error| Problem {
            name: error.code().name().to_owned(),
            is_unknown: matches!(error, Error::UnknownOutcome(_)),
        })
    }

    /// Runs one attempt of the transaction: reads all balances together, and writes the new ones.
    async fn run_attempt(
        &self,
        worker: u32,
        transaction: &mut Transaction,
        number: u32,
        postings: &[Posting],
    ) -> kritaclient::Result<()> {
        let keys: Vec<Bytes> = postings.iter().map(|posting| posting.key.clone()).collect();
        let mut plan =
            self.decide(worker, |context| transaction.plan_get(number, &keys, Intent::Read, context))?;
        while let Some(lock) =
            self.decide(worker, |context| transaction.next_lock(number, &mut plan, context))?
        {
            let response = self.exchange(worker, lock).await;
            transaction.lock_received(number, &mut plan, response)?;
        }
        let attempt = transaction.attempt(number)?;
        let missing = attempt.missing(&keys);
        let entries = join_all(missing.iter().map(|key| self.entry(worker, key.clone()))).await;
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

    async fn entry(&self, worker: u32, key: Bytes) -> kritaclient::Result<Option<Record>> {
        let found = self.get(worker, key).await.map_err(client_error)?;
        Ok(found.map(|found| Record::new(found.value, found.version)))
    }

    async fn exchange(&self, worker: u32, exchange: Exchange) -> kritaclient::Result<Response> {
        let kind = exchange.kind();
        let (shard, mut request) = exchange.into_request_in(&self.ring());
        request.set_timeout_ms(timeout_ms());
        let outcome: Outcome = match kind {
            CallKind::Read => self.read(worker, shard, request).await,
            CallKind::Write { .. } => self.write(worker, shard, request).await,
        };
        outcome.map_err(client_error)?.map_err(|error| error.to_error())
    }

    /// Calls the state machine. Each worker represents a separate client, so it tracks hot keys independently.
    fn decide<T>(&self, worker: u32, decide: impl FnOnce(&mut Context<'_>) -> T) -> T {
        decide(&mut Context {
            now: self.now(),
            random: self.runtime.random_u64(),
            ring: Some(&self.ring()),
            hot_keys: self.hot_keys.borrow_mut().entry(worker).or_default(),
        })
    }
}

fn client_error(problem: Problem) -> Error {
    Error::new(
        if problem.is_unknown { ErrorCode::UnknownOutcome } else { ErrorCode::Unavailable },
        problem.name,
    )
}
