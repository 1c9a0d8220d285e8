//! Decides which runs of a secondary key space are dropped, rewritten or merged. Pure: sizes in, positions out.
//!
//! The policy suits a queue, whose runs hardly overlap and expire oldest first. Merging everything into one base run,
//! as the data index does, would rewrite the entire queue repeatedly. Instead, as in Cassandra's time-window
//! compaction, only small runs are merged. A run of [`sealed_bytes`] is *sealed*: it stays unchanged until the floor
//! passes it, and is then dropped without being read. A queue in its steady state writes each item two to four times.
//!
//! A run that is only partly trimmed is rewritten if that frees at least as much as it writes, and if trimmed keys take
//! half of the space or the disk is full.

use std::ops::Range;
use std::time::Duration;

use crate::index::{FlushSizes, merge_plan};

/// The smallest sealed run.
const SEALED_BYTES_MIN: u64 = 8 << 20;
/// In a large space, a sealed run holds at least `1 / SEALED_SHARE` of the space's bytes. That limits the number of
/// open files.
const SEALED_SHARE: u64 = 16;
/// With more runs than this, sealed ones are merged too.
const RUNS_MAX: usize = 32;

/// How urgently the disk space of trimmed keys is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Urgency {
    /// There is enough disk space.
    Normal,
    /// The disk is nearly full.
    DiskFull,
    /// An operator has asked for a compaction.
    Manual,
}

impl Urgency {
    /// How long to wait after a trim before taking a checkpoint just to make the trim durable. A busy shard takes a
    /// checkpoint within this time anyway.
    pub(super) fn checkpoint_delay(self) -> Duration {
        match self {
            Self::Normal => Duration::from_secs(60),
            Self::DiskFull | Self::Manual => Duration::from_secs(1),
        }
    }
}

/// The properties of a run that the policy uses. Lists of runs are ordered newest first.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunSize {
    pub(super) bytes: u64,
    /// The bytes below the floor. Equal to `bytes` if, and only if, all the run's keys are trimmed.
    pub(super) trimmed_bytes: u64,
    /// True if a merge could not read the run.
    pub(super) is_corrupt: bool,
}

impl RunSize {
    fn live_bytes(&self) -> u64 {
        self.bytes - self.trimmed_bytes
    }
}

/// The size at which a run counts as sealed, in a space of `total_bytes`.
fn sealed_bytes(total_bytes: u64) -> u64 {
    SEALED_BYTES_MIN.max(total_bytes / SEALED_SHARE)
}

/// The target size of the next run that a Raft snapshot installs, after it has written `written_bytes` to the same
/// space. The space's total size is not known yet, so the target grows quickly.
pub(crate) fn installed_run_bytes(written_bytes: u64) -> u64 {
    4 * sealed_bytes(written_bytes)
}

/// Chooses the runs from which to remove trimmed keys: either neighbouring runs to drop, or one run to rewrite. A
/// rewritten run must fit into `output_bytes_max`.
pub(super) fn reclaim(runs: &[RunSize], urgency: Urgency, output_bytes_max: u64) -> Option<Range<usize>> {
    if let Some(start) = runs.iter().position(|run| run.live_bytes() == 0) {
        return Some(start..start + runs[start..].iter().take_while(|run| run.live_bytes() == 0).count());
    }
    let is_half_trimmed = runs.iter().map(|run| run.trimmed_bytes).sum::<u64>() >= live_bytes(runs);
    let is_worthwhile = |run: &RunSize| match urgency {
        Urgency::Normal => is_half_trimmed && run.trimmed_bytes >= run.live_bytes(),
        Urgency::DiskFull => run.trimmed_bytes >= run.live_bytes(),
        Urgency::Manual => run.trimmed_bytes > 0,
    };
    let able = (0..runs.len())
        .filter(|at| is_worthwhile(&runs[*at]) && can_merge(&runs[*at..=*at], output_bytes_max));
    able.max_by_key(|at| runs[*at].trimmed_bytes).map(|at| at..at + 1)
}

/// Chooses neighbouring runs to merge, so that the number of runs stays small. The output must fit into
/// `output_bytes_max`.
pub(super) fn merge(runs: &[RunSize], output_bytes_max: u64, flushes: FlushSizes) -> Option<Range<usize>> {
    let sealed = sealed_bytes(live_bytes(runs));
    let small = runs.iter().take_while(|run| run.bytes < sealed && !run.is_corrupt).count();
    // Reuse the data index's policy, with the sealed runs as a base that is never merged.
    let sizes: Vec<u64> = runs[..small].iter().map(|run| run.bytes).chain([0]).collect();
    // If there are enough small runs, merge just enough of the oldest to make a sealed run. A larger run would take
    // longer to expire.
    let to_seal = || {
        (0..small).rev().map(|start| start..small).find(|range| live_bytes(&runs[range.clone()]) >= sealed)
    };
    let smallest_pair = || {
        let pairs = (1..runs.len())
            .map(|at| at - 1..at + 1)
            .filter(|pair| can_merge(&runs[pair.clone()], output_bytes_max));
        pairs.min_by_key(|pair| live_bytes(&runs[pair.clone()]))
    };
    let due = merge_plan(&sizes, u64::MAX, flushes).map(|newest| to_seal().unwrap_or(newest));
    let due = due.filter(|range| can_merge(&runs[range.clone()], output_bytes_max));
    due.or_else(|| if runs.len() > RUNS_MAX { smallest_pair() } else { None })
}

