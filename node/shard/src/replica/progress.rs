//! Whether a replica is *stalled*. Owned by the replica; `replication::stall_monitor` samples it twice a second, and
//! acts on the result. A replica is stalled while one of these has lasted for about three seconds:
//!
//! - It has committed entries, and applies none, whatever the cause.
//! - One of its disk reads hangs or keeps failing.
//! - Its checkpoints keep failing. Its memtables would soon stop it from applying.
//!
//! Overload is not a stall. While the next entry waits behind other work, such as reads that complete, a throttled log
//! or a running checkpoint, time passes at a tenth of its rate.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_metadata::META_SHARD;
use krita_node_request::readiness::Wait;
use krita_proto::sharding::ShardNumber;
use krita_raft::Index;
use krita_runtime::Instant;

use crate::replica::Replica;

/// What a sample without progress adds to [`Progress::waited`], unless the replica waits behind other work and it adds
/// 1. At the second value, the replica is stuck.
const WAIT_PER_SAMPLE: u32 = 10;
const WAIT_MAX: u32 = 6 * WAIT_PER_SAMPLE;

/// Checkpoints keep failing once the failures span the first time. They no longer count after the second, which exceeds
/// the checkpointer's backoff, because the checkpoint may no longer be due.
const CHECKPOINTS_FAIL_FOR: Duration = Duration::from_millis(2_500);
const CHECKPOINT_FAILURE_LIFETIME: Duration = Duration::from_secs(10);

/// What a stalled replica waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stalled {
    pub wait: Wait,
    /// The file or the error, for operators. It may be empty, and names no key.
    pub detail: String,
}

/// What the monitor knows about a replica's disk.
#[derive(Default)]
pub(crate) struct DiskSample {
    pub(crate) read_fault: Option<String>,
    pub(crate) checkpoint_fault: Option<String>,
    /// A read of the replica's log has succeeded since the previous sample.
    pub(crate) has_read: bool,
    /// Writes and checkpoints wait for space, which the disk space monitor handles.
    pub(crate) is_full: bool,
}

/// The progress of one replica.
#[derive(Default)]
pub struct Progress {
    /// The applied index at the last sample, and for how long committed entries have waited behind it.
    applied: Index,
    waited: u32,
    /// The first and the last of the checkpoints that have failed in a row, and the last error.
    failed_checkpoints: Option<(Instant, Instant, String)>,
    stalled: Option<Stalled>,
    /// The last attempt to apply entries found the memtables full.
    lacks_memory: bool,
    /// The replica is stalled, and its log has reached its limit.
    pub(crate) is_log_full: bool,
    /// The replica is stalled, and another voter makes progress.
    pub(crate) has_fit_peer: bool,
}

impl Progress {
    pub fn stalled(&self) -> Option<&Stalled> {
        self.stalled.as_ref()
    }

    /// Whether the replica is stalled although another voter makes progress, so that the fault is this node's.
    pub fn is_stalled_alone(&self) -> bool {
        self.stalled.is_some() && self.has_fit_peer
    }

    /// Whether the replica fails requests for any of its keys. One that waits for a repair serves the other ranges.
    pub fn is_unavailable(&self) -> bool {
        self.stalled().is_some_and(|it| it.wait == Wait::Read || (self.is_stuck() && it.wait != Wait::Repair))
    }

    /// A line for the node's status, if the replica is stalled.
    pub fn problem(&self, shard: ShardNumber) -> Option<String> {
        let Stalled { wait, detail } = self.stalled()?;
        let separator = if detail.is_empty() { "" } else { ": " };
        Some(format!("shard {shard} is stalled on this node, and waits for {wait}{separator}{detail}"))
    }

    /// Whether the replica has applied none of its committed entries between the last two samples.
    pub(crate) fn is_waiting(&self) -> bool {
        self.waited > 0
    }

    /// Whether it has applied none for several times as long as it takes to stall.
    pub(crate) fn has_waited_long(&self) -> bool {
        self.waited >= 4 * WAIT_MAX
    }

