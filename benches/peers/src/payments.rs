//! Runs the payment workloads of `krita-bench` on PostgreSQL, for `cargo xtask compare`.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, ValueEnum};

use crate::accounts::{Method, Outcomes, Pattern, Posting};
use crate::measure::{closed_loop, summary};
use crate::postgresql::Cluster;
use crate::postgresql::payments::Session;

/// The most clients of a run.
pub const CLIENTS_MAX: u32 = 256;

/// The number of accounts that are created in one request.
const ACCOUNT_BATCH: u64 = 10_000;

/// A payment waits for a random time after a conflict. The limit starts at 1 ms, and doubles this many times.
const BACKOFF_DOUBLINGS: u32 = 6;

/// A run fails if one payment has this many conflicts.
const ATTEMPTS_MAX: u32 = 1_000;

/// The outcome of one transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attempt {
    Committed,
    /// The database aborted the transaction, and the client should retry it.
    Conflict,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Workload {
    /// The same as `pay` by read-modify-write.
    Transfer,
    Pay,
    PayMerchant,
    PayMerchantFee,
}

/// Run a payment workload once. The options have the same meaning as those of `krita-bench`.
#[derive(Args, Debug)]
pub struct Run {
    workload: Workload,
    #[arg(long, default_value = "add")]
    method: Method,
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(CLIENTS_MAX)))]
    clients: u32,
    #[arg(long, value_parser = clap::value_parser!(u64).range(3..=50_000_000))]
    keys: u64,
    #[arg(long)]
    warm_up: u32,
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
}

/// Returns the key of a posting's account.
pub fn key_of(posting: &Posting) -> &str {
    str::from_utf8(&posting.key).expect("an account's key is text")
}

/// Returns the key of an account.
pub fn key(account: u64) -> String {
    String::from_utf8_lossy(&crate::accounts::key(account)).into_owned()
}

/// Returns the new balance of a posting's account, given the keys and balances that the transaction has read.
pub fn new_balance(posting: &Posting, read: &[(String, i64)]) -> Result<i64> {
    let found = read.iter().find(|(key, _)| key == key_of(posting));
    let balance = found.with_context(|| format!("{} does not exist", key_of(posting)))?.1 + posting.delta;
    ensure!(posting.at_least.is_none_or(|bound| balance >= bound), "{} is overdrawn", key_of(posting));
    Ok(balance)
}

impl Run {
    /// Runs the workload, checks the balances, and prints the result.
    pub async fn measure(&self, cluster: &Cluster) -> Result<()> {
        let (pattern, method) = match self.workload {
            Workload::Transfer => (Pattern::Distinct, Method::ReadModifyWrite),
            Workload::Pay => (Pattern::Distinct, self.method),
            Workload::PayMerchant => (Pattern::Merchant, self.method),
            Workload::PayMerchantFee => (Pattern::MerchantAndFee, self.method),
        };
        for first in (cluster.balances().await?.len() as u64..self.keys).step_by(ACCOUNT_BATCH as usize) {
            cluster.create_accounts(first..self.keys.min(first + ACCOUNT_BATCH)).await?;
        }
        let mut sessions = Vec::new();
        for _ in 0..self.clients {
            sessions.push(cluster.session().await?);
        }
        let before = cluster.balances().await?;
        let start = Duration::from_secs(self.warm_up.into());
        let end = start + Duration::from_secs(self.seconds.into());
        let samples = closed_loop(sessions, end, async |session: &mut Session| {
            pay_with_retries(session, method, &self.random_postings(pattern)).await
        });
        let mut samples = samples.await?;
        // A payment with an unknown outcome has failed the run, so the balances must match exactly.
        let outcomes = Outcomes { acknowledged: samples.len() as u64, unknown: 0 };
        let checked = pattern.check(&before, &cluster.balances().await?, outcomes);
        checked.map_err(|reason| anyhow!("wrong balances: {reason}"))?;

        samples.retain(|sample| (start..end).contains(&sample.ended));
        println!("{}", summary(samples, end - start));
        Ok(())
    }

    fn random_postings(&self, pattern: Pattern) -> Vec<Posting> {
        let count = self.keys - pattern.hot_accounts();
        let mut payers = vec![fastrand::u64(..count)];
        if pattern.payers_needed() == 2 {
            payers.push((payers[0] + fastrand::u64(1..count)) % count);
        }
        pattern.postings(&payers)
    }
}

async fn pay_with_retries(session: &Session, method: Method, postings: &[Posting]) -> Result<()> {
    for conflicts in 0..ATTEMPTS_MAX {
        if session.pay(method, postings).await? == Attempt::Committed {
            return Ok(());
        }
        back_off(conflicts).await;
    }
    bail!("a payment still conflicts after {ATTEMPTS_MAX} attempts")
}

/// Waits after a conflict, given the number of earlier ones.
async fn back_off(conflicts: u32) {
    let backoff_ms = fastrand::u64(..=1 << conflicts.min(BACKOFF_DOUBLINGS));
    tokio::time::sleep(Duration::from_millis(backoff_ms)).await;
}
