//! The main thread of a run. For each number of clients, it starts the worker threads, lets them warm up, and collects
//! their results every second. The first set of threads also loads the keys.

use std::io::{Write as _, stdout};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use krita_cli::note;
use krita_cli::progress::Progress;
use krita_runtime::glommio::{NodeOptions, block_on, preflight};
use kritaclient::blocking::Client;

use crate::Failure;
use crate::accounts::Pattern;
use crate::arguments::{Arguments, Named, Output, TargetName};
use crate::audit::Bounds;
use crate::keys::Keys;
use crate::ledger::Ledger;
use crate::pace::Step;
use crate::report::{self, Recorder, Row};
use crate::servers::Servers;
use crate::store::{self, Store};
use crate::tally::{SharedTally, Tally};
use crate::target::{Problem, Target};
use crate::targets::etcd::Etcd;
use crate::targets::grpc::KritaGrpc;
use crate::targets::native::Native;
use crate::targets::nats::Nats;
use crate::targets::redis::Redis;
use crate::targets::rest::KritaRest;
use crate::targets::{ClientSettings, on_tokio};
use crate::timeline::Timeline;
use crate::values::Shape;
use crate::worker::{Control, Plan, Thread};
use crate::workload::Workload;

/// The number of slices that the hot-shard distribution assumes for databases other than Krita.
const DEFAULT_SLICES: u32 = 64;

/// How often the main thread updates the progress bar of the load.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// How long the threads may take to finish after the measured period, including the audit.
const END_MAX: Duration = Duration::from_secs(180);

/// Runs the workload and prints its results.
///
/// # Errors
/// The database is unreachable, a read returned a wrong value, or the balances are wrong after a payment workload.
pub fn run(arguments: &Arguments) -> Result<(), Failure> {
    arguments.check()?;
    // Over HTTP/1.1, each operation in flight needs a connection.
    krita_runtime::host::raise_open_files_limit();
    let (settings, slices) = discover(arguments)?;
    let servers = Servers { pids: arguments.pids()?, device: arguments.flush_device.clone() };
    let mut recorder = Recorder::start(arguments)?;
    let mut rows: Vec<Row> = Vec::new();
    for clients in &arguments.clients {
        let run = getrandom::u32()?;
        let phase = Phase {
            run,
            store: Arc::new(Store::new(arguments.workload, arguments.keys, run)),
            arguments,
            settings: &settings,
            slices,
            clients: *clients,
            loads: rows.is_empty() && !arguments.no_load,
        };
        phase.on_store(Store::create)?;
        let row = phase.measure(&servers, &mut recorder)?;
        phase.on_store(Store::audit_and_remove)?;
        if arguments.output == Output::Table {
            report::printed(report::table(&mut stdout(), &row, rows.is_empty(), arguments))?;
        }
        rows.push(row);
    }
    if arguments.output == Output::Json {
        report::printed(writeln!(stdout(), "{}", report::document(&rows, arguments)))?;
    }
    if let Some(path) = &arguments.plot {
        let title = format!("{} on {}", arguments.workload.name(), arguments.target.name());
        crate::chart::write(path, &title, &rows)
            .map_err(|error| Failure::new(format!("cannot write {}: {error}", path.display())))?;
    }
    let sum = |of: fn(&Tally) -> u64| rows.iter().map(|row| of(&row.tally)).sum::<u64>();
    match sum(Tally::wrong) {
        0 => Ok(()),
        wrong => Err(Failure::new(format!(
            "{wrong} reads were wrong: {} returned a value that was never written, {} returned a stale value, and {} \
                 missed a key that exists",
            sum(|tally| tally.never_written),
            sum(|tally| tally.stale),
            sum(|tally| tally.missing),
        ))),
    }
}

