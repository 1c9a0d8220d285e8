//! Replicas move under load and faults. `krita_simulation::moves` describes the checks that this adds to those of the
//! ordinary simulation.

use krita_simulation::Totals;
use krita_tests::seeds;

/// Seeds of the ordinary suite. In some of them, a replica must miss its removal.
const SEEDS: std::ops::Range<u64> = 24..28;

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
    let (seeds, mut totals) = (seeds::chosen(SEEDS.chain(REGRESSIONS)), Totals::default());
    let run = |seed: &u64| krita_simulation::run_with_moves(*seed, false);
    let reports = seeds::all(&seeds, ("moves::", "KRITA_SEED"), run);
    reports.iter().for_each(|report| totals.add(report));
    println!("{totals}");
    if totals.seeds >= 6 {
        let sum = &totals.sum;
        assert!(sum.swaps >= totals.seeds, "replicas moved: {} swaps", sum.swaps);
        assert!(sum.opened >= totals.seeds && sum.dropped >= totals.seeds, "replicas came and went");
        assert!(sum.missed_removals > 0, "some replica missed its removal");
    }
}

#[test]
fn a_seed_replays() {
    let run =
        |_| krita_simulation::run_with_moves(3, false).unwrap_or_else(|violations| panic!("{violations}"));
    let [one, other] = [0, 1].map(run);
    assert_eq!(one, other);
}

#[test]
fn stale_replica_removes_itself_after_a_full_restart() {
    krita_simulation::missed_removal::run();
}

#[test]
fn removed_replica_waits_for_its_pending_writes() {
    krita_simulation::missed_removal::run_with_slow_write();
}

#[test]
fn lagging_peer_cannot_remove_a_new_replica() {
    krita_simulation::missed_removal::run_with_lagging_peer();
}

#[test]
fn voter_survives_a_snapshot_from_before_its_addition() {
    krita_simulation::missed_removal::run_with_old_snapshot();
}

#[test]
fn a_snapshot_is_installed_during_elections() {
    seeds::all(&seeds::chosen(1..9), ("moves::a_snapshot", "KRITA_SEED"), |seed| {
        krita_simulation::installing::run(*seed)
    });
}
