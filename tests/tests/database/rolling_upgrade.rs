//! Rolling upgrades under load: from the real servers of the previous release and back, and from its feature version to
//! the current one.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use krita_proto::feature::{FEATURE_MAX, FEATURE_PREVIOUS};
use krita_tests::process::{Cluster, StopOnDrop, command_path, wait_until};
use krita_tests::release;
use kritaclient::blocking::Client;
use serde_json::json;

use crate::atomic_reads::Readers;
use crate::kills::Workload;
use crate::transactions::Bank;
use crate::waits::await_wait;

const SHARDS: u32 = 16;
const VERSION_MAX: &str = "KRITA_FEATURE_VERSION_MAX";
const LIMIT: Duration = Duration::from_secs(60);

/// The cluster's feature version.
pub(crate) fn feature(client: &Client) -> u32 {
    let state = wait_until("the cluster's state is readable", LIMIT, || client.read_cluster(true).ok());
    state.unwrap_or_else(|error| panic!("{error}")).feature
}

#[test]
#[ignore = "long suite"]
fn long_previous_release_upgrades_rolls_back_and_upgrades_again_under_faults() {
    let Some(previous) = release::server(release::PREVIOUS) else { return };
    let current = command_path("kritad");
    assert!(
        std::fs::read(&previous).unwrap() != std::fs::read(&current).unwrap(),
        "the releases must differ"
    );
    let settings = [
        // The manual requires this setting for a rollback.
        (VERSION_MAX, &*FEATURE_PREVIOUS.to_string()),
        // Each release must open the other's checkpoints too, not only its log.
        ("KRITA_CHECKPOINT_AFTER_BYTES", "1MiB"),
    ];
    let mut cluster = Cluster::start_release(&previous, 3, &settings);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let await_feature = |version| {
        wait_until("the feature version rises", LIMIT, || (feature(&client) == version).then_some(()))
            .unwrap();
    };
    await_feature(FEATURE_PREVIOUS);
    let (workload, bank) = (Workload::new(&cluster), Bank::open(&cluster));
    let state = client.read_cluster(true).expect("the cluster is available");
    let readers = Readers::new(&cluster, state.slice_count);
    let await_progress = || {
        workload.await_progress();
        bank.await_progress();
    };
    let upgrades = || {
        await_progress();
        roll(&mut cluster, &current, &await_progress);
        roll(&mut cluster, &previous, &await_progress);
        cluster.unset(VERSION_MAX);
        roll(&mut cluster, &current, &await_progress);
        await_feature(FEATURE_MAX);
        await_progress();
    };
    workload.run_during(|| bank.run_during(|| readers.run_during(upgrades)));
    workload.check(&cluster);
    cluster.control(1, &["verify"]).expect(0);
}

#[test]
#[ignore = "long suite"]
fn long_new_node_in_a_cluster_that_is_too_old_is_held_and_can_be_rolled_back() {
    let Some(previous) = release::server(release::PREVIOUS) else { return };
    let too_old = (FEATURE_PREVIOUS - 1).to_string();
    let mut cluster = Cluster::start_release(&previous, 3, &[(VERSION_MAX, &*too_old)]);
    // The current clients refuse such a cluster.
    let Some(clients) = release::clients(release::PREVIOUS) else { return };
    let released = |cluster: &Cluster, program: &str, arguments: &[&str]| {
        let mut command = Command::new(clients.join(program));
        let output = command.arg("--profile").arg(cluster.profile()).args(arguments).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap().trim().to_owned())
    };
    let succeed = |cluster: &Cluster, program: &str, arguments: &[&str]| {
        wait_until(arguments[0], LIMIT, || released(cluster, program, arguments)).unwrap()
    };
    succeed(&cluster, "kritaclient", &["put", "a", "1"]);

    cluster.kill(3);
    cluster.unset(VERSION_MAX);
    cluster.set_server(&command_path("kritad"));
    cluster.start_node(3);
    let names_the_others = || {
        let status = cluster.control(3, &["status"]);
        status.text().contains("start this release on node1, node2,").then_some(())
    };
    wait_until("the status names the old nodes", LIMIT, names_the_others).unwrap();
    succeed(&cluster, "kritaclient", &["put", "a", "2"]);

    cluster.kill(3);
    cluster.set(VERSION_MAX, &too_old);
    cluster.set_server(&previous);
    cluster.start_node(3);
    succeed(&cluster, "kritaclient", &["health-check", "--all"]);
    succeed(&cluster, "kritactl", &["verify"]);
    assert_eq!(succeed(&cluster, "kritaclient", &["get", "a"]), "2");
}

