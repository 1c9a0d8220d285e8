//! Injects faults, on a schedule that is drawn from the seed during the run. Every fault ends, and every stopped node
//! restarts.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::sim::{HostId, Latency, Random};

use super::cluster::{Cluster, State};
use super::observer::Observed;
use super::plan::healthy_network;
use super::rot::{self, Rot};
use super::scenario::clocks::{self, Lags};
use super::workload::Scene;

/// A node measures its free space again, and tells its peers, within this time.
const SPACE_KNOWN_WITHIN: Duration = Duration::from_secs(2);

/// A scheduled action.
#[derive(Clone, Copy, Debug)]
enum Act {
    /// Inject a random fault.
    Strike,
    /// Inject a fault that is required in every run.
    Must(Fault),
    Boot(usize),
    Join(usize),
    Resume(usize),
    HealNetwork,
    CalmNetwork,
    CalmDisk(usize),
    PowerCut(usize),
    /// The start and the end of a fault of the bad disk.
    Rot,
    CalmRot,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerCutOne,
    PowerCutMajority,
    PowerCutAll,
    /// One node stays down until the others have truncated the entries that it needs.
    Away,
    Kill,
    Stop,
    Pause,
    /// A leader's node is partitioned from the other nodes, but not from the clients.
    CutOffLeader,
    CutOff,
    OneWay,
    Split,
    Resets,
    Lossy,
    SlowNetwork,
    SlowDisk,
    HangingDisk,
    FailingDisk,
    WallClock,
}

/// The relative frequency of each fault.
const WEIGHTS: [(Fault, u64); 17] = [
    (Fault::PowerCutOne, 10),
    (Fault::PowerCutMajority, 4),
    (Fault::PowerCutAll, 3),
    (Fault::Kill, 6),
    (Fault::Stop, 3),
    (Fault::Pause, 7),
    (Fault::CutOffLeader, 9),
    (Fault::CutOff, 5),
    (Fault::OneWay, 6),
    (Fault::Split, 3),
    (Fault::Resets, 6),
    (Fault::Lossy, 5),
    (Fault::SlowNetwork, 4),
    (Fault::SlowDisk, 6),
    (Fault::HangingDisk, 3),
    (Fault::FailingDisk, 2),
    (Fault::WallClock, 2),
];

/// The faults that every full run injects. The two numbers bound the start of each fault, as percentages of the run's
/// duration.
const REQUIRED: [(u64, u64, Fault); 5] = [
    (5, 40, Fault::Away),
    (5, 45, Fault::CutOffLeader),
    (50, 90, Fault::CutOffLeader),
    (20, 60, Fault::PowerCutMajority),
    (60, 95, Fault::PowerCutOne),
];

/// The fault injector.
pub(crate) struct Nemesis {
    cluster: Rc<Cluster>,
    scene: Rc<Scene>,
    observed: Rc<RefCell<Observed>>,
    clients: Vec<HostId>,
    random: Random,
    /// The kinds of faults to choose from, each with its relative frequency.
    weights: Vec<(Fault, u64)>,
    /// The shortest and longest duration of [`Fault::Away`], in milliseconds.
    away_ms: (u64, u64),
    /// The scheduled actions, sorted by time and then by the order in which they were scheduled.
    acts: BTreeMap<(Duration, u64), Act>,
    scheduled: u64,
    /// For each node, the symptoms of the faults that its disk has had. A fatal error must contain one of them.
    excused: Vec<BTreeSet<&'static str>>,
    /// The node with a bad disk, if the run has one.
    rot: Option<Rot>,
    pub(crate) counts: Counts,
    pub(crate) lags: Lags,
    /// The periods in which a leader may have considered a disk full.
    pub(crate) full_disks: Vec<Range<Duration>>,
}

/// Statistics of the injected faults.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) faults: u64,
    pub(crate) excused_failures: u64,
}

