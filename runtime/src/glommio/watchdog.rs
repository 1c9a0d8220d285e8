//! The watchdog: a thread that wakes every core from outside, and reports which one stalls and in which task.
//!
//! Glommio may park an executor while tasks are ready, and then only an event from outside wakes it. A wake through a
//! foreign waker is such an event. The beat is slow while a core is idle, since nothing can be stuck there, and fast
//! while it works or has not answered.
//!
//! An executor may even park before anything has run, when there is no waker yet. Then a signal ends its sleep.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::thread;
use std::time::Duration;

use super::{clock, helper, signals};
use crate::{CoreId, Instant};

/// The beat while every core is idle.
const BEAT_IDLE: Duration = Duration::from_millis(100);

/// The beat while a core works. A wrongly parked core stays parked for no longer than this.
const BEAT_BUSY: Duration = Duration::from_millis(20);

/// If an answer takes longer, it is reported and counted as a stall.
const STALL: Duration = Duration::from_millis(200);

/// A core counts as working after this many polls of spawned tasks between two beats.
const BUSY_POLLS: u64 = 8;

/// No task of ours is being polled.
const NO_TASK: u32 = u32::MAX;

/// What a core and the watchdog share.
pub(crate) struct CoreBeat {
    core: CoreId,
    /// Wakes the answering task. It stays here when used: if a wake was received but the task has not run yet,
    /// another one must follow, since the executor may have parked between the two.
    waker: Mutex<Option<Waker>>,
    /// The thread that runs the executor; 0 before it starts.
    thread: AtomicI32,
    /// Beats that were requested and answered: `answered <= asked <= answered + 1`.
    asked: AtomicU64,
    answered: AtomicU64,
    /// Polls of spawned tasks so far.
    polls: AtomicU64,
    /// The task that is being polled, as an index into `names`.
    current: AtomicU32,
    names: Mutex<Vec<&'static str>>,
    ended: AtomicBool,
    stalls: AtomicU64,
    stall_longest_us: AtomicU64,
}

/// How one core has done since the start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoreHealth {
    /// Which core.
    pub core: CoreId,
    /// Beats that it answered.
    pub beats: u64,
    /// How often it took longer than 200 ms to answer one.
    pub stalls: u64,
    /// The longest time that it took to answer, if longer than that.
    pub stall_longest: Duration,
}

impl CoreBeat {
    pub(crate) fn new(core: CoreId) -> Self {
        Self {
            core,
            waker: Mutex::new(None),
            thread: AtomicI32::new(0),
            asked: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            polls: AtomicU64::new(0),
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

    /// Notes that a task is being polled. Returns the task that was polled before, for [`CoreBeat::leave`].
    pub(crate) fn enter(&self, name: u32) -> u32 {
        // Only the core itself writes this, so no read-modify-write is needed.
        self.polls.store(self.polls.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        let before = self.current.load(Ordering::Relaxed);
        self.current.store(name, Ordering::Relaxed);
        before
    }

    pub(crate) fn leave(&self, before: u32) {
        self.current.store(before, Ordering::Relaxed);
    }

    /// The calling thread is about to run the core's executor.
    pub(crate) fn begin(&self) {
        self.thread.store(signals::own_thread(), Ordering::Release);
    }

    /// Notes that the core has ended, so that the watchdog leaves it alone.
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
        let names = self.names.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        usize::try_from(index).ok().and_then(|index| names.get(index)).copied().unwrap_or("none")
    }
}

/// The task on each core that answers the watchdog.
pub(crate) async fn answer(beat: Arc<CoreBeat>) {
    poll_fn(|context| {
        *beat.waker() = Some(context.waker().clone());
        beat.answered.store(beat.asked.load(Ordering::Acquire), Ordering::Release);
        Poll::<()>::Pending
    })
    .await;
}

/// What the watchdog remembers of a core from one beat to the next.
struct Watched {
    beat: Arc<CoreBeat>,
    asked_at: Instant,
    polls: u64,
    warned: bool,
}

/// Starts the watchdog of a node. It ends once every core has ended.
pub(crate) fn start(beats: &[Arc<CoreBeat>]) -> std::io::Result<()> {
    signals::allow_interrupts()?;
    let mut cores: Vec<Watched> = beats
        .iter()
        .map(|beat| Watched { beat: Arc::clone(beat), asked_at: clock::now(), polls: 0, warned: false })
        .collect();
    thread::Builder::new().name("krita-watchdog".into()).spawn(move || {
        helper::unpin_thread();
        loop {
            cores.retain(|core| !core.beat.ended.load(Ordering::Acquire));
            if cores.is_empty() {
                return;
            }
            let mut busy = false;
            for core in &mut cores {
                busy |= core.visit();
            }
            thread::sleep(if busy { BEAT_BUSY } else { BEAT_IDLE });
        }
    })?;
    Ok(())
}

impl Watched {
    /// Requests a beat, or wakes the core again if it has not answered. Returns whether to visit it again soon.
    fn visit(&mut self) -> bool {
        let now = clock::now();
        let asked = self.beat.asked.load(Ordering::Relaxed);
        let owed = self.beat.answered.load(Ordering::Acquire) < asked;
        if owed {
            self.chase(now.since(self.asked_at));
        } else {
            if self.warned {
                let duration = Duration::from_micros(self.beat.stall_longest_us.load(Ordering::Relaxed));
                tracing::warn!(core = %self.beat.core, longest = ?duration, "a stalled core has resumed");
                self.warned = false;
            }
            self.asked_at = now;
            self.beat.asked.store(asked + 1, Ordering::Release);
        }
        // Wake it in either case: a wrongly parked executor needs this.
        match (self.beat.waker().as_ref(), self.beat.thread.load(Ordering::Acquire)) {
            (Some(waker), _) => waker.wake_by_ref(),
            (None, thread) if owed && thread != 0 => signals::interrupt(thread),
            (None, _) => {}
        }
        let polls = self.beat.polls.load(Ordering::Relaxed);
        let worked = polls - self.polls > BUSY_POLLS;
        self.polls = polls;
        owed || worked
    }

    fn chase(&mut self, waiting: Duration) {
        if waiting < STALL {
            return;
        }
        let microseconds = u64::try_from(waiting.as_micros()).unwrap_or(u64::MAX);
        self.beat.stall_longest_us.fetch_max(microseconds, Ordering::Relaxed);
        if !self.warned {
            self.warned = true;
            self.beat.stalls.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                core = %self.beat.core,
                duration = ?waiting,
                task = self.beat.current_name(),
                "a core is stalled"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_sleeps_without_a_waker_is_interrupted() {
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
