//! A single node with two real data shards and all components of a transfer, on one simulated core. Shard 0 is a fake
//! that applies commands to the core's metadata.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Deadline, ShardId};
use krita_node_failure::Failure;
use krita_node_features::indexing::Indexer;
use krita_node_machine::command::step::{Step, TransactionId};
use krita_node_machine::command::{Condition, Operation};
use krita_node_machine::ownership::{Ownership, Stage};
use krita_node_machine::{Machine, Outcome};
use krita_node_metadata as meta;
use krita_node_metadata::testing::{apply, resharding_state};
use krita_node_metadata::{
    Command, Effect, Job, JobNumber, JobState, MetaState, ShardNumber, StartTransfer, TransferPlan,
    TransferReason,
};
use krita_node_request::message::Message;
use krita_node_request::validated::ClientRequest;
use krita_node_request::validated::transfer::TransferRequest;
use krita_node_shard::handles::testing::{self, TestContext};
use krita_node_shard::replica::proposals::Stamp;
use krita_node_shard::replica::{Replica, raft_time};
use krita_node_shard::replication::Replication;
use krita_proto::feature::FEATURE_MAX;
use krita_proto::frame::RequestMessage;
use krita_proto::ring::HashRange;
use krita_proto::routing::ring_position;
use krita_proto::v1;
use krita_raft::Term;
use krita_runtime::{Instant, TaskClass};
use prost::Message as _;

use crate::host::{MetaGroup, ShardRequests};
use crate::transfer::{TransferDriver, Transfers};

mod copying;
mod failures;
mod handing_over;
mod planning;
mod recovery;

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// Initially, shard 1 owns the positions below `HALF`, and shard 2 the others.
const HALF: u64 = 1 << 63;
const QUARTER: u64 = 1 << 62;

/// Each key's value, version and deadline.
type Contents = BTreeMap<Bytes, (Bytes, u64, Deadline)>;

/// What happens to the requests that carry a step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    /// All leaders change at each step, alternately before and after it. No reply arrives.
    Elections,
    /// The requests for this shard are lost.
    Lost(u32),
}

struct Fixture {
    context: TestContext,
    transfers: Rc<Transfers>,
    fault: Cell<Fault>,
    /// Replies report no index as ready.
    hides_indexes: Cell<bool>,
    steps: Cell<u64>,
    transactions: Cell<u64>,
    /// Shard 0 has no leader before this time.
    meta_led_from: Cell<Instant>,
    /// The values and versions that were acknowledged.
    written: RefCell<BTreeMap<Bytes, (Bytes, u64)>>,
}

fn run(test: impl AsyncFnOnce(Rc<Fixture>) + 'static) {
    testing::run_with_config("value_cache_bytes: 0", async move |context| {
        context.serve(1).await;
        let replication = Replication::new(&context.handles(), context.opener.clone());
        let indexer = Rc::new(Indexer::new(&context.handles(), replication.disk_space.clone()));
        let transfers = Rc::new(Transfers::new(&context.handles(), &replication));
        let driver = Rc::new(TransferDriver::new(&context.handles()));
        context.runtime.spawn(TaskClass::Background, "checkpoints", replication.checkpointer.clone().run());
        context.drive_data_shards(replication);
        let fixture = Rc::new(Fixture {
            transfers,
            context,
            fault: Cell::new(Fault::None),
            hides_indexes: Cell::new(false),
            steps: Cell::new(0),
            transactions: Cell::new(0),
            meta_led_from: Cell::default(),
            written: RefCell::default(),
        });
        fixture.change_metadata(|state| *state = resharding_state(state.clone()));
        let ticked = fixture.clone();
        fixture.context.runtime.spawn(TaskClass::Foreground, "tick", async move {
            loop {
                ticked.sleep(50 * MILLISECOND).await;
                for shard in [1, 2] {
                    ticked.replica(shard, |replica| replica.expire(ticked.now()));
                }
                indexer.tick();
                ticked.transfers.tick(&ticked);
                driver.tick(&ticked);
            }
        });
        fixture.sleep(2 * SECOND).await;
        test(fixture).await;
    });
}

