//! Encodes and decodes commands.
//!
//! Protobuf skips unknown fields, so replicas of two versions could apply the same command differently. A command is
//! therefore valid only if this version would encode it to exactly the same bytes. An unknown kind, field or enum
//! number, or a non-canonical encoding, stops the replica.

use bytes::Bytes;
use krita_node_machine::indexes::IndexId;
use krita_node_security::cursor_key::CursorKey;
use krita_proto::v1;
use krita_proto::v1::meta_command::Command as Wire;
use krita_proto::v1::meta_start_change::Enters as WireEnters;
use krita_raft::ReplicaId;
use prost::Message;

use crate::access::{Grant, PreviousSecret, Rights, TokenTerms};
use crate::command::{Command, Enters, Join, StartChange};
use crate::hash_tags::TagPhase;
use crate::identity::{ClusterId, NodeUuid};
use crate::indexes::{NamedIndex, RebuildStep};
use crate::job::{JobState, Reason};
use crate::map::{META_REPLICAS_MAX, Replica, Role};
use crate::member::{MemberState, NodeDescription};
use crate::quotas::QuotaCommand;
use crate::settings::Setting;
use crate::transfer::StartTransfer;
use crate::types::{FEATURE_MAX, JobNumber, NodeNumber, ShardNumber, Version};

/// The maximum size of an encoded command. The largest is a meta group configuration with the maximum of replicas.
pub const COMMAND_BYTES_MAX: usize = 64 * 1024;

// A replica takes 9 bytes for its id, 2 for its role, and 2 for the field that encloses both.
const _: () = assert!(META_REPLICAS_MAX * 13 + 1024 < COMMAND_BYTES_MAX);

/// Why a command cannot be decoded. In a committed entry, any of these stops the replica.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// The command's feature version is too high: a newer version of Krita wrote it.
    #[error(
        "the command requires feature version {0}, but this version of Krita supports up to {FEATURE_MAX}"
    )]
    Newer(u32),
    /// The command exceeds [`COMMAND_BYTES_MAX`].
    #[error("the command is {0} bytes; a command must be at most {COMMAND_BYTES_MAX} bytes")]
    Length(usize),
    /// The bytes are not valid protobuf, or have fields, kinds or numbers that this version does not know.
    #[error("the command is corrupt or from an incompatible version: {0}")]
    Unknown(&'static str),
}

use CommandError::Unknown;

impl Command {
    /// The command's bytes.
    pub fn encode(&self) -> Bytes {
        v1::MetaCommand { feature: self.feature(), command: Some(to_wire(self)) }.encode_to_vec().into()
    }

    /// Reads a command.
    ///
    /// # Errors
    /// The bytes are not what [`Command::encode`] of this version would write.
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandError> {
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(CommandError::Length(bytes.len()));
        }
        let message =
            v1::MetaCommand::decode(bytes).map_err(|_| Unknown("cannot decode it as a MetaCommand"))?;
        if message.feature > FEATURE_MAX {
            return Err(CommandError::Newer(message.feature));
        }
        let command = from_wire(message.command.ok_or(Unknown("unknown command kind"))?)?;
        if command.encode() != bytes {
            return Err(Unknown("it has fields that are unknown to this version"));
        }
        Ok(command)
    }
}

