//! The cluster's metadata as one value, and the dispatch of commands to the code that applies them.

use std::collections::{BTreeMap, BTreeSet};

use krita_node_security::cursor_key::CursorKey;
use krita_proto::old_logs;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::SliceNumber;
use krita_raft::ReplicaId;

use crate::access::{AccessRole, Token};
use crate::archive::Archive;
use crate::change_ids::ChangeIds;
use crate::command::Command;
use crate::events::EventLog;
use crate::feeds::{Feed, Feeds};
use crate::grid::Grid;
use crate::hash_tags::TagSwitch;
use crate::identity::{ClusterId, ClusterRecord, NodeUuid};
use crate::index_limits::Creator;
use crate::indexes::IndexCatalog;
use crate::job::{Job, JobKind, JobState};
use crate::map::{Replica, Role, Shard, ShardMap};
use crate::member::{Member, MemberState, NodeDescription, Tombstone, WEIGHT_DEFAULT};
use crate::placement::ShardPlacement;
use crate::quotas::Quotas;
use crate::refusal::{Effect, Outcome, Refusal};
use crate::restore::RestoreRecord;
use crate::settings::{Setting, Settings};
use crate::standby::StandbyRecord;
use crate::transfer::PastTransfer;
use crate::types::{FEATURE_MIN, JOBS_ENDED_MAX, JobNumber, META_SHARD, NodeNumber, Version, replica_id};

/// The state that shard 0 replicates.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaState {
    /// The name that every node and client must be configured with.
    pub cluster_name: String,
    /// Distinguishes this cluster from others with the same name.
    pub cluster_id: ClusterId,
    /// The index of the last command applied; it only rises, and no version is above it.
    pub applied_index: u64,
    /// The cluster's feature version. Every member that is not retired supports it.
    pub feature: u32,
    /// The metadata [`Version`] at which `feature` was last raised.
    pub feature_version: Version,
    /// The last number that was assigned to a member. No member or tombstone has a higher one.
    pub(crate) nodes_numbered: u32,
    /// The last number given to a job.
    pub jobs_numbered: u64,
    /// The members by number. Members that are not retired have distinct names, addresses and UUIDs.
    pub members: BTreeMap<NodeNumber, Member>,
    /// The removed members. No tombstone shares a number or a UUID with a member.
    pub tombstones: BTreeMap<NodeNumber, Tombstone>,
    /// The uuids of `tombstones`.
    pub(crate) removed_uuids: BTreeMap<NodeUuid, NodeNumber>,
    /// The shard map. It refers only to nodes in `members`.
    pub map: ShardMap,
    /// The cluster-wide settings.
    pub settings: Settings,
    /// The jobs by number: at most JOBS_RUNNING_MAX running jobs, and the last JOBS_ENDED_MAX ended ones.
    pub jobs: BTreeMap<JobNumber, Job>,
    /// What has happened to the cluster.
    pub events: EventLog,
    /// The access roles, by name.
    pub roles: BTreeMap<String, AccessRole>,
    /// The tokens by name. Every role that a token names exists.
    pub tokens: BTreeMap<String, Token>,
    /// When the last backup completed, in log time; 0 = none has been recorded.
    pub last_backup_ms: u64,
    /// The prefixes whose changes are always recorded.
    pub feeds: Feeds,
    /// The storage quotas and their usage.
    pub quotas: Quotas,
    /// The state of continuous backup.
    pub archive: Archive,
    /// The last restore of all keys.
    pub restore: RestoreRecord,
    /// Whether the cluster is a standby.
    pub standby: StandbyRecord,
    /// See [`Self::record_slices`]; 0 = the ring's.
    pub(crate) record_slices: u32,
    /// The key for cursors. It never changes, and no client can read it.
    pub cursor_key: Option<CursorKey>,
    /// The declarations of the secondary indexes.
    pub indexes: IndexCatalog,
    /// The last transfers that changed the ring, oldest first; at most RECENT_TRANSFERS_MAX.
    pub recent_transfers: Vec<PastTransfer>,
    /// The state of the change to hash tags.
    pub tag_switch: TagSwitch,
    /// The ids of the latest changes.
    pub change_ids: ChangeIds,
}

