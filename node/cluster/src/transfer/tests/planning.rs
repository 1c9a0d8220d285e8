//! Tests of the driver's decisions during a split, which the other tests do not cover because it needs a new Raft
//! group, and after lost steps.

use std::time::Duration;

use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::transfer::{Outgoing, TransferAction, TransferId, TransferStep};
use krita_node_machine::{KeyVersions, Machine};
use krita_node_metadata::testing::{apply, end, formed, resharding_state, set_state, split_at, version_of};
use krita_node_metadata::{Command, JobNumber, JobState, MemberState, MetaState, NodeNumber, ShardNumber};
use krita_proto::ring::HashRange;

use crate::transfer::plan::{NEW_SHARD_TIMEOUT, Next, Situation, is_unused};
use crate::transfer::remote::Report;

const JOB: JobNumber = JobNumber(1);
const SOURCE: ShardNumber = ShardNumber(1);
const TARGET: ShardNumber = ShardNumber(2);

struct NoKeys;

impl KeyVersions for NoKeys {
    fn version(&self, _: &[u8]) -> Option<u64> {
        None
    }

    fn counter(&self, _: &[u8]) -> Option<i64> {
        None
    }
}

fn halves() -> (HashRange, HashRange) {
    HashRange::ALL.split_at(1 << 63).unwrap()
}

fn offer() -> TransferAction {
    TransferAction::Offer(Outgoing { range: halves().1, target: TARGET })
}

/// A cluster whose only shard has `replicas` replicas, and is being split. The new shard has one voter, on node 2.
fn splitting(replicas: u32) -> MetaState {
    let mut state = resharding_state(formed(3, 1, replicas));
    split_at(&mut state, SOURCE.0, 1 << 63, 2).unwrap();
    state
}

fn switched() -> MetaState {
    let mut state = splitting(1);
    let expected = state.job(JOB).unwrap().version;
    apply(&mut state, &Command::SwitchRing { job: JOB, expected, at_ms: 1 }).unwrap();
    state
}

/// The report of a shard of 1,000 bytes that owned a range and has then applied these steps.
fn report(owned: Option<HashRange>, actions: &[TransferAction]) -> Report {
    let mut machine = Machine::owning(1, owned);
    for (index, action) in (1..).zip(actions) {
        let step = TransferStep {
            id: TransferId(JOB.0),
            shard: ShardNumber(1),
            slice_count: 1,
            action: action.clone(),
        };
        machine.apply(index, &WriteCommand::of_transfer(1, step, Vec::new()).unwrap(), &NoKeys);
    }
    Report {
        ownership: machine.ownership().clone(),
        stored_bytes: 1_000,
        free_bytes: 751,
        ..Report::default()
    }
}

fn next(state: &MetaState, source: &[TransferAction], target: Option<&Report>) -> Next {
    next_after(Duration::ZERO, state, source, target)
}

fn next_after(
    target_silence: Duration,
    state: &MetaState,
    source: &[TransferAction],
    target: Option<&Report>,
) -> Next {
    let (source, (_, transfer)) = (report(Some(HashRange::ALL), source), state.transfers().next().unwrap());
    Situation {
        state,
        job: state.job(JOB).unwrap(),
        transfer,
        source: Some(&source),
        target,
        target_silence,
        least_free_bytes: None,
    }
    .next()
}

#[test]
fn a_split_starts_only_if_nodes_are_up_for_its_replicas() {
    let (empty, mut state) = (report(None, &[]), splitting(3));
    let down =
        Command::ReportDown { number: NodeNumber(3), expected: version_of(&state, 3), down_since_ms: 1 };
    apply(&mut state, &down).unwrap();
    assert_eq!(next(&state, &[], Some(&empty)), Next::Wait);
    assert_eq!(
        next(&splitting(3), &[], Some(&empty)),
        Next::Order(TARGET, TransferAction::Accept(halves().1))
    );
}

#[test]
fn seed_starts_only_with_nodes_and_space_but_then_continues_without() {
    let mut state = splitting(3);

    let awaits_with = |state: &MetaState, source: Option<&Report>, least_free_bytes| {
        [&[][..], &[TransferAction::Accept(halves().1)]].map(|steps| {
            let (job, (_, transfer)) = (state.job(JOB).unwrap(), state.transfers().next().unwrap());
            Situation {
                state,
                job,
                transfer,
                source,
                target: Some(&report(None, steps)),
                target_silence: Duration::ZERO,
                least_free_bytes,
            }
            .awaits_seed()
        })
    };
    let source = report(Some(HashRange::ALL), &[]);
    let awaits = |state: &MetaState, source: Option<&Report>| awaits_with(state, source, None);
    assert_eq!(awaits_with(&state, Some(&source), Some(750)), [false, true], "any node may get a replica");
    assert_eq!([Some(&source), None].map(|source| awaits(&state, source)), [[true; 2]; 2]);
    assert_eq!(awaits(&state, Some(&Report { free_bytes: 750, ..source.clone() })), [false, true]);
    let down =
        Command::ReportDown { number: NodeNumber(3), expected: version_of(&state, 3), down_since_ms: 1 };
    apply(&mut state, &down).unwrap();
    assert_eq!(awaits(&state, Some(&source)), [false, true]);
}

