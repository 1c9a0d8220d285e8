//! The cluster changes that an admin or a node can request, and their translation into commands.

use krita_node_failure::Failure;
use krita_node_machine::versions::CLOCK_MAX;
use krita_proto::error::ErrorCode;
use krita_proto::placement::KeyPlacement;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change as Wire;
use krita_proto::v1::cluster_trial::Change as Trial;
use krita_raft::ReplicaId;

use crate::access::TokenTerms;
use crate::change_access::AccessChange;
use crate::feeds::FeedChange;
use crate::indexes::IndexChange;
use crate::quotas::QuotaCommand;
use crate::resharding::Resharding;
use crate::wire::{join_from_wire, node_from_wire, terms_from_wire};
use crate::{
    Command, Enters, JobNumber, Join, META_SHARD, MemberState, MetaState, NodeDescription, NodeNumber,
    Reason, Setting, Shard, ShardNumber, StartChange, Version,
};

/// A validated `ClusterChange`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeRequest {
    /// The goal.
    pub change: MetaChange,
    /// What all attempts of the request have in common; see [`crate::change_ids`].
    pub id: Option<v1::ChangeId>,
}

impl ChangeRequest {
    /// Decodes and validates a request.
    pub fn from_wire(wire: v1::ClusterChange) -> Result<Self, Failure> {
        Ok(Self { id: wire.id, change: MetaChange::from_wire(wire)? })
    }
}

/// A validated change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetaChange {
    /// Sets a setting.
    Setting(Setting, u64),
    /// Sets `leader_zones`.
    LeaderZones(Vec<String>),
    /// Moves, adds or removes a replica.
    Move(v1::ClusterMove),
    /// Drains, decommissions, recommissions or retires a member.
    Member(NodeNumber, MemberState),
    /// A dry run: fails as the change would, and changes nothing.
    Trial(Box<Self>),
    /// Cancels a job.
    Cancel(JobNumber),
    /// Makes the replica on the node the shard's preferred leader.
    Lead(ShardNumber, NodeNumber),
    /// Runs the planner and starts the planned steps.
    Rebalance {
        /// Return the plan without starting it.
        dry_run: bool,
    },
    /// Updates a member's description.
    Describe(NodeDescription),
    /// Admits a node as a member.
    Join(Join),
    /// Changes a role or a token.
    Access(AccessChange),
    /// Charges what a node has used of tokens' rates. It changes only the leader's memory.
    ReportRates(v1::RateReport),
    /// Creates a token from a backup.
    RestoreToken(String, TokenTerms),
    /// Makes every later version of any key greater than this number. The change applies to the data shards, not to
    /// shard 0.
    AdvanceVersions(u64),
    /// Records that a backup has completed.
    RecordBackup,
    /// Records that a restore has started or finished.
    RecordRestore(v1::ClusterRestore),
    /// Records a range delete as an event.
    RangeDeleted(v1::MetaRangeDeletion),
    /// Enters a phase of a restore of all keys.
    Restore(v1::MetaRestore),
    /// Replaces the standby record.
    Standby(v1::MetaStandby),
    /// Changes a standby's metadata for its follower.
    Mirror {
        /// The epoch under which the follower may write.
        epoch: u64,
        /// A change of mirrored metadata.
        change: Box<Self>,
    },
    /// Adopts the number of slices of a restore's source for idempotency records.
    RecordSlices(u32),
    /// Enables continuous backup with this retention in milliseconds, or disables it with 0.
    SetArchive(u64),
    /// Records the progress of continuous backup.
    ReportArchive(v1::MetaArchiveProgress),
    /// Creates, changes or deletes a feed.
    Feed(FeedChange),
    /// Sets or deletes a storage quota.
    Quota(QuotaCommand),
    /// Creates or drops a secondary index.
    Index(IndexChange),
    /// Splits or merges a shard.
    Reshard(Resharding),
}