impl MetaState {
    /// The initial state of a cluster. Every node derives the same state from the cluster record. All members are
    /// active, and report their zones, weights and feature versions later, by command.
    ///
    /// # Panics
    /// If the placements are not those of the record.
    pub fn formed(record: &ClusterRecord, placements: &[ShardPlacement]) -> Self {
        // The founders of a cluster that shards automatically have declared that they support this feature version.
        let feature = if record.auto_shards.is_some() { old_logs::SHARDING } else { FEATURE_MIN };
        // So have those of a cluster with hash tags. No node that lacks them may ever join it.
        let feature = if record.placement.uses_tags() { old_logs::HASH_TAGS } else { feature };
        let feature = if record.balances_cores() { old_logs::CORE_BALANCE } else { feature };
        // At a lower version, the planner would split the shards, and a node that rejects the record could join.
        let feature = if record.needs_shard_per_core() { old_logs::SHARD_PER_CORE } else { feature };
        let feature = record.start_feature.unwrap_or(feature);
        let mut members: BTreeMap<NodeNumber, Member> = record
            .members
            .iter()
            .map(|member| (NodeNumber(member.number), first_member(member, feature)))
            .collect_tree();
        for (member, cores) in members.values_mut().zip(&record.founder_cores) {
            member.node.cores = *cores;
        }
        let mut shards = vec![first_meta_shard(members.keys().copied())];
        let data_shards = record.founding_shards();
        assert_eq!(placements.len(), data_shards as usize, "every shard of the record has a placement");
        let grid = record.balances_cores().then(|| Grid::new(data_shards, record.shard_count));
        shards.extend(placements.iter().map(|placement| first_shard(placement, record, grid.as_ref())));
        let mut map = ShardMap::new(1, record.shard_count, shards.into_iter().map(Some).collect())
            .expect("equal arcs and a static placement are a map");
        let mut settings = Settings::default();
        map.set_placement(record.placement);
        if record.placement.uses_tags() {
            settings.set.insert(Setting::HashTags, (1, Version(0)));
        }
        // The record caps the factor at the number of members, so the configured factor may have been higher.
        let factor = u64::from(record.replication_factor);
        let (_, default, _) = Setting::ReplicationFactor.bounds();
        if record.replication_factor < members.len() as u32 || factor > default {
            settings.set.insert(Setting::ReplicationFactor, (factor, Version(0)));
        }
        if record.auto_shards.is_some() {
            settings.set.insert(Setting::AutoShard, (1, Version(0)));
        }
        if record.start_feature.is_some() {
            settings.set.insert(Setting::ClientLevelMin, (2, Version(0)));
        }
        if record.balances_cores() {
            settings.set.insert(Setting::BalanceCores, (1, Version(0)));
        }
        Self {
            cluster_name: record.cluster_name.clone(),
            cluster_id: record.cluster_id,
            applied_index: 0,
            feature,
            feature_version: Version(0),
            nodes_numbered: members.keys().last().map_or(0, |number| number.0),
            jobs_numbered: 0,
            members,
            tombstones: BTreeMap::new(),
            removed_uuids: BTreeMap::new(),
            map,
            settings,
            jobs: BTreeMap::new(),
            events: EventLog::default(),
            roles: BTreeMap::new(),
            tokens: BTreeMap::new(),
            last_backup_ms: 0,
            feeds: Feeds::default(),
            quotas: Quotas::default(),
            archive: Archive::default(),
            restore: RestoreRecord::default(),
            standby: StandbyRecord::default(),
            record_slices: 0,
            cursor_key: None,
            indexes: IndexCatalog::default(),
            recent_transfers: Vec::new(),
            tag_switch: TagSwitch::default(),
            change_ids: ChangeIds::default(),
        }
    }

