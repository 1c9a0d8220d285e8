//! The leader's part of a shard's secondary indexes: it remembers recent writes for the cleaner.
//! `krita_node::indexing` drives it, on the replica's core.
//!
//! Nothing here affects what a query returns. If it is lost, stale entries stay until a sweep finds them. From feature
//! version 21, checkpoints take over, and nothing is recorded here.

use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Change, PinnedView};
use krita_node_machine::Machine;
use krita_node_machine::indexes::{IndexId, Indexes, written};
use krita_node_machine::spaces::INDEXES;
use krita_runtime::Instant;

use crate::replica::source::ReadSource;

/// Stale entries are removed this long after their writes, or once the recorded writes take this much memory. Waiting
/// lets the removals share one log entry.
const WINDOW: Duration = Duration::from_secs(1);
const WINDOW_BYTES: usize = 256 << 10;

/// If the recorded writes reach this size before the cleaner takes them, they are discarded and a sweep follows.
const WINDOW_BYTES_MAX: usize = 4 << 20;

/// The memory overhead of an event, besides its key.
const EVENT_BYTES: usize = size_of::<Event>() + 16;

/// The writes to covered keys that the cleaner has yet to examine.
pub struct Window {
    /// A view of the shard before the window's first write. It has the values that the writes replaced.
    pub before: PinnedView,
    /// The window's events, in the order in which they were applied.
    pub events: Vec<Event>,
    /// The newest index when the window was opened. The window's events may lack the entries of later indexes.
    newest_index: Option<IndexId>,
    due_at: Instant,
    bytes: usize,
}

/// One item of a [`Window`].
pub enum Event {
    /// This key was put or deleted.
    Written(Bytes),
    /// The latest put of its key inserted this entry.
    Inserted(Bytes),
    /// An earlier attempt to remove this entry was rejected.
    Rejected(Bytes),
}

/// What a leader keeps in memory about stale entries. It lasts for one term.
pub struct Cleaning {
    window: Option<Window>,
    /// Writes up to this log index may have left stale entries that neither a window nor the current sweep covers.
    missed_through: u64,
    /// When the last window was opened, or leadership began.
    active_at: Instant,
    /// The entry from which the current sweep continues.
    pub sweep_from: Option<Bytes>,
    /// The entry from which the removal of a dropped index continues.
    pub purge_from: Bytes,
}

impl Cleaning {
    /// Creates the state for a new leader, which has not recorded the writes that `machine` has already applied.
    pub(super) fn new(machine: Option<&Machine>, now: Instant) -> Self {
        let missed_through = machine.map_or(0, |machine| machine.indexes().last_write());
        Self { window: None, missed_through, active_at: now, sweep_from: None, purge_from: Bytes::new() }
    }

    /// Records a command that writes covered keys. The store must not have applied it yet.
    #[inline(never)]
    pub(super) fn record(&mut self, source: &ReadSource, indexes: &Indexes, changes: &[Change]) {
        let events = changes.iter().filter_map(|change| match (written(change), change) {
            // Copy the key, so that the window pins no log entry in memory.
            (Some((key, _)), _) => indexes.cover(key).then(|| Event::Written(Bytes::copy_from_slice(key))),
            (None, Change::Insert { space: INDEXES, key, .. }) => Some(Event::Inserted(key.clone())),
            (None, _) => None,
        });
        self.extend(source, indexes, events);
    }

    /// Adds these entries to the next window, so that the cleaner retries them.
    pub fn retry(&mut self, source: &ReadSource, indexes: &Indexes, entries: Vec<Bytes>) {
        self.extend(source, indexes, entries.into_iter().map(Event::Rejected));
    }

    /// Records that some stale entries will not be found without a sweep.
    pub fn miss(&mut self, indexes: &Indexes) {
        self.missed_through = indexes.last_write();
    }

    /// Takes the window, if it is due.
    pub fn take_window(&mut self, now: Instant) -> Option<Window> {
        self.window.take_if(|window| window.due_at <= now)
    }

    /// Makes the window due if it was opened before this index was added.
    pub fn end_window_older_than(&mut self, id: IndexId) {
        if let Some(window) = self.window.as_mut().filter(|window| window.newest_index < Some(id)) {
            window.due_at = self.active_at;
        }
    }

    pub fn is_window_due(&self, now: Instant) -> bool {
        self.window.as_ref().is_some_and(|window| window.due_at <= now)
    }

    /// Whether a sweep is under way, or must start.
    pub fn needs_sweep(&self, indexes: &Indexes) -> bool {
        self.sweep_from.is_some() || self.missed_through > indexes.cleaned_through()
    }

    /// Starts a sweep, which covers all writes that have been missed so far.
    pub fn start_sweep(&mut self) {
        (self.sweep_from, self.missed_through) = (Some(Bytes::new()), 0);
    }

    /// The time since which the cleaner has been idle; `None` if it has work.
    pub fn idle_since(&self, indexes: &Indexes) -> Option<Instant> {
        (self.window.is_none() && !self.needs_sweep(indexes)).then_some(self.active_at)
    }

    fn extend(&mut self, source: &ReadSource, indexes: &Indexes, events: impl Iterator<Item = Event>) {
        if self.window.is_none() {
            self.active_at = source.runtime.now();
            let (before, due_at) = (source.store.pinned(source.shard).ok(), self.active_at + WINDOW);
            let newest_index = indexes.live().last().map(|index| index.definition.id);
            self.window =
                before.map(|before| Window { before, events: Vec::new(), newest_index, due_at, bytes: 0 });
        }
        let Some(window) = &mut self.window else { return self.miss(indexes) };
        for event in events {
            let (Event::Written(bytes) | Event::Inserted(bytes) | Event::Rejected(bytes)) = &event;
            window.bytes += EVENT_BYTES + bytes.len();
            window.events.push(event);
        }
        if window.bytes > WINDOW_BYTES_MAX {
            self.window = None;
            self.miss(indexes);
        } else if window.bytes >= WINDOW_BYTES {
            window.due_at = self.active_at;
        }
    }
}
