//! The `locality` scenario: what keys gain from sharing a shard. It measures transfers and short scans inside a hash
//! tag, the same operations across shards, and the servers' CPU time for batches.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kritaclient::{Client, ScanOptions, Transaction};

use super::queries::{expect, keys_of};
use super::{Latencies, Results, fresh_prefix};
use crate::Failure;
use crate::servers::Servers;

/// The number of users, each of whom has two accounts and some orders.
const USERS: u64 = 1_000;
const ORDERS_PER_USER: u64 = 20;
const BATCH_KEYS: u64 = 100;
const VALUE: Bytes = Bytes::from_static(&[b'.'; 100]);

#[derive(clap::Args, Debug)]
#[group(id = "locality")]
pub(super) struct Options {
    /// Run each of the six measurements for this many seconds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Make transfers with this many concurrent clients.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=USERS))]
    clients: u64,
}

/// Whether the keys of a user share a hash tag.
#[derive(Clone, Copy)]
enum Layout {
    Tagged,
    Spread,
}

struct Bench<'a> {
    client: &'a Client,
    options: &'a Options,
    duration: Duration,
    prefix: String,
}

pub(super) async fn run(client: &Client, options: &Options, servers: &Servers) -> Result<Results, Failure> {
    let bench = Bench {
        client,
        options,
        duration: Duration::from_secs(options.seconds),
        prefix: fresh_prefix("locality")?,
    };
    let mut results = vec![
        ("shards", client.shards().await?.len() as f64),
        ("tagged_scan_p50_ms", bench.scan_ms(Layout::Tagged).await?),
        ("untagged_scan_p50_ms", bench.scan_ms(Layout::Spread).await?),
        ("tagged_transfers_per_second", bench.transfer_rate(Layout::Tagged).await?),
        ("cross_shard_transfers_per_second", bench.transfer_rate(Layout::Spread).await?),
    ];
    let keys = |round: u64| (0..BATCH_KEYS).map(move |key| (round % 100) * BATCH_KEYS + key);
    let keys = |round| keys(round).map(|number| Bytes::from(format!("{}batch/{number}", bench.prefix)));
    let put_many = async |round| {
        let written = client.put_many(keys(round).map(|key| (key, VALUE)).collect()).await;
        Ok(written.into_iter().try_for_each(|result| result.map(drop))?)
    };
    let get_many = async |round| {
        let read = client.get_many(keys(round).collect()).await;
        Ok(read.into_iter().try_for_each(|result| result.map(drop))?)
    };
    results.extend(bench.cpu_us(servers, put_many).await?.map(|cpu_us| ("put_100_keys_cpu_us", cpu_us)));
    results.extend(bench.cpu_us(servers, get_many).await?.map(|cpu_us| ("get_100_keys_cpu_us", cpu_us)));
    Ok(results)
}

impl Bench<'_> {
    /// The prefix of one kind of a user's keys.
    fn prefix_of(&self, kind: &str, user: u64, layout: Layout) -> String {
        match layout {
            Layout::Tagged => format!("{}{kind}/{{{user}}}/", self.prefix),
            Layout::Spread => format!("{}{kind}/{user}/", self.prefix),
        }
    }

    /// The median latency of listing a user's orders.
    async fn scan_ms(&self, layout: Layout) -> Result<f64, Failure> {
        let orders = |user| {
            let prefix = self.prefix_of("order", user, layout);
            (0..ORDERS_PER_USER).map(move |number| Bytes::from(format!("{prefix}{number:02}")))
        };
        for written in
            self.client.put_many((0..USERS).flat_map(orders).map(|key| (key, VALUE)).collect()).await
        {
            written?;
        }
        let (end, mut latencies) = (Instant::now() + self.duration, Latencies::default());
        for user in (0..USERS).cycle().take_while(|_| Instant::now() < end) {
            let began = Instant::now();
            let range = ScanOptions::prefix(self.prefix_of("order", user, layout));
            let mut scan = self.client.scan(range.limit(ORDERS_PER_USER));
            let keys = keys_of(async || scan.next().await).await?;
            latencies.record(began.elapsed());
            expect("orders", &keys, &orders(user).collect())?;
        }
        Ok(latencies.quantile_ms(0.5))
    }

    /// The rate of transfers between the two accounts of a user. Without a tag, only users whose accounts are on two
    /// shards take part.
    async fn transfer_rate(&self, layout: Layout) -> Result<f64, Failure> {
        let shards = self.client.shards().await?;
        let shard_of = |key: &str| {
            let position = krita_proto::placement::KeyPlacement::HashTag.position(key.as_bytes());
            shards.iter().position(|shard| shard.hash_range.contains(position))
        };
        let accounts = |user| ["cash", "savings"].map(|name| self.prefix_of("account", user, layout) + name);
        let takes_part =
            |[from, to]: &[String; 2]| matches!(layout, Layout::Tagged) || shard_of(from) != shard_of(to);
        let pairs: Vec<_> = (0..USERS).map(accounts).filter(takes_part).collect();
        let (began, done) = (Instant::now(), Cell::new(0_u32));
        let transfer_repeatedly = async |first: u64| {
            let own = pairs.iter().skip(first as usize).step_by(self.options.clients as usize);
            for [from, to] in own.cycle().take_while(|_| began.elapsed() < self.duration) {
                let transfer = async |transaction: &mut Transaction| {
                    transaction.add(from.clone(), -1);
                    transaction.add(to.clone(), 1);
                    Ok(())
                };
                self.client.transact(transfer).await?;
                done.set(done.get() + 1);
            }
            Ok::<_, Failure>(())
        };
        try_join_all((0..self.options.clients).map(transfer_repeatedly)).await?;
        Ok(f64::from(done.get()) / began.elapsed().as_secs_f64())
    }

    /// The servers' mean CPU time for an operation, if their process ids are known.
    async fn cpu_us(
        &self,
        servers: &Servers,
        operation: impl AsyncFn(u64) -> Result<(), Failure>,
    ) -> Result<Option<f64>, Failure> {
        let (began, before, mut rounds) = (Instant::now(), servers.sample().cpu_time, 0);
        while rounds == 0 || began.elapsed() < self.duration {
            operation(rounds).await?;
            rounds += 1;
        }
        let used = servers.sample().cpu_time.zip(before).map(|(after, before)| after - before);
        Ok(used.map(|used| used.as_micros() as f64 / rounds as f64))
    }
}
