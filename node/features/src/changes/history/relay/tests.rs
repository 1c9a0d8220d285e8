//! Tests both sides of the relay together, with a fake network and fake cores, in simulated time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_net::{Lane, MemoryBudget};
use krita_node_failure::Failure;
use krita_node_request::responder::{ReplySink, Responder};
use krita_node_shard::handles::testing::{self, Responses};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::v1::{self, HistoryMode};
use krita_runtime::{Runtime, TaskClass, join_all, timeout};
use prost::Message as _;

use super::service::{GATHER_MAX, SESSION_CHECK_INTERVAL};
use super::{LocalCores, POLL_READS_MAX, RelayClient, RelayLink, RelayService};
use crate::changes::history::service::REPLY_BYTES_MAX;

/// The one-way delay of the network.
const LATENCY: Duration = Duration::from_micros(100);
const SETTLE: Duration = Duration::from_millis(10);
const LIMIT: Duration = Duration::from_secs(8);

/// The memory limit of the test's two cores, and the reads that it allows each of them.
const SETTINGS: &str = "memory_bytes: 256MiB";
const READS_MAX: usize = 4_096;

/// Cores whose reads run until the test ends them. Each shard has at most one read of each mode.
struct Cores {
    runtime: Runtime,
    running: RefCell<BTreeMap<(HistoryMode, u32), oneshot::Sender<v1::ShardHistory>>>,
    reads: Cell<usize>,
}

struct Network {
    runtime: Runtime,
    service: Rc<RelayService<Cores>>,
    polls: Cell<usize>,
    open_polls: Cell<usize>,
    loses_next_response: Cell<bool>,
}

struct World {
    cores: Rc<Cores>,
    network: Rc<Network>,
    client: Rc<RelayClient<Network>>,
    /// The shard of each read that has returned, with its number of changes.
    returned: Rc<RefCell<Vec<Returned>>>,
}

type Returned = (u32, Result<usize, ErrorCode>);

struct Sink(Cell<Option<oneshot::Sender<(FrameKind, Bytes)>>>);

impl ReplySink for Sink {
    fn reply(&self, _: u64, kind: FrameKind, body: Bytes) {
        drop(self.0.take().expect("a poll has one response").send((kind, body)));
    }
}

impl LocalCores for Cores {
    async fn read(&self, request: v1::ReadHistory, limit: Duration) -> Result<v1::ReadHistoryReply, Failure> {
        let (sender, page) = oneshot::channel();
        self.reads.update(|reads| reads + 1);
        self.running.borrow_mut().insert((request.mode(), request.positions[0].shard), sender);
        match timeout(&self.runtime, limit, page).await {
            Ok(Ok(page)) => Ok(v1::ReadHistoryReply { shards: vec![page] }),
            Ok(Err(_)) | Err(_) => Err(Failure::not_ready("the core has failed")),
        }
    }
}

impl RelayLink for Network {
    async fn poll(
        &self,
        _: u32,
        _: u16,
        request: v1::RelayHistory,
        _: Duration,
    ) -> Result<v1::RelayHistoryReply, Failure> {
        self.polls.update(|polls| polls + 1);
        self.open_polls.update(|polls| polls + 1);
        self.runtime.sleep(LATENCY).await;
        let (sender, response) = oneshot::channel();
        self.service.on_poll(1, request, Responder::new(Rc::new(Sink(Cell::new(Some(sender)))), 0, false));
        let (kind, body) = response.await.expect("the service responds");
        self.runtime.sleep(LATENCY).await;
        self.open_polls.update(|polls| polls - 1);
        if kind == FrameKind::Error || self.loses_next_response.take() {
            return Err(Failure::unavailable("the poll has failed"));
        }
        assert!(body.len() <= REPLY_BYTES_MAX + 1_024);
        Ok(v1::RelayHistoryReply::decode(body).unwrap())
    }
}

