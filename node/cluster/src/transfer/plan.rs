//! Decides the next step of a transfer: a pure function of the metadata and of the two shards' reports.
//!
//! The driver reads the job, then the target, then the source. The map changes after the take-over, which follows the
//! seal. So only a forced recovery can make a later reading lag behind an earlier one.

use std::time::Duration;

use krita_node_machine::command::transfer::{Outgoing, TransferAction, TransferId};
use krita_node_machine::ownership::Stage;
use krita_node_metadata::planner::preconditions::{NO_SPACE, has_nodes, has_voters, needed_bytes};
use krita_node_metadata::{
    Job, JobKind, JobState, MemberState, MetaState, ShardNumber, Transfer, TransferKind, TransferPhase,
};

use crate::transfer::recovery::is_erased;
use crate::transfer::remote::Report;

/// A split is cancelled if its new shard has not responded for this long. While the new shard has fewer than three
/// voters, one corrupt replica costs it its quorum permanently, although every node is up.
pub(super) const NEW_SHARD_TIMEOUT: Duration = Duration::from_secs(30);

const TARGET_LOST: &str = "the new shard has no quorum: its replicas are down or corrupt";
const ENDED_BY_SHARD: &str = "a shard cancelled the transfer; its leader's log has the reason";

/// What the driver does next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Next {
    Wait,
    /// Commit this step in a shard's log.
    Order(ShardNumber, TransferAction),
    /// Change the map.
    Switch,
    /// Cancel the job for this reason.
    Fail(&'static str),
    /// End the job. It ends as done if the map has been switched, and as cancelled otherwise.
    Finish,
}

/// One job, and what its shards have reported; `None` if a shard is unavailable.
pub(super) struct Situation<'a> {
    pub(super) state: &'a MetaState,
    pub(super) job: &'a Job,
    pub(super) transfer: Transfer,
    pub(super) source: Option<&'a Report>,
    pub(super) target: Option<&'a Report>,
    /// The time since the target last responded, or since this driver started.
    pub(super) target_silence: Duration,
    /// The free space on the fullest disk that could get a replica of the target, if known.
    pub(super) least_free_bytes: Option<u64>,
}

/// One shard's progress in the transfer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Unavailable,
    NotStarted,
    /// The shard has offered or accepted the range.
    Started,
    Sealed,
    Released,
    Cancelled,
    /// The shard was reset, or is a target that has taken over the range or abandoned the transfer.
    Ended,
}

