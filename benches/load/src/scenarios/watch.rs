//! The `watch` scenario: writers put numbered values under a prefix while watchers follow it.
//!
//! Latency is measured at the first watcher, which must receive every acknowledged put exactly once.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::future::try_join_all;
use futures_util::stream::{self, FuturesUnordered, LocalBoxStream, StreamExt as _, TryStreamExt as _};

use super::{Database, Latencies, Results, fresh_prefix};
use crate::Failure;
use crate::servers::{Sample, Servers};

const KEYS: usize = 10_000;
const VALUE_BYTES: usize = 100;
const WATCHES_STARTED_AT_ONCE: usize = 64;
const WARM_UP: Duration = Duration::from_secs(1);

/// How long the first watcher may take to catch up after the last put.
const CATCH_UP_MAX: Duration = Duration::from_secs(120);

#[derive(clap::Args, Debug)]
#[group(id = "watch")]
pub(super) struct Options {
    /// Watch the prefix that is written this many times.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=100_000))]
    watchers: u32,
    /// Also watch this many different prefixes that are not written.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=100_000))]
    idle_watchers: u32,
    /// Put from this many concurrent clients.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(..=4_096))]
    writers: u32,
    /// Start this many puts per second in total (default: as many as possible).
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Measure for this many seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

/// When one put was sent, acknowledged and delivered.
struct Put {
    sent: Instant,
    acknowledged: Option<Instant>,
    delivered: Option<Instant>,
}

#[derive(Default)]
struct Timeline {
    /// All puts, indexed by the number that each one stores in its value.
    puts: Vec<Put>,
    acknowledged: usize,
    /// `delivered` counts the first watcher's events, and `events` counts those of all watchers.
    delivered: usize,
    events: usize,
}

/// A snapshot of the counters.
struct Reading {
    at: Instant,
    started: usize,
    acknowledged: usize,
    events: usize,
    servers: Sample,
}

pub(super) async fn run(
    database: &impl Database,
    options: &Options,
    servers: &Servers,
) -> Result<Results, Failure> {
    let prefix = fresh_prefix("watch")?;
    let unwatched = servers.sample();
    let idle = fresh_prefix("idle")?;
    let prefixes = (0..options.watchers).map(|_| prefix.clone());
    let prefixes = prefixes.chain((0..options.idle_watchers).map(|number| format!("{idle}{number}/")));
    let starting = prefixes.zip(0..).map(|(prefix, client)| database.watch(client, prefix.into()));
    let watches: Vec<_> = stream::iter(starting).buffered(WATCHES_STARTED_AT_ONCE).try_collect().await?;

    let timeline = RefCell::new(Timeline::default());
    let mut watchers: FuturesUnordered<_> =
        watches.into_iter().enumerate().map(|(number, watch)| follow(number, watch, &timeline)).collect();
    let [from, to] = tokio::select! {
        readings = write(database, options, &prefix, servers, &timeline) => readings?,
        Some(failure) = watchers.next() => return Err(failure),
    };

    let seconds = (to.at - from.at).as_secs_f64();
    let mut results = vec![
        ("puts_per_second", (to.acknowledged - from.acknowledged) as f64 / seconds),
        ("events_per_second", (to.events - from.events) as f64 / seconds),
    ];
    results.extend(latencies(&timeline.borrow().puts[from.started..to.started]));
    let cpu = to.servers.cpu_time.zip(from.servers.cpu_time).map(|(to, from)| (to - from).as_secs_f64());
    results.extend(cpu.map(|cpu| ("server_cpu_percent", 100.0 * cpu / seconds)));
    let growth_mib =
        |to: Option<u64>, from: Option<u64>| Some((to? as f64 - from? as f64) / f64::from(1 << 20));
    results
        .extend(growth_mib(to.servers.memory, unwatched.memory).map(|mib| ("server_memory_growth_mib", mib)));
    let written = growth_mib(to.servers.disk_written, from.servers.disk_written);
    results.extend(written.map(|mib| ("server_disk_mib_per_second", mib / seconds)));
    Ok(results)
}

/// Runs the writers, and waits until the first watcher has caught up. Returns the counters at the start and end of the
/// measured period.
async fn write(
    database: &impl Database,
    options: &Options,
    prefix: &str,
    servers: &Servers,
    timeline: &RefCell<Timeline>,
) -> Result<[Reading; 2], Failure> {
    let start = Instant::now();
    let end = start + WARM_UP + Duration::from_secs(options.seconds);
    let writer = async |client: u32| {
        for round in 0u64.. {
            if let Some(rate) = options.rate {
                let turn = round * u64::from(options.writers) + u64::from(client);
                let due = start + Duration::from_secs_f64(turn as f64 / f64::from(rate));
                tokio::time::sleep_until(due.min(end).into()).await;
            }
            if Instant::now() >= end {
                break;
            }
            put_next(database, client, prefix, timeline).await?;
        }
        Ok::<_, Failure>(())
    };
    let read_at = async |at: Instant| {
        tokio::time::sleep_until(at.into()).await;
        let Timeline { puts, acknowledged, events, .. } = &*timeline.borrow();
        let (started, servers) = (puts.len(), servers.sample());
        Reading { at: Instant::now(), started, acknowledged: *acknowledged, events: *events, servers }
    };
    let writers = try_join_all((0..options.writers).map(&writer));
    let (written, from, to) = tokio::join!(writers, read_at(start + WARM_UP), read_at(end));
    written?;
    let missing = || timeline.borrow().acknowledged - timeline.borrow().delivered;
    while options.watchers > 0 && missing() > 0 {
        if end.elapsed() > CATCH_UP_MAX {
            return Err(Failure::new(format!("{} acknowledged puts were not delivered", missing())));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok([from, to])
}

async fn put_next(
    database: &impl Database,
    client: u32,
    prefix: &str,
    timeline: &RefCell<Timeline>,
) -> Result<(), Failure> {
    let number = timeline.borrow().puts.len();
    let mut value = BytesMut::with_capacity(VALUE_BYTES);
    value.put_u64(number as u64);
    value.resize(VALUE_BYTES, b'.');
    timeline.borrow_mut().puts.push(Put { sent: Instant::now(), acknowledged: None, delivered: None });
    database.put(client, format!("{prefix}{}", number % KEYS).into(), value.freeze()).await?;
    let mut timeline = timeline.borrow_mut();
    timeline.puts[number].acknowledged = Some(Instant::now());
    timeline.acknowledged += 1;
    Ok(())
}

/// Counts a watcher's events until its watch fails.
async fn follow(
    watcher: usize,
    mut watch: LocalBoxStream<'static, Result<Vec<Bytes>, Failure>>,
    timeline: &RefCell<Timeline>,
) -> Failure {
    loop {
        let values = match watch.next().await {
            Some(Ok(values)) => values,
            Some(Err(failure)) => return failure,
            None => return Failure::new("the server ended a watch"),
        };
        let (mut timeline, now) = (timeline.borrow_mut(), Instant::now());
        timeline.events += values.len();
        for value in values.iter().filter(|_| watcher == 0) {
            let number = value.first_chunk().map(|number| u64::from_be_bytes(*number) as usize);
            let Some(put) = number.and_then(|number| timeline.puts.get_mut(number)) else {
                return Failure::new("a watch delivered a value that was never written");
            };
            if put.delivered.replace(now).is_some() {
                return Failure::new("a watch delivered a change twice");
            }
            timeline.delivered += 1;
        }
    }
}

/// An event that arrives before its put's acknowledgement counts as a latency of zero.
fn latencies(puts: &[Put]) -> Results {
    let (mut from_acknowledgement, mut from_request) = (Latencies::default(), Latencies::default());
    for put in puts {
        if let (Some(acknowledged), Some(delivered)) = (put.acknowledged, put.delivered) {
            from_acknowledgement.record(delivered.saturating_duration_since(acknowledged));
            from_request.record(delivered - put.sent);
        }
    }
    if from_request.count() == 0.0 {
        return Vec::new();
    }
    vec![
        ("ack_to_event_p50_ms", from_acknowledgement.quantile_ms(0.5)),
        ("ack_to_event_p99_ms", from_acknowledgement.quantile_ms(0.99)),
        ("put_to_event_p50_ms", from_request.quantile_ms(0.5)),
        ("put_to_event_p99_ms", from_request.quantile_ms(0.99)),
    ]
}
