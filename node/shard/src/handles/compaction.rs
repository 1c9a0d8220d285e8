//! The progress of a manual compaction of one log. The core that owns the log keeps it in memory; `cluster::compaction`
//! does the work.

use std::collections::BTreeSet;

use krita_engine::{DiskUsage, ShardId};
use krita_proto::v1;

/// How many failures of one compaction are reported. All of them are logged.
const PROBLEMS_MAX: usize = 8;

/// The current or last manual compaction of a log.
#[derive(Default)]
pub struct ManualCompaction {
    state: State,
    waiting: BTreeSet<ShardId>,
    /// The number of shards to compact. `shards_done + waiting.len() <= shards_total`; the difference is the shard in
    /// progress.
    shards_total: u32,
    shards_done: u32,
    before: DiskUsage,
    problems: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum State {
    #[default]
    NeverStarted,
    Running,
    Finished {
        after: DiskUsage,
    },
}

impl ManualCompaction {
    /// Starts a compaction of these shards, or adds them to the one that is running. Returns true if the caller must
    /// spawn the task that does the work.
    pub fn start(&mut self, shards: Vec<ShardId>, usage: DiskUsage) -> bool {
        let is_new = self.state != State::Running;
        if is_new {
            *self = Self { state: State::Running, before: usage, ..Self::default() };
        }
        for shard in shards {
            self.shards_total += u32::from(self.waiting.insert(shard));
        }
        is_new
    }

    /// Takes the next shard to compact. [`Self::shard_done`] must follow.
    pub fn next_shard(&mut self) -> Option<ShardId> {
        self.waiting.pop_first()
    }

    /// Counts the shard in progress as done, whether it has failed or not.
    pub fn shard_done(&mut self) {
        self.shards_done += 1;
    }

    /// Records a failure for the report.
    pub fn fail(&mut self, problem: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }

    /// Ends the compaction. Returns false, and keeps it running, if shards were added meanwhile.
    pub fn finish(&mut self, after: DiskUsage) -> bool {
        if self.waiting.is_empty() {
            self.state = State::Finished { after };
        }
        self.waiting.is_empty()
    }

    /// The compaction report for this log, whose current disk usage is `usage`.
    pub fn status(&self, usage: DiskUsage) -> v1::CompactionStatus {
        let (before, after) = match self.state {
            State::NeverStarted => (usage, usage),
            State::Running => (self.before, usage),
            State::Finished { after } => (self.before, after),
        };
        v1::CompactionStatus {
            started: self.state != State::NeverStarted,
            running: self.state == State::Running,
            shards_total: self.shards_total,
            shards_done: self.shards_done,
            run_bytes_before: before.run_bytes,
            run_bytes_after: after.run_bytes,
            log_bytes_before: before.segment_bytes,
            log_bytes_after: after.segment_bytes,
            problems: self.problems.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(run_bytes: u64) -> DiskUsage {
        DiskUsage { run_bytes, segment_bytes: 0 }
    }

    #[test]
    fn a_second_request_joins_the_running_compaction() {
        let mut compaction = ManualCompaction::default();
        assert!(compaction.start(vec![ShardId(1)], usage(100)));
        assert_eq!(compaction.next_shard(), Some(ShardId(1)));
        compaction.shard_done();
        assert!(!compaction.start(vec![ShardId(2), ShardId(2)], usage(70)));
        assert!(!compaction.finish(usage(70)), "shard 2 is waiting");
        let status = compaction.status(usage(60));
        assert!(status.running);
        assert_eq!((status.shards_done, status.shards_total), (1, 2));
        assert_eq!((status.run_bytes_before, status.run_bytes_after), (100, 60));
    }

    #[test]
    fn the_report_stays_until_the_next_compaction() {
        let mut compaction = ManualCompaction::default();
        assert!(!compaction.status(usage(100)).started);
        compaction.start(Vec::new(), usage(100));
        (0..100).for_each(|_| compaction.fail("no space".to_owned()));
        assert!(compaction.finish(usage(40)));
        let status = compaction.status(usage(500));
        assert_eq!(
            (status.running, status.run_bytes_after, status.problems.len()),
            (false, 40, PROBLEMS_MAX)
        );
        assert!(compaction.start(Vec::new(), usage(500)));
        assert!(compaction.status(usage(500)).problems.is_empty());
    }
}
