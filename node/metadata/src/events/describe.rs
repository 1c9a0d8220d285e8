//! Derives the event that a command causes if it takes effect. Only the leader of shard 0 runs this, before it proposes
//! the command, so a release may reword any text.
//!
//! A message or a reason never contains a key or a prefix, because the permission to monitor reveals none.

use bytes::Bytes;
use krita_proto::admin::SETTINGS;
use krita_proto::events::{EventKind as Kind, format_duration, format_time, format_time_ms};
use krita_proto::keys::prefix_end;
use krita_proto::restore::Phase;
use krita_proto::settings::format_bytes;
use krita_proto::v1;

use crate::command::Command;
use crate::hash_tags::TagPhase;
use crate::job::{Change, Job, JobKind, JobState, Reason};
use crate::map::Replica;
use crate::member::{Member, MemberState, NodeDescription};
use crate::quotas::QuotaCommand;
use crate::settings::Setting;
use crate::state::MetaState;
use crate::transfer::{StartTransfer, Transfer, TransferCause, TransferKind, TransferPlan, TransferReason};
use crate::types::{NodeNumber, ShardNumber, node_of};

/// An event stores only this much of a prefix.
const PREFIX_BYTES_MAX: usize = 128;

const BY_OPERATOR: &str = "an operator requested it";

