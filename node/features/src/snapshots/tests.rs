//! Tests of cuts on one simulated core, with the real coordinator and service and two real shards. The tests place
//! keys in either shard, whatever their hash.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::{Direction, ScanRange, ShardId};
use krita_json::Path;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::Outcome;
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::command::step::{Decision, KeyRange, Step, TransactionId};
use krita_node_machine::command::{Action, Condition, Expiry, Operation, PutValue};
use krita_node_machine::indexes::{Definition, IndexId};
use krita_node_machine::versions::version_at;
use krita_node_metadata::{FEATURE_MAX, MetaState};
use krita_node_request::metrics::table::Id;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::{ClientRequest, Scan, SnapshotRequest};
use krita_node_shard::handles::LeaderHandle;
use krita_node_shard::handles::fan_out::{Destination, Topology};
use krita_node_shard::handles::testing::{self, TestContext};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::proposer::PendingOutcome;
use krita_node_shard::replica::source::ShardView;
use krita_node_shard::replication::Replication;
use krita_proto::counter::Addition;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1::{self, CutRound, SnapshotCoverage};
use krita_runtime::{join_all, timeout};
use prost::Message as _;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HOLD_MS: u32 = 3_000;

/// The id of the cuts that the tests drive round by round, on shard 1.
const ID: u64 = 7;

struct Fixture {
    context: TestContext,
    network: Rc<Network>,
    coordinator: Rc<SnapshotCoordinator<Rc<Network>>>,
    transactions: Cell<u64>,
}

/// Routes each shard to its own "core" of node 1.
struct Network {
    service: Rc<CutService>,
    /// Shard 2 cannot be reached.
    is_down: Cell<bool>,
    /// The next request of this round to shard 2 is lost.
    loses: Cell<Option<CutRound>>,
    /// The requests that have reached shard 1.
    rounds: RefCell<Vec<v1::CutShards>>,
}

struct Sink(Cell<Option<oneshot::Sender<Bytes>>>);

impl ReplySink for Sink {
    fn reply(&self, _: u64, kind: FrameKind, body: Bytes) {
        // A request that is still open when the test ends gets an error.
        if let (FrameKind::CutShardsReply, Some(sender)) = (kind, self.0.take()) {
            drop(sender.send(body));
        }
    }
}

impl Network {
    /// Passes the request to the service at once, and returns the wait for its reply.
    fn deliver(&self, request: v1::CutShards) -> impl Future<Output = v1::CutShardsReply> + use<> {
        let (sender, reply) = oneshot::channel();
        self.service.on_request(request, Responder::new(Rc::new(Sink(Cell::new(Some(sender)))), 0, false));
        async move { v1::CutShardsReply::decode(reply.await.expect("the service answers")).unwrap() }
    }
}

impl Topology for Network {
    fn voters(&self, _: ShardNumber) -> Vec<u32> {
        vec![1]
    }

    fn core_of(&self, _: u32, shard: ShardNumber) -> u16 {
        shard.0 as u16
    }
}

impl Host for Rc<Network> {
    fn ring(&self) -> Arc<ShardRing> {
        Arc::new(ShardRing::plain(2))
    }

    async fn send(
        &self,
        to: Destination,
        request: v1::CutShards,
        _: Duration,
    ) -> Result<v1::CutShardsReply, Failure> {
        if to.shard.0 == 1 {
            self.rounds.borrow_mut().push(request.clone());
        } else if self.is_down.get() || self.loses.get() == Some(request.round()) {
            self.loses.set(None);
            return Err(Failure::unavailable("cannot reach the node"));
        }
        Ok(self.deliver(request).await)
    }

    async fn scan(&self, _: v1::Scan, _: Tenant) -> Result<v1::ScanReply, Failure> {
        unreachable!("the ring ignores hash tags")
    }
}

fn run(test: impl AsyncFnOnce(Fixture) + 'static) {
    testing::run(async move |context| {
        context.serve(1).await;
        context.drive_data_shards(Replication::new(&context.handles(), context.opener.clone()));
        let mut state = MetaState::clone(context.meta.state().as_ref().expect("the core serves"));
        state.feature = FEATURE_MAX;
        context.meta.set(Arc::new(state));
        let (is_down, loses, rounds) = Default::default();
        let service = Rc::new(CutService::new(&context.handles()));
        let network = Rc::new(Network { service, is_down, loses, rounds });
        let coordinator = SnapshotCoordinator::new(&context.handles(), network.clone());
        context.runtime.sleep(2 * SECOND).await;
        test(Fixture { context, network, coordinator, transactions: Cell::new(0) }).await;
    });
}

