//! Tracks the jobs that one worker holds, across all its queues.
//!
//! A job of one queue can send a job to another, so the worker's wait is measured for all together. Each start or end
//! of a job begins a new *epoch*. The worker is idle once every queue has had an empty poll that began and ended within
//! one epoch without jobs. Such a queue polls no more in that epoch, so an idle worker has no open poll.
//!
//! A lost job, or the next one of its group, can be delivered while its handler still runs. So the deliveries of one
//! job or group take turns. A handler that has acknowledged or nacked its job passes its turn, because it may then wait
//! for the next job.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// While jobs are running, an empty poll is repeated after at most this long.
const POLL_PAUSE: Duration = Duration::from_millis(250);

pub(super) struct Activity {
    state: watch::Sender<State>,
    queues: usize,
}

/// The state of the worker when a poll began.
pub(super) struct Poll {
    epoch: u64,
    was_busy: bool,
    /// For how long the worker had had no job.
    pub(super) idle_time: Duration,
}

/// Counts a job as held until it is dropped.
pub(super) struct Delivery<'a> {
    activity: &'a Activity,
    line: Line,
    /// The epoch that the delivery has begun, which identifies it.
    epoch: u64,
}

/// The deliveries that must not overlap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    queue: String,
    subject: Subject,
}

/// What the deliveries of a line have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Job(String),
    Group(String),
}

struct State {
    /// The deliveries that are held, oldest first. No line is empty.
    lines: BTreeMap<Line, VecDeque<u64>>,
    /// Those of them that have passed their turn.
    passed: BTreeSet<u64>,
    epoch: u64,
    epoch_start: Instant,
    idle_queues: usize,
}

impl Activity {
    pub(super) fn new(queues: usize) -> Self {
        let state = State {
            lines: BTreeMap::new(),
            passed: BTreeSet::new(),
            epoch: 0,
            epoch_start: Instant::now(),
            idle_queues: 0,
        };
        Self { state: watch::Sender::new(state), queues }
    }

    pub(super) fn hold(&self, queue: &str, subject: Subject) -> Delivery<'_> {
        let line = Line { queue: queue.to_owned(), subject };
        let mut epoch = 0;
        self.state.send_modify(|state| {
            state.begin_epoch();
            epoch = state.epoch;
            state.lines.entry(line.clone()).or_default().push_back(epoch);
        });
        Delivery { activity: self, line, epoch }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.state.borrow().idle_queues == self.queues
    }

    pub(super) fn begin_poll(&self) -> Poll {
        let state = self.state.borrow();
        let was_busy = !state.lines.is_empty();
        let idle_time = if was_busy { Duration::ZERO } else { state.epoch_start.elapsed() };
        Poll { epoch: state.epoch, was_busy, idle_time }
    }

    /// Whether the worker has had no job since the poll began.
    pub(super) fn is_conclusive(&self, poll: &Poll) -> bool {
        !poll.was_busy && poll.epoch == self.state.borrow().epoch
    }

    /// Records an empty poll, and waits until another is useful or the worker is idle.
    pub(super) async fn after_empty_poll(&self, poll: &Poll) {
        let changed = self.until(|state| state.epoch != poll.epoch || state.idle_queues == self.queues);
        if self.is_conclusive(poll) {
            self.state.send_modify(|state| state.idle_queues += 1);
            changed.await;
        } else {
            let _elapsed = tokio::time::timeout(POLL_PAUSE, changed).await;
        }
    }

    async fn until(&self, condition: impl FnMut(&State) -> bool) {
        drop(self.state.subscribe().wait_for(condition).await.expect("self holds the sender"));
    }
}

impl Delivery<'_> {
    /// Whether the earlier deliveries of the same subject have ended or passed their turn.
    pub(super) fn has_turn(&self) -> bool {
        self.is_first(&self.activity.state.borrow())
    }

    /// Waits for [`Self::has_turn`].
    pub(super) async fn turn(&self) {
        self.activity.until(|state| self.is_first(state)).await;
    }

    /// Lets the next delivery start. This one still counts as held.
    pub(super) fn pass_turn(&self) {
        self.activity.state.send_if_modified(|state| state.passed.insert(self.epoch));
    }

    fn is_first(&self, state: &State) -> bool {
        state.lines[&self.line].iter().find(|epoch| !state.passed.contains(*epoch)) == Some(&self.epoch)
    }
}

impl Drop for Delivery<'_> {
    fn drop(&mut self) {
        self.activity.state.send_modify(|state| {
            state.begin_epoch();
            state.passed.remove(&self.epoch);
            let line = state.lines.get_mut(&self.line).expect("a delivery is in its line");
            line.retain(|epoch| *epoch != self.epoch);
            if line.is_empty() {
                state.lines.remove(&self.line);
            }
        });
    }
}

impl State {
    fn begin_epoch(&mut self) {
        self.epoch += 1;
        self.epoch_start = Instant::now();
        self.idle_queues = 0;
    }
}
