//! What bad blocks mean for applying the log and for requests. Owned by the replica; `repair::ranges` drives it, and
//! has the safety argument.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_engine::{DamagedRange, KeyRange, Space};
use krita_node_base::failure::Failure;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::Step;
use krita_proto::error::ErrorCode;
use krita_proto::lost_range::space_name;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{Index, ReplicaId};
use krita_runtime::Instant;

use crate::replica::Replica;
use crate::replica::fork::{ADMITTED_BYTES_MAX, Fork};
use crate::replica::unapplied::Unapplied;

/// A repair or a skip ends a stall sooner than this.
const LONG_STALL: Duration = Duration::from_secs(3);

/// A skip is permanent, and a fork rules it out. So a leader that may skip the entry tries that for this long.
const SKIP_TIMEOUT: Duration = Duration::from_secs(10);

/// A damaged member repeats its report with each round of repairs. The report that it is intact again may be lost.
const REPORT_LIFETIME: Duration = Duration::from_secs(20);

/// The most lost ranges of a shard that a status lists.
const LISTED_MAX: usize = 16;

/// Why a replica cannot apply its next entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stall {
    /// The entry needs a bad block.
    Damaged,
    /// It needs a block that has no copy, and that the device does not read.
    Unreadable,
    /// It needs a block that has no copy, and that fails its checksum.
    Corrupt,
    /// It adopts the state of another replica.
    Superseded,
}

/// A replica's part in the repair of its bad blocks. None of it is stored: reads find the blocks again.
#[derive(Default)]
pub(crate) struct Damage {
    /// The last entry that could not be applied, why, and since when.
    stall: Option<(Index, Stall, Instant)>,
    /// The ranges for which a round of repairs found that no replica has a copy.
    pub(crate) lost: Vec<DamagedRange>,
    /// The applied index when a range was last found to be lost. Entries up to it may have read that range.
    pub(crate) lost_at: Index,
    /// The entry to apply as a no-op. No later one is applied while this is set.
    pub(crate) skipped: Option<Index>,
    /// Nothing is applied while the replica drops keys.
    pub(crate) is_dropping: bool,
    /// The operator has chosen this replica at this index, which overrides earlier choices.
    pub(crate) adopted_at: Index,
    /// What the rest of the log may write, while this replica leads and is stalled by a lost block.
    pub(crate) unapplied: Option<Box<Unapplied>>,
    /// `Some` while the applied state is a fork.
    pub(crate) fork: Option<Box<Fork>>,
    /// The last entry that a discarded fork had applied.
    pub(super) forked_through: Index,
    /// When other members last reported that they are damaged.
    reports: BTreeMap<ReplicaId, Instant>,
}

impl Damage {
    /// Records what a member's probe says about that member.
    pub(crate) fn record_report(&mut self, probe: &v1::RepairRequest, now: Instant) {
        let sender = ReplicaId(probe.sender);
        self.reports.retain(|id, at| *id != sender && now.since(*at) < REPORT_LIFETIME);
        if probe.is_sender_damaged {
            self.reports.insert(sender, now);
        }
    }

    /// Whether another member has no complete copy of the shard, whatever its log has.
    pub(crate) fn is_reported_by(&self, member: ReplicaId, now: Instant) -> bool {
        self.reports.get(&member).is_some_and(|at| now.since(*at) < REPORT_LIFETIME)
    }

    /// Whether the entry must wait for a repair task.
    #[inline]
    pub(super) fn holds(&self, index: Index) -> bool {
        self.is_dropping
            || self.fork.as_ref().is_some_and(|fork| fork.is_halted)
            || self.skipped.is_some_and(|skipped| index > skipped)
            || matches!(self.stall, Some((at, Stall::Superseded, _)) if at == index && at > self.adopted_at)
    }

    /// Why the last attempt to apply this entry has failed, and since when.
    #[inline]
    pub(super) fn stall_at(&self, index: Index) -> Option<(Stall, Instant)> {
        self.stall.filter(|(at, ..)| *at == index).map(|(_, stall, since)| (stall, since))
    }

    /// Whether a fork is applying the log.
    pub(crate) fn has_running_fork(&self) -> bool {
        self.fork.as_ref().is_some_and(|fork| !fork.is_halted)
    }

    /// Removes the fork, and all that refers to its state.
    pub(super) fn take_fork(&mut self, applied: Index) -> Option<Box<Fork>> {
        let fork = self.fork.take()?;
        self.forked_through = self.forked_through.max(applied);
        self.stall = None;
        self.unapplied = None;
        Some(fork)
    }

    pub(super) fn record_stall(&mut self, index: Index, stall: Stall, now: Instant) {
        let since = self.stall.filter(|(at, ..)| *at == index).map_or(now, |(.., since)| since);
        self.stall = Some((index, stall, since));
    }
}

/// What is applied in place of a skipped command. It has the same log time, on which promises to watches rely.
#[cold]
pub(super) fn no_op(index: Index, skipped: &WriteCommand) -> WriteCommand {
    WriteCommand::of_step(skipped.log_time_ms(), Default::default(), Vec::new(), Step::Skip(index.0))
        .expect("the step has no limits")
}

/// The error of a request that needs a lost block.
pub(crate) fn lost_failure() -> Failure {
    let message = "cannot read a key: its block is corrupt, and no replica can repair it; `kritactl status` shows \
                   the lost range";
    Failure::new(ErrorCode::Corruption, message)
}

