//! The client against a node that cannot keep up, in virtual time.

use std::collections::BTreeSet;
use std::time::Duration;

use krita_proto::frame::FrameKind;
use kritaclient::{Client, Error, ErrorCode};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};

use crate::fake::capacity::{Capacity, TICK, shed};
use crate::fake::{Fake, Fault, refusal};

const SECOND: Duration = Duration::from_secs(1);

/// 200 requests a second. The excess is rejected.
const SHEDDING: Capacity = Capacity { per_tick: 2, queueing_max: Duration::from_millis(200) };

/// 1,000 requests a second. Nothing is rejected, so the excess waits in the client.
const QUEUEING: Capacity = Capacity { per_tick: 10, queueing_max: Duration::MAX };

/// Calls that return their latencies.
type Calls = JoinSet<Result<Duration, ErrorCode>>;

async fn start(capacity: Capacity, nodes: u32) -> (Fake, Client) {
    let cluster = Fake::start(nodes, 1).await;
    cluster.world().capacity = Some(capacity);
    let mut options = cluster.options();
    options.retry = Default::default();
    let client = Client::connect(options).await.unwrap();
    client.get("k").await.unwrap();
    cluster.world().requests.clear();
    tokio::time::pause();
    (cluster, client)
}

async fn put(client: Client) -> Result<Duration, ErrorCode> {
    let began = Instant::now();
    client.put("k", "v").await.map(|_| began.elapsed()).map_err(|error| error.code())
}

/// Starts puts at a fixed rate, whatever happens to them.
async fn offer(client: &Client, per_tick: usize, ticks: usize) -> Calls {
    let mut calls = Calls::new();
    let mut timer = interval(TICK);
    for _ in 0..ticks {
        timer.tick().await;
        for _ in 0..per_tick {
            calls.spawn(put(client.clone()));
        }
    }
    calls
}

#[tokio::test]
async fn spike_is_not_amplified_and_its_backlog_yields_to_new_calls() {
    for (capacity, latency_max) in [(SHEDDING, 12 * TICK), (QUEUEING, 20 * TICK)] {
        let (cluster, client) = start(capacity, 1).await;
        let spike = offer(&client, 4 * capacity.per_tick, 400).await;
        let attempts = cluster.world().requests.len();
        assert!(
            attempts <= 2 * 400 * capacity.per_tick,
            "most of the excess is never sent: {attempts} attempts"
        );
        let after = offer(&client, capacity.per_tick / 2, 200).await;
        let recovered = offer(&client, capacity.per_tick / 2, 100).await.join_all().await;
        let slowest = recovered.iter().map(|latency| latency.unwrap()).max().unwrap();
        assert!(slowest <= latency_max, "{slowest:?}");
        let spike = spike.join_all().await;
        let timely = spike.iter().flatten().filter(|latency| **latency < SECOND).count();
        assert!(timely >= 320 * capacity.per_tick, "{timely}");
        let calls = [spike, after.join_all().await, recovered].concat();
        assert!(
            calls
                .iter()
                .all(|call| matches!(call, Ok(_) | Err(ErrorCode::Overloaded | ErrorCode::DeadlineExceeded)))
        );
        let world = cluster.world();
        assert_eq!(world.applied as usize, calls.iter().flatten().count());
        let sessions: BTreeSet<_> = world.request_ids.iter().map(|id| id.session).collect();
        assert!(sessions.len() <= 4, "waiting calls block no session: {sessions:?}");
        tokio::time::resume();
    }
}

#[tokio::test]
async fn burst_that_can_wait_completes_at_capacity() {
    for capacity in [SHEDDING, QUEUEING] {
        let (cluster, client) = start(capacity, 1).await;
        let calls = offer(&client.with_timeout(60 * SECOND), 4_000, 1).await.join_all().await;
        let took = calls.into_iter().map(Result::unwrap).max().unwrap();
        let ideal = TICK * (4_000 / capacity.per_tick) as u32;
        let world = cluster.world();
        assert!(took <= ideal * 6 / 5, "{took:?}");
        assert!(world.applied == 4_000 && world.requests.len() <= 6_000, "{}", world.requests.len());
        tokio::time::resume();
    }
}

#[tokio::test]
async fn closed_loop_with_more_workers_than_slots_starves_none() {
    let (_cluster, client) = start(QUEUEING, 1).await;
    let end = Instant::now() + 5 * SECOND;
    let work = async move |client: Client| {
        while Instant::now() < end {
            put(client.clone()).await.unwrap();
        }
    };
    let workers: JoinSet<_> =
        (0..1_200).map(|_| client.clone()).map(|client| async move { work(client).await }).collect();
    workers.join_all().await;
}

#[tokio::test]
async fn canceled_calls_are_never_sent() {
    let (cluster, client) = start(SHEDDING, 1).await;
    let mut calls = offer(&client, 2_000, 1).await;
    sleep(TICK / 2).await;
    calls.shutdown().await;
    sleep(SECOND).await;
    assert!(cluster.world().requests.len() < 700);
    assert!(put(client).await.unwrap() <= 5 * TICK, "their slots are free");
}

#[tokio::test]
async fn exhausted_budget_delays_no_resolution_and_recovers_without_new_calls() {
    let (cluster, client) = start(QUEUEING, 1).await;
    let internal = Fault::Refuse(refusal(ErrorCode::Internal));
    cluster.world().faults.push_back(internal);
    let unknown = client.put("k", "v").await.unwrap_err();
    assert!(matches!(unknown, Error::UnknownOutcome(_)));
    cluster.world().always = Some(Fault::Refuse(shed()));
    let backlog = offer(&client.with_timeout(60 * SECOND), 500, 1).await;
    sleep(5 * SECOND).await;
    assert!(cluster.world().requests.len() < 500 + 80);

    assert!(client.with_timeout(SECOND).resolve(&unknown).await.is_err());
    let settles = cluster.world().requests.iter().filter(|(_, kind)| *kind == FrameKind::Settle).count();
    assert!((3..=5).contains(&settles), "only the suggested delay separates them: {settles}");

    cluster.world().always = None;
    assert!(backlog.join_all().await.into_iter().all(|latency| latency.unwrap() < 9 * SECOND));
}

#[tokio::test]
async fn write_that_may_have_been_applied_keeps_its_id_when_it_is_shed() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    cluster.world().faults.extend([Fault::ApplyAndClose, Fault::Refuse(shed())]);
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.world().applied, 1);
}

#[tokio::test]
async fn timeout_on_a_node_that_serves_other_calls_causes_no_failover() {
    let (cluster, client) = start(QUEUEING, 3).await;
    cluster.world().faults.push_back(Fault::Silence);
    assert!(offer(&client, 1, 300).await.join_all().await.iter().all(Result::is_ok));
    let nodes: Vec<_> = cluster.world().requests.iter().map(|(node, _)| *node).collect();
    assert_eq!(nodes, [1; 301]);
}

#[tokio::test(start_paused = true)]
async fn dropped_handshakes_back_off() {
    let cluster = Fake::start(1, 1).await;
    cluster.world().connections_refused = u32::MAX;
    let _calls = offer(&Client::new(cluster.options()).unwrap(), 1, 300).await;
    let connections = cluster.world().connections;
    assert!((1..20).contains(&connections), "{connections}");
}
