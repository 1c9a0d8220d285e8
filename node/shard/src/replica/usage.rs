//! How many bytes a shard stores under each storage quota. The leader keeps this in memory for one term, and
//! `krita_node_cluster::quotas` drives it, on the replica's core.
//!
//! A scan counts a quota's keys once. Meanwhile and afterwards, the leader records which covered keys are written. The
//! meter looks up their earlier sizes in a view from before those writes, so applying a write never waits for a lookup.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_engine::{Change, PinnedView};
use krita_node_failure::Failure;
use krita_node_machine::indexes::written;
use krita_node_metadata::Quotas;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::v1;

use crate::replica::Replica;
use crate::replica::source::ReadSource;

/// The most memory for a window. A write that does not fit counts as a new key, and the shard is scanned again.
const WINDOW_BYTES_MAX: usize = 4 << 20;

/// The memory overhead of a key in a window.
const ENTRY_BYTES: usize = 80;

/// The usage of one shard.
pub struct Usage {
    quotas: Quotas,
    /// One for each of `quotas`.
    tallies: Vec<Tally>,
    /// The hash range that the tallies count. `None` if they are not valid, or the shard owns nothing.
    range: Option<HashRange>,
    window: Option<Window>,
}

/// The writes to covered keys that the tallies do not include yet.
pub struct Window {
    /// A view of the shard before the first of them.
    pub before: PinnedView,
    /// The new size of each key with its value; 0 if it is deleted.
    pub sizes: BTreeMap<Bytes, u64>,
    memory_bytes: usize,
}

/// The usage of one quota.
struct Tally {
    /// The size of the keys before `scan_from`.
    bytes: u64,
    /// The key at which the scan continues; `None` once it is complete.
    scan_from: Option<Bytes>,
    /// By how many bytes all keys have grown since the last report, whether or not they have been scanned.
    growth_bytes: i64,
}

impl Usage {
    pub(super) fn new() -> Self {
        Self { quotas: Quotas::default(), tallies: Vec::new(), range: None, window: None }
    }

    /// Records the changes of a command. The store must not have applied them yet.
    #[inline]
    pub(super) fn observe(&mut self, source: &ReadSource, changes: &[Change]) {
        if !self.tallies.is_empty() {
            self.record(source, changes);
        }
    }

    /// Invalidates the tallies if a split or a merge has changed the shard's range.
    pub(super) fn check_range(&mut self, source: &ReadSource) {
        if self.range.is_some() && self.range != source.owned.current().range() {
            self.invalidate();
        }
    }

    /// Makes the next [`Self::begin_pass`] restart all scans.
    pub fn invalidate(&mut self) {
        self.range = None;
    }

    /// Adopts the current quotas, and takes the window. The caller must pass the window's keys to [`Self::add_write`],
    /// and only then continue the scans, in a view from the time of this call.
    pub fn begin_pass(&mut self, quotas: &Quotas, range: Option<HashRange>) -> Option<Window> {
        let unscanned = |quota: &v1::MetaQuota, growth_bytes| Tally {
            bytes: 0,
            scan_from: Some(quota.prefix.clone()),
            growth_bytes,
        };
        if !self.quotas.has_same_ids(quotas) {
            let ids = self.quotas.all().iter().map(|quota| quota.id);
            let mut known: BTreeMap<u64, Tally> = ids.zip(self.tallies.drain(..)).collect_tree();
            let tally =
                |quota: &v1::MetaQuota| known.remove(&quota.id).unwrap_or_else(|| unscanned(quota, 0));
            self.tallies = quotas.all().iter().map(tally).collect();
            self.quotas = quotas.clone();
        }
        if self.range != range {
            self.range = range;
            for (tally, quota) in self.tallies.iter_mut().zip(quotas.all()) {
                *tally = unscanned(quota, tally.growth_bytes);
            }
        }
        self.window.take()
    }

