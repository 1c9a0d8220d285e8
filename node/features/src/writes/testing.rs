//! The write pipeline and the transaction components on one real replica, for tests. The router sends every request
//! to that replica.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{BacklogCause, Budgets};
use krita_net::MemoryBudget;
use krita_node_failure::Failure;
use krita_node_metadata::MetaState;
use krita_node_request::access::testing::state_with_tokens;
use krita_node_request::access::{Auditor, Authorizer};
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::header::Request;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{Action, KeyOperation, ShardOperation, ShardRequest, Write};
use krita_node_service::backend::Backend;
use krita_node_service::chain::{Chain, Dependencies};
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::IdempotencyClaim;
use krita_runtime::{CoreId, TaskClass};

use crate::expiry::testing::{Fixture, Pending, SHARD, TIMEOUT, operation};
use crate::hosts::leader_links::LeaderLinks;
use crate::hosts::router_handle::{Router, RouterHandle};
use crate::hosts::transaction_host::TransactionHost;
use crate::transaction::TransactionService;
use crate::unique::Unique;
use crate::writes::Stages;
use crate::writes::batch_parts::PartExecutor;
use crate::writes::pipeline::Pipeline;

type Host = TransactionHost;

pub struct Leader {
    pub shard: Rc<Fixture>,
    pub stages: Rc<Stages>,
    /// The number of fingerprints in each request for bindings.
    pub bindings_sent: RefCell<Vec<usize>>,
    pub transactions: TransactionService<Host>,
    unique: Unique,
    pipeline: Rc<Pipeline<Host>>,
    parts: Rc<PartExecutor<Host>>,
}

/// Runs a test on the leader of shard 1, a plain shard that owns the first of two slices.
pub fn run(test: impl AsyncFnOnce(Rc<Leader>) + 'static) {
    crate::expiry::testing::run(async move |shard| test(Leader::new(shard)).await);
}

pub fn stages(shard: &Fixture) -> Rc<Stages> {
    shard.context.meta.set(state_with_tokens(&[]));
    Stages::new(&shard.context.handles(), shard.replication.disk_space.clone())
}

/// Fills the memtables until the log throttles writes to 256 KiB/s. That lasts until the test writes a checkpoint.
pub async fn throttle_log(shard: &Fixture) {
    let store = shard.context.store();
    store.enable_compression().await.unwrap();
    store.set_budgets(Budgets { memtable: 0, value_cache: 0, block_cache: 0 });
    let value = Bytes::from(vec![0; 30_000]);
    let has_space = || store.backlog().level_of(BacklogCause::Memtables) < 6.0;
    for batch in (0..60).take_while(|_| has_space()) {
        let puts = (0..34).map(|key| operation(format!("{batch}/{key}"), Action::Put(value.clone())));
        shard.write_all(puts.collect()).await.unwrap();
        shard.pass(20).await;
    }
    assert!(!has_space(), "{:?}", store.backlog());
}

/// Returns the key with this number among those of a slice.
pub fn key_in(slice: u32, number: usize) -> Bytes {
    let keys = (0..1000).map(|number| Bytes::from(format!("k{number}")));
    keys.filter(|key| ShardRing::plain(2).slice_of(key).0 == slice).nth(number).unwrap()
}

pub fn batch_of(operations: Vec<KeyOperation>) -> Write {
    Write {
        operations,
        request_id: v1::RequestId::default(),
        is_batch: true,
        transaction: 0,
        fingerprint: None,
    }
}

impl Leader {
    fn new(shard: Rc<Fixture>) -> Rc<Self> {
        let (handles, stages, memory) =
            (shard.context.handles(), stages(&shard), MemoryBudget::new(64 << 20));
        let (runtime, input) = (handles.runtime.clone(), handles.node.input());
        let (authorizer, meta) = (Rc::new(Authorizer::new(None, || 0)), handles.meta.clone());
        let auditor =
            Auditor::new(input.audit.clone(), &input.config.audit, authorizer.clone(), meta, move || {
                runtime.wall_clock()
            });
        let chain = Chain::new(&Dependencies {
            runtime: handles.runtime,
            node: handles.node,
            lifecycle: handles.lifecycle,
            running: handles.running,
            meta: handles.meta,
            authorizer: &authorizer,
            auditor: &Rc::new(auditor),
            metrics: handles.metrics,
            memory: &memory,
        });
        let router = RouterHandle::new(&handles, chain);
        let links = LeaderLinks::new(&handles, shard.replication.node_removal.clone());
        let transactions = TransactionService::new(
            Host::new(&handles, stages.clone(), router.clone(), links, None),
            handles.memory,
        );
        let unique = Unique::new(&handles, shard.replication.disk_space.clone(), &stages.unique);
        let pipeline =
            Pipeline::new(&handles, stages.clone(), transactions.host.clone(), transactions.locks.clone());
        let snapshot_reads = transactions.snapshot_reads.clone();
        let parts = PartExecutor::new(&handles, memory, stages.clone(), pipeline.clone(), snapshot_reads);
        let bindings_sent = RefCell::default();
        let leader = Rc::new(Self { shard, stages, bindings_sent, transactions, unique, pipeline, parts });
        let weak = Rc::downgrade(&leader);
        let end_round = move || weak.upgrade().iter().for_each(|leader| leader.transactions.end_round());
        leader.shard.end_round.get_or_init(|| Box::new(end_round));
        router.connect(&leader);
        leader
    }

