//! The phases of a measurement. Each runs in its own process, so that memory, I/O and a kill affect only one store.
//!
//! The child process reports a phase's outcome as one line of JSON on stdout.

use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::documents::{self, Cost, Step};
use crate::measure::{self, DeviceIo, ProcessIo};
use crate::stores::{Budget, Failure, Opener, Store, StoreKind};
use crate::work::{self, Choices, Model, Work};

/// The longest wait for a store to become idle.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(300);

/// A store without I/O for this long is idle. After a bulk delete, Krita's merges start within 4 s.
const QUIET: Duration = Duration::from_secs(5);

/// Less I/O than this does not count, because RocksDB writes its info log seconds after the work has ended.
const IDLE_BYTES_MAX: u64 = 256 << 10;

/// How often the I/O counters are read while a store settles.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of reads that verify the contents after a write phase.
pub const CHECKS: u64 = 1_000;

/// The number of puts between two progress reports of [`Task::Churn`].
const CHURN_REPORT_PUTS: u64 = 1_000;

/// The parameters of a phase.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Phase {
    /// The store to measure.
    pub store: StoreKind,
    /// The store's own directory.
    pub directory: PathBuf,
    /// The workload: its keys, values and batch sizes.
    pub work: Work,
    /// The store's memory budget.
    pub budget: Budget,
    /// What to do.
    pub task: Task,
}

/// What to do in a phase.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Put every key once, wait until the store is idle, and close it.
    Load,
    /// Overwrite uniformly chosen keys, and sample the size on disk.
    Overwrite {
        /// The number of puts.
        puts: u64,
        /// The number of puts between two samples.
        sample_every: u64,
    },
    /// Overwrite until killed.
    Churn,
    /// Open with nothing cached, and read one key.
    Open,
    /// Measure resident memory after opening, and again after reads.
    Memory {
        /// The number of reads.
        gets: u64,
    },
    /// Open with nothing cached, and read existing keys and then absent ones.
    ColdReads {
        /// The number of reads of each kind.
        gets: u64,
    },
    /// Open with nothing cached, and read every key with its value.
    ColdScan,
    /// Run a step of the `documents` command.
    Documents(Step),
}

/// The results of a cold scan.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Scanned {
    /// The duration of the scan, excluding the time to open the store.
    pub seconds: f64,
    /// Bytes that the process fetched from the device.
    pub read_bytes: u64,
}

/// One sample of the size on disk.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Sample {
    /// The number of overwrites so far.
    pub puts: u64,
    /// The time since the first overwrite.
    pub seconds: f64,
    /// The bytes that the file system has allocated.
    pub disk_bytes: u64,
}

/// The results of a write phase.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Written {
    /// How long the writes took.
    pub seconds: f64,
    /// How long the store took to become idle after the writes.
    pub settle_seconds: f64,
    /// Bytes of keys and values.
    pub user_bytes: u64,
    /// Bytes that the process wrote to the device before the store became idle.
    pub process_bytes: u64,
    /// The part of `process_bytes` that was written to preallocate files. Each file is preallocated once.
    pub preparation_bytes: u64,
    /// Written bytes by purpose, if the store reports them.
    pub written_for: Vec<(String, u64)>,
    /// Bytes that all processes wrote to the device during the phase.
    pub device_bytes: Option<u64>,
    /// The size on disk once the store was idle.
    pub disk_bytes: u64,
    /// Size on disk over time.
    pub samples: Vec<Sample>,
}

/// The results of opening a store.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Opened {
    /// The time until the store was open.
    pub open_seconds: f64,
    /// The time until the first value was read.
    pub first_read_seconds: f64,
    /// Bytes fetched from the device to open the store and read the first value.
    pub read_bytes: u64,
}

/// Resident anonymous memory, minus that of the process before it opened the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Resident {
    /// Resident bytes right after opening.
    pub opened_bytes: u64,
    /// Resident bytes after the reads.
    pub after_reads_bytes: u64,
}

/// The latency and I/O of one kind of read.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct ReadCost {
    /// Mean latency.
    pub mean_micros: f64,
    /// Median latency.
    pub p50_micros: u64,
    /// The p99 latency.
    pub p99_micros: u64,
    /// Bytes that the process fetched from the device, per get.
    pub bytes_per_get: f64,
    /// Read requests that the device completed for all processes, per get.
    pub device_reads_per_get: Option<f64>,
}

