//! Counts a node's client connections across all cores: in total, and for each address its open connections, handshakes
//! and failed authentications.
//!
//! The counts by address use fixed memory, as a count-min sketch with two rows (Cormode and Muthukrishnan, "An improved
//! data stream summary: the count-min sketch", 2005). An address hashes to one cell in each row, and its count is the
//! lower of the two. A count is never too low, and too high only if other addresses share both cells. IPv6 addresses
//! are counted by their first 64 bits, because one customer usually has that whole prefix.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use krita_runtime::Instant;
use twox_hash::XxHash64;

/// The number of cells in each row.
const ROW_CELLS: usize = 8192;

/// The connection counts of one node. Clones share them.
#[derive(Clone)]
pub struct Addresses(Arc<Table>);

struct Table {
    seed: u64,
    /// The number of client connections, plus the connections that have not identified themselves yet.
    slots: AtomicU32,
    /// The number of client connections alone; at most `slots`.
    client_slots: AtomicU32,
    /// The memory that those connections keep.
    client_bytes: AtomicU64,
    connections: Vec<AtomicU32>,
    handshakes: Vec<AtomicU64>,
    failures: Vec<AtomicU64>,
}

/// The index of an address's cell in each row.
type CellIndexes = [usize; 2];

impl Addresses {
    /// Creates empty counts. `seed` must be unguessable, so that an attacker cannot find addresses that share another
    /// address's cells.
    pub fn new(seed: u64) -> Self {
        let empty = || (0..2 * ROW_CELLS).map(|_| AtomicU64::new(0)).collect();
        let connections = (0..2 * ROW_CELLS).map(|_| AtomicU32::new(0)).collect();
        let (slots, client_slots) = (AtomicU32::new(0), AtomicU32::new(0));
        let (handshakes, failures) = (empty(), empty());
        let client_bytes = AtomicU64::new(0);
        Self(Arc::new(Table { seed, slots, client_slots, client_bytes, connections, handshakes, failures }))
    }

    /// Counts an unidentified connection until the slot is dropped. `None` if there are already `limit` unidentified
    /// and client connections.
    pub fn take_slot(&self, limit: u32) -> Option<ConnectionSlot> {
        let before = self.0.slots.fetch_add(1, Ordering::Relaxed);
        let slot = ConnectionSlot { table: self.0.clone(), is_client: false, bytes: 0 };
        (before < limit).then_some(slot)
    }

    /// Counts a connection for its address until the result is dropped. `None` if the address is unknown.
    pub fn enter(&self, address: Option<SocketAddr>) -> Option<AddressSlot> {
        let indexes = self.indexes(address?);
        for index in indexes {
            self.0.connections[index].fetch_add(1, Ordering::Relaxed);
        }
        Some(AddressSlot { table: self.0.clone(), indexes })
    }

    /// Counts a handshake, unless the address has reached its limit of `each_second_max` per second. Returns whether
    /// the handshake is allowed.
    pub fn admit_handshake(&self, address: SocketAddr, now: Instant, each_second_max: u32) -> bool {
        let indexes = self.indexes(address);
        add_to_bucket(&self.0.handshakes, indexes, now, each_second_max, each_second_max).is_some()
    }

    /// Counts an invalid token, and returns how many the address has sent recently. That count falls by one each
    /// second.
    pub fn fail(&self, address: SocketAddr, now: Instant) -> u32 {
        add_to_bucket(&self.0.failures, self.indexes(address), now, 1, u32::MAX).unwrap_or(u32::MAX)
    }

    fn indexes(&self, address: SocketAddr) -> CellIndexes {
        let hash = match address.ip().to_canonical() {
            IpAddr::V4(address) => XxHash64::oneshot(self.0.seed, &address.octets()),
            IpAddr::V6(address) => XxHash64::oneshot(self.0.seed, &address.octets()[..8]),
        };
        let (first, second) = (hash as u32 as usize, (hash >> 32) as usize);
        [first % ROW_CELLS, ROW_CELLS + second % ROW_CELLS]
    }
}

impl Default for Addresses {
    fn default() -> Self {
        Self::new(0)
    }
}

impl fmt::Debug for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Addresses")
    }
}

/// Adds one to a leaky bucket that drains by `leak` each second, and returns the new count; `None` if it is at `max`. A
/// cell holds the second of its last update (high half) and the count at that time (low half).
fn add_to_bucket(
    cells: &[AtomicU64],
    indexes: CellIndexes,
    now: Instant,
    leak: u32,
    max: u32,
) -> Option<u32> {
    let second = now.since(Instant::default()).as_secs() as u32; // Wraps after 136 years.
    let level = |cell: u64| {
        let passed = second.saturating_sub((cell >> 32) as u32);
        (cell as u32).saturating_sub(passed.saturating_mul(leak))
    };
    let least = indexes.map(|index| level(cells[index].load(Ordering::Relaxed))).into_iter().min()?;
    if least >= max {
        return None;
    }
    for index in indexes {
        let add = |cell| u64::from(second) << 32 | u64::from(level(cell).saturating_add(1));
        cells[index].update(Ordering::Relaxed, Ordering::Relaxed, add);
    }
    Some(least + 1)
}

