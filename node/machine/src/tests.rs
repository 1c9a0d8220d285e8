//! Properties of the state machine, mainly that each write applies at most once.

use std::collections::BTreeMap;

use krita_proto::counter;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::command::{Condition, RequestId};
use crate::sessions::{
    IDLE_MS, REGISTER_WINDOW_MAX_MS, RESULT_BYTES_MAX, SEQUENCE_WINDOW, SESSION_TTL_MS, SESSIONS_MAX,
};

mod adds;
mod parts;
mod patches;

/// A minimal model of the storage index.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Index(BTreeMap<Bytes, (u64, Bytes)>);

impl KeyVersions for Index {
    fn version(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key).map(|(version, _)| *version)
    }

    fn counter(&self, key: &[u8]) -> Option<i64> {
        counter::parse(&self.0[key].1)
    }
}

/// A machine with its index.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Shard {
    machine: Machine,
    index: Index,
}

impl Shard {
    fn apply(&mut self, command: &WriteCommand) -> Applied {
        let at = self.machine.applied_index() + 1;
        let applied = self.machine.apply(at, command, &self.index);
        for change in &applied.changes {
            match change {
                Change::Put { key, value, .. } | Change::Computed { key, value, .. } => {
                    self.index.0.insert(key.clone(), (at, value.clone()))
                }
                Change::Delete { key } => self.index.0.remove(key),
                Change::Touch { .. }
                | Change::Renew { .. }
                | Change::Insert { .. }
                | Change::Remove { .. }
                | Change::Trim { .. }
                | Change::DeleteRange { .. }
                | Change::DeleteWhere { .. } => None,
            };
        }
        applied
    }

    fn restart(&mut self) {
        let bytes = self.machine.encode();
        assert!(bytes.len() <= MACHINE_BYTES_MAX);
        let decoded = Machine::decode(&bytes).expect("the encoding decodes");
        assert_eq!(decoded, self.machine);
        assert_eq!(decoded.encode(), bytes);
        self.machine = decoded;
    }
}

const NOW: u64 = 1_800_000_000_000;

fn request(session: u64, sequence: u64) -> RequestId {
    RequestId { session, sequence, lowest_unacknowledged: 1, register_until_ms: NOW + 20_000 }
}

fn put(at_ms: u64, request: RequestId, key: &str) -> WriteCommand {
    let operation =
        Operation::put(Bytes::copy_from_slice(key.as_bytes()), Bytes::from_static(b"v"), Condition::None);
    WriteCommand::new(at_ms, request, vec![operation]).expect("valid")
}

fn applied(version: u64, existed: bool) -> Outcome {
    Outcome::Applied(vec![OperationOutcome { version, existed, sum: None }])
}

#[test]
fn different_write_with_a_used_request_id_is_rejected() {
    let write = |key: &str, value: &str, condition| {
        let operation =
            Operation::put(Bytes::copy_from_slice(key.as_bytes()), value.to_owned().into(), condition);
        WriteCommand::new(NOW, request(7, 1), vec![operation]).expect("valid").in_old_format(3)
    };
    let mut shard = Shard::default();
    assert_eq!(shard.apply(&write("a", "1", Condition::None)).outcome, applied(1, false));
    // The digest also survives a checkpoint.
    shard.machine = Machine::decode(&shard.machine.encode()).expect("the encoding decodes");
    for other in [write("a", "2", Condition::None), write("b", "1", Condition::None)] {
        assert_eq!(shard.apply(&other).outcome, Outcome::OtherRequest);
    }
    let delete = Operation::delete(Bytes::from_static(b"a"), Condition::None);
    let delete = WriteCommand::new(NOW, request(7, 1), vec![delete]).expect("valid").in_old_format(3);
    assert_eq!(shard.apply(&delete).outcome, Outcome::OtherRequest);
    // The digest ignores conditions, because a condition on a value may resolve to a different version on a retry.
    assert_eq!(shard.apply(&write("a", "1", Condition::IfVersion(9))).outcome, applied(1, false));
    // A write from before the cluster enabled digests is not checked.
    let earlier = put(NOW, request(7, 2), "a");
    let first = shard.apply(&earlier).outcome;
    assert_eq!(shard.apply(&put(NOW, request(7, 2), "b").in_old_format(3)).outcome, first);
}

