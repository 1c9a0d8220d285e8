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
//! - A lock or a record in doubt may end the real command before it reaches its session or its fences. A later command
//!   is then in doubt if its admission or its clearance could depend on that.
//! - A decision in doubt may have released its own locks, so its prepare is in doubt from then on.
//! - An add in doubt makes the sums of its escrow account unknown, so each step that releases them is in doubt.
//! - It inserts the index entries of all its values. A query that finds one looks up the unknown key, and fails.
//! - The sizes of the machine's tables are in doubt, so the fork halts long before one of them is full.
//! - It also halts at a command whose effects cannot be confined in this way; see [`Machine::halts_fork`].
//! - The state hash, the history and the queues of deadlines do differ, but no outcome depends on them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_engine::{Change, Deadline};
use krita_proto::sharding::SliceNumber;

use crate::command::receipt::ReceiptStep;
use crate::command::step::{Decision, KeyRange, Step, TransactionId};
use crate::command::{RequestId, WriteCommand};
use crate::evaluate::put;
use crate::ownership::Stage;
use crate::sessions::{RESULT_BYTES_MAX, SEQUENCE_WINDOW, SESSION_TTL_MS, SESSIONS_MAX, may_register};
use crate::transactions::LockTime;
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
    /// The transactions in `prepares` whose decision is in the log.
    past_decision: BTreeSet<TransactionId>,
    /// The keys whose escrow account may differ, each with a bound on the adds that it lacks.
    counters: BTreeMap<Bytes, usize>,
    /// The sessions that a command in doubt may or may not have used.
    sessions: BTreeMap<(SliceNumber, u64), SessionDoubt>,
    /// The version of the last fence that may or may not exist. No clearance since then depends on it.
    fenced_at: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct SessionDoubt {
    /// The log time of the last use in doubt.
    used_ms: u64,
    /// The log time of the last certain use before that.
    certain_ms: Option<u64>,
    /// The highest watermark that a use in doubt may have set.
    watermark: u64,
}

