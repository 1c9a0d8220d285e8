//! One node's part of one token's rate. All cores of the node share it, so it does not matter which ones the token's
//! requests reach.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_runtime::Instant;

use super::{DEBT_SECONDS_MAX, REPORT_INTERVAL, WHOLE_SHARE, lock};

/// The nodes together may spend this multiple of a positive balance before they report, so that a token whose load
/// moves to another node is not rejected there.
const OVERBOOKING: f64 = 2.0;

/// The reserve for [`Class::Essential`] refills at the token's rate, but at least at this one.
const RESERVE_RATE_MIN: f64 = 1_000.0;

/// The units that a token's first query is expected to add to its initial cost.
const FIRST_QUERY_UNITS: f64 = 256.0;

/// Rejected requests are told to return one after another, up to this far ahead.
const RETRY_QUEUE_MAX: Duration = Duration::from_secs(5);

/// Rejections beyond this many units per second are delayed, by at most [`DELAY_MAX`]. That slows a client that
/// ignores the advice, whose rejections would otherwise keep a core busy.
const PROMPT_REJECTION_RATE: f64 = 1_000.0;
const DELAY_MAX: Duration = Duration::from_secs(1);

/// A node reports a token for this long after its last request, so that its share returns to the other nodes.
const ACTIVE_FOR: Duration = Duration::from_secs(2);

/// The weight of the newest sample in a moving average.
const SMOOTHING: f64 = 0.25;

/// How a request is admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Class {
    /// Any other request.
    Ordinary,
    /// A request whose cost is mostly unknown until it ends.
    Query,
    /// The first request of a watch with an initial state. It is admitted like a query, but has its own forecast.
    InitialWatch,
    /// A poll of a watch, which either reads a page at once or is idle. Its expected cost is set aside only for as long
    /// as the token takes to earn that much.
    Watch,
    /// Any other long poll. It is idle most of the time, so its expected cost is not set aside.
    Poll,
    /// A request that keeps or ends what the token already holds. It may use a reserve while the token is in debt.
    Essential,
}

/// What is known about a request before it runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    /// The initial cost in request units.
    pub units: u64,
    /// How the request is admitted.
    pub class: Class,
}

/// A request that was not admitted.
#[derive(Debug)]
pub struct Rejection {
    /// How long the response must be delayed.
    pub delay: Duration,
    /// When to retry, counted from the end of the delay. It is not 0.
    pub retry_after_ms: u32,
    reason: String,
}

impl Rejection {
    /// The error to return after the delay.
    pub fn failure(&self) -> Failure {
        self.failure_with(self.retry_after_ms)
    }

    /// The error to return at once, if the response cannot be delayed.
    pub fn undelayed_failure(&self) -> Failure {
        self.failure_with(self.retry_after_ms + self.delay.as_millis() as u32)
    }

    fn failure_with(&self, retry_after_ms: u32) -> Failure {
        let message = format!("{}; this attempt was not applied: retry in {retry_after_ms} ms", self.reason);
        Failure { retry_after_ms, ..Failure::new(ErrorCode::RateLimited, message) }
    }
}

/// Running totals of one token on one node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Totals {
    /// The request units that were charged.
    pub units: u64,
    /// The requests that were rejected.
    pub rejections: u64,
    /// The expected cost of those requests.
    rejected_units: u64,
}

/// Admits the requests of one token on one node.
#[derive(Debug)]
pub struct Limiter {
    token: String,
    state: Mutex<State>,
}

/// An admitted request. If it is dropped before it is finished, the token pays its expected cost, unless it is a
/// [`Class::Watch`]: that is how an idle watch ends.
#[derive(Debug)]
pub struct Charge {
    limiter: Weak<Limiter>,
    class: Class,
    expected: u64,
    actual: Option<u64>,
    /// Its key in [`State::watch_holds`], if it is a [`Class::Watch`].
    number: u64,
}

/// Amounts are in request units.
#[derive(Default, Debug)]
struct State {
    rate: f64,
    nodes: f64,
    /// This node's part of the refill; above 0 and at most 1.
    share: f64,
    /// What this node may spend; at most [`State::burst_share`] of the rate.
    balance: f64,
    /// An estimate of the ledger's balance, which tells when a debt will be repaid.
    cluster_balance: f64,
    reserve: f64,
    refilled_at: Instant,
    ordinary: Forecast,
    queries: Forecast,
    initial_watches: Forecast,
    watches: Forecast,
    /// What is still set aside for each poll of a watch, oldest first. The sum is `watches.pending`.
    watch_holds: BTreeMap<u64, f64>,
    /// The number of the latest charge.
    charges: u64,
    /// The earliest time at which the next rejected request should return.
    next_retry: Instant,
    /// What may be rejected without a delay. It is negative while rejections are delayed.
    prompt_rejections: f64,
    totals: Totals,
    reported: Totals,
    /// A moving average of the units per second that were charged or rejected.
    demand: f64,
    reported_at: Instant,
    /// When a report last found activity.
    active_at: Instant,
}

