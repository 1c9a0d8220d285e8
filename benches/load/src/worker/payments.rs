//! The payment workloads. Each thread performs payments, and the first thread also loads and reads all accounts.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{POLL_INTERVAL, Plan, Thread};
use crate::accounts::{self, Method, Outcomes, Pattern};
use crate::audit::{SETTLE_PAUSE, SETTLE_READS_MAX};
use crate::target::{Caller, Effect, Problem, Reply, Request, Target};
use crate::workload::Operation;

/// The number of accounts that are loaded or read in one request.
const ACCOUNT_BATCH: usize = 1_000;

impl<T: Target> Thread<T> {
    /// Sets the balances of the first `count` accounts to 0.
    ///
    /// # Errors
    /// A write keeps failing.
    pub async fn load_accounts(&self, count: u64) -> Result<(), Problem> {
        for first in (0..count).step_by(ACCOUNT_BATCH) {
            let accounts = first..count.min(first + ACCOUNT_BATCH as u64);
            let pairs: Vec<_> = accounts.map(|account| (accounts::key(account), Bytes::from("0"))).collect();
            let loaded = pairs.len() as u64;
            self.perform_with_retries(Caller::patient(0), Request::PutMany(pairs)).await?;
            self.plan.control.loaded.fetch_add(loaded, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads the balances of the first `count` accounts. A missing account has the balance 0.
    ///
    /// # Errors
    /// A read keeps failing, or a value is not a balance.
    pub async fn balances(&self, count: u64) -> Result<Vec<i64>, Problem> {
        let mut balances = Vec::new();
        for first in (0..count).step_by(ACCOUNT_BATCH) {
            let keys: Vec<_> = (first..count.min(first + ACCOUNT_BATCH as u64)).map(accounts::key).collect();
            let expected = keys.len();
            let values = match self.perform_with_retries(Caller::patient(0), Request::GetMany(keys)).await? {
                Reply::Values(values) if values.len() == expected => values,
                _ => return Err(Problem::unexpected_response()),
            };
            for value in values {
                let balance = value.map_or(Some(0), |value| krita_proto::counter::parse(&value));
                balances.push(balance.ok_or_else(|| Problem::refused("NOT_AN_INTEGER"))?);
            }
        }
        Ok(balances)
    }

    /// Waits until all `threads` have ended their operations, and checks each balance and the total.
    ///
    /// # Errors
    /// The balances cannot be read, or do not match the outcomes of the payments.
    pub async fn audit(&self, pattern: Pattern, before: &[i64], threads: u64) -> Result<(), String> {
        let control = &self.plan.control;
        while control.threads_ended.load(Ordering::Acquire) < threads {
            self.target.sleep(POLL_INTERVAL).await;
        }
        let outcomes = Outcomes {
            acknowledged: control.payments_acknowledged.load(Ordering::Relaxed),
            unknown: control.payments_unknown.load(Ordering::Relaxed),
        };
        let mut previous = Vec::new();
        for _ in 0..SETTLE_READS_MAX {
            let after = self.balances(before.len() as u64).await.map_err(|problem| {
                format!("cannot read the accounts: {}; check that the database is healthy", problem.name)
            })?;
            // The read is not atomic, but two equal reads show a state that the database really had.
            if outcomes.unknown == 0 || after == previous {
                let each = control.balances.iter().enumerate().try_for_each(|(account, bounds)| {
                    bounds.check(
                        format_args!("account {account}"),
                        after[account].wrapping_sub(before[account]),
                    )
                });
                let checked = pattern.check(before, &after, outcomes).and(each);
                return checked.map_err(|reason| format!("wrong balances: {reason}"));
            }
            previous = after;
            self.target.sleep(SETTLE_PAUSE).await;
        }
        Err("cannot check the balances: they keep changing; stop other writers of the accounts".to_owned())
    }

    pub(super) async fn pay(&self, caller: Caller, operation: Operation) -> Result<(), Problem> {
        let Plan { arguments, control, store, .. } = &self.plan;
        let pattern = arguments.workload.pattern().expect("it changes balances");
        let mut payers = self.pick_many(pattern.payers_needed());
        // The payers are sorted. Reverse them half of the time, so that money flows in both directions.
        if self.random.borrow_mut().below(2) == 0 {
            payers.reverse();
        }
        let postings = pattern.postings(&payers);
        let deltas: Vec<i64> = postings.iter().map(|posting| posting.delta).collect();
        let request = match arguments.method() {
            Method::Add if operation == Operation::Order => {
                let order = [store.new_order(payers[0], payers[1]), store.new_fee(), store.new_job()];
                Request::Commit(postings.into_iter().map(Effect::Add).chain(order).collect())
            }
            Method::Add => Request::Add(postings),
            Method::ReadModifyWrite => Request::ReadModifyWrite(postings),
        };
        let result = self.send(caller, request).await;
        for (account, delta) in pattern.accounts(&payers).zip(deltas) {
            control.balances[account as usize].record(delta, &result);
        }
        if operation == Operation::Order {
            store.jobs.record(1, &result);
        }
        let problem = match result {
            Ok(Reply::Posted { conflicts }) => {
                control.payments_acknowledged.fetch_add(1, Ordering::Relaxed);
                self.plan.tally.lock().conflicts += conflicts;
                return Ok(());
            }
            Ok(_) => Problem::unexpected_response(),
            Err(problem) => problem,
        };
        control.payments_unknown.fetch_add(u64::from(problem.is_unknown()), Ordering::Relaxed);
        Err(problem)
    }

    /// Overwrites one key that all threads share. This is the baseline against which adds to one key are compared.
    pub(super) async fn put_hot_key(&self, caller: Caller) -> Result<(), Problem> {
        let value = self.plan.shape.value(0, self.random.borrow_mut().draw());
        self.send(caller, Request::Put { key: "hot-key".into(), value }).await.map(drop)
    }
}
