//! Corruption on several replicas. A shard must repair itself while a majority has intact logs and every key has one
//! readable copy. Otherwise only the unreadable keys may be lost.
//!
//! A run reads the files to place its faults, and then observes the cluster only through requests. No read may return a
//! wrong or older value. Within a minute after the fault, every key must be readable and writable, a scrub must
//! find nothing, and the replicas must be equal.
//!
//! - `scenario`: what a seed selects. `places`: where a fault can hit.
//! - `client`: reads and writes of documents. `spaces`: the other key spaces. `admin`: scrubs and transfers.
//! - `directed`: fixed scripts for the cases that seeds rarely reach.
//! - `requests`: each kind of request, for a shard whose log is stalled.

mod admin;
mod client;
mod directed;
mod places;
mod requests;
mod scenario;
mod spaces;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::feature::{FEATURE_MAX, FEATURE_PREVIOUS};
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::sim::{DiskControl, Random};
use krita_tests::seeds;

use super::HEALS_WITHIN;
use crate::client::{Shared, node_status};
use crate::cluster::{CLUSTER_NAME, State};
use crate::placement::slice_of;
use crate::sharding::send;
use crate::trace::{self, EventLog};
use crate::{Counts, Run, checks};
use admin::{await_feature, drop_lost, reports, reshard, scrub, start_scrub, statuses};
use client::Client;
pub use directed::{
    delayed_repair, healed_stall, salvage, stall_with_unreadable_log, stalled_replay,
    writes_beside_a_lost_block,
};
use places::Place;
use scenario::{Circumstance, Fault, SLICES, Scenario, Subject};

/// The seeds below this one cover each circumstance and each key space.
pub const ROUND: usize = Circumstance::ALL.len();

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The first violation, followed by the scenario, its steps and the corrupted places.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    run_script(seed, shown, Trial::play)
}

fn run_script<T>(seed: u64, shown: bool, script: fn(&mut Trial) -> T) -> Result<T, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || {
        let mut trial = Trial::new(seed, event_log.clone());
        let outcome = seeds::caught(|| Ok(script(&mut trial)));
        outcome.map_err(|error| format!("{error}\n{:?}\n{}", trial.scenario, trial.steps.join("\n")))
    })
}

/// One run. Its methods panic at a violation.
struct Trial {
    run: Run,
    scenario: Scenario,
    random: Random,
    /// `None` while a step has the client.
    client: Option<Client>,
    deadline: Duration,
    /// The corrupted places, each with its node's position.
    placed: Vec<(usize, Place)>,
    /// The keys that may be unreadable until the operator drops them.
    excused: Vec<Bytes>,
    /// What has happened so far, for the report of a failure.
    steps: Vec<String>,
}

impl Trial {
    fn new(seed: u64, event_log: EventLog) -> Self {
        let random = Random::new(seed ^ 0x7265_7061);
        let scenario = Scenario::draw(seed, &random);
        let run = Run::with_plan(seed, event_log, &scenario.plan(&random), None);
        let host = run.clients[0];
        let lane = run.worker(host, 0, Shared::new(&run.simulation.runtime(host))).lane;
        let client = Some(Client::new(lane, scenario.subject));
        Self {
            run,
            scenario,
            random,
            client,
            deadline: HEALS_WITHIN,
            placed: Vec::new(),
            excused: Vec::new(),
            steps: Vec::new(),
        }
    }

