//! Which nodes are *impaired*: alive, but so slow that they must not lead. Each core has its own [`Health`].
//!
//! A node cannot measure its own speed, and one observer may be at fault itself (Huang et al., *Gray Failure*, HotOS
//! 2017). So the decision has two steps, whose messages are the links' probes:
//!
//! 1. `observations`: each core compares its peers with each other, and *accuses* one that stays much slower.
//! 2. `verdict`: a core is slow if most of the nodes that probe it accuse it, and at least two.
//!
//! Nothing here is replicated, so it also works while shard 0 is slow. It only moves leaderships, so a wrong verdict
//! costs time but no data. `replication::health_monitor` combines the verdicts of a node's cores.

mod distances;
mod observations;
mod verdict;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::{CoreId, Instant};

use self::distances::Distances;
use self::observations::Observations;
pub(super) use self::observations::Zone;
use self::verdict::Verdict;
use crate::peers::PeerCore;

/// A report is outdated after this long.
const REPORT_TTL: Duration = Duration::from_secs(4);

/// A slow core explains a write latency of up to this many times the lag of its timers.
const WRITE_LAGS_MAX: u32 = 10;

/// Why a node is impaired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Impairment {
    Slow(CoreId),
    SlowDisk,
    Throttled,
    Hung(CoreId),
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slow(core) => write!(f, "{core} is slow to respond (check the CPU and the network)"),
            Self::SlowDisk => write!(f, "the disk is slow"),
            Self::Throttled => write!(f, "writes are throttled because maintenance lags"),
            Self::Hung(core) => write!(f, "{core} is hung"),
        }
    }
}

/// What a core has measured of itself in the last period.
#[derive(Clone, Copy, Default, Debug)]
pub struct Vitals {
    /// The mean latency of its log writes; zero if it is unknown.
    pub(crate) write_latency: Duration,
    /// The share of the time in which it ran on a CPU.
    pub(crate) cpu_per_mille: u32,
}

/// One core's view of its peers' health and of its own node's.
#[derive(Default)]
pub struct Health {
    pub(super) distances: RefCell<Distances>,
    observations: RefCell<Observations>,
    verdict: RefCell<Verdict>,
    vitals: Cell<Vitals>,
    impairment: Cell<Option<Impairment>>,
}

impl Health {
    /// Why this node is impaired, if it is.
    pub fn impairment(&self) -> Option<Impairment> {
        self.impairment.get()
    }

    pub(crate) fn set_impairment(&self, impairment: Option<Impairment>) {
        if self.impairment.replace(impairment).is_some() && impairment.is_none() {
            self.verdict.borrow_mut().record_recovery();
        }
    }

    pub fn set_vitals(&self, vitals: Vitals) {
        self.vitals.set(vitals);
    }

    /// Whether the peers find this core slow.
    pub fn is_slow(&self, now: Instant) -> bool {
        self.verdict.borrow_mut().is_slow(now)
    }

    /// Whether this core's log writes alone are slow enough for an accusation. A core whose timers `lag` also notices
    /// the end of a write late, which is not the disk's fault.
    pub(crate) fn has_slow_writes(&self, lag: Duration) -> bool {
        self.vitals.get().write_latency > observations::DELAY_MIN.max(lag * WRITE_LAGS_MAX)
    }

    /// Whether another node reports that it is impaired.
    pub fn is_impaired(&self, node_number: u32) -> bool {
        self.observations.borrow().is_impaired(node_number)
    }

    /// Responds to a member's probe.
    pub(super) fn on_probe(&self, node_number: u32, probe: v1::Probe, now: Instant) -> v1::ProbeReply {
        self.verdict.borrow_mut().record(node_number, probe.slow, now);
        let Vitals { write_latency, cpu_per_mille } = self.vitals.get();
        v1::ProbeReply {
            impaired: self.impairment().is_some(),
            padding: probe.padding,
            write_latency_us: u32::try_from(write_latency.as_micros()).unwrap_or(u32::MAX),
            cpu_per_mille,
            distances: Vec::new(),
        }
    }

    pub(super) fn probe_for(&self, peer: PeerCore) -> v1::Probe {
        v1::Probe { slow: self.observations.borrow().accuses(peer), ..Default::default() }
    }

    pub(super) fn on_probed(
        &self,
        peer: PeerCore,
        round_trip: Duration,
        reply: &v1::ProbeReply,
        now: Instant,
    ) {
        self.observations.borrow_mut().record(peer, round_trip, reply, now);
        let cpu_per_mille = reply.cpu_per_mille.max(self.vitals.get().cpu_per_mille);
        let is_loaded = cpu_per_mille >= observations::SATURATED_PER_MILLE
            || reply.impaired
            || self.impairment().is_some();
        let round_trip_us = u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX);
        self.distances.borrow_mut().record(peer.node_number, round_trip_us, is_loaded, &reply.distances);
    }

    /// Ends a period. Returns whether the next one needs probes even of idle links.
    pub(super) fn assess(&self, now: Instant, zone_of: impl Fn(u32) -> Zone) -> bool {
        self.observations.borrow_mut().assess(now, self.vitals.get(), zone_of)
            || self.verdict.borrow().has_accuser()
    }

    /// Whether this core has recently measured a peer.
    pub(super) fn has_observed(&self, peer: PeerCore, now: Instant) -> bool {
        self.observations.borrow().is_current(peer, now)
    }

    /// Disregards how slow a node has been so far, because it has had more work than the others.
    pub(crate) fn excuse(&self, node_number: u32) {
        self.observations.borrow_mut().excuse(node_number);
    }

    /// Forgets a node that has restarted, except for its distance.
    pub(super) fn forget(&self, node_number: u32) {
        self.observations.borrow_mut().forget(node_number);
    }
}