fn to_wire(command: &Command) -> Wire {
    match command.clone() {
        Command::Restore(restore) => Wire::Restore(restore),
        Command::Standby(record) => Wire::Standby(record),
        Command::SetLeaderZones(zones) => Wire::LeaderZones(v1::LeaderZones { zones }),
        Command::SetCursorKey(key) => Wire::CursorKey(Bytes::copy_from_slice(&key.0)),
        Command::SetRecordSlices(count) => Wire::RecordSlices(count),
        Command::RangeDeleted(deletion) => Wire::RangeDeleted(deletion),
        Command::ResetArchive(progress) => Wire::ResetArchive(progress),
        Command::Join(join) => Wire::Join(v1::MetaJoin {
            cluster_name: join.cluster_name,
            cluster_id: join.cluster_id.map(ClusterId::to_bytes).unwrap_or_default(),
            node: Some(node_to_wire(&join.node)),
        }),
        Command::UpdateMember { number, expected, node } => Wire::UpdateMember(v1::MetaUpdateMember {
            node_number: number.0,
            expected: expected.0,
            node: Some(node_to_wire(&node)),
        }),
        Command::SetMemberState { number, expected, to } => Wire::SetMemberState(v1::MetaSetMemberState {
            node_number: number.0,
            expected: expected.0,
            state: to.number(),
        }),
        Command::ReportDown { number, expected, down_since_ms } => Wire::ReportDown(v1::MetaReportDown {
            node_number: number.0,
            expected: expected.0,
            down_since_ms,
        }),
        Command::RemoveMember { number, expected } => {
            Wire::RemoveMember(v1::MetaRemoveMember { node_number: number.0, expected: expected.0 })
        }
        Command::SetSetting { setting, value, expected } => {
            Wire::SetSetting(v1::MetaSetSetting { setting: setting.number(), value, expected: expected.0 })
        }
        Command::KeepLeader { balance: value, expected, .. } => {
            to_wire(&Command::SetSetting { setting: Setting::Balance, value, expected })
        }
        Command::RaiseFeature { to, expected } => {
            Wire::RaiseFeature(v1::MetaRaiseFeature { to, expected: expected.0 })
        }
        Command::StartChange(start) => Wire::StartChange(start_to_wire(start)),
        Command::RecordConfiguration { shard, configuration_index, replicas } => {
            Wire::RecordConfiguration(v1::MetaRecordConfiguration {
                shard: shard.0,
                configuration_index,
                replicas: replicas.iter().map(replica_to_wire).collect(),
            })
        }
        Command::PreferLeader { shard, expected, replica }
        | Command::PinLeader { shard, expected, replica } => Wire::PreferLeader(v1::MetaPreferLeader {
            shard: shard.0,
            expected: expected.0,
            replica_id: replica.0,
        }),
        Command::ReportProgress { job, expected, done } => {
            Wire::ReportProgress(v1::MetaReportProgress { job: job.0, expected: expected.0, done })
        }
        Command::CancelJob { job, expected } => {
            Wire::CancelJob(v1::MetaCancelJob { job: job.0, expected: expected.0, failure: String::new() })
        }
        Command::FailTransfer { job, expected, failure } => {
            Wire::CancelJob(v1::MetaCancelJob { job: job.0, expected: expected.0, failure: failure.clone() })
        }
        Command::FinishJob { job, expected, state, failure } => Wire::FinishJob(v1::MetaFinishJob {
            job: job.0,
            expected: expected.0,
            state: state.number(),
            failure,
        }),
        Command::PutRole { name, expected, grants } => Wire::PutRole(v1::MetaPutRole {
            name,
            expected: expected.0,
            grants: grants.iter().map(grant_to_wire).collect(),
        }),
        Command::DeleteRole { name, expected } => {
            Wire::DeleteRole(v1::MetaDeleteRole { name, expected: expected.0 })
        }
        Command::PutToken { name, expected, terms } => {
            let token = terms_to_wire(&terms);
            Wire::PutToken(v1::MetaPutToken {
                name,
                expected: expected.0,
                digest: token.digest,
                roles: token.roles,
                grants: token.grants,
                expires_ms: token.expires_ms,
                created_ms: token.created_ms,
                previous_digest: token.previous_digest,
                previous_until_ms: token.previous_until_ms,
                earlier: token.earlier,
                rate: token.rate,
                jwt: token.jwt,
            })
        }
        Command::DeleteToken { name, expected } => {
            Wire::DeleteToken(v1::MetaDeleteToken { name, expected: expected.0 })
        }
        Command::PutFeed(feed) => Wire::PutFeed(feed),
        Command::DeleteFeed { prefix } => Wire::DeleteFeed(prefix),
        Command::Quota(QuotaCommand::Set { prefix, limit_bytes }) => {
            Wire::SetQuota(v1::MetaSetQuota { prefix, limit_bytes })
        }
        Command::Quota(QuotaCommand::Delete { prefix }) => Wire::DeleteQuota(prefix),
        Command::Quota(QuotaCommand::RecordUsage(quotas)) => {
            Wire::RecordUsage(v1::MetaRecordUsage { quotas })
        }
        Command::CreateIndex(index) => Wire::CreateIndex(index.to_wire()),
        Command::CreateTenantIndex(index) => Wire::CreateTenantIndex(index.to_wire()),
        Command::RebuildIndex(step) => Wire::RebuildIndex(step.to_wire()),
        Command::DropIndex(id) => Wire::DropIndex(id.0),
        Command::StartTransfer(start) => Wire::StartTransfer(start.to_wire()),
        Command::SwitchRing { job, expected, at_ms } => {
            Wire::SwitchRing(v1::MetaSwitchRing { job: job.0, expected: expected.0, at_ms })
        }
        Command::RemoveShard { shard, expected } => {
            Wire::RemoveShard(v1::MetaRemoveShard { shard: shard.0, expected: expected.0 })
        }
        Command::SetTagPhase { phase, attempt, at_ms } => {
            Wire::SetTagPhase(v1::MetaSetTagPhase { phase: phase as u32, attempt, at_ms })
        }
        Command::SetArchive(set) => Wire::SetArchive(set),
        Command::ReportArchive(progress) => Wire::ReportArchive(progress),
        Command::RecordRestore(restore) => Wire::RecordRestore(restore),
        Command::RecordProcesses(processes) => Wire::RecordProcesses(v1::MetaProcesses { processes }),
        Command::RecordBackup { at_ms } => Wire::RecordBackup(v1::MetaRecordBackup { at_ms }),
        Command::UseToken { name, expected, at_ms } => {
            Wire::UseToken(v1::MetaUseToken { name, expected: expected.0, at_ms })
        }
    }
}