/// The event of a command that is proposed in `state` at the log time `now_ms`; `None` for a routine command. Its id,
/// its time and the number of a job that it starts are set when the command is applied.
pub fn describe(state: &MetaState, command: &Command, now_ms: u64) -> Option<v1::ClusterEvent> {
    let Event(event) = match command {
        Command::Join(join) => joined(state, &join.node),
        Command::UpdateMember { number, node, .. } => changed(state.member(*number)?, node)?,
        Command::SetMemberState { number, to, .. } => member_state(state.member(*number)?, *to)?,
        Command::ReportDown { number, down_since_ms, .. } => match (state.member(*number)?, down_since_ms) {
            (member, 0) => about(member, Kind::NodeBack, "is back").since(member.down_since_ms, now_ms),
            (member, _) => about(member, Kind::NodeLost, "is down").warning(),
        },
        Command::RemoveMember { number, .. } => {
            let member = state.member(*number)?;
            let event = about(member, Kind::NodeRemoved, "was removed from the cluster");
            let is_its_job =
                |job: &&Job| job.kind == JobKind::Decommission(*number) && !job.state.has_ended();
            match state.jobs().find(is_its_job) {
                Some(job) => event.because("it was decommissioned").ends(job, now_ms),
                None => event.because("it was retired, and its replicas have been replaced"),
            }
        }
        Command::RecordProcesses(processes) => restarted(state, processes.first()?)?,
        Command::RaiseFeature { to, .. } => Event::new(
            Kind::FeatureRaised,
            format!("the feature version was raised from {} to {to}", state.feature),
        )
        .because("every member supports it"),
        Command::SetLeaderZones(zones) => {
            let old = krita_proto::zones::format(&state.settings().leader_zones);
            let message =
                format!("leader_zones was changed from {old} to {}", krita_proto::zones::format(zones));
            Event::new(Kind::SettingChanged, message).because(BY_OPERATOR)
        }
        Command::SetSetting { setting, value, .. } => setting_changed(state, *setting, *value)?,
        Command::SetTagPhase { phase: TagPhase::On, .. } => setting_changed(state, Setting::HashTags, 1)?,
        Command::RecordConfiguration { shard, replicas, .. } => recovered(state, *shard, replicas)?,
        Command::PinLeader { shard, replica, .. } | Command::KeepLeader { shard, replica, .. } => {
            let predicate = format!("was chosen to lead shard {shard}");
            about(state.member(node_of(*replica))?, Kind::LeaderPinned, &predicate)
                .shards(&[*shard])
                .because(BY_OPERATOR)
        }
        Command::StartTransfer(start) => transfer_started(state, start),
        Command::CancelJob { job, .. } => match state.job(*job)?.kind {
            JobKind::Drain(node) | JobKind::Decommission(node) => {
                recommissioned(state.member(node)?).ends(state.job(*job)?, now_ms)
            }
            JobKind::Change(_) | JobKind::Transfer(_) => return None,
        },
        Command::FinishJob { job, state: end, failure, .. } => {
            let job = state.job(*job)?;
            let event = match job.kind {
                JobKind::Change(change) => move_ended(state, &change, *end),
                JobKind::Transfer(transfer) => transfer_ended(state, &transfer, *end),
                JobKind::Drain(node) => about(state.member(node)?, Kind::DrainFinished, "is drained"),
                JobKind::Decommission(_) => return None,
            };
            let event = if failure.is_empty() { event } else { event.because(failure).warning() };
            event.ends(job, now_ms)
        }
        Command::RecordBackup { .. } => Event::new(Kind::BackupFinished, "a backup has finished"),
        Command::RecordRestore(restore) => restored(restore),
        Command::RangeDeleted(deletion) if deletion.erase_prefixes => return None,
        Command::RangeDeleted(deletion) => range_deleted(deletion),
        Command::Standby(next) => standby_changed(state.standby.mode(), next)?,
        Command::Restore(next) if next.phase == Phase::Abandoned as u32 => {
            Event::new(Kind::RestoreAbandoned, "an unfinished restore was abandoned").warning()
        }
        Command::SetArchive(v1::MetaSetArchive { retain_ms: 0, .. }) => {
            Event::new(Kind::ContinuousBackupChanged, "continuous backup was disabled")
        }
        Command::SetArchive(v1::MetaSetArchive { retain_ms, .. }) => Event::new(
            Kind::ContinuousBackupChanged,
            format!("continuous backup was enabled, for outages of up to {}", format_duration(*retain_ms)),
        ),
        Command::ReportArchive(v1::MetaArchiveProgress { last_gap_ms, .. })
        | Command::ResetArchive(v1::MetaArchiveProgress { last_gap_ms, .. })
            if *last_gap_ms > state.archive.state()?.last_gap_ms =>
        {
            Event::new(Kind::ContinuousBackupGap, "continuous backup has a gap")
                .because(
                    "changes or archived files were lost, or the clock went back; see the archiver's log",
                )
                .warning()
        }
        Command::PutFeed(feed) => {
            let message = format!("a feed was set to retain changes for {}", format_duration(feed.retain_ms));
            Event::new(Kind::FeedChanged, message).prefix(&feed.prefix)
        }
        Command::DeleteFeed { prefix } => Event::new(Kind::FeedDeleted, "a feed was deleted").prefix(prefix),
        Command::Quota(QuotaCommand::Set { prefix, limit_bytes }) => {
            let unit = if limit_bytes.trailing_zeros() < 10 || *limit_bytes == 0 { " bytes" } else { "" };
            let message = format!("a storage quota was set to {}{unit}", format_bytes(*limit_bytes));
            Event::new(Kind::QuotaChanged, message).prefix(prefix)
        }
        Command::PutToken { name, terms, .. }
            if terms.rate != state.token(name).map_or(0, |it| it.terms.rate) =>
        {
            let message = match terms.rate {
                0 => format!("the rate of token {name} was deleted"),
                rate => format!("the rate of token {name} was set to {rate} units per second"),
            };
            Event::new(Kind::QuotaChanged, message)
        }
        Command::Quota(QuotaCommand::Delete { prefix }) => {
            Event::new(Kind::QuotaChanged, "a storage quota was deleted").prefix(prefix)
        }
        Command::CreateIndex(index) | Command::CreateTenantIndex(index) => {
            Event::new(Kind::IndexCreated, format!("index {} was created", index.name))
                .prefix(&index.definition.prefix)
        }
        Command::DropIndex(id) => {
            let index = state.indexes().get(*id)?;
            Event::new(Kind::IndexDropped, format!("index {} was dropped", index.name))
                .prefix(&index.definition.prefix)
        }
        // These are steps of a change that has an event of its own, or too frequent to be of interest.
        Command::StartChange(_)
        | Command::PreferLeader { .. }
        | Command::ReportProgress { .. }
        | Command::FailTransfer { .. }
        | Command::SwitchRing { .. }
        | Command::RemoveShard { .. }
        | Command::SetTagPhase { .. }
        | Command::ReportArchive(_)
        | Command::Restore(_)
        | Command::SetRecordSlices(_)
        | Command::SetCursorKey(_)
        | Command::ResetArchive(_)
        | Command::Quota(QuotaCommand::RecordUsage(_))
        | Command::RebuildIndex(_) => return None,
        // Only administrators may see permissions. The audit log has their changes.
        Command::PutRole { .. }
        | Command::DeleteRole { .. }
        | Command::PutToken { .. }
        | Command::DeleteToken { .. }
        | Command::UseToken { .. } => return None,
    };
    Some(event)
}

