//! Counts what reads at one point in time cost on three nodes with one core each. All calls but the concurrent
//! snapshots use REST, so that no copy of a client's logic is measured.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::v1;
use krita_runtime::sim::HostId;
use krita_tests::costs::Costs;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use serde_json::json;

use super::cluster::{Cluster, address};
use super::operations::{entries_of, key, put_all};
use super::{Size, UNTAGGED};
use crate::background::{scrape, sum_of_metric};
use crate::consistent_reads::reads_by;
use crate::idempotency::send_http;

/// The number of sequential calls whose mean cost is recorded.
const CALLS: u32 = 20;

const CONCURRENT_CUTS: u32 = 12;
const CUTS_IN_A_LOOP: u32 = 5;

/// A checkout starts this long after the previous one has ended, so each user has one every few seconds.
const CHECKOUT_PAUSE: Duration = Duration::from_millis(5);
const USERS: u64 = 500;
const LISTINGS: u64 = 200;

/// Forms a cluster, and measures it.
///
/// # Panics
/// If a request fails or returns a wrong result.
pub fn measure(seed: u64) -> Costs {
    let cluster = &Cluster::form(seed, Size { nodes: 3, cores: 1 }).0;
    put_all(cluster, UNTAGGED);
    let index = r#"{"name":"by_user","prefix":"order/","fields":["user","number"]}"#;
    cluster.rest(UNTAGGED, "POST /v1/indexes", index);
    cluster.simulation.run_for(Duration::from_secs(5));

    let read_20 = |target: &str, body: serde_json::Value| {
        let response = cluster.rest(UNTAGGED, target, &body.to_string());
        assert_eq!(response.matches(r#""version":"#).count(), 20, "{response}");
    };
    let listing = || read_20("POST /v1/query", json!({"prefix": UNTAGGED, "limit": 20}));
    let gets: Vec<_> = (0..20).map(|number| json!({"get": {"key": key(UNTAGGED, number)}})).collect();
    let batch = || read_20("POST /v1/batch", json!({"operations": gets}));
    let mut costs = Costs::new();
    costs.extend(costs_of(cluster, "idle listing", listing));
    costs.extend(costs_of(cluster, "read of 20 keys", batch));
    costs.extend(costs_of(cluster, "idle cut", || open_and_close_snapshot(cluster)));
    costs.insert("12 concurrent cuts: retries".to_owned(), retries_per_cut(cluster));
    costs.insert("listings beside checkouts: share that needs more attempts".to_owned(), slow_share(cluster));
    costs
}

/// The mean costs of a call. A send is a message between nodes, or a response to the client.
fn costs_of(cluster: &Cluster, name: &str, call: impl Fn()) -> [(String, f64); 2] {
    let mut sends = 0;
    let entries = entries_of(cluster, || {
        // The first call fetches marks, and wakes the Raft groups. Its entries still count.
        call();
        cluster.traffic.reset();
        (0..CALLS).for_each(|_| call());
        sends = cluster.traffic.messages_sent() + cluster.traffic.http_responses();
    });
    [
        (format!("{name}: sends"), sends as f64 / f64::from(CALLS)),
        (format!("{name}: entries"), entries as f64 / f64::from(CALLS + 1)),
    ]
}

fn open_and_close_snapshot(cluster: &Cluster) {
    let opened = cluster.rest(UNTAGGED, "POST /v1/snapshots", "");
    let opened: serde_json::Value = serde_json::from_str(&opened).expect("the response is JSON");
    let token = opened["snapshot"].as_str().expect("a snapshot has a token");
    cluster.rest(UNTAGGED, &format!("DELETE /v1/snapshots?snapshot={token}"), "");
}

fn addresses(cluster: &Cluster) -> Vec<String> {
    (0..cluster.size.nodes).map(HostId).map(address).collect()
}

fn retries_per_cut(cluster: &Cluster) -> f64 {
    let slices = (1..=cluster.ring().slice_count()).cycle();
    let lanes: Vec<_> = slices.take(CONCURRENT_CUTS as usize).map(|slice| (slice, cluster.lane())).collect();
    let addresses = addresses(cluster);
    let retries = cluster.simulation.block_on(cluster.client, move |runtime| async move {
        let before = sum_of_metric(&runtime, &addresses, "krita_snapshot_retries_total").await;
        let loops = lanes.into_iter().map(|(shard, mut lane)| async move {
            for _ in 0..CUTS_IN_A_LOOP {
                let request = Request::Moment(v1::Moment { shard, ..Default::default() });
                let response = lane.run(CallKind::Read, shard, request).await;
                assert!(matches!(response, Ok(Response::Moment(_))), "{response:?}");
            }
        });
        join_all(loops).await;
        sum_of_metric(&runtime, &addresses, "krita_snapshot_retries_total").await - before
    });
    retries as f64 / f64::from(CONCURRENT_CUTS * CUTS_IN_A_LOOP)
}

/// Lists the last orders of random users while others check out. Returns the share that needed a second attempt or a
/// snapshot, because only a cost that rises fails.
fn slow_share(cluster: &Cluster) -> f64 {
    let (is_over, checkouts) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(0_u64)));
    let (stop, count, random) = (is_over.clone(), checkouts.clone(), cluster.simulation.random());
    cluster.simulation.spawn_on(cluster.rest_client, move |runtime| async move {
        while !stop.get() {
            let (number, user) = (count.get(), random.below(USERS));
            let order = json!({"user": user, "number": number}).to_string();
            let batch = json!({"atomic": true, "operations": [
                {"put": {"key": format!("order/{number}"), "value": order}},
                {"add": {"key": format!("balance/{user}"), "delta": -1}},
                {"add": {"key": "revenue", "delta": 1}},
            ]});
            let head = "POST /v1/batch HTTP/1.1\r\ncontent-type: application/json";
            let response = send_http(&runtime, &address(HostId(0)), head, &batch.to_string()).await;
            assert!(matches!(response, Some((200, _))), "{response:?}");
            count.set(number + 1);
            runtime.sleep(CHECKOUT_PAUSE).await;
        }
    });
    let random = cluster.simulation.random();
    let list = || {
        let filter = format!("user = {}", random.below(USERS));
        let query = json!({"prefix": "order/", "where": filter, "order_by": "number", "limit": 20});
        cluster.rest(UNTAGGED, "POST /v1/query", &query.to_string());
    };
    cluster.simulation.run_for(Duration::from_secs(1));
    list();
    let (before, checkouts_before) = (first_attempts(cluster), checkouts.get());
    (0..LISTINGS).for_each(|_| list());
    assert!(checkouts.get() >= checkouts_before + 10, "the checkouts have stalled");
    is_over.set(true);
    let first_attempts = first_attempts(cluster) - before;
    assert!(first_attempts <= LISTINGS, "only the listings are reads");
    (LISTINGS - first_attempts) as f64 / LISTINGS as f64
}

fn first_attempts(cluster: &Cluster) -> u64 {
    let addresses = addresses(cluster);
    cluster.simulation.block_on(cluster.rest_client, move |runtime| async move {
        let mut count = 0;
        for address in &addresses {
            count += reads_by(&scrape(&runtime, address).await, "first_attempt");
        }
        count
    })
}
