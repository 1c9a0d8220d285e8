//! The events of a real cluster, through `kritactl` and REST, and what its nodes log about a split and about repeated
//! warnings.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs::{self, File};
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, end, run, wait_until};
use krita_tests::rest::{Rest, await_token};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(30);

/// Runs `kritactl` on node 1, and returns the objects that it prints.
fn control(cluster: &Cluster, line: &str) -> Vec<Value> {
    let result = cluster.control(1, &line.split(' ').chain(["-o", "json"]).collect::<Vec<_>>()).expect(0);
    result.text().lines().map(|object| serde_json::from_str(object).expect(line)).collect()
}

/// Waits until the filter selects `count` events.
fn await_events(cluster: &Cluster, filter: &str, count: usize) -> Vec<Value> {
    let events =
        || Some(control(cluster, &format!("events {filter}"))).filter(|events| events.len() == count);
    wait_until(filter, LIMIT, events)
        .unwrap_or_else(|error| panic!("{error}: {:?}", control(cluster, "events")))
}

fn log_of(cluster: &Cluster, node: u16) -> String {
    fs::read_to_string(cluster.data_directory(node).with_file_name("kritad.log")).expect("the node has a log")
}

#[test]
fn split_and_lost_node_are_logged_briefly_and_listed_without_a_quorum() {
    let mut cluster = Cluster::start_empty(3, 3, 3);
    await_events(&cluster, "--kind feature_raised", 1);
    control(&cluster, "cluster set moves_max 65");
    cluster.client(1, &["put", "secret-key", "secret-value"]).expect(0);

    let logs = |cluster: &Cluster| cluster.numbers().map(|node| log_of(cluster, node)).collect::<Vec<_>>();
    let before = logs(&cluster);
    let job = control(&cluster, "shard split 1").remove(0);
    let split = await_events(&cluster, &format!("--job {}", job["job"]), 2);
    assert_eq!([&split[0]["kind"], &split[1]["kind"]], ["split_started", "split_finished"]);
    assert_eq!([&split[0]["at_ms"], &split[1]["at_ms"]], [&job["started_ms"], &job["ended_ms"]]);
    assert_eq!(split[1]["reason"], "an operator requested it");
    let after = wait_until("the split is logged", LIMIT, || {
        Some(logs(&cluster)).filter(|logs| logs.concat().contains("event=\"split_finished\""))
    });
    for (before, after) in before.iter().zip(after.unwrap()) {
        let added = &after[before.len()..];
        // A loaded machine adds lines about stalls and gossip.
        let lines = added.lines().filter(|line| line.contains(" INFO ") && !line.contains("gossip"));
        assert!(lines.count() <= 10 && !added.contains(['{', '[']) && !added.contains("secret"), "{added}");
    }
    let rest = Rest::of(&cluster, 1);
    let listed = rest.get(&format!("/v1/jobs/{}", job["job"])).expect(200).json();
    assert_eq!([&listed["started_ms"], &listed["ended_ms"]], [&job["started_ms"], &job["ended_ms"]]);

    let directory = TestDirectory::new("follow");
    let followed = directory.path().join("stdout");
    let mut follow =
        cluster.control_command(1, cluster.token(), &["events", "--follow", "--kind", "health,setting"]);
    let mut follow = follow.stdout(File::create(&followed).unwrap()).spawn().expect("kritactl starts");
    let printed = |text: &str| {
        wait_until(text, LIMIT, || fs::read_to_string(&followed).ok().filter(|all| all.contains(text)))
    };
    let past = printed("moves_max was changed from 64 to 65");
    cluster.stop(3, LIMIT);
    let new = printed("node3 is down: it was shut down");
    end(&mut follow);
    assert_eq!(past.and(new).unwrap().matches("moves_max").count(), 1);

    let lost = wait_until("node 1 has the event", LIMIT, || {
        rest.get("/v1/cluster/events?node=node3&warnings").expect(200).json()["events"]
            .as_array()?
            .last()
            .cloned()
    });
    cluster.kill(2);
    let stale = wait_until("node 1 notices that it has no quorum", LIMIT, || {
        let result =
            cluster.control(1, &["events", "--node", "node3", "--warnings", "--limit", "1", "-o", "json"]);
        result.stderr.contains("may be missing").then_some(result)
    });
    assert_eq!(stale.unwrap().expect(0).json(), lost.unwrap());
    let page = rest.get("/v1/cluster/events?kind=sharding&limit=1").expect(200).json();
    assert_eq!((&page["events"], &page["more"]), (&json!([split[1]]), &json!(true)));
}

