//! The views of the snapshots on one core. They let a snapshot read all its pages of one shard from the same state.
//!
//! A view is pinned for a *part* of the ring. A snapshot can have several parts of one shard under one ID, each with
//! its own view. Any hash range within a part can be read from its view, and is released separately.
//!
//! A view lasts as long as its snapshot is read. It uses memory and disk space (see [`ShardView`]), so the number, idle
//! time and memory of views are limited, and a low disk takes its space back. `view_shares` decides which token loses a
//! view at a limit.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::RetainedMemory;
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_request::validated::Scan;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_runtime::Instant;

use crate::replica::source::{ReadSource, ShardView};
use crate::replica::view_shares::{self, Pin, Usage};

/// The most views of one core.
const VIEWS_MAX: usize = 4096;

/// How long a view may retain space on a low disk.
const LOW_DISK_GRACE: Duration = Duration::from_secs(2);

/// How long the memtables of a view may keep growing. Long views cause one checkpoint of a shard in this time at most.
const FLUSH_DELAY: Duration = Duration::from_secs(10);

/// The shorter delay once views pin a quarter of their memory. Heavy writes flush the shards one by one, each when
/// it is the largest. Until the last one's turn, a single snapshot could collect more than all views may pin.
const CROWDED_FLUSH_DELAY: Duration = Duration::from_secs(1);

/// A page finds each view of its snapshot. Extending all of them every time would take quadratic time.
const EXTENSION_INTERVAL: Duration = Duration::from_millis(1);

/// A hash range that a scan reads from a shard. The parts of one scan and shard do not overlap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ScanRange {
    scan_id: u64,
    shard: ShardNumber,
    range: HashRange,
}

/// Identifies memory that views keep in use.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Memory {
    /// Views that were pinned between the same two flushes of a shard share their memtables.
    Memtables(RetainedMemory),
    /// What the view of this snapshot and shard stores about prepared transactions.
    Overlay(u64, ShardNumber),
}

type PinnedParts = BTreeMap<ScanRange, PinnedPart>;

#[derive(Clone)]
struct PinnedPart {
    view: Rc<ShardView>,
    tenant: Tenant,
    taken_at: Instant,
    used_at: Cell<Instant>,
}

/// The views of one core.
pub struct Views {
    pinned: RefCell<PinnedParts>,
    memory: RefCell<Reservation>,
    /// What views may pin even if the other pools need the memory.
    guaranteed_bytes: Cell<usize>,
    evicted: Cell<u64>,
}

impl Views {
    pub fn new(memory: &MemoryBudget) -> Self {
        Self {
            pinned: RefCell::default(),
            memory: RefCell::new(memory.empty(Lane::Views)),
            guaranteed_bytes: Cell::new(0),
            evicted: Cell::new(0),
        }
    }

    /// Adjusts the limit on pinned memory to the size limit of the core's memtables.
    pub fn set_memtable_bytes(&self, memtable_bytes: usize) {
        // A checkpoint starts only once the memtables exceed their budget, and one view may pin all of them.
        self.guaranteed_bytes.set(memtable_bytes.saturating_mul(2));
    }

    /// Whether [`Self::find`] would find a view.
    pub fn has(&self, shard: ShardNumber, scan: &Scan) -> bool {
        view_of(&self.pinned.borrow(), shard, scan).is_some()
    }

    /// The snapshot's view for this page, if it is still pinned. Extends the life of its views on this core.
    pub fn find(&self, shard: ShardNumber, scan: &Scan, now: Instant) -> Option<Rc<ShardView>> {
        let pinned = self.pinned.borrow();
        let found = view_of(&pinned, shard, scan)?;
        if now.since(found.used_at.get()) >= EXTENSION_INTERVAL {
            parts_of(&pinned, scan.scan_id).for_each(|(_, entry)| entry.used_at.set(now));
        }
        Some(found.view.clone())
    }

