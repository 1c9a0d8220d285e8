//! The seeded simulator: a whole cluster on one thread, in virtual time.
//!
//! A [`Simulation`] holds hosts, each with a disk, clocks and an address. [`Simulation::boot`] starts a node on a
//! host, with any number of cores; [`Simulation::spawn_on`] starts a client or a script. They run on a simulated
//! [`Runtime`], which behaves like a worst-case machine. The seed decides which ready task runs
//! next, how long everything takes, how bytes are split into reads and writes, and which unflushed sectors survive a
//! crash. The same seed replays the same run; compare [`Simulation::trace_hash`] to verify that.
//!
//! Time is virtual: it jumps from event to event. Each poll of a task takes a little of it
//! ([`SimulationOptions::poll_time`]), so that a core can be busy. With [`Simulation::set_cpu_costs`], it takes time
//! in proportion to its work.
//!
//! ```
//! use std::time::Duration;
//! use futures_util::io::{AsyncReadExt, AsyncWriteExt};
//! use krita_runtime::sim::{Simulation, SimulationOptions};
//!
//! let simulation = Simulation::new(42, SimulationOptions::default());
//! let server = simulation.add_host("server");
//! let client = simulation.add_host("client");
//! simulation.boot(server, 1, |runtime, _mesh: krita_runtime::Mesh<()>| async move {
//!     let listener = runtime.listen("0.0.0.0:8080".parse().unwrap()).await.unwrap();
//!     let mut stream = listener.accept().await.unwrap();
//!     let mut question = [0; 4];
//!     stream.read_exact(&mut question).await.unwrap();
//!     stream.write_all(b"pong").await.unwrap();
//! });
//! let answer = simulation.block_on(client, |runtime| async move {
//!     let limit = Duration::from_secs(5);
//!     // The server may not listen yet.
//!     let mut stream = loop {
//!         match runtime.connect("server:8080", limit).await {
//!             Ok(stream) => break stream,
//!             Err(_) => runtime.sleep(Duration::from_millis(10)).await,
//!         }
//!     };
//!     stream.write_all(b"ping").await.unwrap();
//!     let mut answer = [0; 4];
//!     stream.read_exact(&mut answer).await.unwrap();
//!     answer
//! });
//! assert_eq!(&answer, b"pong");
//! ```
//!
//! # Disk faults
//!
//! Each fault can be requested ([`DiskControl`], on one host, now). Where the table says so, it can also happen by
//! chance, as decided by the seed ([`DiskFaultOptions`], in [`DiskOptions::faults`] for all hosts, or by
//! [`DiskControl::set_faults`] for one). A chance of zero, the default, draws no random number, so switching on one
//! fault does not change the other random decisions. [`Statistics`] counts the faults that made a difference.
//!
//! | fault | on request | by chance |
//! |---|---|---|
//! | power cut: unflushed sectors and names kept, lost or torn | [`Simulation::crash`], [`CrashOptions`] | always |
//! | flushes that are acknowledged but not done | [`DiskControl::ignore_syncs`] | |
//! | lost, misdirected, repeated write | [`DiskControl::inject_write_fault`] | yes |
//! | failed write, leaving a mixture of sectors | [`DiskControl::fail_writes`] | yes |
//! | failed flush; the data is kept, forgotten or reverted | [`DiskControl::fail_syncs`], [`AfterFailedSync`] | yes |
//! | the file system turns read-only | [`DiskControl::remount_read_only`] | after a failure |
//! | failed read, once or lasting | [`DiskControl::fail_reads`], [`DiskControl::fail_reads_of`] | yes |
//! | flipped bit | [`DiskControl::flip_bit`], [`DiskControl::flip_byte`] | yes |
//! | zeroed or misplaced block | [`DiskControl::zero_block`], [`DiskControl::misplace_block`] | yes |
//! | truncated or deleted file | [`DiskControl::truncate`], [`DiskControl::remove`] | yes |
//! | full disk: new blocks and names refused, overwrites taken | [`DiskControl::set_capacity`] | capacity |
//! | slow disk | [`DiskControl::slow_by`], [`DiskControl::slow`] | [`DiskOptions::latency_factor`] |
//! | hung disk | [`DiskControl::hang_for`], [`DiskControl::hang`] | yes |
//! | read-only directory | [`DiskControl::set_read_only`] | |
//!
//! Corruption of stored data ([`DiskControl::corrupt_at_random`] lets the seed choose the location) affects both the
//! cache and the medium, and can be injected under a running node. Direct I/O has no cache that could hide it.
//!
//! As with a real kernel, a killed process keeps its locks until the disk has finished all its operations: if the
//! disk hangs, a restarted process finds the directory locked.
//!
//! # Modules
//!
//! - `world`: the shared state and the event loop.
//! - `executor`: tasks and cores. `host`: processes, clocks and crashes. `mesh`: messages between cores.
//! - `cpu`: the time that work takes.
//! - `network`: links and connections. `stream`: the socket API on top of them. `tap`: observing the traffic.
//! - `storage`: a disk's content, and what survives a crash. `disk`: the file API on top of it.
//! - `faults`: failed operations. `write_fault`: silently wrong writes. `rot`: corruption of stored data.
//! - `runtime`: the implementation of the trait. [`control`]: the faults that a test requests.