    /// Checks, before a command is proposed, that every replica can decode it. A replica that could not decode it would
    /// stop.
    ///
    /// # Errors
    /// A member may not know the command yet, or the command is too long.
    pub fn check_proposal(&self, command: &Command) -> Result<(), Refusal> {
        let (needed, active) = (command.feature(), self.feature);
        if needed > active {
            return Err(Refusal::Feature { needed, active });
        }
        Command::decode(&command.encode()).map(drop).map_err(Refusal::Unreadable)
    }

    /// Applies the command of the entry at `index`.
    ///
    /// # Panics
    /// If `index` does not rise: entries were applied out of order.
    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        assert!(index > self.applied_index, "entry {index} after {}", self.applied_index);
        self.applied_index = index;
        let needed = command.feature();
        if needed > self.feature {
            return Err(Refusal::Feature { needed, active: self.feature });
        }
        let at = Version(index);
        match command {
            Command::Join(join) => self.join(at, join),
            Command::UpdateMember { number, expected, node } => {
                self.update_member(at, *number, *expected, node)
            }
            Command::SetMemberState { number, expected, to } => {
                self.set_member_state(at, *number, *expected, *to)
            }
            Command::ReportDown { number, expected, down_since_ms } => {
                self.report_down(at, *number, *expected, *down_since_ms)
            }
            Command::RemoveMember { number, expected } => self.remove_member(at, *number, *expected),
            Command::SetSetting { setting, value, expected } => {
                self.set_setting(at, *setting, *value, *expected)
            }
            Command::SetLeaderZones(zones) => {
                self.settings.leader_zones.clone_from(zones);
                Ok(Effect::Changed)
            }
            Command::KeepLeader { balance, expected, .. } => {
                self.set_setting(at, Setting::Balance, *balance, *expected)
            }
            Command::RaiseFeature { to, expected } => self.raise_feature(at, *to, *expected),
            Command::StartChange(start) => self.start_change(at, start),
            Command::RecordConfiguration { shard, configuration_index, replicas } => {
                self.record_configuration(at, *shard, *configuration_index, replicas)
            }
            Command::PreferLeader { shard, expected, replica }
            | Command::PinLeader { shard, expected, replica } => {
                self.prefer_leader(at, *shard, *expected, *replica)
            }
            Command::ReportProgress { job, expected, done } => {
                self.report_progress(at, *job, *expected, *done)
            }
            Command::CancelJob { job, expected } => self.cancel_job(at, *job, *expected),
            Command::FailTransfer { job, expected, failure } => {
                self.fail_transfer(at, *job, *expected, failure)
            }
            Command::FinishJob { job, expected, state, failure } => {
                self.finish_job(at, *job, *expected, (*state, failure))
            }
            Command::PutRole { name, expected, grants } => self.put_role(at, name, *expected, grants),
            Command::DeleteRole { name, expected } => self.delete_role(name, *expected),
            Command::PutToken { name, expected, terms } => self.put_token(at, name, *expected, terms),
            Command::DeleteToken { name, expected } => self.delete_token(name, *expected),
            Command::UseToken { name, expected, at_ms } => self.use_token(at, name, *expected, *at_ms),
            Command::SetArchive(set) if set.retain_ms != 0 && self.standby.is_standby() => {
                Err(Refusal::Invalid("a standby cannot be archived until it is promoted"))
            }
            Command::SetArchive(set) => {
                let effect = self.archive.set(set.retain_ms, set.at_ms)?;
                Ok(if self.restore.stop_awaiting_archiver() { Effect::Changed } else { effect })
            }
            Command::Standby(next) => self.set_standby(next),
            Command::SetCursorKey(key) => {
                self.cursor_key = self.cursor_key.or(Some(*key));
                Ok(Effect::Changed)
            }
            Command::SetRecordSlices(count) => self.set_record_slices(*count),
            Command::Restore(_) if self.standby.admit(0, 0).is_err() => {
                Err(Refusal::Invalid("the cluster is read-only; see `kritactl standby status`"))
            }
            Command::Restore(next) => {
                let needs_archiver = next.needs_archiver && self.archive.state().is_none();
                self.restore.apply(krita_proto::v1::MetaRestore { needs_archiver, ..*next })
            }
            Command::ReportArchive(progress) => {
                Ok(self.archive.report(progress.recovery_point_ms, progress.last_gap_ms))
            }
            Command::ResetArchive(progress) => Ok(self.archive.reset(*progress)),
            Command::PutFeed(feed) => self.feeds.put(feed),
            Command::DeleteFeed { prefix } => self.feeds.delete(prefix),
            Command::Quota(command) => self.quotas.apply(index, command),
            Command::CreateIndex(index) => self.create_index(index, Creator::ClusterAdmin),
            Command::CreateTenantIndex(index) => self.create_index(index, Creator::Tenant),
            Command::RebuildIndex(step) => Ok(self.indexes.apply_rebuild(*step)),
            Command::DropIndex(id) => self.indexes.drop_index(*id),
            Command::StartTransfer(start) => self.start_transfer(at, start),
            Command::SwitchRing { job, expected, at_ms } => self.switch_ring(at, *job, *expected, *at_ms),
            Command::RemoveShard { shard, expected } => self.remove_shard(at, *shard, *expected),
            Command::SetTagPhase { phase, attempt, at_ms } => {
                self.set_tag_phase(at, *phase, *attempt, *at_ms)
            }
            Command::RangeDeleted(deletion) if deletion.erase_prefixes => {
                self.erase_deleted_prefixes();
                Ok(Effect::Changed)
            }
            Command::RecordRestore(_) | Command::RangeDeleted(_) => Ok(Effect::Changed),
            Command::RecordProcesses(processes) => Ok(self.record_processes(processes)),
            Command::RecordBackup { at_ms } => {
                self.last_backup_ms = *at_ms;
                Ok(Effect::Changed)
            }
        }
    }

    /// Applies an entry that carries no command, such as a new leader's empty entry or a configuration.
    ///
    /// # Panics
    /// If `index` does not rise.
    pub fn pass(&mut self, index: u64) {
        assert!(index > self.applied_index, "entry {index} after {}", self.applied_index);
        self.applied_index = index;
    }

    fn set_setting(&mut self, at: Version, setting: Setting, value: u64, expected: Version) -> Outcome {
        check_version(expected, self.settings.version(setting))?;
        if !setting.allows(value) {
            return Err(Refusal::SettingValue { setting, value });
        }
        if setting == Setting::HashTags {
            return Err(Refusal::Invalid("hash_tags cannot be set without a check of the stored keys"));
        }
        if setting == Setting::ClientLevelMin {
            self.check_client_level(value)?;
        }
        if setting == Setting::BalanceCores && value < self.settings.get(setting) {
            return Err(Refusal::Invalid(
                "cannot turn balance_cores off: turn auto_shard off to keep the current shards",
            ));
        }
        self.settings.set.insert(setting, (value, at));
        Ok(Effect::Changed)
    }

    fn raise_feature(&mut self, at: Version, to: u32, expected: Version) -> Outcome {
        check_version(expected, self.feature_version)?;
        if to < self.feature {
            return Err(Refusal::Invalid("the feature version cannot be lowered"));
        }
        if to == self.feature {
            return Ok(Effect::Unchanged);
        }
        let members = self.members.values().filter(|member| member.state != MemberState::Retired);
        for node in members.map(|member| &member.node) {
            if to < node.feature_min || to > node.feature_max {
                let (lowest, highest) = (node.feature_min, node.feature_max);
                return Err(Refusal::VersionOutOfBounds { lowest, highest, active: to });
            }
        }
        self.feature = to;
        self.feature_version = at;
        Ok(Effect::Changed)
    }

    /// The cluster's name.
    pub fn cluster_name(&self) -> &str {
        &self.cluster_name
    }

    /// The index of the last command applied.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// The cluster's feature version, and when it was raised.
    pub fn feature(&self) -> (u32, Version) {
        (self.feature, self.feature_version)
    }

    /// All members, by number.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// One member.
    pub fn member(&self, number: NodeNumber) -> Option<&Member> {
        self.members.get(&number)
    }

    /// Whether a data directory belonged to a member that was removed or retired.
    pub fn has_left(&self, node: NodeUuid) -> bool {
        let is_retired =
            |member: &Member| member.node.node_uuid == node && member.state == MemberState::Retired;
        self.removed_uuids.contains_key(&node) || self.members.values().any(is_retired)
    }

    /// The removed members, by number.
    pub fn tombstones(&self) -> impl Iterator<Item = &Tombstone> {
        self.tombstones.values()
    }

    /// The shard map.
    pub fn map(&self) -> &ShardMap {
        &self.map
    }

    /// The settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The feeds, sorted by prefix.
    pub fn feeds(&self) -> &[Feed] {
        self.feeds.as_slice()
    }

    /// The secondary indexes.
    pub fn indexes(&self) -> &IndexCatalog {
        &self.indexes
    }

    /// The running jobs and the most recently ended ones, by number.
    pub fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.values()
    }

    /// The last transfers that changed the ring, oldest first. Their shards may have been removed since.
    pub fn recent_transfers(&self) -> &[PastTransfer] {
        &self.recent_transfers
    }

    /// One job.
    pub fn job(&self, number: JobNumber) -> Option<&Job> {
        self.jobs.get(&number)
    }

    /// A role.
    pub fn role(&self, name: &str) -> Option<&AccessRole> {
        self.roles.get(name)
    }

    /// All roles, by name.
    pub fn roles(&self) -> &BTreeMap<String, AccessRole> {
        &self.roles
    }

    /// All tokens, by name.
    pub fn tokens(&self) -> &BTreeMap<String, Token> {
        &self.tokens
    }

    /// A token, by its name.
    pub fn token(&self, name: &str) -> Option<&Token> {
        self.tokens.get(name)
    }

    /// How many jobs have not ended.
    pub(crate) fn jobs_running(&self) -> usize {
        self.jobs.values().filter(|job| !job.state.has_ended()).count()
    }

    /// Drops the oldest ended jobs, so that at most `JOBS_ENDED_MAX` remain.
    pub(crate) fn forget_old_jobs(&mut self) {
        let ended: Vec<JobNumber> =
            self.jobs.values().filter(|job| job.state.has_ended()).map(|job| job.number).collect();
        for number in ended.iter().take(ended.len().saturating_sub(JOBS_ENDED_MAX)) {
            self.jobs.remove(number);
        }
    }

    /// The invariant that the state breaks, if any. Commands never break one.
    pub fn fault(&self) -> Option<&'static str> {
        if let Some(fault) =
            self.map.fault().or_else(|| self.transfers_fault()).or_else(|| self.hash_tags_fault())
        {
            return Some(fault);
        }
        let numbers: BTreeSet<NodeNumber> =
            self.members.keys().chain(self.tombstones.keys()).copied().collect_tree();
        let distinct = numbers.len() == self.members.len() + self.tombstones.len();
        if !distinct || numbers.last().is_some_and(|last| last.0 > self.nodes_numbered) {
            return Some("node numbers are duplicated or higher than the last one assigned");
        }
        let alive = || self.members.values().filter(|member| member.state != MemberState::Retired);
        let uuids: BTreeSet<NodeUuid> =
            self.members.values().map(|member| member.node.node_uuid).collect_tree();
        let names: BTreeSet<&str> = alive().map(|member| member.node.node_id.as_str()).collect_tree();
        let addresses: BTreeSet<&str> = alive().map(|member| member.node.address.as_str()).collect_tree();
        if uuids.len() != self.members.len() || uuids.iter().any(|uuid| self.removed_uuids.contains_key(uuid))
        {
            return Some("a data directory belongs to two members, or to a member and a removed node");
        }
        if names.len() != alive().count() || addresses.len() != alive().count() {
            return Some("two members share a name or an address");
        }
        if alive()
            .any(|member| self.feature < member.node.feature_min || self.feature > member.node.feature_max)
        {
            return Some("a member does not support the cluster's feature version");
        }
        if self
            .map
            .shards()
            .flat_map(|(_, shard)| &shard.replicas)
            .any(|replica| self.member(replica.node()).is_none())
        {
            return Some("the shard map refers to a node that is not a member");
        }
        if self
            .tokens
            .values()
            .flat_map(|token| &token.terms.roles)
            .any(|role| !self.roles.contains_key(role))
        {
            return Some("a token has a role that does not exist");
        }
        self.jobs_fault()
    }

    fn jobs_fault(&self) -> Option<&'static str> {
        let mut changed = 0;
        for job in self.jobs.values().filter(|job| !job.state.has_ended()) {
            match job.kind {
                JobKind::Change(change) => {
                    changed += 1;
                    if self.map.shard(change.shard).and_then(|shard| shard.job) != Some(job.number) {
                        return Some("a job changes a shard that does not refer to the job");
                    }
                }
                JobKind::Transfer(_) => {}
                JobKind::Drain(node) | JobKind::Decommission(node) => {
                    if self.member(node).is_none() {
                        return Some("a drain job refers to a node that is not a member");
                    }
                }
            }
        }
        if self.map.shards().filter(|(_, shard)| shard.job.is_some()).count() != changed {
            return Some("a shard refers to a job that is not running");
        }
        let numbered = |number: &JobNumber| number.0 <= self.jobs_numbered;
        (!self.jobs.keys().all(numbered)).then_some("a job number is higher than the last one assigned")
    }
}

