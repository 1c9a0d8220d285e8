//! The leases that a leader is trying to end. It grants no new lock on them, because overlapping locks would postpone
//! the sweep permanently. In memory on the replica's core; safety never depends on it.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_node_machine::command::Sweep;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::expiry::Queue;
use krita_runtime::Instant;

use crate::replica::expiry::SWEEP_TIMEOUT;

/// The most leases that are tracked at a time. Further leases are tracked once these have ended.
const LEASES_MAX: usize = 1_024;

/// Maps each key to the time at which it is removed from this map. Another sweep that lists the key extends that time.
#[derive(Default)]
pub(super) struct EndingLeases(BTreeMap<Bytes, Instant>);

impl EndingLeases {
    /// Records the leases that a proposed sweep will delete unless they are locked.
    pub(super) fn record(&mut self, sweep: &Sweep, now: Instant) {
        if sweep.queue != Queue::Leases {
            return;
        }
        self.0.retain(|_, until| now < *until);
        for due in sweep.keys.iter().filter(|due| due.remaining_ms == 0) {
            if self.0.len() < LEASES_MAX || self.0.contains_key(&due.key) {
                self.0.insert(due.key.clone(), now + SWEEP_TIMEOUT);
            }
        }
    }

    /// Called when a key is deleted, or its lease is granted or renewed.
    pub(super) fn remove(&mut self, key: &[u8]) {
        self.0.remove(key);
    }

    /// Whether one of the leases is among the keys or within the ranges.
    pub(super) fn overlaps<'a>(
        &self,
        mut keys: impl Iterator<Item = &'a Bytes>,
        ranges: &[KeyRange],
        now: Instant,
    ) -> bool {
        let is_within = |range: &KeyRange| {
            let from_start = self.0.range(range.start.clone()..);
            from_start.take_while(|(key, _)| range.contains(key)).any(|(_, until)| now < *until)
        };
        keys.any(|key| self.0.get(key).is_some_and(|until| now < *until)) || ranges.iter().any(is_within)
    }
}
