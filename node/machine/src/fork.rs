//! Lets a copy of the machine apply commands although the state of some keys is unknown. A leader serves from such a
//! *fork* while a lost block stalls its log. A fork is never stored.
//!
//! # Why a reported outcome is the real one
//!
//! A command is *in doubt* if it reads an unknown key or idempotency record, or if it meets the request id, the locks
//! or the decision of a command in doubt. It gets no outcome, and all that it may write becomes unknown. Every other
//! command sees the same inputs whatever the unknown keys hold:
//!
//! - Log time, the version clock, sessions and the fences of unique indexes change before a command's keys are read.
//!   So a command in doubt is applied as if its keys were absent, and its other effects are undone.
//! - It inserts the index entries of all its values. A query that finds one looks up the unknown key, and fails.
//! - The sizes of the machine's tables are in doubt, so the fork halts long before one of them is full.
//! - It also halts at a command whose effects cannot be confined in this way; see [`Machine::halts_fork`].
//! - The state hash, the history and the queues of deadlines do differ, but no outcome depends on them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_engine::{Change, Deadline};

use crate::command::receipt::ReceiptStep;
use crate::command::step::{KeyRange, Step, TransactionId};
use crate::command::{RequestId, WriteCommand};
use crate::evaluate::put;
use crate::ownership::Stage;
use crate::sessions::{RESULT_BYTES_MAX, SESSIONS_MAX};
use crate::{Changes, KeyVersions, Machine, needs_version};

/// What a command and each of its keys count besides their length. It exceeds their share of a stored outcome.
const OVERHEAD_BYTES: usize = 128;

/// The most unfinished transactions in doubt. Each command is compared with their locks.
const TRANSACTIONS_MAX: usize = 256;

/// What a fork does not know of the machine's state.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Doubts {
    /// The session and the sequence of each request in doubt.
    requests: BTreeSet<(u64, u64)>,
    /// An upper bound on the size of their outcomes.
    outcome_bytes: usize,
    /// An upper bound on the idempotency records that the ledger lacks.
    records: u64,
    /// The prepares that may hold locks.
    prepares: BTreeMap<TransactionId, WriteCommand>,
    /// The transactions that may have committed here, each with a bound on the size of its decision.
    decisions: BTreeMap<TransactionId, usize>,
}

/// The keys whose state a command reads, apart from those of a span.
pub fn read_keys(command: &WriteCommand) -> impl Iterator<Item = &Bytes> {
    let read = command.operations().iter().filter(|it| needs_version(it));
    read.map(|it| &it.key).chain(command.due_keys().iter().map(|it| &it.key))
}

/// The keys that a command may write, apart from those of a span.
pub fn written_keys(command: &WriteCommand) -> impl Iterator<Item = &Bytes> {
    let writes = command.operations().iter().filter(|it| it.action.is_write());
    writes.map(|it| &it.key).chain(command.due_keys().iter().map(|it| &it.key))
}

impl Machine {
    /// Turns this machine into a fork.
    pub fn begin_fork(&mut self) {
        self.doubts = Some(Box::default());
    }

    /// Whether it is unknown if the transaction has prepared or committed here.
    pub fn doubts_transaction(&self, id: &TransactionId) -> bool {
        self.doubts.as_ref().is_some_and(|it| it.prepares.contains_key(id) || it.decisions.contains_key(id))
    }

    /// Whether a transaction in doubt may have a lock that blocks writes of the key.
    pub fn doubts_lock(&self, key: &[u8]) -> bool {
        self.prepares_in_doubt().any(|prepare| {
            prepare.operations().iter().any(|it| it.key[..] == *key)
                || ranges_of(prepare).iter().any(|it| it.contains(key))
        })
    }

    /// Whether a command is in doubt even if its keys and records are known.
    pub fn doubts_command(&self, command: &WriteCommand) -> bool {
        self.meets_transaction_in_doubt(command)
            || requests_of(command).into_iter().any(|it| self.doubts_request(it))
    }

    /// Whether a leader must not propose a step, because that could halt its fork.
    #[inline]
    pub fn fork_refuses(&self, command: &WriteCommand) -> bool {
        self.doubts.is_some()
            && !matches!(command.step(), Some(Step::Finish { .. } | Step::Adopt(_)))
            && (self.meets_transaction_in_doubt(command) || self.halts_fork(command, false))
    }

