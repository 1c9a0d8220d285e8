//! Orders the ready tasks of one core. A *round* runs tasks of one class, in the order of their wake-ups, until none is
//! ready or its time is up. The core polls for I/O between two rounds.

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use crate::classes::{PerClass, Shares};
use crate::{Instant, TaskClass};

/// The foreground checks its deadline after this many polls, which saves most readings of the clock.
const POLLS_PER_CLOCK_READING: u32 = 8;

/// The length of a round of any other class, for which the foreground may have to wait.
const SLICE: Duration = Duration::from_micros(400);

/// The run queues, which hold the slots of tasks.
pub(crate) struct Rounds {
    pub(crate) shares: Shares,
    queues: PerClass<VecDeque<(usize, TaskClass)>>,
    round_max: Duration,
    class: TaskClass,
    began: Instant,
    polls: u32,
    /// How long the foreground has run since its queue was last empty at the end of a round.
    behind: Duration,
    queueing_delay: Duration,
}

impl Rounds {
    /// Begins a round of the foreground, whose rounds last about `round_max` at most.
    pub(crate) fn new(round_max: Duration, now: Instant) -> Self {
        Self {
            shares: Shares::default(),
            queues: PerClass::default(),
            round_max,
            class: TaskClass::Foreground,
            began: now,
            polls: 0,
            behind: Duration::ZERO,
            queueing_delay: Duration::ZERO,
        }
    }

    pub(crate) fn push(&mut self, slot: usize, class: TaskClass) {
        let joins_foreground = class == TaskClass::Control && self.behind.is_zero();
        let queue = if joins_foreground { TaskClass::Foreground } else { class };
        self.queues[queue as usize].push_back((slot, class));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.iter().all(VecDeque::is_empty)
    }

    /// Begins a round, and returns its first task. `None`: no task is ready.
    pub(crate) fn begin(&mut self, now: Instant) -> Option<usize> {
        self.class = self.shares.next(|class| !self.queues[class as usize].is_empty())?;
        self.began = now;
        self.polls = 0;
        self.queues[self.class as usize].pop_front().map(|(slot, _)| slot)
    }

    /// Returns the round's next task. `None`: the round is over.
    pub(crate) fn next(&mut self, now: impl FnOnce() -> Instant) -> Option<usize> {
        let queue = &mut self.queues[self.class as usize];
        queue.front()?;
        self.polls += 1;
        let is_over = match self.class == TaskClass::Foreground {
            true => {
                self.polls.is_multiple_of(POLLS_PER_CLOCK_READING) && now() >= self.began + self.round_max
            }
            false => now() >= self.began + SLICE,
        };
        if is_over { None } else { queue.pop_front().map(|(slot, _)| slot) }
    }

    /// Ends the round. If the foreground has fallen behind, the control tasks leave its queue.
    pub(crate) fn end(&mut self, now: Instant) {
        let took = now.since(self.began);
        self.shares.charge(self.class, took);
        if self.class != TaskClass::Foreground {
            return;
        }
        self.behind += took;
        self.queueing_delay = self.queueing_delay.max(self.behind);
        let [control, foreground, ..] = &mut self.queues;
        if foreground.is_empty() {
            self.behind = Duration::ZERO;
        } else {
            control.extend(foreground.iter().filter(|(_, class)| *class == TaskClass::Control));
            foreground.retain(|(_, class)| *class != TaskClass::Control);
        }
    }

    /// Implements [`crate::Spawn::take_queueing_delay`].
    pub(crate) fn take_queueing_delay(&mut self) -> Duration {
        mem::replace(&mut self.queueing_delay, self.behind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLL: Duration = Duration::from_millis(1);

    /// Runs one round, and returns its tasks.
    fn round(rounds: &mut Rounds) -> Vec<usize> {
        let mut now = Instant::default();
        let mut polled = Vec::new();
        let mut next = rounds.begin(now);
        while let Some(slot) = next {
            polled.push(slot);
            now = now + POLL;
            next = rounds.next(|| now);
        }
        rounds.end(now);
        polled
    }

    fn with_control_behind(foreground: usize) -> Rounds {
        let mut rounds = Rounds::new(8 * POLL, Instant::default());
        (0..foreground).for_each(|slot| rounds.push(slot, TaskClass::Foreground));
        rounds.push(foreground, TaskClass::Control);
        rounds
    }

    #[test]
    fn control_keeps_its_place_in_a_short_queue() {
        assert_eq!(round(&mut with_control_behind(3)), [0, 1, 2, 3]);
    }

    #[test]
    fn control_overtakes_a_foreground_that_has_fallen_behind() {
        let mut rounds = with_control_behind(1_000);
        assert_eq!(round(&mut rounds).len(), 8);
        assert_eq!(round(&mut rounds), [1_000]);
        rounds.push(1_000, TaskClass::Control);
        assert_eq!(round(&mut rounds), [1_000]);
    }

    #[test]
    fn queueing_delay_spans_rounds_and_excludes_other_classes() {
        let mut rounds = with_control_behind(20);
        (30..40).for_each(|slot| rounds.push(slot, TaskClass::Excess));
        while !rounds.is_empty() {
            round(&mut rounds);
        }
        assert_eq!([(); 2].map(|()| rounds.take_queueing_delay()), [20 * POLL, Duration::ZERO]);
    }
}
