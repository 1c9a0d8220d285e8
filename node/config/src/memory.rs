//! Divides a node's memory limit.
//!
//! Storage comes first: memtables, filters and caches. The rest has five equal parts: messages in flight, pools of
//! working memory, replication, connections, and the objects that a core counts. What those leave is the headroom for
//! the allocator and for what no budget counts.

use super::Config;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The assumed memory size if the actual one is unknown.
const MACHINE_BYTES_DEFAULT: u64 = GIB;

/// One budget: the memory limit divided by `divisor`, clamped to `min..=max`.
struct BudgetRule {
    name: &'static str,
    divisor: u64,
    min: u64,
    max: u64,
}

/// The shares add up to three eighths of the memory, which leaves enough for connections, Raft entries and requests in
/// flight.
const SHARES: [BudgetRule; 4] = [
    BudgetRule { name: "memtable_bytes", divisor: 16, min: 16 * MIB, max: 2 * GIB },
    BudgetRule { name: "block_cache_bytes", divisor: 8, min: 16 * MIB, max: 64 * GIB },
    BudgetRule { name: "filter_bytes", divisor: 16, min: 16 * MIB, max: 32 * GIB },
    BudgetRule { name: "value_cache_bytes", divisor: 8, min: 16 * MIB, max: 256 * GIB },
];

/// The value of `auto` for a key, under the given memory limit.
pub(super) fn automatic(name: &str, limit_bytes: Option<u64>) -> u64 {
    let share =
        SHARES.iter().find(|share| share.name == name).expect("every key with auto bytes has a share");
    let bytes = limit_bytes.unwrap_or(MACHINE_BYTES_DEFAULT) / share.divisor;
    bytes.clamp(share.min, share.max) / MIB * MIB
}

/// What a core needs whatever the limit is.
const CORE_MIN: CoreMemory = CoreMemory { in_flight: 32 << 20, pools: 16 << 20, replication: 16 << 20 };

/// What the process needs besides its budgets and its cores: code, stacks, metadata and a few connections.
const PROCESS_BYTES: u64 = 64 * MIB;

/// Small caches do not reduce a core's replication window below this.
const REPLICATION_BYTES_WANTED: u64 = 64 * MIB;

/// The memory of an idle native or HTTP/1.1 connection without buffers: its tasks and its TLS session.
pub const CONNECTION_BYTES: u64 = 16 << 10;

/// The most long polls of a core, however much memory it has.
const LONG_POLLS_MAX: usize = 32 * 1024;

/// One core's parts of the memory limit, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoreMemory {
    /// For requests and responses in flight.
    pub in_flight: usize,
    /// For the pools of working memory.
    pub pools: usize,
    /// For the Raft entries of all shards.
    pub replication: usize,
}

/// How many objects of each kind one core keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoreCounts {
    /// The long polls of the core's clients, and also those that wait on its shards.
    pub long_polls: usize,
    /// The queues from which the core's clients receive.
    pub received_queues: usize,
    /// The queue partitions that have a worker.
    pub partitions: usize,
    /// The partitions that have changed, and wait for a worker.
    pub pending_partitions: usize,
    /// The memory of the partitions whose workers have loaded them, in bytes.
    pub loaded_partition_bytes: usize,
}

/// The counts of the work that long polls cause. That work has no part of its own, and uses the headroom.
impl CoreCounts {
    /// The rounds of waits and acquires that a core passes to other cores, and also those that it forwards to other
    /// nodes, on a node with this many cores.
    ///
    /// One core may have to forward the long polls of all cores. The extra share is for rounds that outlast a canceled
    /// poll.
    pub fn relayed_rounds(self, cores: u16) -> usize {
        (self.long_polls * (usize::from(cores) + 1)).min(LONG_POLLS_MAX)
    }

    /// The reads of the change history that a core serves, and also those that it relays.
    ///
    /// A watch of all shards needs up to three reads for each batch of 64 shards. The minimum allows that even if all
    /// reads of a ring of 65,536 shards pass through one core.
    pub fn history_reads(self) -> usize {
        (4 * self.long_polls).clamp(4 * 1024, 16 * 1024)
    }

    /// The watchers that scan or catch up at once. Each holds a few MiB. With two, one slow read does not block all.
    pub fn watch_reads(self) -> usize {
        (self.long_polls / 256).clamp(2, 8)
    }

    /// The bytes that the core's watches fetch ahead. At the minimum, a lone watch still gets the largest reply.
    pub fn read_ahead_bytes(self) -> usize {
        (self.long_polls * (4 << 10)).max(8 << 20)
    }
}

impl CoreMemory {
    fn total(self) -> u64 {
        (self.in_flight + self.pools + self.replication) as u64
    }
}

impl Config {
    /// Divides the memory that storage leaves.
    pub fn core_memory(&self, cores: u16) -> CoreMemory {
        let cores = u64::from(cores.max(1));
        let part = self.part_bytes() / cores;
        // Whoever has configured small caches wants a small node, even on a large machine.
        let scaled = self.storage_bytes() / 3 / cores;
        let bounded =
            |bytes: u64, min: usize| usize::try_from(bytes.min(part)).unwrap_or(usize::MAX).max(min);
        CoreMemory {
            in_flight: bounded(scaled, CORE_MIN.in_flight),
            pools: bounded(part, CORE_MIN.pools),
            replication: bounded(scaled.max(REPLICATION_BYTES_WANTED), CORE_MIN.replication),
        }
    }

