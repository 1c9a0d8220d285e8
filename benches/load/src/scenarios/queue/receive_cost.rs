//! Measures whether a receive gets more expensive with a queue's history, or with its backlog of delayed jobs.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kritaclient::{NewJob, Queue};

use super::{BODY_BYTES, KritaWorker, LOST_AFTER, Ledger, Worker, cpu_us_since, run_cycles};
use crate::Failure;
use crate::scenarios::{Latencies, Results};
use crate::servers::Servers;

/// The most receives of one measurement. Each claims one job.
const RECEIVES_MAX: usize = 2_000;

/// The jobs of a measurement are sent in batches of this size, so that they spread over the partitions.
const SPREAD_BATCH: usize = 50;

const LOAD_WORKERS: u32 = 8;
const LOAD_BATCH: usize = 500;
const DELAY: Duration = Duration::from_secs(24 * 3_600);

/// Before a measurement, the servers must use less than this much CPU time in one period. Otherwise it would include
/// the compaction that follows the load. The measurement starts regardless after the last period.
const IDLE_CPU_US: f64 = 300_000.0;
const SETTLE_PERIOD: Duration = Duration::from_secs(2);
const SETTLE_PERIODS_MAX: u32 = 90;

/// How long the leaders may take to sort the delayed jobs by time, and the interval at which that is checked.
const SORT_TIME_MAX: Duration = Duration::from_secs(600);
const SORT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Leaves the delayed jobs in the queue.
pub(super) async fn run(queue: &Queue, jobs: u32, servers: &Servers) -> Result<Results, Failure> {
    let (ledger, batches) = (Ledger::default(), jobs as usize / LOAD_BATCH);
    let mut worker = KritaWorker::new(queue);
    let mut results = Results::new();
    let mut measure = async |names: [&'static str; 3]| {
        let receives = RECEIVES_MAX.min(jobs as usize / 10);
        let (latencies, cpu_us) = measure_receives(&mut worker, &ledger, receives, servers).await?;
        results.extend([(names[0], latencies.quantile_ms(0.5)), (names[1], latencies.quantile_ms(0.99))]);
        results.extend(cpu_us.map(|cpu_us| (names[2], cpu_us / latencies.count())));
        Ok::<_, Failure>(())
    };
    measure(["fresh_p50_ms", "fresh_p99_ms", "fresh_cpu_us"]).await?;

    let started = Cell::new(0);
    let has_batch = || started.replace(started.get() + 1) < batches;
    run_cycles(&mut KritaWorker::many(queue, LOAD_WORKERS), &ledger, LOAD_BATCH, &has_batch).await?;
    measure(["used_p50_ms", "used_p99_ms", "used_cpu_us"]).await?;

    started.set(0);
    let delayed = NewJob::new(Bytes::from(vec![b'd'; BODY_BYTES])).delay(DELAY);
    let load = async |_: u32| {
        while has_batch() {
            queue.send_many(vec![delayed.clone(); LOAD_BATCH]).await?;
        }
        Ok::<_, Failure>(())
    };
    let (began, expected) = (Instant::now(), (batches * LOAD_BATCH) as u64);
    try_join_all((0..LOAD_WORKERS).map(&load)).await?;
    let sending = began.elapsed();
    await_delayed(queue, expected).await?;
    let sorting = began.elapsed() - sending;
    measure(["backlog_p50_ms", "backlog_p99_ms", "backlog_cpu_us"]).await?;
    results.extend([("backlog_send_s", sending.as_secs_f64()), ("backlog_sort_s", sorting.as_secs_f64())]);

    ledger.check_complete()?;
    let depth = queue.info().await?.counts.unwrap_or_default().depth();
    match depth == expected {
        true => Ok(results),
        false => Err(Failure::new(format!("the queue has {depth} jobs instead of {expected} delayed ones"))),
    }
}

/// Waits until the leaders have moved all sent jobs to the delayed state. They can fall behind a burst of sends, and a
/// measurement must not include that work.
async fn await_delayed(queue: &Queue, jobs: u64) -> Result<(), Failure> {
    let began = Instant::now();
    // The request can time out while the leaders are behind.
    while !queue.info().await.is_ok_and(|info| info.counts.unwrap_or_default().delayed >= jobs) {
        if began.elapsed() > SORT_TIME_MAX {
            return Err(Failure::new(format!("the queue does not report its {jobs} delayed jobs")));
        }
        tokio::time::sleep(SORT_POLL_INTERVAL).await;
    }
    Ok(())
}

async fn await_idle(servers: &Servers) {
    for _ in 0..SETTLE_PERIODS_MAX {
        let cpu_before = servers.sample().cpu_time;
        tokio::time::sleep(SETTLE_PERIOD).await;
        if cpu_us_since(cpu_before, servers).is_none_or(|cpu_us| cpu_us < IDLE_CPU_US) {
            return;
        }
    }
}

/// Receives jobs one at a time. Returns the latencies, and the servers' total CPU time in microseconds. The sends and
/// acknowledgements are not measured.
async fn measure_receives(
    worker: &mut KritaWorker,
    ledger: &Ledger,
    receives: usize,
    servers: &Servers,
) -> Result<(Latencies, Option<f64>), Failure> {
    for bodies in ledger.issue(receives).chunks(SPREAD_BATCH) {
        worker.send(bodies.to_vec()).await?;
    }
    await_idle(servers).await;
    let (mut latencies, mut jobs, cpu_before) = (Latencies::default(), Vec::new(), servers.sample().cpu_time);
    for _ in 0..receives {
        let began = Instant::now();
        let job = worker.receiver.next_batch(1, LOST_AFTER).await?.pop();
        latencies.record(began.elapsed());
        jobs.push(job.ok_or_else(|| Failure::new("a job was sent but never received"))?);
    }
    let cpu_us = cpu_us_since(cpu_before, servers);
    ledger.acknowledged(&worker.acknowledge(jobs).await?)?;
    Ok((latencies, cpu_us))
}
