//! Measures one core's vitals, and decides whether its node is impaired; see [`crate::peers::health`].
//!
//! One slow or hung core impairs the whole node, because the requests of its other cores pass through that core.

use std::rc::Rc;
use std::time::Duration;

use krita_node_request::{Lifecycle, LocalNode, RunningConfig};
use krita_node_time::pulses::Pulse;
use krita_runtime::{CoreId, Instant, Runtime};

use crate::handles::{Handles, ReplicaSet};
use crate::peers::Peers;
use crate::peers::health::{Impairment, Vitals};

const PULSE_INTERVAL: Duration = Duration::from_millis(500);

/// The peers are assessed once in this many pulses.
const PULSES_PER_PERIOD: u16 = 2;

/// A core is hung if it has had no pulse while this one had this many. A pause of the whole machine therefore does not
/// count.
const MISSED_PULSES_MAX: u32 = 4;

pub struct HealthMonitor {
    runtime: Runtime,
    node: Rc<LocalNode>,
    running: Rc<RunningConfig>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    siblings: Siblings,
    /// When the vitals were last measured, and the core's CPU time until then.
    measured: (Instant, Duration),
    /// Whether the slowest log then waited mostly for maintenance.
    is_throttled: bool,
}

/// The last beat of each core of the node, and how often it has been seen again since.
struct Siblings(Vec<(u16, u32)>);

impl HealthMonitor {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            running: handles.running.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
            siblings: Siblings(vec![(0, 0); handles.mesh.cores().into()]),
            measured: (handles.runtime.now(), handles.runtime.core_statistics().cpu_time),
            is_throttled: false,
        }
    }

    /// Runs until the node begins to shut down.
    pub async fn run(mut self) {
        // `lag` is a moving average of how late this task wakes.
        let (mut pulse, mut lag) = (Pulse::default(), Duration::ZERO);
        while !self.lifecycle.is_ending() && !self.lifecycle.is_stopping() {
            let now = self.runtime.now();
            pulse.beat = pulse.beat.checked_add(1).unwrap_or(1);
            if pulse.beat.is_multiple_of(PULSES_PER_PERIOD) {
                self.measure(now);
                self.peers.assess_health(now);
            }
            let health = self.peers.health();
            if !pulse.is_slow {
                // A verdict keeps the cause with which it began.
                pulse.has_slow_writes = health.has_slow_writes(lag);
                pulse.is_throttled = self.is_throttled;
            }
            pulse.is_slow = health.is_slow(now) && self.running.config().evict_when_slow;
            let pulses =
                self.node.input().pulses.exchange(self.runtime.core().0.into(), self.siblings.0.len(), pulse);
            let impairment = self.siblings.check(pulses);
            match (health.impairment(), impairment) {
                (None, Some(cause)) => {
                    tracing::warn!(%cause, "this node is impaired; transferring its leaderships")
                }
                (Some(_), None) => tracing::info!("this node has recovered, and may lead again"),
                (None, None) | (Some(_), Some(_)) => {}
            }
            health.set_impairment(impairment);
            // Uneven intervals keep this timer from falling into step with a periodic pause.
            let interval = PULSE_INTERVAL * [89, 111, 79, 121][usize::from(pulse.beat % 4)] / 100;
            self.runtime.sleep(interval).await;
            lag = (3 * lag + self.runtime.now().since(now).saturating_sub(interval)) / 4;
        }
    }

    fn measure(&mut self, now: Instant) {
        let cpu_time = self.runtime.core_statistics().cpu_time;
        let (then, cpu_before) = std::mem::replace(&mut self.measured, (now, cpu_time));
        let cpu_per_mille =
            (1e3 * cpu_time.saturating_sub(cpu_before).div_duration_f64(now.since(then))) as u32;
        let mut guard = self.replicas.serving_mut();
        let logs = guard.iter_mut().flat_map(|serving| &mut serving.logs);
        let slowest = logs.map(|log| log.take_write_latency(now)).max_by_key(|latency| latency.mean);
        // Writes also wait for free space, which the disk space monitor handles.
        let latency = slowest.filter(|_| self.peers.own_space().is_ample()).unwrap_or_default();
        self.is_throttled = latency.is_throttled;
        self.peers.health().set_vitals(Vitals { write_latency: latency.mean, cpu_per_mille });
    }
}

impl Siblings {
    /// Takes the latest pulse of each core, and returns the node's worst impairment.
    fn check(&mut self, pulses: impl Iterator<Item = Pulse>) -> Option<Impairment> {
        let (mut hung, mut slow) = (None, None);
        for ((pulse, (beat, missed)), core) in pulses.zip(&mut self.0).zip((0..).map(CoreId)) {
            // A core that still opens its logs has no pulse yet, however long that takes.
            *missed = if pulse.beat == *beat && pulse.beat != 0 { missed.saturating_add(1) } else { 0 };
            *beat = pulse.beat;
            if *missed >= MISSED_PULSES_MAX {
                hung.get_or_insert(Impairment::Hung(core));
            } else if pulse.is_slow {
                slow.get_or_insert(if pulse.has_slow_writes {
                    if pulse.is_throttled { Impairment::Throttled } else { Impairment::SlowDisk }
                } else {
                    Impairment::Slow(core)
                });
            }
        }
        hung.or(slow)
    }
}

#[cfg(test)]
mod tests {
    use krita_node_time::pulses::Pulses;

    use super::*;

    #[test]
    fn throttled_writes_impair_the_node_without_blaming_the_disk() {
        let pulses = Pulses::default();
        for (is_throttled, cause) in [(false, Impairment::SlowDisk), (true, Impairment::Throttled)] {
            let pulse = Pulse { beat: 1, is_slow: true, has_slow_writes: true, is_throttled };
            assert_eq!(Siblings(vec![(0, 0)]).check(pulses.exchange(0, 1, pulse)), Some(cause));
        }
    }

    #[test]
    fn core_is_hung_only_after_it_has_served_and_until_it_resumes() {
        let mut siblings = Siblings(vec![(0, 0)]);
        let mut after = |beat, checks| {
            let pulse = Pulse { beat, ..Pulse::default() };
            (0..checks).fold(None, |_, _| siblings.check([pulse].into_iter()))
        };
        assert_eq!([after(0, 100), after(1, 4)], [None, None]);
        assert_eq!([after(1, 1), after(2, 1)], [Some(Impairment::Hung(CoreId(0))), None]);
    }
}
