//! A whole cluster from many seeds; see `krita_simulation` for what happens in each and what is checked.
//!
//! A failing seed prints the command that replays it; `krita_tests::seeds` says how to choose others.

use krita_simulation::Totals;
use krita_tests::seeds;

/// Seeds of the ordinary suite.
const SEEDS: std::ops::Range<u64> = 0..8;

/// From so many seeds on, most must have met everything. Of a few, fewer may have, by chance.
const MANY: u64 = 200;

/// Seeds that found a bug once; the ordinary suite always runs them.
const REGRESSIONS: &[u64] = &[
    // A first start cut short before its shards were made, then a start with more cores: refused for ever.
    2319,
    // Writers were held up for what a snapshot kept of the log, also the writer who was to take it in.
    69,
    // A write was lost in a segment that was used again: an older value of the key lay there, whole, and was read.
    181,
    // The note that a log's shards are suspect lay on a bad sector: the node never started again.
    257,
    // A read waited for a damaged value while an older snapshot took the place of the whole state, and looked there.
    16,
    // On a full disk a batch was written again from its beginning, though a truncation in it had been done: a gap.
    1396,
];

#[test]
fn the_cluster_keeps_its_promises_in_every_seed() {
    if let Some(seed) = seeds::one() {
        match seeds::caught(|| krita_simulation::run(seed, true)) {
            Ok(report) => return println!("{report:#?}"),
            Err(violations) => panic!("seed {seed}:\n{violations}"),
        }
    }
    let ordinary = SEEDS.filter(|seed| !REGRESSIONS.contains(seed));
    let seeds = seeds::chosen(REGRESSIONS.iter().copied().chain(ordinary));
    let mut totals = Totals::default();
    let reports = seeds::all(&seeds, ("cluster::", "KRITA_SEED"), |seed| krita_simulation::run(*seed, false));
    reports.iter().for_each(|report| totals.add(report));
    println!("{totals}");
    if seeds.len() >= 12 {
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
            assert!(count > 0, "no seed met a single {what}");
        }
        let is_eventful = totals.eventful * 2 > totals.seeds;
        assert!(is_eventful || totals.seeds < MANY, "most seeds meet all of it: {} did", totals.eventful);
    }
}