    fn play(&mut self) -> Counts {
        self.prepare();
        self.deadline = self.run.simulation.now() + HEALS_WITHIN;
        let snapshots_before = self.run.event_log.counts().snapshots_installed;
        self.begin_fault();
        let is_merged_away = self.use_keys();
        let reports = self.check_replicas();
        let snapshots = self.run.event_log.counts().snapshots_installed - snapshots_before;
        let is_found = match self.scenario.fault {
            Fault::ReadErrors(_) | Fault::BadSector => self.run.simulation.statistics().failed_reads > 0,
            // The status does not count a file that fails to open, but a Raft snapshot then replaces the state.
            Fault::FlippedBit => reports > 0 || (self.scenario.subject.space().is_none() && snapshots > 0),
        };
        // A new leader's sweeper reads the idempotency records before the fault. A merge can then export them from the
        // cache, and delete their files before the first scrub.
        let may_be_unread = is_merged_away
            && self.scenario.subject == Subject::IdempotencyRecords
            && !self.scenario.scrubs_first;
        assert!(is_found || may_be_unread, "no node has found the corruption");
        if self.scenario.cuts_power {
            self.stop(&self.nodes());
            self.boot(&self.nodes());
            self.step("read after a power cut", async |client| client.read().await);
            self.check_replicas();
        }
        if self.scenario.circumstance.loses_keys() {
            let excused = std::mem::take(&mut self.excused);
            self.step("drop the lost keys", async |client| {
                drop_lost(client).await;
                client.take_back(excused).await;
            });
            self.check_replicas();
        }
        // This comes last, because the new values would hide a wrong repair.
        self.step("write every key", async |client| {
            client.write(1.0).await;
            client.read().await;
            client.check_subject().await;
        });
        assert!(self.run.event_log.counts().double_leaders.is_empty(), "a term had two leaders");
        let corrupted =
            self.nodes().into_iter().filter(|node| self.places_on(*node).next().is_some()).count();
        let mut counts = Counts::default();
        counts
            .add(["runs that hit one replica", "runs that hit two", "runs that hit three"][corrupted - 1], 1);
        counts.add("reports of corruption", reports);
        counts.add("Raft snapshots", snapshots);
        counts.add("simulated seconds", self.run.simulation.now().as_secs());
        counts
    }

    /// Writes the data, and stops all nodes to empty their caches.
    fn prepare(&mut self) {
        let circumstance = self.scenario.circumstance;
        let limit = (circumstance == Circumstance::Upgrade).then_some(FEATURE_PREVIOUS);
        self.run.cluster.feature_version_max.set(limit);
        let feature = limit.unwrap_or(FEATURE_MAX);
        self.boot(&self.nodes());
        self.step("write the data", async move |client| {
            await_feature(client, feature).await;
            if circumstance == Circumstance::Split {
                // Shard 1 then owns both slices, so that it can split between them.
                reshard(client, Change::Merge(v1::ClusterMerge { shard: 2, neighbour: 1 }), 1).await;
            }
            client.prepare_subject().await;
            client.fill().await;
        });
        self.stop(&self.nodes());
        self.run.cluster.feature_version_max.set(None);
    }

    /// Brings the nodes into the scenario's circumstance, and injects the fault.
    fn begin_fault(&mut self) {
        let mut nodes = self.nodes();
        let first = self.random.index(nodes.len());
        nodes.rotate_left(first);
        let victim_count = 2 + self.random.index(2);
        match self.scenario.circumstance {
            Circumstance::Calm | Circumstance::Split | Circumstance::Merge | Circumstance::Backup => {
                self.serve(&nodes);
                self.corrupt(&nodes[..victim_count], &nodes);
            }
            Circumstance::DeadNode => {
                self.serve(&nodes[..2]);
                self.corrupt(&nodes[..2], &nodes[..2]);
            }
            Circumstance::Rebuild => {
                self.serve(&nodes[..2]);
                self.corrupt(&nodes[..2], &nodes[..2]);
                self.disk(nodes[2]).wipe();
                self.boot(&nodes[2..]);
            }
            Circumstance::Restart | Circumstance::Upgrade => {
                self.corrupt(&nodes[..victim_count], &nodes);
                self.boot(&nodes);
            }
            Circumstance::IntactReplicaLags | Circumstance::IntactReplicaLagsBesideDeadNode => {
                let checkpoints = |trial: &Self| {
                    [0, 1].map(|at| places::checkpoint_index(&trial.disk(nodes[at]), trial.scenario.subject))
                };
                let before = checkpoints(self);
                self.serve(&nodes[..2]);
                self.step("write the newest entries", async |client| client.write(0.05).await);
                self.stop(&nodes[..2]);
                // The writes are small, but a checkpoint may still take them out of the logs. The lagging replica
                // then cannot catch up, so after a permanent fault only the other two have current copies.
                let is_outdated =
                    checkpoints(self) != before && !matches!(self.scenario.fault, Fault::ReadErrors(_));
                let dead = usize::from(
                    self.scenario.circumstance != Circumstance::IntactReplicaLags && !is_outdated,
                );
                self.corrupt(&nodes[dead..2], if is_outdated { &nodes[..2] } else { &nodes[dead..] });
                self.boot(&nodes[dead..]);
            }
            Circumstance::KeyLostEverywhere | Circumstance::KeyLostOnSingleNode => {
                self.serve(&nodes);
                self.lose_key();
            }
        }
    }

