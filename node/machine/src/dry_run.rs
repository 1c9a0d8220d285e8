//! Computes the outcomes that committed commands will have, although the state of some keys is unknown. It applies them
//! to a copy of the machine, and keeps their changes in memory. A leader owns it while a lost block stalls its log.
//!
//! # Why a reported outcome is the real one
//!
//! A command is *in doubt* if it reads an unknown key or an idempotency record, or has the request id of a command in
//! doubt. It gets no outcome, and the keys that it may write become unknown. Every other command sees the same inputs
//! whatever the unknown keys hold:
//!
//! - Log time and the version clock advance with each write, whatever its outcome.
//! - A session admits a write before its keys are read. Only the size of the stored outcome is in doubt, so the dry run
//!   ends long before a session table is full.
//! - The dry run ends at a command in doubt that may change locks, escrow or the stored decisions, and at any command
//!   that involves unique claims or changes which writes the shard accepts.
//! - The state hash, the history and the index entries do differ, but no write's outcome depends on them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_engine::{Change, Deadline, KeyRange};
use krita_proto::counter;

use crate::command::step::Step;
use crate::command::{Action, RequestId, WriteCommand};
use crate::sessions::{RESULT_BYTES_MAX, SESSIONS_MAX};
use crate::{Applied, KeyVersions, Machine, Outcome, needs_version};

/// New writes are refused after this many bytes of commands. That bounds the memory, and the log that must be kept.
/// It leaves room for the entries since the last checkpoint, even if they are small.
const ADMITTED_BYTES_MAX: usize = 112 << 20;
/// The dry run ends here. The difference is for the writes in flight.
const BYTES_MAX: usize = 128 << 20;
/// What a command and each of its keys count besides their length. It exceeds their share of a stored outcome.
const OVERHEAD_BYTES: usize = 128;

/// The state of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyState {
    /// It depends on a lost block.
    Unknown,
    /// The key does not exist.
    Absent,
    /// The key's version, deadline and value. An input needs its value only if that may be the counter of an add.
    Present(u64, Deadline, Bytes),
}

/// No later outcome can be computed, so the dry run must be discarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ended;

/// The state that a shard will have after some of its unapplied commands.
pub struct DryRun {
    machine: Machine,
    /// The last command that the real machine has applied.
    start: u64,
    /// Takes precedence over `unknown_ranges`.
    written: BTreeMap<Bytes, KeyState>,
    unknown_ranges: Vec<KeyRange>,
    /// The session and the sequence of each request in doubt.
    requests_in_doubt: BTreeSet<(u64, u64)>,
    /// An upper bound on the size of their outcomes.
    bytes_in_doubt: usize,
    bytes: usize,
}

impl DryRun {
    /// Starts from the applied state, in which the keys of the `lost` ranges are unknown.
    pub fn new(machine: Machine, lost: Vec<KeyRange>) -> Self {
        Self {
            start: machine.applied_index,
            machine,
            written: BTreeMap::new(),
            unknown_ranges: lost,
            requests_in_doubt: BTreeSet::new(),
            bytes_in_doubt: 0,
            bytes: 0,
        }
    }

    /// The copy of the machine. Its clocks and locks are exact.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Whether the leader must refuse further writes.
    pub fn is_full(&self) -> bool {
        self.bytes >= ADMITTED_BYTES_MAX
    }

    /// The state of a key; `None` if it is that in the store.
    pub fn get(&self, key: &[u8]) -> Option<KeyState> {
        let unknown = || self.unknown_ranges.iter().any(|it| it.contains(key)).then_some(KeyState::Unknown);
        self.written.get(key).cloned().or_else(unknown)
    }

    /// The keys that a command reads, each with whether it needs the value.
    pub fn inputs(command: &WriteCommand) -> impl Iterator<Item = (&Bytes, bool)> {
        let read = command.operations().iter().filter(|it| needs_version(it));
        read.map(|it| (&it.key, it.action.is_add()))
            .chain(command.due_keys().iter().map(|it| (&it.key, false)))
    }

    /// See [`Machine::start_term`].
    pub fn start_term(&mut self) {
        self.machine.start_term();
    }

