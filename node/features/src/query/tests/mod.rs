//! Tests of queries on one simulated core, with the real components and two real shards. The tests place keys in
//! either shard, whatever their hash. `merging` tests the merge alone, with many sources. Only `instants` reads through
//! [`ConsistentReader`].

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_json::{Filter, Path};
use krita_net::MemoryBudget;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::index::{BuildBatch, IndexStep};
use krita_node_machine::command::step::{Step, TransactionId};
use krita_node_machine::command::{Condition, Operation};
use krita_node_machine::indexes::{Definition, IndexId};
use krita_node_metadata::indexes::NamedIndex;
use krita_node_metadata::{MetaState, Rights};
use krita_node_request::access::testing::state_with_tokens;
use krita_node_request::access::{Authorizer, Caller};
use krita_node_request::range::query::ClientQuery;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::ClientRequest;
use krita_node_security::auth::TokenDigest;
use krita_node_shard::handles::ReplicaSet;
use krita_node_shard::handles::fan_out::{Destination, Topology};
use krita_node_shard::handles::testing::{self, TestContext};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::proposals::Stamp;
use krita_node_shard::replication::Replication;
use krita_proto::error::ErrorCode;
use krita_proto::feature::FEATURE_MAX;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1::{self, Consistency, QueryOutput};
use krita_runtime::{Runtime, TaskClass};
use prost::Message as _;

use super::call::{NoPage, Rules};
use super::coordinator::Coordinator;
use super::*;
use crate::expiry::return_postponed_reads;

mod aggregates;
mod consistency;
mod differential;
mod indexes;
mod instants;
mod merging;
mod nodes;
mod paging;
mod per_tag;
mod planning;
mod proofs;
mod transfers;

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);
const SHARDS: [u32; 2] = [1, 2];

struct Fixture {
    context: TestContext,
    network: Rc<Network>,
    coordinator: Coordinator<Rc<Network>>,
    reader: ConsistentReader<Rc<Network>>,
    authorizer: Authorizer,
    transactions: Cell<u64>,
}

/// Routes each shard to its own "core". The preferred leader is node 2, which is down.
struct Network {
    runtime: Runtime,
    service: Rc<QueryService>,
    replicas: Rc<ReplicaSet>,
    snapshots: instants::SnapshotLog,
    /// The ring as the coordinator knows it.
    ring: RefCell<Arc<ShardRing>>,
    latency: Cell<Duration>,
    /// Whether the coordinator's core has the replicas of node 1.
    is_local: Cell<bool>,
    /// Whether each of the next requests fails.
    faults: RefCell<VecDeque<bool>>,
    /// The shards in each `QueryNode` that has reached node 1.
    node_requests: RefCell<Vec<Vec<u32>>>,
    /// This shard serves only stale reads.
    without_quorum: Cell<Option<u32>>,
    fallbacks: Cell<u32>,
    /// The indexes that shard 0 lists.
    indexes: RefCell<Vec<NamedIndex>>,
}

/// All pages of a query.
#[derive(Default, Debug)]
struct Results {
    items: Vec<v1::ScanItem>,
    count: u64,
    examined: u64,
    pages: usize,
    index: String,
}

fn run(test: impl AsyncFnOnce(Fixture) + 'static) {
    testing::run(async move |context| {
        context.serve(1).await;
        context.drive_data_shards(Replication::new(&context.handles(), context.opener.clone()));
        let (handles, runtime) = (context.handles(), context.runtime.clone());
        let return_reads = return_postponed_reads(&handles, context.opener.postponed_reads());
        runtime.spawn(TaskClass::Foreground, "postponed-reads", return_reads);
        let (latency, faults, node_requests, without_quorum, fallbacks, indexes) = Default::default();
        let service = Rc::new(QueryService::new(&handles));
        let ring = RefCell::new(Arc::new(ShardRing::plain(2)));
        let network = Rc::new(Network {
            runtime,
            service,
            replicas: context.replicas.clone(),
            snapshots: Default::default(),
            ring,
            latency,
            is_local: Cell::new(false),
            faults,
            node_requests,
            without_quorum,
            fallbacks,
            indexes,
        });
        let coordinator = Coordinator::new(&handles, MemoryBudget::new(64 << 20), network.clone());
        let reader = ConsistentReader::new(&handles, MemoryBudget::new(64 << 20), network.clone());
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), || 0);
        authorizer.follow(&state_with_tokens(&[("narrow", "d/1", Rights::READ)]));
        let fixture =
            Fixture { context, network, coordinator, reader, authorizer, transactions: Cell::new(0) };
        fixture.sleep(2 * SECOND).await;
        test(fixture).await;
    });
}

