//! Calls that wait, against fake nodes: their time limits, outages, and the closing of their client.

use std::time::Duration;

use krita_proto::v1;
use kritaclient::{Client, Error, ErrorCode, LockOptions, WatchOptions};

use crate::fake::{Fake, Fault, refusal};

const TTL: Duration = Duration::from_secs(600);

/// A timeout that only guards against a hang. It is far above the limits in these tests, and far below the timeouts of
/// their clients.
const HANG: Duration = Duration::from_secs(60);

/// Returns a client that fails a request after one failed attempt, as if an outage had outlasted the timeout.
fn without_retries(cluster: &Fake) -> Client {
    let mut options = cluster.options();
    options.retry.retries_max = 0;
    Client::new(options).unwrap()
}

#[tokio::test]
async fn time_limit_ends_a_wait_on_a_hung_node() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await.with_timeout(10 * HANG);
    client.put("k", "v").await.unwrap();
    cluster.world().always = Some(Fault::Silence);
    let limit = Duration::from_millis(100);
    let calls = async {
        tokio::join!(
            client.try_lock("a", TTL),
            client.lock_with("b", LockOptions::new(TTL).wait(limit)),
            client.wait("c", 0, limit),
            client.wait_for_index("d", limit),
        )
    };
    let (tried, locked, waited, built) = tokio::time::timeout(HANG, calls).await.expect("the limits apply");
    for error in [tried.unwrap_err(), locked.unwrap_err(), waited.unwrap_err(), built.unwrap_err()] {
        assert!(matches!(error, Error::Unavailable(_) | Error::UnknownOutcome(_)), "{error}");
    }
}

#[tokio::test]
async fn call_without_a_time_limit_waits_through_an_ongoing_outage() {
    let cluster = Fake::start(1, 1).await;
    let client = without_retries(&cluster);
    let outage = || cluster.world().faults.extend(vec![Fault::Refuse(refusal(ErrorCode::Unavailable)); 2]);
    outage();
    let lock = client.lock("lock", TTL).await.unwrap();
    outage();
    assert_eq!(client.wait("lock", 0, Duration::MAX).await.unwrap().unwrap().version, lock.fence().number());
    cluster.world().pages.push_back(v1::WatchReply { cursor: "start".to_owned(), ..Default::default() });
    outage();
    let limited = client.with_timeout(HANG).watch(WatchOptions::prefix("")).await;
    assert_eq!(limited.unwrap_err().code(), ErrorCode::Unavailable);
    assert_eq!(client.watch(WatchOptions::prefix("")).await.unwrap().cursor(), Some("start"));
}

#[tokio::test]
async fn not_ready_error_ends_a_wait_only_if_the_cluster_serves_reads() {
    let cluster = Fake::start(1, 1).await;
    let client = without_retries(&cluster);
    let not_ready = Fault::Refuse(refusal(ErrorCode::NotReady));
    // Simulate a starting node, which rejects both the acquires and the probe reads between them.
    cluster.world().faults.extend(vec![not_ready.clone(); 4]);
    assert_eq!(client.lock("lock", TTL).await.unwrap().release().await, Ok(true));
    let read = Fault::Refuse(refusal(ErrorCode::PermissionDenied));
    cluster.world().faults.extend([not_ready.clone(), read, not_ready]);
    assert_eq!(client.lock("lock", TTL).await.unwrap_err().code(), ErrorCode::NotReady);
}

#[tokio::test]
async fn close_ends_locks_waits_and_watches() {
    let cluster = Fake::start(1, 1).await;
    cluster.world().pages.push_back(v1::WatchReply { cursor: "start".to_owned(), ..Default::default() });
    let client = cluster.client().await;
    let lock = client.lock("lock", TTL).await.unwrap();
    let mut watch = client.watch(WatchOptions::prefix("")).await.unwrap();
    cluster.world().always = Some(Fault::Silence);
    let (acquired, waited, change, lost, ()) = tokio::join!(
        biased;
        client.lock("lock", TTL),
        client.wait("k", 0, Duration::MAX),
        watch.next(),
        lock.lost(),
        async { client.clone().close() },
    );
    let snapshot = client.snapshot().await;
    let errors =
        [acquired.unwrap_err(), waited.unwrap_err(), change.unwrap().unwrap_err(), snapshot.unwrap_err()];
    for error in errors.into_iter().chain([lost]) {
        assert!(error.to_string().ends_with("client was closed"), "{error}");
    }
    assert!(cluster.world().data.contains_key(&b"lock"[..]), "its holder may still be working");
    cluster.world().always = None;
    let fence = lock.fence().clone();
    assert!(matches!(lock.release().await, Err(kritaclient::Error::LockLost { .. })));
    assert!(fence.loss().is_some() && cluster.world().data.is_empty());
}

#[tokio::test]
async fn wait_for_releases_returns_only_after_a_dropped_lock_is_released() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    let lock = client.lock("lock", TTL).await.unwrap();
    let fence = lock.fence().clone();
    drop(lock);
    assert_eq!((fence.is_held(), fence.loss()), (false, None));
    client.wait_for_releases().await;
    assert!(cluster.world().data.is_empty());
}