fn put(key: &'static str, value: &'static str) -> Operation {
    Operation::put(key.into(), value.into(), Condition::None)
}

fn put_for(key: &'static str, ttl_ms: u64) -> Operation {
    let action = Action::PutExpiring(PutValue::new(key.as_bytes(), "ttl".into()), Expiry::After { ttl_ms });
    Operation { key: key.into(), condition: Condition::None, action }
}

fn keys(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange { start: start.into(), end: end.into() }
}

impl Fixture {
    async fn sleep(&self, duration: Duration) {
        self.context.runtime.sleep(duration).await;
    }

    /// A new transaction that shard 2 coordinates.
    fn transaction(&self) -> TransactionId {
        self.transactions.update(|count| count + 1);
        let (number, deadline_ms) = (self.transactions.get(), self.context.clock.now_ms() + 60_000);
        TransactionId { number, deadline_ms, coordinator: ShardNumber(2), ..Default::default() }
    }

    /// Proposes a step to shard 1.
    fn propose(&self, operations: Vec<Operation>, step: Step) -> PendingOutcome {
        let (leader, deadline) =
            (LeaderHandle::new(&self.context.handles()), self.context.runtime.now() + 60 * SECOND);
        leader.propose(ShardNumber(1), ClientRequest::default(), operations, step, deadline).unwrap()
    }

    fn start_write(&self, operations: Vec<Operation>) -> PendingOutcome {
        self.propose(
            operations,
            Step::Decide { transaction: self.transaction(), others: Vec::new(), above: 0 },
        )
    }

    /// Returns the version of the write.
    async fn write(&self, operations: Vec<Operation>) -> u64 {
        match self.start_write(operations).await.unwrap().unwrap() {
            Outcome::Applied(results) => results[0].version,
            other => panic!("{other:?}"),
        }
    }

    async fn prepare(&self, operations: Vec<Operation>) -> TransactionId {
        let escrow = operations.iter().any(|operation| operation.action.is_add());
        let transaction = TransactionId { escrow, ..self.transaction() };
        let outcome = self.propose(operations, Step::Prepare(transaction)).await.unwrap().unwrap();
        assert!(matches!(outcome, Outcome::Prepared { .. }), "{outcome:?}");
        transaction
    }

    async fn finish(&self, transaction: TransactionId, decision: Decision) {
        let writes = self.context.replicas.inspect(ShardNumber(1), |replica| {
            replica.machine().transactions()?.prepared_writes(&transaction)
        });
        let writes = if decision.commits() { writes.flatten().expect("it is prepared") } else { Vec::new() };
        self.propose(writes, Step::Finish { transaction, decision }).await.unwrap().unwrap();
    }

    /// A version that is a minute ahead of log time.
    fn future_version(&self) -> u64 {
        version_at(self.context.clock.now_ms() + 60_000)
    }

    /// Sends a round to shard 1 at once, and returns the wait for its error.
    fn round(
        &self,
        round: CutRound,
        request: v1::CutShards,
    ) -> impl Future<Output = Option<ErrorCode>> + use<> {
        let position = v1::CutPosition { shard: 1, hash_range: Some(HashRange::of_slice(1, 2).to_wire()) };
        let scan_id = if request.scan_id == 0 { ID } else { request.scan_id };
        let request = v1::CutShards {
            round: round.into(),
            scan_id,
            positions: vec![position],
            timeout_ms: HOLD_MS,
            ..request
        };
        let reply = self.network.deliver(request);
        async move { reply.await.shards.remove(0).error.map(|error| ErrorCode::from_number(error.code)) }
    }

    async fn begin(&self, version: u64) {
        assert_eq!(self.round(CutRound::Begin, v1::CutShards { version, ..Default::default() }).await, None);
    }

    fn confirm(&self) -> impl Future<Output = Option<ErrorCode>> + use<> {
        self.round(CutRound::Confirm, v1::CutShards::default())
    }

    fn view(&self, scan_id: u64, version: u64) -> Rc<ShardView> {
        let scan =
            Scan { part: HashRange::of_slice(1, 2), scan_id, applied_index: version, ..Scan::default() };
        let now = self.context.runtime.now();
        self.context.views.find(ShardNumber(1), &scan, now).expect("the view is pinned")
    }

