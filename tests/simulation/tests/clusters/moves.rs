//! Replicas move under load and faults. `krita_simulation::moves` describes the checks that this adds to those of the
//! ordinary simulation.

use krita_simulation::Totals;
use krita_tests::seeds;

/// Seeds of the ordinary suite. In most of them some replica misses its removal.
const SEEDS: std::ops::Range<u64> = 20..24;

/// Seeds that found a bug: a plan panicked where a node held no shard of one of its cores.
const FOUND_ONCE: [u64; 2] = [276, 364];

#[test]
fn replicas_move_and_the_cluster_keeps_its_promises() {
    if let Some(seed) = seeds::one() {
        match seeds::caught(|| krita_simulation::run_with_moves(seed, true)) {
            Ok(report) => return println!("{report:#?}"),
            Err(violations) => panic!("seed {seed}:\n{violations}"),
        }
    }
    let (seeds, mut totals) = (seeds::chosen(SEEDS.chain(FOUND_ONCE)), Totals::default());
    let run = |seed: &u64| krita_simulation::run_with_moves(*seed, false);
    let reports = seeds::all(&seeds, ("moves::", "KRITA_SEED"), run);
    reports.iter().for_each(|report| totals.add(report));
    println!("{totals}");
    if totals.seeds >= 6 {
        let sum = &totals.sum;
        assert!(sum.swaps >= totals.seeds, "replicas moved: {} swaps", sum.swaps);
        assert!(sum.opened >= totals.seeds && sum.dropped >= totals.seeds, "replicas came and went");
        assert!(sum.told_removed > 0, "some replica missed its removal");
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
fn a_changed_group_outlives_a_restart_of_all_and_who_missed_its_removal_lets_go() {
    krita_simulation::missed_removal::run();
}

#[test]
fn a_removed_replica_stays_until_its_writes_have_ended() {
    krita_simulation::missed_removal::run_beside_a_slow_write();
}

#[test]
fn a_new_replica_is_not_removed_by_the_word_of_who_is_behind() {
    krita_simulation::missed_removal::run_beside_who_is_behind();
}

#[test]
fn a_voter_that_is_given_a_state_from_before_it_came_stays() {
    krita_simulation::missed_removal::run_back_to_before_it_came();
}

#[test]
fn a_snapshot_is_installed_beside_elections() {
    seeds::all(&seeds::chosen(1..9), ("moves::a_snapshot", "KRITA_SEED"), |seed| {
        krita_simulation::installing::run(*seed)
    });
}