impl MetaChange {
    /// Decodes and validates a request.
    pub fn from_wire(wire: v1::ClusterChange) -> Result<Self, Failure> {
        let unknown = |_| Failure::invalid("the node description is not supported by this version");
        // Released clients compare this message: do not reword it.
        match wire.change.ok_or_else(|| Failure::invalid("the change is empty or not known to this node"))? {
            Wire::Setting(set) => {
                let setting = Setting::from_number(set.setting)
                    .ok_or_else(|| Failure::invalid(format!("there is no setting {}", set.setting)))?;
                Ok(Self::Setting(setting, set.value))
            }
            Wire::LeaderZones(set) => Ok(Self::LeaderZones(set.zones)),
            Wire::Move(of) if of.from_node == of.to_node => {
                Err(Failure::invalid("a move must name a source node, a target node, or two different nodes"))
            }
            Wire::Move(of) => Ok(Self::Move(of)),
            Wire::Drain(number) => Ok(Self::Member(NodeNumber(number), MemberState::Draining)),
            Wire::Decommission(number) => Ok(Self::Member(NodeNumber(number), MemberState::Decommissioning)),
            Wire::CallBack(number) => Ok(Self::Member(NodeNumber(number), MemberState::Active)),
            Wire::Retire(number) => Ok(Self::Member(NodeNumber(number), MemberState::Retired)),
            Wire::Trial(trial) => {
                let trial = trial.change.ok_or_else(|| Failure::invalid("the dry run names no change"))?;
                let change = v1::ClusterChange { change: Some(real_change(trial)), timeout_ms: 0, id: None };
                Ok(Self::Trial(Box::new(Self::from_wire(change)?)))
            }
            Wire::CancelJob(number) => Ok(Self::Cancel(JobNumber(number))),
            Wire::Lead(lead) => Ok(Self::Lead(ShardNumber(lead.shard), NodeNumber(lead.node))),
            Wire::Rebalance(rebalance) => Ok(Self::Rebalance { dry_run: rebalance.dry_run }),
            Wire::Describe(node) => node_from_wire(Some(node)).map(Self::Describe).map_err(unknown),
            Wire::Join(join) => join_from_wire(join).map(Self::Join).map_err(unknown),
            Wire::CreateRole(role) => AccessChange::of_role(AccessChange::CreateRole, role).map(Self::Access),
            Wire::Grant(role) => AccessChange::of_role(AccessChange::Grant, role).map(Self::Access),
            Wire::Revoke(role) => AccessChange::of_role(AccessChange::Revoke, role).map(Self::Access),
            Wire::DeleteRole(name) => Ok(Self::Access(AccessChange::DeleteRole(name))),
            Wire::CreateToken(token) => AccessChange::create_token(token).map(Self::Access),
            Wire::RotateToken(rotation) => AccessChange::rotate(rotation).map(Self::Access),
            Wire::RevokeToken(name) => Ok(Self::Access(AccessChange::RevokeToken(name))),
            Wire::TokenUsed(name) => Ok(Self::Access(AccessChange::Used(name))),
            Wire::SetTokenRate(set) => Ok(Self::Access(AccessChange::SetRate(set.name, set.rate))),
            Wire::ReportRates(report) => Ok(Self::ReportRates(report)),
            Wire::RestoreToken(token) => {
                let name = token.name.clone();
                let invalid = |error| Failure::invalid(format!("cannot restore token {name:?}: {error}"));
                let terms = terms_from_wire(token).map_err(invalid)?;
                Ok(Self::RestoreToken(name, terms))
            }
            Wire::AdvanceVersions(floor @ 1..=CLOCK_MAX) => Ok(Self::AdvanceVersions(floor)),
            Wire::AdvanceVersions(_) => {
                Err(Failure::invalid(format!("the version to advance to must be between 1 and {CLOCK_MAX}")))
            }
            Wire::RecordBackup(_) => Ok(Self::RecordBackup),
            Wire::RecordRestore(report) => Ok(Self::RecordRestore(report)),
            Wire::SetArchive(retain_ms) => Ok(Self::SetArchive(retain_ms)),
            Wire::ReportArchive(progress) => Ok(Self::ReportArchive(progress)),
            Wire::CreateFeed(feed) => Ok(Self::Feed(FeedChange::Create(feed))),
            Wire::UpdateFeed(feed) => Ok(Self::Feed(FeedChange::Update(feed))),
            Wire::DeleteFeed(prefix) => Ok(Self::Feed(FeedChange::Delete(prefix))),
            Wire::SetQuota(v1::MetaSetQuota { prefix, limit_bytes }) => {
                Ok(Self::Quota(QuotaCommand::Set { prefix, limit_bytes }))
            }
            Wire::DeleteQuota(prefix) => Ok(Self::Quota(QuotaCommand::Delete { prefix })),
            Wire::RangeDeleted(deletion) => Ok(Self::RangeDeleted(deletion)),
            Wire::CreateIndex(index) => IndexChange::create(index).map(Self::Index),
            Wire::DropIndex(index) => Ok(Self::Index(IndexChange::drop(index))),
            Wire::Split(split) => Ok(Self::Reshard(Resharding::Split(split))),
            Wire::Merge(merge) => Ok(Self::Reshard(Resharding::Merge(merge))),
        }
    }

