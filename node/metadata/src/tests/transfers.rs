//! Tests of splitting, merging and removing shards, and of the map with which an automatic cluster starts.

use krita_proto::old_logs;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use prost::Message;

use super::*;
use crate::resharding::{Resharding, split_position};
use crate::{
    Effect, Enters, JobNumber, JobState, RECENT_TRANSFERS_MAX, Reason, Refusal, Setting, ShardNumber,
    StartChange, TransferPlan,
};

/// A new cluster of three nodes with 64 slices.
fn automatic(shards: u32) -> MetaState {
    let record = ClusterRecord { auto_shards: Some(shards), ..record(3, 64, 3) };
    let candidates: Vec<_> =
        (1..=3).map(|number| Candidate { node_number: number, node_uuid: uuid(number).0 }).collect();
    MetaState::formed(&record, &place(&candidates, shards, 3))
}

/// The ring position directly after the first `slices` slices.
fn after(slices: u64) -> u64 {
    slices << 58
}

/// The shards in the order of the ring, each with the number of slices before it.
fn layout(state: &MetaState) -> Vec<(u32, u64)> {
    state.map().ring().shards().map(|(shard, range)| (shard.0, range.first() >> 58)).collect()
}

fn merge(state: &mut MetaState, source: u32, target: u32) -> Outcome {
    let plan = TransferPlan::Merge { target: ShardNumber(target), expected: version(state, target) };
    start(state, source, plan)
}

fn shift(state: &mut MetaState, source: u32, position: u64, target: u32) -> Outcome {
    let plan =
        TransferPlan::Shift { position, target: ShardNumber(target), expected: version(state, target) };
    start(state, source, plan)
}

fn switch(state: &mut MetaState, job: JobNumber) -> Outcome {
    let expected = state.job(job).unwrap().version;
    apply(state, &Command::SwitchRing { job, expected, at_ms: job.0 })
}

/// Completes the newest job.
fn complete(state: &mut MetaState) {
    let job = JobNumber(state.jobs_numbered);
    switch(state, job).unwrap();
    end(state, job, JobState::Done).unwrap();
}

#[test]
fn initial_shards_of_an_auto_sharded_cluster_own_whole_slices() {
    assert_eq!(layout(&automatic(3)), [(1, 0), (2, 21), (3, 42)]);
    for shards in 1..=64 {
        let state = automatic(shards);
        assert!(!state.map().ring().divides_a_slice() && state.map().data_shards() == shards);
        assert_eq!((state.feature().0, state.settings().get(Setting::AutoShard)), (old_logs::SHARDING, 1));
        assert_eq!(MetaState::decode(&state.encode()), Ok(state));
    }
}

#[test]
fn snapshot_omits_transfer_fields_if_no_transfer_has_run() {
    let state = formed(3, 7, 3);
    assert!(state.map().ring().is_plain());
    let snapshot = v1::MetaSnapshot::decode(state.encode()).unwrap();
    assert_eq!((snapshot.slice_count, snapshot.settings.len()), (0, 0));
    assert!(snapshot.shards.iter().all(|shard| !shard.owns_nothing && shard.first_node == 0));
}

#[test]
fn transfer_is_refused_until_the_cluster_enables_resharding() {
    assert!(matches!(merge(&mut formed(3, 4, 3), 1, 2), Err(Refusal::Feature { .. })));
}

#[test]
fn split_changes_the_ring_only_when_the_switch_command_is_applied() {
    let mut state = automatic(2);
    assert_eq!(
        split_at(&mut state, 1, after(8), 2),
        Ok(Effect::JobStarted { job: JobNumber(1), enters: None })
    );
    let target = state.map().shard(ShardNumber(3)).unwrap();
    assert_eq!(target.voters().map(|replica| replica.node()).collect::<Vec<_>>(), [NodeNumber(2)]);
    assert!(end(&mut state, JobNumber(1), JobState::Done).is_err());
    assert_eq!(layout(&state), [(1, 0), (2, 32)]);
    let epoch = state.map().epoch();
    complete(&mut state);
    assert_eq!(layout(&state), [(1, 0), (3, 8), (2, 32)]);
    assert!(state.map().epoch() > epoch);
}

