//! Reads and changes the cluster's record of a restore of all keys, which shard 0 stores.

use krita_proto::restore::{Phase, Progress, state_of};
use krita_proto::v1::MetaRestore;
use krita_proto::v1::backup_step::Step;
use kritaclient::Error;
use kritaclient::blocking::Client;

use crate::BackupError;
use crate::steps::read_state;

/// Describes the state whose restore is running or was interrupted, if the cluster has recorded one.
pub fn unfinished_restore(client: &Client) -> Result<Option<String>, BackupError> {
    let record = RestoreRecord::read(client, MetaRestore::default())?;
    Ok((record.progress == Progress::OtherUnfinished).then_some(record.recorded))
}

/// Ends an unfinished restore, so that the cluster serves the incomplete data. Requires admin permission.
pub fn abandon_restore(client: &Client) -> Result<(), BackupError> {
    Ok(RestoreRecord::read(client, MetaRestore::default())?.enter(Phase::Abandoned)?)
}

/// The record, as the restore of one state has found it.
pub(super) struct RestoreRecord<'a> {
    client: &'a Client,
    request: MetaRestore,
    pub(super) progress: Progress,
    /// Describes the recorded state.
    pub(super) recorded: String,
}

impl<'a> RestoreRecord<'a> {
    pub(super) fn read(client: &'a Client, request: MetaRestore) -> Result<Self, BackupError> {
        let state = read_state(client)?;
        let (progress, recorded) =
            (Progress::of(state.restore, request), state.restore.map(state_of).unwrap_or_default());
        Ok(Self { client, request, progress, recorded })
    }

    /// Records the start. It replaces the restore that was found, but fails if another has begun since.
    pub(super) fn begin(&self) -> Result<(), Error> {
        if self.progress == Progress::OtherUnfinished {
            self.enter(Phase::Abandoned)?;
        }
        self.enter(Phase::Keys)
    }

    /// Fails unless the restore is still at this progress. Another command may have finished or abandoned it, and
    /// applications may then be writing.
    pub(super) fn expect(&self, progress: Progress) -> Result<(), BackupError> {
        let state = self.client.backup_step(Step::ReadState(true), 0)?.state.unwrap_or_default();
        match Progress::of(state.restore, self.request) == progress {
            true => Ok(()),
            false => Err(BackupError::Refused(
                "another command has continued or ended the restore; see `kritactl events`".to_owned(),
            )),
        }
    }

    /// Records a phase durably.
    pub(super) fn enter(&self, phase: Phase) -> Result<(), Error> {
        self.client
            .backup_step(Step::Restore(MetaRestore { phase: phase as u32, ..self.request }), 0)
            .map(drop)
    }
}