    /// Counts a write that has changed the size of a key by this many bytes.
    pub fn add_write(&mut self, key: &[u8], growth_bytes: i64) {
        for at in self.quotas.covering(key) {
            let tally = &mut self.tallies[at];
            tally.growth_bytes += growth_bytes;
            if tally.scan_from.as_ref().is_none_or(|scan_from| key < &scan_from[..]) {
                tally.bytes = tally.bytes.saturating_add_signed(growth_bytes);
            }
        }
    }

    /// The first incomplete scan: the position of its quota, and its next key.
    pub fn next_scan(&self) -> Option<(usize, Bytes)> {
        self.range?;
        self.tallies.iter().enumerate().find_map(|(at, tally)| Some((at, tally.scan_from.clone()?)))
    }

    /// Counts a page of the scan that [`Self::next_scan`] has returned.
    pub fn add_page(&mut self, at: usize, bytes: u64, scan_from: Option<Bytes>) {
        let tally = &mut self.tallies[at];
        (tally.bytes, tally.scan_from) = (tally.bytes + bytes, scan_from);
    }

    #[inline(never)]
    fn record(&mut self, source: &ReadSource, changes: &[Change]) {
        for (key, value) in changes.iter().filter_map(written) {
            // A split or a merge imports and purges keys that another shard owns and counts.
            if self.quotas.covering(key).next().is_none() || source.owned.check_key(key).is_err() {
                continue;
            }
            let size = value.map_or(0, |value| (key.len() + value.len()) as u64);
            if self.window.is_none() {
                let before = source.store.pinned(source.shard).ok();
                self.window = before.map(|before| Window { before, sizes: BTreeMap::new(), memory_bytes: 0 });
            }
            if !self.window.as_mut().is_some_and(|window| window.insert(key, size)) {
                self.invalidate();
                self.add_write(key, size.cast_signed());
            }
        }
    }
}

impl Window {
    /// Returns false if the window is full.
    fn insert(&mut self, key: &[u8], size: u64) -> bool {
        if let Some(known) = self.sizes.get_mut(key) {
            *known = size;
            return true;
        }
        if self.memory_bytes >= WINDOW_BYTES_MAX {
            return false;
        }
        self.memory_bytes += key.len() + ENTRY_BYTES;
        // Copy the key, so that the window pins no log entry in memory.
        self.sizes.insert(Bytes::copy_from_slice(key), size);
        true
    }
}

impl Replica {
    /// `None` unless the replica leads a data shard.
    pub fn usage_mut(&mut self) -> Option<&mut Usage> {
        self.state.machine.data()?;
        self.role.as_mut().map(|role| &mut role.usage)
    }

    /// Whether the replica leads a data shard whose tallies are not up to date.
    pub fn needs_metering(&self, quotas: &Quotas) -> bool {
        let role = self.role.as_ref().filter(|_| self.state.machine.data().is_some());
        role.is_some_and(|role| {
            let usage = &role.usage;
            let has_other_range = || usage.range != self.state.source.owned.current().range();
            usage.window.is_some()
                || !usage.quotas.has_same_ids(quotas)
                || (!usage.tallies.is_empty() && (has_other_range() || usage.next_scan().is_some()))
        })
    }

    /// Reports the tallies, and resets their growth.
    pub fn report_usage(&mut self) -> Result<v1::QuotaUsageReply, Failure> {
        let is_ready = self.led_machine().is_some();
        let usage = self.usage_mut().filter(|_| is_ready);
        let usage = usage.ok_or_else(|| Failure::unavailable("the shard's leader is not ready yet"))?;
        let tallies = usage.quotas.all().iter().zip(&mut usage.tallies).filter_map(|(quota, tally)| {
            let (bytes, scanning) = (tally.bytes, tally.scan_from.is_some());
            let growth_bytes = std::mem::take(&mut tally.growth_bytes);
            let report = v1::ShardQuotaUsage { id: quota.id, bytes, scanning, growth_bytes };
            (bytes != 0 || scanning || growth_bytes != 0).then_some(report)
        });
        Ok(v1::QuotaUsageReply {
            quotas: tallies.collect(),
            newest_id: usage.quotas.newest_id(),
            range: usage.range.map(HashRange::to_wire),
        })
    }
}