    /// Whether a fork must stop before this command, because later outcomes could differ from the real ones.
    pub fn halts_fork(&self, command: &WriteCommand, is_in_doubt: bool) -> bool {
        let stage = self.ownership.stage();
        !self.clock.has_started()
            || self.tag_check.is_some()
            || matches!(stage, Stage::Offered(_) | Stage::Sealed(_) | Stage::Importing(_))
            || matches!(command.step(), Some(Step::Transfer(_) | Step::Tags(_) | Step::Adopt(_)))
            || self.is_near_limit(command)
            || (is_in_doubt && !self.can_confine(command))
    }

    /// Applies a command in doubt, and returns its index entries. The caller must make its keys and records unknown.
    ///
    /// # Panics
    /// If the machine is no fork.
    pub fn apply_in_doubt(&mut self, index: u64, command: &WriteCommand) -> Changes {
        // A finish releases its locks whatever its keys hold.
        let is_undone =
            transaction_of(command).is_some() && !matches!(command.step(), Some(Step::Finish { .. }));
        let before = is_undone.then(|| (self.transactions.clone(), self.escrow.clone()));
        let ledger = self.ledger.clone();
        self.apply(index, command, &Absent);
        self.ledger = ledger;
        if let Some(before) = before {
            (self.transactions, self.escrow) = before;
        }
        self.doubts.as_mut().expect("only a fork has commands in doubt").add(command);
        let puts = command
            .operations()
            .iter()
            .filter_map(|it| Some(put(&it.key, it.action.value()?, Deadline::NONE)));
        let mut changes: Changes = puts.collect();
        self.add_to_indexes(&mut changes);
        changes.into_iter().filter(|change| matches!(change, Change::Insert { .. })).collect()
    }

    pub(crate) fn doubts_request(&self, request: RequestId) -> bool {
        self.doubts.as_ref().is_some_and(|it| it.requests.contains(&(request.session, request.sequence)))
    }

    /// Deletes a decision, whether or not it was made.
    pub(crate) fn forget_decision(&mut self, transaction: &TransactionId) {
        self.transactions.forget(transaction);
        if let Some(doubts) = &mut self.doubts {
            doubts.decisions.remove(transaction);
        }
    }

    fn prepares_in_doubt(&self) -> impl Iterator<Item = &WriteCommand> {
        self.doubts.iter().flat_map(|it| it.prepares.values())
    }

    fn meets_transaction_in_doubt(&self, command: &WriteCommand) -> bool {
        let is_own = transaction_of(command).is_some_and(|it| self.doubts_transaction(it));
        if is_own || matches!(command.step(), Some(Step::Finish { .. })) {
            return is_own;
        }
        let is_read = |key: &Bytes| {
            command.operations().iter().any(|it| it.key == *key)
                || ranges_of(command).iter().any(|it| it.contains(key))
        };
        let may_use_any_key = matches!(command.step(), Some(Step::Freeze(_) | Step::DeleteSpan(_)));
        written_keys(command).any(|key| self.doubts_lock(key))
            || self.prepares_in_doubt().any(|prepare| may_use_any_key || written_keys(prepare).any(is_read))
    }

