//! The `split` scenario: fills one shard, and measures the latency of puts before and while it splits. The puts run at
//! half of the highest rate, on keys of all shards.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use krita_proto::placement::KeyPlacement;
use kritaclient::admin::{TransferAim, is_active, job_state};
use kritaclient::{Client, HashRange};

use super::{Latencies, Results, fresh_prefix, probes};
use crate::Failure;
use crate::values::{Random, mixed};

/// The number of writers that measure the highest rate. Each has one put in flight.
const FULL_LOAD_WRITERS: u32 = 64;

/// The number of writers that share the paced puts: enough that a slow put delays no other.
const PACED_WRITERS: u32 = 1_024;

const PUT_KEYS: u64 = 100_000;
static PUT_VALUE: [u8; 100] = [b'.'; 100];

const JOB_POLL_INTERVAL: Duration = Duration::from_millis(100);
const JOB_TIME_MAX: Duration = Duration::from_secs(3_600);

#[derive(clap::Args, Debug)]
#[group(id = "split")]
pub(super) struct Options {
    /// Load this many MiB into the shard.
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    mib: u64,
    /// Set the size of the loaded values in bytes.
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(16..=16_384))]
    value_size: u64,
    /// Rest after loading, measure the full load, and measure the normal latency, for this many seconds each.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Start this many puts per second (default: half of the full load).
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rate: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Normal,
    /// The phase from the split request until the shard map changes.
    Copying,
    /// The phase from the change of the shard map until the job ends.
    Purging,
    Done,
}

/// The put workload. It records each put's latency under the phase in which the put ended.
struct Puts<'a> {
    client: &'a Client,
    prefix: String,
    phase: Cell<Phase>,
    normal: RefCell<Latencies>,
    copying: RefCell<Latencies>,
    /// Latencies during the copying and purging phases combined.
    splitting: RefCell<Latencies>,
}

pub(super) async fn run(client: &Client, options: &Options) -> Result<Results, Failure> {
    let widest = client.shards().await?.into_iter().max_by_key(|shard| shard.hash_range.width());
    let shard = widest.ok_or_else(|| Failure::new("the cluster has no shards"))?;
    fill(client, options, shard.hash_range).await?;
    let period = Duration::from_secs(options.seconds);
    tokio::time::sleep(period).await;

    let puts = Puts {
        client,
        prefix: fresh_prefix("put")?,
        phase: Cell::new(Phase::Normal),
        normal: RefCell::default(),
        copying: RefCell::default(),
        splitting: RefCell::default(),
    };
    let full_rate = puts.full_rate(period).await?;
    let rate = options.rate.map_or(full_rate / 2.0, f64::from);
    let splitting = async {
        tokio::time::sleep(period).await;
        split(client, shard.number, &puts.phase).await
    };
    let ((), (copy_time, job_time)) = tokio::try_join!(puts.run_paced(rate), splitting)?;
    Ok(vec![
        ("full_puts_per_second", full_rate),
        ("paced_puts_per_second", rate),
        ("p99_normal_ms", puts.normal.borrow().quantile_ms(0.99)),
        ("p99_split_ms", puts.splitting.borrow().quantile_ms(0.99)),
        ("p99_copying_ms", puts.copying.borrow().quantile_ms(0.99)),
        ("longest_normal_ms", puts.normal.borrow().quantile_ms(1.0)),
        ("longest_split_ms", puts.splitting.borrow().quantile_ms(1.0)),
        ("copying_seconds", copy_time.as_secs_f64()),
        ("split_seconds", job_time.as_secs_f64()),
    ])
}

/// Writes random values to keys in the hash range.
async fn fill(client: &Client, options: &Options, range: HashRange) -> Result<(), Failure> {
    let prefix = fresh_prefix("filler")?;
    let pair = |number: u64| {
        let mut keys = (0..u64::MAX).map(|salt| format!("{prefix}{number:010}/{salt}"));
        let key = keys
            .find(|key| range.contains(KeyPlacement::HashTag.position(key.as_bytes())))
            .expect("some key hashes into the range");
        let mut random = Random::new(mixed(number));
        let words = std::iter::repeat_with(|| random.draw().to_le_bytes());
        (Bytes::from(key), words.flatten().take(options.value_size as usize).collect::<Bytes>())
    };
    let keys = (options.mib << 20) / options.value_size;
    probes::load(keys, async |numbers| client.put_many(numbers.map(pair).collect()).await).await
}

/// Splits the shard. Returns the times until the map changed, and until the job ended.
async fn split(client: &Client, shard: u32, phase: &Cell<Phase>) -> Result<(Duration, Duration), Failure> {
    phase.set(Phase::Copying);
    let (began, mut copy_time) = (Instant::now(), None);
    let number = client.split_shard(shard, None).await?;
    while began.elapsed() < JOB_TIME_MAX {
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
        let jobs = client.read_cluster(true).await?.jobs;
        let Some(job) = jobs.iter().find(|job| job.job == number) else { continue };
        if TransferAim::of(job).is_some_and(|aim| aim.phase == Some("purging")) {
            copy_time.get_or_insert(began.elapsed());
            phase.set(Phase::Purging);
        }
        if !is_active(job) {
            phase.set(Phase::Done);
            return match job_state(job) {
                "done" => Ok((copy_time.unwrap_or(began.elapsed()), began.elapsed())),
                state => Err(Failure::new(format!("the split ended as {state}: {}", job.failure))),
            };
        }
    }
    Err(Failure::new("the split did not end within an hour"))
}

impl Puts<'_> {
    async fn put(&self, random: &mut Random) -> Result<(), Failure> {
        let key = format!("{}{}", self.prefix, random.below(PUT_KEYS));
        self.client.put(key, Bytes::from_static(&PUT_VALUE)).await?;
        Ok(())
    }

    /// Measures the puts per second in a closed loop.
    async fn full_rate(&self, period: Duration) -> Result<f64, Failure> {
        let (began, count) = (Instant::now(), Cell::new(0u64));
        let write = async |writer: u32| {
            let mut random = Random::new(mixed(writer.into()));
            while began.elapsed() < period {
                self.put(&mut random).await?;
                count.set(count.get() + 1);
            }
            Ok::<_, Failure>(())
        };
        try_join_all((0..FULL_LOAD_WRITERS).map(&write)).await?;
        Ok(count.get() as f64 / began.elapsed().as_secs_f64())
    }

    /// Runs an open loop until the split has ended.
    async fn run_paced(&self, rate: f64) -> Result<(), Failure> {
        let writers = PACED_WRITERS.min(rate.ceil() as u32);
        let (start, interval) = (Instant::now(), Duration::from_secs_f64(f64::from(writers) / rate));
        let write = async |writer: u32| {
            let mut random = Random::new(mixed(writer.into()));
            let mut due = start + interval * writer / writers;
            while self.phase.get() != Phase::Done {
                let began = probes::wait_until(due).await;
                self.put(&mut random).await?;
                self.record(began.elapsed());
                due += interval;
            }
            Ok::<_, Failure>(())
        };
        try_join_all((0..writers).map(&write)).await.map(drop)
    }

    fn record(&self, latency: Duration) {
        match self.phase.get() {
            Phase::Normal => self.normal.borrow_mut().record(latency),
            Phase::Copying => {
                self.copying.borrow_mut().record(latency);
                self.splitting.borrow_mut().record(latency);
            }
            Phase::Purging => self.splitting.borrow_mut().record(latency),
            Phase::Done => {}
        }
    }
}
