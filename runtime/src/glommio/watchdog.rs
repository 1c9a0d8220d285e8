//! The watchdog: a thread that periodically wakes every core, and reports which core stalls in which task.
//!
//! The wake-ups are called *beats*. A core that has not answered one although it runs no task may have been parked by
//! glommio with tasks ready. No waker ends that sleep, so the watchdog interrupts it with a signal.
//!
//! A core that answers no beat for many seconds is *hung*. Only a restart helps, so the watchdog then calls the
//! program's handler.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Poll, Waker};
use std::thread;
use std::time::Duration;

use super::{clock, os, signals};
use crate::{CoreId, Instant};

/// The interval between beats while every core answers.
const BEAT_INTERVAL: Duration = Duration::from_millis(100);

/// The interval between beats while a core has not answered.
const BEAT_INTERVAL_OVERDUE: Duration = Duration::from_millis(20);

/// A core that takes longer than this to answer a beat is logged and counted as stalled.
const STALL: Duration = Duration::from_millis(200);

/// A core is hung after this many visits without an answer, which take at least 10 s. The watchdog counts its own
/// visits rather than time, so a paused process or machine does not count.
const HUNG_AFTER_VISITS: u32 = 500;

/// A thread that computes may be in a long step, which a restart would only repeat. It gets this many times as long.
const COMPUTING_FACTOR: u32 = 6;

/// How long the handler may take. It may need a lock that the hung core holds.
const HANDLER_SECONDS_MAX: u32 = 5;

static HANG_HANDLER: OnceLock<fn(&str) -> !> = OnceLock::new();

/// Makes the watchdog end the process through `exit` when a core is hung. `exit` receives the reason.
pub fn exit_on_hung_core(exit: fn(&str) -> !) {
    HANG_HANDLER.get_or_init(|| exit);
}

/// The value of `current` while no task is being polled.
const NO_TASK: u32 = u32::MAX;

/// What a core and the watchdog share.
pub(crate) struct CoreBeat {
    core: CoreId,
    /// The waker of the task that answers beats.
    waker: Mutex<Option<Waker>>,
    /// The thread that runs the executor; 0 before it starts.
    thread: AtomicI32,
    /// The numbers of beats that were requested and answered: `answered <= requested <= answered + 1`.
    requested: AtomicU64,
    answered: AtomicU64,
    /// The task that is being polled, as an index into `names`.
    current: AtomicU32,
    names: Mutex<Vec<&'static str>>,
    ended: AtomicBool,
    stalls: AtomicU64,
    stall_longest_us: AtomicU64,
}

/// The stall statistics of one core since it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CoreHealth {
    /// Which core.
    pub(crate) core: CoreId,
    /// The number of watchdog beats that the core has answered.
    pub(crate) beats: u64,
    /// How many times the core took longer than 200 ms to answer a beat.
    pub(crate) stalls: u64,
    /// The longest stall; zero if there was none.
    pub(crate) stall_longest: Duration,
}

impl CoreBeat {
    pub(crate) fn new(core: CoreId) -> Self {
        Self {
            core,
            waker: Mutex::new(None),
            thread: AtomicI32::new(0),
            requested: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            current: AtomicU32::new(NO_TASK),
            names: Mutex::new(Vec::new()),
            ended: AtomicBool::new(false),
            stalls: AtomicU64::new(0),
            stall_longest_us: AtomicU64::new(0),
        }
    }

    pub(crate) fn add_name(&self, name: &'static str) -> u32 {
        let mut names = self.names.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        names.push(name);
        u32::try_from(names.len() - 1).expect("task names are literals: there are not that many")
    }

    /// Calls `poll`, and attributes a stall during it to the task `name`.
    pub(crate) fn within<T>(&self, name: u32, poll: impl FnOnce() -> T) -> T {
        self.current.store(name, Ordering::Relaxed);
        let output = poll();
        self.current.store(NO_TASK, Ordering::Relaxed);
        output
    }

    /// Registers the calling thread, which is about to run the core's executor.
    pub(crate) fn begin(&self) {
        self.thread.store(os::own_thread(), Ordering::Release);
    }

    /// Records that the core has ended, so that the watchdog stops watching it.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
        *self.waker() = None;
    }

    pub(crate) fn health(&self) -> CoreHealth {
        CoreHealth {
            core: self.core,
            beats: self.answered.load(Ordering::Relaxed),
            stalls: self.stalls.load(Ordering::Relaxed),
            stall_longest: Duration::from_micros(self.stall_longest_us.load(Ordering::Relaxed)),
        }
    }

    fn waker(&self) -> MutexGuard<'_, Option<Waker>> {
        self.waker.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    fn current_name(&self) -> &'static str {
        let index = self.current.load(Ordering::Relaxed);
        let Ok(names) = self.names.try_lock() else { return "none" };
        usize::try_from(index).ok().and_then(|index| names.get(index)).copied().unwrap_or("none")
    }
}

/// The task on each core that answers the watchdog.
pub(crate) async fn answer(beat: Arc<CoreBeat>) {
    poll_fn(|context| {
        *beat.waker() = Some(context.waker().clone());
        beat.answered.store(beat.requested.load(Ordering::Acquire), Ordering::Release);
        Poll::<()>::Pending
    })
    .await;
}

