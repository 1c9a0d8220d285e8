//! Advances the version clocks of all shards, so that a restored cluster never reuses a version of its predecessor.
//! The leader of shard 0 sends the steps; each is idempotent, so the client repeats the request after any failure.
//!
//! Each step names a hash range that its shard must own, so the request fails while a range is between two owners. A
//! later transfer carries the advanced clock along.

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use krita_node_failure::Failure;

use crate::host::{MetaGroup, ShardRequests};

const SHARDS_AT_ONCE: usize = 4_096;
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes every later version in the cluster greater than `floor`.
pub(super) async fn advance(host: &(impl MetaGroup + ShardRequests), floor: u64) -> Result<(), Failure> {
    let (_, state) =
        host.leader_state().ok_or_else(|| Failure::unavailable("shard 0 has a new leader; retry"))?;
    let steps = state.map().ring().shards().map(|part| host.advance_versions(part, floor, STEP_TIMEOUT));
    let advanced = stream::iter(steps).buffer_unordered(SHARDS_AT_ONCE).try_for_each(|()| async { Ok(()) });
    advanced.await.map_err(|failure| {
        failure.retryable(format!("cannot advance the versions of every shard: {}", failure.message))
    })?;
    match host.leader_state() {
        Some((_, now)) if now.map().next_number() == state.map().next_number() => Ok(()),
        Some(_) | None => Err(Failure::unavailable("a shard was split, or shard 0 has a new leader; retry")),
    }
}
