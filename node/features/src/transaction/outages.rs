//! A circuit breaker for the coordinators of one core, which keeps a transaction that needs an unavailable shard from
//! locking keys on healthy ones.
//!
//! After an attempt has met an unavailable shard, each of its shards must answer a *probe*, a linearizable read, before
//! any transaction that needs it takes a lock. The first answer ends that, so a wrong guess costs one read. A probe
//! comes before the attempt's first step and changes nothing, so it has no part in the protocol's correctness.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;
use krita_runtime::{Instant, join_all};

use crate::transaction::attempt::Attempt;
use crate::transaction::host::{CoordinatorHost, Environment, timeout_ms};
use crate::transaction::prepare::AttemptError;
use crate::transaction::wire::{STEP_TIMEOUT, send};

/// The coordinator stops retrying once a shard has failed its probes for this long. An election is shorter.
const LOST_AFTER: Duration = Duration::from_secs(5);

/// Failed probes that are further apart belong to different outages.
const PROBE_GAP_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Outages {
    /// The shards that must answer a probe, each with the times of its first and last failed one.
    doubted: RefCell<BTreeMap<ShardNumber, Option<(Instant, Instant)>>>,
}

impl Outages {
    /// Records that an attempt on these shards has failed.
    pub(super) fn observe(
        &self,
        host: &impl Environment,
        shards: impl Iterator<Item = ShardNumber>,
        error: &AttemptError,
    ) {
        if matches!(error, AttemptError::Retry(failure) if failure.code == ErrorCode::Unavailable) {
            let mut doubted = self.doubted.borrow_mut();
            for shard in shards {
                doubted.entry(shard).or_default();
            }
            doubted.retain(|shard, _| !host.is_removed(*shard));
        }
    }

    /// Fails if one of the attempt's shards is unavailable, and then releases the advisory locks of its client.
    ///
    /// The caller must first look for the outcome of an earlier copy of the request, which needs no other shard.
    pub(super) async fn check<H: CoordinatorHost>(
        &self,
        attempt: &Attempt<'_, H>,
        shards: impl Iterator<Item = ShardNumber> + Clone,
    ) -> Result<(), AttemptError> {
        if self.doubted.borrow().is_empty() {
            return Ok(());
        }
        let is_doubted = |shard: &ShardNumber| {
            *shard != attempt.request.shard && self.doubted.borrow().contains_key(shard)
        };
        let doubted: BTreeSet<ShardNumber> = shards.clone().filter(is_doubted).collect_tree();
        let probes = join_all(doubted.into_iter().map(|shard| self.probe(attempt, shard))).await;
        let Some(error) = probes.into_iter().find_map(Result::err) else { return Ok(()) };
        if let Some(owner) = attempt.request.transaction.lock_owner {
            attempt.release_advisory_locks(owner, shards);
        }
        Err(error)
    }

    async fn probe<H: CoordinatorHost>(
        &self,
        attempt: &Attempt<'_, H>,
        shard: ShardNumber,
    ) -> Result<(), AttemptError> {
        let Attempt { host, request, ring, .. } = *attempt;
        let scan = probe_of(ring, shard, STEP_TIMEOUT.min(request.deadline.since(host.now())));
        let reason = match send(host, scan, Tenant::default()).await {
            Ok(page) if page.stale => "no quorum confirms its reads".to_owned(),
            Err(failure) if !failure.contended && failure.code != ErrorCode::Overloaded => failure.message,
            Ok(_) | Err(_) => {
                self.doubted.borrow_mut().remove(&shard);
                return Ok(());
            }
        };
        let (now, mut doubted) = (host.now(), self.doubted.borrow_mut());
        let failed = doubted.entry(shard).or_default();
        let since =
            failed.filter(|(_, last)| now.since(*last) <= PROBE_GAP_MAX).map_or(now, |(first, _)| first);
        *failed = Some((since, now));
        let failure = Failure::unavailable(format!(
            "the transaction needs shard {shard}, which is unavailable: {reason}"
        ));
        Err(if now.since(since) < LOST_AFTER {
            AttemptError::Retry(failure)
        } else {
            AttemptError::Fatal(failure)
        })
    }
}

/// A scan of at most one key. Unlike a get, it can address any shard.
fn probe_of(ring: &ShardRing, shard: ShardNumber, timeout: Duration) -> v1::Scan {
    let position = ring.range_of(shard).expect("the attempt was planned with this ring").first();
    v1::Scan {
        shard: SliceNumber::at(position, ring.slice_count()).0,
        hash_range: Some(HashRange::at(position).to_wire()),
        start: Bytes::from_static(b"\0"),
        end: Bytes::from_static(b"\0\0"),
        keys_only: true,
        timeout_ms: timeout_ms(timeout),
        ..v1::Scan::default()
    }
}
