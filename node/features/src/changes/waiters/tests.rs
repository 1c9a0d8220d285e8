//! Tests the relay and the parking against a fake shard.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use krita_engine::Change;
use krita_node_limits::tenant::Tenant;
use krita_node_request::access::testing::shard_request;
use krita_node_request::header::Request;
use krita_node_request::validated::{ShardOperation, Write};
use krita_node_shard::replica::subscriptions::Subscriptions;
use krita_proto::error::ErrorCode;
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_runtime::sim::{Simulation, SimulationOptions};
use krita_runtime::{Instant, Runtime, TaskClass};

use super::parking::TURN_MAX;
use super::relay::{RETRY_DURATION_MAX, ROUND_MAX};
use super::releases::HOLD_MAX;
use super::*;

const KEY: Bytes = Bytes::from_static(b"key");
const COMMIT: Duration = Duration::from_millis(2);
const SOON: Duration = Duration::from_millis(10);

/// One shard with one key.
struct FakeShard {
    this: Weak<Self>,
    runtime: Runtime,
    waiters: Waiters<FakeHost>,
    subscriptions: Subscriptions,
    /// The key's version; 0 if the key is absent.
    version: Cell<u64>,
    last_version: Cell<u64>,
    expires_at: Cell<Option<Instant>>,
    /// The version granted to each request ID, keyed by the ID's sequence number.
    sessions: RefCell<BTreeMap<u64, u64>>,
    log: RefCell<VecDeque<(Write, Responder)>>,
    is_leader: Cell<bool>,
    /// Rounds come from another node, so the leader does not notice that they are abandoned.
    is_remote: Cell<bool>,
    reads: Cell<usize>,
    proposals: Cell<usize>,
}

/// The connection of one poll.
#[derive(Default)]
struct Client {
    is_gone: Cell<bool>,
    response: RefCell<Option<(FrameKind, Bytes)>>,
}

impl ReplySink for Client {
    fn reply(&self, _: u64, kind: FrameKind, body: Bytes) {
        self.response.replace(Some((kind, body)));
    }

    fn is_open(&self) -> bool {
        !self.is_gone.get()
    }
}

impl Client {
    fn response<M: FrameMessage>(&self) -> Option<M> {
        let (kind, body) = self.response.borrow().clone()?;
        assert_eq!(kind, M::KIND);
        Some(M::decode(body).unwrap())
    }

    fn granted(&self) -> Option<u64> {
        self.response::<v1::AcquireReply>().filter(|reply| reply.acquired).map(|reply| reply.version)
    }
}

/// Passes a response on, as a link between nodes does.
struct Link(Cell<Option<Responder>>);

impl ReplySink for Link {
    fn reply(&self, _: u64, kind: FrameKind, body: Bytes) {
        self.0.take().unwrap().body(kind, body);
    }
}

/// The fake as a [`Host`].
#[derive(Clone)]
struct FakeHost {
    runtime: Runtime,
    metrics: Rc<CoreMetrics>,
    shard: Weak<FakeShard>,
}

impl Host for FakeHost {
    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn metrics(&self) -> &CoreMetrics {
        &self.metrics
    }

    fn long_polls_max(&self) -> usize {
        usize::MAX
    }

    fn relayed_rounds_max(&self) -> usize {
        usize::MAX
    }

    fn clock_ms(&self) -> u64 {
        1
    }

    fn validate(&self, round: &Request) -> Result<ShardRequest, Failure> {
        ShardRequest::validate(round, &ShardRing::plain(1), Duration::ZERO).unwrap()
    }

    fn is_on_other_core(&self, _: ShardNumber) -> bool {
        false
    }

    fn dispatch(&self, request: ShardRequest, responder: Responder) {
        self.shard.upgrade().unwrap().execute(request, responder);
    }

    fn subscribe(&self, _: ShardNumber, key: &Bytes, wake: &Notify) -> Option<Subscription> {
        Some(self.shard.upgrade()?.subscriptions.subscribe(key.clone(), wake.clone()))
    }

    async fn await_outcome(&self, _: ShardNumber, write: &Write, _: Instant) -> Result<bool, Failure> {
        let id = write.request_id;
        Ok(id.session != 0 && self.shard.upgrade().unwrap().sessions.borrow().contains_key(&id.sequence))
    }

    fn placement(&self, _: ShardNumber) -> KeyPlacement {
        KeyPlacement::HashTag
    }
}

