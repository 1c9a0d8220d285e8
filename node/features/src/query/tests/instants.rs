//! How a page or a loop finds its point in time: by attempts, in a shared snapshot, or in its own.

use futures_util::future::join;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::step::KeyRange;
use krita_node_request::metrics::ReadBy;
use krita_node_request::validated::Scan;
use krita_proto::ring::HashRange;
use krita_runtime::Instant;

use super::*;

/// The state of the network's snapshots.
#[derive(Default)]
pub(super) struct SnapshotLog {
    calls: RefCell<Vec<&'static str>>,
    last_id: Cell<u64>,
    loses_next: Cell<bool>,
    is_unavailable: Cell<bool>,
}

impl Network {
    fn take_snapshot(&self, call: &'static str) -> Result<v1::MomentReply, Failure> {
        let SnapshotLog { calls, last_id, loses_next, is_unavailable } = &self.snapshots;
        calls.borrow_mut().push(call);
        if is_unavailable.get() {
            return Err(Failure::unavailable("a shard has no leader"));
        }
        last_id.update(|id| id + 1);
        let snapshot = self.pin(last_id.get());
        if loses_next.take() {
            self.release(&snapshot);
        }
        Ok(snapshot)
    }

    fn release(&self, snapshot: &v1::MomentReply) {
        let scan = Scan { scan_id: snapshot.scan_id, ..Scan::default() };
        for shard in SHARDS.map(ShardNumber) {
            self.replicas.inspect(shard, |replica| replica.source().views.release(shard, &scan));
        }
    }
}

impl Snapshots for Rc<Network> {
    type Share = ();

    async fn share(&self, _: HashRange, _: Instant) -> Result<(v1::MomentReply, ()), Failure> {
        Ok((self.take_snapshot("share")?, ()))
    }

    async fn open(&self, _: KeyRange, _: Tenant, _: Instant) -> Result<v1::MomentReply, Failure> {
        self.take_snapshot("open")
    }

    fn close(&self, snapshot: &v1::MomentReply) {
        self.snapshots.calls.borrow_mut().push("close");
        self.release(snapshot);
    }

    fn check_visible(&self, _: &KeyRange) -> Result<(), Failure> {
        Ok(())
    }
}

impl Fixture {
    async fn read(&self, query: &v1::Query) -> Result<v1::QueryReply, Failure> {
        self.read_and_reserve(query, Ok(())).await
    }

    async fn read_and_reserve(
        &self,
        query: &v1::Query,
        reserved: Result<(), Failure>,
    ) -> Result<v1::QueryReply, Failure> {
        let query = ClientQuery::authorize(&self.authorizer, &Caller::Node, query, TIMEOUT)?;
        let (deadline, stages) = (self.context.runtime.now() + query.timeout(), Default::default());
        let call = Call { deadline, stages: &stages, on_wait: &|| () };
        self.reader.page(&query, call, async move |_: &v1::QueryReply| reserved).await
    }

    /// The calls for snapshots since the last time, once the background tasks have run.
    async fn snapshot_calls(&self) -> String {
        self.sleep(SECOND / 100).await;
        self.network.snapshots.calls.take().join(" ")
    }

    fn reads_by(&self) -> [u64; 3] {
        let metrics = self.context.handles().metrics.clone();
        [ReadBy::FirstAttempt, ReadBy::LaterAttempt, ReadBy::Snapshot].map(|by| metrics.queries.reads(by))
    }
}

fn looped(items_max: u32) -> v1::Query {
    v1::Query { items_max, auto_snapshot: true, ..all() }
}

#[test]
fn page_needs_a_second_attempt_only_if_its_marks_are_older_than_its_keys() {
    run(async |fixture| {
        fixture.fill(600, |_| String::new()).await;
        for expected in [[0, 1, 0], [1, 1, 0]] {
            assert_eq!((fixture.read(&looped(0)).await.unwrap().count, fixture.reads_by()), (600, expected));
        }
        fixture.write(1, [put("d/new", "")]).await;
        assert_eq!((fixture.read(&all()).await.unwrap().count, fixture.reads_by()), (601, [1, 2, 0]));
        assert_eq!(fixture.snapshot_calls().await, "");
    });
}

