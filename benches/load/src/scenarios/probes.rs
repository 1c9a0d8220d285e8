//! A light, steady load that shows how much other work delays requests. Also the bulk load of keys that runs first.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use kritaclient::{Client, Written};

use super::Latencies;
use crate::Failure;

/// The duration of the steady load that [`p99_ms`] runs.
pub(super) const PERIOD: Duration = Duration::from_secs(10);

/// The number of concurrent probes. Each alternates between a put and a get. Together they send 1,000 requests per
/// second.
const PROBES: u32 = 20;
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

const BATCH_KEYS: u64 = 5_000;
const BATCHES_AT_ONCE: usize = 4;

/// Writes `keys` keys in batches. `put` writes the keys with the given numbers.
pub(super) async fn load(
    keys: u64,
    put: impl AsyncFn(std::ops::Range<u64>) -> Vec<kritaclient::Result<Written>>,
) -> Result<(), Failure> {
    let batch = async |first: u64| {
        put(first..keys.min(first + BATCH_KEYS)).await.into_iter().try_for_each(|result| result.map(drop))
    };
    let batches = (0..keys).step_by(BATCH_KEYS as usize).map(&batch);
    Ok(stream::iter(batches).buffer_unordered(BATCHES_AT_ONCE).try_collect().await?)
}

/// Waits until a request is due, and returns the start time for its latency. That is `due` if `due` has already passed,
/// and otherwise the time at which the wait ends.
pub(super) async fn wait_until(due: Instant) -> Instant {
    if Instant::now() >= due {
        return due;
    }
    tokio::time::sleep_until(due.into()).await;
    Instant::now()
}

/// Runs the steady load for one period, and returns its p99 latency in milliseconds.
pub(super) async fn p99_ms(client: &Client, prefix: &str) -> Result<f64, Failure> {
    p99_ms_over(client, prefix, PERIOD).await
}

/// Like [`p99_ms`], for a period of any length.
pub(super) async fn p99_ms_over(client: &Client, prefix: &str, period: Duration) -> Result<f64, Failure> {
    let (start, latencies) = (Instant::now(), RefCell::new(Latencies::default()));
    let probe = async |probe: u32| {
        for round in 0..(period.as_millis() / PROBE_INTERVAL.as_millis()) as u32 {
            // An overloaded cluster could otherwise make the period arbitrarily long.
            if start.elapsed() > period * 2 {
                break;
            }
            let due = start + PROBE_INTERVAL * round + PROBE_INTERVAL * probe / PROBES;
            let began = wait_until(due).await;
            let key = format!("{prefix}{probe}/{}", round / 2 % 16);
            match round % 2 {
                0 => client.put(key, "value").await.map(drop)?,
                _ => client.get(key).await.map(drop)?,
            }
            latencies.borrow_mut().record(began.elapsed());
        }
        Ok::<_, Failure>(())
    };
    try_join_all((0..PROBES).map(&probe)).await?;
    Ok(latencies.into_inner().quantile_ms(0.99))
}
