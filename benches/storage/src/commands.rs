//! The commands. Each measures all stores in turn, and returns a report.

use std::path::PathBuf;
use std::{fmt::Write, fs};

use serde_json::json;

use crate::documents::Step;
use crate::orders::ORDER_BYTES;
use crate::phase::{ColdReads, Opened, Outcome, ReadCost, Resident, Task, Written};
use crate::report::{Report, bytes, number, ratio};
use crate::run::{Bench, Running, run_child, settings};
use crate::stores::{Budget, Failure, StoreKind};
use crate::work::{Values, Work};

const PROCESS_BYTES: &str = "process: bytes that the store's process sent to the device (/proc/self/io) until it was \
    at rest, zero-filling of new segments counted apart; device: bytes that the whole device took meanwhile, the file \
    system's journal and other processes included";

fn report(
    bench: &Bench,
    budget: Budget,
    title: String,
    columns: Vec<&'static str>,
) -> Result<Report, Failure> {
    let mut lines = Vec::new();
    for store in &bench.stores {
        lines.push(format!("{}: {}", store.name(), settings(*store, budget)?));
    }
    Ok(Report { title, notes: Vec::new(), settings: lines, columns, rows: Vec::new(), data: Vec::new() })
}

fn unexpected(outcome: &Outcome) -> Failure {
    format!("a phase returned an unexpected outcome: {outcome:?}").into()
}

/// Measures each [`Step`] with this many indexed orders.
pub fn documents(bench: &Bench, keys: u64) -> Result<Report, Failure> {
    let work = Work { keys, values: Values::Orders, value_bytes: ORDER_BYTES, batch: 100, load_batch: 100 };
    let size = keys * ORDER_BYTES as u64;
    // A tenth of the data, divided as in a node's default configuration.
    let budget = Budget { cache_bytes: size / 15, memtable_bytes: size / 30 };
    let title = format!("{} JSON orders, about {}, with two indexes.", number(keys), bytes(size));
    let columns = vec![
        "phase", "store", "took", "settled", "p99", "max", "CPU", "read", "written", "device", "disk",
        "tables", "memory",
    ];
    let mut report = report(bench, budget, title, columns)?;
    report.notes.push(format!(
        "settled: until background work had ended; p99, max: of a get or a batch of {} puts; device: written by all \
         processes and the file system's journal; tables: disk space without logs; memory: peak RSS",
        work.batch
    ));
    let remove_stores = || bench.stores.iter().try_for_each(|store| bench.finish(*store, work));
    // An interrupted run may have left some.
    remove_stores()?;
    for step in [Step::Load, Step::Get, Step::Overwrite, Step::Scan, Step::Delete] {
        let name = format!("{step:?}").to_lowercase();
        for store in &bench.stores {
            eprintln!("{}: {name}", store.name());
            let outcome = run_child(&bench.phase(*store, work, budget, Task::Documents(step)))?;
            let Outcome::Documents(cost) = outcome else { return Err(unexpected(&outcome)) };
            let millis = |micros: u64| format!("{:.2} ms", micros as f64 / 1e3);
            let (p99, max) = cost.latency_micros.unzip();
            report.rows.push(vec![
                name.clone(),
                store.name().to_owned(),
                format!("{:.2} s", cost.seconds),
                format!("{:.2} s", cost.settled_seconds),
                p99.map(millis).unwrap_or_default(),
                max.map(millis).unwrap_or_default(),
                format!("{:.2} s", cost.cpu_seconds),
                bytes(cost.read_bytes),
                bytes(cost.written_bytes),
                cost.device_written_bytes.map_or("unknown".to_owned(), bytes),
                bytes(cost.disk_bytes),
                bytes(cost.table_bytes),
                bytes(cost.memory_bytes),
            ]);
            report.data.push(json!({ "store": store, "work": work, "phase": name, "cost": cost }));
        }
    }
    remove_stores()?;
    Ok(report)
}

