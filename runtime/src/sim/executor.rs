//! Tasks and cores. A core polls one of its ready tasks at a time, chosen by the seed. Each poll takes a little
//! simulated time, during which the other cores run.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use super::HostId;
use super::cpu::{Cpu, CpuCosts, CpuUsage};
use super::host::Process;
use super::random::{Random, nanoseconds};
use super::world::{Event, World};
use crate::classes::{PerClass, Shares};
use crate::{CoreId, TaskClass};

/// The foreground has fallen behind once its ready tasks take this long, as after one round in production.
const BEHIND_AFTER: Duration = Duration::from_millis(10);

/// How many of the most recently polled tasks are kept for failure reports.
const RECENTLY_POLLED_MAX: usize = 12;

/// One core of a process.
pub(crate) struct Core {
    pub(crate) process: Rc<Process>,
    pub(crate) id: CoreId,
    /// False once its main future has returned.
    pub(crate) running: Cell<bool>,
    /// True while this core alone is stopped.
    pub(crate) paused: Cell<bool>,
    /// How many times this core has listened on a port chosen by the system.
    pub(crate) ephemeral_listens: Cell<usize>,
    /// The class of the running task.
    pub(crate) class: Cell<TaskClass>,
    pub(crate) shares: RefCell<Shares>,
    /// See [`crate::Spawn::take_queueing_delay`].
    pub(crate) queueing_delay: Cell<Duration>,
    /// Replaces `ready` while the host has CPU costs.
    pub(crate) cpu: RefCell<Cpu>,
    ready: RefCell<PerClass<Vec<TaskId>>>,
    /// The polls that remain of the foreground's pass over its ready tasks, and the time that the pass has taken.
    pass: Cell<(usize, Duration)>,
    /// The event queue has an event for this core.
    scheduled: Cell<bool>,
    /// The core is busy until this time.
    free_at: Cell<u64>,
}

impl Core {
    pub(crate) fn new(process: Rc<Process>, id: CoreId) -> Self {
        Self {
            process,
            id,
            running: Cell::new(true),
            paused: Cell::new(false),
            ephemeral_listens: Cell::new(0),
            class: Cell::new(TaskClass::Foreground),
            shares: RefCell::default(),
            queueing_delay: Cell::default(),
            cpu: RefCell::default(),
            ready: RefCell::default(),
            pass: Cell::default(),
            scheduled: Cell::new(false),
            free_at: Cell::new(0),
        }
    }

    /// Whether tasks may run here: the core has not ended, and neither it nor its host is stopped.
    fn may_run(&self) -> bool {
        self.is_alive() && !self.paused.get() && !self.process.host.paused.get()
    }

    /// Whether the core still exists.
    pub(crate) fn is_alive(&self) -> bool {
        self.running.get() && self.process.alive.get()
    }

    fn has_ready(&self) -> bool {
        !self.ready.borrow().iter().all(Vec::is_empty) || self.cpu.borrow().has_ready()
    }

    fn push(&self, task: TaskId, class: TaskClass) {
        if self.process.host.cpu_costs.get().is_some() {
            return self.cpu.borrow_mut().push(task.pack(), class);
        }
        let joins_foreground = class == TaskClass::Control && self.pass.get().1 < BEHIND_AFTER;
        let queue = if joins_foreground { TaskClass::Foreground } else { class };
        self.ready.borrow_mut()[queue as usize].push(task);
    }

    /// Chooses a class as in production, and any of its tasks.
    fn choose(&self, random: &Random) -> Option<(TaskClass, TaskId)> {
        let mut ready = self.ready.borrow_mut();
        let class = self.shares.borrow().next(|class| !ready[class as usize].is_empty())?;
        let queue = &mut ready[class as usize];
        Some((class, queue.swap_remove(random.index(queue.len()))))
    }

    /// Records a poll of a task from the queue of `class`.
    fn charge(&self, class: TaskClass, took: Duration) {
        self.shares.borrow_mut().charge(class, took);
        if class == TaskClass::Foreground {
            let (polls, taken) = self.pass.get();
            self.queueing_delay.update(|delay| delay.max(taken + took));
            let next_pass = (self.ready.borrow()[class as usize].len(), Duration::ZERO);
            self.pass.set(if polls > 1 { (polls - 1, taken + took) } else { next_pass });
        }
    }

    fn forget_tasks(&self) {
        self.ready.take();
        self.cpu.take();
    }
}

/// A task's slot and the slot's generation, so that a stale waker cannot wake a later task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TaskId {
    index: u32,
    generation: u32,
}

impl TaskId {
    fn pack(self) -> usize {
        (self.generation as usize) << 32 | self.index as usize
    }

