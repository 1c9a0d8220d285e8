//! One simulated core for tests, with a real store and the only replica of its group.
//!
//! The tests of other crates use this module too, so every build has it. The linker removes it from the server.

#![allow(clippy::result_large_err, reason = "tests inspect the error as it arrives")]

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::ShardId;
use krita_node_machine::Outcome;
use krita_node_machine::command::step::{Decision, Step, TransactionId};
use krita_node_machine::command::{Expiry, Operation};
use krita_node_machine::expiry::Queue;
use krita_node_metadata::FEATURE_MAX;
use krita_node_request::message::Message;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::{
    Action, ClientRequest, Condition, KeyOperation, ShardOperation, ShardRequest, Write,
};
use krita_node_shard::handles::testing::{self, ADMITTED, TestContext};
use krita_node_shard::replica::applying::Applied;
use krita_node_shard::replica::proposals::Stamp;
use krita_node_shard::replica::reads::{PendingRead, Read};
use krita_node_shard::replica::{Replica, raft_time};
use krita_node_shard::replication::Replication;
use krita_node_time::clock::Clock;
use krita_proto::counter::Addition;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{FrameKind, FrameMessage};
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_proto::v1::IdempotencyClaim;
use krita_runtime::{TaskClass, timeout};
use prost::Message as _;

use super::*;

pub const SHARD: ShardNumber = ShardNumber(1);
pub const HOUR_MS: u64 = 3_600_000;
pub const TIMEOUT: Duration = Duration::from_secs(30);

pub struct Fixture {
    pub context: TestContext,
    pub replication: Replication,
    pub log: Cell<Log>,
    /// Called after each round.
    pub end_round: OnceCell<Box<dyn Fn()>>,
}

/// Whether the log writes its entries.
#[derive(Clone, Copy)]
pub enum Log {
    Running,
    /// It stalls once this request has been proposed.
    StallsAt(krita_node_request::validated::Identity),
    Stalled,
}

/// The response to a request.
pub struct Pending(oneshot::Receiver<(FrameKind, Bytes)>);

struct Sink(Cell<Option<oneshot::Sender<(FrameKind, Bytes)>>>);

impl ReplySink for Sink {
    fn reply(&self, _ticket: u64, kind: FrameKind, body: Bytes) {
        drop(self.0.take().map(|sender| sender.send((kind, body))));
    }
}

impl Pending {
    pub async fn result<M: FrameMessage>(self) -> Result<M, v1::Error> {
        match self.0.await.expect("every request is answered") {
            (FrameKind::Error, body) => Err(v1::Error::decode(body).unwrap()),
            (_, body) => Ok(M::decode(body).unwrap()),
        }
    }

    pub fn is_waiting(&mut self) -> bool {
        self.0.try_recv() == Ok(None)
    }
}

pub fn run(test: impl AsyncFnOnce(Rc<Fixture>) + 'static) {
    testing::run(async move |context| {
        context.serve(1).await;
        let replication = Replication::new(&context.handles(), context.opener.clone());
        let return_reads = return_postponed_reads(&context.handles(), context.opener.postponed_reads());
        context.runtime.spawn(TaskClass::Foreground, "postponed-reads", return_reads);
        let fixture = Rc::new(Fixture {
            context,
            replication,
            log: Cell::new(Log::Running),
            end_round: OnceCell::new(),
        });
        let driven = fixture.clone();
        fixture.context.runtime.spawn(TaskClass::Foreground, "emit", async move {
            loop {
                driven.emit();
                driven.end_round.get().inspect(|end_round| end_round());
                let round = driven.context.replicas.round_requested();
                let _elapsed = timeout(&driven.context.runtime, Duration::from_millis(20), round).await;
            }
        });
        while !fixture.replica(|replica| replica.is_leader() && replica.is_current()) {
            fixture.pass(50).await;
        }
        test(fixture).await;
    });
}

pub fn operation(key: impl Into<Bytes>, action: Action) -> KeyOperation {
    KeyOperation { key: key.into(), action, condition: None }
}

pub fn put(key: impl Into<Bytes>) -> KeyOperation {
    operation(key, Action::Put("1".into()))
}

pub fn put_with(key: impl Into<Bytes>, expiry: Expiry) -> KeyOperation {
    operation(key, Action::PutExpiring("1".into(), expiry))
}

pub fn put_for(key: impl Into<Bytes>, ttl_ms: u64) -> KeyOperation {
    put_with(key, Expiry::After { ttl_ms })
}