/// The parameters of a uniform overwrite workload.
#[derive(Clone, Debug)]
pub struct Overwriting {
    /// The average number of puts per key.
    pub rounds: f64,
    /// How many times the size on disk is sampled per round.
    pub samples_per_round: u64,
    /// The file for the samples.
    pub csv: Option<PathBuf>,
}

fn overwrite(
    bench: &Bench,
    store: StoreKind,
    work: Work,
    budget: Budget,
    overwriting: &Overwriting,
) -> Result<(Written, Written), Failure> {
    let loaded = bench.load(store, work, budget)?;
    bench.mark_modified(store, work)?;
    let puts = (work.keys as f64 * overwriting.rounds) as u64;
    let sample_every = (work.keys / overwriting.samples_per_round.max(1)).max(1);
    eprintln!("{}: overwriting {} times", store.name(), number(puts));
    let outcome = run_child(&bench.phase(store, work, budget, Task::Overwrite { puts, sample_every }))?;
    bench.finish(store, work)?;
    let Outcome::Written(written) = outcome else { return Err(unexpected(&outcome)) };
    Ok((loaded, written))
}

/// Measures the write amplification of the load and of uniform overwrites, and the space amplification.
pub fn amplification(
    bench: &Bench,
    works: &[Work],
    budget: Budget,
    overwriting: &Overwriting,
) -> Result<Report, Failure> {
    let title = format!(
        "Device bytes for each byte of keys and values: loading in random order, then {} overwrites of each key on \
         average, uniformly, a flush for every {} of them.",
        overwriting.rounds, works[0].batch
    );
    let columns = vec![
        "store",
        "keys x value",
        "load: process",
        "load: device",
        "overwrite: process",
        "overwrite: device",
        "zero-fill",
        "puts/s",
        "space: most",
        "space: at rest",
    ];
    let mut report = report(bench, budget, title, columns)?;
    report.notes.push(PROCESS_BYTES.to_owned());
    report.notes.push("space: bytes allocated by the file system / live bytes".to_owned());
    let mut csv = String::from("store,keys,value_bytes,overwrites,seconds,disk_bytes,live_bytes\n");
    for work in works {
        for store in &bench.stores {
            let (loaded, written) = overwrite(bench, *store, *work, budget, overwriting)?;
            let live = work.live_bytes();
            let most = written.samples.iter().map(|sample| sample.disk_bytes).max().unwrap_or(0);
            let net = |written: &Written| written.process_bytes.saturating_sub(written.preparation_bytes);
            let device = |written: &Written| match written.device_bytes {
                Some(bytes) => ratio(bytes.saturating_sub(written.preparation_bytes), written.user_bytes),
                None => "unknown".to_owned(),
            };
            report.rows.push(vec![
                store.name().to_owned(),
                format!("{} x {} B", number(work.keys), work.value_bytes),
                ratio(net(&loaded), loaded.user_bytes),
                device(&loaded),
                ratio(net(&written), written.user_bytes),
                device(&written),
                bytes(loaded.preparation_bytes + written.preparation_bytes),
                number((overwriting.rounds * work.keys as f64 / written.seconds) as u64),
                ratio(most, live),
                ratio(written.disk_bytes, live),
            ]);
            if !written.written_for.is_empty() {
                let parts = written.written_for.iter();
                let parts: Vec<String> = parts
                    .map(|(what, bytes)| format!("{what} {}", ratio(*bytes, written.user_bytes)))
                    .collect();
                let (name, keys) = (store.name(), number(work.keys));
                let parts = parts.join(", ");
                report.notes.push(format!("{name}, {keys} x {} B, overwrite: {parts}", work.value_bytes));
            }
            for sample in &written.samples {
                let (puts, seconds, disk) = (sample.puts, sample.seconds, sample.disk_bytes);
                let (name, keys, value) = (store.name(), work.keys, work.value_bytes);
                writeln!(csv, "{name},{keys},{value},{puts},{seconds:.2},{disk},{live}")?;
            }
            report.data.push(json!({ "store": store, "work": work, "load": loaded, "overwrite": written }));
        }
    }
    if let Some(path) = &overwriting.csv {
        fs::write(path, csv)?;
    }
    Ok(report)
}