fn run(test: impl AsyncFnOnce(World) + 'static) {
    testing::run_with_config(SETTINGS, async move |context| {
        let runtime = context.runtime.clone();
        let cores = Rc::new(Cores { runtime: runtime.clone(), running: RefCell::default(), reads: 0.into() });
        let network = Rc::new(Network {
            runtime: runtime.clone(),
            service: RelayService::new(
                runtime.clone(),
                context.running.clone(),
                cores.clone(),
                MemoryBudget::new(0),
            ),
            polls: Cell::new(0),
            open_polls: Cell::new(0),
            loses_next_response: Cell::new(false),
        });
        let client = RelayClient::new(runtime, network.clone());
        test(World { cores, network, client, returned: Rc::default() }).await;
    });
}

fn request(mode: HistoryMode, shard: u32) -> v1::ReadHistory {
    let positions = vec![v1::HistoryPosition { shard, ..Default::default() }];
    v1::ReadHistory { mode: mode.into(), positions, wait_ms: 5_000, ..Default::default() }
}

fn poll_of(session: u64, shards: impl Iterator<Item = u32>) -> v1::RelayHistory {
    let read = |shard| v1::RelayedRead { number: u64::from(shard), request: Some(request(WAIT, shard)) };
    v1::RelayHistory { session, reads: shards.map(read).collect() }
}

const WAIT: HistoryMode = HistoryMode::Wait;
const FETCH: HistoryMode = HistoryMode::Fetch;

impl World {
    /// Starts a read of each shard from one task, and waits until they run.
    async fn start(&self, mode: HistoryMode, shards: impl IntoIterator<Item = u32>) {
        let read = |shard| {
            let (client, returned) = (self.client.clone(), self.returned.clone());
            async move {
                let result = client.read(2, 0, request(mode, shard), LIMIT).await;
                let result = result.map(|reply| reply.shards[0].changes.len()).map_err(|it| it.code);
                returned.borrow_mut().push((shard, result));
            }
        };
        let reads: Vec<_> = shards.into_iter().map(read).collect();
        self.cores.runtime.spawn(TaskClass::Foreground, "reader", async move { drop(join_all(reads).await) });
        self.after(SETTLE).await;
    }

    /// Ends a read with a change for each of these values.
    fn end(&self, mode: HistoryMode, shard: u32, values: &[Bytes]) {
        let change = |value: &Bytes| v1::Change { value: value.clone(), ..Default::default() };
        let page = v1::ShardHistory { changes: values.iter().map(change).collect(), ..Default::default() };
        self.cores.running.borrow_mut().remove(&(mode, shard)).unwrap().send(page).unwrap();
    }

    /// Waits, and takes the reads that have returned, sorted by shard.
    async fn after(&self, duration: Duration) -> Vec<Returned> {
        self.cores.runtime.sleep(duration).await;
        let mut returned = self.returned.take();
        returned.sort_by_key(|(shard, _)| *shard);
        returned
    }
}

#[test]
fn news_from_one_core_returns_at_once_and_leaves_the_other_reads_waiting() {
    run(async |world| {
        world.start(WAIT, 1..=16).await;
        assert_eq!(world.network.polls.get(), 1);
        for _ in 0..50 {
            world.end(WAIT, 3, &[Bytes::new()]);
            assert_eq!(world.after(GATHER_MAX / 2).await, [(3, Ok(1))]);
            world.start(WAIT, [3]).await;
            assert_eq!(world.network.open_polls.get(), 1);
        }
        assert_eq!(world.cores.reads.get(), 16 + 50);
    });
}

#[test]
fn fetch_from_all_cores_costs_one_poll() {
    run(async |world| {
        world.start(WAIT, 1..=4).await;
        world.start(FETCH, 1..=4).await;
        for shard in 1..=4 {
            world.end(FETCH, shard, &[]);
            world.cores.runtime.sleep(GATHER_MAX / 10).await;
        }
        assert_eq!(world.after(SETTLE).await, [1, 2, 3, 4].map(|shard| (shard, Ok(0))));
        assert_eq!((world.network.polls.get(), world.network.open_polls.get()), (2, 1));
    });
}