/// Whether a prepare has a lock of any kind on the key, if it has succeeded.
pub fn locks_key(prepare: &WriteCommand, key: &[u8]) -> bool {
    prepare.operations().iter().any(|it| it.key[..] == *key)
        || ranges_of(prepare).iter().any(|it| it.contains(key))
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
        self.prepares_in_doubt().any(|prepare| locks_key(prepare, key))
    }

    /// The prepares that may hold locks, each with a lower bound on the time of those. `None` if there are none.
    #[inline]
    pub fn locks_in_doubt(&self) -> Option<Vec<(LockTime, WriteCommand)>> {
        let prepares = self.doubts.as_ref().filter(|it| !it.prepares.is_empty())?.prepares.iter();
        Some(
            prepares
                .map(|(id, it)| (LockTime { at_ms: it.log_time_ms(), holder: *id }, it.clone()))
                .collect(),
        )
    }

    /// Whether it is unknown if the transaction holds locks here.
    pub fn doubts_prepare(&self, id: &TransactionId) -> bool {
        self.doubts.as_ref().is_some_and(|it| it.prepares.contains_key(id))
    }

    /// Whether the sums of the key's escrow account are unknown.
    pub fn doubts_counter(&self, key: &[u8]) -> bool {
        self.doubts.as_ref().is_some_and(|it| it.counters.contains_key(key))
    }

    /// The transactions that still hold locks here only if their decision in doubt has failed. An abort on this shard
    /// alone is right in that case, and has no effect in the other.
    pub fn releasable_in_doubt(&self) -> impl Iterator<Item = TransactionId> {
        self.doubts.iter().flat_map(|it| it.past_decision.iter().copied())
    }

    /// The keys of the escrow reservations that a command may end. It may write them, but does not name them.
    pub fn released_counters(&self, command: &WriteCommand) -> Vec<Bytes> {
        let Some(Step::Decide { transaction, .. } | Step::Finish { transaction, .. }) = command.step() else {
            return Vec::new();
        };
        let prepared = self.transactions.prepared_operations(transaction);
        prepared.iter().filter(|it| it.action.is_add()).map(|it| it.key.clone()).collect()
    }

    /// Whether a command is in doubt even if its keys and records are known.
    pub fn doubts_command(&self, command: &WriteCommand) -> bool {
        self.meets_doubt(command) || requests_of(command).into_iter().any(|it| self.doubts_request(it))
    }

    /// Whether a leader must not propose a command, because that could halt its fork or make more keys unknown.
    #[inline]
    pub fn fork_refuses(&self, command: &WriteCommand) -> bool {
        self.doubts.is_some()
            && !matches!(command.step(), Some(Step::Finish { .. } | Step::Adopt(_)))
            && (self.meets_doubt(command) || self.halts_fork(command, false))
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
        let doubts_fences = self.may_skip_fences(command);
        let mut doubts = self.take_doubts_with(command);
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
        if let Some(Step::Decide { transaction, .. }) = command.step() {
            self.doubt_own_locks(*transaction, &mut doubts);
        }
        if doubts_fences {
            doubts.fenced_at = self.version();
        }
        let Doubts { counters, prepares, .. } = &mut *doubts;
        counters
            .retain(|key, _| self.escrow.has_account(key) || prepares.values().any(|it| locks_key(it, key)));
        self.doubts = Some(doubts);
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

    /// Takes the doubts out of the machine, and adds those of a command that is about to be applied.
    fn take_doubts_with(&mut self, command: &WriteCommand) -> Box<Doubts> {
        let may_skip_session = self.may_end_before_step(command)
            || self.meets_transaction_in_doubt(command)
            || self.meets_session_in_doubt(command);
        let mut doubts = self.doubts.take().expect("only a fork has commands in doubt");
        doubts.add(command);
        if may_skip_session {
            for (slice, request) in self.sliced_requests(command) {
                let last_used_ms = self.sessions.last_use_of(slice, request.session);
                let doubt = doubts.sessions.entry((slice, request.session)).or_default();
                doubt.certain_ms = doubt.last_certain_use(last_used_ms);
                doubt.used_ms = self.log_time_ms.max(command.log_time_ms());
                doubt.watermark = doubt.watermark.max(request.lowest_unacknowledged);
            }
        }
        if transaction_of(command).is_some_and(|it| it.escrow) {
            let adds = command.operations().iter().filter(|it| it.action.is_add());
            for key in adds.map(|it| Bytes::copy_from_slice(&it.key)).chain(self.released_counters(command)) {
                let earlier = self.escrow.adds_to(&key);
                *doubts.counters.entry(key).or_insert(earlier) += 1;
            }
        }
        doubts
    }

    /// Replaces the locks and reservations that a decision in doubt may have released with a prepare in doubt.
    fn doubt_own_locks(&mut self, transaction: TransactionId, doubts: &mut Doubts) {
        let prepare =
            self.transactions.prepared_commands().find(|it| it.0 == transaction).map(|it| it.1.clone());
        if let Some(prepare) = prepare {
            self.finish_in_escrow(&transaction, Decision::Abort);
            self.transactions.finish(transaction, self.log_time_ms);
            doubts.prepares.insert(transaction, prepare);
        }
        if doubts.prepares.contains_key(&transaction) {
            doubts.past_decision.insert(transaction);
        }
    }

    fn meets_doubt(&self, command: &WriteCommand) -> bool {
        self.meets_transaction_in_doubt(command)
            || self.meets_session_in_doubt(command)
            || self.meets_fence_in_doubt(command)
            || self.released_counters(command).iter().any(|key| self.doubts_counter(key))
    }

    /// The command's requests, each with the slice of its session table.
    fn sliced_requests(&self, command: &WriteCommand) -> Vec<(SliceNumber, RequestId)> {
        let sliced = |it: &WriteCommand| {
            let has_slice = self.ownership.is_plain() || it.anchor(self.placement()).is_some();
            (has_slice && it.request().session != 0).then(|| (self.session_slice(it), it.request()))
        };
        let Some(Step::Parts(parts)) = command.step() else { return sliced(command).into_iter().collect() };
        command.split(parts).filter_map(|part| sliced(&part)).collect()
    }

    fn meets_session_in_doubt(&self, command: &WriteCommand) -> bool {
        let Some(doubts) = self.doubts.as_ref().filter(|it| !it.sessions.is_empty()) else { return false };
        if command.span().is_some() {
            // Its slice may depend on the keys that it expands to.
            return doubts.sessions.keys().any(|(_, session)| *session == command.request().session);
        }
        let now_ms = self.log_time_ms.max(command.log_time_ms());
        self.sliced_requests(command).into_iter().any(|(slice, request)| {
            let last_used_ms = self.sessions.last_use_of(slice, request.session);
            let doubt = doubts.sessions.get(&(slice, request.session));
            doubt.is_some_and(|it| it.affects(request, last_used_ms, now_ms))
        })
    }

    fn meets_fence_in_doubt(&self, command: &WriteCommand) -> bool {
        self.doubts.as_ref().zip(command.clearance()).is_some_and(|(doubts, it)| it.since < doubts.fenced_at)
    }

    /// Whether it is unknown if a command in doubt passes the checks of its idempotency record and its clearance.
    fn may_end_before_step(&self, command: &WriteCommand) -> bool {
        !command.record_keys().is_empty() || self.meets_fence_in_doubt(command)
    }

    /// Whether it is unknown if a command in doubt fences its keys.
    fn may_skip_fences(&self, command: &WriteCommand) -> bool {
        let enforced = self.enforced();
        let moves_values = command.clearance().is_some_and(|it| it.moves_values);
        // A repeated prepare may need no clearance.
        let is_own = transaction_of(command).is_some_and(|it| self.doubts_prepare(it));
        (moves_values || matches!(command.step(), Some(Step::Decide { .. })))
            && (is_own || self.may_end_before_step(command))
            && written_keys(command).any(|key| enforced.cover(key))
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
            // Even a shared lock delays the expiry of its key.
            || (self.has_deadlines && read_keys(command).any(|key| self.doubts_lock(key)))
            || self.prepares_in_doubt().any(|prepare| may_use_any_key || written_keys(prepare).any(is_read))
    }

    /// Whether [`Doubts`] and the unknown keys cover all that a command in doubt may change.
    fn can_confine(&self, command: &WriteCommand) -> bool {
        let operations = command.operations();
        if (command.span().is_some() && command.request().session != 0)
            || command.clearance().is_some_and(|it| it.claimed != 0)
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
            | Step::Settle(_)
            | Step::Finish { .. } => true,
            // Only the first prepare of a transaction is recorded, so a later one must take the same locks.
            Step::Prepare(transaction) | Step::PrepareRanges { transaction, .. } => {
                self.doubts.as_ref().and_then(|it| it.prepares.get(transaction)).is_none_or(|first| {
                    ranges_of(first) == ranges_of(command)
                        && written_keys(first).eq(written_keys(command))
                        && operations.iter().all(|it| locks_key(first, &it.key))
                })
            }
            Step::Decide { transaction, others, .. } => {
                // All later versions depend on whether the decision advances the clock to its lane.
                let is_prepared = self.transactions.is_prepared(transaction);
                let has_lane = is_prepared
                    || !others.is_empty()
                    || operations.iter().any(|it| self.escrow.has_account(&it.key));
                let is_lane_unknown = self.doubts_transaction(transaction)
                    || (has_lane && self.may_end_before_step(command))
                    || ((is_prepared || others.is_empty()) && self.meets_transaction_in_doubt(command));
                let is_clock_unknown = transaction.escrow && is_lane_unknown;
                !is_clock_unknown && !self.transactions.locks().is_frozen_by(transaction)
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
        let held: usize = doubts.counters.values().sum();
        if count + held > 0 && transaction_of(command).is_some() {
            let prepares = || doubts.prepares.values().chain([command]);
            let prepared_bytes: usize = prepares().map(|it| it.encoded_bytes() + OVERHEAD_BYTES).sum();
            let decided_bytes: usize = doubts.decisions.values().sum();
            let ranges = prepares().flat_map(ranges_of).cloned().collect();
            if count > TRANSACTIONS_MAX
                || !self
                    .escrow
                    .has_capacity_for(held + prepares().map(|it| it.operations().len()).sum::<usize>())
                || !self.transactions.has_ample_capacity(prepared_bytes, decided_bytes, ranges)
            {
                return true;
            }
        }
        doubts.outcome_bytes > 0
            && (self.sessions.len() + doubts.sessions.len() > SESSIONS_MAX / 2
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
            self.prepares.entry(*transaction).or_insert_with(|| command.clone());
        } else if let Some(Step::Finish { transaction, .. }) = command.step() {
            self.prepares.remove(transaction);
            self.past_decision.remove(transaction);
        } else if let Some(Step::Decide { transaction, others, .. }) = command.step()
            && !others.is_empty()
        {
            self.decisions.insert(*transaction, OVERHEAD_BYTES + size_of_val(&others[..]));
        }
    }
}

impl SessionDoubt {
    /// `last_used_ms` is the session's last use in the fork.
    fn last_certain_use(&self, last_used_ms: Option<u64>) -> Option<u64> {
        last_used_ms.filter(|it| *it > self.used_ms).or(self.certain_ms)
    }

    /// Whether the admission of a request could depend on the uses in doubt.
    fn affects(&self, request: RequestId, last_used_ms: Option<u64>, now_ms: u64) -> bool {
        let is_recent = |used_ms: u64| now_ms - used_ms <= SESSION_TTL_MS;
        let exists =
            may_register(request, now_ms) || self.last_certain_use(last_used_ms).is_some_and(is_recent);
        (!exists && is_recent(self.used_ms))
            || request.sequence < self.watermark
            || request.sequence.saturating_sub(request.lowest_unacknowledged.max(1)) >= SEQUENCE_WINDOW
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
    use krita_proto::counter::Addition;
    use krita_proto::sharding::ShardNumber;

    use super::*;
    use crate::Outcome;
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
    fn shared_lock_in_doubt_affects_checks_only_if_keys_can_expire() {
        let mut machine = fork();
        let check = || vec![Operation::check("read".into(), 5)];
        machine.apply_in_doubt(1, &step(check(), Step::Prepare(ID)));
        let later = step(check(), Step::Prepare(TransactionId { number: 2, ..ID }));
        assert!(!machine.doubts_command(&later));
        machine.has_deadlines = true;
        assert!(machine.doubts_command(&later) && machine.fork_refuses(&later));
    }

    #[test]
    fn decision_in_doubt_affects_only_its_own_range_until_that_is_released() {
        let mut machine = fork();
        let ranges = vec![KeyRange { start: "l".into(), end: "m".into() }];
        let prepare = Step::PrepareRanges { transaction: ID, ranges, predicates: Vec::new() };
        machine.apply(1, &step(Vec::new(), prepare), &Absent);
        let decide = step(create("lost"), Step::Decide { transaction: ID, others: Vec::new(), above: 0 });
        let mut reals = [machine.clone(), machine.clone()];
        assert_ne!(reals[0].apply(2, &decide, &Absent), reals[1].apply(2, &decide, &Present));
        assert!(!machine.halts_fork(&decide, true));
        machine.apply_in_doubt(2, &decide);
        assert!(machine.releasable_in_doubt().eq([ID]));

        let finish = step(Vec::new(), Step::Finish { transaction: ID, decision: Decision::Abort });
        for (index, command) in [(3, write(1, "locked")), (4, finish)] {
            assert!(machine.doubts_command(&command) && !machine.halts_fork(&command, true));
            machine.apply_in_doubt(index, &command);
            for real in &mut reals {
                real.apply(index, &command, &Absent);
            }
        }
        // Only one of the real machines has the session, which can no longer register at this time.
        let next = write(2, "later");
        assert!(machine.doubts_command(&WriteCommand::new(11, next.request(), create("other")).unwrap()));
        assert!(!machine.doubts_command(&next));
        let reported = machine.apply(5, &next, &Absent);
        for real in &mut reals {
            assert_eq!(real.apply(5, &next, &Absent), reported);
        }
    }

    #[test]
    fn add_in_doubt_hides_the_sums_of_its_account() {
        let mut machine = fork();
        let addition = Addition { delta: 1, at_least: i64::MIN, at_most: i64::MAX };
        let add = || vec![Operation::add("sum".into(), addition)];
        let [first, second] = [1, 2].map(|number| TransactionId { number, escrow: true, ..ID });
        machine.apply(1, &step(add(), Step::Prepare(first)), &Absent);
        let decide = step(add(), Step::Decide { transaction: second, others: Vec::new(), above: 0 });
        assert!(!machine.halts_fork(&decide, true));
        machine.apply_in_doubt(2, &decide);
        let finish = step(Vec::new(), Step::Finish { transaction: first, decision: Decision::Abort });
        assert!(machine.doubts_command(&finish) && !machine.halts_fork(&finish, true));
        assert_eq!(machine.released_counters(&finish), ["sum"]);
        machine.apply_in_doubt(3, &finish);
        assert!(!machine.doubts_counter(b"sum"));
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
