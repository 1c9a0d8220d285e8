//! Starting and joining the cores of a node.

use std::any::Any;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use super::executor::Executor;
use super::network::ListenerRegistry;
use super::reactor::Reactor;
use super::scheduler::Scheduler;
use super::watchdog::{self, CoreBeat};
use super::{GlommioMesh, GlommioRuntime, NodeState, os};
use crate::host::{IoPlan, RING_DEPTH, UringRequired, uring_error_reason};
use crate::{CoreId, IoBackend, Mesh, Runtime};

/// How to run a node's cores.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeOptions {
    /// The number of executors to start, each on its own thread; at least 1.
    pub cores: u16,
    /// Core n is pinned to the CPU at index n, if there is one. Use this only on a dedicated machine: if other
    /// processes are busy, a pinned executor waits for its CPU even while another CPU is free.
    pub cpus: Vec<usize>,
    /// Entries in each core's submission queue. A round that starts more operations takes several system calls.
    pub ring_depth: u32,
    /// The required I/O backend. `None` means io_uring if it is available, and otherwise the fallback.
    pub io_backend: Option<IoBackend>,
    /// The capacity of a core's mesh queue, in messages.
    pub mesh_queue_length: usize,
    /// I/O is polled after this long even if the run queues are never empty.
    pub preempt_after: Duration,
    /// Name of the threads, to which the core's number is added.
    pub thread_name: String,
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            cores: 1,
            cpus: Vec::new(),
            ring_depth: RING_DEPTH,
            io_backend: None,
            mesh_queue_length: 4096,
            preempt_after: Duration::from_millis(10),
            thread_name: "krita".into(),
        }
    }
}

impl NodeOptions {
    pub(super) fn plan(&self) -> Result<IoPlan, UringRequired> {
        IoPlan::new(self.io_backend, self.cores.into(), self.ring_depth)
    }
}

/// A core could not start. The cores that did start have been abandoned, so the caller must end the process.
#[derive(Debug, thiserror::Error)]
#[error("cannot start {core}: {source}")]
pub struct StartError {
    core: CoreId,
    source: io::Error,
}

/// A task panicked, which ended its core and everything on it.
#[derive(Debug, thiserror::Error)]
#[error("{core} panicked: {message}")]
pub struct JoinError {
    /// The core that ended.
    pub core: CoreId,
    /// The message of the panic.
    pub message: String,
}

/// A running node.
pub struct NodeHandle {
    ends: flume::Receiver<(CoreId, End)>,
    threads: Vec<thread::JoinHandle<()>>,
}

/// How a core's thread ended.
enum End {
    MainReturned,
    Panicked(String),
    NeverStarted,
}

/// Starts one executor per core, each on its own thread, and runs `main` on each. Returns once all have started, or one
/// has failed to start. A core ends when its `main` returns; its remaining tasks are dropped or leaked.
pub fn start<M, F, Fut>(options: NodeOptions, main: F) -> Result<NodeHandle, StartError>
where
    M: Send + 'static,
    F: Fn(Runtime, Mesh<M>) -> Fut + Send + Clone + 'static,
    Fut: Future<Output = ()> + 'static,
{
    assert!(options.cores > 0, "a node has at least one core");
    crate::allocator::return_memory_promptly();
    os::record_affinity();
    let first = |source| StartError { core: CoreId(0), source };
    let node = new_node(&options).map_err(first)?;
    watchdog::start(&node.beats).map_err(first)?;
    let (starts_sender, starts) = flume::unbounded();
    let (ends_sender, ends) = flume::unbounded();
    let mut threads = Vec::new();
    let meshes = GlommioMesh::endpoints(options.cores, options.mesh_queue_length);
    for (core, mesh) in (0..options.cores).map(CoreId).zip(meshes) {
        let (main, core_node) = (main.clone(), Arc::clone(&node));
        let (starts, ends) = (starts_sender.clone(), ends_sender.clone());
        let core_options = options.clone();
        let name = format!("{}-{}", options.thread_name, core.0);
        let thread = thread::Builder::new().name(name).spawn(move || {
            crate::allocator::keep_freed_blocks();
            let end =
                run_core(core, &core_options, &core_node, &starts, |runtime| main(runtime, Rc::new(mesh)));
            core_node.beats[usize::from(core.0)].end();
            // The node handle may have been dropped.
            let _ = ends.send((core, end));
        });
        threads.push(thread.map_err(|source| abandon(&node, core, source))?);
    }
    for _ in 0..options.cores {
        match starts.recv().expect("every core reports its start or its failure") {
            Ok(()) => {}
            Err((core, source)) => return Err(abandon(&node, core, source)),
        }
    }
    Ok(NodeHandle { ends, threads })
}

fn new_node(options: &NodeOptions) -> io::Result<Arc<NodeState>> {
    Ok(Arc::new(NodeState {
        beats: (0..options.cores).map(|core| Arc::new(CoreBeat::new(CoreId(core)))).collect(),
        listeners: ListenerRegistry::default(),
        plan: options.plan().map_err(io::Error::other)?,
        fallback: OnceLock::new(),
    }))
}

