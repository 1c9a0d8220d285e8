//! A client that does not read its responses, until the node drops its requests.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use kritaclient::protocol::message::Request;

use super::background::scrape;
use super::single_node::{NodeClient, with_one_node};

/// The size of a get's value, and of the one value that each scan returns. Four scans and one get exceed a connection's
/// send buffer.
const GET_BYTES: usize = 10 << 20;
const SCAN_BYTES: usize = 15 << 20;

/// Sends `scans` scans and `gets` gets of large values at once, and reads none of the responses.
///
/// # Panics
/// If the node still works on any of these requests after `limit`.
pub fn requests_are_dropped(seed: u64, scans: usize, gets: usize, limit: Duration) {
    // Without a cache, the node receives all requests before it answers the first.
    with_one_node(seed, 0, None, move |mut node| async move {
        for (key, bytes) in [("get", GET_BYTES), ("scan", SCAN_BYTES)] {
            assert!(node.try_put(key, Bytes::from(vec![7; bytes])).await, "{key} is written");
        }
        let get = || Request::Get(v1::Get { key: Bytes::from_static(b"get"), ..Default::default() });
        let scan = || {
            let start = Bytes::from_static(b"scan");
            Request::Scan(v1::Scan { shard: 1, start, items_max: 1, ..Default::default() })
        };
        let requests: Vec<Request> = (0..scans).map(|_| scan()).chain((0..gets).map(|_| get())).collect();
        let mut silent = node.another_link().await;
        silent.send_without_reading(&requests).await;
        node.runtime.sleep(limit).await;
        assert_eq!(in_flight(&node).await, "0", "{scans} scans and {gets} gets");
    });
}

async fn in_flight(node: &NodeClient) -> String {
    let text = scrape(&node.runtime, &node.address).await;
    let value = text.lines().find_map(|line| line.strip_prefix("krita_requests_in_flight "));
    value.expect("the metric exists").to_owned()
}