pub fn add(key: &'static str, ttl_ms: u64) -> KeyOperation {
    operation(
        key,
        Action::Add { addition: Addition::new(1, None, None), return_value: true, ttl_ms: Some(ttl_ms) },
    )
}

pub fn at_version(version: u64, operation: KeyOperation) -> KeyOperation {
    KeyOperation { condition: Some(Condition::Version(version)), ..operation }
}

pub fn decode<M: Clone + Into<Message>>(request: &M) -> Result<ShardOperation, Failure> {
    ShardRequest::of_node(request.clone(), &ShardRing::plain(SHARD.0), TIMEOUT)
        .map(|request| request.operation)
}

pub fn keys_of(page: &v1::ScanReply) -> Vec<&str> {
    page.items.iter().map(|item| str::from_utf8(&item.key).unwrap()).collect()
}

impl Fixture {
    pub fn replica<T>(&self, change: impl FnOnce(&mut Replica) -> T) -> T {
        self.context.replicas.with_replica(SHARD, change).expect("the replica exists")
    }

    /// Emits the shard's output, as one round of the core does.
    pub fn emit(&self) {
        let (now, mut guard) = (self.context.runtime.now(), self.context.replicas.serving_mut());
        let serving = guard.as_mut().expect("the core serves");
        let (replica, log) = (serving.replicas.get_mut(SHARD).expect("it exists"), &mut serving.logs[0]);
        self.context.replicas.take_dirty();
        replica.clear_dirty();
        replica.expire(now);
        replica.raft_mut().tick(raft_time(now));
        loop {
            while let Some(mut ready) = replica.ready(now) {
                self.replication.group_commit.append(replica, log, &mut ready);
            }
            match replica.apply() {
                Applied::All if replica.retry_blocked(now) => continue,
                Applied::More => continue,
                Applied::All | Applied::Held => {}
                Applied::Load { from, through } => {
                    self.replication.log_reader.load_to_apply(replica, from, through)
                }
                Applied::Wait(wanted) => self.replication.log_reader.fetch_to_apply(replica, wanted),
            }
            break match self.log.get() {
                Log::StallsAt(request) if replica.holds_copy(request) => self.log.set(Log::Stalled),
                Log::Running | Log::StallsAt(_) => self.replication.group_commit.start_write(log, 0),
                Log::Stalled => {}
            };
        }
    }

    pub fn start_sweeper(&self) {
        let (sweeper, runtime) =
            (Rc::new(Sweeper::new(&self.context.handles())), self.context.runtime.clone());
        sweeper.start();
        self.context.runtime.spawn(TaskClass::Foreground, "tick", async move {
            loop {
                runtime.sleep(Duration::from_millis(50)).await;
                sweeper.tick(runtime.now());
            }
        });
    }

    /// Lets simulated time pass.
    pub async fn pass(&self, milliseconds: u64) {
        self.context.runtime.sleep(Duration::from_millis(milliseconds)).await;
    }

    pub fn now_ms(&self) -> u64 {
        self.context.clock.now_ms()
    }

    /// Sets the clock for the log, as a majority of wall clocks would.
    pub fn set_clock(&self, now_ms: u64) {
        self.context.clock.shared().set(Clock::new(self.context.runtime.now(), now_ms));
    }

    pub fn stamp(&self) -> Stamp {
        Stamp {
            now: self.context.runtime.now(),
            clock_ms: self.now_ms(),
            feature: FEATURE_MAX,
            primary_epoch: Some(0),
        }
    }

    pub fn applied(&self) -> u64 {
        self.replica(|replica| replica.applied().0)
    }

    pub fn responder(&self) -> (Responder, Pending) {
        let (sender, receiver) = oneshot::channel();
        let responder = Responder::new(Rc::new(Sink(Cell::new(Some(sender)))), 0, false);
        (responder.until(self.context.runtime.now() + TIMEOUT), Pending(receiver))
    }

    pub fn send_write(&self, request_id: v1::RequestId, operations: Vec<KeyOperation>) -> Pending {
        self.propose(Write { operations, request_id, is_batch: true, transaction: 0, fingerprint: None })
    }

    pub fn propose(&self, write: Write) -> Pending {
        let ((responder, pending), stamp) = (self.responder(), self.stamp());
        let deadline = stamp.now + TIMEOUT;
        self.replica(|it| {
            it.proposer().propose(ADMITTED, stamp, write, IdempotencyClaim::Claimed, deadline, responder)
        });
        pending
    }