/// Builds an event.
struct Event(v1::ClusterEvent);

impl Event {
    fn new(kind: Kind, message: impl Into<String>) -> Self {
        let (category, kind) = (kind.category().to_owned(), kind.name().to_owned());
        Self(v1::ClusterEvent { category, kind, message: message.into(), ..Default::default() })
    }

    fn because(self, reason: impl Into<String>) -> Self {
        Self(v1::ClusterEvent { reason: reason.into(), ..self.0 })
    }

    fn warning(self) -> Self {
        Self(v1::ClusterEvent { warning: true, ..self.0 })
    }

    fn nodes(self, nodes: impl IntoIterator<Item = String>) -> Self {
        Self(v1::ClusterEvent { nodes: nodes.into_iter().collect(), ..self.0 })
    }

    fn shards(self, shards: &[ShardNumber]) -> Self {
        Self(v1::ClusterEvent { shards: shards.iter().map(|shard| shard.0).collect(), ..self.0 })
    }

    fn prefix(self, prefix: &[u8]) -> Self {
        let prefix = Bytes::copy_from_slice(&prefix[..prefix.len().min(PREFIX_BYTES_MAX)]);
        Self(v1::ClusterEvent { prefix: Some(prefix), ..self.0 })
    }

    /// Sets the duration, unless `start_ms` is 0, which means unknown.
    fn since(self, start_ms: u64, now_ms: u64) -> Self {
        Self(v1::ClusterEvent {
            duration_ms: (start_ms != 0).then(|| now_ms.saturating_sub(start_ms)),
            ..self.0
        })
    }

    fn ends(self, job: &Job, now_ms: u64) -> Self {
        Self(v1::ClusterEvent { job: job.number.0, ..self.0 }).since(job.started_ms, now_ms)
    }
}

/// An event whose message starts with a member's name.
fn about(member: &Member, kind: Kind, predicate: &str) -> Event {
    let name = &member.node.node_id;
    Event::new(kind, format!("{name} {predicate}")).nodes([name.clone()])
}

fn name_of(state: &MetaState, node: NodeNumber) -> String {
    state.member(node).map_or_else(|| format!("node {node}"), |member| member.node.node_id.clone())
}

fn joined(state: &MetaState, node: &NodeDescription) -> Event {
    let message = format!("{} joined the cluster at {}", node.node_id, node.address);
    let event = Event::new(Kind::NodeJoined, message).nodes([node.node_id.clone()]);
    match state.replaced_member(node) {
        Ok(Some(old)) => event
            .because(format!("it has lost its data, and replaces member {old}, which is retired"))
            .warning(),
        Ok(None) | Err(_) => event,
    }
}

fn changed(member: &Member, new: &NodeDescription) -> Option<Event> {
    let old = &member.node;
    let fields = [
        ("address", old.address.clone(), new.address.clone()),
        ("zone", format!("\"{}\"", old.zone), format!("\"{}\"", new.zone)),
        ("capacity", old.weight.to_string(), new.weight.to_string()),
        ("cores", old.cores.to_string(), new.cores.to_string()),
    ];
    let changes = fields.iter().filter(|(_, old, new)| old != new);
    let changes: Vec<String> =
        changes.map(|(name, old, new)| format!("{name} from {old} to {new}")).collect();
    // A founder's first description replaces placeholders.
    (!changes.is_empty() && member.version.0 != 0)
        .then(|| about(member, Kind::NodeChanged, &format!("changed its {}", changes.join(", "))))
}

fn member_state(member: &Member, to: MemberState) -> Option<Event> {
    Some(match to {
        MemberState::Active if member.state == MemberState::Joining => {
            about(member, Kind::NodeActivated, "is active and can hold replicas")
        }
        MemberState::Active => recommissioned(member),
        MemberState::Draining => about(member, Kind::DrainStarted, "is being drained").because(BY_OPERATOR),
        MemberState::Decommissioning => {
            about(member, Kind::DecommissionStarted, "is being decommissioned").because(BY_OPERATOR)
        }
        MemberState::Retired => about(member, Kind::NodeRetired, "was retired")
            .because("an operator declared its data lost")
            .warning(),
        MemberState::Joining => return None,
    })
}

fn recommissioned(member: &Member) -> Event {
    about(member, Kind::NodeRecommissioned, "is back in service").because(BY_OPERATOR)
}

