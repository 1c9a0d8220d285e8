//! The classes of tasks, and how they share a core. The production runtime and the simulator use the same policy.
//!
//! It is weighted fair queueing: each class has a virtual time, which advances by the class's CPU time divided by its
//! share, and the ready class with the lowest virtual time runs next. So a share applies only while classes compete.

use std::time::Duration;

/// The share of [`TaskClass::Foreground`], to which the others are relative.
pub const FOREGROUND_SHARE: u32 = 1_000;

/// The share of [`TaskClass::Background`] while maintenance has no backlog.
pub const MAINTENANCE_SHARE_MIN: u32 = 100;

/// The virtual time that a class can save up while it is idle, in nanoseconds. With it, the foreground runs as soon as
/// its I/O completes.
const CREDIT_MAX: u64 = 2_000_000;

/// Bounds how long a class waits after a long turn, such as one during which the process was paused.
const CHARGE_MAX: Duration = Duration::from_millis(10);

/// How urgent a task is. Each class is a queue of its own with a share of the core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TaskClass {
    /// Raft and failure detection. These tasks queue with the foreground, which batches their output, and overtake it
    /// once it has fallen behind.
    Control,
    /// Work that client requests or the cluster's protocols are waiting for.
    Foreground,
    /// Rejecting the requests that have waited too long for admission.
    Excess,
    /// The cryptography of new connections.
    Handshake,
    /// Long requests of clients, such as reports.
    Bulk,
    /// Maintenance: checkpoints, compaction, snapshots and scrubbing.
    Background,
}

impl TaskClass {
    /// All classes in the order of their numbers, the most urgent first.
    pub(crate) const ALL: [Self; 6] =
        [Self::Control, Self::Foreground, Self::Excess, Self::Handshake, Self::Bulk, Self::Background];
}

/// One value for each class, indexed by its number.
pub(crate) type PerClass<T> = [T; TaskClass::ALL.len()];

/// Decides which class of one core runs next.
pub(crate) struct Shares {
    maintenance: u32,
    virtual_times: PerClass<u64>,
    /// The highest virtual time at which a turn has begun.
    now: u64,
}

impl Default for Shares {
    fn default() -> Self {
        Self { maintenance: MAINTENANCE_SHARE_MIN, virtual_times: PerClass::default(), now: 0 }
    }
}

impl Shares {
    pub(crate) fn set_maintenance(&mut self, share: u32) {
        assert!(share > 0, "maintenance must not starve");
        self.maintenance = share;
    }

    /// Chooses among the ready classes. The more urgent one wins a tie.
    pub(crate) fn next(&self, is_ready: impl Fn(TaskClass) -> bool) -> Option<TaskClass> {
        TaskClass::ALL.into_iter().filter(|class| is_ready(*class)).min_by_key(|class| self.start_of(*class))
    }

    /// Records a turn of a class.
    pub(crate) fn charge(&mut self, class: TaskClass, took: Duration) {
        let share = match class {
            TaskClass::Control => 4 * FOREGROUND_SHARE,
            TaskClass::Foreground => FOREGROUND_SHARE,
            // A late rejection leaves its client no time to retry.
            TaskClass::Excess => 2 * FOREGROUND_SHARE,
            TaskClass::Handshake | TaskClass::Bulk => FOREGROUND_SHARE / 4,
            TaskClass::Background => self.maintenance,
        };
        let start = self.start_of(class);
        let cost = took.min(CHARGE_MAX).as_nanos() as u64 * u64::from(FOREGROUND_SHARE) / u64::from(share);
        self.now = self.now.max(start);
        self.virtual_times[class as usize] = start + cost;
    }

    fn start_of(&self, class: TaskClass) -> u64 {
        self.virtual_times[class as usize].max(self.now.saturating_sub(CREDIT_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::TaskClass::{Background, Bulk, Foreground};
    use super::*;

    /// Returns how many of the turns each of the ready classes gets.
    fn run<const N: usize>(shares: &mut Shares, ready: [TaskClass; N], turns: usize) -> [usize; N] {
        let mut counts = PerClass::default();
        for _ in 0..turns {
            let class = shares.next(|class| ready.contains(&class)).unwrap();
            shares.charge(class, Duration::from_micros(100));
            counts[class as usize] += 1;
        }
        ready.map(|class| counts[class as usize])
    }

    #[test]
    fn busy_classes_share_the_time_by_weight() {
        let mut shares = Shares::default();
        assert_eq!(run(&mut shares, [Foreground, Bulk, Background], 135), [100, 25, 10]);
        shares.set_maintenance(2 * FOREGROUND_SHARE);
        assert_eq!(run(&mut shares, [Foreground, Background], 300), [100, 200]);
    }

    #[test]
    fn class_that_was_idle_runs_first_but_cannot_monopolize_the_core() {
        let mut shares = Shares::default();
        run(&mut shares, [Bulk], 10_000);
        assert_eq!(run(&mut shares, [Foreground, Bulk], 25), [25, 0]);
        assert_eq!(run(&mut shares, [Foreground, Bulk], 100), [80, 20]);
    }
}
