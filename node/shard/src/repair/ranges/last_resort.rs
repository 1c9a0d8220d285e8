//! Keeps a shard working although no replica can provide some of its keys, and drops those keys on command.
//!
//! # Skipping an entry
//!
//! The leader refuses writes that depend on a key that it knows to be lost. But often such a write is what finds the
//! bad block, after it has committed. The leader then commits [`Step::Skip`]. Each stalled replica finds that step
//! ahead in its log, and applies the entry as a no-op. The leader does so only if it cannot take effect anywhere:
//!
//! - The entry is of its own term, so no client has its outcome, and the shard may reject it.
//! - Every other member is stalled at it by a checksum failure, or can pass it only with a snapshot. A read error does
//!   not count, because it may pass on one member.
//!
//! A replica applies nothing further until a checkpoint covers the no-op, and then no longer sends the entry to others.
//! So neither a restart nor a new member applies it after all. The no-op changes the state hash, which exposes a
//! replica whose block has become readable again in between.
//!
//! Any other entry that needs a lost block stalls the shard until the keys are dropped. After a restart, for example,
//! the entry may have been acknowledged. The leader then rejects writes, and serves the
//! [reads that depend on no later entry](crate::replica::unapplied).
//!
//! # Dropping keys
//!
//! Which keys of a lost range are unreadable depends on a replica's files, and deleting the whole range would destroy
//! readable ones. So the leader's state becomes the shard's:
//!
//! 1. The leader stops applying, writes a checkpoint, and commits [`Step::Adopt`] with its own ID.
//! 2. It deletes the keys that neither it nor a peer can read, including their older values, and continues.
//! 3. No other replica applies that step. Each stalls there, keeps voting, and asks for a snapshot.
//!
//! Every state after the step thus descends from the leader's, wherever it crashes. If its node is lost before it has
//! sent a snapshot, the operator repeats the command, and the later step supersedes the earlier.

use std::rc::Rc;

use krita_engine::{DamagedRange, EntryRecord, Space};
use krita_node_failure::Failure;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{Commands, WriteCommand, decode_commands};
use krita_node_machine::ownership::Stage;
use krita_node_machine::{Machine, spaces};
use krita_node_request::raft_wire::kind_of;
use krita_node_request::responder::Responder;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{EntryKind, Index};
use krita_runtime::OwnedFuture;
use prost::Message as _;

use super::{APPLY_TIMEOUT, Members, POLL_INTERVAL, RangeRepairer, Target, failed, unusable};
use crate::handles::leader_handle::deposed;
use crate::replica::Replica;
use crate::replica::damage::{Stall, range_to_wire};
use crate::replica::unapplied::Unapplied;

/// The most bytes of the log that are read at a time.
const READ_BYTES_MAX: usize = 1 << 20;

const MAY_HAVE_COPY: &str = "another replica may have a copy; wait for the repair, and start stopped nodes, or run \
                             `kritactl node retire` for those that are permanently lost";

impl RangeRepairer {
    /// Lists a shard's lost ranges, and drops their unreadable keys if the list has this digest.
    pub fn drop_lost(
        self: Rc<Self>,
        shard: ShardNumber,
        digest: u64,
        responder: Responder,
    ) -> OwnedFuture<()> {
        Box::pin(async move {
            let Some(target) = self.replicas.inspect(shard, |replica| self.target(replica)) else {
                return responder.fail(&unusable());
            };
            if !self.dropping.borrow_mut().insert(target.id) {
                return responder.fail(&Failure::unavailable("the shard is already dropping its lost keys"));
            }
            responder.result(target.drop_lost(digest).await);
            self.replicas.with_replica(shard, |replica| replica.damage.is_dropping = false);
            self.dropping.borrow_mut().remove(&target.id);
        })
    }
}

impl Target {
    /// Skips the next entry if the log says so. On the leader, it first decides that.
    pub(super) async fn skip_lost_entry(&self, members: &Members) -> Result<(), Failure> {
        if let Some(next) = self.inspect(|it| it.health().stall().map(|_| it.applied().next()))?
            && self.inspect(|it| it.damage.skipped.is_none())?
        {
            if self.inspect(|it| !it.damage.lost.is_empty())? {
                // A restart must not replay earlier entries, which may have read the block before it went bad.
                self.checkpoint().await?;
            }
            if self.is_skipped(next).await? || self.decide_to_skip(next, members).await? {
                tracing::warn!(
                    shard = self.shard.0,
                    index = next.0,
                    "skipping a write that needs a lost key"
                );
                self.change(|it| it.damage.skipped = Some(next).filter(|next| *next > it.applied()))?;
            }
        }
        if let Some(skipped) = self.inspect(|it| it.damage.skipped)?
            && self.has_applied(skipped).await
        {
            self.checkpoint().await?;
            self.change(|replica| {
                if replica.damage.skipped.take().is_some() {
                    replica.raft_mut().log_truncated_before(skipped.next());
                }
            })?;
        }
        Ok(())
    }

