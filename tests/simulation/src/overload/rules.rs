//! The figures of a run, and the targets of speed that the fixed seeds must meet.
//!
//! Three rules have an allowance, each for a cost that admission cannot avoid:
//!
//! - **A mix is weighed by keys.** The flows of a token take turns, so an overloaded node serves more transfers
//!   per put than arrive. A count of results would report that as lost work. No kind may starve, though.
//! - **A busy key's rejections count from its first loss.** Until a waiter times out, its queue looks like a burst.
//! - **A slow node is overloaded while it lags.** Admission follows the quorum, so that node logs the spike's entries
//!   afterwards, and even a light load exceeds the CPU time that this leaves. The requests that it leads wait or fail
//!   as in the spike. Once it has caught up, the usual bounds hold.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use kritaclient::Error;

use super::load::{Outcome, Sample, Source};
use super::operations::Kind;
use super::plan::Plan;

const UNKNOWN_SHARE_MAX: f64 = 0.001;

/// The part of its rate in the closed loop that each kind of request must keep under standing overload.
const KIND_SHARE_MIN: f64 = 0.2;

/// The bound of the median time to a rejection, under standing overload.
const REJECTED_WITHIN: Duration = Duration::from_millis(500);

/// The bounds of the quiet token's median latencies. A write shares the log with all writes that were admitted before.
const QUIET_GET_MAX: Duration = Duration::from_millis(100);
const QUIET_PUT_MAX: Duration = Duration::from_millis(300);

/// The same on a core with the most lanes, while gets take most of its CPU. It then commits only dozens of writes a
/// second, so the floors of its lanes hold more than a lane's time. The latency falls in step with those floors.
const QUIET_PUT_BEHIND_FLOORS_MAX: Duration = Duration::from_millis(450);

/// After the spike, the median latency may be twice that before it, plus this.
const LATENCY_MARGIN: Duration = Duration::from_millis(20);

/// What overload adds to a request on a slow node that catches up: a full lane.
const CATCH_UP_MARGIN: Duration = Duration::from_millis(150);

/// The part of the requests that may fail meanwhile. The slow node leads a third of them.
const CATCH_UP_FAILURES_MAX: f64 = 0.25;

/// What was measured in one run.
pub(super) struct Measured {
    pub(super) plan: Plan,
    pub(super) samples: Vec<Sample>,
    /// Timely results per second in the closed loop.
    pub(super) capacity: f64,
    pub(super) elections: u64,
    /// Whether the plan's slow node still lagged at the start of `after`.
    pub(super) is_lagging: bool,
    /// The closed loop without its onset.
    pub(super) saturated: Range<Duration>,
    /// The light load before the spike.
    pub(super) before: Range<Duration>,
    pub(super) spike: Range<Duration>,
    /// The spike without its onset.
    pub(super) standing: Range<Duration>,
    /// The light load once the time for recovery has passed.
    pub(super) after: Range<Duration>,
    /// The same as `after`, or the light load once a lagging node has caught up.
    pub(super) recovered: Range<Duration>,
}

impl Measured {
    /// Returns the targets that the run has missed.
    pub(super) fn misses(&self) -> Vec<String> {
        let Plan { kinds, cores, shards, .. } = self.plan;
        let is_behind_floors = kinds.contains(&Kind::Get) && (cores, shards) == (1, 6);
        let quiet_put_max = if is_behind_floors { QUIET_PUT_BEHIND_FLOORS_MAX } else { QUIET_PUT_MAX };
        let normal = 2 * median(self.flood(&self.before)) + LATENCY_MARGIN;
        let is_served = |kind: &Kind| self.timely_share(|it| u32::from(it == *kind)) >= KIND_SHARE_MIN;
        let failed_after = self.flood(&self.after).filter(|it| !it.is_timely()).count();
        let bounds = [
            (
                self.plan.kinds.len() == 1 || self.plan.kinds.iter().all(is_served),
                "a kind of request is starved",
            ),
            (self.timely_share(Kind::keys) >= self.plan.goodput_min(), "too few results are timely"),
            (self.elections == 0, "the load causes elections"),
            (self.rejection_latency() <= REJECTED_WITHIN, "rejections are slow"),
            (self.quiet_latency(Kind::Get) <= QUIET_GET_MAX, "the quiet token's gets are slow"),
            (self.quiet_latency(Kind::Put) <= quiet_put_max, "the quiet token's puts are slow"),
            (median(self.flood(&self.recovered)) <= normal, "the latency stays high after the spike"),
            (
                median(self.flood(&self.after)) <= normal + CATCH_UP_MARGIN,
                "requests are slow during catch-up",
            ),
            (
                failed_after as f64 <= CATCH_UP_FAILURES_MAX * self.flood(&self.after).count() as f64,
                "too many requests fail during catch-up",
            ),
        ];
        let mut misses: Vec<_> =
            bounds.into_iter().filter(|(holds, _)| !holds).map(|(_, text)| text.to_owned()).collect();
        let mut forbid = |text: &str, is_wrong: &dyn Fn(&Sample) -> bool| {
            let mut wrong = self.samples.iter().filter(|it| is_wrong(it));
            if let Some(first) = wrong.next() {
                let start = self.spike.start;
                misses
                    .push(format!("{} {text}; the spike began at {start:.2?}; {first:?}", 1 + wrong.count()));
            }
        };
        forbid("requests of the quiet token fail", &|it| it.source == Source::Quiet && !it.is_timely());
        forbid("renewals fail", &|it| it.source == Source::Lease && !it.is_timely());
        forbid("requests fail under light load", &|it| {
            [&self.before, &self.recovered].iter().any(|period| period.contains(&it.began)) && !it.is_timely()
        });
        if self.unknown() as f64 >= UNKNOWN_SHARE_MAX * self.flood(&self.spike).count() as f64 {
            forbid("outcomes are unknown", &|it| matches!(it.outcome, Outcome::Unknown(_)));
        }
        misses
    }

