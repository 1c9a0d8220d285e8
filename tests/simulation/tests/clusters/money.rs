//! Cross-shard transactions under crashes, disk faults and network partitions.

use krita_tests::seeds;

/// Seeds that failed once. 1220: a disk lost a newly created manifest. 2697: a manifest's flush failed, and the next
/// power cut lost the unflushed data.
const REGRESSIONS: [u64; 2] = [1220, 2697];

/// The seed of a deadlock, in which writes waited for checkpoints to free the log, checkpoints waited for snapshots,
/// and snapshots waited for the writes.
const DEADLOCK: u64 = 1654;

#[test]
fn bank_transfers_conserve_the_total_under_faults() {
    let seeds = seeds::chosen(seeds::sample((1..9).chain([DEADLOCK]), 0).chain(REGRESSIONS));
    let counts = seeds::all(&seeds, ("money::", "KRITA_SEED"), |seed| {
        krita_simulation::run_with_money(*seed, seeds::one().is_some())
    });
    for (seed, (_, bank)) in seeds.iter().zip(&counts) {
        println!("seed {seed}: {bank}");
    }
    if seeds::must_cover(&seeds, 8) {
        assert!(counts.iter().any(|(report, _)| report.node_bundles > 0), "no seed sent a bundle");
        let has_checked = |bank: &str| !bank.contains("seats checked 0,");
        assert!(counts.iter().any(|(_, bank)| has_checked(bank)), "no seed committed the check of a query");
    }
}