fn key(number: usize) -> Bytes {
    format!("a/{number:05}").into()
}

/// The keys that a shift to `QUARTER` moves from shard 1 to shard 2.
fn moving_keys() -> impl Iterator<Item = Bytes> {
    (0..).map(key).filter(|key| HashRange::new(QUARTER, HALF - 1).unwrap().contains(ring_position(key)))
}

fn moving_key() -> Bytes {
    moving_keys().next().unwrap()
}

fn put(key: Bytes, value: impl Into<Bytes>) -> Operation {
    Operation::put(key, value.into(), Condition::None)
}

impl Fixture {
    fn now(&self) -> Instant {
        self.context.runtime.now()
    }

    async fn sleep(&self, duration: Duration) {
        self.context.runtime.sleep(duration).await;
    }

    async fn wait_until(&self, holds: impl Fn() -> bool) {
        let deadline = self.now() + 300 * SECOND;
        while !holds() {
            assert!(self.now() < deadline, "never held: {:?}", [self.ownership(1), self.ownership(2)]);
            self.sleep(5 * MILLISECOND).await;
        }
    }

    fn state(&self) -> Arc<MetaState> {
        self.context.meta.state().clone().expect("the core serves")
    }

    fn change_metadata<T>(&self, change: impl FnOnce(&mut MetaState) -> T) -> T {
        let mut state = MetaState::clone(&self.state());
        let result = change(&mut state);
        self.context.meta.set(Arc::new(state));
        result
    }

    /// Starts to move the boundary between the two shards.
    fn shift(&self, source: u32, position: u64) -> JobNumber {
        self.start(source, |target, expected| TransferPlan::Shift { position, target, expected })
    }

    fn merge(&self, source: u32) -> JobNumber {
        self.start(source, |target, expected| TransferPlan::Merge { target, expected })
    }

    fn start(&self, source: u32, plan: impl FnOnce(ShardNumber, meta::Version) -> TransferPlan) -> JobNumber {
        let (source, target) = (ShardNumber(source), ShardNumber(3 - source));
        let version = |shard| self.state().map().shard(shard).unwrap().version;
        let (plan, reason) = (plan(target, version(target)), TransferReason::OPERATOR);
        let command =
            Command::StartTransfer(StartTransfer { source, expected: version(source), plan, reason });
        match self.change_metadata(|state| apply(state, &command)) {
            Ok(Effect::JobStarted { job, .. }) => job,
            other => panic!("not started: {other:?}"),
        }
    }

    fn job(&self, job: JobNumber) -> Job {
        self.state().job(job).unwrap().clone()
    }

    fn cancel(&self, job: JobNumber) {
        let command = Command::CancelJob { job, expected: self.job(job).version };
        self.change_metadata(|state| apply(state, &command)).unwrap();
    }

    async fn end_of(&self, job: JobNumber) -> JobState {
        self.wait_until(|| self.job(job).state.has_ended()).await;
        self.job(job).state
    }

    fn replica<T>(&self, shard: u32, change: impl FnOnce(&mut Replica) -> T) -> T {
        self.context.replicas.with_replica(ShardNumber(shard), change).expect("the replica exists")
    }

    fn machine<T>(&self, shard: u32, read: impl FnOnce(&Machine) -> T) -> T {
        self.context
            .replicas
            .inspect(ShardNumber(shard), |replica| read(replica.machine().data().unwrap()))
            .unwrap()
    }

    fn ownership(&self, shard: u32) -> Ownership {
        self.machine(shard, |machine| machine.ownership().clone())
    }

    fn is_sealed(&self, shard: u32) -> bool {
        matches!(self.ownership(shard).stage(), Stage::Sealed(_))
    }