    /// The memory for client connections. It grows if the node admits more `connections` than fit its usual part.
    pub fn connection_memory_bytes(&self, connections: u32) -> u64 {
        self.part_bytes().max(u64::from(connections) * CONNECTION_BYTES)
    }

    /// Divides the part for the objects that a core counts. Their sizes are measured, as the growth of a node's RSS.
    pub fn core_counts(&self, cores: u16) -> CoreCounts {
        let part = (self.part_bytes() / u64::from(cores.max(1))).max(CORE_MIN.pools as u64);
        let count = |sixteenths: u64, bytes_each: u64, count_max: usize| {
            usize::try_from(part / 16 * sixteenths / bytes_each).unwrap_or(usize::MAX).min(count_max)
        };
        CoreCounts {
            long_polls: count(4, 6 << 10, LONG_POLLS_MAX),
            // Each has a watch on eight partitions.
            received_queues: count(4, 32 << 10, 2 * 1024),
            partitions: count(4, 3 << 10, 48 * 1024),
            pending_partitions: count(1, 128, 1024 * 1024),
            loaded_partition_bytes: count(3, 1, usize::MAX),
        }
    }

    /// Lowers the default of `connections_max` to what the memory allows. An explicit value causes only a warning.
    pub(super) fn fit_connections(&mut self, is_explicit: bool, warnings: &mut Vec<String>) {
        let fitting = u32::try_from(self.part_bytes() / CONNECTION_BYTES).unwrap_or(u32::MAX);
        if !is_explicit {
            self.connections_max = self.connections_max.min(fitting);
        } else if self.connections_max > fitting {
            warnings.push(format!(
                "connections_max exceeds the {fitting} connections that fit the memory limit; lower it, or add memory"
            ));
        }
    }

    /// Checks the sum of all budgets against the limit, and shrinks those of storage if they leave too little. Nothing
    /// here is an error, because a node that has run with these settings must still start.
    pub(super) fn fit_memory(&mut self, cores: u16, warnings: &mut Vec<String>) {
        let Some(limit) = self.memory_bytes else { return };
        if let Some(machine) = self.machine_memory_bytes.filter(|machine| *machine < limit) {
            warnings.push(format!(
                "memory_bytes exceeds the {} MiB of this machine or cgroup, so the kernel may kill the node; lower it",
                machine / MIB
            ));
        }
        let of_cores = u64::from(cores) * CORE_MIN.total();
        // Connections get a fifth of what storage leaves.
        let needed = of_cores + PROCESS_BYTES.max(of_cores / 4);
        let automatic = SHARES.iter().map(|share| automatic(share.name, Some(limit))).sum();
        let allowed = limit.saturating_sub(needed).max(automatic);
        let wanted = self.storage_bytes();
        if wanted > allowed {
            let Self { memtable_bytes, block_cache_bytes, filter_bytes, value_cache_bytes, .. } = self;
            for bytes in [memtable_bytes, block_cache_bytes, filter_bytes, value_cache_bytes] {
                *bytes = (*bytes / MIB * (allowed / MIB) / wanted.div_ceil(MIB) * MIB).max(MIB.min(*bytes));
            }
            warnings.push(format!(
                "reduced the memtables, filters and caches from {} to {} MiB to fit the memory limit; lower their \
                 sizes, or raise memory_bytes",
                wanted / MIB,
                self.storage_bytes() / MIB
            ));
        }
        if self.storage_bytes() + needed > limit {
            warnings.push(format!(
                "the memory limit of {} MiB is too low for cores: {cores}, so the node can exceed it under load; lower \
                 cores, or add memory",
                limit / MIB
            ));
        }
    }

    fn storage_bytes(&self) -> u64 {
        self.memtable_bytes + self.block_cache_bytes + self.filter_bytes + self.value_cache_bytes
    }

    /// A fifth of what storage leaves. An unknown limit restricts nothing.
    fn part_bytes(&self) -> u64 {
        let rest = self.memory_bytes.map_or(1024 * GIB, |limit| limit.saturating_sub(self.storage_bytes()));
        rest.max(PROCESS_BYTES) / 5
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_scale_with_memory_within_their_bounds() {
        assert_eq!(automatic("memtable_bytes", Some(16 * GIB)), GIB);
        assert_eq!(automatic("block_cache_bytes", Some(16 * GIB)), 2 * GIB);
        assert_eq!(automatic("filter_bytes", Some(16 * GIB)), GIB);
        assert_eq!(automatic("value_cache_bytes", Some(16 * GIB)), 2 * GIB);
        assert_eq!(automatic("memtable_bytes", None), 64 * MIB);
        for share in &SHARES {
            assert_eq!(automatic(share.name, Some(0)), share.min);
            assert_eq!(automatic(share.name, Some(u64::MAX)), share.max);
        }
    }
}