    /// Whether [`Doubts`] and the unknown keys cover all that a command in doubt may change.
    fn can_confine(&self, command: &WriteCommand) -> bool {
        let operations = command.operations();
        let prepared =
            transaction_of(command).map_or(&[][..], |it| self.transactions.prepared_operations(it));
        let may_be_locked = self.meets_transaction_in_doubt(command);
        // The real command may end before it reaches its session, its fences or its lane.
        let may_be_repeat = !command.record_keys().is_empty();
        let may_end_early = may_be_locked || may_be_repeat || command.span().is_some();
        let enforced = self.enforced();
        if (may_end_early && !requests_of(command).is_empty())
            || (may_be_repeat && operations.iter().any(|it| enforced.cover(&it.key)))
            || command.clearance().is_some_and(|it| it.claimed != 0 || may_be_locked)
            || operations.iter().chain(prepared).any(|it| self.escrow.has_account(&it.key))
            // A shard's first deadline changes the time of later locks.
            || (!self.has_deadlines && operations.iter().any(|it| it.action.has_expiry()))
        {
            return false;
        }
        let Some(step) = command.step() else { return true };
        match step {
            Step::Patch(_)
            | Step::Parts(_)
            | Step::Queue
            | Step::DeleteSpan(_)
            | Step::Expire(_)
            | Step::Receipt(_)
            | Step::Refuse { .. }
            | Step::RefuseAdd { .. }
            | Step::Prepare(_)
            | Step::PrepareRanges { .. }
            | Step::Settle(_)
            | Step::Finish { .. } => true,
            Step::Decide { transaction, others, .. } => {
                let is_lane_unknown =
                    transaction.escrow && (may_be_locked || (may_be_repeat && !others.is_empty()));
                !is_lane_unknown && !self.transactions.is_prepared(transaction)
            }
            Step::Freeze(_)
            | Step::Forget(_)
            | Step::History(_)
            | Step::AdvanceClock(_)
            | Step::CheckpointLeases { .. }
            | Step::Index(_)
            | Step::Skip(_)
            | Step::Unique(_)
            | Step::Transfer(_)
            | Step::Tags(_)
            | Step::Fence(_)
            | Step::Adopt(_) => false,
        }
    }

    /// Whether the real machine might reject the command because of what the commands in doubt have stored.
    fn is_near_limit(&self, command: &WriteCommand) -> bool {
        let Some(doubts) = &self.doubts else { return false };
        if let Some(Step::Receipt(
            ReceiptStep::Claim { records_max } | ReceiptStep::Claims { records_max, .. },
        )) = command.step()
            && doubts.records > 0
            && self.ledger.records() + doubts.records + command.record_keys().len() as u64 >= *records_max
        {
            return true;
        }
        let count = doubts.prepares.len() + doubts.decisions.len();
        if count > 0 && transaction_of(command).is_some() {
            let prepares = || doubts.prepares.values().chain([command]);
            let prepared_bytes: usize = prepares().map(|it| it.encoded_bytes() + OVERHEAD_BYTES).sum();
            let decided_bytes: usize = doubts.decisions.values().sum();
            let ranges = prepares().flat_map(ranges_of).cloned().collect();
            if count > TRANSACTIONS_MAX
                || !self.escrow.has_capacity_for(prepares().map(|it| it.operations().len()).sum())
                || !self.transactions.has_ample_capacity(prepared_bytes, decided_bytes, ranges)
            {
                return true;
            }
        }
        doubts.outcome_bytes > 0
            && (self.sessions.len() > SESSIONS_MAX / 2
                || self.sessions.encoded_bytes() + doubts.outcome_bytes + outcome_bytes(command)
                    > RESULT_BYTES_MAX / 2)
    }
}

impl Doubts {
    fn add(&mut self, command: &WriteCommand) {
        let requests = requests_of(command);
        if !requests.is_empty() {
            self.outcome_bytes += outcome_bytes(command);
        }
        self.requests.extend(requests.iter().map(|it| (it.session, it.sequence)));
        self.records += command.record_keys().len() as u64;
        if let Some(Step::Prepare(transaction) | Step::PrepareRanges { transaction, .. }) = command.step() {
            self.prepares.insert(*transaction, command.clone());
        } else if let Some(Step::Finish { transaction, .. }) = command.step() {
            self.prepares.remove(transaction);
        } else if let Some(Step::Decide { transaction, others, .. }) = command.step()
            && !others.is_empty()
        {
            self.decisions.insert(*transaction, OVERHEAD_BYTES + size_of_val(&others[..]));
        }
    }
}

fn outcome_bytes(command: &WriteCommand) -> usize {
    (1 + command.operations().len()) * OVERHEAD_BYTES
}

fn transaction_of(command: &WriteCommand) -> Option<&TransactionId> {
    let (Step::Prepare(transaction)
    | Step::PrepareRanges { transaction, .. }
    | Step::Decide { transaction, .. }
    | Step::Finish { transaction, .. }
    | Step::Settle(transaction)) = command.step()?
    else {
        return None;
    };
    Some(transaction)
}

fn ranges_of(command: &WriteCommand) -> &[KeyRange] {
    let Some(Step::PrepareRanges { ranges, .. }) = command.step() else { return &[] };
    ranges
}

