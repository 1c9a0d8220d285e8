//! A CPU whose work takes time, so that a test can overload it.
//!
//! The simulator cannot see what a task computes, and real time would not replay. So it prices what a poll does to the
//! outside world, and the log entries that it reports. Throughput depends on how tasks batch their work, so such a
//! core also runs its tasks in the rounds of the production runtime instead of in a random order.

use std::cell::RefCell;
use std::future::poll_fn;
use std::ops::{AddAssign, Sub};
use std::task::Poll;
use std::time::Duration;

use super::random::nanoseconds;
use crate::rounds::Rounds;
use crate::{Instant, TaskClass};

/// The default of the production runtime.
const ROUND_MAX: Duration = Duration::from_millis(10);

/// The time that a host's cores need for their work, in addition to [`super::SimulationOptions::poll_time`].
#[derive(Clone, Copy, Default, Debug)]
pub struct CpuCosts {
    /// For each poll of a task.
    pub poll: Duration,
    /// For each round of tasks, before which a real core polls for I/O.
    pub round: Duration,
    /// For each write to a socket.
    pub send: Duration,
    /// For each durable write, such as a batch of a log.
    pub flush: Duration,
    /// For each log entry that a replica [applies](crate::Backend::count_entry).
    pub entry: Duration,
    /// For each key that such an entry changes.
    pub key: Duration,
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

/// Counts the things that have [`CpuCosts`], for one poll or for a core.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct CpuUsage {
    /// Polls of tasks.
    pub polls: u64,
    /// Rounds of tasks.
    pub rounds: u64,
    /// Writes to sockets.
    pub sends: u64,
    /// Durable writes.
    pub flushes: u64,
    /// Applied log entries.
    pub entries: u64,
    /// The keys that those have changed.
    pub keys: u64,
    /// Polls that ended with [`crate::Spawn::pause`].
    pub slices: u64,
    /// Bytes sent and received.
    pub network_bytes: u64,
    /// Bytes of durable writes, without padding.
    pub disk_bytes: u64,
}

impl CpuUsage {
    fn combine(self, other: Self, operator: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            polls: operator(self.polls, other.polls),
            rounds: operator(self.rounds, other.rounds),
            sends: operator(self.sends, other.sends),
            flushes: operator(self.flushes, other.flushes),
            entries: operator(self.entries, other.entries),
            keys: operator(self.keys, other.keys),
            slices: operator(self.slices, other.slices),
            network_bytes: operator(self.network_bytes, other.network_bytes),
            disk_bytes: operator(self.disk_bytes, other.disk_bytes),
        }
    }
}

impl AddAssign for CpuUsage {
    fn add_assign(&mut self, other: Self) {
        *self = self.combine(other, |one, other| one + other);
    }
}

impl Sub for CpuUsage {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        self.combine(earlier, |now, earlier| now - earlier)
    }
}

impl CpuCosts {
    /// Charges the running task for a durable write, and yields between its slices.
    pub(crate) async fn charge_write(self, usage: &RefCell<CpuUsage>, mut bytes: usize) {
        usage.borrow_mut().flushes += 1;
        let slice = if self.disk_slice_bytes == 0 { bytes } else { self.disk_slice_bytes };
        poll_fn(|context| {
            usage.borrow_mut().disk_bytes += bytes.min(slice) as u64;
            bytes = bytes.saturating_sub(slice);
            if bytes == 0 {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    /// The time that this work takes.
    pub fn of(&self, usage: CpuUsage) -> Duration {
        let priced = [
            (self.poll, usage.polls),
            (self.round, usage.rounds),
            (self.send, usage.sends),
            (self.flush, usage.flushes),
            (self.entry, usage.entries),
            (self.key, usage.keys),
            (self.slice, usage.slices),
            (self.network_byte, usage.network_bytes),
            (self.disk_byte, usage.disk_bytes),
        ];
        Duration::from_nanos(priced.into_iter().map(|(price, count)| nanoseconds(price) * count).sum())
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
    /// Whether no poll has paid for the current round yet.
    is_round_new: bool,
    /// What all polls so far have paid for.
    pub(crate) usage: CpuUsage,
}

impl Default for Cpu {
    fn default() -> Self {
        let rounds = Rounds::new(ROUND_MAX, Instant::default());
        Self {
            rounds,
            arrived: Vec::new(),
            next: None,
            is_polling: false,
            busy: Duration::ZERO,
            is_round_new: false,
            usage: CpuUsage::default(),
        }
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
            self.is_round_new = true;
            self.rounds.begin(Instant::default() + self.busy)
        });
        self.is_polling = task.is_some();
        task
    }

    /// Records what a poll has done. Returns that, with the poll itself and the round that it has begun.
    pub(crate) fn record(&mut self, work: CpuUsage) -> CpuUsage {
        let usage = CpuUsage { polls: 1, rounds: std::mem::take(&mut self.is_round_new).into(), ..work };
        self.usage += usage;
        usage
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