#[test]
fn number_of_a_removed_shard_is_never_reused() {
    let mut state = automatic(3);
    merge(&mut state, 3, 2).unwrap();
    complete(&mut state);
    remove(&mut state, 3).unwrap();
    let mut state = MetaState::decode(&state.encode()).unwrap();
    assert_eq!([2, 3, 4].map(|shard| state.map().is_removed(ShardNumber(shard))), [false, true, false]);
    split_at(&mut state, 2, after(42), 1).unwrap();
    complete(&mut state);
    assert_eq!(layout(&state), [(1, 0), (2, 21), (4, 42)]);
}

#[test]
fn split_skips_shard_numbers_that_map_to_the_fullest_cores() {
    let mut state = automatic(4);
    for number in 1..=3 {
        let expected = state.member(NodeNumber(number)).unwrap().version;
        let node = NodeDescription { cores: 4, ..description(number) };
        apply(&mut state, &Command::UpdateMember { number: NodeNumber(number), expected, node }).unwrap();
    }
    merge(&mut state, 3, 2).unwrap();
    complete(&mut state);
    for (source, position) in [(2, 32), (1, 8)] {
        split_at(&mut state, source, after(position), 1).unwrap();
        complete(&mut state);
    }
    assert_eq!(layout(&state), [(1, 0), (8, 8), (2, 16), (7, 32), (4, 48)]);
    assert!(state.map().is_removed(ShardNumber(5)));
    assert_eq!(MetaState::decode(&state.encode()), Ok(state));
}

#[test]
fn boundary_shift_moves_the_end_of_the_range_that_adjoins_the_target() {
    let mut state = automatic(3);
    assert!(shift(&mut state, 1, after(5), 3).is_err());
    for (position, target) in [(30, 1), (35, 3)] {
        shift(&mut state, 2, after(position), target).unwrap();
        complete(&mut state);
    }
    assert_eq!(layout(&state), [(1, 0), (2, 30), (3, 35)]);
}

#[test]
fn shard_takes_part_in_only_one_transfer_at_a_time() {
    let mut state = automatic(3);
    merge(&mut state, 1, 2).unwrap();
    let busy = Err(Refusal::Transferring { shard: ShardNumber(2), job: JobNumber(1) });
    assert_eq!(merge(&mut state, 3, 2), busy);
    assert_eq!(split_at(&mut state, 2, after(30), 1), busy);
}

#[test]
fn shard_is_removed_only_when_it_is_empty_and_idle() {
    let mut state = automatic(2);
    assert!(remove(&mut state, 0).is_err() && remove(&mut state, 1).is_err());
    split_at(&mut state, 1, after(8), 1).unwrap();
    assert!(matches!(remove(&mut state, 3), Err(Refusal::Transferring { .. })));
}

#[test]
fn removing_an_abandoned_target_cancels_its_replica_change() {
    let mut state = automatic(1);
    split_at(&mut state, 1, after(8), 1).unwrap();
    let grow = StartChange {
        shard: ShardNumber(2),
        expected: version(&state, 2),
        enters: Enters::NewOn(NodeNumber(2)),
        enters_as_learner: false,
        leaves: None,
        leaves_to_learner: false,
        reason: Reason::ReplicationFactor,
    };
    apply(&mut state, &Command::StartChange(grow)).unwrap();
    end(&mut state, JobNumber(1), JobState::Cancelled).unwrap();
    remove(&mut state, 2).unwrap();
    assert_eq!(state.job(JobNumber(2)).unwrap().state, JobState::Cancelled);
}

#[test]
fn ring_switch_overrides_the_cancellation_of_a_transfer() {
    let (mut state, job) = (automatic(2), JobNumber(1));
    merge(&mut state, 1, 2).unwrap();
    cancel(&mut state, job).unwrap();
    switch(&mut state, job).unwrap();
    assert!(end(&mut state, job, JobState::Cancelled).is_err());
    end(&mut state, job, JobState::Done).unwrap();
    assert_eq!(layout(&state), [(2, 0)]);
}