    /// Extends a stalled leader's [`Unapplied`] to the end of its log, and frees that of any other replica.
    pub(super) async fn list_unapplied(&self) -> Result<(), Failure> {
        let origin = self.inspect(|it| {
            (it.health().needs_lost_block() && it.is_leader()).then(|| (it.raft().term(), it.applied()))
        })?;
        if self.inspect(|it| it.damage.unapplied.as_ref().map(|it| it.origin))? != origin {
            self.change(|it| it.damage.unapplied = origin.map(|origin| Box::new(Unapplied::new(origin))))?;
        }
        let through = self.inspect(|it| it.raft().durable_through())?;
        while let Some(last) = self.inspect(|it| it.damage.unapplied.as_ref().map(|it| it.through))?
            && last < through
        {
            let records = self.read_log(last.next(), through).await?;
            let last = Index(records.last().ok_or_else(unusable)?.index.0);
            self.change(|replica| {
                let Some(mut unapplied) = replica.damage.unapplied.take() else { return };
                for record in records.iter().filter(|it| kind_of(it.kind.into()) == Some(EntryKind::Command))
                {
                    match replica.machine().data().and_then(|machine| whole_commands_of(record, machine)) {
                        Some(commands) => commands.into_iter().for_each(|it| unapplied.add(Some(it))),
                        None => unapplied.add(None),
                    }
                }
                unapplied.through = last;
                replica.damage.unapplied = Some(unapplied);
            })?;
        }
        Ok(())
    }

    /// Whether a committed entry skips the one at `index`.
    async fn is_skipped(&self, index: Index) -> Result<bool, Failure> {
        let through = self.inspect(|it| it.raft().status().commit.min(it.raft().durable_through()))?;
        let searched = self.searched.get().filter(|(wanted, _)| *wanted == index);
        let mut last = searched.map_or(index, |(_, last)| last);
        while last < through {
            let records = self.read_log(last.next(), through).await?;
            if records
                .iter()
                .filter_map(commands_of)
                .flatten()
                .any(|it| it.step() == Some(&Step::Skip(index.0)))
            {
                return Ok(true);
            }
            last = Index(records.last().ok_or_else(unusable)?.index.0);
            self.searched.set(Some((index, last)));
        }
        Ok(false)
    }

    async fn decide_to_skip(&self, index: Index, members: &Members) -> Result<bool, Failure> {
        let may_decide = |it: &Replica| {
            let log_start = it.raft().status().first;
            let lacks_log = |peer: &v1::RepairReply| peer.last_index < log_start.previous().0;
            let is_stuck = |peer: &v1::RepairReply| {
                it.health().stall() == Some(Stall::Corrupt)
                    && peer.needs_lost_block
                    && peer.applied_index == it.applied().0
            };
            it.is_leader()
                && it.applied().next() == index
                && it.raft().term_of(index) == Some(it.raft().term())
                && it.health().needs_lost_block()
                && self.others(it).iter().all(|node| {
                    members
                        .responding
                        .iter()
                        .any(|(other, peer)| other == node && (is_stuck(peer) || lacks_log(peer)))
                })
        };
        if !self.inspect(may_decide)? {
            return Ok(false);
        }
        let commands = self.read_log(index, index).await?.first().and_then(commands_of);
        // A finish that is skipped with other steps leaves its locks, so the resolver proposes it again.
        if !commands.is_some_and(|commands| commands.iter().any(may_fail)) || !self.inspect(may_decide)? {
            return Ok(false);
        }
        self.commit(Step::Skip(index.0)).await.map(|_| true)
    }

