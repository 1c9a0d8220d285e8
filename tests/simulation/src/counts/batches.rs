//! Counts the requests and log entries of every kind of batch, on three nodes with one core each. Such a cluster has
//! three shards and 64 slices.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::ring::Ring;
use kritaclient::protocol::batch::{Plan, plan_atomic_in, plan_chunks_in};
use kritaclient::{Add, BatchOperation, Condition, ExpiringPut, Operation, Patch};

use super::cluster::Cluster;
use super::operations::{entries_of, requests_of};
use super::{Size, UNTAGGED};
use crate::client::Lane;

const KEYS: usize = 100;

/// What one batch of 100 operations costs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    /// The kind of batch.
    pub name: &'static str,
    /// The requests on the network, including the client's.
    pub requests: usize,
    /// The entries in the logs of all shards.
    pub entries: u64,
}

/// Forms the cluster, and measures each kind of batch.
///
/// # Panics
/// If a batch returns a wrong result.
pub fn measure(seed: u64) -> Vec<Cost> {
    let (cluster, _) = Cluster::form(seed, Size { nodes: 3, cores: 1 });
    assert_eq!((cluster.ring().shard_count(), cluster.ring().slice_count()), (3, 64));
    let cost = |name, batch: &dyn Fn()| Cost {
        name,
        requests: requests_of(&cluster, UNTAGGED, batch),
        entries: entries_of(&cluster, batch),
    };
    let client = NativeClient { cluster: &cluster, lane: RefCell::new(Some(cluster.lane())) };
    let chunks: Planner = plan_chunks_in;
    let groups: Planner = plan_atomic_in;
    let put_many = || assert_eq!(client.send(chunks, |_, key| Operation::put(key, "1").into()), 0);
    let get_many = || assert_eq!(client.send(chunks, |_, key| Operation::get(key).into()), 0);
    let mixed = || assert_eq!(client.send(groups, mixed_operation), 1, "only the group of key 0 fails");

    let (sessions, status) = (Cell::new(0_u64), cluster.rest(UNTAGGED, "GET /v1/cluster", ""));
    let until_ms = log_time_ms(&status) + 25_000;
    let next_session = || sessions.replace(sessions.get() + 1) + 1;
    let rest = |headers: String, operation: &str| {
        let operations: Vec<String> =
            (0..KEYS).map(|number| operation.replace("KEY", &key(number))).collect();
        let body = format!(r#"{{"operations":[{}]}}"#, operations.join(","));
        cluster.rest_with_headers(UNTAGGED, "POST /v1/batch", &headers, &body);
    };
    let put = r#"{"put":{"key":"KEY","value":"1"}}"#;
    let id = || {
        format!("krita-request-id: session={}, sequence=1, register_until_ms={until_ms}\r\n", next_session())
    };
    let delete_range = || {
        let request = cluster.start_range_delete(UNTAGGED, &format!("prefix={UNTAGGED}"));
        entries_of(&cluster, || drop(cluster.rest(UNTAGGED, &request, "")))
    };
    vec![
        // This comes first, while sessions can still register.
        cost("REST puts with a request id", &|| rest(id(), put)),
        cost("REST gets", &|| rest(String::new(), r#"{"get":{"key":"KEY"}}"#)),
        cost("put_many", &put_many),
        cost("get_many", &get_many),
        cost("mixed batch", &mixed),
        Cost { name: "range delete", requests: 0, entries: delete_range() },
        cost("REST puts with an idempotency key", &|| {
            rest(format!("idempotency-key: {}\r\n", next_session()), put)
        }),
    ]
}

type Planner = fn(&[BatchOperation], &Ring) -> Plan;

struct NativeClient<'a> {
    cluster: &'a Cluster,
    lane: RefCell<Option<Lane>>,
}

impl NativeClient<'_> {
    /// Sends one operation for each key, and returns the number of groups that have failed.
    fn send(&self, plan: Planner, operation: fn(usize, Bytes) -> BatchOperation) -> usize {
        let operations: Vec<_> = (0..KEYS).map(|number| operation(number, key(number).into())).collect();
        let mut lane = self.lane.take().expect("the lane is returned after each call");
        let (lane, failed) = self.cluster.simulation.block_on(self.cluster.client, move |_| async move {
            let mut failed = 0;
            for bundle in lane.plan_bundles(|ring| plan(&operations, ring)).await.expect("the map is fetched")
            {
                failed += lane.run_bundle(&bundle).await.iter().filter(|result| result.is_err()).count();
            }
            (lane, failed)
        });
        self.lane.replace(Some(lane));
        failed
    }
}

/// Returns an operation of each kind in turn. Only the condition on key 0 fails. Every value is "1" at first.
fn mixed_operation(number: usize, key: Bytes) -> BatchOperation {
    let put_if = |key, condition| Operation::Put { key, value: "1".into(), condition }.into();
    match number % 6 {
        _ if number == 0 => put_if(key, Condition::IfVersion(0)),
        0 => put_if(key, Condition::IfValue("1".into())),
        1 => Operation::get(key).into(),
        2 => Operation::delete(key).into(),
        3 => Add::new(key, 1).into(),
        4 => Patch::new(key, r#"{"a":1}"#).create().into(),
        _ => ExpiringPut::new(key, "1", Duration::from_secs(3_600)).into(),
    }
}

fn key(number: usize) -> String {
    format!("{UNTAGGED}{number:03}")
}

fn log_time_ms(status: &str) -> u64 {
    let (_, rest) = status.split_once(r#""log_time_ms":"#).expect("the status has the log time");
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().expect("the log time is a number")
}
