//! Measures how far a store's maintenance lags behind its writes, and derives all backpressure from that.
//!
//! Each [`BacklogCause`] has a *level* on one scale:
//!
//! | Level | Memtables | Runs of a key space | Garbage | Effect |
//! |---|---|---|---|---|
//! | 0 | 1 budget | 8 | Collection starts | The node begins to give maintenance more CPU time. |
//! | 0.5 | 1.5 budgets | 14 | | Large writes wait before they are proposed. |
//! | 1 | 2 budgets | 20 | Collection runs at full speed | The log throttles all entries, to 256 MiB/s. |
//!
//! Each further level divides the rate by four, so writes settle at the rate that maintenance sustains. They never
//! stop. The log itself must throttle, because no leader knows the backlog of its followers.
//!
//! A throttle does not bound the memtables while checkpoints fail. So at three budgets, the node stops applying.
//!
//! In format 7, each run after the twelfth counts threefold, so the log throttles from 15 runs on.
//! Overwritten values count like 8 runs at 28% of the live size, and like 20 at 36%.

use std::time::Duration;

use crate::index::YOUNG_MAX;
use crate::inner::Inner;
use crate::store::Store;
use crate::types::ShardId;

/// The log throttles writes once a key space has more runs.
pub(crate) const RUNS_MAX: usize = 20;

/// A smaller budget of the memtables makes checkpoints frequent, but delays no work.
const MEMTABLE_BUDGET_MIN: usize = 16 << 20;

/// The memtables are full at this many budgets.
const MEMTABLE_BUDGETS_MAX: u64 = 3;
/// A generous estimate of what an entry adds to the memtables, which holds until the next measurement.
const MEMORY_PER_PAYLOAD_BYTE: u64 = 4;

/// In budgets. Two are normal under load: one that a checkpoint writes, and one that fills meanwhile.
const MEMTABLES: Scale = Scale { calm: 1.0, throttled: 2.0, worst: 2.75, level_max: 6.0 };
/// Many runs only slow down reads, and one merge can take a minute. So they leave at least 4 MiB/s to writes.
const RUNS: Scale =
    Scale { calm: (YOUNG_MAX + 1) as f64, throttled: RUNS_MAX as f64, worst: 28.0, level_max: 4.0 };

/// The rate at level 1 in bytes per second, and the factor by which it falls with each level.
const THROTTLED_RATE: f64 = (256 << 20) as f64;
const RATE_FACTOR: f64 = 4.0;
const LEVEL_MAX: f64 = 11.0;
/// From this level on, entries can wait in the log for longer than a client's attempt lasts.
const HEAVY_LEVEL: f64 = 3.0;
/// The longest delay of each started MiB.
const DELAY_PER_MIB_MAX: Duration = Duration::from_secs(4);

/// A batch's size does not bound its effect on the memtables: a short touch copies its key's inline value into one.
const MEMTABLE_BATCH_BYTES_MIN: usize = 128 << 10;

/// What waits for maintenance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BacklogCause {
    /// Memtables wait for checkpoints.
    Memtables,
    /// Runs wait for merges.
    Runs,
    /// The log's dead bytes wait for garbage collection or checkpoints.
    Garbage,
}

impl BacklogCause {
    /// All causes, in the order of their discriminants.
    pub const ALL: [Self; 3] = [Self::Memtables, Self::Runs, Self::Garbage];

    /// The name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memtables => "memtables",
            Self::Runs => "runs",
            Self::Garbage => "garbage",
        }
    }
}

/// How far a store's maintenance lags. At level 0 it keeps up, and above 1 the log throttles writes.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Backlog([f64; BacklogCause::ALL.len()]);

impl Backlog {
    /// The level of one cause; never negative.
    pub fn level_of(&self, cause: BacklogCause) -> f64 {
        self.0[cause as usize]
    }

    /// The highest level.
    pub fn level(&self) -> f64 {
        self.0.into_iter().fold(0.0, f64::max)
    }

    /// How long a large write should wait before it is proposed. This starts at level 0.5, and from level 1 on it
    /// allows a sixteenth of the log's rate. So the log rarely has to delay the small writes too.
    pub fn large_write_delay(&self, bytes: usize) -> Duration {
        let level = self.level();
        backpressure((4.0 * level - 1.0).min(level + 2.0), bytes)
    }

