//! Fixed scripts for the cases of corruption that seeds rarely reach.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::keys::prefix_end;
use krita_proto::v1;
use krita_runtime::sim::{Random, ReadFault};
use kritaclient::json::Uniqueness;

use super::admin::{drop_lost, leader, scrub, statuses};
use super::client::PREFIX;
use super::scenario::{Circumstance, Fault, SLICES};
use super::{ROUND, Trial, requests, run_script};
use crate::corruption::HEALS_WITHIN;
use crate::placement::slice_of;

/// All replicas have a bad block around one key, but in different runs. A drop must keep what any of them can read.
///
/// # Errors
/// As for [`super::run`].
pub fn salvage(round: u64, shown: bool) -> Result<(), String> {
    let offset = Circumstance::KeyLostEverywhere as u64;
    run_script(round * ROUND as u64 + offset, shown, Trial::play_salvage)
}

/// All replicas must replay an acknowledged write that needs a lost block. The keys that no waiting entry writes must
/// stay readable, and no older value of the others may show. New writes must be rejected at once. After the drop, the
/// acknowledged writes behind that entry must have their results.
///
/// # Errors
/// As for [`super::run`].
pub fn stalled_replay(shown: bool) -> Result<(), String> {
    run_script(Circumstance::KeyLostEverywhere as u64, shown, Trial::play_stalled_replay)
}

/// All replicas have lost a block. Requests of every kind for other keys must not stall the log, whether or not the
/// loss is known, and also when a restart replays them.
///
/// # Errors
/// As for [`super::run`].
pub fn writes_beside_a_lost_block(shown: bool) -> Result<(), String> {
    run_script(Circumstance::KeyLostEverywhere as u64, shown, Trial::play_writes_beside_a_lost_block)
}

/// All replicas must replay transactions that need a lost block, which later becomes readable again. Reads and watches
/// must then show those transactions.
///
/// # Errors
/// As for [`super::run`].
pub fn healed_stall(shown: bool) -> Result<(), String> {
    run_script(Circumstance::KeyLostEverywhere as u64, shown, Trial::play_healed_stall)
}

/// The preferred leader has a bad block, and cannot create the file that repairs it. It must not lead until it can.
///
/// # Errors
/// As for [`super::run`].
pub fn delayed_repair(shown: bool) -> Result<(), String> {
    run_script(Circumstance::KeyLostEverywhere as u64, shown, Trial::play_delayed_repair)
}

/// A follower stalls at a bad block, and cannot read its later log entries either. It must still catch up.
///
/// # Errors
/// As for [`super::run`].
pub fn stall_with_unreadable_log(shown: bool) -> Result<(), String> {
    run_script(Circumstance::KeyLostEverywhere as u64, shown, Trial::play_stall_with_unreadable_log)
}

impl Trial {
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
        let written = self.step("delete two keys after a checkpoint, and write others", async |client| {
            client.create_index(requests::INDEXED_PREFIX, Uniqueness::Global).await;
            client.write_run(0.0).await;
            let mut keys = client.keys_in(1);
            keys.retain(|key| client.documents.contains_key(key));
            let written = [keys[keys.len() * 3 / 4].clone(), keys[0].clone()];
            client.delete(&written).await;
            client.use_each_feature(1).await;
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
        let lost = excused.clone();
        self.step("exclude the lost keys", async move |client| client.keys.retain(|key| !lost.contains(key)));
        for _ in 0..2 {
            let written = written.clone();
            self.deadline = self.run.simulation.now() + HEALS_WITHIN;
            self.step("read and write during the stall", async move |client| {
                assert!(!client.keys_in(1).is_empty(), "one block covers all keys of the shard");
                client.read().await;
                client.get_each(8).await;
                client.use_each_read().await;
                client.expect_rejected_write().await;
                for key in written {
                    client.expect_unreadable(key).await;
                }
            });
            self.stop(&self.nodes());
            self.boot(&self.nodes());
        }
        self.step("drop the lost keys", async move |client| {
            drop_lost(client).await;
            client.take_back(excused).await;
            client.read().await;
            client.use_each_feature(2).await;
        });
        self.check_replicas();
    }

    fn play_writes_beside_a_lost_block(&mut self) {
        self.prepare();
        self.deadline = self.run.simulation.now() + HEALS_WITHIN;
        self.serve(&self.nodes());
        let key = self.step("write a checkpoint", async |client| {
            client.create_index(requests::INDEXED_PREFIX, Uniqueness::Global).await;
            client.create_feed(Bytes::new()).await;
            client.write_run(0.0).await;
            let mut keys = client.keys_in(1);
            keys.retain(|key| client.documents.contains_key(key));
            keys.swap_remove(keys.len() * 3 / 4)
        });
        self.stop(&self.nodes());
        for node in self.nodes() {
            let newest = self.find_places(node).into_iter().find(|place| place.keys.contains(&key));
            self.inject(node, newest.expect("every key is in a run"));
        }
        for round in 1..=3 {
            let key = key.clone();
            self.boot(&self.nodes());
            self.deadline = self.run.simulation.now() + HEALS_WITHIN;
            self.step("use the other keys", async move |client| {
                if round == 2 {
                    client.expect_unreadable(key).await;
                }
                client.use_each_feature(round).await;
            });
            self.stop(&self.nodes());
        }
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
        self.step("read during the stall", async move |client| {
            client.keys.retain(|key| !excused.contains(key));
            assert!(!client.keys_in(1).is_empty(), "one block covers all keys of the shard");
            client.read().await;
            client.expect_rejected_write().await;
            for key in written {
                client.expect_unreadable(key).await;
            }
            client.keys.extend(excused);
        });
        flip_bits(self);
        self.step("read and watch after the block has healed", async move |client| {
            client.read().await;
            client.write(0.5).await;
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
        // Otherwise the restart may load the block into the cache before the fault, and the follower would not stall.
        self.run.cluster.block_cache_bytes.set(0);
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
}
