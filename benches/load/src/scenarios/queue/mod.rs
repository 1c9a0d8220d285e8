//! The `queue` scenario: the rate at which workers send, receive and acknowledge jobs, on Krita or NATS JetStream.
//!
//! Each worker repeats one cycle: it sends a batch, receives as many jobs from any sender, and acknowledges them. Every
//! step waits for its confirmation. A ledger checks that each job is acknowledged exactly once.

mod nats;
mod receive_cost;

use std::cell::RefCell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kritaclient::{Client, JobUpdate, NewJob, Queue, ReceiveOptions, Receiver, v1};

use super::{Latencies, Results, fresh_prefix};
use crate::Failure;
use crate::servers::Servers;

const BODY_BYTES: usize = 100;

/// Long enough that no job is delivered twice in a healthy run.
const VISIBILITY: Duration = Duration::from_secs(120);

/// The wait of one receive.
const WAIT: Duration = Duration::from_secs(1);

/// A worker that gets no job for this long, although it has sent one more than it has received, reports a lost job.
const LOST_AFTER: Duration = Duration::from_secs(30);

/// The unmeasured time before the throughput is measured, in which connections open.
const WARM_UP: Duration = Duration::from_millis(500);

#[derive(clap::Args, Debug)]
#[group(id = "queue_options")]
pub(super) struct Options {
    /// Run this many workers.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=500))]
    workers: u32,
    /// Send, receive and acknowledge this many jobs at a time.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    batch: u32,
    /// Measure for this many seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Instead, measure a receive on a fresh queue, after this many jobs have passed, and with this many delayed jobs
    /// waiting. Krita only.
    #[arg(long, value_name = "JOBS", value_parser = clap::value_parser!(u32).range(1_000..=9_000_000))]
    receive_cost: Option<u32>,
}

pub(super) async fn run(client: &Client, options: &Options, servers: &Servers) -> Result<Results, Failure> {
    let queue = client.queue(format!("{}jobs", fresh_prefix("queue")?));
    if let Some(jobs) = options.receive_cost {
        return receive_cost::run(&queue, jobs, servers).await;
    }
    let results = throughput(KritaWorker::many(&queue, options.workers), options, servers).await?;
    match queue.purge(v1::PurgeScope::Queue).await? {
        0 => Ok(results),
        left => Err(Failure::new(format!("{left} jobs were still in the queue after their acknowledgement"))),
    }
}

pub(super) async fn run_on_nats(
    endpoints: &[String],
    options: &Options,
    servers: &Servers,
) -> Result<Results, Failure> {
    if options.receive_cost.is_some() {
        return Err(Failure::new("--receive-cost supports only Krita"));
    }
    let stream = nats::WorkQueue::create(endpoints).await?;
    let results = throughput(stream.workers(options.workers), options, servers).await?;
    stream.delete().await?;
    Ok(results)
}

/// One worker's access to a queue.
trait Worker {
    /// Sends jobs, and waits until they are durable.
    async fn send(&self, bodies: Vec<Bytes>) -> Result<(), Failure>;

    /// Waits a limited time for at most `limit` jobs, and returns their bodies once their acks are confirmed.
    async fn complete(&mut self, limit: usize) -> Result<Vec<Bytes>, Failure>;
}

struct KritaWorker {
    queue: Queue,
    receiver: Receiver,
}

impl KritaWorker {
    fn new(queue: &Queue) -> Self {
        Self {
            queue: queue.clone(),
            receiver: queue.receive(ReceiveOptions::default().visibility(VISIBILITY)),
        }
    }

    fn many(queue: &Queue, count: u32) -> Vec<Self> {
        (0..count).map(|_| Self::new(queue)).collect()
    }

    async fn acknowledge(&self, jobs: Vec<kritaclient::Job>) -> Result<Vec<Bytes>, Failure> {
        let (receipts, bodies): (Vec<String>, Vec<Bytes>) =
            jobs.into_iter().map(|job| (job.receipt, job.body)).unzip();
        for result in self.queue.update_many(&receipts, &JobUpdate::Ack).await {
            result?;
        }
        Ok(bodies)
    }
}

impl Worker for KritaWorker {
    async fn send(&self, bodies: Vec<Bytes>) -> Result<(), Failure> {
        self.queue.send_many(bodies.into_iter().map(NewJob::new).collect()).await?;
        Ok(())
    }