    /// How long the log delays a batch of entries, and why.
    pub(crate) fn log_delay(&self, bytes: usize) -> (Duration, BacklogCause) {
        let [memtables, runs, garbage] = self.0;
        if memtables.max(runs).max(garbage) <= 1.0 {
            return (Duration::ZERO, BacklogCause::Garbage);
        }
        let delays = BacklogCause::ALL.map(|cause| {
            let bytes_min = if cause == BacklogCause::Memtables { MEMTABLE_BATCH_BYTES_MIN } else { 0 };
            (backpressure(self.level_of(cause), bytes.max(bytes_min)), cause)
        });
        delays.into_iter().max_by_key(|(delay, _)| *delay).expect("there are causes")
    }
}

impl Store {
    /// The current backlog. Parts of it are cached for a few milliseconds.
    pub fn backlog(&self) -> Backlog {
        self.inner.backlog()
    }

    /// Whether the log's current or latest write was throttled to 16 MiB/s or less. Unlike [`Self::backlog`], this is
    /// cheap enough to call for every request.
    #[inline]
    pub fn is_heavily_throttled(&self) -> bool {
        self.inner.write_level.get() >= HEAVY_LEVEL
    }

    /// Whether no entry should be applied until a checkpoint has freed memory. [`Self::backlog`] notices that it has.
    #[inline]
    pub fn has_full_memtables(&self) -> bool {
        self.inner.memtable_space.get() == 0
    }

    /// Whether the memtables are within half a budget of that limit.
    pub fn has_nearly_full_memtables(&self) -> bool {
        self.inner.memtable_space.get()
            < self.inner.budgets.get().memtable.max(MEMTABLE_BUDGET_MIN) as u64 / 2
    }

    /// How many bytes a shard's log has grown beyond the size at which a checkpoint is due.
    pub fn overdue_log_bytes(&self, shard: ShardId) -> u64 {
        let bytes = self.with(shard, |state| state.bytes_since_checkpoint).unwrap_or(0);
        bytes.saturating_sub(self.inner.options.checkpoint_after_bytes)
    }

    /// The total time for which the log has throttled entries. It is not the disk's time.
    pub fn throttled_time(&self) -> Duration {
        let [memtables, runs, garbage] = self.inner.statistics.borrow().throttled;
        memtables + runs + garbage
    }
}

impl Inner {
    /// Records a measurement of the memtables.
    pub(crate) fn set_memtable_bytes(&self, bytes: u64) {
        let budget = self.budgets.get().memtable.max(MEMTABLE_BUDGET_MIN) as u64;
        self.memtable_space.set(budget.saturating_mul(MEMTABLE_BUDGETS_MAX).saturating_sub(bytes));
    }

    /// Accounts for an applied entry. A measurement visits every shard, so one is taken only near the limit.
    #[inline]
    pub(crate) fn charge_memtables(&self, payload_bytes: u64) {
        self.memtable_space.update(|space| space.saturating_sub(payload_bytes * MEMORY_PER_PAYLOAD_BYTE));
        if self.memtable_space.get() == 0 {
            self.set_memtable_bytes(self.unwritten_bytes());
        }
    }

    pub(crate) fn backlog(&self) -> Backlog {
        let totals = self.shard_totals();
        let budget = self.budgets.get().memtable.max(MEMTABLE_BUDGET_MIN);
        Backlog([
            MEMTABLES.level(totals.unwritten_bytes as f64 / budget as f64),
            RUNS.level(totals.mergeable_runs as f64),
            self.compaction.borrow().backlog_level(self.used_bytes()),
        ])
    }
}

/// The time that `bytes` take at the rate that a level allows.
fn backpressure(level: f64, bytes: usize) -> Duration {
    if level <= 1.0 {
        return Duration::ZERO;
    }
    let rate = THROTTLED_RATE / RATE_FACTOR.powf(level.min(LEVEL_MAX) - 1.0);
    Duration::from_secs_f64(bytes as f64 / rate).min(DELAY_PER_MIB_MAX * bytes.div_ceil(1 << 20) as u32)
}

/// The values of a quantity at level 0, at level 1, and at its highest level.
struct Scale {
    calm: f64,
    throttled: f64,
    worst: f64,
    level_max: f64,
}

impl Scale {
    fn level(&self, value: f64) -> f64 {
        if value <= self.calm {
            return 0.0;
        }
        let between = |from: f64, to: f64| ((value - from) / (to - from)).clamp(0.0, 1.0);
        between(self.calm, self.throttled) + (self.level_max - 1.0) * between(self.throttled, self.worst)
    }
}

