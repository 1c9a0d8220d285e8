//! The phases of the `documents` command, which run in order on one store of indexed orders.

use std::time::Instant;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::measure;
use crate::orders::{self, order};
use crate::phase::{CHECKS, Phase, wait_until_idle};
use crate::stores::{Failure, Opener, Store};
use crate::work::{Choices, Work};

/// A prime above any number of orders, so that its multiples visit each order once.
const STRIDE: u64 = 2_654_435_761;

/// What a phase does.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Step {
    /// Insert all orders.
    Load,
    /// Read a tenth of the orders, one at a time.
    Get,
    /// Change the status of the orders with even numbers.
    Overwrite,
    /// Read all orders in key order.
    Scan,
    /// Delete all orders by their prefix.
    Delete,
}

/// The results of a phase. CPU time, I/O and memory count until the store is idle.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Cost {
    /// The time until the last request returned.
    pub seconds: f64,
    /// The time until the memtables were flushed and background work had ended.
    pub settled_seconds: f64,
    /// The p99 and the maximum latency of a get or a batch, if the phase has any.
    pub latency_micros: Option<(u64, u64)>,
    /// The user and system time of all threads.
    pub cpu_seconds: f64,
    /// Bytes that the process fetched from the device.
    pub read_bytes: u64,
    /// Bytes that the process wrote, including the zero-filling of log segments.
    pub written_bytes: u64,
    /// Bytes that all processes wrote to the device.
    pub device_written_bytes: Option<u64>,
    /// The size of all files at the end.
    pub disk_bytes: u64,
    /// See [`Store::table_bytes`].
    pub table_bytes: u64,
    /// The peak resident memory of the process.
    pub memory_bytes: u64,
}

/// Opens the store with cold caches, measures a step, and verifies its result.
pub async fn run<O: Opener>(opener: &O, phase: &Phase, step: Step) -> Result<Cost, Failure> {
    std::fs::create_dir_all(&phase.directory)?;
    let mut store = opener.open(&phase.directory, phase.budget).await?;
    wait_until_idle(opener).await?;
    let (io, device) = (measure::process_io()?, measure::device_io(&phase.directory)?);
    let (cpu_seconds, started) = (measure::cpu_seconds(), Instant::now());
    let latencies = perform(&mut store, phase.work, step).await?;
    let seconds = started.elapsed().as_secs_f64();
    store.flush().await?;
    let settled = wait_until_idle(opener).await?;
    let (io_now, device) = (measure::process_io()?, measure::device_io(&phase.directory)?.zip(device));
    let cost = Cost {
        seconds,
        settled_seconds: (settled - started).as_secs_f64(),
        latency_micros: (!latencies.is_empty()).then(|| (latencies.value_at_quantile(0.99), latencies.max())),
        cpu_seconds: measure::cpu_seconds() - cpu_seconds,
        read_bytes: io_now.read_bytes - io.read_bytes,
        written_bytes: io_now.write_bytes.saturating_sub(io.write_bytes),
        device_written_bytes: device.map(|(now, then)| now.written_bytes - then.written_bytes),
        disk_bytes: measure::disk_bytes(&phase.directory)?,
        table_bytes: store.table_bytes()?,
        memory_bytes: measure::peak_resident_bytes()?,
    };
    verify(&store, phase.work, step).await?;
    store.close().await?;
    Ok(cost)
}

/// Returns the latencies of the step's requests, in microseconds.
async fn perform(store: &mut impl Store, work: Work, step: Step) -> Result<Histogram<u64>, Failure> {
    let mut latencies = Histogram::new(3)?;
    let mut record = |started: Instant| latencies.record(started.elapsed().as_micros() as u64);
    match step {
        Step::Load => {
            let mut puts = (0..work.keys).map(|number| order(number, 0)).peekable();
            while puts.peek().is_some() {
                let (batch, started) =
                    (puts.by_ref().take(work.load_batch as usize).collect(), Instant::now());
                store.write(batch).await?;
                record(started)?;
            }
        }
        Step::Get => {
            let mut choices = Choices::new(4);
            for number in (0..work.keys / 10).map(|_| choices.below(work.keys)) {
                let (expected, started) = (order(number, 0), Instant::now());
                let found = store.get(&expected.key).await?;
                record(started)?;
                check_order(number, found, &expected.value)?;
            }
        }
        Step::Overwrite => {
            let numbers = (0..work.keys).map(|at| at * STRIDE % work.keys).filter(|it| it.is_multiple_of(2));
            let mut puts = numbers.map(|number| order(number, 1)).peekable();
            while puts.peek().is_some() {
                let (batch, started) = (puts.by_ref().take(work.batch as usize).collect(), Instant::now());
                store.overwrite_orders(batch).await?;
                record(started)?;
            }
        }
        Step::Scan => check_count("orders", store.scan().await?.0, work.keys)?,
        Step::Delete => store.delete_orders().await?,
    }
    Ok(latencies)
}

async fn verify(store: &impl Store, work: Work, step: Step) -> Result<(), Failure> {
    match step {
        // The gets verify the load.
        Step::Load | Step::Get | Step::Scan => Ok(()),
        Step::Overwrite => {
            for number in 0..CHECKS.min(work.keys) {
                let expected = order(number, usize::from(number.is_multiple_of(2)));
                check_order(number, store.get(&orders::key(number)).await?, &expected.value)?;
            }
            check_count("index entries", store.index_entries().await?, 2 * work.keys)
        }
        Step::Delete => {
            check_count("orders", store.scan().await?.0, 0)?;
            check_count("index entries", store.index_entries().await?, 0)
        }
    }
}

fn check_order(number: u64, found: Option<Vec<u8>>, expected: &[u8]) -> Result<(), Failure> {
    if found.as_deref() != Some(expected) {
        return Err(format!("order {number} is missing or wrong").into());
    }
    Ok(())
}

fn check_count(what: &str, found: u64, expected: u64) -> Result<(), Failure> {
    if found != expected {
        return Err(format!("the store must have {expected} {what}, but has {found}").into());
    }
    Ok(())
}
