//! Runs a whole cluster under faults, from many seeds. `krita_simulation` describes the faults and the checks.
//!
//! A failing seed prints the command that replays it; `krita_tests::seeds` says how to choose others.

use krita_simulation::Totals;
use krita_tests::seeds;

/// Seeds of the long suite.
const SEEDS: std::ops::Range<u64> = 0..8;

/// If at least this many seeds run, most of them must be eventful (see `Report::is_eventful`). A smaller sample may
/// miss that share by chance.
const MANY: u64 = 200;

/// Seeds that found a bug once; the ordinary suite always runs them.
const REGRESSIONS: &[u64] = &[
    // A first start crashed before it created its shards. Every later start with more cores then failed.
    2319,
    // A snapshot pinned the log, which stalled all writes, including those that installed the snapshot.
    69,
    // A write to a recycled segment was lost, and a read of that location returned an older, intact value of the key.
    181,
    // The marker file that flags a log's shards as suspect was on a bad sector, and the node never started again.
    257,
    // While a read waited for a value's repair, an older snapshot replaced the state, and the read used that state.
    16,
    // On a full disk, a batch was retried from its start after its log truncation had been applied. That left a gap in
    // the log.
    1396,
];

#[test]
fn cluster_is_linearizable_under_faults() {
    if let Some(seed) = seeds::one() {
        match seeds::caught(|| krita_simulation::run(seed, true)) {
            Ok(report) => return println!("{report:#?}"),
            Err(violations) => panic!("seed {seed}:\n{violations}"),
        }
    }
    let ordinary = seeds::sample(SEEDS, 0).filter(|seed| !REGRESSIONS.contains(seed));
    let seeds = seeds::chosen(REGRESSIONS.iter().copied().chain(ordinary));
    let mut totals = Totals::default();
    let reports = seeds::all(&seeds, ("cluster::", "KRITA_SEED"), |seed| krita_simulation::run(*seed, false));
    reports.iter().for_each(|report| totals.add(report));
    println!("{totals}");
    if seeds::must_cover(&seeds, 12) {
        let sum = &totals.sum;
        for (what, count) in [
            ("election", sum.elections),
            ("conflict", sum.conflicts),
            ("snapshot transfer", sum.snapshots),
            ("crash", sum.crashes),
            ("torn write", sum.torn_writes),
            ("reset", sum.resets),
            ("handoff", sum.handoffs),
            ("unknown outcome", sum.unknown),
        ] {
            assert!(count > 0, "no seed had any {what}");
        }
        let is_eventful = totals.eventful * 2 > totals.seeds;
        assert!(is_eventful || totals.seeds < MANY, "only {} seeds were eventful", totals.eventful);
    }
}