    /// Applies the next command, given the state of all its [inputs](Self::inputs). Returns `None` if it is in doubt.
    ///
    /// # Errors
    /// The command may change later outcomes in an unknown way, or a limit is reached.
    pub fn apply(
        &mut self,
        index: u64,
        command: &WriteCommand,
        inputs: &BTreeMap<Bytes, KeyState>,
    ) -> Result<Option<Outcome>, Ended> {
        let requests = requests_of(command);
        let reads_more = command.span().is_some() || !command.record_keys().is_empty();
        let is_in_doubt = reads_more
            || inputs.values().any(|it| *it == KeyState::Unknown)
            || requests.iter().any(|it| self.requests_in_doubt.contains(it));
        let overhead = (1 + command.operations().len() + command.due_keys().len()) * OVERHEAD_BYTES;
        self.bytes += command.encoded_bytes() + overhead;
        let sessions = &self.machine.sessions;
        if self.bytes > BYTES_MAX
            || sessions.len() + requests.len() > SESSIONS_MAX / 2
            || sessions.encoded_bytes() + self.bytes_in_doubt + overhead > RESULT_BYTES_MAX / 2
            // Whether such a command reaches its session is in doubt too.
            || (reads_more && !requests.is_empty())
            || !self.can_pass(command, is_in_doubt)
        {
            return Err(Ended);
        }
        let applied = if reads_more {
            self.machine.clock.advance_to(command.step().map_or(0, Step::version));
            let tick = WriteCommand::of_step(
                command.log_time_ms(),
                RequestId::default(),
                Vec::new(),
                Step::Skip(index),
            );
            self.machine.apply(index, &tick.map_err(|_| Ended)?, &Inputs(inputs))
        } else {
            self.machine.apply(index, command, &Inputs(inputs))
        };
        self.record(&applied);
        if !is_in_doubt {
            return Ok(Some(applied.outcome));
        }
        if !requests.is_empty() {
            self.bytes_in_doubt += overhead;
            self.requests_in_doubt.extend(requests);
        }
        self.forget_keys(command);
        Ok(None)
    }

    /// Whether later outcomes depend on the command's outcome only through its keys and its request id.
    fn can_pass(&self, command: &WriteCommand, is_in_doubt: bool) -> bool {
        let machine = &self.machine;
        // A shard's first deadline changes the time of later locks.
        let may_start_deadlines =
            !machine.has_deadlines && command.operations().iter().any(|it| it.action.has_expiry());
        if !machine.clock.has_started()
            || machine.tag_check.is_some()
            || command.clearance().is_some()
            || (is_in_doubt && may_start_deadlines)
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
            | Step::Finish { .. } => true,
            Step::Prepare(_)
            | Step::PrepareRanges { .. }
            | Step::Freeze(_)
            | Step::Settle(_)
            | Step::Forget(_)
            | Step::History(_)
            | Step::AdvanceClock(_)
            | Step::CheckpointLeases { .. }
            | Step::Index(_) => !is_in_doubt,
            Step::Decide { transaction, others, .. } => {
                // Such a decision is not stored, releases no locks and enters no lane.
                let is_plain_write = others.is_empty()
                    && !machine.transactions.is_prepared(transaction)
                    && !command.operations().iter().any(|it| machine.escrow.has_account(&it.key));
                is_plain_write || !is_in_doubt
            }
            Step::Skip(skipped) => *skipped <= self.start,
            Step::Unique(_) | Step::Transfer(_) | Step::Tags(_) | Step::Fence(_) | Step::Adopt(_) => false,
        }
    }

    fn record(&mut self, applied: &Applied) {
        for (position, change) in applied.changes.iter().enumerate() {
            let version = applied.sums.get(position).map_or(applied.version, |sum| sum.version);
            let (key, state) = match change {
                Change::Put { key, value, deadline, .. } | Change::Computed { key, value, deadline, .. } => {
                    (key, KeyState::Present(version, *deadline, Bytes::copy_from_slice(value)))
                }
                Change::Delete { key } => (key, KeyState::Absent),
                // These keep a value that has not been read.
                Change::Touch { key, .. } | Change::Renew { key, .. } => (key, KeyState::Unknown),
                // Outside a transfer, these change only the internal key spaces.
                Change::Insert { .. }
                | Change::Remove { .. }
                | Change::Trim { .. }
                | Change::DeleteRange { .. }
                | Change::DeleteWhere { .. } => continue,
            };
            // A slice would keep the log's whole read buffer in memory.
            self.written.insert(Bytes::copy_from_slice(key), state);
        }
    }

    fn forget_keys(&mut self, command: &WriteCommand) {
        let writes =
            command.operations().iter().filter(|it| !matches!(it.action, Action::Check | Action::Get));
        for key in writes.map(|it| &it.key).chain(command.due_keys().iter().map(|it| &it.key)) {
            self.written.insert(Bytes::copy_from_slice(key), KeyState::Unknown);
        }
        if let Some(span) = command.span() {
            let [start, end] = [&span.range().start, &span.range().end].map(|it| Bytes::copy_from_slice(it));
            let range = KeyRange { start: start.clone(), end: (!end.is_empty()).then_some(end) };
            for (_, state) in self.written.range_mut(start..).take_while(|(key, _)| range.contains(key)) {
                *state = KeyState::Unknown;
            }
            self.unknown_ranges.push(range);
        }
    }
}

fn requests_of(command: &WriteCommand) -> Vec<(u64, u64)> {
    let mut requests = vec![command.request()];
    if let Some(Step::Parts(parts)) = command.step() {
        requests.extend(parts.0.iter().map(|part| part.request));
    }
    requests.iter().filter(|it| it.session != 0).map(|it| (it.session, it.sequence)).collect()
}