fn restarted(state: &MetaState, process: &v1::MetaProcess) -> Option<Event> {
    let member = state.member(NodeNumber(process.node_number))?;
    match state.events.process(member.number) {
        Some(old) if old.release != process.release => {
            let predicate = format!("restarted with version {}, after {}", process.release, old.release);
            Some(about(member, Kind::NodeUpgraded, &predicate))
        }
        Some(_) => Some(about(member, Kind::NodeRestarted, "restarted")),
        // The command that enabled events could not carry one.
        None if state.events.processes.is_empty() => Some(
            Event::new(Kind::FeatureRaised, "the cluster records events from now on")
                .because(format!("it has reached feature version {}", state.feature)),
        ),
        None => None,
    }
}

fn setting_changed(state: &MetaState, setting: Setting, value: u64) -> Option<Event> {
    let old = state.settings().get(setting);
    let row = SETTINGS.iter().find(|row| row.number == setting.number()).filter(|_| old != value)?;
    let message = format!("{} was changed from {} to {}", row.name, row.format(old), row.format(value));
    Some(Event::new(Kind::SettingChanged, message).because(BY_OPERATOR))
}

/// Only a forced recovery can change a group that has no quorum, and it leaves a single replica.
fn recovered(state: &MetaState, shard: ShardNumber, replicas: &[Replica]) -> Option<Event> {
    let [survivor] = replicas else { return None };
    let entry = state.map().shard(shard)?;
    let is_retired = |node| state.member(node).is_none_or(|member| member.state == MemberState::Retired);
    let lost = entry.voters().filter(|voter| is_retired(voter.node())).count();
    let name = name_of(state, survivor.node());
    (lost > 0 && 2 * lost >= entry.voters().count()).then(|| {
        Event::new(Kind::ShardRecovered, format!("shard {shard} was recovered from its replica on {name}"))
            .because("it had lost its quorum; acknowledged writes may be lost")
            .nodes([name])
            .shards(&[shard])
            .warning()
    })
}

fn move_ended(state: &MetaState, change: &Change, end: JobState) -> Event {
    let [from, to] = [change.leaves, change.enters].map(|id| id.map(|id| name_of(state, node_of(id))));
    // Every member has a replica of shard 0, so there a change may concern only the vote.
    let is_of_vote = change.leaves_to_learner || (change.enters.is_some() && !change.enters_new);
    let what = format!("a {} of shard {}", if is_of_vote { "vote" } else { "replica" }, change.shard);
    let (verb, done, place) = match (&from, &to) {
        (Some(from), Some(to)) => ("move", "moved", format!("from {from} to {to}")),
        (None, Some(to)) => ("addition", "added", format!("on {to}")),
        (Some(from), None) => ("removal", "removed", format!("from {from}")),
        (None, None) => ("change", "changed", String::new()),
    };
    let reason = match change.reason {
        Reason::Repair => "a replica was lost",
        Reason::Leaving => "its node is being drained or decommissioned",
        Reason::ReplicationFactor if to.is_some() => "the shard had too few replicas",
        Reason::ReplicationFactor => "the shard had too many replicas",
        Reason::Zones => "two replicas shared a zone",
        Reason::Balance => "replicas were distributed unevenly",
        Reason::MetaGroup => "shard 0 needs a replica on every node, and a few voters",
        Reason::Leftover => "an earlier job left it behind",
        Reason::Operator => BY_OPERATOR,
    };
    let event = match end {
        JobState::Failed => Event::new(Kind::MoveFailed, format!("the {verb} of {what} {place} failed")),
        JobState::Cancelled => {
            Event::new(Kind::MoveCancelled, format!("the {verb} of {what} {place} was cancelled"))
        }
        JobState::Done | JobState::Running | JobState::Cancelling => {
            Event::new(Kind::MoveFinished, format!("{what} was {done} {place}")).because(reason)
        }
    };
    event.nodes(from.into_iter().chain(to)).shards(&[change.shard])
}

fn transfer_started(state: &MetaState, start: &StartTransfer) -> Event {
    let source = start.source;
    let event = match start.plan {
        // The new shard gets its number only when the command is applied.
        TransferPlan::Split { .. } => {
            Event::new(Kind::SplitStarted, format!("shard {source} is being split")).shards(&[source])
        }
        TransferPlan::Merge { target, .. } => {
            Event::new(Kind::MergeStarted, format!("shard {source} is being merged into shard {target}"))
                .shards(&[source, target])
        }
        TransferPlan::Shift { target, .. } => Event::new(
            Kind::ShiftStarted,
            format!("a part of shard {source} is being moved to shard {target}"),
        )
        .shards(&[source, target]),
    };
    event.because(transfer_reason(state, start.reason))
}

