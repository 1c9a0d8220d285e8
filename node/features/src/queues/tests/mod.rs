//! Tests the queue components on one real replica, which holds all partitions. A fake router executes a transaction as
//! one write.

mod by_id;
mod costs;
mod deduplication;
mod late;
mod limits;
mod local;
mod memory;
mod plain;
mod truthfulness;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::Outcome;
use krita_node_machine::command::patch::PatchStep;
use krita_node_machine::command::step::{Step, TransactionId};
use krita_node_machine::transactions::ATTEMPT_TTL_MS;
use krita_node_machine::versions::version_at;
use krita_node_metadata::MetaState;
use krita_node_metadata::testing::raise_feature;
use krita_node_request::message::Message;
use krita_node_request::queue::layout::{Area, Layout, parse};
use krita_node_request::queue::operations::job_lost;
use krita_node_request::rejection::refusal_of;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_request::validated::transaction::Transaction;
use krita_node_request::validated::{Action, ClientRequest, ShardOperation, ShardRequest};
use krita_node_shard::handles::LeaderHandle;
use krita_node_shard::handles::testing::ADMITTED;
use krita_node_shard::replica::reads::Read;
use krita_node_shard::write_rules::WriteRules;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{FrameKind, RequestMessage};
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{JobIds, Receipt};
use krita_proto::queue_restore::with_commit_version;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::change_queue::Change;
use krita_proto::v1::operation::Operation as Kind;
use krita_runtime::{Instant, join_all};
use prost::Message as _;

use crate::expiry::testing::{Fixture, SHARD, TIMEOUT, operation};
use crate::queues::service::QueueService;
use crate::queues::{Queues, Requests};

const QUEUE: &str = "mail";

type Service = QueueService<Router>;

struct Router {
    shard: Rc<Fixture>,
    service: Rc<RefCell<Weak<Service>>>,
    frozen: Rc<Cell<Option<u32>>>,
    requests: Rc<Cell<u32>>,
    local: Rc<Cell<Option<u32>>>,
    on_claim: OnClaim,
}

/// Changes a claim on its way to the partition. If it returns false, the claim gets no response.
type OnClaim = Rc<RefCell<Box<dyn FnMut(&mut v1::QueuePartition) -> bool>>>;

fn attempt(shard: &Fixture) -> TransactionId {
    TransactionId { coordinator: SHARD, deadline_ms: shard.now_ms() + ATTEMPT_TTL_MS, ..Default::default() }
}

impl Router {
    async fn read(&self, key: Bytes) -> v1::GetReply {
        self.shard.send_read(|responder| Read::Get { key, responder }).result().await.unwrap()
    }

    /// Executes a transaction as its coordinator would.
    async fn transact(&self, transaction: &Transaction, deadline: Instant) -> Result<(), Failure> {
        let leader = LeaderHandle::new(&self.shard.context.handles());
        for failures in 0..100 {
            let mut operations = transaction.operations.clone();
            for update in transaction.leased_updates().iter().filter(|_| failures > 0) {
                let found = join_all(update.keys.iter().map(|key| self.read(key.clone()))).await;
                if !update.resolve(&mut operations, [0, 1, 2].map(|at| found[at].version), &found[0].value) {
                    return Err(job_lost());
                }
            }
            let placed = transaction.place_sends(&operations, |fixed, jobs| {
                let (service, attempt) = (self.service.borrow().upgrade()?, attempt(&self.shard));
                match self.local.get() {
                    Some(local) => service.offer(&attempt, Layout::new(fixed.queue(), local), jobs),
                    None => service.destination(&attempt, fixed, jobs),
                }
            });
            let placed = placed.map_or(operations, |it| it.operations);
            let last_name = Transaction { operations: placed.clone(), ..transaction.clone() }.last_job_name();
            // A real coordinator commits above the names.
            while last_name >= version_at(self.shard.now_ms()) {
                self.shard.context.runtime.sleep(std::time::Duration::from_millis(1)).await;
            }
            let operations = ADMITTED.convert(placed.iter().map(|(_, it)| it.clone()));
            // A step, because a plain write cannot have checks.
            let (step, id) = (Step::Patch(PatchStep::Apply(Vec::new())), ClientRequest::default());
            match leader.propose(SHARD, id, operations, step, deadline).unwrap().await.unwrap()? {
                Outcome::Applied(_) => return Ok(()),
                Outcome::LostRace => {}
                outcome => {
                    let failure = refusal_of(&outcome, 0);
                    let operation = placed[failure.operation as usize].0 as u32;
                    return Err(transaction.describe_job_failure(Failure { operation, ..failure }));
                }
            }
        }
        panic!("the transaction loses every race")
    }
}