impl Nemesis {
    pub(crate) fn new(
        cluster: Rc<Cluster>,
        scene: Rc<Scene>,
        observed: Rc<RefCell<Observed>>,
        clients: Vec<HostId>,
        rot: Option<Rot>,
    ) -> Self {
        let random = cluster.simulation.random();
        let excused = vec![BTreeSet::new(); cluster.nodes.len()];
        Self {
            cluster,
            scene,
            observed,
            clients,
            random,
            weights: WEIGHTS.to_vec(),
            away_ms: (10_000, 18_000),
            acts: BTreeMap::new(),
            scheduled: 0,
            excused,
            rot,
            counts: Counts::default(),
            lags: Lags::default(),
            full_disks: Vec::new(),
        }
    }

    /// The node whose disk is bad.
    pub(crate) fn bad_disk(&self) -> Option<usize> {
        self.rot.as_ref().map(|rot| rot.position)
    }

    /// Injects faults for the plan's duration, and then ends them all.
    pub(crate) fn run(&mut self) {
        self.run_with(REQUIRED);
    }

    /// Like [`Self::run`], for a short run. Each seed uses about half of the kinds of faults, so that the cluster still
    /// makes progress and rare kinds often coincide (swarm testing). The caller injects any wall clock faults.
    pub(crate) fn run_with_some_faults(&mut self) {
        let random = &self.random;
        self.weights.retain(|(fault, _)| match fault {
            Fault::WallClock => false,
            // Kills are always enabled, so that at least one kind remains.
            Fault::Kill => true,
            _ => random.chance(0.5),
        });
        self.away_ms = (3_000, 8_000);
        let required: Vec<_> = REQUIRED.into_iter().filter(|_| random.chance(0.4)).collect();
        self.run_with(required);
    }

    fn run_with(&mut self, required: impl IntoIterator<Item = (u64, u64, Fault)>) {
        let simulation = self.cluster.simulation.clone();
        let (start, load) = (simulation.now(), self.cluster.plan.load);
        let end = start + load;
        self.schedule(Duration::from_millis(500), Act::Strike);
        let sometime = |random: &Random, from: u64, to: u64| load * random.between(from, to) as u32 / 100;
        for (from, to, fault) in required {
            let when = sometime(&self.random, from, to);
            self.schedule(when, Act::Must(fault));
        }
        for position in self.cluster.in_state(State::Absent) {
            let when = sometime(&self.random, 0, 50);
            self.schedule(when, Act::Join(position));
        }
        if let Some(rot) = &self.rot {
            let pause = rot.pause();
            self.schedule(pause, Act::Rot);
        }
        while let Some((&(at, number), &act)) = self.acts.first_key_value() {
            if at >= end {
                break;
            }
            // The action stays scheduled meanwhile, which shows that the fault that it ends is in place.
            self.wait_until(at);
            self.acts.remove(&(at, number));
            self.act(act);
        }
        self.wait_until(end);
        self.end_all_faults();
    }

    /// Lets time pass. Restarts nodes that exit, and reports a violation unless a disk fault explains the error.
    pub(crate) fn wait_until(&mut self, until: Duration) {
        let simulation = self.cluster.simulation.clone();
        loop {
            let now = simulation.now();
            if now >= until {
                return;
            }
            simulation.run_for((until - now).min(Duration::from_millis(250)));
            self.supervise();
            if let Some(recovery) = self.clock_recovery() {
                self.lags.record_disturbance(now..simulation.now() + recovery);
            }
        }
    }

    /// If a fault may keep a node from reading the others' clocks, how long that can outlast the fault.
    fn clock_recovery(&self) -> Option<Duration> {
        if self.cluster.nodes.iter().any(|node| !matches!(node.state.get(), State::Up | State::Absent)) {
            return Some(clocks::CONNECTS_WITHIN);
        }
        let recovery = |act: &Act| match act {
            Act::HealNetwork => Some(clocks::CONNECTS_WITHIN),
            // A bad disk delays the start of a node.
            Act::CalmNetwork | Act::CalmDisk(_) | Act::CalmRot => Some(clocks::READS_WITHIN),
            Act::Strike
            | Act::Must(_)
            | Act::Boot(_)
            | Act::Join(_)
            | Act::Resume(_)
            | Act::PowerCut(_)
            | Act::Rot => None,
        };
        self.acts.values().filter_map(recovery).max()
    }