/// Measures the time to open a store after a clean shutdown, and after a kill under load.
pub fn recovery(
    bench: &Bench,
    works: &[Work],
    budget: Budget,
    puts_before_kill: u64,
) -> Result<Report, Failure> {
    let title = format!(
        "From the start of opening to the first value read, nothing in the page cache: after a clean stop, and after \
         kill -9 after {} overwrites.",
        number(puts_before_kill)
    );
    let columns =
        vec!["store", "keys x value", "clean: ready", "clean: read", "killed: ready", "killed: read"];
    let mut report = report(bench, budget, title, columns)?;
    report.notes.push("read: bytes that were fetched from the device until ready".to_owned());
    for work in works {
        for store in &bench.stores {
            bench.load(*store, *work, budget)?;
            let clean = opened(bench, *store, *work, budget)?;
            bench.mark_modified(*store, *work)?;
            churn_and_kill(bench, *store, *work, budget, puts_before_kill)?;
            let killed = opened(bench, *store, *work, budget)?;
            bench.finish(*store, *work)?;
            report.rows.push(vec![
                store.name().to_owned(),
                format!("{} x {} B", number(work.keys), work.value_bytes),
                format!("{:.2} s", clean.first_read_seconds),
                bytes(clean.read_bytes),
                format!("{:.2} s", killed.first_read_seconds),
                bytes(killed.read_bytes),
            ]);
            report.data.push(json!({ "store": store, "work": work, "clean": clean, "killed": killed }));
        }
    }
    Ok(report)
}

fn opened(bench: &Bench, store: StoreKind, work: Work, budget: Budget) -> Result<Opened, Failure> {
    eprintln!("{}: opening", store.name());
    match run_child(&bench.phase(store, work, budget, Task::Open))? {
        Outcome::Opened(opened) => Ok(opened),
        other => Err(unexpected(&other)),
    }
}

fn churn_and_kill(
    bench: &Bench,
    store: StoreKind,
    work: Work,
    budget: Budget,
    puts: u64,
) -> Result<(), Failure> {
    eprintln!("{}: overwriting until killed", store.name());
    let mut running = Running::start(&bench.phase(store, work, budget, Task::Churn))?;
    loop {
        match running.next()? {
            Outcome::Churned(done) if done < puts => {}
            Outcome::Churned(_) => return running.kill(),
            other => return Err(unexpected(&other)),
        }
    }
}

/// Measures the resident memory per key.
pub fn memory(bench: &Bench, works: &[Work], budget: Budget, gets: u64) -> Result<Report, Failure> {
    let title = format!(
        "Resident memory (RssAnon of /proc, less that of the process before opening): just opened, and after {} \
         random reads.",
        number(gets)
    );
    let columns =
        vec!["store", "keys x value", "opened", "per key", "after reads", "less cache budget, per key"];
    let mut report = report(bench, budget, title, columns)?;
    for work in works {
        for store in &bench.stores {
            bench.load(*store, *work, budget)?;
            eprintln!("{}: measuring memory", store.name());
            let outcome = run_child(&bench.phase(*store, *work, budget, Task::Memory { gets }))?;
            bench.finish(*store, *work)?;
            let Outcome::Resident(resident) = outcome else { return Err(unexpected(&outcome)) };
            let Resident { opened_bytes, after_reads_bytes } = resident;
            let per_key = |bytes: u64| format!("{:.2} B", bytes as f64 / work.keys as f64);
            report.rows.push(vec![
                store.name().to_owned(),
                format!("{} x {} B", number(work.keys), work.value_bytes),
                bytes(opened_bytes),
                per_key(opened_bytes),
                bytes(after_reads_bytes),
                per_key(after_reads_bytes.saturating_sub(budget.cache_bytes)),
            ]);
            report.data.push(json!({ "store": store, "work": work, "resident": resident }));
        }
    }
    Ok(report)
}

