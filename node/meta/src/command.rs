//! What the log of shard 0 can carry: every way in which the cluster's state changes.
//!
//! Each command that changes an object names the version that it expects the object to have, so that whoever decided on
//! an older view changes nothing. Commands are plain data, their bytes are in [`super::wire`], what they do in
//! [`super::state`].

use bytes::Bytes;
use krita_node_machine::indexes::IndexId;
use krita_proto::feature::Feature;
use krita_raft::ReplicaId;

use crate::access::{Grant, Rights, TokenTerms};
use crate::feeds::Feed;
use crate::identity::ClusterId;
use crate::indexes::NamedIndex;
use crate::job::{JobState, Reason};
use crate::map::Replica;
use crate::member::{MemberState, NodeDescription};
use crate::settings::Setting;
use crate::transfer::StartTransfer;
use crate::types::{JobNumber, NodeNumber, ShardNumber, Version};

/// One command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// A node asks to become a member. Needs no version: joining twice is joining once.
    Join(Join),
    /// A member has another address, zone, weight, number of cores or version of software.
    UpdateMember {
        /// Who.
        number: NodeNumber,
        /// Its version.
        expected: Version,
        /// What it says of itself now; the same name and data directory.
        node: NodeDescription,
    },
    /// Activates, drains, decommissions, calls back or retires a member.
    SetMemberState {
        /// Who.
        number: NodeNumber,
        /// Its version.
        expected: Version,
        /// The state to be.
        to: MemberState,
    },
    /// Gossip has declared a member dead, or alive again.
    ReportDown {
        /// Who.
        number: NodeNumber,
        /// Its version.
        expected: Version,
        /// The leader's log time, in milliseconds since 1970; 0 = it is up.
        down_since_ms: u64,
    },
    /// Makes a tombstone of a leaving member that holds nothing any more.
    RemoveMember {
        /// Who.
        number: NodeNumber,
        /// Its version.
        expected: Version,
    },
    /// Sets a setting.
    SetSetting {
        /// Which.
        setting: Setting,
        /// The value to be.
        value: u64,
        /// The setting's version.
        expected: Version,
    },
    /// Has the cluster take part in a newer feature version.
    RaiseFeature {
        /// Which.
        to: u32,
        /// The feature version's version.
        expected: Version,
    },
    /// Begins to change a shard's replicas.
    StartChange(StartChange),
    /// A shard's leader has told the shard's configuration. The index is its version.
    RecordConfiguration {
        /// Which shard.
        shard: ShardNumber,
        /// Where the configuration stands in the shard's own log.
        configuration_index: u64,
        /// All replicas, sorted by id.
        replicas: Vec<Replica>,
    },
    /// Says which replica should lead.
    PreferLeader {
        /// Which shard.
        shard: ShardNumber,
        /// Its version.
        expected: Version,
        /// A replica that votes.
        replica: ReplicaId,
    },
    /// Tells how far a job is.
    ReportProgress {
        /// Which job.
        job: JobNumber,
        /// Its version.
        expected: Version,
        /// Bytes or replicas.
        done: u64,
    },
    /// Asks a job to stop.
    CancelJob {
        /// Which job.
        job: JobNumber,
        /// Its version.
        expected: Version,
    },
    /// Cancels a split or merge that cannot continue, and records why, so that any leader ends it as failed.
    FailTransfer {
        /// Which job.
        job: JobNumber,
        /// Its version.
        expected: Version,
        /// The reason; not empty.
        failure: String,
    },
    /// Ends a job. That it really has ended is checked against the map.
    FinishJob {
        /// Which job.
        job: JobNumber,
        /// Its version.
        expected: Version,
        /// Done, cancelled or failed.
        state: JobState,
        /// Failed: why.
        failure: String,
    },
    /// Makes or replaces a role.
    PutRole {
        /// Its name.
        name: String,
        /// Its version; 0 = it must be new.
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
    /// Makes or replaces a token.
    PutToken {
        /// Its name.
        name: String,
        /// Its version; 0 = it must be new.
        expected: Version,
        /// What it is to be.
        terms: TokenTerms,
    },
    /// Revokes a token.
    DeleteToken {
        /// Its name.
        name: String,
        /// Its version.
        expected: Version,
    },
    /// A token was used.
    UseToken {
        /// Its name.
        name: String,
        /// Its version.
        expected: Version,
        /// When, in log time.
        at_ms: u64,
    },
    /// A backup has completed.
    RecordBackup {
        /// When, in log time.
        at_ms: u64,
    },
    /// Creates a feed, or changes its retention.
    PutFeed(Feed),
    /// Deletes a feed.
    DeleteFeed {
        /// Its prefix.
        prefix: Bytes,
    },
    /// Declares a secondary index. It gets the given id, or the next unused one if that is higher.
    CreateIndex(NamedIndex),
    /// Drops a secondary index.
    DropIndex(IndexId),
    /// Starts a split or a merge.
    StartTransfer(StartTransfer),
    /// Records that the target of a transfer has taken over the range. It overrides a cancellation.
    SwitchRing {
        /// The transfer.
        job: JobNumber,
        /// Its version.
        expected: Version,
        /// When, in log time.
        at_ms: u64,
    },
    /// Removes a shard that owns nothing and is in no transfer, and cancels the change of its replicas, if any.
    RemoveShard {
        /// Which shard.
        shard: ShardNumber,
        /// Its version.
        expected: Version,
    },
}