impl Requests for Router {
    fn ring(&self) -> Result<Arc<ShardRing>, Failure> {
        Ok(Arc::new(ShardRing::plain(1).with_placement(KeyPlacement::HashTag)))
    }

    async fn execute<M: RequestMessage + Clone + Into<Message>>(
        &self,
        request: M,
    ) -> Result<M::Reply, Failure> {
        self.requests.update(|count| count + 1);
        let request = ShardRequest::of_node(request, &*self.ring()?, TIMEOUT)?;
        let deadline = self.shard.context.runtime.now() + request.timeout;
        let reply = match request.operation {
            ShardOperation::Queue(asked) if self.frozen.get() == Some(asked.partition) => {
                self.shard.context.runtime.sleep(request.timeout).await;
                return Err(Failure::deadline());
            }
            ShardOperation::Queue(mut request) => {
                let is_claim = matches!(request.action, Some(v1::queue_partition::Action::Claim(_)));
                if is_claim && !self.on_claim.borrow_mut()(&mut request) {
                    self.shard.context.runtime.sleep(deadline.since(self.shard.context.runtime.now())).await;
                    return Err(Failure::deadline());
                }
                let service =
                    self.service.borrow().upgrade().ok_or_else(|| Failure::unavailable("replaced"))?;
                service.serve(SHARD, *request, deadline).await?.encode_to_vec()
            }
            ShardOperation::Get { key } => {
                let get = self.shard.send_read(|responder| Read::Get { key, responder });
                get.result::<v1::GetReply>().await.map_err(Failure::from_wire)?.encode_to_vec()
            }
            ShardOperation::Transact(transaction) => {
                self.transact(&transaction, deadline).await.map(|()| Vec::new())?
            }
            other => panic!("unexpected request: {other:?}"),
        };
        Ok(M::Reply::decode(&reply[..]).unwrap())
    }
}

/// A client's connection, which is open until a given number of log entries has been applied.
struct Connection {
    shard: Rc<Fixture>,
    closes_after: u64,
    reply: RefCell<Option<(FrameKind, Bytes)>>,
}

impl ReplySink for Connection {
    fn reply(&self, _ticket: u64, kind: FrameKind, body: Bytes) {
        self.reply.replace(Some((kind, body)));
    }

    fn is_open(&self) -> bool {
        self.shard.context.replicas.inspect(SHARD, |replica| replica.applied().0) < Some(self.closes_after)
    }
}

struct Test {
    shard: Rc<Fixture>,
    queues: Queues<Router>,
    write_rules: Rc<WriteRules>,
    /// A partition that does not respond.
    frozen: Rc<Cell<Option<u32>>>,
    requests: Rc<Cell<u32>>,
    /// The local partition that sends ask for, as on a shard without a fixed one.
    local: Rc<Cell<Option<u32>>>,
    on_claim: OnClaim,
}

fn run(test: impl AsyncFnOnce(Test) + 'static) {
    crate::expiry::testing::run(async move |shard| {
        let mut state = MetaState::clone(shard.context.meta.state().as_ref().unwrap());
        raise_feature(&mut state);
        shard.context.meta.set(Arc::new(state));
        test(Test::new(shard)).await;
    });
}

fn job(body: impl ToString, group: &str) -> v1::OperationSend {
    let (body, group) = (body.to_string().into(), group.to_owned());
    v1::OperationSend { queue: QUEUE.into(), body, group, ..Default::default() }
}

fn receive_request(jobs_max: u32, wait_ms: u32) -> v1::ReceiveJobs {
    let (queue, visibility_ms, timeout_ms) = (QUEUE.into(), 10_000, 5_000);
    v1::ReceiveJobs { queue, jobs_max, visibility_ms, wait_ms, timeout_ms, ..Default::default() }
}

fn ack(job: &v1::QueueJob) -> Kind {
    Kind::Ack(v1::OperationAck { queue: QUEUE.into(), receipt: job.receipt.clone() })
}

