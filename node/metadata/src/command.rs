//! The commands in shard 0's log, which are the only way to change the cluster's metadata.
//!
//! A command that changes an object names the object's expected version, so a decision based on stale state has no
//! effect. Commands are plain data: [`super::wire`] encodes them, and [`MetaState::apply`](super::MetaState::apply)
//! applies them.

use bytes::Bytes;
use krita_node_machine::indexes::IndexId;
use krita_node_security::cursor_key::CursorKey;
use krita_proto::old_logs;
use krita_proto::v1;
use krita_raft::ReplicaId;

use crate::access::{Grant, Rights, TokenTerms};
use crate::feeds::Feed;
use crate::hash_tags::TagPhase;
use crate::identity::ClusterId;
use crate::indexes::{NamedIndex, RebuildStep};
use crate::job::{JobState, Reason};
use crate::map::Replica;
use crate::member::{MemberState, NodeDescription};
use crate::quotas::QuotaCommand;
use crate::settings::Setting;
use crate::transfer::StartTransfer;
use crate::types::{JobNumber, NodeNumber, ShardNumber, Version};

/// One command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Admits a node as a member. It needs no version, because joining is idempotent.
    Join(Join),
    /// Updates a member's address, zone, weight, core count or supported feature versions.
    UpdateMember {
        /// The member.
        number: NodeNumber,
        /// The member's expected version.
        expected: Version,
        /// The new description. The name and the UUID must not change.
        node: NodeDescription,
    },
    /// Activates, drains, decommissions, recommissions or retires a member.
    SetMemberState {
        /// The member.
        number: NodeNumber,
        /// The member's expected version.
        expected: Version,
        /// The new state.
        to: MemberState,
    },
    /// Records that gossip has declared a member dead, or alive again.
    ReportDown {
        /// The member.
        number: NodeNumber,
        /// The member's expected version.
        expected: Version,
        /// When the member was declared dead, in the leader's log time (milliseconds since 1970); 0 = it is up.
        down_since_ms: u64,
    },
    /// Removes a leaving member that has no replicas left, and stores a tombstone for it.
    RemoveMember {
        /// The member.
        number: NodeNumber,
        /// The member's expected version.
        expected: Version,
    },
    /// Sets a setting.
    SetSetting {
        /// The setting.
        setting: Setting,
        /// The new value.
        value: u64,
        /// The setting's version.
        expected: Version,
    },
    /// Replaces the setting `leader_zones`.
    SetLeaderZones(Vec<String>),
    /// Raises the cluster's feature version.
    RaiseFeature {
        /// The new feature version.
        to: u32,
        /// The [`Version`] at which the feature version was last raised.
        expected: Version,
    },
    /// Starts a job that changes a shard's replicas.
    StartChange(StartChange),
    /// Records the configuration that a shard's leader has reported. The configuration index serves as its version.
    RecordConfiguration {
        /// The shard.
        shard: ShardNumber,
        /// The index of the configuration in the shard's own log.
        configuration_index: u64,
        /// All replicas, sorted by id.
        replicas: Vec<Replica>,
    },
    /// An operator's [`Self::PreferLeader`]. It is logged as that command, with an event that the planner respects.
    PinLeader {
        /// The shard.
        shard: ShardNumber,
        /// The shard's expected version.
        expected: Version,
        /// The new preferred leader.
        replica: ReplicaId,
    },
    /// Like [`Self::PinLeader`], for the current preferred leader. Replicas drop the event of a command that changes
    /// nothing, so it is logged as a [`Self::SetSetting`] that rewrites `balance`.
    KeepLeader {
        /// The shard.
        shard: ShardNumber,
        /// Its preferred leader.
        replica: ReplicaId,
        /// The setting's value.
        balance: u64,
        /// The setting's expected version.
        expected: Version,
    },
    /// Sets a shard's preferred leader.
    PreferLeader {
        /// The shard.
        shard: ShardNumber,
        /// The shard's expected version.
        expected: Version,
        /// A replica that votes.
        replica: ReplicaId,
    },
    /// Records a job's progress.
    ReportProgress {
        /// The job.
        job: JobNumber,
        /// The job's expected version.
        expected: Version,
        /// The progress so far, in bytes for a replica change or a transfer, and in replicas for a drain.
        done: u64,
    },
    /// Requests the cancellation of a job.
    CancelJob {
        /// The job.
        job: JobNumber,
        /// The job's expected version.
        expected: Version,
    },
    /// Cancels a split or merge that cannot continue. It records the reason, so that any later meta leader also ends
    /// the job as failed.
    FailTransfer {
        /// The job.
        job: JobNumber,
        /// The job's expected version.
        expected: Version,
        /// The reason; not empty.
        failure: String,
    },
    /// Ends a job. The command is refused unless the shard map shows that the job is completed or rolled back.
    FinishJob {
        /// The job.
        job: JobNumber,
        /// The job's expected version.
        expected: Version,
        /// Done, cancelled or failed.
        state: JobState,
        /// The reason if the job failed; otherwise empty.
        failure: String,
    },
    /// Creates or replaces a role.
    PutRole {
        /// Its name.
        name: String,
        /// The role's expected version; 0 = the role must not exist yet.
        expected: Version,
        /// What it grants, sorted by prefix.
        grants: Vec<Grant>,
    },
    /// Removes a role that no token has.
    DeleteRole {
        /// Its name.
        name: String,
        /// Its version.
        expected: Version,
    },
    /// Creates or replaces a token.
    PutToken {
        /// Its name.
        name: String,
        /// The token's expected version; 0 = the token must not exist yet.
        expected: Version,
        /// Its new terms.
        terms: TokenTerms,
    },
    /// Revokes a token.
    DeleteToken {
        /// Its name.
        name: String,
        /// Its version.
        expected: Version,
    },
    /// Records that a token was used.
    UseToken {
        /// Its name.
        name: String,
        /// Its version.
        expected: Version,
        /// The log time of the use.
        at_ms: u64,
    },
    /// Records that a backup has completed.
    RecordBackup {
        /// The log time at which the backup completed.
        at_ms: u64,
    },
    /// Records that a restore has started or finished. It changes nothing but the events.
    RecordRestore(v1::ClusterRestore),
    /// Begins, advances or ends a restore of all keys.
    Restore(v1::MetaRestore),
    /// Replaces the standby record of the previous revision.
    Standby(v1::MetaStandby),
    /// Sets the number of slices by which idempotency records are anchored.
    SetRecordSlices(u32),
    /// Sets the key for cursors, unless the cluster has one.
    SetCursorKey(CursorKey),
    /// Records the processes in which members run, so that the leader notices the next restart.
    RecordProcesses(Vec<v1::MetaProcess>),
    /// Enables continuous backup, or disables it with a retention of 0.
    SetArchive(v1::MetaSetArchive),
    /// Records the progress of continuous backup.
    ReportArchive(v1::MetaArchiveProgress),
    /// Replaces the progress of continuous backup, even with earlier times.
    ResetArchive(v1::MetaArchiveProgress),
    /// Records a range delete. It changes nothing but the events.
    RangeDeleted(v1::MetaRangeDeletion),
    /// Creates a feed, or changes its retention.
    PutFeed(Feed),
    /// Deletes a feed.
    DeleteFeed {
        /// Its prefix.
        prefix: Bytes,
    },
    /// Changes a storage quota, or records the usage of quotas.
    Quota(QuotaCommand),
    /// Declares a secondary index. It gets the given id, or the next unused one if that is higher.
    CreateIndex(NamedIndex),
    /// Like [`Self::CreateIndex`], within the limits of a tenant.
    CreateTenantIndex(NamedIndex),
    /// Continues to rebuild an index with instant terms.
    RebuildIndex(RebuildStep),
    /// Drops a secondary index.
    DropIndex(IndexId),
    /// Starts a split or a merge.
    StartTransfer(StartTransfer),
    /// Records that the target of a transfer has taken over the range. It overrides a cancellation.
    SwitchRing {
        /// The transfer.
        job: JobNumber,
        /// The job's expected version.
        expected: Version,
        /// The log time of the switch.
        at_ms: u64,
    },
    /// Removes a shard that owns nothing and is in no transfer. Also cancels the shard's running replica change, if
    /// any.
    RemoveShard {
        /// The shard.
        shard: ShardNumber,
        /// The shard's expected version.
        expected: Version,
    },
    /// Starts, advances or ends an attempt to turn on hash tags.
    SetTagPhase {
        /// The next phase.
        phase: TagPhase,
        /// The attempt that is expected to be in progress; 0 = none.
        attempt: u64,
        /// The leader's log time.
        at_ms: u64,
    },
}