#[test]
fn retry_returns_the_first_outcome_and_changes_nothing() {
    let mut shard = Shard::default();
    assert_eq!(shard.apply(&put(NOW, request(7, 1), "a")).outcome, applied(1, false));
    assert_eq!(shard.apply(&put(NOW, RequestId::default(), "a")).outcome, applied(2, false));
    shard.restart();
    let retry = shard.apply(&put(NOW + 5, request(7, 1), "a"));
    assert_eq!(retry, applied(1, false).alone());
    assert_eq!(shard.index.version(b"a"), Some(2));
}

/// An index that allows reads of only one key.
struct SingleKey<'a>(&'a [u8], Option<u64>);

impl KeyVersions for SingleKey<'_> {
    fn version(&self, key: &[u8]) -> Option<u64> {
        assert_eq!(key, self.0, "a blind put reads nothing");
        self.1
    }

    fn counter(&self, _: &[u8]) -> Option<i64> {
        panic!("only an add reads a value")
    }
}

#[test]
fn machine_reads_a_key_only_for_a_condition_or_a_delete() {
    let key = Bytes::from_static;
    let operations = vec![
        Operation::put(key(b"blind"), key(b"1"), Condition::None),
        Operation::put(key(b"conditional"), key(b"2"), Condition::IfVersion(3)),
    ];
    let command = WriteCommand::new(NOW, RequestId::default(), operations).expect("valid");
    let mut machine = Machine { applied_index: 8, ..Machine::new() };
    let applied = machine.apply(9, &command, &SingleKey(b"conditional", Some(3)));
    let put = OperationOutcome { version: 9, existed: false, sum: None };
    assert_eq!(
        applied.outcome,
        Outcome::Applied(vec![put, put]),
        "a put never reports whether its key existed"
    );
    let delete = WriteCommand::new(
        NOW,
        RequestId::default(),
        vec![Operation::delete(key(b"conditional"), Condition::None)],
    );
    let applied = machine.apply(10, &delete.expect("valid"), &SingleKey(b"conditional", Some(9)));
    assert_eq!(
        applied.outcome,
        Outcome::Applied(vec![OperationOutcome { version: 10, existed: true, sum: None }])
    );
}

#[test]
fn batch_applies_only_if_all_conditions_hold() {
    let mut shard = Shard::default();
    shard.apply(&put(NOW, RequestId::default(), "a"));
    let key = Bytes::from_static;
    let batch = |second| {
        vec![
            Operation::put(key(b"b"), key(b"1"), Condition::IfVersion(0)),
            Operation::delete(key(b"a"), Condition::IfVersion(second)),
            Operation::delete(key(b"absent"), Condition::None),
        ]
    };
    let failing = WriteCommand::new(NOW, request(7, 1), batch(9)).expect("valid");
    let failed = Outcome::ConditionFailed { operation: FailedOperation::Index(1), current_version: 1 };
    assert_eq!(shard.apply(&failing), failed.clone().alone());
    assert_eq!(shard.index.version(b"b"), None);
    // A retry gets the recorded failure even if its conditions now hold. A new request is evaluated again.
    let holding = WriteCommand::new(NOW, request(7, 1), batch(1)).expect("valid");
    assert_eq!(shard.apply(&holding).outcome, failed);
    let holding = WriteCommand::new(NOW, request(7, 2), batch(1)).expect("valid");
    let outcome = |version, existed| OperationOutcome { version, existed, sum: None };
    let applied = shard.apply(&holding);
    assert_eq!(
        applied.outcome,
        Outcome::Applied(vec![outcome(4, false), outcome(4, true), outcome(0, false)])
    );
    assert_eq!(applied.changes.len(), 2, "deleting what is absent changes nothing");
    assert_eq!(shard.apply(&holding).outcome, applied.outcome);
}

#[test]
fn an_unknown_session_is_registered_only_within_its_window() {
    let until = |register_until_ms| RequestId {
        session: 7,
        sequence: 1,
        lowest_unacknowledged: 1,
        register_until_ms,
    };
    for (register_until_ms, known) in [
        (0, false),
        (NOW - 1, false),
        (NOW, true),
        (NOW + REGISTER_WINDOW_MAX_MS, true),
        (NOW + REGISTER_WINDOW_MAX_MS + 1, false),
        (u64::MAX, false),
    ] {
        let mut shard = Shard::default();
        let outcome = shard.apply(&put(NOW, until(register_until_ms), "a")).outcome;
        let expected = if known { applied(1, false) } else { Outcome::SessionUnknown };
        assert_eq!(outcome, expected, "{register_until_ms}");
        assert_eq!(shard.machine.sessions().len(), usize::from(known));
    }
}

