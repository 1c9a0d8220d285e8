//! Gives a standby the metadata of its primary, in two steps around each round of changes.

use std::ops::Range;

use krita_proto::v1::backup_step::Step;
use krita_proto::v1::{self, cluster_change::Change};
use kritaclient::blocking::Client;
use kritaclient::{Error, Index};

use super::RESTORE;
use super::record::StandbyRecord;
use crate::metadata::{BuildState, Metadata, NO_HASH_TAGS, NOT_ADMIN};
use crate::restore::await_index;
use crate::{BackupError, Observer, RestoreOptions};

/// Bounds the standby record. Further indexes count as enforced.
const UNENFORCED_INDEXES_MAX: usize = 32;

pub(super) struct Mirror<'a> {
    observer: &'a dyn Observer,
    /// The metadata of the last complete round.
    known: Option<Metadata>,
    /// Whether every unique index that the primary enforces was ready then.
    is_built: bool,
}

impl<'a> Mirror<'a> {
    pub(super) fn new(observer: &'a dyn Observer) -> Self {
        Self { observer, known: None, is_built: false }
    }

    /// Does everything but create indexes: only the changes that follow may satisfy a new unique index, and they may
    /// violate a dropped one. `period_ms` is the primary's time of those changes.
    pub(super) fn before_changes(
        &self,
        record: &mut StandbyRecord<'_>,
        wanted: &Metadata,
        period_ms: Range<u64>,
    ) -> Result<(), BackupError> {
        if self.known.as_ref() == Some(wanted) {
            return Ok(());
        }
        for change in wanted.mirror(&read(record.client())?) {
            match change {
                Change::CreateIndex(_) => record.progress.has_indexes = false,
                Change::DropIndex(dropped) => drop(drop_indexes(record, |it| it.name == dropped.name)?),
                change => self.apply(record, change)?,
            }
        }
        // The standby's index of that name is a copy of an earlier one, even if their definitions are equal.
        drop_indexes(record, |index| {
            wanted.build_of(&index.name).is_some_and(|it| period_ms.contains(&it.id))
        })?;
        Ok(())
    }

    /// Makes the remaining changes, and sets `has_indexes`.
    pub(super) fn after_changes(
        &mut self,
        record: &mut StandbyRecord<'_>,
        wanted: Metadata,
    ) -> Result<(), BackupError> {
        let is_known = self.known.as_ref() == Some(&wanted);
        if is_known && self.is_built && record.progress.has_indexes {
            return Ok(());
        }
        let state_of = |index: &Index| wanted.build_of(&index.name).map(|build| build.state);
        // The standby's build may have met a duplicate that was gone when the primary's build reached it.
        drop_indexes(record, |index| {
            index.has_failed && state_of(index).map_or(!is_known, |it| it == BuildState::Ready)
        })?;
        let present = read(record.client())?;
        let mut has_indexes = true;
        for change in wanted.mirror(&present) {
            match &change {
                Change::CreateIndex(index) if present.lacks_tags_for(&index.fields) => {
                    if !is_known {
                        self.observer
                            .warn(&format!("the standby lacks the index {:?}: {NO_HASH_TAGS}", index.name));
                    }
                    has_indexes &=
                        wanted.build_of(&index.name).is_some_and(|it| it.state == BuildState::Failed);
                }
                _ => self.apply(record, change)?,
            }
        }
        record.progress.has_indexes = has_indexes;
        let indexes = record.client().list_indexes()?;
        self.is_built =
            indexes.iter().all(|index| index.is_ready || state_of(index) != Some(BuildState::Ready));
        let unique =
            indexes.into_iter().filter(|index| index.is_unique).map(|index| (state_of(&index), index.name));
        record.progress.unenforced_indexes = unenforced(unique);
        self.known = Some(wanted);
        Ok(())
    }

    /// Copies only the roles and tokens.
    pub(super) fn access(
        &self,
        record: &mut StandbyRecord<'_>,
        wanted: &Metadata,
    ) -> Result<(), BackupError> {
        let changes = wanted.mirror_access(&read(record.client())?);
        Ok(changes.into_iter().try_for_each(|change| self.apply(record, change))?)
    }

    fn apply(&self, record: &StandbyRecord<'_>, change: Change) -> Result<(), Error> {
        if let Change::RevokeToken(name) = &change {
            self.observer.note(&format!("revoking the token {name:?} to match the primary"));
        }
        send(record, change)
    }
}

/// Drops the selected indexes, and returns whether there were any. A round creates those that the primary has again.
pub(super) fn drop_indexes(
    record: &mut StandbyRecord<'_>,
    is_selected: impl Fn(&Index) -> bool,
) -> Result<bool, BackupError> {
    let selected = Vec::from_iter(record.client().list_indexes()?.into_iter().filter(is_selected));
    if selected.is_empty() {
        return Ok(false);
    }
    record.progress.has_indexes = false;
    record.save()?;
    for Index { name, prefix, .. } in selected {
        send(record, Change::DropIndex(v1::MetaIndex { name, prefix, ..Default::default() }))?;
    }
    // The fence returns once no shard enforces these indexes.
    record.take_over().map(|_| true)
}

/// Waits until the builds of the unique indexes have ended. A failure is only a warning if the index guaranteed
/// nothing on the primary either.
pub(super) fn await_unique_indexes(client: &Client, observer: &dyn Observer) -> Result<(), BackupError> {
    let unenforced = StandbyRecord::read(client)?.progress.unenforced_indexes;
    for index in client.list_indexes()?.iter().filter(|index| index.is_unique && !index.is_ready) {
        if !index.has_failed {
            observer.note(&format!("waiting for the build of the unique index {:?}", index.name));
        }
        let allow_incomplete = unenforced.contains(&index.name);
        await_index(client, &index.name, RestoreOptions { allow_incomplete, ..RESTORE }, observer)?;
    }
    Ok(())
}

pub(super) fn read(client: &Client) -> Result<Metadata, BackupError> {
    Metadata::read(client)?.ok_or_else(|| BackupError::Denied(NOT_ADMIN.to_owned()))
}

/// The indexes that are not known to be ready on the primary. The archiver of an earlier release stores no states.
fn unenforced(indexes: impl Iterator<Item = (Option<BuildState>, String)>) -> Vec<String> {
    let unready = indexes.filter(|(state, _)| *state != Some(BuildState::Ready));
    unready.map(|(_, name)| name).take(UNENFORCED_INDEXES_MAX).collect()
}

fn send(record: &StandbyRecord<'_>, change: Change) -> Result<(), Error> {
    let change = v1::ClusterChange { change: Some(change), timeout_ms: 0, id: None };
    record.client().backup_step(Step::Mirror(change), record.epoch()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_without_an_archived_state_does_not_block_a_promotion() {
        let indexes =
            [(Some(BuildState::Ready), "ready"), (Some(BuildState::Failed), "failed"), (None, "unknown")];
        let indexes = indexes.into_iter().map(|(state, name)| (state, name.to_owned()));
        assert_eq!(unenforced(indexes), ["failed", "unknown"]);
    }
}
