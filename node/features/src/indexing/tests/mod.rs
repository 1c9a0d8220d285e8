//! A single node with a real data shard and the indexer, on one simulated core.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::ShardId;
use krita_json::Path;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::step::{Step, TransactionId};
use krita_node_machine::command::{Condition, Operation};
use krita_node_machine::indexes::{Definition, IndexId, Indexes};
use krita_node_machine::spaces::INDEXES;
use krita_node_metadata::{IndexCatalog, MetaState, NamedIndex};
use krita_node_request::validated::ClientRequest;
use krita_node_shard::handles::testing::{self, TestContext};
use krita_node_shard::replica::proposals::Stamp;
use krita_node_shard::replica::{Replica, raft_time};
use krita_node_shard::replication::Replication;
use krita_proto::feature::FEATURE_MAX;
use krita_proto::placement::KeyPlacement::WholeKey;
use krita_proto::sharding::ShardNumber;
use krita_runtime::{Instant, TaskClass};

use crate::indexing::Indexer;

mod building;
mod cleaning;
mod elements;
mod transfers;

const SHARD: ShardNumber = ShardNumber(1);
const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);
const TICK: Duration = Duration::from_millis(50);

struct Fixture {
    context: TestContext,
    indexer: Rc<Indexer>,
    /// Whether the core's tick leaves the indexer out.
    is_paused: Rc<Cell<bool>>,
    transactions: Cell<u64>,
}

fn run(test: impl AsyncFnOnce(Fixture) + 'static) {
    testing::run(async move |context| {
        context.serve(1).await;
        let replication = Replication::new(&context.handles(), context.opener.clone());
        let indexer = Rc::new(Indexer::new(&context.handles(), replication.disk_space.clone()));
        context.drive_data_shards(replication);
        let is_paused = Rc::new(Cell::new(false));
        let (runtime, ticked, paused) = (context.runtime.clone(), indexer.clone(), is_paused.clone());
        context.runtime.spawn(TaskClass::Foreground, "tick", async move {
            loop {
                runtime.sleep(TICK).await;
                if !paused.get() {
                    ticked.tick();
                }
            }
        });
        let fixture = Fixture { context, indexer, is_paused, transactions: Cell::new(0) };
        fixture.change_metadata(|state| state.feature = FEATURE_MAX);
        fixture.sleep(2 * SECOND).await;
        test(fixture).await;
    });
}

fn key(number: usize) -> Bytes {
    format!("a/{number:05}").into()
}