/// A query of the prefix `d/`.
fn all() -> v1::Query {
    v1::Query { prefix: "d/".into(), ..Default::default() }
}

fn filtered(filter: &str) -> v1::Query {
    v1::Query { filter: Some(Filter::parse(filter).unwrap().to_wire()), ..all() }
}

fn ordered(field: &str, query: v1::Query) -> v1::Query {
    v1::Query { order_by: Some(Path::parse(field).unwrap().to_wire()), ..query }
}

fn counted(query: v1::Query) -> v1::Query {
    v1::Query { output: QueryOutput::Count.into(), ..query }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Operation {
    Operation::put(key.into(), value.into(), Condition::None)
}

fn code<T>(result: Result<T, Failure>) -> Option<ErrorCode> {
    result.err().map(|failure| failure.code)
}

fn keys_of(items: &[v1::ScanItem]) -> Vec<&str> {
    items.iter().map(|item| str::from_utf8(&item.key).unwrap()).collect()
}

impl Fixture {
    async fn sleep(&self, duration: Duration) {
        self.context.runtime.sleep(duration).await;
    }

    fn change_metadata(&self, change: impl FnOnce(&mut MetaState)) {
        let mut state = MetaState::clone(self.context.meta.state().as_ref().expect("the core serves"));
        change(&mut state);
        self.context.meta.set(Arc::new(state));
    }

    fn replica<T>(&self, shard: u32, change: impl FnOnce(&mut Replica) -> T) -> T {
        self.context.replicas.with_replica(ShardNumber(shard), change).expect("the replica exists")
    }

    fn transaction(&self) -> TransactionId {
        self.transactions.update(|count| count + 1);
        TransactionId {
            deadline_ms: u64::MAX,
            number: self.transactions.get(),
            coordinator: ShardNumber(1),
            ..Default::default()
        }
    }

    async fn step(&self, shard: u32, operations: Vec<Operation>, step: Step) -> Outcome {
        let now = self.context.runtime.now();
        let stamp = Stamp {
            now,
            clock_ms: self.context.clock.now_ms(),
            feature: FEATURE_MAX,
            primary_epoch: Some(0),
        };
        let propose = |replica: &mut Replica| {
            replica.proposer().propose_step(stamp, ClientRequest::default(), operations, step, now + TIMEOUT)
        };
        self.replica(shard, propose).await.expect("the replica answers").expect("the replica leads")
    }

    async fn write(&self, shard: u32, operations: impl IntoIterator<Item = Operation>) {
        for batch in operations.into_iter().collect::<Vec<_>>().chunks(1_000) {
            let step = Step::Decide { transaction: self.transaction(), others: Vec::new(), above: 0 };
            let outcome = self.step(shard, batch.to_vec(), step).await;
            assert!(matches!(outcome, Outcome::Applied(_)), "{outcome:?}");
        }
    }

    /// Writes the keys `d/00000`, `d/00001` and so on, alternately to each shard.
    async fn fill(&self, count: usize, value: impl Fn(usize) -> String) {
        for (first, shard) in SHARDS.into_iter().enumerate() {
            let numbers = (first..count).step_by(SHARDS.len());
            self.write(shard, numbers.map(|number| put(format!("d/{number:05}"), value(number)))).await;
        }
    }

    /// Declares an index with the name of its field, which no shard has yet.
    fn declare_index(&self, prefix: &'static str, field: &str) -> Definition {
        let definition = Definition::with_text_terms(IndexId(1), prefix.into(), Path::parse(field).unwrap());
        let index = NamedIndex { name: field.to_owned(), definition };
        self.change_metadata(|state| assert!(state.indexes.create(&index).is_ok()));
        let index = self.context.meta.state().as_ref().unwrap().indexes().named(field).unwrap().clone();
        self.network.indexes.borrow_mut().push(index.clone());
        index.definition
    }

    /// Makes an index ready, with these entries for the keys that the shard has already.
    async fn build_index(&self, shard: u32, index: &Definition, entries: Vec<Bytes>) {
        self.step(shard, Vec::new(), Step::Index(IndexStep::Add(index.clone()))).await;
        let batch = BuildBatch {
            id: index.id,
            from: index.prefix.clone(),
            next: Bytes::new(),
            keys: 0,
            entries,
            spelling: krita_json::Spelling::Any,
        };
        self.step(shard, Vec::new(), Step::Index(IndexStep::Build(batch))).await;
    }

    /// Creates an index on an empty prefix. No checkpoint cleans it, so all stale entries stay.
    async fn create_index(&self, prefix: &'static str, field: &str) {
        let index = self.declare_index(prefix, field);
        for shard in SHARDS {
            self.build_index(shard, &index, Vec::new()).await;
        }
    }

    async fn page_as(&self, caller: &Caller, query: &v1::Query) -> Result<v1::QueryReply, Failure> {
        let query = ClientQuery::authorize(&self.authorizer, caller, query, TIMEOUT)?;
        let (deadline, stages) = (self.context.runtime.now() + query.timeout(), Default::default());
        let call = Call { deadline, stages: &stages, on_wait: &|| () };
        self.coordinator.page(&query, Rules::default(), call).await.map_err(NoPage::into_failure)
    }

    async fn page(&self, query: &v1::Query) -> Result<v1::QueryReply, Failure> {
        self.page_as(&Caller::Node, query).await
    }

    async fn results(&self, mut query: v1::Query) -> Results {
        let mut results = Results::default();
        loop {
            let page = self.page(&query).await.expect("the query succeeds");
            assert!(query.items_max == 0 || page.items.len() <= query.items_max as usize);
            results.items.extend(page.items);
            results.count += page.count;
            results.examined += page.examined;
            results.pages += 1;
            results.index = results.index.max(page.index);
            if page.cursor.is_empty() {
                return results;
            }
            assert_ne!(page.cursor, query.cursor, "every page advances");
            query.cursor = page.cursor;
        }
    }

    /// The keys of all pages, without `d/`, separated by spaces.
    async fn keys(&self, query: v1::Query) -> String {
        keys_of(&self.results(query).await.items).join(" ").replace("d/", "")
    }
}

struct Sink(Cell<Option<oneshot::Sender<Bytes>>>);

impl ReplySink for Sink {
    fn reply(&self, _: u64, kind: FrameKind, body: Bytes) {
        // A request that is still open when the test ends gets an error.
        if let (FrameKind::QueryShardsReply, Some(sender)) = (kind, self.0.take()) {
            drop(sender.send(body));
        }
    }
}

impl Topology for Network {
    fn voters(&self, _: ShardNumber) -> Vec<u32> {
        vec![2, 1]
    }

    fn core_of(&self, _: u32, shard: ShardNumber) -> u16 {
        shard.0 as u16
    }
}

impl Host for Rc<Network> {
    fn ring(&self) -> Arc<ShardRing> {
        self.ring.borrow().clone()
    }

    fn local_service(&self, to: Destination) -> Option<Rc<QueryService>> {
        (self.is_local.get() && to.node == 1).then(|| self.service.clone())
    }

    async fn send(
        &self,
        to: Destination,
        request: v1::QueryShards,
        prepared: &Prepared,
        _: Duration,
    ) -> Result<v1::QueryShardsReply, Failure> {
        self.runtime.sleep(self.latency.get()).await;
        let lacks_quorum = self.without_quorum.get() == Some(to.shard.0)
            && request.query.as_ref().unwrap().consistency() != Consistency::Any;
        if to.node != 1 || lacks_quorum || self.faults.borrow_mut().pop_front() == Some(true) {
            return Err(Failure::unavailable("cannot reach the node"));
        }
        let (sender, reply) = oneshot::channel();
        let responder = Responder::new(Rc::new(Sink(Cell::new(Some(sender)))), 0, false);
        self.service.on_request(request, Some(prepared.query.clone()), responder);
        Ok(v1::QueryShardsReply::decode(reply.await.expect("the service answers")).expect("a valid message"))
    }

    async fn send_to_node(
        &self,
        node: u32,
        request: v1::QueryNode,
        prepared: Option<Prepared>,
        _: Duration,
    ) -> Result<v1::QueryNodeReply, Failure> {
        if node != 1 || self.faults.borrow_mut().pop_front() == Some(true) {
            self.runtime.sleep(self.latency.get()).await;
            return Err(Failure::unavailable("cannot reach the node"));
        }
        self.node_requests.borrow_mut().push(request.parts.iter().map(|part| part.shard).collect());
        let reader = NodeReader::new(self.runtime.clone(), self.clone(), MemoryBudget::new(64 << 20));
        Box::pin(reader.read(node, request, prepared)).await
    }

    async fn current_indexes(&self, _: Duration) -> Result<Vec<NamedIndex>, Failure> {
        Ok(self.indexes.borrow().clone())
    }

    fn leader_search_max(&self, consistency: Consistency) -> Option<Duration> {
        (consistency == Consistency::Available).then_some(Duration::MAX)
    }

    fn record_fallback(&self, _: ShardNumber, _: &Failure) {
        self.fallbacks.update(|count| count + 1);
    }
}
