//! The cluster-wide balance and usage of each token with a rate. Core 0 of the leader of shard 0 owns it. Nothing is
//! replicated, so a new leader starts with full balances.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::Instant;

use super::{DEBT_SECONDS_MAX, WHOLE_SHARE};

/// A node that has not reported a token for this long has no share of its rate.
const DEMAND_TTL: Duration = Duration::from_secs(5);

/// This part of a rate is added to the demands of the nodes, so that no share is 0.
const BASE_DEMAND: f64 = 0.05;

/// Usage is the average over this many complete seconds.
const USAGE_SECONDS: u64 = 5;

/// The accounts of the tokens, by name.
#[derive(Default)]
pub struct Ledger {
    accounts: BTreeMap<String, Account>,
}

struct Account {
    /// In request units; at most the rate.
    balance: f64,
    refilled_at: Instant,
    /// The latest demand of each node in units per second, and when the node reported it.
    demands: BTreeMap<u32, (u64, Instant)>,
    /// The latest seconds with a report, oldest first.
    seconds: VecDeque<Second>,
}

struct Second {
    number: u64,
    units: u64,
    rejections: u64,
}

impl Ledger {
    /// Charges a node's report, and returns a grant for each of its tokens that has a rate.
    pub fn record(
        &mut self,
        report: &v1::RateReport,
        rate_of: impl Fn(&str) -> Option<u32>,
        now: Instant,
    ) -> Vec<v1::RateGrant> {
        let known = self.accounts.len();
        let grants = report.tokens.iter().filter_map(|activity| {
            let rate = f64::from(rate_of(&activity.token)?);
            let account = self.accounts.entry(activity.token.clone()).or_insert_with(|| Account {
                balance: rate,
                refilled_at: now,
                demands: BTreeMap::new(),
                seconds: VecDeque::new(),
            });
            account.charge(activity, rate, now);
            let share = account.share(report.node_number, activity.demand_per_second, rate, now);
            Some(v1::RateGrant {
                token: activity.token.clone(),
                balance_thousandths: (account.balance * 1e3) as i64,
                share_millionths: (share * WHOLE_SHARE) as u32,
            })
        });
        let grants = grants.collect();
        if self.accounts.len() > known {
            self.accounts.retain(|token, _| rate_of(token).is_some());
        }
        grants
    }

    /// The recent usage of a token.
    pub fn usage(&self, token: &str, rate: u32, now: Instant) -> v1::RateUsage {
        let current = now.since_origin().as_secs();
        let average = |amount: fn(&Second) -> u64| {
            let seconds = self.accounts.get(token).into_iter().flat_map(|account| &account.seconds);
            let recent =
                seconds.filter(|it| (1..=USAGE_SECONDS).contains(&current.saturating_sub(it.number)));
            recent.map(amount).fold(0, u64::saturating_add).div_ceil(USAGE_SECONDS)
        };
        v1::RateUsage {
            token: token.to_owned(),
            rate,
            used_per_second: average(|second| second.units),
            rejected_per_second: average(|second| second.rejections),
        }
    }
}

impl Account {
    fn charge(&mut self, activity: &v1::RateActivity, rate: f64, now: Instant) {
        let refilled = (self.balance + now.since(self.refilled_at).as_secs_f64() * rate).min(rate);
        self.balance = (refilled - activity.units as f64).max(-rate * DEBT_SECONDS_MAX);
        self.refilled_at = now;

        let number = now.since_origin().as_secs();
        self.seconds.retain(|second| second.number + USAGE_SECONDS >= number);
        match self.seconds.back_mut().filter(|second| second.number == number) {
            Some(second) => {
                second.units = second.units.saturating_add(activity.units);
                second.rejections = second.rejections.saturating_add(activity.rejections);
            }
            None => {
                self.seconds.push_back(Second {
                    number,
                    units: activity.units,
                    rejections: activity.rejections,
                });
            }
        }
    }

    /// Records a node's demand, and returns its share. A demand counts only up to the rate, so that a flood on one node
    /// leaves a share for the token's requests on the others.
    fn share(&mut self, node_number: u32, demand: u64, rate: f64, now: Instant) -> f64 {
        self.demands.retain(|_, (_, at)| now.since(*at) < DEMAND_TTL);
        self.demands.insert(node_number, (demand, now));
        let base = rate * BASE_DEMAND / self.demands.len() as f64;
        let weight = |demand: u64| (demand as f64).min(rate) + base;
        weight(demand) / self.demands.values().map(|(demand, _)| weight(*demand)).sum::<f64>()
    }
}
