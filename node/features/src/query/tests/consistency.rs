//! What a query sees: transactions, expiry, snapshots, and shards without a quorum.

use std::pin::pin;

use futures_util::future::join;
use krita_node_machine::command::step::Decision;
use krita_node_machine::command::{Action, Expiry, PutValue};
use krita_node_request::validated::Scan;
use krita_node_shard::replica::expiry::ReadTime;
use krita_runtime::timeout;

use super::*;

const MATCH: &str = r#"{"a": 1}"#;

fn put_for(key: &'static str, ttl_ms: u64) -> Operation {
    let action = Action::PutExpiring(PutValue::new(key.as_bytes(), MATCH.into()), Expiry::After { ttl_ms });
    Operation { key: key.into(), condition: Condition::None, action }
}

impl Fixture {
    pub(super) async fn prepare(&self, shard: u32, operation: Operation) -> TransactionId {
        let transaction =
            TransactionId { deadline_ms: self.context.clock.now_ms() + 30_000, ..self.transaction() };
        let outcome = self.step(shard, vec![operation], Step::Prepare(transaction)).await;
        assert!(matches!(outcome, Outcome::Prepared { .. }), "{outcome:?}");
        transaction
    }

    pub(super) async fn commit(&self, shard: u32, transaction: TransactionId) {
        let writes =
            self.replica(shard, |replica| replica.machine().transactions()?.prepared_writes(&transaction));
        let step = Step::Finish { transaction, decision: Decision::Commit { version: 0 } };
        self.step(shard, writes.expect("it is prepared"), step).await;
    }

    pub(super) fn snapshot(&self, scan_id: u64) -> v1::MomentReply {
        self.network.pin(scan_id)
    }
}

impl Network {
    pub(super) fn pin(&self, scan_id: u64) -> v1::MomentReply {
        let pin = |replica: &mut Replica| {
            let view = Rc::new(replica.source().pinned(ReadTime::default()).unwrap());
            let scan = Scan { scan_id, of_moment: true, ..Scan::default() };
            replica.source().views.hold(replica.source(), &scan, view.clone()).unwrap();
            view.version
        };
        let applied_index =
            SHARDS.map(|shard| self.replicas.with_replica(ShardNumber(shard), pin).unwrap()).to_vec();
        v1::MomentReply { scan_id, applied_index, held_by: vec![1, 1], ..Default::default() }
    }
}

#[test]
fn query_waits_for_a_prepared_write_in_its_range() {
    run(async |fixture| {
        fixture.create_index("d/", "a").await;
        let transaction = fixture.prepare(2, put("d/1", MATCH)).await;
        assert_eq!(fixture.keys(v1::Query { start: "d/2".into(), ..all() }).await, "");
        let hurried = v1::Query { timeout_ms: 200, ..all() };
        assert_eq!(code(fixture.page(&hurried).await), Some(ErrorCode::DeadlineExceeded));
        let mut both = pin!(join(fixture.keys(filtered("a = 1")), fixture.keys(ordered("a", all()))));
        assert!(timeout(&fixture.context.runtime, SECOND, both.as_mut()).await.is_err());
        let next = krita_node_request::validated::KeyOperation {
            key: "d/5".into(),
            action: krita_node_request::validated::Action::Delete,
            condition: None,
        };
        let now = fixture.context.runtime.now();
        assert!(
            fixture.replica(2, |replica| replica.blocked().has_starving_scan(&[next], now)),
            "new transactions wait"
        );
        fixture.commit(2, transaction).await;
        assert_eq!(both.await, ("1".to_owned(), "1".to_owned()));
    });
}

#[test]
fn expired_keys_are_hidden_before_they_are_swept() {
    run(async |fixture| {
        fixture.create_index("d/", "a").await;
        for query in [all(), filtered("a = 1"), filtered("a > 0"), ordered("a", all())] {
            fixture.write(1, [put_for("d/1", 500), put_for("d/2", 60_000)]).await;
            let items = fixture.results(query.clone()).await.items;
            assert!(items.len() == 2 && items[0].deadline.is_some());
            fixture.sleep(SECOND).await;
            assert_eq!(fixture.results(counted(query.clone())).await.count, 1);
            assert_eq!(fixture.keys(query).await, "2");
        }
    });
}

#[test]
fn query_on_a_snapshot_reads_the_pinned_state_until_the_snapshot_ends() {
    run(async |fixture| {
        fixture.create_index("d/", "a").await;
        fixture.write(1, [put("d/1", MATCH), put("d/2", MATCH)]).await;
        let snapshot = Some(fixture.snapshot(7));
        fixture.write(1, [put("d/1", r#"{"a": 2}"#), put("d/3", MATCH)]).await;
        fixture.prepare(2, put("d/4", MATCH)).await;
        for query in [all(), filtered("a = 1"), ordered("a", all())] {
            assert_eq!(
                fixture.keys(v1::Query { snapshot: snapshot.clone(), items_max: 1, ..query }).await,
                "1 2"
            );
        }
        fixture.context.views.release(ShardNumber(2), &Scan { scan_id: 7, ..Scan::default() });
        assert_eq!(
            code(fixture.page(&v1::Query { snapshot, ..all() }).await),
            Some(ErrorCode::SnapshotEnded)
        );
    });
}

#[test]
fn snapshot_does_not_use_an_index_that_was_built_later() {
    run(async |fixture| {
        fixture.write(1, [put("d/1", MATCH)]).await;
        let snapshot = Some(fixture.snapshot(7));
        let index = fixture.declare_index("d/", "a");
        fixture.build_index(1, &index, index.entry_of(b"d/1", MATCH.as_bytes()).into_iter().collect()).await;
        fixture.build_index(2, &index, Vec::new()).await;
        assert_eq!(fixture.keys(v1::Query { snapshot: snapshot.clone(), ..filtered("a = 1") }).await, "1");
        let query = v1::Query { snapshot, ..ordered("a", all()) };
        assert_eq!(code(fixture.page(&query).await), Some(ErrorCode::InvalidArgument));
    });
}

#[test]
fn shard_without_a_quorum_is_read_only_if_stale_results_are_accepted() {
    run(async |fixture| {
        fixture.fill(2, |_| String::new()).await;
        let query = |level: Consistency| v1::Query { consistency: level.into(), ..all() };
        assert!(!fixture.page(&query(Consistency::Available)).await.unwrap().stale);
        fixture.network.without_quorum.set(Some(2));
        let began = fixture.context.runtime.now();
        assert_eq!(code(fixture.page(&all()).await), Some(ErrorCode::Unavailable));
        assert!(fixture.context.runtime.now().since(began) < TIMEOUT);
        for level in [Consistency::Any, Consistency::Available] {
            let page = fixture.page(&query(level)).await.unwrap();
            assert!(page.stale && page.items.len() == 2);
        }
        assert_eq!(fixture.network.fallbacks.get(), 1);
    });
}

#[test]
fn deposed_leader_serves_no_linearizable_query() {
    run(async |fixture| {
        let now = krita_node_shard::replica::raft_time(fixture.context.runtime.now());
        fixture.replica(2, |replica| replica.raft_mut().step_down(now));
        let deadline = fixture.context.runtime.now() + SECOND;
        let view = fixture.replica(2, |replica| {
            replica.reads().pin_confirmed(fixture.context.runtime.now(), Default::default(), deadline)
        });
        assert_eq!(code(view.await.unwrap()), Some(ErrorCode::Unavailable));
    });
}