    /// Whether only nodes may request the change.
    pub fn is_between_nodes(&self) -> bool {
        match self {
            Self::ReportRates(_) | Self::Describe(_) | Self::RangeDeleted(_) | Self::Join(_) => true,
            Self::Access(change) => change.is_between_nodes(),
            Self::Setting(..)
            | Self::LeaderZones(_)
            | Self::Move(_)
            | Self::Member(..)
            | Self::Trial(..)
            | Self::Cancel(_)
            | Self::Lead(..)
            | Self::RestoreToken(..)
            | Self::AdvanceVersions(_)
            | Self::RecordBackup
            | Self::RecordRestore(_)
            | Self::Restore(_)
            | Self::Standby(_)
            | Self::Mirror { .. }
            | Self::RecordSlices(_)
            | Self::SetArchive(_)
            | Self::ReportArchive(_)
            | Self::Feed(_)
            | Self::Quota(_)
            | Self::Index(_)
            | Self::Reshard(_)
            | Self::Rebalance { .. } => false,
        }
    }

    /// The command that makes the change, or `None` if there is nothing to change. `now_ms` is log time.
    pub fn command(&self, state: &MetaState, now_ms: u64) -> Result<Option<Command>, Failure> {
        crate::mirror::admit(state, self)?;
        self.admitted_command(state, now_ms)
    }

    pub(crate) fn admitted_command(
        &self,
        state: &MetaState,
        now_ms: u64,
    ) -> Result<Option<Command>, Failure> {
        let no_member =
            |number: &NodeNumber| Failure::invalid(format!("there is no member with node number {number}"));
        match self {
            Self::Setting(Setting::HashTags, value @ (0 | 1)) => {
                state.request_tags(KeyPlacement::from_wire(*value == 1), now_ms)
            }
            Self::Setting(setting, value) => Ok(Some(Command::SetSetting {
                setting: *setting,
                value: *value,
                expected: state.settings().version(*setting),
            })),
            Self::LeaderZones(zones) => crate::zones::command(state, zones),
            Self::RestoreToken(name, terms) => match state.token(name) {
                None => Ok(Some(Command::PutToken {
                    name: name.clone(),
                    expected: Version(0),
                    terms: terms.clone(),
                })),
                // The token already has these terms, so this is a retry after a lost response.
                Some(token) if token.terms == *terms => Ok(None),
                Some(_) => {
                    let message = format!("cannot restore token {name:?}: another token has this name");
                    Err(Failure::new(ErrorCode::ConditionFailed, message))
                }
            },
            Self::AdvanceVersions(_) | Self::ReportRates(_) => Ok(None),
            Self::RecordBackup => Ok(Some(Command::RecordBackup { at_ms: now_ms })),
            Self::RecordRestore(restore) => Ok(Some(Command::RecordRestore(*restore))),
            Self::Restore(next) => Ok(Some(Command::Restore(v1::MetaRestore { since_ms: now_ms, ..*next }))),
            Self::Standby(next) => {
                let admits_scans = next.guarded && next.admits_scans;
                Ok(Some(Command::Standby(v1::MetaStandby { admits_scans, ..next.clone() })))
            }
            Self::Mirror { epoch, change } => crate::mirror::command(state, *epoch, change, now_ms),
            Self::RecordSlices(count) => Ok(Some(Command::SetRecordSlices(*count))),
            Self::RangeDeleted(deletion) => Ok(Some(Command::RangeDeleted(deletion.clone()))),
            Self::SetArchive(retain_ms) => {
                Ok(Some(Command::SetArchive(v1::MetaSetArchive { retain_ms: *retain_ms, at_ms: now_ms })))
            }
            Self::ReportArchive(progress) => Ok(Some(state.archive.command(*progress, now_ms))),
            Self::Move(of) => move_command(state, of),
            Self::Trial(change) => change.command(state, now_ms),
            Self::Member(number, to) => {
                let member = state.member(*number).ok_or_else(|| no_member(number))?;
                let command = Command::SetMemberState { number: *number, expected: member.version, to: *to };
                Ok((member.state != *to).then_some(command))
            }
            Self::Cancel(number) => {
                let job = state.job(*number).filter(|job| !job.state.has_ended());
                let job = job.ok_or_else(|| Failure::invalid(format!("job {number} is not running")))?;
                Ok(Some(Command::CancelJob { job: *number, expected: job.version }))
            }
            Self::Lead(number, node) => {
                let shard = shard_of(state, *number)?;
                let replica = replica_on(shard, *number, *node)?;
                if state.member(*node).is_some_and(|member| member.is_down()) {
                    let message =
                        format!("cannot transfer leadership to node {node}: it is down; start it first");
                    return Err(Failure::invalid(message));
                }
                Ok(crate::planner::pins::command(state, *number, replica))
            }
            Self::Describe(node) => {
                let mut members = state.members();
                let member = members.find(|member| member.node.node_uuid == node.node_uuid);
                let member =
                    member.ok_or_else(|| Failure::invalid("the node is not a member of the cluster"))?;
                let command = Command::UpdateMember {
                    number: member.number,
                    expected: member.version,
                    node: node.clone(),
                };
                Ok((member.node != *node).then_some(command))
            }
            Self::Join(join) => Ok(Some(Command::Join(join.clone()))),
            Self::Rebalance { .. } => Ok(None),
            Self::Access(change) => change.command(state, now_ms),
            Self::Feed(change) => change.command(&state.feeds),
            Self::Quota(command) => Ok(Some(Command::Quota(command.clone()))),
            Self::Index(change) => change.command(state, now_ms),
            Self::Reshard(request) => Ok(Some(Command::StartTransfer(request.plan(state)?))),
        }
    }
}