/// The results of cold reads.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct ColdReads {
    /// Reads of existing keys.
    pub hits: ReadCost,
    /// Reads of absent keys.
    pub misses: ReadCost,
}

/// The result of a phase.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// See [`Written`].
    Written(Written),
    /// See [`Opened`].
    Opened(Opened),
    /// See [`Resident`].
    Resident(Resident),
    /// See [`ColdReads`].
    ColdReads(ColdReads),
    /// See [`Scanned`].
    Scanned(Scanned),
    /// See [`Cost`].
    Documents(Cost),
    /// A progress report of [`Task::Churn`]: the number of acknowledged puts.
    Churned(u64),
}

/// Runs a phase to its end.
pub async fn run<O: Opener>(opener: &O, phase: &Phase) -> Result<Outcome, Failure> {
    match phase.task {
        Task::Load => load(opener, phase).await.map(Outcome::Written),
        Task::Overwrite { puts, sample_every } => {
            overwrite(opener, phase, puts, sample_every).await.map(Outcome::Written)
        }
        Task::Churn => churn(opener, phase).await,
        Task::Open => open(opener, phase).await.map(Outcome::Opened),
        Task::Memory { gets } => memory(opener, phase, gets).await.map(Outcome::Resident),
        Task::ColdReads { gets } => cold_reads(opener, phase, gets).await.map(Outcome::ColdReads),
        Task::ColdScan => cold_scan(opener, phase).await.map(Outcome::Scanned),
        Task::Documents(step) => documents::run(opener, phase, step).await.map(Outcome::Documents),
    }
}

/// The counters at the start of a write phase.
struct Meter {
    started: Instant,
    process: ProcessIo,
    device: Option<DeviceIo>,
    preparation_bytes: u64,
}

impl Meter {
    /// Starts measuring. `preparation_bytes` is the number of bytes that the store has preallocated before the phase.
    fn start(phase: &Phase, preparation_bytes: u64) -> Result<Self, Failure> {
        Ok(Self {
            process: measure::process_io()?,
            device: measure::device_io(&phase.directory)?,
            preparation_bytes,
            started: Instant::now(),
        })
    }

    /// Flushes the memtables, waits until the store is idle, and computes the results.
    async fn finish<O: Opener>(
        self,
        opener: &O,
        phase: &Phase,
        store: &O::Store,
        puts: u64,
    ) -> Result<Written, Failure> {
        let seconds = self.started.elapsed().as_secs_f64();
        let settling = Instant::now();
        store.flush().await?;
        let settled = wait_until_idle(opener).await?;
        let device = measure::device_io(&phase.directory)?;
        let device_bytes = device.zip(self.device).map(|(now, then)| now.written_bytes - then.written_bytes);
        Ok(Written {
            seconds,
            settle_seconds: (settled - settling).as_secs_f64(),
            user_bytes: phase.work.put_bytes(puts),
            process_bytes: measure::process_io()?.write_bytes.saturating_sub(self.process.write_bytes),
            preparation_bytes: store.preparation_bytes().saturating_sub(self.preparation_bytes),
            written_for: store
                .written_for()
                .into_iter()
                .map(|(what, bytes)| (what.to_owned(), bytes))
                .collect(),
            device_bytes,
            disk_bytes: measure::disk_bytes(&phase.directory)?,
            samples: Vec::new(),
        })
    }
}

/// Waits until the process has done no I/O for a while. Returns when its I/O ended.
pub async fn wait_until_idle<O: Opener>(opener: &O) -> Result<Instant, Failure> {
    let started = Instant::now();
    let io_bytes = || measure::process_io().map(|io| io.read_bytes + io.write_bytes);
    let (mut last, mut changed) = (io_bytes()?, started);
    while changed.elapsed() < QUIET && started.elapsed() < IDLE_WAIT_MAX {
        opener.wait(IDLE_POLL_INTERVAL).await;
        let now = io_bytes()?;
        if now.abs_diff(last) > IDLE_BYTES_MAX {
            (last, changed) = (now, Instant::now());
        }
    }
    Ok(changed)
}