#[test]
fn slow_or_failed_core_affects_only_its_own_reads() {
    run(async |world| {
        world.start(FETCH, 1..=3).await;
        world.end(FETCH, 1, &[]);
        world.cores.running.borrow_mut().remove(&(FETCH, 2));
        assert_eq!(world.after(SETTLE).await, [(1, Ok(0)), (2, Err(ErrorCode::NotReady))]);
        world.end(FETCH, 3, &[]);
        assert_eq!(world.after(SETTLE).await, [(3, Ok(0))]);
        assert_eq!(world.network.open_polls.get(), 0);
    });
}

#[test]
fn lost_response_fails_all_reads_and_the_next_read_starts_a_new_session() {
    run(async |world| {
        world.start(WAIT, 1..=2).await;
        world.network.loses_next_response.set(true);
        world.end(WAIT, 1, &[Bytes::new()]);
        assert_eq!(world.after(SETTLE).await, [1, 2].map(|shard| (shard, Err(ErrorCode::Unavailable))));
        world.start(WAIT, [1]).await;
        world.end(WAIT, 2, &[Bytes::new()]);
        world.end(WAIT, 1, &[Bytes::new(), Bytes::new()]);
        assert_eq!(world.after(SETTLE).await, [(1, Ok(2))]);
    });
}

#[test]
fn large_results_take_several_responses_and_are_rejected_beyond_the_memory_limit() {
    run(async |world| {
        let value = [Bytes::from(vec![0; REPLY_BYTES_MAX - 1_024])];
        let fitting = MemoryBudget::new(0).empty(Lane::History).capacity() / REPLY_BYTES_MAX;
        let shards = 1..=fitting as u32 + 1;
        world.start(FETCH, shards.clone()).await;
        shards.for_each(|shard| world.end(FETCH, shard, &value));
        let returned = world.after(10 * SETTLE).await;
        let count = |wanted| returned.iter().filter(|(_, result)| *result == wanted).count();
        assert_eq!((count(Ok(1)), count(Err(ErrorCode::Overloaded))), (fitting, 1));
    });
}

#[test]
fn more_reads_than_fit_into_a_poll_leave_one_poll_open() {
    run(async |world| {
        world.start(WAIT, 0..=POLL_READS_MAX as u32).await;
        assert_eq!((world.cores.reads.get(), world.network.open_polls.get()), (POLL_READS_MAX + 1, 1));
    });
}

#[test]
fn results_of_a_client_that_stops_polling_are_dropped() {
    run(async |world| {
        let (service, responses) = (&world.network.service, Rc::new(Responses::default()));
        service.on_poll(1, poll_of(7, 1..=2), responses.responder());
        for shard in 1..=2 {
            world.after(SETTLE).await;
            world.end(WAIT, shard, &[Bytes::new()]);
        }
        world.after(2 * SESSION_CHECK_INTERVAL).await;
        assert_eq!(responses.take::<v1::RelayHistoryReply>().unwrap().results.len(), 1);
        service.on_poll(1, poll_of(7, 0..0), responses.responder());
        assert_eq!(responses.take::<v1::Error>().unwrap().code, ErrorCode::Unavailable as u32);
    });
}

#[test]
fn reads_beyond_the_limits_are_rejected() {
    run(async |world| {
        let (service, responses) = (&world.network.service, Rc::new(Responses::default()));
        service.on_poll(1, poll_of(0, 0..=POLL_READS_MAX as u32), responses.responder());
        assert_eq!(responses.take::<v1::Error>().unwrap().code, ErrorCode::InvalidArgument as u32);
        for session in 0..(READS_MAX / POLL_READS_MAX) as u64 {
            service.on_poll(1, poll_of(session, 0..POLL_READS_MAX as u32), responses.responder());
        }
        service.on_poll(1, poll_of(0, 0..1), responses.responder());
        let results = responses.take::<v1::RelayHistoryReply>().unwrap().results;
        assert_eq!(results[0].error.as_ref().unwrap().code, ErrorCode::Overloaded as u32);
    });
}
