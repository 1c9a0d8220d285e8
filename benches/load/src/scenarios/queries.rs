//! The `queries` scenario: lookups by index, filters, reverse scans, and what an index costs a put. Every result is
//! checked against the documents that were loaded.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kritaclient::{Client, Field, Path, Query, ScanOptions};

use super::{Latencies, Results, fresh_prefix, probes};
use crate::Failure;
use crate::servers::Servers;

const DOCUMENT_BYTES: usize = 300;

/// The number of distinct values of `region`.
const REGIONS: u64 = 100;

/// The number of requests from which each median is computed.
const SAMPLES: u64 = 1_000;

const BUILD_TIME_MAX: Duration = Duration::from_secs(3_600);

/// The load for measuring the CPU time of a put: the number of writers, the puts per writer and round, and the rounds
/// per prefix.
const WRITERS: u64 = 64;
const PUTS_PER_WRITER: u64 = 500;
const PUT_ROUNDS: u64 = 3;

/// The pause that lets background work, such as index cleanup, finish.
const SETTLE_TIME: Duration = Duration::from_secs(2);

#[derive(clap::Args, Debug)]
#[group(id = "queries")]
pub(super) struct Options {
    /// Load this many documents of 300 bytes.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..=99_999_999))]
    documents: u64,
    /// Measure only the index build and the lookups, and keep the documents.
    #[arg(long)]
    lookups_only: bool,
}

/// The documents under one prefix.
struct Documents<'a> {
    client: &'a Client,
    prefix: String,
    count: u64,
}

pub(super) async fn run(client: &Client, options: &Options, servers: &Servers) -> Result<Results, Failure> {
    let documents = Documents { client, prefix: fresh_prefix("documents")?, count: options.documents };
    let pair = |number| (documents.key(number), document(number, 0));
    probes::load(documents.count, async |numbers| client.put_many(numbers.map(pair).collect()).await).await?;

    let (index, began) = (documents.prefix.replace('/', "_"), Instant::now());
    let email = Path::parse("email").expect("the path is valid");
    client.create_index(&index, documents.prefix.clone(), &email).await?;
    client.wait_for_index(&index, BUILD_TIME_MAX).await?;
    let mut results = vec![("index_build_seconds", began.elapsed().as_secs_f64())];
    tokio::time::sleep(SETTLE_TIME).await;
    results.extend(documents.lookups().await?);
    if options.lookups_only {
        return Ok(results);
    }
    results.extend(documents.ends().await?);
    results.extend(documents.full_reads().await?);
    results.extend(documents.interference().await?);
    results.extend(documents.put_costs(servers).await?);
    client.drop_index(&index).await?;
    let began = Instant::now();
    expect("deleted keys", client.delete_prefix(documents.prefix.clone()).await?, documents.count)?;
    results.push(("delete_seconds", began.elapsed().as_secs_f64()));
    Ok(results)
}