pub mod control;
mod cpu;
mod disk;
mod executor;
mod faults;
mod host;
mod mesh;
mod network;
mod options;
mod random;
mod rot;
mod runtime;
mod statistics;
mod storage;
mod stream;
mod tap;
mod world;
mod write_fault;

use std::cell::RefCell;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crate::{CoreId, Mesh, Runtime, TaskClass};
use host::{Host, ProcessKind};
use mesh::SimMesh;
use runtime::SimRuntime;
use world::World;

pub use control::{DiskControl, NameServer, NetworkControl};
pub use cpu::{CpuCosts, CpuUsage};
pub use faults::FileFault;
pub use options::{
    CrashOptions, DiskFaultOptions, DiskOptions, Latency, NetworkOptions, SimulationOptions, Survival,
};
pub use random::Random;
pub use rot::{CorruptionKind, InjectedCorruption};
pub use statistics::Statistics;
pub use storage::{AfterFailedSync, ReadFault};
pub use tap::{Endpoint, Socket, Tap};
pub use write_fault::WriteFault;

/// Simulated time after which [`Simulation::block_on`] panics.
const BLOCK_ON_LIMIT: Duration = Duration::from_secs(3600);

/// A machine in the simulation, for a node or a client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HostId(pub u16);

/// A simulated world. The seed decides everything in it.
///
/// A clone is another handle to the same world, for scripts that inject faults from inside it. The world ends when the
/// original handle is dropped, even if clones remain.
pub struct Simulation {
    world: Rc<World>,
    ends_world: bool,
}

impl Clone for Simulation {
    fn clone(&self) -> Self {
        Self { world: Rc::clone(&self.world), ends_world: false }
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        if self.ends_world {
            self.world.end();
        }
    }
}

impl Simulation {
    /// A world without hosts.
    pub fn new(seed: u64, options: SimulationOptions) -> Self {
        Self { world: World::new(seed, options), ends_world: true }
    }

    /// The seed.
    pub fn seed(&self) -> u64 {
        self.world.seed
    }

    /// Adds a host with an empty disk. Its name resolves to its address; the first host has 10.0.0.1.
    pub fn add_host(&self, name: &str) -> HostId {
        assert!(self.world.host_named(name).is_none(), "host {name} already exists");
        let id = HostId(self.world.hosts.borrow().len() as u16);
        let host = Rc::new(Host::new(&self.world, id, name));
        self.world.hosts.borrow_mut().push(host);
        id
    }