/// Shows an unknown key as absent. The results of such a command are discarded.
struct Inputs<'a>(&'a BTreeMap<Bytes, KeyState>);

impl KeyVersions for Inputs<'_> {
    fn version(&self, key: &[u8]) -> Option<u64> {
        let KeyState::Present(version, ..) = &self.0[key] else { return None };
        Some(*version)
    }

    fn deadline(&self, key: &[u8]) -> Deadline {
        let KeyState::Present(_, deadline, _) = &self.0[key] else { return Deadline::NONE };
        *deadline
    }

    fn counter(&self, key: &[u8]) -> Option<i64> {
        let KeyState::Present(.., value) = &self.0[key] else { return None };
        counter::parse(value)
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::sharding::ShardNumber;

    use super::*;
    use crate::command::receipt::Receipt;
    use crate::command::step::TransactionId;
    use crate::command::{Condition, Operation};

    /// The outcomes of one log, if the key "lost" has this state.
    fn outcomes(lost: KeyState) -> Vec<Option<Outcome>> {
        let put = |key: &'static str, condition| Operation::put(key.into(), "v".into(), condition);
        let create = |key| put(key, Condition::IfVersion(0));
        let log = [
            (1, vec![create("lost"), create("a")]),
            (2, vec![create("a"), create("b")]),
            (3, vec![create("c")]),
            (4, vec![create("c")]),
            (5, vec![put("a", Condition::None), put("b", Condition::None)]),
            (6, vec![create("a")]),
            // The keys of this retry are known by now, but its remembered outcome is not.
            (2, vec![create("a"), create("b")]),
            (3, vec![create("c")]),
        ];
        let mut machine = Machine::new();
        machine.clock.advance_to(100);
        let mut run = DryRun::new(machine, Vec::new());
        run.written.insert("lost".into(), lost);
        let mut outcomes = Vec::new();
        for (index, (sequence, operations)) in (1..).zip(log) {
            let request = RequestId { session: 7, sequence, lowest_unacknowledged: 1, register_until_ms: 10 };
            let command = WriteCommand::new(1, request, operations).unwrap();
            let inputs: BTreeMap<_, _> = DryRun::inputs(&command)
                .map(|(key, _)| (key.clone(), run.get(key).unwrap_or(KeyState::Absent)))
                .collect();
            outcomes.push(run.apply(index, &command, &inputs).unwrap());
        }
        let skip = WriteCommand::of_step(1, RequestId::default(), Vec::new(), Step::Skip(1)).unwrap();
        assert_eq!(run.apply(9, &skip, &BTreeMap::new()), Err(Ended));
        outcomes
    }

    #[test]
    fn transaction_in_doubt_passes_only_without_participants() {
        let transaction = TransactionId {
            deadline_ms: 10,
            number: 1,
            coordinator: ShardNumber(1),
            began_ms: 1,
            read_only: false,
            escrow: false,
            lane_doublings: 0,
        };
        let decide = |others| {
            let delete = Operation::delete("lost".into(), Condition::None);
            let put = Operation::put("a".into(), "v".into(), Condition::None);
            let step = Step::Decide { transaction, others, above: 5_000 };
            WriteCommand::of_step(1, RequestId::default(), vec![delete, put], step).unwrap()
        };
        let inputs = BTreeMap::from([(Bytes::from("lost"), KeyState::Unknown)]);
        let receipt = Receipt::decode(&[1; 32]).unwrap();
        for command in [decide(Vec::new()), decide(Vec::new()).with_receipt(receipt, 0)] {
            let mut real = Machine::new();
            real.clock.advance_to(100);
            let mut run = DryRun::new(real.clone(), Vec::new());
            assert_eq!(run.apply(1, &command, &inputs), Ok(None));
            assert_eq!(run.get(b"a"), Some(KeyState::Unknown));
            assert_eq!(real.apply(1, &command, &Inputs(&inputs)).version, run.machine().version());
            assert_eq!(run.apply(2, &decide(vec![ShardNumber(2)]), &inputs), Err(Ended));
        }
    }

    #[test]
    fn reported_outcomes_hold_whatever_the_lost_key_was() {
        let reported = outcomes(KeyState::Unknown);
        let is_known: Vec<_> = reported.iter().map(Option::is_some).collect();
        assert_eq!(is_known, [false, false, true, true, true, true, false, true]);
        let real = [KeyState::Absent, KeyState::Present(5, Deadline::NONE, Bytes::new())].map(outcomes);
        for (position, outcome) in reported.iter().enumerate() {
            assert_eq!(real[0][position] == real[1][position], outcome.is_some(), "{position}");
            assert!(outcome.is_none() || *outcome == real[0][position], "{position}");
        }
    }
}