    fn supervise(&mut self) {
        for (position, failure) in self.cluster.take_failures() {
            let (node, symptoms) = (position + 1, &self.excused[position]);
            if symptoms.iter().any(|symptom| failure.contains(symptom)) {
                self.counts.excused_failures += 1;
            } else {
                self.scene
                    .violation(format!("node {node} failed: {failure}; its disk explains only {symptoms:?}"));
            }
        }
        for position in 0..self.cluster.nodes.len() {
            let node = &self.cluster.nodes[position];
            let is_gone = matches!(node.state.get(), State::Up | State::Stopping)
                && !self.cluster.simulation.is_running(node.host);
            if is_gone {
                node.state.set(State::Down);
                self.cluster.simulation.disk(node.host).fail_writes(0);
                let pause = self.between(200, 2_000);
                self.schedule(pause, Act::Boot(position));
            }
        }
    }

    /// Ends every fault.
    fn end_all_faults(&mut self) {
        self.acts.clear();
        self.heal_network();
        self.calm_network();
        self.calm_rot();
        for position in 0..self.cluster.nodes.len() {
            self.calm_disk(position);
            self.cluster.resume(position);
        }
        for position in self.cluster.in_state(State::Down) {
            self.cluster.boot(position);
        }
        tracing::info!("all faults have ended");
    }

    /// Lets time pass, and then starts every node that is down. For use after [`Nemesis::run`].
    pub(crate) fn settle(&mut self, duration: Duration) {
        let until = self.cluster.simulation.now() + duration;
        self.wait_until(until);
        self.acts.clear();
        for position in self.cluster.in_state(State::Down) {
            self.cluster.boot(position);
        }
    }

    fn schedule(&mut self, after: Duration, act: Act) {
        self.scheduled += 1;
        self.acts.insert((self.cluster.simulation.now() + after, self.scheduled), act);
    }

    fn between(&self, low_ms: u64, high_ms: u64) -> Duration {
        Duration::from_millis(self.random.between(low_ms, high_ms))
    }

    fn act(&mut self, act: Act) {
        match act {
            Act::Strike => {
                let fault = self.draw();
                self.strike(fault);
                let mean = self.cluster.plan.calm_mean.as_millis() as u64;
                let pause = self.between(mean / 5, mean * 9 / 5);
                self.schedule(pause, Act::Strike);
            }
            Act::Must(fault) => self.strike(fault),
            Act::Boot(position) => self.boot(position),
            Act::Join(position) => self.cluster.boot(position),
            Act::Resume(position) => self.cluster.resume(position),
            Act::HealNetwork => self.heal_network(),
            Act::CalmNetwork => self.calm_network(),
            Act::CalmDisk(position) => self.calm_disk(position),
            Act::PowerCut(position) => self.power_cut(position, 100, 4_000),
            Act::Rot => self.rot(),
            Act::CalmRot => self.calm_rot(),
        }
    }

    fn rot(&mut self) {
        let Some(rot) = &self.rot else { return };
        let disk = self.cluster.simulation.disk(self.cluster.nodes[rot.position].host);
        let ((fault, lasts), pause) = (rot.strike(&disk), rot.pause());
        self.excused[rot.position].extend(fault.symptoms());
        if matches!(fault, rot::Fault::Full) {
            let now = self.cluster.simulation.now();
            self.full_disks.push(now..now + lasts + SPACE_KNOWN_WITHIN);
        }
        self.schedule(lasts, Act::CalmRot);
        self.schedule(lasts + pause, Act::Rot);
    }

    fn calm_rot(&self) {
        if let Some(rot) = &self.rot {
            rot::calm(&self.cluster.simulation.disk(self.cluster.nodes[rot.position].host));
        }
    }

    fn boot(&mut self, position: usize) {
        if self.cluster.nodes[position].state.get() != State::Down {
            return;
        }
        self.cluster.boot(position);
        if self.random.chance(0.15) {
            // Cut the power again during recovery.
            let soon = self.between(1, 400);
            self.schedule(soon, Act::PowerCut(position));
        }
    }