/// Predicts what requests will cost beyond their initial cost. Without it, any number of expensive requests could
/// start before the first is paid.
#[derive(Default, Debug)]
struct Forecast {
    average: f64,
    /// The sum of [`Charge::expected`] of the requests in progress. That of watches also drains with time.
    pending: f64,
}

impl Limiter {
    pub(super) fn new(token: &str, rate: u32, nodes: usize, now: Instant) -> Self {
        let rate = f64::from(rate);
        let mut state = State {
            rate,
            nodes: nodes.max(1) as f64,
            cluster_balance: rate,
            reserve: rate.max(RESERVE_RATE_MIN),
            refilled_at: now,
            queries: Forecast { average: FIRST_QUERY_UNITS, pending: 0.0 },
            initial_watches: Forecast { average: FIRST_QUERY_UNITS, pending: 0.0 },
            prompt_rejections: PROMPT_REJECTION_RATE,
            reported_at: now,
            active_at: now,
            ..State::default()
        };
        state.share = state.idle_share();
        state.balance = rate * state.share;
        Self { token: token.to_owned(), state: Mutex::new(state) }
    }

    /// Decides whether a request may run. The caller then calls [`Self::charge`].
    pub fn admit(&self, cost: Cost, now: Instant) -> Result<(), Box<Rejection>> {
        let mut state = lock(&self.state);
        state.refill(now);
        let (expected, pending) =
            state.forecast(cost.class).map_or((0, 0.0), |it| (it.expected(), it.pending));
        let missing = pending - state.balance;
        if missing < 0.0 {
            return Ok(());
        }
        if cost.class == Class::Essential && state.reserve > 0.0 {
            state.reserve -= cost.units as f64;
            return Ok(());
        }
        state.totals.rejections += 1;
        state.totals.rejected_units += cost.units + expected;
        let wait = match cost.class {
            Class::Essential => seconds(-state.reserve / state.reserve_rate()),
            Class::Ordinary | Class::Query | Class::InitialWatch | Class::Watch | Class::Poll => {
                state.schedule_retry(missing, cost.units + expected)
            }
        };
        let (delay, rate) = (state.delay_rejection(cost.units), state.rate);
        drop(state);
        let retry_after_ms = wait.saturating_sub(delay).as_millis() as u32 + 1;
        let reason =
            format!("token {:?} has exceeded its rate of {rate} request units per second", self.token);
        Err(Box::new(Rejection { delay, retry_after_ms, reason }))
    }

    /// Charges the initial cost of a request, whatever the balance.
    pub fn charge(self: &Arc<Self>, cost: Cost) -> Charge {
        let mut state = lock(&self.state);
        state.spend(cost.units);
        let expected = state.forecast(cost.class).map_or(0, |forecast| {
            forecast.pending += forecast.expected() as f64;
            forecast.expected()
        });
        state.charges += 1;
        let number = state.charges;
        if cost.class == Class::Watch && expected > 0 {
            state.watch_holds.insert(number, expected as f64);
        }
        Charge { limiter: Arc::downgrade(self), class: cost.class, expected, actual: None, number }
    }

    pub(super) fn configure(&self, rate: u32, nodes: usize, now: Instant) {
        let mut state = lock(&self.state);
        (state.rate, state.nodes) = (f64::from(rate), nodes.max(1) as f64);
        state.refill(now);
    }

    /// The activity since the previous report; `None` if the token is idle and has no debt.
    pub(super) fn take_report(&self, now: Instant) -> Option<v1::RateActivity> {
        let mut state = lock(&self.state);
        let (totals, before) = (state.totals, state.reported);
        let elapsed = now.since(state.reported_at).max(REPORT_INTERVAL);
        (state.reported, state.reported_at) = (totals, now);
        if totals != before {
            state.active_at = now;
        } else if now.since(state.active_at) > ACTIVE_FOR && state.cluster_balance >= 0.0 {
            (state.share, state.demand) = (state.idle_share(), 0.0);
            return None;
        }
        let units = totals.units - before.units;
        let demand = (units + totals.rejected_units - before.rejected_units) as f64 / elapsed.as_secs_f64();
        state.demand += SMOOTHING * (demand - state.demand);
        Some(v1::RateActivity {
            token: self.token.clone(),
            units,
            rejections: totals.rejections - before.rejections,
            demand_per_second: state.demand.ceil() as u64,
        })
    }

    pub(super) fn on_grant(&self, grant: &v1::RateGrant, now: Instant) {
        let mut state = lock(&self.state);
        state.refill(now);
        state.share = (f64::from(grant.share_millionths.max(1)) / WHOLE_SHARE).min(1.0);
        let balance = grant.balance_thousandths as f64 / 1e3;
        let unreported = (state.totals.units - state.reported.units) as f64;
        // A debt is divided like the refill, so all nodes have repaid it at the same time.
        let part = if balance > 0.0 { state.burst_share() } else { state.share };
        (state.balance, state.cluster_balance) = (balance * part - unreported, balance - unreported);
    }

