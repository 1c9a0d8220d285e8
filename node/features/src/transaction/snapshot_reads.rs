//! The snapshots that this core's short reads share: those that have lost their races with writers, and those of hot
//! counters. A snapshot locks nothing, so a hot key keeps its throughput.
//!
//! A counter's shard cannot serve a read alone. Its adds are decided on other shards, and not in version order,
//! so a stored sum may include one add and lack another that had completed before. Nor can it add up the
//! reservations that it had when the read arrived: one of them may yet come to depend on a later add, on another shard.
//!
//! A core takes one snapshot at a time. The requests that wait share the next one, which begins after they have arrived
//! and therefore takes effect during each of them.
//!
//! A snapshot leaves out an unavailable shard at once, so that only the reads that need the shard wait for it. A read
//! of a counter does not even wait for a silent node: it returns to its own shard once a snapshot takes unusually long.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_request::validated::{KeyOperation, KeyOperationExt as _};
use krita_node_shard::handles::ReplicaSet;
use krita_node_shard::handles::fan_out::RETRY_BACKOFF;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::source::ShardView;
use krita_node_telemetry::events;
use krita_proto::feature::Feature;
use krita_proto::lookups::{LOOKUP_KEYS_MAX, Lookup};
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, SliceNumber};
use krita_proto::v1;
use krita_runtime::{Instant, TaskClass, jitter, timeout};

use crate::transaction::host::{LocalShards, RequestSender, timeout_ms};
use crate::transaction::wire::{STEP_TIMEOUT, close_snapshot, send};

/// The time limit of one snapshot. Its probe may take a quarter of that, which suffices between any two regions.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(4);

/// A counter is hot while it has this many adds in escrow. Waiting for fewer costs less than a snapshot.
const HOT_ADDS_MIN: usize = 3;

/// A snapshot is overdue after this multiple of the previous one's duration. A request may have to wait for two.
const PATIENCE_FACTOR: u32 = 4;
const PATIENCE_MIN: Duration = Duration::from_millis(100);

/// A read of a range polls for the end of a few adds, because a read that the replica blocks would stop new ones.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const POLL_TIME_MAX: Duration = Duration::from_millis(100);

/// The most keys and bytes of a batch of gets that a snapshot serves. Its response reserves no memory.
const GETS_MAX: usize = 256;
const GET_BYTES_MAX: usize = 16 << 10;

/// The most pages that one request reads at a time.
const READS_MAX: usize = 32;

pub struct SnapshotReads<H: LocalShards + RequestSender> {
    host: H,
    /// The requests for the next snapshot. They are in flight, or have timed out during the current snapshot.
    waiters: RefCell<Vec<oneshot::Sender<Taken<H>>>>,
    /// Whether a task is taking snapshots. True while there are waiters.
    is_running: Cell<bool>,
    /// When the snapshot in progress began.
    began: Cell<Option<Instant>>,
    /// How long the last complete snapshot took.
    duration: Cell<Duration>,
}

/// A snapshot of all keys. Dropping it releases its views.
pub struct Snapshot<H: LocalShards + RequestSender> {
    host: H,
    reply: v1::MomentReply,
    _release: oneshot::Sender<()>,
}

type Taken<H> = Result<Rc<Snapshot<H>>, Failure>;

impl<H: LocalShards + RequestSender> SnapshotReads<H> {
    pub(super) fn new(host: H) -> Self {
        Self {
            host,
            waiters: RefCell::default(),
            is_running: Cell::new(false),
            began: Cell::new(None),
            duration: Cell::default(),
        }
    }

    /// Returns a snapshot that takes effect during this call, and has views of the `needed` positions. It may lack
    /// other parts of the ring. Retries until the deadline.
    pub async fn share(self: &Rc<Self>, needed: &[HashRange], deadline: Instant) -> Taken<H> {
        let mut failures = 0;
        loop {
            let failure = match self.next(needed, deadline.since(self.host.now())).await {
                Ok(snapshot) => return Ok(snapshot),
                Err(failure) => failure,
            };
            failures += 1;
            let pause = jitter(RETRY_BACKOFF.delay(failures), self.host.runtime().random_u64());
            if self.host.now() + pause >= deadline {
                return Err(failure);
            }
            self.host.runtime().sleep(pause).await;
        }
    }