#[test]
fn sequence_outside_the_window_is_not_applied() {
    let mut shard = Shard::default();
    for sequence in 1..=3 {
        shard.apply(&put(NOW, request(7, sequence), "a"));
    }
    let acknowledging = RequestId { lowest_unacknowledged: 3, ..request(7, 4) };
    assert_eq!(shard.apply(&put(NOW, acknowledging, "a")).outcome, applied(4, false));
    assert_eq!(shard.apply(&put(NOW, request(7, 3), "a")).outcome, applied(3, false));
    assert_eq!(shard.apply(&put(NOW, request(7, 2), "a")).outcome, Outcome::SessionUnknown);
    assert_eq!(shard.apply(&put(NOW, request(7, 0), "a")).outcome, Outcome::SessionUnknown);
    let far = request(7, 3 + SEQUENCE_WINDOW);
    assert_eq!(shard.apply(&put(NOW, far, "a")).outcome, Outcome::SequenceOutOfWindow);
    let last = request(7, 2 + SEQUENCE_WINDOW);
    assert!(matches!(shard.apply(&put(NOW, last, "a")).outcome, Outcome::Applied(_)));
    let dead = RequestId { lowest_unacknowledged: u64::MAX, ..request(7, u64::MAX) };
    assert!(matches!(shard.apply(&put(NOW, dead, "a")).outcome, Outcome::Applied(_)));
    shard.restart();
}

#[test]
fn an_idle_session_is_forgotten_and_never_registered_again() {
    let mut shard = Shard::default();
    shard.apply(&put(NOW, request(7, 1), "a"));
    shard.apply(&put(NOW + SESSION_TTL_MS, RequestId::default(), "b"));
    assert_eq!(shard.apply(&put(NOW + SESSION_TTL_MS, request(7, 1), "a")).outcome, applied(1, false));
    let later = NOW + 2 * SESSION_TTL_MS + 1;
    assert_eq!(shard.apply(&put(later, request(7, 1), "a")).outcome, Outcome::SessionUnknown);
    assert!(shard.machine.sessions().is_empty());
    // A leader whose clock is behind cannot turn log time back.
    assert_eq!(shard.apply(&put(NOW, request(7, 1), "a")).outcome, Outcome::SessionUnknown);
    assert_eq!(shard.machine.log_time_ms(), later);
}

#[test]
fn a_restart_does_not_change_which_sessions_are_forgotten_first() {
    let mut shard = Shard::default();
    let uses = (1..=40).map(|session| (session, 1)).chain((1..=40).rev().map(|session| (session, 2)));
    for (passed, (session, sequence)) in (1..).zip(uses) {
        shard.apply(&put(NOW + passed, request(session, sequence), "a"));
    }
    let mut twin = shard.clone();
    twin.restart();
    // By `later`, sessions 40 down to 11 have expired. Each command removes a limited number of them.
    let later = NOW + 70 + SESSION_TTL_MS + 1;
    for left in [24, 10, 10] {
        for shard in [&mut shard, &mut twin] {
            shard.apply(&put(later, RequestId::default(), "b"));
            assert_eq!(shard.machine.sessions().len(), left);
        }
        assert_eq!(shard, twin);
    }
}

#[test]
fn full_table_rejects_new_sessions_until_one_expires() {
    let mut shard = Shard::default();
    for session in 1..=SESSIONS_MAX as u64 {
        shard.apply(&put(NOW, request(session, 1), "a"));
    }
    let newcomer = RequestId { session: u64::MAX, ..request(1, 1) };
    assert_eq!(shard.apply(&put(NOW, newcomer, "a")).outcome, Outcome::SessionsFull);
    assert!(matches!(shard.apply(&put(NOW, request(1, 2), "a")).outcome, Outcome::Applied(_)));
    assert_eq!(shard.machine.sessions().len(), SESSIONS_MAX);
    shard.restart();
    let later = NOW + SESSION_TTL_MS + 1;
    let newcomer = RequestId { register_until_ms: later + 1, ..newcomer };
    assert!(matches!(shard.apply(&put(later, newcomer, "a")).outcome, Outcome::Applied(_)));
    assert!(shard.machine.sessions().len() < SESSIONS_MAX);
}

