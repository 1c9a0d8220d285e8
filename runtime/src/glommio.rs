//! The production runtime: one executor per core, by default with glommio over io_uring.
//!
//! Only this module uses glommio, clocks, threads, files and sockets directly. An [`executor`] has two parts, which
//! [`crate::host`] chooses at startup:
//!
//! | Part | Default, only on Linux | Portable fallback |
//! |---|---|---|
//! | The [`scheduler`] runs the tasks | glommio | [`run_queue`] |
//! | The [`reactor`] does all I/O and waiting | [`ring`] | [`poller`] and [`pool`] |
//!
//! The other calls that differ by system are in [`os`]. The module also hides problems of glommio 0.12 from callers:
//!
//! - An executor may park although tasks are ready: an event between its poll and its first task is mistaken for
//!   idleness. [`watchdog`] then interrupts it, and also reports stalls.
//! - A panic ends one executor silently. [`start`](fn@start) makes each core report its exit.
//!
//! Threads: one per core, one watchdog, one helper for blocking file system calls, one for each running name lookup,
//! one for signals if requested, and each core's pools if it has no ring.

mod clock;
mod disk;
mod executor;
mod helper;
#[cfg(target_os = "linux")]
mod iowait;
mod mesh;
mod network;
#[cfg_attr(target_os = "linux", path = "glommio/os/linux.rs")]
#[cfg_attr(target_os = "macos", path = "glommio/os/macos.rs")]
mod os;
mod poller;
mod pool;
mod preflight;
mod random;
mod reactor;
mod resolver;
#[cfg(target_os = "linux")]
mod ring;
mod run_queue;
mod scheduler;
mod signals;
mod start;
mod tasks;
mod timers;
mod watchdog;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::host::IoPlan;
use crate::{
    Backend, CoreId, CoreStatistics, Instant, IoChoice, OwnedFuture, Rng, Spawn, TaskClass, WallTime,
};

pub use os::unpin_thread;
pub use preflight::{Preflight, PreflightError, preflight};
pub use resolver::set_address_file;
pub use signals::{Signal, Signals, signals};
pub use start::{JoinError, NodeHandle, NodeOptions, StartError, block_on, start};
pub use watchdog::exit_on_hung_core;

use executor::EventLoop;
use mesh::GlommioMesh;
use network::ListenerRegistry;
use watchdog::CoreBeat;

/// The handle of one core. Cheap to clone; must stay on its core.
#[derive(Clone)]
pub(crate) struct GlommioRuntime {
    inner: Rc<CoreState>,
}

struct CoreState {
    core: CoreId,
    event_loop: Rc<EventLoop>,
    random: random::KernelRandom,
    names: RefCell<BTreeMap<&'static str, u32>>,
    node: Arc<NodeState>,
    ephemeral_listens: std::cell::Cell<u32>,
    /// The numbers of reported entries, and of their keys.
    applied: std::cell::Cell<(u64, u64)>,
}

/// What the cores of a node share.
pub(crate) struct NodeState {
    pub(crate) beats: Vec<Arc<CoreBeat>>,
    pub(crate) listeners: ListenerRegistry,
    pub(crate) plan: IoPlan,
    /// The plan of the cores that could not create their rings, if there are any.
    pub(crate) fallback: OnceLock<IoPlan>,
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
                applied: std::cell::Cell::default(),
            }),
        }
    }

    fn reactor(&self) -> &reactor::Reactor {
        &self.inner.event_loop.reactor
    }

    fn beat(&self) -> &Arc<CoreBeat> {
        &self.inner.node.beats[usize::from(self.inner.core.0)]
    }

    fn name_index(&self, name: &'static str) -> u32 {
        *self.inner.names.borrow_mut().entry(name).or_insert_with(|| self.beat().add_name(name))
    }
}

impl Backend for GlommioRuntime {
    fn core(&self) -> CoreId {
        self.inner.core
    }

    fn core_statistics(&self) -> CoreStatistics {
        let health = self.beat().health();
        let (entries, keys) = self.inner.applied.get();
        CoreStatistics {
            busy: self.inner.event_loop.busy(),
            cpu_time: clock::thread_cpu_time(),
            task_polls: self.inner.event_loop.tasks.polls(),
            rounds: self.inner.event_loop.rounds.get(),
            sends: network::SENDS.get(),
            entries,
            keys,
            beats: health.beats,
            stalls: health.stalls,
            stall_longest: health.stall_longest,
        }
    }

    fn count_entry(&self, keys: u64) {
        self.inner.applied.update(|(entries, earlier_keys)| (entries + 1, earlier_keys + keys));
    }

    fn resident_bytes(&self) -> Option<u64> {
        os::resident_bytes()
    }

    fn io_choice(&self) -> Option<IoChoice> {
        Some(self.inner.node.fallback.get().unwrap_or(&self.inner.node.plan).choice)
    }
}

impl crate::Clock for GlommioRuntime {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn wall_clock(&self) -> WallTime {
        clock::wall_clock()
    }

    fn sleep(&self, duration: Duration) -> OwnedFuture<()> {
        Box::pin(self.inner.event_loop.timers.sleep(duration))
    }
}

impl Rng for GlommioRuntime {
    fn random_u64(&self) -> u64 {
        self.inner.random.next()
    }
}

impl Spawn for GlommioRuntime {
    fn spawn_boxed(&self, class: TaskClass, name: &'static str, future: OwnedFuture<()>) {
        self.inner.event_loop.spawn(class, self.name_index(name), future);
    }

    fn pause(&self) -> OwnedFuture<()> {
        Box::pin(self.inner.event_loop.timers.pause())
    }

    fn class(&self) -> TaskClass {
        self.inner.event_loop.tasks.class()
    }

    fn set_class(&self, class: TaskClass) {
        self.inner.event_loop.tasks.set_class(class);
    }

    fn set_maintenance_share(&self, share: u32) {
        self.inner.event_loop.tasks.rounds().shares.set_maintenance(share);
    }

    fn take_queueing_delay(&self) -> Duration {
        self.inner.event_loop.tasks.rounds().take_queueing_delay()
    }
}