fn transfer_ended(state: &MetaState, transfer: &Transfer, end: JobState) -> Event {
    let Transfer { source, target, .. } = *transfer;
    let event = match end {
        JobState::Failed => Event::new(Kind::TransferFailed, format!("the {transfer} failed")),
        JobState::Cancelled => Event::new(Kind::TransferCancelled, format!("the {transfer} was cancelled")),
        JobState::Done | JobState::Running | JobState::Cancelling => {
            let (kind, message) = match transfer.kind {
                TransferKind::Split => (
                    Kind::SplitFinished,
                    format!("shard {source} was split into shards {source} and {target}"),
                ),
                TransferKind::Merge => {
                    (Kind::MergeFinished, format!("shard {source} was merged into shard {target}"))
                }
                TransferKind::Shift => {
                    (Kind::ShiftFinished, format!("a part of shard {source} was moved to shard {target}"))
                }
            };
            Event::new(kind, message).because(transfer_reason(state, transfer.reason))
        }
    };
    event.shards(&[source, target])
}

fn transfer_reason(state: &MetaState, TransferReason { cause, bytes, load }: TransferReason) -> String {
    let balances_cores = state.settings().get(Setting::BalanceCores) == 1;
    match cause {
        TransferCause::Operator => BY_OPERATOR.to_owned(),
        TransferCause::Size => format!("its {bytes} bytes exceeded shard_bytes_max"),
        TransferCause::Load => format!("its {load} requests per second exceeded shard_load_max"),
        TransferCause::Cores | TransferCause::Idle | TransferCause::Balance if balances_cores => {
            "the shards did not divide evenly among the cores".to_owned()
        }
        TransferCause::Cores => "the cluster had fewer shards than cores".to_owned(),
        TransferCause::Idle => "both shards were small and idle".to_owned(),
        TransferCause::Balance => "the nodes held unequal shares of the data".to_owned(),
    }
}

fn range_deleted(deletion: &v1::MetaRangeDeletion) -> Event {
    let v1::MetaRangeDeletion { caller, start, end, deleted, complete, before_ms, .. } = deletion;
    // A restore takes a prefix, so the event has the longest one that covers the range.
    let covers = |prefix: &&[u8]| {
        let limit = prefix_end(prefix);
        limit.is_empty() || !end.is_empty() && *end <= limit
    };
    let mut prefixes = (0..=start.len().min(PREFIX_BYTES_MAX)).rev().map(|length| &start[..length]);
    let prefix = prefixes.find(covers).unwrap_or_default();
    let range =
        if start == prefix && *end == prefix_end(prefix) { "a prefix" } else { "a range within a prefix" };
    let (bound, time) = (if *complete { "" } else { "at least " }, format_time_ms(*before_ms));
    let message = format!(
        "{caller} deleted {range} with {bound}{deleted} keys; to undo that, restore with --at {time}"
    );
    Event::new(Kind::RangeDeleted, message).prefix(prefix)
}

fn standby_changed(before: v1::ClusterMode, next: &v1::MetaStandby) -> Option<Event> {
    use v1::ClusterMode::{Demoted, Following, Loading, Primary};
    let message = match (before, next.mode()) {
        (Primary, Primary) | (Demoted, Demoted) | (Loading | Following, Loading | Following) => return None,
        (_, Demoted) => "the cluster was demoted, and is read-only".to_owned(),
        (_, Loading | Following) => "the cluster has become a standby".to_owned(),
        (Demoted, Primary) => "the demotion of the cluster was undone".to_owned(),
        (Loading | Following, Primary) => {
            format!("the standby was promoted with the data of {}", format_time(next.as_of_ms))
        }
    };
    Some(Event::new(Kind::StandbyChanged, message))
}

fn restored(restore: &v1::ClusterRestore) -> Event {
    let what = if restore.of_prefix { "a prefix" } else { "all keys" };
    let what = format!("a restore of {what} as of {}", format_time(restore.as_of_ms));
    match restore.keys {
        None => Event::new(Kind::RestoreStarted, format!("{what} has started")),
        Some(keys) => Event::new(Kind::RestoreFinished, format!("{what} has finished, with {keys} keys")),
    }
}
