//! The standby record of shard 0, as one command holds it.
//!
//! A command **takes over** by raising the record's epoch and fencing every shard. No write of an earlier epoch can
//! commit after that, not even one whose outcome was unknown. So a command also takes over after each of its own
//! failures.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use krita_proto::v1::{self, ClusterMode, backup_step::Step};
use kritaclient::Error;
use kritaclient::blocking::Client;

use super::census::Census;
use super::machine::Rollback;
use super::machine::role::{Progress, Role};
use crate::BackupError;
use crate::error::refused;
use crate::steps::{cluster_status, in_lanes, position_of, read_state};

/// How often a change is tried. A running follower may change the record between a read and a write.
const UPDATE_ATTEMPTS: u32 = 20;

/// The record as a process has last read or written it. Its threads share it, so that their writes do not conflict.
#[derive(Clone, Default)]
pub(super) struct Stored(Arc<Mutex<Revision>>);

#[derive(Default)]
struct Revision {
    number: u64,
    role: Role,
    /// The text of `role.progress`.
    json: String,
}

/// A copy of the record. Changes to its fields take effect with [`Self::save`].
pub(super) struct StandbyRecord<'a> {
    client: &'a Client,
    stored: Stored,
    epoch: u64,
    pub(super) mode: ClusterMode,
    pub(super) as_of_ms: u64,
    pub(super) progress: Progress,
}

impl Revision {
    fn read(client: &Client) -> Result<Self, BackupError> {
        Self::decode(read_state(client)?)
    }

    fn decode(state: v1::MetaSnapshot) -> Result<Self, BackupError> {
        let v1::MetaStandby { mode, revision, epoch, as_of_ms, progress, .. } =
            state.standby.unwrap_or_default();
        match (mode.try_into(), serde_json::from_str(if revision == 0 { "{}" } else { &progress })) {
            (Ok(mode), Ok(parsed)) => Ok(Self {
                number: revision,
                role: Role { epoch, mode, as_of_ms, progress: parsed },
                json: progress,
            }),
            _ => refused("cannot read the standby record: upgrade kritactl"),
        }
    }

    /// Fails if another process has replaced this revision.
    fn replace(&mut self, client: &Client, role: Role) -> Result<(), Error> {
        let json = match role.progress.superseded_ms {
            // The nodes accept this change from a backup token only if it leaves the other text as it is.
            Some(at_ms)
                if self.role.progress == (Progress { superseded_ms: None, ..role.progress.clone() }) =>
            {
                match self.json.strip_prefix('{') {
                    Some(fields) => format!(r#"{{"superseded_ms":{at_ms},{fields}"#),
                    None => format!(r#"{{"superseded_ms":{at_ms}}}"#),
                }
            }
            Some(_) | None => serde_json::to_string(&role.progress).expect("its keys are text"),
        };
        let Role { epoch, mode, as_of_ms, .. } = role;
        let revision = self.number + 1;
        let next = v1::MetaStandby {
            mode: mode.into(),
            revision,
            epoch,
            as_of_ms,
            progress: json.clone(),
            guarded: true,
            admits_scans: role.progress.pending.is_none(),
        };
        client.backup_step(Step::Standby(next), 0)?;
        *self = Self { number: revision, role, json };
        Ok(())
    }

    fn into_record(self, client: &Client) -> StandbyRecord<'_> {
        Stored(Arc::new(Mutex::new(self))).record(client)
    }
}

impl Stored {
    /// Reads the record, and changes it atomically. No earlier result of [`Self::record`] may be saved afterwards.
    pub(super) fn update<T>(
        &self,
        client: &Client,
        change: impl Fn(&mut Role, &v1::ClusterStatusReply) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let mut stored = self.lock();
        let mut attempts = 0;
        loop {
            *stored = Revision::read(client)?;
            // The read may have waited for a leader, so the time is taken after it.
            let status = cluster_status(client)?;
            let mut role = stored.role.clone();
            let output = change(&mut role, &status)?;
            if role == stored.role {
                return Ok(output);
            }
            attempts += 1;
            match stored.replace(client, role) {
                Err(Error::InvalidRequest(_)) if attempts < UPDATE_ATTEMPTS => {}
                replaced => return Ok(replaced.map(|()| output)?),
            }
        }
    }

