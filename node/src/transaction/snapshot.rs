//! Coordinates snapshots below feature version 17. From that version on, `crate::snapshots` does.
//!
//! A snapshot is a transaction that writes nothing. It first freezes every shard, which blocks new writes but lets
//! prepared transactions finish. It then pins a view of each shard, once that shard has no exclusive locks. The
//! coordinator's decision proves that no shard was unfrozen early, so all views show the state at the last pin.
//!
//! Each freeze and each view names a hash range, and these cover the ring exactly. A frozen shard's range cannot
//! change, so an attempt that meets a transfer fails instead of missing keys.
//!
//! Writers must not wait for an unreachable coordinator, so a freeze expires after ten seconds (see `resolver`). That
//! is safe because a snapshot succeeds only if all views were pinned within [`READ_WITHIN`], on the monotonic clock.

use std::rc::Rc;
use std::time::Duration;

use krita_node_api::metrics::Limit;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_node_base::tenant::Tenant;
use krita_node_machine::Outcome;
use krita_node_machine::command::step::{Decision, Step, TransactionId};
use krita_proto::error::ErrorCode;
use krita_proto::feature::Feature;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;
use krita_proto::v1::{ErrorCause, TransactionState};
use krita_runtime::{Instant, TaskClass, jitter, join_all};

use crate::transaction::finisher::Finisher;
use crate::transaction::freezes::{Freezes, is_frozen_first};
use crate::transaction::host::{Host, HostExt as _, timeout_ms};
use crate::transaction::prepare::AttemptIds;
use crate::transaction::resolver::READ_WITHIN;
use crate::transaction::wire::{fan_out, send, send_step, step_message_for_part};

/// The shortest pause after a failed attempt, and the pause as a multiple of the attempt's duration. Writers were
/// blocked during the attempt, and a shard without a leader must not stall the writers of all other shards.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_FACTOR: u32 = 4;

/// How long a shard may take to freeze or to pin its view. Writers are blocked meanwhile.
const STEP_TIMEOUT: Duration = Duration::from_millis(800);

/// The step timeout after an attempt has timed out. Freezing a shard on another node takes two round trips, so this
/// suffices for round trips of more than half a second.
const STEP_TIMEOUT_SLOW: Duration = Duration::from_millis(1_500);

pub(crate) struct SnapshotCoordinator<H: Host> {
    host: H,
    finisher: Rc<Finisher<H>>,
    freezes: Rc<Freezes>,
}

/// One attempt to take a snapshot.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    id: TransactionId,
    ring: &'a ShardRing,
    /// A ring position that the coordinator must still own when it decides. A shard that owns nothing can be removed,
    /// and the other shards then end their freezes without asking it.
    anchor: HashRange,
    tenant: Tenant,
    step_timeout: Duration,
    /// The time by which all views must be pinned.
    deadline: Instant,
}

impl<H: Host> SnapshotCoordinator<H> {
    pub(super) fn new(host: H, finisher: Rc<Finisher<H>>, freezes: Rc<Freezes>) -> Self {
        Self { host, finisher, freezes }
    }

    /// Takes a snapshot that `shard` coordinates, and sends the response.
    pub(crate) async fn open(
        self: Rc<Self>,
        tenant: Tenant,
        shard: ShardNumber,
        deadline: Instant,
        responder: Responder,
    ) {
        responder.result(self.retry(tenant, shard, deadline).await);
    }

    async fn retry(
        &self,
        tenant: Tenant,
        shard: ShardNumber,
        deadline: Instant,
    ) -> Result<v1::MomentReply, Failure> {
        if self.host.feature() < Feature::Snapshots.version() {
            let message = "snapshots are not enabled yet: the cluster is being upgraded or has just started";
            return Err(Failure::not_ready(message));
        }
        let mut ids = AttemptIds::new(self.host.clock_ms());
        let mut step_timeout = STEP_TIMEOUT;
        loop {
            let ring = self.host.ring()?;
            let anchor = HashRange::at(ring.range_of(shard).ok_or_else(Failure::not_owner)?.first());
            self.host.check_owns(shard, anchor)?;
            let (began, id) = (self.host.now(), ids.next(&self.host, shard));
            self.freezes.begin_coordinating(id);
            let attempt = Attempt {
                id,
                ring: &ring,
                anchor,
                tenant,
                step_timeout,
                deadline: deadline.min(began + READ_WITHIN),
            };
            let result = self.attempt(attempt).await;
            self.freezes.end_coordinating(&id);
            let Err(failure) = result else { return result };
            if failure.cause == ErrorCause::Limit {
                self.host.metrics().count_limit(Limit::SnapshotsPerToken);
                return Err(failure);
            }
            ids.observe(&failure);
            let now = self.host.now();
            if now.since(began) >= STEP_TIMEOUT {
                step_timeout = STEP_TIMEOUT_SLOW;
            }
            let backoff = (BACKOFF_FACTOR * now.since(began)).max(BACKOFF_MIN);
            let backoff = jitter(backoff, self.host.runtime().random_u64());
            if now + backoff >= deadline {
                return Err(failure);
            }
            self.host.runtime().sleep(backoff).await;
        }
    }