/// Returns the connection settings and the number of slices.
fn discover(arguments: &Arguments) -> Result<(ClientSettings, u32), Failure> {
    if !arguments.target.is_krita() {
        return Ok((ClientSettings::of_endpoints(&arguments.endpoints), DEFAULT_SLICES));
    }
    if arguments.target == TargetName::Krita {
        preflight(&NodeOptions::default()).map_err(|error| Failure::new(error.to_string()))?;
    }
    let options = arguments.connection.target()?.options()?;
    let mut settings = ClientSettings {
        has_idempotency_keys: arguments.idempotency_keys,
        idempotency_scope: arguments.idempotency_scope.clone(),
        follows_hints: arguments.follow_hints,
        reads_for_update: arguments.for_update,
        uses_http2: arguments.http2,
        ..ClientSettings::of(&options)
    };
    let status = Client::connect(options.clone())?.cluster_status()?;
    settings.log_time = (status.log_time_ms, Instant::now());
    let leads_to_cluster = |address: &String| {
        let mut options = options.clone();
        options.nodes = vec![address.clone()];
        let client = Client::connect(options);
        let node = client.and_then(|client| client.node_status(address)).map(|status| status.node);
        node.is_ok_and(|node| node.is_none_or(|node| node.cluster_id == status.cluster_id))
    };
    let advertised = status.members.iter().map(|member| member.address.clone());
    let (reachable, unreachable): (Vec<_>, Vec<_>) = advertised.partition(leads_to_cluster);
    // Spread the load over all reachable nodes. A client behind a tunnel may reach only the configured addresses.
    if !reachable.is_empty() {
        settings.nodes = reachable;
    }
    if !unreachable.is_empty() {
        note::say(format_args!(
            "cannot reach {}: requests go through {} instead, so the results include forwarding",
            unreachable.join(", "),
            settings.nodes.join(", ")
        ));
    }
    settings.unreachable = unreachable;
    Ok((settings, u32::try_from(status.shards.len()).unwrap_or(DEFAULT_SLICES)))
}

/// A worker thread's message to the main thread.
enum ThreadEvent {
    /// The thread has connected and loaded its keys.
    Ready,
    /// The thread has finished or failed.
    Ended(Result<Option<Timeline>, Failure>),
}

/// One stage of a run, during which the number of clients is fixed.
struct Phase<'a> {
    /// Distinguishes this phase's writes from earlier ones.
    run: u32,
    store: Arc<Store>,
    arguments: &'a Arguments,
    settings: &'a ClientSettings,
    slices: u32,
    clients: u32,
    loads: bool,
}

/// The parameters of one worker thread.
struct ThreadConfig {
    settings: ClientSettings,
    slices: u32,
    connections: u32,
    plan: Plan,
    thread: u64,
    threads: u64,
    run: u32,
    loads: bool,
    events: Sender<ThreadEvent>,
}

/// The main thread's handle on the worker threads of a phase.
struct Threads {
    control: Arc<Control>,
    tallies: Vec<Arc<SharedTally>>,
    events: Receiver<ThreadEvent>,
    handles: Vec<JoinHandle<()>>,
}