    fn phase(&self, shard: u32) -> String {
        let progress = self
            .context
            .replicas
            .inspect(ShardNumber(shard), |replica| replica.transfer.progress())
            .flatten();
        progress.map(|progress| progress.phase).unwrap_or_default()
    }

    /// The shard whose state machine owns a key. There is never more than one.
    fn owner(&self, key: &[u8]) -> Option<u32> {
        let owns = |shard: &u32| match self.ownership(*shard) {
            ownership if ownership.is_plain() => HashRange::of_slice(*shard, 2).contains(ring_position(key)),
            ownership => ownership.owns_key(key),
        };
        let owners: Vec<u32> = [1, 2].into_iter().filter(owns).collect();
        assert!(owners.len() <= 1, "both shards own {key:?}");
        owners.first().copied()
    }

    fn transaction(&self) -> TransactionId {
        self.transactions.update(|count| count + 1);
        let deadline_ms = self.context.clock.now_ms() + 3_600_000;
        TransactionId {
            deadline_ms,
            number: self.transactions.get(),
            coordinator: ShardNumber(1),
            ..Default::default()
        }
    }

    /// Commits a step. Returns `None` if leadership was lost.
    async fn step(
        &self,
        shard: u32,
        request: ClientRequest,
        operations: Vec<Operation>,
        step: Step,
    ) -> Option<Outcome> {
        let stamp = Stamp {
            now: self.now(),
            clock_ms: self.context.clock.now_ms(),
            feature: FEATURE_MAX,
            primary_epoch: Some(0),
        };
        let deadline = stamp.now + 10 * SECOND;
        self.replica(shard, |replica| {
            replica.proposer().propose_step(stamp, request, operations, step, deadline)
        })
        .await
        .ok()?
        .ok()
    }

    /// Retries until the owner has applied the write, and returns its version.
    async fn write_as(&self, request: ClientRequest, operation: Operation) -> u64 {
        loop {
            let step = Step::Decide { transaction: self.transaction(), others: Vec::new(), above: 0 };
            if let Some(shard) = self.owner(&operation.key)
                && let Some(Outcome::Applied(results)) =
                    self.step(shard, request, vec![operation.clone()], step).await
            {
                let (key, version) = (operation.key.clone(), results[0].version);
                match operation.action.value() {
                    Some(put) => self.written.borrow_mut().insert(key, (put.value.clone(), version)),
                    None => self.written.borrow_mut().remove(&key),
                };
                return version;
            }
            self.sleep(5 * MILLISECOND).await;
        }
    }

    async fn write(&self, operation: Operation) -> u64 {
        self.write_as(ClientRequest::default(), operation).await
    }

