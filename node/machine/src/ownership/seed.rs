//! The state machine's part of a **seed**: the Raft snapshot that takes the place of a split's first import.
//!
//! A seed has the range's keys, deadline queues and index entries as of one checkpoint of the source, and the state
//! that describes them. The other key spaces have counters that only imports maintain, so those follow as imports.

use std::rc::Rc;

use bytes::Bytes;
use krita_engine::{KeyPredicate, Space};
use krita_proto::ring::HashRange;

use super::{Incoming, Ownership, Stage};
use crate::Machine;
use crate::command::transfer::{CURSOR_BYTES_MAX, TransferId};
use crate::lease_clock::LeaseClock;
use crate::spaces::{DEADLINES, INDEXES, LEASES};
use crate::unique::UniqueIndexes;
use crate::versions::VersionClock;

impl Ownership {
    /// Whether this is the new shard of a split, before its take-over. It then stores only copies.
    pub fn awaits_first_range(&self) -> bool {
        !self.is_plain()
            && self.range().is_none()
            && matches!(self.stage(), Stage::None | Stage::Importing(_) | Stage::Abandoned)
    }
    /// Whether the shard has accepted this transfer and has no data, so that a seed would replace nothing.
    pub fn accepts_seed(&self, id: TransferId) -> bool {
        self.last_transfer() == id
            && self.range().is_none()
            && matches!(self.stage(), Stage::Importing(Incoming { imports: 0, .. }))
    }
}

impl Machine {
    /// Which keys of a space belong into the seed for `range`; `None` if none do.
    pub fn seed_selection(&self, range: HashRange, space: Space) -> Option<KeyPredicate> {
        let (range, indexes) = (self.placement().keys_in(range), self.indexes.shared().clone());
        let moves = move |key: &[u8]| range.contains_key(key);
        match space {
            Space::DATA => Some(Rc::new(moves)),
            DEADLINES | LEASES => Some(Rc::new(move |item| item.get(size_of::<u64>()..).is_some_and(moves))),
            INDEXES => Some(Rc::new(move |entry| indexes.key_of(entry).is_some_and(moves))),
            _ => None,
        }
    }

    /// What the target inherits with the keys of `checkpoint`. The clocks are the present ones, so that the time of the
    /// copy counts towards the age of leases.
    pub fn seed(&self, checkpoint: &Self, lease_clock: LeaseClock) -> Self {
        Self {
            applied_index: checkpoint.applied_index,
            indexes: checkpoint.indexes.clone(),
            has_deadlines: checkpoint.has_deadlines,
            log_time_ms: self.log_time_ms,
            clock: VersionClock::at(self.version()),
            lease_clock,
            ..Self::default()
        }
    }

    /// The target's state with a seed as its first import; `None` if it does not accept one.
    pub fn seeded(&self, id: TransferId, seed: Self, cursor: &[u8]) -> Option<Self> {
        let is_accepted = self.ownership.accepts_seed(id) && cursor.len() <= CURSOR_BYTES_MAX;
        let range = self.ownership.stage().moving_range().filter(|_| is_accepted)?;
        let mut seeded = Self {
            // The state of the indexes refers to the source's log, so the target's log continues after that.
            applied_index: self.applied_index.max(seed.applied_index),
            log_time_ms: self.log_time_ms.max(seed.log_time_ms),
            clock: VersionClock::at(self.version().max(seed.version())),
            has_deadlines: seed.has_deadlines,
            lease_clock: seed.lease_clock,
            indexes: seed.indexes,
            // The checkpoint may predate an index that the target knew. Its leader adds and enforces that again.
            unique: UniqueIndexes::default(),
            ..self.clone()
        };
        seeded.state().stage =
            Stage::Importing(Incoming { range, imports: 1, cursor: Bytes::copy_from_slice(cursor) });
        Some(seeded)
    }
}
