//! Encodes the whole state, for checkpoints and snapshots.
//!
//! The encoding is canonical, and decoding accepts only bytes that this version would have written. So a snapshot from
//! a newer version stops the replica, instead of silently losing unknown fields.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_node_security::cursor_key::CursorKey;
use krita_proto::ordering::CollectTree as _;
use krita_proto::placement::KeyPlacement;
use krita_proto::v1;
use krita_proto::v1::meta_job::Kind as WireKind;
use krita_raft::ReplicaId;
use prost::Message;

use crate::access::{AccessRole, Token};
use crate::archive::Archive;
use crate::change_ids::ChangeIds;
use crate::events::EventLog;
use crate::feeds::Feeds;
use crate::hash_tags::TagSwitch;
use crate::identity::{ClusterId, NodeUuid};
use crate::indexes::{IndexCatalog, NamedIndex};
use crate::job::{Change, Job, JobKind, JobState, Reason};
use crate::map::{Replica, Role, Shard, ShardMap};
use crate::member::{Member, MemberState, Tombstone};
use crate::quotas::Quotas;
use crate::restore::RestoreRecord;
use crate::settings::{Setting, Settings};
use crate::standby::StandbyRecord;
use crate::state::MetaState;
use crate::transfer::{PastTransfer, Transfer};
use crate::types::{FEATURE_MAX, JobNumber, META_SHARD, NodeNumber, ShardNumber, Version};
use crate::wire::{
    CommandError, grant_from_wire, grant_to_wire, node_from_wire, node_to_wire, replica_or_none_from_wire,
    replica_or_none_to_wire, terms_from_wire, terms_to_wire,
};

/// The maximum size of an encoded state. A map of 131,072 shards with 14 replicas each takes 24 MB, and the maximum
/// numbers of tombstones, roles, tokens, jobs, indexes and events take 42 MB.
pub const META_BYTES_MAX: usize = 64 * 1024 * 1024;

const FORMAT: u32 = 1;

const INVALID_TRANSFER: SnapshotError = SnapshotError("a transfer is invalid");

/// Why a snapshot cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cluster metadata snapshot: {0}")]
pub struct SnapshotError(pub &'static str);

impl From<CommandError> for SnapshotError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Unknown(what) => Self(what),
            CommandError::Newer(_) | CommandError::Length(_) => {
                Self("it was written by an incompatible version")
            }
        }
    }
}

impl MetaState {
    /// The state's bytes, at most [`META_BYTES_MAX`].
    pub fn encode(&self) -> Bytes {
        let message = v1::MetaSnapshot {
            events: self.events.to_wire(),
            changes: self.change_ids.to_wire(),
            cursor_key: self.cursor_key.map(|key| Bytes::copy_from_slice(&key.0)).unwrap_or_default(),
            ..to_wire(self)
        };
        let bytes = self.with_backup_records(message).encode_to_vec();
        assert!(bytes.len() <= META_BYTES_MAX, "every list is bounded");
        bytes.into()
    }

    /// The state as a message, without the events, the ids of changes, the key for cursors, and the records of restores
    /// and of the standby.
    pub fn to_message(&self) -> v1::MetaSnapshot {
        to_wire(self)
    }

    /// A message with only the members, the jobs and the state of backups. It is small for any number of shards.
    pub fn to_summary(&self) -> v1::MetaSnapshot {
        v1::MetaSnapshot {
            members: self.members.values().map(member_to_wire).collect(),
            jobs: self.jobs.values().map(job_to_wire).collect(),
            last_backup_ms: self.last_backup_ms,
            archive: self.archive.state(),
            ..Default::default()
        }
    }

    /// Reads what [`MetaState::encode`] wrote.
    ///
    /// # Errors
    /// This version would not have written the bytes, or the state breaks an invariant.
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        if bytes.len() > META_BYTES_MAX {
            return Err(SnapshotError("it is too large"));
        }
        let message = v1::MetaSnapshot::decode(bytes)
            .map_err(|_| SnapshotError("cannot decode it as a MetaSnapshot"))?;
        if message.format != FORMAT || message.feature > FEATURE_MAX {
            return Err(SnapshotError("its format or feature version is unknown to this version"));
        }
        let state = from_wire(message)?;
        if let Some(fault) = state.fault() {
            return Err(SnapshotError(fault));
        }
        if state.encode() != bytes {
            return Err(SnapshotError("it has fields that are unknown to this version"));
        }
        Ok(state)
    }
}