/// Converts a dry run into the change that it simulates.
pub fn real_change(trial: Trial) -> Wire {
    match trial {
        Trial::Drain(number) => Wire::Drain(number),
        Trial::Decommission(number) => Wire::Decommission(number),
        Trial::Retire(number) => Wire::Retire(number),
        Trial::CallBack(number) => Wire::CallBack(number),
        Trial::Setting(setting) => Wire::Setting(setting),
        Trial::CancelJob(number) => Wire::CancelJob(number),
        Trial::Move(of) => Wire::Move(of),
        Trial::LeaderZones(zones) => Wire::LeaderZones(zones),
        Trial::Lead(lead) => Wire::Lead(lead),
        Trial::CreateIndex(index) => Wire::CreateIndex(index),
        Trial::DropIndex(index) => Wire::DropIndex(index),
        Trial::Split(split) => Wire::Split(split),
        Trial::Merge(merge) => Wire::Merge(merge),
    }
}

fn shard_of(state: &MetaState, number: ShardNumber) -> Result<&Shard, Failure> {
    state.map().shard(number).ok_or_else(|| Failure::invalid("there is no such shard"))
}

fn replica_on(shard: &Shard, number: ShardNumber, node: NodeNumber) -> Result<ReplicaId, Failure> {
    let replica = shard.replica_on(node).map(|replica| replica.id);
    replica.ok_or_else(|| Failure::invalid(format!("node {node} has no replica of shard {number}")))
}

