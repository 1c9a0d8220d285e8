//! Three shards without Raft, a store or a network: each is a state machine, a map, and its own transaction components.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::Change;
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::{KeyRange, Step, TransactionId};
use krita_node_machine::command::unique::Clearance;
use krita_node_machine::unique::{Claim, Demands};
use krita_node_machine::{KeyVersions, Machine, Outcome, command};
use krita_node_metadata::FEATURE_MAX;
use krita_node_request::access::Caller;
use krita_node_request::header::Request;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::queue::layout::Layout;
use krita_node_request::queue::placement::Destination;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::transaction::ScannedRange;
use krita_node_request::validated::transaction::Transaction;
use krita_node_request::validated::{
    ClientRequest, KeyOperation, KeyOperationExt as _, ShardOperation, ShardRequest,
};
use krita_node_shard::handles::testing::ADMITTED;
use krita_node_shard::peers::PeerCore;
use krita_node_shard::replica::proposer::Admitted;
use krita_node_shard::write_rules::{Operations, Origin};
use krita_proto::frame::FrameKind;
use krita_proto::ring::HashRange;
use krita_proto::routing::RangeDigest;
use krita_proto::routing::ring_position;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass};
use prost::Message as _;

use crate::transaction::claimant::Claiming;
use crate::transaction::host::{
    CoordinatorHost, Environment, LocalShards, ParticipantHost, RangeReads, RequestSender, ResolverHost,
    StepTransport, UniqueChecks, outcome_of,
};
use crate::transaction::wire::send;
use crate::transaction::{Address, Proposal, Shard, ShardReader, TransactionService, settle_write};

mod transfers;

pub(super) const SHARD_COUNT: u32 = 3;

/// How long an entry takes to commit, and how often the core's tick runs.
const COMMIT_TIME: Duration = Duration::from_millis(1);
const TICK: Duration = Duration::from_millis(10);

/// The wall clock when a script starts.
const START_MS: u64 = 1_800_000_000_000;

/// Reports an entry that a shard has applied.
type Observer = Box<dyn Fn(u32, &WriteCommand, &Outcome)>;

type Proposer = oneshot::Sender<Result<Outcome, Failure>>;

pub(super) struct FakeCluster {
    pub(super) runtime: Runtime,
    shards: Vec<FakeShard>,
    metrics: Rc<CoreMetrics>,
    observer: Observer,
    /// The map that all nodes have.
    ring: RefCell<Arc<ShardRing>>,
    transfer: Cell<Option<transfers::Transfer>>,
}

#[derive(Default)]
pub(super) struct FakeShard {
    state: RefCell<ShardState>,
    log: RefCell<VecDeque<(WriteCommand, Proposer)>>,
    /// The shard commits nothing, but still serves reads.
    pub(super) is_stalled: Cell<bool>,
    /// The shard neither sends nor receives requests.
    pub(super) is_cut_off: Cell<bool>,
    /// The shard rejects all requests for lack of capacity.
    pub(super) is_full: Cell<bool>,
    /// The shard is no longer in the map.
    pub(super) is_removed: Cell<bool>,
    /// The shard's leader cannot confirm that it has applied its predecessor's entries.
    pub(super) is_behind: Cell<bool>,
    /// The batches that are sent to the shard are lost.
    pub(super) loses_batches: Cell<bool>,
    /// The other shards send their batches for this shard to that one.
    pub(super) seems_led_by: Cell<Option<u32>>,
    /// The numbers of batches with steps, and of steps as requests, that were sent to the shard.
    pub(super) batches: Cell<usize>,
    pub(super) requests: Cell<usize>,
    service: OnceCell<TransactionService<FakeHost>>,
}

#[derive(Default)]
struct ShardState {
    number: u32,
    machine: Machine,
    store: Store,
    /// The ranges of the reads in progress.
    reads: Vec<KeyRange>,
}

/// Values with their versions.
#[derive(Default)]
struct Store(BTreeMap<Bytes, (Bytes, u64)>);

impl KeyVersions for Store {
    fn version(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key).map(|(_, version)| *version)
    }

    fn counter(&self, key: &[u8]) -> Option<i64> {
        krita_proto::counter::parse(&self.0[key].0)
    }
}

