//! The snapshots of the read-only transactions that have lost a race on this core. A snapshot locks nothing, so a hot
//! key keeps its throughput.
//!
//! A core takes one snapshot at a time. The requests that wait share the next one, which begins after they have arrived
//! and therefore takes effect during each of them.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::lock::Mutex;
use futures_util::stream::{self, StreamExt as _};
use krita_node_api::request::{Condition, KeyOperation};
use krita_node_base::tenant::Tenant;
use krita_proto::keys::successor;
use krita_proto::ring::HashRange;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::v1;
use krita_runtime::{Instant, timeout};

use crate::transaction::host::{Host, HostExt as _, timeout_ms};
use crate::transaction::snapshot::release_scan;
use crate::transaction::wire::{STEP_TIMEOUT, send};

/// A snapshot needs every shard. After a failure, reads use locks for this long, which need only their own shards.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// The most keys that one request reads at a time.
const READS_MAX: usize = 32;

pub(super) struct SnapshotReads<H: Host> {
    /// The number of snapshots that have begun.
    begun: Cell<u64>,
    /// The last of them, if it has succeeded and is in use. It is locked while the next one is taken.
    last: Mutex<Weak<Snapshot<H>>>,
    paused_until: Cell<Instant>,
}

/// A snapshot of all keys.
pub(super) struct Snapshot<H: Host> {
    host: H,
    reply: v1::MomentReply,
}

impl<H: Host> SnapshotReads<H> {
    pub(super) fn new() -> Self {
        Self { begun: Cell::new(0), last: Mutex::new(Weak::new()), paused_until: Cell::default() }
    }

    /// Returns a snapshot that takes effect during this call, if that is possible in half of the remaining time.
    pub(super) async fn take(&self, host: &H, deadline: Instant) -> Option<Rc<Snapshot<H>>> {
        let begun_before = self.begun.get();
        let limit = deadline.since(host.now()) / 2;
        let until = host.now() + limit;
        let mut last = timeout(host.runtime(), limit, self.last.lock()).await.ok()?;
        let is_recent = self.begun.get() > begun_before;
        if let Some(snapshot) = last.upgrade().filter(|_| is_recent) {
            return Some(snapshot);
        }
        if host.now() < self.paused_until.get() {
            return None;
        }
        self.begun.update(|count| count + 1);
        *last = Weak::new();
        let timeout_ms = timeout_ms(STEP_TIMEOUT.min(until.since(host.now())));
        let request = v1::Moment { shard: 1, timeout_ms, ..Default::default() };
        let Ok(reply) = send(host, request, Tenant::default()).await else {
            self.paused_until.set(host.now() + PAUSE_AFTER_FAILURE);
            return None;
        };
        let snapshot = Rc::new(Snapshot { host: host.clone(), reply });
        *last = Rc::downgrade(&snapshot);
        Some(snapshot)
    }
}

impl<H: Host> Snapshot<H> {
    pub(super) fn reply(&self) -> &v1::MomentReply {
        &self.reply
    }

    /// Releases the views, unless another request still uses them.
    pub(super) fn release(self: Rc<Self>) {
        if Rc::strong_count(&self) == 1
            && let Ok(ring) = self.host.ring()
        {
            release_scan(&self.host, self.reply.scan_id, &ring, HashRange::ALL);
        }
    }

    /// Returns the state of each key; `None` if a read fails, or the values exceed one response.
    pub(super) async fn read(
        &self,
        operations: &[(usize, KeyOperation)],
        deadline: Instant,
    ) -> Option<Vec<v1::OperationResult>> {
        let deadline = self.host.now() + deadline.since(self.host.now()) / 2;
        let reads = operations.iter().map(|(_, operation)| self.read_key(operation, deadline));
        let mut reads = stream::iter(reads).buffered(READS_MAX);
        let mut results = Vec::with_capacity(operations.len());
        let mut bytes_left = ENTRY_BYTES_MAX;
        while let Some(result) = reads.next().await {
            let result = result?;
            bytes_left = bytes_left.checked_sub(result.value.len())?;
            results.push(result);
        }
        Some(results)
    }

    async fn read_key(&self, operation: &KeyOperation, deadline: Instant) -> Option<v1::OperationResult> {
        let Self { host, reply } = self;
        let ring = host.ring().ok().filter(|ring| ring.placement().uses_tags() == reply.hash_tags)?;
        let position = ring.position(&operation.key);
        let slice = ring.slice_of(&operation.key).0;
        let part = reply.parts.iter().find(|part| {
            part.hash_range.as_ref().and_then(HashRange::from_wire).is_some_and(|it| it.contains(position))
        });
        let scan = v1::Scan {
            shard: slice,
            hash_range: Some(HashRange::at(position).to_wire()),
            start: operation.key.clone(),
            end: successor(&operation.key),
            keys_only: !matches!(operation.condition, None | Some(Condition::Value(_))),
            scan_id: reply.scan_id,
            applied_index: reply.version,
            held_by: part.map_or(*reply.held_by.get(slice as usize - 1)?, |part| part.held_by),
            of_moment: true,
            keep: true,
            timeout_ms: timeout_ms(deadline.since(host.now())),
            ..v1::Scan::default()
        };
        let mut page = send(host, scan, Tenant::default()).await.ok()?;
        match page.items.pop() {
            Some(v1::ScanItem { value, version, deadline, .. }) => {
                Some(v1::OperationResult { version, existed: true, value, deadline })
            }
            None => (!page.more).then(v1::OperationResult::default),
        }
    }
}