    /// Writes the first keys concurrently.
    async fn fill(&self, count: usize) {
        let puts = (0..count).map(|number| self.write(put(key(number), format!(r#"{{"f":{number}}}"#))));
        futures_util::future::join_all(puts).await;
    }

    /// Overwrites and deletes the first keys in turn until the job has ended. Returns the longest time of one write.
    async fn write_during(&self, job: JobNumber, count: usize, interval: Duration) -> Duration {
        let (mut round, mut longest) = (0, Duration::ZERO);
        while !self.job(job).state.has_ended() {
            let (key, began) = (key(round * 7 % count), self.now());
            let operation = match round % 5 {
                0 => Operation::delete(key, Condition::None),
                _ => put(key, format!("round {round}")),
            };
            self.write(operation).await;
            (round, longest) = (round + 1, longest.max(self.now().since(began)));
            assert!(round < 20_000, "the job does not end");
            self.sleep(interval).await;
        }
        longest
    }

    /// Every key that a shard stores, whether it owns it or not.
    async fn stored(&self, shard: u32) -> Contents {
        let (store, shard, mut contents) = (self.context.store(), ShardId(shard), Contents::new());
        let view = store.pinned(shard).unwrap();
        for (key, slot) in view.scan(&[], None, usize::MAX).await.unwrap() {
            let value = store.value(shard, &key, &slot).await.unwrap();
            contents.insert(key, (value, slot.version.0, slot.deadline));
        }
        contents
    }

    /// Asserts that a shard owns what the map says, and stores exactly the acknowledged writes of that range.
    async fn assert_intact(&self, shard: u32) {
        let range = self.state().map().range_of(ShardNumber(shard)).expect("the shard has a range");
        self.wait_until(|| !self.ownership(shard).has_foreign_keys()).await;
        assert_eq!(self.ownership(shard).range(), Some(range));
        let stored =
            self.stored(shard).await.into_iter().map(|(key, (value, version, _))| (key, (value, version)));
        let mut expected = self.written.borrow().clone();
        expected.retain(|key, _| range.contains(ring_position(key)));
        assert!(stored.eq(expected), "shard {shard} differs from the acknowledged writes");
    }

    /// Makes all three groups start a new term, which discards their leaders' in-memory state.
    fn depose_all(&self) {
        self.meta_led_from.set(self.now() + SECOND / 2);
        for shard in [1, 2] {
            self.replica(shard, |replica| replica.raft_mut().step_down(raft_time(self.now())));
        }
    }
}

impl ShardRequests for Rc<Fixture> {
    async fn send_request<M: RequestMessage + Clone + Into<Message>>(
        &self,
        request: &M,
    ) -> Result<M::Reply, Failure> {
        let v1::Transfer { shard, timeout_ms, action } =
            v1::Transfer::decode(&request.encode_to_vec()[..]).unwrap();
        let request = TransferRequest::from_wire(action);
        let is_step = matches!(request, TransferRequest::Propose(_));
        let fault = if is_step { self.fault.get() } else { Fault::None };
        self.sleep(MILLISECOND).await;
        self.steps.update(|steps| steps + u64::from(is_step));
        let is_lost = fault == Fault::Lost(shard) || (fault == Fault::Elections && self.steps.get() % 2 == 1);
        let reply = match is_lost {
            true => Err(Failure::unavailable("the request was lost")),
            false => {
                self.transfers
                    .execute(ShardNumber(shard), request, self.now() + timeout_ms * MILLISECOND)
                    .await
            }
        };
        if fault == Fault::Elections {
            self.depose_all();
            return Err(Failure::unavailable("the reply was lost"));
        }
        let mut reply = reply?;
        reply.ready_indexes.retain(|_| !self.hides_indexes.get());
        Ok(<M::Reply>::decode(&reply.encode_to_vec()[..]).unwrap())
    }

    async fn advance_versions(
        &self,
        _: (ShardNumber, HashRange),
        _: u64,
        _: Duration,
    ) -> Result<(), Failure> {
        unreachable!("transfers do not call it")
    }
}

impl MetaGroup for Rc<Fixture> {
    fn least_free_bytes(&self, _: &MetaState) -> Option<u64> {
        None
    }
    fn leader_state(&self) -> Option<(Term, Arc<MetaState>)> {
        (self.now() >= self.meta_led_from.get()).then(|| (Term(1), self.state()))
    }

    fn local_state(&self) -> Option<(Arc<MetaState>, v1::ServedBy)> {
        unreachable!("transfers do not call it")
    }

    async fn read_barrier(&self, _: Instant) -> Result<(), Failure> {
        unreachable!("transfers do not call it")
    }

    fn record_attempt(&self, _: &'static str, _: ShardNumber, _: Option<&str>) {}

    async fn propose_once(
        &self,
        command: &Command,
        _: Option<v1::MetaChangeRecord>,
    ) -> Result<meta::Outcome, Failure> {
        self.sleep(MILLISECOND).await;
        Ok(self.change_metadata(|state| apply(state, command)))
    }
}
