//! Wrong wall clocks, and how far each kind of error may move an expiry.

use std::time::Duration;

use krita_runtime::sim::{HostId, Random};
use krita_tests::expiry::keys::Tolerance;

use super::Phase;
use super::client::Client;

/// The largest initial error of a clock that is right.
pub(super) const ERROR_MAX: Duration = Duration::from_millis(2);

/// By how much two right clocks differ at most, with their drift during a run.
const SKEW_MAX: Duration = Duration::from_millis(25);

const STEPS_MS: [i64; 6] = [300, 3_000, 8_000, 60_000, 3_600_000, 86_400_000];

/// Which wall clocks are wrong during the faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Clocks {
    Right,
    /// One node's clock jumps forward and back.
    MinorityWrong,
    /// Most or all clocks jump together.
    MajorityWrong,
}

impl Clocks {
    pub(super) fn draw(random: &Random) -> Self {
        [Self::Right, Self::MinorityWrong, Self::MajorityWrong][random.index(3)]
    }

    pub(super) fn tolerance(self) -> Tolerance {
        match self {
            Self::Right => Tolerance { early: SKEW_MAX, late: SKEW_MAX },
            Self::MinorityWrong => Tolerance { early: SKEW_MAX, late: Duration::from_secs(3) },
            Self::MajorityWrong => Tolerance { early: Duration::MAX, late: Duration::MAX },
        }
    }

    /// How long a TTL can take after the faults. Log time runs at half speed while it is ahead of the clocks.
    pub(super) fn longest(self, ttl: Duration) -> Duration {
        if self == Self::Right { ttl } else { 2 * ttl }
    }
}

/// Steps clocks until the faults end. Then all clocks are right again.
pub(super) async fn disturb(client: Client, mut hosts: Vec<HostId>) {
    let wrong_count = match client.world.clocks {
        Clocks::Right => return,
        Clocks::MinorityWrong => 1,
        Clocks::MajorityWrong => client.pick(&[hosts.len() / 2 + 1, hosts.len()]),
    };
    while hosts.len() > wrong_count {
        hosts.remove(client.random().index(hosts.len()));
    }
    let mut error_ms = 0;
    let mut set_error = |to_ms: i64| {
        tracing::info!(?hosts, to_ms, "clock error");
        let step_ms = to_ms - std::mem::replace(&mut error_ms, to_ms);
        hosts.iter().for_each(|host| client.worker.scene.simulation.step_wall_clock(*host, step_ms));
    };
    while client.phase() == Phase::Faults {
        client.pause(200, 1_500).await;
        if client.random().chance(0.3) {
            client.count("clock steps");
            set_error(client.pick(&STEPS_MS) * client.pick(&[1, 1, -1, -1, 0]));
        }
    }
    set_error(0);
}
