//! The ids of the latest changes of the metadata, with their outcomes.
//!
//! A request states a goal, such as "revoke this token", so a copy that arrives late would undo later changes. All
//! attempts of a change therefore carry one id, and a command is applied only if its id is new.
//!
//! Ids are ordered by the time in them, and the earliest is forgotten first. Once the list is full, an id below all
//! others may have been forgotten, and is never new again. So no clock has to be right for a change to apply only once.

use std::sync::Arc;

use krita_proto::v1::{ChangeId, MetaChangeRecord};

use crate::command::Command;
use crate::refusal::{Effect, Outcome, Refusal};
use crate::state::MetaState;

/// The number of ids that are remembered.
pub const CHANGE_IDS_MAX: usize = 1_024;

/// The records, sorted by id. Copies of the state share them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangeIds(Arc<Vec<MetaChangeRecord>>);

/// What is known about an id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// No change with this id has been applied.
    New,
    /// The change has been applied, with this outcome.
    Applied(MetaChangeRecord),
    /// The change may have been applied.
    Forgotten,
}

impl ChangeIds {
    /// Looks up an id.
    pub fn standing(&self, id: ChangeId) -> Standing {
        match self.search(id) {
            Ok(at) => Standing::Applied(self.0[at]),
            Err(0) if self.0.len() == CHANGE_IDS_MAX => Standing::Forgotten,
            Err(_) => Standing::New,
        }
    }

    /// A time from which no id counts as forgotten.
    pub fn remembered_from_ms(&self) -> u64 {
        let earliest = self.0.first().filter(|_| self.0.len() == CHANGE_IDS_MAX);
        earliest.map_or(0, |record| record.time_ms.saturating_add(1))
    }

    pub(crate) fn to_wire(&self) -> Vec<MetaChangeRecord> {
        self.0.to_vec()
    }

    /// `None` if the records are too many or out of order.
    pub(crate) fn from_wire(records: Vec<MetaChangeRecord>) -> Option<Self> {
        let is_sorted = records.is_sorted_by(|one, next| order_of(one) < order_of(next));
        (is_sorted && records.len() <= CHANGE_IDS_MAX).then(|| Self(Arc::new(records)))
    }

    fn search(&self, id: ChangeId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&(id.time_ms, id.random), order_of)
    }

    fn insert(&mut self, record: MetaChangeRecord) {
        let records = Arc::make_mut(&mut self.0);
        records.insert(records.partition_point(|other| order_of(other) < order_of(&record)), record);
        if records.len() > CHANGE_IDS_MAX {
            records.remove(0);
        }
    }
}

fn order_of(record: &MetaChangeRecord) -> (u64, u64) {
    (record.time_ms, record.random)
}

impl MetaState {
    /// Applies a command like [`Self::apply`] if the id in `record` is new, and stores the record with the command's
    /// effect. A refused command leaves its id new.
    pub fn apply_once(&mut self, index: u64, command: &Command, record: MetaChangeRecord) -> Outcome {
        let MetaChangeRecord { time_ms, random, .. } = record;
        if self.change_ids.standing(ChangeId { time_ms, random }) != Standing::New {
            self.pass(index);
            return Err(Refusal::Repeated);
        }
        let effect = self.apply(index, command)?;
        self.change_ids.insert(match effect {
            Effect::Unchanged | Effect::AlreadyMember { .. } => record,
            Effect::Changed | Effect::Joined { .. } => MetaChangeRecord { changed: true, ..record },
            Effect::JobStarted { job, .. } => MetaChangeRecord { changed: true, job: job.0, ..record },
        });
        Ok(effect)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(time_ms: u64) -> MetaChangeRecord {
        MetaChangeRecord { time_ms, random: 7, ..Default::default() }
    }

    #[test]
    fn id_that_was_applied_is_never_new_again() {
        let mut ids = ChangeIds::default();
        // The times are out of order, like those of clients whose clocks differ.
        let times = (0..3 * CHANGE_IDS_MAX as u64).map(|number| 10 * number + 4_001 * (number % 3));
        let mut applied = Vec::new();
        for time_ms in times {
            if ids.standing(ChangeId { time_ms, random: 7 }) == Standing::New {
                ids.insert(record(time_ms));
                applied.push(time_ms);
            }
        }
        assert!(applied.len() > 2 * CHANGE_IDS_MAX && ids.0.len() == CHANGE_IDS_MAX);
        let standing = |time_ms: u64| ids.standing(ChangeId { time_ms, random: 7 });
        assert!(applied.iter().all(|time_ms| standing(*time_ms) != Standing::New));
        assert_eq!(standing(applied[0]), Standing::Forgotten);
        assert_eq!(ids.standing(ChangeId { time_ms: ids.remembered_from_ms(), random: 0 }), Standing::New);
        assert_eq!(ChangeIds::from_wire(ids.to_wire()), Some(ids));
    }

    #[test]
    fn records_out_of_order_are_not_decoded() {
        assert_eq!(ChangeIds::from_wire(vec![record(2), record(1)]), None);
        assert_eq!(ChangeIds::from_wire(vec![record(1), record(1)]), None);
    }
}