fn nack(job: &v1::QueueJob, action: v1::NackAction) -> Kind {
    let (queue, receipt, error) = (QUEUE.into(), job.receipt.clone(), "failed".to_owned());
    Kind::Nack(v1::OperationNack { queue, receipt, action: action as i32, delay_ms: None, error })
}

/// A request as its coordinator gets it.
fn decode(operations: Vec<Kind>) -> Transaction {
    let operations = operations.into_iter().map(|it| v1::Operation { operation: Some(it) }).collect();
    let request = v1::Transact { shard: 1, operations, ..Default::default() };
    let ring = ShardRing::plain(1).with_placement(KeyPlacement::HashTag);
    let request = ShardRequest::of_node(request, &ring, TIMEOUT).unwrap();
    let ShardOperation::Transact(transaction) = request.operation else { unreachable!() };
    *transaction
}

fn bodies(jobs: &[v1::QueueJob]) -> Vec<&str> {
    jobs.iter().map(|job| str::from_utf8(&job.body).unwrap()).collect()
}

impl Test {
    /// Starts components that know only what is stored, as on a new leader.
    fn new(shard: Rc<Fixture>) -> Self {
        let service = Rc::new(RefCell::new(Weak::new()));
        let frozen = Rc::new(Cell::new(None));
        let requests = Rc::new(Cell::new(0));
        let local = Rc::new(Cell::new(None));
        let on_claim: OnClaim = Rc::new(RefCell::new(Box::new(|_: &mut v1::QueuePartition| true)));
        let router = Router {
            on_claim: on_claim.clone(),
            local: local.clone(),
            shard: shard.clone(),
            service: service.clone(),
            frozen: frozen.clone(),
            requests: requests.clone(),
        };
        let write_rules =
            Rc::new(WriteRules::new(&shard.context.handles(), shard.replication.disk_space.clone()));
        let queues = Queues::new(&shard.context.handles(), write_rules.clone(), router);
        service.replace(Rc::downgrade(&queues.service));
        queues.service.tick(shard.context.runtime.now());
        Self { shard, queues, write_rules, frozen, requests, local, on_claim }
    }

    fn deadline(&self) -> Instant {
        self.shard.context.runtime.now() + TIMEOUT
    }

    fn entries(&self) -> u64 {
        self.shard.replica(|replica| replica.applied().0)
    }

    async fn commit(&self, operations: Vec<Kind>) -> Result<(), ErrorCode> {
        self.queues.admin.transact(operations, self.deadline()).await.map_err(|failure| failure.code)
    }

    async fn send(&self, jobs: impl IntoIterator<Item = v1::OperationSend>) -> Result<(), ErrorCode> {
        let mut ids = JobIds::new(self.shard.now_ms(), self.shard.context.runtime.random_u64());
        self.commit(
            jobs.into_iter().map(|job| Kind::Send(v1::OperationSend { id: ids.next_id(), ..job })).collect(),
        )
        .await
    }

    /// Receives with a visibility timeout of 10 s.
    async fn receive(&self, jobs_max: u32, wait_ms: u32) -> Vec<v1::QueueJob> {
        self.receive_until(u64::MAX, jobs_max, wait_ms).await.expect("the receive succeeds")
    }

    async fn receive_until(
        &self,
        closes_after: u64,
        jobs_max: u32,
        wait_ms: u32,
    ) -> Option<Vec<v1::QueueJob>> {
        self.request_jobs(closes_after, receive_request(jobs_max, wait_ms)).await
    }

    async fn request_jobs(&self, closes_after: u64, request: v1::ReceiveJobs) -> Option<Vec<v1::QueueJob>> {
        let connection =
            Rc::new(Connection { shard: self.shard.clone(), closes_after, reply: RefCell::new(None) });
        let responder = Responder::new(connection.clone(), 0, false);
        self.queues.receivers.clone().receive(request, Tenant::default(), responder).await;
        let (kind, body) = connection.reply.take().unwrap();
        (kind != FrameKind::Error).then(|| v1::ReceiveJobsReply::decode(body).unwrap().jobs)
    }

    /// The numbers of ready, delayed, blocked, claimed and dead jobs.
    async fn counts(&self) -> [u64; 5] {
        let info = self.queues.admin.inspect(QUEUE, v1::QueueReport::Exact, self.deadline()).await.unwrap();
        let v1::QueueCounts { ready, delayed, blocked, in_flight, dead } = info.counts.unwrap();
        [ready, delayed, blocked, in_flight, dead]
    }