#[cfg(test)]
mod tests {
    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;
    use crate::types::{
        Change, CheckpointMeta, Deadline, EntryRecord, LogId, Options, ReplicaId, ShardId, Space, Term,
    };

    const SHARD: ShardId = ShardId(1);

    /// Writes a key, and a checkpoint that turns it into a run.
    async fn add_run(store: &Store) {
        let index = store.applied(SHARD).unwrap().next();
        let mut batch = store.batch();
        batch.entry(SHARD, EntryRecord { index, term: Term(1), kind: 0, payload: vec![0; 20_000].into() });
        store.write(batch).await.unwrap();
        let put = Change::Put {
            key: "k".into(),
            payload_offset: 0,
            payload_length: 5,
            checksum: crate::value_checksum(b"k", b"v"),
            value: "v".into(),
            should_cache: false,
            deadline: Deadline::NONE,
        };
        store.apply(SHARD, index, vec![put]);
        let meta = CheckpointMeta { applied: index, term: Term(1), ..CheckpointMeta::default() };
        store.checkpoint(SHARD, meta).await.unwrap();
    }

    #[test]
    fn runs_throttle_writes_only_while_merges_can_reduce_them() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("node1");
        let disk = simulation.disk(host);
        simulation.block_on(host, |runtime| async move {
            let options = Options { segment_bytes: 16 << 20, ..Options::new("/log".into(), LogId(0)) };
            let (store, _) = crate::open(runtime.clone(), options).await.unwrap();
            store.enable_inline_values().await.unwrap();
            store.create_shard(SHARD, ReplicaId(1), CheckpointMeta::default()).await.unwrap();
            let level = async || {
                runtime.sleep(Duration::from_secs(1)).await;
                store.backlog().level_of(BacklogCause::Runs)
            };
            let long_merge = store.inner.merging.enter().await;
            for runs in 0..35 {
                add_run(&store).await;
                assert!(runs > RUNS_MAX || store.throttled_time().is_zero());
            }
            assert_eq!(level().await, RUNS.level_max);
            assert!(store.statistics().throttled[BacklogCause::Runs as usize] > Duration::from_millis(20));

            for (merged, expected) in [(ShardId(2), 1.0), (SHARD, RUNS.level_max)] {
                store.inner.latest_merge.set(Some((merged, Space::DATA)));
                assert_eq!(level().await, expected, "during a merge of {merged}");
            }

            store.inner.available.set(0);
            assert_eq!(level().await, 0.0, "the merge does not fit");
            disk.set_read_only("/log", true);
            drop(long_merge);
            let long_merge = store.inner.merging.enter().await;
            assert_eq!((level().await, store.statistics().runs), (0.0, 35), "the merge fails");

            disk.set_read_only("/log", false);
            drop(long_merge);
            runtime.sleep(Duration::from_secs(15)).await;
            assert_eq!((level().await, store.statistics().runs), (0.0, 1));
        });
    }

    #[test]
    fn log_nearly_stops_before_memtables_take_three_budgets() {
        let delay_ms =
            |budgets, bytes| Backlog([MEMTABLES.level(budgets), 0.0, 0.0]).log_delay(bytes).0.as_millis();
        assert_eq!([2.0, 2.25, 2.5, 2.75].map(|budgets| delay_ms(budgets, 4 << 20)), [0, 157, 1_587, 16_000]);
        assert_eq!(
            [2.5, 100.0].map(|budgets| delay_ms(budgets, 1_000)),
            [49, 500],
            "a small batch waits little"
        );
    }

    #[test]
    fn large_writes_wait_before_the_log_throttles() {
        let delays_ms = [14.0, 17.0, 20.0, 28.0, 1e6].map(|runs| {
            let backlog = Backlog([0.0, RUNS.level(runs), 0.0]);
            (backlog.large_write_delay(1 << 20).as_millis(), backlog.log_delay(1 << 20).0.as_millis())
        });
        assert_eq!(delays_ms, [(0, 0), (15, 0), (62, 0), (4_000, 250), (4_000, 250)]);
    }

    #[test]
    fn worst_cause_decides_and_its_delay_is_bounded() {
        assert_eq!(Backlog([2.0, 3.0, 1e9]).log_delay(4_096), (DELAY_PER_MIB_MAX, BacklogCause::Garbage));
    }
}
