//! Counts the requests and log entries of puts, batches, scans, queries and transactions.
//!
//! Puts and queries use the native client's protocol core. Batches, scans and transactions use REST, where a node
//! divides the work, so that no copy of a client's logic is measured. A REST request goes to the node that leads the
//! shard of its first key, as a native client's would.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::v1;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};

use super::cluster::{Cluster, TIMEOUT, connect};
use super::{TAGGED, UNTAGGED};
use crate::client::Lane;

/// The number of keys under each prefix. One batch writes them.
pub(super) const KEYS: usize = 100;

/// The number of items in a page.
const PAGE_ITEMS: usize = 20;

/// For this long after an operation has returned, further requests count as its own.
pub(super) const REQUESTS_AFTERMATH: Duration = Duration::from_millis(50);

/// The same for log entries. In this time, a coordinator finishes a transaction and discards its state.
const ENTRIES_AFTERMATH: Duration = Duration::from_secs(3);

/// Numbers of requests, unless a name says otherwise.
#[derive(Clone, Copy, Debug)]
pub(super) struct OperationCounts {
    pub(super) put: usize,
    pub(super) put_entries: u64,
    pub(super) batch: usize,
    pub(super) batch_entries: u64,
    /// The number of shards that own the batch's keys.
    pub(super) batch_shards: usize,
    pub(super) tagged_scan: usize,
    pub(super) tagged_query: usize,
    pub(super) untagged_scan: usize,
    pub(super) untagged_query: usize,
    pub(super) transaction_entries: u64,
}

/// Writes the keys of both prefixes, and measures each operation.
pub(super) fn measure(cluster: &Cluster) -> OperationCounts {
    let mut client = NativeClient { cluster, lane: Some(cluster.lane()) };
    put_all(cluster, TAGGED);
    let shards: BTreeSet<u32> = keys(UNTAGGED).map(|key| cluster.ring().shard_of(key.as_bytes())).collect();
    OperationCounts {
        put: requests_of(cluster, TAGGED, || client.put(TAGGED)),
        put_entries: entries_of(cluster, || client.put(TAGGED)),
        batch: requests_of(cluster, UNTAGGED, || put_all(cluster, UNTAGGED)),
        batch_entries: entries_of(cluster, || put_all(cluster, UNTAGGED)),
        batch_shards: shards.len(),
        tagged_scan: requests_of(cluster, TAGGED, || scan(cluster, TAGGED)),
        tagged_query: requests_of(cluster, TAGGED, || client.query(TAGGED)),
        untagged_scan: {
            refresh_marks(cluster);
            requests_of(cluster, UNTAGGED, || scan(cluster, UNTAGGED))
        },
        untagged_query: requests_of(cluster, UNTAGGED, || client.query(UNTAGGED)),
        transaction_entries: entries_of(cluster, || check_out(cluster)),
    }
}

/// Makes every core of every node serve a page of an untagged query.
pub(super) fn query_from_every_core(cluster: &Cluster) {
    query_from_nodes(cluster, 0..cluster.size.nodes);
}

/// Gives fresh marks to the cores that serve untagged REST reads. A connection goes to any core, and a read with old
/// marks takes two attempts.
pub(super) fn refresh_marks(cluster: &Cluster) {
    query_from_nodes(cluster, [cluster.leader_of(UNTAGGED).host.0]);
}

fn query_from_nodes(cluster: &Cluster, nodes: impl IntoIterator<Item = u16>) {
    let nodes: Vec<_> = nodes.into_iter().map(|node| cluster.cores_of(node)).collect();
    cluster.simulation.block_on(cluster.client, |runtime| async move {
        let runtime = &runtime;
        let queries = nodes.into_iter().map(|cores| async move {
            for core in cores {
                let mut link = connect(runtime, core).await.expect("every core accepts connections");
                let response = link.call(runtime, &last_page(UNTAGGED), TIMEOUT).await;
                check_last_page(UNTAGGED, response.unwrap_or_else(|error| panic!("{core:?}: {error:?}")));
            }
        });
        join_all(queries).await;
    });
}

/// The median of three runs. One run may also fetch the shard map, or meet a rare kind of background request.
pub(super) fn requests_of<T>(cluster: &Cluster, prefix: &str, mut operation: impl FnMut() -> T) -> usize {
    let mut counts = [(); 3].map(|()| {
        cluster.traffic.reset();
        operation();
        cluster.simulation.run_for(REQUESTS_AFTERMATH);
        cluster.traffic.requests(prefix)
    });
    counts.sort_unstable();
    counts[1]
}