    async fn change(&self, change: Change) -> u64 {
        self.queues.admin.change(QUEUE, &change, "", self.deadline()).await.unwrap().jobs
    }

    /// Acknowledges jobs until there are none, and returns their bodies.
    async fn drain(&self) -> Vec<String> {
        let mut drained = Vec::new();
        while let Some(job) = self.receive(1, 2_000).await.pop() {
            self.commit(vec![ack(&job)]).await.unwrap();
            drained.push(String::from_utf8_lossy(&job.body).into_owned());
        }
        drained
    }

    async fn stored_keys(&self) -> Vec<Bytes> {
        let (store, shard) = self.shard.replica(|replica| (replica.store().clone(), replica.engine_shard()));
        store.scan(shard, b"", None, 10_000).await.unwrap().into_iter().map(|(key, _)| key).collect()
    }
}

#[test]
fn job_is_delivered_once_and_leaves_only_its_registration() {
    run(async |test| {
        test.send([job("a", "")]).await.unwrap();
        let jobs = test.receive(10, 0).await;
        assert_eq!((bodies(&jobs), jobs[0].attempts), (vec!["a"], 1));
        assert!(test.receive(10, 0).await.is_empty());
        assert_eq!(test.commit(vec![ack(&jobs[0])]).await, Ok(()));
        assert_eq!(test.commit(vec![ack(&jobs[0])]).await, Err(ErrorCode::JobLost));
        assert_eq!(test.counts().await, [0; 5]);
        test.shard.pass(2_500).await;
        let partition = Receipt::parse(&jobs[0].receipt).unwrap().partition;
        assert_eq!(test.stored_keys().await, [Layout::new(QUEUE, partition).registration()]);
    });
}

#[test]
fn partition_in_use_registers_again_after_a_client_has_deleted_the_registry() {
    run(async |test| {
        test.send([job("a", "")]).await.unwrap();
        let jobs = test.receive(1, 0).await;
        let partition = Receipt::parse(&jobs[0].receipt).unwrap().partition;
        let registration = Layout::new(QUEUE, partition).registration();
        test.shard.write_all(vec![operation(registration.clone(), Action::Delete)]).await.unwrap();
        test.shard.pass(200).await;
        assert!(test.stored_keys().await.contains(&registration));
    });
}

#[test]
fn ack_after_the_timeout_fails_although_no_leader_has_noticed() {
    for (group, area) in [("", Area::Sent), ("g", Area::Claimed)] {
        run(async move |test| {
            test.send([job("a", group)]).await.unwrap();
            let jobs = test.receive(1, 0).await;
            // Replacing the listener ends the partition's worker. A watch that arrived later would start another.
            test.shard.pass(100).await;
            test.shard.replica(|replica| replica.role_mut().unwrap().queues.listen(Box::new(|_| {})));
            test.shard.pass(10_000).await;
            let is_claim = |key: &Bytes| parse(key).is_some_and(|key| key.area == area);
            assert!(test.stored_keys().await.iter().any(is_claim), "no worker has ended the claim");
            assert_eq!(test.commit(vec![ack(&jobs[0])]).await, Err(ErrorCode::JobLost));
            let again = test.receive(1, 2_000).await;
            assert_eq!((&again[0].id, again[0].attempts), (&jobs[0].id, 2));
        });
    }
}

#[test]
fn extension_keeps_the_job_and_its_receipt() {
    run(async |test| {
        test.send([job("a", "")]).await.unwrap();
        let job = test.receive(1, 0).await.remove(0);
        let extend =
            v1::OperationExtend { queue: QUEUE.into(), receipt: job.receipt.clone(), visibility_ms: 20_000 };
        test.commit(vec![Kind::Extend(extend)]).await.unwrap();
        assert!(test.receive(1, 15_000).await.is_empty());
        assert_eq!(test.commit(vec![ack(&job)]).await, Ok(()));
    });
}

#[test]
fn delayed_job_wakes_a_receiver_on_time_and_an_idle_queue_writes_nothing() {
    run(async |test| {
        let sent_ms = test.shard.now_ms();
        test.send([v1::OperationSend { delay_ms: 3_000, ..job("a", "") }]).await.unwrap();
        assert_eq!(test.counts().await, [0, 1, 0, 0, 0]);
        let jobs = test.receive(1, 20_000).await;
        assert!((3_000..3_300).contains(&(test.shard.now_ms() - sent_ms)));
        test.commit(vec![ack(&jobs[0])]).await.unwrap();
        let entries = test.entries();
        assert!(test.receive(1, 30_000).await.is_empty());
        assert_eq!(test.entries(), entries);
    });
}