/// The error of a request that depends on an entry that needs a lost block.
pub(crate) fn stalled_failure() -> Failure {
    let message = "the shard cannot apply its log: an entry needs a corrupt block that no replica can repair; see \
                   `kritactl status`";
    Failure::new(ErrorCode::Corruption, message)
}

pub(crate) fn range_to_wire(shard: ShardNumber, space: Space, keys: &KeyRange) -> v1::SpaceRange {
    let KeyRange { start, end } = keys.clone();
    v1::SpaceRange { shard: shard.0, space: space.0.into(), start, end: end.unwrap_or_default() }
}

impl Replica {
    /// Why the entry after [`Self::exact_applied`] cannot be applied, if the last attempt has failed.
    pub(crate) fn stall(&self) -> Option<Stall> {
        self.stall_since().map(|(stall, _)| stall)
    }

    /// Like [`Self::stall`], once it has lasted for seconds.
    #[inline]
    pub(crate) fn long_stall(&self) -> Option<Stall> {
        let (stall, since) = self.stall_since()?;
        (self.source().runtime.now().since(since) >= LONG_STALL).then_some(stall)
    }

    /// The stall, if this replica should start a fork because of it.
    pub(crate) fn stall_to_fork(&self) -> Option<(Stall, Instant)> {
        let next = self.applied().next();
        let (stall, since) = self.stall_since()?;
        let is_due = matches!(stall, Stall::Corrupt | Stall::Unreadable)
            && self.is_leader()
            && self.lifecycle.may_discard()
            && self.damage.fork.is_none()
            && self.damage.skipped.is_none()
            && !self.damage.is_dropping
            && !self.damage.lost.is_empty()
            && (!self.may_skip(next) || self.source().runtime.now().since(since) >= SKIP_TIMEOUT);
        is_due.then_some((stall, since))
    }

    #[inline]
    fn stall_since(&self) -> Option<(Stall, Instant)> {
        self.damage
            .fork
            .as_ref()
            .map(|fork| fork.stall)
            .or_else(|| self.damage.stall_at(self.applied().next()))
    }

    /// Whether a fork has no capacity for new writes.
    pub(crate) fn is_fork_full(&self) -> bool {
        self.store().fork_bytes(self.engine_shard()).is_some_and(|bytes| bytes >= ADMITTED_BYTES_MAX)
    }

    pub(crate) fn record_stall(&mut self, stall: Stall, now: Instant) {
        self.damage.record_stall(self.applied().next(), stall, now);
    }

    /// Whether this leader knows that no client has the outcome of an unapplied entry, or of a later one.
    pub(crate) fn may_skip(&self, index: Index) -> bool {
        self.damage.fork.is_none() && self.raft().term_of(index) == Some(self.raft().term())
    }

    /// The error for a request that would wait behind an entry that needs a lost block.
    #[inline]
    pub(crate) fn stall_failure(&self) -> Option<Failure> {
        let needs_lost_block = matches!(self.long_stall()?, Stall::Unreadable | Stall::Corrupt);
        (needs_lost_block && !self.damage.has_running_fork()).then(stalled_failure)
    }

    /// The first ranges that no replica can repair.
    pub fn lost_ranges(&self) -> impl Iterator<Item = v1::SpaceRange> {
        self.damage.lost.iter().take(LISTED_MAX).map(|it| range_to_wire(self.shard(), it.space, &it.keys))
    }

    /// A line for the node's status, if the replica has bad blocks. It names no key.
    pub fn damage_problem(&self) -> Option<String> {
        let shard = self.shard();
        if self.lifecycle.has_only_log {
            return Some(format!(
                "shard {shard} cannot open its state, and is waiting for a snapshot; if a read error is the cause, \
                 it also resumes when that passes"
            ));
        }
        let command = format!("`kritactl shard drop-lost {shard} --accept-data-loss`");
        if self.stall() == Some(Stall::Superseded) {
            return Some(format!(
                "shard {shard} is waiting for a snapshot from the replica that has dropped its lost keys; if that \
                 replica is permanently lost, repeat {command}"
            ));
        }
        let Some(lost) = self.damage.lost.first() else {
            let cause = self.store().damaged_ranges(self.engine_shard()).into_iter().next()?.cause;
            return Some(format!(
                "shard {shard} has a bad block, and is waiting for a copy from another replica: {cause}"
            ));
        };
        let effect = match self.long_stall() {
            Some(_) if !self.is_leader() => "its log needs them, so it serves only some requests",
            Some(_) if self.damage.has_running_fork() && !self.is_fork_full() => {
                "its log needs them, so it serves its other keys from memory, up to a limit"
            }
            Some(_) => "its log needs them, so it accepts no writes, and serves only some reads",
            None => "its other keys are served",
        };
        Some(format!(
            "shard {shard} has lost {} that no replica can repair ({}); {effect}; drop them with {command}, and get \
             lost keys back with `kritactl backup restore --prefix`",
            space_name(lost.space.0.into()),
            lost.cause
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_damaged_until_it_withdraws_its_report_or_the_report_expires() {
        let probe =
            |sender, is_sender_damaged| v1::RepairRequest { sender, is_sender_damaged, ..Default::default() };
        let now = Instant::default();
        let mut damage = Damage::default();
        for report in [probe(1, true), probe(2, true), probe(2, false)] {
            damage.record_report(&report, now);
        }
        assert_eq!([1, 2, 3].map(|id| damage.is_reported_by(ReplicaId(id), now)), [true, false, false]);
        assert!(!damage.is_reported_by(ReplicaId(1), now + REPORT_LIFETIME));
    }
}
