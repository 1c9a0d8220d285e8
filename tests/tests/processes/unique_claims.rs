//! The sweeper of a real node removes the claims on unique values that deleted keys have left behind.

use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::Rest;

const LIMIT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "long suite"]
fn long_sweeper_removes_only_the_claims_of_deleted_keys() {
    let mut cluster = Cluster::start_waiting(1, 1, &[("KRITA_CORES", "1")]);
    cluster.await_health(LIMIT);
    cluster
        .control(1, &["index", "create", "by_id", "--prefix", "user/", "--field", "id", "--unique"])
        .expect(0);
    let user = |id: u32| format!(r#"{{"id": {id}}}"#);
    for id in 0..8 {
        cluster.client(1, &["put", &format!("user/{id}"), &user(id)]).expect(0);
    }
    for id in 0..4 {
        cluster.client(1, &["delete", &format!("user/{id}")]).expect(0);
    }
    // The first pass begins 30 s after a start.
    cluster.kill(1);
    cluster.start_node(1);
    cluster.await_health(LIMIT);
    let rest = Rest::of(&cluster, 1);
    let swept = wait_until("four claims are removed", LIMIT, || {
        let metrics = String::from_utf8(rest.get("/metrics").expect(200).body).expect("metrics are text");
        let removed =
            metrics.lines().find_map(|line| line.strip_prefix("krita_unique_claims_removed_total "));
        (removed?.parse::<u64>().ok()? >= 4).then_some(())
    });
    swept.unwrap_or_else(|error| panic!("{error}"));
    for id in 0..8 {
        cluster.client(1, &["put", &format!("user/other-{id}"), &user(id)]).expect(if id < 4 {
            0
        } else {
            1
        });
    }
}
