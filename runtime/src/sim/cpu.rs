//! A CPU whose work takes time, so that a test can overload it.
//!
//! The simulator cannot see what a task computes, and real time would not replay. So it prices what a poll does to the
//! outside world. Throughput depends on how tasks batch their work, so such a core also runs its tasks in the rounds of
//! the production runtime instead of in a random order.

use std::cell::RefCell;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use crate::rounds::Rounds;
use crate::{Instant, TaskClass};

/// The default of the production runtime.
const ROUND_MAX: Duration = Duration::from_millis(10);

/// The time that a host's cores need for their work, in addition to [`super::SimulationOptions::poll_time`].
#[derive(Clone, Copy, Default, Debug)]
pub struct CpuCosts {
    /// For each poll of a task.
    pub poll: Duration,
    /// For the slice of a computation that ends with [`crate::Spawn::pause`].
    pub slice: Duration,
    /// For each byte that a task sends or receives.
    pub network_byte: Duration,
    /// For each byte of a durable write, such as one to a log. Padding is free.
    pub disk_byte: Duration,
    /// The most bytes of a durable write that one poll pays for; 0 for no limit. They also stand for the work on the
    /// entries, which a node does in slices.
    pub disk_slice_bytes: usize,
}

/// What the running task has done in its current poll.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) has_paused: bool,
    pub(crate) network_bytes: usize,
    pub(crate) disk_bytes: usize,
}

impl CpuCosts {
    /// Charges the running task for a durable write, and yields between its slices.
    pub(crate) async fn charge_write(self, usage: &RefCell<Usage>, mut bytes: usize) {
        let slice = if self.disk_slice_bytes == 0 { bytes } else { self.disk_slice_bytes };
        poll_fn(|context| {
            usage.borrow_mut().disk_bytes += bytes.min(slice);
            bytes = bytes.saturating_sub(slice);
            if bytes == 0 {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    pub(crate) fn of(&self, usage: Usage) -> Duration {
        self.poll
            + self.slice * u32::from(usage.has_paused)
            + self.network_byte * usage.network_bytes as u32
            + self.disk_byte * usage.disk_bytes as u32
    }
}

/// The run queues of a core whose host has [`CpuCosts`].
pub(crate) struct Cpu {
    pub(crate) rounds: Rounds,
    /// The tasks that I/O or a timer has woken. The core notices them only between two rounds.
    arrived: Vec<(usize, TaskClass)>,
    /// The next task of the current round.
    next: Option<usize>,
    is_polling: bool,
    /// The time of all polls so far, which is also the clock of `rounds`.
    busy: Duration,
}

impl Default for Cpu {
    fn default() -> Self {
        let rounds = Rounds::new(ROUND_MAX, Instant::default());
        Self { rounds, arrived: Vec::new(), next: None, is_polling: false, busy: Duration::ZERO }
    }
}

impl Cpu {
    pub(crate) fn busy(&self) -> Duration {
        self.busy
    }

    pub(crate) fn has_ready(&self) -> bool {
        self.next.is_some() || !self.arrived.is_empty() || !self.rounds.is_empty()
    }

    pub(crate) fn push(&mut self, task: usize, class: TaskClass) {
        if self.is_polling { self.rounds.push(task, class) } else { self.arrived.push((task, class)) }
    }

    /// Chooses a task. The caller must then call [`Self::end_poll`].
    pub(crate) fn begin_poll(&mut self) -> Option<usize> {
        let task = self.next.take().or_else(|| {
            self.arrived.drain(..).for_each(|(task, class)| self.rounds.push(task, class));
            self.rounds.begin(Instant::default() + self.busy)
        });
        self.is_polling = task.is_some();
        task
    }

    pub(crate) fn end_poll(&mut self, took: Duration) {
        self.is_polling = false;
        self.busy += took;
        let now = Instant::default() + self.busy;
        self.next = self.rounds.next(|| now);
        if self.next.is_none() {
            self.rounds.end(now);
        }
    }
}

/// The length of a write without the zeros that pad it to whole blocks.
pub(crate) fn unpadded_length(bytes: &[u8]) -> usize {
    const ZEROS: [u8; 32] = [0; 32];
    bytes.chunks(ZEROS.len()).filter(|chunk| *chunk != ZEROS).count() * ZEROS.len()
}