    /// Starts a process on a host: `main` runs once on each core, with that core's runtime and mesh endpoint. When a
    /// core's `main` returns, the core stops and its tasks are dropped. The process exits once all its cores have
    /// stopped. A second process on one host is allowed, and competes for ports and locks.
    pub fn boot<M, F, Fut>(&self, host: HostId, cores: u16, main: F)
    where
        M: Send + 'static,
        F: Fn(Runtime, Mesh<M>) -> Fut,
        Fut: Future<Output = ()> + 'static,
    {
        let world = &self.world;
        let process = world.start_process(&world.host(host), ProcessKind::Node, cores);
        let cores = process.cores.borrow().clone();
        let endpoints = SimMesh::connect(world, &cores, world.random.fork(process.id));
        for (core, endpoint) in cores.into_iter().zip(endpoints) {
            let future = main(Runtime::new(SimRuntime::new(world, &core)), Rc::new(endpoint));
            let ending = (Rc::clone(world), Rc::clone(&core));
            let until_end = async move {
                future.await;
                ending.0.end_core(&ending.1);
            };
            world.spawn(&core, TaskClass::Foreground, "main", Box::pin(until_end));
        }
    }

    /// Returns the runtime of the host's script process, which runs client workloads and tests of single components.
    /// That process has its own core, separate from the node's. It dies with the host; call this again afterwards.
    pub fn runtime(&self, host: HostId) -> Runtime {
        Runtime::new(self.script_core(host))
    }

    fn script_core(&self, host: HostId) -> SimRuntime {
        let world = &self.world;
        let host = world.host(host);
        let process = host.script().unwrap_or_else(|| world.start_process(&host, ProcessKind::Script, 1));
        let core = Rc::clone(&process.cores.borrow()[usize::from(CoreId(0).0)]);
        SimRuntime::new(world, &core)
    }

    /// Starts a task in the host's script process (see [`Self::runtime`]).
    pub fn spawn_on<F, Fut>(&self, host: HostId, main: F)
    where
        F: FnOnce(Runtime) -> Fut,
        Fut: Future<Output = ()> + 'static,
    {
        let runtime = self.runtime(host);
        let future = main(runtime.clone());
        runtime.spawn(TaskClass::Foreground, "script", future);
    }

    /// Runs a future in the host's script process, and advances the simulation until it completes. Panics after an hour
    /// of simulated time, or if the host dies.
    pub fn block_on<F, Fut>(&self, host: HostId, main: F) -> Fut::Output
    where
        F: FnOnce(Runtime) -> Fut,
        Fut: Future + 'static,
        Fut::Output: 'static,
    {
        let output = Rc::new(RefCell::new(None));
        let result = Rc::clone(&output);
        let core = self.script_core(host);
        let runtime = Runtime::new(core.clone());
        let future = main(runtime.clone());
        runtime.spawn(TaskClass::Foreground, "script", async move {
            let value = future.await;
            *result.borrow_mut() = Some(value);
        });
        self.run_until(BLOCK_ON_LIMIT, || output.borrow().is_some() || !core.is_alive());
        let value = output.borrow_mut().take();
        let seed = self.seed();
        value.unwrap_or_else(|| match core.is_alive() {
            true => panic!("the future did not complete within {BLOCK_ON_LIMIT:?} (seed {seed})"),
            false => panic!("the host died before the future completed (seed {seed})"),
        })
    }