fn to_wire(state: &MetaState) -> v1::MetaSnapshot {
    let (numbers, slice_count) = (state.map.next_number().0, state.map.ring().slice_count());
    let entry =
        |number| state.map.shard(number).map(|shard| shard_to_wire(number, shard)).unwrap_or_default();
    v1::MetaSnapshot {
        format: FORMAT,
        cluster_name: state.cluster_name.clone(),
        cluster_id: state.cluster_id.to_bytes(),
        applied_index: state.applied_index,
        feature: state.feature,
        feature_version: state.feature_version.0,
        nodes_numbered: state.nodes_numbered,
        jobs_numbered: state.jobs_numbered,
        last_backup_ms: state.last_backup_ms,
        archive: state.archive.state(),
        feeds: state.feeds().to_vec(),
        quotas: state.quotas.all().to_vec(),
        indexes: state.indexes.all().iter().map(NamedIndex::to_wire).collect(),
        hidden_indexes: state.indexes.hidden().iter().map(NamedIndex::to_wire).collect(),
        last_index_id: state.indexes.last_id().0,
        hash_tags_attempt: state.tag_switch.attempt,
        hash_tags_fencing: state.tag_switch.is_fencing,
        hash_tags_since_ms: state.tag_switch.since_ms,
        epoch: state.map.epoch,
        members: state.members.values().map(member_to_wire).collect(),
        tombstones: state.tombstones.values().map(tombstone_to_wire).collect(),
        shards: (0..numbers).map(ShardNumber).map(entry).collect(),
        // The slice count is encoded as 0 if it equals the number of data shard numbers assigned, as in every snapshot
        // from before feature version 15.
        slice_count: if slice_count == numbers - 1 { 0 } else { slice_count },
        recent_transfers: state.recent_transfers.iter().copied().map(PastTransfer::to_wire).collect(),
        leader_zones: state.settings.leader_zones.clone(),
        settings: state
            .settings
            .set
            .iter()
            .map(|(setting, (value, version))| v1::MetaSettingValue {
                setting: setting.number(),
                value: *value,
                version: version.0,
            })
            .collect(),
        jobs: state.jobs.values().map(job_to_wire).collect(),
        events: None,
        roles: state
            .roles
            .iter()
            .map(|(name, role)| v1::MetaRole {
                name: name.clone(),
                version: role.version.0,
                grants: role.grants.iter().map(grant_to_wire).collect(),
            })
            .collect(),
        tokens: state
            .tokens
            .iter()
            .map(|(name, token)| v1::MetaToken {
                name: name.clone(),
                version: token.version.0,
                last_used_ms: token.last_used_ms,
                ..terms_to_wire(&token.terms)
            })
            .collect(),
        restore: None,
        standby: None,
        record_slices: 0,
        cursor_key: Bytes::new(),
        changes: Vec::new(),
    }
}