impl FakeCluster {
    pub(super) fn start(runtime: Runtime, observer: Observer) -> Rc<Self> {
        let clock = runtime.clone();
        let shards = (0..SHARD_COUNT).map(|_| FakeShard::default()).collect();
        let (metrics, ring) =
            (CoreMetrics::new(move || clock.now()), Arc::new(ShardRing::plain(SHARD_COUNT)).into());
        let cluster = Rc::new(Self { runtime, shards, metrics, observer, ring, transfer: Cell::default() });
        for number in 1..=SHARD_COUNT {
            let shard = cluster.shard(number);
            shard.state.borrow_mut().number = number;
            let service = shard
                .service
                .get_or_init(|| TransactionService::new(cluster.host(number), &MemoryBudget::new(0)));
            cluster.runtime.spawn(TaskClass::Foreground, "resolver", service.resolver.clone().run());
        }
        cluster.every(COMMIT_TIME, Self::commit);
        cluster.every(TICK, |cluster, number| cluster.service(number).tick(true, &[]));
        cluster
    }

    pub(super) fn shard(&self, number: u32) -> &FakeShard {
        &self.shards[number as usize - 1]
    }

    /// The host of a shard's components. Number 0 is a client, which is never cut off.
    pub(super) fn host(self: &Rc<Self>, number: u32) -> FakeHost {
        FakeHost {
            cluster: Rc::downgrade(self),
            runtime: self.runtime.clone(),
            metrics: self.metrics.clone(),
            number,
        }
    }

    /// The applied keys of a range that one shard owns, with their values and versions.
    pub(super) fn items(&self, shard: u32, range: &KeyRange) -> Vec<v1::ScanItem> {
        let (state, mut items) = (self.shard(shard).state.borrow(), self.stored(shard, range));
        items.retain(|item| state.machine.ownership().owns_key(&item.key));
        items
    }

    /// The stored keys of a range, including those that the shard does not own.
    fn stored(&self, shard: u32, range: &KeyRange) -> Vec<v1::ScanItem> {
        let state = self.shard(shard).state.borrow();
        let items = state.store.0.iter().filter(|(key, _)| range.contains(key));
        let item = |(key, (value, version)): (&Bytes, &(Bytes, u64))| v1::ScanItem {
            key: key.clone(),
            value: value.clone(),
            version: *version,
            ..v1::ScanItem::default()
        };
        items.map(item).collect()
    }

    pub(super) fn service(&self, number: u32) -> &TransactionService<FakeHost> {
        self.shard(number).service.get().expect("the cluster has started")
    }