    /// Returns a request that was rejected with an error that a client would not retry.
    pub(super) fn final_rejection(&self) -> Option<&Sample> {
        let is_final = |error: &Error| !matches!(error, Error::Unavailable(_));
        self.samples.iter().find(|it| matches!(&it.outcome, Outcome::NotApplied(error) if is_final(error)))
    }

    /// Logs the flood's outcomes by the time at which its operations began.
    pub(super) fn log_timeline(&self) {
        let step = Duration::from_millis(250);
        let starts = (0..).map(|steps| self.before.start + step * steps);
        for start in starts.take_while(|start| *start < self.after.end) {
            let period = start..start + step;
            let timely = || self.flood(&period).filter(|it| it.is_timely());
            let failed = || self.flood(&period).filter(|it| !it.is_timely());
            tracing::debug!(
                "{start:.2?}: {} timely in {:.0?}, {} failed in {:.0?}, first {:?}",
                timely().count(),
                median(timely()),
                failed().count(),
                median(failed()),
                failed().next().map(|it| &it.outcome),
            );
        }
    }

    fn flood(&self, period: &Range<Duration>) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(|it| it.source == Source::Flood && period.contains(&it.began))
    }

    /// The timely work under standing overload, divided by that in the closed loop. An overloaded node serves the kinds
    /// of a mix in other proportions than they arrive in, so each result has a weight.
    pub(super) fn timely_share(&self, weight: impl Fn(Kind) -> u32) -> f64 {
        goodput(&self.samples, &self.standing, &weight) / goodput(&self.samples, &self.saturated, &weight)
    }

    fn unknown(&self) -> usize {
        self.samples.iter().filter(|it| matches!(it.outcome, Outcome::Unknown(_))).count()
    }

    pub(super) fn rejection_latency(&self) -> Duration {
        let mut standing = self.standing.clone();
        if self.plan.kinds == [Kind::Payment] {
            // A busy key serves all waiters in order until it loses one, so its onset lasts until then.
            let losses = self.flood(&self.spike).filter(|it| !it.is_timely());
            let first_loss = losses.map(|it| it.began + it.latency).min();
            standing.start = standing.start.max(first_loss.unwrap_or_default());
        }
        median(self.flood(&standing).filter(|it| !it.is_timely()))
    }

    fn quiet_latency(&self, kind: Kind) -> Duration {
        let quiet = self.samples.iter().filter(|it| it.source == Source::Quiet && it.kind == kind);
        median(quiet.filter(|it| self.standing.contains(&it.began)))
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: capacity {:.0}/s, timely {:.2}, {} elections, {} of {} unknown; median ms: before {}, during {}, \
             after {}, rejection {}, quiet get {}, quiet put {}; {} of {} fail after",
            self.plan,
            self.capacity,
            self.timely_share(Kind::keys),
            self.elections,
            self.unknown(),
            self.samples.len(),
            median(self.flood(&self.before)).as_millis(),
            median(self.flood(&self.standing).filter(|it| it.is_timely())).as_millis(),
            median(self.flood(&self.after)).as_millis(),
            self.rejection_latency().as_millis(),
            self.quiet_latency(Kind::Get).as_millis(),
            self.quiet_latency(Kind::Put).as_millis(),
            self.flood(&self.after).filter(|it| !it.is_timely()).count(),
            self.flood(&self.after).count(),
        )
    }
}

/// The total weight of the flood's timely results in a period, per second.
pub(super) fn goodput(samples: &[Sample], period: &Range<Duration>, weight: impl Fn(Kind) -> u32) -> f64 {
    let timely = samples.iter().filter(|it| it.source == Source::Flood && it.is_timely());
    let completed = timely.filter(|it| period.contains(&(it.began + it.latency)));
    f64::from(completed.map(|it| weight(it.kind)).sum::<u32>()) / (period.end - period.start).as_secs_f64()
}

/// The median latency; zero without samples.
fn median<'a>(samples: impl Iterator<Item = &'a Sample>) -> Duration {
    let mut latencies: Vec<_> = samples.map(|it| it.latency).collect();
    latencies.sort_unstable();
    latencies.get(latencies.len() / 2).copied().unwrap_or_default()
}