fn live_bytes(runs: &[RunSize]) -> u64 {
    runs.iter().map(RunSize::live_bytes).sum()
}

fn can_merge(runs: &[RunSize], output_bytes_max: u64) -> bool {
    live_bytes(runs) <= output_bytes_max && !runs.iter().any(|run| run.is_corrupt)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn run(bytes: u64, trimmed_bytes: u64) -> RunSize {
        RunSize { bytes, trimmed_bytes, is_corrupt: false }
    }

    /// Simulates a queue of `queue_bytes` until ten times that many bytes have passed through it. Returns its write
    /// amplification, and its peak run count and size while no merge was due.
    fn run_queue(flush_bytes: u64, queue_bytes: u64) -> (f64, usize, u64) {
        let (mut runs, mut written, mut runs_max, mut bytes_max) = (Vec::new(), 0, 0, 0);
        let flushes = 10 * queue_bytes / flush_bytes;
        let mut sizes = FlushSizes::default();
        for _ in 0..flushes {
            runs.insert(0, run(flush_bytes, 0));
            sizes.record(flush_bytes);
            written += flush_bytes;
            let mut kept = queue_bytes;
            for run in &mut runs {
                run.trimmed_bytes = run.bytes.saturating_sub(kept);
                kept -= run.live_bytes();
            }
            while let Some(due) =
                reclaim(&runs, Urgency::Normal, u64::MAX).or_else(|| merge(&runs, u64::MAX, sizes))
            {
                let bytes = live_bytes(&runs[due.clone()]);
                written += bytes;
                runs.splice(due, (bytes > 0).then_some(run(bytes, 0)));
            }
            runs_max = runs_max.max(runs.len());
            bytes_max = bytes_max.max(runs.iter().map(|run| run.bytes).sum());
        }
        (written as f64 / (flushes * flush_bytes) as f64, runs_max, bytes_max)
    }

    #[test]
    fn queue_is_rarely_rewritten_and_stays_compact() {
        for (flush_bytes, queue_bytes, amplification_max) in [
            (MIB, 128 * MIB, 2.1),
            (16 * MIB, 128 * MIB, 1.0),
            (16 * MIB, 4096 * MIB, 3.0),
            (MIB / 8, 64 * MIB, 3.6),
        ] {
            let (amplification, runs, bytes) = run_queue(flush_bytes, queue_bytes);
            assert!(amplification <= amplification_max, "{flush_bytes} {queue_bytes}: {amplification}");
            assert!(runs <= RUNS_MAX && bytes <= queue_bytes * 5 / 4, "{runs} runs of {bytes} bytes");
        }
    }

    #[test]
    fn trimmed_runs_are_dropped_even_if_corrupt_or_the_disk_is_full() {
        let runs = [run(10, 0), run(10, 10), RunSize { is_corrupt: true, ..run(20, 20) }, run(10, 9)];
        assert_eq!(reclaim(&runs, Urgency::Normal, 0), Some(1..3));
    }

    #[test]
    fn partly_trimmed_run_is_rewritten_sooner_if_space_is_urgently_needed() {
        let due = |runs: &[RunSize]| {
            [Urgency::Normal, Urgency::DiskFull, Urgency::Manual]
                .map(|urgency| reclaim(runs, urgency, 50).is_some())
        };
        assert_eq!(due(&[run(10, 0), run(100, 60)]), [true, true, true]);
        assert_eq!(due(&[run(100, 0), run(100, 60)]), [false, true, true]);
        assert_eq!(due(&[run(50, 10)]), [false, false, true]);
        assert_eq!(due(&[run(200, 140)]), [false, false, false], "the rest does not fit");
    }

    #[test]
    fn small_runs_between_sealed_runs_are_merged_above_the_run_limit() {
        let runs = [run(100 * MIB, 0), run(1, 0), run(1, 0)].repeat(11);
        assert_eq!(merge(&runs[..RUNS_MAX], u64::MAX, FlushSizes::default()), None);
        assert_eq!(merge(&runs, u64::MAX, FlushSizes::default()), Some(1..3));
    }
}
