//! Enforces the request rates of tokens across a cluster. It does no I/O and reads no clock.
//!
//! A rate is a token bucket of *request units* that holds one second's worth. The leader of shard 0 keeps the bucket in
//! its [`Ledger`], in memory. No request waits for that leader: each node admits requests from a [`Limiter`] that its
//! cores share. Every [`REPORT_INTERVAL`], a node reports what it has used, and receives the bucket's balance and its
//! share of the refill, which follows its share of the demand.
//!
//! A request is admitted while the balance is positive, and may leave a debt. So a request of any size can run, its
//! cost may become known only at its end, and what the nodes overspend between two reports is repaid.

mod ledger;
mod limiter;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::Instant;

pub use self::ledger::Ledger;
pub use self::limiter::{Charge, Class, Cost, Limiter, Rejection, Totals};

/// How often a node reports the tokens that are in use.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// A token's debt is at most this many seconds of its rate, so that one request cannot lock it out for hours.
const DEBT_SECONDS_MAX: f64 = 60.0;

/// The denominator of `RateGrant.share_millionths`.
const WHOLE_SHARE: f64 = 1e6;

/// The limiters of one node, by token name. A name outlasts the rotation of its secret.
#[derive(Default, Debug)]
pub struct Rates(Mutex<BTreeMap<String, Arc<Limiter>>>);

impl Rates {
    /// Returns the limiter of a token, with its rate set to `rate`. `nodes` is the number of members.
    pub fn limiter(&self, token: &str, rate: u32, nodes: usize, now: Instant) -> Arc<Limiter> {
        let mut limiters = lock(&self.0);
        let limiter = limiters
            .entry(token.to_owned())
            .or_insert_with(|| Arc::new(Limiter::new(token, rate, nodes, now)));
        limiter.configure(rate, nodes, now);
        limiter.clone()
    }

    /// Whether no token with a rate has used this node.
    pub fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }

    /// Returns the activity since the previous call, and removes the limiters of tokens that have no rate any more.
    pub fn take_reports(
        &self,
        rate_of: impl Fn(&str) -> Option<u32>,
        nodes: usize,
        now: Instant,
    ) -> Vec<v1::RateActivity> {
        let mut reports = Vec::new();
        lock(&self.0).retain(|token, limiter| {
            let Some(rate) = rate_of(token) else { return false };
            limiter.configure(rate, nodes, now);
            reports.extend(limiter.take_report(now));
            true
        });
        reports
    }

    /// Applies the response to a report.
    pub fn on_grants(&self, grants: &[v1::RateGrant], now: Instant) {
        let limiters = lock(&self.0);
        for grant in grants {
            if let Some(limiter) = limiters.get(&grant.token) {
                limiter.on_grant(grant, now);
            }
        }
    }

    /// Gives this node at least an equal share of each rate, because its report has failed.
    pub fn on_failed_report(&self) {
        lock(&self.0).values().for_each(|limiter| limiter.on_failed_report());
    }

    /// What a token has done on this node since it got its rate.
    pub fn totals(&self, token: &str) -> Totals {
        lock(&self.0).get(token).map(|limiter| limiter.totals()).unwrap_or_default()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
