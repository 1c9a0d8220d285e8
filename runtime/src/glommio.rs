//! The production runtime: one glommio executor per core, over io_uring.
//!
//! Only this module uses glommio, clocks, threads, files and sockets directly. Glommio schedules the tasks. All I/O and
//! waiting goes through one [`ring`] per core, which takes far fewer system calls than glommio's three; see
//! [`executor`]. The module also hides problems of glommio 0.12 from callers:
//!
//! - An executor may park although tasks are ready: an event between its poll and its first task is mistaken for
//!   idleness. [`watchdog`] then interrupts it, and also reports stalls.
//! - A panic ends one executor silently. [`start`](fn@start) makes each core report its exit.
//!
//! Threads: one per core, one watchdog, one helper for blocking file system calls, one for each running name lookup,
//! and one for signals if requested.

mod clock;
mod disk;
mod executor;
mod helper;
mod mesh;
mod network;
mod preflight;
mod random;
mod resolver;
mod ring;
mod signals;
mod start;
mod tasks;
mod timers;
mod watchdog;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::{CoreId, CoreStatistics, Instant, Rng, Runtime, Spawn, TaskClass, WallTime};

pub use disk::{GlommioBuffer, GlommioFile};
pub use helper::unpin_thread;
pub use mesh::GlommioMesh;
pub use network::{GlommioHandoff, GlommioListener, GlommioStream};
pub use preflight::{Preflight, PreflightError, preflight};
pub use resolver::set_address_file;
pub use signals::{Signal, Signals, signals};
pub use start::{JoinError, NodeHandle, NodeOptions, StartError, block_on, start};
pub use watchdog::{CoreHealth, exit_on_hung_core};

use executor::EventLoop;
use network::ListenerRegistry;
use watchdog::CoreBeat;

/// The handle of one core. Cheap to clone; must stay on its core.
#[derive(Clone)]
pub struct GlommioRuntime {
    inner: Rc<CoreState>,
}

struct CoreState {
    core: CoreId,
    event_loop: Rc<EventLoop>,
    random: random::KernelRandom,
    names: RefCell<BTreeMap<&'static str, u32>>,
    node: Arc<NodeState>,
    ephemeral_listens: std::cell::Cell<u32>,
}

/// What the cores of a node share.
pub(crate) struct NodeState {
    pub(crate) beats: Vec<Arc<CoreBeat>>,
    pub(crate) listeners: ListenerRegistry,
}

impl GlommioRuntime {
    /// Creates the handle for this thread's executor, which runs as core `core` of `node`.
    fn new(core: CoreId, node: Arc<NodeState>, event_loop: Rc<EventLoop>) -> Self {
        Self {
            inner: Rc::new(CoreState {
                core,
                event_loop,
                random: random::KernelRandom::new(),
                names: RefCell::new(BTreeMap::new()),
                node,
                ephemeral_listens: std::cell::Cell::new(0),
            }),
        }
    }

    /// Returns the health of each core of the node: the watchdog beats that it answered, its stalls, and its longest
    /// stall.
    pub fn health(&self) -> Vec<CoreHealth> {
        self.inner.node.beats.iter().map(|beat| beat.health()).collect()
    }

    fn ring(&self) -> &Rc<ring::Ring> {
        &self.inner.event_loop.ring
    }

    fn beat(&self) -> &Arc<CoreBeat> {
        &self.inner.node.beats[usize::from(self.inner.core.0)]
    }

    fn name_index(&self, name: &'static str) -> u32 {
        *self.inner.names.borrow_mut().entry(name).or_insert_with(|| self.beat().add_name(name))
    }
}

impl Runtime for GlommioRuntime {
    type Mesh<M: Send + 'static> = GlommioMesh<M>;

    fn core(&self) -> CoreId {
        self.inner.core
    }

    fn core_statistics(&self) -> CoreStatistics {
        let health = self.beat().health();
        CoreStatistics {
            busy: self.inner.event_loop.busy(),
            cpu_time: clock::thread_cpu_time(),
            task_polls: self.inner.event_loop.task_polls(),
            stalls: health.stalls,
            stall_longest: health.stall_longest,
        }
    }

    fn resident_bytes(&self) -> Option<u64> {
        // The kernel formats this file from counters, so it needs no helper thread, which a hung disk could block.
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        size.trim().strip_suffix("kB")?.trim_end().parse::<u64>().ok()?.checked_mul(1024)
    }
}

impl crate::Clock for GlommioRuntime {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn wall_clock(&self) -> WallTime {
        clock::wall_clock()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + 'static {
        self.inner.event_loop.timers.sleep(duration)
    }
}

impl Rng for GlommioRuntime {
    fn random_u64(&self) -> u64 {
        self.inner.random.next()
    }
}

impl Spawn for GlommioRuntime {
    fn spawn<F>(&self, class: TaskClass, name: &'static str, future: F)
    where
        F: Future<Output = ()> + 'static,
    {
        self.inner.event_loop.spawn(class, self.name_index(name), Box::pin(future));
    }

    fn pause(&self) -> impl Future<Output = ()> + 'static {
        self.inner.event_loop.timers.pause()
    }
}
