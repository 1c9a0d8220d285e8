//! Measures the round trip of a link while it is in use. Runs on the link's task.
//!
//! A probe waits in the same queues as the link's requests and Raft messages, and the same task serves it, so it is
//! delayed by whatever delays them. An idle link sends none.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use krita_runtime::{jitter, timeout};

use crate::peer::paths::Alarms;
use crate::peer::{PeerLink, RequestError, Supervisor};

/// The longest pause between two probes of a busy link.
const INTERVAL: Duration = Duration::from_millis(250);

/// The pause between two probes of a link that only waits for responses, such as those of long polls.
const INTERVAL_WAITING: Duration = Duration::from_secs(2);

/// A probe is late if it takes this much longer than twice the connection's fastest.
const LATE_AFTER: Duration = Duration::from_millis(15);

/// A core that waits for the CPU delays a probe by up to this multiple of its timers' lag, and so do peers with the
/// same load. No other path avoids that, and the handshakes of a trial would take more of the CPU time that is short.
const LAGS_PER_PROBE: u32 = 4;

/// A longer lag counts as this one, so that a pause of the process hides a slow path for only about 20 probes.
const LAG_MAX: Duration = Duration::from_millis(50);

/// A link is stalled if a probe takes this long. The alarm repeats at doubling intervals.
const STALLED_AFTER: Duration = Duration::from_millis(400);

const TIMEOUT: Duration = Duration::from_secs(10);

/// Probes the link's current connection. It never completes.
pub(super) async fn run<T>(link: PeerLink, supervisor: &dyn Supervisor, alarms: &Alarms) -> T {
    let (runtime, traffic) = (&link.inner.runtime, &link.inner.traffic);
    let (mut fastest, mut count) = (Duration::MAX, 0_u64);
    // How late this task has recently woken. It follows a rise at once, and a fall slowly.
    let mut lag = Duration::ZERO;
    loop {
        match link.has_pending_requests() {
            true => _ = timeout(runtime, INTERVAL_WAITING, traffic.notified()).await,
            false => traffic.notified().await,
        }
        let (pause, paused_at) = (jitter(INTERVAL, runtime.random_u64()), runtime.now());
        runtime.sleep(pause).await;
        lag = runtime.now().since(paused_at + pause).min(LAG_MAX).max(lag * 7 / 8);
        // A single request that got its response needs no probe.
        let is_busy = traffic.notified().now_or_never().is_some() || link.has_pending_requests();
        if !(link.inner.wants_probe.take() || is_busy) {
            continue;
        }
        let (began, probe) = (runtime.now(), supervisor.probe());
        let mut response = pin!(link.probe(&probe, began + TIMEOUT));
        let mut patience = STALLED_AFTER;
        let response = loop {
            match timeout(runtime, patience, &mut response).await {
                Ok(response) => break response,
                Err(_) => alarms.stalled.notify(),
            }
            patience *= 2;
        };
        let reply = match response {
            Ok(reply) => reply,
            Err(RequestError::Refused(_)) => Default::default(),
            Err(_) => continue,
        };
        let round_trip = runtime.now().since(began);
        (fastest, count) = (fastest.min(round_trip), count + 1);
        let is_late = round_trip > 2 * fastest + LATE_AFTER + LAGS_PER_PROBE * lag;
        // A path may have been slow from the start. It is questioned ever more rarely, because it may just be long.
        if is_late || (fastest > LATE_AFTER && count.is_power_of_two()) {
            alarms.late.notify();
        }
        supervisor.on_probed(round_trip, &reply);
    }
}
