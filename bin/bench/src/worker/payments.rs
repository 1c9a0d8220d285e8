//! The payment workloads. Each thread performs payments, and the first thread also loads and reads all accounts.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{POLL_INTERVAL, Thread};
use crate::accounts::{self, Method, Outcomes, Pattern};
use crate::target::{Problem, Reply, Request, Target};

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
            self.perform_with_retries(0, Request::PutMany(pairs)).await?;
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
            let values = match self.perform_with_retries(0, Request::GetMany(keys)).await? {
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

    /// Waits until all `threads` have ended their operations, and returns the outcomes of their payments.
    pub async fn payment_outcomes(&self, threads: u64) -> Outcomes {
        while self.plan.control.threads_ended.load(Ordering::Acquire) < threads {
            self.target.sleep(POLL_INTERVAL).await;
        }
        Outcomes {
            acknowledged: self.plan.control.payments_acknowledged.load(Ordering::Relaxed),
            unknown: self.plan.control.payments_unknown.load(Ordering::Relaxed),
        }
    }

    pub(super) async fn pay(&self, worker: u32, pattern: Pattern) -> Result<(), Problem> {
        let mut payers = self.pick_many(pattern.payers_needed());
        // The payers are sorted. Reverse them half of the time, so that money flows in both directions.
        if self.random.borrow_mut().below(2) == 0 {
            payers.reverse();
        }
        let postings = pattern.postings(&payers);
        let request = match self.plan.arguments.method() {
            Method::Add => Request::Add(postings),
            Method::ReadModifyWrite => Request::ReadModifyWrite(postings),
        };
        let problem = match self.target.perform(worker, request).await {
            Ok(Reply::Posted { conflicts }) => {
                self.plan.control.payments_acknowledged.fetch_add(1, Ordering::Relaxed);
                self.plan.tally.lock().conflicts += conflicts;
                return Ok(());
            }
            Ok(_) => Problem::unexpected_response(),
            Err(problem) => problem,
        };
        self.plan.control.payments_unknown.fetch_add(u64::from(problem.is_unknown), Ordering::Relaxed);
        Err(problem)
    }

    /// Overwrites one key that all threads share. This is the baseline against which adds to one key are compared.
    pub(super) async fn put_hot_key(&self, worker: u32) -> Result<(), Problem> {
        let value = self.plan.shape.value(0, self.random.borrow_mut().draw());
        self.target.perform(worker, Request::Put { key: "hot-key".into(), value }).await.map(drop)
    }
}