#[test]
fn group_stays_in_order_through_nacks_timeouts_dead_letters_and_redrives() {
    run(async |test| {
        test.change(Change::Configure(v1::QueueSettings { max_attempts: Some(3), ..Default::default() }))
            .await;
        test.send([job("a", "g"), job("b", "g")]).await.unwrap();
        test.send([job("c", "g")]).await.unwrap();
        let first = test.receive(10, 0).await;
        test.commit(vec![nack(&first[0], v1::NackAction::Retry)]).await.unwrap();
        assert_eq!(test.counts().await, [0, 1, 2, 0, 0]);
        let (second, third) = (test.receive(10, 2_000).await, test.receive(10, 11_000).await);
        assert_eq!([bodies(&first), bodies(&second), bodies(&third)], [["a"]; 3]);
        assert_eq!((&second[0].last_error[..], third[0].attempts), ("failed", 3));
        test.commit(vec![nack(&third[0], v1::NackAction::Retry)]).await.unwrap();
        assert_eq!(test.counts().await, [1, 0, 1, 0, 1]);
        assert_eq!(test.change(Change::Redrive(v1::QueueRedrive::default())).await, 1);
        for expected in ["b", "c", "a"] {
            let jobs = test.receive(10, 2_000).await;
            assert_eq!((bodies(&jobs), jobs[0].attempts), (vec![expected], 1));
            test.commit(vec![ack(&jobs[0])]).await.unwrap();
        }
        assert_eq!(test.counts().await, [0; 5]);
    });
}

#[test]
fn redrive_keeps_the_order_of_a_group_whose_ids_descend() {
    run(async |test| {
        let id = |number: u8| format!("{number:032x}");
        for (body, number) in [("a", 3), ("b", 2), ("c", 1)] {
            test.commit(vec![Kind::Send(v1::OperationSend { id: id(number), ..job(body, "g") })])
                .await
                .unwrap();
            let jobs = test.receive(1, 2_000).await;
            test.commit(vec![nack(&jobs[0], v1::NackAction::DeadLetter)]).await.unwrap();
        }
        assert_eq!(test.change(Change::Redrive(v1::QueueRedrive { ids: vec![id(1), id(3)] })).await, 2);
        assert_eq!(test.change(Change::Redrive(v1::QueueRedrive::default())).await, 1);
        for expected in ["a", "c", "b"] {
            let jobs = test.receive(10, 2_000).await;
            assert_eq!(bodies(&jobs), [expected]);
            test.commit(vec![ack(&jobs[0])]).await.unwrap();
        }
    });
}

#[test]
fn group_that_overflows_the_mailbox_stays_in_order_and_blocks_no_other_job() {
    run(async |test| {
        test.send((0..400).map(|number| job(number, "g"))).await.unwrap();
        test.send([job("other", "")]).await.unwrap();
        assert_eq!(test.counts().await, [2, 0, 399, 0, 0]);
        let mut delivered = Vec::new();
        while delivered.len() < 401 {
            let jobs = test.receive(10, 2_000).await;
            test.commit(jobs.iter().map(ack).collect()).await.unwrap();
            assert!(!jobs.is_empty());
            delivered.extend(jobs);
        }
        let mut bodies = bodies(&delivered);
        assert!(bodies[..3].contains(&"other"));
        bodies.retain(|body| *body != "other");
        assert!(bodies.into_iter().map(|body| body.parse::<u32>().unwrap()).eq(0..400));
    });
}

#[test]
fn duplicate_is_dropped_only_within_the_window() {
    run(async |test| {
        let settings = v1::QueueSettings { deduplication_window_ms: Some(5_000), ..Default::default() };
        test.change(Change::Configure(settings)).await;
        let once = |body| v1::OperationSend { deduplication_id: "order 7".to_owned(), ..job(body, "") };
        test.send([once("a"), once("b")]).await.unwrap();
        test.shard.pass(1_000).await;
        test.send([once("c")]).await.unwrap();
        test.shard.pass(5_000).await;
        test.send([once("d")]).await.unwrap();
        assert_eq!(bodies(&test.receive(10, 0).await), ["a", "d"]);
    });
}

