//! Divides the process's file descriptors, so that client connections cannot take those that storage and peers need.
//! Shared by all cores of a node.
//!
//! Half of the limit is reserved for segments, sorted runs and connections between nodes, and more once those approach
//! that half. An eighth is for connections that have not identified themselves yet. Clients get the rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum number of handshakes in progress beyond the client limit. These extra slots are needed because only the
/// hello message shows whether a connection comes from a node or a client.
const HANDSHAKES_MAX: u64 = 1024;

/// The number of clients that are always admitted, so that an operator can connect.
const CLIENTS_MIN: u64 = 16;

/// Descriptors that are not counted: logs, listeners, and files that are open only briefly.
const UNCOUNTED: u64 = 128;

/// The descriptor budget of a node. The default has no limit.
#[derive(Clone, Default, Debug)]
pub struct Descriptors {
    limit: Option<u64>,
    /// The number of descriptors that storage and peer connections use, summed over all cores.
    internal: Arc<AtomicU64>,
}

/// One core's part of the descriptors that storage and peer connections use.
pub struct CoreDescriptors {
    internal: Arc<AtomicU64>,
    reported: u64,
}

impl Descriptors {
    /// The budget of a process that may open `limit` files (`RLIMIT_NOFILE`).
    pub fn new(limit: u64) -> Self {
        Self { limit: Some(limit), internal: Arc::default() }
    }

    /// The process's limit, if it has one.
    pub fn limit(&self) -> Option<u64> {
        self.limit
    }

    /// How many client connections are admitted now, given the setting `connections_max`.
    pub fn clients_max(&self, configured: u32) -> u32 {
        let Some(limit) = self.limit else { return configured };
        // The margin leaves descriptors for growth, because open connections are not closed when the reserve rises.
        let internal = self.internal.load(Ordering::Relaxed);
        let reserved = (limit / 2).max(internal + internal / 4 + UNCOUNTED);
        let available = limit.saturating_sub(reserved + u64::from(self.handshakes_max())).max(CLIENTS_MIN);
        configured.min(u32::try_from(available).unwrap_or(u32::MAX))
    }

    /// How many connections beyond [`Self::clients_max`] may be in their handshake.
    pub fn handshakes_max(&self) -> u32 {
        self.limit.map_or(HANDSHAKES_MAX, |limit| (limit / 8).min(HANDSHAKES_MAX)) as u32
    }

    /// A handle through which one core reports its usage.
    pub fn of_core(&self) -> CoreDescriptors {
        CoreDescriptors { internal: self.internal.clone(), reported: 0 }
    }
}

impl CoreDescriptors {
    /// Reports how many descriptors the core's storage and peer connections need now.
    pub fn report(&mut self, count: u64) {
        self.internal.fetch_add(count.wrapping_sub(self.reported), Ordering::Relaxed);
        self.reported = count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_limit_grows_with_the_file_descriptor_limit() {
        let clients = |limit| Descriptors::new(limit).clients_max(10_000);
        assert_eq!([1024, 4096, 22_048, u64::MAX].map(clients), [384, 1536, 10_000, 10_000]);
        assert_eq!(Descriptors::default().clients_max(10_000), 10_000);
    }

    #[test]
    fn descriptors_used_by_any_core_lower_the_client_limit() {
        let descriptors = Descriptors::new(4096);
        let (mut first, mut second) = (descriptors.of_core(), descriptors.of_core());
        first.report(1200);
        second.report(1200);
        assert_eq!(descriptors.clients_max(10_000), 4096 - 512 - 3128);
        second.report(9000);
        assert_eq!(u64::from(descriptors.clients_max(10_000)), CLIENTS_MIN);
        second.report(0);
        assert_eq!(descriptors.clients_max(10_000), 1536);
    }
}