impl Situation<'_> {
    pub(super) fn next(&self) -> Next {
        let (source, target) = (self.side(self.source), self.side(self.target));
        match self.transfer.phase {
            TransferPhase::Copying if self.has_taken_over() => Next::Switch,
            TransferPhase::Copying => self.before_switch(source, target),
            TransferPhase::Switched => self.after_switch(source, target),
        }
    }

    /// Whether the target should keep its single replica for now, so that it can install a seed.
    pub(super) fn awaits_seed(&self) -> bool {
        // If nodes or disk space are short, the split first gets all its replicas and checks their disks.
        let can_start = || {
            has_nodes(self.state, &self.transfer)
                && self.source.is_none_or(|it| {
                    let free_bytes = it.free_bytes.min(self.least_free_bytes.unwrap_or(u64::MAX));
                    free_bytes > needed_bytes(self.state, &self.transfer, it.stored_bytes)
                })
        };
        // A second member would end a running seed, so one missing report must not admit it.
        may_seed(self.state, self.job, &self.transfer)
            && self.has_live_quorum(self.transfer.source)
            && matches!(self.side(self.source), Side::Unavailable | Side::NotStarted | Side::Started)
            && match self.side(self.target) == Side::NotStarted {
                true => can_start(),
                false => {
                    self.target.is_none_or(|it| it.ownership.accepts_seed(TransferId(self.job.number.0)))
                }
            }
    }

    fn before_switch(&self, source: Side, target: Side) -> Next {
        let is_cancelling = self.job.state == JobState::Cancelling;
        match source {
            Side::Unavailable => Next::Wait,
            Side::NotStarted | Side::Started if is_cancelling => self.order_source(TransferAction::Cancel),
            Side::NotStarted | Side::Started => self.start(source, target),
            // The seal in the source's log is final, so a cancellation comes too late.
            Side::Sealed => self.await_take_over(target),
            // A forced recovery of shard 0 has discarded the switch.
            Side::Released if !self.source_owns_range() => Next::Switch,
            // Shard 0 has also lost the records of later transfers. Ending the job would remove a new shard that may
            // have the keys.
            Side::Ended if !self.source_owns_range() => Next::Wait,
            Side::Released | Side::Cancelled | Side::Ended if !is_cancelling => Next::Fail(ENDED_BY_SHARD),
            Side::Released | Side::Cancelled | Side::Ended => match target {
                // Finish a cancelled split without waiting: its new shard is removed, even if it is unavailable.
                _ if self.transfer.kind == TransferKind::Split => Next::Finish,
                Side::Unavailable => Next::Wait,
                Side::NotStarted | Side::Started => self.order_target(TransferAction::Abandon),
                Side::Sealed | Side::Released | Side::Cancelled | Side::Ended => Next::Finish,
            },
        }
    }

    /// Starts the transfer on both shards, and then checks that the target can continue.
    fn start(&self, source_side: Side, target_side: Side) -> Next {
        let Transfer { range, target: number, .. } = self.transfer;
        let (Some(source), Some(target)) = (self.source, self.target) else {
            return if self.is_new_shard_lost() { Next::Fail(TARGET_LOST) } else { Next::Wait };
        };
        let is_purging = source.is_purging() || target.is_purging();
        let needed_bytes = needed_bytes(self.state, &self.transfer, source.stored_bytes);
        // A new shard starts with the placement with which the cluster was formed, and may not have caught up yet.
        let uses_tags = self.state.map().ring().placement().uses_tags();
        match target_side {
            Side::NotStarted if [source.has_hash_tags, target.has_hash_tags] != [uses_tags; 2] => Next::Wait,
            Side::NotStarted if is_purging => Next::Wait,
            Side::NotStarted if target.free_bytes <= needed_bytes => Next::Fail(NO_SPACE),
            Side::NotStarted if !has_voters(self.state, &self.transfer) && !self.awaits_seed() => Next::Wait,
            Side::NotStarted => self.order_target(TransferAction::Accept(range)),
            Side::Started if target.free_bytes == 0 => Next::Fail(NO_SPACE),
            Side::Started if source_side == Side::NotStarted => {
                self.order_source(TransferAction::Offer(Outgoing { range, target: number }))
            }
            Side::Started | Side::Unavailable => Next::Wait,
            Side::Sealed | Side::Released | Side::Cancelled | Side::Ended => Next::Fail(ENDED_BY_SHARD),
        }
    }

    /// Decides the next step when the source has sealed the range and the map has not changed yet. If the target can
    /// never take over, the source serves the range again.
    fn await_take_over(&self, target: Side) -> Next {
        match target {
            Side::Unavailable if is_erased(self.state, self.transfer.target) => {
                self.reset(self.transfer.source)
            }
            // The target may have taken over already.
            Side::Unavailable | Side::Started => Next::Wait,
            Side::NotStarted => self.order_target(TransferAction::Accept(self.transfer.range)),
            Side::Sealed | Side::Released | Side::Cancelled | Side::Ended => self.reset(self.transfer.source),
        }
    }

    fn after_switch(&self, source: Side, target: Side) -> Next {
        if !self.has_taken_over() {
            return self.repeat(source, target);
        }
        match source {
            Side::Unavailable => Next::Wait,
            Side::Sealed => self.order_source(TransferAction::Release),
            // A forced recovery has discarded the source's seal, so both shards serve the range.
            Side::NotStarted | Side::Started | Side::Cancelled => self.reset(self.transfer.source),
            Side::Released | Side::Ended if self.source_owns_range() => self.reset(self.transfer.source),
            // Wait for the purge to finish. Until then, the planner would overestimate the source's size.
            Side::Released | Side::Ended if self.source.is_some_and(Report::is_purging) => Next::Wait,
            Side::Released | Side::Ended => Next::Finish,
        }
    }

    /// Decides the next step if the map has changed, but the target is unavailable or has lost its take-over. The job
    /// cannot be cancelled, so the range is copied again if the source still has it.
    fn repeat(&self, source: Side, target: Side) -> Next {
        let Transfer { range, target: number, .. } = self.transfer;
        match (source, target) {
            (Side::Unavailable, _) | (_, Side::Unavailable) => Next::Wait,
            (Side::Released | Side::Ended, _) => self.reset(number),
            // The journal is gone, so the imports cannot be brought up to date.
            (Side::Cancelled, Side::Started) => self.order_target(TransferAction::Abandon),
            (Side::Cancelled, _) => self.order_source(TransferAction::Reopen),
            (_, Side::Ended) => self.order_target(TransferAction::Reopen),
            (_, Side::NotStarted) if self.target.is_some_and(Report::is_purging) => Next::Wait,
            (_, Side::NotStarted) => self.order_target(TransferAction::Accept(range)),
            (Side::NotStarted, Side::Started) => {
                self.order_source(TransferAction::Offer(Outgoing { range, target: number }))
            }
            (Side::Started | Side::Sealed, Side::Started)
            | (_, Side::Sealed | Side::Released | Side::Cancelled) => Next::Wait,
        }
    }

    fn source_owns_range(&self) -> bool {
        self.source.is_some_and(|source| source.ownership.owns(self.transfer.range))
    }

    fn side(&self, report: Option<&Report>) -> Side {
        report.map_or(Side::Unavailable, |report| match report.stage(TransferId(self.job.number.0)) {
            Stage::None => Side::NotStarted,
            Stage::Offered(_) | Stage::Importing(_) => Side::Started,
            Stage::Sealed(_) => Side::Sealed,
            Stage::Released => Side::Released,
            Stage::Cancelled => Side::Cancelled,
            Stage::TakenOver | Stage::Abandoned | Stage::Reset => Side::Ended,
        })
    }

    fn has_taken_over(&self) -> bool {
        self.target.is_some_and(|target| target.has_taken_over(self.transfer.range))
    }

    /// Whether a split's target lacks a quorum. The source still has all of the target's data, so the split is
    /// cancelled.
    fn is_new_shard_lost(&self) -> bool {
        self.transfer.kind == TransferKind::Split
            && (!self.has_live_quorum(self.transfer.target) || self.target_silence >= NEW_SHARD_TIMEOUT)
    }

    fn has_live_quorum(&self, shard: ShardNumber) -> bool {
        let Some(shard) = self.state.map().shard(shard) else { return false };
        let members = shard.voters().filter_map(|voter| self.state.member(voter.node()));
        let live = members.filter(|member| !member.is_down() && member.state != MemberState::Retired).count();
        2 * live > shard.voters().count()
    }

    fn reset(&self, shard: ShardNumber) -> Next {
        Next::Order(shard, TransferAction::Reset(self.state.map().range_of(shard)))
    }

    fn order_source(&self, action: TransferAction) -> Next {
        Next::Order(self.transfer.source, action)
    }

    fn order_target(&self, action: TransferAction) -> Next {
        Next::Order(self.transfer.target, action)
    }
}

/// Whether the metadata allows a seed for this transfer.
pub(super) fn may_seed(state: &MetaState, job: &Job, transfer: &Transfer) -> bool {
    is_seedable(state, transfer.target)
        && (job.state, transfer.kind, transfer.phase)
            == (JobState::Running, TransferKind::Split, TransferPhase::Copying)
}

/// Whether the shard's members have never changed. A map that lacks the shard is outdated.
pub(super) fn is_seedable(state: &MetaState, target: ShardNumber) -> bool {
    state.map().shard(target).is_none_or(|shard| shard.configuration_index == 0)
}

/// Whether the shard was created for a split that was cancelled, so that it has never owned anything.
pub(super) fn is_unused(state: &MetaState, shard: ShardNumber) -> bool {
    state.jobs().filter(|job| job.state.has_ended()).any(|job| match job.kind {
        JobKind::Transfer(Transfer { kind, target, phase, .. }) => {
            (kind, target, phase) == (TransferKind::Split, shard, TransferPhase::Copying)
        }
        JobKind::Change(_) | JobKind::Drain(_) | JobKind::Decommission(_) => false,
    })
}