    fn every(self: &Rc<Self>, interval: Duration, run: fn(&Self, u32)) {
        let cluster = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "timer", async move {
            loop {
                cluster.runtime.sleep(interval).await;
                (1..=SHARD_COUNT).for_each(|number| run(&cluster, number));
            }
        });
    }

    fn commit(&self, number: u32) {
        let shard = self.shard(number);
        if shard.is_stalled.get() {
            return;
        }
        for (command, proposer) in shard.log.take() {
            let ShardState { machine, store, .. } = &mut *shard.state.borrow_mut();
            let applied = machine.apply(machine.applied_index() + 1, &command, store);
            let mut versions = applied.sums.iter().map(|sum| sum.version);
            for change in applied.changes {
                match change {
                    Change::Put { key, value, .. } | Change::Computed { key, value, .. } => {
                        store.0.insert(key, (value, versions.next().unwrap_or(applied.version)))
                    }
                    Change::Delete { key } => store.0.remove(&key),
                    Change::Touch { .. }
                    | Change::Renew { .. }
                    | Change::Insert { .. }
                    | Change::Remove { .. }
                    | Change::Trim { .. }
                    | Change::DeleteRange { .. }
                    | Change::DeleteWhere { .. } => None,
                };
            }
            (self.observer)(number, &command, &applied.outcome);
            self.service(number).locks.on_unlock(ShardNumber(number));
            drop(proposer.send(Ok(applied.outcome)));
        }
        self.service(number).end_round();
    }

    /// Does what the router and the replica do with a request.
    async fn serve(self: Rc<Self>, request: ShardRequest, responder: Responder) {
        let (shard, deadline) = (request.shard, self.runtime.now() + request.timeout);
        let (service, host) = (self.service(shard.0), self.host(shard.0));
        match request.operation {
            ShardOperation::Transact(transaction) => {
                service.coordinator.clone().transact(shard, *transaction, deadline, responder).await;
            }
            ShardOperation::Step(step) => {
                service.participant.clone().execute(shard, *step, deadline, responder).await
            }
            ShardOperation::Lock(lock) => {
                service.read_for_update.clone().serve(shard, *lock, deadline, responder, || ()).await
            }
            ShardOperation::Settle(settle) => settle_write(host, shard, settle, deadline, responder).await,
            ShardOperation::Scan(scan) => {
                let items = self.read(shard.0, KeyRange { start: scan.start, end: scan.end }).await;
                let applied_index = u64::from(shard.0);
                responder.message(&v1::ScanReply { items, applied_index, ..v1::ScanReply::default() });
            }
            ShardOperation::Write(write) => {
                if write.changes_data() {
                    let guard = match service.locks.acquire_for_write(shard, &write, deadline).await {
                        Ok(guard) => guard,
                        Err(failure) => return responder.fail(&failure),
                    };
                    let operations = ADMITTED.convert(write.operations.clone());
                    let proposal = host
                        .append(WriteCommand::new(host.clock_ms(), Default::default(), operations).unwrap());
                    drop(guard);
                    assert!(
                        matches!(outcome_of(Some(proposal)).await, Ok(Outcome::Applied(_))),
                        "the keys were free"
                    );
                }
                let mut results = Vec::new();
                for operation in write.operations.iter().filter(|operation| !operation.is_write()) {
                    let (start, end) = (operation.key.clone(), [&operation.key[..], b"\0"].concat().into());
                    let item = self.read(shard.0, KeyRange { start, end }).await.pop().unwrap_or_default();
                    results.push(v1::OperationResult {
                        version: item.version,
                        existed: item.version != 0,
                        value: item.value,
                        deadline: None,
                    });
                }
                let applied_index = self.shard(shard.0).state.borrow().machine.applied_index();
                let proof = v1::ReadProof {
                    shard: shard.0,
                    applied_index,
                    changed_at: applied_index,
                    ..Default::default()
                };
                let proof = request.proves.then_some(proof);
                responder.message(&v1::BatchReply { results, proof, ..v1::BatchReply::default() });
            }
            other => unreachable!("no script sends {other:?}"),
        }
    }

    /// Reads a range once it has no exclusive lock.
    async fn read(self: &Rc<Self>, shard: u32, range: KeyRange) -> Vec<v1::ScanItem> {
        let (host, state) = (self.host(shard), &self.shard(shard).state);
        state.borrow_mut().reads.push(range.clone());
        while host
            .transactions(ShardNumber(shard), |known| known.locks().writer_within(&range.start, &range.end))
            .flatten()
            .is_some()
        {
            self.runtime.sleep(COMMIT_TIME / 4).await;
        }
        state.borrow_mut().reads.retain(|read| *read != range);
        self.items(shard, &range)
    }
}

#[derive(Clone)]
pub(super) struct FakeHost {
    cluster: Weak<FakeCluster>,
    runtime: Runtime,
    metrics: Rc<CoreMetrics>,
    number: u32,
}

impl FakeHost {
    fn cluster(&self) -> Rc<FakeCluster> {
        self.cluster.upgrade().expect("the timers keep the cluster alive")
    }

    fn reaches(&self, other: u32) -> bool {
        [self.number, other].iter().all(|end| !self.cluster().shard(*end).is_cut_off.get())
    }

    fn append(&self, command: WriteCommand) -> Proposal {
        let (proposer, proposal) = oneshot::channel();
        self.cluster().shard(self.number).log.borrow_mut().push_back((command.clocked(), proposer));
        proposal
    }
}

struct Reply(RefCell<Option<oneshot::Sender<(FrameKind, Bytes)>>>);

impl ReplySink for Reply {
    fn reply(&self, _ticket: u64, kind: FrameKind, body: Bytes) {
        drop(self.0.take().map(|sender| sender.send((kind, body))));
    }

    fn is_open(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|sender| !sender.is_canceled())
    }
}

impl Environment for FakeHost {
    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn metrics(&self) -> &CoreMetrics {
        &self.metrics
    }

    fn feature(&self) -> u32 {
        FEATURE_MAX
    }

    fn ring(&self) -> Result<Arc<ShardRing>, Failure> {
        Ok(self.cluster().ring.borrow().clone())
    }

    fn is_removed(&self, shard: ShardNumber) -> bool {
        self.cluster().shard(shard.0).is_removed.get()
    }

    fn clock_ms(&self) -> u64 {
        START_MS + self.now().since(Instant::default()).as_millis() as u64
    }
}

impl LocalShards for FakeHost {
    fn inspect<T>(&self, shard: ShardNumber, inspect: impl FnOnce(&dyn Shard) -> T) -> Option<T> {
        (shard == ShardNumber(self.number)).then(|| inspect(&*self.cluster().shard(shard.0).state.borrow()))
    }

