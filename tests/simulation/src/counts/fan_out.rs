//! Counts the requests of the operations that involve every shard, and checks their results, also after a node has
//! failed. The requests between nodes must not grow with the number of cores.

use std::time::Duration;

use krita_proto::bundle::Outstanding;
use krita_proto::frame::FrameKind;
use krita_proto::keys::prefix_end;
use krita_proto::v1;
use krita_runtime::sim::HostId;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::parts::page_in;
use prost::Message as _;

use super::cluster::{Cluster, TIMEOUT, connect};
use super::operations::{KEYS, key, put_all, put_operation, refresh_marks, requests_of, scan};
use super::{Size, UNTAGGED};

/// The time in which an index is built, or the shards of a failed node elect new leaders.
const SETTLES_WITHIN: Duration = Duration::from_secs(5);

/// The requests of each operation, including the client's own.
#[derive(Clone, Copy, Debug)]
pub struct FanOutCounts {
    /// A count of a prefix.
    pub count: usize,
    /// A page of a query whose filter matches nothing.
    pub filtered_query: usize,
    /// A page of a query with all keys of a prefix.
    pub large_query: usize,
    /// A range delete that finds no key.
    pub range_listing: usize,
    /// A listing of the locks.
    pub lock_listing: usize,
    /// A listing of the indexes, with their progress.
    pub index_listing: usize,
    /// Locking a range for update, and releasing it.
    pub range_lock: usize,
    /// A REST scan, and a transaction that checks its range.
    pub scan_and_commit: usize,
    /// A REST scan after one node has failed.
    pub scan_without_a_node: usize,
}

/// Forms a cluster of at least three nodes, and measures it.
///
/// # Panics
/// If a request fails or returns a wrong result.
pub fn measure(seed: u64, size: Size) -> FanOutCounts {
    let cluster = &Cluster::form(seed, size).0;
    let rest = |target: &str, body: &str, expected: &str| {
        let response = cluster.rest(UNTAGGED, target, body);
        assert!(response.contains(expected), "{target}: {response}");
    };
    let requests = |target: &str, body: &str, expected: &str| {
        requests_of(cluster, UNTAGGED, || rest(target, body, expected))
    };
    put_all(cluster, UNTAGGED);
    scan_with_bundle(cluster);
    rest("POST /v1/indexes", r#"{"name":"by_a","prefix":"indexed/","field":"a"}"#, "");
    cluster.simulation.run_for(SETTLES_WITHIN);
    refresh_marks(cluster);
    let (count, all) = (format!("GET /v1/count?prefix={UNTAGGED}"), format!(r#""count":{KEYS},"#));
    let query = |more: &str| format!(r#"{{"prefix":"{UNTAGGED}"{more}}}"#);
    let counts = FanOutCounts {
        count: requests(&count, "", &all),
        filtered_query: requests(
            "POST /v1/query",
            &query(r#","where":"a = 1","limit":1"#),
            r#""cursor":null"#,
        ),
        large_query: requests("POST /v1/query", &query(""), &all),
        range_listing: requests(&format!("DELETE /v1/range?prefix={UNTAGGED}none"), "", r#""deleted":0"#),
        lock_listing: requests("GET /v1/locks", "", r#""unreachable_shards":[]"#),
        index_listing: requests("GET /v1/indexes", "", r#""ready":true"#),
        range_lock: requests_of(cluster, UNTAGGED, || lock_and_release(cluster)),
        scan_and_commit: requests_of(cluster, UNTAGGED, || scan_and_commit(cluster)),
        scan_without_a_node: 0,
    };
    let serving = cluster.leader_of(UNTAGGED).host;
    cluster.simulation.kill(HostId((serving.0 + 1) % size.nodes));
    cluster.simulation.run_for(SETTLES_WITHIN);
    rest(&count, "", &all);
    // Each connection goes to any core, and each core finds the new leaders for itself, in at most two attempts.
    (0..8 * size.cores).for_each(|_| drop(scan(cluster, UNTAGGED)));
    scan_and_commit(cluster);
    FanOutCounts { scan_without_a_node: requests_of(cluster, UNTAGGED, || scan(cluster, UNTAGGED)), ..counts }
}

fn lock_and_release(cluster: &Cluster) {
    let ranges = format!(r#""ranges":[{{"start":"{UNTAGGED}","end":"{UNTAGGED}~"}}]"#);
    let locked = cluster.rest(UNTAGGED, "POST /v1/locks", &format!("{{{ranges}}}"));
    let token = locked.split_once(r#""lock_token":""#).and_then(|(_, rest)| rest.split('"').next());
    let token = token.unwrap_or_else(|| panic!("no lock token: {locked}"));
    cluster.rest(UNTAGGED, "POST /v1/locks/release", &format!(r#"{{"lock_token":"{token}",{ranges}}}"#));
}

fn scan_and_commit(cluster: &Cluster) {
    let page = scan(cluster, UNTAGGED);
    let range = page.split_once(r#""check_range":"#).and_then(|(_, rest)| rest.split_inclusive('}').next());
    // A write inside the range would cost the next scan a second attempt.
    let (range, put) = (range.expect("a page has a range check"), put_operation("checked"));
    let batch = format!(r#"{{"atomic":true,"operations":[{{"check_range":{range}}},{put}]}}"#);
    cluster.rest(UNTAGGED, "POST /v1/batch", &batch);
}

/// Reads a page of every shard with one bundle to one core, as a native client does whose shard map is wrong about the
/// leaders. The pages must contain each key once.
fn scan_with_bundle(cluster: &Cluster) {
    let (ring, core) = (cluster.ring(), cluster.leader_of(UNTAGGED));
    let page =
        v1::Scan { start: UNTAGGED.into(), end: prefix_end(UNTAGGED.as_bytes()), ..Default::default() };
    let pages = ring.shards().map(|(_, range)| page_in(range, ring.slice_count(), &page));
    let (bundle, mut outstanding) =
        Outstanding::bundle(pages.map(|page| (FrameKind::Scan, page.encode_to_vec().into(), ())));
    let mut found = cluster.simulation.block_on(cluster.client, |runtime| async move {
        let mut link = connect(&runtime, core).await.expect("the core accepts connections");
        let (mut next, mut found) = (Some(bundle), Vec::new());
        while let Some(bundle) = next {
            let response = link.call(&runtime, &Request::Bundle(bundle), TIMEOUT).await;
            let Ok(Response::Bundle(reply)) = response else { panic!("unexpected response: {response:?}") };
            next = outstanding.receive(reply, |(), frame| {
                let page: v1::ScanReply = frame.decode().expect("every shard returns a page");
                found.extend(page.items.into_iter().map(|item| item.key));
            });
        }
        found
    });
    found.sort_unstable();
    assert_eq!(found, (0..KEYS).map(|number| key(UNTAGGED, number)).collect::<Vec<_>>());
}
