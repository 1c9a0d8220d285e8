//! Replicas move under load and faults. `krita_simulation::moves` describes the checks that this adds to those of the
//! ordinary simulation.

use krita_simulation::Totals;
use krita_tests::seeds;

/// Seeds of the long suite. In some of them, a replica must miss its removal.
const SEEDS: std::ops::Range<u64> = 30..34;

/// Seeds that found a bug: planning panicked when a node held no shard on one of its cores.
const REGRESSIONS: [u64; 2] = [276, 364];

#[test]
fn replicas_move_without_violating_linearizability() {
    if let Some(seed) = seeds::one() {
        match seeds::caught(|| krita_simulation::run_with_moves(seed, true)) {
            Ok(report) => return println!("{report:#?}"),
            Err(violations) => panic!("seed {seed}:\n{violations}"),
        }
    }
    let (seeds, mut totals) = (seeds::chosen(seeds::sample(SEEDS, 0).chain(REGRESSIONS)), Totals::default());
    let run = |seed: &u64| krita_simulation::run_with_moves(*seed, false);
    let reports = seeds::all(&seeds, ("moves::", "KRITA_SEED"), run);
    if !seeds::is_safety_only() {
        assert_eq!(run(&seeds[0]).as_ref(), Ok(&reports[0]), "the same seed must produce the same run");
    }
    reports.iter().for_each(|report| totals.add(report));
    println!("{totals}");
    if seeds::must_cover(&seeds, 6) {
        let sum = &totals.sum;
        assert!(sum.swaps >= totals.seeds, "replicas moved: {} swaps", sum.swaps);
        assert!(sum.opened >= totals.seeds && sum.dropped >= totals.seeds, "replicas came and went");
        assert!(sum.missed_removals > 0, "some replica missed its removal");
    }
}

#[test]
fn stale_replica_removes_itself_after_a_full_restart() {
    krita_simulation::missed_removal::run();
}

#[test]
fn removed_replica_misleads_no_request() {
    krita_simulation::missed_removal::run_with_moved_leader();
}

#[test]
fn removed_replica_is_deleted_only_after_its_pending_disk_writes_finish() {
    krita_simulation::missed_removal::run_with_slow_write();
}

#[test]
fn new_replica_does_not_delete_itself_when_a_lagging_peer_does_not_know_it() {
    krita_simulation::missed_removal::run_with_lagging_peer();
}

#[test]
fn voter_is_not_removed_by_a_snapshot_taken_before_it_was_added() {
    krita_simulation::missed_removal::run_with_old_snapshot();
}

#[test]
fn replica_installs_a_snapshot_while_its_group_keeps_changing_leaders() {
    seeds::all(&seeds::chosen(1..9), ("moves::replica_installs", "KRITA_SEED"), |seed| {
        krita_simulation::installing::run(*seed)
    });
}
