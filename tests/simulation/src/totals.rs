//! Counts the events of runs, to show that the simulation exercises what it should.

use std::fmt;

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The event counts of one seed.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Report {
            /// The seed.
            pub seed: u64,
            $($(#[$doc])* pub $name: u64,)*
            /// The simulation's trace hash. Identical runs have the same hash.
            pub trace: u64,
        }

        /// The event counts of many seeds.
        #[derive(Clone, Debug, Default)]
        pub struct Totals {
            /// The number of seeds.
            pub seeds: u64,
            /// Sums over all seeds.
            pub sum: Report,
            /// The number of seeds in which each event occurred.
            pub seeds_with: Report,
            /// The number of seeds that had all of these: an election, a conflict, a snapshot transfer, a crash and a
            /// torn write.
            pub eventful: u64,
        }

        impl Totals {
            /// Adds one seed's report.
            pub fn add(&mut self, report: &Report) {
                self.seeds += 1;
                $(
                    self.sum.$name += report.$name;
                    self.seeds_with.$name += u64::from(report.$name > 0);
                )*
                self.eventful += u64::from(report.is_eventful());
            }
        }

        impl fmt::Display for Totals {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                writeln!(f, "{} seeds; {} of them with an election, a conflict, a snapshot transfer, a crash and a \
                    torn write", self.seeds, self.eventful)?;
                writeln!(f, "{:<20} {:>14} {:>10}", "", "total", "in seeds")?;
                $(writeln!(f, "{:<20} {:>14} {:>10}", stringify!($name).replace('_', " "), self.sum.$name,
                    self.seeds_with.$name)?;)*
                Ok(())
            }
        }
    };
}

counts! {
    /// The number of distinct (shard, term) pairs that had a leader.
    elections,
    /// Log truncations, in which a new leader overwrote a replica's entries.
    conflicts,
    /// Snapshots installed.
    snapshots,
    /// Node starts that moved shards to new logs.
    handoffs,
    /// Bundles of requests that nodes sent to each other.
    node_bundles,
    /// Membership commands that succeeded.
    moves,
    /// Successful membership commands that changed the voters.
    swaps,
    /// Replicas that were created with an empty state.
    opened,
    /// Replicas that were removed and dropped.
    dropped,
    /// Dropped replicas that had missed their removal.
    missed_removals,
    /// Power cuts.
    crashes,
    /// Times that a node's processes were killed.
    kills,
    /// Runs with a bad disk.
    bad_disks,
    /// Bits that a bad disk flipped, blocks that it zeroed or misplaced, and files that it truncated or deleted.
    damages,
    /// Writes that a bad disk lost, misdirected or repeated.
    faulty_writes,
    /// Reads that a bad disk failed.
    failed_reads,
    /// Writes that failed because a disk was full.
    full_disks,
    /// Unflushed writes of which a power cut kept some sectors and lost others.
    torn_writes,
    /// Unflushed writes that a power cut lost entirely.
    lost_writes,
    /// Connections reset.
    resets,
    /// Faults that the nemesis chose.
    faults,
    /// Fatal errors that a disk fault caused.
    failures,
    /// Calls that succeeded.
    ok,
    /// Calls whose condition did not hold.
    conditions_failed,
    /// Calls that failed without effect.
    unavailable,
    /// Calls with an unknown outcome.
    unknown,
    /// Batches with keys of several slices in one request.
    bundles,
    /// Status responses that the observer received.
    samples,
    /// Events of the simulation.
    events,
    /// Polls of tasks.
    polls,
}

impl Report {
    /// Whether the run had an election, a log conflict, a snapshot, a crash and a torn write.
    pub fn is_eventful(&self) -> bool {
        self.elections > 0
            && self.conflicts > 0
            && self.snapshots > 0
            && self.crashes > 0
            && self.torn_writes > 0
    }
}