impl Documents<'_> {
    fn key(&self, number: u64) -> Bytes {
        format!("{}{number:08}", self.prefix).into()
    }

    fn query(&self) -> Query {
        Query::prefix(self.prefix.clone())
    }

    /// Maps a sample number to a document number, so that consecutive samples are spread over all documents.
    fn scattered(&self, sample: u64) -> u64 {
        sample.wrapping_mul(0x9e37_79b9_7f4a_7c15) % self.count
    }

    /// Alternates between gets and equality queries, each of a different document.
    async fn lookups(&self) -> Result<Results, Failure> {
        let (mut gets, mut queries) = (Latencies::default(), Latencies::default());
        for sample in 0..SAMPLES {
            let found = timed(&mut gets, self.client.get(self.key(self.scattered(SAMPLES + sample)))).await?;
            expect("existence of a key", found.is_some(), true)?;
            let number = self.scattered(sample);
            let query = self.query().filter(Field::new("email").equals(email(number, 0)));
            let page = timed(&mut queries, self.client.query_page(query)).await?;
            expect(
                "keys by index",
                page.items.into_iter().map(|(key, _)| key).collect(),
                vec![self.key(number)],
            )?;
        }
        Ok(vec![("get_p50_ms", gets.quantile_ms(0.5)), ("by_index_p50_ms", queries.quantile_ms(0.5))])
    }

    /// Alternates between scans of the first and of the last ten keys.
    async fn ends(&self) -> Result<Results, Failure> {
        let (mut first, mut last) = (Latencies::default(), Latencies::default());
        let options = || ScanOptions::prefix(self.prefix.clone()).limit(10);
        for _ in 0..SAMPLES {
            let (mut forward, mut reverse) =
                (self.client.scan(options()), self.client.scan_reverse(options()));
            let keys = timed(&mut first, keys_of(async || forward.next().await)).await?;
            expect("first keys", keys, (0..10).map(|number| self.key(number)).collect())?;
            let keys = timed(&mut last, keys_of(async || reverse.next().await)).await?;
            expect("last keys", keys, (1..=10).map(|back| self.key(self.count - back)).collect())?;
        }
        Ok(vec![("first_ten_p50_ms", first.quantile_ms(0.5)), ("last_ten_p50_ms", last.quantile_ms(0.5))])
    }

    /// Measures a filter without an index, and a count.
    async fn full_reads(&self) -> Result<Results, Failure> {
        let began = Instant::now();
        let mut matches = self.client.query(self.query().filter(Field::new("region").equals(0)));
        let keys = keys_of(async || matches.next().await).await?;
        expect("matches", keys.len() as u64, self.count.div_ceil(REGIONS))?;
        let (filtered, began) = (began.elapsed(), Instant::now());
        expect("count", self.client.count(self.query()).await?, self.count)?;
        Ok(vec![("filter_seconds", filtered.as_secs_f64()), ("count_seconds", began.elapsed().as_secs_f64())])
    }

    /// Measures the latency of other requests, with and without a background loop of queries that match nothing.
    async fn interference(&self) -> Result<Results, Failure> {
        let (probed, mut pages) = (fresh_prefix("probe")?, Latencies::default());
        let alone = probes::p99_ms(self.client, &probed).await?;
        let is_done = Cell::new(false);
        let probing = async {
            let p99 = probes::p99_ms(self.client, &probed).await;
            is_done.set(true);
            p99
        };
        let querying = async {
            let start = || self.client.query(self.query().filter(Field::new("region").equals(REGIONS)));
            let mut results = start();
            while !is_done.get() {
                match timed(&mut pages, results.next_page()).await.transpose()? {
                    Some(page) => expect("matches", page.items.len(), 0)?,
                    None => results = start(),
                }
            }
            Ok(())
        };
        let (beside, ()) = tokio::try_join!(probing, querying)?;
        Ok(vec![
            ("p99_alone_ms", alone),
            ("p99_beside_query_ms", beside),
            ("longest_page_ms", pages.quantile_ms(1.0)),
        ])
    }

    /// Measures the servers' CPU time per put in two cases: when the prefix has no index, and when the put changes an
    /// indexed field.
    async fn put_costs(&self, servers: &Servers) -> Result<Results, Failure> {
        let plain = Documents { prefix: fresh_prefix("plain")?, ..*self };
        let mut totals = [Duration::ZERO; 2];
        for round in 1..=PUT_ROUNDS {
            for (documents, total) in [&plain, self].into_iter().zip(&mut totals) {
                let Some(before) = servers.sample().cpu_time else { return Ok(Vec::new()) };
                try_join_all((0..WRITERS).map(|writer| documents.overwrite(writer, round))).await?;
                tokio::time::sleep(SETTLE_TIME).await;
                *total += servers.sample().cpu_time.unwrap_or(before) - before;
            }
        }
        let [plain, indexed] =
            totals.map(|total| total.as_micros() as f64 / (PUT_ROUNDS * WRITERS * PUTS_PER_WRITER) as f64);
        Ok(vec![("plain_put_cpu_us", plain), ("indexed_put_cpu_us", indexed)])
    }

    async fn overwrite(&self, writer: u64, round: u64) -> Result<(), Failure> {
        for put in 0..PUTS_PER_WRITER {
            let number = self.scattered((round * WRITERS + writer) * PUTS_PER_WRITER + put);
            self.client.put(self.key(number), document(number, round)).await?;
        }
        Ok(())
    }
}

/// Returns a unique email address. The addresses sort in an order that is unrelated to that of the keys.
fn email(number: u64, revision: u64) -> String {
    format!("{:08x}.{revision}@example.org", (number as u32).wrapping_mul(0x9e37_79b1))
}

fn document(number: u64, revision: u64) -> Bytes {
    let (email, region, amount) = (email(number, revision), number % REGIONS, number % 9_973);
    let fields = [
        format!(r#"{{"id":{number},"name":"Customer {number}","email":"{email}","status":"open","#),
        format!(
            r#""amount":{amount}.50,"address":{{"street":"{amount} Main Street","city":"Springfield"}},"#
        ),
        format!(r#""tags":["retail","web"],"region":{region},"note":""#),
    ]
    .concat();
    format!("{fields:.<width$}\"}}", width = DOCUMENT_BYTES - 2).into()
}

pub(super) async fn keys_of(
    mut next: impl AsyncFnMut() -> Option<kritaclient::Result<kritaclient::ScanItem>>,
) -> Result<Vec<Bytes>, Failure> {
    let mut keys = Vec::new();
    while let Some(item) = next().await {
        keys.push(item?.key);
    }
    Ok(keys)
}

async fn timed<T>(latencies: &mut Latencies, request: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let result = request.await;
    latencies.record(began.elapsed());
    result
}

pub(super) fn expect<T: PartialEq + std::fmt::Debug>(
    what: &str,
    found: T,
    expected: T,
) -> Result<(), Failure> {
    match found == expected {
        true => Ok(()),
        false => Err(Failure::new(format!("wrong {what}: found {found:?}, expected {expected:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_documents_are_json_of_the_expected_size() {
        for number in [0, 99_999_999] {
            let bytes = document(number, 3);
            let parsed: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
            assert_eq!((bytes.len(), &parsed["email"]), (DOCUMENT_BYTES, &email(number, 3).into()));
        }
    }
}