impl Phase<'_> {
    /// Returns one thread's share of `total`, divided as evenly as possible.
    fn part(total: u32, thread: u32, threads: u32) -> u32 {
        total / threads + u32::from(thread < total % threads)
    }

    /// Runs `action` with a client of its own, if the workload uses the store.
    fn on_store(
        &self,
        action: impl AsyncFnOnce(&Store, &kritaclient::Client) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if !self.arguments.workload.uses_store() {
            return Ok(());
        }
        let options = self.arguments.connection.target()?.options()?.timeout(store::TIMEOUT);
        on_tokio(async { action(&self.store, &kritaclient::Client::connect(options).await?).await })
    }

    fn start(&self) -> Result<Threads, Failure> {
        let arguments = self.arguments;
        let threads = arguments.threads.min(self.clients);
        let seed = getrandom::u64()?;
        let (sender, events) = channel();
        let accounts = arguments
            .workload
            .pattern()
            .map_or(0, |it| if it == Pattern::Counter { 1 } else { arguments.keys });
        let balances = (0..accounts).map(|_| Bounds::default()).collect();
        let control = Arc::new(Control { balances, ..Control::default() });
        let share = |step: Step| Step { rate: step.rate / f64::from(threads), ..step };
        let mut started =
            Threads { control: control.clone(), tallies: Vec::new(), events, handles: Vec::new() };
        for thread in 0..threads {
            let tally = Arc::new(SharedTally::default());
            let clients = Self::part(self.clients, thread, threads);
            let config = ThreadConfig {
                settings: self.settings.clone(),
                slices: self.slices,
                connections: arguments
                    .connections
                    .map_or(clients, |connections| Self::part(connections, thread, threads).max(1)),
                plan: Plan {
                    arguments: arguments.clone(),
                    shape: Shape { keys: arguments.key_size.clone(), values: arguments.value_size.clone() },
                    workers: clients * arguments.pipeline,
                    steps: arguments.steps().into_iter().map(share).collect(),
                    in_flight_max: Self::part(arguments.open_loop.in_flight, thread, threads),
                    store: self.store.clone(),
                    seed: seed ^ u64::from(thread),
                    tally: tally.clone(),
                    control: control.clone(),
                },
                thread: u64::from(thread),
                threads: u64::from(threads),
                run: self.run,
                loads: self.loads,
                events: sender.clone(),
            };
            let started_thread = std::thread::Builder::new().name(format!("bench-{thread}"));
            let handle = started_thread.spawn(move || config.run());
            let failed = |error| Failure::new(format!("cannot start a thread: {error}"));
            started.handles.push(handle.map_err(failed)?);
            started.tallies.push(tally);
        }
        Ok(started)
    }

    fn measure(&self, servers: &Servers, recorder: &mut Recorder) -> Result<Row, Failure> {
        let arguments = self.arguments;
        let threads = self.start()?;
        threads.wait_until_ready(self.loads.then_some(arguments.keys))?;
        threads.control.go.store(true, Ordering::Release);
        let mut total = Tally::default();
        let begun = Instant::now();
        for second in 0..arguments.warm_up {
            threads.wait(begun + Duration::from_secs(u64::from(second) + 1))?;
            let interval = threads.take();
            total.add_verdicts(&interval);
            recorder.live(self.clients, None, &interval);
        }
        total.add_verdicts(&threads.take());
        let before = servers.sample();
        let begun = Instant::now();
        let mut per_second = Vec::new();
        let mut memory_max = before.memory;
        for second in 0..arguments.measured_seconds() {
            let from = begun.elapsed();
            threads.wait(begun + Duration::from_secs(u64::from(second) + 1))?;
            let interval = threads.take();
            let took = begun.elapsed().saturating_sub(from);
            recorder.live(self.clients, Some(second + 1), &interval);
            recorder.record(self.clients, took, &interval)?;
            per_second.push(interval.operations as f64 / took.as_secs_f64());
            memory_max = memory_max.max(servers.sample().memory);
            total.add(&interval);
        }
        let elapsed = begun.elapsed();
        let after = servers.sample();
        let timeline = threads.end()?;
        for tally in &threads.tallies {
            total.add_verdicts(&tally.take());
        }
        let backlog = threads.control.backlog.load(Ordering::Relaxed);
        let clients = self.clients;
        Ok(Row { clients, elapsed, tally: total, backlog, timeline, per_second, before, after, memory_max })
    }
}

impl Threads {
    /// Returns what all threads have counted since the previous call.
    fn take(&self) -> Tally {
        let mut total = Tally::default();
        for tally in &self.tallies {
            total.add(&tally.take());
        }
        total
    }

    /// Waits for the next event. Aborts the run if a thread has failed.
    fn receive(&self, timeout: Duration) -> Result<Option<ThreadEvent>, Failure> {
        match self.events.recv_timeout(timeout) {
            Ok(ThreadEvent::Ended(Err(failure))) => Err(self.abort(failure)),
            Ok(event) => Ok(Some(event)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => {
                Err(self.abort(Failure::new("a benchmark thread exited without a result")))
            }
        }
    }

    fn abort(&self, failure: Failure) -> Failure {
        self.control.stop.store(true, Ordering::Release);
        self.control.go.store(true, Ordering::Release);
        failure
    }

    fn wait_until_ready(&self, loads: Option<u64>) -> Result<(), Failure> {
        let progress = loads.map(|keys| Progress::of_keys("loading", keys));
        let mut ready = 0;
        while ready < self.handles.len() {
            if let Some(ThreadEvent::Ready) = self.receive(PROGRESS_INTERVAL)? {
                ready += 1;
            }
            if let Some(progress) = &progress {
                progress.at(self.control.loaded.load(Ordering::Relaxed));
            }
        }
        Ok(())
    }

    fn wait(&self, until: Instant) -> Result<(), Failure> {
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            if let Some(ThreadEvent::Ended(Ok(_))) = self.receive(left)? {
                return Err(self.abort(Failure::new("a benchmark thread exited early")));
            }
        }
    }

