//! What the state machine records, and what it keeps across checkpoints.

use krita_proto::counter::Addition;

use super::*;
use crate::KeyVersions;
use crate::command::step::KeyRange;
use crate::command::{Action, Condition, Operation, RequestId};

const NOW_MS: u64 = 1_800_000_000_000;

/// An empty index.
struct NoKeys;

impl KeyVersions for NoKeys {
    fn version(&self, _: &[u8]) -> Option<u64> {
        None
    }

    fn counter(&self, _: &[u8]) -> Option<i64> {
        None
    }

    fn previous_value(&self, _: &[u8]) -> Previous {
        Previous::Absent
    }
}

/// Applies the encoding of a command, restarts the machine, and returns what was recorded.
fn apply(machine: &mut Machine, command: Result<WriteCommand, CommandError>) -> Vec<krita_proto::v1::Change> {
    let command = command.unwrap().clocked();
    assert_eq!(WriteCommand::decode(&command.encode()).as_ref(), Ok(&command));
    let applied = machine.apply(machine.applied_index() + 1, &command, &NoKeys);
    assert_eq!(Machine::decode(&machine.encode()).as_ref(), Ok(&*machine));
    let mut assembler = Assembler::default();
    let recorded = applied.changes.into_iter().filter_map(|change| match change {
        Change::Insert { space: HISTORY, key, value } => assembler.push(&key, value).unwrap(),
        _ => None,
    });
    recorded.map(|(change, _)| change).collect()
}

fn step(machine: &mut Machine, step: HistoryStep) {
    apply(machine, WriteCommand::of_step(NOW_MS, RequestId::default(), Vec::new(), Step::History(step)));
}

fn recording() -> Machine {
    let mut machine = Machine::new();
    step(&mut machine, HistoryStep::Record(vec![KeyRange::default()]));
    machine
}

fn put(key: &'static str, condition: Condition) -> Operation {
    Operation::put(key.into(), "v".into(), condition)
}

#[test]
fn an_add_is_recorded_as_a_put_of_its_sum() {
    let addition = Addition { delta: 5, at_least: i64::MIN, at_most: i64::MAX };
    let add = Operation {
        action: Action::Add { addition, return_value: false, ttl_ms: None },
        ..put("k", Condition::None)
    };
    let changes = apply(&mut recording(), WriteCommand::new(NOW_MS, RequestId::default(), vec![add]));
    assert_eq!(changes.iter().map(|change| &change.value[..]).collect::<Vec<_>>(), [b"5"]);
}

#[test]
fn a_write_without_effect_is_not_recorded() {
    let mut machine = recording();
    let request =
        RequestId { session: 7, sequence: 1, lowest_unacknowledged: 1, register_until_ms: NOW_MS + 1 };
    let mut write =
        |request, operation| apply(&mut machine, WriteCommand::new(NOW_MS, request, vec![operation])).len();
    assert_eq!(write(request, put("k", Condition::None)), 1);
    assert_eq!(write(request, put("k", Condition::None)), 0, "a retry");
    assert_eq!(write(RequestId::default(), put("k", Condition::IfVersion(3))), 0);
    assert_eq!(write(RequestId::default(), Operation::delete("absent".into(), Condition::None)), 0);
}

#[test]
fn writes_of_two_shards_at_one_version_are_separate_transactions() {
    let write = |key| {
        apply(
            &mut recording(),
            WriteCommand::new(NOW_MS, RequestId::default(), vec![put(key, Condition::None)]),
        )
        .remove(0)
    };
    let (first, second) = (write("a"), write("b"));
    assert!(first.version == second.version && first.transaction != second.transaction);
}

#[test]
fn effects_of_history_steps_survive_a_restart() {
    let mut machine = recording();
    let ceiling = version_at(NOW_MS + 4_000);
    [
        HistoryStep::Reserve(ceiling),
        HistoryStep::Advance(ceiling - 9),
        HistoryStep::StopIdle,
        HistoryStep::Trim(ceiling),
    ]
    .into_iter()
    .for_each(|each| step(&mut machine, each));
    assert_eq!((machine.version(), machine.history().floor()), (ceiling - 7, 0), "nothing was dropped");
    machine.start_term();
    assert_eq!(machine.version(), ceiling);
}

