//! What the runs hold of a few keys, read ahead so that applying entries needs no I/O.
//!
//! For most keys only the version and the deadline are kept, in a bounded cache that drops the oldest first. A touch
//! also needs the value or its location, so its whole slot is kept, until it is applied or the caller replaces the set.
//! Both follow every flush: a slot that compaction has moved meanwhile never points to its old segment.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::Memtable;
use crate::types::{KeyState, Slot};

/// Most keys whose state is cached.
pub(crate) const KEYS_MAX: usize = 4096;
/// Most bytes of such keys.
const BYTES_MAX: usize = 4 << 20;

/// The keys read ahead; see the module. In both maps, `None` means that the key is absent.
#[derive(Default)]
pub(super) struct Known {
    states: BTreeMap<Bytes, Option<KeyState>>,
    /// The keys of `states`, in the order in which they came.
    order: VecDeque<Bytes>,
    bytes: usize,
    slots: BTreeMap<Bytes, Option<Slot>>,
}

impl Known {
    /// The state that the runs hold of a key, if it was read ahead.
    pub(super) fn state(&self, key: &[u8]) -> Option<Option<KeyState>> {
        let of_slot = || self.slots.get(key).map(|slot| slot.as_ref().map(Slot::state));
        self.states.get(key).copied().or_else(of_slot)
    }

    /// The slot that the runs hold of a key, if it is kept.
    pub(super) fn slot(&self, key: &[u8]) -> Option<Slot> {
        self.slots.get(key).cloned().flatten()
    }

    pub(super) fn insert_states(&mut self, items: Vec<(Bytes, Option<KeyState>)>) {
        for (key, state) in items {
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
        self.slots = items.into_iter().map(|(key, slot)| (Bytes::copy_from_slice(&key), slot)).collect();
    }

    pub(super) fn release_slot(&mut self, key: &[u8]) {
        self.slots.remove(key);
    }

    /// The memtable has become a run, which is newer than those from which the keys were read.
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