    async fn complete(&mut self, limit: usize) -> Result<Vec<Bytes>, Failure> {
        // A job is ready, so the wait is in effect the timeout of the call.
        let jobs = self.receiver.next_batch(limit, LOST_AFTER).await?;
        self.acknowledge(jobs).await
    }
}

/// Whether each job has been acknowledged, by the number in its body.
#[derive(Default)]
struct Ledger(RefCell<Vec<bool>>);

impl Ledger {
    fn issue(&self, count: usize) -> Vec<Bytes> {
        let mut jobs = self.0.borrow_mut();
        let numbers = jobs.len()..jobs.len() + count;
        jobs.resize(numbers.end, false);
        numbers.map(|number| format!("{number:0BODY_BYTES$}").into()).collect()
    }

    fn acknowledged(&self, bodies: &[Bytes]) -> Result<(), Failure> {
        let mut jobs = self.0.borrow_mut();
        for body in bodies {
            let number = std::str::from_utf8(body).ok().and_then(|text| text.parse::<usize>().ok());
            let number = number.filter(|number| *number < jobs.len() && body.len() == BODY_BYTES);
            let number = number.ok_or_else(|| Failure::new("a job was received that was never sent"))?;
            if std::mem::replace(&mut jobs[number], true) {
                return Err(Failure::new(format!("job {number} was acknowledged twice")));
            }
        }
        Ok(())
    }

    fn check_complete(&self) -> Result<(), Failure> {
        match self.0.borrow().iter().filter(|is_acknowledged| !**is_acknowledged).count() {
            0 => Ok(()),
            lost => Err(Failure::new(format!("{lost} jobs were sent but never received"))),
        }
    }
}

async fn throughput(
    mut workers: Vec<impl Worker>,
    options: &Options,
    servers: &Servers,
) -> Result<Results, Failure> {
    let (ledger, batch) = (Ledger::default(), options.batch as usize);
    let warm_at = Instant::now() + WARM_UP;
    run_cycles(&mut workers, &ledger, batch, || Instant::now() < warm_at).await?;
    let (cpu_before, began) = (servers.sample().cpu_time, Instant::now());
    let cycles =
        run_cycles(&mut workers, &ledger, batch, || began.elapsed().as_secs() < options.seconds).await?;
    let (seconds, jobs) = (began.elapsed().as_secs_f64(), cycles.count() * batch as f64);
    let cpu_us = cpu_us_since(cpu_before, servers);
    ledger.check_complete()?;
    let mut results = vec![
        ("jobs_per_second", jobs / seconds),
        ("cycle_p50_ms", cycles.quantile_ms(0.5)),
        ("cycle_p99_ms", cycles.quantile_ms(0.99)),
    ];
    results.extend(cpu_us.map(|cpu_us| ("server_cpu_us_per_job", cpu_us / jobs)));
    Ok(results)
}

/// Runs cycles on all workers while `continues` holds. Returns the durations of the cycles.
async fn run_cycles(
    workers: &mut [impl Worker],
    ledger: &Ledger,
    batch: usize,
    continues: impl Fn() -> bool,
) -> Result<Latencies, Failure> {
    let cycles = RefCell::new(Latencies::default());
    let (recorded, continues) = (&cycles, &continues);
    let runs = workers.iter_mut().map(|worker| async move {
        while continues() {
            let (began, mut missing) = (Instant::now(), batch);
            worker.send(ledger.issue(batch)).await?;
            while missing > 0 {
                let bodies = worker.complete(missing).await?;
                ledger.acknowledged(&bodies)?;
                missing = missing.saturating_sub(bodies.len());
                if bodies.is_empty() && began.elapsed() > LOST_AFTER {
                    return Err(Failure::new(format!("a job was not delivered within {LOST_AFTER:?}")));
                }
            }
            recorded.borrow_mut().record(began.elapsed());
        }
        Ok(())
    });
    try_join_all(runs).await?;
    Ok(cycles.into_inner())
}

fn cpu_us_since(before: Option<Duration>, servers: &Servers) -> Option<f64> {
    Some(servers.sample().cpu_time?.saturating_sub(before?).as_secs_f64() * 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ledger_detects_lost_repeated_and_foreign_jobs() {
        let ledger = Ledger::default();
        let bodies = ledger.issue(2);
        assert!(ledger.acknowledged(&bodies[..1]).is_ok() && ledger.check_complete().is_err());
        assert!(ledger.acknowledged(&bodies[..1]).is_err() && ledger.acknowledged(&["1".into()]).is_err());
        assert!(ledger.acknowledged(&bodies[1..]).is_ok() && ledger.check_complete().is_ok());
    }
}