    pub fn submit(&self, write: Write, binding: IdempotencyClaim) -> Pending {
        let ((responder, pending), deadline) = (self.shard.responder(), self.shard.stamp().now + TIMEOUT);
        self.shard.replica(|replica| self.pipeline.submit(replica, write, binding, deadline, responder));
        pending
    }

    pub fn request(self: &Rc<Self>, request: &Request, timeout: Duration) -> Pending {
        let request = self.shard.context.replicas.validate(request, timeout).unwrap().unwrap();
        let (responder, pending) = self.shard.responder();
        self.clone().send_to_shard(request, responder);
        pending
    }

    /// Holds the operation's key in the lock queue until the result is dropped. `None` if another request has it.
    pub async fn hold(&self, operation: KeyOperation) -> Option<impl Sized + use<>> {
        let deadline = self.shard.stamp().now + Duration::from_millis(10);
        self.transactions.locks.acquire_for_write(SHARD, &batch_of(vec![operation]), deadline).await.ok()
    }

    pub fn change_metadata(&self, change: impl FnOnce(&mut MetaState)) {
        let mut state = MetaState::clone(&state_with_tokens(&[]));
        change(&mut state);
        self.shard.context.meta.set(state.into());
    }

    pub fn id(&self, sequence: u64) -> v1::RequestId {
        let register_until_ms = self.shard.now_ms() + 20_000;
        v1::RequestId {
            session: 7,
            sequence,
            lowest_unacknowledged: 1,
            register_until_ms,
            ..Default::default()
        }
    }

    async fn serve(self: Rc<Self>, request: ShardRequest, responder: Responder) {
        let deadline = self.shard.stamp().now + request.timeout;
        let TransactionService { coordinator, participant, read_for_update, locks, .. } = &self.transactions;
        let (responder, binding) = (responder.until(deadline), request.binding());
        match request.operation {
            ShardOperation::Write(batch) if request.parts.is_some() || !batch.changes_data() => {
                self.shard
                    .replica(|replica| self.parts.spawn(replica, batch, request.parts, deadline, responder));
            }
            ShardOperation::Write(write) => {
                self.shard
                    .replica(|replica| self.pipeline.submit(replica, write, binding, deadline, responder));
            }
            ShardOperation::Binding(fingerprints) => {
                self.bindings_sent.borrow_mut().push(fingerprints.len());
                responder.result(self.stages.deduplicator.bind(SHARD, &fingerprints, deadline).await);
            }
            ShardOperation::UniqueClaims(claims) => {
                let hold = async |write: &Write, until| locks.acquire_for_write(SHARD, write, until).await;
                responder.result(self.unique.service.serve(SHARD, *claims, deadline, hold).await);
            }
            ShardOperation::Transact(transaction) => {
                coordinator.clone().transact(SHARD, *transaction, deadline, responder).await;
            }
            ShardOperation::Lock(lock) => {
                read_for_update.clone().serve(SHARD, *lock, deadline, responder, || ()).await
            }
            ShardOperation::Step(step) if request.shard == SHARD => {
                participant.clone().execute(SHARD, *step, deadline, responder).await;
            }
            // This replica also serves the other shard's bindings, so it answers the probe after one has timed out.
            ShardOperation::Scan(_) => responder.message(&v1::ScanReply::default()),
            _ => responder.fail(&Failure::unavailable("the test has only one shard")),
        }
    }
}

impl Router for Leader {
    fn send_to_shard(self: Rc<Self>, request: ShardRequest, responder: Responder) {
        self.shard.context.runtime.spawn(
            TaskClass::Foreground,
            "request",
            self.clone().serve(request, responder),
        );
    }

    fn send_to_core(self: Rc<Self>, _: CoreId, _: NodeRequest, _: Responder) {
        unreachable!("a write sends requests only to shards")
    }

    fn backend(self: Rc<Self>) -> Box<dyn Backend> {
        unreachable!("a write sends only decoded requests")
    }
}
