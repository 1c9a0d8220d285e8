//! Periodically samples the sorted runs of a log that have no sample yet, so that the sizes of its shards are accurate.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::Store;
use krita_node_request::Lifecycle;
use krita_runtime::{OwnedFuture, Runtime};

/// A shard's size may be too low for about this long after a Raft snapshot or a merge of runs.
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the core ends.
pub fn sample_sizes(runtime: Runtime, lifecycle: Rc<Lifecycle>, store: Store) -> OwnedFuture<()> {
    Box::pin(async move {
        while !lifecycle.is_ending() {
            store.sample_runs().await;
            runtime.sleep(INTERVAL).await;
        }
    })
}