#[test]
fn a_split_needs_space_for_its_share_of_the_source() {
    let small = Report { free_bytes: 750, ..report(None, &[]) };
    assert!(matches!(next(&splitting(1), &[], Some(&small)), Next::Fail(_)));
    assert!(matches!(next(&splitting(3), &[], Some(&small)), Next::Fail(_)), "full nodes take no replicas");
}

#[test]
fn unsealed_split_ends_if_the_only_voter_of_its_new_shard_is_lost() {
    let mut state = splitting(3);
    assert_eq!(next(&state, &[], None), Next::Wait);
    let down =
        Command::ReportDown { number: NodeNumber(2), expected: version_of(&state, 2), down_since_ms: 1 };
    apply(&mut state, &down).unwrap();
    assert!(matches!(next(&state, &[], None), Next::Fail(_)));
    assert_eq!(next(&state, &[offer(), TransferAction::Seal], None), Next::Wait);

    let expected = state.job(JOB).unwrap().version;
    apply(&mut state, &Command::CancelJob { job: JOB, expected }).unwrap();
    assert_eq!(next(&state, &[], None), Next::Order(SOURCE, TransferAction::Cancel));
    assert_eq!(next(&state, &[TransferAction::Cancel], None), Next::Finish);
    assert!(!is_unused(&state, TARGET));
    end(&mut state, JOB, JobState::Cancelled).unwrap();
    assert!(is_unused(&state, TARGET) && !is_unused(&state, SOURCE));
}

#[test]
fn unsealed_split_ends_if_its_new_shard_stays_unavailable() {
    let state = splitting(3);
    assert_eq!(next_after(NEW_SHARD_TIMEOUT / 2, &state, &[], None), Next::Wait);
    assert!(matches!(next_after(NEW_SHARD_TIMEOUT, &state, &[], None), Next::Fail(_)));
    assert!(matches!(next_after(NEW_SHARD_TIMEOUT, &state, &[offer()], None), Next::Fail(_)));
    assert_eq!(next_after(NEW_SHARD_TIMEOUT, &state, &[offer(), TransferAction::Seal], None), Next::Wait);
}

#[test]
fn a_sealed_range_returns_to_its_source_once_every_replica_of_the_target_is_retired() {
    let (mut state, sealed) = (splitting(3), [offer(), TransferAction::Seal]);
    let down =
        Command::ReportDown { number: NodeNumber(2), expected: version_of(&state, 2), down_since_ms: 1 };
    apply(&mut state, &down).unwrap();
    set_state(&mut state, 2, MemberState::Retired).unwrap();
    let reset = TransferAction::Reset(Some(HashRange::ALL));
    assert_eq!(next(&state, &sealed, None), Next::Order(SOURCE, reset.clone()));
    assert!(matches!(next(&state, &[offer(), TransferAction::Seal, reset], None), Next::Fail(_)));
}

#[test]
fn a_split_is_not_cancelled_once_its_source_has_lost_the_range() {
    let moved_on = [TransferAction::Reset(Some(halves().0))];
    assert_eq!(next_after(NEW_SHARD_TIMEOUT, &splitting(3), &moved_on, None), Next::Wait);
}

#[test]
fn shards_that_lose_steps_after_the_map_switch_are_made_to_match_the_map() {
    let (state, (lower, upper)) = (switched(), halves());
    let (owning, importing) = (report(Some(upper), &[]), report(None, &[TransferAction::Accept(upper)]));
    let sealed = [offer(), TransferAction::Seal];
    let released = [offer(), TransferAction::Seal, TransferAction::Release];
    assert_eq!(
        next(&state, &[offer()], Some(&owning)),
        Next::Order(SOURCE, TransferAction::Reset(Some(lower)))
    );
    assert_eq!(next(&state, &[offer()], None), Next::Wait, "the source may have the only copy");
    assert_eq!(next(&state, &sealed, Some(&importing)), Next::Wait, "the source sends the rest again");
    assert_eq!(next(&state, &sealed, Some(&owning)), Next::Order(SOURCE, TransferAction::Release));
    assert_eq!(
        next(&state, &released, Some(&importing)),
        Next::Order(TARGET, TransferAction::Reset(Some(upper)))
    );
}
