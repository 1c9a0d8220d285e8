//! Prefetched lookups in the runs, so that applying entries needs no I/O.
//!
//! Most keys need only their version and deadline, which a bounded FIFO cache holds. A touch also needs the value or
//! its location, so its entire slot is held until it is applied or the caller replaces the set. Every flush updates
//! both maps, so a slot that compaction has moved never points to its old segment.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use krita_runtime::CollectTree as _;

use super::Memtable;
use crate::types::{KeyState, Slot};

/// The maximum number of keys whose state is cached.
pub(crate) const KEYS_MAX: usize = 4096;
/// The maximum total length of the cached keys, in bytes.
const BYTES_MAX: usize = 4 << 20;

/// The prefetched keys; see the module. In both maps, `None` means that the key is absent.
#[derive(Default)]
pub(super) struct PrefetchCache {
    states: BTreeMap<Bytes, Option<KeyState>>,
    /// The keys of `states`, in insertion order.
    order: VecDeque<Bytes>,
    bytes: usize,
    slots: BTreeMap<Bytes, Option<Slot>>,
}

impl PrefetchCache {
    /// A key's state in the runs, if it was prefetched.
    pub(super) fn state(&self, key: &[u8]) -> Option<Option<KeyState>> {
        let of_slot = || self.slots.get(key).map(|slot| slot.as_ref().map(Slot::state));
        self.states.get(key).copied().or_else(of_slot)
    }

    /// A key's slot in the runs, if it was prefetched.
    pub(super) fn slot(&self, key: &[u8]) -> Option<Slot> {
        self.slots.get(key).cloned().flatten()
    }

    pub(super) fn insert_states(&mut self, items: Vec<(Bytes, Option<KeyState>)>) {
        for (key, state) in items {
            // The key may be a slice of a log entry, and would pin the whole buffer in which that has arrived.
            let key = Bytes::copy_from_slice(&key);
            if self.states.insert(key.clone(), state).is_none() {
                self.bytes += key.len();
                self.order.push_back(key);
            }
            while self.order.len() > KEYS_MAX || self.bytes > BYTES_MAX {
                let Some(oldest) = self.order.pop_front() else { break };
                self.bytes -= oldest.len();
                self.states.remove(&oldest);
            }
        }
    }

    pub(super) fn replace_slots(&mut self, items: Vec<(Bytes, Option<Slot>)>) {
        // Copy the keys: they may be slices of large entries.
        self.slots = items.into_iter().map(|(key, slot)| (Bytes::copy_from_slice(&key), slot)).collect_tree();
    }

    pub(super) fn release_slot(&mut self, key: &[u8]) {
        self.slots.remove(key);
    }

    /// Updates the prefetched keys from a memtable that has just become the newest run.
    pub(super) fn flushed(&mut self, memtable: &Memtable) {
        for (key, state) in &mut self.states {
            if let Some(newer) = memtable.get(key) {
                *state = newer.state();
            }
        }
        for (key, slot) in &mut self.slots {
            if let Some(newer) = memtable.get(key) {
                *slot = newer.into_slot();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetched_keys_do_not_pin_the_buffer_of_their_entry() {
        let (mut cache, buffer) = (PrefetchCache::default(), Bytes::from(vec![7; 64 << 10]));
        cache.insert_states(vec![(buffer.slice(..8), None)]);
        cache.replace_slots(vec![(buffer.slice(..9), None)]);
        assert!(buffer.is_unique());
        assert_eq!([8, 9, 10].map(|length| cache.state(&buffer[..length])), [Some(None), Some(None), None]);
    }
}