fn from_wire(m: v1::MetaSnapshot) -> Result<MetaState, SnapshotError> {
    let slice_count = match m.slice_count {
        0 => m.shards.len().saturating_sub(1) as u32,
        count => count,
    };
    let recent_transfers: Option<_> = m.recent_transfers.iter().map(PastTransfer::from_wire).collect();
    let shards = m.shards.into_iter().zip(0..);
    let shards = shards.map(|(shard, number)| shard_from_wire(ShardNumber(number), shard));
    let mut map =
        ShardMap::new(m.epoch, slice_count, shards.collect::<Result<_, _>>()?).map_err(SnapshotError)?;
    let members = m.members.into_iter().map(member_from_wire).collect::<Result<BTreeMap<_, _>, _>>()?;
    let tombstones =
        m.tombstones.into_iter().map(tombstone_from_wire).collect::<Result<BTreeMap<_, _>, _>>()?;
    let removed_uuids: BTreeMap<NodeUuid, NodeNumber> =
        tombstones.values().map(|tombstone| (tombstone.node_uuid, tombstone.number)).collect_tree();
    if removed_uuids.len() != tombstones.len() {
        return Err(SnapshotError("a data directory was removed twice"));
    }
    let mut settings = Settings { leader_zones: m.leader_zones, ..Settings::default() };
    for set in m.settings {
        let setting = Setting::from_number(set.setting).filter(|setting| setting.allows(set.value));
        let setting = setting.ok_or(SnapshotError("a setting or its value is unknown"))?;
        settings.set.insert(setting, (set.value, Version(set.version)));
    }
    map.set_placement(KeyPlacement::from_wire(settings.get(Setting::HashTags) == 1));
    let mut roles = BTreeMap::new();
    for role in m.roles {
        let grants = role.grants.into_iter().map(grant_from_wire).collect::<Result<_, _>>()?;
        roles.insert(role.name, AccessRole { version: Version(role.version), grants });
    }
    let mut tokens = BTreeMap::new();
    for mut token in m.tokens {
        let (name, version, last_used_ms) =
            (std::mem::take(&mut token.name), Version(token.version), token.last_used_ms);
        tokens.insert(name, Token { version, last_used_ms, terms: terms_from_wire(token)? });
    }
    let mut feeds = Feeds::default();
    for feed in m.feeds {
        feeds.put(&feed).map_err(|_| SnapshotError("a feed exceeds a limit"))?;
    }
    Ok(MetaState {
        cluster_name: m.cluster_name,
        cluster_id: ClusterId::from_bytes(&m.cluster_id)
            .ok_or(SnapshotError("the cluster id is not 16 bytes"))?,
        applied_index: m.applied_index,
        feature: m.feature,
        feature_version: Version(m.feature_version),
        nodes_numbered: m.nodes_numbered,
        jobs_numbered: m.jobs_numbered,
        members,
        tombstones,
        removed_uuids,
        map,
        settings,
        jobs: m.jobs.into_iter().map(job_from_wire).collect::<Result<_, _>>()?,
        events: EventLog::from_wire(m.events.unwrap_or_default())
            .ok_or(SnapshotError("its events are too many or out of order"))?,
        roles,
        tokens,
        last_backup_ms: m.last_backup_ms,
        archive: Archive::from_wire(m.archive).ok_or(SnapshotError("its archive exceeds a limit"))?,
        restore: RestoreRecord::from_wire(m.restore).ok_or(SnapshotError("its restore is invalid"))?,
        standby: StandbyRecord::from_wire(m.standby.unwrap_or_default())
            .ok_or(SnapshotError("its standby record is invalid"))?,
        record_slices: m.record_slices,
        cursor_key: m.cursor_key[..].try_into().ok().map(CursorKey),
        change_ids: ChangeIds::from_wire(m.changes)
            .ok_or(SnapshotError("its change ids are too many or out of order"))?,
        feeds,
        quotas: Quotas::from_wire(m.quotas).ok_or(SnapshotError("its quotas are invalid"))?,
        recent_transfers: recent_transfers.ok_or(INVALID_TRANSFER)?,
        tag_switch: TagSwitch {
            attempt: m.hash_tags_attempt,
            is_fencing: m.hash_tags_fencing,
            since_ms: m.hash_tags_since_ms,
        },
        indexes: IndexCatalog::from_wire(m.indexes, m.hidden_indexes, m.last_index_id)
            .ok_or(SnapshotError("an index is invalid"))?,
    })
}

fn member_to_wire(member: &Member) -> v1::MetaMember {
    v1::MetaMember {
        node_number: member.number.0,
        version: member.version.0,
        state: member.state.number(),
        down_since_ms: member.down_since_ms,
        node: Some(node_to_wire(&member.node)),
    }
}

fn member_from_wire(m: v1::MetaMember) -> Result<(NodeNumber, Member), SnapshotError> {
    let number = NodeNumber(m.node_number);
    let member = Member {
        number,
        version: Version(m.version),
        state: MemberState::from_number(m.state).ok_or(SnapshotError("a member's state is unknown"))?,
        down_since_ms: m.down_since_ms,
        node: node_from_wire(m.node)?,
    };
    Ok((number, member))
}

fn tombstone_to_wire(tombstone: &Tombstone) -> v1::MetaTombstone {
    v1::MetaTombstone {
        node_number: tombstone.number.0,
        node_id: tombstone.node_id.clone(),
        node_uuid: tombstone.node_uuid.to_bytes(),
        removed_at: tombstone.removed_at.0,
    }
}

fn tombstone_from_wire(m: v1::MetaTombstone) -> Result<(NodeNumber, Tombstone), SnapshotError> {
    let number = NodeNumber(m.node_number);
    let node_uuid = NodeUuid::from_bytes(&m.node_uuid).ok_or(SnapshotError("a node UUID is not 16 bytes"))?;
    Ok((number, Tombstone { number, node_id: m.node_id, node_uuid, removed_at: Version(m.removed_at) }))
}

fn shard_to_wire(number: ShardNumber, shard: &Shard) -> v1::MetaShard {
    let position = shard.replicas.iter().position(|replica| replica.id == shard.preferred_leader);
    v1::MetaShard {
        version: shard.version.0,
        configuration_index: shard.configuration_index,
        arc_start: shard.arc_start.unwrap_or(0),
        owns_nothing: number != META_SHARD && shard.arc_start.is_none(),
        transfer: shard.transfer.map_or(0, |job| job.0),
        first_node: shard.first_node.map_or(0, |node| node.0),
        generation_given: shard.generation_given,
        generation_seen: shard.generation_seen,
        replica_ids: shard.replicas.iter().map(|replica| replica.id.0).collect(),
        roles: shard.replicas.iter().map(|replica| replica.role.number()).collect::<Vec<u8>>().into(),
        // The cast is safe: the position is at most META_REPLICAS_MAX.
        preferred_leader: position.expect("the preferred leader is a replica") as u32,
        job: shard.job.map_or(0, |job| job.0),
    }
}