fn put(number: usize, field: usize) -> Operation {
    Operation::put(key(number), format!(r#"{{"f":{field},"g":"x"}}"#).into(), Condition::None)
}

impl Fixture {
    fn now(&self) -> Instant {
        self.context.runtime.now()
    }

    async fn sleep(&self, duration: Duration) {
        self.context.runtime.sleep(duration).await;
    }

    async fn wait_until(&self, holds: impl Fn() -> bool) {
        let deadline = self.now() + 30 * SECOND;
        while !holds() {
            assert!(self.now() < deadline, "the condition never held");
            self.sleep(MILLISECOND).await;
        }
    }

    fn change_metadata(&self, change: impl FnOnce(&mut MetaState)) {
        let mut state = MetaState::clone(self.context.meta.state().as_ref().expect("the core serves"));
        change(&mut state);
        self.context.meta.set(Arc::new(state));
    }

    fn catalog(&self) -> IndexCatalog {
        self.context.meta.state().as_ref().expect("the core serves").indexes().clone()
    }

    /// Declares an index on a field of the keys under `a/`, named like the field.
    fn create(&self, field: &str) -> IndexId {
        let definition = Definition::with_text_terms(IndexId(0), "a/".into(), Path::new([field]).unwrap());
        let index = NamedIndex { name: field.into(), definition };
        self.change_metadata(|state| assert!(state.indexes.create(&index).is_ok()));
        self.catalog().last_id()
    }

    async fn create_and_build(&self, field: &str) -> IndexId {
        let id = self.create(field);
        self.wait_until(|| self.is_ready(id)).await;
        id
    }

    fn drop_index(&self, id: IndexId) {
        self.change_metadata(|state| assert!(state.indexes.drop_index(id).is_ok()));
    }

    fn replica<T>(&self, change: impl FnOnce(&mut Replica) -> T) -> T {
        self.context.replicas.with_replica(SHARD, change).expect("the replica exists")
    }

    fn indexes<T>(&self, read: impl FnOnce(&Indexes) -> T) -> T {
        let read = |replica: &Replica| read(replica.machine().data().expect("a data shard").indexes());
        self.context.replicas.inspect(SHARD, read).expect("the replica exists")
    }

    fn is_ready(&self, id: IndexId) -> bool {
        self.indexes(|indexes| indexes.is_ready_at(id, u64::MAX))
    }

    fn keys_built(&self, id: IndexId) -> u64 {
        self.indexes(|indexes| indexes.get(id).map_or(0, |index| index.keys_built))
    }

    fn log_length(&self) -> u64 {
        self.replica(|replica| replica.raft().status().last.0)
    }

    async fn try_step(&self, operations: Vec<Operation>, step: Step) -> Result<Outcome, Failure> {
        let stamp = Stamp {
            now: self.now(),
            clock_ms: self.context.clock.now_ms(),
            feature: FEATURE_MAX,
            primary_epoch: Some(0),
        };
        let (request, deadline) = (ClientRequest::default(), stamp.now + SECOND);
        let outcome = self
            .replica(|replica| replica.proposer().propose_step(stamp, request, operations, step, deadline));
        outcome.await.expect("the replica answers")
    }

    async fn step(&self, operations: Vec<Operation>, step: Step) -> Outcome {
        self.try_step(operations, step).await.expect("the replica leads")
    }

    /// A step that applies its operations.
    fn decision(&self) -> Step {
        self.transactions.update(|count| count + 1);
        let transaction =
            TransactionId { deadline_ms: u64::MAX, number: self.transactions.get(), ..Default::default() };
        Step::Decide { transaction, others: Vec::new(), above: 0 }
    }

    async fn write(&self, operations: impl IntoIterator<Item = Operation>) {
        let outcome = self.step(operations.into_iter().collect(), self.decision()).await;
        assert!(matches!(outcome, Outcome::Applied(_)));
    }

    /// Makes the only replica start a new term, which discards the leader's in-memory state.
    async fn elect(&self) {
        self.replica(|replica| replica.raft_mut().step_down(raft_time(self.now())));
        let is_led =
            |replica: &mut Replica| replica.raft().leader().is_some() && replica.led_machine().is_some();
        self.wait_until(|| self.replica(is_led)).await;
    }

    /// The number of entries that are missing, and of those that are stale.
    async fn missing_and_stale(&self) -> (usize, usize) {
        let (store, shard, catalog) = (self.context.store(), ShardId(SHARD.0), self.catalog());
        let view = store.pinned(shard).unwrap();
        let stored = view.scan_space(INDEXES, &[], None, usize::MAX, usize::MAX).await.unwrap();
        let stored: BTreeSet<Bytes> = stored.into_iter().map(|(entry, _)| entry).collect();
        let mut needed = BTreeSet::new();
        for (key, slot) in view.scan(&[], None, usize::MAX).await.unwrap() {
            let value = store.value(shard, &key, &slot).await.unwrap();
            needed.extend(catalog.maintained().flat_map(|index| index.entries_of(WholeKey, &key, &value)));
        }
        (needed.difference(&stored).count(), stored.difference(&needed).count())
    }

    async fn checkpoint(&self) {
        let (shard, checkpoint) = self.replica(|replica| (replica.engine_shard(), replica.checkpoint()));
        self.context.store().checkpoint(shard, checkpoint).await.unwrap();
    }

    /// Waits for `duration`, takes a checkpoint, and then asserts that no entry is missing or stale.
    async fn assert_exact_after(&self, duration: Duration) {
        self.sleep(duration).await;
        self.checkpoint().await;
        assert_eq!(self.missing_and_stale().await, (0, 0));
    }

    fn set_disk(&self, headroom: krita_engine::Headroom) {
        self.context
            .peers
            .set_own_space(krita_node_shard::peers::free_space::FreeSpace { headroom, free_bytes: 1 << 30 });
    }
}