async fn load<O: Opener>(opener: &O, phase: &Phase) -> Result<Written, Failure> {
    std::fs::create_dir_all(&phase.directory)?;
    let meter = Meter::start(phase, 0)?;
    let mut store = opener.open(&phase.directory, phase.budget).await?;
    for batch in work::load_batches(phase.work) {
        store.write(batch).await?;
    }
    let written = meter.finish(opener, phase, &store, phase.work.keys).await?;
    check(&store, &Model::loaded(phase.work)).await?;
    store.close().await?;
    Ok(written)
}

/// Verifies the values of random keys.
async fn check<S: Store>(store: &S, model: &Model) -> Result<(), Failure> {
    let mut choices = Choices::new(7);
    for _ in 0..CHECKS {
        let number = choices.below(model.keys());
        check_one(store.get(&work::key(number)).await?, number, model)?;
    }
    Ok(())
}

fn check_one(found: Option<Vec<u8>>, number: u64, model: &Model) -> Result<(), Failure> {
    match found {
        Some(value) if value == model.value(number) => Ok(()),
        Some(_) => Err(format!("key {number} has a wrong value").into()),
        None => Err(format!("key {number} is missing").into()),
    }
}

async fn overwrite<O: Opener>(
    opener: &O,
    phase: &Phase,
    puts: u64,
    sample_every: u64,
) -> Result<Written, Failure> {
    let mut store = opener.open(&phase.directory, phase.budget).await?;
    let mut model = Model::loaded(phase.work);
    let mut choices = Choices::new(1);
    let meter = Meter::start(phase, store.preparation_bytes())?;
    let started = meter.started;
    let sample = |puts| -> Result<Sample, Failure> {
        let disk_bytes = measure::disk_bytes(&phase.directory)?;
        Ok(Sample { puts, seconds: started.elapsed().as_secs_f64(), disk_bytes })
    };
    let mut samples = vec![sample(0)?];
    let (mut done, mut next_sample) = (0, sample_every);
    while done < puts {
        let count = phase.work.batch.min(puts - done);
        store.write(distinct(&mut choices, phase.work, count, &mut model)).await?;
        done += count;
        if done >= next_sample {
            samples.push(sample(done)?);
            next_sample += sample_every;
        }
    }
    let mut written = meter.finish(opener, phase, &store, puts).await?;
    samples.push(sample(done)?);
    written.samples = samples;
    check(&store, &model).await?;
    store.close().await?;
    Ok(written)
}

/// Returns a batch of overwrites of distinct keys.
fn distinct(choices: &mut Choices, work: Work, count: u64, model: &mut Model) -> Vec<work::Put> {
    let mut numbers = std::collections::BTreeSet::new();
    while (numbers.len() as u64) < count.min(work.keys) {
        numbers.insert(choices.below(work.keys));
    }
    numbers.into_iter().map(|number| model.overwrite(number)).collect()
}

async fn churn<O: Opener>(opener: &O, phase: &Phase) -> Result<Outcome, Failure> {
    let mut store = opener.open(&phase.directory, phase.budget).await?;
    let mut model = Model::loaded(phase.work);
    let mut choices = Choices::new(2);
    let (mut done, mut reported) = (0, 0);
    loop {
        store.write(distinct(&mut choices, phase.work, phase.work.batch, &mut model)).await?;
        done += phase.work.batch;
        if done >= reported + CHURN_REPORT_PUTS {
            reported = done;
            send_outcome(&Outcome::Churned(done))?;
        }
    }
}

/// Sends an outcome to the parent process.
pub fn send_outcome(outcome: &Outcome) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", serde_json::to_string(outcome)?)?;
    Ok(out.flush()?)
}

async fn open<O: Opener>(opener: &O, phase: &Phase) -> Result<Opened, Failure> {
    measure::evict_from_page_cache(&phase.directory)?;
    let io = measure::process_io()?;
    let started = Instant::now();
    let store = opener.open(&phase.directory, phase.budget).await?;
    let open_seconds = started.elapsed().as_secs_f64();
    let found = store.get(&work::key(0)).await?;
    let first_read_seconds = started.elapsed().as_secs_f64();
    let read_bytes = measure::process_io()?.read_bytes - io.read_bytes;
    if found.is_none_or(|value| value.len() != phase.work.value_bytes) {
        return Err("the first key is missing or has a wrong length".into());
    }
    store.close().await?;
    Ok(Opened { open_seconds, first_read_seconds, read_bytes })
}