    fn unpack(packed: usize) -> Self {
        Self { index: packed as u32, generation: (packed >> 32) as u32 }
    }
}

type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;

struct Task {
    /// The task's future; `None` while it is being polled.
    future: Option<LocalFuture>,
    core: Rc<Core>,
    class: TaskClass,
    name: &'static str,
    started: u64,
    header: Arc<TaskHeader>,
    waker: Waker,
}

#[derive(Default)]
struct Slot {
    generation: u32,
    task: Option<Task>,
}

/// The part of a task that its wakers share.
struct TaskHeader {
    id: TaskId,
    /// True if the task is already on a list of ready tasks.
    queued: AtomicBool,
    woken: Arc<WokenList>,
}

impl Wake for TaskHeader {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            self.woken.push_task(self.id);
        }
    }
}

/// Wakers and destructors cannot reach the world, so they queue woken tasks and dropped handoffs here. The lock is
/// never contended; it exists only because wakers must be `Send`.
#[derive(Default)]
pub(crate) struct WokenList {
    lists: Mutex<(Vec<TaskId>, Vec<u64>)>,
}

impl WokenList {
    fn push_task(&self, task: TaskId) {
        self.lists.lock().unwrap_or_else(PoisonError::into_inner).0.push(task);
    }

    pub(crate) fn push_handoff(&self, handoff: u64) {
        self.lists.lock().unwrap_or_else(PoisonError::into_inner).1.push(handoff);
    }

    pub(crate) fn take(&self) -> (Vec<TaskId>, Vec<u64>) {
        let mut lists = self.lists.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *lists)
    }
}

/// All tasks of all hosts.
pub(crate) struct Executor {
    slots: RefCell<Vec<Slot>>,
    free: RefCell<Vec<u32>>,
    random: Random,
    pub(crate) woken: Arc<WokenList>,
    pub(crate) usage: RefCell<CpuUsage>,
    recent: RefCell<VecDeque<(Rc<Core>, &'static str)>>,
}

impl Executor {
    pub(crate) fn new(random: Random) -> Self {
        Self {
            slots: RefCell::default(),
            free: RefCell::default(),
            random,
            woken: Arc::default(),
            usage: RefCell::default(),
            recent: RefCell::default(),
        }
    }

    pub(crate) fn recently_polled(&self) -> String {
        let describe = |(core, name): &(Rc<Core>, &'static str)| {
            format!("{}/{}/{name}", core.process.host.name, core.id)
        };
        self.recent.borrow().iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    pub(crate) fn tasks(&self, host: HostId) -> Vec<(&'static str, Duration)> {
        let slots = self.slots.borrow();
        let tasks = slots.iter().flat_map(|slot| &slot.task).filter(|task| task.core.process.host.id == host);
        tasks.map(|task| (task.name, Duration::from_nanos(task.started))).collect()
    }

    /// Drops all tasks for which `condition` is true. Their destructors may call back into the executor.
    pub(crate) fn drop_tasks(&self, condition: impl Fn(&Core) -> bool) {
        let mut dropped_tasks = Vec::new();
        let mut slots = self.slots.borrow_mut();
        for (index, slot) in slots.iter_mut().enumerate() {
            if slot.task.as_ref().is_some_and(|task| condition(&task.core)) {
                dropped_tasks.extend(slot.task.take());
                slot.generation += 1;
                self.free.borrow_mut().push(index as u32);
            }
        }
        drop(slots);
        for task in &dropped_tasks {
            task.core.forget_tasks();
        }
        drop(dropped_tasks);
    }

    /// Drops all tasks when the simulation ends. Tasks and the world refer to each other, and this breaks the cycle.
    pub(crate) fn clear(&self) {
        self.recent.borrow_mut().clear();
        let slots = std::mem::take(&mut *self.slots.borrow_mut());
        if std::thread::panicking() {
            // A destructor that panics now would abort the process before the first panic is reported.
            std::mem::forget(slots);
        }
    }
}

impl World {
    /// Starts a task. If the core has ended, the task is dropped at once.
    pub(crate) fn spawn(
        self: &Rc<Self>,
        core: &Rc<Core>,
        class: TaskClass,
        name: &'static str,
        future: LocalFuture,
    ) {
        if !core.is_alive() {
            drop(future);
            return;
        }
        self.count(|statistics| statistics.tasks += 1);
        let executor = &self.executor;
        let mut slots = executor.slots.borrow_mut();
        let free = executor.free.borrow_mut().pop();
        let index = free.unwrap_or_else(|| {
            slots.push(Slot::default());
            (slots.len() - 1) as u32
        });
        let slot = &mut slots[index as usize];
        let id = TaskId { index, generation: slot.generation };
        let woken = Arc::clone(&executor.woken);
        let header = Arc::new(TaskHeader { id, queued: AtomicBool::new(false), woken });
        let waker = Waker::from(Arc::clone(&header));
        waker.wake_by_ref();
        slot.task = Some(Task {
            future: Some(future),
            core: Rc::clone(core),
            class,
            name,
            started: self.now(),
            header,
            waker,
        });
    }

