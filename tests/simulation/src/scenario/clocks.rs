//! Injects wall clock errors, and computes how far each kind of error may shift a key's expiry time.
//!
//! Unless most clocks are wrong, a leader's time can only lag. A lag shortens a TTL that is set meanwhile, and lets a
//! read see an expired key, so it excuses only the requests that overlap it. It has two causes:
//!
//! - Nodes learn each other's time from messages, which a slow network delays.
//! - A node that restarts and reaches only one peer uses the earlier of the two clocks.
//!
//! A node with too few clocks for a median keeps its lag, so a lag ends only once all nodes are connected.

use std::ops::Range;
use std::time::Duration;

use krita_node::clock::AGREEMENT_MS;
use krita_runtime::sim::{HostId, Random};
use krita_tests::expiry::keys::Tolerance;

use super::Phase;
use super::client::Client;

/// The largest initial error of a correct clock.
pub(crate) const ERROR_MAX: Duration = Duration::from_millis(2);

/// The largest difference between two correct clocks, including their drift during a run.
const SKEW_MAX: Duration = Duration::from_millis(25);

/// A connected node has adjusted its time after this long: a keep-alive interval of up to 800 ms, a message delay of up
/// to 650 ms, and 100 ms between adjustments.
pub(crate) const READS_WITHIN: Duration = Duration::from_secs(2);

/// The same for a node that must connect first, which it tries at least every 4 s.
pub(crate) const CONNECTS_WITHIN: Duration = Duration::from_secs(6);

const STEPS_MS: [i64; 6] = [300, 3_000, 8_000, 60_000, 3_600_000, 86_400_000];

/// Which wall clocks are wrong during the faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Clocks {
    Right,
    /// One node's clock jumps forward and back.
    MinorityWrong,
    /// Most or all clocks jump together.
    MajorityWrong,
}

/// A period in which a time may be behind, and by how much.
#[derive(Clone, Debug)]
pub(crate) struct Lag {
    period: Range<Duration>,
    by: Duration,
}

/// The faults of a run that start or prolong a lag.
#[derive(Default)]
pub(crate) struct Lags {
    delays: Vec<Lag>,
    /// The periods in which a node may have lacked current readings of other clocks, sorted by their starts.
    disturbances: Vec<Range<Duration>>,
}

/// How far a run's faults may have moved an expiry, at each time.
#[derive(Debug, Default)]
pub(crate) struct Tolerances {
    always: Tolerance,
    delays: Vec<Lag>,
    restarts: Vec<Lag>,
}

impl Lags {
    pub(crate) fn record_delay(&mut self, period: Range<Duration>, by: Duration) {
        self.delays.push(Lag { period, by });
    }

    pub(crate) fn record_disturbance(&mut self, period: Range<Duration>) {
        self.disturbances.push(period);
    }

    /// `behind` are the errors of the wall clocks, and `restarts` the times at which nodes started again.
    pub(crate) fn tolerances(&self, clocks: Clocks, behind: &[Lag], restarts: &[Duration]) -> Tolerances {
        let prolong =
            |lag: &Lag| Lag { period: lag.period.start..self.calm_from(lag.period.end), by: lag.by };
        let of_restart = |&at: &Duration| {
            let end = self.calm_from(at + CONNECTS_WITHIN);
            let met = behind.iter().filter(move |lag| lag.period.start <= end && at <= lag.period.end);
            met.map(move |lag| Lag { period: at.max(lag.period.start)..end, by: lag.by })
        };
        Tolerances {
            always: clocks.tolerance(),
            delays: self.delays.iter().map(prolong).collect(),
            restarts: restarts.iter().flat_map(of_restart).collect(),
        }
    }

    /// The first time from `at` on that is in no disturbance.
    fn calm_from(&self, at: Duration) -> Duration {
        self.disturbances.iter().fold(at, |at, period| if period.contains(&at) { period.end } else { at })
    }
}