#[test]
fn one_receiver_reaches_every_partition_and_many_share_log_entries() {
    run(async |test| {
        for number in 0..80 {
            test.send([job(number, "")]).await.unwrap();
        }
        let mut ids = BTreeSet::new();
        for _ in 0..80 {
            ids.insert(test.receive(1, 2_000).await.remove(0).id);
        }
        test.send((0..64).map(|number| job(number, ""))).await.unwrap();
        test.shard.pass(100).await;
        let entries = test.entries();
        ids.extend(
            join_all((0..64).map(|_| test.receive(1, 2_000))).await.into_iter().flatten().map(|job| job.id),
        );
        assert_eq!(ids.len(), 80 + 64);
        assert!(test.entries() - entries <= 16, "{} entries", test.entries() - entries);
    });
}

#[test]
fn job_of_a_receiver_that_has_gone_is_released_without_an_attempt() {
    run(async |test| {
        test.send([job("a", "")]).await.unwrap();
        assert_eq!(test.counts().await, [1, 0, 0, 0, 0]);
        assert_eq!(test.receive_until(test.entries() + 1, 1, 0).await, None);
        assert_eq!(test.receive(1, 2_000).await[0].attempts, 1);
    });
}

#[test]
fn new_leader_continues_from_the_keys() {
    run(async |test| {
        test.send([job("a", "g"), job("b", "g"), v1::OperationSend { delay_ms: 60_000, ..job("c", "") }])
            .await
            .unwrap();
        let first = test.receive(10, 0).await;
        let test = Test::new(test.shard);
        assert_eq!(test.counts().await, [0, 1, 1, 1, 0]);
        let (next, acked) = join(test.receive(10, 2_000), test.commit(vec![ack(&first[0])])).await;
        assert_eq!((bodies(&next), acked), (vec!["b"], Ok(())));
    });
}

#[test]
fn restored_claim_rejects_its_old_receipt_and_malformed_keys_are_ignored() {
    run(async |test| {
        test.send([job("a", "g")]).await.unwrap();
        let job = test.receive(1, 0).await.remove(0);
        let receipt = Receipt::parse(&job.receipt).unwrap();
        let layout = Layout::new(QUEUE, receipt.partition);
        let stored = v1::QueueJob { receipt: String::new(), ..job.clone() }.encode_to_vec();
        let put = |key, value: &[u8]| operation(key, Action::Put(Bytes::copy_from_slice(value)));
        let mut puts = vec![put(layout.key(Area::Claimed, &receipt.claim), &stored)];
        for (area, digits) in [
            (Area::New, 32),
            (Area::Sent, 14),
            (Area::Lease, 4),
            (Area::Tally, 0),
            (Area::Members, 0),
            (Area::Ready, 18),
            (Area::Ready, 3),
            (Area::Delayed, 30),
            (Area::Counts, 0),
        ] {
            puts.push(put(layout.key(area, &"0".repeat(digits)), b"\xffnot a job"));
        }
        test.shard.write_all(puts).await.unwrap();
        assert_eq!(test.commit(vec![ack(&job)]).await, Err(ErrorCode::JobLost));
        assert_eq!(bodies(&test.receive(10, 12_000).await), ["a"]);
        assert_eq!(test.counts().await, [0, 0, 0, 1, 0]);
    });
}

#[test]
fn restore_that_stalls_and_is_repeated_keeps_each_new_job_once_and_in_order() {
    run(async |test| {
        let layout = Layout::new(QUEUE, 0);
        let pause = |action| vec![operation(layout.key(Area::Paused, ""), action)];
        test.shard.write_all(pause(Action::Put(Bytes::new()))).await.unwrap();
        // Both the ids and the restore have the reverse order of the commits.
        for (body, version) in [("b", 2_u64), ("b", 2), ("a", 1)] {
            let (id, group) = (format!("{:032x}", 9 - version), "g".to_owned());
            let key = layout.key(Area::New, &id);
            let stored = v1::QueueJob { id, group, body: body.into(), ..Default::default() }.encode_to_vec();
            let value = with_commit_version(&key, &stored, version).unwrap();
            test.shard.write_all(vec![operation(key, Action::Put(value))]).await.unwrap();
            test.shard.pass(2_500).await;
        }
        assert!(test.receive_until(u64::MAX, 10, 0).await.is_none_or(|jobs| jobs.is_empty()));
        test.shard.write_all(pause(Action::Delete)).await.unwrap();
        test.shard.pass(1_500).await;
        for expected in ["a", "b"] {
            let jobs = test.receive(10, 2_000).await;
            assert_eq!(bodies(&jobs), [expected]);
            test.commit(vec![ack(&jobs[0])]).await.unwrap();
        }
        assert_eq!(test.counts().await, [0; 5]);
    });
}