async fn memory<O: Opener>(opener: &O, phase: &Phase, gets: u64) -> Result<Resident, Failure> {
    let before = measure::resident_bytes()?;
    let store = opener.open(&phase.directory, phase.budget).await?;
    opener.wait(QUIET).await;
    let opened_bytes = measure::resident_bytes()?.saturating_sub(before);
    let mut choices = Choices::new(3);
    for _ in 0..gets {
        let number = choices.below(phase.work.keys);
        let found = store.get(&work::key(number)).await?;
        found.ok_or_else(|| format!("key {number} is missing"))?;
    }
    let after_reads_bytes = measure::resident_bytes()?.saturating_sub(before);
    store.close().await?;
    Ok(Resident { opened_bytes, after_reads_bytes })
}

async fn cold_reads<O: Opener>(opener: &O, phase: &Phase, gets: u64) -> Result<ColdReads, Failure> {
    measure::evict_from_page_cache(&phase.directory)?;
    let store = opener.open(&phase.directory, phase.budget).await?;
    // Opening the store may have filled the page cache.
    measure::evict_from_page_cache(&phase.directory)?;
    let mut choices = Choices::new(4);
    let existing: Vec<u64> = (0..gets).map(|_| choices.below(phase.work.keys)).collect();
    let hits = read_all(&store, phase, &existing, true).await?;
    let absent: Vec<u64> = existing.iter().map(|number| number + phase.work.keys).collect();
    let misses = read_all(&store, phase, &absent, false).await?;
    store.close().await?;
    Ok(ColdReads { hits, misses })
}

async fn cold_scan<O: Opener>(opener: &O, phase: &Phase) -> Result<Scanned, Failure> {
    measure::evict_from_page_cache(&phase.directory)?;
    let store = opener.open(&phase.directory, phase.budget).await?;
    measure::evict_from_page_cache(&phase.directory)?;
    let io = measure::process_io()?;
    let started = Instant::now();
    let found = store.scan().await?;
    let seconds = started.elapsed().as_secs_f64();
    let read_bytes = measure::process_io()?.read_bytes - io.read_bytes;
    if found != (phase.work.keys, phase.work.keys * phase.work.value_bytes as u64) {
        return Err(format!("the scan found {} keys and {} bytes of values", found.0, found.1).into());
    }
    store.close().await?;
    Ok(Scanned { seconds, read_bytes })
}

/// Reads keys one at a time. Each must have its loaded value if `must_exist` is set, and be absent otherwise.
async fn read_all<S: Store>(
    store: &S,
    phase: &Phase,
    numbers: &[u64],
    must_exist: bool,
) -> Result<ReadCost, Failure> {
    let mut latencies = Histogram::<u64>::new_with_bounds(1, 60_000_000, 3)?;
    let process = measure::process_io()?;
    let device = measure::device_io(&phase.directory)?;
    let mut wrong = 0;
    for number in numbers {
        let started = Instant::now();
        let found = store.get(&work::key(*number)).await?;
        latencies.saturating_record(u64::try_from(started.elapsed().as_micros())?.max(1));
        let expected = must_exist.then(|| work::value(*number, 0, phase.work.value_bytes));
        wrong += u64::from(found != expected);
    }
    if wrong > 0 {
        return Err(format!("{wrong} reads returned a wrong result").into());
    }
    let gets = numbers.len() as f64;
    let read_bytes = measure::process_io()?.read_bytes - process.read_bytes;
    let device = measure::device_io(&phase.directory)?.zip(device);
    Ok(ReadCost {
        mean_micros: latencies.mean(),
        p50_micros: latencies.value_at_quantile(0.5),
        p99_micros: latencies.value_at_quantile(0.99),
        bytes_per_get: read_bytes as f64 / gets,
        device_reads_per_get: device.map(|(now, then)| (now.reads - then.reads) as f64 / gets),
    })
}