    fn propose(
        &self,
        _: ShardNumber,
        request: ClientRequest,
        operations: Vec<command::Operation>,
        step: Step,
        _: Instant,
    ) -> Option<Proposal> {
        let command = WriteCommand::of_step(self.clock_ms(), request.id, operations, step).unwrap();
        Some(self.append(request.scope.into_iter().fold(command, WriteCommand::with_scope)))
    }

    async fn await_proposals(&self, shard: ShardNumber, _: Instant) -> Result<(), Failure> {
        while !self.cluster().shard(shard.0).log.borrow().is_empty() {
            self.runtime.sleep(COMMIT_TIME / 4).await;
        }
        Ok(())
    }

    async fn barrier(&self, shard: ShardNumber, _: Instant) -> Result<(), Failure> {
        match self.cluster().shard(shard.0).is_behind.get() {
            true => Err(Failure::deadline()),
            false => Ok(()),
        }
    }
}

impl RequestSender for FakeHost {
    async fn send(&self, request: Request) -> Result<Bytes, Failure> {
        let cluster = self.cluster();
        let request = ShardRequest::validate(&request, &*self.ring()?, Duration::from_secs(10)).unwrap()?;
        let (from, to) = (self.number, request.shard);
        let check_link = || match from != 0
            && from != to.0
            && [from, to.0].iter().any(|end| cluster.shard(*end).is_cut_off.get())
        {
            true => Err(Failure::unavailable(format!("shard {to} is unreachable"))),
            false => Ok(()),
        };
        check_link()?;
        if cluster.shard(to.0).is_full.get() {
            return Err(Failure::shed(format!("shard {to} is full")));
        }
        let (sender, response) = oneshot::channel();
        let responder = Responder::new(Rc::new(Reply(RefCell::new(Some(sender)))), 0, false);
        self.runtime.spawn(TaskClass::Foreground, "serve", cluster.clone().serve(request, responder));
        let response = response.await.expect("a responder always responds");
        check_link()?;
        match response {
            (FrameKind::Error, body) => Err(Failure::from_wire(v1::Error::decode(body).unwrap())),
            (_, body) => Ok(body),
        }
    }

    async fn fan_out(&self, request: Request) -> Result<Bytes, Failure> {
        self.send(request).await
    }

    async fn get(&self, batch: &v1::Batch) -> Result<v1::BatchReply, Failure> {
        send(self, batch.clone(), Tenant::default()).await
    }

    async fn query(&self, _: &v1::Query) -> Result<v1::QueryReply, Failure> {
        Err(Failure::invalid("the scripts have no queries"))
    }
}

impl StepTransport for FakeHost {
    async fn send_step(&self, step: v1::TransactionStep, _: Duration) -> Result<Bytes, Failure> {
        self.cluster().shard(step.shard).requests.update(|requests| requests + 1);
        self.send(Request::new(Caller::Node, step)).await
    }

    fn leader_address(&self, shard: ShardNumber, hint: Option<u32>) -> Option<Address> {
        if shard.0 == self.number {
            return Some(Address::Here);
        }
        let cluster = self.cluster();
        let wrong = cluster.shard(shard.0).seems_led_by.get().filter(|node| *node != self.number);
        let node_number = hint.or(wrong).unwrap_or(shard.0);
        let is_usable = self.reaches(node_number) && !cluster.shard(node_number).is_full.get();
        is_usable.then_some(Address::Peer(PeerCore { node_number, core: 0 }))
    }

    fn send_batch(&self, to: Address, batch: v1::StepBatch) -> Result<(), Vec<v1::NumberedStep>> {
        let Address::Peer(PeerCore { node_number: to, .. }) = to else { unreachable!("a node has one core") };
        if !self.reaches(to) {
            return Err(batch.steps);
        }
        let (cluster, from) = (self.cluster(), Address::Peer(PeerCore { node_number: self.number, core: 0 }));
        cluster.shard(to).batches.update(|batches| batches + usize::from(!batch.steps.is_empty()));
        if !cluster.shard(to).loses_batches.get() {
            self.runtime.spawn(TaskClass::Foreground, "receive", async move {
                cluster.service(to).receive(from, batch)
            });
        }
        Ok(())
    }

    fn request_round(&self) {
        let (cluster, number) = (self.cluster(), self.number);
        self.runtime.spawn(
            TaskClass::Foreground,
            "round",
            async move { cluster.service(number).end_round() },
        );
    }
}

impl RangeReads for FakeHost {
    /// These shards have no views, so the scripts cover the paths that take locks.
    fn reader(&self) -> Option<&ShardReader> {
        None
    }