    /// Injects the fault on `victims`. Unless it passes, each key stays readable on one of `holders`; a victim is
    /// spared if it has no place that allows this.
    fn corrupt(&mut self, victims: &[usize], holders: &[usize]) {
        for &node in victims {
            let mut places = self.find_places(node);
            if let Fault::ReadErrors(duration) = self.scenario.fault {
                places.into_iter().for_each(|place| self.inject(node, place));
                let disk = self.disk(node);
                self.run.simulation.spawn_on(self.run.clients[0], move |runtime| async move {
                    runtime.sleep(duration).await;
                    disk.files().into_iter().for_each(|path| disk.clear_read_faults(path));
                });
                continue;
            }
            places.retain(|place| {
                let has_copy = |other: usize| !self.places_on(other).any(|bad| bad.overlaps(place));
                holders.iter().any(|&other| other != node && has_copy(other))
            });
            for _ in 0..places.len().min(1 + self.random.index(2)) {
                let place = places.swap_remove(self.random.index(places.len()));
                self.inject(node, place);
            }
        }
    }

    /// Corrupts the newest version of one key on every node. Only the keys that no node can look up are excused.
    fn lose_key(&mut self) {
        let mut client = self.client.take().expect("no step is running");
        let mut keys = client.keys_in(1);
        keys.retain(|key| client.documents.contains_key(key));
        // A bad sector may also hold a file's metadata, without which the only replica does not start.
        for place in self.find_places(0).iter().filter(|place| place.covers(&Bytes::new())) {
            keys.retain(|key| !place.keys.contains(key));
        }
        let lost = keys.swap_remove(self.random.index(keys.len()));
        for node in self.nodes() {
            let newest = self.find_places(node).into_iter().find(|place| place.keys.contains(&lost));
            self.inject(node, newest.expect("every key is in a run"));
        }
        (client.keys, self.excused) = client.keys.iter().cloned().partition(|key| {
            slice_of(key, SLICES) != 1 || self.placed.iter().any(|(_, place)| !place.covers(key))
        });
        assert!(!client.keys_in(1).is_empty(), "one block covers all keys of the shard");
        self.client = Some(client);
        self.step("delete and read the lost key", async move |client| client.touch_lost_key(lost).await);
    }

    /// Reads and writes the corrupted keys during the scenario's maintenance, and waits for that to end. Returns
    /// whether a merge has removed the subject's shard.
    fn use_keys(&mut self) -> bool {
        let Scenario { circumstance, scrubs_first, writes_first, .. } = self.scenario;
        if scrubs_first {
            let addresses = self.run.cluster.addresses();
            let mut victims: Vec<String> =
                self.placed.iter().map(|(node, _)| addresses[*node].clone()).collect();
            victims.dedup();
            self.step("start a scrub", async move |client| start_scrub(client, &victims).await);
        }
        let source = 1 + u32::from(self.random.chance(0.3));
        let merge = Change::Merge(v1::ClusterMerge { shard: source, neighbour: 3 - source });
        let split = Change::Split(v1::ClusterSplit { shard: 1, position: None });
        let transfers = [(Circumstance::Merge, merge, 1), (Circumstance::Split, split, 2)];
        let transfer = transfers.into_iter().find(|(of, ..)| *of == circumstance);
        if let Some((_, change, _)) = transfer.clone() {
            self.step(&format!("request {change:?}"), async move |client| {
                send(&mut client.lane, change).await
            });
        }
        if circumstance == Circumstance::Backup {
            self.step("back up", async |client| {
                while let Err(error) = client.back_up().await {
                    client.back_off(error.to_string()).await;
                }
            });
        }
        if writes_first {
            self.step("write some keys", async |client| client.write(0.2).await);
        }
        self.step("read every key", async |client| client.read().await);
        self.step("check the subject", async |client| client.check_subject().await);
        self.step("write some keys", async |client| client.write(0.1).await);
        if let Some((_, change, shards)) = transfer {
            self.step("finish the transfer", async move |client| reshard(client, change, shards).await);
        }
        if circumstance == Circumstance::Upgrade {
            self.step("finish the upgrade", async |client| await_feature(client, FEATURE_MAX).await);
        }
        circumstance == Circumstance::Merge && source == self.scenario.subject.shard()
    }

