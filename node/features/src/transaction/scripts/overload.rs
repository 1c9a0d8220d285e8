//! Tests of a busy key under more payments than it can commit, and of full shards, in simulated time.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select_all;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_proto::error::ErrorCode;
use krita_proto::v1::{self, ErrorCause};
use krita_runtime::{join_all, timeout};

use super::batches::run;
use super::fake_cluster::FakeCluster;
use super::{Client, key, operation};
use crate::transaction::host::timeout_ms;
use crate::transaction::wire::send;

/// How long a payment holds the account, which therefore commits almost ten a second.
const HOLD: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
struct Payer {
    /// The timeout of each request, and the time after which the application cancels the payment.
    attempt: Duration,
    patience: Duration,
    /// The account is on shard 1.
    coordinator: u32,
}

const PAYER: Payer = Payer { attempt: SECOND, patience: SECOND, coordinator: 1 };

async fn lock(
    cluster: &Rc<FakeCluster>,
    name: &str,
    lock: v1::LockRequest,
    limit: Duration,
) -> Result<v1::BatchReply, Failure> {
    let operations = vec![operation(&Client::default(), &format!("get:{name}@1"))];
    let batch = v1::Batch {
        shard: 1,
        operations,
        lock: Some(lock),
        timeout_ms: timeout_ms(limit),
        ..Default::default()
    };
    send(&cluster.host(0), batch, Tenant::default()).await
}

/// Returns the latency of a payment that has committed in time.
async fn pay(cluster: &Rc<FakeCluster>, payer: Payer) -> Option<Duration> {
    let (runtime, began) = (&cluster.runtime, cluster.runtime.now());
    let id = runtime.random_u64();
    let request = v1::LockRequest { owner: Some(v1::LockOwner { began_ms: 0, id }), ..Default::default() };
    let payment = async {
        let reply = loop {
            match lock(cluster, "account", request.clone(), payer.attempt).await {
                Ok(reply) => break reply,
                Err(failure) if payer.attempt == payer.patience => return Err(failure),
                Err(_) => runtime.sleep(HOLD / 20).await,
            }
        };
        runtime.sleep(HOLD).await;
        let client =
            Client { versions: [(key("account@1"), reply.results[0].version)].into(), ..Client::default() };
        let shard = payer.coordinator;
        let operations =
            ["put:account@1=1", &format!("put:log{id}@{shard}=1")].map(|it| operation(&client, it)).into();
        let commit = v1::Transact { shard, operations, lock_owner: reply.lock_owner, ..Default::default() };
        send(&cluster.host(0), commit, Tenant::default()).await
    };
    if let Ok(Ok(_)) = timeout(runtime, payer.patience, payment).await {
        return Some(runtime.now().since(began));
    }
    lock(cluster, "account", v1::LockRequest { release: true, ..request }, SECOND).await.unwrap();
    None
}

/// Starts payments at a fixed rate, during these seconds from now.
async fn offer(
    cluster: &Rc<FakeCluster>,
    payer: Payer,
    rate: u32,
    seconds: std::ops::Range<u32>,
) -> Vec<Option<Duration>> {
    let payments = (seconds.start * rate..seconds.end * rate).map(async |number| {
        cluster.runtime.sleep(SECOND * number / rate).await;
        pay(cluster, payer).await
    });
    join_all(payments).await
}

/// Offers two and four times the capacity for 10 s, and then half of it.
fn check_overload(payer: Payer) {
    for rate in [20, 40] {
        run(async move |cluster| {
            let phases = [(rate, 0..5), (rate, 5..10), (5, 10..12), (5, 12..14)];
            let results = join_all(phases.map(|(rate, seconds)| offer(&cluster, payer, rate, seconds))).await;
            let committed = results[1].iter().flatten().count();
            assert!(committed >= 40, "{committed} commits in 5 s at {rate} a second");
            assert!(results[3].iter().all(|it| it.is_some_and(|it| it < 4 * HOLD)), "{:?}", results[3]);
        });
    }
}

#[test]
fn busy_key_commits_while_clients_time_out() {
    check_overload(PAYER);
}

#[test]
fn busy_key_commits_while_clients_cancel() {
    check_overload(Payer { attempt: 10 * SECOND, ..PAYER });
}

#[test]
fn busy_key_commits_across_shards_while_clients_retry() {
    check_overload(Payer { patience: 2 * SECOND, coordinator: 2, ..PAYER });
}

#[test]
fn busy_key_commits_while_clients_have_short_timeouts() {
    check_overload(Payer { attempt: SECOND / 2, patience: SECOND / 2, ..PAYER });
}

#[test]
fn patient_clients_all_commit_in_their_first_attempt() {
    run(async |cluster| {
        // A round of all clients takes 3 s, so each request times out several times.
        let clients = (0..30).map(async |_| {
            for _ in 0..4 {
                assert!(pay(&cluster, Payer { patience: 5 * SECOND, ..PAYER }).await.is_some());
            }
        });
        join_all(clients).await;
    });
}

#[test]
fn transaction_stops_waiting_when_its_client_has_gone() {
    run(async |cluster| {
        lock(&cluster, "account", v1::LockRequest::default(), SECOND).await.unwrap();
        cluster.runtime.sleep(HOLD).await;
        let operations = vec![operation(&Client::default(), "put:account@1=1")];
        let commit = v1::Transact { shard: 1, operations, ..Default::default() };
        assert!(
            timeout(&cluster.runtime, HOLD, send(&cluster.host(0), commit, Tenant::default())).await.is_err()
        );
        cluster.runtime.sleep(2 * SECOND).await;
        assert_eq!(cluster.items(1, &Default::default()), []);
    });
}

#[test]
fn participant_without_capacity_sheds_the_transaction_unless_another_is_unavailable() {
    run(async |cluster| {
        let commit = async || {
            let operations = ["put:a@2=1", "put:b@3=1"].map(|it| operation(&Client::default(), it)).into();
            let commit = v1::Transact { shard: 1, operations, timeout_ms: 500, ..Default::default() };
            send(&cluster.host(0), commit, Tenant::default()).await.unwrap_err()
        };
        cluster.shard(3).is_full.set(true);
        assert_eq!(commit().await.cause, ErrorCause::Capacity);
        cluster.shard(2).is_cut_off.set(true);
        assert_eq!(commit().await.code, ErrorCode::Unavailable);
    });
}

#[test]
fn key_with_too_many_waiters_sheds_further_ones() {
    run(async |cluster| {
        let request =
            |id| v1::LockRequest { owner: Some(v1::LockOwner { began_ms: 0, id }), ..Default::default() };
        let mut locks = (1..=1_030).map(|id| Box::pin(lock(&cluster, "account", request(id), HOLD)));
        locks.next().unwrap().await.unwrap();
        let failure = select_all(locks).await.0.unwrap_err();
        // Released clients take a contended error for a conflict, whatever its delay.
        assert_eq!((failure.cause, failure.contended), (ErrorCause::Capacity, false));
    });
}
