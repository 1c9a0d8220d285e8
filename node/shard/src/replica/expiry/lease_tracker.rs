//! Tracks how long the leases of one replica have left, and when its leader should propose a lease checkpoint.
//!
//! There are two lower bounds on the age of a lease, and the greater one counts. The [`LeaseTimers`] are exact, but
//! start when the replica is opened. The [`LeaseClock`] is coarser, but is replicated.

use std::time::Duration;

use krita_engine::{Change, Deadline};
use krita_node_machine::Machine;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::transfer::{LeaseTtls, TransferAction};
use krita_node_machine::lease_clock::LeaseClock;
use krita_node_machine::ownership::Stage;
use krita_node_time::clock::milliseconds;
use krita_raft::Term;
use krita_runtime::Instant;

use super::lease_timers::{LeaseTimers, renewed_ms};

/// The shortest interval between checkpoints.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

/// The interval between checkpoints is a base time divided by this number, but at least `INTERVAL_MIN`. The base time
/// is the shorter of the leader's tenure and the time until the first lease is due. A restart loses at most one
/// interval.
const INTERVAL_DIVISOR: u32 = 20;

/// A checkpoint that is not applied within this time is proposed again.
pub(super) const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1);

/// The age of all leases of one replica.
#[derive(Debug)]
pub struct LeaseTracker {
    timers: LeaseTimers,
    /// A copy of the state machine's lease clock.
    clock: LeaseClock,
    /// An upper bound on when the clock's last checkpoint was proposed.
    checkpointed_by: Instant,
    proposed: Option<Proposed>,
    /// The current transfer may have imported a lease without its remaining TTL.
    has_untimed_import: bool,
}

/// The checkpoints that this replica has proposed in one term.
#[derive(Clone, Copy, Debug)]
struct Proposed {
    term: Term,
    first_at: Instant,
    last_at: Instant,
    is_in_flight: bool,
}

impl LeaseTracker {
    /// Creates the tracker for a state that was just restored from disk or from a Raft snapshot. `machine` is `None`
    /// for shard 0.
    pub fn new(machine: Option<&Machine>, now: Instant) -> Self {
        Self {
            timers: LeaseTimers::new(machine.map_or(0, Machine::log_time_ms), now),
            clock: machine.map(Machine::lease_clock).cloned().unwrap_or_default(),
            checkpointed_by: now,
            proposed: None,
            has_untimed_import: machine
                .is_some_and(|it| matches!(it.ownership().stage(), Stage::Importing(_))),
        }
    }

    /// The milliseconds until the lease's TTL has certainly passed since its last renewal.
    pub fn remaining_ms(&self, lease: Deadline, now: Instant) -> u32 {
        let since_checkpoint_ms = milliseconds(now.since(self.checkpointed_by));
        let age_ms =
            self.clock.age_ms(renewed_ms(lease)).map_or(0, |it| it.saturating_add(since_checkpoint_ms));
        let by_clock_ms = lease.lease_ms.saturating_sub(u32::try_from(age_ms).unwrap_or(u32::MAX));
        self.timers.remaining_ms(lease, now).min(by_clock_ms)
    }

    /// The lease clock as a checkpoint would leave it now, for a shard that inherits the leases.
    pub fn clock_at(&self, now: Instant, log_time_ms: u64) -> LeaseClock {
        let mut clock = self.clock.clone();
        clock.checkpoint(clock.checkpoints(), self.elapsed_ms(now), log_time_ms);
        clock
    }

    fn elapsed_ms(&self, now: Instant) -> u32 {
        u32::try_from(milliseconds(now.since(self.checkpointed_by))).unwrap_or(u32::MAX)
    }

    /// Records that the replica has applied a grant or a renewal.
    pub(super) fn observe_renewal(&mut self, lease: Deadline, now: Instant) {
        self.timers.record(lease, now);
    }

    /// Records a transfer step that `machine` has applied, with its changes.
    pub(super) fn observe_transfer(
        &mut self,
        action: &TransferAction,
        changes: &[Change],
        machine: &Machine,
        now: Instant,
    ) {
        let is_timed = matches!(action, TransferAction::Import(it) if it.lease_ttls == LeaseTtls::Remaining);
        for change in changes {
            match change {
                Change::Put { deadline, .. } if deadline.is_lease() && is_timed => {
                    self.timers.record(*deadline, now)
                }
                Change::Put { deadline, .. } if deadline.is_lease() => self.has_untimed_import = true,
                _ => {}
            }
        }
        let stage = machine.ownership().stage();
        // After a reset, or a take-over of leases without their remaining TTL, restart the timers: another shard may
        // have just renewed a lease.
        let is_reset = *stage == Stage::Reset && matches!(action, TransferAction::Reset(_));
        if is_reset || (*stage == Stage::TakenOver && self.has_untimed_import) {
            self.timers = LeaseTimers::new(machine.log_time_ms(), now);
        }
        self.has_untimed_import &= matches!(stage, Stage::Importing(_));
        self.clock.clone_from(machine.lease_clock());
    }