    /// Whether an ordinary get of the key would stop a stream of adds, so that [`Self::get`] should serve it.
    #[inline]
    pub fn is_hot(&self, replica: &Replica, key: &[u8]) -> bool {
        replica.machine().has_locks()
            && replica.led_machine().is_some_and(|machine| machine.escrow().adds_to(key) >= HOT_ADDS_MIN)
    }

    /// Reads keys atomically and linearizably. Returns `None` if the caller must read them from their shard.
    pub async fn get(
        self: &Rc<Self>,
        gets: &[KeyOperation],
        deadline: Instant,
    ) -> Option<Vec<v1::OperationResult>> {
        if gets.len() > GETS_MAX {
            return None;
        }
        let snapshot = self.take_unless_overdue(deadline).await?;
        // The caller needs time to read its shard.
        let deadline = self.host.now() + deadline.since(self.host.now()) / 2;
        snapshot.read(gets.iter(), GET_BYTES_MAX, deadline).await.ok()
    }

    /// Returns a linearizable view of `part` for a scan or a query of a range with adds in escrow. Returns `None` if
    /// the caller must read the shard's current state, usually because the adds have ended.
    pub async fn view(
        self: &Rc<Self>,
        replicas: &ReplicaSet,
        (shard, part): (ShardNumber, HashRange),
        range: &KeyRange,
        deadline: Instant,
    ) -> Option<Rc<ShardView>> {
        let until = self.host.now() + POLL_TIME_MAX.min(deadline.since(self.host.now()) / 4);
        loop {
            let adds: usize = self.host.inspect(shard, |it| {
                it.machine().escrow().adds_within(range).take(HOT_ADDS_MIN).sum::<usize>()
            })?;
            if adds == 0 {
                return None;
            }
            if adds >= HOT_ADDS_MIN || self.host.now() >= until {
                break;
            }
            self.host.runtime().sleep(POLL_INTERVAL).await;
        }
        let snapshot = self.take_unless_overdue(deadline).await?;
        let v1::MomentReply { scan_id, version, .. } = snapshot.reply;
        tracing::trace!(name: events::VIEW_BESIDE_ADDS, "reading counters from a snapshot");
        let now = self.host.now();
        let view = replicas
            .inspect(shard, |it| it.unconfirmed_reads().snapshot_view(now, scan_id, version, part))?;
        view.ok().filter(|view| view.check_readable(range).is_ok())
    }

    /// Like [`Self::next`], for a read that one shard can serve, and that must not wait for an outage of another.
    async fn take_unless_overdue(self: &Rc<Self>, deadline: Instant) -> Option<Rc<Snapshot<H>>> {
        let now = self.host.now();
        let patience = PATIENCE_MIN.max(self.duration.get() * PATIENCE_FACTOR);
        let left = patience.checked_sub(now.since(self.began.get().unwrap_or(now)))?;
        self.next(&[], left.min(deadline.since(now) / 2)).await.ok()
    }

    /// Waits for the next snapshot that begins. Fails if it lacks one of the `needed` positions.
    async fn next(self: &Rc<Self>, needed: &[HashRange], limit: Duration) -> Taken<H> {
        let (sender, taken) = oneshot::channel();
        self.waiters.borrow_mut().push(sender);
        if !self.is_running.replace(true) {
            self.host.runtime().spawn(TaskClass::Foreground, "read-snapshots", self.clone().run());
        }
        let Ok(Ok(taken)) = timeout(self.host.runtime(), limit, taken).await else {
            return Err(Failure::unavailable(
                "cannot take a snapshot in time: a shard is slow or unavailable",
            ));
        };
        let snapshot = taken?;
        let lacking =
            snapshot.missing().find(|(_, range)| needed.iter().any(|it| it.intersection(*range).is_some()));
        match lacking {
            Some((shard, _)) => Err(Failure::unavailable(format!(
                "cannot take a snapshot of shard {shard}: it is unavailable"
            ))),
            None => Ok(snapshot),
        }
    }

    /// Takes snapshots until no request waits. It is a task, so that one request's deadline does not fail the others.
    async fn run(self: Rc<Self>) {
        while self.is_running.get() {
            let began = self.host.now();
            self.began.set(Some(began));
            let waiters = self.waiters.take();
            let snapshot = Snapshot::open(&self.host).await;
            if snapshot.as_ref().is_ok_and(|snapshot| snapshot.missing().next().is_none()) {
                self.duration.set(self.host.now().since(began));
            }
            // A request may have timed out.
            waiters.into_iter().for_each(|waiter| drop(waiter.send(snapshot.clone())));
            self.began.set(None);
            self.is_running.set(!self.waiters.borrow().is_empty());
        }
    }
}

