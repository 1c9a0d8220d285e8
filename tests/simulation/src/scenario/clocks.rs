//! Injects wall clock errors, and computes how far each kind of error may shift a key's expiry time.

use std::time::Duration;

use krita_node::base::clock::AGREEMENT_MS;
use krita_runtime::sim::{HostId, Random};
use krita_tests::expiry::keys::Tolerance;

use super::Phase;
use super::client::Client;

/// The largest initial error of a correct clock.
pub(crate) const ERROR_MAX: Duration = Duration::from_millis(2);

/// The largest difference between two correct clocks, including their drift during a run.
const SKEW_MAX: Duration = Duration::from_millis(25);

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

/// The clock errors that were injected so far.
#[derive(Clone, Copy, Default)]
pub(crate) struct Errors {
    was_behind: bool,
}

impl Clocks {
    pub(crate) fn draw(random: &Random) -> Self {
        [Self::Right, Self::MinorityWrong, Self::MajorityWrong][random.index(3)]
    }

    /// Returns how far the clock errors may shift an expiry time. A node that starts with only one peer uses the
    /// earlier of the two clocks if they agree, even if that clock is slightly wrong.
    pub(crate) fn tolerance(self, errors: Errors, restarts: u64) -> Tolerance {
        match self {
            Self::Right => Tolerance { early: SKEW_MAX, late: SKEW_MAX },
            Self::MinorityWrong if !errors.was_behind || restarts == 0 => {
                Tolerance { early: SKEW_MAX, late: Duration::from_secs(3) }
            }
            Self::MinorityWrong => {
                Tolerance { early: SKEW_MAX + Duration::from_millis(AGREEMENT_MS), late: Duration::MAX }
            }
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
        let mut errors = client.world.clock_errors.get();
        errors.was_behind |= to_ms < 0;
        client.world.clock_errors.set(errors);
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