    /// Changes the record without reading it. Fails if another process has changed it.
    pub(super) fn amend(&self, client: &Client, change: impl FnOnce(&mut Role)) -> Result<(), Error> {
        let mut stored = self.lock();
        let mut role = stored.role.clone();
        change(&mut role);
        if role == stored.role { Ok(()) } else { stored.replace(client, role) }
    }

    pub(super) fn is_owned_by(&self, actor: &str) -> bool {
        self.lock().role.progress.owner == actor
    }

    pub(super) fn record<'a>(&self, client: &'a Client) -> StandbyRecord<'a> {
        let Role { epoch, mode, as_of_ms, progress } = self.lock().role.clone();
        StandbyRecord { client, stored: self.clone(), epoch, mode, as_of_ms, progress }
    }

    fn lock(&self) -> MutexGuard<'_, Revision> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<'a> StandbyRecord<'a> {
    pub(super) fn read(client: &'a Client) -> Result<Self, BackupError> {
        Ok(Revision::read(client)?.into_record(client))
    }

    pub(super) fn decode(client: &'a Client, state: v1::MetaSnapshot) -> Result<Self, BackupError> {
        Ok(Revision::decode(state)?.into_record(client))
    }

    pub(super) fn role(&self) -> Role {
        Role { epoch: self.epoch, mode: self.mode, as_of_ms: self.as_of_ms, progress: self.progress.clone() }
    }

    pub(super) fn set_role(&mut self, role: Role) {
        Role { epoch: self.epoch, mode: self.mode, as_of_ms: self.as_of_ms, progress: self.progress } = role;
    }

    pub(super) fn client(&self) -> &'a Client {
        self.client
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn is_standby(&self) -> bool {
        matches!(self.mode, ClusterMode::Loading | ClusterMode::Following)
    }

    /// Stores the record. Fails if another command has changed it since it was read.
    pub(super) fn save(&mut self) -> Result<(), Error> {
        let mut stored = self.stored.lock();
        // Another thread renews the lease.
        self.progress.lease = stored.role.progress.lease;
        stored.replace(self.client, self.role())
    }

    /// Stores the record under a new epoch, and returns once every shard obeys it. No write of an earlier epoch has a
    /// version above the result.
    pub(super) fn take_over(&mut self) -> Result<u64, BackupError> {
        // With a time, the epoch exceeds the shards' fences even after a forced recovery of shard 0.
        self.epoch = cluster_status(self.client)?.log_time_ms.max(self.epoch + 1);
        self.save()?;
        self.fence()
    }

    /// Commits the stored epoch on every shard, and returns their highest version. It can be repeated.
    pub(super) fn fence(&self) -> Result<u64, BackupError> {
        fence(self.client, self.epoch)
    }

    /// Takes a census of the cluster. Does not change the record.
    pub(super) fn census(&self) -> Result<Census, BackupError> {
        Census::take(self.client, self.progress.census.as_ref(), || self.fence().map(drop))
    }

    /// Takes a census, and records whether the position is still true.
    pub(super) fn detect_rollback(&mut self, checked: Option<Rollback>) -> Result<(), BackupError> {
        let census = self.census()?;
        if self.progress.census.as_ref() == Some(&census) {
            return Ok(());
        }
        // The new census would hide that the cluster may have been promoted.
        if self.is_standby()
            && checked != Some(Rollback::Role)
            && census.shows_lost_role_since(self.progress.census.as_ref())
        {
            return refused("cannot apply the archive: shard 0 was recovered meanwhile; try again");
        }
        if self.progress.position.is_some() && census.shows_loss_since(self.progress.census.as_ref()) {
            self.progress.is_rolled_back = true;
            // Applications must not read transactions of which a part is lost.
            self.mode = ClusterMode::Loading;
        }
        // One write stores both, so no crash can leave the new census without its finding.
        self.progress.census = Some(census);
        Ok(self.save()?)
    }
}

/// Commits an epoch on every shard, and returns their highest version.
pub(super) fn fence(client: &Client, epoch: u64) -> Result<u64, BackupError> {
    let versions = in_lanes(|lane| {
        let mut version = 0;
        lane.walk(|start| {
            let fenced = client.backup_step(Step::Fence(position_of(&start).unwrap_or(0)), epoch)?;
            version = fenced.version.max(version);
            Ok(fenced.next)
        })?;
        Ok(version)
    })?;
    Ok(versions.into_iter().max().unwrap_or(0))
}
