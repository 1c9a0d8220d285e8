//! Counts the requests that start a range watch, and the polls that stay open while it waits for a change.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::keys::prefix_end;
use krita_proto::v1;
use krita_runtime::Runtime;
use krita_runtime::sim::Endpoint;
use kritaclient::protocol::message::{Request, Response};

use super::cluster::{Cluster, TIMEOUT, connect};
use super::operations::REQUESTS_AFTERMATH;
use crate::link::Link;

/// How long the watchers have waited when the open polls are counted.
const WAITED: Duration = Duration::from_millis(300);

/// The `wait_ms` of a watcher's long poll.
const WAIT_MS: u32 = 5_000;

/// Both counts include the watchers' own requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchCounts {
    pub(super) requests_to_start: usize,
    pub(super) open_polls: usize,
}

/// Watches a prefix on each of these cores. Checks in the end that every watcher receives a change.
pub(super) fn measure(cluster: &Cluster, prefix: &'static str, cores: &[Endpoint]) -> WatchCounts {
    let Cluster { simulation, traffic, client, .. } = cluster;
    traffic.reset();
    let starts: Vec<_> =
        cores.iter().map(|core| Watcher::start(simulation.runtime(*client), prefix, *core)).collect();
    let watchers = simulation.block_on(*client, |_| join_all(starts));
    simulation.run_for(REQUESTS_AFTERMATH);
    let requests_to_start = traffic.requests(prefix);

    let (key, waiting) = (format!("{prefix}watched"), Rc::new(Cell::new(watchers.len())));
    for watcher in watchers {
        let (key, waiting) = (key.clone(), waiting.clone());
        simulation.spawn_on(*client, |_| async move {
            assert_eq!(watcher.next_change().await.key, key);
            waiting.update(|count| count - 1);
        });
    }
    simulation.run_for(WAITED);
    let open_polls = traffic.open_polls(prefix);

    cluster.rest(
        &key,
        "POST /v1/batch",
        &format!(r#"{{"operations":[{{"put":{{"key":"{key}","value":"1"}}}}]}}"#),
    );
    assert!(simulation.run_until(TIMEOUT, || waiting.get() == 0), "a watcher of {prefix} receives no change");
    WatchCounts { requests_to_start, open_polls }
}

/// A watch on its own connection.
struct Watcher {
    runtime: Runtime,
    link: Link,
    /// The next request.
    request: v1::Watch,
}

impl Watcher {
    async fn start(runtime: Runtime, prefix: &'static str, core: Endpoint) -> Self {
        let link = connect(&runtime, core).await.expect("every core accepts connections");
        let request =
            v1::Watch { start: prefix.into(), end: prefix_end(prefix.as_bytes()), ..Default::default() };
        let mut watcher = Self { runtime, link, request };
        assert!(watcher.poll().await.is_empty(), "a watch starts without changes");
        watcher
    }

    async fn next_change(mut self) -> v1::Change {
        loop {
            if let Some(change) = self.poll().await.pop() {
                return change;
            }
        }
    }

    async fn poll(&mut self) -> Vec<v1::Change> {
        let response = self.link.call(&self.runtime, &Request::Watch(self.request.clone()), TIMEOUT).await;
        let Ok(Response::Watch(reply)) = response else { panic!("a watch failed: {response:?}") };
        (self.request.from, self.request.wait_ms) = (Some(v1::watch::From::Cursor(reply.cursor)), WAIT_MS);
        reply.changes
    }
}
