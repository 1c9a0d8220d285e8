//! Queries while a hash range moves between the two shards. Here, each key is written to its owner.

use futures_util::future::join;
use krita_node_metadata::{
    PastTransfer, ShardNumber, Transfer, TransferCause, TransferKind, TransferPhase, TransferReason,
};
use krita_proto::ring::HashRange;
use krita_proto::routing::ring_position;

use super::*;
use crate::changes::history::manual_transfer::{ManualTransfer, second_quarter};

const KEYS: u64 = 100;

impl Fixture {
    async fn fill_by_hash(&self) {
        self.create_index("d/", "a").await;
        for shard in SHARDS {
            let puts =
                (0..KEYS).map(|number| put(format!("d/{number:03}"), format!(r#"{{"a":{}}}"#, number % 2)));
            self.write(
                shard,
                puts.filter(|put| HashRange::of_slice(shard, 2).contains(ring_position(&put.key))),
            )
            .await;
        }
    }

    /// Checks a scan, and each access path of the index.
    async fn assert_each_key_once(&self, snapshot: Option<v1::MomentReply>) {
        let queries = [(all(), 1), (filtered("a = 1"), 2), (filtered("a >= 1"), 2), (ordered("a", all()), 1)];
        for (query, share) in queries {
            let query = v1::Query { snapshot: snapshot.clone(), items_max: 30, ..query };
            assert_eq!(self.results(query.clone()).await.items.len() as u64, KEYS / share);
            assert_eq!(self.results(counted(query)).await.count, KEYS / share);
        }
    }
}

#[test]
fn query_ignores_keys_that_a_shard_stores_but_does_not_own() {
    run(async |fixture| {
        fixture.fill_by_hash().await;
        let mut transfer = ManualTransfer::begin(&fixture.context, 1, second_quarter()).await;
        transfer.copy().await;
        fixture.assert_each_key_once(None).await;
        let ring = transfer.switch().await;
        fixture.network.ring.replace(Arc::new(ring));
        fixture.assert_each_key_once(None).await;
    });
}

#[test]
fn query_of_a_moved_range_waits_for_the_new_map_and_counts_each_key_once() {
    run(async |fixture| {
        fixture.fill_by_hash().await;
        let ring = ManualTransfer::begin(&fixture.context, 1, HashRange::of_slice(1, 2)).await.switch().await;
        for consistency in [Consistency::Linearizable, Consistency::Any] {
            let hurried = v1::Query { timeout_ms: 200, consistency: consistency.into(), ..all() };
            assert_eq!(code(fixture.page(&hurried).await), Some(ErrorCode::Unavailable));
        }
        let follow = async {
            fixture.sleep(SECOND / 10).await;
            fixture.network.ring.replace(Arc::new(ring));
        };
        assert_eq!(join(fixture.results(counted(all())), follow).await.0.count, KEYS);
    });
}

#[test]
fn aggregation_that_meets_a_moved_range_adds_each_key_once() {
    run(async |fixture| {
        fixture.fill_by_hash().await;
        let ring = ManualTransfer::begin(&fixture.context, 1, second_quarter()).await.switch().await;
        let follow = async {
            fixture.sleep(SECOND / 10).await;
            fixture.network.ring.replace(Arc::new(ring));
        };
        let sum = krita_json::Aggregation::default().sum(Path::parse("a").unwrap());
        let query = v1::Query { aggregation: Some(sum.to_wire()), ..counted(all()) };
        let page = join(fixture.page(&query), follow).await.0.unwrap();
        let group = page.aggregates.unwrap().groups.remove(0);
        assert_eq!((group.count, group.values[0].json.parse::<u64>()), (KEYS, Ok(KEYS / 2)));
    });
}

#[test]
fn snapshot_query_reads_a_moved_range_from_its_former_owner() {
    run(async |fixture| {
        fixture.fill_by_hash().await;
        let by_slices = fixture.snapshot(7);
        let part = |(shard_number, applied_index): (u32, &u64)| v1::SnapshotPart {
            hash_range: Some(HashRange::of_slice(shard_number, 2).to_wire()),
            shard_number,
            applied_index: *applied_index,
            held_by: 1,
        };
        let parts = (1..).zip(&by_slices.applied_index).map(part).collect();
        let range = HashRange::of_slice(1, 2);
        let mut transfer = ManualTransfer::begin(&fixture.context, 1, range).await;
        let ring = transfer.switch().await;
        fixture.network.ring.replace(Arc::new(ring));
        transfer.end().await;
        fixture.write(2, [put("d/later", "{}")]).await;
        fixture.assert_each_key_once(Some(v1::MomentReply { parts, ..by_slices.clone() })).await;

        let transfer = Transfer {
            kind: TransferKind::Merge,
            source: ShardNumber(1),
            target: ShardNumber(2),
            range,
            reason: TransferReason { cause: TransferCause::Operator, bytes: 0, load: 0 },
            phase: TransferPhase::Switched,
        };
        fixture.change_metadata(|state| state.recent_transfers.push(PastTransfer { transfer, at_ms: 0 }));
        fixture.assert_each_key_once(Some(by_slices)).await;
    });
}