impl FakeShard {
    fn execute(self: Rc<Self>, request: ShardRequest, mut responder: Responder) {
        if !self.is_leader.get() {
            return responder.fail(&Failure::unavailable("no leader"));
        }
        let now = self.runtime.now();
        let version = if self.expires_at.get().is_some_and(|at| at <= now) { 0 } else { self.version.get() };
        if let ShardOperation::Round(round) = request.operation {
            if self.is_remote.get() {
                responder = Responder::new(Rc::new(Link(Cell::new(Some(responder)))), 0, false);
            }
            let serve =
                self.waiters.parking.clone().serve(ShardNumber(1), request.tenant, *round, (), responder);
            self.runtime.spawn(TaskClass::Foreground, "round", serve);
        } else if let ShardOperation::Write(write) = request.operation {
            let parking = &self.waiters.parking;
            if let Some((write, responder)) =
                parking.intercept_release(ShardNumber(1), write, request.timeout, responder)
            {
                self.log.borrow_mut().push_back((write, responder));
                self.runtime.spawn(TaskClass::Foreground, "commit", self.clone().commit());
            }
        } else if request.kind() == FrameKind::Get {
            responder.message(&v1::GetReply { found: version != 0, version, ..Default::default() });
        } else {
            self.reads.update(|reads| reads + 1);
            let remaining_ms = self.expires_at.get().map(|at| at.since(now).as_millis() as u64);
            let deadline =
                remaining_ms.map(|remaining_ms| v1::Deadline { remaining_ms, ..Default::default() });
            let item = (version != 0).then(|| v1::ScanItem { version, deadline, ..Default::default() });
            responder.message(&v1::ScanReply { items: item.into_iter().collect(), ..Default::default() });
        }
    }

    /// Commits the next entry of the log.
    async fn commit(self: Rc<Self>) {
        self.proposals.update(|proposals| proposals + 1);
        self.runtime.sleep(COMMIT).await;
        let (write, responder) = self.log.borrow_mut().pop_front().unwrap();
        if let Some((_, version)) = write.as_release() {
            let existed = version == self.version.get();
            if existed {
                self.set(0);
            }
            return responder.message(&v1::WriteReply { existed, ..Default::default() });
        }
        let mut sessions = self.sessions.borrow_mut();
        let id = Some(write.request_id).filter(|id| id.session != 0);
        let remembered = id.and_then(|id| sessions.get(&id.sequence).copied());
        let version = remembered.unwrap_or_else(|| if self.version.get() == 0 { self.put() } else { 0 });
        sessions.extend(id.map(|id| (id.sequence, version)));
        match version {
            0 => responder.fail(&Failure::new(ErrorCode::ConditionFailed, "the key exists")),
            _ => responder.message(&v1::WriteReply { version, ..Default::default() }),
        }
    }

    fn put(&self) -> u64 {
        self.last_version.update(|version| version + 1);
        self.set(self.last_version.get());
        self.version.get()
    }

    fn set(&self, version: u64) {
        self.version.set(version);
        self.subscriptions.notify(&[Change::Delete { key: KEY }]);
    }

    async fn release(&self) {
        self.set(0);
        self.runtime.sleep(SOON).await;
    }

    /// Sends the delete with which a holder releases this version.
    fn begin_release(&self, version: u64) -> Rc<Client> {
        let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) });
        let (delete, client) =
            (v1::Delete { key: KEY, condition, ..Default::default() }, Rc::new(Client::default()));
        self.this.upgrade().unwrap().execute(shard_request(&delete), Responder::new(client.clone(), 0, true));
        client
    }

    fn set_leader(&self, is_leader: bool) {
        self.is_leader.set(is_leader);
        self.subscriptions.notify_all();
    }

    async fn acquire(&self, acquire: v1::Acquire) -> Rc<Client> {
        let client = self.begin_acquire(acquire);
        self.runtime.sleep(SOON).await;
        client
    }

    fn begin_acquire(&self, acquire: v1::Acquire) -> Rc<Client> {
        let client = Rc::new(Client::default());
        let responder = Responder::new(client.clone(), 0, true);
        let serve = self.waiters.relay.clone().acquire(acquire, None, Tenant::ADMIN, responder);
        self.runtime.spawn(TaskClass::Foreground, "acquire", serve);
        client
    }

    async fn wait(&self, version: u64) -> Rc<Client> {
        let client = Rc::new(Client::default());
        let wait = v1::Wait { key: KEY, version, wait_ms: 60_000, timeout_ms: 1_000 };
        let serve =
            self.waiters.relay.clone().wait(wait, Tenant::ADMIN, Responder::new(client.clone(), 0, false));
        self.runtime.spawn(TaskClass::Foreground, "wait", serve);
        self.runtime.sleep(SOON).await;
        client
    }
}