#[test]
fn watched_keys_are_recovered_from_overlapping_recordings() {
    let mut machine = Machine::new();
    let range = |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: end.into() };
    step(&mut machine, HistoryStep::Record(vec![range("a/1", "a/1\0"), range("a/2", "a/2\0")]));
    step(&mut machine, HistoryStep::Record(vec![range("a/", "a0"), range("x", "")]));
    step(&mut machine, HistoryStep::RecordPrevious(vec![range("c", "f")]));
    assert_eq!(Vec::from_iter(machine.history.watched_keys()), ["a/", "a/1", "a/2", "c", "f", "x"]);
}

#[test]
fn a_recording_stops_only_if_it_ended_before_the_time_in_the_step() {
    let mut machine = recording();
    let until_ms = machine.history.recordings.coverage(&KeyRange::default()).unwrap().until_ms;
    for (time_ms, left) in [(until_ms, 1), (until_ms + 1, 0)] {
        let step = Step::History(HistoryStep::StopEndedBefore(time_ms));
        apply(&mut machine, WriteCommand::of_step(2 * NOW_MS, RequestId::default(), Vec::new(), step));
        assert_eq!(machine.history.recordings.len(), left);
    }
}

#[test]
fn a_handover_decodes_with_and_without_its_last_byte() {
    let handover = Machine::new().history_handover(HashRange::ALL);
    assert_eq!(handover.encode(), [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1][..]);
    assert_eq!(Handover::decode(&handover.encode()), Some(handover));
    let old = Bytes::from_static(&[0; 10]);
    assert_eq!(Handover::decode(&old).map(|handover| handover.encode()), Some(old));
    assert_eq!(Handover::decode(&Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2])), None);
}

#[test]
fn new_raft_term_does_not_change_a_shard_that_was_never_watched() {
    let mut machine = Machine::new();
    machine.start_term();
    machine.start_after_recovery();
    assert_eq!((machine.history.encode(), machine), (None, Machine::new()));
}

#[test]
fn archived_history_keeps_a_large_value_in_pieces() {
    let value: Bytes = (0..3 * COPIED_VALUE_BYTES_MAX).map(|at| (at % 251) as u8).collect();
    let mut machine = recording();
    for (is_archived, pieces) in [(false, 0), (true, 4), (false, 0)] {
        step(&mut machine, HistoryStep::SetArchived(is_archived));
        let puts =
            vec![Operation::put("a".into(), value.clone(), Condition::None), put("b", Condition::None)];
        let records = apply(&mut machine, WriteCommand::new(NOW_MS, RequestId::default(), puts));
        let kinds: Vec<_> = records.iter().map(|record| (is_piece(record), record.value_omitted)).collect();
        assert_eq!(kinds, [vec![(false, true), (false, false)], vec![(true, false); pieces]].concat());
        let mut joined = LargeValue::default();
        let twice = records[2..].iter().flat_map(|piece| [piece, piece]);
        assert_eq!(
            twice.map(|piece| joined.push(&piece.value)).find(Option::is_some).flatten(),
            is_archived.then(|| value.clone())
        );
    }
    assert_eq!(machine.history().changes_total(), 6);
}

#[test]
fn take_over_continues_archiving() {
    let (mut source, mut target) = (recording(), recording());
    step(&mut source, HistoryStep::SetArchived(true));
    let handover = source.history_handover(HashRange::ALL);
    target.take_over_history(&Handover::decode(&handover.encode()).unwrap(), None);
    assert!(target.history().is_archived());
}

#[test]
fn previous_values_are_recorded_only_in_their_ranges_and_after_a_take_over() {
    let have_previous = |machine: &mut Machine| {
        let puts = vec![put("a", Condition::None), put("b", Condition::None)];
        let changes = apply(machine, WriteCommand::new(NOW_MS, RequestId::default(), puts));
        changes.iter().map(|change| change.previous.is_some()).collect::<Vec<_>>()
    };
    let (mut source, mut target) = (recording(), recording());
    assert_eq!(have_previous(&mut source), [false, false]);
    step(&mut source, HistoryStep::RecordPrevious(vec![KeyRange { start: "b".into(), end: "c".into() }]));
    assert_eq!(have_previous(&mut source), [false, true]);

    let handover = source.history_handover(HashRange::ALL);
    target.take_over_history(&Handover::decode(&handover.encode()).unwrap(), None);
    assert_eq!(have_previous(&mut target), [false, true]);

    let stop = Step::History(HistoryStep::StopEndedBefore(2 * NOW_MS));
    apply(&mut source, WriteCommand::of_step(2 * NOW_MS, RequestId::default(), Vec::new(), stop));
    assert!(source.history().previous_recordings().is_empty());
}
