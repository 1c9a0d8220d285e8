//! Checks that every operation inside one hash tag costs one request, and needs no other shard. Each public function is
//! a test, and panics if it fails.

use std::time::Duration;

use krita_proto::v1;
use kritaclient::protocol::message::{Request, Response};

use super::cluster::{Cluster, connect};
use super::operations::{check_out, entries_of, put_all, put_operation, requests_of};
use super::{Size, TAGGED};

/// [`TAGGED`] as a parameter of a URL.
const PREFIX: &str = "prefix=order/%7Bann%7D/";

const SECOND: Duration = Duration::from_secs(1);

/// Each node has the only replica of one shard. The operations cost the same before and after the other two nodes have
/// stopped, which also leaves shard 0 without a quorum.
pub fn operations_inside_a_tag_need_only_its_shard(seed: u64) {
    let cluster = Cluster::form_with(seed, Size { nodes: 3, cores: 1 }, "replication_factor: 1\n").0;
    create_index(&cluster);
    put_all(&cluster, TAGGED);
    // The entries that clean an index must not count as those of a transaction.
    cluster.simulation.run_for(15 * SECOND);
    let entries = |batch: &str| entries_of(&cluster, || drop(cluster.rest(TAGGED, "POST /v1/batch", batch)));
    let puts = r#"{"put":{"key":"cart/{ann}","value":"1"}},{"put":{"key":"user/{ann}","value":"1"}}"#;
    assert_eq!(entries(&format!(r#"{{"atomic":true,"operations":[{puts}]}}"#)), 1);
    assert_eq!(entries(&atomic_read()), 0);
    check_operations(&cluster);

    let survivor = cluster.leader_of(TAGGED);
    let others = (0..3).map(|node| cluster.cores_of(node)[0].host).filter(|host| *host != survivor.host);
    others.for_each(|host| cluster.simulation.kill(host));
    cluster.simulation.run_for(10 * SECOND);
    let metadata = cluster.simulation.block_on(cluster.client, move |runtime| async move {
        let mut link = connect(&runtime, survivor).await.expect("the node accepts connections");
        let change = v1::cluster_change::Change::Setting(v1::ClusterSetting {
            setting: krita_node::meta::Setting::Balance.number(),
            value: 0,
        });
        let request = Request::ClusterChange(v1::ClusterChange {
            change: Some(change),
            timeout_ms: 500,
            ..Default::default()
        });
        link.call(&runtime, &request, SECOND).await
    });
    assert!(!matches!(metadata, Ok(Response::ClusterChange(_))), "shard 0 has a quorum");
    check_operations(&cluster);
    let deleted = cluster.rest(TAGGED, &cluster.start_range_delete(TAGGED, PREFIX), "");
    assert_eq!(number(&deleted, "deleted"), 100, "{deleted}");
}

/// The terms of eight tags alternate in an index. A query inside one tag examines only that tag's entries, whether the
/// build or a put wrote them, and the cleaner removes those that are stale.
pub fn query_inside_a_tag_examines_only_its_entries(seed: u64) {
    let cluster = Cluster::form_with(seed, Size { nodes: 1, cores: 1 }, "shards: 1\n").0;
    let put = |orders: std::ops::Range<u32>, factor: u32| {
        let users = ["ann", "bob", "cy", "di", "ed", "flo", "gus", "hal"];
        let puts = orders.flat_map(|order| {
            let total = order * factor;
            users.map(|user| {
                format!(
                    r#"{{"put":{{"key":"order/{{{user}}}/{order:02}","value":"{{\"total\":{total}}}"}}}}"#
                )
            })
        });
        let batch = format!(r#"{{"operations":[{}]}}"#, puts.collect::<Vec<_>>().join(","));
        cluster.rest(TAGGED, "POST /v1/batch", &batch);
    };
    let query = |prefix: &str, fields: &str| {
        let page = cluster.rest(TAGGED, "POST /v1/query", &format!(r#"{{"prefix":"{prefix}",{fields}}}"#));
        let keys = page.split(r#""key":""#).skip(1).filter_map(|item| item.split('"').next());
        (keys.map(|key| key.replace(TAGGED, "")).collect::<Vec<_>>(), number(&page, "examined"))
    };
    put(0..10, 1);
    create_index(&cluster);
    put(10..20, 1);
    let all: Vec<String> = (0..20).map(|order| format!("{order:02}")).collect();
    assert_eq!(query(TAGGED, r#""order_by":"total""#), (all.clone(), 20));
    let (last, examined) = query(TAGGED, r#""order_by":"total","reverse":true,"limit":3"#);
    assert!(last == ["19", "18", "17"] && examined <= 4, "{last:?} after {examined} entries");
    assert_eq!(query(TAGGED, r#""where":"total >= 8 and total < 12""#), (all[8..12].to_vec(), 4));
    assert_eq!(query(TAGGED, r#""where":"total = 7""#), (all[7..8].to_vec(), 1));
    let (keys, examined) = query("order/", r#""order_by":"total""#);
    assert_eq!((keys.len(), examined), (160, 160), "a query of all tags meets each key once");

    put(0..20, 100);
    cluster.simulation.run_for(5 * SECOND);
    assert_eq!(query(TAGGED, r#""order_by":"total""#), (all, 20));
}

/// An index that supplies both the filter and the order is read alone, even if sorting another looks as cheap.
pub fn last_orders_are_examined_once(seed: u64) {
    let cluster = Cluster::form(seed, Size { nodes: 3, cores: 1 }).0;
    for field in ["reference", "created"] {
        let index = format!(r#"{{"name":"{field}","prefix":"order/","fields":["user","{field}"]}}"#);
        cluster.rest(TAGGED, "POST /v1/indexes", &index);
    }
    cluster.simulation.run_for(15 * SECOND);
    for order in 0..20 {
        let value = format!(r#"{{"user":1,"reference":{},"created":{order}}}"#, 99 - order);
        cluster.rest(TAGGED, &format!("PUT /v1/json/order/%7Bann%7D/1/{order}"), &value);
    }
    let query =
        r#"{"prefix":"order/{ann}/1/","where":"user = 1","order_by":"created","reverse":true,"limit":20}"#;
    assert_eq!(number(&cluster.rest(TAGGED, "POST /v1/query", query), "examined"), 20);
}

/// Runs two stages for a profiler: checkouts with a unique order and a job, and as many queries of the last 20 orders.
pub fn check_out_and_list(calls: u32) {
    let cluster = Cluster::form(1, Size { nodes: 3, cores: 1 }).0;
    let post = |path: &str, body: &str| cluster.rest(TAGGED, &format!("POST /v1/{path}"), body);
    post("indexes", r#"{"name":"n","prefix":"order/","fields":["n"],"unique":true,"per_tag":true}"#);
    cluster.simulation.run_for(15 * SECOND);
    let stage = |call: &dyn Fn(u32)| {
        crate::cost::begin_or_end();
        (0..calls).for_each(call);
        crate::cost::begin_or_end();
        cluster.simulation.run_for(SECOND);
    };
    stage(&|order| {
        let put = format!(r#"{{"put":{{"key":"{TAGGED}{order}","value":"{{\"n\":{order}}}"}}}}"#);
        let rest = r#"{"add":{"key":"{ann}","delta":1}},{"send":{"queue":"emails","json":1}}"#;
        post("batch", &format!(r#"{{"atomic":true,"operations":[{put},{rest}]}}"#));
    });
    let query = format!(r#"{{"prefix":"{TAGGED}","order_by":"n","reverse":true,"limit":20}}"#);
    stage(&|_| assert_eq!(post("query", &query).matches(r#""key":"#).count(), 20));
}

/// An index that is unique per tag adds no entry and no request to a write, whichever shard coordinates it.
pub fn unique_value_of_a_tag_costs_no_entry(seed: u64) {
    let cluster = Cluster::form(seed, Size { nodes: 3, cores: 1 }).0;
    let index = r#"{"name":"n","prefix":"order/","fields":["n"],"unique":true,"per_tag":true}"#;
    cluster.rest(TAGGED, "POST /v1/indexes", index);
    cluster.simulation.run_for(15 * SECOND);
    let listed = cluster.rest(TAGGED, "GET /v1/indexes/n", "");
    assert!(listed.contains(r#""fields":["n"],"unique":true,"per_tag":true,"ready":true"#), "{listed}");
    let put = |key: &str| drop(cluster.rest(TAGGED, &format!("PUT /v1/json/order/{key}"), r#"{"n":0}"#));
    assert_eq!(requests_of(&cluster, TAGGED, || put("%7Bann%7D/0")), 1);
    for key in ["%7Bann%7D/0", "%7Bbob%7D/0", "%7Bcy%7D/1", "%7Bdi%7D/2"] {
        assert_eq!(entries_of(&cluster, || put(key)), 1, "{key}");
    }
    for merchant in 1..=6 {
        let entries = |prefix: &str| {
            let order = format!(
                r#"{{"put":{{"key":"{prefix}/{{ann}}/{merchant}","value":"{{\"n\":{merchant}}}"}}}}"#
            );
            let add = format!(r#"{{"add":{{"key":"m{merchant}","delta":1}}}}"#);
            let batch = format!(r#"{{"atomic":true,"operations":[{order},{add}]}}"#);
            entries_of(&cluster, || {
                cluster.rest(TAGGED, "POST /v1/batch", &batch);
                cluster.simulation.run_for(SECOND);
            })
        };
        assert_eq!([entries("order"), entries("order")], [entries("plain"); 2], "an insert, and an update");
    }
}

/// A put and a job commit in one entry, and the job needs no other until it is received.
pub fn job_commits_in_the_entry_of_its_transaction(seed: u64) {
    let cluster = Cluster::form(seed, Size { nodes: 3, cores: 1 }).0;
    for order in 0..10 {
        let (put, send) = (put_operation(&format!("{{{order}}}")), r#"{"send":{"queue":"emails","json":1}}"#);
        let batch = format!(r#"{{"atomic":true,"operations":[{put},{send}]}}"#);
        let check_out = || drop(cluster.rest(TAGGED, "POST /v1/batch", &batch));
        // The first job of a partition also registers it.
        entries_of(&cluster, || (0..20).for_each(|_| check_out()));
        assert_eq!(entries_of(&cluster, check_out), 1, "order {order}");
    }
}

/// Runs each operation, and checks its result and that no node has sent a request for it.
fn check_operations(cluster: &Cluster) {
    let call = |target: &str, body: &str| {
        let mut response = String::new();
        let requests = requests_of(cluster, TAGGED, || response = cluster.rest(TAGGED, target, body));
        assert_eq!(requests, 1, "{target} {body}");
        response
    };
    let keys = |page: String| page.matches(r#""key":""#).count();
    assert_eq!(keys(call(&format!("GET /v1/scan?{PREFIX}"), "")), 100);
    assert_eq!(keys(call(&format!("GET /v1/scan?{PREFIX}&limit=20"), "")), 20);
    assert_eq!(keys(call(&format!("GET /v1/scan?{PREFIX}&limit=20&reverse=true"), "")), 20);
    assert_eq!(number(&call(&format!("GET /v1/count?{PREFIX}"), ""), "count"), 100);
    // The values are numbers, which have no fields, so the query finds them after the end of the index.
    assert_eq!(keys(call("POST /v1/query", &format!(r#"{{"prefix":"{TAGGED}","order_by":"total"}}"#))), 100);
    assert_eq!(number(&call(&format!("DELETE /v1/range?{PREFIX}none/"), ""), "deleted"), 0);
    call("POST /v1/batch", &atomic_read());

    let opened = call(&format!("POST /v1/snapshots?{PREFIX}"), "");
    let snapshot = text(&opened, "snapshot");
    assert_eq!(keys(call(&format!("GET /v1/scan?{PREFIX}&snapshot={snapshot}"), "")), 100);

    let ranges = r#""ranges":[{"start":"order/{ann}/","end":"order/{ann}0"}]"#;
    let locked = call("POST /v1/locks", &format!("{{{ranges}}}"));
    call(
        "POST /v1/locks/release",
        &format!(r#"{{{ranges},"lock_token":"{}"}}"#, text(&locked, "lock_token")),
    );
    // The other locks expire.
    cluster.simulation.run_for(2 * SECOND);
    assert_eq!(requests_of(cluster, TAGGED, || check_out(cluster)), 2, "a scan and a commit");
}

fn atomic_read() -> String {
    format!(
        r#"{{"atomic":true,"operations":[{{"get":{{"key":"{TAGGED}001"}}}},{{"get":{{"key":"cart/{{ann}}"}}}}]}}"#
    )
}

fn create_index(cluster: &Cluster) {
    let index = r#"{"name":"by_total","prefix":"order/","field":"total"}"#;
    cluster.rest(TAGGED, "POST /v1/indexes", index);
    cluster.simulation.run_for(3 * SECOND);
    assert!(cluster.rest(TAGGED, "GET /v1/indexes/by_total", "").contains(r#""ready":true"#));
}

/// What follows the name of a member in a JSON text.
fn after<'a>(json: &'a str, name: &str) -> &'a str {
    json.split_once(&format!(r#""{name}":"#)).unwrap_or_else(|| panic!("{json} lacks {name}")).1
}

fn number(json: &str, name: &str) -> u64 {
    let digits: String = after(json, name).chars().take_while(char::is_ascii_digit).collect();
    digits.parse().expect("the member is a number")
}

fn text<'a>(json: &'a str, name: &str) -> &'a str {
    after(json, name).split('"').nth(1).expect("the member is a string")
}