    fn draw(&self) -> Fault {
        let total: u64 = self.weights.iter().map(|(_, weight)| weight).sum();
        let mut ticket = self.random.below(total);
        for &(fault, weight) in &self.weights {
            match ticket.checked_sub(weight) {
                Some(rest) => ticket = rest,
                None => return fault,
            }
        }
        unreachable!("the ticket is below the total")
    }

    fn strike(&mut self, fault: Fault) {
        tracing::info!(?fault, "injecting a fault");
        self.counts.faults += 1;
        let all = self.cluster.nodes.len();
        match fault {
            Fault::PowerCutOne => self.power_cut_some(1),
            Fault::PowerCutMajority => self.power_cut_some(all / 2 + 1),
            Fault::PowerCutAll => self.power_cut_some(all),
            Fault::Away => self.away(),
            Fault::Kill => self.with_one_up(|this, position| {
                this.cluster.kill(position);
                let pause = this.between(50, 3_000);
                this.schedule(pause, Act::Boot(position));
            }),
            Fault::Stop => self.with_one_up(|this, position| this.cluster.stop(position)),
            Fault::Pause => self.with_one_up(|this, position| {
                let pause = this.between(100, 5_000);
                // A stopped wall clock is wrong afterwards, which only runs with wrong clocks allow for.
                let has_wrong_clocks = this.weights.iter().any(|(it, _)| matches!(it, Fault::WallClock));
                if has_wrong_clocks && !this.cluster.plan.leader_lease && this.random.chance(0.7) {
                    this.cluster.pause_machine(position);
                } else {
                    this.cluster.pause(position);
                }
                this.schedule(pause, Act::Resume(position));
            }),
            Fault::CutOffLeader | Fault::CutOff | Fault::OneWay | Fault::Split => self.partition(fault),
            Fault::Resets | Fault::Lossy | Fault::SlowNetwork => self.disturb_network(fault),
            Fault::SlowDisk | Fault::HangingDisk | Fault::FailingDisk => self.disturb_disk(fault),
            Fault::WallClock => self.with_one_up(|this, position| {
                let milliseconds = this.random.between(0, 6_000) as i64 - 3_000;
                this.cluster.simulation.step_wall_clock(this.cluster.nodes[position].host, milliseconds);
            }),
        }
    }

    fn with_one_up(&mut self, action: impl FnOnce(&mut Self, usize)) {
        let up = self.cluster.in_state(State::Up);
        if !up.is_empty() {
            let position = up[self.random.index(up.len())];
            action(self, position);
        }
    }

    fn power_cut_some(&mut self, count: usize) {
        let mut victims = self.cluster.in_state(State::Up);
        victims.extend(self.cluster.in_state(State::Paused));
        while victims.len() > count {
            victims.remove(self.random.index(victims.len()));
        }
        // Usually cut the power while the victims' disks are busy, so that writes are torn.
        let is_busy = self.random.chance(0.75);
        let delay = self.between(50, 400);
        for position in victims {
            if is_busy {
                let slowness = self.between(20, 120);
                self.cluster.simulation.disk(self.cluster.nodes[position].host).slow(slowness);
                self.schedule(delay, Act::PowerCut(position));
            } else {
                self.power_cut(position, 100, 4_000);
            }
        }
    }

    fn power_cut(&mut self, position: usize, low_ms: u64, high_ms: u64) {
        if self.cluster.nodes[position].state.get() == State::Down {
            return;
        }
        self.cluster.power_cut(position);
        self.calm_disk(position);
        let pause = self.between(low_ms, high_ms);
        self.schedule(pause, Act::Boot(position));
    }

    fn away(&mut self) {
        let is_cut = self.random.chance(0.5);
        let (low_ms, high_ms) = self.away_ms;
        self.with_one_up(|this, position| match is_cut {
            true => this.power_cut(position, low_ms, high_ms),
            false => {
                this.cluster.kill(position);
                let pause = this.between(low_ms, high_ms);
                this.schedule(pause, Act::Boot(position));
            }
        });
    }

