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
const PLACES: usize = 8192;

/// The connection counts of one node. Clones share them.
#[derive(Clone)]
pub struct Addresses(Arc<Table>);

struct Table {
    seed: u64,
    /// The connections of clients, and those that have not identified themselves yet.
    places: AtomicU32,
    /// The connections of clients only; at most `slots`.
    client_places: AtomicU32,
    connections: Vec<AtomicU32>,
    handshakes: Vec<AtomicU64>,
    failures: Vec<AtomicU64>,
}

/// The index of an address's cell in each row.
type Places = [usize; 2];

impl Addresses {
    /// Creates empty counts. `seed` must be unguessable, so that an attacker cannot find addresses that share another
    /// address's cells.
    pub fn new(seed: u64) -> Self {
        let empty = || (0..2 * PLACES).map(|_| AtomicU64::new(0)).collect();
        let connections = (0..2 * PLACES).map(|_| AtomicU32::new(0)).collect();
        let (places, client_places) = (AtomicU32::new(0), AtomicU32::new(0));
        let (handshakes, failures) = (empty(), empty());
        Self(Arc::new(Table { seed, places, client_places, connections, handshakes, failures }))
    }

    /// Counts an unidentified connection until the slot is dropped. `None` if there are already `limit` unidentified
    /// and client connections.
    pub fn take_place(&self, most: u32) -> Option<Place> {
        let before = self.0.places.fetch_add(1, Ordering::Relaxed);
        let place = Place { table: self.0.clone(), is_client: false };
        (before < most).then_some(place)
    }

    /// Counts a connection for its address until the result is dropped. `None` if the address is unknown.
    pub fn enter(&self, address: Option<SocketAddr>) -> Option<Seat> {
        let places = self.places(address?);
        for place in places {
            self.0.connections[place].fetch_add(1, Ordering::Relaxed);
        }
        Some(Seat { table: self.0.clone(), places })
    }

    /// Counts a handshake, unless the address has reached its limit of `each_second_max` per second. Returns whether
    /// the handshake is allowed.
    pub fn shake_hands(&self, address: SocketAddr, now: Instant, each_second_max: u32) -> bool {
        let places = self.places(address);
        pour(&self.0.handshakes, places, now, each_second_max, each_second_max).is_some()
    }

    /// Counts an invalid token, and returns the address's number of recent ones. That number falls by one each second.
    pub fn fail(&self, address: SocketAddr, now: Instant) -> u32 {
        pour(&self.0.failures, self.places(address), now, 1, u32::MAX).unwrap_or(u32::MAX)
    }

    fn places(&self, address: SocketAddr) -> Places {
        let hash = match address.ip().to_canonical() {
            IpAddr::V4(address) => XxHash64::oneshot(self.0.seed, &address.octets()),
            IpAddr::V6(address) => XxHash64::oneshot(self.0.seed, &address.octets()[..8]),
        };
        let (first, second) = (hash as u32 as usize, (hash >> 32) as usize);
        [first % PLACES, PLACES + second % PLACES]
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
fn pour(cells: &[AtomicU64], places: Places, now: Instant, leak: u32, max: u32) -> Option<u32> {
    let second = now.since(Instant::default()).as_secs() as u32; // It starts anew after a century.
    let level = |cell: u64| {
        let passed = second.saturating_sub((cell >> 32) as u32);
        (cell as u32).saturating_sub(passed.saturating_mul(leak))
    };
    let least = places.map(|place| level(cells[place].load(Ordering::Relaxed))).into_iter().min()?;
    if least >= max {
        return None;
    }
    for place in places {
        let add = |cell| Some(u64::from(second) << 32 | u64::from(level(cell).saturating_add(1)));
        // The update cannot fail, because `add` always returns a value.
        let _before = cells[place].fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }
    Some(least + 1)
}

/// Counts a connection that is not known to come from another node, until it is dropped.
pub struct Place {
    table: Arc<Table>,
    is_client: bool,
}

impl Place {
    /// Counts the connection as a client's. `None` if clients already have `limit` connections.
    pub fn for_client(mut self, most: u32) -> Option<Self> {
        self.is_client = true;
        let before = self.table.client_places.fetch_add(1, Ordering::Relaxed);
        (before < most).then_some(self)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.is_client {
            self.table.client_places.fetch_sub(1, Ordering::Relaxed);
        }
        self.table.places.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts one connection for its address, until it is dropped.
pub struct Seat {
    table: Arc<Table>,
    places: Places,
}

impl Seat {
    /// The number of connections from the address, including this one.
    pub fn count(&self) -> u32 {
        let counts = self.places.map(|place| self.table.connections[place].load(Ordering::Relaxed));
        counts[0].min(counts[1])
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        for place in self.places {
            self.table.connections[place].fetch_sub(1, Ordering::Relaxed);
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
    fn connections_count_while_they_last_and_by_address() {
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
        let crowd: Vec<Seat> = (0..10_000u32)
            .map(|number| enter(&format!("172.16.{}.{}:1", number >> 8, number & 255)))
            .collect();
        assert!(first.count() < 8, "{}", first.count());
        drop(crowd);
        assert_eq!(first.count(), 1);
    }

    #[test]
    fn clients_that_have_all_their_places_leave_some_to_others() {
        let addresses = Addresses::new(7);
        let client = || addresses.take_place(5)?.for_client(3);
        let mut clients: Vec<Place> = std::iter::from_fn(client).collect();
        assert_eq!(clients.len(), 3);
        let strangers: Vec<Place> = std::iter::from_fn(|| addresses.take_place(5)).collect();
        assert_eq!(strangers.len(), 2, "they are bounded, too");
        clients.pop();
        assert!(client().is_some(), "there is room again");
        drop((clients, strangers));
        assert_eq!(std::iter::from_fn(client).take(9).collect::<Vec<_>>().len(), 3);
    }

    #[test]
    fn handshakes_have_a_rate_and_failures_are_forgotten() {
        let addresses = Addresses::new(7);
        let (noisy, calm) = (address("10.0.0.1:1"), address("10.0.0.2:1"));
        let shaken = |now| (0..100).filter(|_| addresses.shake_hands(noisy, at(now), 10)).count();
        assert_eq!((shaken(5), shaken(5), shaken(6), shaken(60)), (10, 0, 10, 10));
        assert!(addresses.shake_hands(calm, at(60), 10));
        let failed = |now| addresses.fail(noisy, at(now));
        assert_eq!((failed(5), failed(5), failed(5), failed(6), failed(60)), (1, 2, 3, 3, 1));
    }
}