#[test]
fn single_node_records_backups_and_restarts_hides_prefixes_and_limits_warnings() {
    let mut cluster = Cluster::start_empty(1, 1, 1);
    await_events(&cluster, "--kind feature_raised", 1);
    let directory = TestDirectory::new("backup");
    cluster.client(1, &["put", "a/1", "1"]).expect(0);
    control(&cluster, &format!("backup create {}", directory.path().display()));
    control(&cluster, &format!("backup restore {} --prefix a/ --into b/", directory.path().display()));
    let backup = await_events(&cluster, "--kind backup", 3);
    let kinds: Vec<&Value> = backup.iter().map(|event| &event["kind"]).collect();
    assert_eq!(kinds, ["backup_finished", "restore_started", "restore_finished"]);

    control(&cluster, "feed create secret/ --retain 1h");
    assert_eq!(await_events(&cluster, "--kind schema", 1)[0]["prefix"], "secret/");
    cluster.client(1, &["put", "secret/1", "1"]).expect(0);
    cluster.client(1, &["delete", "--prefix", "secret/", "--yes"]).expect(0);
    let deleted = &await_events(&cluster, "--kind range_deleted", 1)[0];
    assert_eq!(deleted["prefix"], "secret/");
    assert!(
        deleted["message"].as_str().unwrap().starts_with("admin deleted a prefix with 1 keys"),
        "{deleted}"
    );
    let token = |line: &str| {
        let token = cluster.control(1, &line.split(' ').collect::<Vec<_>>()).expect(0).text();
        await_token(&cluster, &token);
        token
    };
    let (monitor, reader) = (token("token create monitor --monitor"), token("token create reader --read a/"));
    let events = |token: &str| run(&mut cluster.control_command(1, token, &["events"]), b"");
    let rest = Rest::of(&cluster, 1);
    let over_rest = |token: &str| rest.with_token(token).get("/v1/cluster/events");
    for text in [events(&monitor).expect(0).text(), over_rest(&monitor).expect(200).json().to_string()] {
        assert!(
            text.contains("feed_changed") && !text.contains("secret") && !text.contains("prefix_base64"),
            "{text}"
        );
    }
    assert!(over_rest(cluster.token()).json().to_string().contains("secret/"));
    events(&reader).expect(4);
    over_rest(&reader).expect(403);
    rest.get("/v1/cluster/events?kind=nothing").expect(400);
    cluster.control(1, &["events", "--since", "1h", "--until", "2h"]).expect(2);

    for _ in 0..12 {
        events("wrong").expect(4);
    }
    cluster.stop(1, LIMIT);
    let log = log_of(&cluster, 1);
    // The log begins with a cluster that the setup has discarded.
    let (_, own) = log.rsplit_once("cluster formed").expect("the node has formed a cluster");
    assert_eq!(own.matches("feature_raised").count(), 0, "{log}");
    let (summaries, refusals): (Vec<&str>, Vec<&str>) =
        log.lines().filter(|line| line.contains("refused: ")).partition(|line| line.contains(" suppressed="));
    assert!((refusals.len(), summaries.len()) == (10, 1) && !log.contains("secret"), "{log}");
    cluster.start_node(1);
    cluster.await_health(LIMIT);
    await_events(&cluster, "--kind node_restarted --node node1", 1);
}
