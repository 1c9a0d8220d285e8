//! Encryption at rest under power cuts and corruption. Restarts turn it on, and rotate both kinds of key.

use krita_tests::seeds;

/// A seed that gives one node a bad disk.
const BAD_DISK: u64 = 181;

#[test]
fn encrypted_cluster_is_linearizable_under_faults() {
    let seeds = seeds::chosen(seeds::sample(0..12, 0).chain([BAD_DISK]));
    let reports = seeds::all(&seeds, ("encryption::", "KRITA_SEED"), |seed| {
        krita_simulation::run_with_encryption(*seed, seeds::one().is_some())
    });
    if seeds::must_cover(&seeds, 12) {
        assert!(reports.iter().any(|report| report.crashes > 0), "no seed had a crash");
    }
}