    async fn attempt(&self, attempt: Attempt<'_>) -> Result<v1::MomentReply, Failure> {
        let Attempt { id, ring, .. } = attempt;
        let served_by = self.host.with_shard(id.coordinator, |shard| shard.served_by())?;
        let (first, others): (Vec<_>, Vec<_>) = ring.shards().partition(|(_, part)| is_frozen_first(*part));
        let numbers =
            |parts: &[(ShardNumber, HashRange)]| parts.iter().map(|(shard, _)| *shard).collect::<Vec<_>>();
        if let Err(failure) = self.freeze(attempt, &first).await {
            // A shard that rejected the freeze has nothing to abort.
            if failure.cause != ErrorCause::Conflict {
                self.finisher.broadcast(id, numbers(&first), Decision::Abort);
            }
            return Err(failure);
        }
        let scan_id = self.host.runtime().random_u64().max(1);
        let pinned = match self.freeze(attempt, &others).await {
            Ok(()) => self.pin_views(attempt, scan_id).await,
            Err(failure) => Err(failure),
        };
        self.finisher.broadcast(id, [numbers(&first), numbers(&others)].concat(), Decision::Abort);
        let pages = pinned.inspect_err(|_| release_scan(&self.host, scan_id, ring, HashRange::ALL))?;
        let life_ms = timeout_ms(self.host.snapshot_ttl());
        let hash_tags = ring.placement().uses_tags();
        Ok(v1::MomentReply {
            scan_id,
            life_ms,
            served_by: Some(served_by),
            hash_tags,
            ..describe_views(ring, &pages)
        })
    }

    async fn freeze(&self, attempt: Attempt<'_>, parts: &[(ShardNumber, HashRange)]) -> Result<(), Failure> {
        let requests = parts.iter().map(|part| {
            let step = v1::transaction_step::Step::Freeze(true);
            send_step(&self.host, step_message_for_part(*part, &attempt.id, step, attempt.step_timeout))
        });
        let (mut result, mut log_time_ms) = (Ok(()), 0);
        for reply in join_all(requests).await {
            match reply {
                Ok(reply) if reply.state() == TransactionState::Prepared => {}
                Ok(_) => {
                    result =
                        Err(Failure::conflict("too many snapshots are being created at once; retry later"))
                }
                Err(failure) if failure.code == ErrorCode::RangeMoved => {
                    result =
                        Err(Failure::unavailable(format!("cannot take a snapshot: {}", failure.message)));
                }
                Err(failure) => {
                    log_time_ms = log_time_ms.max(failure.log_time_ms);
                    let message =
                        format!("cannot take a snapshot: a shard is not responding: {}", failure.message);
                    result = Err(failure.retryable(message));
                }
            }
        }
        result.map_err(|failure| Failure { log_time_ms, ..failure })
    }

    /// Pins a view of every shard by reading its first page, and then confirms that all shards stayed frozen.
    async fn pin_views(&self, attempt: Attempt<'_>, scan_id: u64) -> Result<Vec<v1::ScanReply>, Failure> {
        let requests = attempt.ring.shards().map(|(_, part)| {
            let first_page = v1::Scan {
                items_max: 1,
                keys_only: true,
                timeout_ms: timeout_ms(attempt.step_timeout),
                keep: true,
                of_moment: true,
                ..scan_of_part(attempt.ring, scan_id, part)
            };
            send(&self.host, first_page, attempt.tenant)
        });
        let pages = join_all(requests).await.into_iter().map(|page| match page {
            Ok(page) if page.stale => {
                Err(Failure::unavailable("cannot take a snapshot: a shard has no quorum"))
            }
            Err(failure) if failure.code != ErrorCode::Overloaded => {
                Err(Failure::unavailable(failure.message))
            }
            page => page,
        });
        let pages = pages.collect::<Result<_, _>>()?;
        let timed_out = || Failure::shed("cannot take a snapshot: timed out pinning all shards");
        if self.host.now() >= attempt.deadline {
            return Err(timed_out());
        }
        let step = Step::Decide { transaction: attempt.id, others: Vec::new(), above: 0 };
        match self.host.execute_within(attempt.id.coordinator, attempt.anchor, step, attempt.deadline).await {
            Ok(Outcome::Applied(_)) => Ok(pages),
            Ok(_) => Err(timed_out()),
            Err(failure) => Err(failure.retryable(&failure.message)),
        }
    }
}

/// Builds a reply's lists of views from each shard's first page. A slice gets the view that covers its first position.
fn describe_views(ring: &ShardRing, pages: &[v1::ScanReply]) -> v1::MomentReply {
    let mut reply = v1::MomentReply::default();
    for ((shard_number, part), page) in ring.shards().zip(pages) {
        let (applied_index, held_by) =
            (page.applied_index, page.served_by.map_or(0, |node| node.node_number));
        let slices_begun = SliceNumber::at(part.last(), ring.slice_count()).0 as usize;
        reply.applied_index.resize(slices_begun, applied_index);
        reply.held_by.resize(slices_begun, held_by);
        if !ring.is_plain() {
            reply.parts.push(v1::SnapshotPart {
                hash_range: Some(part.to_wire()),
                shard_number: shard_number.0,
                applied_index,
                held_by,
            });
        }
    }
    reply
}

/// Builds the scan of one part. A node of an earlier release reads only the `shard` field. That is correct, because no
/// shard has been split or merged while such a node runs.
fn scan_of_part(ring: &ShardRing, scan_id: u64, part: HashRange) -> v1::Scan {
    let slice = SliceNumber::at(part.first(), ring.slice_count());
    v1::Scan { shard: slice.0, hash_range: Some(part.to_wire()), scan_id, ..v1::Scan::default() }
}

/// Releases a scan's views on the shards of `positions`, in a new task. A view that is missed expires by itself.
pub(crate) fn release_scan<H: Host>(host: &H, scan_id: u64, ring: &ShardRing, positions: HashRange) {
    let sender = host.clone();
    let requests: Vec<_> = ring
        .parts(positions)
        .map(|(_, part)| v1::Scan { release: true, ..scan_of_part(ring, scan_id, part) })
        .collect();
    host.runtime().spawn(TaskClass::Foreground, "scan-release", async move {
        join_all(requests.into_iter().map(|request| fan_out(&sender, request, Tenant::default()))).await;
    });
}
