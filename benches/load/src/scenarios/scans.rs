//! The `scans` scenario: the latency and the servers' CPU time of a prefix scan with a limit of ten. The client library
//! sends one request to each shard, and older clients send one for each slice.

use std::time::{Duration, Instant};

use bytes::Bytes;
use krita_runtime::glommio::{NodeOptions, block_on};
use kritaclient::{Client, ScanOptions};

use super::queries::{expect, keys_of};
use super::{Latencies, Results, fresh_prefix, probes};
use crate::Failure;
use crate::servers::Servers;
use crate::targets::ClientSettings;
use crate::targets::native::Native;

const LIMIT: u32 = 10;
const VALUE_BYTES: usize = 100;

/// The pause after the load, which lets the nodes finish their background work.
const SETTLE_TIME: Duration = Duration::from_secs(2);

#[derive(clap::Args, Debug)]
#[group(id = "short_scans")]
pub(super) struct Options {
    /// Load this many keys under the prefix.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(10..=99_999_999))]
    keys: u64,
    /// Measure this many scans of each kind.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    scans: u32,
}

/// A series of scans of one prefix, which run one at a time.
struct Series {
    prefix: String,
    scans: u32,
    servers: Servers,
}

/// The median latency of a scan. Also the servers' mean CPU time per scan, if their process ids are known.
struct Cost {
    p50_ms: f64,
    cpu_us: Option<f64>,
}

pub(super) async fn run(
    client: &Client,
    settings: ClientSettings,
    options: &Options,
    servers: &Servers,
) -> Result<Results, Failure> {
    let series = Series { prefix: fresh_prefix("scanned")?, scans: options.scans, servers: servers.clone() };
    let value = Bytes::from(vec![b'.'; VALUE_BYTES]);
    let pair = |number| (series.key(number), value.clone());
    probes::load(options.keys, async |numbers| client.put_many(numbers.map(pair).collect()).await).await?;
    tokio::time::sleep(SETTLE_TIME).await;

    let scan = async || {
        let mut scan = client.scan(ScanOptions::prefix(series.prefix.clone()).limit(LIMIT.into()));
        keys_of(async || scan.next().await).await
    };
    let by_shard = series.measure(scan).await?;
    let joined = tokio::task::spawn_blocking(move || series.measure_by_slice(settings)).await;
    let by_slice =
        joined.map_err(|error| Failure::new(format!("the scans of an old client failed: {error}")))??;

    let mut results = vec![
        ("shards", client.shards().await?.len() as f64),
        ("scan_p50_ms", by_shard.p50_ms),
        ("scan_by_slice_p50_ms", by_slice.p50_ms),
    ];
    results.extend(by_shard.cpu_us.map(|cpu_us| ("scan_cpu_us", cpu_us)));
    results.extend(by_slice.cpu_us.map(|cpu_us| ("scan_by_slice_cpu_us", cpu_us)));
    Ok(results)
}

impl Series {
    fn key(&self, number: u64) -> Bytes {
        format!("{}{number:08}", self.prefix).into()
    }

    async fn measure(&self, scan: impl AsyncFn() -> Result<Vec<Bytes>, Failure>) -> Result<Cost, Failure> {
        let expected: Vec<Bytes> = (0..u64::from(LIMIT)).map(|number| self.key(number)).collect();
        let (before, mut latencies) = (self.servers.sample().cpu_time, Latencies::default());
        for _ in 0..self.scans {
            let began = Instant::now();
            let keys = scan().await?;
            latencies.record(began.elapsed());
            expect("first keys", &keys, &expected)?;
        }
        let used = self.servers.sample().cpu_time.zip(before).map(|(after, before)| after - before);
        let cpu_us = used.map(|used| used.as_micros() as f64 / f64::from(self.scans));
        Ok(Cost { p50_ms: latencies.quantile_ms(0.5), cpu_us })
    }

    /// Measures scans that send one request per slice. This call blocks, because the native driver runs on its own
    /// executor.
    fn measure_by_slice(&self, settings: ClientSettings) -> Result<Cost, Failure> {
        let cost = block_on(NodeOptions::default(), async |runtime| {
            let native = Native::connect(runtime, settings, 1).await?;
            let prefix = Bytes::from(self.prefix.clone());
            let scan = async || {
                let keys = native.scan_by_slice(&prefix, LIMIT).await;
                keys.map_err(|problem| {
                    Failure::new(format!("a scan of an old client failed: {}", problem.name))
                })
            };
            self.measure(scan).await
        });
        cost.map_err(|error| Failure::new(error.to_string()))?
    }
}