/// Measures the cost of gets, issued one at a time, with cold caches.
pub fn cold_reads(bench: &Bench, works: &[Work], budget: Budget, gets: u64) -> Result<Report, Failure> {
    let title = format!(
        "{} reads of random existing keys, then as many of absent keys, one at a time, from a store just \
         opened with nothing in the page cache.",
        number(gets)
    );
    let columns = vec![
        "store",
        "keys x value",
        "hit: mean",
        "p50",
        "p99",
        "read",
        "device reads",
        "miss: mean",
        "p99",
        "read",
        "device reads",
    ];
    let mut report = report(bench, budget, title, columns)?;
    report.notes.push(
        "read: bytes for each get that the process fetched from the device (/proc/self/io); device reads: requests \
         for each get that the whole device completed (/sys), other processes included"
            .to_owned(),
    );
    report.notes.push("krita and rocksdb read with O_DIRECT".to_owned());
    for work in works {
        for store in &bench.stores {
            bench.load(*store, *work, budget)?;
            eprintln!("{}: reading cold", store.name());
            let outcome = run_child(&bench.phase(*store, *work, budget, Task::ColdReads { gets }))?;
            bench.finish(*store, *work)?;
            let Outcome::ColdReads(ColdReads { hits, misses }) = outcome else {
                return Err(unexpected(&outcome));
            };
            let reads = |cost: &ReadCost| match cost.device_reads_per_get {
                Some(reads) => format!("{reads:.2}"),
                None => "unknown".to_owned(),
            };
            report.rows.push(vec![
                store.name().to_owned(),
                format!("{} x {} B", number(work.keys), work.value_bytes),
                format!("{:.0} µs", hits.mean_micros),
                format!("{} µs", hits.p50_micros),
                format!("{} µs", hits.p99_micros),
                bytes(hits.bytes_per_get as u64),
                reads(&hits),
                format!("{:.1} µs", misses.mean_micros),
                format!("{} µs", misses.p99_micros),
                bytes(misses.bytes_per_get as u64),
                reads(&misses),
            ]);
            report.data.push(json!({ "store": store, "work": work, "hits": hits, "misses": misses }));
        }
    }
    Ok(report)
}

/// Measures a full scan with cold caches, after overwrites.
pub fn cold_scan(bench: &Bench, works: &[Work], budget: Budget, rounds: f64) -> Result<Report, Failure> {
    let title = format!(
        "Every key with its value, in order, from a store just opened with nothing in the page cache, after {rounds} \
         overwrites of each key on average."
    );
    let columns = vec!["store", "keys x value", "took", "keys/s", "read"];
    let mut report = report(bench, budget, title, columns)?;
    for work in works {
        for store in &bench.stores {
            bench.load(*store, *work, budget)?;
            let puts = (work.keys as f64 * rounds) as u64;
            if puts > 0 {
                bench.mark_modified(*store, *work)?;
                eprintln!("{}: overwriting {} times", store.name(), number(puts));
                let task = Task::Overwrite { puts, sample_every: puts };
                run_child(&bench.phase(*store, *work, budget, task))?;
            }
            eprintln!("{}: scanning cold", store.name());
            let outcome = run_child(&bench.phase(*store, *work, budget, Task::ColdScan))?;
            bench.finish(*store, *work)?;
            let Outcome::Scanned(scanned) = outcome else { return Err(unexpected(&outcome)) };
            report.rows.push(vec![
                store.name().to_owned(),
                format!("{} x {} B", number(work.keys), work.value_bytes),
                format!("{:.2} s", scanned.seconds),
                number((work.keys as f64 / scanned.seconds) as u64),
                bytes(scanned.read_bytes),
            ]);
            report.data.push(json!({ "store": store, "work": work, "scanned": scanned }));
        }
    }
    Ok(report)
}