    /// The live keys and values of a view of shard 1.
    async fn contents(&self, scan_id: u64, version: u64) -> String {
        let (view, mut items) = (self.view(scan_id, version), Vec::new());
        for (key, slot) in view.keys.scan(b"", None, 100).await.unwrap() {
            assert!(slot.version.0 <= version);
            let value = self.context.store().value(ShardId(1), &key, &slot).await.unwrap();
            if view.time.is_live(&key, slot.deadline).unwrap() {
                items.push(format!("{}={}", str::from_utf8(&key).unwrap(), str::from_utf8(&value).unwrap()));
            }
        }
        items.join(" ")
    }

    async fn take(&self, coverage: SnapshotCoverage) -> Result<v1::MomentReply, Failure> {
        let request = SnapshotRequest { coverage, ..SnapshotRequest::default() };
        let deadline = self.context.runtime.now() + 4 * SECOND;
        self.coordinator.open(&Job { request, tenant: Tenant::ADMIN, deadline }).await
    }

    fn rounds_after_probes(&self) -> Vec<CutRound> {
        let rounds = self.network.rounds.borrow();
        rounds.iter().map(v1::CutShards::round).filter(|round| *round != CutRound::Probe).collect()
    }
}

#[test]
fn write_after_the_position_is_held_until_the_cut_is_confirmed() {
    run(async |fixture| {
        let version = fixture.future_version();
        let before = fixture.start_write(vec![put("a", "1")]);
        fixture.begin(version).await;
        let mut after = pin!(fixture.write(vec![put("a", "2"), put("b", "2")]));
        assert!(timeout(&fixture.context.runtime, SECOND, after.as_mut()).await.is_err());
        before.await.unwrap().unwrap();
        assert_eq!(fixture.confirm().await, None);
        assert!(after.await > version);
        assert_eq!(fixture.contents(ID, version).await, "a=1");
    });
}

#[test]
fn decision_releases_no_key_during_a_hold() {
    run(async |fixture| {
        let transaction = fixture.prepare(vec![put("a", "1")]).await;
        let version = fixture.future_version();
        fixture.begin(version).await;
        let decision = Decision::Commit { version: version + 1 };
        let _finish = fixture.propose(vec![put("a", "1")], Step::Finish { transaction, decision });
        assert_eq!(
            fixture.context.replicas.inspect(ShardNumber(1), |it| it.is_finishing(&transaction)),
            Some(false)
        );
    });
}

#[test]
fn hold_ends_by_itself_and_the_cut_then_fails() {
    run(async |fixture| {
        fixture.begin(fixture.future_version()).await;
        fixture.write(vec![put("a", "1")]).await;
        assert_eq!(fixture.confirm().await, Some(ErrorCode::Unavailable));
        assert_eq!(
            (fixture.context.views.count(), fixture.context.metrics.cell(Id::SnapshotHoldsExpired).get()),
            (0, 1)
        );
    });
}

#[test]
fn read_after_the_position_waits_for_the_uncommitted_writes_before_it() {
    run(async |fixture| {
        let _write = fixture.start_write(vec![put("a", "1")]);
        let begun = fixture.round(
            CutRound::Begin,
            v1::CutShards { version: fixture.future_version(), ..Default::default() },
        );
        let confirmed = fixture.confirm();
        let now = fixture.context.runtime.now();
        fixture.context.replicas.barrier(ShardNumber(1), now, now + SECOND).await.unwrap();
        assert!(fixture.context.store().slot_now(ShardId(1), b"a").is_some());
        assert_eq!((begun.await, confirmed.await), (None, None));
    });
}

#[test]
fn shard_that_has_passed_the_version_fails_the_cut() {
    run(async |fixture| {
        let version = fixture.write(vec![put("a", "1")]).await;
        fixture.begin(version - 1).await;
        assert_eq!(fixture.confirm().await, Some(ErrorCode::Unavailable));
        fixture.begin(fixture.future_version()).await;
        assert_eq!(fixture.confirm().await, None);
    });
}