    /// The shard on this core that has a view for some of the page's hash range.
    pub fn shard_of(&self, scan: &Scan) -> Option<ShardNumber> {
        let pinned = self.pinned.borrow();
        let found =
            parts_of(&pinned, scan.scan_id).find(|(part, _)| part.range.intersection(scan.part).is_some());
        found.map(|(part, _)| part.shard)
    }

    /// Pins a snapshot's view, which a quorum has confirmed.
    ///
    /// # Errors
    /// The core is at its limit of views, and the token has used up its share.
    pub fn hold(&self, source: &ReadSource, scan: &Scan, view: Rc<ShardView>) -> Result<(), Failure> {
        let now = source.runtime.now();
        let part = ScanRange { scan_id: scan.scan_id, shard: ShardNumber(source.shard.0), range: scan.part };
        let mut pinned = self.pinned.borrow_mut();
        if covering(&pinned, part.shard, scan).is_some_and(|(_, other)| other.view.version > view.version) {
            // This request is a delayed attempt, and its retry has already pinned a newer view.
            return Ok(());
        }
        subtract(&mut pinned, part);
        if pinned.len() >= VIEWS_MAX {
            let usage = |(part, entry): (&ScanRange, &PinnedPart)| Usage {
                key: *part,
                tenant: entry.tenant,
                used_at: entry.used_at.get(),
            };
            let usages: Vec<Usage<ScanRange>> = pinned.iter().map(usage).collect();
            pinned.remove(&view_shares::to_replace(&usages, scan.tenant).ok_or_else(too_many_snapshots)?);
            self.evicted.set(self.evicted.get() + 1);
        }
        view.keys.complete();
        pinned.insert(part, PinnedPart { view, tenant: scan.tenant, taken_at: now, used_at: Cell::new(now) });
        Ok(())
    }

    /// Releases a part that the scan has finished. A view is dropped once all of its hash range is released.
    pub fn release(&self, shard: ShardNumber, scan: &Scan) {
        subtract(&mut self.pinned.borrow_mut(), ScanRange { scan_id: scan.scan_id, shard, range: scan.part });
    }

    /// Drops all views of a shard whose replica is removed, or whose views read a bad block.
    pub(crate) fn release_shard(&self, shard: ShardNumber) {
        self.pinned.borrow_mut().retain(|part, _| part.shard != shard);
    }

    /// Drops the views that were pinned before `time`, because an erasure must delete their files.
    pub fn release_before(&self, time: Instant) {
        self.pinned.borrow_mut().retain(|_, entry| entry.taken_at >= time);
    }

    /// Whether a snapshot has a view of the shard.
    pub fn has_snapshot_of(&self, shard: ShardNumber) -> bool {
        self.pinned.borrow().keys().any(|part| part.shard == shard)
    }

    /// Drops the views that have been idle for `ttl` or retain space on a low disk, and then further views until the
    /// pinned memory is within its limit.
    pub fn expire(&self, now: Instant, ttl: Duration) {
        let mut pinned = self.pinned.borrow_mut();
        let mut memory = self.memory.borrow_mut();
        if pinned.is_empty() {
            return memory.set(0);
        }
        pinned.retain(|_, entry| now.since(entry.used_at.get()) <= ttl);
        pinned.retain(|_, entry| {
            let is_evicted =
                now.since(entry.taken_at) > LOW_DISK_GRACE && entry.view.keys.retains_scarce_space();
            self.evicted.set(self.evicted.get() + u64::from(is_evicted));
            !is_evicted
        });
        let pins = pinned.iter().flat_map(|(part, entry)| {
            let (keys, tenant, used_at) = (&entry.view.keys, entry.tenant, entry.used_at.get());
            let retained = [
                (Memory::Memtables(keys.retained_memory()), keys.retained_bytes()),
                (Memory::Overlay(part.scan_id, part.shard), entry.view.overlay_bytes()),
            ];
            let retained = retained.into_iter().filter(|(_, bytes)| *bytes > 0);
            retained.map(move |(memory, bytes)| Pin { key: *part, tenant, memory, bytes, used_at })
        });
        let pins: Vec<_> = pins.collect();
        let capacity = memory.capacity();
        let bytes_max = capacity.max(self.guaranteed_bytes.get());
        let bytes = view_shares::pinned_bytes(&pins);
        let flush_delay = if bytes > bytes_max / 4 { CROWDED_FLUSH_DELAY } else { FLUSH_DELAY };
        for entry in pinned.values().filter(|entry| now.since(entry.taken_at) > flush_delay) {
            entry.view.keys.request_flush();
        }
        // The guarantee can be as large as all pools together, so the excess comes from the node's headroom.
        memory.set(bytes.min(capacity));
        for part in view_shares::to_evict(pins, bytes_max) {
            self.evicted.set(self.evicted.get() + u64::from(pinned.remove(&part).is_some()));
        }
    }