    /// Like [`Self::block_on`], for a future that borrows from the test. The future belongs to no host: its polls take
    /// no time, and faults do not affect it.
    pub fn drive<T>(&self, future: impl Future<Output = T>) -> T {
        let woken = Arc::new(WakeFlag::default());
        let waker = Waker::from(Arc::clone(&woken));
        let deadline = self.now() + BLOCK_ON_LIMIT;
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
            let is_woken = self
                .run_until(deadline.saturating_sub(self.now()), || woken.0.swap(false, Ordering::Relaxed));
            assert!(is_woken, "the future did not complete within {BLOCK_ON_LIMIT:?} (seed {})", self.seed());
        }
    }

    /// Power loss: all tasks end at once, and unflushed data is kept, lost or torn sector by sector (see
    /// [`CrashOptions`]). The host stays off until a process is started on it.
    pub fn crash(&self, host: HostId) {
        self.world.crash_host(&self.world.host(host));
    }

    /// Kills all of the host's processes, like SIGKILL. Written data survives, flushed or not, and peers see their
    /// connections closed or reset.
    pub fn kill(&self, host: HostId) {
        self.world.kill_host(&self.world.host(host));
    }

    /// Whether any core of a process started by [`Self::boot`] still runs on this host.
    pub fn is_running(&self, host: HostId) -> bool {
        let host = self.world.host(host);
        let processes = host.processes.borrow();
        processes.iter().any(|process| process.kind == ProcessKind::Node)
    }

    /// Pauses a host, like SIGSTOP. Its tasks do not run, but time advances, timers expire and bytes arrive.
    pub fn pause(&self, host: HostId) {
        self.world.host(host).paused.set(true);
    }

    /// Pauses a host as a hypervisor does. Unlike with [`Self::pause`], its clocks and timers stop too, so it cannot
    /// notice the pause. Bytes still arrive; isolate the host to lose them.
    pub fn pause_with_clocks(&self, host: HostId) {
        self.world.host(host).pause_with_clocks(self.world.now());
    }

    /// Pauses one core of a host's node, if it has that core. The others continue.
    pub fn pause_core(&self, host: HostId, core: crate::CoreId) {
        self.world.host(host).node_core(core).inspect(|core| core.paused.set(true));
    }

    /// Resumes a paused host and all its cores, like SIGCONT.
    pub fn resume(&self, host: HostId) {
        self.world.resume_host(&self.world.host(host));
    }

    /// Makes the work of a host's cores take time, and runs their tasks in the order of the production runtime. `None`,
    /// the default, ends that.
    pub fn set_cpu_costs(&self, host: HostId, costs: Option<CpuCosts>) {
        self.world.host(host).cpu_costs.set(costs);
    }

    /// What each core of a host's node has done while the host had CPU costs.
    pub fn cpu_usage(&self, host: HostId) -> Vec<CpuUsage> {
        let host = self.world.host(host);
        let cores = (0..=u16::MAX).map_while(|core| host.node_core(crate::CoreId(core)));
        cores.map(|core| core.cpu.borrow().usage).collect()
    }

    /// The name of each task on a host, and the time at which it was started.
    pub fn tasks(&self, host: HostId) -> Vec<(&'static str, Duration)> {
        self.world.executor.tasks(host)
    }

    /// Steps a host's wall clock, in milliseconds.
    pub fn step_wall_clock(&self, host: HostId, milliseconds: i64) {
        self.world.host(host).step_wall_clock(milliseconds);
    }

    /// Sets the rate error of a host's clocks, in parts per million.
    pub fn set_clock_drift(&self, host: HostId, ppm: i32) {
        self.world.host(host).set_drift(self.world.now(), ppm);
    }

    /// Lets simulated time pass.
    pub fn run_for(&self, duration: Duration) {
        self.run_until(duration, || false);
    }

    /// Runs until `condition` is true (returns true) or `limit` has passed (returns false). The condition is checked
    /// after every event, so keep it cheap.
    pub fn run_until(&self, limit: Duration, condition: impl FnMut() -> bool) -> bool {
        let end = self.world.now().saturating_add(random::nanoseconds(limit));
        self.world.run(end, condition)
    }

    /// Simulated time since the world began.
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.world.now())
    }

    /// A random number generator for the test's own decisions, from the same seed. Each call returns a different one.
    pub fn random(&self) -> Random {
        self.world.random.fork(0)
    }

    /// The controls of the network.
    pub fn network(&self) -> NetworkControl {
        NetworkControl { world: Rc::clone(&self.world) }
    }

    /// A host's disk and its controls.
    pub fn disk(&self, host: HostId) -> DiskControl {
        DiskControl { world: Rc::clone(&self.world), host: self.world.host(host) }
    }

    /// The counters of this simulation so far.
    pub fn statistics(&self) -> Statistics {
        self.world.statistics()
    }

    /// A hash of every scheduling decision so far: equal for equal seeds and equal programs.
    pub fn trace_hash(&self) -> u64 {
        self.world.trace_hash()
    }

    /// The address of a port of a host.
    pub fn address(&self, host: HostId, port: u16) -> SocketAddr {
        SocketAddr::new(self.world.host(host).address.get(), port)
    }
}

/// A waker that only records that it was called.
#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}
