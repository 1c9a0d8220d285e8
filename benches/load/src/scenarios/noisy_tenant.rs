//! The `noisy-tenant` scenario: one tenant sends a light, steady load, while another floods the cluster with large
//! writes, queries or watches, first with a rate and then without one.
//!
//! The flood has a thread of its own, so that it delays the other tenant only through the cluster.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ValueEnum;
use futures_channel::oneshot;
use futures_util::future::{Either, select, try_join_all};
use kritaclient::{Client, Error, Query, TokenPermissions, WatchOptions, parse_filter};

use super::{Results, fresh_prefix, probes};
use crate::Failure;
use crate::targets::on_tokio;

/// The rate of the quiet tenant, which is twice what it uses.
const QUIET_RATE: u32 = 2_000;

/// The size of a large write.
const VALUE_BYTES: usize = 1 << 20;

/// A token is revoked after its phase. It also expires, in case the run is interrupted.
const TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 3_600);

#[derive(clap::Args, Debug)]
#[group(id = "noisy_tenant")]
pub(super) struct Options {
    /// Run these floods (comma-separated).
    #[arg(long, value_enum, value_delimiter = ',', default_value = "writes,queries,watches")]
    flood: Vec<Flood>,
    /// Give the noisy tenant this rate, in request units per second.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000_000))]
    rate: u32,
    /// Flood with this many concurrent clients.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    clients: u32,
    /// Load this many documents for the queries and watches.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    documents: u64,
    /// Measure each phase for this many seconds, after a warm-up of a third of that.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Flood {
    /// Put values of 1 MiB.
    Writes,
    /// Count the documents that match a filter, without an index.
    Queries,
    /// Start watches that read all documents as their initial state.
    Watches,
}

/// What the phases share.
struct Tenants<'a> {
    admin: &'a Client,
    connection: kritaclient::Options,
    options: &'a Options,
    prefix: String,
}

pub(super) async fn run(
    admin: &Client,
    connection: kritaclient::Options,
    options: &Options,
) -> Result<Results, Failure> {
    let tenants = Tenants { admin, connection, options, prefix: fresh_prefix("tenants")? };
    let (name, connection) = tenants.create_token("quiet", NonZeroU32::new(QUIET_RATE)).await?;
    let results = tenants.measure(&Client::connect(connection).await?).await;
    admin.revoke_token(&name).await?;
    admin.delete_prefix(tenants.prefix).await?;
    results
}

impl Tenants<'_> {
    async fn measure(&self, quiet: &Client) -> Result<Results, Failure> {
        let document = |number: u64| {
            let value = format!(r#"{{"region":{},"text":"{}"}}"#, number % 100, "x".repeat(200));
            (Bytes::from(format!("{}noisy/documents/{number}", self.prefix)), Bytes::from(value))
        };
        let load =
            async |numbers: std::ops::Range<u64>| self.admin.put_many(numbers.map(document).collect()).await;
        probes::load(self.options.documents, load).await?;
        self.probe(quiet, self.period() / 3).await?;
        let alone_ms = self.probe(quiet, self.period()).await?;
        let mut results = vec![("alone_p99_ms", alone_ms)];
        // The floods without a rate run last, because they leave background work behind.
        for rate in [NonZeroU32::new(self.options.rate), None] {
            for flood in &self.options.flood {
                let (p99_ms, per_second) = self.probe_beside(quiet, *flood, rate).await?;
                results.extend(flood.result_names(rate).into_iter().zip([
                    p99_ms,
                    p99_ms / alone_ms,
                    per_second,
                ]));
            }
        }
        Ok(results)
    }

    /// Returns the quiet tenant's p99 latency in milliseconds, and the flood's operations per second.
    async fn probe_beside(
        &self,
        quiet: &Client,
        flood: Flood,
        rate: Option<NonZeroU32>,
    ) -> Result<(f64, f64), Failure> {
        let (name, connection) = self.create_token("noisy", rate).await?;
        let (prefix, clients) = (format!("{}noisy/", self.prefix), self.options.clients);
        let ((stop, stopped), completed) = (oneshot::channel::<()>(), Arc::new(AtomicU64::new(0)));
        let counter = completed.clone();
        let flooding = tokio::task::spawn_blocking(move || {
            on_tokio(async {
                let client = Client::connect(connection).await?;
                let clients = (0..clients).map(|number| flood.repeat(&client, &prefix, number, &counter));
                match select(try_join_all(clients), stopped).await {
                    Either::Left((result, _)) => result.map(drop),
                    Either::Right(_) => Ok(()),
                }
            })
        });
        tokio::time::sleep(self.period() / 3).await;
        let (before, began) = (completed.load(Ordering::Relaxed), Instant::now());
        let p99_ms = self.probe(quiet, self.period()).await;
        let per_second = (completed.load(Ordering::Relaxed) - before) as f64 / began.elapsed().as_secs_f64();
        drop(stop);
        flooding.await.map_err(|error| Failure::new(format!("the flood failed: {error}")))??;
        self.admin.revoke_token(&name).await?;
        Ok((p99_ms?, per_second))
    }

    async fn probe(&self, quiet: &Client, period: Duration) -> Result<f64, Failure> {
        probes::p99_ms_over(quiet, &format!("{}quiet/", self.prefix), period).await
    }

    /// Creates a token for a tenant's prefix. Returns its name, and the options to connect with it.
    async fn create_token(
        &self,
        tenant: &str,
        rate: Option<NonZeroU32>,
    ) -> Result<(String, kritaclient::Options), Failure> {
        let (name, prefixes) =
            (fresh_prefix(tenant)?, vec![Bytes::from(format!("{}{tenant}/", self.prefix))]);
        let permissions = TokenPermissions {
            read: prefixes.clone(),
            write: prefixes,
            lifetime: Some(TOKEN_LIFETIME),
            ..Default::default()
        };
        let secret = self.admin.create_token(&name, permissions).await?;
        if let Some(rate) = rate {
            self.admin.set_token_rate(&name, rate).await?;
        }
        Ok((name, self.connection.clone().token(secret)))
    }

    fn period(&self) -> Duration {
        Duration::from_secs(self.options.seconds)
    }
}