    /// Records that a checkpoint of this term was applied. It was proposed no later than `proposed_by`.
    pub(in crate::replica) fn observe_checkpoint(
        &mut self,
        clock: &LeaseClock,
        term: Term,
        proposed_by: Instant,
    ) {
        let own = self.proposed.as_mut().filter(|proposed| proposed.term == term);
        let own_at = own.map(|proposed| {
            proposed.is_in_flight = false;
            proposed.last_at
        });
        if clock.checkpoints() != self.clock.checkpoints() {
            self.checkpointed_by = own_at.unwrap_or(proposed_by);
            self.clock.clone_from(clock);
        }
    }

    /// Whether the leader of this term should propose a checkpoint. `until_first_due` is the time until the first lease
    /// is due.
    pub(super) fn is_checkpoint_due(&self, term: Term, until_first_due: Duration, now: Instant) -> bool {
        let Some(proposed) = self.proposed.filter(|proposed| proposed.term == term) else { return true };
        let interval = match proposed.is_in_flight {
            true => CHECKPOINT_TIMEOUT,
            false => (until_first_due.min(now.since(proposed.first_at)) / INTERVAL_DIVISOR).max(INTERVAL_MIN),
        };
        now.since(proposed.last_at) >= interval
    }

    /// Returns a checkpoint, which the caller must propose at once.
    pub(super) fn begin_checkpoint(&mut self, term: Term, now: Instant) -> Step {
        let first_at = self.proposed.filter(|proposed| proposed.term == term).map_or(now, |it| it.first_at);
        self.proposed = Some(Proposed { term, first_at, last_at: now, is_in_flight: true });
        Step::CheckpointLeases { after: self.clock.checkpoints(), elapsed_ms: self.elapsed_ms(now) }
    }
}

#[cfg(test)]
mod tests {
    use krita_node_machine::KeyVersions;
    use krita_node_machine::command::{RequestId, WriteCommand};

    use super::*;

    const TERM: Term = Term(1);
    const HOUR: Duration = Duration::from_secs(3_600);

    /// A lease that was renewed at log time 0.
    const LEASE: Deadline = Deadline { at_ms: 5_000, lease_ms: 5_000 };

    struct NoKeys;

    impl KeyVersions for NoKeys {
        fn version(&self, _: &[u8]) -> Option<u64> {
            None
        }

        fn counter(&self, _: &[u8]) -> Option<i64> {
            None
        }
    }

    fn at(milliseconds: u64) -> Instant {
        Instant::from_nanoseconds(milliseconds * 1_000_000)
    }

    /// Proposes a checkpoint, and applies it 50 ms later. Log time jumps by an hour.
    fn checkpoint(tracker: &mut LeaseTracker, machine: &mut Machine, now_ms: u64) {
        let (step, log_time_ms) =
            (tracker.begin_checkpoint(TERM, at(now_ms)), machine.log_time_ms() + 3_600_000);
        let command = WriteCommand::of_step(log_time_ms, RequestId::default(), Vec::new(), step).unwrap();
        let command = WriteCommand::decode(&command.encode()).unwrap();
        machine.apply(machine.applied_index() + 1, &command, &NoKeys);
        tracker.observe_checkpoint(machine.lease_clock(), TERM, at(now_ms + 50));
    }

    #[test]
    fn restart_extends_a_lease_only_by_the_time_since_the_last_checkpoint() {
        let (mut machine, mut remaining_ms) = (Machine::new(), Vec::new());
        for _ in 0..4 {
            machine = Machine::decode(&machine.encode()).unwrap();
            let mut tracker = LeaseTracker::new(Some(&machine), at(0));
            checkpoint(&mut tracker, &mut machine, 100);
            checkpoint(&mut tracker, &mut machine, 1_000);
            remaining_ms.push(tracker.remaining_ms(LEASE, at(1_100)));
        }
        assert_eq!(remaining_ms, [3_901, 3_000, 2_000, 1_000]);
    }

    #[test]
    fn checkpoint_interval_grows_with_leader_tenure_and_shrinks_as_a_lease_nears_expiry() {
        let (mut machine, mut tracker) = (Machine::new(), LeaseTracker::new(None, at(0)));
        assert!(tracker.is_checkpoint_due(TERM, HOUR, at(0)));
        checkpoint(&mut tracker, &mut machine, 0);
        assert_eq!([199, 200].map(|now| tracker.is_checkpoint_due(TERM, HOUR, at(now))), [false, true]);
        checkpoint(&mut tracker, &mut machine, 190_000);
        assert_eq!(
            [199_000, 200_000].map(|now| tracker.is_checkpoint_due(TERM, HOUR, at(now))),
            [false, true]
        );
        assert!(tracker.is_checkpoint_due(TERM, Duration::from_secs(20), at(191_000)));
        assert!(tracker.is_checkpoint_due(Term(2), HOUR, at(190_001)));
    }
}
