//! Corrupts the new shard of a split while it has only one replica.

use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::resharder::{await_jobs, has_shard, owning_shards, pause, send};
use super::scripted::{self, SLICES, take_snapshot};
use super::snapshots::{check, write};
use crate::cluster::State;

/// When the node detects the corruption.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    /// When it reads the files for the second replica.
    WhileRunning,
    /// When it opens them after a crash.
    AtStart,
}

/// The split must fail, its new shard must be removed, and a second split must keep all keys.
pub fn corrupt_the_seed(found: Found) {
    scripted::run(3, |cluster| {
        write(cluster, 7);
        cluster.merge(2, 1);

        let (simulation, nodes) = (&cluster.run.simulation, &cluster.run.cluster);
        let host = cluster.run.clients[0];
        let mut lane =
            cluster.run.worker(host, 99, crate::client::Shared::new(&simulation.runtime(host))).lane;
        simulation.spawn_on(host, async move |_| {
            while !send(&mut lane, Change::Split(v1::ClusterSplit { shard: 1, position: None })).await {
                pause(&lane).await;
            }
        });
        let is_seeded = (0..30_000).any(|_| {
            simulation.run_for(Duration::from_millis(1));
            cluster.run.event_log.counts().seeds_installed > 0
        });
        assert!(is_seeded, "the split installs a seed");
        let new_runs = format!("/run-{}-", SLICES + 1);
        for (position, node) in nodes.nodes.iter().enumerate() {
            let disk = simulation.disk(node.host);
            let mut files = disk.files();
            files.retain(|file| file.to_string_lossy().contains(&new_runs));
            for file in &files {
                disk.overwrite(file, 0, &vec![0x55; disk.read(file).expect("the file exists").len()]);
            }
            if found == Found::AtStart && !files.is_empty() {
                nodes.kill(position);
            }
        }
        cluster.pass(Duration::from_secs(50));
        cluster.call(await_jobs);
        assert!(!cluster.call(async |lane| has_shard(lane, SLICES + 1).await), "the new shard is removed");
        assert_eq!(cluster.run.cluster.in_state(State::Up).len(), 3);

        cluster.split(1);
        assert_eq!(cluster.call(owning_shards).len(), SLICES as usize);
        let snapshot = cluster.call(take_snapshot);
        check(cluster, &[(snapshot, 7)], "the second split");
    });
}