#[test]
fn waiting_receiver_learns_that_one_partition_is_paused() {
    run(async |test| {
        let pause = |action| vec![operation(Layout::new(QUEUE, 3).key(Area::Paused, ""), action)];
        test.shard.write_all(pause(Action::Put(Bytes::new()))).await.unwrap();
        assert_eq!(test.receive_until(u64::MAX, 1, 2_000).await, None);
        assert_eq!(test.receive_until(u64::MAX, 1, 0).await, None, "a receive that does not wait");
        test.shard.write_all(pause(Action::Delete)).await.unwrap();
        assert!(test.receive(1, 2_000).await.is_empty());
    });
}

#[test]
fn group_continues_after_a_client_has_deleted_its_first_job() {
    run(async |test| {
        test.send(["a", "b", "c", "d"].map(|body| job(body, "g"))).await.unwrap();
        assert_eq!(test.counts().await, [1, 0, 3, 0, 0]);
        for (area, next, blocked) in [(Area::Ready, "b", 2), (Area::Claimed, "c", 1)] {
            let is_first = |key: &Bytes| parse(key).is_some_and(|key| key.area == area);
            let first = test.stored_keys().await.into_iter().find(is_first).unwrap();
            test.shard.write_all(vec![operation(first, Action::Delete)]).await.unwrap();
            test.shard.pass(1_500).await;
            assert_eq!(bodies(&test.receive(10, 2_000).await), [next]);
            assert_eq!(test.counts().await, [0, 0, blocked, 1, 0]);
        }
    });
}

#[test]
fn full_queue_rejects_sends_until_it_is_purged() {
    run(async |test| {
        test.change(Change::Configure(v1::QueueSettings { max_depth: Some(3), ..Default::default() })).await;
        for group in ["g", "g", ""] {
            test.send([job("a", group)]).await.unwrap();
            test.shard.pass(200).await;
        }
        assert_eq!(test.send([job("a", "")]).await, Err(ErrorCode::QueueFull));
        let claimed = test.receive(1, 0).await.remove(0);
        let purge = |scope: v1::PurgeScope| Change::Purge(v1::QueuePurge { scope: scope as i32 });
        assert_eq!(test.change(purge(v1::PurgeScope::Jobs)).await, 3);
        assert_eq!(test.commit(vec![ack(&claimed)]).await, Err(ErrorCode::JobLost));
        test.send([job("b", "g")]).await.unwrap();
        assert_eq!(bodies(&test.receive(10, 0).await), ["b"]);
        assert_eq!(test.change(purge(v1::PurgeScope::Queue)).await, 1);
        assert!(test.stored_keys().await.is_empty());
    });
}

#[test]
fn new_maximum_depth_applies_to_the_next_send() {
    run(async |test| {
        test.send([job("a", "")]).await.unwrap();
        for (depth, result) in [(1, Err(ErrorCode::QueueFull)), (0, Ok(()))] {
            test.change(Change::Configure(v1::QueueSettings {
                max_depth: Some(depth),
                ..Default::default()
            }))
            .await;
            assert_eq!(test.send([job("b", "")]).await, result);
            test.shard.pass(200).await;
        }
    });
}

/// Sends jobs in a number of groups, which spreads them over the partitions, and waits until they are stored.
async fn fill(test: &Test, jobs: usize, groups: std::ops::Range<usize>, delay_ms: u64) {
    let sends = groups.cycle().take(jobs).map(|group| job("a", &group.to_string()));
    test.send(sends.map(|send| v1::OperationSend { delay_ms, ..send })).await.unwrap();
    test.shard.pass(200).await;
}

/// Receives and acknowledges a number of jobs.
async fn consume(test: &Test, mut jobs: usize, jobs_per_receive: u32) {
    while jobs > 0 {
        let received = test.receive(jobs_per_receive, 2_000).await;
        assert!(!received.is_empty(), "{jobs} jobs are missing");
        test.commit(received.iter().map(ack).collect()).await.unwrap();
        jobs -= received.len();
    }
}