#[test]
fn slice_is_divided_only_at_client_level_2() {
    let mut state = automatic(2);
    assert_eq!(split_at(&mut state, 1, 100, 1), Err(Refusal::InsideSlice(ShardNumber(1))));
    assert_eq!(shift(&mut state, 1, 100, 2), Err(Refusal::InsideSlice(ShardNumber(1))));
    set_client_level(&mut state, 2).unwrap();
    split_at(&mut state, 1, 100, 1).unwrap();
    assert!(set_client_level(&mut state, 1).is_err(), "the split is running");
    complete(&mut state);
    assert!(set_client_level(&mut state, 1).is_err(), "the slice is divided");
    merge(&mut state, 3, 1).unwrap();
    complete(&mut state);
    set_client_level(&mut state, 1).unwrap();
}

#[test]
fn default_split_position_is_the_slice_boundary_nearest_to_the_middle() {
    let position = |first, end: u64| split_position(HashRange::new(first, end.wrapping_sub(1)).unwrap(), 64);
    assert_eq!(position(0, 0), after(32));
    assert_eq!(position(after(3), after(5)), after(4));
    assert_eq!(position(after(3), after(4) + 10), after(4));
    assert_eq!(position(after(3), after(4)), after(3) + (1 << 57));
}

#[test]
fn merge_targets_the_narrower_neighbour_by_default() {
    let plan = |state: &MetaState, shard| {
        Resharding::Merge(krita_proto::v1::ClusterMerge { shard, neighbour: 0 }).plan(state)
    };
    let into_first = TransferPlan::Merge { target: ShardNumber(1), expected: Version(0) };
    assert_eq!(plan(&automatic(3), 2).unwrap().plan, into_first);
    for shard in 0..3 {
        assert!(plan(&automatic(1), shard).is_err(), "shard {shard}");
    }
}

#[test]
fn only_recent_transfers_are_retained() {
    let mut state = automatic(2);
    for _ in 0..=RECENT_TRANSFERS_MAX / 2 {
        for (source, position, target) in [(1, 8, 2), (2, 32, 1)] {
            shift(&mut state, source, after(position), target).unwrap();
            complete(&mut state);
        }
    }
    assert_eq!(
        (state.recent_transfers().len(), state.recent_transfers()[0].at_ms),
        (RECENT_TRANSFERS_MAX, 3)
    );
}

/// `apply` checks the invariants after each command.
#[test]
fn random_transfers_keep_the_invariants() {
    let mut switched = 0;
    for seed in 0..20 {
        let (mut state, mut dice) = (automatic(4), Dice::new(seed));
        for _ in 0..300 {
            let [one, other] =
                [(); 2].map(|()| dice.below(u64::from(state.map().next_number().0) + 1) as u32);
            let position = after(dice.below(64)) + dice.below(2);
            let running: Vec<JobNumber> = state.transfers().map(|(job, _)| job).collect();
            let mut expected = state.clone();
            let outcome = match (dice.below(12), dice.pick(&running)) {
                (0, _) => set_client_level(&mut state, 1 + dice.below(2)),
                (1, _) => remove(&mut state, one),
                (2, Some(job)) => cancel(&mut state, job),
                (3 | 4, Some(job)) => switch(&mut state, job),
                (5 | 6, Some(job)) => end(&mut state, job, JobState::Done),
                (7, _) => merge(&mut state, one, other),
                (8, _) => shift(&mut state, one, position, other),
                _ => split_at(&mut state, one, position, dice.below(5) as u32),
            };
            expected.pass(state.applied_index());
            assert!(outcome.is_ok() || state == expected, "seed {seed}: {outcome:?} changed the state");
        }
        switched += state.recent_transfers().len();
        assert_eq!(MetaState::decode(&state.encode()), Ok(state), "seed {seed}");
    }
    assert!(switched > 40, "{switched} transfers");
}