#[test]
fn attempt_ignores_the_marks_that_another_read_receives_meanwhile() {
    run(async |fixture| {
        fixture.fill(2, |_| String::new()).await;
        fixture.read(&all()).await.unwrap();
        fixture.network.latency.set(SECOND / 2);
        let overtake = async {
            fixture.sleep(SECOND / 100).await;
            fixture.network.latency.set(Duration::ZERO);
            fixture.write(1, [put("d/new", "")]).await;
            fixture.read(&all()).await.unwrap();
            assert_eq!(fixture.reads_by(), [0, 2, 0]);
        };
        let (slow, ()) = join(fixture.read(&all()), overtake).await;
        assert_eq!((slow.unwrap().count, fixture.reads_by()), (3, [0, 3, 0]));
    });
}

#[test]
fn change_that_only_a_later_round_reaches_fails_the_attempt() {
    run(async |fixture| {
        // The first round asks each shard for little more than half of the page.
        fixture.write(1, (0..150).map(|number| put(format!("d/{number:03}"), ""))).await;
        let query = v1::Query { items_max: 200, ..all() };
        fixture.read(&query).await.unwrap();
        // A node whose shards are slow leaves the second round to the coordinator.
        for (latency_ms, requests, reads_by) in [(0, 2, [0, 2, 0]), (300, 4, [0, 3, 0])] {
            fixture.network.latency.set(Duration::from_millis(latency_ms));
            fixture.network.node_requests.take();
            fixture.write(1, [put("d/149", "")]).await;
            assert_eq!((fixture.read(&query).await.unwrap().count, fixture.reads_by()), (150, reads_by));
            assert_eq!(fixture.network.node_requests.take().len(), requests);
        }
    });
}

#[test]
fn contended_shape_goes_straight_to_the_shared_snapshot_for_a_second() {
    run(async |fixture| {
        fixture.fill(2, |_| String::new()).await;
        fixture.prepare(2, put("d/new", "")).await;
        let requests = async || {
            assert_eq!(fixture.read(&all()).await.unwrap().count, 2);
            assert_eq!(fixture.snapshot_calls().await, "share");
            fixture.network.node_requests.take().len()
        };
        for expected in [3, 3, 3, 1] {
            assert_eq!(requests().await, expected);
        }
        fixture.sleep(SECOND).await;
        assert_eq!((requests().await, fixture.reads_by()), (3, [0, 0, 5]));
    });
}

#[test]
fn one_long_loop_does_not_send_the_short_ones_of_its_shape_to_a_snapshot() {
    run(async |fixture| {
        fixture.fill(4, |_| String::new()).await;
        let short = v1::Query { start: "d/00003".into(), ..looped(2) };
        let long = v1::Query { start: "d/00000".into(), ..looped(2) };
        for (query, calls) in [(&long, "open"), (&short, ""), (&long, "open"), (&long, "open")] {
            fixture.read(query).await.unwrap();
            assert_eq!(fixture.snapshot_calls().await, calls);
        }
        fixture.read(&short).await.unwrap();
        assert_eq!(fixture.snapshot_calls().await, "open close");
    });
}

#[test]
fn page_whose_snapshot_is_unavailable_fails_unless_it_may_be_stale() {
    run(async |fixture| {
        fixture.fill(2, |_| String::new()).await;
        fixture.network.snapshots.is_unavailable.set(true);
        assert_eq!(code(fixture.read(&looped(1)).await), Some(ErrorCode::Unavailable));
        let available = v1::Query { consistency: Consistency::Available.into(), ..looped(1) };
        let page = fixture.read(&available).await.unwrap();
        assert_eq!((page.stale, page.count, page.snapshot), (true, 1, None));
    });
}

