//! What bad blocks mean for applying the log and for requests. Owned by the replica; `repair::ranges` drives it, and
//! has the safety argument.

use std::time::Duration;

use krita_engine::{DamagedRange, KeyRange, Space};
use krita_node_failure::Failure;
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{Commands, WriteCommand};
use krita_proto::error::ErrorCode;
use krita_proto::lost_range::space_name;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{Index, ReplicaId};
use krita_runtime::Instant;

use crate::replica::Health;
use crate::replica::proposals::Proposals;
use crate::replica::unapplied::Unapplied;

/// A repair or a skip ends a stall sooner than this.
const LONG_STALL: Duration = Duration::from_secs(3);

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
}

impl Damage {
    /// Whether the entry must wait for a repair task.
    #[inline]
    pub(super) fn holds(&self, index: Index) -> bool {
        self.is_dropping
            || self.skipped.is_some_and(|skipped| index > skipped)
            || matches!(self.stall, Some((at, Stall::Superseded, _)) if at == index && at > self.adopted_at)
    }

    /// Replaces the next entry's commands if the shard has skipped it.
    #[inline]
    pub(super) fn replace_if_skipped(
        &self,
        index: Index,
        commands: &mut Commands,
        proposals: &mut Proposals,
    ) {
        if self.skipped == Some(index) {
            // The skip is not durable yet, and another copy of the request may have been applied.
            proposals.fail_entry(index, &Failure::unknown_outcome(lost_failure().message));
            *commands = no_ops_for(index, commands);
        }
    }

    /// Whether the command adopts the state of another replica than `id`, so that its entry must wait for a snapshot.
    #[inline]
    pub(super) fn is_superseded_by(&self, index: Index, command: &WriteCommand, id: ReplicaId) -> bool {
        matches!(command.step(), Some(Step::Adopt(chosen)) if *chosen != id.0) && index > self.adopted_at
    }

    pub(crate) fn record_stall(&mut self, index: Index, stall: Stall, now: Instant) {
        let since = self.stall.filter(|(at, ..)| *at == index).map_or(now, |(.., since)| since);
        self.stall = Some((index, stall, since));
    }
}

/// The error of a request that needs a lost block.
pub(crate) fn lost_failure() -> Failure {
    let message = "cannot read a key: its block is corrupt, and no replica can repair it; `kritactl status` shows \
                   the lost range";
    Failure::new(ErrorCode::Corruption, message)
}

pub(crate) fn range_to_wire(shard: ShardNumber, space: Space, keys: &KeyRange) -> v1::SpaceRange {
    let KeyRange { start, end } = keys.clone();
    v1::SpaceRange { shard: shard.0, space: space.0.into(), start, end: end.unwrap_or_default() }
}

impl<'a> Health<'a> {
    /// Why the next entry cannot be applied, if the last attempt has failed.
    pub(crate) fn stall(&self) -> Option<Stall> {
        self.stall_since().map(|(stall, _)| stall)
    }

    /// Like [`Self::stall`], once it has lasted for seconds.
    #[inline]
    pub(crate) fn long_stall(&self) -> Option<Stall> {
        let (stall, since) = self.stall_since()?;
        (self.state.source.runtime.now().since(since) >= LONG_STALL).then_some(stall)
    }

    #[inline]
    fn stall_since(&self) -> Option<(Stall, Instant)> {
        let (index, stall, since) = self.damage.stall?;
        (index == self.state.applied.next()).then_some((stall, since))
    }

    /// Whether the next entry needs a block that no replica has.
    #[inline]
    pub fn needs_lost_block(&self) -> bool {
        matches!(self.stall(), Some(Stall::Unreadable | Stall::Corrupt))
    }

    /// The error for a request that would wait behind such an entry, once a skip is no longer likely. It names no key.
    #[inline]
    pub(crate) fn stall_failure(&self) -> Option<Failure> {
        (self.needs_lost_block() && self.long_stall().is_some()).then(|| {
            let shard = self.group.shard();
            let message = format!(
                "shard {shard} cannot apply its log, because an entry needs a lost range that no replica can repair; \
                 see `kritactl status`, and run `kritactl shard drop-lost {shard}`"
            );
            Failure::new(ErrorCode::Corruption, message)
        })
    }

    /// The first ranges that no replica can repair.
    pub fn lost_ranges(&self) -> impl Iterator<Item = v1::SpaceRange> + use<'a> {
        let shard = self.group.shard();
        self.damage.lost.iter().take(LISTED_MAX).map(move |it| range_to_wire(shard, it.space, &it.keys))
    }

    /// A line for the node's status, if the replica has bad blocks. It names no key.
    pub fn damage_problem(&self) -> Option<String> {
        let shard = self.group.shard();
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
            let cause =
                self.state.store().damaged_ranges(self.state.engine_shard()).into_iter().next()?.cause;
            return Some(format!(
                "shard {shard} has a bad block, and is waiting for a copy from another replica: {cause}"
            ));
        };
        let effect = match self.long_stall() {
            Some(_) => "its log needs them, so it accepts no writes, and serves only reads of other keys",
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

/// What a replica applies instead of the commands of a skipped entry.
#[cold]
fn no_ops_for(index: Index, commands: &[WriteCommand]) -> Commands {
    // A get may have returned a sum at the version of a skipped finish, so no later add may get a lower version.
    let finishes =
        commands.iter().filter_map(WriteCommand::step).filter(|it| matches!(it, Step::Finish { .. }));
    let advance = finishes.map(Step::version).max().map(|it| Step::History(HistoryStep::Advance(it)));
    // The no-ops have the same log time, on which promises to watches rely.
    let no_op = |step| WriteCommand::of_step(commands[0].log_time_ms(), Default::default(), Vec::new(), step);
    [Step::Skip(index.0)].into_iter().chain(advance).map(|it| no_op(it).expect("the step is valid")).collect()
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::step::{Decision, TransactionId};
    use krita_node_machine::{EntryCursor, Machine};

    use super::*;
    use crate::replica::key_count::tests::NoKeys;

    #[test]
    fn skipped_finish_keeps_its_locks_but_advances_the_clock() {
        let [first, second] =
            [1, 2].map(|number| TransactionId { number, deadline_ms: 9, ..Default::default() });
        let command =
            |step| WriteCommand::of_step(1, Default::default(), Vec::new(), step).unwrap().clocked();
        let mut machine = Machine::new();
        machine.apply(1, &command(Step::Prepare(first)), &NoKeys);
        let finish = Step::Finish { transaction: first, decision: Decision::Commit { version: 70_000 } };
        let entry = [Step::Prepare(second), finish].map(command);
        let mut cursor = EntryCursor::new(2);
        for no_op in no_ops_for(Index(2), &entry) {
            machine.apply_next(&mut cursor, &no_op, &NoKeys);
        }
        assert!(machine.version() >= 70_000);
        assert_eq!(machine.transactions().prepared().collect::<Vec<_>>(), [first]);
        assert_eq!(no_ops_for(Index(2), &entry[..1]).len(), 1, "as in earlier releases");
    }
}