    async fn query_here(&self, _: v1::QueryShards) -> Result<v1::QueryShardsReply, Failure> {
        Err(Failure::invalid("the scripts have no queries"))
    }

    async fn digest_ranges(
        &self,
        shard: ShardNumber,
        _: &TransactionId,
        part: HashRange,
        ranges: &[ScannedRange],
    ) -> Result<Vec<RangeDigest>, Failure> {
        let digest_of = |scanned: &ScannedRange| {
            let mut items = self.cluster().stored(shard.0, &scanned.range);
            items.retain(|item| part.contains(ring_position(&item.key)));
            digest(&items)
        };
        Ok(ranges.iter().map(digest_of).collect())
    }
}

impl UniqueChecks for FakeHost {
    async fn check_per_tag(
        &self,
        _: ShardNumber,
        _: &[KeyOperation],
        _: Claiming,
    ) -> Result<(Clearance, Demands), Failure> {
        unreachable!("the scripts create no index")
    }

    async fn rivals(&self, _: ShardNumber, _: &Demands, _: u64) -> Result<Vec<Claim>, Failure> {
        unreachable!("the scripts create no index")
    }
}

impl ResolverHost for FakeHost {
    fn is_ending(&self) -> bool {
        false
    }

    fn for_each_shard(&self, inspect: impl FnMut(&dyn Shard)) {
        self.inspect(ShardNumber(self.number), inspect);
    }
}

impl ParticipantHost for FakeHost {
    fn check<'a>(&self, _: ShardNumber, _: Origin<'_>, _: impl Operations<'a>) -> Result<(), Failure> {
        Ok(())
    }

    fn admit(&self, _: ShardNumber, _: Origin<'_>, _: &[KeyOperation]) -> Result<Admitted, Failure> {
        Ok(ADMITTED)
    }

    async fn resolve_conditions(
        &self,
        _: ShardNumber,
        operations: Vec<KeyOperation>,
        _: Instant,
    ) -> Result<Vec<KeyOperation>, Failure> {
        Ok(operations)
    }
}

impl CoordinatorHost for FakeHost {
    type Registration = ();

    fn register(&self, _: ShardNumber, _: &Transaction) {}

    async fn outcome(&self, _: ShardNumber, _: &Transaction, _: Instant) -> Result<Option<Outcome>, Failure> {
        Ok(None)
    }

    async fn refuse(
        &self,
        _: ShardNumber,
        _: &Transaction,
        failure: Failure,
        _: Instant,
    ) -> Result<Outcome, Failure> {
        Err(failure)
    }

    fn job_destination(&self, _: &TransactionId, _: &Layout, _: usize) -> Option<Destination> {
        None
    }

    fn try_reserve_patched(&self, bytes: usize) -> Option<Reservation> {
        MemoryBudget::new(0).try_reserve(Lane::TransactionPatches, bytes)
    }
}

impl Shard for ShardState {
    fn served_by(&self) -> v1::ServedBy {
        v1::ServedBy { shard: self.number, ..v1::ServedBy::default() }
    }

    fn is_leader(&self) -> bool {
        true
    }

    fn is_current(&self) -> bool {
        true
    }

    fn cached_version(&self, key: &[u8]) -> Option<u64> {
        Some(self.store.version(key).unwrap_or(0))
    }

    // A fake shard's state does not see its log, so requests wait for all of it.
    fn is_finishing(&self, _: &TransactionId) -> bool {
        false
    }

    fn releases_early(&self, _: &[u8]) -> bool {
        false
    }

    fn has_proposed_write(&self, _: &dyn Fn(&[u8]) -> bool) -> bool {
        true
    }

    fn machine(&self) -> &Machine {
        &self.machine
    }

    fn next_log_time_ms(&self, _: Instant, clock_ms: u64) -> u64 {
        clock_ms
    }

    fn has_steady_log_time_since(&self, _: Instant) -> bool {
        true
    }

    fn has_waiters(&self) -> bool {
        false
    }

    fn has_waiter_for(&self, key: &[u8], _: Instant) -> bool {
        self.reads.iter().any(|read| read.contains(key))
    }

    fn refuses_locks(&self, _: &[KeyOperation], _: &[KeyRange], _: Instant) -> bool {
        false
    }

    fn has_starving_scan(&self, _: &[KeyOperation], _: Instant) -> bool {
        false
    }
}

pub(super) fn digest(items: &[v1::ScanItem]) -> RangeDigest {
    let mut digest = RangeDigest::default();
    items.iter().for_each(|item| digest.add(&item.key, item.version));
    digest
}