pub(super) fn entries_of(cluster: &Cluster, operation: impl FnOnce()) -> u64 {
    let before = cluster.log_entries();
    operation();
    cluster.simulation.run_for(ENTRIES_AFTERMATH);
    cluster.log_entries() - before
}

pub(super) fn key(prefix: &str, number: usize) -> String {
    format!("{prefix}{number:03}")
}

fn keys(prefix: &str) -> impl Iterator<Item = String> {
    (0..KEYS).map(move |number| key(prefix, number))
}

pub(super) fn put_operation(key: &str) -> String {
    format!(r#"{{"put":{{"key":"{key}","value":"1"}}}}"#)
}

/// Writes all keys of a prefix with a plain batch.
pub(super) fn put_all(cluster: &Cluster, prefix: &str) {
    let puts: Vec<String> = keys(prefix).map(|key| put_operation(&key)).collect();
    cluster.rest(&key(prefix, 0), "POST /v1/batch", &format!(r#"{{"operations":[{}]}}"#, puts.join(",")));
}

/// Returns the first page of a prefix, as JSON.
pub(super) fn scan(cluster: &Cluster, prefix: &str) -> String {
    let encoded = prefix.replace('{', "%7B").replace('}', "%7D");
    let page = cluster.rest(prefix, &format!("GET /v1/scan?prefix={encoded}&limit={PAGE_ITEMS}"), "");
    let found = page.split(r#""key":""#).skip(1).filter_map(|item| item.split('"').next());
    assert!(found.eq(keys(prefix).take(PAGE_ITEMS)), "a wrong page of {prefix}: {page}");
    page
}

/// Runs a transaction that scans a page inside the tag, and writes two keys with that tag.
pub(super) fn check_out(cluster: &Cluster) {
    let page = scan(cluster, TAGGED);
    let range = page.split_once(r#""check_range":"#).and_then(|(_, rest)| rest.split_inclusive('}').next());
    let range = range.expect("a page has a range check");
    let (order, cart) = (put_operation(&key(TAGGED, 0)), put_operation("cart/{ann}"));
    let batch = format!(r#"{{"atomic":true,"operations":[{{"check_range":{range}}},{order},{cart}]}}"#);
    cluster.rest(TAGGED, "POST /v1/batch", &batch);
}

/// A query for the last keys of a prefix, in descending order.
fn last_page(prefix: &'static str) -> Request {
    let items_max = PAGE_ITEMS as u32;
    Request::Query(Box::new(v1::Query {
        prefix: prefix.into(),
        reverse: true,
        items_max,
        ..Default::default()
    }))
}

fn check_last_page(prefix: &str, response: Response) {
    let Response::Query(page) = response else { panic!("unexpected response: {response:?}") };
    let found: Vec<Bytes> = page.items.into_iter().rev().map(|item| item.key).collect();
    assert_eq!(found, keys(prefix).skip(KEYS - PAGE_ITEMS).collect::<Vec<_>>());
}

/// A native client whose calls run the simulation until they return.
struct NativeClient<'a> {
    cluster: &'a Cluster,
    /// `None` while a call uses it.
    lane: Option<Lane>,
}

impl NativeClient<'_> {
    fn put(&mut self, prefix: &str) {
        let key = key(prefix, 0);
        let put = v1::Put { key: key.clone().into(), value: "1".into(), ..Default::default() };
        self.call(CallKind::Write { condition_is_remembered: true }, &key, Request::Put(put));
    }

    fn query(&mut self, prefix: &'static str) {
        check_last_page(prefix, self.call(CallKind::Read, prefix, last_page(prefix)));
    }

    fn call(&mut self, kind: CallKind, key: &str, request: Request) -> Response {
        let slice = self.cluster.ring().slice_of(key.as_bytes());
        let mut lane = self.lane.take().expect("calls do not overlap");
        let (response, lane) = self.cluster.simulation.block_on(self.cluster.client, move |_| async move {
            (lane.run(kind, slice, request).await, lane)
        });
        self.lane = Some(lane);
        response.unwrap_or_else(|error| panic!("{key}: {error}"))
    }
}