fn from_wire(wire: Wire) -> Result<Command, CommandError> {
    let (number, version, job) = (NodeNumber, Version, JobNumber);
    Ok(match wire {
        Wire::Restore(restore) => Command::Restore(restore),
        Wire::Standby(record) => Command::Standby(record),
        Wire::LeaderZones(m) => Command::SetLeaderZones(m.zones),
        Wire::CursorKey(key) => Command::SetCursorKey(CursorKey(
            key[..].try_into().map_err(|_| Unknown("a key for cursors must have 64 bytes"))?,
        )),
        Wire::RecordSlices(count) => Command::SetRecordSlices(count),
        Wire::RangeDeleted(deletion) => Command::RangeDeleted(deletion),
        Wire::ResetArchive(progress) => Command::ResetArchive(progress),
        Wire::Join(m) => Command::Join(join_from_wire(m)?),
        Wire::UpdateMember(m) => Command::UpdateMember {
            number: number(m.node_number),
            expected: version(m.expected),
            node: node_from_wire(m.node)?,
        },
        Wire::SetMemberState(m) => Command::SetMemberState {
            number: number(m.node_number),
            expected: version(m.expected),
            to: MemberState::from_number(m.state).ok_or(Unknown("unknown member state"))?,
        },
        Wire::ReportDown(m) => Command::ReportDown {
            number: number(m.node_number),
            expected: version(m.expected),
            down_since_ms: m.down_since_ms,
        },
        Wire::RemoveMember(m) => {
            Command::RemoveMember { number: number(m.node_number), expected: version(m.expected) }
        }
        Wire::SetSetting(m) => Command::SetSetting {
            setting: Setting::from_number(m.setting).ok_or(Unknown("unknown setting"))?,
            value: m.value,
            expected: version(m.expected),
        },
        Wire::RaiseFeature(m) => Command::RaiseFeature { to: m.to, expected: version(m.expected) },
        Wire::StartChange(m) => Command::StartChange(start_from_wire(m)?),
        Wire::RecordConfiguration(m) => Command::RecordConfiguration {
            shard: ShardNumber(m.shard),
            configuration_index: m.configuration_index,
            replicas: m.replicas.iter().map(replica_from_wire).collect::<Result<_, _>>()?,
        },
        Wire::PreferLeader(m) => Command::PreferLeader {
            shard: ShardNumber(m.shard),
            expected: version(m.expected),
            replica: ReplicaId(m.replica_id),
        },
        Wire::ReportProgress(m) => {
            Command::ReportProgress { job: job(m.job), expected: version(m.expected), done: m.done }
        }
        Wire::CancelJob(m) if m.failure.is_empty() => {
            Command::CancelJob { job: job(m.job), expected: version(m.expected) }
        }
        Wire::CancelJob(m) => {
            Command::FailTransfer { job: job(m.job), expected: version(m.expected), failure: m.failure }
        }
        Wire::FinishJob(m) => Command::FinishJob {
            job: job(m.job),
            expected: version(m.expected),
            state: JobState::from_number(m.state).ok_or(Unknown("unknown job state"))?,
            failure: m.failure,
        },
        Wire::PutRole(m) => Command::PutRole {
            name: m.name,
            expected: version(m.expected),
            grants: m.grants.into_iter().map(grant_from_wire).collect::<Result<_, _>>()?,
        },
        Wire::DeleteRole(m) => Command::DeleteRole { name: m.name, expected: version(m.expected) },
        Wire::PutToken(m) => Command::PutToken {
            name: m.name,
            expected: version(m.expected),
            terms: terms_from_wire(v1::MetaToken {
                digest: m.digest,
                roles: m.roles,
                grants: m.grants,
                expires_ms: m.expires_ms,
                created_ms: m.created_ms,
                previous_digest: m.previous_digest,
                previous_until_ms: m.previous_until_ms,
                earlier: m.earlier,
                rate: m.rate,
                jwt: m.jwt,
                ..Default::default()
            })?,
        },
        Wire::DeleteToken(m) => Command::DeleteToken { name: m.name, expected: version(m.expected) },
        Wire::PutFeed(feed) => Command::PutFeed(feed),
        Wire::DeleteFeed(prefix) => Command::DeleteFeed { prefix },
        Wire::SetQuota(v1::MetaSetQuota { prefix, limit_bytes }) => {
            Command::Quota(QuotaCommand::Set { prefix, limit_bytes })
        }
        Wire::DeleteQuota(prefix) => Command::Quota(QuotaCommand::Delete { prefix }),
        Wire::RecordUsage(m) => Command::Quota(QuotaCommand::RecordUsage(m.quotas)),
        Wire::CreateIndex(index) => {
            Command::CreateIndex(NamedIndex::from_wire(index).map_err(|_| Unknown("invalid index field"))?)
        }
        Wire::CreateTenantIndex(index) => Command::CreateTenantIndex(
            NamedIndex::from_wire(index).map_err(|_| Unknown("invalid index field"))?,
        ),
        Wire::RebuildIndex(step) => Command::RebuildIndex(
            RebuildStep::from_wire(step).ok_or(Unknown("unknown step of an index rebuild"))?,
        ),
        Wire::DropIndex(id) => Command::DropIndex(IndexId(id)),
        Wire::StartTransfer(m) => {
            Command::StartTransfer(StartTransfer::from_wire(&m).ok_or(Unknown("invalid transfer"))?)
        }
        Wire::SwitchRing(m) => {
            Command::SwitchRing { job: job(m.job), expected: version(m.expected), at_ms: m.at_ms }
        }
        Wire::RemoveShard(m) => {
            Command::RemoveShard { shard: ShardNumber(m.shard), expected: version(m.expected) }
        }
        Wire::SetTagPhase(m) => {
            let phase = TagPhase::from_number(m.phase).ok_or(Unknown("invalid phase of hash tags"))?;
            Command::SetTagPhase { phase, attempt: m.attempt, at_ms: m.at_ms }
        }
        Wire::SetArchive(set) => Command::SetArchive(set),
        Wire::ReportArchive(progress) => Command::ReportArchive(progress),
        Wire::RecordRestore(restore) => Command::RecordRestore(restore),
        Wire::RecordProcesses(m) => Command::RecordProcesses(m.processes),
        Wire::RecordBackup(m) => Command::RecordBackup { at_ms: m.at_ms },
        Wire::UseToken(m) => {
            Command::UseToken { name: m.name, expected: version(m.expected), at_ms: m.at_ms }
        }
    })
}

