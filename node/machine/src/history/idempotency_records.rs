//! How an archived history keeps each new idempotency record: as a put of the empty key, which no client can write.
//! The value is the record's key followed by its value.
//!
//! The put has the version of the write that the record describes, so a restore to any version has both or neither.
//! It is a transaction of its own, so a watch can skip it without changing where other transactions end.

use krita_engine::Deadline;
use krita_proto::placement::KeyPlacement;
use krita_proto::v1;

use super::record::{self, Event, Position, Previous};
use crate::idempotency_records::{Record, RecordKey};
use crate::{Changes, Machine};

/// Whether a change that the history has returned is an idempotency record.
pub fn is_idempotency_record(change: &v1::Change) -> bool {
    change.key.is_empty()
}

/// The ring position with which a change of the history moves between shards.
pub fn ring_position_of(change: &v1::Change, placement: KeyPlacement) -> u64 {
    match is_idempotency_record(change) {
        true => RecordKey::of_item(&change.value).unwrap_or_default().position(),
        false => placement.position(&change.key),
    }
}

impl Machine {
    /// Appends the history's inserts for a record that has just been stored.
    pub(crate) fn add_idempotency_record_to_history(&mut self, record: &Record, changes: &mut Changes) {
        if !self.history.has_idempotency_records || !self.history.recordings.contains(&[]) {
            return;
        }
        // Storing the record has changed the state hash. The writes of a batch's parts are recorded later, under that
        // same hash, so the record takes its complement.
        let (version, transaction) = (self.version(), (!self.state_hash).max(1));
        let position = Position { version, transaction, imported: None, ordinal: 0 };
        let value = Some([record.key().as_bytes(), record.value()].concat().into());
        let event = Event::Put { value, deadline: Deadline::NONE };
        let (inserts, bytes) = record::inserts(position, &[], &event, &Previous::Unknown);
        changes.extend(inserts);
        self.count_records(version, 1, bytes);
    }
}