/// A node's request to join the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Join {
    /// The name of the cluster to join.
    pub cluster_name: String,
    /// The cluster that the node's data directory belongs to, if any.
    pub cluster_id: Option<ClusterId>,
    /// The node's description.
    pub node: NodeDescription,
}

/// The replica that a change adds or promotes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Enters {
    /// No replica is added or promoted.
    Nobody,
    /// A new replica on this node. It gets its id when the command is applied.
    NewOn(NodeNumber),
    /// An existing learner.
    Existing(ReplicaId),
}

/// The command that starts to change a shard's replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StartChange {
    /// The shard.
    pub shard: ShardNumber,
    /// The shard's expected version.
    pub expected: Version,
    /// The replica to add or promote.
    pub enters: Enters,
    /// Whether the added replica stays a learner.
    pub enters_as_learner: bool,
    /// The replica to demote or remove.
    pub leaves: Option<ReplicaId>,
    /// Whether the leaving replica stays as a learner.
    pub leaves_to_learner: bool,
    /// The reason for the change.
    pub reason: Reason,
}

impl Command {
    /// The feature version that introduced this command. The command is refused until the cluster has reached that
    /// version, so no node receives a command that it cannot decode.
    pub fn feature(&self) -> u32 {
        match self {
            Self::SetLeaderZones(_) => old_logs::LEADER_ZONES,
            Self::SetSetting { setting, value, .. } => setting.feature(*value),
            Self::Join(_)
            | Self::UpdateMember { .. }
            | Self::SetMemberState { .. }
            | Self::ReportDown { .. }
            | Self::RemoveMember { .. }
            | Self::RaiseFeature { .. }
            | Self::StartChange(_)
            | Self::RecordConfiguration { .. }
            | Self::PreferLeader { .. }
            | Self::PinLeader { .. }
            | Self::KeepLeader { .. }
            | Self::ReportProgress { .. }
            | Self::CancelJob { .. }
            | Self::FinishJob { .. } => 1,
            Self::PutToken { terms, .. } if terms.jwt.is_some() => old_logs::JWT_BINDINGS,
            Self::PutRole { grants, .. } if lists(grants, Rights::CREATE) => old_logs::CREATE_PERMISSION,
            Self::PutToken { terms, .. } if lists(&terms.grants, Rights::CREATE) => {
                old_logs::CREATE_PERMISSION
            }
            Self::PutRole { grants, .. } if lists(grants, Rights::BACKUP) => old_logs::BACKUP_PERMISSION,
            Self::PutToken { terms, .. } if lists(&terms.grants, Rights::BACKUP) => {
                old_logs::BACKUP_PERMISSION
            }
            Self::PutRole { grants, .. } if lists(grants, Rights::MONITOR) => old_logs::TOKEN_TERMS,
            Self::PutToken { terms, .. } if terms.rate != 0 => old_logs::TOKEN_RATES,
            Self::PutToken { terms, .. } if terms.previous.len() > 1 => old_logs::SEVERAL_PREVIOUS_SECRETS,
            Self::PutToken { terms, .. } if !terms.are_plain() => old_logs::TOKEN_TERMS,
            Self::PutRole { .. }
            | Self::DeleteRole { .. }
            | Self::PutToken { .. }
            | Self::DeleteToken { .. } => old_logs::ACCESS_CONTROL,
            Self::UseToken { .. } => old_logs::TOKEN_TERMS,
            Self::RecordBackup { .. } => old_logs::BACKUP_TIME,
            Self::RecordRestore(_) | Self::RecordProcesses(_) => old_logs::EVENTS,
            Self::Restore(_) => old_logs::RESTORE_RECORD,
            Self::Standby(_) => old_logs::STANDBY,
            Self::SetCursorKey(_) => krita_proto::feature::Feature::DefaultProtections.version(),
            Self::SetRecordSlices(_) => old_logs::RECORD_BACKUPS,
            Self::ResetArchive(_) => old_logs::RECOVERY_POINT_RESETS,
            Self::RangeDeleted(deletion) if deletion.erase_prefixes => old_logs::ERASURE,
            Self::RangeDeleted(_) => old_logs::RANGE_DELETE_EVENTS,
            Self::SetTagPhase { .. } => old_logs::HASH_TAGS,
            Self::SetArchive(_) | Self::ReportArchive(_) => old_logs::CONTINUOUS_BACKUP,
            Self::FailTransfer { .. } => old_logs::TRANSFER_FAILURES,
            Self::Quota(_) => old_logs::STORAGE_QUOTAS,
            Self::PutFeed(_) | Self::DeleteFeed { .. } => old_logs::WATCH,
            Self::CreateIndex(index) | Self::CreateTenantIndex(index)
                if index.definition.scope == krita_node_machine::indexes::Scope::Tags =>
            {
                old_logs::TAG_INDEXES
            }
            Self::CreateIndex(index) | Self::CreateTenantIndex(index) if index.definition.is_per_tag() => {
                old_logs::UNIQUE_PER_TAG
            }
            Self::CreateIndex(index) if !index.definition.has_text_terms() => old_logs::COMPOUND_INDEXES,
            Self::CreateTenantIndex(_) | Self::RebuildIndex(_) => old_logs::COMPOUND_INDEXES,
            Self::CreateIndex(_) | Self::DropIndex(_) => old_logs::QUERIES,
            Self::StartTransfer(_) | Self::SwitchRing { .. } | Self::RemoveShard { .. } => old_logs::SHARDING,
        }
    }
}

fn lists(grants: &[Grant], rights: Rights) -> bool {
    grants.iter().any(|grant| grant.rights.lists(rights))
}