    pub async fn write_all(
        &self,
        operations: Vec<KeyOperation>,
    ) -> Result<Vec<v1::OperationResult>, v1::Error> {
        Ok(self.send_write(v1::RequestId::default(), operations).result::<v1::BatchReply>().await?.results)
    }

    pub async fn write(&self, operation: KeyOperation) -> v1::OperationResult {
        self.write_all(vec![operation]).await.expect("the write is applied").remove(0)
    }

    /// Executes an operation whose condition fails, and returns the key version that the error reports.
    pub async fn fail_condition(&self, operation: KeyOperation) -> u64 {
        let error = self.write_all(vec![operation]).await.expect_err("the condition fails");
        assert_eq!(ErrorCode::from_number(error.code), ErrorCode::ConditionFailed);
        error.current_version
    }

    pub fn send_read(&self, read: impl FnOnce(Responder) -> Read) -> Pending {
        let ((responder, pending), now) = (self.responder(), self.context.runtime.now());
        self.replica(|replica| {
            replica.reads().read(now, PendingRead { read: read(responder), deadline: now + TIMEOUT })
        });
        pending
    }

    pub fn send_get(&self, key: &'static str) -> Pending {
        self.send_read(|responder| Read::Get { key: key.into(), responder })
    }

    pub async fn get(&self, key: &'static str) -> v1::GetReply {
        self.send_get(key).result().await.expect("the get succeeds")
    }

    pub async fn deadline(&self, key: &'static str) -> Option<u64> {
        let reply = self.get(key).await;
        assert!(reply.found);
        reply.deadline.map(|deadline| deadline.at_ms)
    }

    pub fn send_scan(&self, scan: v1::Scan) -> Pending {
        let Ok(ShardOperation::Scan(scan)) = decode(&v1::Scan { shard: SHARD.0, ..scan }) else {
            panic!("a valid scan")
        };
        self.send_read(|responder| Read::Scan { scan, responder })
    }

    pub async fn scan(&self, scan: v1::Scan) -> v1::ScanReply {
        self.send_scan(scan).result().await.expect("the scan succeeds")
    }

    pub async fn step(&self, operations: Vec<Operation>, step: Step) -> Outcome {
        let (stamp, request) = (self.stamp(), ClientRequest::default());
        let outcome = self.replica(|replica| {
            replica.proposer().propose_step(stamp, request, operations, step, stamp.now + TIMEOUT)
        });
        outcome.await.unwrap().expect("the step is applied")
    }

    pub fn transaction(&self, number: u64) -> TransactionId {
        TransactionId {
            number,
            deadline_ms: self.now_ms() + 5_000,
            coordinator: ShardNumber(2),
            ..TransactionId::default()
        }
    }

    /// Prepares a new transaction as its participant.
    pub async fn prepare(&self, number: u64, operation: KeyOperation) -> TransactionId {
        let transaction = self.transaction(number);
        let outcome = self.step(ADMITTED.convert([operation]), Step::Prepare(transaction)).await;
        assert!(matches!(outcome, Outcome::Prepared { .. }), "{outcome:?}");
        transaction
    }

    pub async fn commit(&self, transaction: TransactionId) {
        self.commit_at(transaction, 0).await;
    }

    pub async fn commit_at(&self, transaction: TransactionId, version: u64) {
        let writes = self.replica(|replica| replica.machine().transactions()?.prepared_writes(&transaction));
        let step = Step::Finish { transaction, decision: Decision::Commit { version } };
        self.step(writes.expect("it is prepared"), step).await;
    }

    /// The number of stored keys, expired or not.
    pub async fn stored(&self) -> usize {
        self.context.store().scan(ShardId(SHARD.0), &[], None, 100_000).await.unwrap().len()
    }

    pub async fn queued(&self, queue: Queue) -> usize {
        let store = self.context.store();
        store.scan_space(ShardId(SHARD.0), queue.space(), &[], None, 100_000, usize::MAX).await.unwrap().len()
    }

    /// Moves all keys from memory to disk.
    pub async fn checkpoint(&self) {
        let meta = self.replica(|replica| replica.checkpoint());
        self.context.store().checkpoint(ShardId(SHARD.0), meta).await.unwrap();
    }

    /// Writes `count` keys "k00000", "k00001" and so on, all with the same deadline.
    pub async fn fill(&self, count: usize, expiry: Expiry) {
        let puts: Vec<_> = (0..count).map(|number| put_with(format!("k{number:05}"), expiry)).collect();
        for batch in puts.chunks(5_000) {
            self.write_all(batch.to_vec()).await.unwrap();
        }
    }
}