    /// Requires intact and equal replicas, unless keys are lost. Returns the number of corruptions found.
    fn check_replicas(&mut self) -> u64 {
        if !self.excused.is_empty() {
            return self.step("scrub", async |client| reports(&scrub(client).await));
        }
        let found = self.step("scrub until nothing is found", async |client| {
            loop {
                let before = reports(&statuses(client).await);
                let after = scrub(client).await;
                if reports(&after) == before
                    && after.iter().all(|it| checks::replicas_awaiting_repair(it) == 0)
                {
                    return before;
                }
                client.back_off("a scrub finds corruption, or a replica awaits its repair".to_owned()).await;
            }
        });
        // A dead node returns only now, so the others had to repair each other.
        self.boot(&self.run.cluster.in_state(State::Down));
        self.step("compare the replicas", async |client| {
            // Right after a restart, equal replicas may all have yet to apply the newest entries.
            client.read().await;
            while client.live.len() > 1 {
                let statuses: checks::Statuses = statuses(client).await.into_iter().enumerate().collect();
                let Some(difference) = checks::difference(&statuses) else { break };
                client.back_off(difference).await;
            }
            for address in &client.live {
                client.read_replicas(address).await;
            }
        });
        found
    }

    /// Runs a script on the client. It must end before the deadline.
    fn step<T: 'static>(&mut self, name: &str, script: impl AsyncFnOnce(&mut Client) -> T + 'static) -> T {
        self.note(name);
        let cluster = self.run.cluster.clone();
        let mut client = self.client.take().expect("no step is running");
        client.live =
            cluster.in_state(State::Up).iter().map(|node| cluster.nodes[*node].address.clone()).collect();
        let error = client.error.clone();
        error.borrow_mut().clear();
        let result = Rc::new(RefCell::new(None::<(Client, T)>));
        let slot = result.clone();
        self.run.simulation.spawn_on(self.run.clients[0], move |_| async move {
            let value = script(&mut client).await;
            slot.replace(Some((client, value)));
        });
        while self.run.simulation.now() < self.deadline {
            self.run.simulation.run_for(Duration::from_millis(10));
            for (node, failure) in cluster.take_failures() {
                // A node may refuse to start while it cannot read its files. An init system then restarts it.
                let is_excused =
                    matches!(self.scenario.fault, Fault::ReadErrors(_)) && failure.contains("os error");
                assert!(is_excused, "node {} failed: {failure}", node + 1);
                self.run.simulation.run_for(Duration::from_millis(500));
                self.boot(&[node]);
            }
            if let Some((client, value)) = result.take() {
                self.client = Some(client);
                return value;
            }
        }
        for address in cluster.addresses() {
            let problems = self.run.simulation.block_on(self.run.clients[1], async move |runtime| {
                let status =
                    node_status(&runtime, CLUSTER_NAME, &address, &mut None, Duration::from_secs(1)).await;
                format!("the problems of {address}: {:?}", status.map(|status| status.problems))
            });
            self.note(&problems);
        }
        panic!("cannot {name} within {HEALS_WITHIN:?}; the last error: {}", error.take());
    }

    fn serve(&mut self, nodes: &[usize]) {
        self.boot(nodes);
        self.step("elect a leader", async |client| {
            client.put_filler(1).await;
            client.pause().await;
        });
    }

    fn boot(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.note(&format!("start node {}", node + 1));
            self.run.cluster.boot(node);
        }
    }

    fn stop(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.note(&format!("cut the power of node {}", node + 1));
            self.run.cluster.power_cut(node);
        }
        self.run.simulation.run_for(Duration::from_millis(200));
    }

    fn find_places(&self, node: usize) -> Vec<Place> {
        let places = places::find(&self.disk(node), self.scenario.subject, self.scenario.fault);
        assert!(!places.is_empty(), "node {} has no file with the subject", node + 1);
        places
    }

    fn inject(&mut self, node: usize, place: Place) {
        self.note(&format!("on node {}, corrupt {place}", node + 1));
        place.inject(&self.disk(node), self.scenario.fault, &self.random);
        self.placed.push((node, place));
    }

    fn places_on(&self, node: usize) -> impl Iterator<Item = &Place> {
        self.placed.iter().filter(move |(on, _)| *on == node).map(|(_, place)| place)
    }

    fn nodes(&self) -> Vec<usize> {
        (0..self.run.cluster.nodes.len()).collect()
    }

    fn disk(&self, node: usize) -> DiskControl {
        self.run.simulation.disk(self.run.cluster.nodes[node].host)
    }

    fn note(&mut self, step: &str) {
        tracing::info!(step, "scenario");
        self.steps.push(format!("  {:.2?}: {step}", self.run.simulation.now()));
    }
}