    fn end(&self) -> Result<Option<Timeline>, Failure> {
        self.control.stop.store(true, Ordering::Release);
        let until = Instant::now() + END_MAX;
        let mut ended = Vec::new();
        while ended.len() < self.handles.len() {
            let left = until.saturating_duration_since(Instant::now());
            match self.receive(left)? {
                Some(ThreadEvent::Ended(timeline)) => ended.push(timeline?),
                Some(ThreadEvent::Ready) => {}
                None => return Err(Failure::new("timed out waiting for requests in flight to finish")),
            }
        }
        Ok(ended.into_iter().flatten().reduce(Timeline::merged))
    }
}

impl ThreadConfig {
    fn run(self) {
        let events = self.events.clone();
        let result = match self.plan.arguments.target {
            TargetName::Krita => self.run_on_glommio(),
            TargetName::KritaGrpc
            | TargetName::KritaRest
            | TargetName::Etcd
            | TargetName::Nats
            | TargetName::Redis => on_tokio(self.run_on_tokio()),
        };
        // The main thread may have aborted the run.
        let _sent = events.send(ThreadEvent::Ended(result));
    }

    fn run_on_glommio(self) -> Result<Option<Timeline>, Failure> {
        let options = NodeOptions { thread_name: "bench".to_owned(), ..NodeOptions::default() };
        let done = block_on(options, async |runtime| {
            let target = Native::connect(runtime, self.settings.clone(), self.connections).await?;
            self.work(target).await
        });
        done.map_err(|error| Failure::new(error.to_string()))?
    }

    async fn run_on_tokio(self) -> Result<Option<Timeline>, Failure> {
        let thread = usize::try_from(self.thread).unwrap_or(0);
        let (settings, connections) = (self.settings.clone(), self.connections);
        match self.plan.arguments.target {
            TargetName::KritaGrpc => {
                self.work(KritaGrpc::connect(&settings, connections, thread).await?).await
            }
            TargetName::KritaRest => {
                let connections = if settings.uses_http2 { connections } else { self.plan.workers };
                self.work(KritaRest::connect(settings, connections, thread).await?).await
            }
            TargetName::Etcd => self.work(Etcd::connect(&settings, connections, thread).await?).await,
            TargetName::Nats => self.work(Nats::connect(&settings, connections, thread).await?).await,
            TargetName::Redis => self.work(Redis::connect(&settings, connections, thread).await?).await,
            TargetName::Krita => Err(Failure::new("internal error: the native target cannot run on tokio")),
        }
    }

    async fn work<T: Target>(self, target: T) -> Result<Option<Timeline>, Failure> {
        let shape = &self.plan.shape;
        let Arguments { workload, keys: count, no_load, .. } = self.plan.arguments;
        let distribution = self.plan.arguments.distribution();
        let pattern = workload.pattern();
        let keys = match pattern {
            // In a payment workload, every thread chooses among all payers.
            Some(pattern) => {
                Keys::new(distribution, count - pattern.hot_accounts(), 0, 1, shape, self.slices)
            }
            None => Keys::new(distribution, count, self.thread, self.threads, shape, self.slices),
        };
        let ledger = Ledger::new(self.run, keys.count()).loaded_below(if no_load { 0 } else { count });
        let accounts = self.plan.control.balances.len() as u64;
        let thread = Thread::new(target, self.plan, keys, ledger);
        let failed = |action: &'static str| {
            move |problem: Problem| {
                Failure::new(format!("cannot {action}: {}; check that the database is healthy", problem.name))
            }
        };
        // The first thread loads and checks the accounts of all threads.
        let audit = match pattern.filter(|_| self.thread == 0) {
            Some(pattern) => {
                if self.loads {
                    thread.load_accounts(accounts).await.map_err(failed("load the accounts"))?;
                }
                Some((pattern, thread.balances(accounts).await.map_err(failed("read the accounts"))?))
            }
            None => None,
        };
        if self.loads && pattern.is_none() && workload != Workload::PutOneKey && !workload.uses_store() {
            thread.load().await.map_err(failed("load the keys"))?;
        }
        // If another thread has failed, the receiver is gone and `stop` is set.
        let _sent = self.events.send(ThreadEvent::Ready);
        let timeline = thread.run().await;
        if let Some((pattern, before)) = audit {
            thread.audit(pattern, &before, self.threads).await.map_err(Failure::new)?;
        }
        Ok(timeline)
    }
}
