//! Limits each token's share of range transactions and snapshots, because they write to every shard's log.

use std::collections::BTreeSet;

use krita_node_api::metrics::Limit;
use krita_node_api::request::transaction::Transaction;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_node_base::shares::LockShares;
use krita_node_base::tenant::Tenant;
use krita_proto::sharding::ShardRing;
use krita_runtime::Instant;

use crate::transaction::host::{Host, HostExt as _};

/// A transaction whose ranges are on at most this many shards costs about as much as one with keys.
const LOCAL_SHARDS_MAX: usize = 4;

/// Whether each range of a transaction is on one of a few shards. It is then not paced.
pub(super) fn has_local_ranges(ring: &ShardRing, transaction: &Transaction) -> bool {
    let ranges = transaction.ranges.iter().map(|(_, scanned)| &scanned.range);
    let owners = ranges.map(|range| ring.owner_of(ring.placement().positions(&range.start, &range.end)));
    owners.collect::<Option<BTreeSet<_>>>().is_some_and(|owners| owners.len() <= LOCAL_SHARDS_MAX)
}

/// Waits for the tenant's turn, then runs the operation, which sends the response.
pub(crate) async fn within_share<F: Future<Output = ()>>(
    host: &impl Host,
    shares: &LockShares,
    tenant: Tenant,
    deadline: Instant,
    responder: Responder,
    run: impl FnOnce(Responder) -> F,
) {
    // Wait for at most half of the remaining time. The other half is for the operation itself.
    let wait_max = deadline.since(host.now()) / 2;
    let Ok(permit) = shares.acquire(host.runtime(), tenant, wait_max).await else {
        host.metrics().count_limit(Limit::LocksPerToken);
        return responder.fail(&Failure::overloaded(
            "this token has too many range transactions and snapshots in progress while other tokens are \
             active; this attempt was not applied; run fewer at once",
        ));
    };
    // Boxed, so that transactions without ranges do not carry a second copy of this future.
    Box::pin(run(responder)).await;
    shares.release(host.runtime(), permit).await;
}
