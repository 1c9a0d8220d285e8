//! Tests that a receive costs the same, whatever else the queue holds.

use super::*;

/// The log entries, skipped tombstones and task polls that it takes to consume 64 jobs. A scan yields after each page,
/// so the polls grow with the keys that are read.
async fn cost_of_consuming(test: &Test) -> [u64; 3] {
    let context = &test.shard.context;
    let totals = || {
        let skipped = test.shard.replica(|replica| replica.store().statistics().tombstones_skipped);
        [test.entries(), skipped, context.simulation.statistics().polls]
    };
    fill(test, 64, 0..32, 0).await;
    let before = totals();
    consume(test, 64, 1).await;
    let after = totals();
    std::array::from_fn(|kind| after[kind] - before[kind])
}

#[test]
fn cost_of_a_receive_does_not_grow_with_past_or_delayed_jobs() {
    run(async |test| {
        let fresh = cost_of_consuming(&test).await;
        let is_alike =
            |cost: [u64; 3]| cost.into_iter().zip(fresh).all(|(now, then)| now <= then * 3 / 2 + 16);
        for _ in 0..8 {
            fill(&test, 250, 0..250, 0).await;
            consume(&test, 250, 250).await;
        }
        let cost = cost_of_consuming(&test).await;
        assert!(is_alike(cost), "{cost:?} after 2,000 jobs, but {fresh:?} at first");
        for round in 1..=32 {
            fill(&test, 250, round * 250..(round + 1) * 250, crate::expiry::testing::HOUR_MS).await;
        }
        assert_eq!(test.counts().await, [0, 8_000, 0, 0, 0]);
        let cost = cost_of_consuming(&test).await;
        assert!(is_alike(cost), "{cost:?} with 8,000 delayed jobs, but {fresh:?} at first");
    });
}