/// Counts one connection that is not known to come from another node. Dropping the slot ends the count.
pub struct ConnectionSlot {
    table: Arc<Table>,
    is_client: bool,
    bytes: u64,
}

impl ConnectionSlot {
    /// Counts the connection as a client's. `None` if clients already have `limit` connections.
    pub fn for_client(mut self, limit: u32) -> Option<Self> {
        self.is_client = true;
        let before = self.table.client_slots.fetch_add(1, Ordering::Relaxed);
        (before < limit).then_some(self)
    }

    /// Adds to the connection's memory. `None` if all clients would then have more than `bytes_max`.
    pub fn charge(mut self, bytes: u64, bytes_max: u64) -> Option<Self> {
        self.bytes += bytes;
        let before = self.table.client_bytes.fetch_add(bytes, Ordering::Relaxed);
        (before + bytes <= bytes_max).then_some(self)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        if self.is_client {
            self.table.client_slots.fetch_sub(1, Ordering::Relaxed);
        }
        self.table.client_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.table.slots.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts one connection for its address, until it is dropped.
pub struct AddressSlot {
    table: Arc<Table>,
    indexes: CellIndexes,
}

impl AddressSlot {
    /// The number of connections from the address, including this one.
    pub fn count(&self) -> u32 {
        let counts = self.indexes.map(|index| self.table.connections[index].load(Ordering::Relaxed));
        counts[0].min(counts[1])
    }
}

impl Drop for AddressSlot {
    fn drop(&mut self) {
        for index in self.indexes {
            self.table.connections[index].fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    fn at(seconds: u64) -> Instant {
        Instant::from_nanoseconds(seconds * 1_000_000_000)
    }

    #[test]
    fn open_connections_are_counted_by_address() {
        let addresses = Addresses::new(7);
        let enter = |text: &str| addresses.enter(Some(address(text))).expect("there is an address");
        let first = enter("10.0.0.1:1");
        let second = enter("[::ffff:10.0.0.1]:2");
        let other = enter("10.0.0.2:1");
        assert_eq!((first.count(), second.count(), other.count()), (2, 2, 1));
        drop(second);
        assert_eq!(first.count(), 1);
        let (one, neighbour) = (enter("[2001:db8::1]:1"), enter("[2001:db8::2]:1"));
        assert_eq!((one.count(), neighbour.count()), (2, 2), "one customer has both");
        // Ten thousand other addresses barely raise the count.
        let crowd: Vec<AddressSlot> = (0..10_000u32)
            .map(|number| enter(&format!("172.16.{}.{}:1", number >> 8, number & 255)))
            .collect();
        assert!(first.count() < 8, "{}", first.count());
        drop(crowd);
        assert_eq!(first.count(), 1);
    }

    #[test]
    fn client_limit_leaves_slots_for_unidentified_connections() {
        let addresses = Addresses::new(7);
        let client = || addresses.take_slot(5)?.for_client(3);
        let mut clients: Vec<ConnectionSlot> = std::iter::from_fn(client).collect();
        assert_eq!(clients.len(), 3);
        let unidentified: Vec<ConnectionSlot> = std::iter::from_fn(|| addresses.take_slot(5)).collect();
        assert_eq!(unidentified.len(), 2, "they are bounded, too");
        clients.pop();
        assert!(client().is_some(), "a slot is free again");
        drop((clients, unidentified));
        assert_eq!(std::iter::from_fn(client).take(9).collect::<Vec<_>>().len(), 3);
    }

    #[test]
    fn handshakes_are_rate_limited_and_failures_decay() {
        let addresses = Addresses::new(7);
        let (noisy, calm) = (address("10.0.0.1:1"), address("10.0.0.2:1"));
        let admitted = |now| (0..100).filter(|_| addresses.admit_handshake(noisy, at(now), 10)).count();
        assert_eq!((admitted(5), admitted(5), admitted(6), admitted(60)), (10, 0, 10, 10));
        assert!(addresses.admit_handshake(calm, at(60), 10));
        let failed = |now| addresses.fail(noisy, at(now));
        assert_eq!((failed(5), failed(5), failed(5), failed(6), failed(60)), (1, 2, 3, 3, 1));
    }
}