#[test]
fn full_table_evicts_idle_sessions() {
    let mut shard = Shard::default();
    for session in 1..=SESSIONS_MAX as u64 {
        shard.apply(&put(NOW + session / 2, request(session, 1), "a"));
    }
    let mut at = |now_ms, session| {
        let newcomer = RequestId { session, register_until_ms: now_ms + 1, ..request(1, 1) };
        let outcome = shard.apply(&put(now_ms, newcomer, "a").in_old_format(2)).outcome;
        (outcome, shard.machine.sessions().len())
    };
    // The first session was last used at NOW, so it becomes idle only after NOW + IDLE_MS.
    assert_eq!(at(NOW + IDLE_MS, u64::MAX), (Outcome::SessionsFull, SESSIONS_MAX));
    let (outcome, sessions) = at(NOW + IDLE_MS + 1, u64::MAX - 1);
    assert!(matches!(outcome, Outcome::Applied(_)));
    assert_eq!(sessions, SESSIONS_MAX);
    // A late copy of the evicted session's write is not applied again, and the other sessions remain.
    assert_eq!(shard.apply(&put(NOW + IDLE_MS + 1, request(1, 1), "a")).outcome, Outcome::SessionUnknown);
    assert!(matches!(shard.apply(&put(NOW + IDLE_MS + 1, request(2, 2), "a")).outcome, Outcome::Applied(_)));
    // Commands of the first format evict nothing.
    let later = NOW + 2 * IDLE_MS;
    let newcomer = RequestId { session: u64::MAX - 2, register_until_ms: later + 1, ..request(1, 1) };
    assert_eq!(shard.apply(&put(later, newcomer, "a")).outcome, Outcome::SessionsFull);
    shard.restart();
}

#[test]
fn remembered_outcomes_are_bounded() {
    let mut shard = Shard::default();
    let many: Vec<Operation> = (0..10_000u32)
        .map(|number| Operation::delete(Bytes::copy_from_slice(&number.to_le_bytes()), Condition::None))
        .collect();
    let batch = |sequence| WriteCommand::new(NOW, request(7, sequence), many.clone()).expect("valid");
    let fits = (RESULT_BYTES_MAX / 10_019) as u64;
    for sequence in 1..=fits {
        assert!(matches!(shard.apply(&batch(sequence)).outcome, Outcome::Applied(_)));
    }
    assert_eq!(shard.apply(&batch(fits + 1)).outcome, Outcome::SessionsFull);
    shard.restart();
    let acknowledging = RequestId { lowest_unacknowledged: fits, ..request(7, fits + 1) };
    let outcome = shard.apply(&put(NOW, acknowledging, "a")).outcome;
    assert!(matches!(outcome, Outcome::Applied(_)), "an acknowledgement frees capacity");
    shard.restart();
}

/// One copy of a request as it arrives in the log.
#[derive(Clone, Debug)]
struct Copy {
    session: u64,
    sequence: u64,
    lowest_unacknowledged: u64,
    passes_ms: u64,
    conditional: bool,
    restart_before: bool,
}

fn any_copy() -> impl Strategy<Value = Copy> {
    let about_the_ttl = SESSION_TTL_MS - 20_000..SESSION_TTL_MS + 20_000;
    let passes = prop_oneof![8 => 0..3_000u64, 1 => 0..40_000u64, 1 => about_the_ttl];
    (0..4u64, 0..7u64, 0..5u64, passes, any::<bool>(), prop::bool::weighted(0.1)).prop_map(
        |(session, sequence, lowest_unacknowledged, passes_ms, conditional, restart_before)| Copy {
            session,
            sequence,
            lowest_unacknowledged,
            passes_ms,
            conditional,
            restart_before,
        },
    )
}

/// The copies of a request differ only in log time and acknowledgements. A session's registration limit never changes.
fn command_of(copy: &Copy, now_ms: u64) -> WriteCommand {
    let request = RequestId {
        session: copy.session,
        sequence: copy.sequence,
        lowest_unacknowledged: copy.lowest_unacknowledged,
        register_until_ms: NOW + copy.session * 15_000,
    };
    let key = Bytes::from(format!("key{}", copy.sequence % 3));
    let value = Bytes::from(format!("{}/{}", copy.session, copy.sequence));
    let condition = if copy.conditional { Condition::IfVersion(copy.sequence) } else { Condition::None };
    let operation = match copy.sequence % 4 {
        3 => Operation::delete(key, condition),
        _ => Operation::put(key, value, condition),
    };
    WriteCommand::new(now_ms, request, vec![operation]).expect("valid")
}

/// The first outcome of each request.
type FirstOutcomes = BTreeMap<(u64, u64), Outcome>;