#[test]
fn available_page_needs_no_proof_once_a_shard_has_fallen_back() {
    run(async |fixture| {
        fixture.fill(2, |_| String::new()).await;
        fixture.network.without_quorum.set(Some(2));
        let available = v1::Query { consistency: Consistency::Available.into(), ..looped(0) };
        let page = fixture.read(&available).await.unwrap();
        assert_eq!((page.stale, page.count, &fixture.snapshot_calls().await[..]), (true, 2, ""));
    });
}

#[test]
fn loop_reads_its_own_snapshot_which_its_last_page_closes() {
    run(async |fixture| {
        fixture.fill(3, |_| String::new()).await;
        let v1::QueryReply { cursor, snapshot, .. } = fixture.read(&looped(2)).await.unwrap();
        assert_eq!(fixture.snapshot_calls().await, "open");
        fixture.write(1, [put("d/new", "")]).await;
        let rest = v1::Query { cursor, snapshot, ..looped(2) };
        assert!(fixture.read_and_reserve(&rest, Err(Failure::deadline())).await.is_err());
        assert_eq!(keys_of(&fixture.read(&rest).await.unwrap().items), ["d/00002"]);
        assert_eq!(fixture.snapshot_calls().await, "close");
        let failure = fixture.read(&rest).await.unwrap_err();
        assert!(
            failure.code == ErrorCode::SnapshotEnded && failure.message.contains("per_key"),
            "{failure:?}"
        );
    });
}

#[test]
fn page_that_no_other_must_match_opens_no_snapshot() {
    run(async |fixture| {
        fixture.fill(4, |_| String::new()).await;
        for query in [
            v1::Query { last_page: true, ..looped(1) },
            v1::Query { auto_snapshot: false, ..looped(1) },
            v1::Query { consistency: Consistency::PerKey.into(), ..looped(1) },
            v1::Query { consistency: Consistency::Any.into(), ..looped(1) },
            v1::Query { for_check: true, ..looped(1) },
        ] {
            let page = fixture.read(&query).await.unwrap();
            assert_eq!((page.count, page.snapshot, &fixture.snapshot_calls().await[..]), (1, None, ""));
        }
    });
}

#[test]
fn first_page_replaces_a_lost_snapshot_and_closes_one_that_it_cannot_return() {
    run(async |fixture| {
        fixture.fill(4, |_| String::new()).await;
        fixture.network.snapshots.loses_next.set(true);
        assert_eq!(fixture.read(&looped(1)).await.unwrap().snapshot.unwrap().scan_id, 2);
        assert_eq!(fixture.snapshot_calls().await.matches("close").count(), 1);
        assert!(fixture.read_and_reserve(&looped(1), Err(Failure::deadline())).await.is_err());
        assert_eq!(fixture.snapshot_calls().await, "open close");
    });
}

#[test]
fn cursor_of_a_count_carries_its_snapshot() {
    run(async |fixture| {
        fixture.change_metadata(|state| state.feature = FEATURE_MAX);
        fixture.fill(9_000, |_| String::new()).await;
        fixture.network.latency.set(Duration::from_millis(1_100));
        let query = v1::Query { timeout_ms: 60_000, ..counted(all()) };
        let first = fixture.read(&query).await.unwrap();
        assert_eq!((first.snapshot, &fixture.snapshot_calls().await[..]), (None, "open"));
        fixture.write(1, [put("d/new", "")]).await;
        let last = fixture.read(&v1::Query { cursor: first.cursor, ..query }).await.unwrap();
        assert_eq!((first.count + last.count, &fixture.snapshot_calls().await[..]), (9_000, "close"));
    });
}

#[test]
fn node_that_asks_for_proofs_gets_those_of_one_attempt() {
    run(async |fixture| {
        fixture.fill(2, |_| String::new()).await;
        let page = fixture.read(&v1::Query { prove: true, ..all() }).await.unwrap();
        assert_eq!(page.proofs.iter().map(|proof| proof.shard).collect::<Vec<_>>(), SHARDS);
        assert_eq!(fixture.network.node_requests.take().len(), 1);
    });
}
