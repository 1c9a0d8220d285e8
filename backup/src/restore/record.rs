//! Reads and changes the cluster's record of a restore of all keys, which shard 0 stores.

use krita_proto::feature::Feature;
use krita_proto::restore::{Phase, Progress, Request};
use kritaclient::Error;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;

use crate::BackupError;

/// Describes the state whose restore is running or was interrupted, if the cluster has recorded one.
pub fn unfinished_restore(client: &Client) -> Result<Option<String>, BackupError> {
    let record = RestoreRecord::read(client, Request::default())?;
    Ok(record.filter(|it| it.progress == Progress::OtherUnfinished).map(|it| it.recorded))
}

/// Ends an unfinished restore, so that the cluster serves the incomplete data. Requires admin permission.
pub fn abandon_restore(client: &Client) -> Result<(), BackupError> {
    Ok(RestoreRecord::read(client, Request::default())?.map_or(Ok(()), |it| it.enter(Phase::Abandoned))?)
}

/// The record, as the restore of one state has found it.
pub(super) struct RestoreRecord<'a> {
    client: &'a Client,
    request: Request,
    pub(super) progress: Progress,
    /// Describes the recorded state.
    pub(super) recorded: String,
}

impl<'a> RestoreRecord<'a> {
    /// Returns `None` if the cluster's feature version is too low for a record.
    pub(super) fn read(client: &'a Client, request: Request) -> Result<Option<Self>, BackupError> {
        if client.cluster_status()?.feature_version < Feature::RestoreRecord.version() {
            return Ok(None);
        }
        let reply = client.change_cluster(Change::RecordRestore(request.to_wire()))?;
        let unknown = || BackupError::Refused("cannot read the restore record: upgrade kritactl".to_owned());
        let (progress, recorded) = Progress::from_wire(&reply).ok_or_else(unknown)?;
        Ok(Some(Self { client, request, progress, recorded }))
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
        let reply = self.client.change_cluster(Change::RecordRestore(self.request.to_wire()))?;
        match Progress::from_wire(&reply).is_some_and(|(found, _)| found == progress) {
            true => Ok(()),
            false => Err(BackupError::Refused(
                "another command has continued or ended the restore; see `kritactl events`".to_owned(),
            )),
        }
    }

    /// Records a phase durably.
    pub(super) fn enter(&self, phase: Phase) -> Result<(), Error> {
        let request = Request { phase: Some(phase), ..self.request };
        self.client.change_cluster(Change::RecordRestore(request.to_wire())).map(drop)
    }
}