    /// How many views were dropped early to make space for others, or to free memory or disk space.
    pub fn evicted(&self) -> u64 {
        self.evicted.get()
    }

    /// The number of pinned views.
    pub fn count(&self) -> usize {
        self.pinned.borrow().len()
    }
}

/// The parts of a scan on all shards of the core.
fn parts_of(pinned: &PinnedParts, scan_id: u64) -> impl Iterator<Item = (&ScanRange, &PinnedPart)> {
    let first = ScanRange { scan_id, shard: ShardNumber(0), range: HashRange::at(0) };
    pinned.range(first..).take_while(move |(part, _)| part.scan_id == scan_id)
}

/// The parts of a scan on one shard.
fn parts_on(
    pinned: &PinnedParts,
    scan_id: u64,
    shard: ShardNumber,
) -> impl Iterator<Item = (&ScanRange, &PinnedPart)> {
    let first = ScanRange { scan_id, shard, range: HashRange::at(0) };
    pinned.range(first..).take_while(move |(part, _)| (part.scan_id, part.shard) == (scan_id, shard))
}

/// The view for a page, unless the page names another version. An abandoned attempt may have pinned that view.
fn view_of<'a>(pinned: &'a PinnedParts, shard: ShardNumber, scan: &Scan) -> Option<&'a PinnedPart> {
    let (_, entry) = covering(pinned, shard, scan)?;
    // A front end of 0.4.0 sends the highest number if it does not know the version.
    [0, u64::MAX, entry.view.version].contains(&scan.applied_index).then_some(entry)
}

/// The part that has all of the page's hash range.
fn covering<'a>(
    pinned: &'a PinnedParts,
    shard: ShardNumber,
    scan: &Scan,
) -> Option<(&'a ScanRange, &'a PinnedPart)> {
    parts_on(pinned, scan.scan_id, shard).find(|(part, _)| part.range.covers(scan.part))
}

/// Removes a hash range from the parts of its scan and shard. If that splits a part while the core is at its limit of
/// views, only one side is kept.
fn subtract(pinned: &mut PinnedParts, removed: ScanRange) {
    let overlaps = |part: &ScanRange| part.range.intersection(removed.range).is_some();
    let parts: Vec<ScanRange> =
        parts_on(pinned, removed.scan_id, removed.shard).map(|(part, _)| *part).filter(overlaps).collect();
    for part in parts {
        let view = pinned.remove(&part).expect("it was just found");
        let before = part.range.split_at(removed.range.first()).map(|(before, _)| before);
        let after = removed.range.last().checked_add(1).and_then(|next| part.range.split_at(next));
        for range in before.into_iter().chain(after.map(|(_, after)| after)) {
            if pinned.len() < VIEWS_MAX {
                pinned.insert(ScanRange { range, ..part }, view.clone());
            }
        }
    }
}

fn too_many_snapshots() -> Failure {
    Failure::at_limit(
        "cannot take a snapshot: this token has too many open snapshots and scans; close some and retry",
    )
}
