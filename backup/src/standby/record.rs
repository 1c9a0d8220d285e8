//! The standby record of shard 0, as one command holds it.
//!
//! A command **takes over** by raising the record's epoch and fencing every shard. No write of an earlier epoch can
//! commit after that, not even one whose outcome was unknown. So a command also takes over after each of its own
//! failures.

use krita_proto::v1::{self, ClusterMode, backup_step::Step};
use kritaclient::Error;
use kritaclient::blocking::Client;
use serde::{Deserialize, Serialize};

use super::batches::Position;
use super::census::Census;
use super::handover::Handover;
use super::refused;
use crate::BackupError;
use crate::steps::{cluster_status, in_lanes, position_of, read_state};
use crate::storage::unique_id;

/// A state of a cluster: all its changes up to a version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Lineage {
    pub(super) cluster_id: String,
    pub(super) version: u64,
    /// Whether some of those changes may be missing, because a rolled-back standby was promoted without a repair.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_incomplete: bool,
}

/// The part of the record that only `kritactl` reads.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Progress {
    /// Identifies the command that has last taken over.
    pub(super) owner: String,
    pub(super) location: String,
    pub(super) source_cluster_id: String,
    pub(super) timeline: String,
    /// The changes of the timeline that are applied; `None` until a load is complete.
    pub(super) position: Option<Position>,
    /// The end of a batch that may be applied, in whole or without its idempotency records.
    pub(super) pending: Option<Position>,
    /// Whether the standby has all indexes of its primary. The follower sometimes drops the unique ones.
    pub(super) has_indexes: bool,
    /// The forced recoveries that `is_rolled_back` accounts for.
    pub(super) census: Option<Census>,
    /// Whether a shard may have lost changes before `position`. Only a load repairs that.
    pub(super) is_rolled_back: bool,
    /// For a demoted cluster: no write has a higher version.
    pub(super) final_version: Option<u64>,
    /// For a demoted cluster: the id of the standby that a planned switch promotes in its place.
    pub(super) successor: Option<String>,
    /// Has no meaning without a `successor`; read it with [`Self::handover`].
    pub(super) handover_stage: Handover,
    pub(super) promoted_from: Option<Lineage>,
}

/// A copy of the record. Changes to its fields take effect with [`Self::save`].
pub(super) struct StandbyRecord<'a> {
    client: &'a Client,
    revision: u64,
    epoch: u64,
    pub(super) mode: ClusterMode,
    pub(super) as_of_ms: u64,
    pub(super) progress: Progress,
}

impl<'a> StandbyRecord<'a> {
    pub(super) fn read(client: &'a Client) -> Result<Self, BackupError> {
        match read_state(client)? {
            Some(state) => Self::decode(client, state),
            None => refused("standby clusters require feature version 21; upgrade every node"),
        }
    }

    pub(super) fn decode(client: &'a Client, state: v1::MetaSnapshot) -> Result<Self, BackupError> {
        let v1::MetaStandby { mode, revision, epoch, as_of_ms, progress, .. } =
            state.standby.unwrap_or_default();
        match (mode.try_into(), serde_json::from_str(if revision == 0 { "{}" } else { &progress })) {
            (Ok(mode), Ok(progress)) => Ok(Self { client, revision, epoch, mode, as_of_ms, progress }),
            _ => refused("cannot read the standby record: upgrade kritactl"),
        }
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
        let Self { revision, epoch, mode, as_of_ms, .. } = *self;
        let progress = serde_json::to_string(&self.progress).expect("its keys are text");
        let next = v1::MetaStandby {
            mode: mode.into(),
            revision: revision + 1,
            epoch,
            as_of_ms,
            progress,
            guarded: true,
            admits_scans: self.progress.pending.is_none(),
        };
        self.client.backup_step(Step::Standby(next), 0).map(|_| self.revision += 1)
    }

    /// Makes the next [`Self::take_over`] that of a new command.
    pub(super) fn claim(&mut self) {
        self.progress.owner = unique_id();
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
        let versions = in_lanes(|lane| {
            let mut version = 0;
            lane.walk(|start| {
                let fenced =
                    self.client.backup_step(Step::Fence(position_of(&start).unwrap_or(0)), self.epoch)?;
                version = fenced.version.max(version);
                Ok(fenced.next)
            })?;
            Ok(version)
        })?;
        Ok(versions.into_iter().max().unwrap_or(0))
    }

    /// Takes a census, and records whether the position is still true.
    pub(super) fn detect_rollback(&mut self) -> Result<(), BackupError> {
        let census = Census::take(self)?;
        if self.progress.census.as_ref() == Some(&census) {
            return Ok(());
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