/// Decodes a shard's entry; `None` for a removed shard.
fn shard_from_wire(number: ShardNumber, m: v1::MetaShard) -> Result<Option<Shard>, SnapshotError> {
    if m == v1::MetaShard::default() {
        return Ok(None);
    }
    if m.replica_ids.len() != m.roles.len() {
        return Err(SnapshotError("a shard has different numbers of replicas and roles"));
    }
    let mut replicas = Vec::with_capacity(m.replica_ids.len());
    for (id, role) in m.replica_ids.iter().zip(&m.roles) {
        let role = Role::from_number(*role).ok_or(SnapshotError("a replica's role is unknown"))?;
        replicas.push(Replica { id: ReplicaId(*id), role });
    }
    let leader = m.replica_ids.get(m.preferred_leader as usize);
    if number.0 == 0 && m.arc_start != 0 {
        return Err(SnapshotError("shard 0 must not have a hash range"));
    }
    Ok(Some(Shard {
        version: Version(m.version),
        configuration_index: m.configuration_index,
        arc_start: (number != META_SHARD && !m.owns_nothing).then_some(m.arc_start),
        generation_given: m.generation_given,
        generation_seen: m.generation_seen,
        preferred_leader: ReplicaId(
            *leader.ok_or(SnapshotError("a shard's preferred leader is not one of its replicas"))?,
        ),
        replicas,
        job: (m.job != 0).then_some(JobNumber(m.job)),
        transfer: (m.transfer != 0).then_some(JobNumber(m.transfer)),
        first_node: (m.first_node != 0).then_some(NodeNumber(m.first_node)),
    }))
}

fn job_to_wire(job: &Job) -> v1::MetaJob {
    v1::MetaJob {
        job: job.number.0,
        version: job.version.0,
        state: job.state.number(),
        done: job.done,
        total: job.total,
        failure: job.failure.clone(),
        started_ms: job.started_ms,
        ended_ms: job.ended_ms,
        kind: Some(match job.kind {
            JobKind::Change(change) => WireKind::Change(v1::MetaChange {
                shard: change.shard.0,
                enters: replica_or_none_to_wire(change.enters),
                enters_new: change.enters_new,
                enters_as_learner: change.enters_as_learner,
                leaves: replica_or_none_to_wire(change.leaves),
                leaves_to_learner: change.leaves_to_learner,
                reason: change.reason.number(),
                base_index: change.base_index,
            }),
            JobKind::Drain(node) => WireKind::Drain(node.0),
            JobKind::Decommission(node) => WireKind::Decommission(node.0),
            JobKind::Transfer(transfer) => WireKind::Transfer(transfer.to_wire()),
        }),
    }
}

fn job_from_wire(m: v1::MetaJob) -> Result<(JobNumber, Job), SnapshotError> {
    let kind = match m.kind.ok_or(SnapshotError("a job's kind is unknown"))? {
        WireKind::Change(change) => JobKind::Change(Change {
            shard: ShardNumber(change.shard),
            enters: replica_or_none_from_wire(change.enters),
            enters_new: change.enters_new,
            enters_as_learner: change.enters_as_learner,
            leaves: replica_or_none_from_wire(change.leaves),
            leaves_to_learner: change.leaves_to_learner,
            reason: Reason::from_number(change.reason).ok_or(SnapshotError("a job's reason is unknown"))?,
            base_index: change.base_index,
        }),
        WireKind::Drain(node) => JobKind::Drain(NodeNumber(node)),
        WireKind::Decommission(node) => JobKind::Decommission(NodeNumber(node)),
        WireKind::Transfer(transfer) => {
            JobKind::Transfer(Transfer::from_wire(&transfer).ok_or(INVALID_TRANSFER)?)
        }
    };
    let number = JobNumber(m.job);
    let job = Job {
        number,
        version: Version(m.version),
        kind,
        state: JobState::from_number(m.state).ok_or(SnapshotError("a job's state is unknown"))?,
        done: m.done,
        total: m.total,
        failure: m.failure,
        started_ms: m.started_ms,
        ended_ms: m.ended_ms,
    };
    Ok((number, job))
}
