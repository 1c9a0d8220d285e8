//! Tests the meter on one real replica.

use std::time::Duration;

use bytes::Bytes;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::{Action, Condition, Operation};
use krita_node_metadata::{QuotaCommand, Quotas};
use krita_node_request::validated::ClientRequest;
use krita_node_shard::handles::LeaderHandle;
use krita_node_shard::handles::testing::{self, TestContext};
use krita_node_shard::replica::Replica;
use krita_node_shard::replication::Replication;
use krita_proto::sharding::ShardNumber;

use crate::quotas::Meter;
use crate::quotas::meter::KEYS_PER_PASS;

const SHARD: ShardNumber = ShardNumber(1);
const SECOND: Duration = Duration::from_secs(1);

struct Fixture {
    context: TestContext,
    meter: Meter,
    /// Quotas on `a/` and `a/b/`.
    quotas: Quotas,
}

fn run(test: impl AsyncFnOnce(Fixture) + 'static) {
    testing::run(async move |context| {
        context.serve(1).await;
        context.drive_data_shards(Replication::new(&context.handles(), context.opener.clone()));
        context.runtime.sleep(Duration::from_secs(2)).await;
        let mut quotas = Quotas::default();
        for (id, prefix) in [(1, "a/"), (2, "a/b/")] {
            quotas.apply(id, &QuotaCommand::Set { prefix: prefix.into(), limit_bytes: 1 }).unwrap();
        }
        test(Fixture { meter: Meter::new(&context.handles()), context, quotas }).await;
    });
}

impl Fixture {
    /// Keys with this prefix that the shard owns. Each has `length` bytes.
    fn keys(&self, prefix: &str, length: usize, count: usize) -> Vec<Bytes> {
        let owned = self.context.replicas.inspect(SHARD, |replica| replica.source().owned.current()).unwrap();
        let keys = (0..)
            .map(|number| Bytes::from(format!("{prefix}{number:0width$}", width = length - prefix.len())));
        keys.filter(|key| owned.owns_key(key)).take(count).collect()
    }

    /// Puts values of this size, or deletes the keys.
    async fn write(&self, keys: &[Bytes], value_bytes: Option<usize>) {
        for keys in keys.chunks(500) {
            let operation = |key: &Bytes| match value_bytes {
                Some(bytes) => Operation::put(key.clone(), vec![7; bytes].into(), Condition::None),
                None => Operation { key: key.clone(), condition: Condition::None, action: Action::Delete },
            };
            self.step(keys.iter().map(operation).collect(), Step::Queue).await;
        }
    }

    async fn step(&self, operations: Vec<Operation>, step: Step) {
        let (leader, now) = (LeaderHandle::new(&self.context.handles()), self.context.runtime.now());
        let outcome = leader.propose(SHARD, ClientRequest::default(), operations, step, now + 10 * SECOND);
        outcome.unwrap().await.unwrap().unwrap();
    }

    async fn pass(&self) -> usize {
        self.meter.pass(&self.quotas).await
    }

    /// The bytes of a quota if its tally is complete, and its growth since the last call.
    fn report(&self, id: u64) -> (Option<u64>, i64) {
        let report = self.context.replicas.with_replica(SHARD, Replica::report_usage).unwrap().unwrap();
        let tally = report.quotas.into_iter().find(|tally| tally.id == id).unwrap_or_default();
        ((report.range.is_some() && !tally.scanning).then_some(tally.bytes), tally.growth_bytes)
    }
}

#[test]
fn writes_are_counted_exactly_without_another_scan() {
    run(async |test| {
        let (outer, inner) = (test.keys("a/", 10, 10), test.keys("a/b/", 10, 5));
        test.write(&outer, Some(90)).await;
        test.write(&test.keys("b/", 10, 10), Some(90)).await;
        assert!(test.pass().await > 0);
        assert_eq!(test.report(1), (Some(1_000), 0));
        test.write(&inner, Some(5)).await;
        test.write(&inner, Some(1_990)).await;
        test.write(&outer[..2], None).await;
        test.write(&outer[2..4], Some(40)).await;
        test.write(&test.keys("b/", 10, 10), Some(1)).await;
        assert_eq!(test.pass().await, 0);
        assert_eq!((test.report(1), test.report(2)), ((Some(10_700), 9_700), (Some(10_000), 0)));
    });
}

#[test]
fn scan_spans_passes_and_counts_writes_on_both_sides_of_its_position_once() {
    run(async |test| {
        let keys = test.keys("a/", 10, KEYS_PER_PASS + 100);
        test.write(&keys, Some(0)).await;
        test.pass().await;
        assert_eq!(test.report(1), (None, 0));
        test.write(&[keys[0].clone(), keys[KEYS_PER_PASS - 1].clone(), keys[KEYS_PER_PASS].clone()], Some(7))
            .await;
        test.pass().await;
        assert_eq!(test.report(1), (Some(10 * keys.len() as u64 + 21), 21));
    });
}

#[test]
fn writes_that_overflow_the_window_count_as_growth_and_cause_a_scan() {
    run(async |test| {
        test.pass().await;
        test.write(&test.keys("a/", 4_000, 1_200), Some(0)).await;
        let (bytes, unrecorded) = test.report(1);
        assert!(bytes.is_none() && unrecorded > 0);
        test.pass().await;
        assert_eq!(test.report(1), (Some(4_800_000), 4_800_000 - unrecorded));
    });
}