    async fn drop_lost(&self, digest: u64) -> Result<v1::ShardView, Failure> {
        // A snapshot needs every block, and afterwards no other replica can provide one. This also finds the blocks
        // that are readable again, which must not be dropped.
        if digest != 0 && self.inspect(|it| it.is_leader() && has_work(it))? {
            self.store.locate_all_damage(self.engine_shard()).await;
            self.inspect(|replica| self.repairer.start(replica))?;
        }
        let members = self.probe().await?;
        let is_confirmed = self.repair_all(&members).await?;
        let lost = self.inspect(|replica| self.droppable(replica, &members))??;
        if !is_confirmed {
            return Err(Failure::invalid(format!("cannot drop the lost keys: {MAY_HAVE_COPY}")));
        }
        let mut view = self.inspect(|it| it.view(v1::OrderOutcome::Done, String::new()))?;
        if !self.inspect(has_work)? {
            return Ok(view);
        }
        view.lost_ranges = lost.iter().map(|it| range_to_wire(self.shard, it.space, &it.keys)).collect();
        let salvage = self.salvage(&lost, &members).await?;
        view.reason = self.side_effects(&lost, &salvage.unfinished_nodes).await?;
        view.lost_digest = digest_of(&view);
        if digest == 0 {
            return Ok(view);
        }
        if digest != view.lost_digest {
            return Err(Failure::invalid(
                "cannot drop the lost keys: their ranges or the side effects have changed; repeat the command",
            ));
        }
        self.change(|it| it.damage.is_dropping = true)?;
        self.checkpoint().await?;
        let index = self.commit(Step::Adopt(self.id.0)).await?;
        for (damaged, salvaged) in lost.iter().zip(&salvage.items) {
            self.store.drop_range(self.engine_shard(), damaged, salvaged).await.map_err(failed)?;
        }
        tracing::warn!(
            shard = self.shard.0,
            ranges = lost.len(),
            "dropped the lost keys on an operator's command"
        );
        self.change(|replica| {
            replica.damage.adopted_at = index;
            replica.damage.is_dropping = false;
            replica.damage.lost.clear();
            replica.source().views.release_shard(self.shard);
            replica.wake_waiting_requests();
        })?;
        if self.has_applied(index).await {
            self.checkpoint().await?;
        }
        Ok(view)
    }

    /// The lost ranges, unless something must happen before they are dropped.
    fn droppable(&self, replica: &Replica, members: &Members) -> Result<Vec<DamagedRange>, Failure> {
        let refusal = |reason| Err(Failure::invalid(format!("cannot drop the lost keys: {reason}")));
        if !replica.is_leader() {
            return Err(replica.group().not_leader());
        }
        let is_behind = members.responding.iter().any(|(_, peer)| peer.applied_index > replica.applied().0);
        if replica.health().stall().is_some() && is_behind {
            return Err(Failure::unavailable(
                "another replica has applied more, and is about to lead the shard",
            ));
        }
        // An entry of an earlier term may yet stall, and would be missing from the side effects.
        let next_term = replica.raft().term_of(replica.applied().next());
        if replica.health().stall().is_none() && next_term.is_some_and(|term| term != replica.raft().term()) {
            return Err(Failure::unavailable("the shard's leader is still replaying its log"));
        }
        let lost = &replica.damage.lost;
        let is_all_lost = |damaged: &DamagedRange| {
            let mut parts = lost.iter().filter(|part| part.file == damaged.file);
            let rest =
                parts.try_fold(damaged.keys.clone(), |rest, part| match part.keys.contains(&rest.start) {
                    true => rest.after(part.keys.end.clone()),
                    false => Some(rest),
                });
            rest.is_none()
        };
        if !self.damaged().iter().all(is_all_lost) {
            return refusal(MAY_HAVE_COPY);
        }
        let obstacle = lost.iter().find_map(|it| obstacle(replica.machine().data()?, it.space));
        obstacle.map_or_else(|| Ok(lost.clone()), refusal)
    }

    /// Proposes a step, and waits until it is committed. The replica need not be able to apply it.
    async fn commit(&self, step: Step) -> Result<Index, Failure> {
        let stamp = self.repairer.leader.stamp();
        let (term, index) = self.change(|replica| {
            let deadline = stamp.now + APPLY_TIMEOUT;
            let mut outcome =
                replica.proposer().propose_step(stamp, Default::default(), Vec::new(), step, deadline);
            match outcome.try_recv() {
                Ok(Some(Err(failure))) => Err(failure),
                Ok(_) | Err(_) => Ok((replica.raft().term(), replica.raft().last_index())),
            }
        })??;
        // A leader without a quorum steps down, which ends the wait.
        let is_pending =
            |it: &Replica| it.is_leader() && it.raft().term() == term && it.raft().status().commit < index;
        while self.inspect(is_pending)? && !self.repairer.lifecycle.is_ending() {
            self.repairer.runtime.sleep(POLL_INTERVAL).await;
        }
        let is_committed =
            self.inspect(|it| it.raft().status().commit >= index && it.raft().term_of(index) == Some(term))?;
        is_committed.then_some(index).ok_or_else(deposed)
    }

    pub(super) async fn read_log(&self, from: Index, through: Index) -> Result<Vec<EntryRecord>, Failure> {
        let [from, through] = [from, through].map(|index| krita_engine::Index(index.0));
        self.store.read_entries(self.engine_shard(), from, through, READ_BYTES_MAX).await.map_err(failed)
    }
}

fn commands_of(record: &EntryRecord) -> Option<Commands> {
    kind_of(record.kind.into()).filter(|kind| *kind == EntryKind::Command)?;
    decode_commands(&record.payload).ok()
}

