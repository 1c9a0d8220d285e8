//! Views of shards for scans: all pages that a scan reads of one shard come from one moment.
//!
//! A view is held for a *part* of the ring. A scan can read several parts of one shard under one id, each with a view
//! of its own. Any hash range within a part can be read from its view, and is released separately.
//!
//! A view takes memory and disk space while it is held (see [`ShardView`]), so their number, age, idle time and
//! memory are limited. When the log needs space, old views are dropped at once: compaction never waits longer than
//! [`AGE_MAX_SHORT`]. That is always safe: the scan goes on from a later state, and says so. `view_shares`
//! decides which token loses a view when there are too many.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::Store;
use krita_node_api::request::{RESUMED, Scan};
use krita_node_base::failure::Failure;
use krita_node_base::tenant::Tenant;
use krita_proto::ring::HashRange;
use krita_runtime::{Instant, Runtime};

use crate::replica::source::{ShardView, Source};
use crate::replica::view_shares::{self, Pin, Usage};

/// Most views of one core.
const VIEWS_MAX: usize = 4096;

/// How long a view may wait for the next page, unless it belongs to a moment of all shards.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// How long a view lives while writers are slowed down so that compaction can free space, and while the log has
/// reached its bound.
const AGE_MAX_TIGHT: Duration = Duration::from_secs(20);
const AGE_MAX_SHORT: Duration = Duration::from_secs(2);

/// Where compaction begins to slow writers down, and where the log has reached its bound.
const PRESSURE_TIGHT: f64 = 1.0;
const PRESSURE_SHORT: f64 = 2.0;

/// Memory that only views keep in use, for each core: as much as its memtables have, since a view keeps those that it
/// saw, and no less than this.
const HELD_BYTES_MIN: usize = 64 << 20;

/// When a token that has used up its share of views should retry a snapshot. Each attempt briefly blocks all writes.
pub(crate) const SHARE_RETRY_MS: u32 = 1000;

/// Which views may serve a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ViewKind {
    /// Those that a quorum confirmed when they were made.
    Confirmed,
    Any,
}

/// A hash range that a scan reads from a shard. The parts of one scan and shard do not overlap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Part {
    scan_id: u64,
    shard: u32,
    range: HashRange,
}

type HeldViews<R> = BTreeMap<Part, Held<R>>;

#[derive(Clone)]
struct Held<R: Runtime> {
    view: Rc<ShardView<R>>,
    store: Store<R>,
    tenant: Tenant,
    /// A quorum confirmed it when it was made.
    is_confirmed: bool,
    of_moment: bool,
    /// Earlier pages of the scan were of another state.
    is_later: bool,
    /// Another replica or shard may have served the range since, and shown the scan a later state.
    is_superseded: bool,
    taken_at: Instant,
    used_at: Instant,
}

/// The views of one core.
pub(crate) struct Views<R: Runtime> {
    held: RefCell<HeldViews<R>>,
    held_bytes_max: Cell<usize>,
    evicted: Cell<u64>,
}

impl<R: Runtime> Views<R> {
    pub(crate) fn new() -> Self {
        Self { held: RefCell::default(), held_bytes_max: Cell::new(HELD_BYTES_MIN), evicted: Cell::new(0) }
    }

    /// The memtables of this core may take so much.
    pub(crate) fn set_memtable_bytes(&self, memtable_bytes: usize) {
        self.held_bytes_max.set(memtable_bytes.max(HELD_BYTES_MIN));
    }

    /// Whether [`Self::find`] would find one.
    pub(crate) fn has(&self, shard: u32, scan: &Scan, wanted: ViewKind) -> bool {
        let held = self.held.borrow();
        covering(&held, shard, scan).is_some_and(|(_, held)| {
            let is_the_same = match scan.applied_index {
                0 => true,
                RESUMED => !held.is_superseded,
                version => held.view.version == version,
            };
            is_the_same && (held.is_confirmed || wanted == ViewKind::Any)
        })
    }

    /// The view that the scan's earlier pages were read from, if it is still held.
    pub(crate) fn find(
        &self,
        shard: u32,
        scan: &Scan,
        wanted: ViewKind,
        now: Instant,
    ) -> Option<Rc<ShardView<R>>> {
        if !self.has(shard, scan, wanted) {
            return None;
        }
        let mut held = self.held.borrow_mut();
        let part = *covering(&held, shard, scan)?.0;
        let found = held.get_mut(&part)?;
        found.used_at = now;
        Some(found.view.clone())
    }

    /// Whether the view that [`Self::find`] gives is surely what the scan's earlier pages were of.
    pub(crate) fn goes_on(&self, shard: u32, scan: &Scan) -> bool {
        let held = self.held.borrow();
        scan.applied_index != RESUMED || covering(&held, shard, scan).is_some_and(|(_, held)| !held.is_later)
    }

    /// The shard on this core that has a view for some of the page's hash range.
    pub(crate) fn shard_of(&self, scan: &Scan) -> Option<u32> {
        let held = self.held.borrow();
        let found =
            parts_of(&held, scan.scan_id).find(|(part, _)| part.range.intersection(scan.part).is_some());
        found.map(|(part, _)| part.shard)
    }

    /// Notes that this replica has become the leader, or that its shard's hash range has changed.
    pub(crate) fn supersede(&self, shard: u32) {
        for (_, held) in self.held.borrow_mut().iter_mut().filter(|(part, _)| part.shard == shard) {
            held.is_superseded = true;
        }
    }