    fn partition(&mut self, fault: Fault) {
        let network = self.cluster.simulation.network();
        let hosts: Vec<HostId> = self.cluster.nodes.iter().map(|node| node.host).collect();
        let victim = match fault {
            Fault::CutOffLeader => {
                let leading: Vec<usize> = self.observed.borrow().leading.values().copied().collect();
                match leading.is_empty() {
                    true => self.random.index(hosts.len()),
                    false => leading[self.random.index(leading.len())],
                }
            }
            _ => self.random.index(hosts.len()),
        };
        let others: Vec<HostId> = hosts.iter().copied().filter(|host| *host != hosts[victim]).collect();
        match fault {
            // The followers take the leader for dead, while it still serves reads under its lease.
            Fault::CutOffLeader if self.random.chance(0.4) => {
                others.iter().for_each(|other| network.reject(hosts[victim], *other));
            }
            Fault::OneWay => {
                let outward = self.random.chance(0.5);
                let is_partial = self.random.chance(0.4);
                for other in others.iter().take(if is_partial { 1 } else { others.len() }) {
                    match outward {
                        true => network.partition_one_way(hosts[victim], *other),
                        false => network.partition_one_way(*other, hosts[victim]),
                    }
                }
            }
            Fault::Split => {
                // A partial partition: two nodes cannot reach each other, but the others reach both.
                network.partition(hosts[victim], others[self.random.index(others.len())]);
            }
            _ => {
                for other in &others {
                    network.partition(hosts[victim], *other);
                }
                if matches!(fault, Fault::CutOff) && self.random.chance(0.5) {
                    for client in &self.clients {
                        network.partition(hosts[victim], *client);
                    }
                }
            }
        }
        let pause = self.between(500, 7_000);
        self.schedule(pause, Act::HealNetwork);
    }

    fn disturb_network(&mut self, fault: Fault) {
        let network = self.cluster.simulation.network();
        match fault {
            Fault::Resets => {
                let hosts: Vec<HostId> = self
                    .cluster
                    .nodes
                    .iter()
                    .map(|node| node.host)
                    .chain(self.clients.iter().copied())
                    .collect();
                let victim = self.cluster.nodes[self.random.index(self.cluster.nodes.len())].host;
                for host in hosts {
                    if self.random.chance(0.7) {
                        network.reset_connections(victim, host);
                    }
                }
                network.set_reset_chance(0.01);
            }
            Fault::Lossy => network.set_loss_chance(0.05),
            _ => {
                let latency_ms = self.random.between(20, 250);
                let now = self.cluster.simulation.now();
                self.lags.record_delay(now..now, Duration::from_millis(latency_ms));
                network.set_latency(Latency::millis(1, latency_ms));
            }
        }
        let pause = self.between(500, 4_000);
        self.schedule(pause, Act::CalmNetwork);
    }

    fn disturb_disk(&mut self, fault: Fault) {
        let delay = self.between(5, 150);
        let failing = u32::try_from(self.random.between(1, 3)).expect("the number is small");
        let is_sync = self.random.chance(0.3);
        self.with_one_up(|this, position| {
            let disk = this.cluster.simulation.disk(this.cluster.nodes[position].host);
            match fault {
                Fault::SlowDisk => disk.slow(delay),
                Fault::HangingDisk => disk.hang(),
                _ => {
                    this.excused[position].insert(rot::EIO);
                    match is_sync {
                        true => disk.fail_syncs(failing),
                        false => disk.fail_writes(failing),
                    }
                }
            }
            let pause = this.between(300, 4_000);
            this.schedule(pause, Act::CalmDisk(position));
        });
    }

    fn heal_network(&self) {
        self.cluster.simulation.network().heal_all();
    }

    fn calm_network(&self) {
        let (network, healthy) = (self.cluster.simulation.network(), healthy_network());
        network.set_latency(healthy.latency);
        network.set_loss_chance(healthy.loss_chance);
        network.set_reset_chance(healthy.reset_chance);
    }

    fn calm_disk(&self, position: usize) {
        let disk = self.cluster.simulation.disk(self.cluster.nodes[position].host);
        disk.slow(Duration::ZERO);
        disk.unhang();
        disk.fail_writes(0);
        disk.fail_syncs(0);
    }
}
