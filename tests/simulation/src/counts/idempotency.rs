//! Counts the log entries of REST writes with an idempotency key, on three nodes with one core each. Such a cluster has
//! three shards, so a third of all claims belong to the shard of their write.

use futures_util::future::join_all;

use super::Size;
use super::cluster::{Cluster, address};
use super::operations::entries_of;
use crate::idempotency::send_http;

/// The number of concurrent writes in each measurement.
pub const WRITES: u64 = 96;

/// The log entries of [`WRITES`] writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entries {
    /// Puts with new keys, one after the other.
    pub sequential_puts: u64,
    /// Puts with new keys, all at once.
    pub concurrent_puts: u64,
    /// Retries of those puts.
    pub retries: u64,
    /// Puts of other database keys that reuse those idempotency keys.
    pub reuses: u64,
}

/// Checks that a write in the scope `key` takes one entry, is applied once, and counts toward its token's limit.
pub fn narrow_scope_takes_one_entry(seed: u64) {
    let (cluster, _) = Cluster::form(seed, Size { nodes: 3, cores: 1 });
    let send = |(target, body): (&str, &'static str), key: u64, scope: &str| {
        let head = format!(
            "{target} HTTP/1.1\r\ncontent-type: application/json\r\nidempotency-key: {key}\r\n\
             krita-idempotency-scope: {scope}"
        );
        let address = address(cluster.leader_of("other").host);
        let response = cluster.simulation.block_on(cluster.rest_client, move |runtime| async move {
            send_http(&runtime, &address, &head, body).await
        });
        response.expect("the node responds")
    };
    let add = ("POST /v1/add/%7Ba%7D", r#"{"delta":1}"#);
    let batch = (
        "POST /v1/batch",
        r#"{"atomic":true,"operations":[{"add":{"key":"{a}","delta":1}},{"add":{"key":"{a}2","delta":1}}]}"#,
    );
    for (key, request) in (0..12).zip([add, batch].into_iter().cycle()) {
        let entries = entries_of(&cluster, || {
            let first = send(request, key, "key");
            assert_eq!((first.0, &send(request, key, "key")), (200, &first));
        });
        assert_eq!((entries, send(request, key, "token").0), (1, 200), "{request:?}");
    }
    assert_eq!(cluster.rest("{a}", "GET /v1/kv/%7Ba%7D", ""), "12");
    assert_eq!(send(("POST /v1/add/%7Ba%7D", r#"{"delta":2}"#), 0, "key").0, 422);
    assert_eq!(send(("PUT /v1/json/b", "1"), 0, "key").0, 200);

    cluster.rest("{a}", "PUT /v1/cluster/settings/idempotency_records_max?yes=true", r#"{"value":5}"#);
    cluster.simulation.run_for(std::time::Duration::from_secs(1));
    let statuses =
        [(add, 100), (batch, 101), (add, 0), (batch, 1)].map(|(request, key)| send(request, key, "key").0);
    assert_eq!(statuses, [507, 507, 200, 200]);
}

/// Forms the cluster, and measures it.
///
/// # Panics
/// If a write gets a wrong status.
pub fn measure(seed: u64) -> Entries {
    let (cluster, _) = Cluster::form(seed, Size { nodes: 3, cores: 1 });
    let put = |key: &'static str, numbers: std::ops::Range<u64>, status: u16| {
        let address = address(cluster.leader_of(key).host);
        let responses = cluster.simulation.block_on(cluster.rest_client, move |runtime| async move {
            let heads: Vec<String> = numbers
                .map(|number| format!("PUT /v1/kv/{key} HTTP/1.1\r\nidempotency-key: {number}"))
                .collect();
            join_all(heads.iter().map(|head| send_http(&runtime, &address, head, "1"))).await
        });
        for response in responses {
            assert_eq!(response.as_ref().map(|(status, _)| *status), Some(status), "{response:?}");
        }
    };
    let together = || WRITES..2 * WRITES;
    Entries {
        sequential_puts: entries_of(&cluster, || {
            (0..WRITES).for_each(|number| put("a", number..number + 1, 200))
        }),
        concurrent_puts: entries_of(&cluster, || put("a", together(), 200)),
        retries: entries_of(&cluster, || put("a", together(), 200)),
        reuses: entries_of(&cluster, || put("b", together(), 422)),
    }
}
