//! Corruption on several replicas. A shard must repair itself while a majority has intact logs and every key has one
//! readable copy. Otherwise only the unreadable keys may be lost.
//!
//! A run reads the files to place its faults, and then observes the cluster only through requests. No read may return a
//! wrong or older value. Within a minute after the fault, every key must be readable and writable, a scrub must
//! find nothing, and the replicas must be equal.
//!
//! - `scenario`: what a seed selects. `places`: where a fault can hit.
//! - `client`: reads and writes of documents. `spaces`: the other key spaces. `admin`: scrubs and transfers.
//! - `requests`: each kind of request, for a shard whose log is stalled.

mod admin;
mod client;
mod places;
mod requests;
mod scenario;
mod spaces;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::feature::Feature;
use krita_proto::keys::prefix_end;
use krita_proto::released::v1;
use krita_proto::released::v1::cluster_change::Change;
use krita_runtime::sim::{DiskControl, Random, ReadFault};
use krita_tests::seeds;
use kritaclient::json::Uniqueness;

use super::HEALS_WITHIN;
use crate::client::{Shared, node_status};
use crate::cluster::{CLUSTER_NAME, State};
use crate::placement::slice_of;
use crate::sharding::send;
use crate::trace::{self, EventLog};
use crate::{Counts, Run, checks};
use admin::{await_feature, drop_lost, leader, reports, reshard, scrub, start_scrub, statuses};
use client::{Client, PREFIX};
use places::Place;
use scenario::{Circumstance, Fault, SLICES, Scenario};

/// The seeds below this one cover each circumstance and each key space.
pub const ROUND: usize = Circumstance::ALL.len();

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The first violation, followed by the scenario, its steps and the corrupted places.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    run_script(seed, shown, Trial::play)
}

/// All replicas have a bad block around one key, but in different runs. A drop must keep what any of them can read.
///
/// # Errors
/// As for [`run`].
pub fn salvage(round: u64, shown: bool) -> Result<(), String> {
    let offset = Circumstance::KeyLostEverywhere as u64;
    run_script(round * ROUND as u64 + offset, shown, Trial::play_salvage)
}

/// All replicas must replay an acknowledged write that needs a lost block. The keys that it does not write must stay
/// readable and writable, with the same versions after a restart and a drop. No older value of the others may show.
///
/// # Errors
/// As for [`run`].
pub fn stalled_replay(shown: bool) -> Result<(), String> {
    run_script(Circumstance::KeyLostEverywhere as u64, shown, Trial::play_stalled_replay)
}

/// All replicas must replay transactions that need a lost block, which later becomes readable again. Reads and watches
/// must then show those transactions, and the writes of the stall with their acknowledged versions.
///
/// # Errors
/// As for [`run`].
pub fn healed_stall(shown: bool) -> Result<(), String> {
    run_script(Circumstance::KeyLostEverywhere as u64, shown, Trial::play_healed_stall)
}

/// The preferred leader has a bad block, and cannot create the file that repairs it. It must not lead until it can.
///
/// # Errors
/// As for [`run`].
pub fn delayed_repair(shown: bool) -> Result<(), String> {
    run_script(Circumstance::KeyLostEverywhere as u64, shown, Trial::play_delayed_repair)
}