fn start_to_wire(start: StartChange) -> v1::MetaStartChange {
    v1::MetaStartChange {
        shard: start.shard.0,
        expected: start.expected.0,
        enters: match start.enters {
            Enters::Nobody => None,
            Enters::NewOn(node) => Some(WireEnters::NewOnNode(node.0)),
            Enters::Existing(replica) => Some(WireEnters::Existing(replica.0)),
        },
        enters_as_learner: start.enters_as_learner,
        leaves: replica_or_none_to_wire(start.leaves),
        leaves_to_learner: start.leaves_to_learner,
        reason: start.reason.number(),
    }
}

fn start_from_wire(m: v1::MetaStartChange) -> Result<StartChange, CommandError> {
    Ok(StartChange {
        shard: ShardNumber(m.shard),
        expected: Version(m.expected),
        enters: match m.enters {
            None => Enters::Nobody,
            Some(WireEnters::NewOnNode(node)) => Enters::NewOn(NodeNumber(node)),
            Some(WireEnters::Existing(replica)) => Enters::Existing(ReplicaId(replica)),
        },
        enters_as_learner: m.enters_as_learner,
        leaves: replica_or_none_from_wire(m.leaves),
        leaves_to_learner: m.leaves_to_learner,
        reason: Reason::from_number(m.reason).ok_or(Unknown("unknown job reason"))?,
    })
}

/// Encodes a node's description.
pub fn node_to_wire(node: &NodeDescription) -> v1::MetaNode {
    v1::MetaNode {
        node_id: node.node_id.clone(),
        node_uuid: node.node_uuid.to_bytes(),
        address: node.address.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
        cores: node.cores,
        feature_min: node.feature_min,
        feature_max: node.feature_max,
    }
}