fn waiting(wait_ms: u32) -> v1::Acquire {
    v1::Acquire { key: KEY, ttl_ms: 1_000, wait_ms, timeout_ms: 1_000, ..Default::default() }
}

fn with_id(sequence: u64) -> v1::Acquire {
    let request_id = Some(v1::RequestId { session: 1, sequence, ..Default::default() });
    v1::Acquire { request_id, ..waiting(60_000) }
}

/// Runs a test on a shard whose key has version 1.
fn run(test: impl AsyncFnOnce(&FakeShard) + 'static) {
    let simulation = Simulation::new(1, SimulationOptions::default());
    simulation.block_on(simulation.add_host("node"), async move |runtime: Runtime| {
        let metrics = CoreMetrics::new(Instant::default);
        let shard = Rc::new_cyclic(|shard| FakeShard {
            this: shard.clone(),
            waiters: Waiters::new(FakeHost { runtime: runtime.clone(), metrics, shard: shard.clone() }),
            runtime,
            subscriptions: Subscriptions::default(),
            version: Cell::new(1),
            last_version: Cell::new(1),
            expires_at: Cell::new(None),
            sessions: RefCell::default(),
            log: RefCell::default(),
            is_leader: Cell::new(true),
            is_remote: Cell::new(false),
            reads: Cell::new(0),
            proposals: Cell::new(0),
        });
        test(&shard).await;
    });
}

#[test]
fn wait_returns_when_the_version_changes() {
    run(async |shard| {
        assert_eq!(shard.wait(7).await.response::<v1::GetReply>().unwrap().version, 1);
        let client = shard.wait(1).await;
        shard.runtime.sleep(3 * ROUND_MAX / 2).await;
        assert_eq!(client.response::<v1::GetReply>(), None);
        shard.put();
        shard.runtime.sleep(SOON).await;
        assert_eq!(client.response::<v1::GetReply>().unwrap().version, 2);
    });
}

#[test]
fn wait_returns_the_unchanged_key_when_it_times_out() {
    run(async |shard| {
        let client = shard.wait(1).await;
        shard.runtime.sleep(Duration::from_secs(60)).await;
        assert_eq!(client.response::<v1::GetReply>().unwrap().version, 1);
    });
}

#[test]
fn wait_returns_when_the_key_expires_before_it_is_swept() {
    run(async |shard| {
        shard.expires_at.set(Some(shard.runtime.now() + Duration::from_secs(1)));
        let client = shard.wait(1).await;
        shard.runtime.sleep(Duration::from_millis(1_100)).await;
        assert!(!client.response::<v1::GetReply>().unwrap().found);
    });
}

#[test]
fn leader_that_is_cut_off_fails_its_waiters() {
    run(async |shard| {
        let clients = [shard.wait(1).await, shard.acquire(with_id(1)).await, shard.acquire(with_id(2)).await];
        // A quiescent leader does not notice by itself that it is cut off.
        shard.is_leader.set(false);
        shard.runtime.sleep(ROUND_MAX + RETRY_DURATION_MAX).await;
        for client in clients {
            assert_eq!(client.response::<v1::Error>().unwrap().code, ErrorCode::Unavailable as u32);
        }
    });
}

#[test]
fn leases_are_granted_in_order_and_a_release_wakes_one_waiter() {
    run(async |shard| {
        let mut clients = Vec::new();
        for _ in 0..20 {
            clients.push(shard.acquire(waiting(60_000)).await);
        }
        shard.runtime.sleep(2 * ROUND_MAX + Duration::from_secs(1)).await;
        shard.reads.set(0);
        for (client, version) in clients.iter().zip(2..) {
            assert_eq!(client.granted(), None);
            shard.release().await;
            assert_eq!(client.granted(), Some(version));
        }
        assert_eq!(shard.proposals.get(), 20);
        assert!(shard.reads.get() <= 3 * 20, "{}", shard.reads.get());
    });
}

#[test]
fn release_and_next_grant_commit_together() {
    run(async |shard| {
        let waiter = shard.acquire(with_id(1)).await;
        let holder = shard.begin_release(1);
        shard.runtime.sleep(COMMIT + HOLD_MAX / 2).await;
        assert!(holder.response::<v1::WriteReply>().unwrap().existed);
        assert_eq!(waiter.granted(), Some(2));
    });
}