fn move_command(state: &MetaState, of: &v1::ClusterMove) -> Result<Option<Command>, Failure> {
    let node = |number: u32| (number != 0).then_some(NodeNumber(number));
    let number = ShardNumber(of.shard);
    let shard = shard_of(state, number)?;
    let leaves = node(of.from_node).map(|from| replica_on(shard, number, from)).transpose()?;
    let enters = match node(of.to_node) {
        None => Enters::Nobody,
        Some(to) => match shard.replica_on(to) {
            None => Enters::NewOn(to),
            Some(replica) if replica.role.votes_next() => {
                return Err(Failure::invalid(format!("node {to} already has a replica of shard {number}")));
            }
            Some(replica) => Enters::Existing(replica.id),
        },
    };
    Ok(Some(Command::StartChange(StartChange {
        shard: number,
        expected: shard.version,
        enters,
        enters_as_learner: false,
        leaves,
        // A meta group voter is only demoted, because every member keeps a replica of the meta group.
        leaves_to_learner: number == META_SHARD,
        reason: Reason::Operator,
    })))
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;

    use super::*;
    use crate::Effect;
    use crate::testing::{apply, formed};

    fn wire(change: Wire) -> v1::ClusterChange {
        v1::ClusterChange { change: Some(change), timeout_ms: 0, id: None }
    }

    fn checked(change: Wire) -> MetaChange {
        MetaChange::from_wire(wire(change)).expect("a change")
    }

    #[test]
    fn invalid_changes_are_rejected_before_proposal() {
        let refused = |change: Wire| MetaChange::from_wire(wire(change)).expect_err("refused").code;
        let setting = v1::ClusterSetting { setting: 999, value: 1 };
        assert_eq!(refused(Wire::Setting(setting)), ErrorCode::InvalidArgument);
        assert_eq!(refused(Wire::Move(v1::ClusterMove::default())), ErrorCode::InvalidArgument);
        assert!(MetaChange::from_wire(v1::ClusterChange::default()).is_err());
        let state = formed(4, 8, 3);
        for change in [Wire::Drain(9), Wire::CancelJob(1), Wire::Lead(v1::ClusterLead { shard: 99, node: 1 })]
        {
            assert!(checked(change).command(&state, 0).is_err());
        }
    }

    #[test]
    fn move_is_validated_against_the_current_map() {
        let mut state = formed(4, 8, 3);
        let shard = state.map().shard(ShardNumber(1)).expect("shard 1").clone();
        let from = shard.replicas[0].node();
        let to = (1..=4)
            .map(NodeNumber)
            .find(|node| shard.replica_on(*node).is_none())
            .expect("a node without a replica");
        let moved = checked(Wire::Move(v1::ClusterMove { shard: 1, from_node: from.0, to_node: to.0 }));
        let command = moved.command(&state, 0).expect("a valid change").expect("a command");
        let effect = apply(&mut state, &command).expect("accepted");
        assert!(matches!(effect, Effect::JobStarted { job: JobNumber(1), .. }), "{effect:?}");
        let back = checked(Wire::Move(v1::ClusterMove { shard: 1, from_node: to.0, to_node: 0 }));
        assert!(back.command(&state, 0).is_err(), "the map does not have it yet");
        let cancel =
            checked(Wire::CancelJob(1)).command(&state, 0).expect("a running job").expect("a command");
        assert!(apply(&mut state, &cancel).is_ok());
    }

    #[test]
    fn leadership_is_not_transferred_to_a_node_that_is_down() {
        let mut state = formed(3, 8, 3);
        let (number, expected) = (NodeNumber(2), crate::Version(0));
        apply(&mut state, &Command::ReportDown { number, expected, down_since_ms: 1 }).expect("accepted");
        assert!(checked(Wire::Lead(v1::ClusterLead { shard: 1, node: 2 })).command(&state, 0).is_err());
    }

    #[test]
    fn no_op_change_needs_no_command() {
        let mut state = formed(3, 8, 3);
        let node = state.member(NodeNumber(2)).expect("a member").node.clone();
        assert_eq!(MetaChange::Describe(node.clone()).command(&state, 0).expect("a member"), None);
        let newer = MetaChange::Describe(NodeDescription { cores: 7, ..node });
        let command = newer.command(&state, 0).expect("a member").expect("a command");
        assert!(apply(&mut state, &command).is_ok());
        assert_eq!(newer.command(&state, 0).expect("a member"), None);
        let drain = checked(Wire::Drain(2));
        let command = drain.command(&state, 0).expect("a member").expect("a command");
        assert!(apply(&mut state, &command).is_ok());
        assert_eq!(drain.command(&state, 0).expect("a member"), None, "already draining");
        let leader = state.map().shard(ShardNumber(1)).expect("shard 1").preferred_leader;
        let lead = v1::ClusterLead { shard: 1, node: crate::node_of(leader).0 };
        assert_eq!(checked(Wire::Lead(lead)).command(&state, 0).expect("a replica"), None);
    }
}
