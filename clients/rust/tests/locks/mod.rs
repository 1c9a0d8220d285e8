//! Tests the lock driver against fake nodes: lost responses and many waiters.

use std::time::Duration;

use kritaclient::Error;
use kritaclient::protocol::connection::IN_FLIGHT_MAX;

use crate::fake::{Fake, Fault};

const TTL: Duration = Duration::from_secs(600);

#[tokio::test]
async fn grant_survives_a_lost_response() {
    let cluster = Fake::start(3, 1).await;
    let client = cluster.client().await;
    cluster.world().faults.push_back(Fault::ApplyAndClose);
    let lock = client.try_lock("lock", TTL).await.unwrap().expect("the retry returns the grant");
    let fence = lock.fence().clone();
    assert_eq!((fence.number(), fence.is_held()), (1, true));
    assert_eq!(lock.release().await, Ok(true));
    assert!(matches!(fence.lost().await, Error::LockLost { .. }));
    assert!(cluster.world().data.is_empty());
}

#[tokio::test]
async fn waiting_acquires_do_not_block_the_release_of_the_lock() {
    const WAITERS: usize = IN_FLIGHT_MAX + 100;
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await.with_timeout(Duration::from_secs(30));
    let lock = client.lock("lock", TTL).await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for client in vec![client; WAITERS] {
        tasks.spawn(async move { client.lock("lock", TTL).await });
    }
    let mut waiters = cluster.world().waiters.subscribe();
    // The timeout is shorter than one poll's wait, so that no waiter is counted twice or has left its slot.
    let all_wait = tokio::time::timeout(Duration::from_secs(9), waiters.wait_for(|count| *count == WAITERS));
    drop(all_wait.await.expect("every waiter reaches the node"));
    assert_eq!(lock.release().await, Ok(true));
}