#[test]
fn prepared_transaction_is_included_if_it_commits_at_or_below_the_version() {
    run(async |fixture| {
        let index = Definition::with_text_terms(IndexId(1), "a".into(), Path::parse("n").unwrap());
        fixture.propose(Vec::new(), Step::Index(IndexStep::Add(index.clone()))).await.unwrap().unwrap();
        fixture.write(vec![put("b", "old"), put("c", "old"), put("d", "old")]).await;
        let (document, delete) = (r#"{"n":1}"#, Operation::delete("b".into(), Condition::None));
        let included = fixture.prepare(vec![put("a", document), delete]).await;
        let later = fixture.prepare(vec![put("c", "new")]).await;
        let aborted = fixture.prepare(vec![put("d", "new")]).await;
        let version = fixture.future_version();
        fixture.begin(version).await;
        let mut confirmed = pin!(fixture.confirm());
        fixture.finish(included, Decision::Commit { version }).await;
        fixture.write(vec![put("a", "newest")]).await;
        fixture.finish(later, Decision::Commit { version: version + 1 }).await;
        assert!(timeout(&fixture.context.runtime, SECOND, confirmed.as_mut()).await.is_err());
        fixture.finish(aborted, Decision::Abort).await;
        assert_eq!(confirmed.await, None);

        assert_eq!(fixture.contents(ID, version).await, format!("a={document} c=old d=old"));
        let view = fixture.view(ID, version);
        let slots = view.keys.get_many(&["a", "b"]).await.unwrap();
        assert_eq!((slots[0].as_ref().map(|slot| slot.version.0), slots[1].is_none()), (Some(version), true));
        let all = ScanRange { start: b"", end: None, direction: Direction::Forward };
        let entries = view.keys.space_keys(krita_node_machine::spaces::INDEXES, all, 10).await.unwrap().items;
        assert_eq!(entries, [index.entry_of(b"a", document.as_bytes()).unwrap()]);
    });
}

#[test]
fn view_has_the_sums_from_escrow_up_to_its_version() {
    run(async |fixture| {
        let add = |delta| vec![Operation::add("a".into(), Addition::new(delta, None, None))];
        let (aborted, held) = (fixture.prepare(add(1)).await, fixture.prepare(add(2)).await);
        let (included, later) = (fixture.prepare(add(4)).await, fixture.prepare(add(8)).await);
        let version = fixture.future_version();
        fixture.finish(held, Decision::Commit { version: version - 100 }).await;
        fixture.begin(version).await;
        let confirmed = fixture.confirm();
        fixture.finish(later, Decision::Commit { version: version + 1 }).await;
        fixture.finish(included, Decision::Commit { version }).await;
        // This entry releases all three sums.
        fixture.finish(aborted, Decision::Abort).await;
        assert_eq!(confirmed.await, None);
        assert_eq!(fixture.contents(ID, version).await, "a=6");
    });
}

#[test]
fn view_refuses_keys_outside_its_range_and_keys_whose_coordinator_is_missing() {
    run(async |fixture| {
        fixture.prepare(vec![put("c", "new"), Operation::check("d".into(), 0)]).await;
        let version = fixture.future_version();
        let begin = v1::CutShards {
            version,
            start: "b".into(),
            end: "f".into(),
            members: vec![1],
            ..Default::default()
        };
        assert_eq!((fixture.round(CutRound::Begin, begin).await, fixture.confirm().await), (None, None));
        let view = fixture.view(ID, version);
        let error = |start, end| view.check_readable(&keys(start, end)).err().map(|failure| failure.code);
        assert_eq!([error("b", "c"), error("d", "f"), error("x", "x")], [None; 3]);
        assert_eq!([error("b", "f"), error("c", "c0")], [Some(ErrorCode::SnapshotEnded); 2]);
        assert_eq!([error("a", "c"), error("d", "")], [Some(ErrorCode::InvalidArgument); 2]);
    });
}

#[test]
fn expiry_is_evaluated_at_the_time_of_the_cut() {
    run(async |fixture| {
        fixture.write(vec![put_for("due", 500), put_for("live", 1_500)]).await;
        fixture.sleep(SECOND).await;
        let version = fixture.future_version();
        fixture.begin(version).await;
        assert_eq!(fixture.confirm().await, None);
        fixture.sleep(SECOND).await;
        fixture.write(vec![put("later", "1")]).await;
        assert_eq!(fixture.contents(ID, version).await, "live=ttl");
    });
}

#[test]
fn view_refuses_a_counter_that_may_have_expired_in_another_view() {
    run(async |fixture| {
        let cells = [("gone{~1}", 500), ("expiring{~1}", 5_000), ("live{~1}", 50_000)];
        fixture.write(cells.map(|(key, ttl_ms)| put_for(key, ttl_ms)).into()).await;
        fixture.sleep(SECOND).await;
        let version = fixture.future_version();
        fixture.begin(version).await;
        let latest_log_time = version_at(fixture.context.clock.now_ms() + 10_000);
        let confirm = v1::CutShards { version: latest_log_time, ..Default::default() };
        assert_eq!(fixture.round(CutRound::Confirm, confirm).await, None);
        let view = fixture.view(ID, version);
        for (range, expected) in [
            (keys("expiring{~", "expiring{\x7f"), Some(ErrorCode::SnapshotEnded)),
            (keys("gone{~", "gone{\x7f"), None),
            (keys("live{~", "live{\x7f"), None),
            (keys("a", "z"), None),
        ] {
            let error = view.check_counter_is_whole(&range).await.err().map(|failure| failure.code);
            assert_eq!(error, expected, "{range:?}");
        }
    });
}

#[test]
fn last_round_reports_the_log_time_of_the_positions() {
    run(async |fixture| {
        let written = fixture.write(vec![put("a", "1")]).await;
        fixture.sleep(SECOND).await;
        let snapshot = fixture.take(SnapshotCoverage::Ring).await.unwrap();
        let latest_log_time = version_at(fixture.view(snapshot.scan_id, snapshot.version).latest_log_time_ms);
        assert!(written < latest_log_time && latest_log_time < fixture.future_version(), "{latest_log_time}");
    });
}

#[test]
fn cut_fails_if_an_excluded_transaction_has_kept_an_overdue_key_alive() {
    run(async |fixture| {
        fixture.write(vec![put_for("a", 500)]).await;
        let transaction = fixture.prepare(vec![put("a", "new")]).await;
        fixture.sleep(SECOND).await;
        fixture.begin(fixture.future_version()).await;
        let confirmed = fixture.confirm();
        fixture.finish(transaction, Decision::Abort).await;
        assert_eq!(confirmed.await, Some(ErrorCode::Overloaded));
        let snapshot = fixture.take(SnapshotCoverage::Ring).await.unwrap();
        assert_eq!(fixture.contents(snapshot.scan_id, snapshot.version).await, "");
    });
}

#[test]
fn cut_appends_only_a_ceiling_and_its_version_counts_as_reached() {
    run(async |fixture| {
        let (version, replicas) = (fixture.future_version(), &fixture.context.replicas);
        let log = || {
            let log = |it: &Replica| (it.raft().last_index(), it.led_machine().unwrap().history().ceiling());
            replicas.inspect(ShardNumber(1), log).unwrap()
        };
        fixture.begin(version).await;
        assert_eq!(fixture.confirm().await, None);
        let reserved = log();
        assert!(reserved.1 >= version, "a later leader keeps the promise");

        let later = v1::CutShards { scan_id: ID + 1, version: version + 1_000, ..Default::default() };
        assert_eq!(fixture.round(CutRound::Begin, later.clone()).await, None);
        assert_eq!(fixture.round(CutRound::Confirm, later.clone()).await, None);
        assert_eq!(log(), reserved);
        let clock = LeaderHandle::new(&fixture.context.handles())
            .with_stamp(ShardNumber(1), |replica, stamp| {
                replica.led_history().unwrap().resolve(stamp, 0, [].iter()).unwrap().clock
            });
        assert_eq!(clock, Some(later.version), "a watch can start after the snapshot");
        assert!(fixture.write(vec![put("a", "1")]).await > later.version);
    });
}

#[test]
fn overtaken_cut_joins_the_earliest_higher_one_unless_a_later_entry_is_applied() {
    run(async |fixture| {
        let version = fixture.future_version();
        let round = |round, id, above| {
            let cut = v1::CutShards { scan_id: ID + id, version: version + above, ..Default::default() };
            fixture.round(round, cut)
        };
        assert_eq!(round(CutRound::Begin, 1, 100).await, None);
        let mut between = fixture.start_write(vec![put("a", "1")]);
        assert_eq!(round(CutRound::Begin, 2, 200).await, None);
        let mut last = fixture.start_write(vec![put("a", "2")]);
        assert_eq!(round(CutRound::Begin, 3, 50).await, None);
        assert_eq!(round(CutRound::Begin, 4, 150).await, None);

        // The cuts that have joined hold the entries by themselves.
        let higher = [round(CutRound::Confirm, 1, 0), round(CutRound::Confirm, 2, 0)];
        assert!(timeout(&fixture.context.runtime, SECOND, &mut between).await.is_err());
        assert_eq!(round(CutRound::Confirm, 3, 0).await, None);
        between.await.unwrap().unwrap();
        assert_eq!(round(CutRound::Begin, 5, 60).await, Some(ErrorCode::Overloaded));
        assert!(timeout(&fixture.context.runtime, SECOND, &mut last).await.is_err());
        assert_eq!(round(CutRound::Confirm, 4, 0).await, None);
        last.await.unwrap().unwrap();
        assert_eq!(join_all(higher).await, [None, None]);
        for (id, above, expected) in [(1, 100, ""), (2, 200, "a=1"), (3, 50, ""), (4, 150, "a=1")] {
            assert_eq!(fixture.contents(ID + id, version + above).await, expected, "cut {id}");
        }
    });
}

#[test]
fn prepared_key_whose_deadline_has_passed_is_not_in_the_view_of_an_idle_shard() {
    run(async |fixture| {
        let expiry = Expiry::At { at_ms: fixture.context.clock.now_ms() + 500 };
        let action = Action::PutExpiring(PutValue::new(b"a", "due".into()), expiry);
        let transaction = fixture.prepare(vec![Operation { action, ..put("a", "") }]).await;
        fixture.sleep(SECOND).await;
        let version = fixture.future_version();
        fixture.begin(version).await;
        let confirmed = fixture.confirm();
        fixture.finish(transaction, Decision::Commit { version }).await;
        assert_eq!(confirmed.await, None);
        assert_eq!(fixture.contents(ID, version).await, "");
    });
}

#[test]
fn complete_snapshot_gives_every_slice_its_version() {
    run(async |fixture| {
        let written = fixture.write(vec![put("a", "1")]).await;
        let snapshot = fixture.take(SnapshotCoverage::Ring).await.unwrap();
        assert!((written..fixture.write(vec![put("a", "2")]).await).contains(&snapshot.version));
        assert_eq!((snapshot.applied_index, snapshot.held_by), (vec![snapshot.version; 2], vec![1, 1]));
        assert!(snapshot.parts.is_empty());
        assert_eq!(fixture.contents(snapshot.scan_id, snapshot.version).await, "a=1");
    });
}

#[test]
fn unavailable_shard_is_missing_only_if_the_client_accepts_that() {
    run(async |fixture| {
        fixture.network.is_down.set(true);
        for coverage in [SnapshotCoverage::Ring, SnapshotCoverage::Range] {
            let failure = fixture.take(coverage).await.unwrap_err();
            assert!(
                failure.code == ErrorCode::Unavailable && failure.message.contains("shard 2"),
                "{failure:?}"
            );
        }
        assert_eq!(fixture.rounds_after_probes(), [], "no writer has waited");
        let snapshot = fixture.take(SnapshotCoverage::Available).await.unwrap();
        let holders: Vec<_> = snapshot.parts.iter().map(|part| (part.shard_number, part.held_by)).collect();
        assert_eq!(holders, [(1, 1), (2, 0)]);
        assert!(fixture.network.rounds.borrow().iter().any(|request| request.members == [1]));
        assert_eq!(fixture.context.metrics.cell(Id::SnapshotsPartial).get(), 1);

        let (began, immediate) =
            (fixture.context.runtime.now(), fixture.take(SnapshotCoverage::Immediate).await);
        assert_eq!(immediate.unwrap().held_by, [1, 0]);
        assert!(fixture.context.runtime.now().since(began) < SECOND, "it has not waited for an election");
    });
}

#[test]
fn failed_attempt_is_cancelled_and_repeated() {
    run(async |fixture| {
        use CutRound::{Begin, Cancel, Confirm};
        fixture.network.loses.set(Some(Begin));
        fixture.take(SnapshotCoverage::Ring).await.unwrap();
        assert_eq!(fixture.rounds_after_probes(), [Begin, Cancel, Begin, Confirm]);
        fixture.network.loses.set(Some(Confirm));
        fixture.take(SnapshotCoverage::Ring).await.unwrap();
        let metrics = &fixture.context.metrics;
        assert_eq!(
            (
                fixture.context.views.count(),
                metrics.cell(Id::SnapshotRetries).get(),
                metrics.cell(Id::SnapshotHoldsExpired).get()
            ),
            (4, 2, 0)
        );
    });
}
