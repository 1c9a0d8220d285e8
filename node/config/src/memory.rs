//! Computes the memory budgets that are set to `auto`, as bounded fractions of the machine's memory.

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The assumed memory size if the actual one is unknown.
const MACHINE_BYTES_DEFAULT: u64 = GIB;

/// One budget: the machine's memory divided by `divisor`, clamped to `min..=max`.
struct Share {
    name: &'static str,
    divisor: u64,
    min: u64,
    max: u64,
}

/// The shares add up to three eighths of the memory, which leaves enough for connections, Raft entries and requests in
/// flight.
const SHARES: [Share; 4] = [
    Share { name: "memtable_bytes", divisor: 16, min: 16 * MIB, max: 2 * GIB },
    Share { name: "block_cache_bytes", divisor: 8, min: 16 * MIB, max: 64 * GIB },
    Share { name: "filter_bytes", divisor: 16, min: 16 * MIB, max: 32 * GIB },
    Share { name: "value_cache_bytes", divisor: 8, min: 16 * MIB, max: 256 * GIB },
];

/// The value of `auto` for a key, on a machine with the given memory.
pub(super) fn automatic(name: &str, machine_bytes: Option<u64>) -> u64 {
    let share =
        SHARES.iter().find(|share| share.name == name).expect("every key with auto bytes has a share");
    let bytes = machine_bytes.unwrap_or(MACHINE_BYTES_DEFAULT) / share.divisor;
    bytes.clamp(share.min, share.max) / MIB * MIB
}

/// The minimum budget of a core for requests and responses in flight.
const IN_FLIGHT_BYTES_MIN: u64 = 32 * MIB;

impl super::Config {
    /// One core's budget for requests and responses in flight. The cores share a third of the sum of the memtable,
    /// filter and cache sizes. With `auto` sizes, that is an eighth of the machine's memory.
    pub fn in_flight_bytes(&self, cores: u16) -> usize {
        let sized = self.memtable_bytes + self.block_cache_bytes + self.filter_bytes + self.value_cache_bytes;
        usize::try_from((sized / 3 / u64::from(cores.max(1))).max(IN_FLIGHT_BYTES_MIN)).unwrap_or(usize::MAX)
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