    pub(crate) fn record_checkpoint(&mut self, now: Instant, error: Option<String>) {
        let first = self.failed_checkpoints.take().filter(|it| now.since(it.1) < CHECKPOINT_FAILURE_LIFETIME);
        self.failed_checkpoints = error.map(|error| (first.map_or(now, |it| it.0), now, error));
    }

    /// The last error, if the replica's checkpoints keep failing.
    pub(crate) fn checkpoint_fault(&self, now: Instant) -> Option<String> {
        let (first, last, error) = self.failed_checkpoints.as_ref()?;
        (last.since(*first) >= CHECKPOINTS_FAIL_FOR && now.since(*last) < CHECKPOINT_FAILURE_LIFETIME)
            .then(|| error.clone())
    }

    /// `next` is what the next committed entry waits for, if there is one.
    fn sample(&mut self, applied: Index, next: Option<Wait>, disk: DiskSample) {
        let has_advanced = std::mem::replace(&mut self.applied, applied) != applied;
        let is_queued = |wait| match wait {
            Wait::Entry => disk.has_read && disk.read_fault.is_none(),
            Wait::Checkpoint => disk.checkpoint_fault.is_none() && disk.read_fault.is_none(),
            Wait::LogWrite => true,
            Wait::Read | Wait::Repair => false,
        };
        let needs_space = |wait| disk.is_full && matches!(wait, Wait::Checkpoint | Wait::LogWrite);
        let next = next.filter(|wait| !has_advanced && !needs_space(*wait));
        self.waited =
            next.map_or(0, |it| self.waited.saturating_add(if is_queued(it) { 1 } else { WAIT_PER_SAMPLE }));
        let of = |wait, detail: Option<String>| Some(Stalled { wait, detail: detail? });
        let checkpoint_fault = disk.checkpoint_fault.filter(|_| !disk.is_full);
        // A fault of the disk explains more than the entry that waits because of it.
        self.stalled = of(Wait::Read, disk.read_fault)
            .or_else(|| of(Wait::Checkpoint, checkpoint_fault))
            .or_else(|| of(next?, self.is_stuck().then(String::new)));
        self.has_fit_peer &= self.stalled.is_some();
    }

    fn is_stuck(&self) -> bool {
        self.waited >= WAIT_MAX
    }
}

impl Replica {
    /// Whether the memtables have memory for more entries. Shard 0 stores nothing in them.
    #[inline]
    pub(super) fn has_memory_to_apply(&mut self) -> bool {
        self.progress.lacks_memory = self.store().has_full_memtables() && self.shard() != META_SHARD;
        !self.progress.lacks_memory
    }

    /// Whether the replica has stopped applying for lack of memory, and can continue.
    pub fn has_regained_memory(&self) -> bool {
        self.progress.lacks_memory && !self.store().has_full_memtables()
    }

    /// Whether the replica should not lead.
    pub(crate) fn is_unfit(&self) -> bool {
        self.progress.stalled.is_some() || self.health().has_incomplete_state()
    }

    /// Whether a stalled follower must drop its leader's appends. The leader sends them again, or a snapshot.
    #[inline]
    pub fn refuses_appends(&self) -> bool {
        // If the whole group waits for a lost block, the log must take the entry that ends the stall. Such a leader
        // accepts no writes.
        let needs_entry = || {
            self.health().stall().is_some()
                && self.group.leader().is_some_and(|it| self.group.reports().is_unfit(it))
        };
        self.progress.is_log_full && !needs_entry()
    }

    /// Fails if a new write would only wait behind an entry that the replica cannot apply, or its log is full.
    #[inline]
    pub(crate) fn check_progress(&self) -> Result<(), Failure> {
        let Some(Stalled { wait, .. }) = self.progress.stalled() else { return Ok(()) };
        let is_stuck = self.progress.is_stuck() && self.progress.applied == self.applied();
        // Reads wait for every committed entry, so the leader must stop before it lacks the memory to apply one.
        let lacks_memory = *wait == Wait::Checkpoint && self.store().has_nearly_full_memtables();
        if !(is_stuck || lacks_memory || self.progress.is_log_full) {
            return Ok(());
        }
        // The error goes to clients, so it names no file.
        Err(Failure::unavailable(format!(
            "cannot accept the write: shard {} is stalled, and waits for {wait}; see `kritactl status`",
            self.shard()
        )))
    }