impl Tolerances {
    /// The tolerance of a request that was in progress during this period.
    pub(crate) fn during(&self, period: Range<Duration>) -> Tolerance {
        // A node rejects TTLs while the clocks differ by more than this.
        let agreement = Duration::from_millis(AGREEMENT_MS);
        let worst = |lags: &[Lag]| {
            // A transaction is applied after its response, so a lag that begins soon afterwards shortens its TTL too.
            let overlaps = |lag: &&Lag| {
                lag.period.start.saturating_sub(lag.by.min(agreement)) <= period.end
                    && period.start <= lag.period.end
            };
            lags.iter().filter(overlaps).map(|lag| lag.by).max().unwrap_or_default()
        };
        let (delay, behind) = (worst(&self.delays), worst(&self.restarts));
        Tolerance {
            early: self.always.early.saturating_add(delay + behind.min(agreement)),
            late: self.always.late.saturating_add(delay + behind),
        }
    }
}

impl Clocks {
    pub(crate) fn draw(random: &Random) -> Self {
        [Self::Right, Self::MinorityWrong, Self::MajorityWrong][random.index(3)]
    }

    /// How far the clock errors may shift an expiry time without a lag.
    fn tolerance(self) -> Tolerance {
        match self {
            Self::Right => Tolerance { early: SKEW_MAX, late: SKEW_MAX },
            Self::MinorityWrong => Tolerance { early: SKEW_MAX, late: Duration::from_secs(3) },
            Self::MajorityWrong => Tolerance { early: Duration::MAX, late: Duration::MAX },
        }
    }

    /// The longest time that a key with this TTL can take to expire after the faults. Log time runs at half speed while
    /// it is ahead of the clocks.
    pub(crate) fn longest(self, ttl: Duration) -> Duration {
        if self == Self::Right { ttl } else { 2 * ttl }
    }
}

/// Makes wall clocks jump until the faults end, and then corrects them all.
pub(crate) async fn disturb(client: Client, mut hosts: Vec<HostId>) {
    let wrong_count = match client.world.clocks {
        Clocks::Right => return,
        Clocks::MinorityWrong => 1,
        Clocks::MajorityWrong => client.pick(&[hosts.len() / 2 + 1, hosts.len()]),
    };
    while hosts.len() > wrong_count {
        hosts.remove(client.random().index(hosts.len()));
    }
    let signs: &[i64] = if client.random().chance(0.5) { &[1, 1, 0] } else { &[1, 1, -1, -1, 0] };
    let mut error_ms = 0;
    let mut set_error = |to_ms: i64| {
        tracing::info!(?hosts, to_ms, "clock error");
        let mut behind = client.world.clocks_behind.borrow_mut();
        if let Some(last) = behind.last_mut() {
            last.period.end = last.period.end.min(client.now());
        }
        if to_ms < 0 {
            behind.push(Lag {
                period: client.now()..Duration::MAX,
                by: Duration::from_millis(to_ms.unsigned_abs()),
            });
        }
        hosts.iter().for_each(|host| client.worker.scene.simulation.step_wall_clock(*host, to_ms - error_ms));
        error_ms = to_ms;
    };
    while client.phase() == Phase::Faults {
        client.pause(200, 1_500).await;
        if client.random().chance(0.3) {
            client.count("clock steps");
            set_error(client.pick(&STEPS_MS) * client.pick(signs));
        }
    }
    set_error(0);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn lag_at(tolerances: &Tolerances, at: u64) -> u64 {
        (tolerances.during(seconds(at)..seconds(at)).late - tolerances.always.late).as_secs()
    }

    #[test]
    fn delay_counts_until_the_nodes_are_connected() {
        let mut lags = Lags::default();
        lags.record_delay(seconds(10)..seconds(10), seconds(1));
        for (start, end) in [(10, 14), (13, 20), (25, 30)] {
            lags.record_disturbance(seconds(start)..seconds(end));
        }
        let tolerances = lags.tolerances(Clocks::Right, &[], &[]);
        assert_eq!([8, 10, 20, 21, 26].map(|at| lag_at(&tolerances, at)), [0, 1, 1, 0, 0]);
    }

    #[test]
    fn slow_clock_counts_only_after_a_restart_that_meets_it() {
        let behind = [Lag { period: seconds(10)..seconds(40), by: seconds(60) }];
        let tolerances =
            Lags::default().tolerances(Clocks::MinorityWrong, &behind, &[1, 20, 50].map(seconds));
        assert_eq!([2, 15, 21, 30, 51].map(|at| lag_at(&tolerances, at)), [0, 0, 60, 0, 0]);
    }
}