    /// Pins a view for the scan's next page. A scan whose token has used up its share continues without one.
    ///
    /// # Errors
    /// The view is for a snapshot, and its token has used up its share.
    pub(crate) fn hold(
        &self,
        source: &Source<R>,
        scan: &Scan,
        view: Rc<ShardView<R>>,
        is_confirmed: bool,
    ) -> Result<(), Failure> {
        let now = source.runtime.now();
        let part = Part { scan_id: scan.scan_id, shard: source.shard.0, range: scan.part };
        let mut held = self.held.borrow_mut();
        if covering(&held, part.shard, scan)
            .is_some_and(|(_, other)| !other.is_superseded && other.view.version > view.version)
        {
            // An attempt that took long, and was made again meanwhile.
            return Ok(());
        }
        subtract(&mut held, part);
        if held.len() >= VIEWS_MAX {
            let usage = |(part, held): (&Part, &Held<R>)| Usage {
                key: *part,
                tenant: held.tenant,
                of_snapshot: held.of_moment,
                used_at: held.used_at,
            };
            let usages: Vec<Usage<Part>> = held.iter().map(usage).collect();
            match view_shares::to_replace(&usages, scan.tenant, now) {
                Some(replaced) => held.remove(&replaced),
                None if scan.of_moment => return Err(too_many_snapshots()),
                None => return Ok(()),
            };
            self.evicted.set(self.evicted.get() + 1);
        }
        let store = source.store.clone();
        let of_moment = scan.of_moment;
        let one = Held {
            view,
            store,
            tenant: scan.tenant,
            is_confirmed,
            of_moment,
            is_later: scan.applied_index != 0,
            is_superseded: false,
            taken_at: now,
            used_at: now,
        };
        held.insert(part, one);
        Ok(())
    }

    /// Releases a part that the scan has finished. A view is dropped with the last of its hash range.
    pub(crate) fn release(&self, shard: u32, scan: &Scan) {
        subtract(&mut self.held.borrow_mut(), Part { scan_id: scan.scan_id, shard, range: scan.part });
    }

    /// Drops all views of a shard whose replica is removed.
    pub(crate) fn release_shard(&self, shard: u32) {
        self.held.borrow_mut().retain(|part, _| part.shard != shard);
    }

    /// Whether a view of the shard belongs to a snapshot.
    pub(crate) fn has_snapshot_of(&self, shard: u32) -> bool {
        self.held.borrow().iter().any(|(part, held)| part.shard == shard && held.of_moment)
    }

    /// Drops views that are old or idle, and more while they pin too much memory.
    pub(crate) fn expire(&self, now: Instant, ttl: Duration) {
        let mut held = self.held.borrow_mut();
        if held.is_empty() {
            return;
        }
        held.retain(|_, held| {
            (held.of_moment || now.since(held.used_at) <= IDLE_MAX)
                && now.since(held.taken_at) <= age_max(held.store.space_pressure()).min(ttl)
        });
        // Views that began between two flushes of a shard keep the same memory.
        let pins = held.iter().filter(|(_, held)| held.view.keys.bytes_held() > 0).map(|(part, held)| Pin {
            key: *part,
            tenant: held.tenant,
            memory: held.view.keys.kept_memory(),
            bytes: held.view.keys.bytes_held(),
            taken_at: held.taken_at,
        });
        for part in view_shares::to_evict(pins.collect(), self.held_bytes_max.get()) {
            held.remove(&part);
            self.evicted.set(self.evicted.get() + 1);
        }
    }

    /// How many views were dropped early to make space for others, or to free memory.
    pub(crate) fn evicted(&self) -> u64 {
        self.evicted.get()
    }

    /// Number of views.
    pub(crate) fn count(&self) -> usize {
        self.held.borrow().len()
    }
}

/// The parts of a scan on all shards of the core.
fn parts_of<R: Runtime>(held: &HeldViews<R>, scan_id: u64) -> impl Iterator<Item = (&Part, &Held<R>)> {
    let first = Part { scan_id, shard: 0, range: HashRange::at(0) };
    held.range(first..).take_while(move |(part, _)| part.scan_id == scan_id)
}

/// The part that has all of the page's hash range.
fn covering<'a, R: Runtime>(
    held: &'a HeldViews<R>,
    shard: u32,
    scan: &Scan,
) -> Option<(&'a Part, &'a Held<R>)> {
    parts_of(held, scan.scan_id).find(|(part, _)| part.shard == shard && part.range.covers(scan.part))
}

/// Removes a hash range from the parts of its scan and shard. On a full core, only one side of a part remains.
fn subtract<R: Runtime>(held: &mut HeldViews<R>, removed: Part) {
    let overlaps =
        |part: &Part| part.shard == removed.shard && part.range.intersection(removed.range).is_some();
    let parts: Vec<Part> = parts_of(held, removed.scan_id).map(|(part, _)| *part).filter(overlaps).collect();
    for part in parts {
        let view = held.remove(&part).expect("it was just found");
        let before = part.range.split_at(removed.range.first()).map(|(before, _)| before);
        let after = removed.range.last().checked_add(1).and_then(|next| part.range.split_at(next));
        for range in before.into_iter().chain(after.map(|(_, after)| after)) {
            if held.len() < VIEWS_MAX {
                held.insert(Part { range, ..part }, view.clone());
            }
        }
    }
}

fn too_many_snapshots() -> Failure {
    let message =
        "cannot take a snapshot: this token has too many open snapshots and scans; close some and retry";
    Failure { retry_after_ms: SHARE_RETRY_MS, ..Failure::overloaded(message) }
}

/// How long a view may live while the log is that short of space.
fn age_max(pressure: f64) -> Duration {
    if pressure >= PRESSURE_SHORT {
        AGE_MAX_SHORT
    } else if pressure > PRESSURE_TIGHT {
        AGE_MAX_TIGHT
    } else {
        Duration::MAX
    }
}