    pub(super) fn on_failed_report(&self) {
        let mut state = lock(&self.state);
        state.share = state.share.max(1.0 / state.nodes);
    }

    pub(super) fn totals(&self) -> Totals {
        lock(&self.state).totals
    }
}

impl Charge {
    /// Ends the request, which has cost `units` beyond its initial cost.
    pub fn finish(mut self, units: u64) {
        self.actual = Some(units);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let Some(limiter) = self.limiter.upgrade() else { return };
        let mut state = lock(&limiter.state);
        let (held, units) = if self.class == Class::Watch {
            (state.watch_holds.remove(&self.number).unwrap_or(0.0), self.actual)
        } else {
            (self.expected as f64, self.actual.or(Some(self.expected)))
        };
        state.spend(units.unwrap_or(0));
        if let Some(forecast) = state.forecast(self.class) {
            forecast.pending = (forecast.pending - held).max(0.0);
            if let Some(units) = units {
                forecast.average += SMOOTHING * (units as f64 - forecast.average);
            }
        }
    }
}

impl State {
    /// The share of a node that has not reported any demand.
    fn idle_share(&self) -> f64 {
        (OVERBOOKING / self.nodes).min(1.0)
    }

    /// This node's part of a positive balance.
    fn burst_share(&self) -> f64 {
        self.share.max(self.idle_share())
    }

    fn reserve_rate(&self) -> f64 {
        self.rate.max(RESERVE_RATE_MIN)
    }

    fn forecast(&mut self, class: Class) -> Option<&mut Forecast> {
        match class {
            Class::Ordinary => Some(&mut self.ordinary),
            Class::Query => Some(&mut self.queries),
            Class::InitialWatch => Some(&mut self.initial_watches),
            Class::Watch => Some(&mut self.watches),
            Class::Poll | Class::Essential => None,
        }
    }

    fn refill(&mut self, now: Instant) {
        let (elapsed, rate) = (now.since(self.refilled_at).as_secs_f64(), self.rate);
        self.refilled_at = self.refilled_at.max(now);
        let debt_max = rate * DEBT_SECONDS_MAX;
        self.balance = (self.balance.max(-debt_max * self.share) + elapsed * rate * self.share)
            .min(rate * self.burst_share());
        self.cluster_balance = (self.cluster_balance.max(-debt_max) + elapsed * rate).min(rate);
        self.drain_watch_holds(elapsed * rate * self.share);
        self.reserve = (self.reserve + elapsed * self.reserve_rate()).min(self.reserve_rate());
        self.prompt_rejections =
            (self.prompt_rejections + elapsed * PROMPT_REJECTION_RATE).min(PROMPT_REJECTION_RATE);
    }

    /// Releases as much of what is set aside for watches as the token has earned.
    fn drain_watch_holds(&mut self, mut earned: f64) {
        while let Some(mut oldest) = self.watch_holds.first_entry() {
            if *oldest.get() > earned {
                *oldest.get_mut() -= earned;
                self.watches.pending = (self.watches.pending - earned).max(0.0);
                return;
            }
            let held = oldest.remove();
            earned -= held;
            self.watches.pending -= held;
        }
        self.watches.pending = 0.0;
    }

    fn spend(&mut self, units: u64) {
        self.totals.units += units;
        self.balance -= units as f64;
        self.cluster_balance -= units as f64;
    }

    /// Returns how long a request that costs `units` should wait, if the balance is short by `missing`. Each request
    /// gets its own time, so that few are sent and rejected again.
    fn schedule_retry(&mut self, missing: f64, units: u64) -> Duration {
        let now = self.refilled_at;
        // The next grant may bring a larger share, so only the cluster's debt justifies a longer wait.
        let local = seconds(missing / (self.rate * self.share)).min(REPORT_INTERVAL);
        let turn = self.next_retry.max(now + local.max(seconds(-self.cluster_balance / self.rate)));
        let spacing = seconds(units as f64 / (self.rate * self.burst_share()));
        self.next_retry = (turn + spacing).min(now + RETRY_QUEUE_MAX);
        turn.since(now)
    }

    fn delay_rejection(&mut self, units: u64) -> Duration {
        let delay = seconds(-self.prompt_rejections / PROMPT_REJECTION_RATE);
        let floor = -PROMPT_REJECTION_RATE * DELAY_MAX.as_secs_f64();
        self.prompt_rejections = (self.prompt_rejections - units as f64).max(floor);
        delay
    }
}

impl Forecast {
    fn expected(&self) -> u64 {
        self.average as u64
    }
}

fn seconds(amount: f64) -> Duration {
    Duration::from_secs_f64(amount.clamp(0.0, DEBT_SECONDS_MAX))
}