/// A follower stalls at a bad block, and cannot read its later log entries either. It must still catch up.
///
/// # Errors
/// As for [`run`].
pub fn stall_with_unreadable_log(shown: bool) -> Result<(), String> {
    run_script(Circumstance::KeyLostEverywhere as u64, shown, Trial::play_stall_with_unreadable_log)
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
        self.use_keys();
        let reports = self.check_replicas();
        let snapshots = self.run.event_log.counts().snapshots_installed - snapshots_before;
        let is_found = match self.scenario.fault {
            Fault::ReadErrors(_) | Fault::BadSector => self.run.simulation.statistics().failed_reads > 0,
            // The status does not count a file that fails to open, but a Raft snapshot then replaces the state.
            Fault::FlippedBit => reports > 0 || (self.scenario.subject.space().is_none() && snapshots > 0),
        };
        assert!(is_found, "no node has found the corruption");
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

    fn play_salvage(&mut self) {
        self.prepare();
        self.deadline = self.run.simulation.now() + HEALS_WITHIN;
        let (leader, places, documents, kept) = loop {
            self.serve(&self.nodes());
            let leader = self.step("find the leader", async |client| leader(client).await);
            let places: Vec<_> = self.nodes().into_iter().map(|node| self.find_places(node)).collect();
            let documents = self.client.as_ref().expect("no step is running").documents.clone();
            let has_two_versions = |key: &&Bytes| {
                places.iter().all(|own| own.iter().filter(|place| place.keys.contains(*key)).count() > 1)
            };
            // The status names no start for a range that begins with the shard's first block.
            let kept = documents.keys().skip(documents.len() / 2).find(has_two_versions).cloned();
            if let Some(kept) = kept {
                break (leader, places, documents, kept);
            }
            self.step("add a run, because a replica has merged its own", async |client| {
                client.write_run(0.1).await;
            });
            self.stop(&self.nodes());
        };
        // The leader loses the newest version, and its followers lose the oldest.
        for (node, own) in places.iter().enumerate() {
            let mut blocks = own.iter().filter(|place| place.keys.contains(&kept));
            let block = if node == leader { blocks.next() } else { blocks.next_back() };
            self.inject(node, block.expect("the key is in two runs").clone());
        }
        let is_readable = |key: &Bytes| {
            self.placed.iter().any(|(node, bad)| {
                let mut newer = places[*node].iter().take_while(|place| place.keys != bad.keys);
                !bad.covers(key) || newer.any(|place| place.keys.contains(key))
            })
        };
        let excused: Vec<Bytes> =
            documents.keys().filter(|key| slice_of(key, SLICES) == 1 && !is_readable(key)).cloned().collect();
        assert!(!excused.contains(&kept), "the followers can read the key");
        self.step("drop the lost keys", async move |client| {
            scrub(client).await;
            drop_lost(client).await;
            client.keys.retain(|key| !excused.contains(key));
            client.take_back(excused).await;
            client.read().await;
        });
        self.check_replicas();
    }

    fn play_stalled_replay(&mut self) {
        self.prepare();
        self.deadline = self.run.simulation.now() + HEALS_WITHIN;
        self.serve(&self.nodes());
        let written = self.step("delete two keys after a checkpoint", async |client| {
            client.create_index(requests::INDEXED_PREFIX, Uniqueness::Global).await;
            client.write_run(0.0).await;
            let mut keys = client.keys_in(1);
            keys.retain(|key| client.documents.contains_key(key));
            let written = [keys[keys.len() * 3 / 4].clone(), keys[0].clone()];
            client.delete(&written).await;
            written
        });
        self.stop(&self.nodes());
        for node in self.nodes() {
            let newest = self.find_places(node).into_iter().find(|place| place.keys.contains(&written[0]));
            self.inject(node, newest.expect("every key is in a run"));
        }
        self.boot(&self.nodes());
        let mut excused = self.client.as_ref().expect("no step is running").keys_in(1);
        excused
            .retain(|key| written.contains(key) || self.placed.iter().any(|(_, place)| place.may_lose(key)));
        let excused = self.step("read and write during the stall", async move |client| {
            client.keys.retain(|key| !excused.contains(key));
            assert!(!client.keys_in(1).is_empty(), "one block covers all keys of the shard");
            client.read().await;
            for _ in 0..3 {
                client.write(0.3).await;
                client.read().await;
            }
            client.use_each_feature(1).await;
            excused
        });
        self.deadline = self.run.simulation.now() + HEALS_WITHIN;
        self.stop(&self.nodes());
        self.boot(&self.nodes());
        self.step("write after a restart, and drop the lost keys", async move |client| {
            client.read().await;
            client.write(0.3).await;
            client.get_each(8).await;
            client.use_each_feature(2).await;
            for key in written {
                client.expect_unreadable(key).await;
            }
            drop_lost(client).await;
            client.take_back(excused).await;
            client.read().await;
            client.use_each_feature(3).await;
        });
        self.check_replicas();
    }

    fn play_healed_stall(&mut self) {
        self.prepare();
        self.deadline = self.run.simulation.now() + HEALS_WITHIN;
        self.serve(&self.nodes());
        let (written, watches) = self.step("commit transactions after a checkpoint", async |client| {
            let mut keys = client.keys_in(1);
            keys.retain(|key| client.documents.contains_key(key));
            let written = [keys[keys.len() * 3 / 4].clone(), keys[keys.len() - 1].clone()];
            client.create_feed(PREFIX.into()).await;
            client.expected.puts.clear();
            let mut watches = Vec::new();
            for end in [written[0].clone(), prefix_end(PREFIX.as_bytes())] {
                let cursor = client.watch(&end, None).await.cursor;
                watches.push((end, cursor));
            }
            client.write_run(0.0).await;
            let remote = client.keys_in(2);
            client.delete_atomically([&written[0], &written[1], &remote[0]]).await;
            client.delete_atomically([&remote[1], &remote[2], &written[0]]).await;
            // This waits until the participants have finished.
            client.read().await;
            (written, watches)
        });
        self.stop(&self.nodes());
        for node in self.nodes() {
            let newest = self.find_places(node).into_iter().find(|place| place.keys.contains(&written[0]));
            self.placed.push((node, newest.expect("every key is in a run")));
        }
        // With a fixed seed, the second call restores the bits.
        let flip_bits = |trial: &Self| {
            for (node, place) in &trial.placed {
                place.inject(&trial.disk(*node), Fault::FlippedBit, &Random::new(1));
            }
        };
        flip_bits(self);
        self.boot(&self.nodes());
        let mut excused = self.client.as_ref().expect("no step is running").keys_in(1);
        excused
            .retain(|key| written.contains(key) || self.placed.iter().any(|(_, place)| place.may_lose(key)));
        let (end, cursor) = watches[0].clone();
        self.step("write and watch during the stall", async move |client| {
            client.keys.retain(|key| !excused.contains(key));
            assert!(!client.keys_in(1).is_empty(), "one block covers all keys of the shard");
            client.read().await;
            client.write(0.5).await;
            client.check_history(&end, cursor).await;
            for key in written {
                client.expect_unreadable(key).await;
            }
            client.keys.extend(excused);
        });
        flip_bits(self);
        self.step("read and watch after the block has healed", async move |client| {
            client.read().await;
            for (end, cursor) in watches {
                client.check_history(&end, cursor).await;
            }
        });
        self.check_replicas();
    }

    fn play_delayed_repair(&mut self) {
        // Each pause is longer than the balancer's interval between two transfers.
        let settled_leader = |trial: &mut Self| {
            trial.run.simulation.run_for(Duration::from_secs(20));
            trial.deadline = trial.run.simulation.now() + HEALS_WITHIN;
            trial.step("find the leader and its term", async |client| {
                let node = leader(client).await;
                (node, statuses(client).await[node].shards.iter().find(|it| it.shard == 1).map(|it| it.term))
            })
        };
        self.prepare();
        self.boot(&self.nodes());
        let (preferred, _) = settled_leader(self);
        self.disk(preferred).set_read_only("/data/log-000", true);
        self.inject(preferred, self.find_places(preferred).swap_remove(0));
        self.step("find the bad block", async |client| scrub(client).await);
        let successor = settled_leader(self);
        assert_ne!(successor.0, preferred, "the damaged replica leads");
        assert_eq!(settled_leader(self), successor, "the leadership keeps moving");
        self.disk(preferred).set_read_only("/data/log-000", false);
        assert_eq!(settled_leader(self).0, preferred, "the repaired replica does not lead");
    }

    fn play_stall_with_unreadable_log(&mut self) {
        self.prepare();
        self.deadline = self.run.simulation.now() + HEALS_WITHIN;
        self.serve(&self.nodes());
        let leader = self.step("find the leader", async |client| leader(client).await);
        let follower = (leader + 1) % self.nodes().len();
        let client = self.client.as_ref().expect("no step is running");
        let mut keys = client.keys_in(1);
        keys.retain(|key| client.documents.contains_key(key));
        let key = keys.swap_remove(keys.len() * 3 / 4);
        let newest = self.find_places(follower).into_iter().find(|place| place.keys.contains(&key));
        self.inject(follower, newest.expect("every key is in a run"));
        let disk = self.disk(follower);
        for path in disk.files().into_iter().filter(|path| path.to_string_lossy().contains("segment-")) {
            disk.fail_reads_of(
                &path,
                0..disk.read(&path).map_or(0, |it| it.len() as u64),
                ReadFault::Permanent,
            );
        }
        // The peers checkpoint past the delete, so neither can provide a copy of the block from before it.
        let host = self.run.cluster.nodes[follower].host;
        self.run.simulation.network().isolate(host);
        self.step("delete a key of the block", async move |client| {
            client.delete(&[key]).await;
            client.write_run(0.0).await;
        });
        self.run.simulation.network().rejoin(host);
        self.step("catch up with the leader", async move |client| {
            let applied = |status: &v1::NodeStatusReply| {
                status.shards.iter().find(|it| it.shard == 1).map(|it| it.applied_index)
            };
            let goal = applied(&statuses(client).await[leader]);
            while applied(&statuses(client).await[follower]) < goal {
                client.back_off("the follower is behind".to_owned()).await;
            }
        });
        assert!(self.run.simulation.statistics().failed_reads > 0, "the follower has not read its log");
    }

    /// Writes the data, and stops all nodes to empty their caches.
    fn prepare(&mut self) {
        let circumstance = self.scenario.circumstance;
        let limit =
            (circumstance == Circumstance::Migration).then_some(Feature::CompressedRuns.version() - 1);
        self.run.cluster.feature_version_max.set(limit);
        let feature = limit.unwrap_or(Feature::SlicedRuns.version());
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
            Circumstance::Restart | Circumstance::Migration => {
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

    /// Reads and writes the corrupted keys during the scenario's maintenance, and waits for that to end.
    fn use_keys(&mut self) {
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
        if circumstance == Circumstance::Migration {
            self.step("finish the upgrade", async |client| {
                await_feature(client, Feature::SlicedRuns.version()).await
            });
        }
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