/// Checks that no request is applied after it has had an outcome, and that all copies of a request get the same
/// outcome.
fn check(outcomes: &mut FirstOutcomes, copy: &Copy, applied: &Applied) -> Result<(), TestCaseError> {
    if copy.session == 0 {
        return Ok(());
    }
    let request = (copy.session, copy.sequence);
    if !applied.changes.is_empty() {
        let earlier = outcomes.get(&request);
        prop_assert!(earlier.is_none(), "{:?} was applied after it was answered {:?}", request, earlier);
    }
    match &applied.outcome {
        Outcome::Applied(_) | Outcome::ConditionFailed { .. } => {
            let first = outcomes.entry(request).or_insert_with(|| applied.outcome.clone());
            prop_assert_eq!(&*first, &applied.outcome);
        }
        Outcome::SessionUnknown | Outcome::SessionsFull | Outcome::SequenceOutOfWindow => {}
        other => return Err(TestCaseError::fail(format!("there are no transactions, but {other:?}"))),
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// Writes also apply at most once if a full table evicts idle sessions before they expire.
    #[test]
    fn request_applies_at_most_once_despite_eviction(
        before in vec(any_copy(), 1..20),
        idle_ms in 0..3 * IDLE_MS,
        after in vec(any_copy(), 1..20),
    ) {
        let mut shard = Shard::default();
        let (mut now_ms, mut outcomes) = (NOW, FirstOutcomes::new());
        for copy in &before {
            now_ms += copy.passes_ms;
            let command = command_of(copy, now_ms).in_old_format(2);
            check(&mut outcomes, copy, &shard.apply(&command))?;
        }
        now_ms += idle_ms;
        for session in 1..=SESSIONS_MAX as u64 {
            let newcomer = RequestId { session: 100 + session, register_until_ms: now_ms + 1, ..request(1, 1) };
            shard.apply(&put(now_ms, newcomer, "a").in_old_format(2));
        }
        prop_assert_eq!(shard.machine.sessions().len(), SESSIONS_MAX);
        for copy in &after {
            now_ms += copy.passes_ms;
            let command = command_of(copy, now_ms).in_old_format(2);
            check(&mut outcomes, copy, &shard.apply(&command))?;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// Copies of requests arrive in any order and number, at any time, with possibly wrong acknowledgements, and across
    /// restarts from a checkpoint. No request is applied twice or gets two different outcomes.
    #[test]
    fn a_request_is_applied_at_most_once(copies in vec(any_copy(), 1..120)) {
        let mut shard = Shard::default();
        let mut twin = Shard::default();
        let (mut now_ms, mut outcomes) = (NOW, FirstOutcomes::new());
        for copy in &copies {
            if copy.restart_before {
                shard.restart();
            }
            now_ms += copy.passes_ms;
            let command = command_of(copy, now_ms);
            let applied = shard.apply(&command);
            prop_assert_eq!(&applied, &twin.apply(&command), "a restart must not change the result");
            check(&mut outcomes, copy, &applied)?;
        }
        prop_assert_eq!(shard, twin);
    }

    #[test]
    fn state_hashes_match_only_for_equal_states(copies in vec(any_copy(), 1..30), other in any_copy()) {
        let run = |copies: &[Copy]| {
            let mut shard = Shard::default();
            for copy in copies {
                shard.apply(&command_of(&Copy { session: 0, ..copy.clone() }, NOW));
            }
            shard
        };
        let shard = run(&copies);
        prop_assert_eq!(shard.machine.state_hash(), run(&copies).machine.state_hash());
        let mut altered = copies.clone();
        *altered.last_mut().expect("not empty") = other;
        let altered = run(&altered);
        prop_assert_eq!(shard.index == altered.index, shard.machine.state_hash() == altered.machine.state_hash());
    }

    #[test]
    fn decoding_a_corrupt_state_never_panics(
        copies in vec(any_copy(), 0..40),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        length in any::<prop::sample::Index>(),
    ) {
        let mut shard = Shard::default();
        for copy in &copies {
            shard.apply(&command_of(copy, NOW));
        }
        let whole = shard.machine.encode();
        let mut bytes = whole.to_vec();
        let position = at.index(bytes.len());
        bytes[position] = byte;
        if let Ok(machine) = Machine::decode(&bytes) {
            prop_assert_eq!(machine.encode(), bytes, "one machine has one encoding");
        }
        prop_assert!(Machine::decode(&whole[..length.index(whole.len())]).is_err());
    }

    #[test]
    fn random_bytes_decode_only_if_canonical(bytes in vec(any::<u8>(), 0..200)) {
        let versioned = [&[FORMAT_VERSION][..], &bytes].concat();
        for garbage in [bytes, versioned] {
            // The encoding is canonical: bytes that decode must encode back to themselves.
            if let Ok(machine) = Machine::decode(&garbage) {
                prop_assert_eq!(machine.encode(), garbage);
            }
        }
    }
}