/// The commands of an unapplied entry, with the writes that they omit. Those of a transaction that `machine` has not
/// prepared are in an earlier unapplied entry.
pub(super) fn whole_commands_of(record: &EntryRecord, machine: &Machine) -> Option<Commands> {
    Some(commands_of(record)?.into_iter().map(|it| it.with_prepared_writes(machine.transactions())).collect())
}

/// Whether a command's proposer copes with it having no effect. The commit of a prepared transaction, for example, must
/// take effect.
fn may_fail(command: &WriteCommand) -> bool {
    matches!(
        command.step(),
        None | Some(
            Step::Prepare(_)
                | Step::PrepareRanges { .. }
                | Step::Decide { .. }
                | Step::Patch(_)
                | Step::Parts(_)
                | Step::Queue
                | Step::DeleteSpan(_)
                | Step::Expire(_)
                | Step::Fingerprint(_)
        )
    )
}

/// Why a gap in a key space would cause wrong results for keys that are not lost, and how to remove that cause.
fn obstacle(machine: &Machine, space: Space) -> Option<&'static str> {
    match space {
        spaces::INDEXES if !machine.indexes().live().is_empty() => {
            Some("queries would miss documents; drop the indexes first, and create them again afterwards")
        }
        spaces::CLAIMS if machine.unique().is_active() => Some(
            "duplicates would be accepted; drop the unique indexes first, and create them again afterwards",
        ),
        spaces::HISTORY if !machine.history().recordings().is_empty() => {
            Some("watches would miss changes; wait until that part of the history has expired")
        }
        spaces::JOURNAL if matches!(machine.ownership().stage(), Stage::Offered(_)) => {
            Some("a split or a merge would miss changes; cancel its job first")
        }
        _ => None,
    }
}

/// Whether a drop would do anything on this replica.
fn has_work(replica: &Replica) -> bool {
    !replica.damage.lost.is_empty() || replica.health().stall() == Some(Stall::Superseded)
}

/// Identifies what the operator is shown; never 0.
fn digest_of(listing: &v1::ShardView) -> u64 {
    let mut hasher = crc32fast::Hasher::new();
    for range in &listing.lost_ranges {
        hasher.update(&range.encode_to_vec());
    }
    hasher.update(listing.reason.as_bytes());
    1 << 32 | u64::from(hasher.finalize())
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::span::Span;
    use krita_node_machine::command::step::{Decision, TransactionId};
    use krita_node_machine::command::{Condition, Operation, share_entry};
    use krita_node_request::raft_wire::kind_number;

    use super::*;
    use crate::replica::key_count::tests::NoKeys;

    #[test]
    fn stalled_log_names_the_keys_of_all_steps_of_an_entry_and_those_that_a_finish_omits() {
        let id = |number| TransactionId { number, deadline_ms: 9, ..TransactionId::default() };
        let command = |key: &'static str, step| {
            let delete = Operation::delete(key.into(), Condition::None);
            WriteCommand::of_step(1, Default::default(), vec![delete], step).unwrap().clocked()
        };
        let mut machine = Machine::new();
        machine.apply(1, &command("a", Step::Prepare(id(1))), &NoKeys);
        let finish =
            command("a", Step::Finish { transaction: id(1), decision: Decision::Commit { version: 5 } })
                .without_prepared_writes(machine.transactions(), 0);
        assert!(finish.operations().is_empty());
        let record = EntryRecord {
            index: krita_engine::Index(2),
            term: krita_engine::Term(1),
            kind: kind_number(EntryKind::Command),
            payload: share_entry(&finish.encode(), &command("b", Step::Prepare(id(2))).encode()).unwrap(),
        };
        let commands = whole_commands_of(&record, &machine).unwrap();
        let keys = commands.iter().flat_map(WriteCommand::operations).map(|it| &it.key);
        assert_eq!(keys.collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn range_delete_may_be_skipped_but_an_adoption_may_not() {
        let command = |step| WriteCommand::of_step(1, Default::default(), Vec::new(), step).unwrap();
        let span = Span::of(&[("a".into(), 1), ("b".into(), 2)]).unwrap();
        assert!(may_fail(&command(Step::DeleteSpan(span))));
        assert!(!may_fail(&command(Step::Adopt(1))));
    }

    #[test]
    fn consent_covers_every_range_and_the_side_effects() {
        let digest = |ranges: usize, reason: &str| {
            let lost_ranges = vec![v1::SpaceRange { shard: 1, ..Default::default() }; ranges];
            digest_of(&v1::ShardView { lost_ranges, reason: reason.to_owned(), ..Default::default() })
        };
        assert_ne!(digest(0, ""), 0);
        assert_ne!(digest(17, ""), digest(18, ""));
        assert_ne!(digest(1, ""), digest(1, "log entry 7 may change its outcome"));
    }
}