/// Restarts the three nodes with `server`, one at a time.
///
/// While node 2 is down or paused, every commit needs node 1 and node 3, which run different releases.
pub(crate) fn roll(cluster: &mut Cluster, server: &Path, await_progress: &dyn Fn()) {
    let restart = |cluster: &mut Cluster, node: u16| {
        await_progress();
        println!("starting node {node} with {}", server.display());
        cluster.start_node(node);
        cluster.await_health(LIMIT);
        let running = fs::read_link(format!("/proc/{}/exe", cluster.process_id(node)));
        assert_eq!(running.expect("the node runs"), server.canonicalize().expect("it exists"));
    };
    let pause = |cluster: &Cluster, node: u16| {
        println!("pausing node {node}");
        cluster.pause(node);
        await_progress();
        cluster.resume(node);
        cluster.await_health(LIMIT);
    };
    cluster.set_server(server);
    assert_eq!(cluster.stop(1, LIMIT), Some(0));
    restart(cluster, 1);
    split_a_shard(cluster);
    pause(cluster, 2);
    // After a kill, one release recovers the other's log and its prepared transactions.
    cluster.kill(2);
    restart(cluster, 2);
    pause(cluster, 1);
    cluster.kill(3);
    restart(cluster, 3);
}

/// Starts a split of the shard with the lowest number.
///
/// The cluster also splits and merges shards by itself, so that shard may be busy, or removed after it was listed.
fn split_a_shard(cluster: &Cluster) {
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let started = wait_until("a split starts", LIMIT, || {
        let shard = client.shards().ok()?.iter().map(|shard| shard.number).min()?.to_string();
        let result = cluster.control(1, &["shard", "split", &shard]);
        let races = ["there is no shard", "is already splitting or merging"];
        (!races.iter().any(|race| result.stderr.contains(race))).then_some(result)
    });
    started.unwrap_or_else(|error| panic!("{error}")).expect(0);
}

/// The feature version rises only when all nodes allow it. After that, a node with a lower limit refuses to start.
#[test]
fn no_request_fails_while_restarts_raise_the_feature_version() {
    let previous = FEATURE_PREVIOUS.to_string();
    let mut cluster = Cluster::start_empty_with(3, 3, SHARDS, &[(VERSION_MAX, &*previous)]);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let (is_over, calls) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        for writer in 0..4 {
            let client = Client::connect(cluster.client_options().timeout(Duration::from_secs(20)))
                .expect("the cluster is available");
            let (is_over, calls) = (&is_over, &calls);
            scope.spawn(move || {
                for number in 0_u64.. {
                    if is_over.load(Ordering::Relaxed) {
                        break;
                    }
                    let key = format!("key-{writer}-{}", number % 50);
                    let value = number.to_string();
                    client.put(key.clone(), value.clone()).unwrap_or_else(|error| panic!("put: {error}"));
                    let found = client.get(key).unwrap_or_else(|error| panic!("get: {error}"));
                    assert_eq!(found.map(|entry| entry.value), Some(value.into()));
                    calls.fetch_add(2, Ordering::Relaxed);
                }
            });
        }
        cluster.unset(VERSION_MAX);
        for node in [1, 2, 3] {
            assert_eq!(feature(&client), FEATURE_PREVIOUS, "node {node} is not upgraded yet");
            if node == 3 {
                let status = || cluster.control(1, &["status", "-o", "json"]).json();
                let is_named =
                    || (await_wait("feature_version", status)["nodes"] == json!(["node3"])).then_some(());
                wait_until("the status names the old node", LIMIT, is_named).unwrap();
            }
            assert_eq!(cluster.stop(node, LIMIT), Some(0));
            cluster.start_node(node);
            cluster.await_health(LIMIT);
        }
        let risen = wait_until("all know the newer version", LIMIT, || {
            (feature(&client) == FEATURE_MAX).then_some(())
        });
        risen.unwrap_or_else(|error| panic!("{error}"));
    });
    println!("{} calls, none failed", calls.into_inner());
    cluster.await_equal_replicas(&client, LIMIT);

    cluster.set(VERSION_MAX, &previous);
    assert_eq!(cluster.stop(3, LIMIT), Some(0));
    cluster.start_node(3);
    let ended = wait_until("the older version exits", LIMIT, || cluster.ended(3));
    assert!(ended.is_ok_and(|code| code != Some(0)));
    cluster.unset(VERSION_MAX);
    cluster.start_node(3);
    cluster.await_health(LIMIT);
}
