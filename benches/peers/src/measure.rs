//! The closed loop that times operations, and the protocol by which the driver lets the systems take turns.

use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};

/// One completed operation.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// When it ended, since the start of the loop.
    pub ended: Duration,
    pub latency: Duration,
}

/// Prints `ready`. Then reads the arguments of a round from each line of input, and prints its result as JSON.
pub async fn serve_rounds<R: Parser>(mut run: impl AsyncFnMut(R) -> Result<Value>) -> Result<()> {
    println!("ready");
    // Read on another thread, so that the drivers keep monitoring their servers between rounds.
    while let Some(line) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let round = R::try_parse_from(["round"].into_iter().chain(line?.split_whitespace()))?;
        println!("{}", run(round).await?);
    }
    Ok(())
}

/// Lets each client start one operation after another for `time`, and waits for the last ones.
pub async fn closed_loop<C>(
    clients: impl IntoIterator<Item = C>,
    time: Duration,
    operate: impl AsyncFn(&mut C) -> Result<()>,
) -> Result<Vec<Sample>> {
    let began = Instant::now();
    let client_loop = async |mut client: C| {
        let mut samples = Vec::new();
        while began.elapsed() < time {
            let sent = Instant::now();
            operate(&mut client).await?;
            samples.push(Sample { ended: began.elapsed(), latency: sent.elapsed() });
        }
        anyhow::Ok(samples)
    };
    // Poll only the clients that were woken, however many there are.
    let running: FuturesUnordered<_> = clients.into_iter().map(client_loop).collect();
    running.try_concat().await
}

/// Returns the rate and the latencies of the operations of a period, in the format of `krita-bench`.
pub fn summary(mut samples: Vec<Sample>, period: Duration) -> Value {
    samples.sort_unstable_by_key(|sample| sample.latency);
    let at = |per_mille: usize| Some(samples.get(samples.len() * per_mille / 1_000)?.latency.as_micros());
    let rate = samples.len() as f64 / period.as_secs_f64();
    json!({ "ops_per_second": rate, "p50_us": at(500), "p99_us": at(990), "p999_us": at(999) })
}