/// The compare step of a compare-and-set: fails unless the sender saw the object's current version.
pub(crate) fn check_version(expected: Version, current: Version) -> Result<(), Refusal> {
    if expected == current { Ok(()) } else { Err(Refusal::Version { expected, current }) }
}

/// A new job, running.
pub(crate) fn new_job(number: JobNumber, version: Version, kind: JobKind, total: u64) -> Job {
    let (state, failure) = (JobState::Running, String::new());
    Job { number, version, kind, state, done: 0, total, failure, started_ms: 0, ended_ms: 0 }
}

fn first_member(member: &crate::identity::Member, feature: u32) -> Member {
    Member {
        number: NodeNumber(member.number),
        version: Version(0),
        state: MemberState::Active,
        down_since_ms: 0,
        node: NodeDescription {
            node_id: member.node_id.clone(),
            node_uuid: member.node_uuid,
            address: member.address.clone(),
            zone: String::new(),
            weight: WEIGHT_DEFAULT,
            cores: 1,
            feature_min: FEATURE_MIN,
            feature_max: feature,
        },
    }
}

/// The initial meta group. Every member has a replica. The first three members vote, or only the first if there are
/// fewer than three.
fn first_meta_shard(members: impl Iterator<Item = NodeNumber> + Clone) -> Shard {
    let voters = if members.clone().count() >= 3 { 3 } else { 1 };
    let replicas: Vec<Replica> = members
        .enumerate()
        .map(|(position, node)| Replica {
            id: replica_id(META_SHARD, node, 0),
            role: if position < voters { Role::Voter } else { Role::Learner },
        })
        .collect();
    let preferred_leader = replicas[0].id;
    Shard::new(None, replicas, preferred_leader)
}

fn first_shard(placement: &ShardPlacement, record: &ClusterRecord, grid: Option<&Grid>) -> Shard {
    let id = |replica_id: u64| ReplicaId(replica_id);
    let mut replicas: Vec<Replica> = placement
        .replicas
        .iter()
        .map(|replica| Replica { id: id(replica.replica_id), role: Role::Voter })
        .collect();
    let preferred_leader = replicas[0].id;
    replicas.sort_unstable();
    if let Some(grid) = grid {
        return Shard::new(Some(grid.start(placement.shard.0 as usize - 1)), replicas, preferred_leader);
    }
    // The product cannot overflow: the first factor is below SHARDS_MAX, and the second is at most SHARDS_MAX.
    let slices_before = (placement.shard.0 - 1) * record.shard_count / record.founding_shards();
    Shard::new(
        Some(SliceNumber(slices_before + 1).range(record.shard_count).first()),
        replicas,
        preferred_leader,
    )
}