#[test]
fn release_of_another_version_does_not_disturb_the_waiter() {
    run(async |shard| {
        let waiter = shard.acquire(with_id(1)).await;
        shard.begin_release(7);
        shard.runtime.sleep(SOON).await;
        assert_eq!((waiter.response::<v1::AcquireReply>(), shard.proposals.get()), (None, 1));
    });
}

#[test]
fn release_is_applied_even_if_the_waiter_has_disconnected() {
    run(async |shard| {
        shard.acquire(waiting(60_000)).await.is_gone.set(true);
        let holder = shard.begin_release(1);
        shard.runtime.sleep(SOON).await;
        assert!(holder.response::<v1::WriteReply>().unwrap().existed);
        assert_eq!(shard.version.get(), 0);
    });
}

#[test]
fn simultaneous_requests_for_a_free_key_propose_once() {
    run(async |shard| {
        shard.set(0);
        let clients = [(); 5].map(|()| shard.begin_acquire(waiting(60_000)));
        shard.runtime.sleep(SOON).await;
        assert_eq!(
            (clients.iter().filter_map(|client| client.granted()).count(), shard.proposals.get()),
            (1, 1)
        );
    });
}

#[test]
fn acquire_without_waiting_neither_jumps_nor_joins_the_queue() {
    run(async |shard| {
        assert_eq!(shard.acquire(waiting(0)).await.granted(), None);
        let waiter = shard.acquire(waiting(60_000)).await;
        let newcomer = shard.begin_acquire(waiting(0));
        shard.release().await;
        assert_eq!((waiter.granted(), newcomer.granted()), (Some(2), None));
        shard.release().await;
        assert_eq!(shard.acquire(waiting(0)).await.granted(), Some(3));
    });
}

#[test]
fn ticket_preserves_the_queue_position_across_polls_and_elections() {
    run(async |shard| {
        let ticket = shard.acquire(waiting(1)).await.response::<v1::AcquireReply>().unwrap().ticket;
        let second = shard.acquire(waiting(60_000)).await;
        let first = shard.acquire(v1::Acquire { ticket, ..waiting(60_000) }).await;
        shard.set_leader(false);
        shard.runtime.sleep(RETRY_DURATION_MAX / 2).await;
        shard.set_leader(true);
        shard.runtime.sleep(RETRY_DURATION_MAX).await;
        shard.release().await;
        assert_eq!((first.granted(), second.granted()), (Some(2), None));
    });
}

#[test]
fn retry_with_the_same_id_returns_the_grant() {
    run(async |shard| {
        shard.set(0);
        assert_eq!(shard.acquire(with_id(1)).await.granted(), Some(2));
        let _queued = shard.acquire(with_id(2)).await;
        assert_eq!(shard.acquire(with_id(1)).await.granted(), Some(2));
    });
}

#[test]
fn acquire_keeps_waiting_after_a_lost_race_unless_it_has_a_request_id() {
    run(async |shard| {
        for (acquire, is_ended) in [(with_id(1), true), (waiting(60_000), false)] {
            shard.set(0);
            let client = shard.begin_acquire(acquire);
            shard.runtime.sleep(COMMIT / 2).await;
            shard.put();
            shard.runtime.sleep(SOON).await;
            assert_eq!(
                client.response::<v1::AcquireReply>().map(|reply| reply.acquired),
                is_ended.then_some(false)
            );
        }
    });
}

#[test]
fn disconnected_waiter_is_skipped_in_the_lease_queue() {
    run(async |shard| {
        let (gone, next) = (shard.acquire(waiting(60_000)).await, shard.acquire(waiting(60_000)).await);
        gone.is_gone.set(true);
        shard.release().await;
        assert_eq!((next.granted(), shard.proposals.get()), (Some(2), 1));
    });
}

#[test]
fn waiter_that_disconnected_from_another_node_is_not_granted_the_lease() {
    run(async |shard| {
        shard.is_remote.set(true);
        let (gone, next) = (shard.acquire(waiting(60_000)).await, shard.acquire(waiting(60_000)).await);
        gone.is_gone.set(true);
        shard.release().await;
        shard.runtime.sleep(TURN_MAX).await;
        assert_eq!((next.granted(), shard.proposals.get()), (Some(2), 1));
    });
}
