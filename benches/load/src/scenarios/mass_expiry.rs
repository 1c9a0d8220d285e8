//! The `mass-expiry` scenario: many keys expire in the same millisecond, while other keys get a steady load.

use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use kritaclient::{Client, Expiry, ScanOptions};

use super::probes::{self, PERIOD};
use super::{Results, fresh_prefix};
use crate::Failure;

/// The expired keys count as reclaimed once the indexes hold no more than this fraction of them.
const RECLAIMED_SHARE: f64 = 0.05;
const RECLAIM_TIME_MAX: Duration = Duration::from_secs(600);

#[derive(clap::Args, Debug)]
#[group(id = "mass_expiry")]
pub(super) struct Options {
    /// Let this many keys expire.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..=50_000_000))]
    keys: u64,
    /// Set the value size in bytes.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(..=4_096))]
    value_size: u32,
    /// Let the keys expire this many seconds after the start. Loading must end ten seconds earlier.
    #[arg(long, default_value_t = 45, value_parser = clap::value_parser!(u64).range(11..=3_600))]
    after: u64,
}

/// The storage usage of all nodes.
#[derive(Clone, Copy, Default)]
struct Usage {
    keys: f64,
    disk_mib: f64,
}

pub(super) async fn run(client: &Client, options: &Options) -> Result<Results, Failure> {
    let (prefix, probed) = (fresh_prefix("expiring")?, fresh_prefix("probe")?);
    let empty = usage(client).await?;
    let after = Duration::from_secs(options.after);
    let log_time = UNIX_EPOCH + Duration::from_millis(client.cluster_status().await?.log_time_ms);
    let deadline = Instant::now() + after;
    load(client, options, &prefix, Expiry::At(log_time + after)).await?;
    if Instant::now() > deadline - PERIOD {
        return Err(Failure::new("cannot load the keys ten seconds before they expire: raise --after"));
    }
    let loaded = usage(client).await?;
    tokio::time::sleep_until((deadline - PERIOD).into()).await;

    let baseline_ms = probes::p99_ms(client, &probed).await?;
    let (mut worst_ms, mut current) = (0f64, loaded);
    while current.keys - empty.keys > RECLAIMED_SHARE * (loaded.keys - empty.keys) {
        if deadline.elapsed() > RECLAIM_TIME_MAX {
            return Err(Failure::new("the expired keys were not reclaimed within ten minutes"));
        }
        worst_ms = worst_ms.max(probes::p99_ms(client, &probed).await?);
        current = usage(client).await?;
    }
    let reclaimed_after = deadline.elapsed();
    if client.scan(ScanOptions::prefix(prefix)).next().await.transpose()?.is_some() {
        return Err(Failure::new("a scan returned an expired key"));
    }
    Ok(vec![
        ("p99_before_ms", baseline_ms),
        ("p99_worst_period_ms", worst_ms),
        ("reclaimed_after_seconds", reclaimed_after.as_secs_f64()),
        ("disk_before_mib", empty.disk_mib),
        ("disk_loaded_mib", loaded.disk_mib),
        ("disk_after_mib", current.disk_mib),
    ])
}

async fn load(client: &Client, options: &Options, prefix: &str, expiry: Expiry) -> Result<(), Failure> {
    let value = Bytes::from(vec![b'.'; options.value_size as usize]);
    let put = |number: u64| (Bytes::from(format!("{prefix}{number}")), value.clone(), expiry);
    probes::load(options.keys, async |numbers| client.put_many_expiring(numbers.map(put).collect()).await)
        .await
}

async fn usage(client: &Client) -> Result<Usage, Failure> {
    let mut usage = Usage::default();
    for member in client.cluster_status().await?.members {
        let status = client.node_status(&member.address).await?;
        usage.keys += status.shards.iter().map(|shard| shard.keys as f64).sum::<f64>();
        usage.disk_mib +=
            status.storage.map_or(0, |storage| storage.stored_bytes) as f64 / f64::from(1 << 20);
    }
    Ok(usage)
}
