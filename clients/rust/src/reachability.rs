//! Tracks which advertised node addresses this client can reach. Behind a tunnel, a port-forward or NAT it can reach
//! none of them. This is plain state without I/O; `cluster::routing` acts on it.

use std::collections::BTreeMap;

use crate::protocol::Timestamp;

/// How often the client probes an unreachable address while it has requests for that node.
const PROBE_INTERVAL_MS: u64 = 1_000;

/// How to send the next request for an address that has no open connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Plan {
    /// Connect to the address.
    Connect,
    /// Send the request through a seed node.
    Bypass,
    /// Send the request through a seed node, and connect to the address in the background.
    BypassAndProbe,
}

/// The reachability of all addresses that the client has tried.
#[derive(Default)]
pub(crate) struct Reachability {
    /// The history of each address. Only members and seed nodes have an entry; see `retain`.
    addresses: BTreeMap<String, History>,
}

#[derive(Default)]
struct History {
    /// A node of this cluster has answered at the address at least once.
    was_reached: bool,
    /// When to probe next. `Some` while the address is unreachable.
    probe_at: Option<Timestamp>,
}

impl Reachability {
    /// Records that a node of this cluster answers at `address`.
    pub(crate) fn reached(&mut self, address: &str) {
        let history = History { was_reached: true, probe_at: None };
        // This method runs for every request, so it allocates only for a new address.
        match self.addresses.get_mut(address) {
            Some(known) => *known = history,
            None => drop(self.addresses.insert(address.to_owned(), history)),
        }
    }

    /// Records that `address` refused the connection, was too slow, or belongs to a different cluster.
    pub(crate) fn failed(&mut self, address: &str, now: Timestamp) {
        self.addresses.entry(address.to_owned()).or_default().probe_at = Some(now.after(PROBE_INTERVAL_MS));
    }

    /// Decides how to send a request. Only one caller per interval probes.
    pub(crate) fn plan(&mut self, address: &str, now: Timestamp) -> Plan {
        match self.addresses.get_mut(address).and_then(|history| history.probe_at.as_mut()) {
            None => Plan::Connect,
            Some(probe_at) if now < *probe_at => Plan::Bypass,
            Some(probe_at) => {
                *probe_at = now.after(PROBE_INTERVAL_MS);
                Plan::BypassAndProbe
            }
        }
    }

    /// Whether a node of this cluster has ever answered at `address`.
    pub(crate) fn was_reached(&self, address: &str) -> bool {
        self.addresses.get(address).is_some_and(|history| history.was_reached)
    }

    /// Whether `address` was tried and has never led to this cluster.
    pub(crate) fn has_always_failed(&self, address: &str) -> bool {
        self.addresses.get(address).is_some_and(|history| !history.was_reached)
    }

    /// Forgets the addresses that are no longer in use.
    pub(crate) fn retain(&mut self, is_in_use: impl Fn(&str) -> bool) {
        self.addresses.retain(|address, _| is_in_use(address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_address_is_probed_once_per_interval() {
        let mut reachability = Reachability::default();
        assert_eq!(reachability.plan("a", Timestamp(0)), Plan::Connect);
        reachability.failed("a", Timestamp(0));
        let plans = [999, 1_000, 1_001, 2_000].map(|now| reachability.plan("a", Timestamp(now)));
        assert_eq!(plans, [Plan::Bypass, Plan::BypassAndProbe, Plan::Bypass, Plan::BypassAndProbe]);
        reachability.reached("a");
        assert_eq!(reachability.plan("a", Timestamp(2_001)), Plan::Connect);
    }

    #[test]
    fn address_still_counts_as_once_reached_after_a_failure() {
        let mut reachability = Reachability::default();
        reachability.reached("a");
        for address in ["a", "b"] {
            reachability.failed(address, Timestamp(0));
        }
        assert_eq!(["a", "b", "c"].map(|it| reachability.was_reached(it)), [true, false, false]);
        assert_eq!(["a", "b", "c"].map(|it| reachability.has_always_failed(it)), [false, true, false]);
    }
}