    /// Takes a sample of what the next committed entry waits for, if there is one to apply.
    pub(crate) fn sample_progress(&mut self, disk: DiskSample) {
        let applied = self.state.applied;
        if self.lifecycle.has_only_log {
            return self.progress.sample(applied, Some(Wait::Repair), disk);
        }
        // A stopped or quarantined replica has left its group's quorums, and a snapshot's cut limits its own hold.
        let is_held = self.role.as_ref().is_some_and(|role| role.cuts.held_after() <= applied);
        let is_idle = applied >= self.raft().last_index() || applied >= self.raft().status().commit;
        let next = if is_idle || is_held || !self.lifecycle.may_apply() {
            None
        } else if self.health().stall().is_some() || self.damage.holds(applied.next()) {
            Some(Wait::Repair)
        } else if self.progress.lacks_memory {
            Some(Wait::Checkpoint)
        } else if applied >= self.raft().durable_through() {
            Some(Wait::LogWrite)
        } else {
            Some(Wait::Entry)
        };
        self.progress.sample(applied, next, disk);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many samples it takes until a replica that applies nothing is stalled.
    fn samples_to_stall(next: Option<Wait>, disk: impl Fn() -> DiskSample) -> Option<u32> {
        let mut progress = Progress::default();
        (1..1_000).find(|_| {
            progress.sample(Index(0), next, disk());
            progress.stalled().is_some()
        })
    }

    #[test]
    fn entry_that_waits_behind_other_work_takes_ten_times_as_long_to_stall() {
        let reading = || DiskSample { has_read: true, ..DiskSample::default() };
        let full = || DiskSample { is_full: true, ..DiskSample::default() };
        assert_eq!(samples_to_stall(Some(Wait::Entry), DiskSample::default), Some(6));
        assert_eq!(samples_to_stall(Some(Wait::Repair), reading), Some(6));
        for wait in [Wait::Entry, Wait::Checkpoint, Wait::LogWrite] {
            assert_eq!(samples_to_stall(Some(wait), reading), Some(60), "{wait}");
        }
        assert_eq!(samples_to_stall(None, DiskSample::default), None);
        assert_eq!(samples_to_stall(Some(Wait::LogWrite), full), None);
    }

    #[test]
    fn replica_that_applies_is_stalled_only_by_a_fault_of_its_disk() {
        let mut progress = Progress::default();
        (1..100).for_each(|index| progress.sample(Index(index), Some(Wait::Entry), DiskSample::default()));
        assert_eq!(progress.stalled(), None);
        let disk = DiskSample { read_fault: Some("hangs".to_owned()), ..DiskSample::default() };
        progress.sample(Index(100), None, disk);
        assert_eq!(progress.stalled(), Some(&Stalled { wait: Wait::Read, detail: "hangs".to_owned() }));
        progress.sample(Index(100), None, DiskSample::default());
        assert_eq!(progress.stalled(), None);
    }

    #[test]
    fn checkpoints_keep_failing_until_one_succeeds_or_none_is_tried() {
        let at = |seconds| Instant::default() + Duration::from_secs(seconds);
        let mut progress = Progress::default();
        let mut fails_after = |second, error: Option<&str>| {
            progress.record_checkpoint(at(second), error.map(str::to_owned));
            [second, second + 10].map(|now| progress.checkpoint_fault(at(now)).is_some())
        };
        assert_eq!(fails_after(0, Some("no inodes")), [false, false]);
        assert_eq!(fails_after(3, Some("no inodes")), [true, false]);
        assert_eq!(fails_after(30, Some("no inodes")), [false, false]);
        assert_eq!(fails_after(33, None), [false, false]);
    }
}