    /// Puts a woken task on its core's list.
    pub(crate) fn make_ready(&self, id: TaskId) {
        let slots = self.executor.slots.borrow();
        let Some(slot) = slots.get(id.index as usize) else { return };
        let Some(task) = slot.task.as_ref().filter(|_| slot.generation == id.generation) else { return };
        task.core.push(id, task.class);
        self.schedule_core(&task.core);
    }

    /// Makes sure that a core with ready tasks will run.
    pub(crate) fn schedule_core(&self, core: &Rc<Core>) {
        if core.has_ready() && core.may_run() && !core.scheduled.replace(true) {
            let time = self.now().max(core.free_at.get());
            self.schedule(time, Event::Core(Rc::clone(core)));
        }
    }

    /// Polls one task of a core.
    pub(crate) fn run_core(self: &Rc<Self>, core: &Rc<Core>) {
        core.scheduled.set(false);
        if !core.may_run() {
            return;
        }
        if let Some((class, id)) = core.choose(&self.executor.random) {
            if let Some(took) = self.poll(core, id) {
                core.charge(class, Duration::from_nanos(took.max(1)));
            }
        } else {
            let Some(task) = core.cpu.borrow_mut().begin_poll() else { return };
            let took = self.poll(core, TaskId::unpack(task));
            core.cpu.borrow_mut().end_poll(Duration::from_nanos(took.unwrap_or(0)));
        }
        self.schedule_core(core);
    }

    /// Returns how long the poll takes, or `None` if the task no longer exists.
    fn poll(self: &Rc<Self>, core: &Rc<Core>, id: TaskId) -> Option<u64> {
        let executor = &self.executor;
        let (mut future, waker, name) = self.take_for_poll(id)?;
        executor.usage.take();
        self.trace(u64::from(id.index) << 16 | u64::from(core.id.0));
        self.count(|statistics| statistics.polls += 1);
        self.remember(core, name);
        let span = tracing::trace_span!(
            "task",
            host = core.process.host.name,
            core = core.id.0,
            name,
            at = self.now() as f64 / 1e9
        );
        let outcome = span.in_scope(|| future.as_mut().poll(&mut Context::from_waker(&waker)));
        let price =
            |costs: CpuCosts| nanoseconds(costs.of(core.cpu.borrow_mut().record(executor.usage.take())));
        let work = core.process.host.cpu_costs.get().map_or(0, price);
        let took = executor.random.latency(self.options.poll_time) + work;
        core.free_at.set(self.now() + took);
        self.put_back(id, future, outcome);
        self.collect();
        Some(took)
    }

    fn take_for_poll(&self, id: TaskId) -> Option<(LocalFuture, Waker, &'static str)> {
        let mut slots = self.executor.slots.borrow_mut();
        let slot = &mut slots[id.index as usize];
        let task = slot.task.as_mut().filter(|_| slot.generation == id.generation)?;
        task.header.queued.store(false, Ordering::Relaxed);
        task.core.class.set(task.class);
        Some((task.future.take()?, task.waker.clone(), task.name))
    }

    fn put_back(&self, id: TaskId, future: LocalFuture, outcome: Poll<()>) {
        let mut slots = self.executor.slots.borrow_mut();
        let slot = &mut slots[id.index as usize];
        if slot.generation != id.generation {
            // The host crashed or the core ended during this poll.
            drop(slots);
            drop(future);
            return;
        }
        match outcome {
            Poll::Pending => {
                if let Some(task) = slot.task.as_mut() {
                    task.future = Some(future);
                    task.class = task.core.class.get();
                }
            }
            Poll::Ready(()) => {
                let task = slot.task.take();
                slot.generation += 1;
                self.executor.free.borrow_mut().push(id.index);
                drop(slots);
                drop(future);
                drop(task);
            }
        }
    }

    fn remember(&self, core: &Rc<Core>, name: &'static str) {
        let mut recent = self.executor.recent.borrow_mut();
        if recent.len() == RECENTLY_POLLED_MAX {
            recent.pop_front();
        }
        recent.push_back((Rc::clone(core), name));
    }
}