fn requests_of(command: &WriteCommand) -> Vec<RequestId> {
    let mut requests = vec![command.request()];
    if let Some(Step::Parts(parts)) = command.step() {
        requests.extend(parts.0.iter().map(|part| part.request));
    }
    requests.retain(|it| it.session != 0);
    requests
}

/// Shows every key as absent.
struct Absent;

impl KeyVersions for Absent {
    fn version(&self, _key: &[u8]) -> Option<u64> {
        None
    }

    fn counter(&self, _key: &[u8]) -> Option<i64> {
        None
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::sharding::ShardNumber;

    use super::*;
    use crate::Outcome;
    use crate::command::step::Decision;
    use crate::command::{Condition, Operation};

    const ID: TransactionId = TransactionId {
        deadline_ms: 10,
        number: 1,
        coordinator: ShardNumber(1),
        began_ms: 1,
        read_only: false,
        escrow: false,
        lane_doublings: 0,
    };

    fn fork() -> Machine {
        let mut machine = Machine::new();
        machine.clock.advance_to(100);
        machine.begin_fork();
        machine
    }

    fn create(key: &'static str) -> Vec<Operation> {
        vec![Operation::put(key.into(), "v".into(), Condition::IfVersion(0))]
    }

    fn write(sequence: u64, key: &'static str) -> WriteCommand {
        let request = RequestId { session: 7, sequence, lowest_unacknowledged: 1, register_until_ms: 10 };
        WriteCommand::new(1, request, create(key)).unwrap()
    }

    fn step(operations: Vec<Operation>, step: Step) -> WriteCommand {
        WriteCommand::of_step(1, RequestId::default(), operations, step).unwrap()
    }

    struct Present;

    impl KeyVersions for Present {
        fn version(&self, _key: &[u8]) -> Option<u64> {
            Some(5)
        }

        fn counter(&self, _key: &[u8]) -> Option<i64> {
            None
        }
    }

    #[test]
    fn later_outcome_holds_whatever_the_lost_key_was() {
        let lost = write(1, "lost");
        let [mut forked, mut absent, mut present] = [fork(), fork(), fork()];
        forked.apply_in_doubt(1, &lost);
        assert_ne!(absent.apply(1, &lost, &Absent), present.apply(1, &lost, &Present));
        assert!(forked.doubts_command(&lost));
        assert_eq!(forked.remembered(0, lost.request(), 0), Some(Outcome::SessionUnknown));
        let next = write(2, "other");
        assert!(!forked.doubts_command(&next));
        let reported = forked.apply(2, &next, &Absent);
        assert_eq!(reported, absent.apply(2, &next, &Absent));
        assert_eq!(reported, present.apply(2, &next, &Absent));
    }

    #[test]
    fn prepare_in_doubt_affects_only_its_keys_until_it_finishes() {
        let mut machine = fork();
        let prepare = step(create("lost"), Step::Prepare(ID));
        assert!(!machine.halts_fork(&prepare, true));
        machine.apply_in_doubt(1, &prepare);
        assert!(machine.doubts_transaction(&ID) && !machine.transactions().is_prepared(&ID));
        assert_eq!(["lost", "other"].map(|key| machine.doubts_command(&write(1, key))), [true, false]);
        let finish = step(Vec::new(), Step::Finish { transaction: ID, decision: Decision::Abort });
        assert!(machine.doubts_command(&finish) && !machine.halts_fork(&finish, true));
        machine.apply_in_doubt(2, &finish);
        assert!(!machine.doubts_lock(b"lost"));
    }

    #[test]
    fn decision_in_doubt_is_neither_reported_nor_settled() {
        let mut machine = fork();
        let decide = Step::Decide { transaction: ID, others: vec![ShardNumber(2)], above: 5_000 };
        let decide = step(create("lost"), decide);
        assert!(!machine.halts_fork(&decide, true));
        machine.apply_in_doubt(1, &decide);
        assert!(!machine.transactions().is_decided(&ID));
        assert!(machine.fork_refuses(&step(Vec::new(), Step::Settle(ID))));
        machine.apply(2, &step(Vec::new(), Step::Forget(vec![ID])), &Absent);
        assert!(!machine.doubts_transaction(&ID));
    }
}