impl Flood {
    /// Repeats the flood's operation until it fails permanently, without a pause after a temporary failure.
    async fn repeat(
        self,
        client: &Client,
        prefix: &str,
        number: u32,
        completed: &AtomicU64,
    ) -> Result<(), Failure> {
        let (value, documents) = (Bytes::from(vec![b'.'; VALUE_BYTES]), format!("{prefix}documents/"));
        let query = Query::prefix(documents.clone()).filter(parse_filter("region = 7")?);
        loop {
            let result = match self {
                Self::Writes => client.put(format!("{prefix}large/{number}"), value.clone()).await.map(drop),
                Self::Queries => client.count(query.clone()).await.map(drop),
                Self::Watches => read_initial_state(client, &documents).await,
            };
            match result {
                Ok(()) => completed.fetch_add(1, Ordering::Relaxed),
                Err(Error::Unavailable(_) | Error::UnknownOutcome(_)) => continue,
                Err(error) => return Err(error.into()),
            };
        }
    }

    /// The names of the quiet tenant's p99, of its ratio to the p99 alone, and of the flood's throughput.
    fn result_names(self, rate: Option<NonZeroU32>) -> [&'static str; 3] {
        match (self, rate) {
            (Self::Writes, Some(_)) => {
                ["writes_limited_p99_ms", "writes_limited_p99_factor", "writes_limited_per_second"]
            }
            (Self::Writes, None) => {
                ["writes_unlimited_p99_ms", "writes_unlimited_p99_factor", "writes_unlimited_per_second"]
            }
            (Self::Queries, Some(_)) => {
                ["queries_limited_p99_ms", "queries_limited_p99_factor", "queries_limited_per_second"]
            }
            (Self::Queries, None) => {
                ["queries_unlimited_p99_ms", "queries_unlimited_p99_factor", "queries_unlimited_per_second"]
            }
            (Self::Watches, Some(_)) => {
                ["watches_limited_p99_ms", "watches_limited_p99_factor", "watches_limited_per_second"]
            }
            (Self::Watches, None) => {
                ["watches_unlimited_p99_ms", "watches_unlimited_p99_factor", "watches_unlimited_per_second"]
            }
        }
    }
}

async fn read_initial_state(client: &Client, prefix: &str) -> kritaclient::Result<()> {
    let mut watch = client.watch(WatchOptions::prefix(prefix.to_owned()).initial()).await?;
    while watch.next_page().await?.resolved_version == 0 {}
    Ok(())
}
