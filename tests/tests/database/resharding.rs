//! `kritactl` splits and merges shards, and its other commands follow the new shard numbers.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(30);

#[test]
fn commands_use_the_new_shard_numbers_after_a_merge_and_a_split() {
    let cluster = Cluster::start_empty(1, 1, 3);
    let run = |line: &str| cluster.control(1, &line.split(' ').chain(["-o", "json"]).collect::<Vec<_>>());
    let objects = |line: &str| -> Vec<Value> {
        run(line).expect(0).text().lines().map(|object| serde_json::from_str(object).expect(line)).collect()
    };
    cluster.client(1, &["put", "a", "1"]).expect(0);
    let is_accepted = || (run("shard merge 1 --dry-run").code == Some(0)).then_some(());
    wait_until("the cluster accepts a merge", LIMIT, is_accepted).unwrap();
    assert!(objects("job list").is_empty());

    let merge = objects("shard merge 1").remove(0);
    assert_eq!(
        [&merge["kind"], &merge["target"], &merge["state"]],
        [&json!("merge"), &json!(2), &json!("done")]
    );
    assert_eq!(objects("shard split 2")[0]["target"], 4);
    let listed = || {
        let shards = objects("shard list");
        shards.iter().map(|shard| &shard["shard"]).eq(&[json!(2), json!(4), json!(3)]).then_some(shards)
    };
    let shards = wait_until("the merged shard is removed", LIMIT, listed).unwrap();
    assert_eq!(shards[0]["hash_range"], "0000000000000000-5555555555555555");
    assert!(shards.iter().all(|shard| shard["bytes"].is_u64()), "{shards:?}");

    assert_eq!(objects("verify")[0]["equal"], 3);
    assert_eq!(objects("cluster status")[0]["shards"], 3);
    assert_eq!(objects("shard show 4")[0]["role"], "leader");
    for line in ["shard show 1", "compact --shard 1", "shard recover 1 --lost 9"] {
        assert!(run(line).expect(1).stderr.contains("shard 1 does not exist"), "{line}");
    }
    assert_eq!(cluster.client(1, &["get", "a"]).expect(0).text(), "1");
}
