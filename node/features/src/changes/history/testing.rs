//! A single node with two real data shards and the history components, on one simulated core.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::ShardId;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::step::{KeyRange, Step, TransactionId};
use krita_node_machine::command::{Condition, Operation};
use krita_node_machine::history::History;
use krita_node_metadata::{FEATURE_MAX, MetaState};
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::ClientRequest;
use krita_node_shard::handles::fan_out::Topology;
use krita_node_shard::handles::testing::{self, TestContext};
use krita_node_shard::replica::proposals::Stamp;
use krita_node_shard::replica::{Replica, raft_time};
use krita_node_shard::replication::Replication;
use krita_proto::frame::FrameKind;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass};
use prost::Message as _;

use crate::changes::history::interface::{
    ChangeReader, History as _, HistoryError, Page, PageLimits, RangeAfter,
};
use crate::changes::history::reader::Reader;
use crate::changes::history::{HistoryClient, HistoryService, HistoryUpkeep, Host};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const LIMITS: PageLimits = PageLimits { changes_max: 1_000, bytes_max: 1 << 20 };

/// Routes each shard to its own "core", so that one shard can be unreachable.
pub(super) struct Node {
    pub(super) context: TestContext,
    service: Rc<HistoryService>,
    /// The ring as the readers know it.
    pub(super) ring: RefCell<Arc<ShardRing>>,
    pub(super) unreachable: Cell<Option<u32>>,
    pub(super) requests: Cell<u32>,
    transactions: Cell<u64>,
}

pub(super) struct Fixture {
    pub(super) node: Rc<Node>,
    pub(super) client: HistoryClient<Rc<Node>>,
    /// What shard 0 reports about continuous backup; `None` makes it unreachable.
    pub(super) is_archived: Rc<Cell<Option<bool>>>,
}

pub(super) fn run(test: impl AsyncFnOnce(Fixture) + 'static) {
    testing::run(async move |context| {
        context.serve(1).await;
        let (handles, runtime) = (context.handles(), context.runtime.clone());
        let replication = Replication::new(&handles, context.opener.clone());
        let is_archived = Rc::new(Cell::new(None));
        let reported = is_archived.clone();
        let upkeep = Rc::new(HistoryUpkeep::new(&handles))
            .run(async move || reported.get().ok_or_else(|| Failure::unavailable("no leader")));
        runtime.spawn(TaskClass::Foreground, "upkeep", upkeep);
        let service = Rc::new(HistoryService::new(&handles));
        let (unreachable, requests, transactions) = Default::default();
        let ring = RefCell::new(Arc::new(ShardRing::plain(2)));
        let node = Rc::new(Node { context, service, ring, unreachable, requests, transactions });
        node.context.drive_data_shards(replication);
        let fixture = Fixture { client: HistoryClient::new(node.clone()), node, is_archived };
        fixture.change_metadata(|state| state.feature = FEATURE_MAX);
        fixture.sleep(2 * SECOND).await;
        test(fixture).await;
    });
}

pub(super) fn prefix(prefix: &'static str) -> KeyRange {
    KeyRange { start: prefix.into(), end: krita_proto::keys::prefix_end(prefix.as_bytes()) }
}

pub(super) fn put(key: &str, value: impl Into<Bytes>) -> Operation {
    Operation::put(key.to_owned().into(), value.into(), Condition::None)
}

pub(super) fn delete(key: &'static str) -> Operation {
    Operation::delete(key.into(), Condition::None)
}

/// The changes as `key=value` or `-key`, with a period at the end of each transaction.
pub(super) fn shown(changes: &[v1::Change]) -> String {
    let shown = changes.iter().map(|change| {
        let (key, end) = (change.key.escape_ascii(), if change.ends_transaction { "." } else { "" });
        match change.kind() {
            v1::ChangeKind::Put => format!("{key}={}{end}", change.value.escape_ascii()),
            _ => format!("-{key}{end}"),
        }
    });
    shown.collect::<Vec<_>>().join(" ")
}

impl Fixture {
    pub(super) fn now(&self) -> Instant {
        self.node.context.runtime.now()
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.node.context.runtime.sleep(duration).await;
    }

    pub(super) fn change_metadata(&self, change: impl FnOnce(&mut MetaState)) {
        let mut state = MetaState::clone(self.node.context.meta.state().as_ref().expect("the core serves"));
        change(&mut state);
        self.node.context.meta.set(Arc::new(state));
    }

    pub(super) fn replica<T>(&self, shard: u32, change: impl FnOnce(&mut Replica) -> T) -> T {
        self.node.context.replicas.with_replica(ShardNumber(shard), change).expect("the replica exists")
    }

    pub(super) fn history(&self, shard: u32) -> History {
        self.replica(shard, |replica| replica.state().history().cloned()).expect("a data shard")
    }

    /// The number of entries in the logs of both shards.
    pub(super) fn entries(&self) -> u64 {
        [1, 2].iter().map(|shard| self.replica(*shard, |replica| replica.raft().status().last.0)).sum()
    }

    pub(super) fn transaction(&self) -> TransactionId {
        self.node.transactions.update(|count| count + 1);
        TransactionId {
            deadline_ms: u64::MAX,
            number: self.node.transactions.get(),
            coordinator: ShardNumber(1),
            ..Default::default()
        }
    }