/// What a node that wants to join says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Join {
    /// The cluster that it means.
    pub cluster_name: String,
    /// The cluster that its data directory belongs to, if any.
    pub cluster_id: Option<ClusterId>,
    /// Who it is.
    pub node: NodeDescription,
}

/// The replica that a change adds or promotes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Enters {
    /// None.
    Nobody,
    /// A new one, on this node. Applying the command gives it its id.
    NewOn(NodeNumber),
    /// A learner that is there.
    Existing(ReplicaId),
}

/// Begins to change a shard's replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StartChange {
    /// Which shard.
    pub shard: ShardNumber,
    /// Its version.
    pub expected: Version,
    /// What is added or promoted.
    pub enters: Enters,
    /// It remains a learner.
    pub enters_as_learner: bool,
    /// What is demoted or removed.
    pub leaves: Option<ReplicaId>,
    /// It remains, as a learner.
    pub leaves_to_learner: bool,
    /// Why.
    pub reason: Reason,
}

impl Command {
    /// The feature version that the kind came with: it is refused until the cluster takes part in it, so no node
    /// ever meets a kind that it does not know.
    pub fn feature(&self) -> u32 {
        match self {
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
            | Self::ReportProgress { .. }
            | Self::CancelJob { .. }
            | Self::FinishJob { .. } => 1,
            Self::PutRole { grants, .. } if has_new_rights(grants) => Feature::TokenTerms.version(),
            Self::PutToken { terms, .. } if terms.previous.len() > 1 => {
                Feature::SeveralPreviousSecrets.version()
            }
            Self::PutToken { terms, .. } if !terms.are_plain() => Feature::TokenTerms.version(),
            Self::PutRole { .. }
            | Self::DeleteRole { .. }
            | Self::PutToken { .. }
            | Self::DeleteToken { .. } => Feature::AccessControl.version(),
            Self::UseToken { .. } => Feature::TokenTerms.version(),
            Self::RecordBackup { .. } => Feature::BackupTime.version(),
            Self::FailTransfer { .. } => Feature::TransferFailures.version(),
            Self::PutFeed(_) | Self::DeleteFeed { .. } => Feature::Watch.version(),
            Self::CreateIndex(_) | Self::DropIndex(_) => Feature::Queries.version(),
            Self::StartTransfer(_) | Self::SwitchRing { .. } | Self::RemoveShard { .. } => {
                Feature::Sharding.version()
            }
        }
    }
}

/// Whether they hold what feature version 2 did not have.
fn has_new_rights(grants: &[Grant]) -> bool {
    grants.iter().any(|grant| grant.rights.bits() & Rights::MONITOR.bits() != 0)
}