impl<H: LocalShards + RequestSender> Snapshot<H> {
    pub fn reply(&self) -> &v1::MomentReply {
        &self.reply
    }

    /// Returns the state of each key, without the value if only its version is checked. Fails with `INVALID_ARGUMENT`
    /// if the values exceed `bytes_max`.
    pub(super) async fn read<'a>(
        &self,
        operations: impl Iterator<Item = &'a KeyOperation>,
        bytes_max: usize,
        deadline: Instant,
    ) -> Result<Vec<v1::OperationResult>, Failure> {
        let (placement, slice_count) =
            (KeyPlacement::from_wire(self.reply.hash_tags), self.host.ring()?.slice_count());
        let mut keys = Vec::new();
        for (position, operation @ KeyOperation { key, .. }) in operations.enumerate() {
            let view =
                self.view_at(placement.position(key), slice_count).ok_or_else(Failure::outside_snapshot)?;
            keys.push(((view, !operation.needs_value()), key.clone(), position));
        }
        let results = &RefCell::new(vec![v1::OperationResult::default(); keys.len()]);
        let bytes = &Cell::new(0_usize);
        let read = |(((part, held_by), keys_only), mut lookup): (((HashRange, u32), bool), Lookup)| async move {
            while let Some(page) = lookup.next_page() {
                let scan = v1::Scan {
                    shard: SliceNumber::at(part.first(), slice_count).0,
                    hash_range: Some(part.to_wire()),
                    keys_only,
                    scan_id: self.reply.scan_id,
                    applied_index: self.reply.version,
                    held_by,
                    of_moment: true,
                    keep: true,
                    timeout_ms: timeout_ms(STEP_TIMEOUT.min(deadline.since(self.host.now()))),
                    ..page
                };
                let page = send(&self.host, scan, Tenant::default()).await?;
                for (position, result) in lookup.receive(&page) {
                    bytes.set(bytes.get() + result.value.len());
                    results.borrow_mut()[position] = result;
                }
                if bytes.get() > bytes_max {
                    return Err(Failure::invalid(
                        "the values are too large for one response: get fewer keys",
                    ));
                }
            }
            Ok::<(), Failure>(())
        };
        // A node of 0.4.0 would return all keys between those of a lookup.
        let keys_max =
            if self.host.feature() >= Feature::ConsistentReads.version() { LOOKUP_KEYS_MAX } else { 1 };
        let lookups = Lookup::plan(keys, keys_max).into_iter().map(read);
        stream::iter(lookups).buffer_unordered(READS_MAX).try_collect::<()>().await?;
        Ok(results.take())
    }

    /// The hash range and the node of the view that has this position.
    fn view_at(&self, position: u64, slice_count: u32) -> Option<(HashRange, u32)> {
        if self.reply.parts.is_empty() {
            let slice = SliceNumber::at(position, slice_count);
            return Some((slice.range(slice_count), *self.reply.held_by.get(slice.0 as usize - 1)?));
        }
        self.reply.parts.iter().find_map(|part| {
            let range = HashRange::from_wire(part.hash_range.as_ref()?)?;
            range.contains(position).then_some((range, part.held_by))
        })
    }

    /// The shards that the snapshot has left out, with their parts of the ring.
    fn missing(&self) -> impl Iterator<Item = (u32, HashRange)> {
        let parts = self.reply.parts.iter().filter(|part| part.held_by == 0);
        parts.filter_map(|part| Some((part.shard_number, HashRange::from_wire(part.hash_range.as_ref()?)?)))
    }

    async fn open(host: &H) -> Taken<H> {
        let request = v1::Moment {
            shard: 1,
            timeout_ms: timeout_ms(SNAPSHOT_TIMEOUT),
            coverage: v1::SnapshotCoverage::Immediate.into(),
            ..Default::default()
        };
        let reply = send(host, request, Tenant::default()).await?;
        let (release, dropped) = oneshot::channel::<()>();
        let (releaser, views) = (host.clone(), reply.clone());
        host.runtime().spawn(TaskClass::Foreground, "release-snapshot", async move {
            assert!(dropped.await.is_err(), "the sender is only dropped");
            close_snapshot(&releaser, &views);
        });
        Ok(Rc::new(Self { host: host.clone(), reply, _release: release }))
    }
}