/// What the watchdog remembers of a core from one beat to the next.
struct Watched {
    beat: Arc<CoreBeat>,
    requested_at: Instant,
    warned: bool,
    /// The visits since the last answer, and how many of them found the thread blocked or stopped.
    visits_missed: u32,
    visits_blocked: u32,
}

/// Starts the watchdog of a node. It ends once every core has ended.
pub(crate) fn start(beats: &[Arc<CoreBeat>]) -> std::io::Result<()> {
    signals::allow_interrupts()?;
    let mut cores: Vec<Watched> = beats
        .iter()
        .map(|beat| Watched {
            beat: Arc::clone(beat),
            requested_at: clock::now(),
            warned: false,
            visits_missed: 0,
            visits_blocked: 0,
        })
        .collect();
    thread::Builder::new().name("krita-watchdog".into()).spawn(move || {
        os::unpin_thread();
        loop {
            cores.retain(|core| !core.beat.ended.load(Ordering::Acquire));
            if cores.is_empty() {
                return;
            }
            let mut is_overdue = false;
            for core in &mut cores {
                is_overdue |= core.visit();
            }
            thread::sleep(if is_overdue { BEAT_INTERVAL_OVERDUE } else { BEAT_INTERVAL });
        }
    })?;
    Ok(())
}

impl Watched {
    /// Requests a beat, or wakes the core again if it has not answered. Returns whether the answer is overdue.
    fn visit(&mut self) -> bool {
        let now = clock::now();
        let requested = self.beat.requested.load(Ordering::Relaxed);
        let is_overdue = self.beat.answered.load(Ordering::Acquire) < requested;
        if is_overdue {
            self.record_stall(now.since(self.requested_at));
            self.exit_if_hung(now.since(self.requested_at));
        } else {
            (self.visits_missed, self.visits_blocked) = (0, 0);
            if self.warned {
                let longest_ms = self.beat.stall_longest_us.load(Ordering::Relaxed) / 1000;
                let core = self.beat.core;
                detach(move || tracing::warn!(%core, longest_ms, "a stalled core has resumed"));
                self.warned = false;
            }
            self.requested_at = now;
            self.beat.requested.store(requested + 1, Ordering::Release);
        }
        // A core that holds this lock is about to answer, or is hung.
        if let Ok(waker) = self.beat.waker.try_lock() {
            waker.iter().for_each(Waker::wake_by_ref);
        }
        let thread = self.beat.thread.load(Ordering::Acquire);
        if is_overdue && thread != 0 && self.beat.current.load(Ordering::Relaxed) == NO_TASK {
            os::interrupt(thread);
        }
        is_overdue
    }

    fn exit_if_hung(&mut self, waiting: Duration) {
        let Some(exit) = HANG_HANDLER.get() else { return };
        // A core that has never answered is still starting.
        if self.beat.answered.load(Ordering::Relaxed) == 0 {
            return;
        }
        self.visits_missed += 1;
        self.visits_blocked += u32::from(!os::is_runnable(self.beat.thread.load(Ordering::Acquire)));
        if self.visits_blocked >= HUNG_AFTER_VISITS
            || self.visits_missed >= COMPUTING_FACTOR * HUNG_AFTER_VISITS
        {
            detach(|| {
                thread::sleep(Duration::from_secs(HANDLER_SECONDS_MAX.into()));
                std::process::abort();
            });
            let (core, seconds, task) = (self.beat.core, waiting.as_secs(), self.beat.current_name());
            exit(&format!(
                "{core} has been hung for {seconds} s (task: {task}); exiting so that the node is restarted"
            ));
        }
    }

    fn record_stall(&mut self, waiting: Duration) {
        if waiting < STALL {
            return;
        }
        let microseconds = u64::try_from(waiting.as_micros()).unwrap_or(u64::MAX);
        self.beat.stall_longest_us.fetch_max(microseconds, Ordering::Relaxed);
        if !self.warned {
            self.warned = true;
            self.beat.stalls.fetch_add(1, Ordering::Relaxed);
            let (core, duration_ms, task) = (self.beat.core, microseconds / 1000, self.beat.current_name());
            detach(move || tracing::warn!(%core, duration_ms, task, "a core is stalled"));
        }
    }
}

/// Runs `work` on a new thread, if one can be started. The watchdog must not block, and a hung core may hold the log's
/// lock.
fn detach(work: impl FnOnce() + Send + 'static) {
    let _ = thread::Builder::new().spawn(work);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_interrupts_a_sleeping_thread_that_has_no_waker() {
        let beat = Arc::new(CoreBeat::new(CoreId(0)));
        beat.begin();
        start(std::slice::from_ref(&beat)).unwrap();
        // SAFETY: no descriptors are passed. Like the executor's sleep, this one ends with a signal.
        let result = unsafe { libc::poll(std::ptr::null_mut(), 0, 60_000) };
        let error = std::io::Error::last_os_error();
        beat.end();
        assert_eq!((result, error.kind()), (-1, std::io::ErrorKind::Interrupted));
    }
}