    /// Commits a step as if the leader's clock were `ahead_ms` ahead.
    pub(super) async fn step_ahead(
        &self,
        shard: u32,
        ahead_ms: u64,
        operations: Vec<Operation>,
        step: Step,
    ) -> Outcome {
        let clock_ms = self.node.context.clock.now_ms() + ahead_ms;
        let stamp = Stamp { now: self.now(), clock_ms, feature: FEATURE_MAX, primary_epoch: Some(0) };
        let (request, deadline) = (ClientRequest::default(), stamp.now + SECOND);
        let outcome = self.replica(shard, |replica| {
            replica.proposer().propose_step(stamp, request, operations, step, deadline)
        });
        outcome.await.expect("the replica answers").expect("the replica leads")
    }

    pub(super) async fn step(&self, shard: u32, operations: Vec<Operation>, step: Step) -> Outcome {
        self.step_ahead(shard, 0, operations, step).await
    }

    /// Commits a transaction on one shard, and returns its version.
    pub(super) async fn write_ahead(&self, shard: u32, ahead_ms: u64, operations: Vec<Operation>) -> u64 {
        let step = Step::Decide { transaction: self.transaction(), others: Vec::new(), above: 0 };
        match self.step_ahead(shard, ahead_ms, operations, step).await {
            Outcome::Applied(results) => results[0].version,
            other => panic!("not applied: {other:?}"),
        }
    }

    pub(super) async fn write(&self, shard: u32, operation: Operation) -> u64 {
        self.write_ahead(shard, 0, vec![operation]).await
    }

    /// Makes the only replica of a shard start a new term.
    pub(super) async fn elect(&self, shard: u32) {
        self.replica(shard, |replica| replica.raft_mut().step_down(raft_time(self.now())));
        while self
            .replica(shard, |replica| replica.raft().leader().is_none() || replica.led_history().is_err())
        {
            self.sleep(Duration::from_millis(1)).await;
        }
    }

    pub(super) async fn start(&self, range: &'static str) -> u64 {
        self.client
            .start(HashRange::ALL, &[prefix(range)], self.now() + SECOND)
            .await
            .expect("all shards answer")
    }

    pub(super) fn reader(&self, range: &'static str, after: u64) -> Reader<Rc<Node>> {
        self.client.reader(HashRange::ALL, vec![RangeAfter { range: prefix(range), after }])
    }

    /// Collects everything that a reader returns within the given time into one page.
    pub(super) async fn read(
        &self,
        reader: &mut impl ChangeReader,
        duration: Duration,
    ) -> Result<Page, HistoryError> {
        let (until, mut all) = (self.now() + duration, Page::default());
        while self.now() < until {
            let page = reader.next(LIMITS, until).await?;
            assert!(
                page.resolved >= all.resolved
                    && page.changes.iter().all(|change| change.version > all.resolved)
            );
            all = Page { changes: [all.changes, page.changes].concat(), ..page };
        }
        Ok(all)
    }

    /// The changes that a reader returns within a second; `None` if they are gone.
    pub(super) async fn shown(&self, reader: &mut impl ChangeReader) -> Option<String> {
        match self.read(reader, SECOND).await {
            Ok(page) => Some(shown(&page.changes)),
            Err(HistoryError::Gone(_)) => None,
            Err(error) => panic!("{error:?}"),
        }
    }
}

struct Sink(Cell<Option<oneshot::Sender<Bytes>>>);

impl ReplySink for Sink {
    fn reply(&self, _: u64, kind: FrameKind, body: Bytes) {
        // A request that is still open when the test ends gets an error.
        if let (FrameKind::ReadHistoryReply, Some(sender)) = (kind, self.0.take()) {
            drop(sender.send(body));
        }
    }
}

impl Topology for Node {
    /// The preferred leader is down.
    fn voters(&self, _: ShardNumber) -> Vec<u32> {
        vec![2, 1]
    }

    fn core_of(&self, _: u32, shard: ShardNumber) -> u16 {
        shard.0 as u16
    }
}

impl Host for Rc<Node> {
    fn read_ahead_bytes_max(&self) -> usize {
        usize::MAX
    }

    fn runtime(&self) -> &Runtime {
        &self.context.runtime
    }

    fn ring(&self) -> Arc<ShardRing> {
        self.ring.borrow().clone()
    }

    async fn send(
        &self,
        node: u32,
        request: v1::ReadHistory,
        _: Duration,
    ) -> Result<v1::ReadHistoryReply, Failure> {
        if node != 1 || self.unreachable.get() == Some(request.positions[0].shard) {
            return Err(Failure::unavailable("cannot reach the node"));
        }
        self.requests.update(|count| count + 1);
        let (sender, reply) = oneshot::channel();
        self.service.on_request(request, Responder::new(Rc::new(Sink(Cell::new(Some(sender)))), 0, false));
        Ok(v1::ReadHistoryReply::decode(reply.await.expect("the service answers")).expect("a valid message"))
    }

    /// Reads from shard 1.
    async fn get(&self, key: Bytes) -> Result<v1::GetReply, Failure> {
        let store = self.context.store();
        let Some(slot) = store.get(ShardId(1), &key).await.expect("the disk works") else {
            return Ok(v1::GetReply::default());
        };
        let value = store.value(ShardId(1), &key, &slot).await.expect("the disk works");
        Ok(v1::GetReply { found: true, value, version: slot.version.0, ..Default::default() })
    }
}