/// Aborts the start of a node, and lets the watchdog exit although some cores never started.
fn abandon(node: &NodeState, core: CoreId, source: io::Error) -> StartError {
    for beat in &node.beats {
        beat.end();
    }
    StartError { core, source }
}

/// Runs one core on its thread, from beginning to end.
fn run_core<Fut: Future<Output = ()> + 'static>(
    core: CoreId,
    options: &NodeOptions,
    node: &Arc<NodeState>,
    starts: &flume::Sender<Result<(), (CoreId, io::Error)>>,
    main: impl FnOnce(Runtime) -> Fut,
) -> End {
    let executor = match new_executor(options, node, options.cpus.get(usize::from(core.0)).copied()) {
        Ok(created) => created,
        Err(error) => {
            let _ = starts.send(Err((core, error)));
            return End::NeverStarted;
        }
    };
    // After a panic, the executor is only dropped and never used again.
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        executor.run(&node.beats[usize::from(core.0)], |event_loop| {
            let _ = starts.send(Ok(()));
            main(Runtime::new(GlommioRuntime::new(core, Arc::clone(node), event_loop)))
        });
    }));
    match outcome {
        Ok(()) => End::MainReturned,
        Err(panic) => {
            let message = message_of(panic.as_ref());
            tracing::error!(%core, message, "a task panicked; stopping its core");
            End::Panicked(message)
        }
    }
}

/// Creates the calling thread's executor, and pins the thread to `cpu`. Glommio's own placement is not used, because it
/// needs to parse the machine's topology, and a node must start even where that fails.
fn new_executor(options: &NodeOptions, node: &NodeState, cpu: Option<usize>) -> io::Result<Executor> {
    // Move to the CPU, so that the rings are allocated on its NUMA node. Do not stay pinned yet, because the executor
    // starts a thread for blocking calls, which would inherit the affinity.
    if cpu.is_some_and(|cpu| os::pin_thread(cpu).is_ok()) {
        os::unpin_thread();
    }
    // The reactor comes first, so that glommio does not take the locked memory that the ring needs.
    let (reactor, plan) = new_reactor(options, node)?;
    let executor = Executor::new(Scheduler::new(plan.scheduler), reactor, options.preempt_after);
    if let Some(cpu) = cpu
        && let Err(error) = os::pin_thread(cpu)
    {
        tracing::warn!(cpu, %error, "cannot pin a core to its CPU; it runs unpinned");
    }
    Ok(executor)
}

/// Creates the calling thread's reactor, and returns it with the plan that it follows.
fn new_reactor(options: &NodeOptions, node: &NodeState) -> io::Result<(Reactor, IoPlan)> {
    if node.plan.choice.backend == IoBackend::Poll {
        return Ok((Reactor::poll()?, node.plan));
    }
    let reason = match Reactor::uring(node.plan.ring_depth) {
        Ok(reactor) => return Ok((reactor, node.plan)),
        // Usually, other processes of this user have taken the locked memory.
        Err(error) => uring_error_reason(&error),
    };
    let plan = IoPlan::fall_back(options.io_backend, reason).map_err(io::Error::other)?;
    if node.fallback.set(plan).is_ok() {
        let advice = reason.advice();
        tracing::warn!(%reason, advice, "cannot create a ring for every core; the others use the I/O backend poll");
    }
    Ok((Reactor::poll()?, plan))
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<&str>()
        .map(|message| (*message).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a panic without a message".into())
}

impl NodeHandle {
    /// Waits until the main future of every core has completed. If a core panics, this returns an error at once, since
    /// the other cores may wait for that core indefinitely.
    pub fn join(self) -> Result<(), JoinError> {
        for _ in 0..self.threads.len() {
            match self.ends.recv() {
                Ok((core, End::Panicked(message))) => return Err(JoinError { core, message }),
                Ok((_, End::MainReturned | End::NeverStarted)) => {}
                Err(flume::RecvError::Disconnected) => break,
            }
        }
        for thread in self.threads {
            // The thread has reported that its core ended, so this join is brief.
            let _ = thread.join();
        }
        Ok(())
    }
}

/// Runs one core without a mesh on the calling thread until `main` ends; for tools.
pub fn block_on<T, F, Fut>(options: NodeOptions, main: F) -> Result<T, StartError>
where
    F: FnOnce(Runtime) -> Fut,
    Fut: Future<Output = T>,
{
    os::record_affinity();
    let core = CoreId(0);
    let failed = |source| StartError { core, source };
    let options = NodeOptions { cores: 1, ..options };
    let node = new_node(&options).map_err(failed)?;
    let executor = new_executor(&options, &node, None).map_err(failed)?;
    watchdog::start(&node.beats).map_err(failed)?;
    let end = EndOnDrop(Arc::clone(&node.beats[0]));
    Ok(executor.run(&end.0, |event_loop| main(Runtime::new(GlommioRuntime::new(core, node, event_loop)))))
}

/// Marks the core as ended, however it ends.
struct EndOnDrop(Arc<CoreBeat>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end();
    }
}