/// Decodes a join request.
pub fn join_from_wire(join: v1::MetaJoin) -> Result<Join, CommandError> {
    let cluster_id = match &join.cluster_id[..] {
        [] => None,
        bytes => Some(ClusterId::from_bytes(bytes).ok_or(Unknown("the cluster id is not 16 bytes"))?),
    };
    Ok(Join { cluster_name: join.cluster_name, cluster_id, node: node_from_wire(join.node)? })
}

pub(crate) fn node_from_wire(node: Option<v1::MetaNode>) -> Result<NodeDescription, CommandError> {
    let node = node.ok_or(Unknown("the node description is missing"))?;
    Ok(NodeDescription {
        node_id: node.node_id,
        node_uuid: NodeUuid::from_bytes(&node.node_uuid).ok_or(Unknown("a node UUID is not 16 bytes"))?,
        address: node.address,
        zone: node.zone,
        weight: node.weight,
        cores: node.cores,
        feature_min: node.feature_min,
        feature_max: node.feature_max,
    })
}

fn replica_to_wire(replica: &Replica) -> v1::MetaReplica {
    v1::MetaReplica { replica_id: replica.id.0, role: u32::from(replica.role.number()) }
}

fn replica_from_wire(replica: &v1::MetaReplica) -> Result<Replica, CommandError> {
    let role = u8::try_from(replica.role).ok().and_then(Role::from_number);
    Ok(Replica { id: ReplicaId(replica.replica_id), role: role.ok_or(Unknown("unknown replica role"))? })
}

pub(crate) fn replica_or_none_to_wire(replica: Option<ReplicaId>) -> u64 {
    replica.map_or(0, |replica| replica.0)
}

pub(crate) fn replica_or_none_from_wire(replica: u64) -> Option<ReplicaId> {
    (replica != 0).then_some(ReplicaId(replica))
}

pub(crate) fn grant_to_wire(grant: &Grant) -> v1::MetaGrant {
    v1::MetaGrant { key_prefix: grant.key_prefix.clone(), rights: grant.rights.bits() }
}

pub(crate) fn grant_from_wire(grant: v1::MetaGrant) -> Result<Grant, CommandError> {
    let rights = Rights::from_bits(grant.rights).ok_or(Unknown("rights"))?;
    // Copy the prefix, so that the state pins no frame in memory.
    Ok(Grant { key_prefix: Bytes::copy_from_slice(&grant.key_prefix), rights })
}

/// Encodes a token's terms. The other fields of the message keep their defaults.
pub(crate) fn terms_to_wire(terms: &TokenTerms) -> v1::MetaToken {
    let mut previous = terms.previous.iter().map(|previous| v1::MetaPreviousSecret {
        digest: Bytes::copy_from_slice(&previous.digest),
        until_ms: previous.until_ms,
    });
    let newest = previous.next().unwrap_or_default();
    v1::MetaToken {
        digest: Bytes::copy_from_slice(&terms.digest),
        roles: terms.roles.clone(),
        grants: terms.grants.iter().map(grant_to_wire).collect(),
        expires_ms: terms.expires_ms,
        created_ms: terms.created_ms,
        previous_digest: newest.digest,
        previous_until_ms: newest.until_ms,
        earlier: previous.collect(),
        rate: terms.rate,
        jwt: terms.jwt.as_deref().cloned(),
        ..Default::default()
    }
}

pub(crate) fn terms_from_wire(token: v1::MetaToken) -> Result<TokenTerms, CommandError> {
    let newest = v1::MetaPreviousSecret { digest: token.previous_digest, until_ms: token.previous_until_ms };
    let previous = std::iter::once(newest).filter(|newest| !newest.digest.is_empty()).chain(token.earlier);
    let secret = |wire: v1::MetaPreviousSecret| {
        Ok(PreviousSecret { digest: digest_from_wire(&wire.digest)?, until_ms: wire.until_ms })
    };
    Ok(TokenTerms {
        digest: digest_from_wire(&token.digest)?,
        roles: token.roles,
        grants: token.grants.into_iter().map(grant_from_wire).collect::<Result<_, _>>()?,
        created_ms: token.created_ms,
        expires_ms: token.expires_ms,
        rate: token.rate,
        jwt: token.jwt.map(Box::new),
        previous: previous.map(secret).collect::<Result<_, _>>()?,
    })
}

pub(crate) fn digest_from_wire(digest: &[u8]) -> Result<[u8; 32], CommandError> {
    digest.try_into().map_err(|_| Unknown("a token digest is not 32 bytes"))
}
